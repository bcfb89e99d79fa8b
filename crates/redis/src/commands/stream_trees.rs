//! The storage of a stream: one tree for its entries, and two for each group, with its pending entries and its consumers.
//!
//! Nodes at earlier data levels expect the consumers in the head. While such nodes may exist, the consumers are therefore moved
//! into the head when a stream is saved, and back into trees when it is opened.

use super::collection::Collection;
use super::entry_id::EntryId;
use super::store::{Found, Store};
use crate::collections;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::rdb::{self, Entry};
use bytes::Bytes;
use dynamo::object::Kind;
use dynamo::ring::LEVEL_NOTES;
use prost::Message;
use std::mem::take;
use std::ops::Range;

pub(super) const DAMAGED: CommandError = CommandError::Fixed("ERR the stream cannot be read");
/// The index of the tree of entries. It is followed by two trees for each group.
const ENTRIES: usize = 0;

/// Returns the index of the tree with a group's pending entries.
fn pending_of(group: usize) -> usize {
    1 + 2 * group
}

/// Returns the index of the tree with a group's consumers, which is ordered by name.
fn consumers_of(group: usize) -> usize {
    2 + 2 * group
}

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
}

/// A consumer group.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Group {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The last delivered ID.
    #[prost(message, required, tag = "2")]
    pub(crate) last: EntryId,
    /// Empty while the consumers are in a separate tree.
    #[prost(message, repeated, tag = "3")]
    consumers: Vec<Consumer>,
    /// The entries-read counter: how many of all entries ever added were delivered to the group. 0 means not yet known.
    #[prost(uint64, tag = "4")]
    pub(crate) read: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Consumer {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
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
    pub(crate) given_ms: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) times: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Fields {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    fields: Vec<Bytes>,
}

fn key_of(id: EntryId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

fn id_of(key: &[u8]) -> EntryId {
    key.first_chunk().copied().map_or(EntryId::MIN, EntryId::from_bytes)
}

fn stored_entry(entry: &Entry) -> collections::Entry {
    let value = Fields { fields: entry.fields.clone() }.encode_to_vec().into();
    collections::Entry { key: key_of(entry.id), value }
}

fn read_entry(stored: collections::Entry) -> Result<Entry, CommandError> {
    let Fields { fields } = Fields::decode(stored.value).map_err(|_| DAMAGED)?;
    Ok(Entry { id: id_of(&stored.key), fields })
}

fn stored_pending(id: EntryId, pending: &Pending) -> collections::Entry {
    collections::Entry { key: key_of(id), value: pending.encode_to_vec().into() }
}

fn read_pending(stored: collections::Entry) -> Result<(EntryId, Pending), CommandError> {
    Ok((id_of(&stored.key), Pending::decode(stored.value).map_err(|_| DAMAGED)?))
}

fn stored_consumer(consumer: &Consumer) -> collections::Entry {
    let value = Consumer { name: Bytes::new(), ..consumer.clone() }.encode_to_vec().into();
    collections::Entry { key: consumer.name.clone(), value }
}

fn read_consumer(stored: collections::Entry) -> Result<Consumer, CommandError> {
    let consumer = Consumer::decode(stored.value).map_err(|_| DAMAGED)?;
    Ok(Consumer { name: stored.key, ..consumer })
}

impl Group {
    /// Creates a group without consumers.
    pub(crate) fn new(name: Bytes, last: EntryId, read: u64) -> Self {
        Self { name, last, consumers: Vec::new(), read }
    }

    /// Returns the `entries-read` value for XINFO.
    pub(crate) fn read_reply(&self) -> Reply {
        if self.read == 0 { Reply::Null } else { Reply::number(self.read) }
    }
}

/// A stream opened by a command.
pub(crate) struct Stream<'a> {
    store: &'a Store<'a>,
    collection: Collection<'a>,
    pub(crate) head: Head,
}

