//! Queues messages and keyspace events for the other members, and decides when a message may be acknowledged.

use super::backlog::{BURST_FACTOR, Backlog, entry_bytes, gap_of};
use super::debts::Debts;
use super::sender::{Ledger, Outbox, Sender};
use crate::config::Limits;
use crate::parts::NodeParts;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Publish, messages::entry::Kind};
use annulus_redis::broker::Gap;
use annulus_redis::store::RequestError;
use annulus_replication::peers::{Peer, Peers};
use annulus_replication::ring_state::RingState;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The outboxes for all other members.
pub(crate) struct Outboxes {
    ring: Arc<RingState>,
    peers: Arc<Peers>,
    limits: Arc<Limits>,
    members: Mutex<Members>,
    ledger: Arc<Ledger>,
    /// The size of the entries whose publishers are waiting. Client memory bounds it, so it does not count towards a backlog's limit.
    awaited_bytes: AtomicUsize,
}

#[derive(Default)]
struct Members {
    epoch: u64,
    outboxes: BTreeMap<Uuid, (Arc<Outbox>, AbortOnDropHandle<()>)>,
    /// The number of entries that were queued for all members so far. A new member is treated as having missed
    /// them, because it may have had subscribers before this node learned of it.
    pushed: u64,
    /// The serial number of the last message of a client.
    serial: u64,
}

