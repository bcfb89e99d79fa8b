//! Implements `CLIENT TRACKING ON BCAST` across nodes. A node with tracking clients subscribes to all nodes, including itself, and
//! each node periodically sends its subscribers a *report* of the keys that have changed on it.
//!
//! A write is stored on w replicas (the write quorum), so a subscriber can safely miss the reports of up to w − 1 of them. A *gap*
//! means that a subscriber may have missed a change. The subscriber then invalidates its clients' entire caches. Gaps are detected in
//! two ways: the sender notices that a report was not acknowledged, or the subscriber loses contact with w replicas of a partition.

use crate::parts::NodeParts;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Changed, Stored, failure, reply, request::Operation};
use annulus_redis::broker::Broker;
use annulus_redis::database::Database;
use annulus_replication::peers::{Peer, PeerResult, Peers, failure_reply};
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};
use uuid::Uuid;

/// Interval between reports, and between renewals of a subscription. A change is reported after one to two intervals.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A peer that has not confirmed a renewal for this long is out of contact. This is shorter than the lifetime of a subscription.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the keys in one report, in bytes.
const REPORT_BYTES_MAX: usize = 1 << 20;
/// The key to pass to `Peer::send` for a request that is not about one key.
const NO_KEY: Bytes = Bytes::new();
/// The epoch to pass to `Peer::send` for a request that the peer may execute with any version of the ring.
const ANY_EPOCH: u64 = 0;

/// Exchanges changed keys with the other nodes, to invalidate the caches of tracking clients.
pub(crate) struct Tracking {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    /// Delivers pub/sub and invalidation messages to this node's clients.
    broker: Arc<Broker>,
}

/// This node's subscriptions to the changes of its peers.
struct Subscriptions {
    /// When this node started to subscribe.
    since: Instant,
    /// For each peer, the send time of the last renewal that it confirmed.
    confirmed: Arc<Mutex<HashMap<Uuid, Instant>>>,
    /// Whether the previous check found that changes could have been missed.
    had_gap: bool,
}

impl Tracking {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            broker: parts.broker.clone(),
        }
    }

    /// Reports the keys that change on this node, and subscribes to the changes of other nodes while it has tracking clients.
    pub(crate) async fn exchange_changes(self: Arc<Self>) {
        let broker = &self.broker;
        // If this task has been restarted, its clients may have missed changes. `None` invalidates all keys.
        broker.invalidate(None, None);
        let mut subscriptions = None;
        let mut interval = tokio::time::interval(REPORT_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_tick = tokio::select! {
                _ = interval.tick() => true,
                () = broker.next_tracking_client() => false,
            };
            if broker.has_tracking_clients() {
                subscriptions.get_or_insert_with(Subscriptions::new).renew(&self);
            } else {
                subscriptions = None;
            }
            if is_tick {
                if subscriptions.as_mut().is_some_and(|subscriptions| subscriptions.check_for_gap(&self)) {
                    broker.invalidate(None, None);
                }
                self.report_changes();
            }
        }
    }

    /// If this node has tracking clients, subscribes to the changes of all reachable nodes and waits for their replies.
    pub(crate) async fn subscribe_to_changes(&self) {
        if self.broker.has_tracking_clients() {
            let replica = &self.replica;
            let own_id = self.ring.incarnation();
            replica.observers.change_tracker.subscribe(own_id, replica.clock.now_ms());
            self.peers.broadcast_without_delay(&Operation::SubscribeToChanges(uuid_bytes(own_id))).await;
        }
    }

    /// Starts or renews the subscription of another node. If a report to the subscriber was lost, replies with a failure, so that
    /// the subscriber counts this node as out of contact. `Stored` is the generic reply for success.
    pub(crate) fn handle_subscribe(&self, node: Uuid) -> reply::Result {
        match self.replica.observers.change_tracker.subscribe(node, self.replica.clock.now_ms()) {
            true => reply::Result::Stored(Stored::default()),
            false => failure_reply(failure::Code::Unavailable, "key invalidations were not delivered"),
        }
    }

    fn report_changes(&self) {
        // `rotate` starts a new interval, and returns the changes that are due. `any` means that any key may have changed.
        let (subscribers, changed) = self.replica.observers.change_tracker.rotate(self.replica.clock.now_ms());
        let mut messages = vec![Changed { any: changed.any, ..Changed::default() }];
        let mut bytes = 0;
        for (database, key) in changed.keys.iter().map(Database::decode_key) {
            bytes += key.len();
            if bytes > REPORT_BYTES_MAX {
                bytes = 0;
                messages.push(Changed::default());
            }
            if let Some(message) = messages.last_mut() {
                message.keys.push(key);
                message.databases.push(database.number().into());
            }
        }
        messages.retain(|message| message.any || !message.keys.is_empty());
        let invalidate_all = [Changed { any: true, ..Changed::default() }];
        for node in subscribers {
            let messages =
                if self.replica.observers.change_tracker.take_gap(node) { &invalidate_all[..] } else { &messages };
            match self.peers.by_incarnation(node) {
                Some(peer) => messages.iter().for_each(|message| self.send_changes(&peer, message)),
                None if node == self.ring.incarnation() => {
                    messages.iter().for_each(|message| _ = self.handle_changed(message));
                }
                None => {}
            }
        }
    }

    fn send_changes(&self, peer: &Arc<Peer>, message: &Changed) {
        let replica = self.replica.clone();
        let node = peer.incarnation();
        let sent = peer.send(NO_KEY, ANY_EPOCH, Operation::Changed(message.clone()), move |response| {
            if !is_confirmed(&response) {
                replica.observers.change_tracker.mark_gap(node);
            }
        });
        if sent.is_err() {
            self.replica.observers.change_tracker.mark_gap(node);
        }
    }

    /// Sends invalidation messages for changed keys to this node's tracking clients.
    pub(crate) fn handle_changed(&self, changed: &Changed) -> reply::Result {
        for (index, key) in changed.keys.iter().enumerate() {
            self.broker
                .invalidate(Some(key), changed.databases.get(index).copied().and_then(Database::from_number));
        }
        if changed.any {
            self.broker.invalidate(None, None);
        }
        reply::Result::Stored(Stored::default())
    }
}

