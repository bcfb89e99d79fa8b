//! The complete value of a key in memory, independent of how it is stored or serialized.

use super::encoding::bloom::Header;
use super::entry_id::EntryId;
use bytes::Bytes;
use prost::Message;
use std::collections::HashMap;

/// A field of a hash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Field {
    /// The field's name.
    pub name: Bytes,
    /// The field's value.
    pub value: Bytes,
    /// The field's own expiry time in milliseconds since 1970, or `None` if it never expires.
    pub expires_at_ms: Option<u64>,
}

impl From<(Bytes, Bytes)> for Field {
    fn from((name, value): (Bytes, Bytes)) -> Self {
        Self { name, value, expires_at_ms: None }
    }
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A string.
    String(Bytes),
    /// A list's elements, from head to tail.
    List(Vec<Bytes>),
    /// A set's members, in any order.
    Set(Vec<Bytes>),
    /// A hash's fields, in any order.
    Hash(Vec<Field>),
    /// A sorted set's members with their scores, in any order.
    SortedSet(Vec<(Bytes, f64)>),
    /// A stream.
    Stream(Stream),
    /// A JSON document, as valid text without whitespace.
    Json(Bytes),
    /// A Bloom filter's parameters and bits.
    Bloom(Header, Bytes),
}

impl Value {
    /// Whether this is an empty list, set, hash or sorted set, which cannot exist in Redis. A stream may be empty.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        match self {
            Self::List(strings) | Self::Set(strings) => strings.is_empty(),
            Self::Hash(fields) => fields.is_empty(),
            Self::SortedSet(members) => members.is_empty(),
            Self::String(_) | Self::Stream(_) | Self::Json(_) | Self::Bloom(..) => false,
        }
    }

    /// Returns the number of elements in a collection, or 0 for other types.
    #[must_use]
    pub fn element_count(&self) -> usize {
        match self {
            Self::String(_) | Self::Json(_) | Self::Bloom(..) => 0,
            Self::List(strings) | Self::Set(strings) => strings.len(),
            Self::Hash(fields) => fields.len(),
            Self::SortedSet(members) => members.len(),
            Self::Stream(stream) => stream.entries.len(),
        }
    }

    /// Whether the values are equivalent for clients. Ignores the order of members and fields. For streams, also ignores the
    /// counts of entries added and read, the highest deleted ID, and when entries were delivered and consumers were last seen.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        fn sorted<T: Ord>(all: &[T]) -> Vec<&T> {
            let mut all: Vec<_> = all.iter().collect();
            all.sort_unstable();
            all
        }
        let by_name = |members: &[(Bytes, f64)]| {
            let mut members = members.to_vec();
            members.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
            members
        };
        match (self, other) {
            (Self::Set(a), Self::Set(b)) => a.len() == b.len() && sorted(a) == sorted(b),
            (Self::Hash(a), Self::Hash(b)) => a.len() == b.len() && sorted(a) == sorted(b),
            (Self::SortedSet(a), Self::SortedSet(b)) => a.len() == b.len() && by_name(a) == by_name(b),
            (Self::Stream(a), Self::Stream(b)) => a.is_same(b),
            (a, b) => a == b,
        }
    }

    /// Whether the value has no elements, and more than 1 MiB.
    #[must_use]
    pub fn is_large_blob(&self) -> bool {
        matches!(self, Self::String(bytes) | Self::Json(bytes) | Self::Bloom(_, bytes) if bytes.len() > 1 << 20)
    }

    /// Whether Redis needs a module for this type.
    #[must_use]
    pub fn is_module_type(&self) -> bool {
        matches!(self, Self::Json(_) | Self::Bloom(..))
    }

    /// Whether any score is NaN.
    pub(crate) fn has_nan(&self) -> bool {
        matches!(self, Self::SortedSet(members) if members.iter().any(|(_, score)| score.is_nan()))
    }

    /// Whether this is a hash in which some field has an expiry time.
    #[must_use]
    pub fn has_expiring_fields(&self) -> bool {
        matches!(self, Self::Hash(fields) if fields.iter().any(|field| field.expires_at_ms.is_some()))
    }

    /// Applies expiry times to individual elements, and removes the elements that have expired by `now_ms`. `expiring` lists hash
    /// fields or members of a set or sorted set, each with its expiry time in milliseconds since 1970.
    ///
    /// Annulus stores expiry times only for hash fields. A member of a set or sorted set that has not expired yet therefore loses its
    /// expiry time. Returns the number of such members.
    pub(crate) fn expire(&mut self, expiring: Vec<(Bytes, u64)>, now_ms: u64) -> u64 {
        let expiring: HashMap<_, _> = expiring.into_iter().collect();
        let is_unexpired = |member: &Bytes| expiring.get(member).is_none_or(|&at_ms| at_ms > now_ms);
        match self {
            Self::Hash(fields) => {
                for field in &mut *fields {
                    field.expires_at_ms = expiring.get(&field.name).copied().or(field.expires_at_ms);
                }
                fields.retain(|field| field.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
                return 0;
            }
            Self::Set(members) => members.retain(is_unexpired),
            Self::SortedSet(members) => members.retain(|(member, _)| is_unexpired(member)),
            Self::String(_) | Self::List(_) | Self::Stream(_) | Self::Json(_) | Self::Bloom(..) => {}
        }
        expiring.values().filter(|&&at_ms| at_ms > now_ms).count() as u64
    }
}

