//! The node's wall clock, which follows a step of the system clock only if a majority of the members agrees.
//!
//! The time is the monotonic clock plus an *offset*. A *step* is a change in the system clock's offset. `peers/clocks.rs` then holds
//! a vote, and requests wait for its result: after a virtual machine was suspended, it is the monotonic clock that is wrong.

use crate::timing::STEP_WAIT_MAX;
use dynamo::clock_vote::TOLERANCE_US;
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

/// A function that returns the system clock's time since the Unix epoch.
pub type SystemClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The value of `system_offset` while the clock simply is the system clock. That is the case before the first vote.
const UNGUARDED: i64 = i64::MIN;

/// The number of times that the clock had been corrected, as read at some moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockCorrections(u64);

/// The wall clock. Offsets are in microseconds.
pub struct WallClock {
    system: SystemClock,
    origin: Instant,
    /// The offset that the system clock had in the last vote.
    system_offset: AtomicI64,
    /// The offset that is in use.
    offset: AtomicI64,
    /// The time until which requests wait for a vote.
    awaited_until: watch::Sender<Option<Instant>>,
    /// Whether `awaited_until` is set. Each request reads this.
    is_awaited: AtomicBool,
    /// Number of votes that have found the time wrong after requests had used it.
    corrections: AtomicU64,
    /// Starts a vote.
    pub(crate) vote_wanted: Notify,
}

impl WallClock {
    pub(crate) fn new(system: SystemClock) -> Self {
        Self {
            system,
            origin: Instant::now(),
            system_offset: AtomicI64::new(UNGUARDED),
            offset: AtomicI64::new(0),
            awaited_until: watch::Sender::new(None),
            is_awaited: AtomicBool::new(false),
            corrections: AtomicU64::new(0),
            vote_wanted: Notify::new(),
        }
    }

    /// Returns the time since the Unix epoch.
    #[must_use]
    pub fn now(&self) -> Duration {
        let system = self.system_time();
        let system_offset = self.system_offset.load(SeqCst);
        if system_offset == UNGUARDED {
            return system;
        }
        let monotonic = self.monotonic();
        let offset = self.offset.load(SeqCst);
        // Do not load `system_offset` again: a vote may have replaced it, and the step would then pass unnoticed.
        if differ(system_offset, microseconds(system) - monotonic) {
            self.await_vote(STEP_WAIT_MAX);
        } else if offset == system_offset {
            // The system clock needs no correction, so use it directly. The measured offset has an error, which
            // may exceed the skew between the clocks of different nodes.
            return system;
        }
        Duration::from_micros(monotonic.saturating_add(offset).try_into().unwrap_or(0))
    }

    /// Returns the system clock's time, without correction.
    #[must_use]
    pub fn system_time(&self) -> Duration {
        (self.system)()
    }

    /// If the time is in doubt, returns a future that a request must await before it chooses a timestamp, or decides what has expired.
    #[must_use]
    pub fn pending_vote(&self) -> Option<BoxFuture<'static, ()>> {
        let _detects_a_step = self.now();
        let mut awaited = self.is_in_doubt().then(|| self.awaited_until.subscribe())?;
        let until = (*awaited.borrow())?;
        Some(Box::pin(async move { drop(timeout_at(until, awaited.wait_for(Option::is_none)).await) }))
    }

    /// Whether an earlier reading has put the time in doubt.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_awaited.load(SeqCst)
    }

    /// Waits for any [pending vote](Self::pending_vote).
    pub(crate) fn settled(&self) -> OptionFuture<BoxFuture<'static, ()>> {
        self.pending_vote().into()
    }

    /// Returns the argument for [`Self::was_wrong`], which a write takes before it uses the time.
    pub(crate) fn corrections(&self) -> ClockCorrections {
        ClockCorrections(self.corrections.load(SeqCst))
    }

    /// Records that a vote has found the time wrong after requests had used it.
    pub(crate) fn record_correction(&self) {
        self.corrections.fetch_add(1, SeqCst);
    }

    /// Whether the time has been corrected since `before`. If so, a write that has used the wrong time must not be
    /// acknowledged: its value may already have expired, or may have lost to an earlier write.
    pub(crate) async fn was_wrong(&self, before: ClockCorrections) -> bool {
        if self.is_in_doubt() {
            self.settled().await;
        }
        self.corrections() != before
    }

    /// Requests a vote, and makes requests wait for it for up to `wait_max`.
    pub(crate) fn await_vote(&self, wait_max: Duration) {
        self.awaited_until.send_if_modified(|until| {
            let is_new = !self.is_awaited.swap(true, SeqCst);
            if is_new {
                *until = Some(Instant::now() + wait_max);
                self.vote_wanted.notify_one();
            }
            is_new
        });
    }

    /// Lets requests continue.
    pub(crate) fn end_vote(&self) {
        self.awaited_until.send_modify(|until| {
            *until = None;
            self.is_awaited.store(false, SeqCst);
        });
    }

    /// Uses `offset` until the system clock steps away from `system_offset`, and a vote decides otherwise.
    pub(crate) fn set(&self, system_offset: i64, offset: i64) {
        self.offset.store(offset, SeqCst);
        self.system_offset.store(system_offset, SeqCst);
    }

    /// Returns the offset that is in use, unless the clock is unguarded.
    pub(crate) fn offset(&self) -> Option<i64> {
        (self.system_offset.load(SeqCst) != UNGUARDED).then(|| self.offset.load(SeqCst))
    }

    /// Whether this offset of the system clock differs from the one in the last vote.
    pub(crate) fn has_stepped(&self, system_offset: i64) -> bool {
        let previous = self.system_offset.load(SeqCst);
        previous != UNGUARDED && differ(previous, system_offset)
    }

    /// Measures the system clock's offset. It takes the median of three, because the thread may be preempted between two readings.
    pub(crate) fn measure_system_offset(&self) -> i64 {
        let mut offsets = [(); 3].map(|()| microseconds(self.system_time()) - self.monotonic());
        offsets.sort_unstable();
        offsets[1]
    }

    pub(crate) fn monotonic(&self) -> i64 {
        microseconds(self.origin.elapsed())
    }
}

/// Whether the clocks with these offsets disagree.
pub(crate) fn differ(offset: i64, other: i64) -> bool {
    offset.abs_diff(other) > TOLERANCE_US.unsigned_abs()
}

fn microseconds(time: Duration) -> i64 {
    time.as_micros().try_into().unwrap_or(i64::MAX)
}
