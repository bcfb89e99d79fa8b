//! Tests of the overlay, the cache and the digests, on an engine in memory.

use super::*;
use crate::storage::{Engine, MemoryEngine, Submitted};
use annulus_store::config::Limits;
use std::time::Duration;

/// The simulated duration of each commit.
const COMMIT_TIME: Duration = Duration::from_millis(5);

fn key(number: u64) -> Bytes {
    let mut key = number.to_be_bytes().to_vec();
    key.extend_from_slice(b"key");
    Bytes::from(key)
}

/// Returns objects on an in-memory engine, and the engine itself, so that a test can bypass the cache.
fn objects(cache_bytes: usize) -> (Table, Arc<dyn Engine>) {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let overlay = Overlay::new(Keyspace::Data, cache_bytes);
    let shared = overlay.clone();
    let committer = Committer::inline(engine.clone(), &Limits::default(), COMMIT_TIME, move |changes, outcome| {
        shared.committed(changes, outcome.is_ok());
    });
    (Table::new(Reader::new(engine.clone(), cache_bytes).unwrap(), committer, overlay), engine)
}

/// Queues a write. Returns a second future, which resolves when the write is durable.
async fn put(objects: &Table, number: u64, value: &'static [u8]) -> Submitted {
    let reservation = objects.committer.reserve(100).await.unwrap();
    let decide = |_| Ok::<_, EngineError>((Some(Bytes::from_static(value)), ()));
    objects.update(&key(number), reservation, decide).unwrap().1.expect("the update stores a value")
}

fn put_bypassing_cache(engine: &Arc<dyn Engine>, number: u64, value: &'static [u8]) {
    let value = Bytes::from_static(value);
    engine.commit(&[Mutation::Put { space: Keyspace::Data, key: key(number), value }]).unwrap();
}

#[tokio::test]
async fn recent_reads_and_commits_are_cached_and_removals_are_visible() {
    let (objects, engine) = objects(SHARDS << 20);
    put(&objects, 1, b"one").await.await.unwrap();
    put_bypassing_cache(&engine, 1, b"changed without the objects' knowledge");
    assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "one");
    put_bypassing_cache(&engine, 2, b"two");
    assert_eq!(objects.read(&key(2)).unwrap().unwrap().value, "two");
    put_bypassing_cache(&engine, 2, b"changed too");
    assert_eq!(objects.read(&key(2)).unwrap().unwrap().value, "two");
    let reservation = objects.committer.reserve_maintenance().await;
    let removed = objects.remove_if(&key(1), reservation, |value| value == "one").unwrap().unwrap();
    assert!(objects.read(&key(1)).unwrap().is_none());
    removed.await.unwrap();
    assert!(objects.read(&key(1)).unwrap().is_none());
}

#[tokio::test]
async fn absence_is_cached_until_the_key_is_written() {
    let (objects, engine) = objects(SHARDS << 20);
    assert!(objects.read(&key(1)).unwrap().is_none());
    assert!(objects.is_cached(&key(1)));
    assert_eq!(objects.hash(&key(1)).unwrap(), None);
    put(&objects, 1, b"one").await.await.unwrap();
    assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "one");
    // A failed commit may have been written anyway.
    assert!(objects.read(&key(2)).unwrap().is_none());
    let changes = [Mutation::Put { space: Keyspace::Data, key: key(2), value: "two".into() }];
    engine.commit(&changes).unwrap();
    objects.overlay.committed(&changes, false);
    assert_eq!(objects.read(&key(2)).unwrap().unwrap().value, "two");
}

