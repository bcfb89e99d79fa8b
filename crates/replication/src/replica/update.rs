//! Local writes: merges objects from other replicas, coordinates plain writes, and computes the results of transactions.

use super::objects::NewValue;
use super::storage_key::temporary_key;
use super::{ObjectStats, Replica, ReplicaError, RollbackMark};
use crate::fault_injection;
use crate::storage::{Purpose, Submitted};
use annulus_store::{Causality, Write, Written, is_page};
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{Actor, Change, CodecError, Context, Dot, Object, Outcome, Payload, Value, WriteContext};
use dynamo::ring::{DATA_LEVEL_CLAIMS, DATA_LEVEL_MARKED_OVERWRITES};
use dynamo::timestamping::TimestampMode;
use dynamo::token::Token;
use std::sync::atomic::Ordering;

/// A coordinator adds no sibling beyond this size of its copy. Concurrent writes can still make the merged object larger.
const SIBLINGS_BYTES_MAX: usize = 32 << 20;

/// The wall time to pass to a *stopped clock*: a copy of the node's hybrid logical clock that a transaction takes before it reads.
/// Zero keeps that clock from advancing with real time.
const STOPPED_WALL_MS: u64 = 0;

/// How long after the repair of a page its slot is scanned for unused pages. One scan then covers many repairs.
const REPAIRED_PAGE_SCAN_DELAY_MS: u64 = 5_000;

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

/// How another replica's object has reached this node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// In a request of its own. The purpose determines whether a full disk accepts it.
    Request(Purpose),
    /// In a page of many objects. They share commits, and do not displace the objects that clients use from the cache. The purpose
    /// determines whether a full disk accepts them. A deleted, expired or flushed object always counts as a deletion.
    Pull(Purpose),
}

