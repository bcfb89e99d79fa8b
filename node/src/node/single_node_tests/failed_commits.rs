//! Reads that race with failing commits. A transaction's writes are decided, acknowledged and visible before the commit that
//! applies them has finished. If that commit fails, the replica knows only that the batch may be decided.

use super::{TIMEOUT, TestNode, is_stored, paxos_request, value};
use crate::net;
use crate::replica::storage_key;
use annulus_redis::store::{Consistency, KeyValue};
use bytes::Bytes;
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Returns a replica in which `keys`, all of one slot, have old values, and the message that decides an accepted batch with new
/// values.
async fn with_new_values(keys: &[&'static str]) -> (TestNode, Message) {
    let node = TestNode::start(net::tcp_connector()).await;
    let old = Message::Decided(node.accept(keys, &["old"]).await);
    assert!(is_stored(&node.request(paxos_request(keys[0], &old)).await));
    let new = Message::Decided(node.accept(keys, &["old", "new"]).await);
    (node, new)
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_being_rolled_back() {
    let keys = ["{a}1", "{a}2"];
    let (node, decided) = with_new_values(&keys).await;
    let second = keys[1].as_bytes();
    *node.engine.key.lock() = storage_key(node.view.token(second), second);
    let (commits, gets) = (node.engine.commits.lock(), node.engine.gets.lock());
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request(keys[0], &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    assert_eq!(
        node.read(&keys[..1]).now_or_never().unwrap(),
        ["new"],
        "the value is visible before it is durable"
    );
    // Starts the deferred commit. Its timer cannot fire while this thread is blocked.
    drop(node.parts.replica.committer().barrier());
    drop(commits);
    // The first key is rolled back while the second is being read from disk.
    node.engine.wait_for_get();
    let mut peer_read = node.read(&keys[..1]);
    let options = Consistency { read: Some(1), ..Consistency::default() };
    let mut client_read = Box::pin(node.dispatcher.get(Bytes::from_static(keys[0].as_bytes()), options));
    let early = ((&mut peer_read).now_or_never(), (&mut client_read).now_or_never());
    drop(gets);
    assert!(early.0.is_none() && early.1.is_none(), "{early:?}");
    node.wait_for_rollback().await;
    assert!(is_stored(&node.request(paxos_request(keys[0], &decided)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, peer_read).await.unwrap(), ["new"]);
    let read = tokio::time::timeout(TIMEOUT, client_read).await.unwrap().unwrap();
    assert_eq!(value(read.encode()), "new");
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_rolled_back_during_it() {
    let (node, decided) = with_new_values(&["a"]).await;
    let other = Message::Decided(node.accept(&["b"], &["other"]).await);
    let commits = node.engine.commits.lock();
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request("a", &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    let mut reading = node.read(&["a", "b"]);
    assert!((&mut reading).now_or_never().is_none(), "the second key is undecided");
    let reading = tokio::spawn(reading);
    drop(commits);
    node.wait_for_rollback().await;
    assert!(is_stored(&node.request(paxos_request("b", &other)).await));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(is_stored(&node.request(paxos_request("a", &decided)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap(), ["new", "other"]);
}
