//! One *page* of the B+tree that stores a Redis collection, in memory. A leaf page has ordered entries, and an inner page has
//! references to its children. Each page below the root is stored under its own key.
//!
//! The *items* of a page are its entries or its children, and a *position* is an offset among those items. An *index* is an offset
//! among all entries of a subtree.

mod insert;

pub(super) use insert::{PutMode, SMALL_PAGE_BYTES_MAX};

use super::items::{Entry, LeafItem, Separator, delimited_at, put_delimited};
use bytes::{Buf, Bytes};
use std::collections::HashMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// A page that exceeds this size is split, unless it has too few items. The limit can change without affecting the stored format.
const PAGE_BYTES_MAX: usize = 4 << 10;
/// An entry above this size is *large*. It gets a leaf of its own, so that changes to its neighbours do not rewrite it.
pub(super) const LARGE_BYTES: usize = 16 << 10;
/// Estimated size of an entry, for preallocation.
const ENTRY_BYTES: usize = 16;
/// Encoded size of a child's page number, hash and count.
const CHILD_NUMBERS_BYTES: usize = 3 * size_of::<u64>();
/// The page number of a new page, until [`Node::collect_dirty`] assigns one.
const UNNUMBERED: u64 = 0;
/// The first byte of an encoded page is the number of levels below the page, which for a leaf is zero.
const LEAF_LEVEL: u8 = 0;

/// A parent's reference to a child page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageRef {
    /// The page number, unique within the collection.
    pub(crate) number: u64,
    /// The hash of the page's content.
    pub(crate) hash: u64,
    /// Number of entries in the page's subtree.
    count: u64,
}

impl PageRef {
    /// Whether the page may contain a large entry. Versions up to 0.7.0 could also store such an entry among several small ones.
    pub(crate) fn may_be_large(&self) -> bool {
        self.count <= 2
    }
}

/// The pages that a tree operation needs. The caller must [supply](super::Tree::supply) them and then retry the operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MissingPages(pub(crate) Vec<PageRef>);

/// Pages that were supplied to a tree but are not yet attached to their parents, by page number.
pub(super) type SuppliedPages = HashMap<u64, Node>;

/// The content of a page.
#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    /// Total encoded size of the items.
    bytes: usize,
    items: Items,
    /// The encoded page from which the items were read. Empty if all of them are new.
    stored: Bytes,
}

#[derive(Clone, Debug)]
enum Items {
    /// Entries in ascending order.
    Leaf(Vec<LeafItem>),
    /// The number of levels below this page, and its children in ascending order.
    Inner(u8, Vec<Child>),
}

impl Items {
    /// Returns the encoded size of each item, in bytes.
    fn sizes(&self) -> Vec<usize> {
        match self {
            Self::Leaf(entries) => entries.iter().map(LeafItem::size).collect(),
            Self::Inner(_, children) => children.iter().map(Child::size).collect(),
        }
    }
}

impl Default for Items {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

/// A child of an inner page.
#[derive(Clone, Debug)]
pub(super) struct Child {
    page: PageRef,
    /// The separator key: keys in this subtree are greater than or equal to it, and keys in earlier subtrees are lower. Meaningless
    /// for the first child.
    separator: Separator,
    /// The child's content, if it has been loaded or modified.
    node: Option<Box<Node>>,
    /// Whether the child has been modified and must be written.
    is_dirty: bool,
}

impl Child {
    /// Returns the encoded size of this reference in the parent page, in bytes.
    fn size(&self) -> usize {
        CHILD_NUMBERS_BYTES + self.separator.size()
    }

    fn new(node: Node, separator: Separator) -> Self {
        let page = PageRef { number: UNNUMBERED, hash: 0, count: node.count() };
        Self { page, separator, node: Some(Box::new(node)), is_dirty: true }
    }

    /// Returns the child's content, if it has been modified.
    fn modified(&self) -> Option<&Node> {
        self.node.as_deref().filter(|_| self.is_dirty)
    }

    /// Returns the child's content. If it is not in memory yet, takes it from `pages`.
    fn load(&mut self, pages: &mut SuppliedPages) -> Result<&mut Node, MissingPages> {
        if self.node.is_none() {
            self.node = pages.remove(&self.page.number).map(Box::new);
        }
        self.node.as_deref_mut().ok_or_else(|| MissingPages(vec![self.page]))
    }
}

/// Returns the position of the child whose subtree has or would have a key.
fn child_position(children: &[Child], stored: &[u8], key: &[u8]) -> usize {
    children.partition_point(|child| child.separator.key(stored) <= key).max(1) - 1
}

/// Whether to load the leaves that lie entirely within a range. A read needs them, but a removal does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CoveredLeaves {
    Load,
    Skip,
}

impl Node {
    /// Creates a leaf from entries in ascending order.
    pub(super) fn leaf(entries: Vec<Entry>) -> Self {
        Self::new(Items::Leaf(entries.into_iter().map(LeafItem::new).collect()), Bytes::new())
    }

    fn new(items: Items, stored: Bytes) -> Self {
        Self { bytes: items.sizes().iter().sum(), items, stored }
    }

