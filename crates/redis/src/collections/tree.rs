//! A counted B+tree, which holds the entries of a Redis collection. Entries can be looked up by key or by index, by reading only a
//! few *pages*: tree nodes that are stored separately. The tree performs no I/O. An operation that needs a page that is not in
//! memory fails with [`MissingPages`]; the caller then fetches the pages, [supplies](Tree::supply) them, and retries.
//!
//! A page references each child by number and content hash, so a copy of a page from any replica can be verified. Pages are split
//! when full and deleted when empty, but never merged or rebalanced. (Bayer and McCreight, "Organization and Maintenance of Large
//! Ordered Indexes", 1972; with counts as in Knuth, vol. 3, § 6.2.3.)

use super::items::Entry;
use super::node::{
    CoveredLeaves, LARGE_BYTES, MissingPages, Node, PageRef, PutMode, SMALL_PAGE_BYTES_MAX, SuppliedPages, hash,
};
use annulus_store::PATH_BYTES_MAX;
use bytes::Bytes;
use std::ops::Range;

/// A collection is a single page up to this size, so that `HSCAN` and the like return it in one reply, as Redis does.
const ROOT_BYTES_MAX: usize = 8 << 10;

/// The changes to a tree that must be persisted.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// New and modified pages, with their content.
    pub(crate) written: Vec<(PageRef, Bytes)>,
    /// Numbers of the pages that are no longer used.
    pub(crate) unused: Vec<u64>,
}

/// A counted B+tree, with some of its pages in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    root: Node,
    /// Pages that the caller has supplied, but that are not attached to their parents yet.
    supplied: SuppliedPages,
    /// Numbers of the pages that were removed since the last `take_changes`.
    unused: Vec<u64>,
    /// Whether the tree stays a single page regardless of its size, as a collection of data level 1 does until it is saved.
    is_flat: bool,
    /// Whether an entry with a large key has been inserted.
    has_new_large_key: bool,
}

impl Tree {
    /// Creates a tree that stays a single page, from entries in ascending order.
    pub(crate) fn flat(entries: Vec<Entry>) -> Self {
        Self { root: Node::leaf(entries), is_flat: true, ..Self::default() }
    }

    /// Converts a flat tree into one with as many pages as it needs.
    pub(crate) fn into_paged(self) -> Self {
        if self.is_flat { Self::from_entries(self.root.entries().unwrap_or_default()) } else { self }
    }

    /// Creates a tree from entries in ascending order.
    pub(crate) fn from_entries(entries: impl IntoIterator<Item = Entry>) -> Self {
        let mut tree = Self::default();
        // The whole tree is in memory, so no page can be missing.
        entries.into_iter().for_each(|entry| drop(tree.push(&entry)));
        tree
    }

    /// Creates a tree from its encoded root page. Returns `None` if the page is corrupt.
    pub(crate) fn decode(root: Bytes) -> Option<Self> {
        Some(Self { root: Node::decode(root)?, ..Self::default() })
    }