impl Subscriptions {
    fn new() -> Self {
        Self { since: Instant::now(), confirmed: Arc::default(), had_gap: false }
    }

    fn renew(&self, tracking: &Tracking) {
        let now = Instant::now();
        let own_id = tracking.ring.incarnation();
        tracking.replica.observers.change_tracker.subscribe(own_id, tracking.replica.clock.now_ms());
        for peer in tracking.peers.all() {
            let confirmed = self.confirmed.clone();
            let node = peer.incarnation();
            let _ =
                peer.send(NO_KEY, ANY_EPOCH, Operation::SubscribeToChanges(uuid_bytes(own_id)), move |response| {
                    if is_confirmed(&response) {
                        confirmed.lock().insert(node, now);
                    }
                });
        }
    }

    /// Whether a write since the previous check may have reached only replicas that were out of contact.
    fn check_for_gap(&mut self, tracking: &Tracking) -> bool {
        let Some(installed) = tracking.ring.load() else { return false };
        let ring = installed.view.ring();
        let mut confirmed = self.confirmed.lock();
        confirmed.retain(|_, sent_at| sent_at.elapsed() < CONTACT_TIMEOUT);
        let peers = ring.members.iter().filter(|member| installed.me != Some(member.index));
        let out_of_contact = peers.filter(|peer| !confirmed.contains_key(&peer.incarnation));
        let out_of_contact: Vec<_> = out_of_contact.map(|peer| peer.index).collect();
        // For the first `CONTACT_TIMEOUT`, peers may simply not have confirmed the new subscription yet.
        let has_gap = self.since.elapsed() >= CONTACT_TIMEOUT
            && ring.partitions.iter().any(|placement| {
                let replicas = &placement.preference;
                let (_, w) = ring.quorums.for_list(placement.preference.len());
                replicas.iter().filter(|member| out_of_contact.contains(member)).count() >= w.max(1)
            });
        // A gap at the previous check counts too, because it may have continued for part of the interval since then.
        std::mem::replace(&mut self.had_gap, has_gap) || has_gap
    }
}

fn is_confirmed(response: &PeerResult) -> bool {
    matches!(response, Ok(reply::Result::Stored(_)))
}
