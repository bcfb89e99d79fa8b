//! Plain writes, from the client's request until a quorum has stored them.
//!
//! [`Route`] chooses the steps of each attempt, and [`WriteAttempt::run`] performs them. [`Timestamps`] chooses the timestamp of each
//! attempt, so that a retried write does not take effect twice.

use super::Coordinator;
use crate::clock::ClockCorrections;
use crate::quorum::QuorumClient;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::decode_error;
use crate::quorum::forward::unreachable_error;
use crate::quorum::replicate::Replication;
use crate::quorum::timestamps::{Timestamps, outcome_unknown};
use crate::replica::{CoordinatedWrite, LocalWrite, OnTransactionalKey, OperationGuard, ReplicaError};
use crate::ring_state::InstalledRing;
use crate::storage::Submitted;
use crate::timing::BACKDATING_MS;
use annulus_proto::v1::{Coordinate, coordinate, request::Operation};
use annulus_store::{Causality, Consistency, RequestError, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Context, Payload};
use dynamo::preference::MemberIndex;
use dynamo::replicate::blocking_full_members;
use dynamo::timestamping::TimestampMode;
use dynamo::token::Token;
use dynamo::write::{OnClaim, Route, Step, StepResult};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// One attempt of a plain write, with one ring.
#[derive(Clone, Copy)]
pub(super) struct WriteAttempt<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) installed: &'a Arc<InstalledRing>,
    pub(super) key: &'a Bytes,
    pub(super) token: Token,
    pub(super) write: &'a Write,
    pub(super) options: Consistency,
    pub(super) timestamps: &'a Timestamps,
}

/// A write that this node has stored. Its replication must be started before the task yields.
pub(super) struct StoredWrite<'a> {
    pub(super) replication: Arc<Replication>,
    written: Written,
    /// The latest timestamp in the object after the write.
    newest: Option<Hlc>,
    timestamp_mode: TimestampMode,
    local: LocalWrite<'a>,
    on_claim: OnClaim,
}

impl Coordinator {
    /// Executes a client's write.
    pub async fn write(&self, key: &Bytes, write: &Write, options: Consistency) -> Result<Written, RequestError> {
        let replica = &self.quorum.replica;
        replica.clock.wall.settled().await;
        let corrections = replica.clock.wall.corrections();
        let timestamps = Timestamps::new(&write.payload, None);
        let installed = &self.quorum.installed()?;
        let token = installed.view.token(key);
        WriteAttempt { coordinator: self, installed, key, token, write, options, timestamps: &timestamps }
            .complete(corrections, None)
            .await
    }
}

