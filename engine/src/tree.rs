//! One LSM tree of a store: how it is created, compacted and measured.

use crate::engine::{Live, Space};
use crate::layout::foreign_key;
use crate::room::leveled_bytes;
use fjall::compaction::Leveled;
use fjall::config::CompressionPolicy;
use fjall::{
    AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, LsmError, OwnedWriteBatch, SeqNo,
};
use lsm_tree::Table;
use lsm_tree::table::{Block, DataBlock};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Bounds of a table's size. Small tables need less free space to compact, but fjall's cost of choosing and installing a compaction
/// grows quadratically with their number.
const TABLE_BYTES: (u64, u64) = (16 << 20, 64 << 20);
/// Tables grow, within their bounds, so that a tree has no more than this many.
const TABLES_MAX: u64 = 1000;
/// Tables in level 0 of a shard that trigger a compaction. Shards flush small memtables, so they collect more than fjall's four.
const SHARD_LEVEL_0_TABLES: u8 = 8;
/// Memtable size at which fjall flushes a keyspace by itself. The store always flushes earlier.
const FJALL_MEMTABLE_BYTES: u64 = 64 << 20;
/// A key that no keyspace contains.
const UNUSED_KEY: &[u8] = &[0];
/// Upper estimates of what the encoding adds to each entry and to each block of a table.
const ENTRY_OVERHEAD_BYTES: u64 = 10;
const BLOCK_OVERHEAD_BYTES: u64 = 48;
/// Lower bound of an entry's size: its token and its header.
const ENTRY_BYTES_MIN: u64 = 16;

/// A keyspace of fjall and the state that maintenance keeps about it.
pub(super) struct Tree {
    pub(super) keyspace: Keyspace,
    /// `None`: the tree of a [`Space`].
    shard: Option<usize>,
    /// Size of the active memtable. Changes only under the store's writer lock.
    pub(super) memtable_bytes: AtomicU64,
    /// The latest report of the node. `None`: unknown, so the tree is never fully compacted.
    pub(super) live: Mutex<Option<Live>>,
    /// Requests a full compaction even if the tree has no garbage.
    pub(super) needs_rewrite: AtomicBool,
    /// Uncompressed size of each table, by ID.
    uncompressed_bytes: Mutex<HashMap<u64, u64>>,
}