    /// Returns the entries of a leaf, or `None` for an inner page.
    pub(super) fn entries(self) -> Option<Vec<Entry>> {
        let Items::Leaf(entries) = self.items else { return None };
        Some(entries.iter().map(|item| item.entry(&self.stored)).collect())
    }

    pub(super) fn is_leaf(&self) -> bool {
        matches!(self.items, Items::Leaf(_))
    }

    /// Returns the encoded size of this page.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the size of this page and of all modified pages below it.
    pub(super) fn modified_bytes(&self) -> usize {
        let Items::Inner(_, children) = &self.items else { return self.bytes };
        self.bytes + children.iter().filter_map(Child::modified).map(Self::modified_bytes).sum::<usize>()
    }

    /// Returns the size of the inner pages on the largest modified path from this page to a leaf.
    pub(super) fn modified_path_bytes(&self) -> usize {
        let Items::Inner(_, children) = &self.items else { return 0 };
        self.bytes + children.iter().filter_map(Child::modified).map(Self::modified_path_bytes).max().unwrap_or(0)
    }

    /// Returns the number of entries in this subtree.
    pub(super) fn count(&self) -> u64 {
        match &self.items {
            Items::Leaf(entries) => entries.len() as u64,
            Items::Inner(_, children) => children.iter().map(|child| child.page.count).sum(),
        }
    }

    /// Returns the number of entries whose keys are lower than `key`, and whether `key` exists.
    pub(super) fn rank(&mut self, key: &[u8], pages: &mut SuppliedPages) -> Result<(u64, bool), MissingPages> {
        match &mut self.items {
            Items::Leaf(entries) => {
                let search = entries.binary_search_by(|item| item.key(&self.stored).cmp(key));
                Ok((search.unwrap_or_else(|rank| rank) as u64, search.is_ok()))
            }
            Items::Inner(_, children) => {
                let position = child_position(children, &self.stored, key);
                let before: u64 = children[..position].iter().map(|child| child.page.count).sum();
                let (rank, exists) = children[position].load(pages)?.rank(key, pages)?;
                Ok((before + rank, exists))
            }
        }
    }

    /// Returns the entry with this key.
    pub(super) fn find(&mut self, key: &[u8], pages: &mut SuppliedPages) -> Result<Option<Entry>, MissingPages> {
        let (entries, stored) = self.load_leaf(key, pages)?;
        let position = entries.binary_search_by(|item| item.key(stored).cmp(key));
        Ok(position.ok().map(|position| entries[position].entry(stored)))
    }

    /// Attaches the pages down to the leaf that has or would have a key. Returns that leaf's items and its encoded page.
    pub(super) fn load_leaf(
        &mut self,
        key: &[u8],
        pages: &mut SuppliedPages,
    ) -> Result<(&[LeafItem], &Bytes), MissingPages> {
        match &mut self.items {
            Items::Leaf(entries) => Ok((entries, &self.stored)),
            Items::Inner(_, children) => {
                let position = child_position(children, &self.stored, key);
                children[position].load(pages)?.load_leaf(key, pages)
            }
        }
    }

    /// Attaches the pages for a range of indexes, and adds those that are unavailable to `missing`.
    pub(super) fn load(
        &mut self,
        mut range: Range<u64>,
        covered: CoveredLeaves,
        pages: &mut SuppliedPages,
        missing: &mut Vec<PageRef>,
    ) {
        let Items::Inner(level, children) = &mut self.items else { return };
        for child in children {
            let overlap = take_overlap(&mut range, child.page.count);
            let is_covered = overlap == (0..child.page.count);
            if !overlap.is_empty() && (covered == CoveredLeaves::Load || !is_covered || *level > 1) {
                match child.load(pages) {
                    Ok(node) => node.load(overlap, covered, pages, missing),
                    Err(MissingPages(page)) => missing.extend(page),
                }
            }
        }
    }

    /// Appends the entries in a range of indexes to `entries`. Their pages must be [loaded](Node::load).
    pub(super) fn read(&self, mut range: Range<u64>, entries: &mut Vec<Entry>) {
        match &self.items {
            Items::Leaf(leaf) => {
                let items = &leaf[clamp_index(range.start, leaf)..clamp_index(range.end, leaf)];
                entries.extend(items.iter().map(|item| item.entry(&self.stored)));
            }
            Items::Inner(_, children) => {
                for child in children {
                    let overlap = take_overlap(&mut range, child.page.count);
                    if !overlap.is_empty()
                        && let Some(node) = &child.node
                    {
                        node.read(overlap, entries);
                    }
                }
            }
        }
    }

