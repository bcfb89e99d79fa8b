//! Applies a client's plain write on its coordinator: gives it a dot and a timestamp, and discards the values that it replaces.

use super::ObjectStore;
use crate::invariant::Invariant;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::temporary_key;
use crate::replica::summary::ObjectStats;
use crate::replica::table::NewValue;
use crate::storage::{Purpose, RollbackMark, Submitted};
use annulus_store::{Causality, Write, Written};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Context, Dot, Object, Payload, SiblingLimits, Value};
use dynamo::timestamping::TimestampMode;
use dynamo::token::Token;
use std::sync::atomic::Ordering;

/// A coordinator lets the values of a key grow to this total size. Concurrent writes can still make the merged object larger.
const SIBLINGS_BYTES_MAX: usize = 32 << 20;

/// The result of coordinating a write.
pub struct CoordinatedWrite {
    /// The encoded object after the write, which is sent to the other replicas.
    pub encoded: Bytes,
    /// The decoded object.
    pub object: Object,
    /// The result for the client.
    pub written: Written,
}

/// How to handle a plain write to a key that a transaction has written.
#[derive(Clone, Copy, Debug)]
pub enum OnTransactionalKey {
    /// Store the write anyway.
    Overwrite,
    /// Reject the write.
    Reject {
        /// Taken before the caller checked that no undecided batch writes the key. A rollback invalidates that check.
        mark: RollbackMark,
    },
}

