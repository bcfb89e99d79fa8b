//! How all writes are computed and queued: a record and the objects that change with it, in one commit, so that a crash leaves all of it
//! or nothing. A plain write is a record without objects.

use super::{Hashed, Objects, in_one_allocation};
use crate::storage::{Change, EngineError, Reservation, Submitted};
use bytes::Bytes;

/// What is to become of a record.
pub struct RecordChange<R> {
    /// What to store in its place; `None`: it stays as it is.
    pub record: Option<Bytes>,
    /// Objects that come with it, each under a key of its own.
    pub objects: Vec<(Bytes, Bytes)>,
    /// For the caller.
    pub result: R,
}

impl Objects {
    /// Looks at the newest value of a key, which cannot change meanwhile.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn look<R>(&self, key: &[u8], look: impl FnOnce(Option<Bytes>) -> R) -> Result<R, EngineError> {
        let shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        Ok(look(current.map(|known| known.value)))
    }

    /// Changes a record that is kept here, and objects that are kept elsewhere: `decide` sees the record and says what comes,
    /// `merge` sees the newest value of each object and says what to store in its place, `None` to leave it as it is.
    ///
    /// Both run under the locks of what they see, as in [`Objects::update`]. The record is locked first; never lock one
    /// while an object is locked. `None`: there was nothing to change, and what is here is durable.
    ///
    /// # Errors
    /// Those of the engine, of `decide` and of `merge`; nothing was changed.
    pub fn update_with<R, E: From<EngineError>>(
        &self,
        key: Bytes,
        objects: &Self,
        reservation: Reservation,
        decide: impl FnOnce(Option<Bytes>) -> Result<RecordChange<R>, E>,
        mut merge: impl FnMut(&Bytes, Option<Bytes>, Bytes) -> Result<Option<Bytes>, E>,
    ) -> Result<(R, Option<Submitted>), E> {
        let mut shard = self.overlay.shard(&key).lock();
        let pending = shard.pending.get(&key).cloned().flatten();
        let before = self.current(&shard, &key)?;
        let RecordChange { record, objects: incoming, result } =
            decide(before.as_ref().map(|known| known.value.clone()))?;
        let mut places: Vec<usize> = incoming.iter().map(|(key, _)| objects.overlay.shard_index(key)).collect();
        places.sort_unstable();
        places.dedup();
        // In their order, as everybody who locks several.
        let mut shards: Vec<_> = places.iter().map(|&place| objects.overlay.shards[place].lock()).collect();
        let at = |key: &Bytes| places.partition_point(|&place| place < objects.overlay.shard_index(key));
        let mut merged = Vec::with_capacity(incoming.len());
        for (key, object) in incoming {
            let before = objects.current(&shards[at(&key)], &key)?;
            if let Some(value) = merge(&key, before.as_ref().map(|known| known.value.clone()), object)? {
                let (key, value) = in_one_allocation(&key, &value);
                merged.push((before, Hashed::new(&key, value), key));
            }
        }
        let (mut changes, mut log) = (Vec::with_capacity(merged.len() + 1), Vec::new());
        for (before, known, key) in merged {
            objects.account(&key, before.as_ref(), Some(&known), &mut log);
            changes.push(Change::Put {
                space: objects.overlay.space,
                key: key.clone(),
                value: known.value.clone(),
            });
            shards[at(&key)].pending.insert(key, Some(known));
        }
        let record = record.map(|record| {
            let (key, value) = in_one_allocation(&key, &record);
            let known = Hashed::new(&key, value);
            self.account(&key, before.as_ref(), Some(&known), &mut log);
            (known, key)
        });
        // What is only pending is queued once more, so that a caller that is told "unchanged" is not told so of something that a
        // failing commit may still take away.
        if let Some((known, key)) = record.or(pending.map(|known| (known, key))) {
            let value = known.value.clone();
            changes.push(Change::Put { space: self.overlay.space, key: key.clone(), value });
            shard.pending.insert(key, Some(known));
        }
        if changes.is_empty() {
            return Ok((result, None));
        }
        Ok((result, Some(self.committer.submit_logged(changes, &log, reservation))))
    }
}
