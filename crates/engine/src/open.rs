//! Creates and opens the *store*: a database of fjall, the LSM engine.
//!
//! The store has one LSM tree for each [`Keyspace`]. The data keyspace is gradually split into [`SHARDS`] more
//! trees, the *shards*. The [`SplitBoundary`] records how far the split has advanced.

use crate::corruption::{OpenError, is_corruption};
use crate::engine::Keyspace;
use crate::headroom::CompactionGuard;
use crate::layout::{BOUNDARY_KEY, SHARDS, SplitBoundary};
use crate::lifecycle::Lifecycle;
use crate::platform;
use crate::store::OpenedTrees;
use crate::tree::{Tree, shard_name};
use fjall::compaction::filter::Factory;
use fjall::{AbstractTree, CompressionType, Database, DatabaseBuilder};
use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// Number of fjall's background threads. They rotate journals, maintain [`Keyspace::Meta`], finish recovery, and flush any memtable
/// that outgrows fjall's limit. The threads queue work for each other through a bounded channel, so a single thread could deadlock
/// when that channel is full. The first thread never compacts: it requeues such requests in a busy loop until another thread takes
/// them. With only two threads, it would occupy a CPU for the duration of every compaction.
const WORKER_THREADS: usize = 3;

/// Creates an empty store atomically. fjall can neither open nor recreate a store whose creation was interrupted.
pub(super) fn create(directory: &Path) -> Result<(), fjall::Error> {
    let mut name = directory.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let staging = directory.with_file_name(name);
    if staging.exists() {
        fs::remove_dir_all(&staging)?;
    }
    let database = builder(&staging).open()?;
    drop(open_keyspaces(&database)?);
    drop(database);
    platform::sync_recursively(&staging)?;
    fs::rename(&staging, directory)?;
    Ok(File::open(directory.parent().unwrap_or(Path::new("/")))?.sync_all()?)
}

/// Opens an existing store. `is_read_only` means that the disk has no space for a compaction. fjall then starts no background work,
/// but still accepts commits, such as those that a node makes at startup.
pub(super) fn open(
    directory: &Path,
    cache_bytes: u64,
    open_tables_max: usize,
    lifecycle: &Arc<Lifecycle>,
    is_read_only: bool,
) -> Result<OpenedTrees, OpenError> {
    let open = || {
        // This compaction filter aborts a compaction before the disk is full, and when the store is closed.
        let guard: Arc<dyn Factory> = Arc::new(CompactionGuard::new(directory, lifecycle.clone()));
        let builder = builder(directory)
            .cache_size(cache_bytes)
            .max_cached_files(Some(open_tables_max))
            .with_compaction_filter_factories(Arc::new(move |_: &str| Some(guard.clone())));
        let database = if is_read_only { builder.worker_threads_unchecked(0) } else { builder }.open()?;
        let opened = open_trees(database)?;
        if is_read_only {
            opened.as_ref().map(flush_recovered).transpose()?;
        }
        Ok(opened)
    };
    let corrupt = |problem: &str| OpenError::Corrupt(format!("{}: {problem}", directory.display()));
    // fjall panics on some kinds of corrupt files.
    match catch_unwind(AssertUnwindSafe(open)).map_err(|_| corrupt("the storage engine panicked"))? {
        Ok(opened) => opened.ok_or_else(|| corrupt("a shard or the layout record is missing")),
        Err(error) if is_corruption(&error) => Err(corrupt(&error.to_string())),
        Err(error) => Err(OpenError::Io(format!("{}: {error}", directory.display()))),
    }
}

fn builder(directory: &Path) -> DatabaseBuilder<Database> {
    Database::builder(directory)
        // Disable fjall's limit, because this crate's maintenance thread limits the size of the journals.
        .max_journaling_size(u64::MAX)
        .worker_threads(WORKER_THREADS)
        // Tables are compressed. Compressing the journal would only delay commits.
        .journal_compression(CompressionType::None)
}

fn open_keyspaces(database: &Database) -> Result<[Tree; 4], fjall::Error> {
    let open = |space| Tree::open_keyspace(database, space);
    Ok([open(Keyspace::Data)?, open(Keyspace::Hints)?, open(Keyspace::Meta)?, open(Keyspace::Slots)?])
}

/// Opens all trees. Returns `None` if the stored `SplitBoundary` cannot be decoded, or if a shard is missing.
fn open_trees(database: Database) -> Result<Option<OpenedTrees>, fjall::Error> {
    let spaces = open_keyspaces(&database)?;
    let shards = OnceLock::new();
    let Some(encoded) = spaces[Keyspace::Meta as usize].keyspace.get(BOUNDARY_KEY)? else {
        return Ok(Some(OpenedTrees { spaces, shards, boundary: SplitBoundary::START, database }));
    };
    let has_shards = (0..SHARDS).all(|shard| database.keyspace_exists(&shard_name(shard)));
    let Some(boundary) = SplitBoundary::decode(&encoded).filter(|_| has_shards) else { return Ok(None) };
    let trees = (0..SHARDS).map(|shard| Tree::open_shard(&database, shard)).collect::<Result<Vec<_>, _>>()?;
    Ok(Some(OpenedTrees { spaces, shards: trees.into(), boundary, database }))
}

/// Flushes each tree that has more than two sealed memtables after recovery. fjall blocks commits while a tree has four sealed
/// memtables. A read-only store has no background threads that flush, so without this function a commit could block forever.
fn flush_recovered(opened: &OpenedTrees) -> Result<(), fjall::Error> {
    // A flush may drop the overwritten versions below a given sequence number. With zero, it drops none.
    let trees = opened.spaces.iter().chain(opened.shards.get().into_iter().flatten());
    for keyspace in trees.map(|tree| &tree.keyspace).filter(|keyspace| keyspace.sealed_memtable_count() > 2) {
        keyspace.tree.flush(&keyspace.tree.get_flush_lock(), /* keep_all_versions */ 0)?;
    }
    Ok(())
}
