//! Plain writes, from the client's request until a quorum has stored them.
//!
//! A replica of the key coordinates the write: it stores the new object (`replica/update.rs`) and sends it to the other replicas
//! (`replicate.rs`). Any other node forwards the write to a replica, and tries the next replica if there is no response.
//! `Timestamps` chooses the timestamp of each attempt, so that a retried write does not take effect twice.
//!
//! A write's `Causality` says which values it replaces. `Overwrite` replaces all values that the coordinating replica has. `Context`
//! replaces only those that its causal context covers, and the others remain as siblings.
//!
//! Once a transaction has written a key, an `Overwrite` of that key also runs as a transaction. Transactions are committed in
//! *batches*. A batch is *undecided* while this node does not know the outcome of the batch's Paxos proposal.

use super::attempt::{AttemptError, forward_timeout};
use super::forward::unreachable_error;
use super::get::decode_error;
use super::replicate::Replication;
use super::slot::Transaction;
use super::timestamps::{SharedTimestamp, Timestamps};
use super::{Causality, Consistency, Coordinator, RequestError, Write, Written};
use crate::fault_injection;
use crate::replica::{CoordinatedWrite, OnTransactionalKey, ReplicaError};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Coordinate, coordinate, request::Operation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Condition, Context, Expiry, Outcome, Payload, strip_marker};
use dynamo::timestamping::TimestampMode;
use std::sync::Arc;
use tokio::time::timeout;

/// A write that this node has coordinated.
struct LocalWrite {
    written: Written,
    /// Set if another replica has a value with a later timestamp, from a clock that is ahead. That value may have been acknowledged
    /// before this write started, so this write must be repeated with a timestamp after `future_timestamp`.
    future_timestamp: Option<Hlc>,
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
        // `installed.me` is this node's index in the ring, or `None` if this node is not a member.
        let has_partition = installed.me.is_some_and(|me| placement.serves(me));
        if !has_partition || !self.parts.replica.committer().has_disk_space() {
            let (replicas, message) = (placement.replicas(), to_message(write, options));
            // A write with a causal context is never sent twice, because the second value would become a sibling of the first.
            let is_repeatable = write.causality == Causality::Overwrite
                || fault_injection::is_enabled("write-with-context-resent");
            let repeatable = is_repeatable.then_some(timestamps);
            let timeout = self.parts.limits.request_timeout;
            // Forwarding is boxed to keep the future small for locally coordinated writes.
            match Box::pin(
                self.with_timeout(self.forward(&installed, &replicas, key, &message, repeatable, timeout)),
            )
            .await?
            {
                Some(coordinated) => {
                    let (timestamp, context) =
                        (Hlc(coordinated.timestamp), Context::decode_from_peer(&coordinated.context));
                    // Advance the local clock. If it stayed behind, the replicas would reject this node's next write.
                    self.parts.replica.observe(timestamp);
                    let context = context.map_err(decode_error)?;
                    return Ok(Written { timestamp, context, existed: coordinated.existed });
                }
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
        }
        self.coordinate(&installed, key, write, options, timestamps).await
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
        let (timestamp_mode, ignore_transactions) = (timestamps.local_mode(), false);
        match self.coordinate_locally(installed, key, write, options, timestamp_mode, ignore_transactions).await? {
            Some(written) => Ok(written),
            // Boxed to keep the future small for keys that no transaction has written.
            None => Box::pin(self.overwrite_in_transaction(installed, key, write, options, timestamps)).await,
        }
    }