/// An entry in the outbox of one member.
struct Pushed {
    member: Uuid,
    outbox: Arc<Outbox>,
    /// The number of the following entry.
    end: u64,
    /// Receives the number of deliveries. `None` if the member is slow or down, so that nobody waits for it.
    deliveries: Option<(Arc<Peer>, oneshot::Receiver<u64>)>,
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
        let ring = parts.ring.clone();
        let peers = parts.peers.clone();
        let limits = parts.limits.clone();
        let ledger = Arc::new(Ledger {
            debts: watch::Sender::new(Debts::default()),
            witnessed_version: watch::Sender::new(0),
        });
        Self { ring, peers, limits, members: Mutex::default(), ledger, awaited_bytes: AtomicUsize::new(0) }
    }

    /// Creates and removes outboxes to match the ring. A member that has restarted gets the current statement.
    pub(super) fn follow_ring(&self) {
        self.members().outboxes.values().for_each(|(outbox, _)| outbox.has_work.notify_one());
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        let mut members = self.members.lock();
        let Members { epoch, outboxes, pushed, .. } = &mut *members;
        if let Some(installed) = self.ring.load().filter(|installed| installed.view.ring().epoch > *epoch) {
            let ring = installed.view.ring();
            *epoch = ring.epoch;
            outboxes.retain(|member, _| ring.member_by_incarnation(*member).is_some());
            for member in ring.members.iter().filter(|member| installed.me != Some(member.index)) {
                outboxes.entry(member.incarnation).or_insert_with(|| self.open(member.incarnation, *pushed));
            }
            let lists = ring.partitions.iter().map(|placement| placement.preference.len());
            let needs_witness = lists.min().is_some_and(|length| ring.quorums.for_list(length).1 > 1);
            self.ledger
                .debts
                .send_if_modified(|debts| debts.follow_ring(outboxes.keys().copied().collect(), needs_witness));
        }
        members
    }

    fn open(&self, member: Uuid, missed: u64) -> (Arc<Outbox>, AbortOnDropHandle<()>) {
        if missed > 0 {
            self.ledger.debts.send_if_modified(|debts| debts.incur(member, &Gap::everything(), missed));
        }
        let outbox = Arc::new(Outbox { backlog: Mutex::new(Backlog::after(missed)), has_work: Notify::new() });
        let ledger = self.ledger.clone();
        let ring = self.ring.clone();
        let peers = self.peers.clone();
        let sender = self.peers.tasks.spawn("pubsub-sender", &outbox, move |outbox| {
            Sender::new(outbox, ledger.clone(), uuid_bytes(ring.incarnation()), ring.run())
                .run(peers.clone(), member)
        });
        (outbox, AbortOnDropHandle::new(sender))
    }

    /// Whether nodes of the current ring acknowledge a message only once another node knows of it.
    pub(super) fn needs_witness(&self) -> bool {
        self.ledger.debts.borrow().needs_witness()
    }

    /// Returns the size limit of each backlog. It is not divided by the number of members, because the backlogs
    /// share the entries that go to all members.
    pub(super) fn backlog_bytes_max(&self) -> usize {
        self.limits.peer_queue_bytes_max / BURST_FACTOR
    }

    /// Queues an entry. If `awaited` is given, the result can wait for its acknowledgement.
    fn push(&self, member: Uuid, outbox: &Arc<Outbox>, kind: Arc<Kind>, awaited: Option<Arc<Peer>>) -> Pushed {
        let (publisher, count) = awaited.as_ref().map(|_| oneshot::channel()).unzip();
        let mut backlog = outbox.backlog.lock();
        backlog.push(kind, publisher, self.backlog_bytes_max() + self.awaited_bytes.load(Relaxed));
        outbox.has_work.notify_one();
        Pushed { member, outbox: outbox.clone(), end: backlog.end(), deliveries: awaited.zip(count) }
    }

    fn push_to_all(&self, members: &mut Members, kind: Kind) -> (Vec<Pushed>, Awaited<'_>) {
        let awaited = Awaited(&self.awaited_bytes, entry_bytes(&kind));
        let kind = Arc::new(kind);
        awaited.0.fetch_add(awaited.1, Relaxed);
        members.pushed += 1;
        let pushed = members.outboxes.iter().map(|(member, (outbox, _))| {
            let is_awaited = |peer: &Arc<Peer>| match *kind {
                Kind::End(_) => peer.is_up(),
                _ => peer.is_responsive() || self.is_falling_behind(peer, outbox),
            };
            self.push(*member, outbox, kind.clone(), self.peers.by_incarnation(*member).filter(is_awaited))
        });
        (pushed.collect(), awaited)
    }

    /// Queues an entry for one member. It must not contain a slice of a request.
    pub(crate) fn send_to(&self, member: Uuid, kind: Kind) {
        let mut members = self.members();
        members.pushed += 1;
        if let Some((outbox, _)) = members.outboxes.get(&member) {
            self.push(member, outbox, Arc::new(kind), None);
        }
    }

    /// Queues an entry for all members, and waits for those that are neither slow nor down.
    pub(crate) async fn send_to_all(&self, kind: Kind) {
        let (mut pushed, _awaited) = self.push_to_all(&mut self.members(), kind);
        join_all(pushed.iter_mut().map(|pushed| self.wait_for(pushed))).await;
    }

    /// Waits until a member has all entries that are queued for it. Returns `false` if that takes too long.
    pub(super) async fn flush(&self, member: Uuid) -> bool {
        let Some(outbox) = self.members().outboxes.get(&member).map(|(outbox, _)| outbox.clone()) else {
            return false;
        };
        let mut pushed =
            self.push(member, &outbox, Arc::new(Kind::Barrier(true)), self.peers.by_incarnation(member));
        self.wait_for(&mut pushed).await.is_some()
    }

    /// Numbers a client's message, passes that number to `deliver_locally`, and sends the message to all members. Returns the number of
    /// deliveries, without those of members that are slow or down.
    ///
    /// # Errors
    /// Fails if some member lacks the message, and no witness has acknowledged a statement with that debt.
    pub(super) async fn publish(
        &self,
        message: Publish,
        deliver_locally: impl FnOnce(u64) -> u64,
    ) -> Result<u64, RequestError> {
        let (mut deliveries, gap, (pushed, _awaited)) = {
            let mut members = self.members();
            members.serial += 1;
            let kind = Kind::Message(Publish { serial: members.serial, ..message });
            (deliver_locally(members.serial), gap_of(&kind), self.push_to_all(&mut members, kind))
        };
        // A debt to a member that is down is incurred at once, so that it travels with the message.
        let counts = join_all(pushed.into_iter().map(|mut pushed| {
            let gap = &gap;
            async move { self.wait_for(&mut pushed).await.ok_or_else(|| self.incur(&pushed, gap)) }
        }));
        let mut required_version = 0;
        for count in counts.await {
            match count {
                Ok(count) => deliveries += count,
                Err(version) => required_version = version.max(required_version),
            }
        }
        self.wait_for_witness(required_version).await.map(|()| deliveries)
    }

    /// Records that a member lacks an entry. Returns the version of the statement that a witness must have.
    fn incur(&self, pushed: &Pushed, gap: &Gap) -> u64 {
        self.ledger.debts.send_if_modified(|debts| debts.incur(pushed.member, gap, pushed.end));
        self.ledger.debts.borrow().required_version()
    }

    async fn wait_for_witness(&self, version: u64) -> Result<(), RequestError> {
        let deadline = Instant::now() + self.limits.request_timeout;
        while *self.ledger.witnessed_version.borrow() < version {
            let mut witnessed = self.ledger.witnessed_version.subscribe();
            let is_witnessed =
                timeout(self.limits.replica_timeout, witnessed.wait_for(|witnessed| *witnessed >= version))
                    .await
                    .is_ok();
            if !is_witnessed
                && (Instant::now() >= deadline || !self.peers.all().iter().any(|peer| peer.is_connected()))
            {
                return Err(RequestError::Unavailable {
                    got: 1,
                    need: 2,
                    missing: String::from("all other nodes"),
                });
            }
        }
        Ok(())
    }

    /// Whether publishers must slow down, so that a member that is up loses no messages.
    fn is_falling_behind(&self, peer: &Peer, outbox: &Outbox) -> bool {
        peer.is_up() && outbox.backlog.lock().bytes() * 2 > self.backlog_bytes_max()
    }

    /// Waits briefly while some member is falling behind, and otherwise lets other tasks run.
    pub(crate) async fn wait_for_room(&self) {
        let is_full = |(member, (outbox, _)): (&Uuid, &(Arc<Outbox>, _))| {
            self.peers.by_incarnation(*member).is_some_and(|peer| self.is_falling_behind(&peer, outbox))
        };
        let deadline = Instant::now() + self.limits.replica_timeout;
        tokio::task::yield_now().await;
        while Instant::now() < deadline && self.members().outboxes.iter().any(is_full) {
            sleep(ROOM_POLL_INTERVAL).await;
        }
    }

    /// Returns the number of deliveries, or `None` if the member has not acknowledged the entry in time.
    async fn wait_for(&self, Pushed { outbox, deliveries, .. }: &mut Pushed) -> Option<u64> {
        let (peer, count) = deliveries.as_mut()?;
        let deadline = Instant::now() + self.limits.request_timeout;
        loop {
            match timeout(self.limits.replica_timeout, &mut *count).await {
                Ok(count) => return count.ok(),
                Err(_)
                    if Instant::now() < deadline
                        && peer.is_responsive()
                        && self.is_falling_behind(peer, outbox) => {}
                Err(_) => return None,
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
