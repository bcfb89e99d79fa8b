//! Streams: entries in listpacks of many, then what is known of the whole, and the groups of consumers.

use super::RdbError;
use super::compact::{Element, listpack, put_listpack};
use super::reader::Reader;
use super::writer::{put_length, put_string};
use crate::commands::entry_id::EntryId;
use crate::protocol::parse::integer;
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use std::collections::HashMap;
use std::io::Read;

const DAMAGED: RdbError = RdbError::Damaged("a stream that cannot be read");
/// The entry was deleted.
const DELETED: i64 = 1;
/// Its fields have the names of the first entry's.
const SAME_NAMES: i64 = 2;
/// Entries written into one listpack.
const ENTRIES_MAX: usize = 100;

/// A stream. As a message it is what the first release stores.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Stream {
    /// In ascending order.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// That of the last entry that was added.
    #[prost(message, required, tag = "2")]
    pub last: EntryId,
    /// Groups of consumers.
    #[prost(message, repeated, tag = "3")]
    pub groups: Vec<Group>,
    /// How many entries were ever added, as far as known.
    #[prost(uint64, tag = "4")]
    pub added: u64,
    /// The highest of those that were deleted, as far as known. The first release does not know it.
    #[prost(message, required, tag = "5")]
    pub max_deleted: EntryId,
}

/// An entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// Its number.
    #[prost(message, required, tag = "1")]
    pub id: EntryId,
    /// Names and values in turn.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub fields: Vec<Bytes>,
}

/// A group of consumers.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Group {
    /// Its name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The last entry that any of them was given.
    #[prost(message, required, tag = "2")]
    pub last: EntryId,
    /// What was given and not acknowledged, in ascending order.
    #[prost(message, repeated, tag = "3")]
    pub pending: Vec<Pending>,
    /// Those who were heard of.
    #[prost(message, repeated, tag = "4")]
    pub consumers: Vec<Consumer>,
    /// How many entries they were given, of all that were ever added; 0: that is not known yet.
    #[prost(uint64, tag = "5")]
    pub read: u64,
}

/// An entry that was given and not acknowledged.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Pending {
    /// The entry.
    #[prost(message, required, tag = "1")]
    pub id: EntryId,
    /// Who has it.
    #[prost(bytes = "bytes", tag = "2")]
    pub consumer: Bytes,
    /// When it was given last, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub given_ms: u64,
    /// How often it was given.
    #[prost(uint64, tag = "4")]
    pub times: u64,
}

/// A consumer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Consumer {
    /// Its name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// When it was heard of last, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub seen_ms: u64,
}

impl Stream {
    /// Whether clients find the same entries, and groups with the same consumers that were given the same.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let groups = |stream: &Self| {
            let given = |group: &Group| {
                let pending =
                    group.pending.iter().map(|pending| (pending.id, pending.consumer.clone(), pending.times));
                let mut consumers: Vec<_> = group.consumers.iter().map(|consumer| consumer.name.clone()).collect();
                consumers.sort_unstable();
                (group.name.clone(), group.last, pending.collect::<Vec<_>>(), consumers)
            };
            let mut groups: Vec<_> = stream.groups.iter().map(given).collect();
            groups.sort_unstable();
            groups
        };
        self.entries == other.entries && self.last == other.last && groups(self) == groups(other)
    }
}

/// Reads a stream in one of its encodings, each of which has more at the end of each part.
pub(super) fn read<R: Read>(from: &mut Reader<R>, kind: u8) -> Result<Stream, RdbError> {
    let entries = from.several(|from| part(from.string()?, from.string()?))?.concat();
    // Release candidates of Redis 5 could write another length than there are entries.
    let mut added = from.length()?.max(entries.len() as u64);
    let (last, mut max_deleted) = (id(from)?, EntryId::MIN);
    if kind >= 19 {
        // The first entry.
        id(from)?;
        (max_deleted, added) = (id(from)?, from.length()?);
    }
    let groups = from.several(|from| group(from, kind, &entries))?;
    if kind >= 26 {
        pass_over_producers(from)?;
    }
    Ok(Stream { entries, last, max_deleted, added, groups })
}

/// By these, a Redis since 8.6 knows what it was sent already.
fn pass_over_producers<R: Read>(from: &mut Reader<R>) -> Result<(), RdbError> {
    // For how long, and how many of each.
    id(from)?;
    for _ in 0..from.length()? {
        from.string()?;
        for _ in 0..from.length()? {
            from.string()?;
            id(from)?;
        }
    }
    // How many there were, and how many were sent twice.
    id(from).map(drop)
}

fn id<R: Read>(from: &mut Reader<R>) -> Result<EntryId, RdbError> {
    Ok(EntryId { ms: from.length()?, sequence: from.length()? })
}

