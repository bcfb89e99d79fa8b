//! Inserts entries into pages, and splits the pages that become too large.

use super::{Child, Items, LARGE_BYTES, MissingPages, Node, PAGE_BYTES_MAX, SuppliedPages, clamp_index};
use crate::collections::items::{Entry, LeafItem, Separator};
use bytes::Bytes;
use std::mem::{replace, take};

/// Replaces [`PAGE_BYTES_MAX`] after an insertion in the middle of a page. Each insertion rewrites the whole page, so small pages
/// are cheaper. Lists and streams grow at one end, so their pages stay large. They need large pages, because one `LTRIM` or
/// `XTRIM` can free only a limited number of pages.
pub(in crate::collections) const SMALL_PAGE_BYTES_MAX: usize = 2 << 10;
/// Minimum number of children for an inner page to be split. Separator keys can be long, and if pages were split down to one
/// child each, the tree would gain levels without bound.
const CHILDREN_MIN: usize = 4;

/// Whether a put adds an entry, or overwrites the entry at its index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::collections) enum PutMode {
    Insert,
    Replace,
}

impl Node {
    /// Inserts an entry at `index`, or overwrites the entry there. Returns the position of the item in
    /// this page that was added or grew. Changes nothing if a page is missing.
    pub(in crate::collections) fn put(
        &mut self,
        mut index: u64,
        entry: &Entry,
        mode: PutMode,
        pages: &mut SuppliedPages,
    ) -> Result<usize, MissingPages> {
        let children = match &mut self.items {
            Items::Inner(_, children) => children,
            Items::Leaf(entries) => {
                let position = clamp_index(index, entries);
                let item = LeafItem::new(entry.clone());
                self.bytes += item.size();
                match entries.get_mut(position).filter(|_| mode == PutMode::Replace) {
                    Some(existing) => self.bytes -= replace(existing, item).size(),
                    None => entries.insert(position, item),
                }
                return Ok(position);
            }
        };
        let mut position = 0;
        // On the boundary between two children, the separator key decides which one receives the entry.
        while let Some(next) = children.get(position + 1)
            && let count = children[position].page.count
            && (index > count || (index == count && entry.key >= next.separator.key(&self.stored)))
        {
            index -= count;
            position += 1;
        }
        let child = &mut children[position];
        let node = child.load(pages)?;
        if let Some(large_key) = node.key_of_large_leaf().filter(|_| mode == PutMode::Insert) {
            let is_before = index == 0;
            let (left, right) = if is_before { (&*entry.key, large_key) } else { (large_key, &*entry.key) };
            let mut new = Child::new(Self::leaf(vec![entry.clone()]), shortest_separator(left, right));
            self.bytes += new.size();
            if is_before {
                std::mem::swap(&mut new.separator, &mut child.separator);
            }
            position += usize::from(!is_before);
            children.insert(position, new);
            return Ok(position);
        }
        let grown_position = node.put(index, entry, mode, pages)?;
        let is_small = mode == PutMode::Insert && node.is_in_middle(grown_position);
        let siblings =
            node.split(Some(grown_position), if is_small { SMALL_PAGE_BYTES_MAX } else { PAGE_BYTES_MAX });
        let moved: u64 = siblings.iter().map(|sibling| sibling.page.count).sum();
        child.page.count = child.page.count + u64::from(mode == PutMode::Insert) - moved;
        child.is_dirty = true;
        for sibling in siblings {
            self.bytes += sibling.size();
            position += 1;
            children.insert(position, sibling);
        }
        Ok(position)
    }

    /// Splits the root if it is too large. It remains the root, and its content moves into new children.
    pub(in crate::collections) fn split_root(&mut self, grown_position: usize, bytes_max: usize) {
        let siblings = self.split(Some(grown_position), bytes_max);
        if !siblings.is_empty() {
            self.add_level(siblings);
        }
    }

    /// Moves the content of this page into a new child, which `siblings` follow.
    pub(in crate::collections) fn add_level(&mut self, mut siblings: Vec<Child>) {
        let level = if let Items::Inner(level, _) = self.items { level + 1 } else { 1 };
        siblings.insert(0, Child::new(take(self), Separator::Added(Box::default())));
        *self = Self::new(Items::Inner(level, siblings), Bytes::new());
    }

    /// If this is the leaf of a large entry, returns that entry's key.
    fn key_of_large_leaf(&self) -> Option<&[u8]> {
        match &self.items {
            Items::Leaf(entries) if entries.len() == 1 && self.bytes > LARGE_BYTES => {
                Some(entries[0].key(&self.stored))
            }
            _ => None,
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

    /// If the page exceeds `bytes_max`, splits off and returns its right part. Parts that are still large are split again.
    fn split(&mut self, grown_position: Option<usize>, bytes_max: usize) -> Vec<Child> {
        let Some(position) = self.split_position(grown_position, bytes_max) else { return Vec::new() };
        let (separator, right) = match &mut self.items {
            Items::Leaf(entries) => {
                let right = entries.split_off(position);
                let last_left = entries[position - 1].key(&self.stored);
                (shortest_separator(last_left, right[0].key(&self.stored)), Items::Leaf(right))
            }
            Items::Inner(level, children) => {
                let mut right = children.split_off(position);
                let first = replace(&mut right[0].separator, Separator::Added(Box::default()));
                (Separator::Added(first.key(&self.stored).into()), Items::Inner(*level, right))
            }
        };
        let mut right = Self::new(right, self.stored.clone());
        self.bytes = self.items.sizes().iter().sum();
        let mut siblings = self.split(None, LARGE_BYTES);
        let after_right = right.split(None, LARGE_BYTES);
        siblings.push(Child::new(right, separator));
        siblings.extend(after_right);
        siblings
    }

    /// Returns where to split the page, if it exceeds `bytes_max`. `grown_position` is the item that was added or grew. If that is the
    /// first or last item, the page is split next to it, so that sequential insertions leave full pages.
    fn split_position(&self, grown_position: Option<usize>, bytes_max: usize) -> Option<usize> {
        if self.bytes <= bytes_max {
            return None;
        }
        let sizes = self.items.sizes();
        let half_min = if self.is_leaf() { 1 } else { CHILDREN_MIN / 2 };
        let mut left_bytes = 0;
        let is_in_left_half = |size: &&usize| {
            left_bytes += **size;
            left_bytes <= self.bytes / 2
        };
        (sizes.len() >= 2 * half_min).then(|| match grown_position {
            Some(0) => 1,
            Some(last) if last + 1 >= sizes.len() => sizes.len() - 1,
            _ => sizes.iter().take_while(is_in_left_half).count().clamp(half_min, sizes.len() - half_min),
        })
    }
}

/// Returns the shortest key that is greater than `last_left` and not greater than `first_right`.
fn shortest_separator(last_left: &[u8], first_right: &[u8]) -> Separator {
    let common = last_left.iter().zip(first_right).take_while(|(a, b)| a == b).count();
    Separator::Added(first_right[..(common + 1).min(first_right.len())].into())
}
