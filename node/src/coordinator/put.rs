//! A plain write, from the client's request until a quorum has it.
//!
//! A replica of the key coordinates it: it stores the new object (`replica/update.rs`) and sends it to the other replicas (`replicate`). A
//! node that is not a replica forwards the write to one, and repeats it at the next if there is no answer (`timestamps`). A value that a
//! transaction has written is replaced in a transaction.

use super::attempt::{AttemptError, forward_timeout};
use super::forward::unreachable;
use super::get::undecodable;
use super::replicate::Replication;
use super::slot::Transaction;
use super::timestamps::{SharedTimestamp, Timestamps};
use super::{Causality, Consistency, Coordinator, RequestError, Write, Written};
use crate::fault_injection;
use crate::replica::{Coordinated, ReplicaError, Transactions};
use crate::ring_state::Installed;
use annulus_proto::v1::{Coordinate, coordinate, request::Operation};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::hlc::Hlc;
use dynamo::object::{Change, Condition, Context, Expiry, Outcome, Payload, original_string};
use std::sync::Arc;
use tokio::time::timeout;

/// A write that this node has coordinated.
struct WrittenHere {
    written: Written,
    /// The timestamp of a later value at another replica, if a clock that is ahead has given it. That value may have been acknowledged before
    /// this write began.
    dated_ahead: Option<Hlc>,
}

impl Coordinator {
    /// Coordinates the write here if this node is a replica of the key, else forwards it to one. A replica forwards it too, if another one can
    /// be reached, while its disk is full or it is still being filled: then it does not know what the write replaces.
    ///
    /// `shared`: the timestamp of the command, if the write has to share it with others.
    pub(super) async fn write(
        &self,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        shared: Option<SharedTimestamp>,
    ) -> Result<Written, RequestError> {
        self.check_key(key)?;
        if let Payload::Bytes(value) = &write.payload {
            self.check_value(value.len())?;
        }
        let replica = &self.parts.replica;
        let timestamps = Timestamps::new(replica, &write.payload, shared);
        let attempt = || async {
            let written = self.try_write(key, write, options, &timestamps).await;
            if let Err(AttemptError::Overdue(latest)) = written {
                timestamps.refused(replica, latest)?;
            }
            written.map_err(|error| if timestamps.may_be_applied() { error.after_unknown() } else { error })
        };
        let written = self.retry_on_new_ring(attempt).await?;
        // As after a long pause of this node. Transactions that did not see the write may have been dated after it.
        if timestamps.age() >= replica.write_lifetime() {
            return Err(RequestError::TimedOut(self.parts.limits.request_timeout));
        }
        Ok(written)
    }

    async fn try_write(
        &self,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        let installed = self.installed()?;
        let placement = installed.placement(installed.view.token(key));
        let serves = installed.me.is_some_and(|me| placement.serves(me));
        if !serves || !self.parts.replica.committer().has_room() {
            let (holders, message) = (placement.holders(), to_message(write, options));
            // A write with a context is not sent twice: the second value would become a sibling of the first.
            let is_repeatable =
                write.causality == Causality::Overwrite || fault_injection::is("context-write-sent-again");
            let repeatable = is_repeatable.then_some(timestamps);
            // Boxed, so that a write which is coordinated here is no larger for it.
            let timeout = self.parts.limits.request_timeout;
            match Box::pin(self.in_time(self.forward(&installed, &holders, key, &message, repeatable, timeout)))
                .await?
            {
                Some(done) => {
                    let (timestamp, context) = (Hlc(done.timestamp), Context::decode_of_node(&done.context));
                    // Else a clock that is behind here would have holders refuse the next write.
                    self.parts.replica.observe(timestamp);
                    let context = context.map_err(undecodable)?;
                    return Ok(Written { timestamp, context, existed: done.existed });
                }
                // No replica has answered. A guest gives up: the removal of tombstones waits only for members, so its hints could
                // bring deleted keys back. A holder coordinates the write after all, and another member leaves it with fallbacks.
                None if installed.me.is_none() => return Err(unreachable(&installed, &holders).into()),
                None if installed.me.is_some_and(|me| placement.names(me)) => {}
                None => {
                    let kept = self.keep_at_fallbacks(&installed, key, write, options, timestamps.here());
                    return Box::pin(kept).await;
                }
            }
        }
        self.coordinate(&installed, key, write, options, timestamps).await
    }

    /// Coordinates a write as a replica of its key.
    pub(super) async fn coordinate(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        match self.coordinate_here(installed, key, write, options, timestamps.here(), false).await? {
            Some(written) => Ok(written),
            // Boxed, so that a write of a key without transactions is no larger for it.
            None => Box::pin(self.overwrite_in_transaction(installed, key, write, options, timestamps)).await,
        }
    }

    /// Stores a write here and sends it to the other holders. `None`: it is not done, since a transaction has written the key; that is not
    /// checked `despite_transactions`.
    async fn coordinate_here(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        dating: Dating,
        despite_transactions: bool,
    ) -> Result<Option<Written>, AttemptError> {
        let once = || self.coordinate_once(installed, key, write, options, dating, despite_transactions);
        let Some(WrittenHere { written, dated_ahead }) = once().await? else { return Ok(None) };
        match (dated_ahead, dating) {
            (None, _) => Ok(Some(written)),
            (Some(ahead), Dating::Proposed(_) | Dating::Final(_)) => Err(AttemptError::Overdue(ahead)),
            (Some(_), Dating::Within(_)) => {
                // Twice is enough: this node's clock has now passed all that was acknowledged before the write began.
                let again = Box::pin(once()).await.map_err(AttemptError::after_unknown)?;
                Ok(again.map(|again| Written { existed: written.existed, ..again.written }))
            }
        }
    }