    /// Encodes the root page. The other pages must have been [collected for writing](Tree::take_changes) first.
    pub(crate) fn encode(&self) -> Bytes {
        self.root.encode()
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> u64 {
        self.root.count()
    }

    /// Whether the tree is currently a single page.
    pub(crate) fn is_leaf(&self) -> bool {
        self.root.is_leaf()
    }

    /// Returns the size of the root page.
    pub(crate) fn root_bytes(&self) -> usize {
        self.root.bytes()
    }

    /// Returns the size of the root page and of all modified pages.
    pub(crate) fn modified_bytes(&self) -> usize {
        self.root.modified_bytes()
    }

    /// Whether new keys share such long prefixes that the inner pages on a path have become too large. Such a tree
    /// must not be stored, because later changes to it could fail.
    pub(crate) fn has_too_long_prefixes(&self) -> bool {
        self.has_new_large_key && self.root.modified_path_bytes() > PATH_BYTES_MAX
    }

    /// Moves the content of the root page to a separate page.
    pub(crate) fn shrink_root(&mut self) {
        self.root.add_level(Vec::new());
    }

    /// Supplies a missing page. Returns `false` if the content does not match the expected hash or cannot be decoded.
    pub(crate) fn supply(&mut self, page: PageRef, content: Bytes) -> bool {
        if hash(&content) != page.hash {
            return false;
        }
        Node::decode(content).map(|node| self.supplied.insert(page.number, node)).is_some()
    }

    /// Evicts clean pages from memory.
    pub(crate) fn evict_clean_pages(&mut self) {
        self.supplied.clear();
        self.root.evict_clean_pages();
    }

    /// Returns the number of entries with lower keys, and whether this key exists.
    pub(crate) fn rank(&mut self, key: &[u8]) -> Result<(u64, bool), MissingPages> {
        self.root.rank(key, &mut self.supplied)
    }

    /// Returns the entry with this key.
    pub(crate) fn find(&mut self, key: &[u8]) -> Result<Option<Entry>, MissingPages> {
        self.root.find(key, &mut self.supplied)
    }

    /// Returns the entry at an index.
    pub(crate) fn get(&mut self, index: u64) -> Result<Option<Entry>, MissingPages> {
        Ok(self.range(index..index.saturating_add(1))?.pop())
    }

    /// Returns the entries in a range of indexes.
    pub(crate) fn range(&mut self, range: Range<u64>) -> Result<Vec<Entry>, MissingPages> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        self.load(&range)?;
        let mut entries = Vec::new();
        self.root.read(range, &mut entries);
        Ok(entries)
    }

    /// Inserts an entry at an index. The caller must keep the keys in order.
    pub(crate) fn insert(&mut self, index: u64, entry: &Entry) -> Result<(), MissingPages> {
        self.put(index, entry, PutMode::Insert)
    }

    /// Replaces the entry at an index with one that has the same key.
    pub(crate) fn replace(&mut self, index: u64, entry: &Entry) -> Result<(), MissingPages> {
        self.put(index, entry, PutMode::Replace)
    }

    fn put(&mut self, index: u64, entry: &Entry, mode: PutMode) -> Result<(), MissingPages> {
        // The position of the root's new or enlarged item (an entry or a child). It determines where the root is split.
        let grown_position = self.root.put(index, entry, mode, &mut self.supplied)?;
        self.has_new_large_key |= mode == PutMode::Insert && entry.key.len() > LARGE_BYTES;
        if !self.is_flat {
            let bytes_max = if self.is_leaf() { ROOT_BYTES_MAX } else { SMALL_PAGE_BYTES_MAX };
            self.root.split_root(grown_position, bytes_max);
        }
        Ok(())
    }

    /// Appends an entry.
    pub(crate) fn push(&mut self, entry: &Entry) -> Result<(), MissingPages> {
        self.insert(self.len(), entry)
    }

    /// Inserts or replaces an entry by key. Returns the previous entry.
    pub(crate) fn set(&mut self, entry: &Entry) -> Result<Option<Entry>, MissingPages> {
        let (index, exists) = self.rank(&entry.key)?;
        if !exists {
            return self.insert(index, entry).map(|()| None);
        }
        let previous = self.find(&entry.key)?;
        if previous.as_ref() != Some(entry) {
            self.replace(index, entry)?;
        }
        Ok(previous)
    }

    /// Removes and returns the entry with this key.
    pub(crate) fn take(&mut self, key: &[u8]) -> Result<Option<Entry>, MissingPages> {
        let (index, exists) = self.rank(key)?;
        if !exists {
            return Ok(None);
        }
        let entry = self.get(index)?;
        self.remove(index..index + 1)?;
        Ok(entry)
    }

