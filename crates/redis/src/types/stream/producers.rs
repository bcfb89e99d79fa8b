//! The recent messages of a stream's idempotent producers, by which `XADD … IDMP` detects duplicates.
//!
//! The messages are in the stream's last tree, which exists if the head has [`Producers`]. Each message has three
//! keys in that tree. The first key is for looking up the message, the second for finding its producer's oldest
//! message, and the third for finding the oldest message of any producer. The value of each key is the whole
//! [`Record`].

use super::{Stream, pending_tree};
use crate::collections::Entry;
use crate::protocol::error::CommandError;
use crate::types::encoding::stream::{CORRUPT, Producers};
use crate::types::entry_id::EntryId;
use bytes::Bytes;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_128;

/// Maximum number of expired messages that are removed when a new message is recorded. It is more than one, so
/// that the tree can shrink.
const EXPIRED_REMOVALS_MAX: u64 = 2;

// The first byte of each kind of key.
const BY_AGE: &[u8] = b"a";
const BY_MESSAGE: &[u8] = b"m";
const BY_PRODUCER: &[u8] = b"p";

/// Identifies a message by hashes, whose size is fixed.
#[derive(Clone, Copy)]
pub(crate) struct MessageId {
    producer: [u8; 16],
    message: [u8; 16],
}

impl MessageId {
    pub(crate) fn new(producer: &[u8], message: &[u8]) -> Self {
        Self { producer: xxh3_128(producer).to_be_bytes(), message: xxh3_128(message).to_be_bytes() }
    }

    /// Identifies a message by its fields and values. As in Redis, the order of the fields does not matter.
    pub(crate) fn of_content(producer: &[u8], fields: &[Bytes]) -> Self {
        let hash = |bytes: &Bytes| xxh3_128(bytes).to_be_bytes();
        let mut pairs = Vec::from_iter(fields.as_chunks().0.iter().map(|[name, value]| [hash(name), hash(value)]));
        pairs.sort_unstable();
        Self::new(producer, pairs.as_flattened().as_flattened())
    }

    fn key(&self) -> Bytes {
        [BY_MESSAGE, &self.producer, &self.message].concat().into()
    }
}

/// A message, and the entry that it has added.
struct Record(MessageId, EntryId);

impl Record {
    fn encode(&self) -> Bytes {
        [self.1.to_bytes(), self.0.producer, self.0.message].concat().into()
    }

    fn decode(stored: &Entry) -> Result<Self, CommandError> {
        let (&[id, producer, message], []) = stored.value.as_chunks() else { return Err(CORRUPT) };
        Ok(Self(MessageId { producer, message }, EntryId::from_bytes(id)))
    }

    /// Returns the record's three keys. Each contains the hash of the message, because the entry ID alone is not
    /// unique: `XSETID` can make a stream reuse an ID.
    fn keys(&self) -> [Bytes; 3] {
        let by_producer = [BY_PRODUCER, &self.0.producer, &self.1.to_bytes(), &self.0.message].concat();
        [self.0.key(), by_producer.into(), [BY_AGE, &self.encode()].concat().into()]
    }
}

impl Stream<'_> {
    /// Configures the detection of duplicates: how long a message is remembered, and how many messages are
    /// remembered for each producer. Changing these settings forgets all messages.
    pub(crate) async fn configure_producers(
        &mut self,
        duration_seconds: Option<u64>,
        messages_max: Option<u64>,
    ) -> Result<(), CommandError> {
        let producers = self.producers();
        let before = *producers;
        producers.duration_seconds = duration_seconds.unwrap_or(before.duration_seconds);
        producers.messages_max = messages_max.unwrap_or(before.messages_max);
        if *producers != before {
            producers.count = 0;
            producers.messages = 0;
            self.collection.remove_tree(self.message_tree()).await?;
            self.collection.add_tree(Vec::new());
        }
        Ok(())
    }

    /// If a message is a duplicate, returns the ID of its original entry. Otherwise records that its entry will have `id`.
    pub(crate) async fn deduplicate(
        &mut self,
        message: MessageId,
        id: EntryId,
    ) -> Result<Option<EntryId>, CommandError> {
        let Producers { duration_seconds, messages_max, messages, .. } = *self.producers();
        let tree = self.message_tree();
        let new = Record(message, id);
        let expired_up_to_ms = self.store.now_ms().saturating_sub(duration_seconds * 1000);
        self.collection.prefetch_keys(tree, &new.keys()).await?;
        // The keys by age come first in the tree.
        let oldest = self.records(0..messages.min(EXPIRED_REMOVALS_MAX)).await?;
        for expired in oldest.iter().filter(|record| record.1.ms <= expired_up_to_ms) {
            self.forget(expired).await?;
        }
        if let Some(stored) = self.collection.with_tree(tree, |tree| tree.find(&message.key())).await? {
            let original = Record::decode(&stored)?;
            if original.1.ms > expired_up_to_ms {
                self.producers().duplicates += 1;
                return Ok(Some(original.1));
            }
            self.forget(&original).await?;
        }
        let own = self.indexes_of_producer(message).await?;
        let displaced =
            self.records(own.start..own.start + u64::from(own.end - own.start >= messages_max)).await?;
        let value = new.encode();
        self.collection
            .map_keys(tree, &new.keys(), |tree, key| tree.set(&Entry { key: key.clone(), value: value.clone() }))
            .await?;
        let producers = self.producers();
        producers.count += u64::from(own.is_empty());
        producers.messages += 1;
        producers.added += 1;
        for record in &displaced {
            self.forget(record).await?;
        }
        Ok(None)
    }

    /// Returns the settings and counters, after creating them and the tree if necessary.
    fn producers(&mut self) -> &mut Producers {
        self.head.producers.get_or_insert_with(|| {
            self.collection.add_tree(Vec::new());
            Producers::default()
        })
    }

    fn message_tree(&self) -> usize {
        pending_tree(self.head.groups.len())
    }

    async fn records(&mut self, indexes: Range<u64>) -> Result<Vec<Record>, CommandError> {
        let entries = self.collection.with_tree(self.message_tree(), |tree| tree.range(indexes.clone())).await?;
        entries.iter().map(Record::decode).collect()
    }

    /// Returns the indexes of all messages from the same producer, oldest first.
    async fn indexes_of_producer(
        &mut self,
        MessageId { producer, .. }: MessageId,
    ) -> Result<Range<u64>, CommandError> {
        let bounds = [[0; 32], [0xff; 32]].map(|rest| [BY_PRODUCER, &producer, &rest].concat().into());
        let ranks = self.collection.map_keys(self.message_tree(), &bounds, |tree, key| tree.rank(key)).await?;
        Ok(ranks[0].0..ranks[1].0)
    }

    async fn forget(&mut self, record: &Record) -> Result<(), CommandError> {
        self.collection.map_keys(self.message_tree(), &record.keys(), |tree, key| tree.take(key)).await?;
        let was_last = self.indexes_of_producer(record.0).await?.is_empty();
        let producers = self.producers();
        producers.count -= u64::from(was_last);
        producers.messages -= 1;
        Ok(())
    }
}
