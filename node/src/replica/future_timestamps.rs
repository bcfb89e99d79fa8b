//! Tracks timestamps that were ahead of this node's wall clock when it received them.
//!
//! They come from a clock that is fast or, below data level 5, from a retried write. A coordinator that has missed such a value
//! would give a later write an earlier timestamp, and that write would be lost. So replicas report such values, and the
//! coordinator repeats the write with a later timestamp. Other newer values are not reported: they were written concurrently, so
//! either write may win.

use super::Replica;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::Object;
use dynamo::token::Token;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Maximum skew between correctly synchronized clocks, in milliseconds.
pub const SKEW_TOLERANCE_MS: u64 = 50;
/// Maximum time after its timestamp for which a write may still be in flight, in milliseconds.
const IN_FLIGHT_MS_MAX: u64 = 10_000;

/// The latest timestamp that was ahead of the wall clock, in Unix milliseconds.
#[derive(Default)]
pub(super) struct FutureTimestamps(AtomicU64);

impl FutureTimestamps {
    pub(super) fn record(&self, timestamp: Hlc, wall_ms: u64) {
        if (SKEW_TOLERANCE_MS..=Clock::DRIFT_MAX_MS).contains(&timestamp.millis().saturating_sub(wall_ms)) {
            self.0.fetch_max(timestamp.millis(), SeqCst);
        }
    }
}

impl Replica {
    /// Returns a key's newest timestamp if it may have been ahead of the wall clock. In that case, a write with an earlier
    /// timestamp may have started after that value was acknowledged.
    #[must_use]
    pub fn future_timestamp(&self, token: Token, key: &[u8], placement_epoch: u64) -> Option<Hlc> {
        let ahead_ms = self.future_timestamps.0.load(SeqCst);
        if ahead_ms == 0 || ahead_ms + IN_FLIGHT_MS_MAX < self.now_ms() {
            return None;
        }
        let object = Object::decode(self.read(token, key, placement_epoch).ok()??).ok()?;
        // Allow for the tolerance: a logical clock that is ahead stands still until the wall clock catches up, and its timestamps
        // are no longer recorded once they are within the tolerance.
        object.max_timestamp().filter(|newest| newest.millis() <= ahead_ms + SKEW_TOLERANCE_MS)
    }
}
