//! Plain writes of several keys by one command, such as `MSET`.
//!
//! Keys in the same hash slot share a timestamp, so that when two commands race, one of them wins on all of those keys.
//!
//! Normally, a write whose timestamp is too old is retried with a new timestamp. A shared timestamp cannot change, because other keys
//! may already have been written with it. The keys are therefore read first, to choose a timestamp that is later than their values.
//!
//! A write with an old timestamp cannot be acknowledged, so a long command takes a new timestamp from time to
//! time. The command writes slot by slot, and normally changes its timestamp between two slots. The keys of one
//! slot get different timestamps only if writing that slot alone takes seconds.

use super::Coordinator;
use super::put::{StoredWrite, WriteAttempt};
use crate::quorum::QuorumClient;
use crate::quorum::join::join_mostly_ready;
use crate::quorum::replicate::Replication;
use crate::quorum::timestamps::{SharedTimestamp, Timestamps};
use crate::timing::SHARED_TIMESTAMP_AGE_MAX;
use annulus_store::{Consistency, OPERATIONS_MAX, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Payload;
use dynamo::token::slot;
use dynamo::write::Step;
use futures::future::{FutureExt, join};
use futures::stream;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};

/// Maximum number of writes that share a request, and wait for each other.
const GROUP_WRITES_MAX: usize = 16;

/// The position of a write in its command, and its shared timestamp if it has one.
type PlannedWrite = (usize, Option<SharedTimestamp>);

impl Coordinator {
    /// Writes distinct keys, and returns the results in the same order.
    pub async fn write_all(
        &self,
        writes: &[(Bytes, Write)],
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        let replica = &self.quorum.replica;
        // Sort by the slot number with its bits reversed. Each slot is then followed by a slot of a distant
        // partition, which spreads the load.
        let mut order: Vec<(u16, usize)> =
            writes.iter().map(|(key, _)| slot(key).reverse_bits()).zip(0..).collect();
        order.sort_unstable();
        let sharing = order.chunk_by(|first, second| first.0 == second.0).filter(|slot| slot.len() > 1);
        let sharing_keys = Vec::from_iter(sharing.flatten().map(|&(_, index)| writes[index].0.clone()));
        // Boxed to keep the future small for writes that share no timestamp.
        let newest = if sharing_keys.is_empty() {
            Hlc::default()
        } else {
            Box::pin(self.newest_timestamp(sharing_keys)).await
        };
        let mut shared: Option<SharedTimestamp> = None;
        let mut plan = |position: usize| {
            let is_same_slot = |other: usize| order.get(other).is_some_and(|other| other.0 == order[position].0);
            let continues_slot = position > 0 && is_same_slot(position - 1);
            let is_shared = continues_slot || is_same_slot(position + 1);
            let age_max =
                if continues_slot { replica.timestamper.write_lifetime() / 2 } else { SHARED_TIMESTAMP_AGE_MAX };
            if is_shared && shared.is_none_or(|shared| shared.chosen_at.elapsed() > age_max) {
                shared = Some(SharedTimestamp {
                    chosen_at: Instant::now(),
                    timestamp: replica.clock.write_timestamp(newest),
                });
            }
            (order[position].1, shared.filter(|_| is_shared))
        };
        let write_group = |first: usize| {
            let positions = first..order.len().min(first + GROUP_WRITES_MAX);
            self.write_group(writes, positions.map(&mut plan).collect(), options)
        };
        let firsts = stream::iter((0..writes.len()).step_by(GROUP_WRITES_MAX));
        let mut results: Vec<_> =
            firsts.map(write_group).buffer_unordered(OPERATIONS_MAX / GROUP_WRITES_MAX).concat().await;
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Stores the writes that this node can coordinate immediately, and replicates them together. Each write then completes on its own.
    async fn write_group(
        &self,
        writes: &[(Bytes, Write)],
        group: Vec<PlannedWrite>,
        options: Consistency,
    ) -> Vec<(usize, Result<Written, RequestError>)> {
        let QuorumClient { replica, peers, ring, .. } = &*self.quorum;
        // Writes are not grouped in three cases. Deletions follow different steps. A sick node forwards its
        // writes. If the commit queue is full, each write has to wait for capacity.
        let may_group = writes[group[0].0].1.payload != Payload::Tombstone
            && !peers.diagnosis().is_dispensable
            && !replica.committer().has_backlog();
        replica.data.prefetch(group.iter().map(|(index, _)| &writes[*index].0).filter(|_| may_group)).await;
        replica.clock.wall.settled().await;
        let Some(installed) = &ring.load() else {
            return group.iter().map(|(index, _)| (*index, Err(RequestError::NoRing))).collect();
        };
        let corrections = replica.clock.wall.corrections();
        let timestamps: Vec<_> =
            group.iter().map(|&(index, shared)| Timestamps::new(&writes[index].1.payload, shared)).collect();
        let mut grouped = Vec::with_capacity(group.len());
        let others = FuturesUnordered::new();
        let complete = |index: usize, attempt, stored| {
            WriteAttempt::complete(attempt, corrections, stored).map(move |written| (index, written))
        };
        for (&(index, _), timestamps) in group.iter().zip(&timestamps) {
            let (key, write) = &writes[index];
            let attempt = WriteAttempt {
                coordinator: self,
                installed,
                key,
                token: installed.view.token(key),
                write,
                options,
                timestamps,
            };
            match may_group.then_some(attempt).and_then(store_immediately) {
                Some(stored) => grouped.push((index, attempt, stored)),
                None => others.push(complete(index, attempt, None)),
            }
        }
        let replications: Vec<_> = grouped.iter().map(|(.., stored)| stored.replication.clone()).collect();
        Replication::start_all(&replications);
        let grouped = async {
            Replication::wait_for_all(&replications).await;
            let complete_grouped =
                |_| grouped.pop().map(|(index, attempt, stored)| complete(index, attempt, Some(stored)));
            join_mostly_ready((0..replications.len()).map_while(complete_grouped)).await
        };
        let (others, mut written) = join(others.collect::<Vec<_>>(), grouped).await;
        written.extend(others);
        written
    }

    /// Reads the keys from a majority of their replicas, and returns the latest timestamp of the values found. Keys that
    /// cannot be read in time are ignored, so that writes stay available. For those keys, only the clock orders the writes.
    async fn newest_timestamp(&self, keys: Vec<Bytes>) -> Hlc {
        let majority = self.quorum.ring.with_current(|installed| installed.view.ring().quorums.n / 2 + 1);
        let options = Consistency { read: majority, ..Consistency::default() };
        let mut newest = None;
        for keys in keys.chunks(OPERATIONS_MAX) {
            let read = timeout(self.quorum.limits.replica_timeout, self.read_all(keys.to_vec(), options));
            let Ok(objects) = read.await else { break };
            newest = objects.iter().flatten().map(|object| object.max_timestamp()).fold(newest, Ord::max);
        }
        newest.unwrap_or_default()
    }
}

/// Stores a write locally, if that is its first step and succeeds without waiting. Otherwise nothing is written.
fn store_immediately(attempt: WriteAttempt<'_>) -> Option<StoredWrite<'_>> {
    let Step::Store(on_claim) = attempt.first_step() else { return None };
    unconstrained(attempt.store_write(attempt.timestamps.local_mode(), on_claim)).now_or_never()?.ok()?
}
