//! Divides the free disk space among writes, deletions and compaction, and proposes the next full compaction.
//!
//! A store consists of several LSM trees. The keys are divided among 16 of them, the *shards*. A *full compaction*
//! rewrites one whole tree to drop its *garbage*: deleted and overwritten entries.
//!
//! As the disk fills, writes are rejected before deletions. A write is accepted only if enough space remains to compact the
//! largest shard, plus a quarter of that shard's size for deletions. A deletion is accepted if enough space remains for leveled
//! compactions, and for the proposed full compaction.

use crate::compaction::Compactions;
use crate::engine::{DiskSpace, DiskUsage, EngineError, Keyspace, LiveData};
use crate::headroom::{HEADROOM_BYTES, disk_space};
use crate::inspection::SEALED_JOURNAL_BYTES_MIN;
use crate::reclaim::{self, Candidate, FreeSpace};
use crate::store::Store;
use crate::tree::Tree;
use fjall::SeqNo;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The space reserved for deletions is the size of the largest shard divided by this number.
const DELETIONS_DIVISOR: u64 = 4;
/// The usual maximum size of a journal. A journal grows beyond the size at which it is due to be sealed, because
/// fjall seals it only at the next flush.
const JOURNAL_BYTES_MAX: u64 = SEALED_JOURNAL_BYTES_MIN / 4 * 5;
/// Time constant of the moving average of a tree's write rate.
const RATE_WINDOW_SECONDS: f64 = 20.0;

/// The disk accounting of a store.
#[derive(Default)]
pub(super) struct Accounting {
    latest: Mutex<Measurement>,
    /// A further reserve, which the node sets. The node rejects writes when `space_for_writes` reports fewer free bytes than this.
    pub(super) node_reserve_bytes: AtomicU64,
    /// The history of each tree, by tree ID.
    history: Mutex<HashMap<u64, TreeHistory>>,
}

/// One measurement of the disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measurement {
    pub(super) usage: DiskUsage,
    /// Free bytes once all memtables are flushed.
    pub(super) available_bytes: u64,
    /// Bytes that clients may still write before the node rejects writes.
    pub(super) writable_bytes: u64,
    /// `available_bytes`, minus the space reserved for compactions and deletions. `node_reserve_bytes` is not subtracted.
    free_for_writes: u64,
    /// `available_bytes`, minus the space for the compactions that a deletion must not block. At least `free_for_writes`.
    free_for_deletions: u64,
    /// Total size of the keys and values that had been committed since the store was opened.
    committed_bytes: u64,
}

/// Per-tree state that is carried from one measurement to the next.
#[derive(Default)]
struct TreeHistory {
    /// When the tree became *wasteful*, or `None` if it is not. A wasteful tree has enough garbage for a full compaction, but is
    /// normally compacted only after it has stayed wasteful for a while.
    wasteful_since: Option<Instant>,
    /// The cached garbage estimate, as `((tree version, live data), garbage bytes)`. It is valid while the inner pair is unchanged.
    estimate: Option<((u64, Option<LiveData>), u64)>,
    write_rate: Rate,
}

/// An exponential moving average of how fast a counter grows.
#[derive(Default)]
struct Rate {
    last: Option<(Instant, u64)>,
    per_second: f64,
}

impl Rate {
    fn update(&mut self, total: u64) -> f64 {
        if let Some((updated_at, previous_total)) = self.last.replace((Instant::now(), total)) {
            let decay = (-updated_at.elapsed().as_secs_f64() / RATE_WINDOW_SECONDS).exp();
            self.per_second = self.per_second * decay + (total - previous_total) as f64 / RATE_WINDOW_SECONDS;
        }
        self.per_second
    }
}

impl Accounting {
    pub(super) fn latest(&self) -> Measurement {
        *self.latest.lock()
    }

    pub(super) fn space_for_writes(&self, store: &Store) -> Result<DiskSpace, EngineError> {
        self.free_space(store, |measured| measured.free_for_writes)
    }

    pub(super) fn space_for_deletions(&self, store: &Store) -> Result<DiskSpace, EngineError> {
        self.free_space(store, |measured| measured.free_for_deletions)
    }

    /// Adjusts a measured amount of free space for the commits since the measurement. Committed bytes count twice, once for the
    /// journal and once for a table. The result is capped by the current free space, because other processes may have filled the
    /// disk.
    fn free_space(&self, store: &Store, select: impl Fn(&Measurement) -> u64) -> Result<DiskSpace, EngineError> {
        let disk = disk_space(&store.directory).map_err(|error| EngineError::Disk(error.to_string()))?;
        let measured = self.latest();
        let committed_bytes = store.committed_bytes.load(Relaxed).saturating_sub(measured.committed_bytes);
        let bytes_free = select(&measured).saturating_sub(2 * committed_bytes);
        Ok(DiskSpace {
            bytes_free: bytes_free.min(disk.bytes_free.saturating_sub(store.memtable_bytes())),
            ..disk
        })
    }

