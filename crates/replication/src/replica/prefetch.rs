//! Loads data into the caches on background threads, so that an async runtime thread does not block on the disk while it holds locks.
//! The data is objects and *transaction records* (the Paxos acceptor state of a hash slot).
//!
//! This is only an optimization: data that is evicted before its use is read on the runtime thread. Prefetching is skipped while
//! reads are fast, which `Reader::is_slow` decides from recent latencies. A `Prefetch`, which most methods here return, is a
//! future that resolves when the data is cached.

use super::objects::Prefetch;
use super::storage_key::temporary_key;
use super::transaction::slot_key;
use super::{Replica, storage_key};
use crate::fault_injection;
use crate::storage::Reader;
use bytes::Bytes;
use dynamo::token::Token;
use dynamo::transaction::{Message, Record};
use tokio::sync::{Mutex, MutexGuard};

/// Number of message queues. Several hash slots share each queue.
const QUEUES: usize = 1024;

/// Preserves the order of a hash slot's Paxos messages while some of them wait for the disk. If a decision overtook its proposal,
/// the proposal would remain undecided on this replica. Each queue is a mutex, which tokio grants in FIFO order.
pub(super) struct MessageQueues(Vec<Mutex<()>>);

impl Default for MessageQueues {
    fn default() -> Self {
        Self((0..QUEUES).map(|_| Mutex::new(())).collect())
    }
}

impl Replica {
    /// Returns the `Reader`, which runs disk reads on background threads.
    #[must_use]
    pub fn reader(&self) -> &Reader {
        &self.objects.reader
    }

    /// Returns whether reading the key might block on the disk unless it is prefetched.
    #[must_use]
    pub(crate) fn needs_prefetch(&self, token: Token, key: &[u8]) -> bool {
        self.reader().is_slow() && !self.objects.is_cached(&temporary_key(token, key))
    }

    /// Prefetches the given keys, skipping those that this node does not replicate.
    pub fn prefetch<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Prefetch {
        // If reads are fast or there is no ring, return a `Prefetch` that is already complete.
        let installed = self.reader().is_slow().then(|| self.ring.load()).flatten();
        let Some(installed) = installed else { return None.into() };
        let local_keys = keys.into_iter().filter_map(|key| {
            let token = installed.view.token(key.as_ref());
            installed.placement(token).contains(installed.me?).then(|| storage_key(token, key.as_ref()))
        });
        self.objects.prefetch(local_keys)
    }

    /// Prefetches objects by their storage keys. A storage key is the key prefixed with its token (its position on the ring).
    pub fn prefetch_stored(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.objects.prefetch(storage_keys)
    }

    /// Prefetches the transaction record of a hash slot.
    pub(crate) fn prefetch_record(&self, slot: u16) -> Prefetch {
        self.records.objects.prefetch(std::iter::once_with(|| Bytes::copy_from_slice(&slot_key(slot))))
    }

    /// Waits while a snapshot is [due](super::Pauses), and a batch would leave a gap in the slot's local history.
    pub(super) async fn defer_batch(&self, slot: u16, leaves_gap: impl Fn(&Record) -> bool) {
        if !fault_injection::is_enabled("archive-cut-admits-skipped-batches") {
            self.pauses.defer_while(|| self.records.inspect(slot, &leaves_gap).unwrap_or(true)).await;
        }
    }

    /// Prefetches the record and the objects that are needed to answer a Paxos message from the slot's leader. Later messages
    /// for the slot wait until the returned guard is dropped. Returns `None` if neither this message nor an earlier one has to wait.
    pub(super) async fn prefetch_for(&self, slot: u16, message: &Message) -> Option<MutexGuard<'_, ()>> {
        let queue = &self.message_queues.0[usize::from(slot) % QUEUES];
        if !self.reader().is_slow() && !self.pauses.is_snapshot_due() && queue.try_lock().is_ok() {
            return None;
        }
        let guard = queue.lock().await;
        self.prefetch_record(slot).await;
        let mut keys = Vec::new();
        if let Message::Read { keys: read_keys, .. } | Message::AcceptIfCopiesMatch(_, read_keys) = message {
            keys.extend(read_keys.iter().map(|(key, _)| key.clone()));
        }
        if let Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) = message {
            self.defer_batch(slot, |record| record.would_skip_batches(proposal)).await;
            // A proposal carries its own writes (`items`) and those of the previous proposal, which this replica may have missed.
            keys.extend(proposal.items.iter().chain(&proposal.previous_writes).map(|item| item.key.clone()));
        }
        // The last *batch* is the set of writes in the last accepted proposal. The reply to `Prepare` includes this batch. While the
        // batch is undecided, any other message also needs its keys, because that message may decide the batch.
        if matches!(message, Message::Prepare(_)) || self.records.may_be_undecided(slot) {
            keys.extend(self.keys_of_last_batch(slot));
        }
        keys.sort_unstable();
        keys.dedup();
        self.prefetch(keys).await;
        Some(guard)
    }
}
