//! Failure detection: decides whether this node, the observer, should send requests to another member. The verdict is local. It
//! is never gossiped and never affects ownership: a member that is bypassed keeps its partitions.
//!
//! There are two symptoms of failure. A *silent* member sends nothing, not even heartbeats. A *stalled* member still sends
//! heartbeats, but responds to none of its outstanding requests.
//!
//! An idle connection may carry very few heartbeats, so even a healthy member may have been quiet for a long time when a request is
//! sent. While requests are outstanding, silence is therefore measured from the last message or from the end of the idle period,
//! whichever is later.
//!
//! All times are relative to an origin that the observer chooses.

use std::time::Duration;

/// Maximum number of times that an idempotent request is resent because its stream has closed. Nodes that are
/// short of CPU may close a stream every second.
pub const RESENDS_MAX: usize = 4;

/// One observer's view of one member, for the lifetime of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Detector {
    last_message: Duration,
    /// Number of outstanding requests.
    outstanding: usize,
    /// When `outstanding` last became non-zero.
    busy_since: Duration,
    /// Number of outstanding requests that are *prompt*: a healthy member responds to them quickly, without waiting for other nodes.
    prompt_outstanding: usize,
    /// The later of two times: when the last response to a prompt request arrived, and when `prompt_outstanding` last became non-zero.
    last_progress: Duration,
}

impl Detector {
    /// Creates a detector for a member from which a message has just arrived.
    #[must_use]
    pub fn new(now: Duration) -> Self {
        Self { last_message: now, outstanding: 0, busy_since: now, prompt_outstanding: 0, last_progress: now }
    }

    /// Records a heartbeat or any other message from the member.
    pub fn record_message(&mut self, now: Duration) {
        self.last_message = self.last_message.max(now);
    }

    /// Records that a request was sent. `is_prompt` means that a healthy member responds quickly, without waiting for other nodes.
    pub fn record_request(&mut self, is_prompt: bool, now: Duration) {
        if self.outstanding == 0 {
            self.busy_since = now;
        }
        self.outstanding += 1;
        if is_prompt {
            if self.prompt_outstanding == 0 {
                self.last_progress = self.last_progress.max(now);
            }
            self.prompt_outstanding += 1;
        }
    }

    /// Records a response to a request.
    pub fn record_response(&mut self, is_prompt: bool, now: Duration) {
        // Like an abandoned request, an answered request is no longer outstanding.
        self.record_abandoned(is_prompt);
        if is_prompt {
            self.last_progress = self.last_progress.max(now);
        }
    }

    /// Records that the observer has stopped waiting for a response.
    pub fn record_abandoned(&mut self, is_prompt: bool) {
        self.outstanding = self.outstanding.saturating_sub(1);
        self.prompt_outstanding = self.prompt_outstanding.saturating_sub(usize::from(is_prompt));
    }

    /// Returns the time since which there have been outstanding requests, or `None` if there are none.
    #[must_use]
    pub fn outstanding_since(&self) -> Option<Duration> {
        (self.outstanding > 0).then_some(self.busy_since)
    }

    /// Time since the last message.
    #[must_use]
    pub fn silent_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last_message)
    }

    /// Returns how long the member has been silent while requests were outstanding.
    #[must_use]
    pub fn silent_while_outstanding(&self, now: Duration) -> Duration {
        self.outstanding_since().map_or(Duration::ZERO, |since| now.saturating_sub(since.max(self.last_message)))
    }

    /// Returns how long the member has had outstanding prompt requests without responding to any.
    #[must_use]
    pub fn stalled_for(&self, now: Duration) -> Duration {
        if self.prompt_outstanding == 0 { Duration::ZERO } else { now.saturating_sub(self.last_progress) }
    }
}

/// Decides when a connection has been silent for too long. The timeout is shorter while requests are outstanding.
///
/// Time during which the observer itself was not running does not count. An observer that wakes up late may have unread messages,
/// so the timer then restarts instead of expiring, as in Lifeguard (Dadgar, Phillips, Currey 2018).
#[derive(Clone, Copy, Debug)]
pub struct SilenceTimer {
    last_message: Duration,
    busy_timeout: Duration,
    idle_timeout: Duration,
    lateness_max: Duration,
}

impl SilenceTimer {
    /// The timeout is `busy_timeout` while requests are outstanding, and `idle_timeout` otherwise. An observer that checks more than
    /// `lateness_max` after the deadline is assumed to have been paused.
    #[must_use]
    pub fn new(busy_timeout: Duration, idle_timeout: Duration, lateness_max: Duration, now: Duration) -> Self {
        Self { last_message: now, busy_timeout, idle_timeout, lateness_max }
    }

    /// Records a message from the member.
    pub fn record_message(&mut self, now: Duration) {
        self.last_message = now;
    }

    /// Returns the deadline. `outstanding_since` is the time since which there have been outstanding requests, if there are any.
    #[must_use]
    pub fn deadline(&self, outstanding_since: Option<Duration>) -> Duration {
        match outstanding_since {
            Some(since) => self.last_message.max(since) + self.busy_timeout,
            None => self.last_message + self.idle_timeout,
        }
    }

    /// Returns whether the timeout has expired. If not, call this method again at the [deadline](Self::deadline).
    pub fn has_expired(&mut self, outstanding_since: Option<Duration>, now: Duration) -> bool {
        let Some(lateness) = now.checked_sub(self.deadline(outstanding_since)) else { return false };
        if lateness > self.lateness_max {
            self.last_message = now;
            return false;
        }
        true
    }
}
