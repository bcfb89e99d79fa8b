//! `CLIENT TRACKING ON BCAST` across nodes: every replica reports its changed keys to the nodes that have such clients.
//!
//! A write is on w replicas, so a node may safely miss the reports from fewer than w of them. After any larger gap, it
//! invalidates its clients' entire caches. The sender detects a lost report, and the receiver detects that it has lost contact,
//! as in a pause or a network partition.

use super::Coordinator;
use super::attempt::failed;
use crate::peers::{Answer, Peer};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Changed, Stored, failure, reply, request::Operation};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};
use uuid::Uuid;

/// Interval between reports, and between renewals of a subscription. A change is reported after one to two intervals.
const TURN: Duration = Duration::from_millis(500);
/// A peer that has not confirmed a renewal for this long is out of contact. The subscription itself lasts longer.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the keys in one report, in bytes.
const TOLD_BYTES_MAX: usize = 1 << 20;

/// This node's subscriptions to the changes of its peers.
struct Subscriptions {
    since: Instant,
    /// For each peer, the send time of the last renewal that it confirmed.
    confirmed: Arc<Mutex<HashMap<Uuid, Instant>>>,
    /// Whether the previous check found that changes could have been missed.
    had_gap: bool,
}

/// Reports the keys that change on this node, and subscribes to those of other nodes while clients need them.
pub async fn tell_of_changes(coordinator: Coordinator) {
    let (broker, mut subscriptions) = (&coordinator.parts.broker, None);
    let mut turns = tokio::time::interval(TURN);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_turn = tokio::select! {
            _ = turns.tick() => true,
            () = broker.next_keeper() => false,
        };
        if broker.has_keepers() {
            subscriptions.get_or_insert_with(Subscriptions::new).renew(&coordinator);
        } else {
            subscriptions = None;
        }
        if is_turn {
            if subscriptions.as_mut().is_some_and(|subscriptions| subscriptions.check_for_gap(&coordinator)) {
                broker.changed(None);
            }
            coordinator.tell_changes();
        }
    }
}

impl Subscriptions {
    fn new() -> Self {
        Self { since: Instant::now(), confirmed: Arc::default(), had_gap: false }
    }

    fn renew(&self, coordinator: &Coordinator) {
        let (parts, now) = (&coordinator.parts, Instant::now());
        let own = parts.ring.incarnation();
        parts.replica.changes.listen(own, parts.replica.now_ms());
        for peer in parts.peers.all().iter().filter(|peer| tells_of_changes(peer)) {
            let (confirmed, node) = (self.confirmed.clone(), peer.incarnation());
            let _ = peer.send(Bytes::new(), 0, Operation::TellOfChanges(uuid_bytes(own)), move |answer| {
                if is_confirmed(&answer) {
                    confirmed.lock().insert(node, now);
                }
            });
        }
    }

    /// Whether a write since the previous check may have reached only replicas that were out of contact.
    fn check_for_gap(&mut self, coordinator: &Coordinator) -> bool {
        let Some(installed) = coordinator.parts.ring.load() else { return false };
        let (ring, mut confirmed) = (installed.view.ring(), self.confirmed.lock());
        confirmed.retain(|_, at| at.elapsed() < CONTACT_TIMEOUT);
        let peers = ring.members.iter().filter(|member| installed.me != Some(member.index));
        let silent = peers.filter(|peer| !confirmed.contains_key(&peer.incarnation));
        let silent: Vec<_> = silent.map(|peer| peer.index).collect();
        let has_gap = self.since.elapsed() >= CONTACT_TIMEOUT
            && ring.partitions.iter().any(|placement| {
                let (list, (_, w)) = (&placement.preference, ring.quorums.of_list(placement.preference.len()));
                list.iter().filter(|member| silent.contains(member)).count() >= w.max(1)
            });
        std::mem::replace(&mut self.had_gap, has_gap) || has_gap
    }
}

impl Coordinator {
    /// If this node has tracking clients, subscribes to the changes of all reachable nodes and waits for their replies.
    pub(super) async fn announce_keepers(&self) {
        if self.parts.broker.has_keepers() && self.hears_of_changes() {
            let (replica, own) = (&self.parts.replica, self.parts.ring.incarnation());
            replica.changes.listen(own, replica.now_ms());
            self.ask_all(&Operation::TellOfChanges(uuid_bytes(own))).await;
        }
    }

    /// Starts or renews the subscription of another node. It is not confirmed while reports cannot be delivered to that node.
    pub(super) fn report_changes_to(&self, node: Uuid) -> reply::Result {
        match self.parts.replica.changes.listen(node, self.parts.replica.now_ms()) {
            true => reply::Result::Stored(Stored::default()),
            false => failed(failure::Code::Unavailable, "key invalidations were not delivered"),
        }
    }

    /// Whether all reachable nodes support reporting changed keys.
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
        let everything = [Changed { keys: Vec::new(), any: true }];
        for node in nodes {
            let messages = if self.parts.replica.changes.take_gap(node) { &everything[..] } else { &messages };
            match self.parts.peers.by_incarnation(node) {
                Some(peer) => messages.iter().for_each(|message| self.send_changes(&peer, message)),
                None if node == self.parts.ring.incarnation() => {
                    messages.iter().for_each(|message| _ = self.hear_of(message));
                }
                None => {}
            }
        }
    }

    fn send_changes(&self, peer: &Arc<Peer>, message: &Changed) {
        let (replica, node) = (self.parts.replica.clone(), peer.incarnation());
        let sent = peer.send(Bytes::new(), 0, Operation::Changed(message.clone()), move |answer| {
            if !is_confirmed(&answer) {
                replica.changes.note_gap(node);
            }
        });
        if sent.is_err() {
            self.parts.replica.changes.note_gap(node);
        }
    }

    /// Sends invalidation messages for changed keys to this node's tracking clients.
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

fn is_confirmed(answer: &Answer) -> bool {
    matches!(answer, Ok(reply::Result::Stored(_)))
}
