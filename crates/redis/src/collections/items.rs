//! The entries and separator keys of a page in memory.
//!
//! A command uses few of the items in the pages that it reads. An item therefore refers to its place in the encoded page, and is
//! decoded on demand. In all methods, `stored` is that encoded page.

use bytes::Bytes;
use prost::{decode_length_delimiter, encode_length_delimiter, length_delimiter_len};
use std::ops::Range;

/// An element of a collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The sort key, unique within the tree. Empty in lists, whose entries are ordered only by index.
    pub(crate) key: Bytes,
    /// The value associated with the key.
    pub(crate) value: Bytes,
}

impl Entry {
    /// Returns the size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// An entry in a leaf. It is encoded as its key and its value, each prefixed with its length.
#[derive(Clone, Debug)]
pub(super) enum LeafItem {
    /// The place of the encoded entry, which [`LeafItem::at`] has validated.
    Stored(Range<usize>),
    Added(Box<Entry>),
}

impl LeafItem {
    pub(super) fn new(entry: Entry) -> Self {
        Self::Added(Box::new(entry))
    }

    /// Returns the item that starts at an offset, or `None` if it is corrupt.
    #[inline]
    pub(super) fn at(stored: &[u8], start: usize) -> Option<Self> {
        let key = delimited_at(stored, start)?;
        Some(Self::Stored(start..delimited_at(stored, key.end)?.end))
    }

    pub(super) fn key<'a>(&'a self, stored: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Stored(place) => &stored[delimited_at(stored, place.start).unwrap_or_default()],
            Self::Added(entry) => &entry.key,
        }
    }

    pub(super) fn entry(&self, stored: &Bytes) -> Entry {
        match self {
            Self::Stored(place) => {
                let key = delimited_at(stored, place.start).unwrap_or_default();
                let value = delimited_at(stored, key.end).unwrap_or_default();
                Entry { key: stored.slice(key), value: stored.slice(value) }
            }
            Self::Added(entry) => Entry::clone(entry),
        }
    }

    /// Returns the encoded size in bytes.
    #[inline]
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Stored(place) => place.len(),
            Self::Added(entry) => delimited_len(entry.key.len()) + delimited_len(entry.value.len()),
        }
    }

    /// Appends the encoded items to `content`. Items that are adjacent in `stored` are copied together.
    pub(super) fn encode_all(items: &[Self], stored: &[u8], content: &mut Vec<u8>) {
        let mut adjacent = 0..0;
        for item in items {
            match item {
                Self::Stored(place) if place.start == adjacent.end => adjacent.end = place.end,
                Self::Stored(place) => content.extend(&stored[std::mem::replace(&mut adjacent, place.clone())]),
                Self::Added(entry) => {
                    content.extend(&stored[std::mem::take(&mut adjacent)]);
                    put_delimited(content, &entry.key);
                    put_delimited(content, &entry.value);
                }
            }
        }
        content.extend(&stored[adjacent]);
    }
}

/// The separator key of a child in an inner page.
#[derive(Clone, Debug)]
pub(super) enum Separator {
    /// The place of the key, without its length.
    Stored(Range<usize>),
    Added(Box<[u8]>),
}

impl Separator {
    #[inline]
    pub(super) fn key<'a>(&'a self, stored: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Stored(place) => &stored[place.clone()],
            Self::Added(key) => key,
        }
    }

    /// Returns the encoded size in bytes.
    pub(super) fn size(&self) -> usize {
        delimited_len(match self {
            Self::Stored(place) => place.len(),
            Self::Added(key) => key.len(),
        })
    }
}

fn delimited_len(length: usize) -> usize {
    length_delimiter_len(length) + length
}

/// Appends a string, prefixed with its length.
#[inline]
pub(super) fn put_delimited(content: &mut Vec<u8>, string: &[u8]) {
    match u8::try_from(string.len()) {
        Ok(length @ ..0x80) => content.push(length),
        // The buffer grows as needed, so this cannot fail.
        _ => _ = encode_length_delimiter(string.len(), content),
    }
    content.extend(string);
}

/// Returns the place of the string whose length is encoded at `start`, or `None` if it does not fit in the page.
#[inline]
pub(super) fn delimited_at(stored: &[u8], start: usize) -> Option<Range<usize>> {
    let (length, rest) = match stored.get(start..)? {
        [length @ ..0x80, rest @ ..] => (usize::from(*length), rest),
        mut rest => (decode_length_delimiter(&mut rest).ok()?, rest),
    };
    let start = stored.len() - rest.len();
    (length <= rest.len()).then(|| start..start + length)
}
