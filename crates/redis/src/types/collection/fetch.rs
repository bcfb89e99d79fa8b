//! Loads the pages of a collection. Each page is checked against the hash in its parent, so it may come from any source.

use super::Collection;
use crate::collections::{MissingPages, PageRef, Tree};
use crate::protocol::error::CommandError;
use crate::store::Consistency;
use bytes::Bytes;
use dynamo::object::{Object, Payload};
use std::collections::BTreeSet;

/// The number of bytes that a command reads in each step, if it processes a collection in steps.
pub(crate) const STEP_BYTES: usize = 8 << 20;
/// Maximum number of pages to read in one batch.
const BATCH_PAGES_MAX: usize = 256;
/// A command yields after a batch with this many pages.
const YIELD_PAGES_MIN: usize = 16;
/// A command also yields after this many lookups.
const YIELD_LOOKUPS: usize = 1024;
/// This many lookups in a tree count as one page towards the time slice of a program.
const LOOKUPS_PER_PAGE: usize = 16;
/// Each page counts as this many [steps](crate::store::CommandStore::spend_steps) towards the time slice of a read outside a program.
/// The read then restarts on another thread before it fetches more than 512 pages.
const READ_STEPS_PER_PAGE: usize = 1024;
/// Number of [possibly large](PageRef::may_be_large) pages in the first batch. Later batches get more such pages,
/// as long as the batches turn out to be small.
const LARGE_PAGES_INITIAL: usize = 4;

