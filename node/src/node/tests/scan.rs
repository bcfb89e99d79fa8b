//! A scan returns the keys that an acknowledged transaction has written, even if they are not stored yet.

use super::{Holder, TIMEOUT, ballot, is_stored};
use crate::net;
use annulus_redis::store::{KeyValue, ScanPage};
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Starts a scan of the key's partition, gives it time to return too early, and then runs `meanwhile`. Returns the first page.
async fn scanned(holder: &Holder, meanwhile: impl AsyncFnOnce()) -> ScanPage {
    let partition = holder.view.partition(holder.view.token(b"a"));
    let coordinator = holder.coordinator.clone();
    let scan = tokio::spawn(async move { coordinator.scan(partition, None, 10).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    meanwhile().await;
    tokio::time::timeout(TIMEOUT, scan).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn scan_waits_for_queued_writes() {
    let holder = Holder::start(net::tcp_connector()).await;
    let decided = Message::Decided(holder.accept(&["a"], &["value"]).await);
    let commits = holder.engine.commits.lock();
    assert!(holder.ask(ballot("a", &decided)).now_or_never().is_some_and(|answer| is_stored(&answer)));
    let page = scanned(&holder, async || drop(commits)).await;
    assert_eq!(page.items.len(), 1);
}

#[tokio::test]
async fn scan_waits_for_undecided_transactions() {
    let holder = Holder::start(net::tcp_connector()).await;
    let decided = Message::Decided(holder.accept(&["a"], &["value"]).await);
    let decide = async || assert!(is_stored(&holder.ask(ballot("a", &decided)).await));
    assert_eq!(scanned(&holder, decide).await.items.len(), 1);
}
