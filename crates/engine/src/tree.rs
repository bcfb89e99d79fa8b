//! One LSM tree of a store: how it is created, compacted and measured.
//!
//! fjall, the storage library, calls an LSM tree a `fjall::Keyspace`. A store has one tree for each of its own [`Keyspace`]s: data,
//! hints and so on. The data moves from its single *unsharded* tree into [`SHARDS`] trees, the *shards*.

use crate::engine::{Keyspace, LiveData};
use crate::headroom::leveled_output_bytes;
use crate::layout::{SHARDS, out_of_range_key};
use fjall::compaction::Leveled;
use fjall::config::{CompressionPolicy, PartitioningPolicy};
use fjall::{AbstractTree, CompressionType, Database, KeyspaceCreateOptions, LsmError, OwnedWriteBatch, SeqNo};
use lsm_tree::Table;
use lsm_tree::table::{Block, DataBlock};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// Minimum target size of a table. Small tables need less free space to compact, but fjall's cost of choosing and installing a
/// compaction grows quadratically with their number.
const TABLE_BYTES_MIN: u64 = 16 << 20;
/// Maximum target size of a table.
const TABLE_BYTES_MAX: u64 = 64 << 20;
/// Target maximum number of tables in a tree. As a tree grows, its table size is raised to stay within this number.
const TABLES_MAX: u64 = 1000;
/// Number of level 0 tables that triggers a shard's compaction. Each such compaction rewrites the next level, so a high threshold
/// reduces write amplification.
const SHARD_LEVEL_0_TABLES: u8 = 16;
/// Replaces `SHARD_LEVEL_0_TABLES` when disk space is short.
const SHARD_LEVEL_0_TABLES_LOW_SPACE: u8 = 8;
/// Number of runs in level 0 at which a shard's compaction counts as having fallen behind.
const BACKLOG_RUNS_SHARD: usize = 20;
/// Replaces `BACKLOG_RUNS_SHARD` for trees that are not shards.
const BACKLOG_RUNS_OTHER: usize = 12;
/// Memtable size at which fjall flushes a tree by itself. Stores created by releases 0.1.0 and 0.2.0 use 16 MiB instead, except for
/// the data tree.
const FJALL_MEMTABLE_BYTES: u64 = 64 << 20;
// Memtable sizes at which the store flushes each kind of tree, before fjall would.
const FLUSH_BYTES_UNSHARDED: u64 = 32 << 20;
const FLUSH_BYTES_SHARD: u64 = TABLE_BYTES_MIN;
const FLUSH_BYTES_OTHER: u64 = 8 << 20;
/// A key that no keyspace contains.
const UNUSED_KEY: &[u8] = &[0];
/// Upper estimates of the encoding overhead for each entry and each block of a table.
const ENTRY_OVERHEAD_BYTES: u64 = 10;
const BLOCK_OVERHEAD_BYTES: u64 = 48;
/// Lower bound of an entry's size: the 8-byte token (key hash) at the start of its key, and the entry's header.
const ENTRY_BYTES_MIN: u64 = 16;
/// Upper limit for the estimated size of a removed entry of the index. The estimate is a table's mean entry size,
/// and the other entries in the index's tree can be far larger.
const INDEX_ENTRY_BYTES_MAX: u64 = 128;

/// An LSM tree, with the state that the maintenance thread needs for it.
pub(super) struct Tree {
    pub(super) keyspace: fjall::Keyspace,
    /// The shard number, or `None` if the tree is not a shard.
    shard: Option<usize>,
    /// Memtable size above which the tree is flushed.
    pub(super) flush_bytes: u64,
    /// Size of the active memtable.
    pub(super) memtable_bytes: AtomicU64,
    /// Bytes added to memtables since the store was opened.
    pub(super) written_bytes: AtomicU64,
    pub(super) is_compacting_fully: AtomicBool,
    pub(super) fully_compacted_at: Mutex<Option<Instant>>,
    /// The number and size of the tree's live keys and values, as last reported by the node. While this is `None`, the tree is never
    /// fully compacted, unless it holds the index.
    pub(super) live: Mutex<Option<LiveData>>,
    /// Requests a full compaction even if the tree has no garbage.
    pub(super) needs_rewrite: AtomicBool,
    /// Uncompressed size of each table, by ID.
    uncompressed_bytes: Mutex<HashMap<u64, u64>>,
}

