//! The interface through which commands access a collection: a hash, set, list, sorted set or stream.
//!
//! A collection consists of one or more B-trees, whose nodes are called *pages*. The collection's key stores its `Head`: the root
//! pages and metadata. Every other page has its own hidden key in the same hash slot. Pages are read on demand, and written together
//! by `save`. Data level 1 has no pages: there, each tree is *flat*, a single node of any size.
//!
//! In a transaction, a page that has not been read yet aborts the command, and the transaction is retried with that page. Outside a
//! transaction, a page may change after the head was read. Its hash then fails to match its parent page, and the command restarts.

mod fetch;
mod scan;

use super::legacy;
use crate::collections::{Entry, Head, MissingPages, PageKey, Tree, hash_prefixed};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::store::{Causality, Write};
use bytes::Bytes;
use dynamo::object::{Context, FieldExpiry, Kind, Payload, Visible, pack_expiring_hash, pack_string, pack_tree};
use dynamo::token::slot;
use prost::Message;
use std::collections::BTreeSet;
use std::ops::Range;

/// Number of entries that `walk_ranges` reads in its first batch.
const WALK_ENTRIES: u64 = 256;
/// Maximum number of entries that `walk_ranges` reads in one batch.
const WALK_ENTRIES_MAX: u64 = 1 << 16;
/// `walk_ranges` adapts the number of entries, to keep the size of a batch below this many bytes.
const WALK_BYTES: usize = 1 << 20;

/// Maximum number of unused pages that a command deletes itself. The limit is low because deleting a page reads it first, and a page
/// may contain an element of 8 MiB. The remaining pages are left to the garbage collector.
const PAGE_DELETES_MAX: usize = 3;
/// This page is not a tree node. It contains the name of the key that owns the pages.
const OWNER_PAGE: u64 = 0;
/// Pages never expire, even if their collection does.
const NO_EXPIRY: Option<u64> = None;

pub(super) const CORRUPT: CommandError = CommandError::Fixed("ERR the collection cannot be read");

