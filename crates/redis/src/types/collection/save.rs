//! Writes the head and the modified pages of a collection, and deletes its unused pages.

use super::Collection;
use crate::collections::{Head, PageKey, Tree};
use crate::protocol::error::CommandError;
use crate::store::{Causality, Write};
use bytes::Bytes;
use dynamo::object::{Context, Kind, Payload, pack_expiring_hash, pack_string, pack_tree};
use prost::Message;

/// Maximum number of unused pages that a command deletes itself. The limit is low because deleting a page reads it first, and a page
/// may contain an element of 8 MiB. The remaining pages are left to the garbage collector.
const PAGE_DELETES_MAX: usize = 3;
/// Maximum total size of the root pages. The head is a single value, and every write rewrites it.
const ROOTS_BYTES_MAX: usize = 256 << 10;
/// A root of this size always stays in the head, because a reference to it would be almost as large.
pub(in crate::types) const SMALL_ROOT_BYTES: usize = 32;
/// This page is not a tree node. It contains the name of the key that owns the pages.
const OWNER_PAGE: u64 = 0;
/// Pages never expire, even if their collection does.
const NO_EXPIRY: Option<u64> = None;

const PREFIXES_TOO_LONG: CommandError = CommandError::Fixed(
    "ERR the prefixes that large members with the same score share exceed the limit of 7 MiB; nothing was written. \
     Use different scores, or start each member with a unique ID",
);

impl Collection<'_> {
    /// Writes the collection to its key and preserves the expiry time. An empty set, hash, list or sorted set is deleted.
    /// Must be called in a transaction.
    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        let is_deleted =
            self.len() == 0 && matches!(self.kind, Kind::Set | Kind::Hash | Kind::List | Kind::SortedSet);
        self.trees.iter_mut().for_each(|tree| *tree = std::mem::take(tree).into_paged());
        if self.trees.iter().any(Tree::has_too_long_prefixes) {
            return Err(PREFIXES_TOO_LONG);
        }
        self.shrink_roots();
        self.save_pages(is_deleted).await?;
        if is_deleted {
            return Ok(self.store.delete(self.key.clone()).await.map(drop)?);
        }
        let mut roots: Vec<Bytes> = self.trees.iter().map(Tree::encode).collect();
        let unfinished_root = roots.pop_if(|_| self.has_unfinished_tree);
        let data =
            Head { roots, unfinished_root, swept_from: self.swept_from, ..self.head.clone() }.encode_to_vec();
        let value = match self.field_expiry {
            Some(expiry) => pack_expiring_hash(expiry, &data),
            None => pack_tree(self.kind, &data),
        };
        self.put(self.stored_key(), Payload::Bytes(value), Causality::Overwrite, self.expires_at_ms).await
    }

    /// Returns about how many bytes the transaction will have written, if the collection is saved now.
    pub(crate) fn unsaved_bytes(&self) -> usize {
        self.store.inner.written_bytes() + self.trees.iter().map(Tree::modified_bytes).sum::<usize>()
    }

    /// Moves the largest roots out of the head, until the remaining ones are within `ROOTS_BYTES_MAX`.
    fn shrink_roots(&mut self) {
        let mut bytes: usize = self.trees.iter().map(Tree::root_bytes).sum();
        if bytes <= ROOTS_BYTES_MAX {
            return;
        }
        let mut trees = Vec::from_iter(self.trees.iter_mut().filter(|tree| tree.root_bytes() > SMALL_ROOT_BYTES));
        trees.sort_by_key(|tree| tree.root_bytes());
        while bytes > ROOTS_BYTES_MAX
            && let Some(largest) = trees.pop()
        {
            bytes -= largest.root_bytes();
            largest.shrink_root();
        }
    }

    /// Writes the dirty pages and deletes the unused ones.
    async fn save_pages(&mut self, is_deleted: bool) -> Result<(), CommandError> {
        let first_new = self.head.next_number;
        let mut written = Vec::new();
        let mut unused = std::mem::take(&mut self.unused_pages);
        let mut next_number = first_new.max(PageKey::number_min(self.store.scope.database));
        for tree in &mut self.trees {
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
        self.release_pages();
        for number in unused {
            self.put(self.page_key(number), Payload::Tombstone, Causality::Overwrite, NO_EXPIRY).await?;
        }
        Ok(())
    }

    /// Writes the collection's key to `OWNER_PAGE`. The garbage collector reads that key to check whether the pages are still in use.
    pub(super) async fn put_owner(&self, causality: Causality) -> Result<(), CommandError> {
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
