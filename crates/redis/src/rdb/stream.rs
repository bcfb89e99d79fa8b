//! The RDB encoding of streams: listpacks of entries, then the stream's metadata, then its consumer groups.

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

const DAMAGED: RdbError = RdbError::Damaged("invalid stream encoding");
/// The flag of a deleted entry.
const DELETED: i64 = 1;
/// The flag of an entry that has the same field names as the listpack's master entry.
const SAME_NAMES: i64 = 2;
/// Maximum number of entries to write to one listpack.
const ENTRIES_MAX: usize = 100;

/// A complete stream. Its protobuf encoding is also the storage format of the first release.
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
    /// The highest ID of any deleted entry, as far as it is known. The first release does not record it.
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
    /// The entries-read counter: how many of all entries ever added were delivered to the group. 0 means not yet known.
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
    pub given_ms: u64,
    /// The delivery count.
    #[prost(uint64, tag = "4")]
    pub times: u64,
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
    /// Whether both streams have the same entries, last ID, groups, consumers and pending entries. Delivery and seen times are
    /// ignored.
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

/// Reads a stream in any of its encodings. Each newer encoding appends fields to the sections of the previous one.
pub(super) fn read<R: Read>(from: &mut Reader<R>, kind: u8) -> Result<Stream, RdbError> {
    let entries = from.several(|from| part(from.string()?, from.string()?))?.concat();
    // Release candidates of Redis 5 could write a length that differs from the number of entries.
    let mut added = from.length()?.max(entries.len() as u64);
    let (last, mut max_deleted) = (id(from)?, EntryId::MIN);
    if kind >= 19 {
        // The ID of the first entry.
        id(from)?;
        (max_deleted, added) = (id(from)?, from.length()?);
    }
    let groups = from.several(|from| group(from, kind, &entries))?;
    if kind >= 26 {
        pass_over_producers(from)?;
    }
    Ok(Stream { entries, last, max_deleted, added, groups })
}

/// Skips the state of idempotent producers, with which Redis 8.6 and later detect duplicate entries.
fn pass_over_producers<R: Read>(from: &mut Reader<R>) -> Result<(), RdbError> {
    // The retention time, and the maximum number of IDs for each producer.
    id(from)?;
    for _ in 0..from.length()? {
        from.string()?;
        for _ in 0..from.length()? {
            from.string()?;
            id(from)?;
        }
    }
    // The counters of added and duplicate entries.
    id(from).map(drop)
}

fn id<R: Read>(from: &mut Reader<R>) -> Result<EntryId, RdbError> {
    Ok(EntryId { ms: from.length()?, sequence: from.length()? })
}

/// Decodes a listpack of entries, whose IDs are stored as deltas from the master ID `first`.
fn part(first: Bytes, entries: Bytes) -> Result<Vec<Entry>, RdbError> {
    let first = EntryId::from_bytes(*first.first_chunk().ok_or(DAMAGED)?);
    let mut elements = listpack(entries)?.into_iter();
    let mut next = || elements.next().ok_or(DAMAGED);
    let number = |element: Bytes| integer(&element).ok_or(DAMAGED);
    let (there, deleted) = (unsigned(number(next()?)?)?, unsigned(number(next()?)?)?);
    let names = unsigned(number(next()?)?)?;
    let names = (0..names).map(|_| next()).collect::<Result<Vec<_>, _>>()?;
    // The terminator of the master entry.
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
        // The entry's element count, for backward traversal.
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
    // -1 means that the counter is unknown.
    let read = if kind >= 19 { Some(from.length()?).filter(|read| *read != u64::MAX) } else { None };
    // If it is unknown, count the remaining entries up to the last delivered ID.
    let read = read.unwrap_or_else(|| entries.partition_point(|entry| entry.id <= last) as u64);
    let mut pending = from.several(|from| {
        let id = EntryId::from_bytes(from.array()?);
        Ok(Pending { id, consumer: Bytes::new(), given_ms: from.u64_le()?, times: from.length()? })
    })?;
    let places: HashMap<_, usize> = pending.iter().enumerate().map(|(at, pending)| (pending.id, at)).collect();
    let mut consumers = from.several(|from| {
        let consumer = Consumer { name: from.string()?, seen_ms: from.u64_le()? };
        if kind >= 21 {
            // The consumer's active time, when it last received an entry.
            from.u64_le()?;
        }
        for _ in 0..from.length()? {
            let place = places.get(&EntryId::from_bytes(from.array()?)).ok_or(DAMAGED)?;
            pending[*place].consumer = consumer.name.clone();
        }
        Ok(consumer)
    })?;
    if kind >= 27 {
        // Entries that consumers have released.
        let count = from.length()?;
        from.pass(count.saturating_mul(16))?;
    }
    // Assign unowned pending entries to a consumer with an empty name, so that they can be claimed.
    let is_orphan = |pending: &Pending| pending.consumer.is_empty();
    if pending.iter().any(is_orphan) && consumers.iter().all(|consumer| !consumer.name.is_empty()) {
        consumers.push(Consumer::default());
    }
    Ok(Group { name, last, pending, consumers, read })
}

/// Writes a stream in the original encoding, which Redis 5 and later can read.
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
    // The master entry: the numbers of live and deleted entries, zero shared field names, and the terminator.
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
