//! `CLIENT TRACKING` across nodes: all holders of a key tell the nodes of tracking clients when it has changed. A holder that cannot be
//! reached is made up for by the others.

use super::Coordinator;
use crate::peers::Peer;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Changed, Stored, reply, request::Operation};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How often nodes are told. What changes is told of after one to two of these.
const TURN: Duration = Duration::from_millis(500);
/// Most bytes of names in a message.
const TOLD_BYTES_MAX: usize = 1 << 20;

/// Tells nodes of keys that change here, and has others tell this one.
pub async fn tell_of_changes(coordinator: Coordinator) {
    let mut turns = tokio::time::interval(TURN);
    loop {
        let turns = tokio::select! {
            _ = turns.tick() => true,
            () = coordinator.parts.broker.next_keeper() => false,
        };
        if coordinator.parts.broker.has_keepers() {
            coordinator.ask_for_changes();
        }
        if turns {
            coordinator.tell_changes();
        }
    }
}

impl Coordinator {
    /// Returns once all nodes that can be reached tell this one of changes, if a client here needs that.
    pub(super) async fn announce_keepers(&self) {
        if self.parts.broker.has_keepers() && self.hears_of_changes() {
            let (replica, own) = (&self.parts.replica, self.parts.ring.incarnation());
            replica.changes.listen(own, replica.now_ms());
            self.ask_all(&Operation::TellOfChanges(uuid_bytes(own))).await;
        }
    }

    fn ask_for_changes(&self) {
        let (replica, own) = (&self.parts.replica, self.parts.ring.incarnation());
        replica.changes.listen(own, replica.now_ms());
        for peer in self.parts.peers.all().iter().filter(|peer| tells_of_changes(peer)) {
            let _ = peer.send(Bytes::new(), 0, Operation::TellOfChanges(uuid_bytes(own)), drop);
        }
    }

    /// Whether all nodes tell of changes that can be reached.
    pub(super) fn hears_of_changes(&self) -> bool {
        self.parts.peers.all().iter().all(|peer| !peer.is_up() || tells_of_changes(peer))
    }

    fn tell_changes(&self) {
        let (nodes, names) = self.parts.replica.changes.turn(self.parts.replica.now_ms());
        let mut messages = vec![Changed { keys: Vec::new(), any: names.any }];
        let mut bytes = 0;
        for key in names.keys {
            bytes += key.len();
            if bytes > TOLD_BYTES_MAX {
                bytes = 0;
                messages.push(Changed::default());
            }
            if let Some(message) = messages.last_mut() {
                message.keys.push(key);
            }
        }
        messages.retain(|message| message.any || !message.keys.is_empty());
        for node in nodes {
            let peer = self.parts.peers.by_incarnation(node);
            for message in &messages {
                match &peer {
                    Some(peer) => _ = peer.send(Bytes::new(), 0, Operation::Changed(message.clone()), drop),
                    None if node == self.parts.ring.incarnation() => _ = self.hear_of(message),
                    None => {}
                }
            }
        }
    }

    /// Has clients of this node forget what has changed.
    pub(super) fn hear_of(&self, changed: &Changed) -> reply::Result {
        changed.keys.iter().for_each(|key| self.parts.broker.changed(Some(key)));
        if changed.any {
            self.parts.broker.changed(None);
        }
        reply::Result::Stored(Stored::default())
    }
}

fn tells_of_changes(peer: &Arc<Peer>) -> bool {
    peer.hello().tells_of_changes
}
