//! Separates the channels of *tenants*: groups of users that must not see each other's messages.
//!
//! Channels belong to no database, and applications that cannot prefix their keys cannot prefix their channels either. So a message
//! carries the name of its publisher's tenant, and is not delivered to other tenants. Users without a tenant, such as administrators,
//! exchange messages with all tenants.

use super::events::parse_notification_channel;
use super::{INVALIDATION_CHANNEL, Message};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The tenant of a user. The default value stands for no tenant, and restricts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tenant {
    pub(crate) name: Bytes,
    /// The prefixes of the channels that are assigned to other tenants.
    pub(crate) foreign_prefixes: BTreeSet<Bytes>,
}

impl Tenant {
    /// Whether this tenant exchanges messages with the tenant of the given name, which is empty for no tenant.
    pub(crate) fn shares_with(&self, name: &[u8]) -> bool {
        self.name.is_empty() || name.is_empty() || self.name == name
    }

    /// Whether a channel is assigned to another tenant. The channels on which the server publishes never are.
    pub(crate) fn is_foreign(&self, channel: &[u8]) -> bool {
        self.foreign_prefixes.iter().any(|prefix| channel.starts_with(prefix))
            && channel != INVALIDATION_CHANNEL
            && parse_notification_channel(channel).is_none()
    }

    pub(crate) fn may_receive(&self, message: &Message) -> bool {
        self.shares_with(&message.tenant) && !self.is_foreign(&message.channel)
    }
}
