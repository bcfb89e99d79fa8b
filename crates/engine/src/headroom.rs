//! Estimates the disk space that compaction needs, and keeps compaction from filling the disk.
//!
//! A compaction writes its output before it deletes its input. fjall, the LSM engine, starts compactions when it opens a store, and
//! cannot continue after one has run out of disk space. A store without space for compaction is therefore opened read-only.
//!
//! Each fjall keyspace is one LSM tree. The data is split into several trees, the *shards*.

use crate::corruption::{OpenError, read_error};
use crate::engine::DiskSpace;
use crate::inspection::list_keyspaces;
use crate::lifecycle::Lifecycle;
use crate::manifest;
use crate::platform;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Disk space that a compaction should leave free for memtable flushes, journals and small metadata records. A running compaction
/// is aborted if less than half of this space is free.
pub(super) const HEADROOM_BYTES: u64 = 16 << 20;
/// Maximum number of tables outside level 0 that a leveled compaction is expected to merge. fjall may merge up to 50, but large
/// merges are rare. In a simulation with 1,200 tables and uniformly distributed keys, 6% of the compactions merged more than 12
/// tables, and the largest merged 31. If space were reserved for these rare cases, an unsharded store would become read-only with
/// much of its disk still free. This estimate does not apply to shards: a sharded store reserves space to compact a whole shard.
const MERGED_TABLES_MAX: u64 = 12;
/// A compaction checks the disk each time it has processed this many bytes.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// Maximum time by which a compaction may delay closing the store. The exception is a compaction that finds only deleted
/// entries: it never calls `CompactionGuard`, and runs to completion.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum size of a compaction whose output is synced early, by `CompactionGuard::finish`.
const SYNC_AHEAD_BYTES_MIN: usize = 4 << 20;
/// Size of the file that `update_ballast_file` creates.
const BALLAST_BYTES: u32 = 2 << 20;

/// The disk space requirements of a store, computed from its files before it is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableFiles {
    /// Bytes that the largest expected leveled compaction writes before it frees any.
    pub(super) compaction_bytes: u64,
    /// Size of the tables that no manifest lists. fjall deletes them when it opens the store.
    pub(super) orphan_bytes: u64,
}

impl TableFiles {
    /// Measures the files in the engine's directory. `shards` has the keyspace IDs of the shards. fjall does not compact
    /// those on its own, so they do not count towards `compaction_bytes`.
    pub(super) fn measure(directory: &Path, shards: &[u64]) -> Result<Self, OpenError> {
        let mut files = Self::default();
        for keyspace in list_keyspaces(&directory.join("keyspaces"))? {
            let tables = manifest::read_tables(&keyspace)?;
            let levels: HashMap<u64, u8> = tables.into_iter().map(|table| (table.id, table.level)).collect();
            let tables_directory = keyspace.join("tables");
            let mut live_tables = Vec::new();
            for file in fs::read_dir(&tables_directory).map_err(read_error(&tables_directory))?.flatten() {
                let bytes = file.metadata().map_or(0, |metadata| metadata.len());
                let id = file.file_name().to_str().and_then(|name| name.parse().ok());
                match id.and_then(|id: u64| levels.get(&id)) {
                    Some(&level) => live_tables.push((level, bytes)),
                    None => files.orphan_bytes += bytes,
                }
            }
            if !shards.iter().any(|id| keyspace.ends_with(id.to_string())) {
                files.compaction_bytes = files.compaction_bytes.max(leveled_output_bytes(live_tables));
            }
        }
        Ok(files)
    }
}

/// Returns the bytes that a tree's largest expected leveled compaction writes, given the level and size of each table. That
/// compaction merges all of level 0 and up to `MERGED_TABLES_MAX` other tables.
pub(super) fn leveled_output_bytes(tables: impl IntoIterator<Item = (u8, u64)>) -> u64 {
    let mut level_0 = 0;
    let mut others = 0;
    let mut largest = 0;
    for (level, bytes) in tables {
        if level == 0 {
            level_0 += bytes;
        } else {
            others += bytes;
            largest = bytes.max(largest);
        }
    }
    level_0 + others.min(MERGED_TABLES_MAX * largest)
}

