//! The node's time: its wall clock, and the hybrid logical clock that issues timestamps.

mod future_timestamps;

use crate::clock::{SystemClock, WallClock};
use crate::ring_state::RingState;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::Object;
use future_timestamps::FutureTimestamps;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// The clocks of a node.
pub struct NodeClock {
    /// The wall clock.
    pub wall: WallClock,
    logical: Mutex<Clock>,
    /// Received timestamps that were ahead of the wall clock.
    future_timestamps: FutureTimestamps,
    /// Number of times that the logical clock was set back.
    rewinds: AtomicU64,
    /// The latest timestamp that a write may have had before a rewind.
    latest_before_rewind: AtomicU64,
    ring: Arc<RingState>,
}

impl NodeClock {
    pub(super) fn new(system: SystemClock, ring: Arc<RingState>, future_timestamp_lifetime: Duration) -> Self {
        Self {
            wall: WallClock::new(system),
            logical: Mutex::default(),
            future_timestamps: FutureTimestamps::new(millis(future_timestamp_lifetime)),
            rewinds: AtomicU64::new(0),
            latest_before_rewind: AtomicU64::new(0),
            ring,
        }
    }

    /// Returns the wall-clock time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        millis(self.wall.now())
    }

    /// Returns the current time of the hybrid logical clock.
    #[must_use]
    pub fn now(&self) -> Hlc {
        let now_ms = self.now_ms();
        self.logical.lock().now(now_ms)
    }

    /// Returns a copy of the clock that does not advance with real time. A transaction takes the copy before it reads, and uses it
    /// to timestamp its writes. If a concurrent `FLUSHDB` hides the values that the transaction has read, it therefore hides the
    /// transaction's writes too.
    #[must_use]
    pub fn stopped(&self) -> Clock {
        let mut clock = Clock::default();
        clock.advance_to(self.now());
        clock
    }

    /// Advances the hybrid logical clock past another node's timestamp, so that later local timestamps are higher.
    pub fn observe(&self, timestamp: Hlc) {
        let wall_ms = self.now_ms();
        self.logical.lock().observe(timestamp, wall_ms);
        self.future_timestamps.record(timestamp, wall_ms);
    }

    pub(super) fn observe_object(&self, object: &Object) {
        if let Some(newest) = object.max_timestamp() {
            self.observe(newest);
        }
    }

    /// Returns a timestamp for a plain write that is later than both `after` and this node's clock.
    #[must_use]
    pub(crate) fn write_timestamp(&self, after: Hlc) -> Hlc {
        let wall_time = self.wall.now();
        self.logical.lock().next_for_write(wall_time, after, self.ring.member_number())
    }

    /// Returns a new timestamp for a plain write whose previous timestamp a replica has rejected. `latest` is the timestamp in the
    /// rejection. The result comes from this node's clock, unless that clock is too far ahead: then the result is just after `latest`.
    #[must_use]
    pub(crate) fn write_timestamp_near(&self, latest: Hlc) -> Hlc {
        let from_own_clock = self.write_timestamp(latest);
        if from_own_clock <= latest.plus_ms(Clock::DRIFT_MAX_MS / 2) {
            from_own_clock
        } else {
            latest.next_for_member(self.ring.member_number())
        }
    }

    /// Locks the hybrid logical clock. The caller must take no other lock meanwhile.
    pub(super) fn logical(&self) -> MutexGuard<'_, Clock> {
        self.logical.lock()
    }

    /// Records a stored timestamp if it is ahead of the wall clock, without advancing the logical clock.
    pub(super) fn record_if_ahead(&self, timestamp: Hlc) {
        self.future_timestamps.record(timestamp, self.now_ms());
    }

    /// See [`FutureTimestamps::filter`].
    pub(super) fn future_filter(&self) -> Option<impl Fn(Hlc) -> bool> {
        self.future_timestamps.filter(|| self.now_ms())
    }

    /// If the logical clock is ahead by more than the drift limit, sets it back as a restart would, but not to
    /// before `floor`. This is needed after a correction of the wall clock. Without it, other nodes would ignore
    /// all new timestamps from this node, and tombstones with those timestamps would not be collected.
    pub(super) fn rewind(&self, floor: Hlc, may_have_written: bool) {
        let wall_ms = self.now_ms();
        let mut clock = self.logical.lock();
        let now = clock.now(wall_ms);
        let rewound = Hlc::from_wall(wall_ms).max(floor);
        if now > rewound.plus_ms(Clock::DRIFT_MAX_MS) {
            self.latest_before_rewind.fetch_max(if may_have_written { now.0 } else { 0 }, SeqCst);
            self.rewinds.fetch_add(1, SeqCst);
            self.future_timestamps.clear();
            *clock = Clock::default();
            clock.advance_to(rewound);
        }
    }

    /// Returns the number of rewinds. After a rewind, this node must start new ballots, which have new actors. An
    /// actor's counter in a new key starts at the write's timestamp, so an actor's timestamps must never decrease.
    pub(crate) fn rewind_count(&self) -> u64 {
        self.rewinds.load(SeqCst)
    }

    /// Returns the time up to which a flush must hide values. That includes those written before a rewind.
    pub(crate) fn time_for_flush(&self) -> Hlc {
        self.now().max(Hlc(self.latest_before_rewind.load(SeqCst)))
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
