//! What all connections of a server share.

use super::clients::Clients;
use super::error_counts::ErrorCounts;
use super::home_slots::HomeSlots;
use super::slots::SlotsCache;
use super::slow_log::SlowLog;
use super::tracking::Forgotten;
use crate::broker::{Broker, Delivery, FORGET, Message};
use crate::clients::memory::Memory;
use crate::clients::metrics::FrontMetrics;
use crate::config::CrossSlotTransactions;
use crate::protocol::reply::Reply;
use crate::store::KeyValue;
use crate::transaction::legacy::across_slots::AcrossSlots;
use crate::transaction::program::Runner;
use crate::transaction::scripts::Scripts;
use crate::users::acl::Acl;
use bytes::Bytes;
use dynamo::ring::LEVEL_ATOMIC;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Semaphore;

/// What all connections of a server share.
pub(crate) struct Server {
    /// The store.
    pub(crate) store: Arc<dyn KeyValue>,
    /// Open connections.
    pub(crate) clients: Arc<Clients>,
    /// Counters.
    pub(crate) metrics: Arc<FrontMetrics>,
    /// The last reply to CLUSTER SLOTS.
    pub(crate) slots: SlotsCache,
    /// Users and their rights.
    pub(crate) acl: Arc<Acl>,
    /// Scripts that clients may name.
    pub(crate) scripts: Scripts,
    /// What runs those that name no key.
    pub(crate) runner: Runner,
    /// Commands that took long.
    pub(crate) slow_log: SlowLog,
    /// Errors answered, by their first word.
    pub(crate) errors: ErrorCounts,
    /// Subscriptions of the clients of this node.
    pub(crate) broker: Arc<Broker>,
    /// What all clients hold, those of other interfaces included.
    pub(crate) memory: Arc<Memory>,
    /// Limits how many commands walk along the ring at once, as SCAN does: each reads much.
    pub(crate) walks: Semaphore,
    /// Chooses where transactions over several hash slots execute.
    pub(crate) home_slots: HomeSlots,
    /// Runs programs over several hash slots below data level 5.
    pub(crate) across_slots: Arc<AcrossSlots>,
    /// When the server started, in milliseconds since 1970.
    pub(crate) started_ms: u64,
}

impl Server {
    /// The setting in force, by the flags of this node and its ring.
    pub(crate) fn cross_slot_transactions(&self) -> CrossSlotTransactions {
        let is_new = || self.store.ring().is_some_and(|view| view.ring().created_at_level >= Some(LEVEL_ATOMIC));
        match self.store.limits().redis.cross_slot_transactions {
            Some(CrossSlotTransactions::Refuse) => CrossSlotTransactions::Refuse,
            _ if self.store.level() < LEVEL_ATOMIC => CrossSlotTransactions::Batch,
            Some(setting) => setting,
            None if is_new() => CrossSlotTransactions::Atomic,
            None => CrossSlotTransactions::Batch,
        }
    }

    /// Whether transactions over several hash slots are refused.
    pub(crate) fn refuses_cross_slot(&self) -> bool {
        self.store.limits().redis.cross_slot_transactions == Some(CrossSlotTransactions::Refuse)
    }

    /// Whether one program may touch any keys, as one transaction.
    pub(crate) fn is_atomic_across_slots(&self) -> bool {
        self.store.level() >= LEVEL_ATOMIC && !self.refuses_cross_slot()
    }

    /// Ends the connections of users that are gone, disabled, or have another password or other rights. Looked for again and
    /// again, since a client may have logged in by what was true a moment ago.
    pub(crate) fn end_revoked(&self) {
        for client in self.clients.stop_revoked(self.acl.revokes()) {
            let user = client.user();
            self.metrics.audit.disconnected(user.as_ref().map_or("", |user| &user.name), client.ends.remote);
        }
    }

    /// Sends invalidations to the connection that they are redirected to, for the keys that its user may read. Returns whether it is open.
    pub(crate) fn tell_to_forget(&self, id: u64, forgotten: Forgotten) -> bool {
        let Some(client) = self.clients.find(id) else { return false };
        let keys = match (forgotten, client.user()) {
            (_, None) => Vec::new(),
            (Forgotten::Keys(keys), Some(user)) => keys.into_iter().filter(|key| user.may_read(key)).collect(),
            (Forgotten::Everything, Some(_)) => vec![Bytes::new()],
        };
        for payload in keys {
            let message = Message { channel: Bytes::from_static(FORGET), payload, sharded: false };
            match client.protocol.load(Relaxed) {
                // It can tell messages from replies, and need not subscribe.
                3 => client.mailbox.put(Delivery { message, pattern: None }),
                _ => self.broker.deliver_to(&client.mailbox, message),
            }
        }
        true
    }

    /// Counts a reply if it is an error.
    pub(crate) fn note_error(&self, reply: &Reply) {
        if let Reply::Error(text) = reply {
            self.errors.note(text);
        }
    }
}