/// A complete stream. Its protobuf encoding is also the storage format of data level 1.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Stream {
    /// The entries, in ascending ID order.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// The ID of the last entry that was added.
    #[prost(message, required, tag = "2")]
    pub last: EntryId,
    /// The consumer groups.
    #[prost(message, repeated, tag = "3")]
    pub groups: Vec<Group>,
    /// Total number of entries ever added, as far as it is known.
    #[prost(uint64, tag = "4")]
    pub added: u64,
    /// The highest ID of any deleted entry, or 0-0 if none is known. The first release of Annulus does not record it.
    #[prost(message, required, tag = "5")]
    pub max_deleted: EntryId,
}

/// A stream entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The entry's ID.
    #[prost(message, required, tag = "1")]
    pub id: EntryId,
    /// Alternating field names and values.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub fields: Vec<Bytes>,
}

/// A consumer group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Group {
    /// The group's name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The last delivered ID.
    #[prost(message, required, tag = "2")]
    pub last: EntryId,
    /// The pending entries list, in ascending ID order.
    #[prost(message, repeated, tag = "3")]
    pub pending: Vec<Pending>,
    /// The group's consumers.
    #[prost(message, repeated, tag = "4")]
    pub consumers: Vec<Consumer>,
    /// The entries-read counter: how many entries the group has read since the stream began. 0 means not yet known.
    #[prost(uint64, tag = "5")]
    pub read: u64,
}

/// A pending entry: one that was delivered but not yet acknowledged.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Pending {
    /// The entry's ID.
    #[prost(message, required, tag = "1")]
    pub id: EntryId,
    /// The name of the consumer that owns it.
    #[prost(bytes = "bytes", tag = "2")]
    pub consumer: Bytes,
    /// The time of the last delivery, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub delivered_ms: u64,
    /// The delivery count.
    #[prost(uint64, tag = "4")]
    pub delivery_count: u64,
}

/// A consumer in a group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Consumer {
    /// The consumer's name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// When the consumer was last seen, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub seen_ms: u64,
}

impl Stream {
    /// Whether both streams have the same entries, last ID, groups, consumers and pending entries. `delivered_ms` and `seen_ms`
    /// are ignored.
    fn is_same(&self, other: &Self) -> bool {
        let groups = |stream: &Self| {
            let summarize = |group: &Group| {
                let pending = group
                    .pending
                    .iter()
                    .map(|pending| (pending.id, pending.consumer.clone(), pending.delivery_count));
                let mut consumers: Vec<_> = group.consumers.iter().map(|consumer| consumer.name.clone()).collect();
                consumers.sort_unstable();
                (group.name.clone(), group.last, pending.collect::<Vec<_>>(), consumers)
            };
            let mut groups: Vec<_> = stream.groups.iter().map(summarize).collect();
            groups.sort_unstable();
            groups
        };
        self.entries == other.entries && self.last == other.last && groups(self) == groups(other)
    }
}
