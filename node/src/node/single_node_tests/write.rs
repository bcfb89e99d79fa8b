//! Tests plain writes to a key that a transaction has written, or may have written. The last acknowledged write must win, regardless
//! of the clocks.
//!
//! A `TestNode` is one real node with fake peers, and its clock shows `NOW_MS`. A replica first *accepts* a batch, and applies it
//! after learning that the batch is *decided*.

use super::in_flight::with_gated_peers;
use super::{NOW_MS, TIMEOUT, TestNode, ballot_number, is_stored, paxos_request, value, with_value};
use annulus_redis::store::{Causality, CommandStore, Consistency, RequestError, Write, Written};
use annulus_replication::net;
use annulus_replication::replica::OnTransactionalKey;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Payload};
use dynamo::timestamping::TimestampMode;
use dynamo::transaction::Message;
use futures::FutureExt;

/// The Paxos ballot in which the node accepts a batch.
const BALLOT: u64 = 1;

/// Starts a node that has accepted an undecided batch. The batch sets a key to "old", with a timestamp `ahead_ms` in the future. The
/// node leads the key's hash slot, and its peers accept everything. Returns the node, the key, and the message that decides the batch.
async fn start_with_undecided_batch(ahead_ms: u64) -> (TestNode, &'static str, Message) {
    let (node, response_permits) = with_gated_peers().await;
    // A peer needs one permit for each response. Add enough permits that the peers never wait.
    response_permits.add_permits(10_000);
    let key = node.led_key();
    let writer_id = ballot_number(BALLOT).actor;
    let old = with_value(&Object::default(), writer_id, Hlc::from_wall(NOW_MS + ahead_ms), "old");
    let batch = node.accept_object(&[key], BALLOT, old.encode()).await;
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

/// Reads a key with r = 1.
async fn read(node: &TestNode, key: &'static str) -> Bytes {
    let options = Consistency { read: Some(1), ..Consistency::default() };
    value(node.dispatcher.get(Bytes::from_static(key.as_bytes()), options).await.unwrap().encode())
}

#[tokio::test]
async fn plain_write_replaces_an_undecided_value() {
    let (node, key, decided) = start_with_undecided_batch(30_000).await;
    tokio::time::timeout(TIMEOUT, put(&node, key)).await.unwrap().unwrap();
    // Tell the node that the batch is decided. `is_stored` checks that the response is a success.
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

#[tokio::test]
async fn plain_write_does_not_miss_a_value_that_is_rolled_back_meanwhile() {
    let (node, key, decided) = start_with_undecided_batch(120_000).await;
    // Block commits to the storage engine, and make the next one fail. The decided value is applied, but will be rolled back.
    let commit_blocker = node.engine.commits.lock();
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request(key, &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    // Fill the commit queue, so that the plain write stalls after it has found no undecided batch. The rollback happens while the
    // write waits for space in the queue.
    let committer = node.parts.replica.committer();
    let free_bytes = node.dispatcher.limits().commit_queue_bytes_max - committer.queued_bytes();
    let queue_filler = committer.reserve(free_bytes).now_or_never().unwrap().unwrap();
    let mut writing = put(&node, key);
    assert!((&mut writing).now_or_never().is_none());
    drop(commit_blocker);
    node.wait_for_rollback().await;
    drop(queue_filler);
    tokio::time::timeout(TIMEOUT, writing).await.unwrap().unwrap();
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

/// With a sloppy quorum, a plain write succeeds even if too few replicas are up to decide the batch. The test takes that path by
/// calling `coordinate`, which stores the write on the local replica.
#[tokio::test]
async fn plain_write_wins_over_a_batch_that_is_decided_later() {
    let (node, key, decided) = start_with_undecided_batch(30_000).await;
    let (token, epoch) = (node.view.token(key.as_bytes()), node.view.epoch());
    let (_guard, local) = node.parts.replica.begin_write(token);
    let written = local
        .coordinate(key.as_bytes(), &new_value(), epoch, OnTransactionalKey::Overwrite, TimestampMode::default())
        .await;
    let (_, durable) = written.unwrap();
    durable.await.unwrap();
    assert!(is_stored(&node.request(paxos_request(key, &decided)).await));
    assert_eq!(read(&node, key).await, "new");
}

/// A batch has an empty object if a new leader re-proposes a key that all replicas have since deleted and garbage-collected.
#[tokio::test]
async fn plain_write_succeeds_despite_a_proposal_with_an_empty_object() {
    let node = TestNode::start(net::tcp_connector()).await;
    node.accept_object(&["a"], BALLOT, Bytes::new()).await;
    let (token, epoch) = (node.view.token(b"a"), node.view.epoch());
    let (_guard, local) = node.parts.replica.begin_write(token);
    let written =
        local.coordinate(b"a", &new_value(), epoch, OnTransactionalKey::Overwrite, TimestampMode::default()).await;
    let (_, durable) = written.unwrap();
    durable.await.unwrap();
}
