//! A *gap* describes the messages that a node may have missed, so that only the affected subscribers are
//! disconnected.

use super::events::{
    ALL_DATABASES, database_bit, literal_prefix, matches_command_events, may_start_with,
    parse_notification_channel,
};
use super::{INVALIDATION_CHANNEL, Mailbox, Subscription};
use crate::database::Database;
use crate::glob;
use bytes::Bytes;
use prost::Message as _;
use std::sync::atomic::Ordering::Relaxed;

/// A gap that affects more tenants than this is treated as affecting all tenants.
const TENANTS_MAX: usize = 64;

/// The kinds of messages that are missing. The default value is no gap.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Gap {
    /// The tenants of the publishers. The empty name stands for publishers that reach all tenants.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    tenants: Vec<Bytes>,
    /// The databases of the keyspace events that commands have caused.
    #[prost(uint32, tag = "2")]
    events: u32,
    /// The databases of the `expired` events.
    #[prost(uint32, tag = "3")]
    expiries: u32,
}

impl Gap {
    /// Any message or event may be missing.
    #[must_use]
    pub fn everything() -> Self {
        Self { tenants: vec![Bytes::new()], ..Self::of_notifications() }
    }

    /// Any keyspace event may be missing.
    #[must_use]
    pub fn of_notifications() -> Self {
        Self { tenants: Vec::new(), events: ALL_DATABASES, expiries: ALL_DATABASES }
    }

    /// Events of commands in these databases are missing.
    #[must_use]
    pub fn of_events(databases: u32) -> Self {
        Self { events: databases, ..Self::default() }
    }

    /// `expired` events in these databases are missing.
    #[must_use]
    pub fn of_expiries(databases: u32) -> Self {
        Self { expiries: databases, ..Self::default() }
    }

    /// A message on this channel is missing.
    #[must_use]
    pub fn of_message(channel: &[u8], sharded: bool, tenant: &Bytes) -> Self {
        match parse_notification_channel(channel).filter(|_| !sharded).map(|(database, _)| database_bit(database))
        {
            Some(bit) if matches_command_events(Subscription::Channel, channel) => Self::of_events(bit),
            Some(bit) => Self::of_expiries(bit),
            None => Self { tenants: vec![Bytes::copy_from_slice(tenant)], ..Self::default() },
        }
    }

    /// Adds another gap, and returns whether this one has grown.
    pub fn add(&mut self, other: &Self) -> bool {
        let mut has_grown = other.events & !self.events != 0 || other.expiries & !self.expiries != 0;
        self.events |= other.events;
        self.expiries |= other.expiries;
        for tenant in &other.tenants {
            if !self.tenants.iter().any(|known| known.is_empty() || known == tenant) {
                self.tenants.push(if self.tenants.len() < TENANTS_MAX { tenant.clone() } else { Bytes::new() });
                has_grown = true;
            }
        }
        has_grown
    }

    /// Encodes the gap for another node.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes a gap that another node has reported. Without a valid description, anything may be missing.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self::decode(bytes).ok().filter(|gap| *gap != Self::default()).unwrap_or_else(Self::everything)
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.tenants.is_empty()
    }

    /// Whether a subscription of this mailbox could have matched something that is missing.
    pub(crate) fn affects(&self, subscription: Subscription, name: &[u8], mailbox: &Mailbox) -> bool {
        let notification = match subscription {
            Subscription::ShardChannel => None,
            _ => parse_notification_channel(literal_prefix(subscription, name)),
        };
        let named = notification.map_or(ALL_DATABASES, |(database, _)| database_bit(database));
        let databases = named & mailbox.databases.load(Relaxed);
        let lacks_expiry = |database: Database| {
            let channel = format!("__keyevent@{}__:expired", database.number());
            self.expiries & databases & database_bit(database) != 0
                && match subscription {
                    Subscription::ShardChannel => false,
                    _ if may_start_with(subscription, name, b"__keyspace@") => true,
                    Subscription::Channel => name == channel.as_bytes(),
                    Subscription::Pattern => glob::matches(name, channel.as_bytes()),
                }
        };
        // Client tracking detects its own gaps.
        let lacks_message = notification.is_none()
            && name != INVALIDATION_CHANNEL
            && self.tenants.iter().any(|tenant| mailbox.tenant.read().shares_with(tenant));
        lacks_message
            || (self.events & databases != 0 && matches_command_events(subscription, name))
            || (may_start_with(subscription, name, b"__key") && Database::of_clients().any(lacks_expiry))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tenant::Tenant;
    use super::*;
    use std::sync::Arc;

    fn affected(gap: &Gap, mailbox: &Mailbox) -> Vec<&'static str> {
        let names = [
            "news",
            "*",
            "__keyevent@0__:del",
            "__keyevent@1__:del",
            "__keyevent@*__:expired",
            "__keyspace@1__:*",
        ];
        let kind = |name: &str| if name.contains('*') { Subscription::Pattern } else { Subscription::Channel };
        names.into_iter().filter(|name| gap.affects(kind(name), name.as_bytes(), mailbox)).collect()
    }

    #[test]
    fn gap_affects_only_its_kind_database_and_tenant() {
        let (mailbox, of) = (Mailbox::new(0), |channel: &str, tenant: &'static str| {
            Gap::from_bytes(&Gap::of_message(channel.as_bytes(), false, &tenant.into()).to_bytes())
        });
        assert_eq!(affected(&of("__keyspace@0__:key", ""), &mailbox), ["*", "__keyevent@0__:del"]);
        assert_eq!(affected(&Gap::of_expiries(2), &mailbox), ["*", "__keyevent@*__:expired", "__keyspace@1__:*"]);
        assert_eq!(affected(&of("other", "shop"), &mailbox), ["news", "*", "__keyevent@*__:expired"]);
        assert_eq!(affected(&Gap::from_bytes(b""), &mailbox).len(), 6);
        *mailbox.tenant.write() = Arc::new(Tenant { name: "blog".into(), ..Tenant::default() });
        mailbox.databases.store(2, Relaxed);
        let mut gap = of("other", "shop");
        assert!(gap.add(&Gap::of_events(1)) && !gap.add(&of("third", "shop")));
        assert_eq!(affected(&gap, &mailbox), [""; 0]);
        assert!(gap.add(&of("other", "")) && affected(&gap, &mailbox).contains(&"news"));
    }
}