/// Overwrites `key` with the collection at `source`, including its expiry time. `found` is the result of reading `source`. If
/// `is_moved` is set and both keys are in the same hash slot, the pages are reused instead of copied.
pub(crate) async fn copy_to(
    (from, source): (&Store<'_>, &Bytes),
    found: &ReadResult,
    (to, key): (&Store<'_>, &Bytes),
    is_moved: bool,
) -> Result<(), CommandError> {
    let Some(visible) = found.visible() else { return Ok(to.delete(key.clone()).await.map(drop)?) };
    let mut collection = Collection::from_read(from, source, visible.kind, found)?;
    let reuses_pages = is_moved && slot(&collection.stored_key()) == slot(&to.stored_key(key));
    // `tree()` is `None` for the format of data level 1. `head.id` is 0 if the collection has only root pages.
    if visible.encoded_head().is_some() && (collection.head.id == 0 || reuses_pages) {
        (collection.store, collection.key) = (to, key);
        if collection.head.id > 0 {
            collection.put_owner(Causality::Overwrite).await?;
        }
        return collection.save().await;
    }
    let mut trees = Vec::with_capacity(collection.trees.len());
    for tree in 0..collection.trees.len() {
        trees.push(collection.entries(tree, 0..u64::MAX).await?);
    }
    let mut copy = Collection::from_trees(to, key, visible.kind, trees);
    (copy.expires_at_ms, copy.head.metadata) = (visible.expires_at_ms, collection.head.metadata);
    copy.field_expiry = collection.field_expiry;
    copy.save().await
}

/// Removes up to `count` indexes from `remaining`, starting with its last range, and returns them as ranges. If `backwards` is set,
/// takes the highest indexes of each range first.
fn pop_ranges(remaining: &mut Vec<Range<u64>>, mut count: u64, backwards: bool) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    while count > 0
        && let Some(mut range) = remaining.pop()
    {
        let taken = count.min(range.end.saturating_sub(range.start));
        let part = if backwards { range.end - taken..range.end } else { range.start..range.start + taken };
        range = if backwards { range.start..part.start } else { part.end..range.end };
        remaining.extend((!range.is_empty()).then_some(range));
        parts.extend((taken > 0).then_some(part));
        count -= taken;
    }
    parts
}

/// Creates a tree from entries in ascending order. At data level 1 the tree is flat, because the cluster may contain servers
/// that cannot read pages.
fn new_tree(store: &Store<'_>, entries: Vec<Entry>) -> Tree {
    if store.supports_trees() { Tree::from_entries(entries) } else { Tree::flat(entries) }
}

fn new_head(metadata: Bytes) -> Head {
    Head { next_number: 1, metadata, ..Head::default() }
}

/// Decodes a collection's trees and head from `visible`, the value of its key. The result has at least one tree.
pub(crate) fn decode(visible: Visible<'_>) -> Result<(Vec<Tree>, Head), CommandError> {
    let Some(tree) = visible.encoded_head() else {
        let (trees, metadata) = legacy::read(visible)?;
        return Ok((trees.into_iter().map(Tree::flat).collect(), new_head(metadata)));
    };
    let mut head = Head::decode(tree).map_err(|_| CORRUPT)?;
    let roots = std::mem::take(&mut head.roots).into_iter();
    let trees: Vec<Tree> = roots.map(Tree::decode).collect::<Option<_>>().ok_or(CORRUPT)?;
    if trees.is_empty() { Err(CORRUPT) } else { Ok((trees, head)) }
}

/// Returns the keys under which a tree stores these members or fields: each name, [prefixed with its hash](hash_prefixed).
pub(crate) fn hash_prefixed_keys(names: &[Bytes]) -> Vec<Bytes> {
    names.iter().map(|name| hash_prefixed(name)).collect()
}

/// A collection opened by a command.
pub(crate) struct Collection<'a> {
    pub(super) store: &'a Store<'a>,
    key: &'a Bytes,
    kind: Kind,
    head: Head,
    /// The data type defines what each tree contains. For example, a sorted set has one tree by score and one by name. In the
    /// methods, the parameter `tree` is an index into this list.
    trees: Vec<Tree>,
    /// The page numbers of removed trees. `save` frees these pages.
    unused_pages: Vec<u64>,
    pub(super) expires_at_ms: Option<u64>,
    /// The expiry times of fields, if this is a hash with expiring fields.
    pub(crate) field_expiry: Option<FieldExpiry>,
    /// Whether the key exists.
    pub(crate) exists: bool,
    /// Bytes of pages that were fetched since the last `evict_clean_pages`. `fetch` fails if they exceed the maximum reply size.
    read_bytes: usize,
}

