//! The writes that keep the old parts of an object. All others replace them.

use super::cells::{CellKind, CellValue};
use super::{CollectionExpiry, Old};
use crate::hlc::Hlc;
use crate::object::{Dot, Kind, Object, Outcome, Refusal, WriteContext};
use bytes::Bytes;

impl Object {
    /// Returns a copy that is ready for an update of its visible type, `kind`. The copy lacks the data of other types, which
    /// concurrent writes may have left, and the data that has expired.
    pub(in crate::object) fn prepare_update(&self, kind: Kind, now_ms: u64) -> Self {
        let mut object = self.clone();
        // `string_expired` and `cells_expired` are `Some` if that data has expired. Each holds a write timestamp and the expiry time.
        // For cells, the timestamp is just after the write that set the expiry, so that `discard_before` also discards that write.
        let string_expired = self
            .winner()
            .filter(|value| value.has_expired_at(now_ms))
            .and_then(|value| Some((value.timestamp, value.effective_expiry_ms()?)));
        let cells_expired = self.old().expiry.and_then(|CollectionExpiry { timestamp, at_ms }| {
            Some((Hlc(timestamp.0.saturating_add(1)), at_ms.filter(|&at_ms| at_ms <= now_ms)?))
        });
        if kind != Kind::String || string_expired.is_some() {
            object.update_old(|old| old.tallies.clear());
            object.entries.iter_mut().for_each(|entry| entry.values.clear());
        }
        let kept_cells = match kind {
            Kind::Set if cells_expired.is_none() => Some(CellKind::Member),
            Kind::Hash if cells_expired.is_none() => Some(CellKind::Field),
            _ => None,
        };
        object.update_old(|old| {
            old.cells.remove_all(|cell| Some(cell.kind) != kept_cells);
            old.expiry = old.expiry.filter(|_| kept_cells.is_some());
        });
        // Discard only the data that was written before the expiry time. This cutoff is the same on every replica. A cutoff at the
        // current time could discard an update that another replica has made since the key expired.
        for (timestamp, at_ms) in [string_expired, cells_expired].into_iter().flatten() {
            object.discard_before(timestamp.max(Hlc::from_wall(at_ms)));
        }
        object
    }

    /// Changes the expiry of the set or hash of type `kind` that is stored in cells.
    pub(in crate::object) fn expire_cells(&self, kind: Kind, at_ms: Option<u64>, write: WriteContext) -> Self {
        let mut object = self.prepare_update(kind, write.now_ms);
        object.record_event(write.actor, write.timestamp);
        object.old.get_or_insert_default().expiry = Some(CollectionExpiry { timestamp: write.timestamp, at_ms });
        object
    }

    /// Executes [`Change::AddMembers`](crate::object::Change::AddMembers).
    pub(in crate::object) fn add_members(
        &self,
        members: &[Bytes],
        write: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible(write.now_ms);
        if before.is_some_and(|visible| visible.kind != Kind::Set || visible.is_single_value) {
            return Err(Refusal::WrongKind);
        }
        let mut object = self.prepare_update(Kind::Set, write.now_ms);
        // Siblings implicitly have their actor's latest dots. The cells can take one because `prepare_update` has removed all siblings.
        let dot = Dot { actor: write.actor, counter: object.record_event(write.actor, write.timestamp).counter };
        let value = CellValue { dot, timestamp: write.timestamp, bytes: Bytes::new() };
        let mut old: Old = *object.old.take().unwrap_or_default();
        let added = members.iter().filter(|member| old.cells.put_member(member, value.clone())).count();
        object.old = old.boxed();
        Ok((Some(object), Outcome::Number(i64::try_from(added).unwrap_or(i64::MAX))))
    }
}
