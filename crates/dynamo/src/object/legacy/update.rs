//! Updates of sets and hashes in the CRDT format of data level 1, which stores each member or field in a *cell*.
//!
//! A cell holds concurrent values. Each value is identified by the dot of its write. The cell of a hash field also has *tallies*, the
//! sums of each actor's increments.
//!
//! Each function returns the updated object (`None` if nothing changes) and the number for the command's reply.

use super::cells::{CellKind, CellValue};
use crate::object::siblings::{CollectionExpiry, Object};
use crate::object::visible::{Kind, parse_decimal};
use crate::object::{Dot, Outcome, Refusal, WriteContext};
use bytes::Bytes;

impl Object {
    /// Adds `delta` to a field of a hash.
    pub(in crate::object) fn increment_field(
        &self,
        field: &Bytes,
        delta: i64,
        context: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible_as(Kind::Hash, context.now_ms)?.and_then(|hash| hash.field(field));
        let before = before.map_or(Some(0), |value| parse_decimal(&value)).ok_or(Refusal::FieldNotInteger)?;
        let after = before.checked_add(delta).ok_or(Refusal::Overflow)?;
        let mut object = self.prepare_update(Kind::Hash, context.now_ms);
        object.record_event(context.actor, context.timestamp);
        // Increments that are older than the last overwrite of the whole key no longer count.
        let replaced_at = object.replaced_at;
        object.cells.entry(CellKind::Field, field).tallies.add(
            context.actor,
            context.timestamp,
            delta,
            replaced_at,
        );
        Ok((Some(object), Outcome::Number(after)))
    }

    /// Writes a value to each named cell, replacing the values that this copy has. If a name is repeated, the last value wins.
    pub(in crate::object) fn put_cells(
        &self,
        kind: Kind,
        mut cells: Vec<(&Bytes, Bytes)>,
        context: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible_as(kind, context.now_ms)?;
        cells.reverse();
        cells.sort_by_key(|(name, _)| *name);
        cells.dedup_by_key(|(name, _)| *name);
        let is_new =
            |name: &Bytes| !before.is_some_and(|before| before.has_member(name) || before.field(name).is_some());
        let added = cells.iter().filter(|(name, _)| is_new(name)).count();
        let mut object = self.prepare_update(kind, context.now_ms);
        let entry = object.record_event(context.actor, context.timestamp);
        // Siblings (concurrent values of the whole key) do not store their dots: they implicitly have their actor's latest dots.
        // The cells can take the latest dot only because `prepare_update` has removed all siblings.
        let dot = Dot { actor: context.actor, counter: entry.counter };
        let cell_kind = if kind == Kind::Set { CellKind::Member } else { CellKind::Field };
        let value = |bytes| CellValue { dot, timestamp: context.timestamp, bytes };
        object.cells.put(cell_kind, cells.into_iter().map(|(name, bytes)| (name, value(bytes))));
        Ok((Some(object), Outcome::Number(i64::try_from(added).unwrap_or(i64::MAX))))
    }

    /// Removes the values that this copy has in the named cells. Their dots stay in the version vector, so a merge also removes
    /// these values from other copies.
    pub(in crate::object) fn remove_cells(
        &self,
        kind: Kind,
        names: &[Bytes],
        context: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let Some(before) = self.visible_as(kind, context.now_ms)? else { return Ok((None, Outcome::Number(0))) };
        let mut present: Vec<&Bytes> = names.iter().collect();
        present.sort_unstable();
        present.dedup();
        present.retain(|name| before.has_member(name) || before.field(name).is_some());
        if present.is_empty() {
            return Ok((None, Outcome::Number(0)));
        }
        let mut object = self.prepare_update(kind, context.now_ms);
        object.record_event(context.actor, context.timestamp);
        let cell_kind = if kind == Kind::Set { CellKind::Member } else { CellKind::Field };
        let removed = i64::try_from(present.len()).unwrap_or(i64::MAX);
        for name in present {
            if let Some(cell) = object.cells.get_mut(cell_kind, name) {
                cell.values.clear();
                cell.tallies.clear();
            }
        }
        // Drop the cells that are now empty. `remove_all` does this even if its predicate matches no cell.
        object.cells.remove_all(|_| false);
        // An empty set or hash ceases to exist, and loses its expiry.
        let is_empty = object.cells.newest(cell_kind, object.replaced_at).is_none();
        if is_empty {
            object.collection_expiry =
                object.collection_expiry.map(|_| CollectionExpiry { timestamp: context.timestamp, at_ms: None });
        }
        Ok((Some(object), Outcome::Number(removed)))
    }
}
