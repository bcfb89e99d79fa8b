//! A node's counters stay correct when commits fail.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use annulus_node::config::Limits;
use annulus_node::node::overlays;
use annulus_node::replica::{Hints, Objects, Overlay, Replica, ReplicaParts, StoredHint, storage_key};
use annulus_node::ring_state::RingState;
use annulus_node::storage::{ActorIds, Change, Committer, Engine, Keyspace, MemoryEngine, Reader};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::Token;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

fn object(birth: u64) -> Bytes {
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let value = Value { timestamp: Hlc::from_wall(1), expires_at_ms: None, payload };
    Object::default().overwrite(Actor { incarnation: 1, birth }, value).encode()
}

fn open_hints() -> (Arc<MemoryEngine>, Hints) {
    let engine = Arc::new(MemoryEngine::new());
    let overlay = Overlay::new(Keyspace::Hints, 0);
    let committer = {
        let overlay = overlay.clone();
        Committer::inline(engine.clone(), &Limits::default(), Duration::from_millis(1), move |changes, stored| {
            overlay.committed(changes, stored.is_ok());
        })
    };
    let objects = Objects::new(Reader::new(engine.clone(), 0).unwrap(), committer, overlay);
    (engine, Hints::open(objects, &Limits::default()).unwrap())
}

/// Stores a hint, and returns whether it became durable.
async fn store_hint(hints: &Hints, object: Bytes) -> bool {
    let held = hints.store(Uuid::nil(), Token(7), b"key", object).await.unwrap();
    held.unwrap().await.is_ok()
}

fn only_hint(hints: &Hints) -> StoredHint {
    assert!(hints.targets().into_iter().eq([Uuid::nil()]));
    let mut page = futures::executor::block_on(hints.page(Uuid::nil(), None, 10)).unwrap();
    assert!(page.next.is_none() && page.hints.len() == 1);
    page.hints.remove(0)
}

#[tokio::test]
async fn hints_whose_commit_failed_are_not_counted() {
    let (engine, hints) = open_hints();
    engine.fail_commits(1);
    assert!(!store_hint(&hints, object(1)).await);
    assert_eq!(hints.usage(), (0, 0), "no hint is stored");
    assert!(hints.targets().is_empty());
    assert!(store_hint(&hints, object(1)).await);
    let held = hints.usage();
    assert_eq!(held.0, 1);

    // Replacing it with a newer hint fails, so the older one remains.
    engine.fail_commits(1);
    assert!(!store_hint(&hints, object(2)).await);
    assert_eq!(hints.usage(), held);

    // Removing it fails too.
    engine.fail_commits(1);
    assert!(hints.remove_delivered(&[only_hint(&hints)]).await.is_err());
    assert_eq!(hints.usage(), held);
    hints.remove_delivered(&[only_hint(&hints)]).await.unwrap();
    assert_eq!(hints.usage(), (0, 0));
    assert!(hints.targets().is_empty());
}

#[tokio::test]
async fn several_changes_of_a_hint_in_one_failed_commit_are_corrected_once() {
    let (engine, hints) = open_hints();
    engine.fail_commits(1);
    let (first, second) = tokio::join!(store_hint(&hints, object(1)), store_hint(&hints, object(2)));
    assert!(!first && !second);
    assert_eq!(hints.usage(), (0, 0));
}

pub fn open_replica(engine: &Arc<MemoryEngine>) -> (Replica, Committer) {
    let limits = Limits::default();
    let overlays = overlays(&limits);
    let callback = overlays.clone();
    let committer =
        Committer::inline(engine.clone(), &limits, Duration::from_millis(1), move |changes, stored| {
            callback.committed(changes, stored.is_ok());
        });
    let ring = RingState::open(Uuid::nil(), Uuid::nil(), engine.as_ref(), committer.clone(), None).unwrap();
    let parts = ReplicaParts {
        engine: engine.clone(),
        committer: committer.clone(),
        overlays,
        ring: Arc::new(ring),
        actor_ids: ActorIds::open(engine.clone(), 1).unwrap(),
        wall: Arc::new(|| Duration::from_millis(1)),
    };
    (Replica::open(parts, &limits).unwrap(), committer)
}

#[tokio::test]
async fn counts_are_restored_unless_an_earlier_release_has_run() {
    let engine = Arc::new(MemoryEngine::new());
    let put = |number: u64| Change::Put {
        space: Keyspace::Data,
        key: storage_key(Token(number << 40), b"key"),
        value: object(number),
    };
    engine.commit(&(0..100).map(put).collect::<Vec<_>>()).unwrap();
    let scans = || engine.scan_stats(Keyspace::Data).scans;

    let (first, committer) = open_replica(&engine);
    let (total, counted) = (first.counters().total(), scans());
    assert!(total.items == 100 && counted > 0);
    committer.close().await;
    assert!(first.save_counters().unwrap());

    let (second, committer) = open_replica(&engine);
    assert_eq!((second.counters().total(), scans()), (total, counted), "the counts are restored without a scan");
    assert!(second.leaves().checksums(0..65536).eq(first.leaves().checksums(0..65536)));

    // An earlier release deletes this key at startup, and logs none of its writes.
    drop((second, committer));
    engine
        .commit(&[Change::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") }, put(1000)])
        .unwrap();
    let (third, committer) = open_replica(&engine);
    assert!(third.counters().total().items == 101 && scans() > counted, "the objects are recounted");

    committer.close().await;
    assert!(third.save_counters().unwrap());
}
