//! Peer health: drives the failure detector with the clock, and times out silent streams.
//!
//! A *stream* is this node's connection to a peer. While a reply is outstanding on a stream, both ends send frequent heartbeats, so
//! that a failure is detected quickly. On an idle stream heartbeats are rare, because every node sends them to every other node.

use dynamo::detector::{Detector, SilenceTimer};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Heartbeat interval while a reply is outstanding.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Heartbeat interval on an idle stream.
pub(super) const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
/// A peer that is silent for three heartbeats is suspected, and requests are routed around it.
pub(super) const SUSPECTED_AFTER: Duration = Duration::from_millis(750);
/// A stream with no message for this long (four heartbeats) is closed.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1000);
/// Replaces `SILENCE_MAX` while a stream is idle.
const IDLE_SILENCE_MAX: Duration = Duration::from_secs(16);
/// A peer is suspected despite its heartbeats if it sends no reply for this long to requests that it should answer quickly. The
/// limit is longer than a sync on a busy disk.
const STALL_MAX: Duration = Duration::from_millis(2000);

/// This node's view of one peer's health.
#[derive(Debug)]
pub struct PeerHealth {
    /// The origin of the times that are passed to the detector, which has no clock.
    started: Instant,
    detector: Mutex<Detector>,
}

impl PeerHealth {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), detector: Mutex::new(Detector::new(Duration::ZERO)) }
    }

    /// Resets the detector after a stream has closed, because the old state says nothing about the next stream.
    pub(super) fn reset(&self) {
        *self.detector.lock() = Detector::new(self.started.elapsed());
    }

    /// Records that a message has arrived from the peer.
    pub(super) fn record_message(&self) {
        self.detector.lock().record_message(self.started.elapsed());
    }

    /// Records that a request is being sent. `is_prompt` is true if the peer should reply quickly. Each call must be followed by
    /// [`PeerHealth::record_response`] or [`PeerHealth::record_abandoned`], unless the stream closes. Returns the current time, relative to
    /// a fixed origin.
    pub(super) fn record_request(&self, is_prompt: bool) -> Duration {
        let mut detector = self.detector.lock();
        let now = self.started.elapsed();
        detector.record_request(is_prompt, now);
        now
    }

    /// Records a reply. Returns the current time, relative to the same origin.
    pub(super) fn record_response(&self, is_prompt: bool) -> Duration {
        let mut detector = self.detector.lock();
        let now = self.started.elapsed();
        detector.record_response(is_prompt, now);
        now
    }

    /// Records that a request could not be sent.
    pub(super) fn record_abandoned(&self, is_prompt: bool) {
        self.detector.lock().record_abandoned(is_prompt);
    }

    /// Returns the time since which replies have been outstanding, or `None` if none is.
    pub(super) fn outstanding_since(&self) -> Option<Instant> {
        self.detector.lock().outstanding_since().map(|since| self.started + since)
    }

    /// Whether a message has arrived from the peer within this time.
    pub(crate) fn was_heard_within(&self, time: Duration) -> bool {
        self.detector.lock().silent_for(self.started.elapsed()) < time
    }

    /// Whether the peer is currently not suspected.
    pub(super) fn is_alive(&self) -> bool {
        let now = self.started.elapsed();
        let detector = self.detector.lock();
        detector.silent_while_outstanding(now) < SUSPECTED_AFTER && detector.stalled_for(now) < STALL_MAX
    }

    /// Completes once the peer has been silent for `SUSPECTED_AFTER` while a reply is outstanding.
    pub(super) async fn wait_until_suspected(&self) {
        loop {
            let silent = self.detector.lock().silent_while_outstanding(self.started.elapsed());
            if silent >= SUSPECTED_AFTER {
                return;
            }
            tokio::time::sleep(SUSPECTED_AFTER - silent).await;
        }
    }

    /// Returns how long the peer has gone without replying to requests that it should answer quickly, or zero if none is waiting.
    #[must_use]
    pub(crate) fn stalled_for(&self) -> Duration {
        self.detector.lock().stalled_for(self.started.elapsed())
    }
}

/// Detects that a stream has been silent for too long.
pub(super) struct IdleTimeout {
    started: Instant,
    silence: SilenceTimer,
    /// Wakes the task to check `silence`. A message does not reset this timer. If it fires too early, it is set again.
    timer: Pin<Box<Sleep>>,
}

impl IdleTimeout {
    pub(super) fn new() -> Self {
        let started = Instant::now();
        // If a check is more than `lateness_max` late, `SilenceTimer` assumes that this process was paused, and restarts
        // the timeout.
        let lateness_max = HEARTBEAT_INTERVAL;
        let now = Duration::ZERO;
        let silence = SilenceTimer::new(SILENCE_MAX, IDLE_SILENCE_MAX, lateness_max, now);
        Self { started, silence, timer: Box::pin(sleep_until(started + IDLE_SILENCE_MAX)) }
    }

    /// Records that a message has arrived.
    pub(super) fn record_message(&mut self) {
        self.silence.record_message(self.started.elapsed());
    }

    /// Completes when the stream has been silent for too long. Cancel-safe.
    ///
    /// `outstanding_since` returns the time since which a reply has been outstanding. It is called whenever the task wakes, so
    /// any code that changes its result must wake the task.
    pub(super) async fn expired(&mut self, outstanding_since: impl Fn() -> Option<Instant>) {
        poll_fn(|cx| {
            loop {
                let outstanding_since =
                    outstanding_since().map(|since| since.saturating_duration_since(self.started));
                let due = self.started + self.silence.deadline(outstanding_since);
                if due < self.timer.deadline() {
                    self.timer.as_mut().reset(due);
                }
                ready!(self.timer.as_mut().poll(cx));
                if self.silence.has_expired(outstanding_since, self.started.elapsed()) {
                    return Poll::Ready(());
                }
                self.timer.as_mut().reset(self.started + self.silence.deadline(outstanding_since));
            }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn peer_is_suspected_only_while_a_reply_is_outstanding() {
        let health = PeerHealth::new();
        health.record_message();
        sleep(Duration::from_secs(3)).await;
        assert!(health.is_alive() && !health.was_heard_within(SUSPECTED_AFTER));
        let is_prompt = false;
        health.record_request(is_prompt);
        sleep(SUSPECTED_AFTER - Duration::from_millis(1)).await;
        assert!(health.is_alive());
        sleep(Duration::from_millis(1)).await;
        assert!(!health.is_alive());
        health.record_response(is_prompt);
        assert!(health.is_alive());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_has_a_longer_timeout() {
        let (started, outstanding) = (Instant::now(), Cell::new(None));
        let mut idle = IdleTimeout::new();
        assert!(timeout(Duration::from_secs(9), idle.expired(|| outstanding.get())).await.is_err());
        outstanding.set(Some(Instant::now()));
        idle.expired(|| outstanding.get()).await;
        assert_eq!(started.elapsed(), Duration::from_secs(9) + SILENCE_MAX);
        outstanding.set(None);
        idle.record_message();
        idle.expired(|| outstanding.get()).await;
        assert_eq!(started.elapsed(), Duration::from_secs(9) + SILENCE_MAX + IDLE_SILENCE_MAX);
    }
}
