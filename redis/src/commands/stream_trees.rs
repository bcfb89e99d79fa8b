//! A stream: its entries in one tree, and two for each group: what its consumers were given and have not acknowledged, and the consumers.
//!
//! Nodes of earlier levels look for consumers in the head. So they are moved there before a stream is stored, as long as there may be such
//! nodes, and from there when it is read.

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
/// The tree of the entries. Those of the groups follow, two of each.
const ENTRIES: usize = 0;

/// The tree of what a group has not acknowledged.
fn pending_of(group: usize) -> usize {
    1 + 2 * group
}

/// The tree of its consumers, by name.
fn consumers_of(group: usize) -> usize {
    2 + 2 * group
}

/// What is known of a stream besides its entries.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Head {
    /// Number of the last entry that was added.
    #[prost(message, required, tag = "1")]
    pub(crate) last: EntryId,
    #[prost(message, repeated, tag = "2")]
    pub(crate) groups: Vec<Group>,
    /// How many entries were ever added.
    #[prost(uint64, tag = "3")]
    pub(crate) added: u64,
    /// The highest number of those that were deleted. Earlier releases do not keep it.
    #[prost(message, optional, tag = "4")]
    pub(crate) max_deleted: Option<EntryId>,
}

/// A group of consumers that share the entries.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Group {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The last entry that any of them was given.
    #[prost(message, required, tag = "2")]
    pub(crate) last: EntryId,
    /// Empty while they are in a tree of their own.
    #[prost(message, repeated, tag = "3")]
    consumers: Vec<Consumer>,
    /// How many entries were given to them, of all that were ever added; 0: that is not known yet.
    #[prost(uint64, tag = "4")]
    pub(crate) read: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Consumer {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    #[prost(uint64, tag = "2")]
    pub(crate) seen_ms: u64,
    /// How many entries it has not acknowledged.
    #[prost(uint64, tag = "3")]
    pub(crate) pending: u64,
}

/// An entry that was given and not acknowledged.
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
    /// One without consumers.
    pub(crate) fn new(name: Bytes, last: EntryId, read: u64) -> Self {
        Self { name, last, consumers: Vec::new(), read }
    }

    /// How many entries were given to them, as XINFO tells it.
    pub(crate) fn read_reply(&self) -> Reply {
        if self.read == 0 { Reply::Null } else { Reply::number(self.read) }
    }
}

/// A stream that a command works on.
pub(crate) struct Stream<'a> {
    store: &'a Store<'a>,
    collection: Collection<'a>,
    pub(crate) head: Head,
}

