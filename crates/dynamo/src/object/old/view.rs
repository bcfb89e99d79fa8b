//! What clients read from the old parts of an object.

use super::cells::{Cell, CellKind};
use super::tally::Tallies;
use crate::hlc::Hlc;
use crate::object::visible::parse_decimal;
use crate::object::{Kind, Object, Payload, Value, Visible, pack_string};
use bytes::Bytes;

impl Object {
    /// Returns the type that clients see, or `None` if the key does not exist. `Kind::String` stands for any single value.
    ///
    /// After concurrent writes of different types, an object can hold several types. The one with the latest timestamp is
    /// visible; on a tie, the hash wins, then the set.
    pub(in crate::object) fn old_kind(&self, winner: Option<&Value>, now_ms: u64) -> Option<Kind> {
        let old = self.old();
        let written = winner.filter(|value| value.is_live_at(now_ms)).map(|value| value.timestamp);
        // A value's increments expire with the value.
        let is_value_expired = winner.is_some_and(|value| value.has_expired_at(now_ms));
        let incremented = old.tallies.total(self.replaced_at).filter(|_| !is_value_expired);
        let are_cells_expired = old.expires_at_ms().is_some_and(|at_ms| at_ms <= now_ms);
        let newest_cell = |kind| old.cells.newest(kind, self.replaced_at).filter(|_| !are_cells_expired);
        let kinds = [
            (written.max(incremented.map(|total| total.newest)), Kind::String),
            (newest_cell(CellKind::Member), Kind::Set),
            (newest_cell(CellKind::Field), Kind::Hash),
        ];
        let (_, kind) = kinds.into_iter().filter(|(newest, _)| newest.is_some()).max()?;
        Some(kind)
    }

    /// Returns a string with the increments that are stored outside the siblings.
    pub(in crate::object) fn with_increments(&self, base: Option<Bytes>) -> Bytes {
        apply_increments(base, &self.old().tallies, self.replaced_at)
    }

    /// Returns the visible string of an object that has old parts, with its increments. For gets and for copies, it takes the place
    /// of the latest sibling.
    #[must_use]
    pub fn incremented_string(&self, now_ms: u64) -> Option<Value> {
        let visible = self.visible(now_ms).filter(|visible| !self.is_plain() && visible.kind == Kind::String)?;
        Some(Value {
            timestamp: self.max_timestamp().unwrap_or_default(),
            expires_at_ms: visible.expires_at_ms,
            payload: Payload::Bytes(pack_string(visible.string())),
            is_overwrite: false,
        })
    }
}

impl<'a> Visible<'a> {
    /// Returns the members of a set that is stored in cells, in ascending order. Empty for any other key.
    pub fn members(&self) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.cells(Kind::Set, CellKind::Member).filter(|cell| !cell.values.is_empty()).map(|cell| &cell.name)
    }

    /// Returns the fields and values of a hash that is stored in cells, in ascending order. Empty for any other key.
    pub fn fields(&self) -> impl Iterator<Item = (&'a Bytes, Bytes)> + use<'a> {
        let replaced_at = self.object.replaced_at;
        let fields =
            self.cells(Kind::Hash, CellKind::Field).filter(move |cell| cell.newest(replaced_at).is_some());
        fields.map(move |cell| {
            let base = cell.winner().map(|value| value.bytes.clone());
            (&cell.name, apply_increments(base, &cell.tallies, replaced_at))
        })
    }

    fn cells(&self, kind: Kind, cell_kind: CellKind) -> impl Iterator<Item = &'a Cell> + use<'a> {
        let is_in_cells = self.kind == kind && !self.is_single_value;
        self.object.old().cells.of(cell_kind).filter(move |_| is_in_cells)
    }
}

/// Adds the increments to the base value. Ignores the increments if the base is not a number, which happens if the base was
/// written concurrently with them.
fn apply_increments(base: Option<Bytes>, tallies: &Tallies, replaced_at: Hlc) -> Bytes {
    let Some(total) = tallies.total(replaced_at) else { return base.unwrap_or_default() };
    let Some(number) = base.as_ref().map_or(Some(0), |bytes| parse_decimal(bytes)) else {
        return base.unwrap_or_default();
    };
    // Each increment was checked by its coordinator, so only concurrent increments can overflow. The sum then wraps around.
    Bytes::from(number.wrapping_add(total.sum).to_string())
}
