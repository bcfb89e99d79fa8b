//! Peer health: drives the failure detector with the clock, and times out silent streams.
//!
//! While a reply is outstanding on a stream, both ends send frequent heartbeats, so that a failure is detected quickly. On an
//! idle stream heartbeats are rare, because every node pays that cost for every other node. Older releases always send frequent
//! heartbeats.

use dynamo::detector::{Detector, Silence};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Heartbeat interval while a reply is outstanding.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(250);
/// Heartbeat interval on an idle stream.
const IDLE_HEARTBEAT: Duration = Duration::from_secs(4);
/// A peer that is silent for three heartbeats is suspected, and requests are routed around it.
pub(super) const SUSPECTED_AFTER: Duration = Duration::from_millis(750);
/// A stream with no message for this long (four heartbeats) is closed.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1000);
const IDLE_SILENCE_MAX: Duration = Duration::from_secs(16);
/// A peer that replies to no request for this long is avoided. This is longer than a sync on a busy disk.
const STALL_MAX: Duration = Duration::from_millis(2000);

/// The heartbeat mode of both ends of a stream while no reply is outstanding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Idle {
    /// Heartbeats continue at the normal rate.
    Beating,
    /// Heartbeats are rare.
    Quiet,
}

impl Idle {
    /// Returns the mode to use with a peer. `quiet` is true if its handshake says that it supports quiet streams.
    pub(super) fn with(quiet: bool) -> Self {
        if quiet { Self::Quiet } else { Self::Beating }
    }

    /// Returns the heartbeat interval for an idle stream.
    pub(super) fn heartbeat(self) -> Duration {
        if self == Self::Quiet { IDLE_HEARTBEAT } else { HEARTBEAT }
    }

    fn silence_max(self) -> Duration {
        if self == Self::Quiet { IDLE_SILENCE_MAX } else { SILENCE_MAX }
    }
}

/// This node's view of one peer's health.
#[derive(Debug)]
pub struct PeerHealth {
    began: Instant,
    state: Mutex<(Detector, Idle)>,
}

impl PeerHealth {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), state: Mutex::new((Detector::new(Duration::ZERO), Idle::Beating)) }
    }

    /// Resets the detector after a stream has closed, because its state says nothing about the next stream.
    pub(super) fn forget(&self) {
        self.state.lock().0 = Detector::new(self.began.elapsed());
    }

    /// Records that a stream has opened. Requests may already be waiting for it.
    pub(super) fn begin(&self, idle: Idle) {
        self.state.lock().1 = idle;
        self.heard();
    }

    /// Records that a message has arrived from the peer.
    pub(super) fn heard(&self) {
        self.state.lock().0.heard(self.began.elapsed());
    }

    /// Records that a request is being sent. `prompt` is true if the peer should reply quickly. It must be followed by
    /// [`PeerHealth::answered`] or [`PeerHealth::given_up`], unless the stream closes.
    pub(super) fn asked(&self, prompt: bool) {
        self.state.lock().0.asked(prompt, self.began.elapsed());
    }

    /// Records a reply.
    pub(super) fn answered(&self, prompt: bool) {
        self.state.lock().0.answered(prompt, self.began.elapsed());
    }

    /// Records that a request could not be sent.
    pub(super) fn given_up(&self, prompt: bool) {
        self.state.lock().0.given_up(prompt);
    }

    /// Returns the time since which replies have been outstanding, or `None` if none is.
    pub(super) fn owes_since(&self) -> Option<Instant> {
        self.state.lock().0.owes_since().map(|since| self.began + since)
    }

    /// Whether a message has arrived from the peer within this time.
    pub(crate) fn was_heard_within(&self, time: Duration) -> bool {
        self.state.lock().0.silent_for(self.began.elapsed()) < time
    }

    /// Whether the peer is currently not suspected.
    pub(super) fn is_alive(&self) -> bool {
        let (now, (detector, idle)) = (self.began.elapsed(), *self.state.lock());
        let silent = match idle {
            Idle::Beating => detector.silent_for(now),
            Idle::Quiet => detector.silent_while_owing(now),
        };
        silent < SUSPECTED_AFTER && detector.stalled_for(now) < STALL_MAX
    }

    /// Returns how long the peer has gone without replying while requests are waiting.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.state.lock().0.stalled_for(self.began.elapsed())
    }
}

/// Detects that a stream has been silent for too long.
pub(super) struct IdleTimeout {
    began: Instant,
    silence: Silence,
    /// A single timer for all messages. Messages do not reset it; it is rearmed when it fires.
    timer: Pin<Box<Sleep>>,
}

impl IdleTimeout {
    pub(super) fn new(idle: Idle) -> Self {
        let began = Instant::now();
        let silence = Silence::new(SILENCE_MAX, idle.silence_max(), HEARTBEAT, Duration::ZERO);
        Self { began, silence, timer: Box::pin(sleep_until(began + idle.silence_max())) }
    }

    /// Records that a message has arrived.
    pub(super) fn heard(&mut self) {
        self.silence.heard(self.began.elapsed());
    }

    /// Completes when the stream has been silent for too long. Cancel-safe.
    ///
    /// `owes_since` returns the time since which a reply has been outstanding. It is called whenever the task wakes, so any code
    /// that changes its result must wake the task.
    pub(super) async fn too_long(&mut self, owes_since: impl Fn() -> Option<Instant>) {
        poll_fn(|cx| {
            loop {
                let owes_since = owes_since().map(|since| since.saturating_duration_since(self.began));
                let due = self.began + self.silence.due(owes_since);
                if due < self.timer.deadline() {
                    self.timer.as_mut().reset(due);
                }
                ready!(self.timer.as_mut().poll(cx));
                if self.silence.is_too_long(owes_since, self.began.elapsed()) {
                    return Poll::Ready(());
                }
                self.timer.as_mut().reset(self.began + self.silence.due(owes_since));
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
    async fn quiet_peer_is_suspected_only_while_a_reply_is_outstanding() {
        let (quiet, beating) = (PeerHealth::new(), PeerHealth::new());
        quiet.begin(Idle::Quiet);
        beating.begin(Idle::Beating);
        sleep(Duration::from_secs(3)).await;
        assert!(quiet.is_alive() && !quiet.was_heard_within(SUSPECTED_AFTER));
        assert!(!beating.is_alive(), "one that always beats");
        quiet.asked(false);
        sleep(SUSPECTED_AFTER - Duration::from_millis(1)).await;
        assert!(quiet.is_alive());
        sleep(Duration::from_millis(1)).await;
        assert!(!quiet.is_alive());
        quiet.answered(false);
        assert!(quiet.is_alive());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_stream_has_a_longer_timeout() {
        let (began, owes) = (Instant::now(), Cell::new(None));
        let mut idle = IdleTimeout::new(Idle::Quiet);
        assert!(timeout(Duration::from_secs(9), idle.too_long(|| owes.get())).await.is_err());
        owes.set(Some(Instant::now()));
        idle.too_long(|| owes.get()).await;
        assert_eq!(began.elapsed(), Duration::from_secs(9) + SILENCE_MAX);
        owes.set(None);
        idle.heard();
        idle.too_long(|| owes.get()).await;
        assert_eq!(began.elapsed(), Duration::from_secs(9) + SILENCE_MAX + IDLE_SILENCE_MAX);
        let began = Instant::now();
        IdleTimeout::new(Idle::Beating).too_long(|| None).await;
        assert_eq!(began.elapsed(), SILENCE_MAX);
    }
}
