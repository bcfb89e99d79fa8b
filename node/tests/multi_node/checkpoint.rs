//! After a crash, a node restores its counts from the checkpoint and the change log, and they equal a recount.

use super::virtual_time::{VirtualRing, command};
use crate::counting::open_replica;
use annulus_node::replica::Replica;
use annulus_node::storage::{Change, ChangeLog, Engine, Keyspace, MemoryEngine, ScanRange};
use bytes::Bytes;
use dynamo::anti_entropy::LEAVES;
use dynamo::token::SLOTS;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Returns the contents that a running node's disk would have after a power failure.
fn crash_image(engine: &MemoryEngine) -> Arc<MemoryEngine> {
    let image = Arc::new(MemoryEngine::new());
    for space in [Keyspace::Data, Keyspace::Meta] {
        let items = engine.scan(space, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap().items;
        let is_ring = |key: &Bytes| space == Keyspace::Meta && key.starts_with(b"ring");
        let puts = items.into_iter().filter(|(key, _)| !is_ring(key)).map(|(key, value)| Change::Put {
            space,
            key,
            value,
        });
        image.commit(&puts.collect::<Vec<_>>()).unwrap();
    }
    image
}

fn log_records(engine: &MemoryEngine) -> usize {
    engine.scan(Keyspace::Meta, &ChangeLog::range(0), usize::MAX, usize::MAX).unwrap().items.len()
}

async fn assert_restored_exactly(engine: &MemoryEngine, now_ms: u64) {
    let [logged, rolled_back] = [crash_image(engine), crash_image(engine)];
    // An earlier release deletes this key at startup.
    rolled_back.commit(&[Change::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") }]).unwrap();
    let [restored, recounted]: [Replica; 2] = [&logged, &rolled_back].map(|image| open_replica(image).0);
    assert_eq!(logged.scan_stats(Keyspace::Data).scans, 0, "objects were read");
    assert!(rolled_back.scan_stats(Keyspace::Data).scans > 0 && log_records(&rolled_back) == 0);
    assert!(restored.leaves().checksums(0..LEAVES).eq(recounted.leaves().checksums(0..LEAVES)));
    let (actual, expected) = (restored.counters(), recounted.counters());
    assert_eq!(actual.by_database(&actual.total()), expected.by_database(&expected.total()));
    for slot in 0..usize::from(SLOTS) {
        let slots = || slot..slot + 1;
        assert_eq!(
            (actual.of_slots(slots()), actual.dead(slots())),
            (expected.of_slots(slots()), expected.dead(slots()))
        );
    }
    let visible_keys = async |replica: &Replica| replica.count_visible_keys(0..usize::from(SLOTS)).await.unwrap();
    assert_eq!(visible_keys(&restored).await, visible_keys(&recounted).await);
    let hour_later = now_ms + 3_600_000;
    let is_missed = |slot: &usize| expected.is_due(*slot, hour_later) && !actual.is_due(*slot, hour_later);
    // After a flush, a recount marks all slots for scanning, so the two cannot be compared.
    if recounted.flush_version() == 0 {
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
    let mut ring = VirtualRing::with(3, 16);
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
        // Check once with writes in flight, and once after the collector has run.
        for delay_ms in [0, 8000] {
            sleep(Duration::from_millis(delay_ms)).await;
            assert_restored_exactly(&ring.engines[1], ring.now_ms()).await;
        }
        if round % 3 == 2 {
            drop(client);
            ring.engines[1].fail_commits(0);
            ring.stop().await;
            ring.start().await;
        }
    }
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_log_is_folded_into_the_checkpoint() {
    let mut ring = VirtualRing::with(3, 16);
    ring.start().await;
    let mut client = ring.client(0).await;
    for number in 0..10_000 {
        command(&format!("SET {} value", number % 3000)).exec_async(&mut client).await.unwrap();
    }
    assert!((1..2000).contains(&log_records(&ring.engines[0])), "{}", log_records(&ring.engines[0]));
    assert_restored_exactly(&ring.engines[0], ring.now_ms()).await;
    ring.stop().await;
    assert_eq!(log_records(&ring.engines[0]), 0);
}
