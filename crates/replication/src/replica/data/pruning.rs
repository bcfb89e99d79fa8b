//! Prunes obsolete entries from version vectors. An entry is obsolete once all of its writes have been overwritten or deleted, and
//! the garbage collector (`node/src/reclamation`) has confirmed this with all members.

use super::ObjectStore;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::token_and_key;
use crate::storage::Submitted;
use bytes::Bytes;
use dynamo::object::{Context, Object};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long pruned entries are remembered, so that they are removed again if they reappear. After this time, all messages that were in
/// flight during the pruning have arrived.
const RETENTION: Duration = Duration::from_secs(10);
/// Maximum number of keys for which pruned entries are remembered.
const KEYS_MAX: usize = 10_000;

/// Recently pruned version vector entries. They are remembered because a write that is in flight during the pruning still carries
/// them, and would restore them. A frequently written key always has writes in flight, so it could otherwise never be pruned.
#[derive(Default)]
pub(super) struct RecentlyPruned {
    /// Whether `by_key` may have entries.
    has_entries: AtomicBool,
    by_key: Mutex<HashMap<Bytes, Pruning>>,
}

/// The entries that were pruned from one key.
#[derive(Clone)]
struct Pruning {
    at: Instant,
    /// The pruned entries, as a version vector.
    entries: Context,
    /// The IDs of the key's replicas, as in version vectors: the low 64 bits of the UUID of each node's data directory. The
    /// newest entry of each replica is not pruned, because the replica may still use that entry for new writes.
    replica_ids: Vec<u64>,
}

impl Pruning {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < RETENTION
    }

    fn apply(&self, object: &Object) -> Object {
        object.pruned(&self.entries, |node_id| self.replica_ids.contains(&node_id))
    }
}

impl RecentlyPruned {
    /// Repeats the recent pruning of `key`, if there was one. `merged` is the local object, merged with an incoming write.
    pub(super) fn reapply(&self, key: &[u8], merged: Object) -> Object {
        match self.get(key) {
            Some(pruning) => pruning.apply(&merged),
            None => merged,
        }
    }

    /// Returns a client's context without the entries that were recently pruned from `local`. On a busy key, some client has always
    /// read it before the pruning.
    pub(super) fn remove_from(&self, key: &[u8], local: &Object, context: &Context) -> Context {
        let Some(Pruning { entries, .. }) = self.get(key) else { return context.clone() };
        context
            .iter()
            .filter(|&(actor, counter)| counter > entries.get(actor) || local.counter_of(actor) > 0)
            .collect()
    }

    fn get(&self, key: &[u8]) -> Option<Pruning> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return None;
        }
        self.by_key.lock().get(key).filter(|pruning| pruning.is_recent()).cloned()
    }

    fn add(&self, key: &[u8], pruning: Pruning) {
        let mut by_key = self.by_key.lock();
        if by_key.len() < KEYS_MAX {
            by_key.insert(Bytes::copy_from_slice(key), pruning);
        }
        self.has_entries.store(true, Ordering::Relaxed);
    }

    /// Forgets the entries that were pruned more than `RETENTION` ago.
    pub(super) fn expire(&self) {
        if self.has_entries.load(Ordering::Relaxed) {
            let mut by_key = self.by_key.lock();
            by_key.retain(|_, pruning| pruning.is_recent());
            self.has_entries.store(!by_key.is_empty(), Ordering::Relaxed);
        }
    }
}

impl ObjectStore {
    /// Forgets the version vector entries that were pruned so long ago that no in-flight write can still carry them.
    pub fn expire_recently_pruned(&self) {
        self.recently_pruned.expire();
    }

    /// Prunes `entries` from an object's version vector, if the ring's version is still `epoch`. `replica_ids` identifies the key's
    /// replicas by the low 64 bits of their UUIDs. Returns a future that resolves when the object is durable, or `None` if there is
    /// nothing to wait for.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or the object cannot be decoded. Nothing is removed in that case.
    pub async fn prune_version_vector(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        entries: Context,
        replica_ids: Vec<u64>,
    ) -> Result<Option<Submitted>, ReplicaError> {
        // Wait for space in the commit queue.
        let reservation = self.table.committer.reserve_maintenance().await.unlogged();
        let Some((_, key)) = token_and_key(storage_key) else { return Ok(None) };
        let pruning = Pruning { at: Instant::now(), entries, replica_ids };
        // Returns the object to store (`None` leaves it unchanged), and a result for the caller, which is not needed here.
        let decide = |current: Option<Bytes>| {
            // Check the epoch under the key's lock, because a newer ring may assign the key to other replicas.
            let Some(current) = current.filter(|_| self.ring.epoch() == epoch) else { return Ok((None, ())) };
            let before = Object::decode(current)?;
            let after = pruning.apply(&before);
            if after == before {
                return Ok((None, ()));
            }
            self.recently_pruned.add(key, pruning);
            Ok::<_, ReplicaError>((Some(after.encode()), ()))
        };
        let ((), durable) = self.table.update(storage_key, reservation, decide)?;
        Ok(durable)
    }
}
