//! Plain writes of several keys by one command, such as `MSET`.
//!
//! Keys in the same hash slot share a timestamp, so that when two commands race, one of them wins on all of those keys.
//!
//! Normally, a write whose timestamp is too old is retried with a new timestamp. A shared timestamp cannot change, because other keys
//! may already have been written with it. The keys are therefore read first, to choose a timestamp that is later than their values.

use super::timestamps::SharedTimestamp;
use super::{Consistency, Coordinator, RequestError, Write, Written};
use annulus_store::OPERATIONS_MAX;
use bytes::Bytes;
use dynamo::token::slot;
use futures::stream::{self, StreamExt};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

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
        let (timestamp, shares_timestamp) = (&OnceCell::new(), &shares_timestamp);
        let write = |index: usize| async move {
            let sharing_keys =
                || (0..writes.len()).filter(shares_timestamp).map(|index| writes[index].0.clone()).collect();
            let shared_timestamp = match shares_timestamp(&index) {
                // Boxed to keep the future small for writes that share no timestamp.
                true => Some(*Box::pin(timestamp.get_or_init(|| self.timestamp_after(sharing_keys()))).await),
                false => None,
            };
            (index, self.write(&writes[index].0, &writes[index].1, options, shared_timestamp).await)
        };
        let mut written: Vec<_> =
            stream::iter(0..writes.len()).map(write).buffer_unordered(OPERATIONS_MAX).collect().await;
        written.sort_unstable_by_key(|(index, _)| *index);
        written.into_iter().map(|(_, written)| written).collect()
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