impl Replica {
    /// Merges another replica's object into the local copy. Returns a future that resolves when the result is durable, or `None`
    /// if `incoming` contains nothing new.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub async fn merge(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        self.prefetch([key]).await;
        self.merge_from(Origin::Request(Purpose::NewData), token, key, incoming, placement_epoch).await
    }

    /// Like [`Replica::merge`], for any origin. The caller must [prefetch](Replica::prefetch) the key.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub(crate) async fn merge_from(
        &self,
        origin: Origin,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let object = Object::decode(incoming.clone())?;
        if object.is_transactional() && !fault_injection::is_enabled("archive-cut-admits-repairs") {
            self.pauses.defer_while(|| true).await;
        }
        let (purpose, is_pulled) = match origin {
            Origin::Request(purpose) => (purpose, false),
            Origin::Pull(purpose) => (purpose, true),
        };
        let is_fill = purpose == Purpose::Rebalancing && self.is_filling(token);
        let purpose = self.purpose_of_object(key, &object, purpose);
        let reservation = self.committer().reserve_for(purpose, key.len() + incoming.len()).await?;
        let reservation = if is_fill { reservation.unlogged() } else { reservation };
        let reservation = if is_pulled { reservation.deferred() } else { reservation };
        let ((), submitted) = self.objects.update(&temporary_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let Some(merged) = self.merged(token, key, current, incoming, &object)? else {
                return Ok((None, ()));
            };
            // Schedule garbage collection if a flush hides the object.
            self.mark_if_hidden(token.slot(), key, object.max_timestamp());
            // Transactions write pages, so this page comes from a repair. Its collection may have been deleted long ago.
            if is_page(key) && object.visible_ignoring_expiry().is_some() {
                self.counters.schedule_scan(token.slot().into(), self.now_ms() + REPAIRED_PAGE_SCAN_DELAY_MS);
            }
            Ok::<_, ReplicaError>((Some(NewValue { is_cached: !is_pulled, ..merged }), ()))
        })?;
        // Advance the clock past the object's timestamps.
        self.observe_object(&object);
        if submitted.is_some() {
            // Invalidate client-side caches.
            self.change_tracker.record(key);
        }
        Ok(submitted)
    }

    /// Like [`Replica::merge`], for a hint that a full disk has refused. It may use a part of the reserve, and an object that this node
    /// already has needs no space.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub(crate) async fn merge_refused_hint(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        self.prefetch([key]).await;
        let local = self.objects.read(&temporary_key(token, key))?.map(|stored| Object::decode(stored.value));
        let (local, object) = (local.transpose()?.unwrap_or_default(), Object::decode(incoming.clone())?);
        let is_new = local.merge(&object).without_lost_overwrites() != local;
        let purpose = if is_new { Purpose::Handoff } else { Purpose::Deletion };
        self.merge_from(Origin::Request(purpose), token, key, incoming, placement_epoch).await
    }

    /// Merges another replica's object into the local copy, and waits until the result is durable.
    ///
    /// # Errors
    /// [`ReplicaError`]. After a disk failure, the object may have been stored.
    pub async fn store(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<(), ReplicaError> {
        match self.merge(token, key, incoming, placement_epoch).await? {
            Some(durable) => Ok(durable.await?),
            None => Ok(()),
        }
    }

    /// Returns the encoded result of merging another replica's object with the local copy, `current`. Returns `None` if the other
    /// object contains nothing new. `incoming` is that object's encoding, and `object` its decoded form. Hold the key's lock.
    pub(super) fn merged(
        &self,
        token: Token,
        key: &[u8],
        current: Option<Bytes>,
        incoming: Bytes,
        object: &Object,
    ) -> Result<Option<NewValue>, CodecError> {
        // `invalidate_returned` stops this node from reusing one of its actors if `object` has dots of that actor that the local copy
        // lacks. Reusing the actor could repeat a dot.
        let Some(current) = current else {
            self.actors.invalidate_returned(token, None, object.counters());
            return Ok(Some(new_value(key, None, object, incoming)));
        };
        if current == incoming {
            return Ok(None);
        }
        let (local_bytes, local) = (current.len(), Object::decode(current)?);
        self.actors.invalidate_returned(token, Some(&local), object.counters());
        // The stored value may be from before a restart, or from a time at which this node's own clock was ahead.
        if let Some(stored) = local.max_timestamp().filter(|&stored| Some(stored) > object.max_timestamp()) {
            self.future_timestamps.record(stored, self.now_ms());
        }
        let mut merged = local.merge(object);
        // The next two blocks are deliberate bugs that tests can enable, to verify that they detect them.
        if fault_injection::is_enabled("merge-drops-sibling") && local.max_timestamp() < object.max_timestamp() {
            merged = object.clone();
        }
        if let Some(change) = fault_injection::after_merge(&local, object) {
            let context = self.transaction_write_context(
                self.transaction_actor(),
                &mut self.stopped_clock(),
                merged.max_timestamp(),
            );
            let changed = merged.change(&change, context);
            merged = changed.0.unwrap_or(merged);
        }
        // The merge may have restored version vector entries that were recently pruned, so prune them again.
        merged = self.recently_pruned.reapply(key, merged).without_lost_overwrites();
        if merged == local {
            return Ok(None);
        }
        let encoded = if merged == *object { incoming } else { merged.encode() };
        Ok(Some(new_value(key, Some((&local, local_bytes)), &merged, encoded)))
    }

    /// Coordinates a client's write on a replica of the key: assigns a dot, discards the values that the write replaces, and
    /// queues the result. The [`Submitted`] resolves when the local copy is durable.
    ///
    /// `mode` says how the write gets its timestamp. With `Within`, this node assigns one. A `Proposed` timestamp is rejected if the key
    /// has a later value. A write with a `Final` timestamp is instead *superseded* by a later value: the object is stored again
    /// unchanged, because a quorum must have that later value before the write is acknowledged.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub async fn coordinate(
        &self,
        token: Token,
        key: &[u8],
        write: &Write,
        placement_epoch: u64,
        on_transactional: OnTransactionalKey,
        mode: TimestampMode,
    ) -> Result<(CoordinatedWrite, Submitted), ReplicaError> {
        let purpose = if write.payload == Payload::Tombstone { Purpose::Deletion } else { Purpose::NewData };
        let reservation = self.committer().reserve_for(purpose, write_bytes(key, write)).await?;
        // With `Overwrite`, an undecided batch may also write the key. This write needs a later timestamp than the batch, so that it
        // wins even if the batch is decided afterwards.
        let undecided_timestamp = match on_transactional {
            OnTransactionalKey::Overwrite => self.undecided_timestamp(token, key)?,
            OnTransactionalKey::Reject { .. } => None,
        };
        let (written, durable) = self.objects.update(&temporary_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let bytes_before = current.as_ref().map_or(0, Bytes::len);
            let before = current.map(Object::decode).transpose()?;
            if let OnTransactionalKey::Reject { mark } = on_transactional {
                if before.as_ref().is_some_and(Object::is_transactional) {
                    return Err(ReplicaError::TransactionalKey);
                }
                if self.has_failed_since(mark) {
                    return Err(ReplicaError::Undecided);
                }
            }
            let result = self.apply_write(Some(token), key, before.as_ref(), undecided_timestamp, write, mode)?;
            self.mark_if_hidden(token.slot(), key, result.object.max_timestamp());
            let before = before.as_ref().map(|before| (before, bytes_before));
            Ok::<_, ReplicaError>((Some(new_value(key, before, &result.object, result.encoded.clone())), result))
        })?;
        self.change_tracker.record(key);
        // The closure always stores a value, so `durable` is never `None`, and this error cannot occur.
        Ok((written, durable.ok_or(ReplicaError::RingChanged)?))
    }

    /// Whether a transaction has written or claimed a key, or may be about to. Always `false` below [`DATA_LEVEL_CLAIMS`].
    #[must_use]
    pub(crate) fn is_claimed(&self, token: Token, key: &[u8]) -> bool {
        let is_stored = || {
            let stored = self.objects.read(&temporary_key(token, key)).ok().flatten();
            stored
                .and_then(|stored| Object::decode(stored.value).ok())
                .is_some_and(|object| object.is_transactional())
        };
        // A batch moves from the record to the data, so check them in that order.
        self.data_level() >= DATA_LEVEL_CLAIMS && (self.is_written_by_undecided(token, key) || is_stored())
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
        let (token, stored, undecided_timestamp) = (None, None, None);
        self.apply_write(token, key, stored, undecided_timestamp, write, mode)
    }

    /// Returns a new actor for the transactions of one Paxos ballot. Plain writes never use that actor.
    #[must_use]
    pub(crate) fn transaction_actor(&self) -> Actor {
        self.actors.new_transaction_actor()
    }

    /// Returns the write context for a transaction's actor. Its timestamp comes from a [stopped clock](Replica::stopped_clock),
    /// and is later than `newest`, the newest timestamp among the transaction's keys.
    #[must_use]
    pub(crate) fn transaction_write_context(
        &self,
        actor: Actor,
        clock: &mut Clock,
        newest: Option<Hlc>,
    ) -> WriteContext {
        let timestamp = clock.next_after(STOPPED_WALL_MS, newest.unwrap_or_default());
        WriteContext { actor, timestamp, now_ms: self.now_ms(), level: self.data_level() }
    }

    /// Computes the result of a change in a transaction, using a [stopped clock](Replica::stopped_clock), without storing it.
    /// Rejects the change if the object would become too large.
    ///
    /// If `earliest` is set, the result is *backdated*: it gets the lowest timestamp that is later than the input object's and is at
    /// least `earliest`. A concurrent plain write that the transaction did not see then wins over the result.
    ///
    /// # Errors
    /// [`ReplicaError::TimestampRejected`].
    pub(crate) fn change_in_transaction(
        &self,
        (key, before): (&[u8], &Object),
        change: &Change,
        actor: Actor,
        clock: &mut Clock,
        mode: TimestampMode,
        earliest: Option<Hlc>,
    ) -> Result<(Option<Object>, Outcome), ReplicaError> {
        let now_ms = self.now_ms();
        let Some(assigned) = self.timestamp_for_change(key, before, clock, mode)? else {
            // The change is a plain write that a later value supersedes. Report success, and store nothing.
            let existed = before.visible(now_ms).is_some();
            return Ok((None, Outcome::Replaced { done: true, existed, before: None }));
        };
        // When a transaction's actor first writes a key, its counter starts at the write's timestamp. The actor then cannot repeat a dot
        // that it used before the key was deleted and garbage-collected. That works only if the actor's timestamps never decrease. A
        // plain write that runs as a transaction may bring an old timestamp, so take a new one from the clock.
        let timestamp =
            if mode.timestamp().is_some() { clock.next_after(STOPPED_WALL_MS, assigned) } else { assigned };
        let (object, outcome) =
            before.change(change, WriteContext { actor, timestamp, now_ms, level: self.data_level() });
        // Backdate such a plain write to its own timestamp.
        let earliest = mode.timestamp().map(|_| assigned).or(earliest);
        let object = object.map(|object| match earliest {
            Some(earliest) => object.backdated(actor, before, earliest),
            None => object,
        });
        Ok(match object.as_ref().map_or(Ok(()), |object| self.bounds.check(object)) {
            Ok(()) => (object, outcome),
            Err(refusal) => (None, Outcome::Refused(refusal)),
        })
    }

    /// Returns the part of a client's context that its write still has to apply. Fails if the write would leave a collection.
    fn context_for_put(&self, key: &[u8], before: &Object, context: &Context) -> Result<Context, ReplicaError> {
        let now_ms = self.now_ms();
        if before.is_collection(now_ms) {
            let unflushed = self.without_flushed(key, before.clone());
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
        let now_ms = self.now_ms();
        let is_live = if context.is_some() { before.is_live_at(now_ms) } else { before.visible(now_ms).is_some() };
        let existed = is_live && !self.is_flushed(key, before);
        let assigned = self.timestamp_for_write(key, before, undecided_timestamp, mode)?;
        let timestamp = assigned.or(mode.timestamp()).unwrap_or_default();
        // The write is superseded if `assigned` is `None`. If the key has an object, return it unchanged. If it has none, a flush
        // superseded the write: create the value anyway, and the flush hides it.
        if assigned.is_none() && stored.is_some() {
            let written = Written { timestamp, context: Context::default(), existed };
            return Ok(CoordinatedWrite { object: before.clone(), encoded: before.encode(), written });
        }
        // Advance the clock past the write's timestamp.
        self.observe(timestamp);
        let is_overwrite = (write.causality == Causality::Overwrite
            || fault_injection::is_enabled("context-writes-marked-as-overwrites"))
            && self.data_level() >= DATA_LEVEL_MARKED_OVERWRITES
            && !fault_injection::is_enabled("overwrites-not-marked");
        let value =
            Value { timestamp, expires_at_ms: write.expires_at_ms, payload: write.payload.clone(), is_overwrite };
        let actor = match token {
            Some(token) => self.actors.actor_for_write(token, stored, context.as_ref()),
            None if is_overwrite => self.actors.new_actor().blind(),
            None => self.actors.new_actor(),
        };
        let (object, replaced) = match context {
            None => (before.overwrite(actor, value), before.context()),
            Some(context) => (before.put(actor, &context, value), context),
        };
        let (siblings, encoded) = (object.sibling_count(), object.encode());
        let is_over_limit = siblings > self.siblings_max || (siblings > 1 && encoded.len() > SIBLINGS_BYTES_MAX);
        // Concurrent coordinators can exceed the limits together. A write that merges some of the siblings is then still accepted.
        if is_over_limit && siblings >= before.sibling_count() {
            self.siblings_refused.fetch_add(1, Ordering::Relaxed);
            return Err(ReplicaError::TooManySiblings { siblings: before.sibling_count() });
        }
        let context = replaced.after_write(Dot { actor, counter: object.counter_of(actor) });
        Ok(CoordinatedWrite { object, encoded, written: Written { timestamp, context, existed } })
    }
}

/// Describes the replacement of an object, which is given with its encoded size, by `after`, whose encoding is `encoded`.
fn new_value(key: &[u8], before: Option<(&Object, usize)>, after: &Object, encoded: Bytes) -> NewValue {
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
