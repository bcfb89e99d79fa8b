//! Updates of sets and hashes that are stored in cells.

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
        by: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible_as(Kind::Hash, by.now_ms)?.and_then(|hash| hash.field(field));
        let before = before.map_or(Some(0), |value| parse_decimal(&value)).ok_or(Refusal::FieldNotInteger)?;
        let after = before.checked_add(delta).ok_or(Refusal::Overflow)?;
        let mut object = self.prepare_update(Kind::Hash, by.now_ms);
        object.record_event(by.actor, by.timestamp);
        let replaced_at = object.replaced_at;
        object.cells.entry(CellKind::Field, field).tallies.add(by.actor, by.timestamp, delta, replaced_at);
        Ok((Some(object), Outcome::Number(after)))
    }

    /// Writes values to cells, replacing the values seen there. If a name is repeated, the last value wins.
    pub(in crate::object) fn put_cells(
        &self,
        kind: Kind,
        mut cells: Vec<(&Bytes, Bytes)>,
        by: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible_as(kind, by.now_ms)?;
        cells.reverse();
        cells.sort_by_key(|(name, _)| *name);
        cells.dedup_by_key(|(name, _)| *name);
        let is_new =
            |name: &Bytes| !before.is_some_and(|before| before.has_member(name) || before.field(name).is_some());
        let added = cells.iter().filter(|(name, _)| is_new(name)).count();
        let mut object = self.prepare_update(kind, by.now_ms);
        let entry = object.record_event(by.actor, by.timestamp);
        // An actor's siblings must be its latest events, and this event is not a sibling. That is safe because `prepare_update`
        // has removed all siblings.
        let dot = Dot { actor: by.actor, counter: entry.counter };
        let cell_kind = if kind == Kind::Set { CellKind::Member } else { CellKind::Field };
        let value = |bytes| CellValue { dot, timestamp: by.timestamp, bytes };
        object.cells.put(cell_kind, cells.into_iter().map(|(name, bytes)| (name, value(bytes))));
        Ok((Some(object), Outcome::Number(i64::try_from(added).unwrap_or(i64::MAX))))
    }

    /// Removes the locally seen values of cells. Their dots stay in the version vector, so a merge also removes them from other
    /// copies.
    pub(in crate::object) fn remove_cells(
        &self,
        kind: Kind,
        names: &[Bytes],
        by: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let Some(before) = self.visible_as(kind, by.now_ms)? else { return Ok((None, Outcome::Number(0))) };
        let mut present: Vec<&Bytes> = names.iter().collect();
        present.sort_unstable();
        present.dedup();
        present.retain(|name| before.has_member(name) || before.field(name).is_some());
        if present.is_empty() {
            return Ok((None, Outcome::Number(0)));
        }
        let mut object = self.prepare_update(kind, by.now_ms);
        object.record_event(by.actor, by.timestamp);
        let cell_kind = if kind == Kind::Set { CellKind::Member } else { CellKind::Field };
        let removed = i64::try_from(present.len()).unwrap_or(i64::MAX);
        for name in present {
            if let Some(cell) = object.cells.get_mut(cell_kind, name) {
                cell.values.clear();
                cell.tallies.clear();
            }
        }
        object.cells.remove_all(|_| false);
        // An empty set or hash ceases to exist, and loses its expiry.
        if object.cells.newest(cell_kind, object.replaced_at).is_none() {
            object.collection_expiry =
                object.collection_expiry.map(|_| CollectionExpiry { timestamp: by.timestamp, at_ms: None });
        }
        Ok((Some(object), Outcome::Number(removed)))
    }
}
