//! Assigns timestamps to plain writes and transactions from this node's clock. The rules are in `dynamo::timestamping`.
//!
//! The node that receives a plain write from a client *proposes* a timestamp, which a replica rejects if it has a later value. A
//! timestamp becomes *final* once it is known to be later than every write that was acknowledged before this write started. If a
//! replica has a still later value, the write is *superseded*: the replica keeps its value, and acknowledges the write.
//!
//! A transaction's result is *backdated*: its timestamp is just after that of the value it read, not the time of its execution. A
//! concurrent plain write that the transaction did not see is then ordered after the result, instead of being overwritten by it.

use crate::invariant::Invariant;
use crate::replica::error::ReplicaError;
use crate::replica::flush::Flushes;
use crate::replica::time::{NodeClock, millis};
use crate::timing::{PROPOSAL_AGE_MAX_MS, SKEW_TOLERANCE_MS};
use annulus_store::ObjectBounds;
use annulus_store::config::Limits;
use annulus_store::database::Database;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{Actor, Change, Object, Outcome, WriteContext};
use dynamo::timestamping::{StoredTimestamps, TimestampMode, Verdict};
use std::sync::Arc;
use std::time::Duration;

/// The wall time to pass to a [stopped clock](NodeClock::stopped), which keeps it from advancing with real time.
const STOPPED_WALL_MS: u64 = 0;

/// Decides the timestamps of writes.
pub struct Timestamper {
    write_lifetime_ms: u64,
    /// The size limits of an object.
    bounds: ObjectBounds,
    clock: Arc<NodeClock>,
    flushes: Arc<Flushes>,
}

impl Timestamper {
    pub(super) fn new(
        limits: &Limits,
        write_lifetime: Duration,
        clock: Arc<NodeClock>,
        flushes: Arc<Flushes>,
    ) -> Self {
        Self { write_lifetime_ms: millis(write_lifetime), bounds: ObjectBounds::of(limits), clock, flushes }
    }

    /// Returns how long after its timestamp a replica may still coordinate a plain write.
    #[must_use]
    pub fn write_lifetime(&self) -> Duration {
        Duration::from_millis(self.write_lifetime_ms)
    }

    /// Returns the earliest timestamp to which a transaction's result may be backdated, or `None` if the result is not backdated.
    /// There is no backdating for internal keys, where no plain write races with a transaction.
    ///
    /// `started` is the transaction's start time, and must be taken before its first read. A `FLUSHDB` hides all values with earlier
    /// timestamps. This way, a flush that hides the values that were read also hides the result, even if this node stalls in between.
    #[must_use]
    pub(crate) fn earliest_timestamp(&self, key: &[u8], started: Hlc) -> Option<Hlc> {
        let is_backdated = Database::of_key(key).is_client_database();
        is_backdated.then(|| started.minus_ms(self.write_lifetime_ms).max(self.flushes.time_of(key).next()))
    }

    /// Estimates when an object was last written. For a transaction's result, assumes that its timestamp was
    /// backdated as far as possible, which is the usual case.
    #[must_use]
    pub fn modified_at(&self, object: &Object) -> Option<Hlc> {
        Some(object.max_timestamp()?.plus_ms(if object.is_transactional() { self.write_lifetime_ms } else { 0 }))
    }

