//! Reads that race with a failing disk commit. Once Paxos has decided a batch of writes, a replica makes them visible before it has
//! committed them to disk. If that commit fails, the writes are rolled back and the replica knows only that it has accepted the batch.
//! Reads must then wait until the batch is decided again, instead of returning the old values.
//!
//! The test acts as the slot's leader. It stalls the node's storage engine with two locks: `engine.commits` blocks all commits, and
//! `engine.gets` blocks reads of the key in `engine.key`.

use super::{TIMEOUT, TestNode, is_stored, paxos_request, value};
use annulus_redis::store::{CommandStore, Consistency};
use annulus_replication::net;
use annulus_replication::replica::storage_key;
use bytes::Bytes;
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Starts a node in which `keys`, all of one slot, have the value `old`, and which has accepted a batch that sets them to `new`.
/// Also returns the message that decides this batch.
async fn start_with_accepted_batch(keys: &[&'static str]) -> (TestNode, Message) {
    let node = TestNode::start(net::tcp_connector()).await;
    let old = Message::Decided(node.accept(keys, &["old"]).await);
    assert!(is_stored(&node.request(paxos_request(keys[0], &old)).await));
    // This batch writes only "new". It lists "old" as the earlier version that "new" overwrites.
    let new = Message::Decided(node.accept(keys, &["old", "new"]).await);
    (node, new)
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_being_rolled_back() {
    let keys = ["{a}1", "{a}2"];
    let (node, decided) = start_with_accepted_batch(&keys).await;
    let second = keys[1].as_bytes();
    *node.engine.key.lock() = storage_key(node.view.token(second), second);
    let (commits_blocked, gets_blocked) = (node.engine.commits.lock(), node.engine.gets.lock());
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request(keys[0], &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    assert_eq!(
        node.read(&keys[..1]).now_or_never().unwrap(),
        ["new"],
        "the value is visible before it is durable"
    );
    // The commit of a decided batch normally starts on a timer, which cannot fire while this thread is blocked. A barrier starts the
    // commit immediately, if it comes from a thread outside the runtime.
    let committer = node.parts.replica.committer();
    std::thread::scope(|scope| drop(scope.spawn(|| drop(committer.barrier()))));
    drop(commits_blocked);
    // The commit fails. Its rollback handles the first key, and then blocks as it reads the second key from disk.
    node.engine.wait_for_get();
    let mut peer_read = node.read(&keys[..1]);
    let options = Consistency { read: Some(1), ..Consistency::default() };
    let mut client_read = Box::pin(node.dispatcher.get(Bytes::from_static(keys[0].as_bytes()), options));
    let early_replies = ((&mut peer_read).now_or_never(), (&mut client_read).now_or_never());
    drop(gets_blocked);
    assert!(early_replies.0.is_none() && early_replies.1.is_none(), "{early_replies:?}");
    node.wait_for_rollback().await;
    assert!(is_stored(&node.request(paxos_request(keys[0], &decided)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, peer_read).await.unwrap(), ["new"]);
    let read = tokio::time::timeout(TIMEOUT, client_read).await.unwrap().unwrap();
    assert_eq!(value(read.encode()), "new");
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_rolled_back_during_the_read() {
    let (node, decided_a) = start_with_accepted_batch(&["a"]).await;
    let decided_b = Message::Decided(node.accept(&["b"], &["other"]).await);
    let commits_blocked = node.engine.commits.lock();
    node.engine.memory.fail_commits(1);
    assert!(
        node.request(paxos_request("a", &decided_a)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    let mut reading = node.read(&["a", "b"]);
    assert!((&mut reading).now_or_never().is_none(), "the second key is undecided");
    let reading = tokio::spawn(reading);
    drop(commits_blocked);
    node.wait_for_rollback().await;
    assert!(is_stored(&node.request(paxos_request("b", &decided_b)).await));
    // Give the read time to resume while the write of "a" is rolled back. It must not return "old".
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(is_stored(&node.request(paxos_request("a", &decided_a)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap(), ["new", "other"]);
}
