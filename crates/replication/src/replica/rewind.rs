//! Sets the hybrid logical clock back after the wall clock has been corrected, as a restart would. Otherwise, all new timestamps would
//! be in the future: other nodes would ignore them, and their tombstones would not be collected.

use super::Replica;
use dynamo::hlc::{Clock, Hlc};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[derive(Default)]
pub(super) struct Rewinds {
    count: AtomicU64,
    /// The latest timestamp that a write may have had before a rewind.
    latest: AtomicU64,
}

impl Replica {
    /// Rewinds the clock if it is beyond the drift limit, but never to before a flush, which would hide new writes. The wall clock must
    /// be confirmed. `may_have_written` is false if all writes so far have waited for that.
    pub(crate) fn rewind_logical_clock(&self, may_have_written: bool) {
        let wall_ms = self.now_ms();
        self.with_newest_flush(|flushed| {
            let mut clock = self.clock.lock();
            let (now, rewound) = (clock.now(wall_ms), Hlc::from_wall(wall_ms).max(flushed));
            if now > rewound.plus_ms(Clock::DRIFT_MAX_MS) {
                self.rewinds.latest.fetch_max(if may_have_written { now.0 } else { 0 }, SeqCst);
                self.rewinds.count.fetch_add(1, SeqCst);
                self.future_timestamps.clear();
                *clock = Clock::default();
                clock.advance_to(rewound);
            }
        });
    }

    /// Returns the number of rewinds. Each ends all ballots, because an actor's counter in a new key starts at the write's timestamp.
    pub(crate) fn rewind_count(&self) -> u64 {
        self.rewinds.count.load(SeqCst)
    }

    /// Returns the time up to which a flush must hide values. That includes those written before a rewind.
    pub(crate) fn time_for_flush(&self) -> Hlc {
        self.now().max(Hlc(self.rewinds.latest.load(SeqCst)))
    }
}
