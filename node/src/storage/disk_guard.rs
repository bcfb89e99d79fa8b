//! Keeps the engine from running out of disk space, and reserves space for the operations that free it.
//!
//! An engine that runs out of space during a flush or compaction must be reopened, and then fails on the same full disk. So new
//! data is rejected while a reserve is still free. Other kinds of writes may use part of the reserve:
//!
//! | rejected when less than this fraction of the reserve is free | kind of write |
//! |---|---|
//! | all | new data |
//! | 3/4 | data that was admitted before the disk became full |
//! | 1/2 | rebalancing |
//! | 3/8 | deletions, which write tombstones |
//! | 1/4 | removals from the engine, and the node's own metadata |

use super::error::StorageError;
use annulus_engine::{DiskSpace, Engine, EngineError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// If this much is free above the reserve, the disk cannot fill up within `RECHECK_INTERVAL`, so the file system is not queried
/// during that time.
const AMPLE_BYTES: u64 = 1 << 30;
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A full disk admits data again when it has *headroom*: space for the write that filled it. The headroom is at most the
/// reserve divided by this.
const HEADROOM_DIVISOR: u64 = 8;

/// The purpose of a write. It matters only while the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// New data.
    Data,
    /// Data that a partition move needs: objects that a new replica lacks, and undecided transactions.
    Rebalancing,
    /// A change that does not add live data.
    Deletion,
}

pub(super) struct DiskGuard {
    engine: Arc<dyn Engine>,
    bytes_reserved: u64,
    /// Bytes that must be free above the reserve before new data is admitted again. Zero while the disk is not full.
    headroom_bytes: AtomicU64,
    /// The time until which the disk is assumed to have space.
    skip_checks_until: Mutex<Option<Instant>>,
}

impl DiskGuard {
    pub(super) fn new(engine: Arc<dyn Engine>, bytes_reserved: u64) -> Self {
        let guard = Self {
            engine,
            bytes_reserved,
            headroom_bytes: AtomicU64::new(0),
            skip_checks_until: Mutex::default(),
        };
        let _ = guard.update(0);
        guard
    }

    /// Admits a write to the queue. Costs one atomic load unless the disk is full.
    pub(super) fn admit(&self, purpose: Purpose) -> Result<(), StorageError> {
        let full = match self.headroom_bytes.load(Ordering::Relaxed) {
            0 => return Ok(()),
            bytes => self.update(bytes),
        };
        full.or_else(|error| match purpose {
            Purpose::Data => Err(error),
            Purpose::Rebalancing => require_free(self.engine.disk(), 0, self.bytes_reserved / 2),
            Purpose::Deletion => require_free(self.engine.disk_for_deletions(), 0, self.bytes_reserved / 8 * 3),
        })
    }

    /// Checks a batch before it is committed. `has_data` is set if it contains a write that was admitted as [`Purpose::Data`].
    ///
    /// The batch that fills the disk is still committed, because rejecting it would fail every write that is queued behind it.
    pub(super) fn check(&self, has_data: bool, bytes: u64) -> Result<(), StorageError> {
        self.update(bytes).or_else(|error| match has_data {
            true => require_free(self.engine.disk(), bytes, self.bytes_reserved / 4 * 3).map_err(|_| error),
            false => require_free(self.engine.disk_for_deletions(), bytes, self.bytes_reserved / 4),
        })
    }

    /// Returns whether new data is rejected. Queries the disk, because no commit may have done so recently.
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
            |disk: &DiskSpace| disk.bytes_free.saturating_sub(bytes) >= self.bytes_reserved + AMPLE_BYTES;
        *self.skip_checks_until.lock() =
            disk.as_ref().is_ok_and(is_ample).then(|| Instant::now() + RECHECK_INTERVAL);
        let fits = require_free(disk, bytes, self.bytes_reserved);
        let headroom = bytes.clamp(1, self.bytes_reserved / HEADROOM_DIVISOR + 1);
        if fits.is_err() {
            self.headroom_bytes.fetch_max(headroom, Ordering::Relaxed);
        } else if headroom >= self.headroom_bytes.load(Ordering::Relaxed) {
            self.headroom_bytes.store(0, Ordering::Relaxed);
        }
        fits
    }
}

/// Fails if writing `bytes` would leave less than `bytes_reserved` free. Succeeds if the free space is unknown, which leaves any
/// error to the commit.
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

    /// Returns a guard with a reserve of 1,000 bytes, and a function that sets the free bytes of its disk.
    fn guard(bytes_free: u64) -> (DiskGuard, impl Fn(u64)) {
        let engine = Arc::new(MemoryEngine::new());
        let guarded = engine.clone();
        let disk = move |bytes_free| engine.set_disk(DiskSpace { bytes_free, bytes_total: 8 << 30 });
        disk(bytes_free);
        (DiskGuard::new(guarded, 1000), disk)
    }

    #[test]
    fn a_disk_with_plenty_of_space_is_not_queried_for_every_commit() {
        let (guard, disk) = guard(4 << 30);
        disk(10);
        assert!(guard.check(true, 1).is_ok());
        std::thread::sleep(RECHECK_INTERVAL);
        assert!(guard.check(true, 1).is_err(), "it is queried periodically");
        disk(1500);
        assert!(guard.check(true, 1).is_ok());
        disk(700);
        assert!(guard.check(true, 1).is_err(), "and always when there is little space");
        disk(1500);
        assert!(!guard.is_full());
        disk(900);
        assert!(guard.is_full(), "also while nothing is written");
    }

    /// Otherwise the node would report that it has space, and then reject the next write of that size.
    #[test]
    fn the_disk_stays_full_until_the_write_that_filled_it_would_fit() {
        let (guard, disk) = guard(1050);
        assert!(guard.admit(Purpose::Data).is_ok() && guard.check(true, 100).is_ok());
        assert!(guard.check(false, 1).is_ok() && guard.admit(Purpose::Data).is_err() && guard.is_full());
        disk(1100);
        assert!(guard.admit(Purpose::Data).is_ok() && !guard.is_full());
    }

    #[test]
    fn rebalancing_stops_before_deletions_and_deletions_before_removals() {
        let (guard, disk) = guard(999);
        for (bytes_free, accepted) in [(999, 4), (749, 3), (499, 2), (374, 1), (249, 0)] {
            disk(bytes_free);
            let outcomes = [
                guard.check(false, 0),
                guard.admit(Purpose::Deletion),
                guard.admit(Purpose::Rebalancing),
                guard.check(true, 0),
                guard.admit(Purpose::Data),
            ];
            assert_eq!(outcomes.map(|outcome| outcome.is_ok()), [0, 1, 2, 3, 4].map(|rank| rank < accepted));
        }
    }
}
