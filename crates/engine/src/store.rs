//! The LSM trees of an open store, and the reads, writes and flushes that the engine and its background threads share.
//!
//! The trees are in one database of fjall, an LSM library that calls a tree a keyspace and its write-ahead log a journal. Each
//! [`Keyspace`] has one tree. The tree of [`Keyspace::Data`] is the *unsharded tree*. A background task, the
//! *split*, moves its entries in key order to 16 other trees, the *shards*. Keys below the [`SplitBoundary`] have been moved.
//!
//! A *commit* atomically applies a list of [`Mutation`]s, each of which puts or removes one key.

use crate::corruption::{self, is_corruption};
use crate::engine::{EngineError, Keyspace, Mutation, ScanRange};
use crate::last_sync::LastSync;
use crate::layout::SplitBoundary;
use crate::lifecycle::Lifecycle;
use crate::tree::Tree;
use fjall::{AbstractTree, Database, OwnedWriteBatch, PersistMode, Readable, SeqNo, Snapshot, UserKey, UserValue};
use parking_lot::{FairMutex, FairMutexGuard, Mutex, RwLock};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// When the active memtables together exceed this multiple of `write_buffer_bytes`, the largest memtable is flushed.
const FLUSH_ABOVE_BUFFERS: u64 = 3;
/// When the active and the flushing memtables together exceed this multiple of `write_buffer_bytes`, commits stall.
const STALL_ABOVE_BUFFERS: u64 = 5;
/// Commits also stall while any memtable exceeds this size. At 64 MiB, fjall would flush the memtable itself. With this
/// limit, even the largest commit leaves the memtable below 64 MiB.
const STALL_ABOVE_BYTES: u64 = 46 << 20;
/// A tree with this many runs in level 0 is not flushed. At 30 runs, fjall would block a commit that holds the writer lock.
const LEVEL_0_RUNS_MAX: usize = 27;
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long background work waits for the writer lock. After a timeout, the work is retried later.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// An open store.
pub(super) struct Store {
    pub(super) directory: PathBuf,
    /// The background threads, and whether the store is running, closed or broken.
    pub(super) lifecycle: Arc<Lifecycle>,
    /// Records the last synced commit in a file, so that the next start can detect a truncated or missing journal.
    pub(super) last_sync: LastSync,
    /// The write buffer size, on which the memory limits are based. With `u64::MAX`, nothing is flushed and commits never stall.
    pub(super) write_buffer_bytes: u64,
    /// Total size of the keys and values committed since the store was opened.
    pub(super) committed_bytes: AtomicU64,
    /// How long commits have stalled since the store was opened.
    pub(super) stalled_micros: AtomicU64,
    /// Total size of the memtables that are being flushed.
    flushing_bytes: AtomicU64,
    /// The writer lock, which serializes commits. It is fair, because consecutive commits would otherwise starve a flush.
    writer: FairMutex<Writer>,
    view: RwLock<Arc<View>>,
    /// The sequence numbers of open `RangeSnapshot`s, which are point-in-time snapshots of a key range.
    pins: Mutex<Vec<Weak<SeqNo>>>,
    /// The tree of each [`Keyspace`]. The last two keyspaces share one.
    spaces: [Tree; 4],
    /// Initialized before the split moves its first key.
    pub(super) shards: OnceLock<Vec<Tree>>,
    pub(super) database: Database,
}

/// State that is protected by the writer lock. Memtables are sealed under this lock too, so that no memtable contains a partial
/// commit.
#[derive(Default)]
pub(super) struct Writer {
    /// The changes committed to the unsharded tree while the split is reading the next entries to move. `None` at other times.
    pub(super) concurrent_changes: Option<Vec<Mutation>>,
}

/// A consistent view of the store as of one commit.
///
/// The snapshot is taken under the writer lock. Without the lock, it could include a commit that is still being written, because
/// fjall advances the visible sequence number whenever it installs the result of a flush or a compaction.
pub(super) struct View {
    snapshot: Snapshot,
    pub(super) boundary: SplitBoundary,
}

impl View {
    pub(super) fn seqno(&self) -> SeqNo {
        self.snapshot.seqno()
    }
}

/// The trees of a database that was just opened.
pub(super) struct OpenedTrees {
    pub(super) spaces: [Tree; 4],
    pub(super) shards: OnceLock<Vec<Tree>>,
    pub(super) boundary: SplitBoundary,
    pub(super) database: Database,
}

