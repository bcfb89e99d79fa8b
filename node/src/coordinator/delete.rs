//! Plain deletions that report exactly whether their key existed, as long as no node fails.
//!
//! The first reachable replica coordinates all deletions of a key, and decides them one at a time:
//!
//! * If its copy has a value, it replaces that value with a tombstone. Only one deletion finds each value.
//! * Otherwise it reads all replicas, because it may have missed a write. If none has a value, the deletion is only a read. It still
//!   leaves a tombstone, for values that exist only as hints. That tombstone is *backdated*, so that it does not hide a concurrent
//!   write, which no deletion would have counted.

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
use tokio::time::timeout;

/// How often a deletion may find a value on other replicas, and then lose it to another deletion.
const ATTEMPTS_MAX: usize = 8;
/// A deletion waits for the slot's transactions, and for the slowest replica, for the replica timeout divided by this. It then
/// continues, because availability matters more than its count.
const TIMEOUT_DIVISOR: u32 = 2;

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

    /// Coordinates a deletion as a replica of its key. Returns `None`, without writing, if it must be coordinated like any other write.
    pub(super) async fn coordinate_deletion(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Option<Written>, AttemptError> {
        let (replica, mode) = (&self.parts.replica, timestamps.local_mode());
        let (token, now) = (installed.view.token(key), replica.now());
        let started = match mode {
            TimestampMode::Within(_) => now,
            TimestampMode::Proposed(proposed) if proposed.plus_ms(PROPOSAL_AGE_MAX_MS) >= now => proposed.min(now),
            // The deletion must keep its timestamp, or its timestamp must be rejected.
            TimestampMode::Proposed(_) | TimestampMode::Final(_) => return Ok(None),
        };
        for _ in 0..ATTEMPTS_MAX {
            replica.prefetch([key]).await;
            // The lock excludes other deletions, and a first transaction on the key, such as `GETDEL`.
            let lock =
                timeout(self.parts.limits.replica_timeout / TIMEOUT_DIVISOR, self.lock_slot(slot(key))).await;
            let local = decode_object(replica.local_copy(key)?.item.object).map_err(ReplicaError::from)?;
            if local.is_transactional() {
                return Ok(None);
            }
            if replica.without_flushed(key, local).visible(replica.now_ms()).is_some() {
                let stored = self.store_write(installed, key, write, mode, OnClaim::Reject).await?;
                drop(lock);
                let Some(stored) = stored else { return Ok(None) };
                return match self.replicate_write(installed, key, write, options, mode, stored).await? {
                    LocalWrite { future_timestamp: Some(future), .. } => {
                        Err(AttemptError::TimestampRejected(future))
                    }
                    LocalWrite { written, .. } => Ok(Some(written)),
                };
            }
            drop(lock);
            // Delays the removal of tombstones until the value that is read has been stored.
            let _operation = replica.grace_period_guard();
            let Some(found) = self.read_all_replicas(installed, key).await else { break };
            if found.visible(replica.now_ms()).is_none() {
                // A sibling may have lost to a recent tombstone. gRPC clients still see it, so the deletion must replace it.
                let after_siblings = found.max_timestamp().filter(|_| found.is_live_at(replica.now_ms()));
                let timestamp = started.minus_ms(BACKDATING_MS).max(after_siblings.unwrap_or_default().next());
                return self.delete_missing(installed, key, write, options, timestamp).await;
            }
            replica.merge(token, key, found.encode(), installed.view.placement_epoch(token)).await?;
        }
        Ok(None)
    }

    /// Returns the merged copies of all replicas, or `None` if one of them does not respond in time.
    async fn read_all_replicas(&self, installed: &InstalledRing, key: &Bytes) -> Option<Object> {
        let replicas = installed.placement(installed.view.token(key)).preference.len();
        if self.replicas_up(installed, key).count() < replicas {
            return None;
        }
        let all = Consistency { read: u8::try_from(replicas).ok(), strict: true, ..Consistency::default() };
        timeout(self.parts.limits.replica_timeout / TIMEOUT_DIVISOR, self.read(key.clone(), all)).await.ok()?.ok()
    }

    /// Stores a tombstone with an earlier timestamp for a key that no replica has.
    async fn delete_missing(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp: Hlc,
    ) -> Result<Option<Written>, AttemptError> {
        // While a partition moves, a recent write may be only in the other list and in hints.
        if installed.placement(installed.view.token(key)).pending.is_some() {
            return Ok(None);
        }
        let mut context = Context::default();
        // After a recent flush, the tombstone would hide nothing more.
        if !self.parts.replica.is_timestamp_flushed(key, timestamp) {
            let mode = TimestampMode::Final(timestamp);
            let written = self.coordinate_locally(installed, key, write, options, mode, OnClaim::Reject).await?;
            context = written.map_or(context, |written| written.context);
        }
        Ok(Some(Written { timestamp, context, existed: false }))
    }
}
