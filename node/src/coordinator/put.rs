//! Plain writes, from the client's request until a quorum has stored them.
//!
//! A replica of the key coordinates the write: it stores the new object (`replica/update.rs`) and sends it to the other replicas
//! (`replicate.rs`). Any other node forwards the write to a replica, and tries the next replica if there is no response.
//! `Timestamps` chooses the timestamp of each attempt, so that a retried write does not take effect twice.
//!
//! A write's `Causality` says which values it replaces. `Overwrite` replaces all values that the coordinating replica has. `Context`
//! replaces only those that its causal context covers, and the others remain as siblings.
//!
//! Once a transaction has written or claimed a key, an `Overwrite` of that key runs as a transaction (`claimed.rs`). Transactions are
//! committed in *batches*.

use super::attempt::AttemptError;
use super::forward::unreachable_error;
use super::get::decode_error;
use super::replicate::Replication;
use super::timestamps::{BACKDATING_MS, SharedTimestamp, Timestamps};
use super::{Causality, Consistency, Coordinator, RequestError, Write, Written};
use crate::fault_injection;
use crate::replica::{
    CoordinatedWrite, OnTransactionalKey, OperationGuard, ReplicaError, RollbackMark, UnreplicatedWrite,
};
use crate::ring_state::InstalledRing;
use crate::storage::Submitted;
use annulus_proto::v1::{Coordinate, coordinate, request::Operation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Context, Payload};
use dynamo::preference::MemberIndex;
use dynamo::ring::DATA_LEVEL_EXACT_DELETE;
use dynamo::timestamping::TimestampMode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// What an overwrite does if its key is claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnClaim {
    /// Nothing is written.
    Reject,
    /// The write bypasses the slot's leader.
    Bypass,
}

/// A write that this node has stored, but has not sent to the other replicas.
pub(super) struct StoredWrite<'a> {
    coordinated: CoordinatedWrite,
    /// Completes after the disk sync.
    durable: Submitted,
    /// No tombstone is collected while this is held. Otherwise an in-flight copy could resurrect the key.
    grace_guard: OperationGuard,
    /// Until this ends, this node does not serve the key under its read lease, because a quorum may lack the write.
    unreplicated: UnreplicatedWrite<'a>,
    /// Taken before the write.
    mark: RollbackMark,
    on_claim: OnClaim,
}

/// A write that this node has coordinated.
pub(super) struct LocalWrite {
    pub(super) written: Written,
    /// Set if another replica has a value with a later timestamp, from a clock that is ahead. That value may have been acknowledged
    /// before this write started, so this write must be repeated with a timestamp after `future_timestamp`.
    pub(super) future_timestamp: Option<Hlc>,
}

impl Coordinator {
    /// Coordinates the write if this node is a replica of the key, and otherwise forwards it to a replica. A replica also tries to
    /// forward the write in two cases: its disk is full, or it is still copying the partition and does not have the values to
    /// replace.
    ///
    /// `shared_timestamp` is the command's timestamp, if the write must share it with the command's other writes.
    pub(crate) async fn write(
        &self,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        shared_timestamp: Option<SharedTimestamp>,
    ) -> Result<Written, RequestError> {
        self.check_key(key)?;
        if let Payload::Bytes(value) = &write.payload {
            self.check_value(value.len())?;
        }
        let replica = &self.parts.replica;
        let timestamps = Timestamps::new(replica, &write.payload, shared_timestamp);
        let attempt = || async {
            let written = self.try_write(key, write, options, &timestamps).await;
            if let Err(AttemptError::TimestampRejected(latest)) = written {
                timestamps.record_rejection(replica, latest)?;
            }
            written
                .map_err(|error| if timestamps.may_be_applied() { error.after_unknown_outcome() } else { error })
        };
        let written = self.retry_on_new_ring(attempt).await?;
        // Do not acknowledge a write whose timestamp is too old, for example after a long pause of this node. The write may have
        // lost to a transaction that did not see it but has a later timestamp.
        if timestamps.age() >= replica.write_lifetime() {
            return Err(RequestError::TimedOut(self.parts.limits.request_timeout));
        }
        Ok(written)
    }