    /// Removes the entries in a range of indexes.
    pub(crate) fn remove(&mut self, range: Range<u64>) -> Result<(), MissingPages> {
        if range.is_empty() {
            return Ok(());
        }
        // *Covered* leaves, which lie entirely within the range, are removed without being read.
        self.load_pages(&range, CoveredLeaves::Skip)?;
        self.root.remove(range, &mut self.unused);
        // Remove levels at the top that have only one child left.
        self.root.collapse(&mut self.unused);
        Ok(())
    }

    /// Assigns numbers to new pages, starting at `next_number`. Returns the changes to persist, apart from the root page, which
    /// is [encoded](Tree::encode) separately.
    pub(crate) fn take_changes(&mut self, next_number: &mut u64) -> Changes {
        let mut changes = Changes { written: Vec::new(), unused: std::mem::take(&mut self.unused) };
        self.root.collect_dirty(next_number, &mut changes.written);
        changes
    }

    /// Ensures that the pages for a range of indexes are in memory.
    pub(crate) fn load(&mut self, range: &Range<u64>) -> Result<(), MissingPages> {
        self.load_pages(range, CoveredLeaves::Load)
    }

    /// Ensures that the pages for a key are in memory.
    pub(crate) fn load_key(&mut self, key: &[u8]) -> Result<(), MissingPages> {
        self.root.load_leaf(key, &mut self.supplied).map(drop)
    }

