//! Predicts whether a replica will respond under a read lease, so that a read need not query a second one. This affects only speed.

use dynamo::preference::MemberIndex;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Number of consecutive responses under a lease after which the next one is predicted to be under a lease too. Of single reads,
/// at most one in nine can therefore take a second round trip.
const STREAK_MIN: u8 = 8;
/// No lease is predicted after this long without a read, because leases are renewed only while they are used.
const STREAK_TIMEOUT: Duration = Duration::from_millis(100);

/// For each member, the number of its consecutive responses under a lease, and when the last of those reads started.
#[derive(Default)]
pub(crate) struct LeasePredictor(Mutex<FxHashMap<MemberIndex, (u8, Instant)>>);

impl LeasePredictor {
    pub(crate) fn predicts_lease(&self, member: MemberIndex, now: Instant) -> bool {
        self.0
            .lock()
            .get(&member)
            .is_some_and(|&(streak, last)| streak >= STREAK_MIN && now < last + STREAK_TIMEOUT)
    }

    /// Records a member's response to a read that started at `started`.
    pub(crate) fn record(&self, member: MemberIndex, is_leased: bool, started: Instant) {
        let mut streaks = self.0.lock();
        let (streak, last) = streaks.entry(member).or_insert((0, started));
        *streak = if is_leased { streak.saturating_add(1) } else { 0 };
        *last = started.max(*last);
    }
}