    /// Makes one attempt at [`Self::write`], with the ring that is currently installed on this node.
    async fn try_write(
        &self,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        let installed = self.installed()?;
        let placement = installed.placement(installed.view.token(key));
        let has_partition = installed.me.is_some_and(|me| placement.serves(me));
        if !has_partition || !self.parts.replica.committer().has_disk_space() {
            let replicas = placement.replicas();
            // Forwarding is boxed to keep the future small for locally coordinated writes.
            match Box::pin(self.forward_write(&installed, &replicas, key, write, options, timestamps)).await? {
                Some(written) => return Ok(written),
                // No replica has responded. A process outside the ring, such as a backup job, must not use fallbacks: tombstone
                // collection waits only for members, so the hints from such a process could resurrect deleted keys.
                None if installed.me.is_none() => return Err(unreachable_error(&installed, &replicas).into()),
                // This node is a replica that tried to forward the write. It coordinates the write itself, below.
                None if installed.me.is_some_and(|me| placement.contains(me)) => {}
                None => {
                    let stored = self.store_on_fallbacks(&installed, key, write, options, timestamps.local_mode());
                    return Box::pin(stored).await;
                }
            }
        } else if Self::is_counted_deletion(&installed, write)
            && let Some(first) = self.other_deleting_replica(&installed, key)
        {
            match Box::pin(self.forward_write(&installed, &[first], key, write, options, timestamps)).await {
                Ok(Some(written)) => return Ok(written),
                // That replica has failed, so this one coordinates the deletion.
                Ok(None) | Err(AttemptError::Request(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.coordinate(&installed, key, write, options, timestamps).await
    }

    /// Has one of `replicas` coordinate a write. Returns `None` if none has responded.
    async fn forward_write(
        &self,
        installed: &InstalledRing,
        replicas: &[MemberIndex],
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Option<Written>, AttemptError> {
        // A write with a causal context is never sent twice, because the second value would become a sibling of the first.
        let is_repeatable =
            write.causality == Causality::Overwrite || fault_injection::is_enabled("write-with-context-resent");
        let (message, repeatable) = (to_message(write, options), is_repeatable.then_some(timestamps));
        let timeout = self.parts.limits.request_timeout;
        let forwarded = self.with_timeout(self.forward(installed, replicas, key, &message, repeatable, timeout));
        let Some(coordinated) = forwarded.await? else { return Ok(None) };
        let timestamp = Hlc(coordinated.timestamp);
        // Advance the local clock. If it stayed behind, the replicas would reject this node's next write.
        self.parts.replica.observe(timestamp);
        let context = Context::decode_from_peer(&coordinated.context).map_err(decode_error)?;
        Ok(Some(Written { timestamp, context, existed: coordinated.existed }))
    }

    /// Coordinates a write as a replica of its key.
    pub(super) async fn coordinate(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        if Self::is_counted_deletion(installed, write)
            && let Some(written) =
                Box::pin(self.coordinate_deletion(installed, key, write, options, timestamps)).await?
        {
            return Ok(written);
        }
        match self
            .coordinate_locally(installed, key, write, options, timestamps.local_mode(), OnClaim::Reject)
            .await?
        {
            Some(written) => Ok(written),
            // Boxed to keep the future small for keys that no transaction has written.
            None => Box::pin(self.overwrite_in_transaction(installed, key, write, options, timestamps)).await,
        }
    }

    /// Stores a write locally and sends it to the other replicas. Returns `None`, without writing, if `on_claim` rejects it.
    pub(super) async fn coordinate_locally(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp_mode: TimestampMode,
        on_claim: OnClaim,
    ) -> Result<Option<Written>, AttemptError> {
        let attempt = || async {
            let Some(stored) = self.store_write(installed, key, write, timestamp_mode, on_claim).await? else {
                return Ok(None);
            };
            self.replicate_write(installed, key, write, options, timestamp_mode, stored).await.map(Some)
        };
        let Some(LocalWrite { written, future_timestamp }) = attempt().await? else { return Ok(None) };
        // A future timestamp requires a retry, by whichever node chose the write's timestamp. With `Proposed` and `Final`, that is the
        // node that received the command. With `Within`, it is this replica, which takes the timestamp from its own clock.
        match (future_timestamp, timestamp_mode) {
            (None, _) => Ok(Some(written)),
            (Some(future), TimestampMode::Proposed(_) | TimestampMode::Final(_)) => {
                Err(AttemptError::TimestampRejected(future))
            }
            (Some(_), TimestampMode::Within(_)) => {
                // One retry is enough: the local clock is now past every write that was acknowledged before this one started.
                let retried = Box::pin(attempt()).await.map_err(AttemptError::after_unknown_outcome)?;
                Ok(retried.map(|retried| Written { existed: written.existed, ..retried.written }))
            }
        }
    }

    /// Stores a write locally. Returns `None`, without writing, if `on_claim` rejects it.
    pub(super) async fn store_write(
        &self,
        installed: &InstalledRing,
        key: &Bytes,
        write: &Write,
        timestamp_mode: TimestampMode,
        on_claim: OnClaim,
    ) -> Result<Option<StoredWrite<'_>>, AttemptError> {
        let token = installed.view.token(key);
        let placement_epoch = installed.view.placement_epoch(token);
        let replica = &self.parts.replica;
        replica.prefetch([key]).await;
        let on_transactional_key = match write.causality {
            Causality::Overwrite if on_claim == OnClaim::Bypass => OnTransactionalKey::Overwrite,
            // A value that a transaction has written, or may have written, must be overwritten in a transaction.
            Causality::Overwrite => {
                let mark = replica.wait_for_rollbacks().await;
                if replica.is_written_by_undecided(token, key) {
                    return Ok(None);
                }
                OnTransactionalKey::Reject { mark }
            }
            // Wait for any undecided batch that writes the key, but ignore a timeout: too few replicas may be up to decide the
            // batch. The write then becomes a sibling of the batch's value.
            Causality::Context(_) => {
                let _ = replica.wait_until_readable(key).await;
                OnTransactionalKey::Overwrite
            }
        };
        let (grace_guard, mark) = (replica.grace_period_guard(), replica.mark_before_write());
        let unreplicated = replica.begin_unreplicated(token);
        // This waits only if the commit queue is full.
        let coordinated = self.with_timeout(async {
            match replica
                .coordinate(token, key, write, placement_epoch, on_transactional_key, timestamp_mode)
                .await
            {
                Err(ReplicaError::TransactionalKey) => Ok(None),
                Err(ReplicaError::Undecided) => Err(AttemptError::Retry),
                coordinated => Ok::<_, AttemptError>(Some(coordinated?)),
            }
        });
        match coordinated.await {
            Ok(Some((coordinated, durable))) => {
                Ok(Some(StoredWrite { coordinated, durable, grace_guard, unreplicated, mark, on_claim }))
            }
            not_stored => {
                unreplicated.end();
                not_stored.map(|_| None)
            }
        }
    }

    /// Sends a write to the other replicas, and waits until it may be acknowledged.
    pub(super) async fn replicate_write(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp_mode: TimestampMode,
        stored: StoredWrite<'_>,
    ) -> Result<LocalWrite, AttemptError> {
        let StoredWrite { coordinated, durable, grace_guard, unreplicated, mark, on_claim } = stored;
        let (CoordinatedWrite { encoded, object, timestamp, existed }, replica) =
            (coordinated, &self.parts.replica);
        let written = Written { timestamp, context: object.context(), existed };
        let replication =
            Replication::start(self, installed.clone(), key.clone(), encoded, options, Some(durable), grace_guard);
        replication.wait_for_quorum().await?;
        unreplicated.end();
        if replica.has_failed_since(mark) && !fault_injection::is_enabled("lease-kept-after-failed-local-write") {
            // A local disk write has failed, so this write may exist only on other replicas. Stop serving reads under leases.
            replica.read_leases.drop_all_slots();
        }
        // The other replicas may have reported a FLUSHDB with a later timestamp, which would hide the write.
        if replica.is_timestamp_flushed(key, timestamp) {
            return Err(match timestamp_mode {
                TimestampMode::Within(_) => AttemptError::Retry,
                TimestampMode::Proposed(_) | TimestampMode::Final(_) => {
                    AttemptError::TimestampRejected(replica.now())
                }
            });
        }
        if on_claim == OnClaim::Reject
            && (replication.is_claimed() || replica.is_claimed(installed.view.token(key), key))
        {
            Box::pin(self.wait_for_transactions(installed, key, options)).await?;
        }
        let is_later = |future: &Hlc| {
            Some(*future) > object.max_timestamp()
                && write.causality == Causality::Overwrite
                && !fault_injection::is_enabled("future-timestamp-ignored")
        };
        let future_timestamp =
            Some(replication.future_timestamp()).filter(is_later).inspect(|future| replica.observe(*future));
        Ok(LocalWrite { written, future_timestamp })
    }

    /// Stores a write on fallbacks when no replica is reachable. The write is *blind*: this node has no copy of the key, so the
    /// value becomes a sibling of any values that the replicas have.
    async fn store_on_fallbacks(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp_mode: TimestampMode,
    ) -> Result<Written, AttemptError> {
        let grace_guard = self.parts.replica.grace_period_guard();
        let CoordinatedWrite { encoded, object, timestamp, .. } =
            self.parts.replica.coordinate_blind(key, write, timestamp_mode)?;
        let (no_local_copy, timestamped_at) = (None, Instant::now());
        let replication =
            Replication::start(self, installed.clone(), key.clone(), encoded, options, no_local_copy, grace_guard);
        replication.wait_for_quorum().await?;
        if replication.is_claimed() {
            self.wait_for_transactions(installed, key, options).await?;
        }
        if installed.view.ring().level >= DATA_LEVEL_EXACT_DELETE {
            // A later deletion finds no value on the replicas. Wait until even its backdated tombstone would replace this write. The
            // extra millisecond covers the part of a timestamp that is finer than that.
            sleep_until(timestamped_at + Duration::from_millis(BACKDATING_MS + 1)).await;
        }
        Ok(Written { timestamp, context: object.context(), existed: false })
    }
}

fn to_message(write: &Write, options: Consistency) -> Operation {
    Operation::Coordinate(Coordinate {
        value: match &write.payload {
            Payload::Bytes(value) => Some(value.clone()),
            Payload::Tombstone => None,
        },
        expires_at_ms: write.expires_at_ms,
        causality: Some(match &write.causality {
            Causality::Overwrite => coordinate::Causality::Overwrite(true),
            Causality::Context(context) => coordinate::Causality::Context(context.encode()),
        }),
        // 0 selects the cluster's default write quorum.
        required_acks: u32::from(options.write.unwrap_or(0)),
        strict: options.strict,
        ..Coordinate::default()
    })
}
