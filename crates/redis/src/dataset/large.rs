//! Builds the commands that import a large value, for example from a backup. The value is split into *parts*, each written by its
//! own transaction, because a transaction can write only a few megabytes.
//!
//! Also computes the difference between two values, so that a mostly unchanged value need not be rewritten.

use crate::protocol::reply::format_double;
use crate::types::entry_id::EntryId;
use crate::types::value::{Entry, Field, Group, Pending, Stream, Value};
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

/// Maximum size of a part, unless it is a single element.
const PART_BYTES_MAX: usize = 2 << 20;
/// Maximum number of elements in a part.
const PART_ELEMENTS_MAX: usize = 2000;
/// Maximum number of pending (delivered but unacknowledged) entries, across all consumer groups, in the first part of a stream.
const PENDING_MAX: usize = 10_000;

/// Creates a command argument from a static string.
pub(super) fn argument(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// A value split into parts.
pub(super) struct Split {
    /// The first part, which is written with RESTORE.
    pub(super) first: Value,
    /// The parts to add afterwards, in this order.
    pub(super) rest: Vec<Part>,
}

/// A part that one transaction adds to a key.
pub(super) enum Part {
    Members(Vec<Bytes>),
    Fields(Vec<Field>),
    ScoredMembers(Vec<(Bytes, f64)>),
    /// Commands without their first argument, which is the key.
    Commands(Vec<Vec<Bytes>>),
}

impl Part {
    fn command(name: &'static str, arguments: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Commands(vec![command(name, arguments)])
    }

    /// Returns the commands that add this part to `key`.
    pub(super) fn commands(&self, key: &Bytes) -> Vec<Vec<Bytes>> {
        let mut commands = match self {
            Self::Members(members) => vec![command("SADD", members.iter().cloned())],
            Self::Fields(fields) => {
                fields.chunk_by(|left, right| left.expires_at_ms == right.expires_at_ms).map(set_fields).collect()
            }
            Self::ScoredMembers(members) => {
                let pairs = members.iter().map(|(member, score)| [format_double(*score).into(), member.clone()]);
                vec![command("ZADD", pairs.flatten())]
            }
            Self::Commands(commands) => commands.clone(),
        };
        commands.iter_mut().for_each(|command| command.insert(1, key.clone()));
        commands
    }

    /// Divides a part that is too large for a transaction. Each member or field may rewrite another page, so the size of a part does
    /// not bound the size of its transaction. Returns `None` if the part cannot be divided.
    pub(super) fn halves(&self) -> Option<[Self; 2]> {
        fn halves<T: Clone>(elements: &[T], part: fn(Vec<T>) -> Part) -> Option<[Part; 2]> {
            let (left, right) = elements.split_at(elements.len() / 2);
            (!left.is_empty()).then(|| [part(left.to_vec()), part(right.to_vec())])
        }
        match self {
            Self::Members(members) => halves(members, Self::Members),
            Self::Fields(fields) => halves(fields, Self::Fields),
            Self::ScoredMembers(members) => halves(members, Self::ScoredMembers),
            Self::Commands(_) => None,
        }
    }
}

fn command(name: &'static str, arguments: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    std::iter::once(argument(name)).chain(arguments).collect()
}

/// Splits a value into parts. A small value has only one.
pub(super) fn split(value: &Value) -> Split {
    match value {
        Value::String(string) if string.len() > PART_BYTES_MAX => {
            let set_range =
                |(offset, part): (usize, _)| Part::command("SETRANGE", [offset.to_string().into(), part]);
            Split { first: Value::String(Bytes::new()), rest: nonzero_parts(string).map(set_range).collect() }
        }
        Value::Bloom(header, bits) if bits.len() > PART_BYTES_MAX => {
            // RESTORE cannot create a filter without its bits, so the first part is a placeholder that the header replaces.
            let create = vec![command("DEL", []), command("BF.LOADCHUNK", [argument("1"), header.encode()])];
            let chunks = nonzero_parts(bits).map(|(offset, part)| {
                Part::command("BF.LOADCHUNK", [(1 + offset + part.len()).to_string().into(), part])
            });
            let rest = std::iter::once(Part::Commands(create)).chain(chunks).collect();
            Split { first: Value::String(Bytes::new()), rest }
        }
        Value::String(_) | Value::Json(_) | Value::Bloom(..) => Split { first: value.clone(), rest: Vec::new() },
        Value::List(elements) => {
            split_elements(elements, Bytes::len, Value::List, |elements| Part::command("RPUSH", elements))
        }
        Value::Set(members) => split_elements(members, Bytes::len, Value::Set, Part::Members),
        Value::Hash(fields) => {
            let mut fields = fields.clone();
            // Start with the longest-lived fields. Otherwise the key could expire with its first part, before the rest is written.
            fields.sort_by_key(|field| Reverse(field.expires_at_ms.unwrap_or(u64::MAX)));
            split_elements(&fields, |field| field.name.len() + field.value.len(), Value::Hash, Part::Fields)
        }
        Value::SortedSet(members) => {
            split_elements(members, |(member, _)| member.len(), Value::SortedSet, Part::ScoredMembers)
        }
        Value::Stream(stream) => split_stream(stream),
    }
}

fn split_elements<T: Clone>(
    elements: &[T],
    bytes: fn(&T) -> usize,
    first_part: fn(Vec<T>) -> Value,
    later_part: fn(Vec<T>) -> Part,
) -> Split {
    let (first, rest) = split_parts(elements, bytes);
    Split {
        first: first_part(first.to_vec()),
        rest: rest.into_iter().map(<[T]>::to_vec).map(later_part).collect(),
    }
}

/// Splits bytes into parts, each with its offset. Omits parts that are all zero, except for the last, which determines the length.
fn nonzero_parts(bytes: &Bytes) -> impl Iterator<Item = (usize, Bytes)> {
    let parts = (0..).step_by(PART_BYTES_MAX).zip(bytes.chunks(PART_BYTES_MAX).map(|part| bytes.slice_ref(part)));
    parts.filter(|(offset, part)| offset + part.len() == bytes.len() || part.iter().any(|&byte| byte != 0))
}

/// Builds the command that sets these fields, which must have the same expiry time.
fn set_fields(fields: &[Field]) -> Vec<Bytes> {
    let number = |number: u64| Bytes::from(number.to_string());
    let mut command = match fields.first().and_then(|field| field.expires_at_ms) {
        None => vec![argument("HSET")],
        Some(at_ms) => {
            let count = number(fields.len() as u64);
            vec![argument("HSETEX"), argument("PXAT"), number(at_ms), argument("FIELDS"), count]
        }
    };
    command.extend(fields.iter().flat_map(|field| [field.name.clone(), field.value.clone()]));
    command
}

/// Returns the commands that transform `from` into `to`. Returns `None` if the changes do not fit into one part, or if the values
/// are not two sets, two sorted sets, or two hashes without expiring fields.
pub(super) fn difference(key: &Bytes, from: &Value, to: &Value) -> Option<Vec<Vec<Bytes>>> {
    let (add_command, added, remove_command, removed) = match (from, to) {
        (Value::Set(from), Value::Set(to)) => {
            let pair = |member: &Bytes| (member.clone(), ());
            let (added, removed) = diff_elements(from.iter().map(pair), to.iter().map(pair))?;
            ("SADD", added.into_iter().map(|(member, ())| vec![member]).collect::<Vec<_>>(), "SREM", removed)
        }
        (Value::Hash(fields), Value::Hash(new_fields))
            if !from.has_expiring_fields() && !to.has_expiring_fields() =>
        {
            let pair = |field: &Field| (field.name.clone(), field.value.clone());
            let (added, removed) = diff_elements(fields.iter().map(pair), new_fields.iter().map(pair))?;
            ("HSET", added.into_iter().map(|(name, value)| vec![name, value]).collect(), "HDEL", removed)
        }
        (Value::SortedSet(from), Value::SortedSet(to)) => {
            let (added, removed) = diff_elements(from.iter().cloned(), to.iter().cloned())?;
            let arguments = |(member, score): (Bytes, f64)| vec![format_double(score).into(), member];
            ("ZADD", added.into_iter().map(arguments).collect(), "ZREM", removed)
        }
        _ => return None,
    };
    let command = |name: &'static str, arguments: Vec<Bytes>| {
        let first = vec![argument(name), key.clone()];
        (!arguments.is_empty()).then(|| [first, arguments].concat())
    };
    let commands: Vec<_> =
        [command(add_command, added.concat()), command(remove_command, removed)].into_iter().flatten().collect();
    let bytes: usize = commands.iter().flatten().map(Bytes::len).sum();
    (bytes <= PART_BYTES_MAX).then_some(commands)
}

