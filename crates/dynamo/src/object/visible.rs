//! The client's view of a key: a string, a set, a hash, another type, or nothing.
//!
//! A collection is stored as a *single value*: a string that starts with `MARKER` and a type byte. It is therefore written, merged
//! and expired like a string: the later of two concurrent writes wins. No update is lost that way, because only transactions write
//! collections, and the transactions on a key run one at a time. If a client's string happens to start with the marker, it is escaped
//! with another marker.
//!
//! A collection's elements are divided into *pages*, which form a *tree*. The single value holds the tree's root, and a large
//! collection stores its other pages under hidden keys.
//!
//! Data level 1 had no trees. It *packed* a whole list, sorted set or stream into the value, and stored sets and hashes
//! [outside the siblings](super::old).

use super::siblings::{Entry, Object};
use super::{Dot, Payload, Value};
use bytes::{BufMut, Bytes, BytesMut};

/// The type of a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A byte string. A counter is a string in decimal notation.
    String,
    /// A set of byte strings.
    Set,
    /// A map from field names to byte strings.
    Hash,
    /// A sequence of byte strings.
    List,
    /// Byte strings ordered by score.
    SortedSet,
    /// Entries ordered by time.
    Stream,
    /// A JSON document, which is packed as its text.
    Json,
    /// A string that is stored as a tree, such as a large bitmap. A [`Change`](super::Change) cannot read it.
    ChunkedString,
    /// A Bloom filter.
    Bloom,
}

impl Kind {
    fn is_string(self) -> bool {
        matches!(self, Self::String | Self::ChunkedString)
    }
}

/// A key as a client sees it at a given time.
#[derive(Clone, Copy, Debug)]
pub struct Visible<'a> {
    pub(super) object: &'a Object,
    /// Whether the key is stored as a single value, like a string, rather than in cells.
    pub(super) is_single_value: bool,
    /// The key's type.
    pub kind: Kind,
    /// When the key expires, in milliseconds since 1970; `None` means never.
    pub expires_at_ms: Option<u64>,
}

impl Object {
    /// Like [`visible`](Self::visible), but a value that has expired still counts as existing.
    #[must_use]
    pub fn visible_ignoring_expiry(&self) -> Option<Visible<'_>> {
        self.visible(/* before_any_expiry_ms */ 0)
    }

    /// Returns the client's view at `now_ms`, or `None` if the key does not exist.
    #[must_use]
    pub fn visible(&self, now_ms: u64) -> Option<Visible<'_>> {
        let winner = self.winner();
        let live = winner.filter(|value| value.is_live_at(now_ms));
        let kind = if self.is_plain() { live.map(|_| Kind::String) } else { self.old_kind(winner, now_ms) }?;
        let expires_at_ms = match kind {
            Kind::String => live.and_then(|value| value.expires_at_ms),
            _ => self.old().expires_at_ms(),
        };
        // Up to here, `Kind::String` stands for any single value. Its type byte determines the type that clients see.
        let is_single_value = kind == Kind::String;
        let kind = match (kind, winner) {
            (Kind::String, Some(Value { payload: Payload::Bytes(bytes), .. })) => kind_of(bytes),
            _ => kind,
        };
        Some(Visible { object: self, is_single_value, kind, expires_at_ms })
    }

    /// Returns the sibling with the highest (timestamp, dot). The last write wins, even if it is a tombstone or
    /// has expired.
    ///
    /// There is one exception: a put does not win over a collection that existed at the time of the put. The put's
    /// coordinator would have refused the put if it had known of the collection.
    pub(super) fn winner(&self) -> Option<&Value> {
        self.only_sibling().or_else(|| {
            let order = |(dot, value): &(Dot, &Value)| (value.timestamp, *dot);
            let (_, latest) = self.siblings().max_by_key(order)?;
            let beats_latest = |overwrite: &&Value| {
                latest.payload != Payload::Tombstone
                    && overwrite.is_live_at(latest.timestamp.millis())
                    && matches!(&overwrite.payload, Payload::Bytes(bytes) if is_collection(bytes))
            };
            let overwrite = self.siblings().filter(|(_, value)| value.is_overwrite).max_by_key(order);
            overwrite.map(|(_, value)| value).filter(beats_latest).or(Some(latest))
        })
    }

    /// Returns the value of an object that has one entry with one value, as most do.
    fn only_sibling(&self) -> Option<&Value> {
        let [Entry { values, .. }] = &self.entries[..] else { return None };
        values.first().filter(|_| values.len() == 1)
    }

    /// Drops the contents of the values. The result merges like the object, and still tells whether the key exists, and its type.
    #[must_use]
    pub fn without_contents(mut self) -> Self {
        for value in self.entries.iter_mut().flat_map(|entry| &mut entry.values) {
            if let Payload::Bytes(bytes) = &mut value.payload {
                bytes.truncate(if bytes.starts_with(&MARKER) { MARKER.len() + 1 + FIELD_EXPIRY_BYTES } else { 0 });
            }
        }
        self
    }

    /// Returns whether the key has any other type than string.
    #[must_use]
    pub fn is_collection(&self, now_ms: u64) -> bool {
        self.visible(now_ms).is_some_and(|visible| !visible.kind.is_string())
    }
}