impl Store {
    pub(super) fn new(
        opened: OpenedTrees,
        directory: PathBuf,
        lifecycle: Arc<Lifecycle>,
        last_sync: LastSync,
        write_buffer_bytes: u64,
    ) -> Self {
        let OpenedTrees { spaces, shards, boundary, database } = opened;
        Self {
            directory,
            lifecycle,
            last_sync,
            write_buffer_bytes,
            committed_bytes: AtomicU64::new(0),
            stalled_micros: AtomicU64::new(0),
            flushing_bytes: AtomicU64::new(0),
            writer: FairMutex::default(),
            view: RwLock::new(Arc::new(View { snapshot: database.snapshot(), boundary })),
            pins: Mutex::default(),
            spaces,
            shards,
            database,
        }
    }

    /// Returns the tree of a keyspace. For [`Keyspace::Data`], that is the unsharded tree.
    pub(super) fn tree(&self, space: Keyspace) -> &Tree {
        &self.spaces[space.min(Keyspace::Slots) as usize]
    }

    /// Returns all trees except the one for [`Keyspace::Meta`], which fjall flushes and compacts itself: see
    /// [`Store::release_obsolete`].
    pub(super) fn managed_trees(&self) -> impl Iterator<Item = &Tree> {
        let meta = self.tree(Keyspace::Meta).id();
        self.trees().filter(move |tree| tree.id() != meta)
    }

    pub(super) fn trees(&self) -> impl Iterator<Item = &Tree> {
        self.spaces.iter().chain(self.shards.get().into_iter().flatten())
    }

    /// Returns a view of the store as of the latest commit.
    pub(super) fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    fn tree_for_key(&self, space: Keyspace, key: &[u8], boundary: &SplitBoundary) -> &Tree {
        self.tree_for_shard(space, boundary.shard_of(key).filter(|_| space == Keyspace::Data))
    }

    /// Returns the shard with this number, or the tree of `space` if `shard` is `None`.
    pub(super) fn tree_for_shard(&self, space: Keyspace, shard: Option<usize>) -> &Tree {
        shard.zip(self.shards.get()).map_or(self.tree(space), |(shard, shards)| &shards[shard])
    }

    /// Returns the latest value of a key.
    pub(super) fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<UserValue>, EngineError> {
        let locate = || self.tree_for_key(space, key, &self.view.read().boundary);
        let tree = locate();
        let mut value = tree.keyspace.get(key);
        if space == Keyspace::Data && !tree.is_shard() {
            // The split may have moved the key meanwhile, and dropped it from the unsharded tree.
            let tree = locate();
            if tree.is_shard() {
                value = tree.keyspace.get(key);
            }
        }
        value.map_err(|error| self.handle_read_error(&error))
    }