/// The elements to write, and the names of those to remove.
type Difference<T> = (Vec<(Bytes, T)>, Vec<Bytes>);

/// Computes the difference between two sets of elements. Returns `None` if so many elements differ that rewriting the whole
/// value is as fast.
fn diff_elements<T: PartialEq>(
    from: impl Iterator<Item = (Bytes, T)>,
    to: impl Iterator<Item = (Bytes, T)>,
) -> Option<Difference<T>> {
    let mut from = from.collect::<HashMap<_, _>>();
    let mut added = Vec::new();
    for (name, value) in to {
        if from.remove(&name).as_ref() != Some(&value) {
            added.push((name, value));
        }
    }
    (added.len() + from.len() <= PART_ELEMENTS_MAX).then(|| (added, from.into_keys().collect()))
}

fn id_argument(id: EntryId) -> Bytes {
    Bytes::from(id.to_string())
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.fields.iter().map(Bytes::len).sum()
}

fn find_entry(stream: &Stream, id: EntryId) -> Option<&Entry> {
    stream.entries.binary_search_by_key(&id, |entry| entry.id).ok().map(|index| &stream.entries[index])
}

/// Returns an entry that stands in for a deleted one.
fn placeholder(id: EntryId) -> Entry {
    Entry { id, fields: vec![Bytes::new(), Bytes::new()] }
}