impl<'a> Collection<'a> {
    /// Opens the collection at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes, kind: Kind) -> Result<Self, CommandError> {
        Self::from_read(store, key, kind, &store.read(key).await?)
    }

    /// Opens the collection at a key that has already been read.
    pub(crate) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        kind: Kind,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        let mut collection = Self::from_trees(store, key, kind, vec![Vec::new()]);
        let Some(visible) = found.visible_as(kind)? else { return Ok(collection) };
        (collection.exists, collection.expires_at_ms) = (true, visible.expires_at_ms);
        collection.field_expiry = visible.field_expiry();
        (collection.trees, collection.head) = decode(visible)?;
        Ok(collection)
    }

    /// Creates a collection with these entries in its trees. Saving it replaces the key's current value.
    pub(crate) fn from_trees(store: &'a Store<'a>, key: &'a Bytes, kind: Kind, trees: Vec<Vec<Entry>>) -> Self {
        Self {
            store,
            key,
            kind,
            head: new_head(Bytes::new()),
            trees: trees.into_iter().map(|entries| new_tree(store, entries)).collect(),
            unused_pages: Vec::new(),
            expires_at_ms: None,
            field_expiry: None,
            exists: false,
            read_bytes: 0,
        }
    }

    /// Returns the number of entries in the first tree.
    pub(crate) fn len(&self) -> u64 {
        self.trees[0].len()
    }

    /// Appends a tree with these entries, which must be in ascending order.
    pub(crate) fn add_tree(&mut self, entries: Vec<Entry>) {
        self.insert_tree(self.trees.len(), entries);
    }

    /// Inserts a tree at `index`. Its entries must be in ascending order.
    pub(crate) fn insert_tree(&mut self, index: usize, entries: Vec<Entry>) {
        self.trees.insert(index, new_tree(self.store, entries));
    }

    /// Removes a tree and all of its entries.
    pub(crate) async fn remove_tree(&mut self, tree: usize) -> Result<(), CommandError> {
        let length = self.trees[tree].len();
        self.with_tree(tree, |tree| tree.remove(0..length)).await?;
        let changes = self.trees.remove(tree).take_changes(&mut self.head.next_number);
        self.unused_pages.extend(changes.unused);
        Ok(())
    }

    /// Returns the metadata that is specific to the data type.
    pub(crate) fn metadata(&self) -> Bytes {
        self.head.metadata.clone()
    }

    /// Replaces the metadata that is specific to the data type.
    pub(crate) fn set_metadata(&mut self, metadata: Bytes) {
        self.head.metadata = metadata;
    }

    /// Returns the collection's trees.
    pub(crate) fn trees(&self) -> &[Tree] {
        &self.trees
    }

    /// Executes an operation on a tree, fetching missing pages and retrying until it succeeds. The operation must change nothing
    /// when it reports missing pages.
    pub(crate) async fn with_tree<T>(
        &mut self,
        tree: usize,
        mut operation: impl FnMut(&mut Tree) -> Result<T, MissingPages> + Send,
    ) -> Result<T, CommandError> {
        loop {
            match operation(&mut self.trees[tree]) {
                Ok(result) => return Ok(result),
                Err(MissingPages(pages)) => Box::pin(self.fetch(tree, pages)).await?,
            }
        }
    }

    /// Prefetches the pages that `visit` needs for each of `items`, in batches instead of one at a time.
    pub(crate) async fn prefetch<T: Sync>(
        &mut self,
        tree: usize,
        items: &[T],
        visit: impl Fn(&mut Tree, &T) -> Result<(), MissingPages> + Send + Sync,
    ) -> Result<(), CommandError> {
        loop {
            let mut missing = BTreeSet::new();
            for item in items {
                if let Err(MissingPages(pages)) = visit(&mut self.trees[tree], item) {
                    missing.extend(pages);
                }
            }
            if missing.is_empty() {
                return Ok(());
            }
            Box::pin(self.fetch(tree, missing.into_iter().collect())).await?;
        }
    }

    /// Prefetches the pages needed to look up these keys.
    pub(crate) async fn prefetch_keys(&mut self, tree: usize, keys: &[Bytes]) -> Result<(), CommandError> {
        self.prefetch(tree, keys, |tree, key| tree.load_key(key)).await
    }

    /// Executes an operation on a tree for each key, after prefetching their pages.
    pub(crate) async fn map_keys<T>(
        &mut self,
        tree: usize,
        keys: &[Bytes],
        operation: impl Fn(&mut Tree, &Bytes) -> Result<T, MissingPages> + Send + Sync,
    ) -> Result<Vec<T>, CommandError> {
        if keys.len() > 1 {
            self.prefetch_keys(tree, keys).await?;
        }
        let mut results = Vec::with_capacity(keys.len());
        for key in keys {
            results.push(self.with_tree(tree, |tree| operation(tree, key)).await?);
        }
        Ok(results)
    }

    /// Returns the entries at these indexes.
    pub(crate) async fn entries_at(&mut self, tree: usize, indexes: &[u64]) -> Result<Vec<Entry>, CommandError> {
        self.prefetch(tree, indexes, |tree, &index| tree.get(index).map(drop)).await?;
        let mut entries = Vec::with_capacity(indexes.len());
        for &index in indexes {
            entries.extend(self.with_tree(tree, |tree| tree.get(index)).await?);
        }
        Ok(entries)
    }

    fn page(&self, number: u64) -> PageKey {
        PageKey { slot: slot(&self.stored_key()), collection_id: self.head.id, number }
    }

    fn page_key(&self, number: u64) -> Bytes {
        self.page(number).stored_key()
    }

    /// Publishes a keyspace event for this collection's key.
    pub(crate) fn notify(&self, event: &str) {
        self.store.notify(self.key, event);
    }

    fn stored_key(&self) -> Bytes {
        self.store.stored_key(self.key)
    }

    /// Calls `visit` for each entry in a range of indexes, in reverse order if `backwards` is set, until it returns `false`.
    pub(crate) async fn walk(
        &mut self,
        tree: usize,
        range: Range<u64>,
        backwards: bool,
        visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        self.walk_ranges(tree, vec![range], backwards, visit).await
    }

    /// Like `walk`, but for a sequence of ranges, whose pages are fetched together.
    pub(crate) async fn walk_ranges(
        &mut self,
        tree: usize,
        mut remaining: Vec<Range<u64>>,
        backwards: bool,
        mut visit: impl FnMut(u64, Entry) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        let (length, mut batch_size) = (self.trees[tree].len(), WALK_ENTRIES);
        remaining.iter_mut().for_each(|range| range.end = range.end.min(length));
        remaining.reverse();
        while !remaining.is_empty() {
            let mut after_batch = remaining.clone();
            let parts = pop_ranges(&mut after_batch, batch_size, backwards);
            match self.prefetch(tree, &parts, Tree::load).await {
                Err(CommandError::ReplyTooLarge { .. }) if batch_size > 1 => {
                    self.evict_clean_pages();
                    batch_size = (batch_size / 16).max(1);
                    continue;
                }
                loaded => loaded?,
            }
            let mut bytes = 0;
            for part in parts {
                let entries = self.with_tree(tree, |tree| tree.range(part.clone())).await?;
                bytes += entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum::<usize>();
                let mut entries: Vec<_> = part.zip(entries).collect();
                if backwards {
                    entries.reverse();
                }
                for (index, entry) in entries {
                    if !visit(index, entry)? {
                        return Ok(());
                    }
                }
            }
            batch_size = if bytes < WALK_BYTES / 4 {
                (batch_size * 4).min(WALK_ENTRIES_MAX)
            } else {
                (batch_size / 2).max(1)
            };
            remaining = after_batch;
            self.evict_clean_pages();
        }
        Ok(())
    }

    /// Returns the entries in a range of indexes. Fails if they exceed the maximum reply size.
    pub(crate) async fn entries(&mut self, tree: usize, range: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        let bytes_max = self.store.limits().connection_reply_bytes_max;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let add = |_, entry: Entry| {
            bytes += entry.key.len() + entry.value.len() + size_of::<Entry>();
            entries.push(entry);
            if bytes > bytes_max { Err(CommandError::ReplyTooLarge { bytes_max }) } else { Ok(true) }
        };
        let backwards = false;
        self.walk(tree, range, backwards, add).await?;
        Ok(entries)
    }

    /// Estimates the total size in bytes of all pages except the roots, by sampling the first entries of each tree.
    pub(crate) async fn estimate_page_bytes(&mut self) -> Result<u64, CommandError> {
        let mut bytes = 0;
        for tree in (0..self.trees.len()).filter(|&tree| !self.trees[tree].is_leaf()).collect::<Vec<_>>() {
            let sample = self.with_tree(tree, |tree| tree.range(0..WALK_ENTRIES)).await?;
            let sampled: usize = sample.iter().map(|entry| entry.key.len() + entry.value.len() + 2).sum();
            bytes += self.trees[tree].len() * sampled as u64 / (sample.len() as u64).max(1);
        }
        Ok(bytes)
    }

    /// Evicts clean pages from memory.
    pub(crate) fn evict_clean_pages(&mut self) {
        self.read_bytes = 0;
        self.trees.iter_mut().for_each(Tree::evict_clean_pages);
    }

    /// Writes the collection to its key and preserves the expiry time. An empty set, hash, list or sorted set is deleted.
    /// Must be called in a transaction.
    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        let is_deleted =
            self.len() == 0 && matches!(self.kind, Kind::Set | Kind::Hash | Kind::List | Kind::SortedSet);
        // At data level 1, write the flat format. A collection that already has pages keeps them: the server that wrote it had already
        // seen the level being raised.
        if !self.store.supports_trees() && self.trees.iter().all(Tree::is_flat) {
            return match is_deleted {
                true => Ok(self.store.delete(self.key.clone()).await.map(drop)?),
                false => self.save_flat().await,
            };
        }
        self.save_pages(is_deleted).await?;
        if is_deleted {
            return Ok(self.store.delete(self.key.clone()).await.map(drop)?);
        }
        let roots = self.trees.iter().map(Tree::encode).collect();
        let data = Head { roots, ..self.head.clone() }.encode_to_vec();
        let value = match self.field_expiry {
            Some(expiry) => pack_expiring_hash(expiry, &data),
            None => pack_tree(self.kind, &data),
        };
        self.put(self.stored_key(), Payload::Bytes(value), Causality::Overwrite, self.expires_at_ms).await
    }

    async fn save_flat(self) -> Result<(), CommandError> {
        if !self.exists {
            self.store.delete(self.key.clone()).await?;
        }
        let trees = self.trees.into_iter().map(Tree::into_flat).collect();
        legacy::write(self.store, self.key, self.kind, trees, self.head.metadata).await?;
        if self.exists { Ok(()) } else { self.store.expire(self.key, self.expires_at_ms).await }
    }

    /// Writes the dirty pages and deletes the unused ones.
    async fn save_pages(&mut self, is_deleted: bool) -> Result<(), CommandError> {
        let (first_new, mut written) = (self.head.next_number, Vec::new());
        let mut unused = std::mem::take(&mut self.unused_pages);
        let mut next_number = first_new.max(PageKey::number_min(self.store.scope.database));
        for tree in &mut self.trees {
            *tree = std::mem::take(tree).into_paged();
            let changes = tree.take_changes(&mut next_number);
            written.extend(changes.written);
            unused.extend(changes.unused);
        }
        if !written.is_empty() {
            self.head.next_number = next_number;
        }
        // An empty causal context declares that a page's key is new, so the transaction need not read the key before writing it.
        let first_write = || Causality::Context(Context::default());
        if !written.is_empty() && self.head.id == 0 {
            self.head.id = self.store.unique_number().max(1);
            self.put_owner(first_write()).await?;
        }
        for (page, content) in written {
            let causality = if page.number < first_new { Causality::Overwrite } else { first_write() };
            self.put(self.page_key(page.number), Payload::Bytes(content), causality, NO_EXPIRY).await?;
        }
        if unused.len() > PAGE_DELETES_MAX {
            if is_deleted {
                // Leave all pages to the garbage collector, which learns from `OWNER_PAGE` that their collection is deleted.
                return Ok(());
            }
            // Store the numbers of the excess pages in a *free list*, from which the garbage collector deletes them later.
            let deferred: Vec<u8> = unused.drain(PAGE_DELETES_MAX..).flat_map(u64::to_be_bytes).collect();
            let free_list = self.page(self.head.next_number).to_free_list().stored_key();
            self.head.next_number += 1;
            self.put(free_list, Payload::Bytes(deferred.into()), first_write(), NO_EXPIRY).await?;
        }
        unused.extend((is_deleted && self.head.id > 0).then_some(OWNER_PAGE));
        for number in unused {
            self.put(self.page_key(number), Payload::Tombstone, Causality::Overwrite, NO_EXPIRY).await?;
        }
        Ok(())
    }

    /// Writes the collection's key to `OWNER_PAGE`. The garbage collector reads that key to check whether the pages are still in use.
    async fn put_owner(&self, causality: Causality) -> Result<(), CommandError> {
        let key = Payload::Bytes(pack_string(self.stored_key()));
        self.put(self.page_key(OWNER_PAGE), key, causality, NO_EXPIRY).await
    }

    async fn put(
        &self,
        stored_key: Bytes,
        payload: Payload,
        causality: Causality,
        expires_at_ms: Option<u64>,
    ) -> Result<(), CommandError> {
        let write = Write { payload, expires_at_ms, causality };
        self.store.inner.put(stored_key, write, self.store.scope.consistency).await?;
        Ok(())
    }
}
