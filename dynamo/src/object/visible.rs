//! What a client sees of a key: a string, a set, a hash or another kind, or nothing.
//!
//! Collections are stored as a string that begins with a mark, so each is written, merged and expires as a string does: of two
//! written at the same time the later one stays. Only transactions write them, one after the other. A string that a client
//! gives the same beginning has the mark before it, too, and is told apart. Data level 1 keeps lists, sorted sets and
//! streams whole, in an encoding of their own, and sets and hashes in [cells](super::cells).

use super::cells::{Cell, CellKind};
use super::siblings::Object;
use super::tally::Tallies;
use super::{Payload, Value};
use crate::hlc::Hlc;
use bytes::{BufMut, Bytes, BytesMut};

/// What a key holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Bytes; a counter is one, written in decimal.
    String,
    /// A set of byte strings.
    Set,
    /// Byte strings by name.
    Hash,
    /// Byte strings in an order.
    List,
    /// Byte strings in the order of their scores.
    SortedSet,
    /// Entries in the order of their time.
    Stream,
}

/// A key as a client sees it at some time.
#[derive(Clone, Copy, Debug)]
pub struct Visible<'a> {
    object: &'a Object,
    /// Whether it is kept as one value, as a string is, and not in cells.
    pub(super) is_value: bool,
    /// What it is.
    pub kind: Kind,
    /// When it ceases to be readable, in milliseconds since 1970; `None`: never.
    pub expires_at_ms: Option<u64>,
}

impl Object {
    /// What a client sees at this time; `None`: there is no such key.
    ///
    /// A key can hold several kinds at once when clients wrote different ones at the same time. The kind that was
    /// written last is seen, by timestamp; of equal ones the hash, then the set. What a `put` replaced, and what is
    /// older than a `put`, is not there any more, so a string is hidden only by what was added to later.
    #[must_use]
    pub fn visible(&self, now_ms: u64) -> Option<Visible<'_>> {
        let string = self.string_at(now_ms);
        let (newest, kind) = if self.is_plain() {
            (string?, Kind::String)
        } else {
            let expired = self.deadline.and_then(|deadline| deadline.at_ms).is_some_and(|at_ms| at_ms <= now_ms);
            let cells = |kind| if expired { None } else { self.cells.newest(kind, self.wiped) };
            let kinds = [
                (string, Kind::String),
                (cells(CellKind::Member), Kind::Set),
                (cells(CellKind::Field), Kind::Hash),
            ];
            kinds.into_iter().filter_map(|(newest, kind)| newest.map(|newest| (newest, kind))).max()?
        };
        debug_assert!(newest >= Hlc::default());
        let expires_at_ms = match kind {
            Kind::String => {
                self.winner().filter(|value| value.live_at(now_ms)).and_then(|value| value.expires_at_ms)
            }
            _ => self.deadline.and_then(|deadline| deadline.at_ms),
        };
        let is_value = kind == Kind::String;
        let kind = match (kind, self.winner()) {
            (Kind::String, Some(Value { payload: Payload::Bytes(bytes), .. })) => kind_of(bytes),
            _ => kind,
        };
        Some(Visible { object: self, is_value, kind, expires_at_ms })
    }

    /// When the string that can be read at this time was written or added to last.
    fn string_at(&self, now_ms: u64) -> Option<Hlc> {
        let winner = self.winner();
        let written = winner.filter(|value| value.live_at(now_ms)).map(|value| value.timestamp);
        // What was added to a value goes when the value expires.
        let expired = written.is_none() && winner.is_some_and(|value| value.payload != Payload::Tombstone);
        let added = self.tallies.net(self.wiped).filter(|_| !expired).map(|net| net.newest);
        written.max(added)
    }
}

impl<'a> Visible<'a> {
    /// The bytes of a string; of a set or a hash none.
    #[must_use]
    pub fn string(&self) -> Bytes {
        if self.kind != Kind::String {
            return Bytes::new();
        }
        // A winner that has expired would have hidden the additions, so if it is there it is what they add to.
        let base = match self.object.winner() {
            Some(Value { payload: Payload::Bytes(bytes), .. }) => Some(original_string(bytes)),
            Some(Value { payload: Payload::Tombstone, .. }) | None => None,
        };
        with_additions(base.as_ref(), &self.object.tallies, self.object.wiped)
    }

