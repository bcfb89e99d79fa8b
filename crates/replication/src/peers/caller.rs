//! Determines whether the peer that sent a request still waits for the reply.
//!
//! A node that resumes after a pause finds requests in its sockets and queues whose senders have long since reported an error to their
//! clients. Such a request must not execute, because it could undo a later write. The node notices this in three ways: the stream has
//! closed, this node has been silent for so long that the sender must have closed it, or the request's deadline has passed.
//!
//! None of this uses wall clocks. Replies and heartbeats have a reading of the responding node's monotonic clock. From these, the
//! requesting node computes a lower bound on that clock, and sends it with its requests.

use super::health::SILENCE_MAX;
use annulus_proto::v1::Frame;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The value that means that a frame has no clock reading.
const NO_READING: u64 = 0;

/// This process's monotonic clock. A *reading* is a time on it, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// Returns the reading at an instant.
    #[must_use]
    pub(crate) fn reading_at(self, instant: Instant) -> u64 {
        microseconds(instant.saturating_duration_since(self.origin)).max(NO_READING + 1)
    }
}

/// The last reading that a peer has sent on a stream, and when it arrived.
#[derive(Default)]
pub(super) struct PeerClock(Mutex<Option<(u64, Instant)>>);

impl PeerClock {
    /// Starts over with the first frame of a new stream, which may come from a new process.
    pub(super) fn restart(&self, handshake: &Frame) {
        *self.0.lock() = None;
        self.observe(handshake);
    }

    pub(super) fn observe(&self, frame: &Frame) {
        if frame.clock_us != NO_READING {
            *self.0.lock() = Some((frame.clock_us, Instant::now()));
        }
    }

    /// Adds to a frame of requests the moment from which this node counts the peer's silence. The frame states
    /// that moment on both clocks: as a reading of this node's clock, and as a reading that the peer's clock had
    /// certainly reached by then. `outstanding_since` is the time since which replies have been outstanding.
    pub(super) fn stamp(&self, frame: &mut Frame, own: Clock, outstanding_since: Option<Instant>) {
        if let Some((reading, arrived)) = *self.0.lock() {
            let since = outstanding_since.unwrap_or_else(Instant::now).max(arrived);
            frame.clock_us = own.reading_at(since);
            frame.receiver_clock_us = reading.saturating_add(microseconds(on_slower_clock(since - arrived)));
        }
    }
}

/// The state of an incoming stream that its requests share.
#[derive(Debug)]
pub(super) struct Inbound {
    clock: Clock,
    /// Cancelled when this node stops reading the stream.
    pub(super) closed: CancellationToken,
    silence: Mutex<Silence>,
}

/// The periods in which this node has sent nothing on a stream.
#[derive(Debug)]
struct Silence {
    last_sent: Instant,
    /// The last period that [was too long](is_too_long), and has ended.
    last_long: Range<Instant>,
}

impl Inbound {
    pub(super) fn new(clock: Clock, closed: CancellationToken) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self { clock, closed, silence: Mutex::new(Silence { last_sent: now, last_long: now..now }) })
    }

    /// Records that a frame is about to be sent, and returns the reading for it.
    pub(super) fn record_sent(&self) -> u64 {
        let mut silence = self.silence.lock();
        let now = Instant::now();
        if is_too_long(now - silence.last_sent) {
            silence.last_long = silence.last_sent..now;
        }
        silence.last_sent = now;
        self.clock.reading_at(now)
    }

    /// Returns the caller of the requests in a frame that has just been read.
    pub(super) fn caller_of(self: &Arc<Self>, frame: &Frame) -> Caller {
        let now = Instant::now();
        let stream = self.clone();
        Caller(Some(match frame.receiver_clock_us {
            NO_READING => Sent { stream, at: now, sender_reading: NO_READING },
            reading => {
                let at = self.clock.origin + Duration::from_micros(reading).min(now - self.clock.origin);
                Sent { stream, at, sender_reading: frame.clock_us }
            }
        }))
    }
}

/// The sender of a request. The default is this node itself.
#[derive(Clone, Debug, Default)]
pub struct Caller(Option<Sent>);

#[derive(Clone, Debug)]
struct Sent {
    stream: Arc<Inbound>,
    /// The earliest time from which the peer may count this node's silence. If the peer sends no readings, this is
    /// the time at which the request arrived.
    at: Instant,
    /// The peer's reading at that time.
    sender_reading: u64,
}

