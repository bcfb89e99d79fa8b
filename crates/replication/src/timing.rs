//! The times on which safety depends, and the inequalities between them. `docs/contributing/protocol.md` has the argument.
//!
//! A wrong value here can lose a write or return a stale one, and most tests would still pass. The compiler checks the inequalities
//! between constants, and [`Lifetimes::of`] checks those that involve the configured timeouts.
//!
//! Two more such times belong to the clocks in `dynamo`: [`TOLERANCE_US`] and [`Clock::DRIFT_MAX_MS`]. All other times in this crate
//! affect only speed or availability.
//!
//! Nodes of different versions serve in one ring, so each inequality must also hold between a new value and that of the previous release.

use annulus_store::config::Limits;
use dynamo::clock_vote::TOLERANCE_US;
use dynamo::hlc::Clock;
use dynamo::token::SLOTS;
use std::time::Duration;

/// How far the rate of a node's monotonic clock may be from the true rate, in percent.
const RATE_ERROR_PERCENT: u128 = 5;

/// Whether `longer` on a fast clock still outlasts `shorter` on a slow one.
const fn outlasts(longer: Duration, shorter: Duration) -> bool {
    longer.as_micros() * (100 - RATE_ERROR_PERCENT) > shorter.as_micros() * (100 + RATE_ERROR_PERCENT)
}

// Read leases

/// How long a holder relies on a lease, measured from when it sent the request.
pub(crate) const HOLDER_VALIDITY: Duration = Duration::from_millis(300);
/// How long the grantor honors a lease, measured from when it granted it.
pub const READ_LEASE_TERM: Duration = Duration::from_millis(360);

const _: () =
    assert!(outlasts(READ_LEASE_TERM, HOLDER_VALIDITY), "a holder could serve reads that writes no longer reach");

// Clocks

/// Maximum skew between correctly synchronized clocks, in milliseconds.
pub(crate) const SKEW_TOLERANCE_MS: u64 = 50;
/// How long requests wait for the vote after a step of the system clock.
pub(crate) const STEP_WAIT_MAX: Duration = Duration::from_secs(2);

const _: () =
    assert!(SKEW_TOLERANCE_MS * 1000 < TOLERANCE_US.unsigned_abs(), "the vote could reject a correct clock");
const _: () = assert!(
    TOLERANCE_US.unsigned_abs() < Clock::DRIFT_MAX_MS * 1000,
    "a node could ignore the timestamps of a clock that the vote accepts"
);

// Timestamps of plain writes

/// Maximum age of a proposed timestamp by this node's clock, in milliseconds. An older proposal is rejected: the sender's
/// clock may be slow, and the timestamp may then be earlier than that of a write that this replica has missed.
pub(crate) const PROPOSAL_AGE_MAX_MS: u64 = 250;
/// How far the tombstone of a missing key is backdated, in milliseconds. A write that no replica has stored yet gets a later timestamp.
pub(crate) const BACKDATING_MS: u64 = PROPOSAL_AGE_MAX_MS + SKEW_TOLERANCE_MS;
/// How long a deletion waits for the slot's lock before it becomes a transaction.
pub(crate) const DELETION_LOCK_TIMEOUT: Duration = Duration::from_millis(200);
/// The writes of one command may share a timestamp. If that timestamp is older than this when the command reaches
/// its next slot, the command chooses a new one.
pub(crate) const SHARED_TIMESTAMP_AGE_MAX: Duration = Duration::from_millis(500);
/// Added to the request timeout to give the [lifetime](Lifetimes::write) of a plain write.
const WRITE_LIFETIME_MARGIN: Duration = Duration::from_secs(1);
/// Added to the request timeout to give the age up to which a plain write is [acknowledged](Lifetimes::acknowledgement).
const ACKNOWLEDGEMENT_MARGIN: Duration = Duration::from_millis(600);
/// A future timestamp is [remembered](Lifetimes::future_timestamp) at least this long.
const FUTURE_TIMESTAMP_LIFETIME_MIN: Duration = Duration::from_secs(10);