    /// Records that a range snapshot reads the store as of this sequence number, until the returned `Arc` is dropped.
    pub(super) fn pin(&self, seqno: SeqNo) -> Arc<SeqNo> {
        let pin = Arc::new(seqno);
        let mut pins = self.pins.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Returns whether any range snapshot is older than this sequence number.
    pub(super) fn is_pinned_before(&self, seqno: SeqNo) -> bool {
        self.pins.lock().iter().filter_map(Weak::upgrade).any(|pin| *pin < seqno)
    }

    /// Passes the entries of a range in a view to `visitor`, in key order, until `visitor` returns `Break`.
    pub(super) fn visit_view(
        &self,
        view: &View,
        space: Keyspace,
        range: &ScanRange,
        mut visitor: impl FnMut(UserKey, UserValue) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        range.check()?;
        // Only `Keyspace::Data` has shards.
        let unsplit = SplitBoundary::START;
        let boundary = if space == Keyspace::Data { &view.boundary } else { &unsplit };
        for (shard, subrange) in boundary.divide(&range.within(space)) {
            let Some(bounds) = subrange.bounds() else { continue };
            for entry in
                view.snapshot.range::<&bytes::Bytes, _>(&self.tree_for_shard(space, shard).keyspace, bounds)
            {
                let (key, value) = entry.into_inner().map_err(|error| self.handle_read_error(&error))?;
                if visitor(key, value).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Commits changes durably. Stalls while the memtables are over their limits.
    pub(super) fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        let mut writer = self.lock_for_commit()?;
        let boundary = self.view.read().boundary.clone();
        if let Some(concurrent_changes) = &mut writer.concurrent_changes {
            let is_unmoved =
                |change: &&Mutation| change.space() == Keyspace::Data && boundary.shard_of(change.key()).is_none();
            concurrent_changes.extend(changes.iter().filter(is_unmoved).cloned());
        }
        self.write(&writer, changes, boundary)
    }

    /// Waits until the memtables are within their limits, then takes the writer lock.
    pub(super) fn lock_for_commit(&self) -> Result<FairMutexGuard<'_, Writer>, EngineError> {
        while self.memtable_bytes() > self.write_buffer_bytes.saturating_mul(STALL_ABOVE_BUFFERS)
            || self.largest_memtable_bytes() > STALL_ABOVE_BYTES && self.write_buffer_bytes < u64::MAX
        {
            // Stop waiting if the store is closed or broken.
            self.lifecycle.check()?;
            self.lifecycle.wake_maintenance();
            let started = std::time::Instant::now();
            std::thread::sleep(MEMORY_POLL_INTERVAL);
            self.stalled_micros.fetch_add(started.elapsed().as_micros() as u64, Relaxed);
        }
        Ok(self.writer.lock())
    }

    /// Writes changes to the trees that `boundary` assigns them to, and publishes `boundary` to readers.
    pub(super) fn write(
        &self,
        writer: &Writer,
        changes: &[Mutation],
        boundary: SplitBoundary,
    ) -> Result<(), EngineError> {
        let mut batch = OwnedWriteBatch::with_capacity(self.database.clone(), changes.len());
        let mut written: Vec<&Tree> = Vec::new();
        for change in changes {
            let tree = self.tree_for_key(change.space(), change.key(), &boundary);
            // Pass slices, which the batch copies. Otherwise a small value would retain the large buffer that it was received in.
            match change {
                Mutation::Put { key, value, .. } => batch.insert(&tree.keyspace, key.as_ref(), value.as_ref()),
                Mutation::Remove { key, .. } => batch.remove(&tree.keyspace, key.as_ref()),
            }
            if !written.iter().any(|known| std::ptr::eq(*known, tree)) {
                written.push(tree);
            }
        }
        self.commit_batch(writer, batch, &written, boundary).map_err(|error| {
            self.lifecycle.set_broken();
            EngineError::Broken(error.to_string())
        })?;
        self.committed_bytes.fetch_add(changes.iter().map(Mutation::len_bytes).sum::<usize>() as u64, Relaxed);
        if self.needs_flush() {
            self.lifecycle.wake_maintenance();
        }
        Ok(())
    }

    /// Commits and syncs a batch, and publishes the new view. The `Writer` argument proves that the caller holds the writer lock.
    fn commit_batch(
        &self,
        _: &Writer,
        batch: OwnedWriteBatch,
        written: &[&Tree],
        boundary: SplitBoundary,
    ) -> Result<(), fjall::Error> {
        if batch.is_empty() {
            return Ok(());
        }
        let journal = self.last_sync.journal();
        let seqno = self.database.seqno();
        batch.durability(Some(PersistMode::SyncData)).commit()?;
        *self.view.write() = Arc::new(View { snapshot: self.database.snapshot(), boundary });
        // `measure_memtable` updates the tree's `memtable_bytes`, and returns the ID of the active memtable unless it is empty.
        let memtables: Vec<_> =
            written.iter().filter_map(|tree| Some((tree.id(), tree.measure_memtable()?))).collect();
        self.last_sync.record(journal, seqno, memtables);
        Ok(())
    }

    /// Commits a [marker](Tree::add_marker), a dummy entry that no read returns, to each of these trees. Returns `false` if the
    /// writer lock was not available.
    pub(super) fn commit_markers(&self, trees: &[&Tree]) -> Result<bool, fjall::Error> {
        let Some(writer) = self.writer.try_lock_for(LOCK_TIMEOUT) else { return Ok(false) };
        let mut batch = OwnedWriteBatch::with_capacity(self.database.clone(), trees.len());
        trees.iter().for_each(|tree| tree.add_marker(&mut batch));
        let boundary = self.view.read().boundary.clone();
        self.commit_batch(&writer, batch, trees, boundary).map(|()| true)
    }

    /// Returns the size of all memtables that have not been written to tables yet.
    pub(super) fn memtable_bytes(&self) -> u64 {
        self.active_memtable_bytes() + self.flushing_bytes.load(Relaxed)
    }

    fn active_memtable_bytes(&self) -> u64 {
        self.trees().map(|tree| tree.memtable_bytes.load(Relaxed)).sum()
    }

    fn largest_memtable_bytes(&self) -> u64 {
        self.trees().map(|tree| tree.memtable_bytes.load(Relaxed)).max().unwrap_or(0)
    }

    fn is_over_budget(&self) -> bool {
        self.active_memtable_bytes() > self.write_buffer_bytes.saturating_mul(FLUSH_ABOVE_BUFFERS)
    }

    fn is_oversized(&self, tree: &Tree) -> bool {
        tree.memtable_bytes.load(Relaxed) > self.write_buffer_bytes.saturating_mul(2).min(tree.flush_bytes)
    }

    fn needs_flush(&self) -> bool {
        self.is_over_budget() || self.trees().any(|tree| self.is_oversized(tree))
    }

    /// Returns the tree to flush now, if any. All trees share one memory budget, and flushing the largest memtable creates the
    /// fewest tables.
    pub(super) fn next_flush(&self) -> Option<&Tree> {
        // The flush of the largest memtable may have to wait for a compaction of its tree. Smaller memtables can be flushed in the
        // meantime, but those of at most `bytes_min` would free too little memory.
        let is_over_budget = self.is_over_budget();
        let bytes_min = self.largest_memtable_bytes() / 16;
        // During a full compaction, level 0 of the tree can take only a few more tables. A tree that is being
        // fully compacted is therefore flushed only if it `is_oversized`.
        let is_worth_flushing =
            |tree: &Tree| tree.memtable_bytes.load(Relaxed) > bytes_min && !tree.is_compacting_fully.load(Relaxed);
        let candidates =
            self.trees().filter(|tree| self.is_oversized(tree) || is_over_budget && is_worth_flushing(tree));
        candidates.filter(|tree| accepts_flush(tree)).max_by_key(|tree| tree.memtable_bytes.load(Relaxed))
    }

    /// Writes a tree's memtable as a table. Returns `false` if that is not possible now.
    pub(super) fn flush(&self, tree: &Tree) -> Result<bool, fjall::Error> {
        if tree.id() == self.tree(Keyspace::Meta).id() {
            return self.release_obsolete();
        }
        let flush_lock = tree.keyspace.tree.get_flush_lock();
        let Some(writer) = self.writer.try_lock_for(LOCK_TIMEOUT).filter(|_| accepts_flush(tree)) else {
            return Ok(false);
        };
        let bytes = tree.keyspace.tree.rotate_memtable().map_or(0, |memtable| memtable.size());
        self.flushing_bytes.fetch_add(bytes, Relaxed);
        tree.measure_memtable();
        drop(writer);
        tree.keyspace.tree.flush(&flush_lock, self.gc_watermark())?;
        self.flushing_bytes.fetch_sub(bytes, Relaxed);
        self.lifecycle.wake_compactors();
        Ok(true)
    }

    /// Makes fjall clean up: raise the [watermark](Store::gc_watermark), free replaced tables and flushed memtables, start a new
    /// journal if one is due, and delete flushed journals. fjall cleans up only when it flushes a tree itself, so this function
    /// triggers a flush of [`Keyspace::Meta`]. Returns `false` if that flush is not possible now.
    pub(super) fn release_obsolete(&self) -> Result<bool, fjall::Error> {
        let meta = self.tree(Keyspace::Meta);
        if !accepts_flush(meta) || !self.commit_markers(&[meta])? {
            return Ok(false);
        }
        meta.memtable_bytes.store(0, Relaxed);
        meta.keyspace.rotate_memtable().map(|_| true)
    }

    /// Returns the garbage collection watermark: no open snapshot has a lower sequence number.
    pub(super) fn gc_watermark(&self) -> SeqNo {
        self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Converts a read error. If it indicates corruption, marks the engine as broken and makes the next start verify all tables.
    pub(super) fn handle_read_error(&self, error: &fjall::Error) -> EngineError {
        // `set_broken` returns `false` if the store was already broken.
        if is_corruption(error) && self.lifecycle.set_broken() {
            tracing::error!(%error, "stored data cannot be read; all data will be verified at the next start");
            corruption::write_marker(&self.directory, &format!("stored data could not be read: {error}"));
        }
        EngineError::Read(error.to_string())
    }
}

/// Returns whether a tree would stay below fjall's write stall limits after another flush.
pub(super) fn accepts_flush(tree: &Tree) -> bool {
    tree.keyspace.tree.l0_run_count() < LEVEL_0_RUNS_MAX && tree.keyspace.sealed_memtable_count() < 2
}