impl Caller {
    /// Whether the sender is this node itself.
    pub(crate) fn is_local(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the peer has closed the stream, or must be assumed to have closed it because of this node's silence.
    #[must_use]
    pub(crate) fn has_given_up(&self) -> bool {
        let Some(Sent { stream, at, .. }) = &self.0 else { return false };
        let waited_too_long = |silent: &Range<Instant>| is_too_long(silent.end - silent.start.max(*at));
        let silence = stream.silence.lock();
        waited_too_long(&silence.last_long)
            || waited_too_long(&(silence.last_sent..Instant::now()))
            || stream.closed.is_cancelled()
    }

    /// Converts a deadline on the peer's clock to a local time that is not later. Returns `None` if the peer has set no deadline.
    #[must_use]
    pub(crate) fn local_deadline(&self, reading: u64) -> Option<Instant> {
        let sent = self.0.as_ref().filter(|sent| reading != NO_READING && sent.sender_reading != NO_READING)?;
        sent.at.checked_add(on_slower_clock(Duration::from_micros(reading.saturating_sub(sent.sender_reading))))
    }

    /// Returns a new token, which is cancelled at the latest when the request's stream closes.
    #[must_use]
    pub fn child_token(&self) -> CancellationToken {
        self.0.as_ref().map_or_else(CancellationToken::new, |sent| sent.stream.closed.child_token())
    }
}

/// Whether a peer that waits for a reply may have closed the stream after this much silence.
fn is_too_long(silence: Duration) -> bool {
    silence >= on_slower_clock(SILENCE_MAX)
}

/// Returns the least time that passes on any node's clock while `elapsed` passes on another's. Clock rates differ by at most 5%.
fn on_slower_clock(elapsed: Duration) -> Duration {
    elapsed - elapsed / 20
}

fn microseconds(duration: Duration) -> u64 {
    duration.as_micros().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    /// Both ends of a stream. The sender's process is an hour older than the receiver's.
    struct Ends {
        sender: Clock,
        estimate: PeerClock,
        receiver: Arc<Inbound>,
    }

    impl Ends {
        async fn connect() -> Self {
            let sender = Clock::start();
            sleep(3600 * SECOND).await;
            let receiver = Inbound::new(Clock::start(), CancellationToken::new());
            let ends = Self { sender, estimate: PeerClock::default(), receiver };
            ends.heartbeat();
            ends
        }

        fn heartbeat(&self) {
            self.estimate.observe(&Frame { clock_us: self.receiver.record_sent(), ..Frame::default() });
        }

        fn request(&self) -> Frame {
            let mut frame = Frame::default();
            self.estimate.stamp(&mut frame, self.sender, None);
            frame
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_was_sent_before_a_pause_is_abandoned() {
        let ends = Ends::connect().await;
        let (queued, in_socket) = (ends.receiver.caller_of(&ends.request()), ends.request());
        sleep(3 * SECOND).await;
        assert!(queued.has_given_up());
        // The resumed node sends a heartbeat before it reads its socket.
        ends.heartbeat();
        assert!(queued.has_given_up() && ends.receiver.caller_of(&in_socket).has_given_up());
        assert!(!ends.receiver.caller_of(&ends.request()).has_given_up());
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_abandoned_together_with_an_earlier_one() {
        let (ends, mut frame) = (Ends::connect().await, Frame::default());
        let earlier_sent = Instant::now();
        sleep(SECOND * 7 / 10).await;
        ends.estimate.stamp(&mut frame, ends.sender, Some(earlier_sent));
        sleep(SECOND * 3 / 10).await;
        assert!(ends.receiver.caller_of(&frame).has_given_up());
    }

    #[tokio::test(start_paused = true)]
    async fn request_on_an_idle_stream_is_awaited_while_heartbeats_continue() {
        let ends = Ends::connect().await;
        sleep(4 * SECOND).await;
        let caller = ends.receiver.caller_of(&ends.request());
        for _ in 0..20 {
            sleep(SECOND / 4).await;
            assert!(!caller.has_given_up());
            ends.heartbeat();
        }
        ends.receiver.closed.cancel();
        assert!(caller.has_given_up() && caller.child_token().is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_does_not_depend_on_when_the_request_is_read() {
        let ends = Ends::connect().await;
        let (deadline, frame) = (Instant::now() + 5 * SECOND, ends.request());
        sleep(60 * SECOND).await;
        let local = ends.receiver.caller_of(&frame).local_deadline(ends.sender.reading_at(deadline)).unwrap();
        assert!((deadline - SECOND / 2..=deadline).contains(&local));
        assert_eq!(ends.receiver.caller_of(&Frame::default()).local_deadline(NO_READING), None);
    }
}
