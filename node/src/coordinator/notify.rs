//! Messages about keys, on the channels that Redis has for them. What commands do is told by the node that was asked, and only to nodes
//! whose clients want to hear of it. That a key has expired is told by the owner of its partition, which finds it.

use super::{Coordinator, KeyValue};
use crate::tombstones::Gone;
use annulus_proto::v1::{Listeners, Publish, Stored, reply, request::Operation};
use annulus_proto::{FieldError, uuid_bytes, uuid_from};
use annulus_redis::broker::events::{Classes, KeyEvent, Wanted};
use annulus_redis::broker::{Message, Names, Subscription};
use annulus_redis::database::Database;
use annulus_redis::stored_classes;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// What the names of all these channels begin with.
const CHANNELS: &[u8] = b"__key";
/// How often other nodes are told what the clients of this one want to hear, while there are any.
const TURN: Duration = Duration::from_secs(2);

/// Publishes what the collector finds gone, if anyone may be listening.
pub async fn notify_of_gone_keys(coordinator: Coordinator) {
    loop {
        let mut gone = coordinator.parts.collector.next_gone().await;
        // The command that deletes a key tells so, unless nodes of earlier versions serve.
        let commands_tell = coordinator.all_tell_events();
        gone.retain(|gone| {
            Database::of(&gone.key).is_of_clients() && (gone.expired_at_ms.is_some() || !commands_tell)
        });
        if gone.is_empty() || !anyone_listens(&coordinator).await {
            continue;
        }
        for Gone { key, expired_at_ms } in gone {
            let event = KeyEvent::new(key, if expired_at_ms.is_some() { "expired" } else { "del" });
            for message in event.messages(Classes::default()) {
                coordinator.publish(message).await;
            }
        }
    }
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