impl<'a> Visible<'a> {
    /// Returns the bytes of a string. Empty for other types.
    #[must_use]
    pub fn string(&self) -> Bytes {
        if self.kind != Kind::String {
            return Bytes::new();
        }
        // The winning sibling is the base value for the increments. It has not expired: otherwise the string would not be visible.
        let base = match self.object.winner() {
            Some(Value { payload: Payload::Bytes(bytes), .. }) => Some(strip_marker(bytes)),
            Some(Value { payload: Payload::Tombstone, .. }) | None => None,
        };
        self.object.with_increments(base)
    }

    /// Returns the content of a collection that is stored as a single value. Empty for strings and for collections in cells.
    #[must_use]
    pub fn packed(&self) -> Bytes {
        self.encoded_collection().map(strip_marker).unwrap_or_default()
    }

    /// Returns the content of a collection that is stored as a [tree](pack_tree).
    #[must_use]
    pub fn encoded_head(&self) -> Option<Bytes> {
        self.encoded_collection().and_then(unpack_tree)
    }

    /// Returns the expiry times of the fields, if the key is a hash with expiring fields.
    #[must_use]
    pub fn field_expiry(&self) -> Option<FieldExpiry> {
        self.encoded_collection().and_then(|value| FieldExpiry::of(value))
    }

    /// Returns the stored value of a collection, or `None` for strings and for collections in cells.
    #[must_use]
    pub fn encoded_collection(&self) -> Option<&'a Bytes> {
        match self.object.winner() {
            Some(Value { payload: Payload::Bytes(bytes), .. })
                if self.is_single_value && self.kind != Kind::String =>
            {
                Some(bytes)
            }
            _ => None,
        }
    }
}

