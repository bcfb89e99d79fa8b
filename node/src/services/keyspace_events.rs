//! Keyspace notifications, on the same channels as in Redis.
//!
//! Each node *announces* its clients' keyspace subscriptions to the other nodes. The node that receives a command sends the command's
//! events only to nodes with matching subscriptions. In each hash slot, the garbage collector of the first reachable replica finds
//! the expired keys. That replica sends them to all nodes.
//!
//! *Event classes* are the letters of Redis's `notify-keyspace-events`.

mod announcements;

use super::pubsub::{PubSub, expired_messages, to_peer};
use crate::config::Limits;
use crate::parts::NodeParts;
use crate::reclamation::{Collector, DeadKey};
use announcements::Confirmed;
use annulus_proto::v1::messages::entry::Kind;
use annulus_proto::v1::{Expired, expired};
use annulus_redis::broker::events::{ALL_DATABASES, KeyEvent};
use annulus_redis::broker::{Broker, Gap, NameFilter, Subscription};
use annulus_redis::database::Database;
use annulus_redis::store::KeyValue;
use annulus_redis::stored_classes;
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

/// The common prefix of all keyspace notification channels.
const CHANNEL_PREFIX: &[u8] = b"__key";
/// Interval between reads of the enabled event classes, while `expired` events are being published.
const CLASSES_RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of expired keys in one request.
const EXPIRED_MAX: usize = 1024;

/// Routes keyspace notifications to the nodes that have subscribers for them.
pub(crate) struct KeyspaceEvents {
    limits: Arc<Limits>,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    /// Delivers messages to this node's subscribers.
    broker: Arc<Broker>,
    /// The garbage collector.
    collector: Arc<Collector>,
    /// Pub/Sub across all nodes.
    pubsub: Arc<PubSub>,
    confirmed: Mutex<Confirmed>,
    /// Held while removed keys are published, which keeps their events in order.
    publishing: tokio::sync::Mutex<()>,
}

impl KeyspaceEvents {
    pub(crate) fn new(parts: &NodeParts, pubsub: Arc<PubSub>) -> Self {
        Self {
            limits: parts.limits.clone(),
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            broker: parts.broker.clone(),
            collector: parts.collector.clone(),
            pubsub,
            confirmed: Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
        }
    }

    /// Publishes events for the keys that the garbage collector finds expired, if any client may be listening.
    pub(crate) async fn publish_removed_keys(self: Arc<Self>, store: Arc<dyn KeyValue>) {
        let mut next_load = Instant::now();
        loop {
            self.collector.wait_for_dead_keys().await;
            // Reload the enabled event classes, because the collector finds expired keys sooner if `expired` is
            // enabled. Announcements normally carry this setting between nodes, but a node announces nothing if
            // its clients subscribe only to `expired`.
            if self.publish_queued_keys().await && Instant::now() >= next_load {
                self.load_classes(&*store).await;
                next_load = Instant::now() + CLASSES_RELOAD_INTERVAL;
            }
        }
    }

    /// Publishes the events of the dead keys that the collector has queued. Returns `false` if there were no such
    /// keys, or certainly no subscribers.
    async fn publish_queued_keys(&self) -> bool {
        let _publishing = self.publishing.lock().await;
        let mut removed = self.collector.take_dead_keys();
        removed.retain(|removed| Database::of_key(&removed.key).is_client_database());
        for event in removed.iter_mut().filter_map(|removed| removed.fields_event.take()) {
            self.send_events(&[*event]);
        }
        if removed.is_empty() || !self.may_have_subscribers().await {
            return false;
        }
        let to_message = |DeadKey { key, expired_at_ms, .. }| expired::Key { key, at_ms: expired_at_ms };
        let expired = Vec::from_iter(removed.into_iter().map(to_message));
        for keys in expired.chunks(EXPIRED_MAX) {
            let expired = Expired { keys: keys.to_vec() };
            self.deliver_expired(&expired, Instant::now());
            self.pubsub.outboxes.send_to_all(Kind::Expired(expired)).await;
        }
        true
    }

