//! A user's permissions for Pub/Sub. They depend on its channel patterns, on its tenant and, for keyspace notifications, on the
//! databases and keys that it may access.

use super::{MATCH_ALL, User};
use crate::broker::events::{key_in_payload, parse_notification_channel};
use crate::broker::{INVALIDATION_CHANNEL, Message};
use crate::catalogue::table::{Id, Spec};
use crate::glob;
use bytes::Bytes;

/// Returns the name of a user's tenant, which is empty if there is none.
pub(crate) fn tenant_name(user: Option<&User>) -> Bytes {
    user.map(|user| user.tenant.name.clone()).unwrap_or_default()
}

impl User {
    /// Whether the user may publish to a channel. It may not imitate the server's messages about the keys of others.
    pub(crate) fn may_publish(&self, channel: &[u8]) -> bool {
        self.may_subscribe(channel)
            && parse_notification_channel(channel).is_none_or(|(database, _)| self.may_access_database(database))
            && (channel != INVALIDATION_CHANNEL || self.tenant.name.is_empty())
    }

    /// Whether `PUBSUB` may show a channel to the user.
    pub(crate) fn may_list_channel(&self, channel: &[u8]) -> bool {
        self.may_subscribe(channel)
            && parse_notification_channel(channel).is_none_or(|(database, key)| {
                self.may_access_database(database) && key.is_none_or(|key| self.may_read(key))
            })
    }

    /// Whether a queued message may be sent to the user. For a keyspace notification, the user must be allowed to read the key.
    pub(crate) fn may_receive(&self, message: &Message) -> bool {
        parse_notification_channel(&message.channel).is_none_or(|(database, key)| {
            self.may_access_database(database) && self.may_read(key.unwrap_or_else(|| key_in_payload(message)))
        })
    }

    /// Whether the user may use the channels that a command publishes or subscribes to. A `PSUBSCRIBE` pattern must equal an allowed
    /// pattern, unless all channels are allowed.
    pub(super) fn may_use_channels(&self, spec: &Spec, arguments: &[Bytes]) -> bool {
        let mut names = arguments.iter().skip(1);
        match spec.id {
            Id::Publish | Id::Spublish => names.next().is_none_or(|channel| self.may_publish(channel)),
            Id::Subscribe | Id::Ssubscribe => names.all(|channel| self.may_subscribe(channel)),
            Id::Psubscribe => {
                self.channels.contains(&MATCH_ALL) || names.all(|pattern| self.channels.contains(pattern))
            }
            _ => true,
        }
    }

    pub(crate) fn may_subscribe(&self, channel: &[u8]) -> bool {
        self.channels.iter().any(|allowed| glob::matches(allowed, channel)) && !self.tenant.is_foreign(channel)
    }
}
