//! Recomputes a node's in-memory summaries of its data from the storage engine: the [`Counters`] of keys and bytes in each hash
//! slot, and the [`Leaves`], the checksums of small token ranges that anti-entropy compares.
//!
//! All keys are recounted at startup if there is no saved copy of the summaries. After a failed commit, only the keys in that
//! commit are recounted.

use super::Overlay;
use crate::replica::storage_key::token_and_key;
use crate::replica::summary::{Counters, Leaves, ObjectStats};
use crate::storage::{Engine, EngineError, Keyspace, ScanRange};
use annulus_store::is_page;
use bytes::Bytes;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Computes the counters and checksums in one full scan, with the number of threads that the engine recommends. `flush_times`
/// has the time of the last `FLUSHDB` or `FLUSHALL` of each database.
///
/// # Errors
/// Fails if the engine cannot be read.
pub(in crate::replica) fn count_all(
    engine: &dyn Engine,
    flush_times: &[u64],
    obsolete_entries_max: usize,
) -> Result<(Counters, Leaves), EngineError> {
    let counters = Counters::default().with_obsolete_entries_max(obsolete_entries_max);
    let leaves = Leaves::default();
    counters.record_flushes(flush_times);
    let ranges = token_ranges(engine.scan_concurrency());
    let count_one = |(first, last)| count_range(engine, first, last, &counters, &leaves);
    let (&first_range, other_ranges) = ranges.split_first().unwrap_or((&(0, u64::MAX), &[]));
    std::thread::scope(|threads| {
        let workers: Vec<_> = other_ranges.iter().map(|&range| threads.spawn(move || count_one(range))).collect();
        let mut outcome = count_one(first_range);
        for worker in workers {
            let counted = worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            outcome = outcome.and(counted);
        }
        outcome
    })?;
    Ok((counters, leaves))
}

/// Divides the token space into `count` inclusive ranges.
fn token_ranges(count: usize) -> Vec<(u64, u64)> {
    let count = count.max(1) as u64;
    let first = |range: u64| range * (u64::MAX / count);
    (0..count)
        .map(|range| (first(range), if range + 1 == count { u64::MAX } else { first(range + 1) - 1 }))
        .collect()
}

fn count_range(
    engine: &dyn Engine,
    first_token: u64,
    last_token: u64,
    counters: &Counters,
    leaves: &Leaves,
) -> Result<(), EngineError> {
    engine.visit(Keyspace::Data, &ScanRange::tokens(first_token, last_token), &mut |storage_key, value| {
        if let Some((token, key)) = token_and_key(storage_key) {
            let value = Bytes::copy_from_slice(value);
            // `replace` takes an object's old and new state. An empty old state counts the object as newly added.
            counters.replace(token, ObjectStats::default(), ObjectStats::of_stored(key, Some(&value)));
            leaves.replace(storage_key, None, Some(&value));
            // Large collections are stored as several objects, called pages. A page does not show whether its collection has been
            // deleted, so let garbage collection check the slot.
            if is_page(key) {
                counters.schedule_scan(token.slot().into(), /* immediately_ms */ 0);
            }
        }
        ControlFlow::Continue(())
    })
}

/// Registers a callback that recounts a key whenever a failed commit rolls back its newest value. The `overlay` holds
/// the writes that are not durable yet, which the counters and checksums already include.
pub(in crate::replica) fn recount_on_rollback(
    overlay: &Overlay,
    engine: &Arc<dyn Engine>,
    counters: &Arc<Counters>,
    leaves: &Arc<Leaves>,
) {
    let engine = engine.clone();
    let counters = counters.clone();
    let leaves = leaves.clone();
    overlay.on_rollback(Box::new(move |storage_key, rolled_back| {
        let Some((token, key)) = token_and_key(storage_key) else { return };
        // If the engine cannot be read, it will be reopened, and the counters are rebuilt then.
        let Ok(actual) = engine.get(Keyspace::Data, storage_key) else { return };
        leaves.replace(storage_key, rolled_back, actual.as_ref());
        counters.replace(
            token,
            ObjectStats::of_stored(key, rolled_back),
            ObjectStats::of_stored(key, actual.as_ref()),
        );
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::summary::counters_codec;
    use crate::storage::{FjallEngine, FjallOptions, MemoryEngine};
    use annulus_store::database::Database;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Object, Payload, Value};
    use dynamo::token::SLOTS;

    #[test]
    fn ranges_cover_every_token_exactly_once() {
        for count in [0, 1, 2, 3, 7, 64] {
            let ranges = token_ranges(count);
            assert_eq!(ranges.len(), count.max(1));
            assert_eq!((ranges[0].0, ranges[ranges.len() - 1].1), (0, u64::MAX));
            assert!(ranges.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0));
        }
    }

    #[test]
    fn parallel_count_equals_sequential_count() {
        let directory = tempfile::tempdir().unwrap();
        let disk = FjallEngine::open(directory.path(), &FjallOptions::default()).unwrap();
        let memory = MemoryEngine::new();
        // Any writer ID will do for the version vectors.
        let actor = Actor { incarnation: 1, birth: 1 };
        let changes: Vec<crate::storage::Mutation> = (0..10_000u64)
            .map(|number| {
                let token = dynamo::token::Token(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                let payload = Payload::Bytes(Bytes::from(vec![7; usize::try_from(number % 50).unwrap()]));
                let value =
                    Value { timestamp: Hlc::from_wall(number), expires_at_ms: None, payload, is_overwrite: false };
                crate::storage::Mutation::Put {
                    space: Keyspace::Data,
                    key: crate::replica::storage_key(token, b"key"),
                    value: Object::default().overwrite(actor, value).encode(),
                }
            })
            .collect();
        disk.commit(&changes).unwrap();
        memory.commit(&changes).unwrap();
        assert!(disk.scan_concurrency() >= 1);
        // The timestamps are 0 to 9999, so 6000 keys are newer than this flush.
        let flushed = &[Hlc::from_wall(3999).0];
        let ((parallel, parallel_leaves), (sequential, sequential_leaves)) =
            (count_all(&disk, flushed, usize::MAX).unwrap(), count_all(&memory, flushed, usize::MAX).unwrap());
        assert_eq!(sequential.total().items, 10_000);
        let since_flush =
            |slot: u16| parallel.database(Database::default()).keys_since_flush(slot.into()).unwrap();
        assert_eq!((0..SLOTS).map(since_flush).sum::<u64>(), 6000);
        assert_eq!(
            counters_codec::encode(&parallel, &parallel_leaves),
            counters_codec::encode(&sequential, &sequential_leaves)
        );
    }
}
