//! The on-disk engine, built on fjall, a log-structured merge tree (LSM tree).
//!
//! A store has one LSM tree for each [`Keyspace`]. User data starts in a single *unsharded* tree. Once there is enough free
//! space, a background task called the *split* divides that data by token range among `SHARDS` trees, the *shards*.

use crate::accounting::Accounting;
use crate::compaction::{self, Compactions};
use crate::corruption::{self, OpenError};
use crate::engine::{
    DiskSpace, DiskUsage, Engine, EngineError, Keyspace, LiveData, LiveDataReport, Mutation, Page, RangeSnapshot,
    ScanRange, Visitor, check_keys, check_read_key,
};
use crate::headroom::{HEADROOM_BYTES, TableFiles, free_bytes, update_ballast_file};
use crate::last_sync::LastSync;
use crate::layout::{self, SHARDS};
use crate::lifecycle::{Lifecycle, ThreadKind};
use crate::maintenance::Maintenance;
use crate::snapshot::PinnedRange;
use crate::store::Store;
use crate::{inspection, open, split};
use bytes::Bytes;
use fjall::UserValue;
use parking_lot::Mutex;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Maximum number of threads with which the node scans all keys at startup.
const SCAN_THREADS_MAX: usize = 8;
/// Minimum write buffer size, regardless of the options.
const WRITE_BUFFER_BYTES_MIN: u64 = 1 << 20;

/// Values below this size are copied out of the engine. Larger values are returned by reference, which costs an allocation and
/// keeps their data block in memory.
const COPY_BYTES_MAX: usize = 4096;

/// Limits on the engine's memory, disk usage and open files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FjallOptions {
    /// Size of the block cache, in bytes.
    pub cache_bytes: u64,
    /// Write buffer size, in bytes. Flushing starts when all memtables together reach three times this size, and commits stall at
    /// five times.
    pub write_buffer_bytes: u64,
    /// Maximum total size of sealed journals (write-ahead log files that are no longer appended to), in bytes. Above it, all memtables
    /// are flushed so that the journals can be deleted. Small stores use a lower limit.
    pub journal_bytes_max: u64,
    /// Maximum number of tables whose files stay open between reads. It must be at least 10.
    pub open_tables_max: usize,
}

impl Default for FjallOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            write_buffer_bytes: 64 << 20,
            journal_bytes_max: 512 << 20,
            open_tables_max: 900,
        }
    }
}

/// A callback that runs before a store is split into shards. If the callback fails, the store is not split and the engine is marked as
/// broken.
pub type BeforeSplit = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// A store in a directory. All its trees share one journal (write-ahead log), and a commit is one write to that journal and one
/// `fdatasync`.
///
/// The engine works around these properties of fjall 3.1:
/// * After a failed write, fjall rejects all further writes. The node therefore checks [`Engine::health`] and keeps the disk from
///   filling up.
/// * It panics on keys that it cannot store, so this engine rejects such keys first.
/// * It silently truncates corrupt journals and recreates missing files: see `inspection`.
/// * It compacts until the disk is full, and never compacts to free space: see `compaction` and `reclaim`.
pub struct FjallEngine {
    store: Arc<Store>,
    /// Divides the free disk space among writes, deletions and compaction.
    accounting: Arc<Accounting>,
    compactions: Arc<Compactions>,
    /// Whether the warning that the disk is too full for the split has been logged.
    has_reported_missing_space: AtomicBool,
    /// `None` once the split has started, or if the store is read-only.
    before_split: Mutex<Option<BeforeSplit>>,
}