    /// Returns the timestamp for a plain write that this node coordinates, or `None` if the write is superseded.
    ///
    /// `before` is the key's current object. `undecided` is the newest timestamp among the key's pending writes from transactions
    /// that may still commit.
    pub(super) fn timestamp_for_write(
        &self,
        key: &[u8],
        before: &Object,
        undecided: Option<Hlc>,
        mode: TimestampMode,
    ) -> Result<Option<Hlc>, ReplicaError> {
        let mut stored = self.stored_timestamps(key, before);
        if !matches!(mode, TimestampMode::Final(_)) {
            stored.newest = stored.newest.max(undecided.unwrap_or_default());
        }
        let assigned = if mode == TimestampMode::Local {
            Some(self.clock.write_timestamp(stored.newest))
        } else {
            let wall_ms = self.clock.now_ms();
            let now = self.clock.now();
            if matches!(mode, TimestampMode::Proposed(timestamp) if timestamp.plus_ms(PROPOSAL_AGE_MAX_MS) < now) {
                return Err(ReplicaError::TimestampRejected(now.max(stored.newest)));
            }
            self.decide(mode, &mut self.clock.logical(), wall_ms, stored)?
        };
        Invariant::WriteIsLatest.require(assigned.is_none_or(|assigned| assigned >= stored.newest.next()))?;
        Invariant::ProposedTimestampIsKept
            .require(!matches!(mode, TimestampMode::Proposed(proposed) if assigned != Some(proposed)))?;
        Ok(assigned)
    }

    /// Returns the write context for a transaction's actor. Its timestamp comes from a [stopped clock](NodeClock::stopped),
    /// and is later than `newest`, the newest timestamp among the transaction's keys.
    #[must_use]
    pub(crate) fn transaction_write_context(
        &self,
        actor: Actor,
        clock: &mut Clock,
        newest: Option<Hlc>,
    ) -> WriteContext {
        let timestamp = clock.next_after(STOPPED_WALL_MS, newest.unwrap_or_default());
        WriteContext { actor, timestamp, now_ms: self.clock.now_ms() }
    }

    /// Computes the result of a change in a transaction, using a [stopped clock](NodeClock::stopped), without storing it.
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
        let now_ms = self.clock.now_ms();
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
        let (object, outcome) = before.change(change, WriteContext { actor, timestamp, now_ms });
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

    /// Returns the timestamp for a change in a transaction. `clock` is a [copy of the clock](NodeClock::stopped) that does not
    /// follow the wall time. Returns `None` if the change is a plain write that runs as a transaction, and is superseded.
    fn timestamp_for_change(
        &self,
        key: &[u8],
        before: &Object,
        clock: &mut Clock,
        mode: TimestampMode,
    ) -> Result<Option<Hlc>, ReplicaError> {
        self.decide(mode, clock, STOPPED_WALL_MS, self.stored_timestamps(key, before))
    }

    /// Returns when the whole key was last overwritten or deleted (`replaced`), and when any part of it was last written (`newest`). The
    /// two differ only for the counters, sets and hashes of data level 1. A flush of the key's database counts as both.
    fn stored_timestamps(&self, key: &[u8], object: &Object) -> StoredTimestamps {
        let flushed = self.flushes.time_of(key);
        let newest = object.max_timestamp().unwrap_or_default();
        StoredTimestamps { replaced: object.replaced_at().max(flushed), newest: newest.max(flushed) }
    }

    fn decide(
        &self,
        mode: TimestampMode,
        clock: &mut Clock,
        wall_ms: u64,
        stored: StoredTimestamps,
    ) -> Result<Option<Hlc>, ReplicaError> {
        match mode.decide(clock, wall_ms, stored, self.write_lifetime_ms) {
            Verdict::Store(timestamp) => Ok(Some(timestamp)),
            Verdict::Superseded => {
                // Only a concurrent write may supersede this one. A stored value that is ahead of the clock may
                // not be concurrent: it may be much older, if clocks were set back after it was written. Reject
                // the timestamp in that case. A transaction gets a larger tolerance, because its clock has stopped
                // at its start.
                let tolerance_ms = if wall_ms == 0 { self.write_lifetime_ms } else { SKEW_TOLERANCE_MS };
                let latest = clock.now(wall_ms).max(mode.timestamp().unwrap_or_default()).plus_ms(tolerance_ms);
                if stored.replaced > latest {
                    Err(ReplicaError::TimestampRejected(stored.newest))
                } else {
                    Ok(None)
                }
            }
            Verdict::Refuse(latest) => Err(ReplicaError::TimestampRejected(latest)),
        }
    }
}