impl<'a> Stream<'a> {
    /// Opens the stream at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        Self::of(store, key, &store.read(key).await?)
    }

    /// Opens the stream at a key that has already been read.
    pub(crate) fn of(store: &'a Store<'a>, key: &'a Bytes, found: &Found) -> Result<Self, CommandError> {
        let collection = Collection::of(store, key, Kind::Stream, found)?;
        let head = Head::decode(collection.rest()).map_err(|_| DAMAGED)?;
        Ok(Self { store, collection, head }.with_consumer_trees())
    }

    /// Creates a stream with this content. Saving it replaces the key's current value.
    pub(crate) fn filled(store: &'a Store<'a>, key: &'a Bytes, stream: rdb::Stream) -> Self {
        let (trees, head) = trees(stream);
        let collection = Collection::filled(store, key, Kind::Stream, trees);
        Self { store, collection, head }.with_consumer_trees()
    }

    /// Moves each group's consumers into a tree, if they are in the head.
    fn with_consumer_trees(mut self) -> Self {
        let groups = self.head.groups.len();
        if self.collection.trees().len() == pending_of(groups) {
            return self;
        }
        for (at, group) in self.head.groups.iter_mut().enumerate() {
            let mut consumers: Vec<_> = take(&mut group.consumers).iter().map(stored_consumer).collect();
            consumers.sort_unstable_by(|one, other| one.key.cmp(&other.key));
            self.collection.insert_tree(consumers_of(at), consumers);
        }
        self
    }

    /// Moves the consumers into the head, where nodes at earlier data levels expect them.
    async fn put_consumers_into_head(&mut self) -> Result<(), CommandError> {
        for group in (0..self.head.groups.len()).rev() {
            self.head.groups[group].consumers = self.consumers(group).await?;
            self.collection.remove_tree(consumers_of(group)).await?;
        }
        Ok(())
    }

    /// Whether the key exists.
    pub(crate) fn is_there(&self) -> bool {
        self.collection.is_there
    }

    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        if self.store.level() < LEVEL_NOTES {
            self.put_consumers_into_head().await?;
        }
        self.collection.set_rest(self.head.encode_to_vec().into());
        self.collection.save().await
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> u64 {
        self.collection.len()
    }

    /// Appends an entry.
    pub(crate) async fn push(&mut self, entry: &Entry) -> Result<(), CommandError> {
        let stored = stored_entry(entry);
        (self.head.last, self.head.added) = (entry.id, self.head.added + 1);
        self.collection.with(ENTRIES, |entries| entries.push(&stored)).await
    }

    /// Returns the number of entries with IDs less than `id`.
    pub(crate) async fn rank(&mut self, id: EntryId) -> Result<u64, CommandError> {
        let key = key_of(id);
        Ok(self.collection.with(ENTRIES, |entries| entries.rank(&key)).await?.0)
    }

    /// Returns the number of entries with IDs less than or equal to `id`.
    pub(crate) async fn up_to(&mut self, id: EntryId) -> Result<u64, CommandError> {
        match id.next() {
            Some(next) => self.rank(next).await,
            None => Ok(self.len()),
        }
    }

    /// Returns the range of indexes of the entries from `first` to `last`, inclusive.
    pub(crate) async fn between(&mut self, first: EntryId, last: EntryId) -> Result<Range<u64>, CommandError> {
        let (start, end) = (self.rank(first).await?, self.up_to(last).await?);
        Ok(start..end.max(start))
    }

    /// Returns the entries in a range of indexes.
    pub(crate) async fn entries(&mut self, places: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        self.collection.entries(ENTRIES, places).await?.into_iter().map(read_entry).collect()
    }

    /// Looks up entries by ID.
    pub(crate) async fn find(&mut self, ids: &[EntryId]) -> Result<Vec<Option<Entry>>, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let found = self.collection.each(ENTRIES, &keys, |entries, key| entries.find(key)).await?;
        found.into_iter().map(|entry| entry.map(read_entry).transpose()).collect()
    }

    /// Removes entries, and returns how many existed. The IDs may be unordered and repeated.
    pub(crate) async fn remove(&mut self, ids: &[EntryId]) -> Result<u64, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let removed = self.collection.each(ENTRIES, &keys, |entries, key| entries.take(key)).await?;
        let last = removed.iter().flatten().map(|entry| id_of(&entry.key)).max();
        self.head.max_deleted = self.head.max_deleted.max(last);
        Ok(removed.iter().flatten().count() as u64)
    }

    /// Removes the oldest `count` entries.
    pub(crate) async fn trim(&mut self, count: u64) -> Result<(), CommandError> {
        self.collection.with(ENTRIES, |entries| entries.remove(0..count)).await
    }

    /// Returns the index of the group with this name.
    pub(crate) fn group(&self, name: &Bytes) -> Option<usize> {
        self.head.groups.iter().position(|group| group.name == *name)
    }

    pub(crate) fn add_group(&mut self, group: Group) {
        self.head.groups.push(group);
        self.collection.add_tree(Vec::new());
        self.collection.add_tree(Vec::new());
    }

    pub(crate) async fn remove_group(&mut self, group: usize) -> Result<(), CommandError> {
        self.head.groups.remove(group);
        self.collection.remove_tree(consumers_of(group)).await?;
        self.collection.remove_tree(pending_of(group)).await
    }

    /// Returns the number of consumers in a group.
    pub(crate) fn consumer_count(&self, group: usize) -> u64 {
        self.collection.trees()[consumers_of(group)].len()
    }

    /// Returns the consumers of a group, sorted by name.
    pub(crate) async fn consumers(&mut self, group: usize) -> Result<Vec<Consumer>, CommandError> {
        self.collection.entries(consumers_of(group), 0..u64::MAX).await?.into_iter().map(read_consumer).collect()
    }

    /// Looks up a consumer of a group by name.
    pub(crate) async fn consumer(&mut self, group: usize, name: &Bytes) -> Result<Option<Consumer>, CommandError> {
        let found = self.collection.with(consumers_of(group), |consumers| consumers.find(name)).await?;
        found.map(read_consumer).transpose()
    }

    async fn set_consumer(&mut self, group: usize, consumer: &Consumer) -> Result<(), CommandError> {
        let stored = stored_consumer(consumer);
        self.collection.with(consumers_of(group), |consumers| consumers.set(&stored)).await.map(drop)
    }

    /// Updates a consumer's seen time, creating the consumer if necessary. Returns whether it is new.
    pub(crate) async fn see(&mut self, group: usize, name: &Bytes, now_ms: u64) -> Result<bool, CommandError> {
        let known = self.consumer(group, name).await?;
        let is_new = known.is_none();
        if is_new {
            self.collection.tell("xgroup-createconsumer");
        }
        let consumer = known.unwrap_or_else(|| Consumer { name: name.clone(), ..Consumer::default() });
        self.set_consumer(group, &Consumer { seen_ms: now_ms, ..consumer }).await?;
        Ok(is_new)
    }

    /// Deletes a consumer, which must have no pending entries.
    pub(crate) async fn forget_consumer(&mut self, group: usize, name: &Bytes) -> Result<(), CommandError> {
        if self.collection.with(consumers_of(group), |consumers| consumers.take(name)).await?.is_some() {
            self.collection.tell("xgroup-delconsumer");
        }
        Ok(())
    }

    /// Adds `more` to a consumer's count of pending entries.
    async fn count_pending(&mut self, group: usize, name: &Bytes, more: i64) -> Result<(), CommandError> {
        let Some(mut consumer) = self.consumer(group, name).await? else { return Ok(()) };
        consumer.pending = consumer.pending.saturating_add_signed(more);
        self.set_consumer(group, &consumer).await
    }

    /// Returns the number of a group's pending entries.
    pub(crate) fn pending_count(&self, group: usize) -> u64 {
        self.collection.trees()[pending_of(group)].len()
    }

    /// Calls `look` for each of a group's pending entries, starting at the ID `from`, until it returns `false`.
    pub(crate) async fn look_at_pending(
        &mut self,
        group: usize,
        from: EntryId,
        mut look: impl FnMut(EntryId, Pending) -> bool + Send,
    ) -> Result<(), CommandError> {
        let (tree, key) = (pending_of(group), key_of(from));
        let (start, _) = self.collection.with(tree, |pending| pending.rank(&key)).await?;
        let look = |_, stored| read_pending(stored).map(|(id, pending)| look(id, pending));
        self.collection.walk(tree, start..u64::MAX, false, look).await
    }

    /// Returns a group's pending entry at an index.
    pub(crate) async fn pending_at(
        &mut self,
        group: usize,
        place: u64,
    ) -> Result<Option<(EntryId, Pending)>, CommandError> {
        let pending = self.collection.with(pending_of(group), |pending| pending.get(place)).await?;
        pending.map(read_pending).transpose()
    }

    /// Looks up a group's pending entries by ID.
    pub(crate) async fn pending(
        &mut self,
        group: usize,
        ids: &[EntryId],
    ) -> Result<Vec<Option<Pending>>, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let found = self.collection.each(pending_of(group), &keys, |pending, key| pending.find(key)).await?;
        let pending = |stored| read_pending(stored).map(|(_, pending)| pending);
        found.into_iter().map(|stored| stored.map(pending).transpose()).collect()
    }

    /// Adds or replaces a pending entry. `None` removes it, because it was acknowledged or deleted. Returns whether it was
    /// pending before.
    pub(crate) async fn set_pending(
        &mut self,
        group: usize,
        id: EntryId,
        pending: Option<&Pending>,
    ) -> Result<bool, CommandError> {
        let (tree, key) = (pending_of(group), key_of(id));
        let before = match pending.map(|pending| stored_pending(id, pending)) {
            Some(stored) => self.collection.with(tree, |pending| pending.set(&stored)).await?,
            None => self.collection.with(tree, |pending| pending.take(&key)).await?,
        };
        let before = before.map(read_pending).transpose()?.map(|(_, pending)| pending);
        let (had, has) = (before.map(|before| before.consumer), pending.map(|pending| &pending.consumer));
        if had.as_ref() != has {
            if let Some(had) = &had {
                self.count_pending(group, had, -1).await?;
            }
            if let Some(has) = has {
                self.count_pending(group, has, 1).await?;
            }
        }
        Ok(had.is_some())
    }

    /// Returns the whole stream in its RDB representation.
    pub(crate) async fn whole(&mut self) -> Result<rdb::Stream, CommandError> {
        let (mut trees, mut head) =
            (vec![self.collection.entries(ENTRIES, 0..u64::MAX).await?], self.head.clone());
        for (at, group) in head.groups.iter_mut().enumerate() {
            trees.push(self.collection.entries(pending_of(at), 0..u64::MAX).await?);
            group.consumers = self.consumers(at).await?;
        }
        whole(trees, &head)
    }
}

