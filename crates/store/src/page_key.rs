//! The hidden keys under which the pages of collections are stored. Clients cannot access them.
//!
//! A large collection is stored as a tree of *pages*. Each page has its own key in the internal database `Database::PAGES`, in the
//! same hash slot as the collection.

use crate::database::Database;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::token::{SLOTS, slot};
use std::sync::LazyLock;

/// Length of the hash tag, including its braces.
const TAG_BYTES: usize = 4;

/// If this bit of a page number is set, the page is a *free list*: it contains the numbers of unused pages.
const FREE_LIST_BIT: u64 = 1 << 63;

/// The position of the four bits of a page number that name the database of the page's collection.
const DATABASE_SHIFT: u32 = 56;

/// For each hash slot, a two-byte hash tag that maps to it.
static TAGS: LazyLock<Vec<[u8; 2]>> = LazyLock::new(|| {
    let mut tags = vec![[0; 2]; usize::from(SLOTS)];
    // Skip tags that contain `}`, which would end the hash tag early.
    let candidates = (0..=u16::MAX).map(u16::to_be_bytes).filter(|tag| !tag.contains(&b'}'));
    candidates.for_each(|tag| tags[usize::from(slot(&tag))] = tag);
    tags
});

/// Identifies a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PageKey {
    /// The hash slot of the collection.
    pub slot: u16,
    /// The ID of the collection's tree of pages, which is never reused within the slot.
    pub collection_id: u64,
    /// The page number. Page 0 is special: its content is the stored key of the collection that owns the tree.
    pub number: u64,
}

impl PageKey {
    /// Returns the key under which the page is stored.
    #[must_use]
    pub fn stored_key(self) -> Bytes {
        let name = [self.collection_id, self.number].map(u64::to_be_bytes);
        Database::PAGES.stored_key(&key_in_slot(self.slot, name.as_flattened()))
    }

    /// Returns this key with `FREE_LIST_BIT` set. The page under that key lists the numbers of unused pages, eight bytes each. The
    /// listed pages are deleted later.
    #[must_use]
    pub fn to_free_list(self) -> Self {
        Self { number: self.number | FREE_LIST_BIT, ..self }
    }

    /// Whether this page is a free list: it contains the numbers of unused pages.
    #[must_use]
    pub fn is_free_list(self) -> bool {
        self.number >= FREE_LIST_BIT
    }

    /// Whether this page's parent records the hash of this page's content. All pages except page 0 and free lists have such a
    /// hash, with which a copy of the page can be verified wherever it was read.
    #[must_use]
    pub fn is_content_addressed(self) -> bool {
        self.number > 0 && !self.is_free_list()
    }

    /// Returns the lowest number for a new page of a collection in this database.
    pub fn number_min(database: Database) -> u64 {
        if database.is_client_database() { u64::from(database.number()) << DATABASE_SHIFT } else { 0 }
    }

    /// Returns the database whose size includes this page. Use it only for statistics: a page keeps its number when its collection
    /// moves to another database, and version 0.6.0 and earlier number all pages as in database 0.
    #[must_use]
    pub fn database(self) -> Database {
        Database::from_number((self.number & !FREE_LIST_BIT) >> DATABASE_SHIFT).unwrap_or_default()
    }

    /// Parses a stored key. Returns `None` if it is not the key of a page.
    #[must_use]
    pub fn from_stored(stored: &Bytes) -> Option<Self> {
        let (database, mut key) = Database::decode_key(stored);
        if database != Database::PAGES || key.len() != TAG_BYTES + 2 * size_of::<u64>() {
            return None;
        }
        key.advance(TAG_BYTES);
        Some(Self { slot: slot(stored), collection_id: key.get_u64(), number: key.get_u64() })
    }
}

/// Prefixes `name` with a hash tag that maps to `slot`.
#[must_use]
pub fn key_in_slot(slot: u16, name: &[u8]) -> Bytes {
    let [first, second] = TAGS[usize::from(slot % SLOTS)];
    let mut key = BytesMut::with_capacity(TAG_BYTES + name.len());
    key.put_slice(&[b'{', first, second, b'}']);
    key.put_slice(name);
    key.freeze()
}

/// Whether a stored key belongs to a page. Such keys are invisible to clients.
#[must_use]
pub fn is_page(stored: &[u8]) -> bool {
    Database::of_key(stored) == Database::PAGES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_in_the_slot_of_its_collection() {
        // These bytes in the tree ID must not be mistaken for part of the hash tag.
        let braces = u64::from(u16::from_be_bytes(*b"}{"));
        for page_slot in 0..SLOTS {
            let page = PageKey { slot: page_slot, collection_id: u64::from(page_slot) << 40 | braces, number: 7 };
            let stored = page.stored_key();
            assert_eq!(slot(&stored), page_slot);
            assert!(is_page(&stored));
            assert_eq!(PageKey::from_stored(&stored), Some(page));
        }
    }

    #[test]
    fn client_keys_are_never_page_keys() {
        let page = PageKey { slot: 1, collection_id: 2, number: 3 }.stored_key();
        for database in (0..Database::COUNT).filter_map(Database::from_number) {
            for key in [&b"foo"[..], &page, &page[..5]] {
                assert!(!is_page(&database.stored_key(&Bytes::copy_from_slice(key))));
            }
        }
        assert!(!is_page(&Database::SCRIPTS.stored_key(&Bytes::from_static(b"script"))));
    }
}
