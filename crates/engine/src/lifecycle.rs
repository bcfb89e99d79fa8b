//! Starts, wakes and stops the background threads of the node's LSM store, and handles their failures.
//!
//! After a failure, the store is *broken*: its background work stops, and it must be reopened.

use crate::corruption::{self, is_corruption};
use crate::engine::EngineError;
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// What the next start must do after a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Open the store as usual.
    Reopen,
    /// Verify all tables, because one may be corrupt.
    VerifyTables,
}

/// The kind of a background thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadKind {
    /// Flushes memtables, frees obsolete files and measures the disk.
    Maintenance,
    Compactor,
    /// Migrates a store that has a single LSM tree to several trees (shards).
    Splitter,
}

/// Tracks whether a store is running, closing or broken.
pub(super) struct Lifecycle {
    directory: PathBuf,
    broken: AtomicBool,
    closed_at: OnceLock<Instant>,
    threads: Mutex<Vec<(ThreadKind, JoinHandle<()>)>>,
}

// Compaction filters hold a `Lifecycle`, and the LSM library (fjall) requires them to be unwind safe. This type is unwind safe,
// because a panic cannot leave any of its fields half updated.
impl std::panic::RefUnwindSafe for Lifecycle {}

impl Lifecycle {
    pub(super) fn new(directory: &Path) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.to_owned(),
            broken: AtomicBool::new(false),
            closed_at: OnceLock::new(),
            threads: Mutex::default(),
        })
    }

    /// Starts a background thread. If it fails or panics, the store is marked as broken.
    pub(super) fn spawn(
        self: &Arc<Self>,
        kind: ThreadKind,
        work: impl FnOnce() -> Result<(), fjall::Error> + Send + 'static,
    ) -> std::io::Result<()> {
        let lifecycle = self.clone();
        let run = move || match catch_unwind(AssertUnwindSafe(work)) {
            Ok(Ok(())) => {}
            // An error after `close` is expected, because closing aborts long compactions.
            Ok(Err(_)) if lifecycle.closed_at.get().is_some() => {}
            Ok(Err(error)) => {
                let recovery = if is_corruption(&error) { Recovery::VerifyTables } else { Recovery::Reopen };
                lifecycle.fail(&format!("background work failed: {error}"), recovery);
            }
            Err(_) => lifecycle.fail("background work panicked", Recovery::VerifyTables),
        };
        let name = match kind {
            ThreadKind::Maintenance => "storage-flush",
            ThreadKind::Compactor => "storage-compact",
            ThreadKind::Splitter => "storage-split",
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run)?;
        self.threads.lock().push((kind, thread));
        Ok(())
    }

    /// Marks the store as broken.
    pub(super) fn fail(&self, reason: &str, recovery: Recovery) {
        if self.set_broken() {
            tracing::error!("the storage engine must be reopened: {reason}");
            if recovery == Recovery::VerifyTables {
                corruption::write_marker(&self.directory, reason);
            }
        }
    }

    /// Marks the store as broken. Returns `false` if it already was.
    pub(super) fn set_broken(&self) -> bool {
        !self.broken.swap(true, Relaxed)
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Relaxed)
    }

    /// Returns whether background work should continue.
    pub(super) fn is_running(&self) -> bool {
        !self.is_broken() && self.closed_at.get().is_none()
    }

    /// Fails unless the store is running.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        if self.is_running() {
            Ok(())
        } else {
            Err(EngineError::Broken("the disk has failed; see the log".to_owned()))
        }
    }

    /// Returns the time since [`close`](Self::close) was called, or `None` if it has not been called.
    pub(super) fn time_since_close(&self) -> Option<Duration> {
        self.closed_at.get().map(Instant::elapsed)
    }

    pub(super) fn wake_maintenance(&self) {
        self.wake(ThreadKind::Maintenance);
    }

    pub(super) fn wake_compactors(&self) {
        self.wake(ThreadKind::Compactor);
    }

    fn wake(&self, kind: ThreadKind) {
        let threads = self.threads.lock();
        threads
            .iter()
            .filter(|(thread_kind, _)| *thread_kind == kind)
            .for_each(|(_, thread)| thread.thread().unpark());
    }

    /// Stops all threads and waits for them.
    pub(super) fn close(&self) {
        self.closed_at.get_or_init(Instant::now);
        let threads = std::mem::take(&mut *self.threads.lock());
        threads.iter().for_each(|(_, thread)| thread.thread().unpark());
        for (_, thread) in threads {
            let _ = thread.join();
        }
    }
}