/// Entries whose numbers are told by their distance to a first one.
fn part(first: Bytes, entries: Bytes) -> Result<Vec<Entry>, RdbError> {
    let first = EntryId::from_bytes(*first.first_chunk().ok_or(DAMAGED)?);
    let mut elements = listpack(entries)?.into_iter();
    let mut next = || elements.next().ok_or(DAMAGED);
    let number = |element: Bytes| integer(&element).ok_or(DAMAGED);
    let (there, deleted) = (unsigned(number(next()?)?)?, unsigned(number(next()?)?)?);
    let names = unsigned(number(next()?)?)?;
    let names = (0..names).map(|_| next()).collect::<Result<Vec<_>, _>>()?;
    // The end of the names.
    next()?;
    let mut entries = Vec::new();
    for _ in 0..there.checked_add(deleted).ok_or(DAMAGED)? {
        let (flags, after_ms, after_sequence) = (number(next()?)?, number(next()?)?, number(next()?)?);
        let mut fields = Vec::new();
        if flags & SAME_NAMES != 0 {
            for name in &names {
                fields.extend([name.clone(), next()?]);
            }
        } else {
            for _ in 0..unsigned(number(next()?)?)? {
                fields.extend([next()?, next()?]);
            }
        }
        // How many elements it has, for those who read backwards.
        next()?;
        if flags & DELETED == 0 {
            let ms = first.ms.wrapping_add_signed(after_ms);
            let id = EntryId { ms, sequence: first.sequence.wrapping_add_signed(after_sequence) };
            entries.push(Entry { id, fields });
        }
    }
    Ok(entries)
}

fn unsigned(number: i64) -> Result<u64, RdbError> {
    u64::try_from(number).map_err(|_| DAMAGED)
}

fn group<R: Read>(from: &mut Reader<R>, kind: u8, entries: &[Entry]) -> Result<Group, RdbError> {
    let (name, last) = (from.string()?, id(from)?);
    // -1 where it cannot be told.
    let read = if kind >= 19 { Some(from.length()?).filter(|read| *read != u64::MAX) } else { None };
    // Where it is not known: what is left of the entries up to there.
    let read = read.unwrap_or_else(|| entries.partition_point(|entry| entry.id <= last) as u64);
    let mut pending = from.several(|from| {
        let id = EntryId::from_bytes(from.array()?);
        Ok(Pending { id, consumer: Bytes::new(), given_ms: from.u64_le()?, times: from.length()? })
    })?;
    let places: HashMap<_, usize> = pending.iter().enumerate().map(|(at, pending)| (pending.id, at)).collect();
    let mut consumers = from.several(|from| {
        let consumer = Consumer { name: from.string()?, seen_ms: from.u64_le()? };
        if kind >= 21 {
            // When it was given something last.
            from.u64_le()?;
        }
        for _ in 0..from.length()? {
            let place = places.get(&EntryId::from_bytes(from.array()?)).ok_or(DAMAGED)?;
            pending[*place].consumer = consumer.name.clone();
        }
        Ok(consumer)
    })?;
    if kind >= 27 {
        // Entries that consumers have given back.
        let count = from.length()?;
        from.pass(count.saturating_mul(16))?;
    }
    // What no consumer has, one without a name has here: so it can be claimed.
    let is_orphan = |pending: &Pending| pending.consumer.is_empty();
    if pending.iter().any(is_orphan) && consumers.iter().all(|consumer| !consumer.name.is_empty()) {
        consumers.push(Consumer::default());
    }
    Ok(Group { name, last, pending, consumers, read })
}

/// Writes a stream in its first encoding, which Redis 5 reads.
pub(super) fn put(to: &mut BytesMut, stream: &Stream) {
    put_length(to, stream.entries.len().div_ceil(ENTRIES_MAX));
    for part in stream.entries.chunks(ENTRIES_MAX) {
        put_part(to, part);
    }
    put_length(to, stream.entries.len());
    put_id(to, stream.last);
    put_length(to, stream.groups.len());
    for group in &stream.groups {
        put_string(to, &group.name);
        put_id(to, group.last);
        put_length(to, group.pending.len());
        for pending in &group.pending {
            to.put_slice(&pending.id.to_bytes());
            to.put_u64_le(pending.given_ms);
            put_length(to, pending.times);
        }
        put_length(to, group.consumers.len());
        for consumer in &group.consumers {
            put_string(to, &consumer.name);
            to.put_u64_le(consumer.seen_ms);
            let own: Vec<_> = group.pending.iter().filter(|pending| pending.consumer == consumer.name).collect();
            put_length(to, own.len());
            own.iter().for_each(|pending| to.put_slice(&pending.id.to_bytes()));
        }
    }
}

fn put_part(to: &mut BytesMut, entries: &[Entry]) {
    let first = entries.first().map_or(EntryId::MIN, |entry| entry.id);
    put_string(to, &first.to_bytes());
    let number = |number: usize| Element::Number(i64::try_from(number).unwrap_or(i64::MAX));
    // How many are there and deleted, no names that they share, and the end of these.
    let mut elements = vec![number(entries.len()), number(0), number(0), number(0)];
    for entry in entries {
        let after = |own: u64, first: u64| Element::Number(own.wrapping_sub(first).cast_signed());
        let fields = entry.fields.iter().map(|field| Element::String(field));
        elements.extend([number(0), after(entry.id.ms, first.ms), after(entry.id.sequence, first.sequence)]);
        elements.push(number(entry.fields.len() / 2));
        elements.extend(fields);
        elements.push(number(entry.fields.len() + 4));
    }
    put_string(to, &put_listpack(&elements));
}

fn put_id(to: &mut BytesMut, id: EntryId) {
    put_length(to, id.ms);
    put_length(to, id.sequence);
}
