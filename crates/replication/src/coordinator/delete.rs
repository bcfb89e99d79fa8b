//! Plain deletions that report exactly whether their key existed, as long as no node fails.
//!
//! The first reachable replica coordinates all deletions of a key, and stores their tombstones under the slot's lock:
//!
//! * If its copy has a value, it replaces that value. Only one deletion finds each value.
//! * Otherwise it reads all replicas, because it may have missed a write. If none has a value, the deletion is
//!   only a read. It still leaves a tombstone, for values that exist only as hints. That tombstone is *backdated*,
//!   so that it does not hide a concurrent plain write, which no deletion would have counted. Backdating does not
//!   protect the writes of transactions, because they are backdated even further. Only the slot's lock protects
//!   them.
//!
//! If a long transaction holds the lock, the deletion becomes a transaction too, and waits in the slot's queue.

use super::put::WriteAttempt;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::decode_object;
use crate::replica::ReplicaError;
use crate::timing::{BACKDATING_MS, DELETION_LOCK_TIMEOUT, PROPOSAL_AGE_MAX_MS};
use annulus_store::{Consistency, Written};
use dynamo::hlc::Hlc;
use dynamo::object::{Context, Object};
use dynamo::timestamping::TimestampMode;
use dynamo::token::slot;
use dynamo::write::{OnClaim, StepResult};
use tokio::time::timeout;

/// Maximum number of attempts of a deletion. It is repeated if it finds a value, but another deletion removes that
/// value first.
const ATTEMPTS_MAX: usize = 8;
/// The replica timeout divided by this is how long a deletion waits for the slowest replica. The deletion then
/// continues, because availability matters more than an exact count of the deleted keys.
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

impl WriteAttempt<'_> {
    /// Coordinates a deletion as the first reachable replica of its key. If it declines, nothing was written.
    pub(super) async fn delete(&self) -> Result<StepResult, AttemptError> {
        let Self { coordinator, key, timestamps, .. } = *self;
        let replica = &coordinator.quorum.replica;
        let mode = timestamps.local_mode();
        let not_found =
            |timestamp| StepResult::Written(Written { timestamp, context: Context::default(), existed: false });
        for _ in 0..ATTEMPTS_MAX {
            let lookup = self.look_up(mode).await?;
            let backdated = match lookup {
                // A recent flush already hides everything that the tombstone would hide, so store nothing.
                Lookup::Missing(timestamp) if replica.flushes.is_timestamp_flushed(key, timestamp) => {
                    return Ok(not_found(timestamp));
                }
                Lookup::Missing(timestamp) => Some(timestamp),
                Lookup::Exists | Lookup::Unknown => None,
                Lookup::Claimed => break,
            };
            // The lock excludes other deletions. It also excludes the key's first transaction, such as `GETDEL` or
            // `SET NX`.
            let lock = timeout(DELETION_LOCK_TIMEOUT, coordinator.transactions.lock_slot(slot(key))).await;
            if lock.is_err() && self.are_all_replicas_up() {
                return Ok(StepResult::Locked);
            }
            if lookup == Lookup::Exists && self.local_object()?.visible(replica.clock.now_ms()).is_none() {
                continue;
            }
            let mode = backdated.map_or(mode, TimestampMode::Final);
            let stored = self.store_write(mode, OnClaim::Reject).await?;
            drop(lock);
            let Some(stored) = stored else { return Ok(backdated.map_or(StepResult::Declined, not_found)) };
            stored.replication.start();
            let mut result = self.finish_write(stored).await?;
            if let StepResult::Written(written) = &mut result {
                written.existed &= backdated.is_none();
            }
            return Ok(result);
        }
        Ok(StepResult::Declined)
    }

    /// Finds out whether a key exists. If only other replicas have its value, stores that value locally.
    async fn look_up(&self, mode: TimestampMode) -> Result<Lookup, AttemptError> {
        let Self { coordinator, installed, key, token, .. } = *self;
        let replica = &coordinator.quorum.replica;
        let now = replica.clock.now();
        replica.data.prefetch([key]).await;
        match self.local_object()? {
            local if local.is_transactional() => return Ok(Lookup::Claimed),
            local if local.visible(replica.clock.now_ms()).is_some() => return Ok(Lookup::Exists),
            _ => {}
        }
        let started = match mode {
            TimestampMode::Local => now,
            TimestampMode::Proposed(proposed) if proposed.plus_ms(PROPOSAL_AGE_MAX_MS) >= now => proposed.min(now),
            // The tombstone cannot be backdated. A final timestamp must not change, and a proposed one that is too
            // old must be rejected.
            TimestampMode::Proposed(_) | TimestampMode::Final(_) => return Ok(Lookup::Unknown),
        };
        // Delays the removal of tombstones until the value that is read has been stored.
        let operation = replica.grace_period_guard();
        let Some(found) = self.read_all_replicas().await else { return Ok(Lookup::Unknown) };
        if found.visible(replica.clock.now_ms()).is_some() {
            let placement_epoch = installed.view.placement_epoch(token);
            replica.data.merge(&operation, token, key, found.encode(), placement_epoch).await?;
            return Ok(Lookup::Exists);
        }
        // While a partition moves, a recent write may be only in the other list and in hints.
        if installed.placement(token).pending.is_some() {
            return Ok(Lookup::Unknown);
        }
        // A sibling may have lost to a recent tombstone. gRPC clients still see it, so the deletion must replace it.
        let after_siblings = found.max_timestamp().filter(|_| found.is_live_at(replica.clock.now_ms()));
        let timestamp = started.minus_ms(BACKDATING_MS).max(after_siblings.unwrap_or_default().next());
        Ok(Lookup::Missing(timestamp))
    }

    fn local_object(&self) -> Result<Object, ReplicaError> {
        let replica = &self.coordinator.quorum.replica;
        let object = decode_object(replica.data.local_copy(self.key)?.item.object)?;
        Ok(replica.flushes.without_flushed(self.key, object))
    }

    fn are_all_replicas_up(&self) -> bool {
        self.replicas_up().count() == self.installed.placement(self.token).preference.len()
    }

    /// Returns the merged copies of all replicas, or `None` if one of them is unfit or does not respond in time.
    async fn read_all_replicas(&self) -> Option<Object> {
        let ranking = self.coordinator.quorum.peers.ranking();
        if !self.are_all_replicas_up() || self.replicas_up().any(|member| ranking.is_unfit(member)) {
            return None;
        }
        let read = self.coordinator.read(self.key.clone(), Consistency::all_replicas());
        timeout(self.coordinator.quorum.limits.replica_timeout / TIMEOUT_DIVISOR, read).await.ok()?.ok()
    }
}
