//! One *page* of the B+tree that stores a Redis collection, in memory. A leaf page has ordered entries, and an inner page has
//! references to its children. Each page below the root is stored under its own key.
//!
//! The *items* of a page are its entries or its children, and a *position* is an offset among those items. An *index* is an offset
//! among all entries of a subtree.

use super::items::{Entry, LeafItem, Separator, delimited_at, put_delimited};
use bytes::{Buf, Bytes};
use std::collections::HashMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// A page that exceeds this size is split, unless it has too few items. The limit can change without affecting the stored format.
const PAGE_BYTES_MAX: usize = 4 << 10;
/// Replaces [`PAGE_BYTES_MAX`] after an insertion in the middle of a page. Each insertion rewrites the whole page, so small pages
/// are cheaper. Lists and streams grow at one end, so their pages stay large. They need large pages, because one `LTRIM` or
/// `XTRIM` can free only a limited number of pages.
pub(super) const SMALL_PAGE_BYTES_MAX: usize = 2 << 10;
/// Minimum number of children for an inner page to be split. Separator keys can be long, and if pages were split down to one
/// child each, the tree would gain levels without bound.
const CHILDREN_MIN: usize = 4;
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
    /// Number of entries in this subtree.
    pub(super) count: u64,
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

    fn new(node: Node, separator: Box<[u8]>) -> Self {
        let (page, separator) = (PageRef { number: UNNUMBERED, hash: 0 }, Separator::Added(separator));
        Self { page, count: node.count(), separator, node: Some(Box::new(node)), is_dirty: true }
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

    /// Returns the number of entries in this subtree.
    pub(super) fn count(&self) -> u64 {
        match &self.items {
            Items::Leaf(entries) => entries.len() as u64,
            Items::Inner(_, children) => children.iter().map(|child| child.count).sum(),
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
                let before: u64 = children[..position].iter().map(|child| child.count).sum();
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

    /// Attaches the pages for a range of indexes, and adds those that are unavailable to `missing`. Leaves that lie entirely
    /// within the range are attached only if `includes_covered_leaves` is set. A read needs these leaves, but a removal does not.
    pub(super) fn load(
        &mut self,
        mut range: Range<u64>,
        includes_covered_leaves: bool,
        pages: &mut SuppliedPages,
        missing: &mut Vec<PageRef>,
    ) {
        let Items::Inner(level, children) = &mut self.items else { return };
        for child in children {
            let overlap = take_overlap(&mut range, child.count);
            let is_covered = overlap == (0..child.count);
            if !overlap.is_empty() && (includes_covered_leaves || !is_covered || *level > 1) {
                match child.load(pages) {
                    Ok(node) => node.load(overlap, includes_covered_leaves, pages, missing),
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
                    let overlap = take_overlap(&mut range, child.count);
                    if !overlap.is_empty()
                        && let Some(node) = &child.node
                    {
                        node.read(overlap, entries);
                    }
                }
            }
        }
    }

    /// Inserts an entry at `index`, or overwrites the entry there if `replaces` is set. Returns the position of the item in
    /// this page that was added or grew. Changes nothing if a page is missing.
    pub(super) fn put(
        &mut self,
        mut index: u64,
        entry: &Entry,
        replaces: bool,
        pages: &mut SuppliedPages,
    ) -> Result<usize, MissingPages> {
        match &mut self.items {
            Items::Leaf(entries) => {
                let (position, item) = (clamp_index(index, entries), LeafItem::new(entry.clone()));
                self.bytes += item.size();
                match entries.get_mut(position).filter(|_| replaces) {
                    Some(existing) => self.bytes -= std::mem::replace(existing, item).size(),
                    None => entries.insert(position, item),
                }
                Ok(position)
            }
            Items::Inner(_, children) => {
                let mut position = 0;
                // On the boundary between two children, the separator key decides which one receives the entry.
                while let Some(next) = children.get(position + 1)
                    && (index > children[position].count
                        || (index == children[position].count && entry.key >= next.separator.key(&self.stored)))
                {
                    index -= children[position].count;
                    position += 1;
                }
                let child = &mut children[position];
                let grown_position = child.load(pages)?.put(index, entry, replaces, pages)?;
                (child.count, child.is_dirty) = (child.count + u64::from(!replaces), true);
                let split = |node: &mut Box<Self>| {
                    let is_small = !replaces && node.is_in_middle(grown_position);
                    node.split(grown_position, if is_small { SMALL_PAGE_BYTES_MAX } else { PAGE_BYTES_MAX })
                };
                let Some((separator, right)) = child.node.as_mut().and_then(split) else {
                    return Ok(position);
                };
                let right = Child::new(right, separator);
                child.count -= right.count;
                self.bytes += right.size();
                children.insert(position + 1, right);
                Ok(position + 1)
            }
        }
    }

    /// Whether a position in this page is neither the first nor the last.
    fn is_in_middle(&self, position: usize) -> bool {
        let items = match &self.items {
            Items::Leaf(entries) => entries.len(),
            Items::Inner(_, children) => children.len(),
        };
        position > 0 && position + 1 < items
    }

    /// If the page exceeds `bytes_max`, splits off and returns its right part, with the separator key. `grown_position` is the
    /// item that was added or grew. If that is the first or last item, the page is split next to it, so that sequential insertions
    /// leave full pages.
    fn split(&mut self, grown_position: usize, bytes_max: usize) -> Option<(Box<[u8]>, Self)> {
        if self.bytes <= bytes_max {
            return None;
        }
        let sizes = self.items.sizes();
        if sizes.len() < if self.is_leaf() { 2 } else { CHILDREN_MIN } {
            return None;
        }
        let middle_by_size = || {
            let mut left_bytes = 0;
            let is_in_left_half = |size: &&usize| {
                left_bytes += **size;
                left_bytes <= self.bytes / 2
            };
            sizes.iter().take_while(is_in_left_half).count().clamp(1, sizes.len() - 1)
        };
        let position = match grown_position {
            0 => 1,
            last if last + 1 >= sizes.len() => sizes.len() - 1,
            _ => middle_by_size(),
        };
        let (separator, right) = match &mut self.items {
            Items::Leaf(entries) => {
                let right = entries.split_off(position);
                let last_left = entries[position - 1].key(&self.stored);
                (shortest_separator(last_left, right[0].key(&self.stored)).into(), Items::Leaf(right))
            }
            Items::Inner(level, children) => {
                let right = children.split_off(position);
                (right[0].separator.key(&self.stored).into(), Items::Inner(*level, right))
            }
        };
        let right = Self::new(right, self.stored.clone());
        self.bytes -= right.bytes;
        Some((separator, right))
    }

    /// Splits the root if it is too large. It remains the root, and its content moves into two new children.
    pub(super) fn split_root(&mut self, grown_position: usize, bytes_max: usize) {
        if let Some((separator, right)) = self.split(grown_position, bytes_max) {
            let level = if let Items::Inner(level, _) = self.items { level + 1 } else { 1 };
            let left = std::mem::take(self);
            let children = vec![Child::new(left, Box::default()), Child::new(right, separator)];
            *self = Self::new(Items::Inner(level, children), Bytes::new());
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
                    let overlap = take_overlap(&mut range, child.count);
                    if overlap.is_empty() {
                        return true;
                    }
                    child.count -= overlap.end - overlap.start;
                    child.is_dirty = true;
                    if let Some(node) = &mut child.node {
                        node.remove(overlap, unused);
                    }
                    if child.count == 0 {
                        self.bytes -= child.size();
                        unused.extend((child.page.number != UNNUMBERED).then_some(child.page.number));
                    }
                    child.count > 0
                });
            }
        }
    }

    /// While this page has a single child and that child is loaded, replaces the page with the child. Adds the numbers of those
    /// children to `unused`.
    pub(super) fn collapse(&mut self, unused: &mut Vec<u64>) {
        while let Items::Inner(_, children) = &mut self.items {
            match &mut children[..] {
                [] => *self = Self::default(),
                [Child { node: only @ Some(_), page, .. }] => {
                    unused.extend((page.number != UNNUMBERED).then_some(page.number));
                    *self = only.take().map(|only| *only).unwrap_or_default();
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
                for Child { page, count, separator, .. } in children {
                    content.extend([page.number, page.hash, *count].map(u64::to_be_bytes).as_flattened());
                    put_delimited(&mut content, separator.key(&self.stored));
                }
            }
        }
        content.into()
    }

    /// Decodes the output of [`encode`](Node::encode). Returns `None` if it is corrupt.
    pub(super) fn decode(stored: Bytes) -> Option<Self> {
        let content = &stored[..];
        let (level, bytes, mut offset) = (*content.first()?, content.len() - 1, 1);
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
            let (page, count) =
                (PageRef { number: numbers.get_u64(), hash: numbers.get_u64() }, numbers.get_u64());
            let key = delimited_at(content, offset + CHILD_NUMBERS_BYTES)?;
            offset = key.end;
            children.push(Child { page, count, separator: Separator::Stored(key), node: None, is_dirty: false });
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

/// Returns the shortest key that is greater than `last_left` and not greater than `first_right`.
fn shortest_separator<'a>(last_left: &[u8], first_right: &'a [u8]) -> &'a [u8] {
    let common = last_left.iter().zip(first_right).take_while(|(a, b)| a == b).count();
    &first_right[..(common + 1).min(first_right.len())]
}
