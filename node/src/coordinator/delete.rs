//! Plain deletions that report exactly whether their key existed, as long as no node fails.
//!
//! The first reachable replica coordinates all deletions of a key, and stores their tombstones under the slot's lock:
//!
//! * If its copy has a value, it replaces that value. Only one deletion finds each value.
//! * Otherwise it reads all replicas, because it may have missed a write. If none has a value, the deletion is only a read. It still
//!   leaves a tombstone, for values that exist only as hints. That tombstone is *backdated*, so that it does not hide a concurrent
//!   plain write, which no deletion would have counted. Transactions are backdated further, so only the lock protects their writes.
//!
//! If a long transaction holds the lock, the deletion becomes a transaction too, and waits in the slot's queue.

use super::attempt::AttemptError;
use super::get::decode_object;
use super::put::{LocalWrite, OnClaim};
use super::timestamps::{BACKDATING_MS, Timestamps};
use super::{Causality, Consistency, Coordinator, Write, Written};
use crate::replica::{PROPOSAL_AGE_MAX_MS, ReplicaError};
use crate::ring_state::InstalledRing;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Context, Object, Payload};
use dynamo::preference::MemberIndex;
use dynamo::ring::DATA_LEVEL_EXACT_DELETE;
use dynamo::timestamping::TimestampMode;
use dynamo::token::slot;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How often a deletion may find a value on other replicas, and then lose it to another deletion.
const ATTEMPTS_MAX: usize = 8;
/// How long a deletion waits for the slot's lock before it becomes a transaction. After a longer wait, its timestamp would be too old.
const LOCK_TIMEOUT: Duration = Duration::from_millis(PROPOSAL_AGE_MAX_MS * 4 / 5);
/// A deletion waits for the slowest replica for the replica timeout divided by this. It then continues, because availability matters
/// more than its count.
const TIMEOUT_DIVISOR: u32 = 2;

/// What a replica has found out about a key that is to be deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// No replica has a value. The tombstone must get this timestamp.
    Missing(Hlc),
    /// The local copy has a value.
    Exists,
    /// The key is claimed, so the deletion must be a transaction.
    Claimed,
    /// The key is moving, a replica is down or slow, or the deletion's timestamp cannot be backdated.
    Unknown,
}

impl Coordinator {
    /// Whether a write is a deletion that this module coordinates.
    pub(super) fn is_counted_deletion(installed: &InstalledRing, write: &Write) -> bool {
        write.payload == Payload::Tombstone
            && write.causality == Causality::Overwrite
            && installed.view.ring().level >= DATA_LEVEL_EXACT_DELETE
    }

    /// Returns the replica that coordinates the deletions of a key, unless that is this node.
    pub(super) fn other_deleting_replica(&self, installed: &InstalledRing, key: &Bytes) -> Option<MemberIndex> {
        let first = self.replicas_up(installed, key).next();
        first.filter(|&first| installed.me != Some(first))
    }

