//! Hinted handoff. Hints are delivered to their target member as soon as it is reachable. If a hint's partition has moved
//! away from the target, the hint goes to the partition's current replicas instead. The members to which a hint goes are its
//! *receivers*.
//!
//! A receiver with a full disk may get space only when volumes are replaced, but a volume with hints must not be
//! replaced. Hints therefore cannot wait for such a receiver. Once a full receiver has refused a hint, all hints
//! for that target are delivered to a quorum of the replicas instead, and anti-entropy repairs the remaining
//! replicas.
//!
//! The operator relies on this. It may replace a volume that has the other copy of a write, without waiting until
//! the hints for a full node are delivered.
//!
//! A *pass* is one scan of all hints for one target.

mod backoff;

use super::pull::Puller;
use crate::replica::{ReplicaError, StoredHint, durable};
use crate::ring_state::InstalledRing;
use crate::storage::StorageError;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, failure, reply, request::Operation};
use backoff::{Backoff, DeliveryConditions, PassOutcome};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// Maximum number of hints that a pass reads from the disk at a time (one *page*).
const PAGE_HINTS_MAX: usize = 256;
/// Maximum number of in-flight hints for one member, which limits the load on the receiver.
const IN_FLIGHT_MAX: usize = 32;
/// Maximum number of concurrent passes, each for a different target.
const PASSES_MAX: usize = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout is extended by the time that a hint takes at this rate.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// The task that delivers hints.
pub struct HintedHandoff {
    /// Interval between checks for deliverable hints.
    interval: Duration,
    /// Provides the hints, the ring, the peers and the rate limit. It is shared with the other tasks that copy data between nodes.
    puller: Arc<Puller>,
    /// The targets whose hints a full disk has refused, or may have refused before this node started.
    refused: Mutex<BTreeSet<Uuid>>,
}

/// The result of delivering one hint.
struct Handoff {
    /// Whether all required receivers have stored it.
    is_complete: bool,
    /// Number of bytes sent.
    bytes: u64,
}

/// Why a receiver has not stored a hint.
enum Refusal {
    DiskFull,
    Other,
}

/// Whether the receiver of a hint may use a part of its reserve of disk space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskReserve {
    Keep,
    Use,
}

impl HintedHandoff {
    /// Creates the task, which checks for deliverable hints at this interval.
    #[must_use]
    pub fn new(interval: Duration, puller: Arc<Puller>) -> Self {
        Self { interval, refused: Mutex::new(puller.replica.hints.targets()), puller }
    }