impl Tree {
    /// Opens or creates the tree of a keyspace.
    pub(super) fn of_space(database: &Database, space: Space) -> Result<Self, fjall::Error> {
        let options = || {
            KeyspaceCreateOptions::default()
                .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES.0)))
                .max_memtable_size(FJALL_MEMTABLE_BYTES)
        };
        Ok(Self::new(database.keyspace(space.name(), options)?, None))
    }

    /// Opens or creates a shard.
    pub(super) fn of_shard(database: &Database, shard: usize) -> Result<Self, fjall::Error> {
        // A keyspace keeps the options that it was created with. These thresholds are never reached, so fjall leaves all decisions to
        // the store, and later versions can change them.
        let never = Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 40);
        let options = || {
            KeyspaceCreateOptions::default()
                .compaction_strategy(Arc::new(never))
                .max_memtable_size(u64::MAX)
                // In all levels, so that no compaction writes more than it reads.
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        };
        Ok(Self::new(database.keyspace(&shard_name(shard), options)?, Some(shard)))
    }

    fn new(keyspace: Keyspace, shard: Option<usize>) -> Self {
        Self {
            memtable_bytes: AtomicU64::new(keyspace.tree.active_memtable().size()),
            keyspace,
            shard,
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

    /// Identifies the current set of tables.
    pub(super) fn version(&self) -> u64 {
        self.keyspace.tree.current_version().id()
    }

    /// Whether replaced tables or flushed memtables are still retained for snapshots.
    pub(super) fn has_old_versions(&self) -> bool {
        self.keyspace.tree.version_free_list_len() > 0
    }

    pub(super) fn update_memtable_bytes(&self) {
        self.memtable_bytes.store(self.keyspace.tree.active_memtable().size(), Ordering::Relaxed);
    }

    /// Adds an entry that no read returns, to raise the tree's highest sequence number.
    ///
    /// fjall deletes a journal once each tree has a table entry as new as its entries in that journal, and compaction can drop all such
    /// entries. The marker of a shard survives compaction. Other trees get a deletion, because earlier releases would read a value.
    pub(super) fn mark(&self, batch: &mut OwnedWriteBatch) {
        match self.shard {
            Some(shard) => batch.insert(&self.keyspace, foreign_key(shard), []),
            None => batch.remove(&self.keyspace, UNUSED_KEY),
        }
    }

    /// Runs the next leveled compaction, if one is due.
    pub(super) fn compact_levels(&self, watermark: SeqNo) -> Result<(), LsmError> {
        if !self.is_shard() {
            return self.keyspace.tree.compact(self.keyspace.config.compaction_strategy.clone(), watermark);
        }
        let strategy = Leveled::default()
            .with_l0_threshold(SHARD_LEVEL_0_TABLES)
            .with_table_target_size(table_bytes(self.keyspace.disk_space()));
        self.keyspace.tree.compact(Arc::new(strategy), watermark)
    }

    /// Rewrites all tables into the last level, without deletions and replaced values.
    pub(super) fn compact_fully(&self, watermark: SeqNo) -> Result<(), LsmError> {
        self.keyspace.tree.major_compact(table_bytes(self.full_compaction_bytes()), watermark)
    }

    /// Bytes that the largest expected leveled compaction writes before it frees any.
    pub(super) fn leveled_compaction_bytes(&self) -> u64 {
        let version = self.keyspace.tree.current_version();
        let levels = (0..).zip(version.iter_levels());
        let runs = levels.flat_map(|(number, level)| level.iter().map(move |run| (number, run)));
        leveled_bytes(runs.flat_map(|(level, run)| run.iter().map(move |table| (level, table.metadata.file_size))))
    }

    /// Upper bound of the bytes that a full compaction writes.
    pub(super) fn full_compaction_bytes(&self) -> u64 {
        // Indexes and filters add less than the encoding of entries, and a few bytes for each block.
        let live =
            self.live.lock().map(|live| live.bytes + live.bytes / 32 + live.items * 2 * ENTRY_OVERHEAD_BYTES);
        self.keyspace.disk_space().min(live.unwrap_or(u64::MAX))
    }

    /// Estimates the bytes on disk that a full compaction would free. It errs on the low side.
    ///
    /// Live data is compared with the uncompressed size of the tables, so that compression does not hide garbage.
    pub(super) fn garbage_bytes(&self) -> Result<u64, LsmError> {
        let Some(live) = *self.live.lock() else { return Ok(0) };
        let (version, mut known) = (self.keyspace.tree.current_version(), self.uncompressed_bytes.lock());
        let mut current = HashMap::with_capacity(version.table_count());
        let (mut disk_bytes, mut entries, mut overhead_bytes) = (0, 0, 0);
        for table in version.iter_tables() {
            let bytes = known.get(&table.id()).copied().map_or_else(|| uncompressed_bytes(table), Ok)?;
            current.insert(table.id(), bytes);
            disk_bytes += table.metadata.file_size;
            entries += table.metadata.item_count;
            overhead_bytes += table.metadata.item_count * ENTRY_OVERHEAD_BYTES
                + table.metadata.data_block_count * BLOCK_OVERHEAD_BYTES;
        }
        let stored_bytes: u64 = current.values().sum();
        *known = current;
        let by_bytes = stored_bytes.saturating_sub(overhead_bytes + live.bytes);
        let by_entries = entries.saturating_sub(live.items) * ENTRY_BYTES_MIN;
        let garbage = u128::from(by_bytes.max(by_entries).min(stored_bytes));
        let on_disk = (garbage * u128::from(disk_bytes)).checked_div(stored_bytes.into()).unwrap_or(0);
        Ok(u64::try_from(on_disk).unwrap_or(disk_bytes))
    }

    /// Bytes of table files that are not current: the output of a running compaction, and replaced tables that await deletion.
    pub(super) fn transient_bytes(&self) -> u64 {
        let version = self.keyspace.tree.current_version();
        let mut current: Vec<u64> = version.iter_tables().map(Table::id).collect();
        current.sort_unstable();
        let is_current = |file: &fs::DirEntry| {
            let id = file.file_name().to_str().and_then(|name| name.parse().ok());
            id.is_some_and(|id| current.binary_search(&id).is_ok())
        };
        let files = fs::read_dir(self.keyspace.path().join("tables")).into_iter().flatten().flatten();
        files.filter(|file| !is_current(file)).filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }
}

/// Name of a shard's keyspace.
pub(super) fn shard_name(shard: usize) -> String {
    format!("data-{shard:02}")
}

fn table_bytes(tree_bytes: u64) -> u64 {
    (tree_bytes / TABLES_MAX).clamp(TABLE_BYTES.0, TABLE_BYTES.1)
}

/// Reads the size of a table's data blocks before compression, which lsm-tree stores but does not expose.
fn uncompressed_bytes(table: &Table) -> Result<u64, LsmError> {
    let block = Block::from_file(&File::open(&*table.path)?, table.regions.metadata, CompressionType::None)?;
    let entry = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX);
    let bytes = entry.and_then(|entry| entry.value.first_chunk().copied());
    Ok(bytes.map_or(table.metadata.file_size, u64::from_le_bytes))
}
