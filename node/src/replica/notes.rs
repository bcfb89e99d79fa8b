//! Notes of writes of which nothing is left, as members have [found](crate::tombstones) together: they go here.

use super::{Replica, ReplicaError, token_and_key};
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::object::{Context, Object};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long notes that come back are removed again. What was under way when they were removed has arrived by then.
const AGAIN_FOR: Duration = Duration::from_secs(10);
/// Most keys for which that is done.
const KEYS_MAX: usize = 10_000;

/// Notes that were removed of late. What was under way meanwhile brings them back, and to a key that is written all the time something
/// always is.
#[derive(Default)]
pub(super) struct RemovedNotes {
    /// Whether there may be any.
    any: AtomicBool,
    by_key: Mutex<HashMap<Bytes, Removed>>,
}

#[derive(Clone)]
struct Removed {
    at: Instant,
    notes: Context,
    /// The incarnations that hold the key, in the low bits of their UUIDs.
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
    /// What to store for an object that was merged.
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

    /// Forgets those that are not recent any more.
    pub(super) fn forget(&self) {
        if self.any.load(Ordering::Relaxed) {
            let mut by_key = self.by_key.lock();
            by_key.retain(|_, removed| removed.is_recent());
            self.any.store(!by_key.is_empty(), Ordering::Relaxed);
        }
    }
}

impl Replica {
    /// Forgets which notes were removed longer ago than they are removed again.
    pub fn forget_removed_notes(&self) {
        self.removed_notes.forget();
    }

    /// Removes notes of an object under the ring of `epoch`. `holders`: the incarnations that hold it, in the low bits of their UUIDs.
    ///
    /// # Errors
    /// When the engine cannot be read, or the object; nothing was removed.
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
            // Under the lock: by a newer ring, others may hold it.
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
