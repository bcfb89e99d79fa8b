//! Splits large values into several transactions, because one can write only a few megabytes. Also computes the difference
//! between two values, so that a mostly unchanged value need not be rewritten.

use super::{Entry, EntryId, Field, Group, Pending, Stream, Value};
use crate::protocol::reply::number_text;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::HashMap;

/// Maximum size of one part in bytes, which its last element may exceed, and its maximum number of elements.
const PART_BYTES: usize = 2 << 20;
const PART_ELEMENTS: usize = 2000;
/// Maximum number of pending entries, across all groups, in the first part of a stream.
const PENDING_MAX: usize = 10_000;

/// Creates a command argument from a static string.
pub(super) fn word(word: &'static str) -> Bytes {
    Bytes::from_static(word.as_bytes())
}

/// A value split into parts.
pub(super) struct Split {
    /// The first part, which is written with RESTORE.
    pub(super) first: Value,
    /// The commands that add the remaining parts, grouped by transaction.
    pub(super) rest: Vec<Vec<Vec<Bytes>>>,
}

/// Splits a value into parts. A small value has only one.
pub(super) fn split(key: &Bytes, value: &Value) -> Split {
    let add = |name: &'static str, parts: Vec<Vec<Bytes>>| {
        let command = |part: Vec<Bytes>| [vec![word(name), key.clone()], part].concat();
        parts.into_iter().map(|part| vec![command(part)]).collect()
    };
    match value {
        Value::String(_) => Split { first: value.clone(), rest: Vec::new() },
        Value::List(elements) => {
            let (first, rest) = parts(elements, Bytes::len);
            let rest = rest.into_iter().map(<[Bytes]>::to_vec).collect();
            Split { first: Value::List(first.to_vec()), rest: add("RPUSH", rest) }
        }
        Value::Set(members) => {
            let (first, rest) = parts(members, Bytes::len);
            let rest = rest.into_iter().map(<[Bytes]>::to_vec).collect();
            Split { first: Value::Set(first.to_vec()), rest: add("SADD", rest) }
        }
        Value::Hash(fields) => {
            let mut fields = fields.clone();
            // Write the fields that expire last first, so that the key exists until then.
            fields.sort_by_key(|field| Reverse(field.expires_at_ms.unwrap_or(u64::MAX)));
            let (first, rest) = parts(&fields, |field| field.name.len() + field.value.len());
            let together = |part: &[Field]| {
                let groups = part.chunk_by(|one, other| one.expires_at_ms == other.expires_at_ms);
                groups.map(|fields| set_fields(key, fields)).collect()
            };
            Split { first: Value::Hash(first.to_vec()), rest: rest.into_iter().map(together).collect() }
        }
        Value::SortedSet(members) => {
            let (first, rest) = parts(members, |(member, _)| member.len());
            let words = |part: &[(Bytes, f64)]| {
                part.iter().flat_map(|(member, score)| [number_text(*score).into(), member.clone()]).collect()
            };
            let rest = add("ZADD", rest.into_iter().map(words).collect());
            Split { first: Value::SortedSet(first.to_vec()), rest }
        }
        Value::Stream(stream) => split_stream(key, stream),
    }
}

/// Builds the command that sets these fields, which must have the same expiry time.
fn set_fields(key: &Bytes, fields: &[Field]) -> Vec<Bytes> {
    let number = |number: u64| Bytes::from(number.to_string());
    let mut command = match fields.first().and_then(|field| field.expires_at_ms) {
        None => vec![word("HSET"), key.clone()],
        Some(at_ms) => {
            let count = number(fields.len() as u64);
            vec![word("HSETEX"), key.clone(), word("PXAT"), number(at_ms), word("FIELDS"), count]
        }
    };
    command.extend(fields.iter().flat_map(|field| [field.name.clone(), field.value.clone()]));
    command
}

/// Returns the commands that transform `from` into `to`, if their type has named elements and only a few of them differ.
pub(super) fn difference(key: &Bytes, from: &Value, to: &Value) -> Option<Vec<Vec<Bytes>>> {
    // The command and arguments for additions, then those for removals.
    let (add, added, remove, removed) = match (from, to) {
        (Value::Set(from), Value::Set(to)) => {
            let pair = |member: &Bytes| (member.clone(), ());
            let (added, removed) = changed(from.iter().map(pair), to.iter().map(pair))?;
            ("SADD", added.into_iter().map(|(member, ())| vec![member]).collect::<Vec<_>>(), "SREM", removed)
        }
        (Value::Hash(fields), Value::Hash(others)) if !from.has_expiring_fields() && !to.has_expiring_fields() => {
            let pair = |field: &Field| (field.name.clone(), field.value.clone());
            let (added, removed) = changed(fields.iter().map(pair), others.iter().map(pair))?;
            ("HSET", added.into_iter().map(|(name, value)| vec![name, value]).collect(), "HDEL", removed)
        }
        (Value::SortedSet(from), Value::SortedSet(to)) => {
            let (added, removed) = changed(from.iter().cloned(), to.iter().cloned())?;
            let words = |(member, score): (Bytes, f64)| vec![number_text(score).into(), member];
            ("ZADD", added.into_iter().map(words).collect(), "ZREM", removed)
        }
        _ => return None,
    };
    let command = |name: &'static str, words: Vec<Bytes>| {
        let first = vec![word(name), key.clone()];
        (!words.is_empty()).then(|| [first, words].concat())
    };
    let commands: Vec<_> =
        [command(add, added.concat()), command(remove, removed)].into_iter().flatten().collect();
    let bytes: usize = commands.iter().flatten().map(Bytes::len).sum();
    (bytes <= PART_BYTES).then_some(commands)
}