impl<'a> Stream<'a> {
    /// The stream of a key; an empty one if there is none.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        Self::of(store, key, &store.read(key).await?)
    }

    /// The same of a key that was read.
    pub(crate) fn of(store: &'a Store<'a>, key: &'a Bytes, found: &Found) -> Result<Self, CommandError> {
        let collection = Collection::of(store, key, Kind::Stream, found)?;
        let head = Head::decode(collection.rest()).map_err(|_| DAMAGED)?;
        Ok(Self { store, collection, head }.with_consumer_trees())
    }

    /// One that holds this, to take the place of whatever the key holds.
    pub(crate) fn filled(store: &'a Store<'a>, key: &'a Bytes, stream: rdb::Stream) -> Self {
        let (trees, head) = trees(stream);
        let collection = Collection::filled(store, key, Kind::Stream, trees);
        Self { store, collection, head }.with_consumer_trees()
    }

    /// The same with each group's consumers in a tree, if they are in the head.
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

    /// Moves the consumers to where nodes of earlier levels look for them.
    async fn put_consumers_into_head(&mut self) -> Result<(), CommandError> {
        for group in (0..self.head.groups.len()).rev() {
            self.head.groups[group].consumers = self.consumers(group).await?;
            self.collection.remove_tree(consumers_of(group)).await?;
        }
        Ok(())
    }

    /// Whether there is such a key.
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

    /// How many entries it has.
    pub(crate) fn len(&self) -> u64 {
        self.collection.len()
    }

    /// Adds an entry behind all others.
    pub(crate) async fn push(&mut self, entry: &Entry) -> Result<(), CommandError> {
        let stored = stored_entry(entry);
        (self.head.last, self.head.added) = (entry.id, self.head.added + 1);
        self.collection.with(ENTRIES, |entries| entries.push(&stored)).await
    }

    /// How many entries come before one of this number.
    pub(crate) async fn rank(&mut self, id: EntryId) -> Result<u64, CommandError> {
        let key = key_of(id);
        Ok(self.collection.with(ENTRIES, |entries| entries.rank(&key)).await?.0)
    }

    /// How many entries there are up to this number.
    pub(crate) async fn up_to(&mut self, id: EntryId) -> Result<u64, CommandError> {
        match id.next() {
            Some(next) => self.rank(next).await,
            None => Ok(self.len()),
        }
    }

    /// The places of the entries from one number to another, both included.
    pub(crate) async fn between(&mut self, first: EntryId, last: EntryId) -> Result<Range<u64>, CommandError> {
        let (start, end) = (self.rank(first).await?, self.up_to(last).await?);
        Ok(start..end.max(start))
    }

    /// The entries in a range of places.
    pub(crate) async fn entries(&mut self, places: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        self.collection.entries(ENTRIES, places).await?.into_iter().map(read_entry).collect()
    }

    /// The entries of these numbers.
    pub(crate) async fn find(&mut self, ids: &[EntryId]) -> Result<Vec<Option<Entry>>, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let found = self.collection.each(ENTRIES, &keys, |entries, key| entries.find(key)).await?;
        found.into_iter().map(|entry| entry.map(read_entry).transpose()).collect()
    }

    /// Removes entries, and tells how many there were. The numbers may be in any order, and any number of times each.
    pub(crate) async fn remove(&mut self, ids: &[EntryId]) -> Result<u64, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let removed = self.collection.each(ENTRIES, &keys, |entries, key| entries.take(key)).await?;
        let last = removed.iter().flatten().map(|entry| id_of(&entry.key)).max();
        self.head.max_deleted = self.head.max_deleted.max(last);
        Ok(removed.iter().flatten().count() as u64)
    }

    /// Removes the first entries.
    pub(crate) async fn trim(&mut self, count: u64) -> Result<(), CommandError> {
        self.collection.with(ENTRIES, |entries| entries.remove(0..count)).await
    }

    /// The place of a group among the others.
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

    /// How many consumers a group has.
    pub(crate) fn consumer_count(&self, group: usize) -> u64 {
        self.collection.trees()[consumers_of(group)].len()
    }

    /// The consumers of a group, by name.
    pub(crate) async fn consumers(&mut self, group: usize) -> Result<Vec<Consumer>, CommandError> {
        self.collection.entries(consumers_of(group), 0..u64::MAX).await?.into_iter().map(read_consumer).collect()
    }

    /// A consumer of a group.
    pub(crate) async fn consumer(&mut self, group: usize, name: &Bytes) -> Result<Option<Consumer>, CommandError> {
        let found = self.collection.with(consumers_of(group), |consumers| consumers.find(name)).await?;
        found.map(read_consumer).transpose()
    }

    async fn set_consumer(&mut self, group: usize, consumer: &Consumer) -> Result<(), CommandError> {
        let stored = stored_consumer(consumer);
        self.collection.with(consumers_of(group), |consumers| consumers.set(&stored)).await.map(drop)
    }

    /// Notes that a consumer was active. Returns whether it is new.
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

    /// Forgets a consumer, which has nothing that is not acknowledged.
    pub(crate) async fn forget_consumer(&mut self, group: usize, name: &Bytes) -> Result<(), CommandError> {
        if self.collection.with(consumers_of(group), |consumers| consumers.take(name)).await?.is_some() {
            self.collection.tell("xgroup-delconsumer");
        }
        Ok(())
    }

    /// Counts what a consumer has not acknowledged.
    async fn count_pending(&mut self, group: usize, name: &Bytes, more: i64) -> Result<(), CommandError> {
        let Some(mut consumer) = self.consumer(group, name).await? else { return Ok(()) };
        consumer.pending = consumer.pending.saturating_add_signed(more);
        self.set_consumer(group, &consumer).await
    }

    /// How many entries a group has not acknowledged.
    pub(crate) fn pending_count(&self, group: usize) -> u64 {
        self.collection.trees()[pending_of(group)].len()
    }

    /// Looks at what a group has not acknowledged, from one number on, until `look` returns `false`.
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

    /// What a group has not acknowledged in a place.
    pub(crate) async fn pending_at(
        &mut self,
        group: usize,
        place: u64,
    ) -> Result<Option<(EntryId, Pending)>, CommandError> {
        let pending = self.collection.with(pending_of(group), |pending| pending.get(place)).await?;
        pending.map(read_pending).transpose()
    }

    /// Who has these entries.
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

    /// Notes who has an entry; `None`: it is acknowledged, or there is nothing left to do for it. Returns whether a consumer had it.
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

    /// All that is in it.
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

/// A stream with these entries in its trees, of which each group has one: its consumers are in the head.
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

/// The entries of each such tree of a stream, and its head.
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
