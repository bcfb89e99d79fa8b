//! The value of a key, decoded from any of Redis's current or past encodings.

use super::compact::{intset, listpack, ziplist, zipmap};
use super::reader::Reader;
use super::stream::{self, Stream};
use super::{RdbError, expiring, foreign};
use crate::commands::hyperloglog::of_redis;
use bytes::Bytes;
use std::collections::HashMap;
use std::io::Read;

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
}

impl Value {
    /// Whether this is an empty list, set, hash or sorted set, which cannot exist in Redis. A stream may be empty.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        match self {
            Self::List(strings) | Self::Set(strings) => strings.is_empty(),
            Self::Hash(fields) => fields.is_empty(),
            Self::SortedSet(members) => members.is_empty(),
            Self::String(_) | Self::Stream(_) => false,
        }
    }

    /// Returns the number of elements in a collection, or 0 for a string.
    #[must_use]
    pub fn elements(&self) -> usize {
        match self {
            Self::String(_) => 0,
            Self::List(strings) | Self::Set(strings) => strings.len(),
            Self::Hash(fields) => fields.len(),
            Self::SortedSet(members) => members.len(),
            Self::Stream(stream) => stream.entries.len(),
        }
    }

    /// Whether the values are equivalent for clients. Ignores the order of members and the seen times of consumers.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        fn sorted<T: Ord>(all: &[T]) -> Vec<&T> {
            let mut all: Vec<_> = all.iter().collect();
            all.sort_unstable();
            all
        }
        let by_name = |members: &[(Bytes, f64)]| {
            let mut members = members.to_vec();
            members.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
            members
        };
        match (self, other) {
            (Self::Set(one), Self::Set(other)) => one.len() == other.len() && sorted(one) == sorted(other),
            (Self::Hash(one), Self::Hash(other)) => one.len() == other.len() && sorted(one) == sorted(other),
            (Self::SortedSet(one), Self::SortedSet(other)) => {
                one.len() == other.len() && by_name(one) == by_name(other)
            }
            (Self::Stream(one), Self::Stream(other)) => one.is_same(other),
            (one, other) => one == other,
        }
    }

    /// Whether any score is NaN.
    pub(super) fn has_nan(&self) -> bool {
        matches!(self, Self::SortedSet(members) if members.iter().any(|(_, score)| score.is_nan()))
    }

    /// Whether this is a hash in which some field has an expiry time.
    #[must_use]
    pub fn has_expiring_fields(&self) -> bool {
        matches!(self, Self::Hash(fields) if fields.iter().any(|field| field.expires_at_ms.is_some()))
    }

    /// Removes the fields and members that have expired by `now_ms`. Returns how many members would expire later. These persist,
    /// because Annulus supports expiry only for hash fields.
    pub(super) fn expire(&mut self, expiring: Vec<(Bytes, u64)>, now_ms: u64) -> u64 {
        let expiring: HashMap<_, _> = expiring.into_iter().collect();
        let is_left = |member: &Bytes| expiring.get(member).is_none_or(|&at_ms| at_ms > now_ms);
        match self {
            Self::Hash(fields) => {
                for field in &mut *fields {
                    field.expires_at_ms = expiring.get(&field.name).copied().or(field.expires_at_ms);
                }
                fields.retain(|field| field.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
                return 0;
            }
            Self::Set(members) => members.retain(is_left),
            Self::SortedSet(members) => members.retain(|(member, _)| is_left(member)),
            Self::String(_) | Self::List(_) | Self::Stream(_) => {}
        }
        expiring.values().filter(|&&at_ms| at_ms > now_ms).count() as u64
    }

    /// Clears the expiry times of all fields. Returns how many had one.
    pub fn keep_fields(&mut self) -> u64 {
        let Self::Hash(fields) = self else { return 0 };
        fields.iter_mut().map(|field| u64::from(field.expires_at_ms.take().is_some())).sum()
    }
}

