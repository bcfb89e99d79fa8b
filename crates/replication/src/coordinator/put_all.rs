//! Plain writes of several keys by one command, such as `MSET`.
//!
//! Keys in the same hash slot share a timestamp, so that when two commands race, one of them wins on all of those keys.
//!
//! Normally, a write whose timestamp is too old is retried with a new timestamp. A shared timestamp cannot change, because other keys
//! may already have been written with it. The keys are therefore read first, to choose a timestamp that is later than their values.

use super::join::join_mostly_ready;
use super::put::{StoredWrite, WriteAttempt};
use super::replicate::Replication;
use super::timestamps::{SharedTimestamp, Timestamps};
use super::{Cluster, Consistency, Coordinator, RequestError, Write, Written};
use annulus_store::OPERATIONS_MAX;
use bytes::Bytes;
use dynamo::object::Payload;
use dynamo::token::slot;
use dynamo::write::Step;
use futures::future::{FutureExt, join};
use futures::stream::{self, FuturesUnordered, StreamExt};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};

/// Maximum number of writes that share a request, and wait for each other.
const GROUP_WRITES_MAX: usize = 16;

impl Coordinator {
    /// Writes distinct keys, and returns the results in the same order.
    pub async fn write_all(
        &self,
        writes: &[(Bytes, Write)],
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        let slots: Vec<u16> = writes.iter().map(|(key, _)| slot(key)).collect();
        let mut sorted_slots = slots.clone();
        sorted_slots.sort_unstable();
        // A write uses the shared timestamp if its slot occurs at least twice. Sharing also requires a data level at which a write
        // keeps its timestamp across retries (`uses_single_timestamp`).
        let shares_timestamp = |index: &usize| {
            let first = sorted_slots.partition_point(|slot| *slot < slots[*index]);
            sorted_slots.get(first + 1) == Some(&slots[*index]) && self.cluster.replica.uses_single_timestamp()
        };
        let sharing_keys: Vec<_> =
            (0..writes.len()).filter(shares_timestamp).map(|index| writes[index].0.clone()).collect();
        // Boxed to keep the future small for writes that share no timestamp.
        let shared =
            if sharing_keys.is_empty() { None } else { Some(Box::pin(self.timestamp_after(sharing_keys)).await) };
        let write_group = |first: usize| {
            let group = &writes[first..writes.len().min(first + GROUP_WRITES_MAX)];
            self.write_group(group, options, move |index| shared.filter(|_| shares_timestamp(&(first + index))))
                .map(move |written| (first, written))
        };
        let firsts = stream::iter((0..writes.len()).step_by(GROUP_WRITES_MAX));
        let groups = firsts.map(write_group).buffer_unordered(OPERATIONS_MAX / GROUP_WRITES_MAX).collect().await;
        in_order(groups).flatten().collect()
    }

    /// Stores the writes that this node can coordinate immediately, and replicates them together. Each write then completes on its own.
    async fn write_group(
        &self,
        writes: &[(Bytes, Write)],
        options: Consistency,
        shared_timestamp: impl Fn(usize) -> Option<SharedTimestamp>,
    ) -> Vec<Result<Written, RequestError>> {
        let Cluster { replica, peers, ring, .. } = &*self.cluster;
        // Deletions take other steps, a sick node forwards its writes, and a full commit queue makes each of them wait.
        let may_group = writes[0].1.payload != Payload::Tombstone
            && !peers.diagnosis().is_dispensable
            && !replica.committer().has_backlog();
        replica.prefetch(writes.iter().map(|(key, _)| key).filter(|_| may_group)).await;
        replica.wall.settled().await;
        let Some(installed) = &ring.load() else { return vec![Err(RequestError::NoRing); writes.len()] };
        let mark = replica.wall.mark();
        let timestamps: Vec<_> = (0..writes.len())
            .map(|index| Timestamps::new(replica, &writes[index].1.payload, shared_timestamp(index)))
            .collect();
        let (mut grouped, others) = (Vec::with_capacity(writes.len()), FuturesUnordered::new());
        let complete = |index: usize, attempt, stored| {
            WriteAttempt::complete(attempt, mark, stored).map(move |written| (index, written))
        };
        for (index, ((key, write), timestamps)) in writes.iter().zip(&timestamps).enumerate() {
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
        in_order(written).collect()
    }

    /// Reads the keys from a majority of their replicas, and returns a timestamp that is later than all values found. Keys that
    /// cannot be read in time are ignored, so that writes stay available. For those keys, only the clock orders the writes.
    async fn timestamp_after(&self, keys: Vec<Bytes>) -> SharedTimestamp {
        let majority = self.cluster.ring.with_current(|installed| installed.view.ring().quorums.n / 2 + 1);
        let (options, mut newest) = (Consistency { read: majority, ..Consistency::default() }, None);
        for keys in keys.chunks(OPERATIONS_MAX) {
            let read = timeout(self.cluster.limits.replica_timeout, self.read_all(keys.to_vec(), options));
            let Ok(objects) = read.await else { break };
            newest = objects.iter().flatten().map(|object| object.max_timestamp()).fold(newest, Ord::max);
        }
        let chosen_at = Instant::now();
        SharedTimestamp { timestamp: self.cluster.replica.write_timestamp(newest.unwrap_or_default()), chosen_at }
    }
}

/// Stores a write locally, if that is its first step and succeeds without waiting. Otherwise nothing is written.
fn store_immediately(attempt: WriteAttempt<'_>) -> Option<StoredWrite<'_>> {
    attempt.check_size().ok()?;
    let Step::Store(on_claim) = attempt.first_step() else { return None };
    unconstrained(attempt.store_write(attempt.timestamps.local_mode(), on_claim)).now_or_never()?.ok()?
}

fn in_order<T>(mut numbered: Vec<(usize, T)>) -> impl Iterator<Item = T> {
    numbered.sort_unstable_by_key(|(index, _)| *index);
    numbered.into_iter().map(|(_, item)| item)
}
