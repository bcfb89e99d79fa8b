//! Recomputes the counters and checksums from the engine: for all keys at a start without a checkpoint, and for the affected keys
//! after a failed commit.

use super::{Counters, Leaves, ObjectStats, Overlay, token_and_key};
use crate::storage::{Engine, EngineError, Keyspace, ScanRange};
use annulus_redis::collections::is_page;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Computes the counters and checksums in one full scan, with the number of threads that the engine recommends. `flushed` is the
/// flush time of database 0.
///
/// # Errors
/// Fails if the engine cannot be read.
pub(super) fn count_all(engine: &dyn Engine, flushed: Hlc) -> Result<(Counters, Leaves), EngineError> {
    let (counters, leaves) = (Counters::flushed_at(flushed), Leaves::default());
    let ranges = ranges(engine.scan_concurrency());
    let count_one = |(first, last)| count_range(engine, first, last, &counters, &leaves);
    let (&first_range, others) = ranges.split_first().unwrap_or((&(0, u64::MAX), &[]));
    std::thread::scope(|threads| {
        let others: Vec<_> = others.iter().map(|&range| threads.spawn(move || count_one(range))).collect();
        let mut outcome = count_one(first_range);
        for other in others {
            let counted = other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            outcome = outcome.and(counted);
        }
        outcome
    })?;
    Ok((counters, leaves))
}

/// Divides the token space into `count` inclusive ranges.
fn ranges(count: usize) -> Vec<(u64, u64)> {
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
            counters.replace(token, ObjectStats::default(), ObjectStats::of_stored(key, Some(&value)));
            leaves.replace(storage_key, None, Some(&value));
            // The page may be an orphan of a deleted collection, which is not recorded on disk. So schedule a garbage collection
            // scan.
            if is_page(key) {
                counters.schedule_scan(token.slot().into(), 0);
            }
        }
        ControlFlow::Continue(())
    })
}

/// Registers a callback that recounts a key whenever a failed commit rolls back its newest value.
pub(super) fn recount_on_rollback(
    overlay: &Overlay,
    engine: &Arc<dyn Engine>,
    counters: &Arc<Counters>,
    leaves: &Arc<Leaves>,
) {
    let (engine, counters, leaves) = (engine.clone(), counters.clone(), leaves.clone());
    overlay.on_rollback(Box::new(move |storage_key, counted| {
        let Some((token, key)) = token_and_key(storage_key) else { return };
        // If the engine cannot be read, it will be reopened, and the counters are rebuilt then.
        let Ok(actual) = engine.get(Keyspace::Data, storage_key) else { return };
        leaves.replace(storage_key, counted, actual.as_ref());
        counters.replace(
            token,
            ObjectStats::of_stored(key, counted),
            ObjectStats::of_stored(key, actual.as_ref()),
        );
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::counters_codec;
    use crate::storage::{FjallEngine, FjallOptions, MemoryEngine};
    use dynamo::object::{Actor, Object, Payload, Value};
    use dynamo::token::SLOTS;

    #[test]
    fn parts_cover_every_token_exactly_once() {
        for count in [0, 1, 2, 3, 7, 64] {
            let ranges = ranges(count);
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
        let actor = Actor { incarnation: 1, birth: 1 };
        let changes: Vec<crate::storage::Change> = (0..10_000u64)
            .map(|number| {
                let token = dynamo::token::Token(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                let payload = Payload::Bytes(Bytes::from(vec![7; usize::try_from(number % 50).unwrap()]));
                let value = Value { timestamp: Hlc::from_wall(number), expires_at_ms: None, payload };
                crate::storage::Change::Put {
                    space: Keyspace::Data,
                    key: crate::replica::storage_key(token, b"key"),
                    value: Object::default().overwrite(actor, value).encode(),
                }
            })
            .collect();
        disk.commit(&changes).unwrap();
        memory.commit(&changes).unwrap();
        assert!(disk.scan_concurrency() >= 1);
        let flushed = Hlc::from_wall(3999);
        let ((many, many_leaves), (one, one_leaves)) =
            (count_all(&disk, flushed).unwrap(), count_all(&memory, flushed).unwrap());
        assert_eq!(one.total().items, 10_000);
        let since_flush = |slot: u16| many.keys_since_flush(slot.into()).unwrap();
        assert_eq!((0..SLOTS).map(since_flush).sum::<u64>(), 6000);
        assert_eq!(counters_codec::encode(&many, &many_leaves), counters_codec::encode(&one, &one_leaves));
    }
}
