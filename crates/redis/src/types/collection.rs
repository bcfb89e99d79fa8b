//! The interface through which commands access a collection: a hash, set, list, sorted set or stream.
//!
//! A collection consists of one or more B-trees, whose nodes are called *pages*. The collection's key stores its `Head`: the root
//! pages and metadata. Every other page has its own hidden key in the same hash slot. Pages are read on demand, and written together
//! by `save`. A collection of data level 1 is read as *flat* trees, each a single node of any size.
//!
//! In a transaction, a page that has not been read yet aborts the command, and the transaction is retried with that page. Outside a
//! transaction, a page may change after the head was read. Its hash then fails to match its parent page, and the command restarts.

mod fetch;
mod save;
mod scan;
mod walk;

pub(crate) use fetch::STEP_BYTES;
pub(super) use save::SMALL_ROOT_BYTES;
pub(crate) use walk::Direction;

use super::encoding::sorted_set::UNINDEXED_MEMBERS_MAX;
use super::old;
use crate::collections::{Entry, Head, MissingPages, PageKey, Tree, hash_prefixed};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::store::Causality;
use bytes::Bytes;
use dynamo::object::{FieldExpiry, Kind, Visible};
use dynamo::token::slot;
use prost::Message;

pub(super) const CORRUPT: CommandError = CommandError::Fixed("ERR the collection cannot be read");

/// What happens to the source of a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyMode {
    /// It remains.
    Copy,
    /// The caller deletes it afterwards.
    Move,
}

/// Overwrites `key` with the collection at `source`, including its expiry time. `found` is the result of reading `source`. If
/// it is moved and both keys are in the same hash slot, the pages are reused instead of copied.
pub(crate) async fn copy_to(
    (from, source): (&Store<'_>, &Bytes),
    found: &ReadResult,
    (to, key): (&Store<'_>, &Bytes),
    mode: CopyMode,
) -> Result<(), CommandError> {
    let Some(visible) = found.visible() else { return Ok(to.delete(key.clone()).await.map(drop)?) };
    let mut collection = Collection::from_read(from, source, visible.kind, found)?;
    let reuses_pages = mode == CopyMode::Move && slot(&collection.stored_key()) == slot(&to.stored_key(key));
    // `encoded_head()` is `None` for the format of data level 1. `head.id` is 0 if the collection has only root
    // pages.
    if visible.encoded_head().is_some() && (collection.head.id == 0 || reuses_pages) {
        collection.store = to;
        collection.key = key;
        if collection.head.id > 0 {
            collection.put_owner(Causality::Overwrite).await?;
        }
        return collection.save().await;
    }
    // Do not copy the name index of a sorted set if it is unfinished, or if the set has few members. The copy does
    // not need the index at first, and the index would double the size of the write.
    let skips_index = collection.has_unfinished_tree
        || (visible.kind == Kind::SortedSet && collection.len() <= UNINDEXED_MEMBERS_MAX);
    let mut trees = Vec::new();
    for tree in 0..if skips_index { 1 } else { collection.trees.len() } {
        trees.push(collection.entries(tree, 0..u64::MAX).await?);
    }
    let mut copy = Collection::from_trees(to, key, visible.kind, trees);
    copy.expires_at_ms = visible.expires_at_ms;
    copy.head.metadata = collection.head.metadata;
    copy.field_expiry = collection.field_expiry;
    copy.save().await
}

fn new_head(metadata: Bytes) -> Head {
    Head { next_number: 1, metadata, ..Head::default() }
}

/// Decodes a collection's trees and head from `visible`, the value of its key. The result has at least one tree.
pub(crate) fn decode(visible: Visible<'_>) -> Result<(Vec<Tree>, Head), CommandError> {
    let Some(tree) = visible.encoded_head() else {
        let (trees, metadata) = old::read(visible)?;
        return Ok((trees.into_iter().map(Tree::flat).collect(), new_head(metadata)));
    };
    let mut head = Head::decode(tree).map_err(|_| CORRUPT)?;
    let roots = std::mem::take(&mut head.roots).into_iter().chain(head.unfinished_root.clone());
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
    /// Whether the last tree is stored as [`Head::unfinished_root`].
    pub(super) has_unfinished_tree: bool,
    /// The page numbers of removed trees. `save` frees these pages.
    unused_pages: Vec<u64>,
    pub(super) expires_at_ms: Option<u64>,
    /// The expiry times of fields, if this is a hash with expiring fields.
    pub(crate) field_expiry: Option<FieldExpiry>,
    /// The [`Head::swept_from`] that `save` writes. It is never initialized from the stored head.
    pub(super) swept_from: Option<u64>,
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
        let Some(visible) = found.visible_as(kind)? else {
            return Ok(Self::from_trees(store, key, kind, vec![Vec::new()]));
        };
        let mut collection = Self::from_trees(store, key, kind, Vec::new());
        collection.exists = true;
        collection.expires_at_ms = visible.expires_at_ms;
        collection.field_expiry = visible.field_expiry();
        (collection.trees, collection.head) = decode(visible)?;
        collection.has_unfinished_tree = collection.head.unfinished_root.is_some();
        Ok(collection)
    }

    /// Creates a collection with these entries in its trees. Saving it replaces the key's current value.
    pub(crate) fn from_trees(store: &'a Store<'a>, key: &'a Bytes, kind: Kind, trees: Vec<Vec<Entry>>) -> Self {
        Self {
            store,
            key,
            kind,
            head: new_head(Bytes::new()),
            trees: trees.into_iter().map(Tree::from_entries).collect(),
            has_unfinished_tree: false,
            unused_pages: Vec::new(),
            expires_at_ms: None,
            field_expiry: None,
            swept_from: None,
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
        self.trees.insert(index, Tree::from_entries(entries));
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
}
