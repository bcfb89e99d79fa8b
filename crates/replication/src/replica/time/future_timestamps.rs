//! Tracks timestamps that were ahead of this node's wall clock when it received them.
//!
//! Such a *future timestamp* comes from a clock that is fast. A coordinator that has
//! missed a value with a future timestamp would give the next write an earlier timestamp, and the new write would be lost. So replicas
//! report future timestamps in their replies, and the coordinator repeats its write with a later timestamp.
//!
//! A value that is newer than the write, but has no future timestamp, need not be reported. It was written concurrently, so either may win.

use crate::timing::SKEW_TOLERANCE_MS;
use dynamo::hlc::{Clock, Hlc};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// The latest timestamps that were ahead of the wall clock, in Unix milliseconds. Zero if there has been none.
pub(super) struct FutureTimestamps {
    near_ms: AtomicU64,
    /// The latest timestamp that was ahead by more than the drift limit. If `near_ms` included it, every
    /// concurrent write would be reported until the wall clock reached that timestamp.
    distant_ms: AtomicU64,
    /// How long a timestamp still matters after the wall clock has reached it. Until then, writes with earlier
    /// timestamps may be in flight.
    lifetime_ms: u64,
}

impl FutureTimestamps {
    pub(super) fn new(lifetime_ms: u64) -> Self {
        Self { near_ms: AtomicU64::new(0), distant_ms: AtomicU64::new(0), lifetime_ms }
    }

    /// Records a timestamp that leads the wall clock by at least `SKEW_TOLERANCE_MS`.
    pub(super) fn record(&self, timestamp: Hlc, wall_ms: u64) {
        let latest_ms = match timestamp.millis().saturating_sub(wall_ms) {
            ..SKEW_TOLERANCE_MS => return,
            SKEW_TOLERANCE_MS..=Clock::DRIFT_MAX_MS => &self.near_ms,
            _ => &self.distant_ms,
        };
        latest_ms.fetch_max(timestamp.millis(), SeqCst);
    }

    /// Forgets the timestamps that were within the drift limit. Call it when the wall clock has been set back.
    pub(super) fn clear(&self) {
        self.near_ms.store(0, SeqCst);
    }

    /// Returns a test of whether a timestamp may have been ahead when it arrived, or `None` if no such timestamp still matters.
    pub(super) fn filter(&self, now_ms: impl FnOnce() -> u64) -> Option<impl Fn(Hlc) -> bool> {
        let near_ms = self.near_ms.load(SeqCst);
        let distant_ms = self.distant_ms.load(SeqCst);
        let now_ms = (near_ms.max(distant_ms) > 0).then(now_ms)?;
        // `record` ignores a timestamp that leads the wall clock by less than `SKEW_TOLERANCE_MS`. Such a timestamp may be higher than
        // the recorded one, so allow that margin.
        let was_ahead = move |newest: Hlc| {
            newest.millis() <= near_ms + SKEW_TOLERANCE_MS || newest.millis() >= now_ms + SKEW_TOLERANCE_MS
        };
        (near_ms.max(distant_ms) + self.lifetime_ms >= now_ms).then_some(was_ahead)
    }
}
