//! Timestamps that were ahead of this node's wall clock when it saw them.
//!
//! They come from a clock that is ahead, or below data level 5 from a repeated write. A coordinator that has missed such a value would give a
//! later write an earlier timestamp, and that write would be lost. So replicas report such values, and the coordinator writes once more.
//! They report no others: those were written concurrently, and either may win.

use super::Replica;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::Object;
use dynamo::token::Token;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Clocks that are right differ by less, in milliseconds.
pub const SKEW_TOLERATED_MS: u64 = 50;
/// So long after its timestamp a write may still wait for an answer, in milliseconds.
const UNDER_WAY_MS_MAX: u64 = 10_000;

/// The latest of them, in milliseconds since 1970.
#[derive(Default)]
pub(super) struct Ahead(AtomicU64);

impl Ahead {
    pub(super) fn note(&self, timestamp: Hlc, wall_ms: u64) {
        if (SKEW_TOLERATED_MS..=Clock::DRIFT_MAX_MS).contains(&timestamp.millis().saturating_sub(wall_ms)) {
            self.0.fetch_max(timestamp.millis(), SeqCst);
        }
    }
}

impl Replica {
    /// The newest timestamp of a key, if it may have been ahead. Then a write with an earlier one may have begun after it was answered.
    #[must_use]
    pub fn dated_ahead(&self, token: Token, key: &[u8], placement_epoch: u64) -> Option<Hlc> {
        let ahead_ms = self.ahead.0.load(SeqCst);
        if ahead_ms == 0 || ahead_ms + UNDER_WAY_MS_MAX < self.now_ms() {
            return None;
        }
        let object = Object::decode(self.read(token, key, placement_epoch).ok()??).ok()?;
        // A clock that was set ahead stands still until the wall clock is there, and is noted only until it is near.
        object.max_timestamp().filter(|newest| newest.millis() <= ahead_ms + SKEW_TOLERATED_MS)
    }
}