    /// What a collection that is kept as one value holds; of others and of a string nothing.
    #[must_use]
    pub fn packed(&self) -> Bytes {
        self.value().map(original_string).unwrap_or_default()
    }

    /// The same if it is a [tree](packed_tree).
    #[must_use]
    pub fn tree(&self) -> Option<Bytes> {
        self.value().and_then(tree_of)
    }

    /// When fields expire, if it is a hash of which some do.
    #[must_use]
    pub fn field_expiry(&self) -> Option<FieldExpiry> {
        self.value().and_then(|value| FieldExpiry::of(value))
    }

    /// The value as which a collection is stored; of one in cells and of a string nothing.
    #[must_use]
    pub fn value(&self) -> Option<&'a Bytes> {
        match self.object.winner() {
            Some(Value { payload: Payload::Bytes(bytes), .. }) if self.is_value && self.kind != Kind::String => {
                Some(bytes)
            }
            _ => None,
        }
    }

    /// Members of the set in ascending order; of one that is a value, and of any other kind, none.
    pub fn members(&self) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let cells = self.object.cells.of(CellKind::Member).filter(|cell| !cell.values.is_empty());
        let set = self.kind == Kind::Set && !self.is_value;
        cells.map(|cell| &cell.name).filter(move |_| set)
    }

    /// Whether the set has this member.
    #[must_use]
    pub fn has_member(&self, member: &[u8]) -> bool {
        self.kind == Kind::Set
            && !self.is_value
            && self.object.cells.get(CellKind::Member, member).is_some_and(|cell| !cell.values.is_empty())
    }

    /// Fields of the hash with their values, in ascending order; of one that is a value, and of any other kind, none.
    pub fn fields(&self) -> impl Iterator<Item = (&'a Bytes, Bytes)> + use<'a> {
        let (object, hash) = (self.object, self.kind == Kind::Hash && !self.is_value);
        let cells = object.cells.of(CellKind::Field).filter(move |_| hash);
        cells.filter_map(|cell| field_value(cell, object.wiped).map(|value| (&cell.name, value)))
    }

    /// The value of a field of the hash.
    #[must_use]
    pub fn field(&self, name: &[u8]) -> Option<Bytes> {
        let is_here = self.kind == Kind::Hash && !self.is_value;
        let cell = self.object.cells.get(CellKind::Field, name).filter(|_| is_here)?;
        field_value(cell, self.object.wiped)
    }
}

/// The last writer's value and what was added to it; `None`: the field is not there.
fn field_value(cell: &Cell, wiped: Hlc) -> Option<Bytes> {
    cell.newest(wiped)?;
    Some(with_additions(cell.winner().map(|value| &value.bytes), &cell.tallies, wiped))
}

/// A number and what was added to it. Additions to what is no number are not seen: the value was written at the same
/// time as they were made.
fn with_additions(base: Option<&Bytes>, tallies: &Tallies, wiped: Hlc) -> Bytes {
    let Some(net) = tallies.net(wiped) else { return base.cloned().unwrap_or_default() };
    let Some(number) = base.map_or(Some(0), |bytes| decimal(bytes)) else {
        return base.cloned().unwrap_or_default();
    };
    // Each addition was checked by its coordinator. Only additions at the same time can go beyond what a number holds,
    // and then it wraps around.
    let sum = number.wrapping_add(net.sum);
    Bytes::from(sum.to_string())
}

