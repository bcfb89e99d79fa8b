//! A scan returns the keys that an acknowledged transaction has written, even if they are not stored yet.

use super::{TIMEOUT, TestNode, is_stored, paxos_request};
use crate::net;
use annulus_redis::store::{KeyValue, ScanPage};
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Starts a scan of the key's partition, gives it time to return too early, and then runs `meanwhile`. Returns the first page.
async fn scan_during(node: &TestNode, meanwhile: impl AsyncFnOnce()) -> ScanPage {
    let partition = node.view.partition(node.view.token(b"a"));
    let dispatcher = node.dispatcher.clone();
    let scan = tokio::spawn(async move { dispatcher.scan(partition, None, 10).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    meanwhile().await;
    tokio::time::timeout(TIMEOUT, scan).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn scan_waits_for_queued_writes() {
    let node = TestNode::start(net::tcp_connector()).await;
    let decided = Message::Decided(node.accept(&["a"], &["value"]).await);
    let commits = node.engine.commits.lock();
    assert!(
        node.request(paxos_request("a", &decided)).now_or_never().is_some_and(|response| is_stored(&response))
    );
    let page = scan_during(&node, async || drop(commits)).await;
    assert_eq!(page.items.len(), 1);
}

#[tokio::test]
async fn scan_waits_for_undecided_transactions() {
    let node = TestNode::start(net::tcp_connector()).await;
    let decided = Message::Decided(node.accept(&["a"], &["value"]).await);
    let decide = async || assert!(is_stored(&node.request(paxos_request("a", &decided)).await));
    assert_eq!(scan_during(&node, decide).await.items.len(), 1);
}
