//! Sends messages and keyspace events to the other members: in order, one batch at a time, and again until they are acknowledged.
//!
//! A large message is first *offered* without its payload. The receiver decides at that point of the sequence whether it needs the
//! payload, so a new subscription needs no announcement.

use super::backlog::{BURST_FACTOR, Backlog, Batch, entry_bytes};
use super::{OUTAGE_MAX, legacy};
use crate::config::Limits;
use crate::parts::NodeParts;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::messages::{Entry, entry::Kind};
use annulus_proto::v1::{Messages, Publish, reply, request::Operation};
use annulus_replication::peers::{Peer, PeerError, Peers};
use annulus_replication::ring_state::RingState;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// Payloads up to this size are sent without an offer.
const UNOFFERED_BYTES_MAX: usize = 1 << 10;
/// A member that has not answered an offer by then gets the payloads, before its silence closes the stream.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of entries in [`Sender::subscribed`].
const SUBSCRIBED_MAX: usize = 4096;

/// The outboxes for all other members.
pub(crate) struct Outboxes {
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    limits: Arc<Limits>,
    members: Mutex<Members>,
    /// The size of the entries whose publishers are waiting. Client memory bounds it, so it does not count towards a backlog's limit.
    awaited_bytes: AtomicUsize,
}

#[derive(Default)]
struct Members {
    epoch: u64,
    outboxes: BTreeMap<Uuid, (Arc<Outbox>, AbortOnDropHandle<()>)>,
    /// The number of entries so far. A new member may have had subscribers before this node learned of it.
    pushed: u64,
}

struct Outbox {
    backlog: Mutex<Backlog>,
    has_entries: Notify,
}

/// Counts an entry in [`Outboxes::awaited_bytes`] until it is dropped.
struct Awaited<'a>(&'a AtomicUsize, usize);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Outboxes {
    pub(super) fn new(parts: &NodeParts) -> Self {
        let (ring, peers, limits) = (parts.ring.clone(), parts.peers.clone(), parts.limits.clone());
        Self { ring, peers, limits, members: Mutex::default(), awaited_bytes: AtomicUsize::new(0) }
    }

    /// Creates and removes outboxes to match the ring.
    pub(super) fn follow_ring(&self) {
        drop(self.members());
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        let mut members = self.members.lock();
        let Members { epoch, outboxes, pushed } = &mut *members;
        if let Some(installed) = self.ring.load().filter(|installed| installed.view.ring().epoch > *epoch) {
            let ring = installed.view.ring();
            *epoch = ring.epoch;
            outboxes.retain(|member, _| ring.member_by_incarnation(*member).is_some());
            for member in ring.members.iter().filter(|member| installed.me != Some(member.index)) {
                outboxes.entry(member.incarnation).or_insert_with(|| self.open(member.incarnation, *pushed));
            }
        }
        members
    }

    fn open(&self, member: Uuid, missed: u64) -> (Arc<Outbox>, AbortOnDropHandle<()>) {
        let outbox = Arc::new(Outbox { backlog: Mutex::new(Backlog::after(missed)), has_entries: Notify::new() });
        let (node, run) = (uuid_bytes(self.ring.incarnation()), self.ring.run());
        let sender = Sender { outbox: outbox.clone(), node, run, subscribed: HashSet::new(), may_offer: true };
        (outbox, AbortOnDropHandle::new(tokio::spawn(sender.run(self.peers.clone(), member))))
    }

    /// The backlogs share the entries that go to all members.
    fn backlog_bytes_max(&self) -> usize {
        self.limits.peer_queue_bytes_max / BURST_FACTOR
    }

    fn push(&self, outbox: &Outbox, kind: Arc<Kind>, publisher: Option<oneshot::Sender<u64>>) {
        outbox.backlog.lock().push(kind, publisher, self.backlog_bytes_max() + self.awaited_bytes.load(Relaxed));
        outbox.has_entries.notify_one();
    }

    /// Queues an entry for one member. It must not contain a slice of a request.
    pub(crate) fn send_to(&self, member: Uuid, kind: Kind) {
        let mut members = self.members();
        members.pushed += 1;
        if let Some((outbox, _)) = members.outboxes.get(&member) {
            self.push(outbox, Arc::new(kind), None);
        }
    }

    /// Queues an entry for all members, and returns the number of deliveries. A member that is slow or down is not counted.
    pub(crate) async fn send_to_all(&self, kind: Kind) -> u64 {
        let (awaited, kind) = (Awaited(&self.awaited_bytes, entry_bytes(&kind)), Arc::new(kind));
        awaited.0.fetch_add(awaited.1, Relaxed);
        let deliveries = {
            let mut members = self.members();
            members.pushed += 1;
            join_all(members.outboxes.iter().filter_map(|(member, (outbox, _))| {
                let is_awaited = |peer: &Arc<Peer>| match *kind {
                    Kind::End(_) => peer.is_up(),
                    _ => peer.is_responsive() || self.is_falling_behind(peer, outbox),
                };
                let peer = self.peers.by_incarnation(*member).filter(is_awaited);
                let (publisher, count) = peer.as_ref().map(|_| oneshot::channel()).unzip();
                self.push(outbox, kind.clone(), publisher);
                Some(self.wait_for(peer?, outbox.clone(), count?))
            }))
        };
        deliveries.await.into_iter().sum()
    }

