//! Tests that a node's counts of its hints and objects stay correct across failed commits to disk, and across restarts.
//!
//! An *overlay* holds changes in memory until they are committed.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use annulus_node::config::Limits;
use annulus_node::node::overlays;
use annulus_replication::replica::{
    GracePeriod, Hints, Overlay, Replica, ReplicaParts, StoredHint, Table, maintenance, storage_key,
};
use annulus_replication::ring_state::RingState;
use annulus_replication::storage::{Committer, Engine, Keyspace, MemoryEngine, Mutation, Reader};
use bytes::Bytes;
use dynamo::anti_entropy::LEAVES;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::Token;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The member for which all hints in these tests are stored.
const TARGET: Uuid = Uuid::nil();
/// The simulated duration of a commit.
const COMMIT_TIME: Duration = Duration::from_millis(1);
/// An object cache size of zero bytes.
const NO_CACHE: usize = 0;

/// Returns an encoded object. Table with different `writer` numbers have concurrent versions.
fn object(writer: u64) -> Bytes {
    let payload = Payload::Bytes(Bytes::from_static(b"value"));
    let value = Value { timestamp: Hlc::from_wall(1), expires_at_ms: None, payload, is_overwrite: false };
    Object::default().overwrite(Actor { incarnation: 1, birth: writer }, value).encode()
}

fn open_hints() -> (Arc<MemoryEngine>, Hints) {
    let engine = Arc::new(MemoryEngine::new());
    let overlay = Overlay::new(Keyspace::Hints, NO_CACHE);
    let committer = {
        let overlay = overlay.clone();
        Committer::inline(engine.clone(), &Limits::default(), COMMIT_TIME, move |changes, result| {
            overlay.committed(changes, result.is_ok());
        })
    };
    let objects = Table::new(Reader::new(engine.clone(), NO_CACHE).unwrap(), committer, overlay);
    (engine, Hints::open(objects, &Limits::default()).unwrap())
}

/// Stores a hint, and returns whether it became durable.
async fn store_hint(hints: &Hints, object: Bytes) -> bool {
    let commit = hints.store(TARGET, Token(7), b"key", object, /* is_optional */ false).await.unwrap();
    commit.unwrap().await.is_ok()
}

fn only_hint(hints: &Hints) -> StoredHint {
    assert!(hints.targets().into_iter().eq([TARGET]));
    let (after, items_max) = (None, 10);
    let guard = Arc::new(GracePeriod::default()).enter();
    let mut page = futures::executor::block_on(hints.page(&guard, TARGET, after, items_max)).unwrap();
    assert!(page.next.is_none() && page.hints.len() == 1);
    page.hints.remove(0)
}

#[tokio::test]
async fn hints_whose_commit_failed_are_not_counted() {
    let (engine, hints) = open_hints();
    engine.fail_commits(1);
    assert!(!store_hint(&hints, object(1)).await);
    assert_eq!(hints.usage(), (0, 0), "the number of hints and their size are both zero");
    assert!(hints.targets().is_empty());
    assert!(store_hint(&hints, object(1)).await);
    let usage @ (count, _bytes) = hints.usage();
    assert_eq!(count, 1);

    // Updating the hint fails, so its old version remains.
    engine.fail_commits(1);
    assert!(!store_hint(&hints, object(2)).await);
    assert_eq!(hints.usage(), usage);

    // Removing the hint fails too.
    engine.fail_commits(1);
    assert!(hints.remove_delivered(&[only_hint(&hints)]).await.is_err());
    assert_eq!(hints.usage(), usage);
    hints.remove_delivered(&[only_hint(&hints)]).await.unwrap();
    assert_eq!(hints.usage(), (0, 0));
    assert!(hints.targets().is_empty());
}

#[tokio::test]
async fn usage_is_restored_when_a_commit_with_two_changes_of_one_hint_fails() {
    let (engine, hints) = open_hints();
    engine.fail_commits(1);
    let (first, second) = tokio::join!(store_hint(&hints, object(1)), store_hint(&hints, object(2)));
    assert!(!first && !second);
    assert_eq!(hints.usage(), (0, 0));
}

/// Opens a node's local data on `engine`, as at startup.
pub fn open_replica(engine: &Arc<MemoryEngine>) -> (Replica, Committer) {
    let limits = Limits::default();
    let overlays = overlays(&limits);
    let overlays_in_callback = overlays.clone();
    let committer = Committer::inline(engine.clone(), &limits, COMMIT_TIME, move |changes, result| {
        overlays_in_callback.committed(changes, result.is_ok());
    });
    let (cluster_id, node_id, tls) = (Uuid::nil(), Uuid::nil(), None);
    let ring = RingState::open(cluster_id, node_id, engine.as_ref(), committer.clone(), tls).unwrap();
    let parts = ReplicaParts {
        engine: engine.clone(),
        committer: committer.clone(),
        overlays,
        ring: Arc::new(ring),
        wall: Arc::new(|| Duration::from_millis(1)),
    };
    (Replica::open(parts, &limits).unwrap(), committer)
}

#[tokio::test]
async fn counts_are_restored_unless_an_earlier_release_has_run() {
    let engine = Arc::new(MemoryEngine::new());
    let put = |number: u64| Mutation::Put {
        space: Keyspace::Data,
        key: storage_key(Token(number << 40), b"key"),
        value: object(number),
    };
    engine.commit(&(0..100).map(put).collect::<Vec<_>>()).unwrap();
    let scans = || engine.scan_stats(Keyspace::Data).scans;

    let (first, committer) = open_replica(&engine);
    let (total, scans_after_count) = (first.summary.counters.total(), scans());
    assert!(total.items == 100 && scans_after_count > 0);
    committer.close().await;
    assert!(maintenance::save_counters(&first).unwrap());

    let (second, committer) = open_replica(&engine);
    assert_eq!(
        (second.summary.counters.total(), scans()),
        (total, scans_after_count),
        "the counts are restored without a scan"
    );
    // The checksums in the leaves of the anti-entropy Merkle tree are restored too.
    assert!(second.summary.leaves.checksums(0..LEAVES).eq(first.summary.leaves.checksums(0..LEAVES)));

    // Simulate a rollback to release 0.5.0 or earlier, which writes objects without updating the saved counts. Such a release
    // deletes the key `sums` at startup, and the saved counts are invalid without that key.
    drop((second, committer));
    engine
        .commit(&[Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") }, put(1000)])
        .unwrap();
    let (third, committer) = open_replica(&engine);
    assert!(
        third.summary.counters.total().items == 101 && scans() > scans_after_count,
        "the objects are recounted"
    );

    committer.close().await;
    assert!(maintenance::save_counters(&third).unwrap());
}
