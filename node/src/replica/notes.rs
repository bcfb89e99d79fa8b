//! Prunes version vectors. Removes the entries (*notes*) that the members have jointly [determined](crate::tombstones) to be
//! obsolete, because nothing remains of their writes.

use super::{Replica, ReplicaError, token_and_key};
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::object::{Context, Object};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long pruned entries are removed again if they reappear. By then, all messages that were in flight during the pruning have
/// arrived.
const AGAIN_FOR: Duration = Duration::from_secs(10);
/// Maximum number of keys for which pruned entries are remembered.
const KEYS_MAX: usize = 10_000;

/// Recently pruned version vector entries. Without this, in-flight writes would restore them, and a frequently written key always
/// has writes in flight.
#[derive(Default)]
pub(super) struct RemovedNotes {
    /// Whether `by_key` may have entries.
    any: AtomicBool,
    by_key: Mutex<HashMap<Bytes, Removed>>,
}

#[derive(Clone)]
struct Removed {
    at: Instant,
    notes: Context,
    /// The incarnations of the key's replicas, as the low 64 bits of their UUIDs.
    holders: Vec<u64>,
}

impl Removed {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < AGAIN_FOR
    }

    fn remove(&self, object: &Object) -> Object {
        object.without_notes(&self.notes, |incarnation| self.holders.contains(&incarnation))
    }
}

impl RemovedNotes {
    /// Returns a merged object without the entries that were recently pruned from its key.
    pub(super) fn remove(&self, key: &[u8], merged: Object) -> Object {
        if !self.any.load(Ordering::Relaxed) {
            return merged;
        }
        let removed = self.by_key.lock().get(key).filter(|removed| removed.is_recent()).cloned();
        match removed {
            Some(removed) => removed.remove(&merged),
            None => merged,
        }
    }

    fn add(&self, key: &[u8], removed: Removed) {
        let mut by_key = self.by_key.lock();
        if by_key.len() < KEYS_MAX {
            by_key.insert(Bytes::copy_from_slice(key), removed);
        }
        self.any.store(true, Ordering::Relaxed);
    }

    /// Forgets the entries that were pruned more than `AGAIN_FOR` ago.
    pub(super) fn forget(&self) {
        if self.any.load(Ordering::Relaxed) {
            let mut by_key = self.by_key.lock();
            by_key.retain(|_, removed| removed.is_recent());
            self.any.store(!by_key.is_empty(), Ordering::Relaxed);
        }
    }
}

impl Replica {
    /// Forgets pruned version vector entries that are too old to be restored by in-flight writes.
    pub fn forget_removed_notes(&self) {
        self.removed_notes.forget();
    }

    /// Prunes `notes` from an object's version vector, if the ring is still at `epoch`. `holders` are the incarnations of the
    /// key's replicas, as the low 64 bits of their UUIDs.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or the object cannot be decoded. Nothing is removed in that case.
    pub async fn remove_notes(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        notes: Context,
        holders: Vec<u64>,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_control().await;
        let Some((_, key)) = token_and_key(storage_key) else { return Ok(None) };
        let removed = Removed { at: Instant::now(), notes, holders };
        let decide = |current: Option<Bytes>| {
            // Check the epoch under the key's lock, because a newer ring may assign the key to other replicas.
            let Some(current) = current.filter(|_| self.ring.epoch() == epoch) else { return Ok((None, ())) };
            let before = Object::decode(current)?;
            let after = removed.remove(&before);
            if after == before {
                return Ok((None, ()));
            }
            self.removed_notes.add(key, removed);
            Ok::<_, ReplicaError>((Some(after.encode()), ()))
        };
        Ok(self.objects.update(storage_key.clone(), reservation, decide)?.1)
    }
}
