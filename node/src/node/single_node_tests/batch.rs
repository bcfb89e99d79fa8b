//! Tests of transactions that share a *batch*: a slot's leader executes them in sequence, and commits their writes together.

use super::in_flight::with_gated_peers;
use super::{TIMEOUT, with_value};
use annulus_redis::store::{Consistency, KeyValue, ProgramOutcome, ProgramRunner, Snapshot};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Replaces the executor of transactions on the test nodes. A *program* is normally a transaction's encoded commands; here it is
/// a key. `Writer` writes that key three times, and replies with the timestamps of the first and last write.
pub(super) struct Writer;

impl ProgramRunner for Writer {
    fn run(&self, key: &Bytes, snapshot: &Snapshot) -> ProgramOutcome {
        let Some(mut object) = snapshot.objects.get(key) else {
            return ProgramOutcome::NeedsKeys(vec![key.clone()]);
        };
        let (first, mut last) = (snapshot.write_context.timestamp.next(), snapshot.write_context.timestamp);
        for _ in 0..3 {
            last = last.next();
            object = with_value(&object, snapshot.write_context.actor, last, "value");
        }
        let mut reply = BytesMut::new();
        reply.put_u64(first.0);
        reply.put_u64(last.0);
        ProgramOutcome::done(reply.freeze(), vec![(key.clone(), object)])
    }
}

/// A large collection is stored in pages, whose keys contain the collection's ID. That ID is derived from the writing node and the
/// write's timestamp. If the timestamps of two transactions overlapped, two new collections could get the same ID and overwrite each
/// other's pages.
#[tokio::test]
async fn transactions_in_a_batch_get_disjoint_timestamps() {
    let (node, response_permits) = with_gated_peers().await;
    // The mock peers need a permit for each response. Grant enough that they never wait.
    response_permits.add_permits(10_000);
    // The hash tag `{a}` puts all keys in one slot. Each key is also passed as the program of its transaction.
    let keys = (0..100).map(|number| Bytes::from(format!("{{a}}{number}")));
    let transactions = keys.map(|key| node.dispatcher.transact(vec![key.clone()], key, Consistency::default()));
    let replies = tokio::time::timeout(TIMEOUT, futures::future::join_all(transactions)).await.unwrap();
    let timestamp_ranges = replies.into_iter().map(|reply| {
        let mut reply = reply.unwrap();
        (reply.get_u64(), reply.get_u64())
    });
    let mut timestamp_ranges: Vec<(u64, u64)> = timestamp_ranges.collect();
    timestamp_ranges.sort_unstable();
    assert!(timestamp_ranges.windows(2).all(|pair| pair[0].1 < pair[1].0), "{timestamp_ranges:?}");
}
