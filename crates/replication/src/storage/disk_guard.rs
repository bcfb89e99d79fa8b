//! Keeps the engine from running out of disk space, and reserves space for the operations that free it.
//!
//! An engine that runs out of space during a flush or compaction must be reopened, and then fails again because the disk is still
//! full. The disk therefore counts as *full* once only a reserve is left. Writes other than new data may use part of the reserve:
//!
//! | kind of write | rejected when the free space is below |
//! |---|---|
//! | new data | the whole reserve |
//! | data that was already queued when the disk became full | 3/4 of the reserve |
//! | hints that a write quorum needs | 5/8 |
//! | rebalancing | 1/2 |
//! | deletions, which write tombstones | 3/8 |
//! | physical removal of entries (such as old tombstones), and the node's own metadata | 1/4 |
//!
//! The last two rows are checked against `Engine::disk_for_deletions`. It may report more free space than `Engine::disk`, because
//! it sets less aside for compactions.
//!
//! A cache delays writes before they reach the reserve, but cannot delay those that are already in flight. It leaves a quarter of the
//! configured reserve to these writes, and the table applies to the rest.

use super::error::StorageError;
use annulus_engine::{DiskSpace, Engine, EngineError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// While this much is free above the reserve, the disk cannot fill up within `RECHECK_INTERVAL`.
const AMPLE_BYTES: u64 = 1 << 30;
/// How long checks of the free space are skipped after one check has found `AMPLE_BYTES` above the reserve.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A full disk admits data again only when it has *headroom* above the reserve: space for the write that did not fit. The
/// headroom is capped at about `configured_reserve_bytes / HEADROOM_DIVISOR`.
const HEADROOM_DIVISOR: u64 = 8;

/// The write size to pass in order to check only the current free space.
const NO_BYTES: u64 = 0;

/// The purpose of a write. It matters only while the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// New data.
    NewData,
    /// An acknowledged write that too few replicas have.
    Handoff,
    /// Data that is needed to move a partition: values that a new replica lacks, and transactions whose outcome is not yet known.
    Rebalancing,
    /// A change that does not add live data.
    Deletion,
}

pub(super) struct DiskGuard {
    engine: Arc<dyn Engine>,
    configured_reserve_bytes: u64,
    is_cache: AtomicBool,
    /// Bytes that must be free above the reserve before new data is admitted again. Zero while the disk is not full.
    headroom_bytes: AtomicU64,
    /// The time until which the disk is assumed to have space.
    skip_checks_until: Mutex<Option<Instant>>,
}

impl DiskGuard {
    pub(super) fn new(engine: Arc<dyn Engine>, configured_reserve_bytes: u64) -> Self {
        let guard = Self {
            engine,
            configured_reserve_bytes,
            is_cache: AtomicBool::new(false),
            headroom_bytes: AtomicU64::new(0),
            skip_checks_until: Mutex::default(),
        };
        let _ = guard.update(NO_BYTES);
        guard
    }

    pub(super) fn set_cache_mode(&self, is_cache: bool) {
        self.is_cache.store(is_cache, Ordering::Relaxed);
    }

    fn bytes_reserved(&self) -> u64 {
        let configured = self.configured_reserve_bytes;
        if self.is_cache.load(Ordering::Relaxed) { configured / 4 * 3 } else { configured }
    }

    /// Checks whether a write may enter the commit queue. Costs one atomic load unless the disk is full.
    pub(super) fn admit(&self, purpose: Purpose) -> Result<(), StorageError> {
        let fits = match self.headroom_bytes.load(Ordering::Relaxed) {
            0 => return Ok(()),
            headroom => self.update(headroom),
        };
        fits.or_else(|error| match purpose {
            Purpose::NewData => Err(error),
            Purpose::Handoff => require_free(self.engine.disk(), NO_BYTES, self.bytes_reserved() / 8 * 5),
            Purpose::Rebalancing => require_free(self.engine.disk(), NO_BYTES, self.bytes_reserved() / 2),
            Purpose::Deletion => {
                require_free(self.engine.disk_for_deletions(), NO_BYTES, self.bytes_reserved() / 8 * 3)
            }
        })
    }

    /// Checks a group of queued writes before it is committed. `has_new_data` is set if any of them was admitted as [`Purpose::NewData`].
    ///
    /// The group that fills the disk is still committed, because rejecting it would fail every write that is queued behind it.
    pub(super) fn check(&self, has_new_data: bool, bytes: u64) -> Result<(), StorageError> {
        self.update(bytes).or_else(|error| match has_new_data {
            true => require_free(self.engine.disk(), bytes, self.bytes_reserved() / 4 * 3).map_err(|_| error),
            false => require_free(self.engine.disk_for_deletions(), bytes, self.bytes_reserved() / 4),
        })
    }

    /// Returns whether new data is rejected. Refreshes the disk-full state first, because it is stale if nothing was written lately.
    pub(super) fn is_full(&self) -> bool {
        self.update(self.headroom_bytes.load(Ordering::Relaxed)).is_err()
    }