    /// Whether any client may subscribe to a keyspace channel, or to any pattern.
    async fn may_have_subscribers(&self) -> bool {
        let has_any = |subscription, prefix: &'static [u8]| async move {
            // Without a requesting client, this includes the subscribers of all reachable nodes.
            let names = NameFilter::Matching([prefix, b"*"].concat().into());
            let all_tenants = Bytes::new();
            let (counts, is_complete) =
                self.pubsub.count_subscribers(subscription, names, /* client */ None, all_tenants).await;
            !counts.is_empty() || !is_complete
        };
        has_any(Subscription::Channel, CHANNEL_PREFIX).await || has_any(Subscription::Pattern, b"").await
    }

    /// Handles an entry from another node that is not a message.
    pub(crate) fn handle_entry(&self, sender: Uuid, kind: Kind, queued_at: Instant) {
        let lose_events = |databases| self.broker.disconnect(&Gap::of_events(databases), queued_at);
        match kind {
            Kind::Expired(expired) => self.deliver_expired(&expired, queued_at),
            Kind::EventsLostIn(databases) => lose_events(databases),
            Kind::End(_) if self.confirmed.lock().unaware.remove(&sender).is_some() => lose_events(ALL_DATABASES),
            _ => {}
        }
    }

    /// Makes a node, which may be this one, disconnect its subscribers of the events of commands in these databases.
    fn report_gap(&self, node: Uuid, databases: u32) {
        match node == self.ring.incarnation() {
            true => self.broker.disconnect(&Gap::of_events(databases), Instant::now()),
            false => self.pubsub.outboxes.send_to(node, Kind::EventsLostIn(databases)),
        }
    }

    /// Sends the remaining messages and events, once the last client is done.
    pub(crate) async fn close(&self) {
        // The next replica publishes the events of all further dead keys. This node must still publish those that
        // it has queued, because the next replica may no longer find their keys.
        self.collector.stop_announcing();
        let _ = timeout(self.limits.request_timeout, self.publish_queued_keys()).await;
        let events = &self.broker.events;
        let peers = self.peers.all();
        // This node has no announcement from these nodes. They probably have no subscribers, but their
        // announcements may have been lost. If this node has served writes, it therefore reports a gap to them.
        let unknown = peers.iter().map(|peer| peer.incarnation()).filter(|node| !events.knows(*node));
        unknown.filter(|_| events.has_served_writes()).for_each(|node| self.report_gap(node, ALL_DATABASES));
        self.pubsub.outboxes.close().await;
    }

    /// Delivers `expired` events to this node's subscribers. Drops duplicates: around a failover, two nodes may report the same
    /// expiry.
    fn deliver_expired(&self, expired: &Expired, published_at: Instant) {
        let is_new = |expired: &&expired::Key| {
            let token = self.ring.with_current(|ring| ring.view.token(&expired.key));
            token.is_some_and(|token| self.collector.should_deliver(token, expired.at_ms))
        };
        for message in expired.keys.iter().filter(is_new).flat_map(expired_messages) {
            self.broker.deliver_published(&message, None, published_at, &[]);
        }
    }

    /// Reads the enabled event classes. If that fails, the previously known classes remain in effect.
    async fn load_classes(&self, store: &dyn KeyValue) {
        let read = timeout(self.limits.replica_timeout, stored_classes(store));
        if let Ok(Ok((classes, set_at))) = read.await {
            self.broker.events.set_classes(classes, set_at);
        }
    }

    /// Sends keyspace events to the nodes that have subscribers for them.
    pub(crate) fn send_events(&self, events: &[KeyEvent]) {
        for (node, message) in self.broker.events.messages(events) {
            match node == self.ring.incarnation() {
                true => _ = self.broker.deliver(&message),
                false => self.pubsub.outboxes.send_to(node, Kind::Message(to_peer(&message))),
            }
        }
        if let lost @ 1.. = events.iter().fold(0, |all, event| all | event.lost_databases()) {
            let nodes = self.peers.all().into_iter().map(|peer| peer.incarnation());
            nodes.chain([self.ring.incarnation()]).for_each(|node| self.report_gap(node, lost));
        }
    }
}