/// Assembles a stream from the entries of its trees. Each group must have only one tree, with its consumers in the head.
pub(super) fn whole(trees: Vec<Vec<collections::Entry>>, head: &Head) -> Result<rdb::Stream, CommandError> {
    let mut trees = trees.into_iter();
    let entries = trees.next().unwrap_or_default().into_iter().map(read_entry).collect::<Result<_, _>>()?;
    let pending = |stored| {
        read_pending(stored).map(|(id, Pending { consumer, given_ms, times })| rdb::Pending {
            id,
            consumer,
            given_ms,
            times,
        })
    };
    let consumer = |consumer: &Consumer| rdb::Consumer { name: consumer.name.clone(), seen_ms: consumer.seen_ms };
    let groups = head.groups.iter().zip(trees).map(|(group, tree)| {
        Ok(rdb::Group {
            name: group.name.clone(),
            last: group.last,
            pending: tree.into_iter().map(pending).collect::<Result<_, CommandError>>()?,
            consumers: group.consumers.iter().map(consumer).collect(),
            read: group.read,
        })
    });
    let groups = groups.collect::<Result<_, CommandError>>()?;
    let max_deleted = head.max_deleted.unwrap_or_default();
    Ok(rdb::Stream { entries, last: head.last, groups, added: head.added, max_deleted })
}

/// Splits a stream into the entries of its trees and its head. The inverse of `whole`.
pub(super) fn trees(stream: rdb::Stream) -> (Vec<Vec<collections::Entry>>, Head) {
    let max_deleted = Some(stream.max_deleted);
    let mut head = Head { last: stream.last, max_deleted, added: stream.added, groups: Vec::new() };
    let mut trees = vec![stream.entries.iter().map(stored_entry).collect()];
    for group in stream.groups {
        let consumer = |consumer: rdb::Consumer| {
            let pending = group.pending.iter().filter(|pending| pending.consumer == consumer.name).count();
            Consumer { name: consumer.name, seen_ms: consumer.seen_ms, pending: pending as u64 }
        };
        let consumers = group.consumers.into_iter().map(consumer).collect();
        let pending = |pending: rdb::Pending| {
            let rdb::Pending { id, consumer, given_ms, times } = pending;
            stored_pending(id, &Pending { consumer, given_ms, times })
        };
        trees.push(group.pending.into_iter().map(pending).collect());
        head.groups.push(Group { name: group.name, last: group.last, consumers, read: group.read });
    }
    (trees, head)
}
