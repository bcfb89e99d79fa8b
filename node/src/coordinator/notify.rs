//! Messages about keys, on the channels that Redis has for them. What commands do is told by the node that was asked, and only to nodes
//! whose clients want to hear of it. That a key has expired is told by the owner of its partition, which finds it.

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

/// What the names of all these channels begin with.
const CHANNELS: &[u8] = b"__key";
/// How often other nodes are told what the clients of this one want to hear, while there are any.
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

/// Tells other nodes again and again what the clients of this one want to hear.
pub async fn announce_listeners(coordinator: Coordinator) {
    let (mut turns, mut is_told) = (tokio::time::interval(TURN), false);
    loop {
        turns.tick().await;
        let broker = &coordinator.parts.broker;
        let listens = !broker.wanted_events().is_empty();
        // Once more when the last one has left.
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
    /// Sends expired keys to all reachable nodes. Those of earlier releases get plain messages, and cannot drop duplicates.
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

    /// Whether all nodes that can be reached tell what commands do.
    fn all_tell_events(&self) -> bool {
        self.parts.peers.all().iter().all(|peer| !peer.is_up() || peer.hello().tells_events)
    }

    /// Has all nodes know what the clients of this one want to hear, and which events are told.
    pub(super) async fn announce(&self) {
        let events = &self.parts.broker.events;
        // Else what was known before holds.
        let stored = tokio::time::timeout(self.parts.limits.replica_timeout, stored_classes(self));
        if let Ok(Ok((classes, set_at))) = stored.await {
            events.set_classes(classes, set_at);
        }
        if !self.all_tell_events() {
            return;
        }
        // Several announcements may be under way. The last has all that was subscribed to before the others, since it is read after its
        // timestamp was taken.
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

    /// Another node has announced what its clients want to hear.
    pub(super) fn note_listeners(&self, listeners: Listeners) -> Result<reply::Result, FieldError> {
        let Listeners { node, channels, patterns, classes, set_at, announced_at } = listeners;
        let events = &self.parts.broker.events;
        let wanted = Wanted { channels: channels.into_iter().collect(), patterns: patterns.into_iter().collect() };
        events.note(uuid_from("node", &node)?, wanted, announced_at);
        // A later version may know more letters.
        if let Some(classes) = Classes::parse(classes.as_bytes()) {
            events.set_classes(classes, set_at);
        }
        Ok(reply::Result::Stored(Stored::default()))
    }

    /// Sends messages about what was done to keys to the nodes whose clients want them, as far as each of these keeps up.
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