#[tokio::test]
async fn newest_of_several_pending_changes_wins() {
    let (objects, engine) = objects(SHARDS << 20);
    let first = put(&objects, 1, b"first").await;
    tokio::time::sleep(COMMIT_TIME / 2).await;
    let second = put(&objects, 1, b"second").await;
    first.await.unwrap();
    assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "second");
    second.await.unwrap();
    assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "second");
    assert_eq!(engine.get(Keyspace::Data, &key(1)).unwrap().unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn removal_stays_pending_when_an_earlier_removal_commits() {
    let ((objects, engine), key) = (objects(SHARDS << 20), key(1));
    let remove = |reservation| objects.remove_if(&key, reservation, |_| true).unwrap().unwrap();
    put_bypassing_cache(&engine, 1, b"old");
    let first = remove(objects.committer.reserve_maintenance().await);
    drop(put(&objects, 1, b"between").await);
    tokio::time::sleep(COMMIT_TIME / 2).await;
    let second = remove(objects.committer.reserve_maintenance().await);
    first.await.unwrap();
    assert_eq!(engine.get(Keyspace::Data, &key).unwrap().unwrap(), "between");
    assert!(objects.read(&key).unwrap().is_none());
    second.await.unwrap();
    assert!(!objects.overlay.has_pending());
}

#[tokio::test]
async fn hash_of_a_large_object_is_cached_without_its_value() {
    let (objects, engine) = objects(SHARDS * 1000);
    put(&objects, 1, &[1; 900]).await.await.unwrap();
    let hash = objects.hash(&key(1)).unwrap();
    put_bypassing_cache(&engine, 1, b"changed without the objects' knowledge");
    assert_eq!(objects.hash(&key(1)).unwrap(), hash);
    assert_eq!(objects.read(&key(1)).unwrap().map(|hashed| hashed.hash), hash);
    put(&objects, 1, &[2; 900]).await.await.unwrap();
    assert_ne!(objects.hash(&key(1)).unwrap(), hash);
}

#[tokio::test]
async fn cache_respects_its_size_limit_and_zero_disables_it() {
    let (objects, engine) = objects(0);
    put(&objects, 1, b"one").await.await.unwrap();
    put_bypassing_cache(&engine, 1, b"changed");
    assert_eq!(objects.read(&key(1)).unwrap().unwrap().value, "changed");
    let mut shard = Shard::new(10_000);
    let mut cache = |number, bytes| {
        let (key, value) = in_one_allocation(&key(number), &vec![0; bytes]);
        shard.cache(key, HashedValue { value, hash: 0 });
    };
    (0..100).for_each(|number| cache(number, 1000));
    cache(99, 9000);
    assert!(shard.cache.weight() <= 10_000 && shard.cache.len() > 4, "{}", shard.cache.weight());
    assert!(shard.get(&key(99)).is_none(), "an oversized value evicts the key's older value");
}

#[tokio::test]
async fn garbage_is_read_once_and_does_not_enter_the_cache() {
    let (objects, engine) = objects(SHARDS << 20);
    put_bypassing_cache(&engine, 1, b"expired");
    let digest = objects.digest(&key(1)).unwrap();
    assert_eq!(digest.map(|digest| digest.hash), Some(item_hash(&key(1), b"expired")));
    assert!(!objects.is_cached(&key(1)));
    put_bypassing_cache(&engine, 1, b"changed without the objects' knowledge");
    assert_eq!(objects.digest(&key(1)).unwrap(), digest);
    let reservation = objects.committer.reserve_maintenance().await;
    let removal = objects.remove_by_digest(&key(1), reservation, |current| Some(*current) == digest).unwrap();
    removal.unwrap().await.unwrap();
    assert_eq!(objects.digest(&key(1)).unwrap(), None);
}

#[tokio::test]
async fn a_write_invalidates_the_digest_before_and_after_its_commit() {
    let (objects, engine) = objects(SHARDS << 20);
    put_bypassing_cache(&engine, 1, b"expired");
    let old = objects.digest(&key(1)).unwrap().unwrap();
    let is_old_removed = async || {
        let reservation = objects.committer.reserve_maintenance().await;
        objects.remove_by_digest(&key(1), reservation, |current| *current == old).unwrap().is_some()
    };
    let commit = put(&objects, 1, b"new").await;
    assert!(!is_old_removed().await);
    commit.await.unwrap();
    assert!(!is_old_removed().await);
    assert_eq!(objects.digest(&key(1)).unwrap().unwrap().hash, item_hash(&key(1), b"new"));
}

#[tokio::test]
async fn value_that_replaces_a_pending_one_is_cached() {
    let (objects, _) = objects(SHARDS << 20);
    drop(put(&objects, 1, b"one").await);
    put(&objects, 1, b"two").await.await.unwrap();
    assert!(objects.is_cached(&key(1)));
}
