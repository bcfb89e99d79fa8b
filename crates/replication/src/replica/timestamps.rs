//! Assigns timestamps to plain writes and transactions from this node's clock. The rules are in `dynamo::timestamping`.
//!
//! The node that receives a plain write from a client *proposes* a timestamp, which a replica rejects if it has a later value. A
//! timestamp becomes *final* once it is known to be later than every write that was acknowledged before this write started. If a
//! replica has a still later value, the write is *superseded*: the replica keeps its value, and acknowledges the write.
//!
//! A transaction's result is *backdated*: its timestamp is just after that of the value it read, not the time of its execution. A
//! concurrent plain write that the transaction did not see is then ordered after the result, instead of being overwritten by it.

use super::{Replica, ReplicaError};
use crate::fault_injection;
use annulus_store::database::Database;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::Object;
use dynamo::ring::DATA_LEVEL_SINGLE_TIMESTAMP;
use dynamo::timestamping::{StoredTimestamps, TimestampMode, Verdict};
use std::time::Duration;

/// Maximum age of a proposed timestamp by this node's clock, in milliseconds. An older proposal is rejected: the sender's
/// clock may be slow, and the timestamp may then be earlier than that of a write that this replica has missed.
pub const PROPOSAL_AGE_MAX_MS: u64 = 250;

impl Replica {
    /// Returns whether a plain write keeps one timestamp across retries. If so, transactions are also backdated.
    #[must_use]
    pub(crate) fn uses_single_timestamp(&self) -> bool {
        self.data_level() >= DATA_LEVEL_SINGLE_TIMESTAMP
    }

    /// Returns how long after its timestamp a plain write may still be acknowledged.
    #[must_use]
    pub fn write_lifetime(&self) -> Duration {
        Duration::from_millis(self.write_lifetime_ms)
    }

    /// Returns a timestamp for a plain write that is later than both `after` and this node's clock.
    #[must_use]
    pub(crate) fn write_timestamp(&self, after: Hlc) -> Hlc {
        let wall_time = self.wall.now();
        self.clock.lock().next_for_write(wall_time, after, self.member_number())
    }

    /// Returns a new timestamp for a plain write whose previous timestamp a replica has rejected. `latest` is the timestamp in the
    /// rejection. The result comes from this node's clock, unless that clock is too far ahead: then the result is just after `latest`.
    #[must_use]
    pub(crate) fn write_timestamp_near(&self, latest: Hlc) -> Hlc {
        let from_own_clock = self.write_timestamp(latest);
        if from_own_clock <= latest.plus_ms(Clock::DRIFT_MAX_MS / 2) {
            from_own_clock
        } else {
            latest.next_for_member(self.member_number())
        }
    }

    /// Returns the earliest timestamp to which a transaction's result may be backdated, or `None` if the result is not backdated.
    /// There is no backdating below data level 5, nor for internal keys, where no plain write races with a transaction.
    ///
    /// `started` is the transaction's start time, and must be taken before its first read. A `FLUSHDB` hides all values with earlier
    /// timestamps. This way, a flush that hides the values that were read also hides the result, even if this node stalls in between.
    #[must_use]
    pub(crate) fn earliest_timestamp(&self, key: &[u8], started: Hlc) -> Option<Hlc> {
        let is_backdated = self.uses_single_timestamp()
            && Database::of_key(key).is_client_database()
            && !fault_injection::is_enabled("transactions-not-backdated");
        is_backdated.then(|| started.minus_ms(self.write_lifetime_ms).max(self.flushed.time_of(key).next()))
    }

    /// Estimates when an object was last written. The timestamp of a transaction's result is usually backdated as far as possible.
    #[must_use]
    pub fn modified_at(&self, object: &Object) -> Option<Hlc> {
        let is_backdated = object.is_transactional() && self.uses_single_timestamp();
        Some(object.max_timestamp()?.plus_ms(if is_backdated { self.write_lifetime_ms } else { 0 }))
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
        // In the default mode, the sender leaves the choice of the timestamp to this replica.
        if mode == TimestampMode::default() {
            return Ok(Some(self.write_timestamp(stored.newest)));
        }
        let (wall_ms, now) = (self.now_ms(), self.now());
        if matches!(mode, TimestampMode::Proposed(timestamp) if timestamp.plus_ms(PROPOSAL_AGE_MAX_MS) < now) {
            return Err(ReplicaError::TimestampRejected(now.max(stored.newest)));
        }
        self.decide(mode, &mut self.clock.lock(), wall_ms, stored)
    }

    /// Returns the timestamp for a change in a transaction. `clock` is a [copy of the clock](Replica::stopped_clock) that does not
    /// follow the wall time. Returns `None` if the change is a plain write that runs as a transaction, and is superseded.
    pub(super) fn timestamp_for_change(
        &self,
        key: &[u8],
        before: &Object,
        clock: &mut Clock,
        mode: TimestampMode,
    ) -> Result<Option<Hlc>, ReplicaError> {
        let stopped_wall_ms = 0;
        self.decide(mode, clock, stopped_wall_ms, self.stored_timestamps(key, before))
    }

    /// Returns when the whole key was last overwritten or deleted (`replaced`), and when any part of it was last written (`newest`). The
    /// two differ only for the counters, sets and hashes of data level 1. A flush of the key's database counts as both.
    fn stored_timestamps(&self, key: &[u8], object: &Object) -> StoredTimestamps {
        let flushed = self.flushed.time_of(key);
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
                // Only a concurrent write supersedes this one. A value that is ahead of the clock may be much older, because clocks
                // were set back since. The clock of a transaction has stopped at its start.
                let tolerance_ms = if wall_ms == 0 { self.write_lifetime_ms } else { super::SKEW_TOLERANCE_MS };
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

    /// Returns this node's index in the ring, which breaks ties between timestamps, or `u64::MAX` if the node is not a member.
    fn member_number(&self) -> u64 {
        self.ring.with_current(|installed| installed.me).flatten().map_or(u64::MAX, |me| me.0.into())
    }
}
