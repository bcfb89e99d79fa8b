//! The write path of `Objects`, which holds the *objects* (stored values) of one keyspace of the storage engine.
//!
//! Each write atomically commits one *record* and any number of objects that change with it. For a transaction, the record is the
//! Paxos state of its hash slot. For a plain write, the record is the written object, and there are no other objects.
//!
//! Each keyspace has an *overlay*: an in-memory map of *pending* values, which are queued but not committed yet. The overlay is
//! divided into *shards*, and a key's lock is the mutex of its shard. A `HashedValue` is a value together with its precomputed hash.

use super::{HashedValue, Objects, in_one_allocation};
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
    /// Calls `f` with the newest value of a key, which may be pending, while holding the key's lock.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn inspect<R>(&self, key: &[u8], f: impl FnOnce(Option<Bytes>) -> R) -> Result<R, EngineError> {
        let shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        Ok(f(current.map(|hashed| hashed.value)))
    }

    /// Atomically updates the record at `key` in this keyspace, and objects in `object_space`. `reservation` is capacity in the commit
    /// queue. Returns the result of `decide`, and a future that resolves when the update is durable. There is no future if nothing
    /// changed and the record is already durable.
    ///
    /// `decide` receives the record, and returns the record's update and the incoming objects. For each incoming object, `merge`
    /// receives the key, the key's newest value and the incoming object. It returns the value to store, or `None` for no change.
    ///
    /// Both callbacks run under the locks of their keys, as in [`Objects::update`]. The record is locked first; to avoid
    /// deadlocks, never lock a record while holding an object's lock.
    ///
    /// # Errors
    /// Fails if the engine cannot be read, or if `decide` or `merge` fails. Nothing is changed in that case.
    pub(crate) fn update_with<R, E: From<EngineError>>(
        &self,
        key: Bytes,
        object_space: &Self,
        reservation: Reservation,
        decide: impl FnOnce(Option<Bytes>) -> Result<RecordChange<R>, E>,
        mut merge: impl FnMut(&Bytes, Option<Bytes>, Bytes) -> Result<Option<Bytes>, E>,
    ) -> Result<(R, Option<Submitted>), E> {
        let mut record_shard = self.overlay.shard(&key).lock();
        let pending_record = record_shard.pending.get(&key).cloned().flatten();
        let old_record = self.current(&record_shard, &key)?;
        let RecordChange { record, objects: incoming, result } =
            decide(old_record.as_ref().map(|hashed| hashed.value.clone()))?;
        let mut shard_indexes: Vec<usize> =
            incoming.iter().map(|(key, _)| object_space.overlay.shard_index(key)).collect();
        shard_indexes.sort_unstable();
        shard_indexes.dedup();
        // Always lock shards in ascending order, to avoid deadlocks.
        let mut object_shards: Vec<_> =
            shard_indexes.iter().map(|&index| object_space.overlay.shards[index].lock()).collect();
        let position =
            |key: &Bytes| shard_indexes.partition_point(|&index| index < object_space.overlay.shard_index(key));
        let mut merged = Vec::with_capacity(incoming.len());
        for (key, object) in incoming {
            let old_object = object_space.current(&object_shards[position(&key)], &key)?;
            if let Some(value) = merge(&key, old_object.as_ref().map(|hashed| hashed.value.clone()), object)? {
                let (key, value) = in_one_allocation(&key, &value);
                merged.push((old_object, HashedValue::new(&key, value), key));
            }
        }
        // `account` updates the counters and the anti-entropy checksums. It also appends an entry to `log`, which is used to
        // restore the counters and checksums after a crash.
        let (mut changes, mut log) = (Vec::with_capacity(2 * (merged.len() + 1)), Vec::new());
        for (old_object, hashed, key) in merged {
            object_space.account(&key, old_object.as_ref(), Some(&hashed), (&mut changes, &mut log));
            changes.push(Change::Put {
                space: object_space.overlay.space,
                key: key.clone(),
                value: hashed.value.clone(),
            });
            object_shards[position(&key)].pending.insert(key, Some(hashed));
        }
        let record = record.map(|record| {
            let (key, value) = in_one_allocation(&key, &record);
            let hashed = HashedValue::new(&key, value);
            self.account(&key, old_record.as_ref(), Some(&hashed), (&mut changes, &mut log));
            (hashed, key)
        });
        // If the record is unchanged but still pending, queue it again so that the caller can wait for its commit. Otherwise
        // the caller would treat the record as durable, although a failed commit could still roll it back.
        if let Some((hashed, key)) = record.or(pending_record.map(|hashed| (hashed, key))) {
            let value = hashed.value.clone();
            changes.push(Change::Put { space: self.overlay.space, key: key.clone(), value });
            record_shard.pending.insert(key, Some(hashed));
        }
        if changes.is_empty() {
            return Ok((result, None));
        }
        Ok((result, Some(self.committer.submit_logged(changes, &log, reservation))))
    }
}
