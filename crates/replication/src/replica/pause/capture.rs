//! Collects the batches that a node has acknowledged before a snapshot, but has applied only afterwards.

use crate::storage::RollbackMark;
use bytes::Bytes;
use dynamo::transaction::{BatchId, Item, Items, Record};
use std::collections::BTreeMap;
use std::convert::Infallible;

/// The writes of transactions that belong in a snapshot, but may not be in the engine.
pub(in crate::replica) struct Capture {
    /// A commit that fails after this mark may have rolled back captured writes, which the key log then lacks.
    mark: RollbackMark,
    /// The writes that are known to be decided.
    decided: Vec<Item>,
    /// The batches that were undecided when the hold started, with their writes, by hash slot.
    undecided: BTreeMap<u16, (BatchId, Items)>,
    /// Whether `undecided` is complete. Until then, every batch that is applied is captured.
    is_closed: bool,
}

impl Capture {
    pub(in crate::replica) fn new(mark: RollbackMark) -> Self {
        Self { mark, decided: Vec::new(), undecided: BTreeMap::new(), is_closed: false }
    }

    /// Adds a slot's batch that was undecided when the hold started.
    pub(in crate::replica) fn add_undecided(&mut self, slot: u16, id: BatchId, writes: Items) {
        self.undecided.insert(slot, (id, writes));
    }

    /// Records that all undecided batches have been added.
    pub(in crate::replica) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns the batches that are still undecided, with their slots.
    pub(in crate::replica) fn undecided(&self) -> Vec<(u16, BatchId)> {
        self.undecided.iter().map(|(&slot, &(id, _))| (slot, id)).collect()
    }

    /// Returns the captured writes and the mark that validates them, or `None` if a batch is still undecided.
    pub(in crate::replica) fn decided(&self) -> Option<(Vec<Item>, RollbackMark)> {
        self.undecided.is_empty().then(|| (self.decided.clone(), self.mark))
    }

    /// Observes a change of a slot's record, which merges `applied` into the data.
    pub(in crate::replica) fn observe(&mut self, slot: u16, record: &Record, applied: &[Item]) {
        if self.undecided.get(&slot).is_some_and(|(id, _)| proves_decision(record, *id)) {
            self.decided.extend(self.undecided.remove(&slot).into_iter().flat_map(|(_, items)| items));
        }
        if !self.is_closed {
            self.decided.extend_from_slice(applied);
        }
    }
}

/// Whether a record shows that a batch is decided. A leader proposes another batch in the same ballot only after that.
fn proves_decision(record: &Record, id: BatchId) -> bool {
    if record.has_accepted(id) {
        return record.undecided().is_none();
    }
    let Ok(later) = record.last_accepted(|_| Ok::<_, Infallible>(Bytes::new()));
    later.is_some_and(|later| later.previous_batch == Some(id) || later.ballot == id.ballot)
}