const _: () = assert!(
    DELETION_LOCK_TIMEOUT.as_millis() < PROPOSAL_AGE_MAX_MS as u128,
    "a deletion that has waited for the lock would have too old a timestamp"
);
const _: () = assert!(
    WRITE_LIFETIME_MARGIN.as_millis()
        > ACKNOWLEDGEMENT_MARGIN.as_millis() + (BACKDATING_MS + SKEW_TOLERANCE_MS) as u128,
    "a transaction that has missed an acknowledged write could get a later timestamp"
);
const _: () = assert!(
    ACKNOWLEDGEMENT_MARGIN.as_millis() > SHARED_TIMESTAMP_AGE_MAX.as_millis(),
    "a write with a shared timestamp could fail within its timeout"
);

// Flushes

/// Margin between the latest reported clock and the cutoff of a flush, in milliseconds. A transaction reads the clock once, and counts
/// up from that reading to timestamp its writes. The margin keeps those timestamps below the cutoff too.
pub(crate) const FLUSH_CUTOFF_MARGIN_MS: u64 = 1;

// Outages

/// How long a probe waits for a peer.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// If a probe has lasted longer than this, its node must have been paused, and the probe confirms no outage.
pub(crate) const PROBE_TIME_MAX: Duration = Duration::from_millis(1500);

const _: () =
    assert!(outlasts(PROBE_TIME_MAX, PROBE_TIMEOUT), "no probe could confirm the outage of a silent peer");

// Transactions

/// Time added to a transaction's request timeout for each other slot that it needs.
pub(crate) const TIME_PER_SLOT: Duration = Duration::from_millis(2);

/// Returns the longest time for which any node waits for the result of a transaction.
pub(crate) fn longest_transaction(limits: &Limits) -> Duration {
    limits.request_timeout + TIME_PER_SLOT * u32::from(SLOTS)
}

/// The times that depend on the configured timeouts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lifetimes {
    /// How long after its timestamp a replica may coordinate a plain write. Transactions are backdated by this much, and tombstones are
    /// kept at least as long.
    pub(crate) write: Duration,
    /// How long after choosing the timestamp of a plain write a node may acknowledge it. This is shorter than `write`, because the
    /// timestamp may be backdated, and the clock of a transaction's leader may be ahead.
    pub(crate) acknowledgement: Duration,
    /// How long a replica reports a timestamp that was ahead of its clock, counted from that timestamp. The report
    /// makes a coordinator repeat its write with a later timestamp. This time is at least `write`, so that no
    /// write loses to a value whose timestamp the replicas have stopped reporting.
    pub(crate) future_timestamp: Duration,
    /// A plain write that a flush has hidden is repeated only if it started less than this long ago. Clients may
    /// have read the value of a slower write before the flush, so such a write must not take effect again.
    pub(crate) repetition_after_flush: Duration,
    /// How long a replica retains the reply of a transaction that its sender has not acknowledged. After that, a resent copy has an
    /// unknown outcome.
    pub(crate) reply: Duration,
    /// How long a leader retains the receipt of such a transaction, which keeps a resent copy from executing again.
    pub(crate) receipt: Duration,
}

impl Lifetimes {
    /// Derives the lifetimes. The inequality holds for any timeouts.
    pub(crate) fn of(limits: &Limits) -> Self {
        let write = limits.request_timeout + WRITE_LIFETIME_MARGIN;
        let longest_transaction = longest_transaction(limits);
        let lifetimes = Self {
            write,
            acknowledgement: limits.request_timeout + ACKNOWLEDGEMENT_MARGIN,
            future_timestamp: write.max(FUTURE_TIMESTAMP_LIFETIME_MIN),
            repetition_after_flush: limits.replica_timeout / 2,
            reply: limits.request_timeout * 2,
            receipt: longest_transaction * 5 / 4,
        };
        assert!(outlasts(lifetimes.receipt, longest_transaction), "a resent transaction could execute twice");
        lifetimes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inequalities_hold_for_short_and_long_timeouts() {
        for milliseconds in [1, 200, 5000, 600_000] {
            let request_timeout = Duration::from_millis(milliseconds);
            let lifetimes = Lifetimes::of(&Limits { request_timeout, ..Limits::default() });
            assert!(lifetimes.write > lifetimes.acknowledgement && lifetimes.acknowledgement > request_timeout);
        }
    }

    /// An archiver cannot ask the nodes, and no flag changes their request timeout.
    #[test]
    fn archiver_waits_at_least_as_long_as_a_write_lives() {
        assert!(annulus_store::config::WRITE_LIFETIME >= Lifetimes::of(&Limits::default()).write);
    }
}