impl<'a> WriteAttempt<'a> {
    pub(super) fn route(&self) -> Route<'a> {
        let Self { installed, write, token, .. } = *self;
        Route { write, placement: installed.placement(token), me: installed.me }
    }

    /// Returns the first step of a client's write.
    pub(super) fn first_step(&self) -> Step {
        let QuorumClient { replica, peers, .. } = &*self.coordinator.quorum;
        let route = self.route();
        let may_coordinate = || replica.committer().has_disk_space() && !peers.diagnosis().is_dispensable;
        route.start(may_coordinate, || peers.first_replica(self.installed, &route.placement.preference))
    }

    /// Makes this attempt of a client's write, and any further ones. `corrections` is the number of clock
    /// corrections, and must have been read before the write used the time. `stored` is set if the attempt has
    /// already started its replication.
    pub(super) async fn complete(
        self,
        corrections: ClockCorrections,
        stored: Option<StoredWrite<'a>>,
    ) -> Result<Written, RequestError> {
        let quorum = &self.coordinator.quorum;
        let timestamps = self.timestamps;
        let stored = Mutex::new(stored);
        let replica = &quorum.replica;
        let attempt = || async {
            let stored = stored.lock().take();
            let current = stored.is_none().then(|| quorum.ring.load()).flatten();
            let attempt = WriteAttempt { installed: current.as_ref().unwrap_or(self.installed), ..self };
            let step = if stored.is_some() { Step::Store(OnClaim::Reject) } else { attempt.first_step() };
            let written = attempt.run(step, stored).await;
            if let Err(AttemptError::TimestampRejected(latest)) = written {
                timestamps.record_rejection(replica, latest)?;
            }
            written
                .map_err(|error| if timestamps.may_be_applied() { error.after_unknown_outcome() } else { error })
        };
        let written = quorum.retry_on_new_ring(attempt).await?;
        // Do not acknowledge a write whose timestamp is too old, for example after a long pause of this node. The write may have
        // lost to a transaction that did not see it but has a later timestamp.
        if timestamps.age() >= replica.lifetimes.acknowledgement {
            return Err(RequestError::TimedOut(quorum.limits.request_timeout));
        }
        if replica.clock.wall.was_wrong(corrections).await { Err(outcome_unknown()) } else { Ok(written) }
    }

    /// Performs steps until the attempt ends. Rare steps are boxed, to keep the future small for the usual one, `Store`.
    pub(super) async fn run(
        &self,
        mut step: Step,
        mut stored: Option<StoredWrite<'_>>,
    ) -> Result<Written, AttemptError> {
        let installed = self.installed;
        let route = self.route();
        let placement = route.placement;
        loop {
            let result = match step {
                Step::Store(OnClaim::Reject) => match stored.take() {
                    Some(stored) => self.finish_write(stored).await?,
                    None => self.store(OnClaim::Reject).await?,
                },
                // An earlier step may have applied the write.
                Step::Store(on_claim @ OnClaim::Bypass) | Step::StoreAgain(on_claim, _) => {
                    Box::pin(self.store(on_claim)).await.map_err(AttemptError::after_unknown_outcome)?
                }
                Step::Forward => Box::pin(self.forward_write(&placement.replicas())).await?,
                Step::ForwardDeletion(first) => match Box::pin(self.forward_write(&[first])).await {
                    Err(AttemptError::Request(_)) => StepResult::Declined,
                    result => result?,
                },
                Step::StoreOnFallbacks => Box::pin(self.store_on_fallbacks()).await?,
                Step::Delete => Box::pin(self.delete()).await?,
                Step::Transact => Box::pin(self.overwrite_in_transaction()).await?,
                Step::Done(written) => return Ok(written),
                Step::Restart(after) => {
                    return Err(after.map_or(AttemptError::Retry, AttemptError::TimestampRejected));
                }
                Step::Unreachable => return Err(unreachable_error(installed, &placement.replicas()).into()),
            };
            step = route.next(&step, result);
        }
    }

    async fn store(&self, on_claim: OnClaim) -> Result<StepResult, AttemptError> {
        let mode = self.timestamps.local_mode();
        let Some(stored) = self.store_write(mode, on_claim).await? else { return Ok(StepResult::Declined) };
        stored.replication.start();
        self.finish_write(stored).await
    }

    /// Has one of `replicas` coordinate a write.
    async fn forward_write(&self, replicas: &[MemberIndex]) -> Result<StepResult, AttemptError> {
        let Self { coordinator, installed, key, write, options, timestamps, .. } = *self;
        // A write with a causal context is never sent twice, because the second value would become a sibling of the first.
        let is_repeatable = write.causality == Causality::Overwrite;
        let message = to_message(write, options);
        let repeatable = is_repeatable.then_some(timestamps);
        let timeout = coordinator.quorum.limits.request_timeout;
        let forwarded = coordinator
            .quorum
            .with_timeout(coordinator.quorum.forward(installed, replicas, key, &message, repeatable, timeout));
        let Some(coordinated) = forwarded.await? else { return Ok(StepResult::Declined) };
        let timestamp = Hlc(coordinated.timestamp);
        // Advance the local clock. If it stayed behind, the replicas would reject this node's next write.
        coordinator.quorum.replica.clock.observe(timestamp);
        let context = Context::decode_from_peer(&coordinated.context).map_err(decode_error)?;
        Ok(StepResult::Written(Written { timestamp, context, existed: coordinated.existed }))
    }

    /// Stores a write locally. Returns `None`, without writing, if `on_claim` rejects it.
    pub(super) async fn store_write(
        &self,
        timestamp_mode: TimestampMode,
        on_claim: OnClaim,
    ) -> Result<Option<StoredWrite<'a>>, AttemptError> {
        let Self { coordinator, installed, key, token, write, .. } = *self;
        self.refuse_if_replicas_are_full()?;
        let placement_epoch = installed.view.placement_epoch(token);
        let replica = &coordinator.quorum.replica;
        replica.data.prefetch([key]).await;
        let on_transactional_key = match write.causality {
            Causality::Overwrite if on_claim == OnClaim::Bypass => OnTransactionalKey::Overwrite,
            // A value that a transaction has written, or may have written, must be overwritten in a transaction.
            Causality::Overwrite => {
                let mark = replica.committer().wait_for_rollbacks().await;
                if replica.acceptor.is_written_by_undecided(token, key) {
                    return Ok(None);
                }
                OnTransactionalKey::Reject { mark }
            }
            // Wait for any undecided batch that writes the key, but ignore a timeout: too few replicas may be up to decide the
            // batch. The write then becomes a sibling of the batch's value.
            Causality::Context(_) => {
                let _ = replica.wait_until_readable(token, key).await;
                OnTransactionalKey::Overwrite
            }
        };
        let (guard, local) = replica.begin_write(token);
        let time_limit = coordinator.quorum.limits.request_timeout;
        // This waits only if the commit queue is full.
        let coordinated = timeout(
            time_limit,
            local.coordinate(key, write, placement_epoch, on_transactional_key, timestamp_mode),
        )
        .await;
        let error = match coordinated {
            Ok(Ok((CoordinatedWrite { encoded, object, written }, durable))) => {
                let newest = object.max_timestamp();
                let replication = self.replication(encoded, Some(durable), guard);
                return Ok(Some(StoredWrite { replication, written, newest, timestamp_mode, local, on_claim }));
            }
            Ok(Err(ReplicaError::TransactionalKey)) => None,
            Ok(Err(ReplicaError::Undecided)) => Some(AttemptError::Retry),
            Ok(Err(error)) => Some(error.into()),
            Err(_) => Some(RequestError::TimedOut(time_limit).into()),
        };
        local.not_stored();
        error.map_or(Ok(None), Err)
    }

    /// Fails if so many replicas have reported full disks that the write cannot get its quorum. If this node stored the write anyway,
    /// its outcome would be unknown, and only some reads would return it. A full disk still accepts deletions.
    fn refuse_if_replicas_are_full(&self) -> Result<(), RequestError> {
        let Self { coordinator, installed, token, write, options, .. } = *self;
        let peers = &coordinator.quorum.peers;
        if !peers.has_full_peers() || write.payload == Payload::Tombstone {
            return Ok(());
        }
        let is_full = |member| peers.by_index(member).is_some_and(|peer| peer.is_disk_full());
        let full = blocking_full_members(&installed.view, token, options.write, is_full);
        if full.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(full.into_iter().map(|member| installed.name(member))).join(", ");
        Err(RequestError::DiskFull(format!("disk full on {names}; writes resume when space is freed")))
    }

    fn replication(
        &self,
        object: Bytes,
        local_commit: Option<Submitted>,
        guard: OperationGuard,
    ) -> Arc<Replication> {
        let target = (self.token, self.key.clone());
        Replication::new(
            &self.coordinator.quorum,
            self.installed,
            target,
            object,
            self.options,
            local_commit,
            guard,
        )
    }

    /// Waits until a write whose replication has started may be acknowledged.
    pub(super) async fn finish_write(&self, stored: StoredWrite<'_>) -> Result<StepResult, AttemptError> {
        let Self { coordinator, key, token, write, .. } = *self;
        let StoredWrite { replication, written, newest, timestamp_mode, local, on_claim } = stored;
        let replica = &coordinator.quorum.replica;
        replication.wait_for_quorum().await?;
        local.replicated();
        // The other replicas may have reported a FLUSHDB with a later timestamp, which would hide the write.
        if written.timestamp <= replication.flush_time() {
            // A write that a flush hides is normally retried. A slow write must not be, because clients may have
            // read it before the flush, and it would take effect twice. It cannot be acknowledged either: if this
            // node's clock is behind, the flush may have come before the write.
            if replication.started.elapsed() >= replica.lifetimes.repetition_after_flush {
                return Err(outcome_unknown().into());
            }
            return Err(match timestamp_mode {
                TimestampMode::Local => AttemptError::Retry,
                TimestampMode::Proposed(_) | TimestampMode::Final(_) => {
                    AttemptError::TimestampRejected(replica.clock.now())
                }
            });
        }
        if on_claim == OnClaim::Reject && (replication.is_claimed() || replica.is_claimed(token, key)) {
            Box::pin(self.wait_for_transactions()).await?;
        }
        let future = replication.future_timestamp();
        if Some(future) > newest && write.causality == Causality::Overwrite {
            replica.clock.observe(future);
            let fetched = Box::pin(self.fetch_distant_value(future)).await;
            if fetched.map_err(AttemptError::after_unknown_outcome)? {
                return Ok(StepResult::Outdated(written, timestamp_mode, future));
            }
        }
        Ok(StepResult::Written(written))
    }

    /// Ensures that the next write of the key gets a later timestamp than `future`. Normally the clock has already
    /// advanced past `future`. But the clock ignores a timestamp beyond its drift limit, so in that case this node
    /// reads the value from a majority, and stores it locally. Returns `false` if the read finds no such value,
    /// which means that the value was never acknowledged.
    async fn fetch_distant_value(&self, future: Hlc) -> Result<bool, AttemptError> {
        let Self { coordinator, installed, key, token, .. } = *self;
        let replica = &coordinator.quorum.replica;
        if replica.clock.now() > future {
            return Ok(true);
        }
        let operation = replica.grace_period_guard();
        let found = coordinator.read(key.clone(), Consistency::majority(installed.view.ring().quorums)).await?;
        let is_found = found.max_timestamp() > Some(replica.clock.now());
        if is_found {
            let placement_epoch = installed.view.placement_epoch(token);
            replica.data.merge(&operation, token, key, found.encode(), placement_epoch).await?;
        }
        Ok(is_found)
    }

    /// Stores a write on fallbacks when no replica is reachable. The write is *blind*: this node has no copy of the key, so the
    /// value becomes a sibling of any values that the replicas have, and an overwrite hides them by its timestamp.
    async fn store_on_fallbacks(&self) -> Result<StepResult, AttemptError> {
        let Self { coordinator, key, write, timestamps, .. } = *self;
        let timestamp_mode = timestamps.local_mode();
        let guard = coordinator.quorum.replica.grace_period_guard();
        let CoordinatedWrite { encoded, written, .. } =
            coordinator.quorum.replica.data.coordinate_blind(key, write, timestamp_mode)?;
        let timestamped_at = Instant::now();
        let replication = self.replication(encoded, /* no_local_copy */ None, guard);
        replication.start();
        replication.wait_for_quorum().await?;
        if replication.is_claimed() {
            self.wait_for_transactions().await?;
        }
        // A later deletion would find no value on the replicas, and so would backdate its tombstone. Delay the
        // acknowledgement until even a backdated tombstone would replace this write. The extra millisecond
        // covers the fraction of a millisecond in a timestamp. The wait also keeps a blind overwrite from
        // hiding a later put whose coordinator has a slower clock.
        sleep_until(timestamped_at + Duration::from_millis(BACKDATING_MS + 1)).await;
        Ok(StepResult::Written(written))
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