/// A number as it is written in decimal: no sign but `-`, no leading zeros, no spaces.
pub(super) fn decimal(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let plain = match digits {
        [b'0'] => digits.len() == text.len(),
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if plain { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// What the value begins with. The kind comes behind it.
const MARK: [u8; 4] = [0xff, 0xdb, 0x00, 0x4b];

/// The byte behind the mark of a hash of which fields expire. Behind it are the times of the first and the last, then the tree.
const EXPIRING: u8 = b'E';
const TIMES_BYTES: usize = 16;

/// When fields of a hash expire, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FieldExpiry {
    /// The first of them.
    pub first_ms: u64,
    /// The last, and with it the hash; `None`: some fields never expire.
    pub last_ms: Option<u64>,
}

impl FieldExpiry {
    /// What a value says of it; `None`: it is no hash of which fields expire.
    pub(super) fn of(value: &[u8]) -> Option<Self> {
        let times = value.strip_prefix(&MARK)?.strip_prefix(&[EXPIRING])?.first_chunk::<TIMES_BYTES>()?;
        let time = |bytes: &[u8]| bytes.iter().fold(0, |time, &byte| time << 8 | u64::from(byte));
        Some(Self {
            first_ms: time(&times[..8]),
            last_ms: Some(time(&times[8..])).filter(|&at_ms| at_ms < u64::MAX),
        })
    }
}

/// The byte behind the mark of a collection that is kept whole, or of a string that happens to begin with the mark.
fn code(kind: Kind) -> u8 {
    match kind {
        Kind::List => b'l',
        Kind::SortedSet => b'z',
        Kind::Stream => b'x',
        Kind::String | Kind::Set | Kind::Hash => b's',
    }
}

/// The same of one that is a tree.
fn tree_code(kind: Kind) -> u8 {
    match kind {
        Kind::Set => b'S',
        Kind::Hash => b'H',
        Kind::String | Kind::List | Kind::SortedSet | Kind::Stream => code(kind).to_ascii_uppercase(),
    }
}

fn marked(code: u8, data: &[u8]) -> Bytes {
    let mut value = BytesMut::with_capacity(MARK.len() + 1 + data.len());
    value.put_slice(&MARK);
    value.put_u8(code);
    value.put_slice(data);
    value.freeze()
}

/// The value that a client sees as this kind, kept whole.
#[must_use]
pub fn packed(kind: Kind, data: &[u8]) -> Bytes {
    marked(code(kind), data)
}

/// The value that a client sees as this kind, as a tree of pages. Nodes of level 1 take it for a string.
#[must_use]
pub fn packed_tree(kind: Kind, data: &[u8]) -> Bytes {
    marked(tree_code(kind), data)
}

/// The same of a hash of which fields expire. Nodes that know no level above the second take it for a string.
#[must_use]
pub fn packed_expiring(expiry: FieldExpiry, data: &[u8]) -> Bytes {
    let times = [expiry.first_ms, expiry.last_ms.unwrap_or(u64::MAX)].map(u64::to_be_bytes);
    marked(EXPIRING, &[times.as_flattened(), data].concat())
}

/// Whether a value is a tree of pages.
fn is_tree(value: &[u8]) -> bool {
    value.strip_prefix(&MARK).and_then(<[u8]>::first).is_some_and(u8::is_ascii_uppercase)
}

/// What a value that is a tree of pages holds behind its mark. Values that are hidden by others can be asked, too.
#[must_use]
pub fn tree_of(value: &Bytes) -> Option<Bytes> {
    let tree = is_tree(value).then(|| original_string(value))?;
    Some(if FieldExpiry::of(value).is_some() { tree.slice(TIMES_BYTES..) } else { tree })
}

/// The value that a client sees as this string.
#[must_use]
pub fn stored_string(string: Bytes) -> Bytes {
    if string.starts_with(&MARK) { packed(Kind::String, &string) } else { string }
}

/// What a client sees of a value.
fn kind_of(value: &[u8]) -> Kind {
    match value.strip_prefix(&MARK).and_then(<[u8]>::first) {
        Some(b'l' | b'L') => Kind::List,
        Some(b'z' | b'Z') => Kind::SortedSet,
        Some(b'x' | b'X') => Kind::Stream,
        Some(b'S') => Kind::Set,
        Some(&(b'H' | EXPIRING)) => Kind::Hash,
        _ => Kind::String,
    }
}

/// The string that is stored so; of another kind, what is behind the mark.
#[must_use]
pub fn original_string(value: &Bytes) -> Bytes {
    if value.starts_with(&MARK) { value.slice((MARK.len() + 1).min(value.len())..) } else { value.clone() }
}
