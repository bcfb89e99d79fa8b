//! Splits the store's single *unsharded* LSM tree into *shards*, one tree for each range of keys, while it serves reads and writes.
//!
//! The split advances in key order: keys below the [`SplitBoundary`] are in the shards. Each step commits one *page*, a run of
//! consecutive entries, to the shards together with the new boundary. A crash therefore loses nothing, and the split resumes at the
//! boundary. Tables (SST files) of the unsharded tree are dropped once the boundary has passed them, so the split frees space as it
//! proceeds. Dropping tables can resurrect deleted entries in the unsharded tree. That is harmless, because keys below the boundary
//! are never read from that tree.

use crate::accounting::Measurement;
use crate::compaction::{Compactions, wait_for_recovery};
use crate::engine::{EngineError, Keyspace, LiveData, Mutation, ScanRange};
use crate::headroom::{HEADROOM_BYTES, free_bytes};
use crate::inspection;
use crate::layout::{BOUNDARY_KEY, SHARDS, SplitBoundary};
use crate::store::Store;
use crate::tree::Tree;
use bytes::Bytes;
use fjall::AbstractTree;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

/// A page ends once its keys and values reach this size.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of entries in a page.
const PAGE_ITEMS_MAX: usize = 4096;
/// Number of steps between attempts to drop tables of the unsharded tree.
const STEPS_PER_DROP: u32 = 8;
/// Free space that a step leaves for flushes and other small writes, in addition to the space for compactions.
const FREE_BYTES_MIN: u64 = 2 * HEADROOM_BYTES;
/// Delay before retrying a step or a flush that was not possible, for example because the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A shard above this size is fully compacted once all its keys have been moved, to free memory. Tables that are written in level 0
/// pin their indexes and filters in memory until they are rewritten. The split writes in key order, so these tables do not overlap,
/// and would otherwise reach the last LSM level without a rewrite.
const REWRITE_ABOVE_BYTES: u64 = 256 << 20;

/// Returns how much more free space the split needs, given the live data of each future shard.
///
/// There must be enough space to compact the largest shard. Garbage counts as free space, because compactions reclaim it. With less
/// space, the store would reject writes after the split, and could not even reclaim the space of data that moves to other nodes.
pub(super) fn missing_bytes(shards: &[LiveData], measured: &Measurement) -> u64 {
    let (largest, total) =
        shards.iter().fold((0, 0), |(largest, total), live| (live.bytes.max(largest), total + live.bytes));
    let live_table_bytes = measured.usage.table_bytes.saturating_sub(measured.usage.garbage_bytes);
    // Estimate the largest shard's size on disk from its share of the live data.
    let largest_shard_bytes = u128::from(live_table_bytes) * u128::from(largest) / u128::from(total.max(1));
    let needed_bytes = u64::try_from(largest_shard_bytes).unwrap_or(live_table_bytes) + HEADROOM_BYTES;
    needed_bytes.saturating_sub(measured.available_bytes + measured.usage.garbage_bytes)
}

/// The main loop of the split thread. It sleeps after each step for as long as the step took, and exits when all data has moved.
pub(super) fn run(store: &Store, compactions: &Compactions) -> Result<(), fjall::Error> {
    create_shards(store)?;
    let mut steps = 0;
    while store.view().boundary != SplitBoundary::End {
        if !store.lifecycle.is_running() {
            return Ok(());
        }
        if !has_space(store, compactions)? {
            drop_moved_tables(store)?;
            thread::park_timeout(RETRY_INTERVAL);
            continue;
        }
        let started = Instant::now();
        let first_incomplete_shard = store.view().boundary.complete_shards();
        // After an error, retry with a delay. A fatal error marks the store as broken, so that `is_running` ends the loop.
        if let Err(error) = move_next_page(store) {
            tracing::warn!(%error, "cannot move data into shards");
            thread::park_timeout(RETRY_INTERVAL);
        }
        for shard in first_incomplete_shard..store.view().boundary.complete_shards() {
            let log_progress = steps > 0;
            finish_shard(store, shard, log_progress);
        }
        steps += 1;
        if steps % STEPS_PER_DROP == 0 {
            drop_moved_tables(store)?;
        }
        thread::park_timeout(started.elapsed());
    }
    // At startup, fjall may have replayed journal entries into the unsharded tree, `store.tree(Keyspace::Data)`. Flush them into
    // tables, so that they are dropped too.
    wait_for_recovery(store);
    while store.lifecycle.is_running() && !store.flush(store.tree(Keyspace::Data))? {
        thread::park_timeout(RETRY_INTERVAL);
    }
    drop_moved_tables(store)
}

/// Returns whether another step leaves enough space for running compactions, and for a leveled compaction of any shard.
fn has_space(store: &Store, compactions: &Compactions) -> Result<bool, fjall::Error> {
    let shards = store.trees().filter(|tree| tree.is_shard());
    let reserved_bytes =
        shards.map(Tree::leveled_compaction_bytes).max().unwrap_or(0).max(compactions.pending_bytes());
    Ok(free_bytes(&store.directory)? >= store.memtable_bytes() + reserved_bytes + FREE_BYTES_MIN)
}

