//! Tests that a node restores its key counts and anti-entropy checksums exactly after a crash, without scanning its objects.
//!
//! A *checkpoint* stores the counts and checksums, and the *summary log* records how each later commit changes them. The node
//! periodically *folds* the log: it applies the records to the checkpoint and deletes them. A *recount* scans all objects instead.

use super::virtual_time::{VirtualRing, command};
use crate::counting::open_replica;
use annulus_redis::database::Database;
use annulus_replication::replica::Replica;
use annulus_replication::storage::{Engine, Keyspace, MemoryEngine, Mutation, ReadFault, ScanRange, SummaryLog};
use bytes::Bytes;
use dynamo::anti_entropy::LEAVES;
use dynamo::ring::Quorums;
use dynamo::token::SLOTS;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const NODES: usize = 3;
const PARTITIONS: u32 = 16;

/// Returns the data and metadata that a running node's disk would have after a power failure, except for the stored ring.
fn crash_image(engine: &MemoryEngine) -> Arc<MemoryEngine> {
    let image = Arc::new(MemoryEngine::new());
    for space in [Keyspace::Data, Keyspace::Meta] {
        let items = engine.scan(space, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap().items;
        let is_ring = |key: &Bytes| space == Keyspace::Meta && key.starts_with(b"ring");
        let puts = items.into_iter().filter(|(key, _)| !is_ring(key)).map(|(key, value)| Mutation::Put {
            space,
            key,
            value,
        });
        image.commit(&puts.collect::<Vec<_>>()).unwrap();
    }
    image
}

fn log_record_count(engine: &MemoryEngine) -> usize {
    let first_record = 0;
    engine.scan(Keyspace::Meta, &SummaryLog::range(first_record), usize::MAX, usize::MAX).unwrap().items.len()
}

/// Opens two crash images of `engine`, one with its checkpoint and one without, and compares the results.
async fn assert_restored_exactly(engine: &MemoryEngine, now_ms: u64) {
    let [with_checkpoint, without_checkpoint] = [crash_image(engine), crash_image(engine)];
    // Force a recount by deleting the checkpoint's header (the key `sums`), as nodes of version 0.5.0 and earlier do at startup.
    without_checkpoint
        .commit(&[Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") }])
        .unwrap();
    let [restored, recounted]: [Replica; 2] =
        [&with_checkpoint, &without_checkpoint].map(|image| open_replica(image).0);
    assert_eq!(with_checkpoint.scan_stats(Keyspace::Data).scans, 0, "objects were scanned despite the checkpoint");
    assert!(without_checkpoint.scan_stats(Keyspace::Data).scans > 0 && log_record_count(&without_checkpoint) == 0);
    // The leaves are those of the anti-entropy Merkle tree.
    assert!(restored.summary.leaves.checksums(0..LEAVES).eq(recounted.summary.leaves.checksums(0..LEAVES)));
    let (actual, expected) = (&restored.summary.counters, &recounted.summary.counters);
    for slot in 0..usize::from(SLOTS) {
        let slots = || slot..slot + 1;
        // For a range of hash slots, `of_slots` sums the counters, and `dead` counts the tombstones.
        assert_eq!(
            (actual.of_slots(slots()), actual.dead(slots())),
            (expected.of_slots(slots()), expected.dead(slots()))
        );
    }
    for database in Database::of_clients().take(4) {
        let counts = async |replica: &Replica| {
            let (counters, slots) = (replica.summary.counters.database(database), 0..usize::from(SLOTS));
            let by_slot: Vec<u64> = slots.clone().map(|slot| counters.keys_in(slot)).collect();
            (
                counters.keys(),
                counters.bytes(),
                replica.flushes.count_visible_keys(database, slots).await.unwrap(),
                by_slot,
            )
        };
        assert_eq!(counts(&restored).await, counts(&recounted).await);
    }
    let hour_later = now_ms + 3_600_000;
    // A slot is due if the garbage collector must scan it, for example for expired keys.
    let is_missed = |slot: &usize| expected.is_due(*slot, hour_later) && !actual.is_due(*slot, hour_later);
    // After `FLUSHDB`, a recount marks all slots as due, so its result cannot be compared with the checkpoint.
    let was_never_flushed = recounted.flushes.version() == 0;
    if was_never_flushed {
        assert_eq!((0..usize::from(SLOTS)).find(is_missed), None, "the collector would miss a slot");
    }
}

fn random_command(random: &mut StdRng) -> String {
    let key = random.random_range(0..200);
    match random.random_range(0..8) {
        0 => format!("DEL string:{key} hash:{key}"),
        1 => format!("SET string:{key} value EX {}", random.random_range(1..100)),
        2 => format!("HSET hash:{} {key} {}", key % 4, "x".repeat(900)),
        3 => format!("INCR counter:{key}"),
        4 => format!("SELECT {}", key % 3),
        _ => format!("SET string:{key} {}", "x".repeat(key)),
    }
}

#[tokio::test(start_paused = true)]
async fn restored_counts_equal_a_recount() {
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    ring.start().await;
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..8 {
        let mut client = ring.client(0).await;
        for _ in 0..200 {
            if random.random_ratio(1, 50) {
                ring.engines[1].fail_commits(1);
            }
            command(&random_command(&mut random)).exec_async(&mut client).await.unwrap();
        }
        if round >= 5 {
            command("FLUSHDB").exec_async(&mut client).await.unwrap();
        }
        // Check once with writes in flight, and once after the garbage collector has run.
        for delay_ms in [0, 8000] {
            sleep(Duration::from_millis(delay_ms)).await;
            assert_restored_exactly(&ring.engines[1], ring.now_ms()).await;
        }
        if round % 3 == 2 {
            drop(client);
            // Cancel any injected failure that is still pending.
            ring.engines[1].fail_commits(0);
            ring.stop().await;
            ring.start().await;
        }
    }
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_log_is_folded_into_the_checkpoint() {
    let mut ring = VirtualRing::with_size(NODES, PARTITIONS);
    ring.start().await;
    let mut client = ring.client(0).await;
    for number in 0..10_000 {
        command(&format!("SET {} value", number % 3000)).exec_async(&mut client).await.unwrap();
    }
    assert!((1..2000).contains(&log_record_count(&ring.engines[0])), "{}", log_record_count(&ring.engines[0]));
    assert_restored_exactly(&ring.engines[0], ring.now_ms()).await;
    ring.stop().await;
    assert_eq!(log_record_count(&ring.engines[0]), 0);
}

#[tokio::test(start_paused = true)]
async fn the_log_is_folded_although_the_first_read_of_the_checkpointer_has_failed() {
    let mut ring = VirtualRing::with_quorums(1, PARTITIONS, Quorums { n: 1, r: 1, w: 1, sloppy: false });
    // The node has opened its storage before the fault starts, and the checkpointer is waiting for its read.
    ring.engines[0].set_read_time(Duration::from_secs(1));
    ring.start_node(0);
    sleep(Duration::from_millis(500)).await;
    ring.engines[0].set_read_fault(Some(ReadFault::Error));
    sleep(Duration::from_secs(1)).await;
    ring.engines[0].set_read_fault(None);
    ring.engines[0].set_read_time(Duration::ZERO);
    let mut client = ring.client(0).await;
    for _ in 0..10_000 {
        command("SET key value").exec_async(&mut client).await.unwrap();
    }
    assert!(log_record_count(&ring.engines[0]) < 2000, "{}", log_record_count(&ring.engines[0]));
}