    fn load_pages(&mut self, range: &Range<u64>, covered: CoveredLeaves) -> Result<(), MissingPages> {
        let mut missing = Vec::new();
        self.root.load(range.clone(), covered, &mut self.supplied, &mut missing);
        if missing.is_empty() { Ok(()) } else { Err(MissingPages(missing)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, HashMap};

    /// A page store for tests. Each operation starts with only the root page in memory.
    #[derive(Default)]
    struct PageStore {
        root: Option<Bytes>,
        pages: HashMap<u64, Bytes>,
        next_number: u64,
    }

    impl PageStore {
        /// Runs an operation, supplies the pages that it lacks until it succeeds, and stores the changes.
        fn run<T>(&mut self, mut operation: impl FnMut(&mut Tree) -> Result<T, MissingPages>) -> T {
            let mut tree = self.root.clone().map_or_else(Tree::default, |root| Tree::decode(root).unwrap());
            let result = loop {
                match operation(&mut tree) {
                    Ok(result) => break result,
                    Err(MissingPages(pages)) => {
                        assert!(!pages.is_empty());
                        for page in pages {
                            assert!(
                                tree.supply(page, self.pages[&page.number].clone()),
                                "{page:?} has the wrong content"
                            );
                        }
                    }
                }
            };
            self.next_number = self.next_number.max(1);
            let changes = tree.take_changes(&mut self.next_number);
            self.pages.extend(changes.written.into_iter().map(|(page, content)| (page.number, content)));
            for number in changes.unused {
                assert!(self.pages.remove(&number).is_some(), "page {number} is freed twice");
            }
            self.root = Some(tree.encode());
            assert!(self.root.as_ref().unwrap().len() <= ROOT_BYTES_MAX + VALUE_BYTES_MAX * 2);
            result
        }

        /// Returns all entries, and asserts that every stored page is reachable.
        fn all(&mut self) -> Vec<Entry> {
            let mut tree = self.root.clone().map_or_else(Tree::default, |root| Tree::decode(root).unwrap());
            let mut supplied = 0;
            let all = loop {
                match tree.range(0..u64::MAX) {
                    Ok(all) => break all,
                    Err(MissingPages(pages)) => pages.into_iter().for_each(|page| {
                        supplied += 1;
                        assert!(tree.supply(page, self.pages[&page.number].clone()));
                    }),
                }
            };
            assert_eq!(supplied, self.pages.len());
            assert_eq!(tree.len(), all.len() as u64);
            all
        }
    }

    const VALUE_BYTES_MAX: usize = 1500;

    /// Creates an entry whose value is `number` in decimal, followed by `padding` bytes.
    fn entry(key: &[u8], number: usize, padding: usize) -> Entry {
        let mut value = number.to_string().into_bytes();
        value.resize(value.len() + padding, b'.');
        Entry { key: Bytes::copy_from_slice(key), value: value.into() }
    }

    #[test]
    fn appended_pages_are_large_and_are_not_split_by_updates() {
        let mut store = PageStore::default();
        store.run(|tree| (0..10_000).try_for_each(|number| tree.push(&entry(b"", number, 20))));
        let appended = store.pages.len();
        // An entry takes about 26 bytes, and the pages must average more than 3,500 bytes.
        assert!(appended < 10_000 * 26 / 3500, "{appended} pages");
        // Skip the entries of the first page. It was once the root and exceeds the normal size limit, so an update would split it.
        for number in 1000..10_000 {
            store.run(|tree| tree.replace(number as u64, &entry(b"", number, 20)));
        }
        assert_eq!(store.pages.len(), appended);
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Position in thousandths of the number of entries, number of insertions, and value length.
        Insert(u64, usize, usize),
        /// Position in thousandths of the number of entries, and value length.
        Replace(u64, usize),
        /// Start and length of the range, in thousandths of the number of entries.
        Remove(u64, u64),
        /// Start and length of the range, as for `Remove`.
        Read(u64, u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let position = || prop_oneof![Just(0_u64), Just(1000), 0..=1000_u64];
        let step = prop_oneof![
            4 => (position(), 1..60_usize, 0..VALUE_BYTES_MAX).prop_map(|(index, count, length)| Step::Insert(index, count, length)),
            1 => (position(), 0..VALUE_BYTES_MAX).prop_map(|(index, length)| Step::Replace(index, length)),
            2 => (position(), 0..300_u64).prop_map(|(index, span)| Step::Remove(index, span)),
            1 => (position(), 0..300_u64).prop_map(|(index, span)| Step::Read(index, span)),
        ];
        proptest::collection::vec(step, 1..60)
    }

    /// Operation codes in `operations_by_key_match_a_map`. All other codes set the key.
    const TAKE: u8 = 0;
    const FIND: u8 = 1;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn operations_by_index_match_a_vector(steps in steps()) {
            let (mut store, mut expected, mut number) = (PageStore::default(), Vec::new(), 0);
            for step in steps {
                let to_index = |permille: u64| permille * expected.len() as u64 / 1000;
                match step {
                    Step::Insert(permille, count, length) => {
                        for _ in 0..count {
                            let (index, new) = (permille * expected.len() as u64 / 1000, entry(b"", number, length));
                            store.run(|tree| tree.insert(index, &new));
                            expected.insert(index as usize, new);
                            number += 1;
                        }
                    }
                    Step::Replace(permille, length) if !expected.is_empty() => {
                        let (index, new) = (to_index(permille).min(expected.len() as u64 - 1), entry(b"", number, length));
                        store.run(|tree| tree.replace(index, &new));
                        expected[index as usize] = new;
                    }
                    Step::Replace(..) => {}
                    Step::Remove(start, span) => {
                        let range = to_index(start)..to_index((start + span).min(1000));
                        store.run(|tree| tree.remove(range.clone()));
                        expected.drain(range.start as usize..range.end as usize);
                    }
                    Step::Read(start, span) => {
                        let range = to_index(start)..to_index((start + span).min(1000));
                        let found = store.run(|tree| tree.range(range.clone()));
                        prop_assert_eq!(&found[..], &expected[range.start as usize..range.end as usize]);
                    }
                }
            }
            prop_assert_eq!(store.all(), expected);
        }

        #[test]
        fn operations_by_key_match_a_map(
            steps in proptest::collection::vec((0..2000_u32, 0..4_u8, 0..VALUE_BYTES_MAX), 1..1500),
            prefix_length in 0..200_usize,
        ) {
            let (mut store, mut expected) = (PageStore::default(), BTreeMap::new());
            for (number, (key, operation, length)) in steps.into_iter().enumerate() {
                let key = Bytes::from([&vec![b'k'; prefix_length][..], key.to_string().as_bytes()].concat());
                let new = entry(&key, number, length);
                let previous = match operation {
                    TAKE => store.run(|tree| tree.take(&key)),
                    FIND => store.run(|tree| tree.find(&key)),
                    _ => store.run(|tree| tree.set(&new)),
                };
                prop_assert_eq!(&previous, &expected.get(&key).cloned());
                match operation {
                    TAKE => drop(expected.remove(&key)),
                    FIND => {
                        let rank = (expected.range(..key.clone()).count() as u64, previous.is_some());
                        prop_assert_eq!(store.run(|tree| tree.rank(&key)), rank);
                    }
                    _ => drop(expected.insert(key, new)),
                }
            }
            prop_assert_eq!(store.all(), expected.into_values().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_change_of_a_large_tree_touches_few_pages() {
        let mut tree = Tree::default();
        for number in 0..200_000 {
            tree.push(&entry(format!("member-{number:07}").as_bytes(), number, 0)).unwrap();
        }
        let (mut next_number, mut pages) = (1, HashMap::new());
        let written = tree.take_changes(&mut next_number).written;
        assert!(written.len() < 2_000, "too many pages, so they are poorly filled: {}", written.len());
        pages.extend(written.into_iter().map(|(page, content)| (page.number, content)));
        let mut tree = Tree::decode(tree.encode()).unwrap();
        let mut supplied = 0;
        while let Err(MissingPages(missing)) = tree.set(&entry(b"member-0100000", 0, 9)) {
            supplied += missing.len();
            missing.into_iter().for_each(|page| assert!(tree.supply(page, pages[&page.number].clone())));
        }
        let written = tree.take_changes(&mut next_number).written;
        assert!(supplied <= 2 && written.len() <= 3, "{supplied} read, {} written", written.len());
        assert!(
            !tree.supply(written[0].0, Bytes::from_static(b"\0")),
            "a page with the wrong content was accepted"
        );
    }

    #[test]
    fn long_keys_with_a_common_prefix_need_few_levels() {
        let key = |number: usize| format!("{}{number:06}", "p".repeat(4100)).into_bytes();
        let mut tree = Tree::default();
        (0..1000).for_each(|number| tree.push(&entry(&key(number), number, 0)).unwrap());
        let mut next_number = 1;
        tree.take_changes(&mut next_number);
        // The first byte of an encoded page is its height above the leaves.
        assert!(tree.encode()[0] < 10, "{} levels", tree.encode()[0]);
        assert_eq!(tree.rank(&key(700)), Ok((700, true)));
    }

    #[test]
    fn large_entries_are_not_rewritten_for_their_neighbours() {
        let (mut store, mut expected) = (PageStore::default(), BTreeMap::new());
        let key = |number: usize| format!("{:04}", number * 37 % 1000).into_bytes();
        for number in 0..1000 {
            let is_large = number % 10 == 9;
            let new = entry(&key(number), number, if is_large { 20_000 + number * 7919 % 30_000 } else { 10 });
            let modified_bytes = store.run(|tree| tree.set(&new).map(|_| tree.modified_bytes()));
            assert!(
                modified_bytes < new.value.len() + LARGE_BYTES,
                "entry {number} rewrites {modified_bytes} bytes"
            );
            expected.insert(key(number), new);
        }
        assert_eq!(store.all(), expected.values().cloned().collect::<Vec<_>>());
        for (key, entry) in expected {
            assert_eq!(store.run(|tree| tree.take(&key)), Some(entry));
        }
        assert_eq!(store.all(), []);
    }

    #[test]
    fn corrupt_pages_are_rejected() {
        for content in [&b""[..], b"\0\x05ab", b"\x01", b"\x01abc", b"\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"]
        {
            assert!(Tree::decode(Bytes::from_static(content)).is_none(), "{content:?}");
        }
    }
}