fn create_shards(store: &Store) -> Result<(), fjall::Error> {
    if store.shards.get().is_none() {
        let shards =
            (0..SHARDS).map(|shard| Tree::open_shard(&store.database, shard)).collect::<Result<Vec<_>, _>>()?;
        inspection::record_shard_keyspaces(&store.directory, shards.iter().map(Tree::id))?;
        store.shards.get_or_init(|| shards);
    }
    Ok(())
}

fn finish_shard(store: &Store, shard: usize, log_progress: bool) {
    if let Some(tree) = store.shards.get().map(|shards| &shards[shard]) {
        tree.needs_rewrite.store(tree.keyspace.disk_space() > REWRITE_ABOVE_BYTES, Relaxed);
    }
    if log_progress {
        tracing::info!(complete = shard + 1, total = SHARDS, "splitting the store into shards");
    }
}

/// Moves the next page to the shards. The page is read without the writer lock. Commits during that read are recorded in
/// `concurrent_changes`, and applied on top of the page.
fn move_next_page(store: &Store) -> Result<(), EngineError> {
    store.lock_for_commit()?.concurrent_changes = Some(Vec::new());
    let page = read_page(store);
    let mut writer = store.lock_for_commit()?;
    let concurrent_changes = writer.concurrent_changes.take().unwrap_or_default();
    let (mut changes, boundary) = page?;
    // Keep only the changes to keys below the new boundary. For all other keys, `shard_of` returns `None`.
    changes.extend(concurrent_changes.into_iter().filter(|change| boundary.shard_of(change.key()).is_some()));
    changes.push(Mutation::Put {
        space: Keyspace::Meta,
        key: Bytes::from_static(BOUNDARY_KEY),
        value: boundary.encode(),
    });
    store.write(&writer, &changes, boundary)
}

/// Reads the page of entries that starts at the boundary. Returns them as changes, together with the new boundary.
fn read_page(store: &Store) -> Result<(Vec<Mutation>, SplitBoundary), EngineError> {
    let view = store.view();
    let mut changes = Vec::new();
    let mut bytes = 0;
    let mut next = SplitBoundary::End;
    if let SplitBoundary::At(first) = &view.boundary {
        let rest = ScanRange { first: first.clone(), ..ScanRange::everything() };
        store.visit_view(&view, Keyspace::Data, &rest, |key, value| {
            if bytes >= PAGE_BYTES_MAX || changes.len() >= PAGE_ITEMS_MAX {
                next = SplitBoundary::At(Bytes::copy_from_slice(&key));
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len();
            changes.push(Mutation::Put {
                space: Keyspace::Data,
                key: Bytes::from_owner(key),
                value: Bytes::from_owner(value),
            });
            ControlFlow::Continue(())
        })?;
    }
    Ok((changes, next))
}

/// Drops the tables of the unsharded tree that lie entirely below the boundary.
fn drop_moved_tables(store: &Store) -> Result<(), fjall::Error> {
    let tree = &store.tree(Keyspace::Data).keyspace.tree;
    let version = tree.current_version();
    let boundary = store.view().boundary.clone();
    let is_moved = |table: &lsm_tree::Table| boundary.shard_of(table.metadata.key_range.max()).is_some();
    if !version.iter_tables().any(is_moved) {
        return Ok(());
    }
    drop(version);
    match &boundary {
        SplitBoundary::At(key) => tree.drop_range::<&Bytes, _>(..key)?,
        SplitBoundary::End => tree.drop_range::<&Bytes, _>(..)?,
    }
    // Make fjall free the disk space of the dropped tables.
    store.release_obsolete().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_requires_space_for_the_largest_shard_and_counts_garbage_as_free() {
        const GB: u64 = 1_000_000_000;
        let missing_gb = |largest_gb: u64, table_gb: u64, garbage_gb: u64, available_gb: u64| {
            let mut shards = [LiveData { items: 1, bytes: 10 * GB }; SHARDS];
            shards[3].bytes = largest_gb * GB;
            let mut measured = Measurement::default();
            (measured.usage.table_bytes, measured.usage.garbage_bytes) = (table_gb * GB, garbage_gb * GB);
            measured.available_bytes = available_gb * GB + HEADROOM_BYTES;
            missing_bytes(&shards, &measured) / GB
        };
        // The arguments are sizes in GB: the largest shard (the other 15 have 10 GB each), all tables, their garbage, and free space.
        assert_eq!(missing_gb(10, 160, 0, 10), 0);
        assert_eq!(missing_gb(10, 160, 0, 1), 9);
        assert_eq!(missing_gb(10, 80, 0, 5), 0, "compressed data");
        assert_eq!(missing_gb(10, 320, 160, 1), 0, "half of the data has moved away");
        assert_eq!(missing_gb(150, 300, 0, 100), 50, "one hash tag has half of the data");
    }
}
