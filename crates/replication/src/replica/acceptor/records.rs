//! Stores each hash slot's record, and tracks which slots may be *undecided*: this node does not know the outcome of their last batch.

use crate::replica::error::ReplicaError;
use crate::replica::table::Table;
use crate::storage::{Engine, EngineError, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::object::CodecError;
use dynamo::token::SLOTS;
use dynamo::transaction::{BallotNumber, BatchId, Record};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Number of notifiers for the tasks that wait for a decision. Several slots share each notifier.
const NOTIFIERS: usize = 256;

/// Receipts up to this size stay in the record of an idle slot. Larger ones lose their replies (`stored_replies`).
pub(super) const IDLE_RECEIPTS_BYTES_MAX: usize = 256;

/// The transaction records of all hash slots.
pub(super) struct Records {
    /// The storage for the encoded records, keyed by slot number.
    pub(super) table: Table,
    /// For each slot, a flag that is set if its last batch may be undecided. Only the record shows whether it really is.
    undecided: Arc<Vec<AtomicBool>>,
    /// Notified when a batch is decided or replaced. See [`NOTIFIERS`].
    decided: Vec<Notify>,
    /// The slots whose receipts exceed [`IDLE_RECEIPTS_BYTES_MAX`], each with the time at which its record last changed.
    pub(super) large_receipts: Mutex<BTreeMap<u16, Instant>>,
}

impl Records {
    pub(super) fn open(table: Table) -> Result<Self, EngineError> {
        let undecided: Arc<Vec<_>> = Arc::new((0..SLOTS).map(|_| AtomicBool::new(false)).collect());
        let mark = |undecided: &[AtomicBool], key: &[u8]| {
            if let Some(slot) = slot_of_key(key).and_then(|slot| undecided.get(usize::from(slot))) {
                slot.store(true, Ordering::Release);
            }
        };
        let mut large_receipts = BTreeMap::new();
        visit_records(table.reader.engine().as_ref(), |key, record| {
            if record.undecided().is_some() {
                mark(&undecided, key);
            }
            if record.receipts_bytes() > IDLE_RECEIPTS_BYTES_MAX {
                large_receipts.extend(slot_of_key(key).map(|slot| (slot, Instant::now())));
            }
        })?;
        // A rollback may restore a record whose batch is undecided.
        table.overlay.on_rollback({
            let undecided = undecided.clone();
            Box::new(move |key, _| mark(&undecided, key))
        });
        let decided = (0..NOTIFIERS).map(|_| Notify::new()).collect();
        Ok(Self { table, undecided, decided, large_receipts: Mutex::new(large_receipts) })
    }

    pub(super) fn may_be_undecided(&self, slot: u16) -> bool {
        self.undecided[usize::from(slot)].load(Ordering::Acquire)
    }

    pub(super) fn mark_undecided(&self, slot: u16) {
        self.undecided[usize::from(slot)].store(true, Ordering::Release);
    }

    pub(super) fn inspect<R>(&self, slot: u16, f: impl FnOnce(&Record) -> R) -> Result<R, ReplicaError> {
        let result = self.table.inspect(&slot_key(slot), |record| Ok::<_, CodecError>(f(&decode(record)?)));
        Ok(result??)
    }

    /// Clears the slot's `undecided` flag if its last batch is decided. In either case, wakes the tasks that wait for the slot.
    pub(super) fn unmark_if_decided(&self, slot: u16) -> Result<(), ReplicaError> {
        self.table.inspect(&slot_key(slot), |record| {
            let (_, is_marked_decided) = decode_header(record.as_deref())?;
            if is_marked_decided || decode(record)?.undecided().is_none() {
                self.undecided[usize::from(slot)].store(false, Ordering::Release);
            }
            Ok::<_, CodecError>(())
        })??;
        self.wake(slot);
        Ok(())
    }

    /// Waits until `batch` is no longer the slot's undecided batch.
    pub(super) async fn wait_for(&self, slot: u16, batch: BatchId, deadline: Instant) -> Result<(), ReplicaError> {
        loop {
            let mut woken = std::pin::pin!(self.decided[usize::from(slot) % NOTIFIERS].notified());
            woken.as_mut().enable();
            if self.inspect(slot, Record::undecided)? != Some(batch) {
                return Ok(());
            }
            timeout_at(deadline, woken).await.map_err(|_| ReplicaError::Undecided)?;
        }
    }

    /// Wakes the tasks that wait for a batch on the slot.
    pub(super) fn wake(&self, slot: u16) {
        self.decided[usize::from(slot) % NOTIFIERS].notify_waiters();
    }
}

/// Checks that the transaction record of each hash slot can be decoded, as opening a replica requires.
///
/// # Errors
/// Fails with [`EngineError::Corrupt`] if a record cannot be decoded, and with another error if the engine cannot be read.
pub fn check_records(engine: &dyn Engine) -> Result<(), EngineError> {
    visit_records(engine, |_, _| {})
}

/// Passes each stored record to `visit`, with its key. A record that cannot be decoded is an error, because it may hold a promise
/// or a committed batch. Treating it as empty could lose that batch's writes.
fn visit_records(engine: &dyn Engine, mut visit: impl FnMut(&[u8], &Record)) -> Result<(), EngineError> {
    let mut result = Ok(());
    engine.visit(Keyspace::Slots, &ScanRange::everything(), &mut |key, encoded| match Record::decode(
        Bytes::copy_from_slice(encoded),
    ) {
        Ok(record) => {
            visit(key, &record);
            ControlFlow::Continue(())
        }
        Err(error) => {
            let slot = slot_of_key(key).unwrap_or_default();
            let message = format!("the transaction record of hash slot {slot} cannot be decoded: {error}");
            result = Err(EngineError::Corrupt(message));
            ControlFlow::Break(())
        }
    })?;
    result
}

pub(super) type SlotKey = [u8; 2];

pub(super) fn slot_key(slot: u16) -> SlotKey {
    slot.to_be_bytes()
}

fn slot_of_key(key: &[u8]) -> Option<u16> {
    key.first_chunk().copied().map(u16::from_be_bytes)
}

/// Decodes a record. A slot that has had no transactions has no stored record, and gets the default.
pub(super) fn decode(record: Option<Bytes>) -> Result<Record, CodecError> {
    record.map_or_else(|| Ok(Record::default()), Record::decode)
}

/// Like [`decode`], for [`Record::decode_header`].
pub(super) fn decode_header(record: Option<&[u8]>) -> Result<(BallotNumber, bool), CodecError> {
    record.map_or_else(|| Ok(Default::default()), Record::decode_header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::table::Overlay;
    use crate::storage::{Committer, MemoryEngine, Mutation, Reader};
    use annulus_store::config::Limits;

    /// Opens the records of a store in which slot 7 has this encoded record.
    async fn open_with(record: Bytes) -> Result<(), EngineError> {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let key = Bytes::copy_from_slice(&slot_key(7));
        engine.commit(&[Mutation::Put { space: Keyspace::Slots, key, value: record }]).unwrap();
        let committer = Committer::start(engine.clone(), &Limits::default(), |_, _| {}).unwrap();
        let cache_bytes = 0;
        let reader = Reader::new(engine, cache_bytes).unwrap();
        let table = Table::new(reader, committer.clone(), Overlay::new(Keyspace::Slots, cache_bytes));
        let opened = Records::open(table).map(drop);
        committer.close().await;
        opened
    }

    #[tokio::test]
    async fn record_that_cannot_be_decoded_is_corruption() {
        let record = Record::default().encode();
        assert_eq!(open_with(record.clone()).await, Ok(()));
        let opened = open_with(record.slice(..record.len() - 1)).await;
        assert!(matches!(&opened, Err(EngineError::Corrupt(message)) if message.contains("slot 7")), "{opened:?}");
    }
}
