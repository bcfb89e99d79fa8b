//! The parts of an object that only early data levels wrote: CRDTs for counters, sets and hashes, outside the siblings.
//!
//! * `cells` holds the sets and hashes of data level 1. A *cell* is one member or field.
//! * `tally` holds the counters of data levels 1 to 3.
//!
//! Such objects remain in data, hints, Paxos records and archives, so they are read and merged as they are. Converting them when a
//! store opens would be wrong, because a conversion does not commute with a merge. The next write of a key replaces these parts.

mod cells;
mod codec;
mod tally;
mod view;
mod write;

pub(super) use codec::{unzigzag, zigzag};

use super::{Actor, Object};
use crate::hlc::Hlc;
use cells::Cells;
use tally::Tallies;

/// The state of an object outside its siblings. An object never holds an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Old {
    /// The increments, if the key is a counter.
    tallies: Tallies,
    /// Members of the set and fields of the hash.
    cells: Cells,
    /// The expiry of the set or hash. A string's expiry is part of its value.
    expiry: Option<CollectionExpiry>,
}

/// The expiry of a set or hash. In a merge, the most recently set one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct CollectionExpiry {
    /// When the expiry was set.
    timestamp: Hlc,
    /// In milliseconds since 1970; `None` means never.
    at_ms: Option<u64>,
}

static EMPTY: Old = Old { tallies: Tallies(Vec::new()), cells: Cells(Vec::new()), expiry: None };

impl Old {
    /// Returns the form in which an object holds this state.
    fn boxed(self) -> Option<Box<Self>> {
        (self != EMPTY).then(|| Box::new(self))
    }

    /// Merges the old parts of two objects.
    pub(super) fn merge(ours: &Object, theirs: &Object) -> Option<Box<Self>> {
        let merged = Self {
            tallies: ours.old().tallies.merge(&theirs.old().tallies),
            cells: ours.old().cells.merge(&theirs.old().cells, &ours.context(), &theirs.context()),
            expiry: ours.old().expiry.max(theirs.old().expiry),
        };
        merged.boxed()
    }

    /// Whether there are any increments, members or fields, even replaced ones.
    pub(super) fn has_data(&self) -> bool {
        !self.tallies.is_empty() || self.has_cells()
    }

    /// Whether there are any members or fields. They refer to the events of version vector entries that have no values.
    pub(super) fn has_cells(&self) -> bool {
        !self.cells.is_empty()
    }

    /// Whether any increments count, given that the whole key was last replaced at `replaced_at`.
    pub(super) fn has_increments(&self, replaced_at: Hlc) -> bool {
        self.tallies.total(replaced_at).is_some()
    }

    /// Returns the latest timestamp of any write.
    pub(super) fn max_timestamp(&self) -> Option<Hlc> {
        self.tallies.newest().max(self.cells.max_timestamp()).max(self.expiry.map(|expiry| expiry.timestamp))
    }

    /// Returns the actors that have incremented the counter or a field.
    pub(super) fn actors(&self) -> impl Iterator<Item = Actor> {
        let tallies = self.cells.0.iter().map(|cell| &cell.tallies).chain([&self.tallies]);
        tallies.flat_map(|tallies| tallies.0.iter().map(|tally| tally.actor))
    }

    /// Returns when the set or hash expires, in milliseconds since 1970.
    pub(super) fn expires_at_ms(&self) -> Option<u64> {
        self.expiry?.at_ms
    }

    /// Returns the number of tallies that predate `replaced_at`.
    pub(super) fn obsolete_tallies(&self, replaced_at: Hlc) -> usize {
        self.tallies.0.iter().filter(|tally| tally.latest.timestamp < replaced_at).count()
    }

    /// Drops the tallies that predate `replaced_at`.
    pub(super) fn prune(&mut self, replaced_at: Hlc) {
        self.tallies.0.retain(|tally| tally.latest.timestamp >= replaced_at);
    }

    /// Marks all known increments as replaced.
    pub(super) fn clear_increments(&mut self) {
        self.tallies.clear();
        self.cells.0.iter_mut().for_each(|cell| cell.tallies.clear());
    }

    /// Discards the members, the fields and the expiry that are older than `replaced_at`.
    pub(super) fn discard_before(&mut self, replaced_at: Hlc) {
        self.cells.discard_before(replaced_at);
        self.expiry = self.expiry.filter(|expiry| expiry.timestamp >= replaced_at);
    }
}

impl Object {
    /// Returns the object's old parts, which are empty for most objects.
    pub(super) fn old(&self) -> &Old {
        self.old.as_deref().unwrap_or(&EMPTY)
    }

    /// Changes the object's old parts, if it has any.
    pub(super) fn update_old(&mut self, update: impl FnOnce(&mut Old)) {
        if let Some(old) = &mut self.old {
            update(old);
            self.old.take_if(|old| **old == EMPTY);
        }
    }
}