/// Splits a stream.
///
/// A pending entry may refer to an entry that was deleted from the stream. XCLAIM cannot add such a pending entry,
/// so it normally goes into the first part. If there are too many for the first part, the deleted entries are
/// written as placeholders, which the last parts delete again.
fn split_stream(stream: &Stream) -> Split {
    let pending = stream.groups.iter().flat_map(|group| &group.pending).map(|pending| pending.id);
    let deleted: Vec<_> = pending.filter(|&id| id <= stream.last && find_entry(stream, id).is_none()).collect();
    if deleted.len() <= PENDING_MAX {
        return split_entries(stream);
    }
    let deleted = Vec::from_iter(BTreeSet::from_iter(deleted));
    let mut padded = stream.clone();
    padded.entries.extend(deleted.iter().copied().map(placeholder));
    padded.entries.sort_by_key(|entry| entry.id);
    padded.added = padded.added.max(padded.entries.len() as u64);
    let Split { first, mut rest } = split_entries(&padded);
    let delete = |ids: &[EntryId]| Part::command("XDEL", ids.iter().copied().map(id_argument));
    rest.extend(deleted.chunks(PART_ELEMENTS_MAX).map(delete));
    Split { first, rest }
}

/// Splits the entries of a stream. Its consumer groups are restored with the first part.
fn split_entries(stream: &Stream) -> Split {
    let (groups, claims) = split_groups(stream);
    let (first, rest) = split_parts(&stream.entries, entry_bytes);
    let Some(first_part_last_id) = first.last().filter(|_| !rest.is_empty()).map(|entry| entry.id) else {
        return Split { first: Value::Stream(Stream { groups, ..stream.clone() }), rest: claims };
    };
    let xadd = |entry: &Entry| [vec![argument("XADD"), id_argument(entry.id)], entry.fields.clone()].concat();
    let mut parts: Vec<Part> = rest.iter().map(|part| Part::Commands(part.iter().map(xadd).collect())).collect();
    let mut added_later = rest.iter().map(|part| part.len() as u64).sum::<u64>();
    // If the stream's last ID belongs to a deleted entry, reproduce that ID by adding and deleting a placeholder.
    if stream.entries.last().is_some_and(|entry| entry.id < stream.last) {
        parts.push(Part::Commands(vec![
            xadd(&placeholder(stream.last)),
            command("XDEL", [id_argument(stream.last)]),
        ]));
        added_later += 1;
    }
    parts.extend(claims);
    let first = Stream {
        entries: first.to_vec(),
        last: first_part_last_id,
        max_deleted: stream.max_deleted,
        // `added` counts all entries that were ever added. Subtract the later XADDs, because each of them increments it.
        added: stream.added.saturating_sub(added_later),
        groups,
    };
    Split { first: Value::Stream(first), rest: parts }
}

