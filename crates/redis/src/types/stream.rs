//! The storage of a Redis stream. A stream is a `Collection`: a list of ordered trees, plus metadata, which is the stream's *head*.
//! One tree has the entries. Each consumer group has two more trees: one for its pending entries, and one for its consumers.
//! A last tree may have the messages of [`producers`]. Methods identify a group by its index in `head.groups`.
//!
//! A stream that was written below data level 4 has its consumers in the head. They move into trees when it is opened.

mod producers;

pub(crate) use producers::MessageId;

use super::collection::{Collection, Direction, SMALL_ROOT_BYTES};
use super::encoding::stream::{
    CORRUPT, Consumer, Group, Head, Pending, assemble, decode_consumer, decode_entry, decode_pending,
    encode_consumer, encode_entry, encode_pending, id_of, key_of, split_into_trees,
};
use super::entry_id::EntryId;
use super::value::{self, Entry};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Kind;
use prost::Message;
use std::mem::take;
use std::ops::{Range, RangeInclusive};

/// The index of the tree of entries. The two trees of each group follow it.
const ENTRIES: usize = 0;
/// Maximum size of a group in the head, without its name: its counters, and the roots of its trees.
const GROUP_BYTES: usize = 56 + 2 * SMALL_ROOT_BYTES;
/// Maximum size of all groups in the head.
const GROUPS_BYTES_MAX: usize = 7 << 20;

/// Returns the index of the tree with a group's pending entries.
fn pending_tree(group: usize) -> usize {
    1 + 2 * group
}