impl FjallEngine {
    /// Opens the store in a directory, or creates it.
    ///
    /// The store contains every commit that returned `Ok`. An incomplete last commit is discarded entirely.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`] if acknowledged data is missing or corrupt, and [`EngineError::Open`] if the store cannot be
    /// opened for another reason.
    pub fn open(directory: &Path, options: &FjallOptions) -> Result<Self, EngineError> {
        Self::try_open(directory, options).map_err(|error| match error {
            OpenError::Corrupt(description) => {
                // A marker file keeps the corruption known after a restart.
                corruption::write_marker(directory, &description);
                EngineError::Corrupt(description)
            }
            OpenError::Io(reason) => EngineError::Open { directory: directory.display().to_string(), reason },
        })
    }

    fn try_open(directory: &Path, options: &FjallOptions) -> Result<Self, OpenError> {
        let io_error = |error: io::Error| OpenError::Io(error.to_string());
        if Self::is_missing_or_empty(directory) {
            open::create(directory).map_err(|error| OpenError::Io(format!("creating the database: {error}")))?;
        }
        if let Some(torn_commit) = inspection::inspect(directory)? {
            tracing::warn!(journal_bytes_left = torn_commit.offset, "discarding an incomplete last commit");
            torn_commit.discard().map_err(|error| OpenError::Io(format!("truncating a journal: {error}")))?;
        }
        let tables = TableFiles::measure(directory, &inspection::read_shard_keyspaces(directory))?;
        // Orphans are tables that no manifest lists. They count as free space, because fjall deletes them when it opens the store.
        let free = free_bytes(directory).map_err(io_error)? + tables.orphan_bytes;
        // `Some(needed)` if the disk has too little space for a compaction. The store is then opened read-only.
        let read_only_below_bytes = Some(tables.compaction_bytes + HEADROOM_BYTES).filter(|needed| free < *needed);
        let is_read_only = read_only_below_bytes.is_some();
        // The ballast file reserves a little space. On a full disk it is deleted, so that the writes at startup succeed.
        update_ballast_file(directory, !is_read_only);
        let write_buffer_bytes = match read_only_below_bytes {
            Some(needed) => {
                tracing::warn!(free, needed, "no disk space for compaction: the data is read-only");
                // A read-only store does not flush, so commits must never stall on full memtables.
                u64::MAX
            }
            None => options.write_buffer_bytes.max(WRITE_BUFFER_BYTES_MIN),
        };
        let lifecycle = Lifecycle::new(directory);
        let opened =
            open::open(directory, options.cache_bytes, options.open_tables_max, &lifecycle, is_read_only)?;
        let newest_journal = inspection::list_journals(directory)?.last().copied().unwrap_or_default();
        corruption::remove_marker(directory).map_err(io_error)?;
        // Records the last synced commit, so that the next start can detect a truncated or missing journal.
        let last_sync = LastSync::open(directory, newest_journal);
        let store = Arc::new(Store::new(opened, directory.to_owned(), lifecycle, last_sync, write_buffer_bytes));
        let engine = Self {
            store,
            accounting: Arc::default(),
            compactions: Arc::default(),
            has_reported_missing_space: AtomicBool::new(false),
            before_split: Mutex::default(),
        };
        engine.start(options, read_only_below_bytes).map_err(|error| OpenError::Io(error.to_string()))?;
        Ok(engine)
    }

    /// Starts the background threads. `read_only_below_bytes` is `Some` for a read-only store, and is the free space that the store
    /// needs to become writable. A read-only store gets no compaction threads, and is never split.
    fn start(&self, options: &FjallOptions, read_only_below_bytes: Option<u64>) -> Result<(), fjall::Error> {
        let store = &self.store;
        let compactions = self.compactions.clone();
        self.accounting.measure(store, &compactions)?;
        if read_only_below_bytes.is_none() {
            // The split can start only if there is a callback, so set one that does nothing.
            *self.before_split.lock() = Some(Box::new(|| Ok(())));
            for _ in 0..compaction::THREADS {
                let thread_store = store.clone();
                let compactions = compactions.clone();
                store.lifecycle.spawn(ThreadKind::Compactor, move || compactions.run(&thread_store))?;
            }
        }
        let accounting = self.accounting.clone();
        let journal_bytes_max = options.journal_bytes_max;
        let maintenance =
            Maintenance::new(store.clone(), compactions, accounting, journal_bytes_max, read_only_below_bytes);
        Ok(store.lifecycle.spawn(ThreadKind::Maintenance, move || maintenance.run())?)
    }