/// Returns the consumer groups to restore with the first part, and the parts to add after all entries are written.
///
/// If there are at most `PENDING_MAX` pending entries, they stay in their groups. Otherwise the later parts add them with XCLAIM,
/// except for those that were deleted from the stream.
fn split_groups(stream: &Stream) -> (Vec<Group>, Vec<Part>) {
    let mut groups = stream.groups.clone();
    let mut parts = Vec::new();
    if groups.iter().map(|group| group.pending.len()).sum::<usize>() <= PENDING_MAX {
        return (groups, parts);
    }
    let entry = |pending: &Pending| find_entry(stream, pending.id);
    for group in &mut groups {
        let pending = std::mem::take(&mut group.pending).into_iter();
        let (existing, deleted): (Vec<_>, Vec<_>) = pending.partition(|pending| entry(pending).is_some());
        group.pending = deleted;
        // XCLAIM reads the entries, so their size counts towards `PART_BYTES_MAX`.
        let (first, rest) = split_parts(&existing, |pending| entry(pending).map_or(0, entry_bytes));
        for part in std::iter::once(first).chain(rest).filter(|part| !part.is_empty()) {
            let delivery =
                |pending: &Pending| (pending.consumer.clone(), pending.delivered_ms, pending.delivery_count);
            let batches = part.chunk_by(|left, right| delivery(left) == delivery(right));
            parts.push(Part::Commands(batches.map(|pending| claim(&group.name, pending)).collect()));
        }
    }
    (groups, parts)
}

/// Builds the XCLAIM that assigns these pending entries, using the consumer, delivery time and delivery count of the first.
fn claim(group: &Bytes, pending: &[Pending]) -> Vec<Bytes> {
    let Pending { consumer, delivered_ms, delivery_count, .. } = &pending[0];
    let (delivery_time, delivery_count) =
        (Bytes::from(delivered_ms.to_string()), Bytes::from(delivery_count.to_string()));
    let min_idle_ms = argument("0");
    let head = [argument("XCLAIM"), group.clone(), consumer.clone(), min_idle_ms];
    let options = [
        argument("TIME"),
        delivery_time,
        argument("RETRYCOUNT"),
        delivery_count,
        argument("FORCE"),
        argument("JUSTID"),
    ];
    head.into_iter().chain(pending.iter().map(|pending| id_argument(pending.id))).chain(options).collect()
}

/// Splits elements into parts. Returns the first part and the remaining ones.
fn split_parts<T>(elements: &[T], bytes: impl Fn(&T) -> usize) -> (&[T], Vec<&[T]>) {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut size = 0;
    for (index, element) in elements.iter().enumerate() {
        let element_bytes = bytes(element);
        if index > start && (size + element_bytes > PART_BYTES_MAX || index - start == PART_ELEMENTS_MAX) {
            parts.push(&elements[start..index]);
            start = index;
            size = 0;
        }
        size += element_bytes;
    }
    parts.push(&elements[start..]);
    let first = parts.remove(0);
    (first, parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_contains_only_changed_elements() {
        let text = |text: &str| Bytes::from(text.to_owned());
        let key = text("key");
        let diff_text = |from: &Value, to: &Value| {
            let commands = difference(&key, from, to)?;
            let line = |arguments: Vec<Bytes>| String::from_utf8(arguments.join(&b' ')).unwrap();
            Some(commands.into_iter().map(line).collect::<Vec<_>>().join("; "))
        };
        let set = |members: &[&str]| Value::Set(members.iter().map(|member| text(member)).collect());
        assert_eq!(diff_text(&set(&["a", "b"]), &set(&["b", "c"])).as_deref(), Some("SADD key c; SREM key a"));
        assert_eq!(diff_text(&set(&["a", "b"]), &set(&["b", "a"])).as_deref(), Some(""));
        let hash = |fields: &[(&str, &str)]| {
            Value::Hash(fields.iter().map(|(a, b)| Field::from((text(a), text(b)))).collect())
        };
        let changed = diff_text(&hash(&[("a", "1"), ("b", "2")]), &hash(&[("a", "3"), ("b", "2")]));
        assert_eq!(changed.as_deref(), Some("HSET key a 3"));
        let sorted =
            |members: &[(&str, f64)]| Value::SortedSet(members.iter().map(|(a, b)| (text(a), *b)).collect());
        let changed = diff_text(&sorted(&[("a", 1.0), ("b", 2.0)]), &sorted(&[("a", 1.5)]));
        assert_eq!(changed.as_deref(), Some("ZADD key 1.5 a; ZREM key b"));
        let many = Value::Set((0..5000).map(|number| text(&number.to_string())).collect());
        assert_eq!(diff_text(&set(&["a"]), &many), None, "a full write is as fast");
        let large = Value::Set((0..9).map(|number| text(&number.to_string().repeat(1 << 20))).collect());
        assert_eq!(diff_text(&set(&["a"]), &large), None, "a transaction can write only a few megabytes");
        assert_eq!(diff_text(&set(&["a"]), &Value::List(vec![text("a")])), None);
    }
}
