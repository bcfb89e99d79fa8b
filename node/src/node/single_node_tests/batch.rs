//! Transactions that share a batch.

use super::in_flight::with_gated_peers;
use super::{TIMEOUT, with_value};
use annulus_redis::store::{Consistency, KeyValue, ProgramOutcome, ProgramRunner, Snapshot};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A program runner that treats the program as a key, and writes that key three times. It replies with the first and last
/// timestamps.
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
        ProgramOutcome::Done { reply: reply.freeze(), writes: vec![(key.clone(), object)] }
    }
}

/// A large collection's number is derived from its actor and timestamp. Otherwise, two that are created in one batch would get
/// the same number, and share pages.
#[tokio::test]
async fn transactions_in_a_batch_get_disjoint_timestamps() {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    let keys = (0..100).map(|number| Bytes::from(format!("{{a}}{number}")));
    let running = keys.map(|key| node.dispatcher.transact(vec![key.clone()], key, Consistency::default()));
    let replies = tokio::time::timeout(TIMEOUT, futures::future::join_all(running)).await.unwrap();
    let times = replies.into_iter().map(|reply| {
        let mut reply = reply.unwrap();
        (reply.get_u64(), reply.get_u64())
    });
    let mut times: Vec<(u64, u64)> = times.collect();
    times.sort_unstable();
    assert!(times.windows(2).all(|pair| pair[0].1 < pair[1].0), "{times:?}");
}
