//! How much disk space compaction needs, and a guard that keeps it from filling the disk.
//!
//! A compaction writes its output before it deletes its input. fjall starts compactions when it opens a store, and cannot continue after
//! one has met a full disk. A store without space for them is therefore opened read-only.

use crate::damage::{Fault, failed};
use crate::engine::DiskSpace;
use crate::inspection::keyspaces;
use crate::lifecycle::Lifecycle;
use crate::manifest;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use nix::fcntl::{FallocateFlags, fallocate};
use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Space that a compaction leaves for flushes, journals and small records.
pub(super) const KEPT_FREE_BYTES: u64 = 16 << 20;
/// Tables below level 0 that a leveled compaction is expected to merge. fjall merges up to 50: in a model of its choices, with 1,200
/// tables and evenly spread keys, 6 % of the compactions took more than 12, and up to 31. Reserving space for those would make stores
/// of earlier releases read-only. In a sharded store, new writes leave space for a whole shard.
const MERGED_TABLES_MAX: u64 = 12;
/// A compaction checks the disk each time it has processed this many bytes.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// How long a compaction may delay closing the store. One that finds only deleted entries never calls the guard, and runs to its end.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(2);
/// The output of a smaller compaction is not synced ahead.
const SYNC_AHEAD_BYTES_MIN: usize = 4 << 20;
const SPARE_BYTES: i64 = 2 << 20;

/// Space requirements of a store that is not open yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableRoom {
    /// Bytes that the largest expected leveled compaction writes before it frees any.
    pub(super) compaction_bytes: u64,
    /// Bytes of tables that are in no version. fjall deletes them when it opens the store.
    pub(super) orphan_bytes: u64,
}

impl TableRoom {
    /// Measures the files in the engine's directory. `shards` has the IDs of the keyspaces that fjall does not compact.
    pub(super) fn of(directory: &Path, shards: &[u64]) -> Result<Self, Fault> {
        let mut room = Self::default();
        for keyspace in keyspaces(&directory.join("keyspaces"))? {
            let tables = manifest::read_tables(&keyspace)?;
            let levels: HashMap<u64, u8> = tables.into_iter().map(|table| (table.id, table.level)).collect();
            let (folder, mut current) = (keyspace.join("tables"), Vec::new());
            for file in fs::read_dir(&folder).map_err(failed(&folder))?.flatten() {
                let bytes = file.metadata().map_or(0, |metadata| metadata.len());
                let id = file.file_name().to_str().and_then(|name| name.parse().ok());
                match id.and_then(|id: u64| levels.get(&id)) {
                    Some(&level) => current.push((level, bytes)),
                    None => room.orphan_bytes += bytes,
                }
            }
            if !shards.iter().any(|id| keyspace.ends_with(id.to_string())) {
                room.compaction_bytes = room.compaction_bytes.max(leveled_bytes(current));
            }
        }
        Ok(room)
    }
}

/// Bytes that the largest expected leveled compaction of a tree writes, from the level and size of each table: all of level 0, and some
/// tables of the other levels.
pub(super) fn leveled_bytes(tables: impl IntoIterator<Item = (u8, u64)>) -> u64 {
    let (mut level_0, mut others, mut largest) = (0, 0, 0);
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

/// Free and total bytes of the file system.
pub(super) fn disk_space(directory: &Path) -> io::Result<DiskSpace> {
    let stat = nix::sys::statvfs::statvfs(directory)?;
    let fragment_bytes = stat.fragment_size();
    Ok(DiskSpace {
        bytes_free: stat.blocks_available() * fragment_bytes,
        bytes_total: stat.blocks() * fragment_bytes,
    })
}

/// Free bytes of the file system.
pub(super) fn free_bytes(directory: &Path) -> io::Result<u64> {
    Ok(disk_space(directory)?.bytes_free)
}

/// Keeps a small file while the disk has enough space, and deletes it otherwise: each start writes a few small records.
pub(super) fn keep_spare_room(directory: &Path, enough: bool) {
    let path = directory.join("spare");
    let kept = if !enough {
        fs::remove_file(&path)
    } else if path.exists() {
        Ok(())
    } else {
        let length = SPARE_BYTES;
        fs::File::create(&path).and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, length)?))
    };
    if let Err(error) = kept.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    {
        tracing::warn!(%error, "cannot reserve spare space on the disk");
    }
}

/// A compaction filter that keeps every entry. It aborts the compaction before the disk is full, and when the store is closed.
pub(super) struct CompactionGuard {
    directory: PathBuf,
    lifecycle: Arc<Lifecycle>,
    began: SystemTime,
    processed_bytes: usize,
    checked_bytes: usize,
}

impl CompactionGuard {
    pub(super) fn new(directory: &Path, lifecycle: Arc<Lifecycle>) -> Self {
        let began = SystemTime::now();
        Self { directory: directory.to_owned(), lifecycle, began, processed_bytes: 0, checked_bytes: 0 }
    }

    fn check(&self) -> io::Result<()> {
        if self.lifecycle.closing_for().is_some_and(|elapsed| elapsed > CLOSING_TIMEOUT) {
            return Err(io::Error::other("the storage engine is closing"));
        }
        match free_bytes(&self.directory)? {
            free if free >= KEPT_FREE_BYTES / 2 => Ok(()),
            free => {
                Err(io::Error::new(ErrorKind::StorageFull, format!("only {free} bytes are free for compaction")))
            }
        }
    }
}

impl Factory for CompactionGuard {
    fn name(&self) -> &'static str {
        "room"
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
            self.check()?;
        }
        Ok(Verdict::Keep)
    }

    /// fjall syncs the last table of a compaction while it holds the lock that all reads and commits of the tree need. This runs just
    /// before, and leaves it little to sync. fjall does not say which tree is compacted, and reports any error by its own sync.
    fn finish(self: Box<Self>) {
        if self.processed_bytes < SYNC_AHEAD_BYTES_MIN {
            return;
        }
        let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
        let tables =
            entries(self.directory.join("keyspaces")).flat_map(|tree| entries(tree.path().join("tables")));
        for table in tables {
            if table.metadata().and_then(|metadata| metadata.modified()).is_ok_and(|time| time >= self.began) {
                let _ = fs::File::open(table.path()).and_then(|file| file.sync_data());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leveled_compaction_takes_level_0_and_a_dozen_tables() {
        let tree = |level_0: usize, others: usize| [vec![(0, 15); level_0], vec![(6, 10); others]].concat();
        assert_eq!(leveled_bytes(tree(0, 0)), 0);
        assert_eq!(leveled_bytes(tree(2, 5)), 80);
        assert_eq!(leveled_bytes(tree(2, 444)), 150);
        assert_eq!(leveled_bytes(tree(0, 7)), 70);
    }
}
