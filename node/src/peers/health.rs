//! What this node knows of a peer's health: the detector, driven by the clock, and the timeout of a stream on which nothing is
//! heard.
//!
//! While an answer is owed on a stream, both ends give signs of life often, and silence is noticed soon. Otherwise they hardly do:
//! what an idle stream costs, each node would pay for each other. Older nodes know only the former.

use dynamo::detector::{Detector, Silence};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Time between two signs of life on a stream while an answer is owed.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(250);
/// The same while none is.
const IDLE_HEARTBEAT: Duration = Duration::from_secs(4);
/// A peer that is silent for three heartbeats is routed around.
pub(super) const SUSPECTED_AFTER: Duration = Duration::from_millis(750);
/// A stream without any message for this long is closed: four heartbeats.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1000);
const IDLE_SILENCE_MAX: Duration = Duration::from_secs(16);
/// A peer that answers no request for this long is avoided: longer than the sync of a busy disk.
const STALL_MAX: Duration = Duration::from_millis(2000);

/// What both ends of a stream do while no answer is owed on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Idle {
    /// They give signs of life as often as ever.
    Beating,
    /// They are nearly silent.
    Quiet,
}

impl Idle {
    /// With a peer whose hello says whether it knows quiet streams.
    pub(super) fn with(quiet: bool) -> Self {
        if quiet { Self::Quiet } else { Self::Beating }
    }

    /// Time between two signs of life.
    pub(super) fn heartbeat(self) -> Duration {
        if self == Self::Quiet { IDLE_HEARTBEAT } else { HEARTBEAT }
    }

    fn silence_max(self) -> Duration {
        if self == Self::Quiet { IDLE_SILENCE_MAX } else { SILENCE_MAX }
    }
}

/// Of one peer, by this node alone.
#[derive(Debug)]
pub struct PeerHealth {
    began: Instant,
    state: Mutex<(Detector, Idle)>,
}

impl PeerHealth {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), state: Mutex::new((Detector::new(Duration::ZERO), Idle::Beating)) }
    }

    /// A stream has ended: what was on it says nothing of the next.
    pub(super) fn forget(&self) {
        self.state.lock().0 = Detector::new(self.began.elapsed());
    }

    /// A stream has begun. Requests may have waited for it.
    pub(super) fn begin(&self, idle: Idle) {
        self.state.lock().1 = idle;
        self.heard();
    }

    /// It gave a sign of life.
    pub(super) fn heard(&self) {
        self.state.lock().0.heard(self.began.elapsed());
    }

    /// It is sent a request; `prompt`: one that it should answer soon. Sooner or later follows [`PeerHealth::answered`] or
    /// [`PeerHealth::given_up`], or the stream ends.
    pub(super) fn asked(&self, prompt: bool) {
        self.state.lock().0.asked(prompt, self.began.elapsed());
    }

    /// It answered a request.
    pub(super) fn answered(&self, prompt: bool) {
        self.state.lock().0.answered(prompt, self.began.elapsed());
    }

    /// The request could not be sent.
    pub(super) fn given_up(&self, prompt: bool) {
        self.state.lock().0.given_up(prompt);
    }

    /// Since when it has owed some answer; `None`: it owes none.
    pub(super) fn owes_since(&self) -> Option<Instant> {
        self.state.lock().0.owes_since().map(|since| self.began + since)
    }

    /// Whether it has given a sign of life within this time.
    pub(crate) fn was_heard_within(&self, time: Duration) -> bool {
        self.state.lock().0.silent_for(self.began.elapsed()) < time
    }

    /// Whether it is not suspected now.
    pub(super) fn is_alive(&self) -> bool {
        let (now, (detector, idle)) = (self.began.elapsed(), *self.state.lock());
        let silent = match idle {
            Idle::Beating => detector.silent_for(now),
            Idle::Quiet => detector.silent_while_owing(now),
        };
        silent < SUSPECTED_AFTER && detector.stalled_for(now) < STALL_MAX
    }

    /// For how long it has answered no request, though some wait.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.state.lock().0.stalled_for(self.began.elapsed())
    }
}

/// Ends a stream that was silent for too long.
pub(super) struct IdleTimeout {
    began: Instant,
    silence: Silence,
    /// One timer for all messages: they do not move it, it is set again when it has expired.
    timer: Pin<Box<Sleep>>,
}

impl IdleTimeout {
    pub(super) fn new(idle: Idle) -> Self {
        let began = Instant::now();
        let silence = Silence::new(SILENCE_MAX, idle.silence_max(), HEARTBEAT, Duration::ZERO);
        Self { began, silence, timer: Box::pin(sleep_until(began + idle.silence_max())) }
    }

    /// A sign of life.
    pub(super) fn heard(&mut self) {
        self.silence.heard(self.began.elapsed());
    }

    /// Resolves when the stream was silent for too long. `owes_since` tells since when an answer has been owed. It is asked whenever
    /// the task is woken, so whatever changes it has to wake the task. May be dropped and called again.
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
    async fn a_quiet_peer_is_suspected_once_it_owes_an_answer() {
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
    async fn a_stream_may_be_silent_for_longer_while_nothing_is_owed_on_it() {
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