    /// Checks whether `bytes` fit above the reserve, and updates the disk-full state. Fails if they do not fit.
    fn update(&self, bytes: u64) -> Result<(), StorageError> {
        if self.skip_checks_until.lock().is_some_and(|until| Instant::now() < until) {
            return Ok(());
        }
        let disk = self.engine.disk();
        let is_ample =
            |disk: &DiskSpace| disk.bytes_free.saturating_sub(bytes) >= self.bytes_reserved() + AMPLE_BYTES;
        *self.skip_checks_until.lock() =
            disk.as_ref().is_ok_and(is_ample).then(|| Instant::now() + RECHECK_INTERVAL);
        let fits = require_free(disk, bytes, self.bytes_reserved());
        let headroom = bytes.clamp(1, self.configured_reserve_bytes / HEADROOM_DIVISOR + 1);
        if fits.is_err() {
            self.headroom_bytes.fetch_max(headroom, Ordering::Relaxed);
        } else if headroom >= self.headroom_bytes.load(Ordering::Relaxed) {
            // The disk has the required headroom. A smaller write that fits would not prove that, so it leaves the disk marked full.
            self.headroom_bytes.store(0, Ordering::Relaxed);
        }
        fits
    }
}

/// Fails if writing `bytes` would leave less than `bytes_reserved` free. Succeeds if the free space cannot be determined: if the
/// disk has a real problem, the commit reports it.
fn require_free(
    disk: Result<DiskSpace, EngineError>,
    bytes: u64,
    bytes_reserved: u64,
) -> Result<(), StorageError> {
    match disk {
        Ok(DiskSpace { bytes_free, .. }) if bytes_free.saturating_sub(bytes) < bytes_reserved => {
            Err(StorageError::DiskFull { bytes_free, bytes_reserved })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryEngine;

    /// Values for the `has_new_data` parameter of `check`.
    const WITH_DATA: bool = true;
    const WITHOUT_DATA: bool = false;

    /// Returns a guard with a reserve of 1,000 bytes, and a function that sets the free bytes of its disk.
    fn guard(bytes_free: u64) -> (DiskGuard, impl Fn(u64)) {
        let engine = Arc::new(MemoryEngine::new());
        let guarded_engine = engine.clone();
        let set_free_bytes = move |bytes_free| engine.set_disk(DiskSpace { bytes_free, bytes_total: 8 << 30 });
        set_free_bytes(bytes_free);
        (DiskGuard::new(guarded_engine, 1000), set_free_bytes)
    }

    #[test]
    fn a_disk_with_plenty_of_space_is_not_queried_for_every_commit() {
        let (guard, set_free_bytes) = guard(4 << 30);
        set_free_bytes(10);
        assert!(guard.check(WITH_DATA, 1).is_ok());
        std::thread::sleep(RECHECK_INTERVAL);
        assert!(guard.check(WITH_DATA, 1).is_err(), "the disk is queried periodically");
        set_free_bytes(1500);
        assert!(guard.check(WITH_DATA, 1).is_ok());
        set_free_bytes(700);
        assert!(
            guard.check(WITH_DATA, 1).is_err(),
            "the disk is queried for every commit when there is little space"
        );
        set_free_bytes(1500);
        assert!(!guard.is_full());
        set_free_bytes(900);
        assert!(guard.is_full(), "the disk is queried even if nothing is written");
    }

    /// If the disk-full state ended sooner, the node would report that it has space, and then reject the next write of that size.
    #[test]
    fn the_disk_stays_full_until_the_write_that_filled_it_would_fit() {
        let (guard, set_free_bytes) = guard(1050);
        assert!(guard.admit(Purpose::NewData).is_ok() && guard.check(WITH_DATA, 100).is_ok());
        assert!(guard.check(WITHOUT_DATA, 1).is_ok() && guard.admit(Purpose::NewData).is_err() && guard.is_full());
        set_free_bytes(1100);
        assert!(guard.admit(Purpose::NewData).is_ok() && !guard.is_full());
    }

    #[test]
    fn a_full_disk_recovers_after_the_node_has_become_a_cache() {
        let (guard, set_free_bytes) = guard(1050);
        assert!(guard.check(WITH_DATA, 200).is_ok() && guard.is_full());
        guard.set_cache_mode(true);
        assert!(!guard.is_full());
        set_free_bytes(760);
        assert!(guard.admit(Purpose::NewData).is_ok() && !guard.is_full());
    }

    #[test]
    fn rebalancing_stops_before_deletions_and_deletions_before_removals() {
        let (guard, set_free_bytes) = guard(999);
        for (bytes_free, accepted) in [(999, 4), (749, 3), (499, 2), (374, 1), (249, 0)] {
            set_free_bytes(bytes_free);
            // From the highest priority to the lowest: a removal, a deletion, rebalancing, queued data and new data. The first
            // `accepted` of these writes must succeed.
            let outcomes = [
                guard.check(WITHOUT_DATA, 0),
                guard.admit(Purpose::Deletion),
                guard.admit(Purpose::Rebalancing),
                guard.check(WITH_DATA, 0),
                guard.admit(Purpose::NewData),
            ];
            assert_eq!(outcomes.map(|outcome| outcome.is_ok()), [0, 1, 2, 3, 4].map(|rank| rank < accepted));
        }
    }
}