    /// Stores a write locally and sends it to the other replicas. Returns `None`, without writing, if a transaction has written
    /// the key. `ignore_transactions` skips that check.
    async fn coordinate_locally(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp_mode: TimestampMode,
        ignore_transactions: bool,
    ) -> Result<Option<Written>, AttemptError> {
        let attempt = || self.coordinate_once(installed, key, write, options, timestamp_mode, ignore_transactions);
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

    /// Makes one attempt at [`Self::coordinate_locally`].
    async fn coordinate_once(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamp_mode: TimestampMode,
        ignore_transactions: bool,
    ) -> Result<Option<LocalWrite>, AttemptError> {
        let token = installed.view.token(key);
        let placement_epoch = installed.view.placement_epoch(token);
        let replica = &self.parts.replica;
        replica.prefetch([key]).await;
        let on_transactional_key = match write.causality {
            Causality::Overwrite if ignore_transactions => OnTransactionalKey::Overwrite,
            // A value that a transaction has written, or may have written, must be overwritten in a transaction.
            Causality::Overwrite => {
                let failed_commits = replica.wait_for_rollbacks().await;
                if replica.is_written_by_undecided(token, key) {
                    return Ok(None);
                }
                OnTransactionalKey::Reject { failed_commits }
            }
            // Wait for any undecided batch that writes the key, but ignore a timeout: too few replicas may be up to decide the
            // batch. The write then becomes a sibling of the batch's value.
            Causality::Context(_) => {
                let _ = replica.wait_until_readable(key).await;
                OnTransactionalKey::Overwrite
            }
        };
        // No tombstone is collected while the grace period guard is held. Otherwise an in-flight copy could resurrect the key.
        let (grace_guard, failed_commits) = (replica.grace_period_guard(), replica.failed_commits());
        // Until `unreplicated.end()`, this node does not serve the key under its read lease, because a quorum may lack the write.
        let unreplicated = replica.begin_unreplicated(token);
        // Store the write locally. This waits only if the commit queue is full; the future `durable` completes after the disk sync.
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
        let (coordinated, durable) = match coordinated.await {
            Ok(Some(stored)) => stored,
            not_stored => {
                unreplicated.end();
                return not_stored.map(|_| None);
            }
        };
        let CoordinatedWrite { encoded, object, timestamp, existed } = coordinated;
        let written = Written { timestamp, context: object.context(), existed };
        let (installed, durable) = (installed.clone(), Some(durable));
        let replication = Replication::start(self, installed, key.clone(), encoded, options, durable, grace_guard);
        replication.wait_for_quorum().await?;
        unreplicated.end();
        if replica.failed_commits() != failed_commits
            && !fault_injection::is_enabled("lease-kept-after-failed-local-write")
        {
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
        let is_later = |future: &Hlc| {
            Some(*future) > object.max_timestamp()
                && write.causality == Causality::Overwrite
                && !fault_injection::is_enabled("future-timestamp-ignored")
        };
        let future_timestamp =
            Some(replication.future_timestamp()).filter(is_later).inspect(|future| replica.observe(*future));
        Ok(Some(LocalWrite { written, future_timestamp }))
    }

    /// Overwrites a key that transactions have written. The write runs as a transaction too, so that it is ordered with them. If no
    /// majority is available and sloppy quorums are allowed, it falls back to a plain write.
    async fn overwrite_in_transaction(
        &self,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        // `Change::Replace` takes the value without the type prefix of the stored format. With `read: false`, it does not return
        // the old value.
        let bytes = match &write.payload {
            Payload::Bytes(value) => Some(strip_marker(value)),
            Payload::Tombstone => None,
        };
        let expiry = Expiry::At(write.expires_at_ms);
        let change = Change::Replace { bytes, expiry, only: Condition::Always, read: false };
        let (keys, transaction) = ([key.clone()], Transaction::change(change, options));
        let limits = &self.parts.limits;
        let is_sloppy = installed.view.ring().quorums.sloppy && !options.strict;
        // If another node has forwarded this write, it retries on another replica after `forward_timeout`. Fall back before then.
        let time_limit = if is_sloppy { forward_timeout(limits) * 3 / 4 } else { limits.request_timeout };
        let transaction = self.retry_on_new_ring(|| async {
            match self.try_transaction(&keys, &transaction, Some(timestamps)).await {
                // Leave this retry loop, so that the whole write restarts.
                Err(AttemptError::TimestampRejected(latest)) => Ok(Err(latest)),
                outcome => outcome.map(Ok),
            }
        });
        match timeout(time_limit, transaction).await.unwrap_or(Err(RequestError::TimedOut(time_limit))) {
            Ok(Ok(outcome)) => {
                let outcome = Outcome::decode(outcome).map_err(decode_error)?;
                if let Outcome::Refused(refusal) = outcome {
                    return Err(RequestError::Invalid(refusal.to_string()).into());
                }
                let existed = matches!(outcome, Outcome::Replaced { existed: true, .. });
                Ok(Written { timestamp: Hlc::default(), context: Context::default(), existed })
            }
            Ok(Err(latest)) => Err(AttemptError::TimestampRejected(latest)),
            Err(RequestError::Unavailable { .. } | RequestError::Uncertain(_) | RequestError::TimedOut(_))
                if is_sloppy =>
            {
                let (timestamp_mode, ignore_transactions) = (timestamps.local_mode(), true);
                let written = self
                    .coordinate_locally(installed, key, write, options, timestamp_mode, ignore_transactions)
                    .await;
                written.map_err(AttemptError::after_unknown_outcome)?.ok_or(AttemptError::Retry)
            }
            // Report `Unavailable` instead of `Uncertain`, because the client can safely retry an overwrite. `missing` is the free
            // text in the error message.
            Err(RequestError::Uncertain(missing)) => {
                Err(RequestError::Unavailable { got: 0, need: 1, missing }.into())
            }
            Err(error) => Err(error.into()),
        }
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
        let (installed, key) = (installed.clone(), key.clone());
        let no_local_copy = None;
        Replication::start(self, installed, key, encoded, options, no_local_copy, grace_guard)
            .wait_for_quorum()
            .await?;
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
