//! The RDB encoding of streams: listpacks of entries, then the stream's metadata, then its consumer groups.
//!
//! RDB calls its variable-length integers *lengths*, so `length` and `put_length` read and write numbers of any meaning.

use super::RdbError;
use super::compact::{Element, listpack, put_listpack};
use super::reader::Reader;
use super::writer::{Drain, put_length, put_string};
use crate::protocol::parse::integer;
use crate::types::entry_id::EntryId;
use crate::types::value::{Consumer, Entry, Group, Pending, Stream};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::HashMap;
use std::io::Read;

const CORRUPT: RdbError = RdbError::Corrupt("invalid stream encoding");
/// The flag of a deleted entry.
const DELETED: i64 = 1;
/// The flag of an entry that has the same field names as the listpack's master entry.
const SAME_NAMES: i64 = 2;
/// Maximum number of entries to write to one listpack.
const ENTRIES_MAX: usize = 100;
/// The target size of a listpack. A listpack ends after the first entry with which it reaches this size.
const LISTPACK_BYTES: usize = 1 << 20;

/// The RDB type that introduced the ID of the first entry, the highest deleted ID, and the counters of added and read entries.
pub(super) const TYPE_WITH_COUNTERS: u8 = 19;
/// The RDB type that introduced the active time of each consumer.
const TYPE_WITH_ACTIVE_TIME: u8 = 21;
/// The RDB type that introduced the state of idempotent producers.
const TYPE_WITH_PRODUCERS: u8 = 26;
/// The RDB type that introduced the list of pending entries that consumers have released.
const TYPE_WITH_RELEASED_ENTRIES: u8 = 27;
/// Size of an entry ID in its fixed-length encoding.
const RAW_ID_BYTES: u64 = 16;
/// Name of the auxiliary field with the counters of the preceding stream in a file. Redis ignores it.
pub(super) const COUNTERS_FIELD: &[u8] = b"annulus-stream-counters";

/// Reads a stream in any of its encodings. Each newer encoding appends fields to the sections of the previous one.
pub(super) fn read<R: Read>(input: &mut Reader<R>, rdb_type: u8) -> Result<Stream, RdbError> {
    let entries = input.repeated(|input| decode_entries(input.string()?, input.string()?))?.concat();
    // The oldest encoding has no counter of added entries, so start with the stream's stored length. Use the actual number of entries
    // if it is higher, because release candidates of Redis 5 could store a wrong length.
    let mut added = input.length()?.max(entries.len() as u64);
    let last = read_id(input)?;
    let mut max_deleted = EntryId::MIN;
    if rdb_type >= TYPE_WITH_COUNTERS {
        // Skip the ID of the first entry.
        read_id(input)?;
        (max_deleted, added) = (read_id(input)?, input.length()?);
    }
    let groups = input.repeated(|input| read_group(input, rdb_type, &entries))?;
    if rdb_type >= TYPE_WITH_PRODUCERS {
        skip_producers(input)?;
    }
    Ok(Stream { entries, last, max_deleted, added, groups })
}

/// Skips the state of idempotent producers, with which Redis 8.6 and later detect duplicate entries.
fn skip_producers<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    // Skip two integers, which are encoded like an ID: the retention time, and the maximum number of IDs for each producer.
    read_id(input)?;
    for _ in 0..input.length()? {
        input.string()?;
        for _ in 0..input.length()? {
            input.string()?;
            read_id(input)?;
        }
    }
    // Skip two more integers: the counters of added and duplicate entries.
    read_id(input).map(drop)
}

fn read_id<R: Read>(input: &mut Reader<R>) -> Result<EntryId, RdbError> {
    Ok(EntryId { ms: input.length()?, sequence: input.length()? })
}