    /// Measures the store and its disk, and proposes the next full compaction.
    pub(super) fn measure(&self, store: &Store, compactions: &Compactions) -> Result<(), fjall::Error> {
        let committed_bytes = store.committed_bytes.load(Relaxed);
        let candidates = self.candidates(store);
        let (running_reserved_bytes, running_used_bytes) = compactions.measure(store);
        let replaced_bytes = replaced_bytes(store);
        let disk = disk_space(&store.directory)?;
        let journal_bytes = journal_bytes(store);
        let available_bytes = disk.bytes_free.saturating_sub(store.memtable_bytes());
        // Returns the space that is free beyond a reservation. The output of running compactions is part of the reservation, but is
        // already missing from `available_bytes`, so it must not be subtracted again. The same holds for the input of a finished
        // compaction, which is about to be deleted unless a backup needs it.
        let is_pinned = store.is_pinned_before(SeqNo::MAX);
        let used_bytes = if is_pinned { running_used_bytes } else { running_used_bytes.max(replaced_bytes) };
        let free_excluding = |reserved: u64| available_bytes.saturating_sub(reserved.saturating_sub(used_bytes));

        // A compaction must also leave `HEADROOM_BYTES` free, for flushes and journals.
        let leveled_bytes = store.trees().map(Tree::leveled_compaction_bytes).max().unwrap_or(0) + HEADROOM_BYTES;
        let shards = store.trees().filter(|tree| tree.is_shard());
        let largest_shard_bytes = shards.map(|tree| tree.keyspace.disk_space()).max().unwrap_or(0);
        let reserved_bytes = leveled_bytes.max(largest_shard_bytes + HEADROOM_BYTES);
        let deletion_bytes = largest_shard_bytes / DELETIONS_DIVISOR;
        let free_for_writes =
            free_excluding(reserved_bytes.max(running_reserved_bytes)).saturating_sub(deletion_bytes);
        let writable_bytes = free_for_writes.saturating_sub(self.node_reserve_bytes.load(Relaxed));
        let free = FreeSpace { available_bytes, reserved_bytes, writable_bytes };
        let next = reclaim::choose(&candidates, free);
        let free_for_deletions = free_excluding(
            leveled_bytes.max(running_reserved_bytes).max(next.map_or(0, |next| next.needed_bytes)),
        );

        let current_bytes: u64 = store.trees().map(|tree| tree.keyspace.disk_space()).sum();
        let journal_growth_bytes = JOURNAL_BYTES_MAX.saturating_sub(journal_bytes);
        let table_bytes = current_bytes + replaced_bytes.max(running_used_bytes);
        let set_aside_bytes = reserved_bytes + deletion_bytes + journal_growth_bytes;
        let usage = DiskUsage {
            capacity_bytes: Some((table_bytes + disk.bytes_free).saturating_sub(set_aside_bytes)),
            table_bytes,
            index_bytes: store.tree(Keyspace::Index).keyspace.disk_space(),
            journal_bytes,
            garbage_bytes: candidates.iter().map(|tree| tree.garbage_bytes).sum(),
            reserved_bytes: reserved_bytes + deletion_bytes,
            shards: store.view().boundary.complete_shards() as u64,
            full_compactions: compactions.full_compactions.load(Relaxed),
            stalled_micros: store.stalled_micros.load(Relaxed),
        };
        let free_for_deletions = free_for_deletions.max(free_for_writes);
        *self.latest.lock() = Measurement {
            usage,
            available_bytes,
            writable_bytes,
            free_for_writes,
            free_for_deletions,
            committed_bytes,
        };
        compactions.propose(next, free);
        if next.is_some() {
            store.lifecycle.wake_compactors();
        }
        Ok(())
    }

    /// Describes each candidate for a full compaction: every tree except the metadata tree, which the `fjall` library compacts itself.
    fn candidates(&self, store: &Store) -> Vec<Candidate> {
        let mut history = self.history.lock();
        let candidate = |tree: &Tree| {
            let TreeHistory { wasteful_since, estimate, write_rate } = history.entry(tree.id()).or_default();
            let cache_key = (tree.version(), *tree.live.lock());
            let garbage_bytes = match *estimate {
                Some((cached_key, bytes)) if cached_key == cache_key => bytes,
                _ => estimate.insert((cache_key, tree.garbage_bytes())).1,
            };
            let candidate = Candidate {
                id: tree.id(),
                disk_bytes: tree.keyspace.disk_space(),
                garbage_bytes,
                needed_bytes: tree.full_compaction_bytes() + HEADROOM_BYTES,
                wasteful_for: wasteful_since.map(|since| since.elapsed()).unwrap_or_default(),
                compacted_ago: tree.fully_compacted_at.lock().map(|at| at.elapsed()),
                write_bytes_per_second: write_rate.update(tree.written_bytes.load(Relaxed)),
                needs_rewrite: tree.needs_rewrite.load(Relaxed),
            };
            *wasteful_since = candidate.is_wasteful().then(|| wasteful_since.unwrap_or_else(Instant::now));
            candidate
        };
        store.managed_trees().map(candidate).collect()
    }
}

/// Returns the size of the table files that compactions have replaced, but that snapshots still keep on disk.
fn replaced_bytes(store: &Store) -> u64 {
    // Starting at table ID 0 includes all such files.
    store
        .managed_trees()
        .filter(|tree| tree.has_old_versions())
        .map(|tree| tree.transient_bytes(/* first_table_id */ 0))
        .sum()
}

/// Returns the disk space allocated to journals (write-ahead logs). Counts blocks, because the newest journal is a sparse file.
fn journal_bytes(store: &Store) -> u64 {
    let files = fs::read_dir(&store.directory).into_iter().flatten().flatten();
    let journals = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "jnl"));
    journals.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum()
}