    async fn coordinate_once(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        dating: Dating,
        despite_transactions: bool,
    ) -> Result<Option<WrittenHere>, AttemptError> {
        let token = installed.view.token(key);
        let placement_epoch = installed.view.placement_epoch(token);
        let replica = &self.parts.replica;
        replica.prefetch([key]).await;
        let transactions = match write.causality {
            Causality::Overwrite if despite_transactions => Transactions::Ignored,
            // What a transaction has written, or may have, is replaced by another one.
            Causality::Overwrite => {
                let failed_commits = replica.after_failures().await;
                if replica.is_written_by_undecided(token, key) {
                    return Ok(None);
                }
                Transactions::Refuse { failed_commits }
            }
            // It waits for an undecided batch only for a while, and then becomes a sibling: too few holders may be there to decide.
            Causality::Context(_) => {
                let _ = replica.wait_until_readable(key).await;
                Transactions::Ignored
            }
        };
        // No tombstone is removed until this operation has ended: a copy on its way could bring the key back.
        let (operation, failed_commits) = (replica.begin_operation(), replica.failed_commits());
        let unreplicated = replica.begin_unreplicated(token);
        // It waits only if the commit queue is full.
        let coordinated = self.in_time(async {
            match replica.coordinate(token, key, write, placement_epoch, transactions, dating).await {
                Err(ReplicaError::OfTransactions) => Ok(None),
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
        let Coordinated { encoded, object, timestamp, existed } = coordinated;
        let written = Written { timestamp, context: object.context(), existed };
        let (installed, durable) = (installed.clone(), Some(durable));
        let replication = Replication::begin(self, installed, key.clone(), encoded, options, durable, operation);
        replication.wait_for_quorum().await?;
        unreplicated.end();
        if replica.failed_commits() != failed_commits && !fault_injection::is("own-failure-forgotten") {
            // The write may be at other holders only, so this node must not read alone.
            replica.read_leases.drop_all();
        }
        // The other replicas may have reported a FLUSHDB with a later timestamp, which would hide the write.
        if replica.is_flushed(key, timestamp) {
            return Err(match dating {
                Dating::Within(_) => AttemptError::Retry,
                Dating::Proposed(_) | Dating::Final(_) => AttemptError::Overdue(replica.now()),
            });
        }
        let is_later = |ahead: &Hlc| {
            Some(*ahead) > object.max_timestamp()
                && write.causality == Causality::Overwrite
                && !fault_injection::is("dated-ahead-ignored")
        };
        let dated_ahead =
            Some(replication.dated_ahead()).filter(is_later).inspect(|ahead| replica.observe(*ahead));
        Ok(Some(WrittenHere { written, dated_ahead }))
    }

    /// Replaces what transactions have written by another one, so that it comes before or after each of them. Without a
    /// majority, where fallbacks may stand in, it is written like any other value.
    async fn overwrite_in_transaction(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        timestamps: &Timestamps,
    ) -> Result<Written, AttemptError> {
        let bytes = match &write.payload {
            Payload::Bytes(value) => Some(original_string(value)),
            Payload::Tombstone => None,
        };
        let expiry = Expiry::At(write.expires_at_ms);
        let change = Change::Replace { bytes, expiry, only: Condition::Always, read: false };
        let (keys, transaction) = ([key.clone()], Transaction::change(change, options));
        let limits = &self.parts.limits;
        let is_sloppy = installed.view.ring().quorums.sloppy && !options.strict;
        // Shorter than the timeout of a node that has forwarded the write here, so that it does not repeat it at another replica.
        let limit = if is_sloppy { forward_timeout(limits) * 3 / 4 } else { limits.request_timeout };
        let transaction = self.retry_on_new_ring(|| async {
            match self.try_transaction(&keys, &transaction, Some(timestamps)).await {
                // The write begins anew.
                Err(AttemptError::Overdue(given)) => Ok(Err(given)),
                outcome => outcome.map(Ok),
            }
        });
        match timeout(limit, transaction).await.unwrap_or(Err(RequestError::TimedOut(limit))) {
            Ok(Ok(outcome)) => {
                let outcome = Outcome::decode(outcome).map_err(undecodable)?;
                if let Outcome::Refused(refusal) = outcome {
                    return Err(RequestError::Invalid(refusal.to_string()).into());
                }
                let existed = matches!(outcome, Outcome::Replaced { existed: true, .. });
                Ok(Written { timestamp: Hlc::default(), context: Context::default(), existed })
            }
            Ok(Err(given)) => Err(AttemptError::Overdue(given)),
            Err(RequestError::Unavailable { .. } | RequestError::Uncertain(_) | RequestError::TimedOut(_))
                if is_sloppy =>
            {
                let written = self.coordinate_here(installed, key, write, options, timestamps.here(), true).await;
                written.map_err(AttemptError::after_unknown)?.ok_or(AttemptError::Retry)
            }
            // The same once more does no harm.
            Err(RequestError::Uncertain(missing)) => {
                Err(RequestError::Unavailable { got: 0, need: 1, missing }.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Keeps a write for replicas none of which can be reached: the value stands beside whatever they have.
    async fn keep_at_fallbacks(
        &self,
        installed: &Arc<Installed>,
        key: &Bytes,
        write: &Write,
        options: Consistency,
        dating: Dating,
    ) -> Result<Written, AttemptError> {
        let operation = self.parts.replica.begin_operation();
        let Coordinated { encoded, object, timestamp, .. } =
            self.parts.replica.coordinate_blind(key, write, dating)?;
        let (installed, key) = (installed.clone(), key.clone());
        Replication::begin(self, installed, key, encoded, options, None, operation).wait_for_quorum().await?;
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
        replicas: u32::from(options.write.unwrap_or(0)),
        strict: options.strict,
        ..Coordinate::default()
    })
}