    /// Removes the entries in a range of indexes, and adds the numbers of emptied pages to `unused`. The pages must be
    /// [loaded](Node::load), except for leaves that lie entirely within the range.
    pub(super) fn remove(&mut self, mut range: Range<u64>, unused: &mut Vec<u64>) {
        match &mut self.items {
            Items::Leaf(entries) => {
                let positions = clamp_index(range.start, entries)..clamp_index(range.end, entries);
                self.bytes -= entries.drain(positions).map(|entry| entry.size()).sum::<usize>();
            }
            Items::Inner(_, children) => {
                children.retain_mut(|child| {
                    let overlap = take_overlap(&mut range, child.page.count);
                    if overlap.is_empty() {
                        return true;
                    }
                    child.page.count -= overlap.end - overlap.start;
                    child.is_dirty = true;
                    if let Some(node) = &mut child.node {
                        node.remove(overlap, unused);
                    }
                    if child.page.count == 0 {
                        self.bytes -= child.size();
                        unused.extend((child.page.number != UNNUMBERED).then_some(child.page.number));
                    }
                    child.page.count > 0
                });
            }
        }
    }

    /// While this page has a single child, which is loaded and not large, replaces the page with the child. Adds the numbers of those
    /// children to `unused`.
    pub(super) fn collapse(&mut self, unused: &mut Vec<u64>) {
        while let Items::Inner(_, children) = &mut self.items {
            match &mut children[..] {
                [] => *self = Self::default(),
                [Child { node: Some(only), page, .. }] if only.bytes <= LARGE_BYTES => {
                    unused.extend((page.number != UNNUMBERED).then_some(page.number));
                    *self = std::mem::take(only);
                }
                _ => return,
            }
        }
    }

    /// Assigns numbers to new pages, and appends all dirty pages to `written`, children before their parents.
    pub(super) fn collect_dirty(&mut self, next_number: &mut u64, written: &mut Vec<(PageRef, Bytes)>) {
        let Items::Inner(_, children) = &mut self.items else { return };
        for child in children.iter_mut().filter(|child| child.is_dirty) {
            let Some(node) = &mut child.node else { continue };
            node.collect_dirty(next_number, written);
            let content = node.encode();
            if child.page.number == UNNUMBERED {
                child.page.number = *next_number;
                *next_number += 1;
            }
            child.page.hash = hash(&content);
            child.is_dirty = false;
            written.push((child.page, content));
        }
    }

    /// Evicts clean pages from memory.
    pub(super) fn evict_clean_pages(&mut self) {
        let Items::Inner(_, children) = &mut self.items else { return };
        for child in children {
            match &mut child.node {
                Some(node) if child.is_dirty => node.evict_clean_pages(),
                node => *node = None,
            }
        }
    }

    /// Encodes the page for storage.
    pub(super) fn encode(&self) -> Bytes {
        let mut content = Vec::with_capacity(1 + self.bytes);
        match &self.items {
            Items::Leaf(entries) => {
                content.push(LEAF_LEVEL);
                LeafItem::encode_all(entries, &self.stored, &mut content);
            }
            Items::Inner(level, children) => {
                content.push(*level);
                for Child { page, separator, .. } in children {
                    content.extend([page.number, page.hash, page.count].map(u64::to_be_bytes).as_flattened());
                    put_delimited(&mut content, separator.key(&self.stored));
                }
            }
        }
        content.into()
    }

    /// Decodes the output of [`encode`](Node::encode). Returns `None` if it is corrupt.
    pub(super) fn decode(stored: Bytes) -> Option<Self> {
        let content = &stored[..];
        let level = *content.first()?;
        let bytes = content.len() - 1;
        let mut offset = 1;
        // A larger page consists mostly of a few long items.
        let capacity = |item_bytes: usize| bytes.min(PAGE_BYTES_MAX) / item_bytes + 1;
        if level == LEAF_LEVEL {
            let mut entries = Vec::with_capacity(capacity(ENTRY_BYTES));
            while offset < content.len() {
                let item = LeafItem::at(content, offset)?;
                offset += item.size();
                entries.push(item);
            }
            return Some(Self { bytes, items: Items::Leaf(entries), stored });
        }
        let mut children = Vec::with_capacity(capacity(CHILD_NUMBERS_BYTES));
        while offset < content.len() {
            let mut numbers = content.get(offset..offset + CHILD_NUMBERS_BYTES)?;
            let page = PageRef { number: numbers.get_u64(), hash: numbers.get_u64(), count: numbers.get_u64() };
            let key = delimited_at(content, offset + CHILD_NUMBERS_BYTES)?;
            offset = key.end;
            children.push(Child { page, separator: Separator::Stored(key), node: None, is_dirty: false });
        }
        (!children.is_empty()).then_some(Self { bytes, items: Items::Inner(level, children), stored })
    }
}

/// Returns the content hash, which distinguishes versions of a page with the same number.
pub(super) fn hash(content: &[u8]) -> u64 {
    xxh3_64(content)
}

/// Converts an index to `usize`, clamped to the number of entries.
fn clamp_index(index: u64, entries: &[LeafItem]) -> usize {
    usize::try_from(index).unwrap_or(usize::MAX).min(entries.len())
}

/// Returns the part of `range` that falls within a child of `count` entries. `range` is relative to the start of that child, and
/// is updated to be relative to the start of the next child.
fn take_overlap(range: &mut Range<u64>, count: u64) -> Range<u64> {
    let overlap = range.start.min(count)..range.end.min(count);
    *range = range.start - overlap.start..range.end - overlap.end;
    overlap
}
