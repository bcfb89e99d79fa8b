//! Prefetches objects and transaction records into the caches, before a runtime thread reads them under locks.
//!
//! This is only an optimization: an object that is evicted again is read inline. `storage/reader.rs` decides when prefetching is
//! needed.

use super::objects::Prefetch;
use super::storage_key::with_storage_key;
use super::transaction::slot_key;
use super::{Replica, storage_key};
use crate::storage::Reader;
use bytes::Bytes;
use dynamo::token::Token;
use dynamo::transaction::Message;
use tokio::sync::{Mutex, MutexGuard};

/// Number of message queues. Several hash slots share each queue.
const QUEUES: usize = 1024;

/// Preserves the order of a hash slot's messages while some of them wait for the disk. If a decision overtook its proposal, the
/// batch would remain undecided.
pub(super) struct MessageQueues(Vec<Mutex<()>>);

impl Default for MessageQueues {
    fn default() -> Self {
        Self((0..QUEUES).map(|_| Mutex::new(())).collect())
    }
}

impl Replica {
    /// Returns the reader, which runs reads on other threads.
    #[must_use]
    pub fn reader(&self) -> &Reader {
        &self.objects.reader
    }

    /// Returns whether reading the key might block on the disk unless it is prefetched.
    #[must_use]
    pub fn needs_prefetch(&self, token: Token, key: &[u8]) -> bool {
        self.reader().is_slow() && with_storage_key(token, key, |key| !self.objects.is_cached(key))
    }

    /// Prefetches the given keys, skipping those that this node does not replicate.
    pub fn prefetch<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Prefetch {
        let installed = self.reader().is_slow().then(|| self.ring.load()).flatten();
        let Some(installed) = installed else { return None.into() };
        let local_keys = keys.into_iter().filter_map(|key| {
            let token = installed.view.token(key.as_ref());
            installed.placement(token).contains(installed.me?).then(|| storage_key(token, key.as_ref()))
        });
        self.objects.prefetch(local_keys)
    }

    /// Prefetches objects by their storage keys.
    pub fn prefetch_stored(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.objects.prefetch(storage_keys)
    }

    /// Prefetches the transaction record of a hash slot.
    pub fn prefetch_record(&self, slot: u16) -> Prefetch {
        self.records.objects.prefetch(std::iter::once(slot).map(slot_key))
    }

    /// Prefetches the record and the objects that are needed to answer a leader's message. Later messages for the slot wait until
    /// the guard is dropped.
    pub(super) async fn prefetch_for(&self, slot: u16, message: &Message) -> Option<MutexGuard<'_, ()>> {
        let queue = &self.message_queues.0[usize::from(slot) % QUEUES];
        if !self.reader().is_slow() && queue.try_lock().is_ok() {
            return None;
        }
        let guard = queue.lock().await;
        self.prefetch_record(slot).await;
        let mut keys = Vec::new();
        if let Message::Read { keys: read, .. } | Message::AcceptIfCopiesMatch(_, read) = message {
            keys.extend(read.iter().map(|(key, _)| key.clone()));
        }
        if let Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) = message {
            keys.extend(proposal.items.iter().chain(&proposal.previous_writes).map(|item| item.key.clone()));
        }
        // A promise includes the last batch, and any message may decide that batch.
        if matches!(message, Message::Prepare(_)) || self.records.may_be_undecided(slot) {
            keys.extend(self.keys_of_last_batch(slot));
        }
        keys.sort_unstable();
        keys.dedup();
        self.prefetch(keys).await;
        Some(guard)
    }
}
