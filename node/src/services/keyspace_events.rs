//! Keyspace notifications, on the same channels as in Redis.
//!
//! Each node *announces* its clients' keyspace subscriptions to the other nodes. The node that receives a command sends the command's
//! events only to nodes with matching subscriptions. In each hash slot, the garbage collector of the first reachable replica finds
//! the expired keys. That replica sends them to all nodes.
//!
//! *Event classes* are the letters of Redis's `notify-keyspace-events`.

// Compatibility with nodes of version 0.5.0 or earlier.
mod legacy;

use super::pubsub::PubSub;
use crate::config::Limits;
use crate::parts::NodeParts;
use crate::reclamation::{Collector, DeadKey};
use annulus_proto::v1::{Expired, Listeners, Publish, Stored, expired, reply, request::Operation};
use annulus_proto::{FieldError, uuid_bytes, uuid_from};
use annulus_redis::broker::events::{EventClasses, EventSubscriptions, KeyEvent};
use annulus_redis::broker::{Broker, Message, NameFilter, Subscription};
use annulus_redis::database::Database;
use annulus_redis::store::KeyValue;
use annulus_redis::stored_classes;
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The common prefix of all keyspace notification channels.
const CHANNEL_PREFIX: &[u8] = b"__key";
/// Interval between announcements of this node's keyspace subscriptions, while it has any.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between reads of the enabled event classes, while `expired` events are being published.
const CLASSES_RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of expired keys in one request.
const EXPIRED_MAX: usize = 1024;
/// A request to a peer has a key and its placement epoch. Events are not routed by key, so they are sent with an empty key and this
/// placeholder.
const NO_PLACEMENT_EPOCH: u64 = 0;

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
        }
    }

    /// Publishes events for the keys that the garbage collector finds expired or deleted, if any client may be listening.
    pub(crate) async fn publish_removed_keys(self: Arc<Self>, store: Arc<dyn KeyValue>) {
        let mut next_load = Instant::now();
        loop {
            let mut removed = self.collector.next_dead_keys().await;
            removed.retain(|removed| Database::of_key(&removed.key).is_client_database());
            for event in removed.iter_mut().filter_map(|removed| removed.fields_event.take()) {
                self.send_events(&[*event]);
            }
            if removed.is_empty() || !self.has_any_subscriber().await {
                continue;
            }
            let mut expired = Vec::new();
            for DeadKey { key, expired_at_ms, .. } in removed {
                match expired_at_ms {
                    Some(at_ms) => expired.push(expired::Key { key, at_ms }),
                    // The key was deleted. The collector reports deletions only while some node runs version 0.4.0 or earlier,
                    // which does not publish the events of commands. `del` is published even if no class is enabled.
                    None => {
                        for message in KeyEvent::new(key, "del").messages(EventClasses::default()) {
                            self.pubsub.publish_to_cluster(message).await;
                        }
                    }
                }
            }
            for keys in expired.chunks(EXPIRED_MAX) {
                self.publish_expired(&Expired { keys: keys.to_vec() }).await;
            }
            // The collector needs the setting too. Subscriptions to `expired` alone are not announced, so they do not bring it.
            if Instant::now() >= next_load {
                self.load_classes(&*store).await;
                next_load = Instant::now() + CLASSES_RELOAD_INTERVAL;
            }
        }
    }

    /// Whether any client on any reachable node subscribes to a keyspace channel, or to any pattern.
    async fn has_any_subscriber(&self) -> bool {
        // Without a requesting client, `count_subscribers` always includes the subscribers of all reachable nodes.
        let (client, all_tenants) = (None, Bytes::new());
        let starting_with = |prefix: &[u8]| NameFilter::Matching([prefix, b"*"].concat().into());
        !self
            .pubsub
            .count_subscribers(Subscription::Channel, starting_with(CHANNEL_PREFIX), client, all_tenants.clone())
            .await
            .is_empty()
            || !self
                .pubsub
                .count_subscribers(Subscription::Pattern, starting_with(b""), client, all_tenants)
                .await
                .is_empty()
    }

    /// Periodically announces this node's keyspace subscriptions to the other nodes.
    pub(crate) async fn announce_periodically(self: Arc<Self>, store: Arc<dyn KeyValue>) {
        let (mut interval, mut had_subscribers) = (tokio::time::interval(ANNOUNCE_INTERVAL), false);
        loop {
            interval.tick().await;
            let broker = &self.broker;
            let has_subscribers = !broker.event_subscriptions().is_empty();
            // Announce once more after the last subscriber has left, so that the other nodes stop sending events.
            if has_subscribers || had_subscribers {
                self.announce(&*store).await;
            }
            had_subscribers = has_subscribers;
            if broker.events.has_subscribers() {
                broker.events.remove_expired_announcements();
            }
        }
    }

    /// Sends expired keys to all reachable nodes.
    async fn publish_expired(&self, expired: &Expired) {
        self.deliver_expired(expired);
        let (peers, mut requests) = (self.peers.all(), Vec::new());
        for peer in peers.iter().filter(|peer| peer.is_up()) {
            // `hello` is the handshake, in which the peer listed its capabilities.
            if !peer.is_responsive() {
                let _ = peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::Expired(expired.clone()), drop);
            } else if peer.hello().supports_expired_events {
                requests.push(peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::Expired(expired.clone())));
            } else {
                let messages = expired.keys.iter().flat_map(expired_messages);
                requests.extend(
                    legacy::publish_requests(messages)
                        .map(|publish| peer.request(Bytes::new(), NO_PLACEMENT_EPOCH, publish)),
                );
            }
        }
        let _ = tokio::time::timeout(self.limits.replica_timeout, join_all(requests)).await;
    }

    /// Delivers `expired` events to this node's subscribers. Drops duplicates: around a failover, two nodes may report the same
    /// expiry.
    pub(crate) fn deliver_expired(&self, expired: &Expired) -> reply::Result {
        let is_new = |expired: &&expired::Key| {
            let token = self.ring.with_current(|ring| ring.view.token(&expired.key));
            token.is_some_and(|token| self.collector.should_deliver(token, expired.at_ms))
        };
        let messages = expired.keys.iter().filter(is_new).flat_map(expired_messages);
        reply::Result::Delivered(messages.map(|message| self.broker.deliver(&message)).sum())
    }

    /// Reads the enabled event classes. If that fails, the previously known classes remain in effect.
    async fn load_classes(&self, store: &dyn KeyValue) {
        let read = tokio::time::timeout(self.limits.replica_timeout, stored_classes(store));
        if let Ok(Ok((classes, set_at))) = read.await {
            self.broker.events.set_classes(classes, set_at);
        }
    }

    /// Announces this node's keyspace subscriptions to all nodes, together with the enabled event classes. The classes are a
    /// cluster-wide setting, which is read from `store`.
    pub(crate) async fn announce(&self, store: &dyn KeyValue) {
        let events = &self.broker.events;
        self.load_classes(store).await;
        if !legacy::all_peers_support_events(&self.peers) {
            return;
        }
        // Take the timestamp before reading the subscriptions. Several announcements may be in flight, and receivers keep the one with
        // the latest timestamp. If the order were reversed, that announcement could lack a subscription that another one includes.
        let announced_at = self.replica.now().0;
        let (node, subscriptions) = (self.ring.incarnation(), self.broker.event_subscriptions());
        let (classes, set_at) = events.classes();
        let listeners = Listeners {
            node: uuid_bytes(node),
            channels: subscriptions.channels.iter().cloned().collect(),
            patterns: subscriptions.patterns.iter().cloned().collect(),
            classes: classes.to_string(),
            set_at,
            announced_at,
        };
        events.record_announcement(node, subscriptions, announced_at);
        self.peers.broadcast(&Operation::Listeners(listeners)).await;
    }

    /// Records another node's announcement. `set_at` is when the event classes were last configured.
    pub(crate) fn handle_listeners(&self, listeners: Listeners) -> Result<reply::Result, FieldError> {
        let Listeners { node, channels, patterns, classes, set_at, announced_at } = listeners;
        let events = &self.broker.events;
        let subscriptions = EventSubscriptions {
            channels: channels.into_iter().collect(),
            patterns: patterns.into_iter().collect(),
        };
        events.record_announcement(uuid_from("node", &node)?, subscriptions, announced_at);
        // Parsing may fail, because a newer release may have more event classes.
        if let Some(classes) = EventClasses::parse(classes.as_bytes()) {
            events.set_classes(classes, set_at);
        }
        // `Stored` is the plain acknowledgement.
        Ok(reply::Result::Stored(Stored::default()))
    }

    /// Sends keyspace events to the nodes that have subscribers for them. Events for a node that cannot keep up are dropped.
    pub(crate) fn send_events(&self, events: &[KeyEvent]) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (node, message) in self.broker.events.messages(events) {
            by_node.entry(node).or_default().push(message);
        }
        for (node, messages) in by_node {
            if node == self.ring.incarnation() {
                messages.iter().for_each(|message| _ = self.broker.deliver(message));
                continue;
            }
            let Some(peer) = self.peers.by_incarnation(node) else { continue };
            let Some(permit) = peer.reserve_events(messages.len()) else { continue };
            for Message { channel, payload, sharded, tenant } in messages {
                let (publish, permit) =
                    (Operation::Publish(Publish { channel, payload, sharded, tenant }), permit.clone());
                let _ = peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, publish, move |_| drop(permit));
            }
        }
    }
}

/// Returns the keyspace and keyevent messages for an expired key. Like `del`, `expired` is published even if no class is enabled.
fn expired_messages(expired: &expired::Key) -> Vec<Message> {
    KeyEvent::new(expired.key.clone(), "expired").messages(EventClasses::default())
}