impl ObjectStore {
    /// Stores a client's write. Only `LocalWrite::coordinate` calls this, and describes it. `undecided_timestamp` returns the newest
    /// timestamp that an undecided batch writes to the key.
    pub(in crate::replica) async fn coordinate(
        &self,
        (token, key): (Token, &[u8]),
        write: &Write,
        placement_epoch: u64,
        on_transactional: OnTransactionalKey,
        mode: TimestampMode,
        undecided_timestamp: impl FnOnce() -> Result<Option<Hlc>, ReplicaError>,
    ) -> Result<(CoordinatedWrite, Submitted), ReplicaError> {
        let purpose = if write.payload == Payload::Tombstone { Purpose::Deletion } else { Purpose::NewData };
        let reservation = self.table.committer.reserve_for(purpose, write_bytes(key, write)).await?;
        // With `Overwrite`, an undecided batch may also write the key. This write needs a later timestamp than the batch, so that it
        // wins even if the batch is decided afterwards.
        let undecided_timestamp = match on_transactional {
            OnTransactionalKey::Overwrite => undecided_timestamp()?,
            OnTransactionalKey::Reject { .. } => None,
        };
        let (written, durable) = self.table.update(&temporary_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let bytes_before = current.as_ref().map_or(0, Bytes::len);
            let before = current.map(Object::decode).transpose()?;
            if let OnTransactionalKey::Reject { mark } = on_transactional {
                if before.as_ref().is_some_and(Object::is_transactional) {
                    return Err(ReplicaError::TransactionalKey);
                }
                if self.table.committer.has_failed_since(mark) {
                    return Err(ReplicaError::Undecided);
                }
            }
            let result = self.apply_write(Some(token), key, before.as_ref(), undecided_timestamp, write, mode)?;
            self.flushes.mark_if_hidden(token.slot(), key, result.object.max_timestamp());
            let before = before.as_ref().map(|before| (before, bytes_before));
            Ok::<_, ReplicaError>((Some(new_value(key, before, &result.object, result.encoded.clone())), result))
        })?;
        self.observers.change_tracker.record(key);
        Ok((written, durable.ok_or_else(|| Invariant::WriteHasCommit.fail())?))
    }

    /// Coordinates a write for a key that this node does not replicate. Nothing is read or stored locally, so the write becomes a
    /// sibling of any values on the replicas. An overwrite hides the earlier ones.
    ///
    /// # Errors
    /// [`ReplicaError`].
    pub(crate) fn coordinate_blind(
        &self,
        key: &[u8],
        write: &Write,
        mode: TimestampMode,
    ) -> Result<CoordinatedWrite, ReplicaError> {
        self.apply_write(
            /* token */ None, key, /* stored */ None, /* undecided_timestamp */ None, write, mode,
        )
    }

    /// Returns a new actor for the transactions of one Paxos ballot. Plain writes never use that actor.
    #[must_use]
    pub(crate) fn transaction_actor(&self) -> Actor {
        self.actors.new_transaction_actor()
    }

    /// Returns the part of a client's context that its write still has to apply. Fails if the key holds a
    /// collection that the context does not replace.
    fn context_for_put(&self, key: &[u8], before: &Object, context: &Context) -> Result<Context, ReplicaError> {
        let now_ms = self.clock.now_ms();
        if before.is_collection(now_ms) {
            let unflushed = self.flushes.without_flushed(key, before.clone());
            if unflushed.with_context(context).is_collection(now_ms) {
                return Err(ReplicaError::WrongType);
            }
        }
        Ok(self.recently_pruned.remove_from(key, before, context))
    }

    /// Computes the object that results from a plain write, without storing it. `token` is `None` if the write is blind.
    fn apply_write(
        &self,
        token: Option<Token>,
        key: &[u8],
        stored: Option<&Object>,
        undecided_timestamp: Option<Hlc>,
        write: &Write,
        mode: TimestampMode,
    ) -> Result<CoordinatedWrite, ReplicaError> {
        let empty = Object::default();
        let before = stored.unwrap_or(&empty);
        let context = match &write.causality {
            Causality::Overwrite => None,
            Causality::Context(context) => Some(self.context_for_put(key, before, context)?),
        };
        let now_ms = self.clock.now_ms();
        let is_live = if context.is_some() { before.is_live_at(now_ms) } else { before.visible(now_ms).is_some() };
        let existed = is_live && !self.flushes.is_flushed(key, before);
        let assigned = self.timestamper.timestamp_for_write(key, before, undecided_timestamp, mode)?;
        let timestamp = assigned.or(mode.timestamp()).unwrap_or_default();
        // The write is superseded if `assigned` is `None`. If the key has an object, return it unchanged. If it has none, a flush
        // superseded the write: create the value anyway, and the flush hides it.
        if assigned.is_none() && stored.is_some() {
            let written = Written { timestamp, context: Context::default(), existed };
            return Ok(CoordinatedWrite { object: before.clone(), encoded: before.encode(), written });
        }
        // Advance the clock past the write's timestamp.
        self.clock.observe(timestamp);
        let is_overwrite = write.causality == Causality::Overwrite;
        let value =
            Value { timestamp, expires_at_ms: write.expires_at_ms, payload: write.payload.clone(), is_overwrite };
        let trimmed = context.as_ref().and_then(|_| self.make_room(key, before, &write.payload, now_ms));
        let before = trimmed.as_ref().unwrap_or(before);
        let actor = match token {
            Some(token) => self.actors.actor_for_write(token, stored.and(Some(before)), context.as_ref()),
            None if is_overwrite => self.actors.new_actor().blind(),
            None => self.actors.new_actor(),
        };
        let (object, replaced) = match context {
            None => (before.overwrite(actor, value), before.context()),
            Some(context) => (before.put(actor, &context, value), context),
        };
        // A deletion is never refused. At the limits, it replaces the earlier deletions.
        if trimmed.is_some() && write.payload != Payload::Tombstone {
            self.sibling_limits().check_put(before, &object, now_ms).map_err(|siblings| {
                self.siblings_refused.fetch_add(1, Ordering::Relaxed);
                ReplicaError::TooManySiblings { siblings }
            })?;
        }
        let counter = object.counter_of(actor);
        Invariant::WriteRaisesCounter.require(counter > before.counter_of(actor))?;
        let context = replaced.after_write(Dot { actor, counter });
        Ok(CoordinatedWrite { encoded: object.encode(), object, written: Written { timestamp, context, existed } })
    }

    fn sibling_limits(&self) -> SiblingLimits {
        SiblingLimits { count_max: self.siblings_max, bytes_max: SIBLINGS_BYTES_MAX }
    }

    /// If an object has reached the limits for siblings, returns it without its flushed and obsolete siblings.
    /// Below the limits, these siblings are kept, so that one node with a wrong clock does not destroy values.
    fn make_room(&self, key: &[u8], object: &Object, added: &Payload, now_ms: u64) -> Option<Object> {
        let trim = || self.flushes.without_flushed(key, object.clone()).with_room_for(added, now_ms);
        self.sibling_limits().are_reached(object, added).then(trim)
    }
}

/// Describes the replacement of an object, which is given with its encoded size, by `after`, whose encoding is `encoded`.
pub(super) fn new_value(key: &[u8], before: Option<(&Object, usize)>, after: &Object, encoded: Bytes) -> NewValue {
    let before = before.map(|(object, bytes)| ObjectStats::of(key, object, bytes)).unwrap_or_default();
    NewValue { stats: Some([before, ObjectStats::of(key, after, encoded.len())]), encoded, is_cached: true }
}

/// Returns the approximate size of a write in the commit queue.
fn write_bytes(key: &[u8], write: &Write) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    let payload = match &write.payload {
        Payload::Bytes(bytes) => bytes.len(),
        Payload::Tombstone => 0,
    };
    key.len() + payload + OVERHEAD_BYTES
}