impl Collection<'_> {
    /// Prefetches the pages that `visit` needs for each of `items`, in batches instead of one at a time.
    pub(crate) async fn prefetch<T: Sync>(
        &mut self,
        tree: usize,
        items: &[T],
        visit: impl Fn(&mut Tree, &T) -> Result<(), MissingPages> + Send + Sync,
    ) -> Result<(), CommandError> {
        let is_complete = self.try_prefetch(tree, items, visit, self.read_bytes_max()).await?;
        if is_complete { Ok(()) } else { Err(self.reads_too_much()) }
    }

    /// Prefetches the pages needed to look up these keys.
    pub(crate) async fn prefetch_keys(&mut self, tree: usize, keys: &[Bytes]) -> Result<(), CommandError> {
        self.prefetch(tree, keys, |tree, key| tree.load_key(key)).await
    }

    /// Like `prefetch_keys`, but stops after `STEP_BYTES`. It is for commands that may not get to all keys.
    pub(crate) async fn prefetch_some_keys(&mut self, tree: usize, keys: &[Bytes]) -> Result<(), CommandError> {
        self.try_prefetch(tree, keys, |tree, key| tree.load_key(key), STEP_BYTES).await.map(drop)
    }

    /// Like `prefetch`, but returns `false` as soon as the pages in memory exceed `bytes_max`.
    pub(super) async fn try_prefetch<T: Sync>(
        &mut self,
        tree: usize,
        items: &[T],
        visit: impl Fn(&mut Tree, &T) -> Result<(), MissingPages> + Send + Sync,
        bytes_max: usize,
    ) -> Result<bool, CommandError> {
        if items.len() >= LOOKUPS_PER_PAGE {
            self.store.spend_pages(items.len() / LOOKUPS_PER_PAGE)?;
        }
        loop {
            let mut missing = BTreeSet::new();
            for (count, item) in (1..).zip(items) {
                if count % YIELD_LOOKUPS == 0 && !self.store.is_program() {
                    tokio::task::yield_now().await;
                }
                if let Err(MissingPages(pages)) = visit(&mut self.trees[tree], item) {
                    missing.extend(pages);
                }
            }
            if missing.is_empty() {
                return Ok(true);
            }
            if !Box::pin(self.try_fetch(tree, missing.into_iter().collect(), bytes_max)).await? {
                return Ok(false);
            }
        }
    }

    /// Evicts clean pages from memory. They still count towards the data that a transaction may read.
    pub(crate) fn evict_clean_pages(&mut self) {
        self.read_bytes = 0;
        self.trees.iter_mut().for_each(Tree::evict_clean_pages);
    }

    /// Evicts the clean pages if much data has been read. The evicted pages stop counting towards a transaction's
    /// limit on reads, so that it can read other pages. The command must retain only a bounded number of bytes
    /// from the evicted pages.
    pub(crate) fn release_pages(&mut self) {
        if self.read_bytes > STEP_BYTES / 2 {
            self.evict_clean_pages();
            self.store.inner.release_pages();
        }
    }

    /// Returns the maximum size of the pages in memory.
    pub(super) fn read_bytes_max(&self) -> usize {
        self.store.limits().connection_reply_bytes_max
    }

    fn reads_too_much(&self) -> CommandError {
        CommandError::ReadTooLarge { bytes_max: self.read_bytes_max() }
    }

    /// Fetches pages, or fails if they exceed the limit.
    pub(super) async fn fetch(&mut self, tree: usize, pages: Vec<PageRef>) -> Result<(), CommandError> {
        if self.try_fetch(tree, pages, self.read_bytes_max()).await? { Ok(()) } else { Err(self.reads_too_much()) }
    }

    /// Fetches pages from the nearest replica. If a page is missing or has the wrong hash there, reads it
    /// from a quorum, without fallbacks or read leases. Returns `false` as soon as the pages in memory exceed `bytes_max`.
    async fn try_fetch(
        &mut self,
        tree: usize,
        mut pages: Vec<PageRef>,
        bytes_max: usize,
    ) -> Result<bool, CommandError> {
        self.store.spend_time_slice(pages.len() * READ_STEPS_PER_PAGE)?;
        // A program never waits for a read, so it loses nothing by reading large pages one at a time.
        let large_pages_max = if self.store.inner.cluster().is_some() { BATCH_PAGES_MAX } else { 1 };
        let nearest = Consistency { read: Some(1), ..Consistency::default() };
        for consistency in [nearest, Consistency { strict: true, ..Consistency::default() }] {
            let mut not_found = Vec::new();
            let mut remaining = &pages[..];
            let mut large_pages = LARGE_PAGES_INITIAL;
            while !remaining.is_empty() {
                large_pages = large_pages.clamp(1, large_pages_max);
                let batch = take_batch(&mut remaining, large_pages);
                let bytes_before = self.read_bytes;
                let keys = batch.iter().map(|page| self.page_key(page.number)).collect();
                let objects = self.store.get_all(keys, consistency).await;
                for (&page, object) in batch.iter().zip(objects) {
                    let object = if consistency == nearest { object.unwrap_or_default() } else { object? };
                    let is_found = self.supply(tree, page, &object);
                    not_found.extend((!is_found).then_some(page));
                }
                if self.read_bytes > bytes_max {
                    return Ok(false);
                }
                // Yield, because local pages arrive without a wait. Otherwise the command would never let other
                // tasks run.
                if batch.len() >= YIELD_PAGES_MIN && !self.store.is_program() {
                    tokio::task::yield_now().await;
                }
                let is_small = self.read_bytes - bytes_before < STEP_BYTES / 4;
                large_pages = if is_small { large_pages * 4 } else { large_pages / 2 };
            }
            if not_found.is_empty() {
                return Ok(true);
            }
            pages = not_found;
        }
        Err(CommandError::MissingPages)
    }

    /// Adds a page to a tree, if any of the object's concurrent values has the expected hash. Returns whether one has.
    fn supply(&mut self, tree: usize, page: PageRef, object: &Object) -> bool {
        self.read_bytes += object.encoded_len();
        object.siblings().any(|(_, value)| match &value.payload {
            Payload::Bytes(content) => self.trees[tree].supply(page, content.clone()),
            Payload::Tombstone => false,
        })
    }
}

/// Removes and returns the first pages, of which at most `large_max` may be large.
fn take_batch<'a>(pages: &mut &'a [PageRef], large_max: usize) -> &'a [PageRef] {
    let mut large = 0;
    let fits = |page: &&PageRef| {
        large += usize::from(page.may_be_large());
        large <= large_max
    };
    let batch;
    (batch, *pages) = pages.split_at(pages.iter().take(BATCH_PAGES_MAX).take_while(fits).count());
    batch
}
