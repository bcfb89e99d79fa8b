//! Reads many entries of a collection, in batches whose size in bytes is bounded.

use super::Collection;
use super::fetch::STEP_BYTES;
use crate::collections::{Entry, MissingPages, Tree};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use std::ops::Range;

/// Number of entries in the first batch.
const BATCH_ENTRIES: u64 = 256;
/// Maximum number of entries in a batch.
const BATCH_ENTRIES_MAX: u64 = 1 << 16;
/// The number of entries is adapted, to keep the size of a batch below this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// The order in which a range is traversed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the lowest index to the highest.
    Forward,
    /// From the highest index to the lowest.
    Backward,
}

/// What a walk does with the entries that it has visited.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// It retains them, so they count towards the data that a transaction may read.
    Collect,
    /// It retains at most a few, so their pages can be [released](Collection::release_pages).
    Search,
}

impl Collection<'_> {
    /// Calls `visit` for each entry in a range of indexes, in the given direction, until it returns `false`.
    pub(crate) async fn walk(
        &mut self,
        tree: usize,
        range: Range<u64>,
        direction: Direction,
        visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        self.visit_ranges(tree, vec![range], direction, Purpose::Collect, visit).await
    }

    /// Like `walk`, but for a sequence of ranges, whose pages are fetched together.
    pub(crate) async fn walk_ranges(
        &mut self,
        tree: usize,
        ranges: Vec<Range<u64>>,
        direction: Direction,
        visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        self.visit_ranges(tree, ranges, direction, Purpose::Collect, visit).await
    }

    /// Like `walk`, but can visit more data than a transaction may hold. `visit` must retain only a bounded part of it.
    pub(crate) async fn search(
        &mut self,
        tree: usize,
        range: Range<u64>,
        direction: Direction,
        visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        self.release_pages();
        self.visit_ranges(tree, vec![range], direction, Purpose::Search, visit).await?;
        self.release_pages();
        Ok(())
    }

    /// Like [`map_keys`](Self::map_keys), but can read more data than a transaction may hold. `look_up` must not change the tree.
    ///
    /// It visits the keys in ascending order, so that it can release the pages behind it. It requests as many pages together as fit
    /// into memory, because a program runs again for each request to another hash slot.
    pub(crate) async fn search_keys<T: Clone + Default>(
        &mut self,
        tree: usize,
        keys: &[Bytes],
        look_up: impl Fn(&mut Tree, &Bytes) -> Result<T, MissingPages> + Send + Sync,
    ) -> Result<Vec<T>, CommandError> {
        let mut sorted: Vec<(&Bytes, usize)> = keys.iter().zip(0..).collect();
        sorted.sort_unstable();
        let mut results = vec![T::default(); keys.len()];
        let mut remaining = &sorted[..];
        let mut batch_size = keys.len();
        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(batch_size.min(remaining.len()));
            let load = |tree: &mut Tree, (key, _): &(&Bytes, usize)| tree.load_key(key);
            if batch.len() > 1 && !self.try_prefetch(tree, batch, load, STEP_BYTES).await? {
                batch_size = batch.len().div_ceil(16);
            } else {
                for &(key, position) in batch {
                    results[position] = self.with_tree(tree, |tree| look_up(tree, key)).await?;
                }
                remaining = rest;
            }
            self.release_pages();
        }
        Ok(results)
    }

    async fn visit_ranges(
        &mut self,
        tree: usize,
        mut remaining: Vec<Range<u64>>,
        direction: Direction,
        purpose: Purpose,
        mut visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        let length = self.trees[tree].len();
        let mut batch_size = BATCH_ENTRIES;
        let bytes_max = if purpose == Purpose::Search { STEP_BYTES } else { self.read_bytes_max() };
        remaining.iter_mut().for_each(|range| range.end = range.end.min(length));
        remaining.reverse();
        while !remaining.is_empty() {
            let mut after_batch = remaining.clone();
            let parts = pop_ranges(&mut after_batch, batch_size, direction);
            if batch_size > 1 && !self.try_prefetch(tree, &parts, Tree::load, bytes_max).await? {
                batch_size = (batch_size / 16).max(1);
            } else {
                let mut bytes = 0;
                for part in parts {
                    let entries = self.with_tree(tree, |tree| tree.range(part.clone())).await?;
                    bytes += entries.iter().map(Entry::bytes).sum::<usize>();
                    let mut entries: Vec<_> = part.zip(entries).collect();
                    if direction == Direction::Backward {
                        entries.reverse();
                    }
                    for (index, entry) in entries {
                        if !visit(index, entry)? {
                            return Ok(());
                        }
                    }
                }
                let is_small = bytes < BATCH_BYTES / 4;
                batch_size = if is_small { batch_size * 4 } else { batch_size / 2 }.clamp(1, BATCH_ENTRIES_MAX);
                remaining = after_batch;
            }
            match purpose {
                Purpose::Collect => self.evict_clean_pages(),
                Purpose::Search => self.release_pages(),
            }
        }
        Ok(())
    }

    /// Returns the entries in a range of indexes. Fails if they exceed the maximum reply size.
    pub(crate) async fn entries(&mut self, tree: usize, range: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        let bytes_max = self.store.limits().connection_reply_bytes_max;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let add = |_, entry: Entry| {
            bytes += entry.bytes();
            entries.push(entry);
            CommandError::check_elements(bytes, size_of_val(&entries[..]), bytes_max).map(|()| true)
        };
        self.walk(tree, range, Direction::Forward, add).await?;
        Ok(entries)
    }

    /// Returns as many of the first entries in a range of indexes as fit into `STEP_BYTES`, but at least one.
    pub(crate) async fn first_entries(
        &mut self,
        tree: usize,
        range: Range<u64>,
    ) -> Result<Vec<Entry>, CommandError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let add = |_, entry: Entry| {
            bytes += entry.bytes() + size_of::<Entry>();
            entries.extend((bytes <= STEP_BYTES || entries.is_empty()).then_some(entry));
            Ok(bytes < STEP_BYTES)
        };
        self.search(tree, range, Direction::Forward, add).await?;
        Ok(entries)
    }

    /// Estimates the total size in bytes of all pages except the roots, by sampling the first entries of each tree.
    pub(crate) async fn estimate_page_bytes(&mut self) -> Result<u64, CommandError> {
        let mut bytes = 0;
        for tree in (0..self.trees.len()).filter(|&tree| !self.trees[tree].is_leaf()).collect::<Vec<_>>() {
            let sample = self.first_entries(tree, 0..BATCH_ENTRIES).await?;
            let sampled: usize = sample.iter().map(|entry| entry.bytes() + 2).sum();
            bytes += self.trees[tree].len() * sampled as u64 / (sample.len() as u64).max(1);
        }
        Ok(bytes)
    }
}

/// Removes up to `count` indexes from `remaining`, starting with its last range, and returns them as ranges. Going backward, it
/// takes the highest indexes of each range first.
fn pop_ranges(remaining: &mut Vec<Range<u64>>, mut count: u64, direction: Direction) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    while count > 0
        && let Some(mut range) = remaining.pop()
    {
        let taken = count.min(range.end.saturating_sub(range.start));
        let part = match direction {
            Direction::Forward => range.start..range.start + taken,
            Direction::Backward => range.end - taken..range.end,
        };
        range = match direction {
            Direction::Forward => part.end..range.end,
            Direction::Backward => range.start..part.start,
        };
        remaining.extend((!range.is_empty()).then_some(range));
        parts.extend((taken > 0).then_some(part));
        count -= taken;
    }
    parts
}