    /// Sets the callback that runs before the store is split.
    #[must_use]
    pub fn before_split(self, callback: BeforeSplit) -> Self {
        if let Some(before_split) = &mut *self.before_split.lock() {
            *before_split = callback;
        }
        self
    }

    /// Returns whether the directory is missing or empty, in which case opening it creates a new store.
    #[must_use]
    pub fn is_missing_or_empty(directory: &Path) -> bool {
        match fs::read_dir(directory) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Records the amounts of live data, and returns that of each shard.
    pub(super) fn record_live_data(&self, report: &LiveDataReport<'_>) -> [LiveData; SHARDS] {
        let store = &self.store;
        let complete_shards = self.store.view().boundary.complete_shards();
        self.accounting.node_reserve_bytes.store(report.reserve_bytes, Relaxed);
        *store.tree(Keyspace::Hints).live.lock() = Some(report.hints);
        let live: [LiveData; SHARDS] = std::array::from_fn(|shard| (report.data)(layout::token_range(shard)));
        let total = LiveData {
            items: live.iter().map(|live| live.items).sum(),
            bytes: live.iter().map(|live| live.bytes).sum(),
        };
        // The tree of `Keyspace::Data` is the unsharded tree. Its amount of live data is known only until the split starts.
        *store.tree(Keyspace::Data).live.lock() = store.shards.get().is_none().then_some(total);
        // A shard's amount is known only once the split has moved all of the shard's keys.
        for (tree, live) in store.shards.get().into_iter().flatten().zip(live).take(complete_shards) {
            *tree.live.lock() = Some(live);
        }
        live
    }

    /// Resumes an interrupted split, or starts a new split if the disk has enough space. Does nothing if this process has already
    /// started the split. `live` has the amount of live data in each shard.
    fn start_split(&self, live: &[LiveData]) {
        let mut before_split = self.before_split.lock();
        let missing_bytes = split::missing_bytes(live, &self.accounting.latest());
        let is_new_split = before_split.is_some() && self.store.shards.get().is_none();
        if is_new_split && missing_bytes > 0 {
            if !self.has_reported_missing_space.swap(true, Relaxed) {
                tracing::warn!(
                    missing_bytes,
                    "not enough disk space to split the store into shards; add nodes, delete keys or expand the volume"
                );
            }
            return;
        }
        let Some(callback) = before_split.take() else { return };
        // Share the callback with the thread, so that it is not lost if the thread cannot start.
        let callback = Arc::new(Mutex::new(Some(callback)));
        let thread_callback = callback.clone();
        let store = self.store.clone();
        let compactions = self.compactions.clone();
        let split = move || {
            thread_callback.lock().take().map_or(Ok(()), |callback| callback())?;
            split::run(&store, &compactions)
        };
        if let Err(error) = self.store.lifecycle.spawn(ThreadKind::Splitter, split) {
            tracing::warn!(%error, "cannot start splitting the store; retrying");
            *before_split = callback.lock().take();
        }
    }

    #[cfg(test)]
    pub(super) fn store(&self) -> &Store {
        &self.store
    }
}

impl Engine for FjallEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check_read_key(key)?;
        Ok(self.store.get(space, key)?.map(to_bytes))
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        check_keys(changes)?;
        self.store.commit(changes)
    }

    fn scan(
        &self,
        space: Keyspace,
        range: &ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError> {
        let mut page = Page::default();
        let mut bytes = 0;
        self.store.visit_view(&self.store.view(), space, range, |key, value| {
            if !page.items.is_empty() && (page.items.len() >= items_max || bytes >= bytes_max) {
                page.more = true;
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len();
            page.items.push((to_bytes(key), to_bytes(value)));
            ControlFlow::Continue(())
        })?;
        Ok(page)
    }

    fn visit(&self, space: Keyspace, range: &ScanRange, visitor: &mut Visitor<'_>) -> Result<(), EngineError> {
        self.store.visit_view(&self.store.view(), space, range, |key, value| visitor(&key, &value))
    }

    fn snapshot(&self, space: Keyspace, range: &ScanRange) -> Result<Box<dyn RangeSnapshot>, EngineError> {
        range.check()?;
        Ok(Box::new(PinnedRange::new(&self.store, space, range)))
    }

    fn simulated_read_time(&self) -> Option<Duration> {
        None
    }

    fn scan_concurrency(&self) -> usize {
        std::thread::available_parallelism().map_or(1, usize::from).min(SCAN_THREADS_MAX)
    }

    fn disk(&self) -> Result<DiskSpace, EngineError> {
        self.accounting.space_for_writes(&self.store)
    }

    fn disk_for_deletions(&self) -> Result<DiskSpace, EngineError> {
        self.accounting.space_for_deletions(&self.store)
    }

    fn usage(&self) -> DiskUsage {
        self.accounting.latest().usage
    }

    fn report_live_data(&self, report: &LiveDataReport<'_>) {
        let live = self.record_live_data(report);
        self.start_split(&live);
    }

    fn health(&self) -> Result<(), EngineError> {
        self.store.lifecycle.check()
    }
}

impl Drop for FjallEngine {
    fn drop(&mut self) {
        self.store.lifecycle.close();
    }
}

fn to_bytes(value: UserValue) -> Bytes {
    if value.len() < COPY_BYTES_MAX { Bytes::copy_from_slice(&value) } else { Bytes::from_owner(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_succeeds_after_crash_during_store_creation() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("data");
        // A store is created in `data.new` and then renamed. fjall writes `0.jnl` first, and fails if that file already exists.
        let partial = temp_dir.path().join("data.new");
        fs::create_dir(&partial).unwrap();
        fs::write(partial.join("0.jnl"), [0; 4096]).unwrap();
        let put = Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(b"k"), value: Bytes::new() };
        FjallEngine::open(&directory, &FjallOptions::default()).unwrap().commit(&[put]).unwrap();
        assert!(!partial.exists());
        let engine = FjallEngine::open(&directory, &FjallOptions::default()).unwrap();
        assert!(engine.get(Keyspace::Meta, b"k").unwrap().is_some());
    }

    #[test]
    fn keyspaces_that_share_a_tree_are_scanned_separately() {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(temp_dir.path(), &FjallOptions::default()).unwrap();
        let keys = [(Keyspace::Slots, [0x3f, 0xff]), (Keyspace::Index, [crate::INDEX_PREFIX, 0])];
        let put =
            |(space, key): (_, [u8; 2])| Mutation::Put { space, key: key.to_vec().into(), value: Bytes::new() };
        engine.commit(&keys.map(put)).unwrap();
        for (space, key) in keys {
            let page = engine.scan(space, &ScanRange::everything(), usize::MAX, usize::MAX).unwrap();
            assert_eq!(page.items, [(key.to_vec().into(), Bytes::new())]);
        }
    }

    #[test]
    fn small_and_large_values_round_trip() {
        let temp_dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(temp_dir.path(), &FjallOptions::default()).unwrap();
        for bytes in [0, 1, COPY_BYTES_MAX - 1, COPY_BYTES_MAX, 1 << 20] {
            let value = Bytes::from(vec![7; bytes]);
            let put = Mutation::Put { space: Keyspace::Data, key: Bytes::from_static(b"k"), value: value.clone() };
            engine.commit(&[put]).unwrap();
            assert!(engine.get(Keyspace::Data, b"k").unwrap() == Some(value));
        }
        assert!(engine.disk().unwrap().bytes_free < engine.disk().unwrap().bytes_total);
    }
}