    /// Delivers hints until the node stops.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut backoff = Backoff::new(self.interval);
            let mut passes = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some((target, outcome)) = passes.next() => backoff.finish(target, outcome, Instant::now()),
                    () = tokio::time::sleep(self.interval) => {
                        let due = self.due_targets(&mut backoff, PASSES_MAX - passes.len());
                        passes.extend(due.into_iter().map(|target| self.run_pass(target)));
                    }
                }
                // Publish the write time of the oldest undelivered hint.
                self.puller.replica.hints.set_oldest_ms(backoff.oldest_ms());
            }
        })
    }

    /// Returns up to `passes_max` targets that are due for a pass, and records in `backoff` that their passes have started. Targets
    /// whose hints have a reachable receiver come first.
    fn due_targets(&self, backoff: &mut Backoff, passes_max: usize) -> Vec<Uuid> {
        let targets = self.puller.replica.hints.targets();
        backoff.retain(&targets);
        self.refused.lock().retain(|target| targets.contains(target));
        let Some(installed) = self.puller.ring.load() else { return Vec::new() };
        let with_conditions = |target: Uuid| {
            (
                target,
                DeliveryConditions::new(&installed.view, target, |index| self.is_reachable(&installed, index)),
            )
        };
        let (reachable, unreachable): (Vec<_>, Vec<_>) =
            targets.into_iter().map(with_conditions).partition(|(_, conditions)| conditions.has_receiver());
        let targets = reachable.into_iter().chain(unreachable);
        let now = Instant::now();
        targets
            .filter_map(|(target, conditions)| backoff.try_start(target, conditions, now).then_some(target))
            .take(passes_max)
            .collect()
    }

    fn is_reachable(&self, installed: &InstalledRing, index: MemberIndex) -> bool {
        installed.me == Some(index) || self.puller.peers.by_index(index).is_some_and(|peer| peer.is_up())
    }

    /// Makes one pass over the hints for a target.
    async fn run_pass(&self, target: Uuid) -> (Uuid, PassOutcome) {
        let mut outcome = PassOutcome::default();
        let mut after = None;
        loop {
            let (bytes, next) =
                self.puller.replica.pacer.run(self.deliver_page(target, after, &mut outcome)).await;
            self.puller.limits.sending.consume(bytes);
            self.puller.limits.sending.ready().await;
            // Yield to client requests.
            tokio::task::yield_now().await;
            if next.is_none() {
                return (target, outcome);
            }
            after = next;
        }
    }

    /// Delivers one page of hints. Returns the number of bytes sent, and the cursor for the next page.
    async fn deliver_page(
        &self,
        target: Uuid,
        after: Option<Bytes>,
        outcome: &mut PassOutcome,
    ) -> (u64, Option<Bytes>) {
        // Garbage collection of tombstones waits for this guard. Otherwise a hint in transit could resurrect a deleted value.
        let guard = self.puller.replica.grace_period_guard();
        let page = match self.puller.replica.hints.page(&guard, target, after, PAGE_HINTS_MAX).await {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(%error, "cannot read hints");
                return (0, None);
            }
        };
        let Some(installed) = self.puller.ring.load() else { return (0, None) };
        let installed = &installed;
        let mut handoffs = futures::stream::iter(page.hints)
            .map(|hint| async move { (self.deliver(installed, target, &hint).await, hint) })
            .buffer_unordered(IN_FLIGHT_MAX);
        let mut delivered = Vec::new();
        let mut bytes = 0;
        while let Some((handoff, hint)) = handoffs.next().await {
            bytes += handoff.bytes;
            if handoff.is_complete {
                delivered.push(hint);
            } else {
                outcome.oldest_ms = written_ms(&hint).into_iter().chain(outcome.oldest_ms).min();
            }
        }
        match self.puller.replica.hints.remove_delivered(&delivered).await {
            Ok(()) => outcome.delivered += delivered.len() as u64,
            Err(error) => tracing::debug!(%error, "cannot delete delivered hints yet"),
        }
        (bytes, page.next)
    }

    /// Sends the hint's object to all its [`receivers`], or else to a quorum. If that fails, the hint remains for a later pass.
    async fn deliver(&self, installed: &InstalledRing, target: Uuid, hint: &StoredHint) -> Handoff {
        let mut stored = Vec::new();
        let mut is_complete = true;
        let receivers = receivers(installed, target, hint);
        for &receiver in &receivers {
            match self.store_at(installed, receiver, hint, DiskReserve::Keep).await {
                Ok(()) => stored.push(receiver),
                Err(Refusal::DiskFull) => self.refused.lock().extend([target]),
                Err(Refusal::Other) => {
                    is_complete = false;
                    break;
                }
            }
        }
        // After an earlier refusal, the hint must normally reach a quorum too. The exception is a ring whose
        // quorums need every replica. There, nodes hand off their data before they lose their volumes, so an
        // earlier refusal does not matter. Waiting for a failed replica would also block its replacement.
        let may_rebuild = installed.view.ring().quorums.tolerated_failures() > 0;
        if is_complete && (stored != receivers || (may_rebuild && self.refused.lock().contains(&target))) {
            is_complete = self.deliver_to_quorum(installed, target, hint, &mut stored).await;
        }
        Handoff { is_complete, bytes: ((hint.key.len() + hint.object.len()) * stored.len()) as u64 }
    }

    /// Extends `stored` until it includes a write quorum and a majority of each preference list. Returns whether it does.
    async fn deliver_to_quorum(
        &self,
        installed: &InstalledRing,
        target: Uuid,
        hint: &StoredHint,
        stored: &mut Vec<MemberIndex>,
    ) -> bool {
        let ring = installed.view.ring();
        let placement = installed.placement(hint.token);
        let is_quorum = |stored: &[MemberIndex]| {
            let pending = placement.pending.iter().map(|pending| &pending.list);
            pending.chain([&placement.preference]).all(|list| {
                let (_, write_quorum) = ring.quorums.for_list(list.len());
                list.iter().filter(|replica| stored.contains(replica)).count()
                    >= write_quorum.max(list.len() / 2 + 1)
            })
        };
        // First try all replicas without using their reserves of disk space. Try the target's reserve last,
        // because the other replicas probably have the object already.
        let mut replicas = placement.replicas();
        replicas.sort_by_key(|&replica| ring.member(replica).is_some_and(|member| member.incarnation == target));
        for reserve in [DiskReserve::Keep, DiskReserve::Use] {
            for &replica in &replicas {
                let is_needed = !is_quorum(stored) && !stored.contains(&replica);
                if is_needed && self.store_at(installed, replica, hint, reserve).await.is_ok() {
                    stored.push(replica);
                }
            }
        }
        is_quorum(stored)
    }

    async fn store_at(
        &self,
        installed: &InstalledRing,
        receiver: MemberIndex,
        hint: &StoredHint,
        reserve: DiskReserve,
    ) -> Result<(), Refusal> {
        // The version of the key's preference lists, which the receiver compares with its own.
        let placement_epoch = installed.view.placement_epoch(hint.token);
        let object = hint.object.clone();
        if installed.me == Some(receiver) {
            let data = &self.puller.replica.data;
            let merged = match reserve {
                DiskReserve::Use => data.merge_refused_hint(hint.token, &hint.key, object, placement_epoch).await,
                DiskReserve::Keep => {
                    data.merge_under_callers_guard(hint.token, &hint.key, object, placement_epoch).await
                }
            };
            return durable(merged).await.map_err(|error| match error {
                ReplicaError::Storage(StorageError::DiskFull { .. }) => Refusal::DiskFull,
                _ => Refusal::Other,
            });
        }
        let peer = self.puller.peers.by_index(receiver).filter(|peer| peer.is_up()).ok_or(Refusal::Other)?;
        let operation = match reserve {
            DiskReserve::Use => {
                Operation::Hint(Hint { incarnation: uuid_bytes(peer.incarnation()), object, is_optional: false })
            }
            DiskReserve::Keep => Operation::Store(object),
        };
        let time_limit = RESPONSE_TIMEOUT + Duration::from_secs(hint.object.len() as u64 / BYTES_PER_SECOND_MIN);
        match tokio::time::timeout(time_limit, peer.request(hint.key.clone(), placement_epoch, operation)).await {
            Ok(Ok(reply::Result::Stored(_))) => Ok(()),
            Ok(Ok(reply::Result::Failure(failure))) if failure.code == failure::Code::DiskFull as i32 => {
                Err(Refusal::DiskFull)
            }
            _ => Err(Refusal::Other),
        }
    }
}

/// Returns the time of the latest write in the hint's object, in milliseconds since 1970.
fn written_ms(hint: &StoredHint) -> Option<u64> {
    let object = Object::decode(hint.object.clone()).ok()?;
    object.max_timestamp().map(Hlc::millis)
}

/// Returns the members that must store a hint's object before the hint may be deleted: `target` if it is still a replica of the
/// hint's partition, and otherwise all current replicas.
fn receivers(installed: &InstalledRing, target: Uuid, hint: &StoredHint) -> Vec<MemberIndex> {
    let replicas = installed.placement(hint.token).replicas();
    let member = installed.view.ring().member_by_incarnation(target);
    match member.filter(|member| replicas.contains(&member.index)) {
        Some(member) => vec![member.index],
        None => replicas,
    }
}
