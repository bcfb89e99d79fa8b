//! Tracks a connection from its first subscription command on.
//!
//! Its replies no longer match its requests one to one, so the session does not know which requests are unanswered. It keeps the last
//! few instead. A node that shuts down says in a [handover](annulus_redis::protocol::HANDOVER) how many it has answered,
//! and which of its setup requests have succeeded.

use super::{Scripts, Session};

/// The requests of a subscriber that are kept for a replay.
const KEPT_REQUESTS_MAX: u64 = 256;
const KEPT_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Subscriber {
    /// The number of the first request that the current node counts. The numbers in that node's handover are
    /// relative to this one.
    pub(super) first: u64,
    /// Whether that node has confirmed a subscription command.
    pub(super) is_confirmed: bool,
}

/// A node's handover of a subscriber.
struct Handover<'a> {
    /// The number of the first request that the node has not answered.
    unanswered: u64,
    /// The numbers of setup requests, and whether each has succeeded.
    setting_outcomes: Vec<(u64, bool)>,
    /// Continues the subscriptions on another node.
    request: &'a [u8],
}

impl<'a> Handover<'a> {
    /// `first` is the number of the request from which the node counts.
    fn parse(bytes: &'a [u8], first: u64) -> Option<Self> {
        let line_end = bytes.iter().position(|byte| *byte == b'\n')?;
        let mut words = std::str::from_utf8(bytes.get(1..line_end)?).ok()?.split_ascii_whitespace();
        let number = |index: &str| first.checked_add(index.parse().ok()?);
        let outcome = |word: &str| Some((number(word.get(1..)?)?, word.starts_with('+')));
        Some(Self {
            unanswered: number(words.next()?)?,
            setting_outcomes: words.map(outcome).collect::<Option<_>>()?,
            request: &bytes[line_end + 1..],
        })
    }
}

impl Session {
    /// Whether replies are no longer matched with requests.
    #[must_use]
    pub fn is_subscribed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(|subscriber| subscriber.is_confirmed)
    }

    /// Whether the client waits for a reply or for messages.
    #[must_use]
    pub fn needs_node(&self) -> bool {
        self.is_waiting() || self.is_subscribed()
    }

    /// Processes the end of a reply, and returns whether it is a subscriber's.
    pub(super) fn record_subscriber_reply(&mut self) -> bool {
        let Some(subscriber) = self.subscriber.as_mut().filter(|subscriber| self.answered >= subscriber.first)
        else {
            return false;
        };
        // If the first reply is an error, pin the connection. The node may not have counted the rejected request,
        // so the numbers in its handover could be wrong.
        if !std::mem::replace(&mut subscriber.is_confirmed, true) && self.replies.was_error() {
            self.pin_to_node();
        }
        self.scripts = Scripts::None;
        true
    }

    /// Drops the requests of a subscriber that have most likely been answered.
    pub(super) fn drop_old_requests(&mut self) {
        while self.is_subscribed()
            && self.answered < self.sent
            && (self.sent - self.answered > KEPT_REQUESTS_MAX || self.buffer.all().len() > KEPT_BYTES_MAX)
        {
            self.drop_requests_before(self.answered + 1);
        }
    }

    fn drop_requests_before(&mut self, number: u64) {
        (self.answered..number).for_each(|answered| self.buffer.drop_first(answered));
        self.answered = number;
    }

    fn parse_handover(&self) -> Option<Handover<'_>> {
        Handover::parse(self.handover.as_ref()?.all(), self.subscriber.as_ref()?.first)
    }

    /// Applies or drops the setup requests whose outcomes the handover reports.
    pub(super) fn apply_setting_outcomes(&mut self) {
        let outcomes = self.parse_handover().map(|handover| handover.setting_outcomes).unwrap_or_default();
        for (answered, has_succeeded) in outcomes {
            if let Some((_, setup)) = self.pending_setup.pop_front_if(|(number, _)| *number == answered)
                && has_succeeded
            {
                self.apply_setup(setup);
            }
        }
    }

    /// Returns the number of the first unanswered request, and the request that continues the subscriptions on another node.
    pub(super) fn resumption(&self) -> Option<(u64, &[u8])> {
        let Handover { unanswered, request, .. } = self.parse_handover()?;
        let can_replay = (self.answered..=self.sent).contains(&unanswered) && self.buffer.has(unanswered);
        let are_settings_known = self.pending_setup.iter().all(|(number, _)| *number >= unanswered);
        (can_replay && are_settings_known).then_some((unanswered, request))
    }

    /// Returns the request that must follow the setup requests on the next node, if the connection has subscribed.
    #[must_use]
    pub fn resume_request(&self) -> Option<Vec<u8>> {
        self.resumption().map(|(_, request)| request.to_vec())
    }

    /// Records that a node has accepted the [`resume_request`](Self::resume_request).
    pub fn record_resumption(&mut self) {
        if let Some((first, _)) = self.resumption() {
            self.drop_requests_before(first);
            self.subscriber = Some(Subscriber { first, is_confirmed: true });
            self.handover = None;
        }
    }
}
