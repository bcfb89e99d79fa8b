//! Prefetches the record and the objects that a Paxos message needs, without letting later messages overtake it.

use super::Acceptor;
use super::records::slot_key;
use crate::replica::table::Prefetch;
use bytes::Bytes;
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

impl Acceptor {
    /// Prefetches the transaction record of a hash slot.
    pub(crate) fn prefetch_record(&self, slot: u16) -> Prefetch {
        self.records.table.prefetch(std::iter::once_with(|| Bytes::copy_from_slice(&slot_key(slot))))
    }

    /// Waits while a snapshot is due, and a batch would leave a gap in the slot's local history.
    pub(super) async fn defer_batch(&self, slot: u16, leaves_gap: impl Fn(&Record) -> bool) {
        self.pauses.defer_while(|| self.records.inspect(slot, &leaves_gap).unwrap_or(true)).await;
    }

    /// Prefetches the record and the objects that are needed to answer a Paxos message from the slot's leader. Later messages
    /// for the slot wait until the returned guard is dropped. Returns `None` if neither this message nor an earlier one has to wait.
    pub(super) async fn prefetch_for(&self, slot: u16, message: &Message) -> Option<MutexGuard<'_, ()>> {
        let queue = &self.message_queues.0[usize::from(slot) % QUEUES];
        if !self.records.table.reader.is_slow() && !self.pauses.is_snapshot_due() && queue.try_lock().is_ok() {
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
        self.data.prefetch(keys).await;
        Some(guard)
    }
}
