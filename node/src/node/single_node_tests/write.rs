//! A plain write to a key that a transaction has written, or may have written: the last acknowledged write wins, regardless of
//! the clocks.

use super::in_flight::with_gated_peers;
use super::{NOW_MS, TIMEOUT, TestNode, ballot_number, is_stored, paxos_request, value, with_value};
use crate::net;
use crate::replica::OnTransactionalKey;
use annulus_redis::store::{Causality, Consistency, KeyValue, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Payload};
use dynamo::timestamping::TimestampMode;
use dynamo::transaction::Message;
use futures::FutureExt;

/// Returns a replica whose peers accept everything, a key whose hash slot it leads, and the message that decides a batch that it
/// has accepted. The batch gives the key a value whose timestamp is `ahead_ms` in the future.
async fn with_accepted(ahead_ms: u64) -> (TestNode, &'static str, Message) {
    let (node, response_permits) = with_gated_peers().await;
    response_permits.add_permits(10_000);
    let key = node.led_key();
    let old = with_value(&Object::default(), ballot_number(1).actor, Hlc::from_wall(NOW_MS + ahead_ms), "old");
    let batch = node.accept_object(&[key], 1, old.encode()).await;
    (node, key, Message::Decided(batch))
}

fn new_value() -> Write {
    let payload = Payload::Bytes(Bytes::from_static(b"new"));
    Write { payload, expires_at_ms: None, causality: Causality::Overwrite }
}

fn put(node: &TestNode, key: &'static str) -> impl Future<Output = Result<Written, RequestError>> + Unpin {
    let (dispatcher, key) = (node.dispatcher.clone(), Bytes::from_static(key.as_bytes()));
    Box::pin(async move { dispatcher.put(key, new_value(), Consistency::default()).await })
}

async fn read(node: &TestNode, key: &'static str) -> Bytes {
    let options = Consistency { read: Some(1), ..Consistency::default() };
    value(node.dispatcher.get(Bytes::from_static(key.as_bytes()), options).await.unwrap().encode())
}

#[tokio::test]
async fn plain_write_replaces_an_undecided_value() {
    let (node, key, decided) = with_accepted(30_000).await;
    tokio::time::timeout(TIMEOUT, put(&node, key)).await.unwrap().unwrap();
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

#[tokio::test]
async fn plain_write_does_not_miss_a_value_that_is_rolled_back_meanwhile() {
    let (node, key, decided) = with_accepted(120_000).await;
    let commits = node.engine.commits.lock();
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request(key, &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    // The write has checked for undecided transactions, and waits for space in the commit queue.
    let committer = node.parts.replica.committer();
    let free = node.dispatcher.limits().commit_queue_bytes_max - committer.queued_bytes();
    let full = committer.reserve(free).now_or_never().unwrap().unwrap();
    let mut writing = put(&node, key);
    assert!((&mut writing).now_or_never().is_none());
    drop(commits);
    node.wait_for_rollback().await;
    drop(full);
    tokio::time::timeout(TIMEOUT, writing).await.unwrap().unwrap();
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

/// With a sloppy quorum, the write succeeds although too few replicas are up to decide the pending batch.
#[tokio::test]
async fn plain_write_wins_over_a_batch_that_is_decided_later() {
    let (node, key, decided) = with_accepted(30_000).await;
    let (token, epoch) = (node.view.token(key.as_bytes()), node.view.epoch());
    let written = node
        .parts
        .replica
        .coordinate(
            token,
            key.as_bytes(),
            &new_value(),
            epoch,
            OnTransactionalKey::Overwrite,
            TimestampMode::default(),
        )
        .await;
    written.unwrap().1.await.unwrap();
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

/// A new leader proposes a key again that has been deleted and garbage-collected everywhere.
#[tokio::test]
async fn plain_write_succeeds_despite_a_proposal_with_an_empty_object() {
    let node = TestNode::start(net::tcp_connector()).await;
    node.accept_object(&["a"], 1, Bytes::new()).await;
    let (token, epoch) = (node.view.token(b"a"), node.view.epoch());
    let written = node
        .parts
        .replica
        .coordinate(token, b"a", &new_value(), epoch, OnTransactionalKey::Overwrite, TimestampMode::default())
        .await;
    written.unwrap().1.await.unwrap();
}
