//! What a stream reveals about the speed of its peer.
//!
//! Each frame of replies says how long the peer has held the request of its first reply. The rest of that request's time is a *round
//! trip*, which includes no wait for a disk, a lock or another node. So any kind of request is a measurement.

use super::Peer;
use annulus_proto::v1::Frame;
use annulus_store::histogram::Histogram;
use dynamo::fitness::SAMPLE_INTERVAL;
use dynamo::slowness::{Pace, PeerSample, RoundTrips};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A request that was held for longer gives no round trip, because the rates of the two clocks may differ.
const HELD_MAX: Duration = Duration::from_millis(50);
/// A frame above this size may noticeably delay those behind it.
pub(super) const LARGE_FRAME_BYTES: usize = 64 << 10;

/// The measurements of one peer in the current interval.
#[derive(Default)]
pub(super) struct Measurements {
    round_trips: Option<RoundTrips>,
    /// The size of the large frames in both directions.
    large_bytes: u64,
    /// The value of `large_bytes` in the previous interval, whose frames may delay replies in this one.
    previous_large_bytes: u64,
    pace: Pace,
    /// The result of [`Slowness::long_round_trip`](dynamo::slowness::Slowness::long_round_trip).
    pub(super) long_round_trip: Duration,
    is_disputed: bool,
    was_sampled: bool,
}

impl Peer {
    /// Returns all round trips to the peer.
    #[must_use]
    pub fn round_trips(&self) -> &Histogram {
        &self.round_trips
    }

    /// Returns for how long this node has marked the peer as slow, in total.
    #[must_use]
    pub fn marked_time(&self) -> Duration {
        SAMPLE_INTERVAL * self.marked_samples.load(Relaxed)
    }

    /// Returns how long the peer may need for a round trip and a commit, judging by its recent ones.
    pub(crate) fn round_time(&self) -> Duration {
        let measurements = self.measurements.lock();
        measurements.long_round_trip + measurements.pace.commit.unwrap_or_default()
    }
}

impl Measurements {
    /// Records a frame from the peer. `reply_time` is how long ago the request of its first reply was sent. Returns the round trip
    /// that the frame has measured.
    pub(super) fn record_frame(&mut self, frame: &Frame, reply_time: Option<Duration>) -> Option<Duration> {
        let milliseconds = |count: u32| Duration::from_millis(count.into());
        self.pace = Pace {
            busy: milliseconds(frame.busy_ms),
            commit: (frame.commit_ms > 0).then(|| milliseconds(frame.commit_ms)),
        };
        let held = Duration::from_micros(frame.held_us.into());
        let time = reply_time.filter(|_| !held.is_zero() && held <= HELD_MAX)?.saturating_sub(held);
        let round_trips = self.round_trips.get_or_insert(RoundTrips { shortest: time, longest: time });
        round_trips.shortest = round_trips.shortest.min(time);
        round_trips.longest = round_trips.longest.max(time);
        Some(time)
    }

    /// Records that a large frame was sent or received.
    pub(super) fn record_large_frame(&mut self, bytes: usize) {
        self.large_bytes += bytes as u64;
    }

    /// Records that another node's mark on the peer has changed, and now differs from this node's.
    pub(super) fn record_dispute(&mut self) {
        self.is_disputed = true;
    }

    /// Ends the interval.
    pub(super) fn take_sample(&mut self, is_up: bool) -> PeerSample {
        let next = Self {
            pace: self.pace,
            long_round_trip: self.long_round_trip,
            previous_large_bytes: self.large_bytes,
            was_sampled: true,
            ..Self::default()
        };
        let ended = std::mem::replace(self, next);
        PeerSample {
            is_up,
            is_new: !ended.was_sampled,
            round_trips: ended.round_trips,
            large_bytes: ended.large_bytes + ended.previous_large_bytes,
            pace: ended.pace,
            is_disputed: ended.is_disputed,
        }
    }
}