/// Decodes a listpack of entries, whose IDs are stored as deltas from `master_id`.
fn decode_entries(master_id: Bytes, entries: Bytes) -> Result<Vec<Entry>, RdbError> {
    let master_id = EntryId::from_bytes(*master_id.first_chunk().ok_or(CORRUPT)?);
    let mut elements = listpack(entries)?.into_iter();
    let mut next = || elements.next().ok_or(CORRUPT);
    let number = |element: Bytes| integer(&element).ok_or(CORRUPT);
    // The listpack starts with its master entry: the numbers of live and deleted entries, and the shared field names.
    let live = unsigned(number(next()?)?)?;
    let deleted = unsigned(number(next()?)?)?;
    let name_count = unsigned(number(next()?)?)?;
    let names = (0..name_count).map(|_| next()).collect::<Result<Vec<_>, _>>()?;
    // The terminator of the master entry.
    next()?;
    let mut entries = Vec::new();
    for _ in 0..live.checked_add(deleted).ok_or(CORRUPT)? {
        let flags = number(next()?)?;
        let delta_ms = number(next()?)?;
        let delta_sequence = number(next()?)?;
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
            let ms = master_id.ms.wrapping_add_signed(delta_ms);
            let id = EntryId { ms, sequence: master_id.sequence.wrapping_add_signed(delta_sequence) };
            entries.push(Entry { id, fields });
        }
    }
    Ok(entries)
}

fn unsigned(number: i64) -> Result<u64, RdbError> {
    u64::try_from(number).map_err(|_| CORRUPT)
}

fn read_group<R: Read>(input: &mut Reader<R>, rdb_type: u8, entries: &[Entry]) -> Result<Group, RdbError> {
    let name = input.string()?;
    let last = read_id(input)?;
    // The number of entries that the group has read. `u64::MAX` (-1 in Redis) means that it is unknown.
    let read = match rdb_type {
        TYPE_WITH_COUNTERS.. => Some(input.length()?).filter(|read| *read != u64::MAX).unwrap_or(0),
        _ => entries.partition_point(|entry| entry.id <= last) as u64,
    };
    let mut pending = input.repeated(|input| {
        let id = EntryId::from_bytes(input.array()?);
        Ok(Pending { id, consumer: Bytes::new(), delivered_ms: input.u64_le()?, delivery_count: input.length()? })
    })?;
    let indexes: HashMap<_, usize> =
        pending.iter().enumerate().map(|(position, pending)| (pending.id, position)).collect();
    let mut consumers = input.repeated(|input| {
        let consumer = Consumer { name: input.string()?, seen_ms: input.u64_le()? };
        if rdb_type >= TYPE_WITH_ACTIVE_TIME {
            // The consumer's active time, when it last received an entry.
            input.u64_le()?;
        }
        for _ in 0..input.length()? {
            let index = indexes.get(&EntryId::from_bytes(input.array()?)).ok_or(CORRUPT)?;
            pending[*index].consumer = consumer.name.clone();
        }
        Ok(consumer)
    })?;
    if rdb_type >= TYPE_WITH_RELEASED_ENTRIES {
        // Skip the IDs of the pending entries that consumers have released.
        let count = input.length()?;
        input.skip(count.saturating_mul(RAW_ID_BYTES))?;
    }
    // Assign unowned pending entries to a consumer with an empty name, so that they can be claimed.
    let is_orphan = |pending: &Pending| pending.consumer.is_empty();
    if pending.iter().any(is_orphan) && consumers.iter().all(|consumer| !consumer.name.is_empty()) {
        consumers.push(Consumer::default());
    }
    Ok(Group { name, last, pending, consumers, read })
}

/// Returns the value of a [`COUNTERS_FIELD`]: the stream without its entries and consumers, in the encoding with counters.
pub(super) fn encode_counters(stream: &Stream) -> BytesMut {
    let groups = stream.groups.iter().map(|group| Group { read: group.read, ..Group::default() }).collect();
    let mut output = BytesMut::new();
    put(&mut output, &Stream { entries: Vec::new(), groups, ..*stream }, TYPE_WITH_COUNTERS, &mut |_| {});
    output
}

