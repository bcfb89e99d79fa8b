//! Failure detection: decides whether this node, the observer, should send requests to another member. The verdict is local. It
//! is never gossiped and never affects ownership: a member that is bypassed keeps its partitions.
//!
//! There are two symptoms of failure. A *silent* member sends nothing, not even heartbeats. A *stalled* member still sends
//! heartbeats, but responds to none of its outstanding requests.
//!
//! A member with no outstanding requests may send very few heartbeats, so its silence is measured from when a request is sent.
//!
//! All times are relative to an origin that the observer chooses.

use std::time::Duration;

/// One observer's view of one member, for the lifetime of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Detector {
    heard: Duration,
    /// Number of outstanding requests. `asked` is the time at which it last became non-zero.
    unanswered: usize,
    asked: Duration,
    /// Number of outstanding requests that are *prompt*: a healthy member responds to them quickly under any circumstances.
    waiting: usize,
    /// When the last response to a prompt request arrived, or when `waiting` became non-zero if that was later.
    progress: Duration,
}

impl Detector {
    /// Creates a detector for a member from which a message has just arrived.
    #[must_use]
    pub fn new(now: Duration) -> Self {
        Self { heard: now, unanswered: 0, asked: now, waiting: 0, progress: now }
    }

    /// Records a heartbeat or any other message from the member.
    pub fn heard(&mut self, now: Duration) {
        self.heard = self.heard.max(now);
    }

    /// Records that a request was sent. `prompt` means that a healthy member responds to it quickly under any circumstances.
    pub fn asked(&mut self, prompt: bool, now: Duration) {
        if self.unanswered == 0 {
            self.asked = now;
        }
        self.unanswered += 1;
        if prompt {
            if self.waiting == 0 {
                self.progress = self.progress.max(now);
            }
            self.waiting += 1;
        }
    }

    /// Records a response to a request.
    pub fn answered(&mut self, prompt: bool, now: Duration) {
        self.given_up(prompt);
        if prompt {
            self.progress = self.progress.max(now);
        }
    }

    /// Records that the sender has stopped waiting for a response.
    pub fn given_up(&mut self, prompt: bool) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.waiting = self.waiting.saturating_sub(usize::from(prompt));
    }

    /// Returns the time since which there have been outstanding requests, or `None` if there are none.
    #[must_use]
    pub fn owes_since(&self) -> Option<Duration> {
        (self.unanswered > 0).then_some(self.asked)
    }

    /// Time since the last message.
    #[must_use]
    pub fn silent_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.heard)
    }

    /// Returns how long the member has been silent while requests were outstanding.
    #[must_use]
    pub fn silent_while_owing(&self, now: Duration) -> Duration {
        self.owes_since().map_or(Duration::ZERO, |since| now.saturating_sub(since.max(self.heard)))
    }

    /// Returns how long the member has had outstanding prompt requests without responding to any.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Duration {
        if self.waiting == 0 { Duration::ZERO } else { now.saturating_sub(self.progress) }
    }
}

/// The idle timeout of a connection: it expires after a period without messages, which is shorter while requests are outstanding.
///
/// Time during which the observer itself was not running does not count. An observer that wakes up late may have unread messages,
/// so it reads again before it decides, as in Lifeguard (Dadgar, Phillips, Currey 2018).
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    heard: Duration,
    owing_max: Duration,
    idle_max: Duration,
    late_max: Duration,
}

impl Silence {
    /// The timeout is `owing_max` while requests are outstanding, and `idle_max` otherwise. An observer that checks more than
    /// `late_max` after the deadline is assumed to have been paused.
    #[must_use]
    pub fn new(owing_max: Duration, idle_max: Duration, late_max: Duration, now: Duration) -> Self {
        Self { heard: now, owing_max, idle_max, late_max }
    }

    /// Records a message from the member.
    pub fn heard(&mut self, now: Duration) {
        self.heard = now;
    }

    /// Returns the deadline. `owes_since` is the time since which there have been outstanding requests, if there are any.
    #[must_use]
    pub fn due(&self, owes_since: Option<Duration>) -> Duration {
        match owes_since {
            Some(since) => self.heard.max(since) + self.owing_max,
            None => self.heard + self.idle_max,
        }
    }

    /// Returns whether the timeout has expired. If not, check again when it is [`due`](Self::due).
    pub fn is_too_long(&mut self, owes_since: Option<Duration>, now: Duration) -> bool {
        let Some(late) = now.checked_sub(self.due(owes_since)) else { return false };
        if late > self.late_max {
            self.heard = now;
            return false;
        }
        true
    }
}
