//! Reads that race with failing commits. A transaction's writes are decided, acknowledged and visible before the commit that
//! applies them has finished. If that commit fails, the replica knows only that the batch may be decided.

use super::{Holder, TIMEOUT, ballot, is_stored, value};
use crate::net;
use crate::replica::storage_key;
use annulus_redis::store::{Consistency, KeyValue};
use bytes::Bytes;
use dynamo::transaction::Message;
use futures::FutureExt;
use std::time::Duration;

/// Returns a replica in which `keys`, all of one slot, have old values, and the message that decides an accepted batch with new
/// values.
async fn with_new_values(keys: &[&'static str]) -> (Holder, Message) {
    let holder = Holder::start(net::tcp_connector()).await;
    let old = Message::Decided(holder.accept(keys, &["old"]).await);
    assert!(is_stored(&holder.ask(ballot(keys[0], &old)).await));
    let new = Message::Decided(holder.accept(keys, &["old", "new"]).await);
    (holder, new)
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_being_rolled_back() {
    let keys = ["{a}1", "{a}2"];
    let (holder, decided) = with_new_values(&keys).await;
    let second = keys[1].as_bytes();
    *holder.engine.key.lock() = storage_key(holder.view.token(second), second);
    let (commits, gets) = (holder.engine.commits.lock(), holder.engine.gets.lock());
    holder.engine.memory.fail_commits(1);
    assert!(holder.ask(ballot(keys[0], &decided)).now_or_never().is_some_and(|answer| is_stored(&answer)));
    assert_eq!(holder.read(&keys[..1]).now_or_never().unwrap(), ["new"], "it is shown before it is durable");
    // Starts the deferred commit. Its timer cannot fire while this thread is blocked.
    drop(holder.parts.replica.committer().barrier());
    drop(commits);
    // The first key is rolled back while the second is being read from disk.
    holder.engine.wait_for_get();
    let mut by_peer = holder.read(&keys[..1]);
    let options = Consistency { read: Some(1), ..Consistency::default() };
    let mut by_client = Box::pin(holder.coordinator.get(Bytes::from_static(keys[0].as_bytes()), options));
    let early = ((&mut by_peer).now_or_never(), (&mut by_client).now_or_never());
    drop(gets);
    assert!(early.0.is_none() && early.1.is_none(), "{early:?}");
    holder.taken_back().await;
    assert!(is_stored(&holder.ask(ballot(keys[0], &decided)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, by_peer).await.unwrap(), ["new"]);
    let read = tokio::time::timeout(TIMEOUT, by_client).await.unwrap().unwrap();
    assert_eq!(value(read.encode()), "new");
}

#[tokio::test]
async fn read_does_not_miss_a_value_that_is_rolled_back_during_it() {
    let (holder, decided) = with_new_values(&["a"]).await;
    let other = Message::Decided(holder.accept(&["b"], &["other"]).await);
    let commits = holder.engine.commits.lock();
    holder.engine.memory.fail_commits(1);
    assert!(holder.ask(ballot("a", &decided)).now_or_never().is_some_and(|answer| is_stored(&answer)));
    let mut reading = holder.read(&["a", "b"]);
    assert!((&mut reading).now_or_never().is_none(), "the second key is undecided");
    let reading = tokio::spawn(reading);
    drop(commits);
    holder.taken_back().await;
    assert!(is_stored(&holder.ask(ballot("b", &other)).await));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(is_stored(&holder.ask(ballot("a", &decided)).await));
    assert_eq!(tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap(), ["new", "other"]);
}