/// Parses a canonical decimal integer: no sign except `-`, no leading zeros, no spaces.
pub(super) fn parse_decimal(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_canonical = match digits {
        [b'0'] => digits.len() == text.len(),
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if is_canonical { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// The marker at the start of a stored collection. It is followed by a type byte.
const MARKER: [u8; 4] = [0xff, 0xdb, 0x00, 0x4b];

/// The type byte of a hash with expiring fields. It is followed by the earliest and the latest expiry, and then the tree.
const EXPIRING_HASH: u8 = b'E';
/// Size of the two expiry times that follow `EXPIRING_HASH`.
const FIELD_EXPIRY_BYTES: usize = 16;

/// The expiry times of a hash's fields, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FieldExpiry {
    /// When the first field expires.
    pub first_ms: u64,
    /// When the last field expires, and with it the hash. `None` if some fields never expire.
    pub last_ms: Option<u64>,
}

impl FieldExpiry {
    /// Reads the times from a stored value. Returns `None` unless it is a hash with expiring fields.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        let times =
            value.strip_prefix(&MARKER)?.strip_prefix(&[EXPIRING_HASH])?.first_chunk::<FIELD_EXPIRY_BYTES>()?;
        let time = |bytes: &[u8]| bytes.iter().fold(0, |time, &byte| time << 8 | u64::from(byte));
        Some(Self {
            first_ms: time(&times[..8]),
            last_ms: Some(time(&times[8..])).filter(|&at_ms| at_ms < u64::MAX),
        })
    }
}

/// Returns the type byte of a packed collection, or of an escaped string. Sets and hashes are never packed.
fn type_byte(kind: Kind) -> u8 {
    match kind {
        Kind::List => b'l',
        Kind::SortedSet => b'z',
        Kind::Stream => b'x',
        Kind::Json => b'j',
        Kind::Bloom => b'b',
        Kind::ChunkedString => b'c',
        Kind::String | Kind::Set | Kind::Hash => b's',
    }
}

/// Returns the type byte of a collection that is stored as a tree.
fn tree_type_byte(kind: Kind) -> u8 {
    match kind {
        Kind::Set => b'S',
        Kind::Hash => b'H',
        _ => type_byte(kind).to_ascii_uppercase(),
    }
}

fn with_marker(type_byte: u8, data: &[u8]) -> Bytes {
    let mut value = BytesMut::with_capacity(MARKER.len() + 1 + data.len());
    value.put_slice(&MARKER);
    value.put_u8(type_byte);
    value.put_slice(data);
    value.freeze()
}

/// Builds the stored value for a packed collection.
#[must_use]
pub fn packed(kind: Kind, data: &[u8]) -> Bytes {
    with_marker(type_byte(kind), data)
}

/// Builds the stored value for a collection that is a tree of pages.
#[must_use]
pub fn pack_tree(kind: Kind, data: &[u8]) -> Bytes {
    with_marker(tree_type_byte(kind), data)
}

/// Builds the stored value for a hash with expiring fields.
#[must_use]
pub fn pack_expiring_hash(expiry: FieldExpiry, data: &[u8]) -> Bytes {
    let times = [expiry.first_ms, expiry.last_ms.unwrap_or(u64::MAX)].map(u64::to_be_bytes);
    with_marker(EXPIRING_HASH, &[times.as_flattened(), data].concat())
}

/// Whether a value is a tree of pages. Only trees have an uppercase type byte.
fn is_tree(value: &[u8]) -> bool {
    value.strip_prefix(&MARKER).and_then(<[u8]>::first).is_some_and(u8::is_ascii_uppercase)
}

/// Returns the content of a stored value that is a tree of pages. The value need not be the winning sibling.
#[must_use]
pub fn unpack_tree(value: &Bytes) -> Option<Bytes> {
    let tree = is_tree(value).then(|| strip_marker(value))?;
    Some(if FieldExpiry::of(value).is_some() { tree.slice(FIELD_EXPIRY_BYTES..) } else { tree })
}

/// Returns the stored value for a client's string, escaping it if it starts with the marker.
#[must_use]
pub fn pack_string(string: Bytes) -> Bytes {
    if string.starts_with(&MARKER) { packed(Kind::String, &string) } else { string }
}

/// Whether a stored value has any other type than string.
pub(super) fn is_collection(value: &[u8]) -> bool {
    !kind_of(value).is_string()
}

/// Returns the type of a stored value.
fn kind_of(value: &[u8]) -> Kind {
    match value.strip_prefix(&MARKER).and_then(<[u8]>::first) {
        Some(b'l' | b'L') => Kind::List,
        Some(b'z' | b'Z') => Kind::SortedSet,
        Some(b'x' | b'X') => Kind::Stream,
        Some(b'j') => Kind::Json,
        Some(b'C') => Kind::ChunkedString,
        Some(b'B') => Kind::Bloom,
        Some(b'S') => Kind::Set,
        Some(&(b'H' | EXPIRING_HASH)) => Kind::Hash,
        _ => Kind::String,
    }
}

/// Strips the marker and type byte, if any, from a stored value. Returns the client's string or the content of a collection.
#[must_use]
pub fn strip_marker(value: &Bytes) -> Bytes {
    if value.starts_with(&MARKER) { value.slice((MARKER.len() + 1).min(value.len())..) } else { value.clone() }
}
