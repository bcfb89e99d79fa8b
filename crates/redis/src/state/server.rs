//! State that all connections of a server share.

use super::clients::{Client, Clients};
use super::error_counts::ErrorCounts;
use super::home_slots::HomeSlots;
use super::large_transactions::LargeTransactions;
use super::monitors::Monitors;
use super::slots::SlotsCache;
use super::slow_log::SlowLog;
use super::tracking::Invalidation;
use crate::broker::{Broker, Delivery, INVALIDATION_CHANNEL, Message};
use crate::clients::memory::Memory;
use crate::clients::metrics::FrontEndMetrics;
use crate::config::{CrossSlotTransactions, PipelineOrder};
use crate::hot_keys::HotKeys;
use crate::protocol::reply::Reply;
use crate::scripting::scripts::Scripts;
use crate::store::KeyValue;
use crate::users::acl::{Acl, LoginState};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Semaphore;

/// State that all connections of a server share.
pub(crate) struct Server {
    /// The store.
    pub(crate) store: Arc<dyn KeyValue>,
    /// Open connections.
    pub(crate) clients: Arc<Clients>,
    /// Counters.
    pub(crate) metrics: Arc<FrontEndMetrics>,
    /// The last reply to CLUSTER SLOTS.
    pub(crate) slots: SlotsCache,
    /// Users and their permissions.
    pub(crate) acl: Arc<Acl>,
    /// Scripts that clients can call by their digest.
    pub(crate) scripts: Scripts,
    /// Samples of the requests.
    pub(crate) hot_keys: Arc<HotKeys>,
    /// The slow log.
    pub(crate) slow_log: SlowLog,
    /// Connections that have sent MONITOR.
    pub(crate) monitors: Monitors,
    /// Counts of error replies, by their first word.
    pub(crate) errors: ErrorCounts,
    /// Subscriptions of the clients of this node.
    pub(crate) broker: Arc<Broker>,
    /// The memory that all clients hold, including clients that use other protocols, such as gRPC.
    pub(crate) memory: Arc<Memory>,
    /// Limits the number of concurrent commands that scan the ring, such as SCAN, because each reads a lot of data.
    pub(crate) scan_permits: Semaphore,
    /// Limits the number of threads that execute reads of many elements.
    pub(crate) long_read_permits: Arc<Semaphore>,
    /// Chooses the home slot of a transaction over several hash slots. The leader of that slot executes the transaction.
    pub(crate) home_slots: HomeSlots,
    /// Makes large transactions that share hash slots take turns.
    pub(crate) large_transactions: LargeTransactions,
    /// When the server started, in milliseconds since 1970.
    pub(crate) started_ms: u64,
}

impl Server {
    /// Returns how transactions over several hash slots execute: atomically, one slot at a time (`Batch`), or not at all.
    pub(crate) fn cross_slot_transactions(&self) -> CrossSlotTransactions {
        self.store.limits().redis.cross_slot_transactions
    }

    /// Returns which of a connection's writes take effect in order.
    pub(crate) fn pipeline_order(&self) -> PipelineOrder {
        self.store.limits().redis.pipeline_order.unwrap_or_else(|| match self.cross_slot_transactions() {
            CrossSlotTransactions::Atomic => PipelineOrder::Connection,
            CrossSlotTransactions::Batch | CrossSlotTransactions::Refuse => PipelineOrder::Key,
        })
    }

    /// Whether transactions over several hash slots are refused.
    pub(crate) fn refuses_cross_slot(&self) -> bool {
        self.cross_slot_transactions() == CrossSlotTransactions::Refuse
    }

    /// Applies changes of users to their connections. This runs periodically. A single check at the time of the change could miss a
    /// client whose login is still in progress.
    pub(crate) fn check_logins(&self) {
        let check = self.acl.login_check();
        for client in self.clients.all().iter().filter(|client| !client.is_stopped()) {
            match client.login().as_ref().map(&check) {
                Some(LoginState::Revoked) => self.revoke(client),
                Some(LoginState::Reassigned(_)) => client.mark_reassigned(),
                Some(LoginState::Current) | None => {}
            }
        }
    }

    /// Closes a connection because its user has changed.
    pub(crate) fn revoke(&self, client: &Client) {
        let user = client.user();
        self.metrics.audit.disconnected(user.as_ref().map_or("", |user| &user.name), client.endpoints.remote);
        client.stop();
    }

    /// Sends an invalidation to the connection `target_id`, for `CLIENT TRACKING … REDIRECT`. Omits keys that the target's user may
    /// not read, and sends nothing to another tenant. Returns `false` if the target has disconnected.
    pub(crate) fn redirect_invalidation(
        &self,
        sender: &Client,
        target_id: u64,
        invalidation: Invalidation,
    ) -> bool {
        let Some(client) = self.clients.find(target_id) else { return false };
        let tenant = sender.mailbox.tenant.read().clone();
        let keys = match (invalidation, client.user().filter(|user| user.tenant.shares_with(&tenant.name))) {
            (_, None) => Vec::new(),
            (Invalidation::Keys(keys), Some(user)) => keys.into_iter().filter(|key| user.may_read(key)).collect(),
            // An empty payload invalidates all keys.
            (Invalidation::All, Some(_)) => vec![Bytes::new()],
        };
        for payload in keys {
            let message = Message::from_server(Bytes::from_static(INVALIDATION_CHANNEL), payload);
            match client.protocol.load(Relaxed) {
                // A RESP3 client can distinguish push messages from replies, so it need not subscribe.
                3 => client.mailbox.put(Delivery { message, pattern: None }),
                _ => self.broker.deliver_to(&client.mailbox, message),
            }
        }
        true
    }

    /// Counts a reply if it is an error.
    pub(crate) fn count_error(&self, reply: &Reply) {
        if let Reply::Error(text) = reply {
            self.errors.record(text);
        }
    }
}
