//! The write path of [`Table`]: changes of one key, and changes of a hash slot's *record* (its Paxos state) together with objects.
//!
//! A change is *staged* under the lock of its key's shard: it becomes the key's pending value, and joins a submission to the committer.

use super::digest::Digest;
use super::{HashedValue, Shard, Table, in_one_allocation};
use crate::replica::storage_key::TemporaryKey;
use crate::replica::summary::ObjectStats;
use crate::storage::{EngineError, Mutation, Reservation, Submission, Submitted};
use bytes::Bytes;
use smallvec::SmallVec;

/// A value to store.
pub struct NewValue {
    pub encoded: Bytes,
    /// The stats of the old and the new object, if the caller has decoded both. Otherwise they are decoded for the ledger.
    pub stats: Option<[ObjectStats; 2]>,
    /// Whether the value is cached after its commit. Otherwise it only invalidates the cache.
    pub is_cached: bool,
}

impl From<Bytes> for NewValue {
    fn from(encoded: Bytes) -> Self {
        Self { encoded, stats: None, is_cached: true }
    }
}

/// An update of a record.
pub struct RecordChange<R> {
    /// The record's key followed by its new value, in a buffer of their own. `None` leaves the record unchanged.
    pub record: Option<Bytes>,
    /// The objects to merge in the same commit, with their keys, which must be distinct.
    pub objects: SmallVec<(TemporaryKey, Bytes), 1>,
    /// The result to return to the caller.
    pub result: R,
}

