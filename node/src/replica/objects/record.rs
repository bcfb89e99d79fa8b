//! Computes and queues every write. Each write atomically commits one *record* and any number of objects that change with
//! it. For a transaction, the record is the Paxos state of its hash slot. For a plain write, it is the object itself.

use super::{Hashed, Objects, in_one_allocation};
use crate::storage::{Change, EngineError, Reservation, Submitted};
use bytes::Bytes;

/// An update of a record.
pub struct RecordChange<R> {
    /// The new value of the record, or `None` to leave it unchanged.
    pub record: Option<Bytes>,
    /// The objects to merge in the same commit, with their keys, which must be distinct.
    pub objects: Vec<(Bytes, Bytes)>,
    /// The result to return to the caller.
    pub result: R,
}

impl Objects {
    /// Calls `f` with the newest value of a key, while holding the key's lock.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn inspect<R>(&self, key: &[u8], f: impl FnOnce(Option<Bytes>) -> R) -> Result<R, EngineError> {
        let shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        Ok(f(current.map(|hashed| hashed.value)))
    }

    /// Atomically updates a record in this keyspace and objects in the keyspace of `objects`. `decide` receives the record, and
    /// returns its update and the incoming objects. `merge` receives the newest value of each of those objects, and returns the
    /// value to store, or `None` to leave it unchanged.
    ///
    /// Both callbacks run under the locks of their keys, as in [`Objects::update`]. The record is locked first; to avoid
    /// deadlocks, never lock a record while holding an object's lock. Returns no future if nothing changed and the record is
    /// already durable.
    ///
    /// # Errors
    /// Fails if the engine cannot be read, or if `decide` or `merge` fails. Nothing is changed in that case.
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
            decide(before.as_ref().map(|hashed| hashed.value.clone()))?;
        let mut shard_indexes: Vec<usize> =
            incoming.iter().map(|(key, _)| objects.overlay.shard_index(key)).collect();
        shard_indexes.sort_unstable();
        shard_indexes.dedup();
        // Always lock shards in ascending order, to avoid deadlocks.
        let mut shards: Vec<_> = shard_indexes.iter().map(|&index| objects.overlay.shards[index].lock()).collect();
        let position =
            |key: &Bytes| shard_indexes.partition_point(|&index| index < objects.overlay.shard_index(key));
        let mut merged = Vec::with_capacity(incoming.len());
        for (key, object) in incoming {
            let before = objects.current(&shards[position(&key)], &key)?;
            if let Some(value) = merge(&key, before.as_ref().map(|hashed| hashed.value.clone()), object)? {
                let (key, value) = in_one_allocation(&key, &value);
                merged.push((before, Hashed::new(&key, value), key));
            }
        }
        let (mut changes, mut log) = (Vec::with_capacity(merged.len() + 1), Vec::new());
        for (before, hashed, key) in merged {
            objects.account(&key, before.as_ref(), Some(&hashed), &mut log);
            changes.push(Change::Put {
                space: objects.overlay.space,
                key: key.clone(),
                value: hashed.value.clone(),
            });
            shards[position(&key)].pending.insert(key, Some(hashed));
        }
        let record = record.map(|record| {
            let (key, value) = in_one_allocation(&key, &record);
            let hashed = Hashed::new(&key, value);
            self.account(&key, before.as_ref(), Some(&hashed), &mut log);
            (hashed, key)
        });
        // If the record is unchanged but still pending, queue it again so that the caller can wait for it. Otherwise the caller
        // would treat a value as durable that a failed commit could still roll back.
        if let Some((hashed, key)) = record.or(pending.map(|hashed| (hashed, key))) {
            let value = hashed.value.clone();
            changes.push(Change::Put { space: self.overlay.space, key: key.clone(), value });
            shard.pending.insert(key, Some(hashed));
        }
        if changes.is_empty() {
            return Ok((result, None));
        }
        Ok((result, Some(self.committer.submit_logged(changes, &log, reservation))))
    }
}
