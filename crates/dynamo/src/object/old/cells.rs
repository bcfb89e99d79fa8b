//! Cells: the members of a set or the fields of a hash, as a CRDT. Clients see a cell as long as it has a value or live increments.
//! An increment (`HINCRBY`) is *live* until its field is set or removed, or the whole key is overwritten.
//!
//! Each value of a cell is identified by the dot of its write. The object's version vector (`Context`) records the dots that the
//! replica has seen, for all cells. A merge drops a value only if the other replica has seen the value's dot and no longer has the
//! value. Removal therefore needs no tombstone, and an add wins over a concurrent remove.
//!
//! See Bieniusa, Zawirski, Preguiça, Shapiro, Baquero, Balegas and Duarte, "An Optimized Conflict-free Replicated Set" (2012). The map
//! of cells follows Almeida, Shoker and Baquero, "Delta State Replicated Data Types" (2018).

use super::tally::Tallies;
use crate::hlc::Hlc;
use crate::object::{Context, Dot};
use bytes::Bytes;
use std::cmp::Ordering;

/// The type of collection that a cell belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CellKind {
    /// A member of a set; its values are empty.
    Member,
    /// A field of a hash.
    Field,
}

/// A member of a set or a field of a hash.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Cell {
    pub kind: CellKind,
    pub name: Bytes,
    /// Concurrent values, ascending by dot. Empty if the cell has been removed.
    pub values: Vec<CellValue>,
    /// The increments of a field, as one running sum (*tally*) for each writer. Tallies are never rolled back: removing the field only
    /// marks the increments so far as *cleared*, so that they no longer count.
    pub tallies: Tallies,
}

/// One value of a cell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct CellValue {
    pub dot: Dot,
    pub timestamp: Hlc,
    pub bytes: Bytes,
}

/// All cells of an object, ascending by kind and name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Cells(pub Vec<Cell>);

impl Cell {
    fn sort_key(&self) -> (CellKind, &[u8]) {
        (self.kind, &self.name)
    }

    fn is_empty(&self) -> bool {
        self.values.is_empty() && self.tallies.is_empty()
    }

    /// Returns the value that clients see: the last write wins.
    pub(super) fn winner(&self) -> Option<&CellValue> {
        self.values.iter().max_by_key(|value| (value.timestamp, value.dot))
    }

    /// Returns the timestamp of the newest value or live increment, or `None` if there is none. `replaced_at` is when the whole key
    /// was last overwritten; older increments are not live.
    pub(super) fn newest(&self, replaced_at: Hlc) -> Option<Hlc> {
        let values = self.values.iter().map(|value| value.timestamp).max();
        values.max(self.tallies.total(replaced_at).map(|total| total.newest))
    }

    /// Returns the values that survive a merge: a value survives if the other replica also has it, or has not seen its dot.
    fn surviving_values(&self, other_values: &[CellValue], other_context: &Context) -> Vec<CellValue> {
        let surviving = self.values.iter().filter_map(|value| {
            match other_values.binary_search_by_key(&value.dot, |other| other.dot) {
                // Values with the same dot should be equal. If they ever differ, `max` makes all replicas choose the same value.
                Ok(at) => Some(value.max(&other_values[at])),
                Err(_) => (!other_context.covers(value.dot)).then_some(value),
            }
        });
        surviving.cloned().collect()
    }

    fn merge(&self, other: &Self, our_context: &Context, their_context: &Context) -> Self {
        let mut values = self.surviving_values(&other.values, their_context);
        values.extend(other.surviving_values(&self.values, our_context));
        values.sort_unstable();
        values.dedup_by_key(|value| value.dot);
        Self { kind: self.kind, name: self.name.clone(), values, tallies: self.tallies.merge(&other.tallies) }
    }
}

impl Cells {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn of(&self, kind: CellKind) -> impl Iterator<Item = &Cell> {
        self.0.iter().filter(move |cell| cell.kind == kind)
    }

    /// Replaces the values of a set member, and returns whether the member is new.
    pub(super) fn put_member(&mut self, name: &Bytes, value: CellValue) -> bool {
        let cell =
            Cell { kind: CellKind::Member, name: name.clone(), values: vec![value], tallies: Tallies::default() };
        let found = self.0.binary_search_by(|other| other.sort_key().cmp(&cell.sort_key()));
        match found {
            Ok(at) => self.0[at] = cell,
            Err(at) => self.0.insert(at, cell),
        }
        found.is_err()
    }

    /// Removes the locally known values and increments of all cells that match `select`.
    pub(super) fn remove_all(&mut self, select: impl Fn(&Cell) -> bool) {
        for cell in self.0.iter_mut().filter(|cell| select(cell)) {
            cell.values.clear();
            cell.tallies.clear();
        }
        self.0.retain(|cell| !cell.is_empty());
    }

    /// Drops the values that were written before `replaced_at`.
    pub(super) fn discard_before(&mut self, replaced_at: Hlc) {
        for cell in &mut self.0 {
            cell.values.retain(|value| value.timestamp >= replaced_at);
        }
        self.0.retain(|cell| !cell.is_empty());
    }

    pub(super) fn newest(&self, kind: CellKind, replaced_at: Hlc) -> Option<Hlc> {
        self.of(kind).filter_map(|cell| cell.newest(replaced_at)).max()
    }

    /// Returns the newest timestamp in any cell, including those of cleared increments.
    pub(super) fn max_timestamp(&self) -> Option<Hlc> {
        let values = |cell: &Cell| cell.values.iter().map(|value| value.timestamp).max();
        self.0.iter().filter_map(|cell| values(cell).max(cell.tallies.newest())).max()
    }

    /// Merges the cells of two replicas. A value that either replica has removed stays removed.
    pub(super) fn merge(&self, other: &Self, our_context: &Context, their_context: &Context) -> Self {
        let mut merged = Vec::with_capacity(self.0.len().max(other.0.len()));
        // Merges a cell that only one replica has.
        let one_sided = |cell: &Cell, other_context: &Context| {
            let values = cell.surviving_values(&[], other_context);
            Cell { values, ..cell.clone() }
        };
        let (mut ours, mut theirs) = (self.0.iter().peekable(), other.0.iter().peekable());
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (Some(our), Some(their)) => our.sort_key().cmp(&their.sort_key()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let cell = match order {
                Ordering::Less => ours.next().map(|our| one_sided(our, their_context)),
                Ordering::Greater => theirs.next().map(|their| one_sided(their, our_context)),
                Ordering::Equal => {
                    ours.next().zip(theirs.next()).map(|(our, their)| our.merge(their, our_context, their_context))
                }
            };
            merged.extend(cell.filter(|cell| !cell.is_empty()));
        }
        Self(merged)
    }
}