/// Returns the free and total bytes of the file system.
#[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
pub(super) fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let stat = nix::sys::statvfs::statvfs(directory)?;
    let fragment_bytes = stat.fragment_size();
    Ok(DiskSpace {
        bytes_free: u64::from(stat.blocks_available()) * fragment_bytes,
        bytes_total: u64::from(stat.blocks()) * fragment_bytes,
    })
}

/// Returns the free bytes of the file system.
pub(super) fn free_bytes(directory: &Path) -> io::Result<u64> {
    Ok(disk_space(directory)?.bytes_free)
}

/// Creates a small ballast file if `has_space` is set, and deletes it otherwise. On a full disk, deleting it frees space for the
/// few small records that are written at startup.
pub(super) fn update_ballast_file(directory: &Path, has_space: bool) {
    let path = directory.join("spare");
    let result = if !has_space {
        fs::remove_file(&path)
    } else if path.exists() {
        Ok(())
    } else {
        fs::File::create(&path).and_then(|file| platform::allocate(&file, BALLAST_BYTES))
    };
    if let Err(error) =
        result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    {
        tracing::warn!(%error, "cannot reserve spare space on the disk");
    }
}

/// A compaction filter that keeps every entry. It aborts the compaction before the disk is full, and when the store is closed.
pub(super) struct CompactionGuard {
    directory: PathBuf,
    lifecycle: Arc<Lifecycle>,
    started: SystemTime,
    processed_bytes: usize,
    /// The value of `processed_bytes` at the last check.
    checked_bytes: usize,
}

impl CompactionGuard {
    pub(super) fn new(directory: &Path, lifecycle: Arc<Lifecycle>) -> Self {
        let started = SystemTime::now();
        Self { directory: directory.to_owned(), lifecycle, started, processed_bytes: 0, checked_bytes: 0 }
    }

    fn check_may_continue(&self) -> io::Result<()> {
        if self.lifecycle.time_since_close().is_some_and(|elapsed| elapsed > CLOSING_TIMEOUT) {
            return Err(io::Error::other("the storage engine is closing"));
        }
        match free_bytes(&self.directory)? {
            free if free >= HEADROOM_BYTES / 2 => Ok(()),
            free => {
                Err(io::Error::new(ErrorKind::StorageFull, format!("only {free} bytes are free for compaction")))
            }
        }
    }
}

impl Factory for CompactionGuard {
    fn name(&self) -> &'static str {
        "headroom"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Self::new(&self.directory, self.lifecycle.clone()))
    }
}

impl CompactionFilter for CompactionGuard {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.processed_bytes += item.key().len() + item.value()?.len();
        if self.processed_bytes - self.checked_bytes >= CHECK_INTERVAL_BYTES {
            self.checked_bytes = self.processed_bytes;
            self.check_may_continue()?;
        }
        Ok(Verdict::Keep)
    }

    /// Syncs the compaction's output early. fjall syncs the last table while holding a lock that blocks all reads and commits of
    /// the tree. fjall calls this method just before that sync, so little is left to sync under the lock. fjall does not say which
    /// tree is being compacted, so this method syncs all tables that were modified since the compaction started. Errors are
    /// ignored, because fjall's own sync reports them.
    fn finish(self: Box<Self>) {
        if self.processed_bytes < SYNC_AHEAD_BYTES_MIN {
            return;
        }
        let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
        let tables =
            entries(self.directory.join("keyspaces")).flat_map(|tree| entries(tree.path().join("tables")));
        for table in tables {
            if table.metadata().and_then(|metadata| metadata.modified()).is_ok_and(|time| time >= self.started) {
                let _ = fs::File::open(table.path()).and_then(|file| file.sync_data());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leveled_compaction_needs_space_for_level_0_and_twelve_tables() {
        // A tree with this many tables of 15 bytes in level 0, and this many of 10 bytes in level 6.
        let tree = |level_0: usize, others: usize| [vec![(0, 15); level_0], vec![(6, 10); others]].concat();
        assert_eq!(leveled_output_bytes(tree(0, 0)), 0);
        assert_eq!(leveled_output_bytes(tree(2, 5)), 80);
        assert_eq!(leveled_output_bytes(tree(2, 444)), 150);
        assert_eq!(leveled_output_bytes(tree(0, 7)), 70);
    }
}