/// Returns the index of the tree with a group's consumers, which are ordered by name.
fn consumer_tree(group: usize) -> usize {
    2 + 2 * group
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
        Self::from_read(store, key, &store.read(key).await?)
    }

    /// Opens the stream at a key that has already been read.
    pub(crate) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        let collection = Collection::from_read(store, key, Kind::Stream, found)?;
        let head = Head::decode(collection.metadata()).map_err(|_| CORRUPT)?;
        Ok(Self { store, collection, head }.with_consumer_trees())
    }

    /// Creates a stream with this content. Saving it replaces the key's current value.
    pub(crate) fn from_value(store: &'a Store<'a>, key: &'a Bytes, stream: value::Stream) -> Self {
        let (trees, head) = split_into_trees(stream);
        let collection = Collection::from_trees(store, key, Kind::Stream, trees);
        Self { store, collection, head }.with_consumer_trees()
    }

    /// Moves each group's consumers into a tree, if they are in the head.
    fn with_consumer_trees(mut self) -> Self {
        // Do nothing if the consumer trees exist. The number of trees is then at least `1 + 2 * group_count`, which is what
        // `pending_tree(group_count)` computes.
        let group_count = self.head.groups.len();
        if self.collection.trees().len() >= pending_tree(group_count) {
            return self;
        }
        for (index, group) in self.head.groups.iter_mut().enumerate() {
            let mut consumers: Vec<_> = take(&mut group.consumers).iter().map(encode_consumer).collect();
            consumers.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            self.collection.insert_tree(consumer_tree(index), consumers);
        }
        self
    }

    /// Whether the key exists.
    pub(crate) fn exists(&self) -> bool {
        self.collection.exists
    }

    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        self.collection.set_metadata(self.head.encode_to_vec().into());
        self.collection.save().await
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> u64 {
        self.collection.len()
    }

    /// Appends an entry, and updates the head's last ID and its count of all entries ever added.
    pub(crate) async fn push(&mut self, entry: &Entry) -> Result<(), CommandError> {
        let stored = encode_entry(entry);
        self.head.last = entry.id;
        self.head.added += 1;
        self.collection.with_tree(ENTRIES, |entries| entries.push(&stored)).await
    }

    /// Returns the number of entries with IDs less than `id`.
    pub(crate) async fn rank(&mut self, id: EntryId) -> Result<u64, CommandError> {
        let key = key_of(id);
        let (rank, _) = self.collection.with_tree(ENTRIES, |entries| entries.rank(&key)).await?;
        Ok(rank)
    }

    /// Returns the number of entries with IDs less than or equal to `id`.
    pub(crate) async fn count_up_to(&mut self, id: EntryId) -> Result<u64, CommandError> {
        match id.next() {
            Some(next) => self.rank(next).await,
            None => Ok(self.len()),
        }
    }

    /// Returns the range of indexes of the entries from `first` to `last`, inclusive.
    pub(crate) async fn index_range(&mut self, first: EntryId, last: EntryId) -> Result<Range<u64>, CommandError> {
        let start = self.rank(first).await?;
        let end = self.count_up_to(last).await?;
        Ok(start..end.max(start))
    }

    /// Returns the entries in a range of indexes.
    pub(crate) async fn entries(&mut self, indexes: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        self.collection.entries(ENTRIES, indexes).await?.into_iter().map(decode_entry).collect()
    }

    /// Returns as many of the first entries in a range of indexes as fit into one [step](super::collection::STEP_BYTES).
    pub(crate) async fn first_entries(&mut self, indexes: Range<u64>) -> Result<Vec<Entry>, CommandError> {
        self.collection.first_entries(ENTRIES, indexes).await?.into_iter().map(decode_entry).collect()
    }

    /// Prefetches some of the entries that the command may [look up one by one](Self::find_one).
    pub(crate) async fn prefetch_some(&mut self, ids: impl Iterator<Item = EntryId>) -> Result<(), CommandError> {
        let keys: Vec<Bytes> = ids.map(key_of).collect();
        self.collection.prefetch_some_keys(ENTRIES, &keys).await
    }

    /// Looks up an entry. The caller must limit the size of the entries that it retains.
    pub(crate) async fn find_one(&mut self, id: EntryId) -> Result<Option<Entry>, CommandError> {
        self.collection.release_pages();
        Ok(self.find(&[id]).await?.pop().flatten())
    }

    /// Looks up entries by ID.
    pub(crate) async fn find(&mut self, ids: &[EntryId]) -> Result<Vec<Option<Entry>>, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let found = self.collection.map_keys(ENTRIES, &keys, |entries, key| entries.find(key)).await?;
        found.into_iter().map(|entry| entry.map(decode_entry).transpose()).collect()
    }

    /// Removes entries, and returns how many existed. The IDs may be unordered and repeated.
    pub(crate) async fn remove(&mut self, ids: &[EntryId]) -> Result<u64, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let removed = self.collection.map_keys(ENTRIES, &keys, |entries, key| entries.take(key)).await?;
        let highest_removed = removed.iter().flatten().map(|entry| id_of(&entry.key)).max();
        self.head.max_deleted = self.head.max_deleted.max(highest_removed);
        Ok(removed.iter().flatten().count() as u64)
    }

    /// Removes the oldest `count` entries.
    pub(crate) async fn trim(&mut self, count: u64) -> Result<(), CommandError> {
        self.collection.with_tree(ENTRIES, |entries| entries.remove(0..count)).await
    }

    /// Returns the index of the group with this name.
    pub(crate) fn group(&self, name: &Bytes) -> Option<usize> {
        self.head.groups.iter().position(|group| group.name == *name)
    }

    /// Adds a group, unless the head could then outgrow the limit of a value.
    pub(crate) fn add_group(&mut self, group: Group) -> Result<(), CommandError> {
        let index = self.head.groups.len();
        let groups = self.head.groups.iter().chain([&group]);
        if groups.map(|group| group.name.len() + GROUP_BYTES).sum::<usize>() > GROUPS_BYTES_MAX {
            return Err(CommandError::Other(format!(
                "ERR the stream's consumer groups would exceed the limit of {GROUPS_BYTES_MAX} bytes, with \
                 {GROUP_BYTES} bytes plus its name for each; nothing was written. Destroy unused groups"
            )));
        }
        self.head.groups.push(group);
        self.collection.insert_tree(pending_tree(index), Vec::new());
        self.collection.insert_tree(consumer_tree(index), Vec::new());
        Ok(())
    }

    pub(crate) async fn remove_group(&mut self, group: usize) -> Result<(), CommandError> {
        self.head.groups.remove(group);
        self.collection.remove_tree(consumer_tree(group)).await?;
        self.collection.remove_tree(pending_tree(group)).await
    }

    /// Returns the number of consumers in a group.
    pub(crate) fn consumer_count(&self, group: usize) -> u64 {
        self.collection.trees()[consumer_tree(group)].len()
    }

    /// Returns the consumers of a group, sorted by name.
    pub(crate) async fn consumers(&mut self, group: usize) -> Result<Vec<Consumer>, CommandError> {
        self.collection
            .entries(consumer_tree(group), 0..u64::MAX)
            .await?
            .into_iter()
            .map(decode_consumer)
            .collect()
    }

    /// Looks up a consumer of a group by name.
    pub(crate) async fn consumer(&mut self, group: usize, name: &Bytes) -> Result<Option<Consumer>, CommandError> {
        let found = self.collection.with_tree(consumer_tree(group), |consumers| consumers.find(name)).await?;
        found.map(decode_consumer).transpose()
    }

    async fn set_consumer(&mut self, group: usize, consumer: &Consumer) -> Result<(), CommandError> {
        let stored = encode_consumer(consumer);
        self.collection.with_tree(consumer_tree(group), |consumers| consumers.set(&stored)).await.map(drop)
    }

    /// Sets the time at which a consumer was last seen, creating the consumer if necessary. Returns whether the consumer is new.
    pub(crate) async fn touch_consumer(
        &mut self,
        group: usize,
        name: &Bytes,
        now_ms: u64,
    ) -> Result<bool, CommandError> {
        let existing = self.consumer(group, name).await?;
        let is_new = existing.is_none();
        if is_new {
            self.collection.notify("xgroup-createconsumer");
        }
        let consumer = existing.unwrap_or_else(|| Consumer { name: name.clone(), ..Consumer::default() });
        self.set_consumer(group, &Consumer { seen_ms: now_ms, ..consumer }).await?;
        Ok(is_new)
    }

    /// Deletes a consumer, which must have no pending entries.
    pub(crate) async fn delete_consumer(&mut self, group: usize, name: &Bytes) -> Result<(), CommandError> {
        if self.collection.with_tree(consumer_tree(group), |consumers| consumers.take(name)).await?.is_some() {
            self.collection.notify("xgroup-delconsumer");
        }
        Ok(())
    }

    /// Adds `delta` to a consumer's count of pending entries.
    async fn adjust_pending_count(&mut self, group: usize, name: &Bytes, delta: i64) -> Result<(), CommandError> {
        let Some(mut consumer) = self.consumer(group, name).await? else { return Ok(()) };
        consumer.pending = consumer.pending.saturating_add_signed(delta);
        self.set_consumer(group, &consumer).await
    }

    /// Returns the number of a group's pending entries.
    pub(crate) fn pending_count(&self, group: usize) -> u64 {
        self.collection.trees()[pending_tree(group)].len()
    }

    /// Calls `visit` for each of a group's pending entries, starting at the ID `from`, until `visit` returns `false`.
    pub(crate) async fn visit_pending(
        &mut self,
        group: usize,
        from: EntryId,
        mut visit: impl FnMut(EntryId, Pending) -> bool + Send,
    ) -> Result<(), CommandError> {
        let tree = pending_tree(group);
        let key = key_of(from);
        let (start, _) = self.collection.with_tree(tree, |pending| pending.rank(&key)).await?;
        let visit = |_, stored| decode_pending(stored).map(|(id, pending)| visit(id, pending));
        self.collection.search(tree, start..u64::MAX, Direction::Forward, visit).await
    }

    /// Like [`visit_pending`](Self::visit_pending), but visits only the entries of one consumer. Pending entries
    /// are not indexed by consumer, so the search also reads the entries of other consumers. It ends as soon as it
    /// has found as many entries as the consumer has pending.
    pub(crate) async fn visit_pending_of(
        &mut self,
        group: usize,
        consumer: &Bytes,
        ids: RangeInclusive<EntryId>,
        mut visit: impl FnMut(EntryId, Pending) -> bool + Send,
    ) -> Result<(), CommandError> {
        // Released entries have an empty consumer name. No consumer keeps a count of them, so a search for the
        // empty name cannot end early.
        let uncounted = if consumer.is_empty() { u64::MAX } else { 0 };
        let mut left = self.consumer(group, consumer).await?.map_or(0, |found| found.pending).max(uncounted);
        if left == 0 {
            return Ok(());
        }
        let visit_own = |id, pending: Pending| {
            let is_own = pending.consumer == *consumer;
            left -= u64::from(is_own);
            ids.contains(&id) && (!is_own || visit(id, pending)) && left > 0
        };
        self.visit_pending(group, *ids.start(), visit_own).await
    }

    /// Returns a group's pending entry at an index.
    pub(crate) async fn pending_at(
        &mut self,
        group: usize,
        index: u64,
    ) -> Result<Option<(EntryId, Pending)>, CommandError> {
        let pending = self.collection.with_tree(pending_tree(group), |pending| pending.get(index)).await?;
        pending.map(decode_pending).transpose()
    }

    /// Looks up a group's pending entries by ID.
    pub(crate) async fn pending(
        &mut self,
        group: usize,
        ids: &[EntryId],
    ) -> Result<Vec<Option<Pending>>, CommandError> {
        let keys: Vec<Bytes> = ids.iter().map(|&id| key_of(id)).collect();
        let found = self.collection.map_keys(pending_tree(group), &keys, |pending, key| pending.find(key)).await?;
        let pending = |stored| decode_pending(stored).map(|(_, pending)| pending);
        found.into_iter().map(|stored| stored.map(pending).transpose()).collect()
    }

    /// Adds or replaces a pending entry, or removes it if `pending` is `None`. Returns whether the entry was pending before.
    pub(crate) async fn set_pending(
        &mut self,
        group: usize,
        id: EntryId,
        pending: Option<&Pending>,
    ) -> Result<bool, CommandError> {
        let tree = pending_tree(group);
        let key = key_of(id);
        let before = match pending.map(|pending| encode_pending(id, pending)) {
            Some(stored) => self.collection.with_tree(tree, |pending| pending.set(&stored)).await?,
            None => self.collection.with_tree(tree, |pending| pending.take(&key)).await?,
        };
        let before = before.map(decode_pending).transpose()?.map(|(_, pending)| pending);
        let old_owner = before.map(|before| before.consumer);
        let new_owner = pending.map(|pending| &pending.consumer);
        if old_owner.as_ref() != new_owner {
            if let Some(old_owner) = &old_owner {
                self.adjust_pending_count(group, old_owner, -1).await?;
            }
            if let Some(new_owner) = new_owner {
                self.adjust_pending_count(group, new_owner, 1).await?;
            }
        }
        Ok(old_owner.is_some())
    }

    /// Returns the whole stream.
    pub(crate) async fn load_value(&mut self) -> Result<value::Stream, CommandError> {
        let mut trees = vec![self.collection.entries(ENTRIES, 0..u64::MAX).await?];
        let mut head = self.head.clone();
        for (index, group) in head.groups.iter_mut().enumerate() {
            trees.push(self.collection.entries(pending_tree(index), 0..u64::MAX).await?);
            group.consumers = self.consumers(index).await?;
        }
        assemble(trees, &head)
    }
}