/// The elements to write, and the names of those to remove.
type Difference<T> = (Vec<(Bytes, T)>, Vec<Bytes>);

/// Computes the difference between two sets of elements. Returns `None` if it is so large that a full write is as fast.
fn changed<T: PartialEq>(
    from: impl Iterator<Item = (Bytes, T)>,
    to: impl Iterator<Item = (Bytes, T)>,
) -> Option<Difference<T>> {
    let (mut from, mut added) = (from.collect::<HashMap<_, _>>(), Vec::new());
    for (name, value) in to {
        if from.remove(&name).as_ref() != Some(&value) {
            added.push((name, value));
        }
    }
    (added.len() + from.len() <= PART_ELEMENTS).then(|| (added, from.into_keys().collect()))
}

fn id(id: EntryId) -> Bytes {
    Bytes::from(id.to_string())
}

fn bytes_of(entry: &Entry) -> usize {
    entry.fields.iter().map(Bytes::len).sum()
}

/// Splits a stream. The groups are restored with the first part. If the stream's last ID belongs to a deleted entry, it is
/// reproduced by adding and deleting a placeholder.
fn split_stream(key: &Bytes, stream: &Stream) -> Split {
    let (groups, claims) = split_groups(key, stream);
    let (first, rest) = parts(&stream.entries, bytes_of);
    let Some(last) = first.last().filter(|_| !rest.is_empty()).map(|entry| entry.id) else {
        return Split { first: Value::Stream(Stream { groups, ..stream.clone() }), rest: claims };
    };
    let add = |entry: &Entry| [vec![word("XADD"), key.clone(), id(entry.id)], entry.fields.clone()].concat();
    let mut steps: Vec<Vec<Vec<Bytes>>> = rest.iter().map(|part| part.iter().map(add).collect()).collect();
    let mut added = rest.iter().map(|part| part.len() as u64).sum::<u64>();
    if stream.entries.last().is_some_and(|entry| entry.id < stream.last) {
        let deleted = Entry { id: stream.last, fields: vec![Bytes::new(), Bytes::new()] };
        steps.push(vec![add(&deleted), vec![word("XDEL"), key.clone(), id(stream.last)]]);
        added += 1;
    }
    steps.extend(claims);
    let first = Stream {
        entries: first.to_vec(),
        last,
        max_deleted: stream.max_deleted,
        added: stream.added.saturating_sub(added),
        groups,
    };
    Split { first: Value::Stream(first), rest: steps }
}

/// Returns the groups to restore with the first part, and the transactions to execute after all entries are written.
///
/// If there are many pending entries, those transactions add them with XCLAIM. It cannot claim entries that were deleted from the
/// stream, so these stay with the groups, up to `PENDING_MAX`.
fn split_groups(key: &Bytes, stream: &Stream) -> (Vec<Group>, Vec<Vec<Vec<Bytes>>>) {
    let (mut groups, mut steps, mut room) = (stream.groups.clone(), Vec::new(), PENDING_MAX);
    if groups.iter().map(|group| group.pending.len()).sum::<usize>() <= room {
        return (groups, steps);
    }
    let entry = |pending: &Pending| {
        let place = stream.entries.binary_search_by_key(&pending.id, |entry| entry.id);
        place.ok().map(|place| &stream.entries[place])
    };
    for group in &mut groups {
        let pending = std::mem::take(&mut group.pending).into_iter();
        let (there, gone): (Vec<_>, Vec<_>) = pending.partition(|pending| entry(pending).is_some());
        group.pending = gone;
        group.pending.truncate(room);
        room -= group.pending.len();
        // XCLAIM reads the entries, so their size counts towards the limit.
        let (first, rest) = parts(&there, |pending| entry(pending).map_or(0, bytes_of));
        for part in std::iter::once(first).chain(rest).filter(|part| !part.is_empty()) {
            let given = |pending: &Pending| (pending.consumer.clone(), pending.given_ms, pending.times);
            let alike = part.chunk_by(|one, other| given(one) == given(other));
            steps.push(alike.map(|pending| claim(key, &group.name, pending)).collect());
        }
    }
    (groups, steps)
}

/// Builds the XCLAIM that assigns these pending entries, using the consumer, delivery time and delivery count of the first.
fn claim(key: &Bytes, group: &Bytes, pending: &[Pending]) -> Vec<Bytes> {
    let Pending { consumer, given_ms, times, .. } = &pending[0];
    let (given, times) = (Bytes::from(given_ms.to_string()), Bytes::from(times.to_string()));
    let to = [word("XCLAIM"), key.clone(), group.clone(), consumer.clone(), word("0")];
    let options = [word("TIME"), given, word("RETRYCOUNT"), times, word("FORCE"), word("JUSTID")];
    to.into_iter().chain(pending.iter().map(|pending| id(pending.id))).chain(options).collect()
}

/// Splits elements into parts. Returns the first part and the remaining ones.
fn parts<T>(elements: &[T], bytes: impl Fn(&T) -> usize) -> (&[T], Vec<&[T]>) {
    let (mut parts, mut start, mut size) = (Vec::new(), 0, 0);
    for (at, element) in elements.iter().enumerate() {
        size += bytes(element);
        if size >= PART_BYTES || at + 1 - start >= PART_ELEMENTS {
            parts.push(&elements[start..=at]);
            (start, size) = (at + 1, 0);
        }
    }
    if start < elements.len() || parts.is_empty() {
        parts.push(&elements[start..]);
    }
    let first = parts.remove(0);
    (first, parts)
}
