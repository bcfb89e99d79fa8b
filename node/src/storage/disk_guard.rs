//! Keeps the engine from ever meeting a full disk.
//!
//! An engine that runs out of space in the midst of a flush or compaction can only be opened anew, and then meets the
//! same full disk. So writes stop while there is still room for its background work, and reads go on.

use super::error::StorageError;
use annulus_engine::{DiskSpace, Engine};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// With so many bytes above the reserve nothing fills a disk within `PLENTY_FOR`, and the file system is not asked again.
const PLENTY_BYTES: u64 = 1 << 30;
const PLENTY_FOR: Duration = Duration::from_millis(100);

/// After a large write was refused, no more than this part of the reserve has to be free besides it.
const WANTED_PART: u64 = 8;

/// What a write is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A client's or another member's data.
    Data,
    /// Removals and the node's own small records, which free space or are needed to: they may use three quarters of
    /// the reserve.
    Upkeep,
}

pub(super) struct DiskGuard {
    engine: Arc<dyn Engine>,
    bytes_reserved: u64,
    /// So many bytes were refused, and have to be free above the reserve before more is let in. Zero: there is room.
    bytes_wanted: AtomicU64,
    /// Until when there is room in any case.
    plenty_until: Mutex<Option<Instant>>,
}

impl DiskGuard {
    pub(super) fn new(engine: Arc<dyn Engine>, bytes_reserved: u64) -> Self {
        let guard =
            Self { engine, bytes_reserved, bytes_wanted: AtomicU64::new(0), plenty_until: Mutex::default() };
        let _ = guard.check(Purpose::Data, 0);
        guard
    }

    /// Decides about a write that is not queued yet. Costs one atomic load while there is room.
    pub(super) fn admit(&self) -> Result<(), StorageError> {
        match self.bytes_wanted.load(Ordering::Relaxed) {
            0 => Ok(()),
            bytes => self.check(Purpose::Data, bytes),
        }
    }

    /// Decides about a batch that is to be committed now.
    pub(super) fn check(&self, purpose: Purpose, bytes: u64) -> Result<(), StorageError> {
        if self.plenty_until.lock().is_some_and(|until| Instant::now() < until) {
            return Ok(());
        }
        // A file system that does not answer is the engine's to fail on.
        let Ok(DiskSpace { bytes_free, .. }) = self.engine.disk() else { return Ok(()) };
        let left = bytes_free.saturating_sub(bytes);
        let plenty = left >= self.bytes_reserved + PLENTY_BYTES;
        *self.plenty_until.lock() = plenty.then(|| Instant::now() + PLENTY_FOR);
        let bytes = bytes.clamp(1, self.bytes_reserved / WANTED_PART + 1);
        if left < self.bytes_reserved {
            self.bytes_wanted.fetch_max(bytes, Ordering::Relaxed);
        } else if bytes >= self.bytes_wanted.load(Ordering::Relaxed) {
            self.bytes_wanted.store(0, Ordering::Relaxed);
        }
        let bytes_reserved = match purpose {
            Purpose::Data => self.bytes_reserved,
            Purpose::Upkeep => self.bytes_reserved / 4,
        };
        if left < bytes_reserved { Err(StorageError::DiskFull { bytes_free, bytes_reserved }) } else { Ok(()) }
    }

    /// Looks by itself: while nothing is written, no commit does.
    pub(super) fn is_full(&self) -> bool {
        self.check(Purpose::Data, self.bytes_wanted.load(Ordering::Relaxed)).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryEngine;

    #[test]
    fn a_disk_with_plenty_of_room_is_not_asked_again_at_once() {
        let engine = Arc::new(MemoryEngine::new());
        let disk = |bytes_free| engine.set_disk(DiskSpace { bytes_free, bytes_total: 8 << 30 });
        disk(4 << 30);
        let guard = DiskGuard::new(engine.clone(), 1000);
        disk(10);
        assert!(guard.check(Purpose::Data, 1).is_ok());
        std::thread::sleep(PLENTY_FOR);
        assert!(guard.check(Purpose::Data, 1).is_err(), "it has to be asked now and then");
        disk(1500);
        assert!(guard.check(Purpose::Data, 1).is_ok());
        disk(900);
        assert!(guard.check(Purpose::Data, 1).is_err(), "and always when there is little room");
        disk(1500);
        assert!(!guard.is_full());
        disk(900);
        assert!(guard.is_full(), "also while nothing is written");
    }

    /// Else others would be told that there is room, only to be refused.
    #[test]
    fn what_did_not_fit_needs_as_much_room() {
        let engine = Arc::new(MemoryEngine::new());
        let disk = |bytes_free| engine.set_disk(DiskSpace { bytes_free, bytes_total: 8 << 30 });
        disk(1050);
        let guard = DiskGuard::new(engine.clone(), 1000);
        assert!(guard.admit().is_ok() && guard.check(Purpose::Data, 100).is_err());
        assert!(guard.check(Purpose::Upkeep, 1).is_ok() && guard.admit().is_err() && guard.is_full());
        disk(1100);
        assert!(guard.admit().is_ok() && !guard.is_full());
    }
}