    /// Coordinates a deletion as the first reachable replica of its key. Returns `None`, without writing, if it must be coordinated like
    /// any other write.
    pub(super) async fn coordinate_deletion(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Option<Written>, AttemptError> {
        let (replica, mode) = (&self.parts.replica, timestamps.local_mode());
        let not_found = |timestamp: Hlc| Written { timestamp, context: Context::default(), existed: false };
        for _ in 0..ATTEMPTS_MAX {
            let lookup = self.look_up(installed, key, mode).await?;
            let backdated = match lookup {
                // After a recent flush, the tombstone would hide nothing more.
                Lookup::Missing(timestamp) if replica.is_timestamp_flushed(key, timestamp) => {
                    return Ok(Some(not_found(timestamp)));
                }
                Lookup::Missing(timestamp) => Some(timestamp),
                Lookup::Exists | Lookup::Unknown => None,
                Lookup::Claimed => break,
            };
            // The lock excludes other deletions, and a first transaction on the key, such as `GETDEL` or `SET NX`.
            let lock = timeout(LOCK_TIMEOUT, self.lock_slot(slot(key))).await;
            if lock.is_err() && self.are_all_replicas_up(installed, key) {
                let transaction = self.overwrite_in_transaction(installed, key, write, options, timestamps);
                return Box::pin(transaction).await.map(Some);
            }
            if lookup == Lookup::Exists && self.local_object(key)?.visible(replica.now_ms()).is_none() {
                continue;
            }
            let mode = backdated.map_or(mode, TimestampMode::Final);
            let stored = self.store_write(installed, key, write, mode, OnClaim::Reject).await?;
            drop(lock);
            let Some(stored) = stored else { return Ok(backdated.map(not_found)) };
            return match self.replicate_write(installed, key, write, options, mode, stored).await? {
                LocalWrite { future_timestamp: Some(future), .. } => Err(AttemptError::TimestampRejected(future)),
                LocalWrite { written, .. } => {
                    Ok(Some(Written { existed: written.existed && backdated.is_none(), ..written }))
                }
            };
        }
        Ok(None)
    }

    /// Finds out whether a key exists. If only other replicas have its value, stores that value locally.
    async fn look_up(
        &self,
        installed: &InstalledRing,
        key: &Bytes,
        mode: TimestampMode,
    ) -> Result<Lookup, AttemptError> {
        let replica = &self.parts.replica;
        let (token, now) = (installed.view.token(key), replica.now());
        replica.prefetch([key]).await;
        match self.local_object(key)? {
            local if local.is_transactional() => return Ok(Lookup::Claimed),
            local if local.visible(replica.now_ms()).is_some() => return Ok(Lookup::Exists),
            _ => {}
        }
        let started = match mode {
            TimestampMode::Within(_) => now,
            TimestampMode::Proposed(proposed) if proposed.plus_ms(PROPOSAL_AGE_MAX_MS) >= now => proposed.min(now),
            // The deletion must keep its timestamp, or its timestamp must be rejected.
            TimestampMode::Proposed(_) | TimestampMode::Final(_) => return Ok(Lookup::Unknown),
        };
        // Delays the removal of tombstones until the value that is read has been stored.
        let _operation = replica.grace_period_guard();
        let Some(found) = self.read_all_replicas(installed, key).await else { return Ok(Lookup::Unknown) };
        if found.visible(replica.now_ms()).is_some() {
            replica.merge(token, key, found.encode(), installed.view.placement_epoch(token)).await?;
            return Ok(Lookup::Exists);
        }
        // While a partition moves, a recent write may be only in the other list and in hints.
        if installed.placement(token).pending.is_some() {
            return Ok(Lookup::Unknown);
        }
        // A sibling may have lost to a recent tombstone. gRPC clients still see it, so the deletion must replace it.
        let after_siblings = found.max_timestamp().filter(|_| found.is_live_at(replica.now_ms()));
        let timestamp = started.minus_ms(BACKDATING_MS).max(after_siblings.unwrap_or_default().next());
        Ok(Lookup::Missing(timestamp))
    }

    fn local_object(&self, key: &Bytes) -> Result<Object, ReplicaError> {
        let replica = &self.parts.replica;
        Ok(replica.without_flushed(key, decode_object(replica.local_copy(key)?.item.object)?))
    }

    fn are_all_replicas_up(&self, installed: &InstalledRing, key: &Bytes) -> bool {
        self.replicas_up(installed, key).count() == installed.placement(installed.view.token(key)).preference.len()
    }

    /// Returns the merged copies of all replicas, or `None` if one of them does not respond in time.
    async fn read_all_replicas(&self, installed: &InstalledRing, key: &Bytes) -> Option<Object> {
        if !self.are_all_replicas_up(installed, key) {
            return None;
        }
        let all = Consistency::all_replicas();
        timeout(self.parts.limits.replica_timeout / TIMEOUT_DIVISOR, self.read(key.clone(), all)).await.ok()?.ok()
    }
}