/// A decoded value.
#[derive(Debug, PartialEq)]
pub(super) struct Decoded {
    pub(super) value: Value,
    /// Members with their own expiry times, in milliseconds since 1970. Hash fields carry their own times instead, except in
    /// KeyDB's format.
    pub(super) expiring: Vec<(Bytes, u64)>,
}

/// Reads a value with the type byte `kind`, interpreted according to the RDB `version`.
///
/// # Errors
/// After [`RdbError::Foreign`], the value has been skipped and reading can continue.
pub(super) fn read<R: Read>(from: &mut Reader<R>, kind: u8, version: u32) -> Result<Decoded, RdbError> {
    let value = match kind {
        0 => Value::String(of_redis(from.string()?)),
        1 => Value::List(from.several(Reader::string)?),
        2 => Value::Set(from.several(Reader::string)?),
        3 => Value::SortedSet(from.several(|from| Ok((from.string()?, old_score(from)?)))?),
        4 => hash(from.several(|from| Ok((from.string()?, from.string()?)))?),
        5 => Value::SortedSet(from.several(|from| Ok((from.string()?, f64::from_le_bytes(from.array()?))))?),
        9 => hash(pairs(zipmap(from.string()?)?)?),
        10 => Value::List(ziplist(from.string()?)?),
        11 => Value::Set(intset(from.string()?)?),
        12 => Value::SortedSet(scores(ziplist(from.string()?)?)?),
        13 => hash(pairs(ziplist(from.string()?)?)?),
        14 => Value::List(from.several(|from| ziplist(from.string()?))?.concat()),
        16 => hash(pairs(listpack(from.string()?)?)?),
        17 => Value::SortedSet(scores(listpack(from.string()?)?)?),
        18 => Value::List(from.several(quicklist_node)?.concat()),
        20 => Value::Set(listpack(from.string()?)?),
        15 | 19 | 21 | 26 | 27 => Value::Stream(stream::read(from, kind)?),
        _ => {
            return match expiring::read(from, kind, version)? {
                Some(decoded) => Ok(decoded),
                None => Err(RdbError::Foreign(foreign::pass_over(from, kind, version)?)),
            };
        }
    };
    Ok(Decoded { value, expiring: Vec::new() })
}

/// Creates a hash whose fields never expire.
pub(super) fn hash(fields: Vec<(Bytes, Bytes)>) -> Value {
    Value::Hash(fields.into_iter().map(Field::from).collect())
}

fn pairs(elements: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, RdbError> {
    if !elements.len().is_multiple_of(2) {
        return Err(RdbError::Damaged("a field or member has no value"));
    }
    let mut elements = elements.into_iter();
    Ok(std::iter::from_fn(|| elements.next().zip(elements.next())).collect())
}

fn scores(elements: Vec<Bytes>) -> Result<Vec<(Bytes, f64)>, RdbError> {
    pairs(elements)?.into_iter().map(|(member, score)| Ok((member, parse(&score)?))).collect()
}

fn parse(score: &[u8]) -> Result<f64, RdbError> {
    let score = std::str::from_utf8(score).ok().and_then(|score| score.parse().ok());
    score.filter(|score: &f64| !score.is_nan()).ok_or(RdbError::Damaged("a score is not a number"))
}

/// Reads a score in the oldest encoding: as text, or as a single special byte for NaN and the infinities.
fn old_score<R: Read>(from: &mut Reader<R>) -> Result<f64, RdbError> {
    match from.byte()? {
        253 => Err(RdbError::Damaged("a score is not a number")),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        length => parse(&from.bytes(length.into())?),
    }
}

/// Reads a quicklist node: either one large element or a listpack of several.
fn quicklist_node<R: Read>(from: &mut Reader<R>) -> Result<Vec<Bytes>, RdbError> {
    match from.length()? {
        1 => Ok(vec![from.string()?]),
        2 => listpack(from.string()?),
        _ => Err(RdbError::Damaged("unknown type of quicklist node")),
    }
}
