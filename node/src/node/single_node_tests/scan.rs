//! A scan returns the keys that an acknowledged transaction has written, even if this replica has not stored them yet.
//!
//! Each test acts as the Paxos leader. `TestNode::accept(keys, values)` makes the node accept a transaction that sets the key `a`. The
//! message `Decided` then tells the node to apply the transaction. `is_stored` checks that a response is an acknowledgement.

use super::{TIMEOUT, TestNode, is_stored, paxos_request};
use annulus_redis::store::{Consistency, KeyValue, ScanPage};
use annulus_replication::net;
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Starts a scan of the partition that contains `a`, and returns its first page of results. `unblock` lets the node store the
/// key. It is called only after 100 ms, so a scan that did not wait would miss the key.
async fn scan_during(node: &TestNode, unblock: impl AsyncFnOnce()) -> ScanPage {
    let partition = node.view.partition(node.view.token(b"a"));
    let dispatcher = node.dispatcher.clone();
    // The other replicas do not run.
    let (after, items_max, options) = (None, 10, Consistency { read: Some(1), ..Consistency::default() });
    let scan = tokio::spawn(async move { dispatcher.scan(partition, after, items_max, options).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    unblock().await;
    tokio::time::timeout(TIMEOUT, scan).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn scan_waits_for_queued_writes() {
    let node = TestNode::start(net::tcp_connector()).await;
    let decided = Message::Decided(node.accept(&["a"], &["value"]).await);
    // The storage engine cannot commit while this lock is held, so the write stays queued.
    let commit_lock = node.engine.commits.lock();
    assert!(
        node.request(paxos_request("a", &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    let page = scan_during(&node, async || drop(commit_lock)).await;
    assert_eq!(page.items.len(), 1);
}

#[tokio::test]
async fn scan_waits_for_undecided_transactions() {
    let node = TestNode::start(net::tcp_connector()).await;
    let decided = Message::Decided(node.accept(&["a"], &["value"]).await);
    let decide = async || assert!(is_stored(&node.request(paxos_request("a", &decided)).await));
    assert_eq!(scan_during(&node, decide).await.items.len(), 1);
}