/// The parameters of a shard's leveled compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeveledParams {
    pub(super) level_0_tables: u8,
    table_bytes: u64,
}

impl LeveledParams {
    /// Uses the higher level 0 threshold if the disk has space for that many tables in every shard.
    fn new(shard_bytes: u64, available_bytes: u64) -> Self {
        let table_bytes = table_bytes(shard_bytes);
        let has_space = available_bytes / SHARDS as u64 >= u64::from(SHARD_LEVEL_0_TABLES) * table_bytes;
        let level_0_tables = if has_space { SHARD_LEVEL_0_TABLES } else { SHARD_LEVEL_0_TABLES_LOW_SPACE };
        Self { level_0_tables, table_bytes }
    }
}

impl Tree {
    /// Opens or creates the tree of a keyspace.
    pub(super) fn open_keyspace(database: &Database, space: Keyspace) -> Result<Self, fjall::Error> {
        let options = || {
            KeyspaceCreateOptions::default()
                .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES_MIN)))
                .max_memtable_size(FJALL_MEMTABLE_BYTES)
        };
        let flush_bytes = if space == Keyspace::Data { FLUSH_BYTES_UNSHARDED } else { FLUSH_BYTES_OTHER };
        Ok(Self::new(database.keyspace(space.name(), options)?, None, flush_bytes))
    }

    /// Opens or creates a shard.
    pub(super) fn open_shard(database: &Database, shard: usize) -> Result<Self, fjall::Error> {
        // Set thresholds that are never reached, so that fjall never flushes or compacts a shard by itself. The store does both
        // instead. fjall cannot change the options of an existing tree, so real thresholds here would bind all later releases.
        let disabled_strategy = Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 40);
        let options = || {
            KeyspaceCreateOptions::default()
                .compaction_strategy(Arc::new(disabled_strategy))
                .max_memtable_size(u64::MAX)
                // Compress all levels. If only some were compressed, a compaction could write more than it reads.
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
                // Partition the indexes and filters, so that a block cache miss does not load a table's whole index or filter.
                // Level 0 is exempt, because it pins both in memory. The arrays mean [level 0, all other levels].
                .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        };
        Ok(Self::new(database.keyspace(&shard_name(shard), options)?, Some(shard), FLUSH_BYTES_SHARD))
    }

    fn new(keyspace: fjall::Keyspace, shard: Option<usize>, flush_bytes: u64) -> Self {
        Self {
            memtable_bytes: AtomicU64::new(keyspace.tree.active_memtable().size()),
            keyspace,
            shard,
            flush_bytes,
            written_bytes: AtomicU64::new(0),
            is_compacting_fully: AtomicBool::new(false),
            fully_compacted_at: Mutex::default(),
            live: Mutex::default(),
            needs_rewrite: AtomicBool::new(false),
            uncompressed_bytes: Mutex::default(),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.keyspace.id()
    }

    pub(super) fn is_shard(&self) -> bool {
        self.shard.is_some()
    }

    /// Returns the version number, which identifies the current set of tables.
    pub(super) fn version(&self) -> u64 {
        self.keyspace.tree.current_version().id()
    }

    /// Returns whether replaced tables or flushed memtables are still retained for snapshots.
    pub(super) fn has_old_versions(&self) -> bool {
        self.keyspace.tree.version_free_list_len() > 0
    }

    /// Updates `memtable_bytes` and `written_bytes`. Returns the ID of the active memtable, or `None` if that memtable is empty.
    pub(super) fn measure_memtable(&self) -> Option<u64> {
        let memtable = self.keyspace.tree.active_memtable();
        let bytes_before = self.memtable_bytes.swap(memtable.size(), Ordering::Relaxed);
        self.written_bytes.fetch_add(memtable.size().saturating_sub(bytes_before), Ordering::Relaxed);
        (!memtable.is_empty()).then(|| memtable.id())
    }

    /// Adds a *marker* to a batch: a dummy entry that no read returns, and that raises the tree's highest sequence number.
    ///
    /// fjall deletes a journal only after every tree has flushed the writes that the journal holds. It judges this by the highest
    /// sequence number in each tree's tables. If compaction drops the newest entries, that number falls. Without a marker, the journal
    /// would then never be deleted.
    ///
    /// A shard's marker is a value, so it survives compaction. Its key is outside the shard's range, so reads never look for it.
    /// Other trees get a tombstone, because a scan would return a value as data.
    pub(super) fn add_marker(&self, batch: &mut OwnedWriteBatch) {
        match self.shard {
            Some(shard) => batch.insert(&self.keyspace, out_of_range_key(shard), []),
            None => batch.remove(&self.keyspace, UNUSED_KEY),
        }
    }

    /// Returns whether compaction has fallen behind flushes.
    pub(super) fn is_behind(&self) -> bool {
        let runs = if self.is_shard() { BACKLOG_RUNS_SHARD } else { BACKLOG_RUNS_OTHER };
        self.keyspace.tree.l0_run_count() >= runs
    }

    /// Returns a shard's compaction parameters, given the free disk space.
    pub(super) fn leveled_params(&self, available_bytes: u64) -> LeveledParams {
        LeveledParams::new(self.keyspace.disk_space(), available_bytes)
    }

    /// Runs the next leveled compaction, if one is due. `params` applies only to shards. No open snapshot is older than `watermark`.
    pub(super) fn compact_leveled(&self, params: LeveledParams, watermark: SeqNo) -> Result<(), LsmError> {
        if !self.is_shard() {
            return self.keyspace.tree.compact(self.keyspace.config.compaction_strategy.clone(), watermark);
        }
        let strategy = Leveled::default().with_l0_threshold(params.level_0_tables);
        self.keyspace.tree.compact(Arc::new(strategy.with_table_target_size(params.table_bytes)), watermark)
    }

    /// Rewrites all tables into the last level, dropping tombstones and overwritten values.
    pub(super) fn compact_fully(&self, watermark: SeqNo) -> Result<(), LsmError> {
        self.is_compacting_fully.store(true, Ordering::Relaxed);
        let compacted = self.keyspace.tree.major_compact(table_bytes(self.full_compaction_bytes()), watermark);
        self.is_compacting_fully.store(false, Ordering::Relaxed);
        *self.fully_compacted_at.lock() = Some(Instant::now());
        compacted
    }

    /// Returns the free disk space that the largest expected leveled compaction needs for its output.
    pub(super) fn leveled_compaction_bytes(&self) -> u64 {
        let version = self.keyspace.tree.current_version();
        let levels = (0..).zip(version.iter_levels());
        let runs = levels.flat_map(|(number, level)| level.iter().map(move |run| (number, run)));
        leveled_output_bytes(
            runs.flat_map(|(level, run)| run.iter().map(move |table| (level, table.metadata.file_size))),
        )
    }

    /// Returns an upper estimate of the bytes that a full compaction writes.
    pub(super) fn full_compaction_bytes(&self) -> u64 {
        // Add 25% for the index, which has one key for each 4 KiB block. This is enough for keys of up to 1 KiB.
        let live =
            self.live.lock().map(|live| live.bytes + live.bytes / 4 + live.items * 2 * ENTRY_OVERHEAD_BYTES);
        self.keyspace.disk_space().min(live.unwrap_or(u64::MAX))
    }

    /// Estimates the bytes on disk that a full compaction would free. It errs on the low side.
    ///
    /// Live data is compared with the uncompressed size of the tables, so that compression does not hide garbage.
    pub(super) fn garbage_bytes(&self) -> u64 {
        if &**self.keyspace.name() == Keyspace::Slots.name() {
            return self.removed_index_bytes();
        }
        let Some(live) = *self.live.lock() else { return 0 };
        let version = self.keyspace.tree.current_version();
        let mut cached = self.uncompressed_bytes.lock();
        let mut current = HashMap::with_capacity(version.table_count());
        let mut disk_bytes = 0;
        let mut entries = 0;
        let mut overhead_bytes = 0;
        for table in version.iter_tables() {
            let bytes = cached.get(&table.id()).copied().or_else(|| uncompressed_bytes(table));
            let bytes = bytes.unwrap_or(table.metadata.file_size);
            current.insert(table.id(), bytes);
            disk_bytes += table.metadata.file_size;
            entries += table.metadata.item_count;
            overhead_bytes += table.metadata.item_count * ENTRY_OVERHEAD_BYTES
                + table.metadata.data_block_count * BLOCK_OVERHEAD_BYTES;
        }
        let stored_bytes: u64 = current.values().sum();
        *cached = current;
        // Two lower bounds on the garbage: one from the surplus of bytes, and one from the surplus of entries.
        let by_bytes = stored_bytes.saturating_sub(overhead_bytes + live.bytes);
        let by_entries = entries.saturating_sub(live.items) * ENTRY_BYTES_MIN;
        let garbage = u128::from(by_bytes.max(by_entries).min(stored_bytes));
        // Scale by the compression ratio.
        let on_disk = (garbage * u128::from(disk_bytes)).checked_div(stored_bytes.into()).unwrap_or(0);
        u64::try_from(on_disk).unwrap_or(disk_bytes)
    }

    /// Estimates the garbage in the tree of the index, whose live data the node does not count. An entry of the index is written once
    /// and removed once, so each tombstone stands for two entries of garbage.
    fn removed_index_bytes(&self) -> u64 {
        let removed_bytes = |table: &Table| {
            let mean_entry_bytes = table.metadata.file_size / table.metadata.item_count.max(1);
            2 * table.tombstone_count() * mean_entry_bytes.min(INDEX_ENTRY_BYTES_MAX)
        };
        let bytes: u64 = self.keyspace.tree.current_version().iter_tables().map(removed_bytes).sum();
        bytes.min(self.keyspace.disk_space())
    }

    /// Returns the total size of the table files that are not in the current version: the output of a running compaction, and replaced
    /// tables that await deletion. Ignores tables with IDs below `first_table`.
    pub(super) fn transient_bytes(&self, first_table: u64) -> u64 {
        let version = self.keyspace.tree.current_version();
        let mut current: Vec<u64> = version.iter_tables().map(Table::id).collect();
        current.sort_unstable();
        let is_transient = |file: &fs::DirEntry| {
            let id = file.file_name().to_str().and_then(|name| name.parse().ok());
            id.is_some_and(|id| id >= first_table && current.binary_search(&id).is_err())
        };
        let files = fs::read_dir(self.keyspace.path().join("tables")).into_iter().flatten().flatten();
        files.filter(is_transient).filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }
}

/// Returns the name of a shard's `fjall::Keyspace`.
pub(super) fn shard_name(shard: usize) -> String {
    format!("data-{shard:02}")
}

fn table_bytes(tree_bytes: u64) -> u64 {
    (tree_bytes / TABLES_MAX).clamp(TABLE_BYTES_MIN, TABLE_BYTES_MAX)
}

/// Reads the size of a table's data blocks before compression, which lsm-tree stores but does not expose.
fn uncompressed_bytes(table: &Table) -> Option<u64> {
    let block =
        Block::from_file(&File::open(&*table.path).ok()?, table.regions.metadata, CompressionType::None).ok()?;
    let entry = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    Some(u64::from_le_bytes(*entry.value.first_chunk()?))
}

#[cfg(test)]
mod tests;