    /// Whether publishers must slow down, so that a member that is up loses no messages.
    fn is_falling_behind(&self, peer: &Peer, outbox: &Outbox) -> bool {
        peer.is_up() && outbox.backlog.lock().bytes() * 2 > self.backlog_bytes_max()
    }

    async fn wait_for(&self, peer: Arc<Peer>, outbox: Arc<Outbox>, mut count: oneshot::Receiver<u64>) -> u64 {
        let deadline = Instant::now() + self.limits.request_timeout;
        loop {
            match timeout(self.limits.replica_timeout, &mut count).await {
                Ok(count) => return count.unwrap_or(0),
                Err(_)
                    if Instant::now() < deadline
                        && peer.is_responsive()
                        && self.is_falling_behind(&peer, &outbox) => {}
                Err(_) => return 0,
            }
        }
    }

    /// Tells the members that they have all entries, so that they keep their subscribers when this node stops.
    pub(crate) async fn close(&self) {
        self.send_to_all(Kind::End(true)).await;
        // No later ring may open them again.
        *self.members.lock() = Members { epoch: u64::MAX, ..Members::default() };
    }
}

/// The task that empties one outbox.
struct Sender {
    outbox: Arc<Outbox>,
    node: Bytes,
    run: u64,
    /// Hashes of the channels whose last large message the member has delivered. They need no offer, which saves a round trip.
    subscribed: HashSet<u64>,
    /// False after the member has stopped at an offer.
    may_offer: bool,
}

impl Sender {
    async fn run(mut self, peers: Arc<Peers>, member: Uuid) {
        loop {
            while self.outbox.backlog.lock().is_empty() {
                self.outbox.has_entries.notified().await;
            }
            self.outbox.backlog.lock().expire(OUTAGE_MAX);
            let sent = match peers.by_incarnation(member).filter(|peer| peer.is_connected()) {
                Some(peer) => self.send_batch(&peer).await,
                None => Err(PeerError::Down),
            };
            let Err(error) = sent else { continue };
            if error != PeerError::Overloaded {
                self.outbox.backlog.lock().release_publishers();
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send_batch(&mut self, peer: &Arc<Peer>) -> Result<(), PeerError> {
        let batch = self.outbox.backlog.lock().next_batch();
        let counts = match peer.hello().run {
            0 => legacy::send_each(peer, &batch.entries).await?,
            _ => self.exchange(peer, &batch).await?,
        };
        self.may_offer = counts.len() == batch.entries.len();
        if self.subscribed.len() > SUBSCRIBED_MAX {
            self.subscribed.clear();
        }
        for (kind, &count) in batch.entries.iter().zip(&counts) {
            let Some((channel, _)) = large_message(kind) else { continue };
            _ = if count > 0 { self.subscribed.insert(channel) } else { self.subscribed.remove(&channel) };
        }
        self.outbox.backlog.lock().acknowledge(batch.first, &counts);
        Ok(())
    }

    /// Returns an entry's message if it is large, and the member may not need it.
    fn to_offer<'a>(&self, kind: &'a Kind) -> Option<&'a Publish> {
        large_message(kind).filter(|(channel, _)| !self.subscribed.contains(channel)).map(|(_, message)| message)
    }

    /// Sends a batch, and returns the deliveries of the entries that the member has taken.
    async fn exchange(&self, peer: &Arc<Peer>, batch: &Batch) -> Result<Vec<u64>, PeerError> {
        let send = |has_offers: bool| {
            let entries = batch.entries.iter().map(|kind| Entry {
                kind: Some(match has_offers.then(|| self.to_offer(kind)).flatten() {
                    Some(message) => Kind::Offer(Publish { payload: Bytes::new(), ..message.clone() }),
                    None => Kind::clone(kind),
                }),
            });
            let (node, run, Batch { first, follows_gap, .. }) = (self.node.clone(), self.run, batch);
            let messages =
                Messages { node, run, first: *first, follows_gap: *follows_gap, entries: entries.collect() };
            request(peer, messages)
        };
        if !(self.may_offer
            && peer.is_responsive()
            && batch.entries.iter().any(|kind| self.to_offer(kind).is_some()))
        {
            return send(false).await;
        }
        let mut offered = pin!(send(true));
        if let Ok(counts) = timeout(ANSWER_WAIT_MAX, &mut offered).await {
            return counts;
        }
        // The member delivers each entry only once.
        let (offered, complete) = futures::join!(offered, send(false));
        let mut counts = offered?;
        counts.extend(complete.into_iter().flatten().skip(counts.len()));
        Ok(counts)
    }
}

async fn request(peer: &Arc<Peer>, messages: Messages) -> Result<Vec<u64>, PeerError> {
    let (no_key, no_placement_epoch) = (Bytes::new(), 0);
    match timeout(OUTAGE_MAX, peer.request(no_key, no_placement_epoch, Operation::Messages(messages))).await {
        Ok(Ok(reply::Result::Deliveries(deliveries))) => Ok(deliveries.counts),
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => Err(PeerError::Protocol),
    }
}

/// Returns a message that is worth an offer, with a hash of its channel.
fn large_message(kind: &Kind) -> Option<(u64, &Publish)> {
    let Kind::Message(message @ Publish { channel, payload, sharded, tenant }) = kind else { return None };
    let hash = || BuildHasherDefault::<DefaultHasher>::default().hash_one((channel, sharded, tenant));
    (payload.len() > UNOFFERED_BYTES_MAX).then(|| (hash(), message))
}
