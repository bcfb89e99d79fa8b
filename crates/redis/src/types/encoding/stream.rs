//! The stored format of a Redis stream.
//!
//! A stream is stored as a *head*, which has its metadata, and several *trees*: sorted maps whose items are `collections::Entry`
//! key-value pairs. One tree has the stream's entries. Each consumer group has one tree for its pending entries and
//! another for its consumers. The module `value` has the in-memory form of a complete stream. Its `Entry`, which this file
//! imports, is a stream entry.

use crate::collections;
use crate::protocol::error::CommandError;
use crate::types::entry_id::EntryId;
use crate::types::value::{self, Entry};
use bytes::Bytes;
use prost::Message;

pub(crate) const CORRUPT: CommandError = CommandError::Fixed("ERR the stream cannot be read");

/// The metadata of a stream.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Head {
    /// The ID of the last entry that was added.
    #[prost(message, required, tag = "1")]
    pub(crate) last: EntryId,
    #[prost(message, repeated, tag = "2")]
    pub(crate) groups: Vec<Group>,
    /// Total number of entries ever added.
    #[prost(uint64, tag = "3")]
    pub(crate) added: u64,
    /// The highest ID of any deleted entry. Earlier releases do not record it.
    #[prost(message, optional, tag = "4")]
    pub(crate) max_deleted: Option<EntryId>,
    /// Set once the stream has been used with idempotent producers.
    #[prost(message, optional, tag = "5")]
    pub(crate) producers: Option<Producers>,
}

/// The settings and counters of a stream's idempotent producers.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Producers {
    /// For how long the duplicates of a message are detected.
    #[prost(uint64, tag = "1", default = "100")]
    pub(crate) duration_seconds: u64,
    /// Maximum number of recorded messages of each producer.
    #[prost(uint64, tag = "2", default = "100")]
    pub(crate) messages_max: u64,
    /// Number of producers with recorded messages.
    #[prost(uint64, tag = "3")]
    pub(crate) count: u64,
    /// Number of recorded messages, including expired ones that have not been removed yet.
    #[prost(uint64, tag = "4")]
    pub(crate) messages: u64,
    /// Total number of messages ever recorded.
    #[prost(uint64, tag = "5")]
    pub(crate) added: u64,
    /// Total number of duplicates ever detected.
    #[prost(uint64, tag = "6")]
    pub(crate) duplicates: u64,
}

/// A consumer group.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Group {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The last delivered ID.
    #[prost(message, required, tag = "2")]
    pub(crate) last: EntryId,
    /// The group's consumers, if they are stored in the head. Empty if they are in a separate tree.
    #[prost(message, repeated, tag = "3")]
    pub(crate) consumers: Vec<Consumer>,
    /// Redis's `entries-read` counter: the number of entries delivered to the group since the stream was created. 0 means unknown.
    #[prost(uint64, tag = "4")]
    pub(crate) read: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Consumer {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// When the consumer was last seen, in milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub(crate) seen_ms: u64,
    /// Number of the consumer's pending entries.
    #[prost(uint64, tag = "3")]
    pub(crate) pending: u64,
}

/// A pending entry: one that was delivered but not yet acknowledged.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Pending {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) consumer: Bytes,
    #[prost(uint64, tag = "2")]
    pub(crate) delivered_ms: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) delivery_count: u64,
}

/// The field names and values of a stream entry, alternating.
#[derive(Clone, PartialEq, Message)]
struct Fields {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    fields: Vec<Bytes>,
}

impl Group {
    /// Creates a group without consumers.
    pub(crate) fn new(name: Bytes, last: EntryId, read: u64) -> Self {
        Self { name, last, consumers: Vec::new(), read }
    }
}

