//! Assigns timestamps to plain writes and transactions from this node's clock. The rules are in `dynamo::timestamping`.

use super::{Replica, ReplicaError};
use crate::fault_injection;
use annulus_redis::database::Database;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::Object;
use dynamo::ring::DATA_LEVEL_SINGLE_TIMESTAMP;
use dynamo::timestamping::{StoredTimestamps, TimestampMode, Verdict};
use std::time::Duration;

/// Maximum age of a proposed timestamp by this node's clock, in milliseconds. If it is older, the sender's clock may be behind a
/// write that this replica has missed.
pub const PROPOSAL_AGE_MAX_MS: u64 = 250;

impl Replica {
    /// Returns whether a plain write keeps one timestamp across retries, and transactions are backdated.
    #[must_use]
    pub fn uses_single_timestamp(&self) -> bool {
        self.data_level() >= DATA_LEVEL_SINGLE_TIMESTAMP
    }

    /// Returns how long after its timestamp a plain write may still be stored and acknowledged.
    #[must_use]
    pub fn write_lifetime(&self) -> Duration {
        Duration::from_millis(self.write_lifetime_ms)
    }

    /// Returns a timestamp for a plain write that is later than both `after` and this node's clock.
    #[must_use]
    pub fn write_timestamp(&self, after: Hlc) -> Hlc {
        let wall = (self.wall)();
        self.clock.lock().next_for_write(wall, after, self.member_number())
    }

    /// Returns a new timestamp for a plain write after a replica has rejected the previous one and reported its `latest`. If this
    /// node's clock is too far ahead of the replica's, the result is just after `latest` instead.
    #[must_use]
    pub fn write_timestamp_near(&self, latest: Hlc) -> Hlc {
        let own = self.write_timestamp(latest);
        if own <= latest.plus_ms(Clock::DRIFT_MAX_MS / 2) {
            own
        } else {
            latest.next_for_member(self.member_number())
        }
    }

    /// Returns the earliest timestamp to which a transaction's result may be backdated. Returns `None` if it is not backdated:
    /// below data level 5, and for internal keys, on which no plain write races with it.
    ///
    /// `started` must be taken before the transaction reads anything, so that a flush that happens while this node is stalled hides
    /// the result too.
    #[must_use]
    pub fn earliest_timestamp(&self, key: &[u8], started: Hlc) -> Option<Hlc> {
        let is_backdated = self.uses_single_timestamp()
            && Database::of_key(key).is_client_database()
            && !fault_injection::is_enabled("transactions-not-backdated");
        is_backdated.then(|| started.minus_ms(self.write_lifetime_ms).max(self.flushed.time_of(key).next()))
    }

    /// Returns the timestamp for a plain write that this node coordinates, or `None` if the write is superseded.
    ///
    /// `undecided` is the newest timestamp that an undecided transaction writes to the key.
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
        if mode == TimestampMode::default() {
            return Ok(Some(self.write_timestamp(stored.newest)));
        }
        let (wall_ms, now) = (self.now_ms(), self.now());
        if matches!(mode, TimestampMode::Proposed(timestamp) if timestamp.plus_ms(PROPOSAL_AGE_MAX_MS) < now) {
            return Err(ReplicaError::TimestampRejected(now.max(stored.newest)));
        }
        self.decide(mode, &mut self.clock.lock(), wall_ms, stored)
    }

    /// Returns the timestamp for a change in a transaction, from a [stopped clock](Replica::stopped_clock). Returns `None` if the
    /// change is a plain write that is superseded.
    pub(super) fn timestamp_for_change(
        &self,
        key: &[u8],
        before: &Object,
        clock: &mut Clock,
        mode: TimestampMode,
    ) -> Result<Option<Hlc>, ReplicaError> {
        self.decide(mode, clock, 0, self.stored_timestamps(key, before))
    }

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
            Verdict::Superseded => Ok(None),
            Verdict::Refuse(latest) => Err(ReplicaError::TimestampRejected(latest)),
        }
    }

    fn member_number(&self) -> u64 {
        self.ring.with_current(|installed| installed.me).flatten().map_or(u64::MAX, |me| me.0.into())
    }
}