/// Applies the value of a [`COUNTERS_FIELD`].
pub(super) fn set_counters(stream: &mut Stream, encoded: &[u8]) -> Result<(), RdbError> {
    let Stream { added, max_deleted, groups, .. } = read(&mut Reader::new(encoded), TYPE_WITH_COUNTERS)?;
    stream.added = added;
    stream.max_deleted = max_deleted;
    stream.groups.iter_mut().zip(groups).for_each(|(group, counters)| group.read = counters.read);
    Ok(())
}

/// Writes a stream in the original encoding, which Redis 5 and later can read, or as [`TYPE_WITH_COUNTERS`].
pub(super) fn put(output: &mut BytesMut, stream: &Stream, rdb_type: u8, drain: Drain<'_>) {
    put_length(output, listpacks(&stream.entries).count());
    for part in listpacks(&stream.entries) {
        put_entries(output, part);
        drain(output);
    }
    put_length(output, stream.entries.len());
    put_id(output, stream.last);
    if rdb_type == TYPE_WITH_COUNTERS {
        put_id(output, stream.entries.first().map_or(EntryId::MIN, |entry| entry.id));
        put_id(output, stream.max_deleted);
        put_length(output, stream.added);
    }
    put_length(output, stream.groups.len());
    for group in &stream.groups {
        put_string(output, &group.name);
        put_id(output, group.last);
        if rdb_type == TYPE_WITH_COUNTERS {
            put_length(output, if group.read == 0 { u64::MAX } else { group.read });
        }
        put_length(output, group.pending.len());
        for pending in &group.pending {
            output.put_slice(&pending.id.to_bytes());
            output.put_u64_le(pending.delivered_ms);
            put_length(output, pending.delivery_count);
        }
        put_length(output, group.consumers.len());
        for consumer in &group.consumers {
            put_string(output, &consumer.name);
            output.put_u64_le(consumer.seen_ms);
            let owned: Vec<_> = group.pending.iter().filter(|pending| pending.consumer == consumer.name).collect();
            put_length(output, owned.len());
            owned.iter().for_each(|pending| output.put_slice(&pending.id.to_bytes()));
        }
    }
}

/// Returns the entries of each listpack.
fn listpacks(mut entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = bytes < LISTPACK_BYTES;
            bytes += entry.fields.iter().map(Bytes::len).sum::<usize>();
            fits
        };
        let count = entries.iter().take(ENTRIES_MAX).take_while(fits).count();
        entries.split_off(..count).filter(|part| !part.is_empty())
    })
}

fn put_entries(output: &mut BytesMut, entries: &[Entry]) {
    let first = entries.first().map_or(EntryId::MIN, |entry| entry.id);
    put_string(output, &first.to_bytes());
    let number = |number: usize| Element::Number(i64::try_from(number).unwrap_or(i64::MAX));
    // The master entry: the numbers of live and deleted entries, zero shared field names, and the terminator.
    let mut elements = vec![number(entries.len()), number(0), number(0), number(0)];
    for entry in entries {
        let delta = |value: u64, first: u64| Element::Number(value.wrapping_sub(first).cast_signed());
        let fields = entry.fields.iter().map(|field| Element::String(field));
        let no_flags = number(0);
        elements.extend([no_flags, delta(entry.id.ms, first.ms), delta(entry.id.sequence, first.sequence)]);
        // `fields` alternates between names and values.
        elements.push(number(entry.fields.len() / 2));
        elements.extend(fields);
        // The entry's element count, which includes the flags, the two deltas and the number of fields.
        elements.push(number(entry.fields.len() + 4));
    }
    put_string(output, &put_listpack(&elements));
}

fn put_id(output: &mut BytesMut, id: EntryId) {
    put_length(output, id.ms);
    put_length(output, id.sequence);
}
