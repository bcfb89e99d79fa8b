//! Timestamps that make a plain write take effect at a single point in time, however often it is retried.
//!
//! The node that receives a write from the client assigns it one timestamp, from a hybrid logical clock ([`Hlc`]). If the outcome is
//! unknown, the write is retried with the same timestamp, so a replica with a later timestamp knows that the write is superseded.
//!
//! Keeping one timestamp is correct only if transactions are [backdated](crate::object::Object::backdated): the result of `INCR` is
//! timestamped just after the value that it read, not at the time of its execution. A plain write that the transaction did not see
//! therefore sorts after the result, instead of being overwritten by it. Such timestamps are the "carstamps" of Burke, Cheng and
//! Lloyd, "Gryff: Unifying Consensus and Shared Registers" (NSDI 2020), packed into one integer.
//!
//! A write has a bounded *lifetime*. Once its timestamp is older than that, no replica accepts the write. Transactions therefore
//! need not be backdated by more than the lifetime. Likewise, a tombstone that is older than the lifetime need not be kept to hide
//! late writes.

use crate::hlc::{Clock, Hlc};

/// How a replica chooses the timestamp of a plain write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimestampMode {
    /// The replica takes a timestamp from its own clock.
    #[default]
    Local,
    /// The write has this tentative timestamp. If a replica has a later value, it refuses the write, which then needs a new timestamp.
    /// The stored value must not simply supersede the write, because that value may have been acknowledged before the write started.
    Proposed(Hlc),
    /// The write has this timestamp, which is later than every write that was acknowledged before it started. If a replica has a
    /// later value, that value supersedes the write.
    Final(Hlc),
}

/// The timestamps of a replica's copy of a key. Both are zero if the replica has no copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredTimestamps {
    /// When the whole key was last replaced, deleted or flushed.
    pub replaced: Hlc,
    /// When any part of the key was last written. Later than `replaced` only for the counters, sets and hashes of data level 1, which
    /// are updated in parts.
    pub newest: Hlc,
}

/// A replica's decision about a plain write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Store the value with this timestamp.
    Store(Hlc),
    /// Keep the stored value and acknowledge the write. Either the write was already applied, or a concurrent write superseded it.
    Superseded,
    /// Store nothing. The replica would accept a timestamp just after this one.
    Refuse(Hlc),
}

impl TimestampMode {
    /// Returns the write's timestamp, or `None` if the replica chooses it.
    #[must_use]
    pub fn timestamp(self) -> Option<Hlc> {
        match self {
            Self::Local => None,
            Self::Proposed(timestamp) | Self::Final(timestamp) => Some(timestamp),
        }
    }

    /// Decides how to handle a write, using the replica's clock. `wall_ms` is the wall-clock time. A transaction passes zero,
    /// which keeps `clock` from advancing to the wall-clock time.
    pub fn decide(self, clock: &mut Clock, wall_ms: u64, stored: StoredTimestamps, lifetime_ms: u64) -> Verdict {
        let Some(timestamp) = self.timestamp() else {
            return Verdict::Store(clock.next_after(wall_ms, stored.newest));
        };
        let now = clock.now(wall_ms);
        let latest = now.max(stored.newest);
        // The write must be within its lifetime, and not so far in the future that it must come from a wrong clock.
        let is_plausible =
            timestamp.plus_ms(lifetime_ms) > now && timestamp <= latest.plus_ms(Clock::DRIFT_MAX_MS);
        match self {
            Self::Proposed(_) if is_plausible && stored.newest < timestamp => Verdict::Store(timestamp),
            Self::Final(_) if is_plausible && stored.replaced >= timestamp => Verdict::Superseded,
            // A later update of only a part of the key does not supersede the write, which is stored just after that update.
            Self::Final(_) if is_plausible => Verdict::Store(timestamp.max(stored.newest.next())),
            _ => Verdict::Refuse(latest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_750_000_000_000;
    const LIFETIME_MS: u64 = 6000;

    /// Returns a timestamp relative to `NOW_MS`.
    fn at(ms: i64) -> Hlc {
        Hlc::from_wall(NOW_MS.saturating_add_signed(ms))
    }

    fn decide(mode: TimestampMode, replaced: Hlc, newest: Hlc) -> Verdict {
        mode.decide(&mut Clock::default(), NOW_MS, StoredTimestamps { replaced, newest }, LIFETIME_MS)
    }

    #[test]
    fn a_proposed_timestamp_is_refused_unless_it_is_the_latest() {
        assert_eq!(decide(TimestampMode::Proposed(at(-5)), at(-6), at(-6)), Verdict::Store(at(-5)));
        assert_eq!(decide(TimestampMode::Proposed(at(-5)), at(-5), at(-5)), Verdict::Refuse(at(0)));
        assert_eq!(decide(TimestampMode::Proposed(at(-5)), at(90_000), at(90_000)), Verdict::Refuse(at(90_000)));
    }

    #[test]
    fn a_final_timestamp_is_superseded_only_by_a_replacement() {
        assert_eq!(decide(TimestampMode::Final(at(-5)), at(-6), at(-6)), Verdict::Store(at(-5)));
        assert_eq!(decide(TimestampMode::Final(at(-5)), at(-5), at(-5)), Verdict::Superseded);
        assert_eq!(decide(TimestampMode::Final(at(-5)), at(-6), at(-1)), Verdict::Store(at(-1).next()));
    }

    #[test]
    fn timestamps_of_expired_writes_and_wrong_clocks_are_refused() {
        for mode in [TimestampMode::Proposed, TimestampMode::Final] {
            // The first timestamp is `LIFETIME_MS` old. The second is just over `Clock::DRIFT_MAX_MS` in the future.
            for timestamp in [at(-6000), at(60_001)] {
                assert_eq!(decide(mode(timestamp), at(-10), at(-10)), Verdict::Refuse(at(0)));
            }
            // A key that a wrong clock has timestamped in the future can still be overwritten.
            let after_wrong_clock = decide(mode(at(90_001)), at(90_000), at(90_000));
            assert_eq!(after_wrong_clock, Verdict::Store(at(90_001)));
        }
    }
}