/// Returns the key under which a tree stores the entry with this ID.
pub(crate) fn key_of(id: EntryId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

/// The inverse of `key_of`.
pub(crate) fn id_of(key: &[u8]) -> EntryId {
    key.first_chunk().copied().map_or(EntryId::MIN, EntryId::from_bytes)
}

pub(crate) fn encode_entry(entry: &Entry) -> collections::Entry {
    let value = Fields { fields: entry.fields.clone() }.encode_to_vec().into();
    collections::Entry { key: key_of(entry.id), value }
}

pub(crate) fn decode_entry(stored: collections::Entry) -> Result<Entry, CommandError> {
    let Fields { fields } = Fields::decode(stored.value).map_err(|_| CORRUPT)?;
    Ok(Entry { id: id_of(&stored.key), fields })
}

pub(crate) fn encode_pending(id: EntryId, pending: &Pending) -> collections::Entry {
    collections::Entry { key: key_of(id), value: pending.encode_to_vec().into() }
}

pub(crate) fn decode_pending(stored: collections::Entry) -> Result<(EntryId, Pending), CommandError> {
    Ok((id_of(&stored.key), Pending::decode(stored.value).map_err(|_| CORRUPT)?))
}

pub(crate) fn encode_consumer(consumer: &Consumer) -> collections::Entry {
    // The name is the key, so omit it from the value.
    let value = Consumer { name: Bytes::new(), ..consumer.clone() }.encode_to_vec().into();
    collections::Entry { key: consumer.name.clone(), value }
}

pub(crate) fn decode_consumer(stored: collections::Entry) -> Result<Consumer, CommandError> {
    let consumer = Consumer::decode(stored.value).map_err(|_| CORRUPT)?;
    Ok(Consumer { name: stored.key, ..consumer })
}

/// Assembles a stream from its head and the contents of its trees: first the stream's entries, then each group's pending entries.
/// The consumers must be in the head, not in trees.
pub(crate) fn assemble(trees: Vec<Vec<collections::Entry>>, head: &Head) -> Result<value::Stream, CommandError> {
    let mut trees = trees.into_iter();
    let entries = trees.next().unwrap_or_default().into_iter().map(decode_entry).collect::<Result<_, _>>()?;
    let pending = |stored| {
        decode_pending(stored).map(|(id, Pending { consumer, delivered_ms, delivery_count })| value::Pending {
            id,
            consumer,
            delivered_ms,
            delivery_count,
        })
    };
    let consumer =
        |consumer: &Consumer| value::Consumer { name: consumer.name.clone(), seen_ms: consumer.seen_ms };
    let groups = head.groups.iter().zip(trees).map(|(group, tree)| {
        Ok(value::Group {
            name: group.name.clone(),
            last: group.last,
            pending: tree.into_iter().map(pending).collect::<Result<_, CommandError>>()?,
            consumers: group.consumers.iter().map(consumer).collect(),
            read: group.read,
        })
    });
    let groups = groups.collect::<Result<_, CommandError>>()?;
    let max_deleted = head.max_deleted.unwrap_or_default();
    Ok(value::Stream { entries, last: head.last, groups, added: head.added, max_deleted })
}

/// Splits a stream into the contents of its trees, and its head. The inverse of `assemble`.
pub(crate) fn split_into_trees(stream: value::Stream) -> (Vec<Vec<collections::Entry>>, Head) {
    let max_deleted = Some(stream.max_deleted);
    let mut head = Head { last: stream.last, max_deleted, added: stream.added, ..Head::default() };
    let mut trees = vec![stream.entries.iter().map(encode_entry).collect()];
    for group in stream.groups {
        let consumer = |consumer: value::Consumer| {
            let pending = group.pending.iter().filter(|pending| pending.consumer == consumer.name).count();
            Consumer { name: consumer.name, seen_ms: consumer.seen_ms, pending: pending as u64 }
        };
        let consumers = group.consumers.into_iter().map(consumer).collect();
        let pending = |pending: value::Pending| {
            let value::Pending { id, consumer, delivered_ms, delivery_count } = pending;
            encode_pending(id, &Pending { consumer, delivered_ms, delivery_count })
        };
        trees.push(group.pending.into_iter().map(pending).collect());
        head.groups.push(Group { name: group.name, last: group.last, consumers, read: group.read });
    }
    (trees, head)
}
