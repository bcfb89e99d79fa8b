//! Keyspace notifications, on the same channels as in Redis. The node that received a command publishes its events, and sends
//! them only to nodes with matching subscribers. The owner of a partition detects its expired keys, and publishes the `expired`
//! events.

use super::{Coordinator, KeyValue};
use crate::tombstones::Gone;
use annulus_proto::v1::{Expired, Listeners, Publish, Stored, expired, reply, request::Operation};
use annulus_proto::{FieldError, uuid_bytes, uuid_from};
use annulus_redis::broker::events::{Classes, KeyEvent, Wanted};
use annulus_redis::broker::{Message, Names, Subscription};
use annulus_redis::database::Database;
use annulus_redis::stored_classes;
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// The common prefix of all keyspace notification channels.
const CHANNELS: &[u8] = b"__key";
/// Interval between announcements of this node's keyspace subscriptions, while it has any.
const TURN: Duration = Duration::from_secs(2);
/// Maximum number of expired keys in one request.
const EXPIRED_MAX: usize = 1024;

/// Publishes events for the keys that the collector finds expired or deleted, if any client may be listening.
pub async fn notify_of_gone_keys(coordinator: Coordinator) {
    loop {
        let mut gone = coordinator.parts.collector.next_gone().await;
        gone.retain(|gone| Database::of(&gone.key).is_of_clients());
        if gone.is_empty() || !anyone_listens(&coordinator).await {
            continue;
        }
        let mut expired = Vec::new();
        for Gone { key, expired_at_ms } in gone {
            match expired_at_ms {
                Some(at_ms) => expired.push(expired::Key { key, at_ms }),
                None => {
                    for message in KeyEvent::new(key, "del").messages(Classes::default()) {
                        coordinator.publish(message).await;
                    }
                }
            }
        }
        for keys in expired.chunks(EXPIRED_MAX) {
            coordinator.publish_expired(&Expired { keys: keys.to_vec() }).await;
        }
    }
}

fn expired_messages(expired: &expired::Key) -> Vec<Message> {
    KeyEvent::new(expired.key.clone(), "expired").messages(Classes::default())
}

async fn anyone_listens(coordinator: &Coordinator) -> bool {
    let all = |prefix: &[u8]| Names::Matching([prefix, b"*"].concat().into());
    !coordinator.subscribers(Subscription::Channel, all(CHANNELS), None).await.is_empty()
        || !coordinator.subscribers(Subscription::Pattern, all(b""), None).await.is_empty()
}

/// Periodically announces this node's keyspace subscriptions to the other nodes.
pub async fn announce_listeners(coordinator: Coordinator) {
    let (mut turns, mut is_told) = (tokio::time::interval(TURN), false);
    loop {
        turns.tick().await;
        let broker = &coordinator.parts.broker;
        let listens = !broker.wanted_events().is_empty();
        // Announce one more time after the last subscriber has left.
        if listens || is_told {
            coordinator.announce().await;
        }
        is_told = listens;
        if broker.events.is_any() {
            broker.events.forget_old();
        }
    }
}

impl Coordinator {
    /// Sends expired keys to all reachable nodes. Nodes that run older releases get plain messages, and cannot drop duplicates.
    async fn publish_expired(&self, expired: &Expired) {
        self.deliver_expired(expired);
        let (peers, mut requests) = (self.parts.peers.all(), Vec::new());
        for peer in peers.iter().filter(|peer| peer.is_up()) {
            if peer.hello().accepts_expired {
                requests.push(peer.request(Bytes::new(), 0, Operation::Expired(expired.clone())));
                continue;
            }
            for Message { channel, payload, sharded } in expired.keys.iter().flat_map(expired_messages) {
                requests.push(peer.request(
                    Bytes::new(),
                    0,
                    Operation::Publish(Publish { channel, payload, sharded }),
                ));
            }
        }
        let _ = tokio::time::timeout(self.parts.limits.replica_timeout, join_all(requests)).await;
    }

    /// Delivers `expired` events to this node's subscribers. Around a failover, two nodes may announce the same expiry.
    pub(super) fn deliver_expired(&self, expired: &Expired) -> reply::Result {
        let parts = &self.parts;
        let is_new = |expired: &&expired::Key| {
            let token = parts.ring.look(|installed| installed.view.token(&expired.key));
            token.is_some_and(|token| parts.collector.should_deliver(token, expired.at_ms))
        };
        let messages = expired.keys.iter().filter(is_new).flat_map(expired_messages);
        reply::Result::Delivered(messages.map(|message| parts.broker.deliver(&message)).sum())
    }

    /// Whether all reachable nodes support keyspace events for commands.
    fn all_tell_events(&self) -> bool {
        self.parts.peers.all().iter().all(|peer| !peer.is_up() || peer.hello().tells_events)
    }

    /// Announces this node's keyspace subscriptions, and the enabled event classes, to all nodes.
    pub(super) async fn announce(&self) {
        let events = &self.parts.broker.events;
        // If this read fails, the previously known classes remain in effect.
        let stored = tokio::time::timeout(self.parts.limits.replica_timeout, stored_classes(self));
        if let Ok(Ok((classes, set_at))) = stored.await {
            events.set_classes(classes, set_at);
        }
        if !self.all_tell_events() {
            return;
        }
        // Several announcements may be in flight. The subscriptions are read after the timestamp is taken, so the latest
        // announcement includes every subscription that was made before any of the others.
        let announced_at = self.parts.replica.now().0;
        let (node, wanted) = (self.parts.ring.incarnation(), self.parts.broker.wanted_events());
        let (classes, set_at) = events.classes();
        let listeners = Listeners {
            node: uuid_bytes(node),
            channels: wanted.channels.iter().cloned().collect(),
            patterns: wanted.patterns.iter().cloned().collect(),
            classes: classes.to_string(),
            set_at,
            announced_at,
        };
        events.note(node, wanted, announced_at);
        self.ask_all(&Operation::Listeners(listeners)).await;
    }

    /// Records the keyspace subscriptions that another node has announced.
    pub(super) fn note_listeners(&self, listeners: Listeners) -> Result<reply::Result, FieldError> {
        let Listeners { node, channels, patterns, classes, set_at, announced_at } = listeners;
        let events = &self.parts.broker.events;
        let wanted = Wanted { channels: channels.into_iter().collect(), patterns: patterns.into_iter().collect() };
        events.note(uuid_from("node", &node)?, wanted, announced_at);
        // Parsing may fail, because a newer release may have more event classes.
        if let Some(classes) = Classes::parse(classes.as_bytes()) {
            events.set_classes(classes, set_at);
        }
        Ok(reply::Result::Stored(Stored::default()))
    }

    /// Sends keyspace events to the nodes that have subscribers for them. Events for a node that cannot keep up are dropped.
    pub(super) fn send_events(&self, events: &[KeyEvent]) {
        let parts = &self.parts;
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (node, message) in parts.broker.events.messages(events) {
            by_node.entry(node).or_default().push(message);
        }
        for (node, messages) in by_node {
            if node == parts.ring.incarnation() {
                messages.iter().for_each(|message| _ = parts.broker.deliver(message));
                continue;
            }
            let Some(peer) = parts.peers.by_incarnation(node) else { continue };
            let Some(permit) = peer.permit_events(messages.len()) else { continue };
            for Message { channel, payload, sharded } in messages {
                let (publish, permit) =
                    (Operation::Publish(Publish { channel, payload, sharded }), permit.clone());
                let _ = peer.send(Bytes::new(), 0, publish, move |_| drop(permit));
            }
        }
    }
}