impl Table {
    /// Calls `f` with the newest value of a key, which may be pending, while holding the key's lock.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn inspect<R>(&self, key: &[u8], f: impl FnOnce(Option<Bytes>) -> R) -> Result<R, EngineError> {
        let shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        Ok(f(current.map(|hashed| hashed.value)))
    }

    /// Atomically updates one key. `reservation` is space in the commit queue. `decide` receives the newest value, and returns a pair:
    /// the value to store (`None` for no change), and a result for the caller.
    ///
    /// Returns that result, and a future that resolves when the value is durable. Until then, the value may be lost. There is no
    /// future if the value is unchanged and already durable.
    ///
    /// `decide` runs under the lock of the key's shard, so any condition that it checks, such as the version of the ring, holds at
    /// the write's position in the commit queue.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or `decide` fails. Nothing is changed in that case.
    pub(in crate::replica) fn update<V: Into<NewValue>, R, E: From<EngineError>>(
        &self,
        key: &[u8],
        reservation: Reservation,
        decide: impl FnOnce(Option<Bytes>) -> Result<(Option<V>, R), E>,
    ) -> Result<(R, Option<Submitted>), E> {
        let mut shard = self.overlay.shard(key).lock();
        let mut submission = Submission::default();
        let old = self.current(&shard, key)?;
        let (new, result) = decide(old.as_ref().map(|hashed| hashed.value.clone()))?;
        match new {
            Some(new) => self.stage_object(&mut shard, key, old.as_ref(), &new.into(), &mut submission),
            None => self.stage_again(&shard, key, &mut submission),
        }
        Ok((result, self.submit(submission, reservation)))
    }

    /// Like [`Table::update`], for the record at `key` in this keyspace, and objects in `object_space`.
    ///
    /// `decide` receives the record, and returns the record's update and the incoming objects. For each incoming object, `merge`
    /// receives the key, the key's newest value and the incoming object. It returns the value to store, or `None` for no change.
    ///
    /// Both callbacks run under the locks of their keys. The record is locked first; to avoid deadlocks, never lock a record while
    /// holding an object's lock.
    ///
    /// # Errors
    /// Fails if the engine cannot be read, or if `decide` or `merge` fails. Nothing is changed in that case.
    pub(in crate::replica) fn update_with<R, E: From<EngineError>>(
        &self,
        key: &[u8],
        object_space: &Self,
        reservation: Reservation,
        decide: impl FnOnce(Option<Bytes>) -> Result<RecordChange<R>, E>,
        mut merge: impl FnMut(&[u8], Option<Bytes>, Bytes) -> Result<Option<NewValue>, E>,
    ) -> Result<(R, Option<Submitted>), E> {
        let mut record_shard = self.overlay.shard(key).lock();
        let mut submission = Submission::default();
        let RecordChange { record, objects: mut incoming, result } =
            decide(self.current(&record_shard, key)?.map(|hashed| hashed.value))?;
        let overlay = &object_space.overlay;
        let mut indexes: SmallVec<usize, 2> = incoming.iter().map(|(key, _)| overlay.shard_index(key)).collect();
        // Always lock shards in ascending order, to avoid deadlocks.
        indexes.sort_unstable();
        indexes.dedup();
        let mut shards: SmallVec<_, 2> = indexes.iter().map(|&index| overlay.shards[index].lock()).collect();
        let position = |key: &[u8]| indexes.partition_point(|&index| index < overlay.shard_index(key));
        let mut merged = SmallVec::<_, 1>::with_capacity(incoming.len());
        for (key, object) in &mut incoming {
            let old = object_space.current(&shards[position(key)], key)?;
            let new = merge(key, old.as_ref().map(|hashed| hashed.value.clone()), std::mem::take(object))?;
            if let Some(new) = new {
                merged.push((&key[..], old, new));
            }
        }
        for (key, old, new) in &merged {
            object_space.stage_object(&mut shards[position(key)], key, old.as_ref(), new, &mut submission);
        }
        match record {
            Some(mut value) => {
                let key = value.split_to(key.len());
                let hashed = HashedValue::new(&key, value);
                self.stage(&mut record_shard, key, hashed, &mut submission);
            }
            None => self.stage_again(&record_shard, key, &mut submission),
        }
        Ok((result, self.submit(submission, reservation)))
    }

    /// Removes a key if `decide` returns `true` for its newest value. `decide` runs under the lock of the key's shard.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub(crate) fn remove_if(
        &self,
        key: &[u8],
        reservation: Reservation,
        decide: impl FnOnce(&Bytes) -> bool,
    ) -> Result<Option<Submitted>, EngineError> {
        let mut shard = self.overlay.shard(key).lock();
        let current = self.current(&shard, key)?;
        let Some(HashedValue { value, hash }) = current.filter(|current| decide(&current.value)) else {
            return Ok(None);
        };
        // Without a ledger, nothing needs the digest, so the value is not decoded.
        let removed = self.ledger.as_ref().map(|_| Digest::new(key, &value, hash));
        Ok(Some(self.submit_removal(&mut shard, key, removed.unwrap_or_default(), reservation)))
    }

    pub(super) fn submit_removal(
        &self,
        shard: &mut Shard,
        key: &[u8],
        removed: Digest,
        reservation: Reservation,
    ) -> Submitted {
        let mut submission = Submission::default();
        if let Some(ledger) = &self.ledger {
            ledger.record(key, removed, Digest::default(), &mut submission);
        }
        // `is_newest` recognizes this removal by the address of its key, so copy the key. Remove any pending entry before inserting,
        // because `insert` would keep that entry's key instead of the copy.
        let key = Bytes::copy_from_slice(key);
        submission.changes.push(Mutation::Remove { space: self.overlay.space, key: key.clone() });
        shard.pending.remove(&key);
        shard.pending.insert(key, None);
        self.committer.submit_logged(submission, reservation)
    }

    /// Stages a value, and reports the change to the ledger.
    fn stage_object(
        &self,
        shard: &mut Shard,
        key: &[u8],
        old: Option<&HashedValue>,
        new: &NewValue,
        submission: &mut Submission,
    ) {
        let (key, value) = match new.is_cached {
            true => in_one_allocation(key, &new.encoded),
            false => (Bytes::copy_from_slice(key), new.encoded.clone()),
        };
        let hashed = HashedValue::new(&key, value);
        if let Some(ledger) = &self.ledger {
            let digest = |HashedValue { value, hash }: &HashedValue, index: usize| match &new.stats {
                Some(stats) => Digest { hash: *hash, stats: stats[index] },
                None => Digest::new(&key, value, *hash),
            };
            ledger.record(&key, old.map(|old| digest(old, 0)).unwrap_or_default(), digest(&hashed, 1), submission);
        }
        self.stage(shard, key, hashed, submission);
    }

    fn stage(&self, shard: &mut Shard, key: Bytes, hashed: HashedValue, submission: &mut Submission) {
        submission.changes.push(Mutation::Put {
            space: self.overlay.space,
            key: key.clone(),
            value: hashed.value.clone(),
        });
        shard.pending.insert(key, Some(hashed));
    }

    /// If an unchanged value is still pending, queues it again so that the caller can wait for its commit. Otherwise the caller would
    /// treat the value as durable, although a failed commit could still roll it back.
    fn stage_again(&self, shard: &Shard, key: &[u8], submission: &mut Submission) {
        if let Some((key, Some(hashed))) = shard.pending.get_key_value(key) {
            submission.changes.push(Mutation::Put {
                space: self.overlay.space,
                key: key.clone(),
                value: hashed.value.clone(),
            });
        }
    }

    /// Queues the staged changes, if any. The caller must still hold the locks of their keys.
    fn submit(&self, submission: Submission, reservation: Reservation) -> Option<Submitted> {
        (!submission.changes.is_empty()).then(|| self.committer.submit_logged(submission, reservation))
    }
}
