//! Tracks a client's unanswered requests and connection settings, so that the connection can fail over to another node.
//!
//! A node that shuts down gracefully answers every request that it has read, and then closes the connection. Unanswered requests
//! were therefore not executed, and can be sent to the next node. If the connection ends in any other way, their outcome is
//! unknown, and they are replayed only if they change nothing. Settings such as the selected database are restored before any replay.
//!
//! A connection cannot fail over inside a transaction. A [subscriber] fails over only if its node hands it over. Some
//! connections, such as those that track keys, are *pinned* to their node: they can never fail over, so their requests are no longer
//! tracked.

mod classify;
mod frame;
mod replay_buffer;
mod routing;
mod subscriber;
mod timeout;

pub use frame::FrameScanner;
pub use replay_buffer::ReplayBudget;
pub use routing::{Read, RoutingSettings};

use annulus_redis::Id;
use annulus_redis::protocol::{HANDOVER, HEARTBEAT};
use classify::{Effect, classify, is_fast, is_repeatable};
use replay_buffer::ReplayBuffer;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use subscriber::Subscriber;
use timeout::{split_arguments, with_remaining_timeout};

/// Maximum size of the recorded [`SetupRequest`]s, in bytes. A connection that exceeds it cannot fail over.
const SETUP_BYTES_MAX: usize = 64 << 10;
/// Maximum number of unanswered transactions that are tracked separately.
const EARLIER_TRANSACTIONS_MAX: usize = 1024;
/// Number of bytes inspected at the start of each request. It exceeds the longest command name with its subcommand.
const HEAD_BYTES: usize = 128;
/// How long a node may be unresponsive before the proxy fails over, if the unanswered requests can be replayed.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may be unresponsive if the requests cannot be replayed. A working node sends a reply, an error or a
/// heartbeat sooner.
const NO_REPLAY_TIMEOUT: Duration = Duration::from_secs(15);

/// A client connection, as seen by a proxy between the client and a node.
#[derive(Debug)]
pub struct Session {
    /// Finds the boundaries of the client's requests.
    requests: FrameScanner,
    /// Finds the boundaries of the node's replies.
    replies: FrameScanner,
    /// The number of complete requests sent. Requests are numbered from 0, so this is also the number of the next request.
    sent: u64,
    /// The number of replies received, which is also the number of the oldest unanswered request.
    answered: u64,
    /// The unanswered requests.
    buffer: ReplayBuffer,
    /// The first bytes of the current request.
    head: Vec<u8>,
    /// The setup requests that succeeded.
    applied_setup: Vec<SetupRequest>,
    /// The effect of `applied_setup` on other requests. `None` if they cannot be routed.
    routing_settings: Option<RoutingSettings>,
    /// The unanswered setup requests, with their request numbers.
    pending_setup: VecDeque<(u64, SetupRequest)>,
    /// Numbers of the requests that started and ended the last transaction. The end is `None` while the transaction is open.
    transaction: Option<(u64, Option<u64>)>,
    /// The same for earlier transactions whose last requests are unanswered.
    earlier_transactions: VecDeque<(u64, Option<u64>)>,
    /// Whether the last transaction ends with EXEC, which ends it even if it fails.
    ends_by_exec: bool,
    /// Whether a MULTI is open.
    is_in_multi: bool,
    /// All requests from this number on are safe to repeat.
    repeatable_from: u64,
    /// All requests from this number on are expected to be answered quickly.
    fast_from: u64,
    /// Number of the oldest unanswered request when a connection last broke.
    interrupted_request: Option<u64>,
    /// When the oldest unanswered request became the oldest.
    oldest_since: Instant,
    /// When data was last received from the node, or forwarded to the client.
    last_activity: Instant,
    /// Whether data is being forwarded to the client.
    is_forwarding: bool,
    /// Whether the connection is permanently pinned to its node, and so cannot fail over.
    is_pinned: bool,
    scripts: Scripts,
    subscriber: Option<Subscriber>,
    /// The received part of the node's [`HANDOVER`]. It is dropped if it exceeds the budget, because all subscribers of a node move together.
    handover: Option<ReplayBuffer>,
    /// The number of an unanswered request, and what a node has handed over to be replayed instead.
    replacement: Option<(u64, Vec<u8>)>,
}

/// The state of the scripts that a client has sent with EVAL. The client may assume that they exist as long as its connection does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scripts {
    None,
    Sent,
    /// The connection has since moved to another node.
    Moved,
    /// After the move, a script was missing inside a transaction. In that situation, clients do not send the
    /// script again.
    Lost,
}

/// A setup request: one that changes a setting of the connection, such as `SELECT` or `AUTH`.
#[derive(Debug)]
struct SetupRequest {
    /// Identifies the setting. A later request for the same setting replaces this one.
    setting: Vec<u8>,
    request: Vec<u8>,
}

impl SetupRequest {
    fn is_login(&self) -> bool {
        self.setting.split(|byte| *byte == b' ').any(|word| word == b"auth")
    }
}

/// How the connection to a node has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disconnect {
    /// Gracefully: the node has answered every request that it executed.
    Graceful,
    /// Abruptly: the node may have executed requests that it did not answer.
    Abrupt,
}

/// What to do with a client after its node has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Fail over, and replay the unanswered requests.
    Replay,
    /// Fail over without a replay, because the unanswered requests were too large to buffer. Tell the client that they [were not
    /// executed](Session::reject_unanswered).
    Reject,
    /// Close the client's connection too.
    Close,
}

impl Session {
    /// Creates a session, starting at `now`, whose replay buffer takes its memory from `budget`, which all sessions share.
    #[must_use]
    pub fn new(budget: &Arc<ReplayBudget>, now: Instant) -> Self {
        Self::with_buffer(ReplayBuffer::new(budget), now)
    }

    fn with_buffer(buffer: ReplayBuffer, now: Instant) -> Self {
        Self {
            requests: FrameScanner::default(),
            replies: FrameScanner::default(),
            sent: 0,
            answered: 0,
            buffer,
            head: Vec::new(),
            applied_setup: Vec::new(),
            routing_settings: Some(RoutingSettings::default()),
            pending_setup: VecDeque::new(),
            transaction: None,
            earlier_transactions: VecDeque::new(),
            ends_by_exec: false,
            is_in_multi: false,
            repeatable_from: 0,
            fast_from: 0,
            interrupted_request: None,
            oldest_since: now,
            last_activity: now,
            is_forwarding: false,
            is_pinned: false,
            scripts: Scripts::None,
            subscriber: None,
            handover: None,
            replacement: None,
        }
    }

    /// Processes bytes that the client sends.
    pub fn record_requests(&mut self, mut bytes: &[u8], now: Instant) {
        if !self.is_waiting() {
            self.oldest_since = now;
            self.last_activity = now;
        }
        while !self.is_pinned && !bytes.is_empty() {
            let Ok((used, ended)) = self.requests.scan(bytes) else { return self.pin_to_node() };
            let part;
            (part, bytes) = bytes.split_at(used);
            self.head.extend(part.iter().take(HEAD_BYTES - self.head.len()));
            self.buffer.add(self.sent, part);
            if ended {
                self.end_request();
            }
        }
    }

    fn end_request(&mut self) {
        let number = self.sent;
        self.sent += 1;
        let request = self.buffer.end(number);
        let (spec, effect) = classify(&self.head, request.unwrap_or_default());
        self.head.clear();
        if spec.is_some_and(|spec| !is_repeatable(spec, request.unwrap_or_default())) {
            self.repeatable_from = self.sent;
        }
        if spec.is_some_and(|spec| !is_fast(spec)) {
            self.fast_from = self.sent;
        }
        if spec.is_some_and(|spec| matches!(spec.id, Id::Eval | Id::EvalRo)) {
            self.scripts = self.scripts.max(Scripts::Sent);
        }
        match effect {
            Effect::None => {}
            Effect::ChangesSetting(setting) => {
                let is_buffered = request.is_some();
                self.pending_setup
                    .push_back((number, SetupRequest { setting, request: request.unwrap_or_default().to_vec() }));
                let all = self.applied_setup.iter().chain(self.pending_setup.iter().map(|(_, setup)| setup));
                let bytes: usize = all.map(|setup| setup.request.len()).sum();
                // Inside a transaction, a setting takes effect only if the transaction commits. The session does not track commits.
                let in_transaction = self.transaction.is_some_and(|(_, end)| end.is_none());
                if bytes > SETUP_BYTES_MAX || !is_buffered || in_transaction {
                    self.pin_to_node();
                }
            }
            Effect::StartsTransaction { by_multi } => {
                self.is_in_multi |= by_multi;
                self.start_transaction(number);
            }
            Effect::EndsTransaction(id) if (id == Id::Unwatch) == self.is_in_multi => {}
            Effect::EndsTransaction(id) => {
                self.is_in_multi = false;
                if let Some((_, end @ None)) = &mut self.transaction {
                    *end = Some(number);
                    self.ends_by_exec = id == Id::Exec;
                }
            }
            Effect::ChangesSubscriptions => {
                self.subscriber.get_or_insert(Subscriber { first: number, is_confirmed: false });
            }
            Effect::Pins => self.pin_to_node(),
        }
        self.drop_old_requests();
    }

    /// If the previous transaction is still open, or too many are unanswered, tracks both transactions as one.
    fn start_transaction(&mut self, number: u64) {
        let is_unanswered = |(_, end): &(u64, Option<u64>)| end.is_none_or(|end| end >= self.answered);
        while self.earlier_transactions.pop_front_if(|earlier| !is_unanswered(earlier)).is_some() {}
        let mut previous = self.transaction.filter(is_unanswered);
        let has_capacity = self.earlier_transactions.len() < EARLIER_TRANSACTIONS_MAX;
        self.earlier_transactions.extend(previous.take_if(|(_, end)| end.is_some() && has_capacity));
        self.transaction = Some((previous.map_or(number, |(start, _)| start), None));
    }

    /// Processes bytes that the node sends. Returns those that the caller must now forward to the client.
    pub fn record_replies<'a>(&mut self, mut bytes: &'a [u8], now: Instant) -> Cow<'a, [u8]> {
        self.last_activity = now;
        self.is_forwarding = true;
        let mut forwarded = Cow::<[u8]>::default();
        loop {
            let (replies, rest) = bytes.split_at(self.scan_replies(bytes, now));
            if forwarded.is_empty() {
                forwarded = Cow::Borrowed(replies);
            } else {
                forwarded.to_mut().extend_from_slice(replies);
            }
            match rest.split_first() {
                Some((&HEARTBEAT, after)) if self.is_between_replies() => bytes = after,
                _ => return forwarded,
            }
        }
    }

    fn is_between_replies(&self) -> bool {
        self.handover.is_none() && !self.replies.is_incomplete()
    }

    /// Processes replies up to the first heartbeat, or other output that is meant for the sidecar. Returns their size.
    fn scan_replies(&mut self, bytes: &[u8], now: Instant) -> usize {
        let mut scanned = 0;
        while scanned < bytes.len() {
            if bytes[scanned] == HEARTBEAT && self.is_between_replies() {
                return scanned;
            }
            // Even a pinned connection may get a handover, because the node does not know all reasons for pinning.
            // The handover is then discarded.
            if self.handover.is_some() || (bytes[scanned] == HANDOVER && !self.replies.is_incomplete()) {
                let handover = self.handover.get_or_insert_with(|| self.buffer.with_same_budget());
                if !self.is_pinned {
                    handover.add(/* number */ 0, &bytes[scanned..]);
                }
                return scanned;
            }
            let Ok((used, ended)) = self.replies.scan(&bytes[scanned..]) else {
                self.pin_to_node();
                break;
            };
            // After `CLIENT KILL`, the node sends `-KILLED` to forbid a failover. That reply is for the sidecar, so do not forward it.
            if ended && self.replies.was_killed() {
                self.pin_to_node();
                return scanned;
            }
            scanned += used;
            if !ended || self.is_pinned || self.record_subscriber_reply() || self.replies.was_push() {
                continue;
            }
            // After an unsolicited reply or a protocol error, the node closes the connection deliberately, so do not fail over. After
            // a rejected DISCARD or UNWATCH, the transaction is still open.
            let is_end = self.transaction.is_some_and(|(_, end)| end == Some(self.answered));
            let has_end_failed = is_end && !self.ends_by_exec && self.replies.was_error();
            if self.answered == self.sent || self.replies.was_fatal() || has_end_failed {
                self.pin_to_node();
                continue;
            }
            self.buffer.drop_first(self.answered);
            if let Some((_, setup)) = self.pending_setup.pop_front_if(|(number, _)| *number == self.answered)
                && !self.replies.was_error()
            {
                self.apply_setup(setup);
            }
            if self.scripts == Scripts::Moved && self.replies.had_nested_noscript() {
                self.scripts = Scripts::Lost;
            }
            self.answered += 1;
            self.oldest_since = now;
        }
        bytes.len()
    }

    /// Records that a setup request has succeeded.
    fn apply_setup(&mut self, setup: SetupRequest) {
        self.applied_setup.retain(|earlier| earlier.setting != setup.setting);
        self.applied_setup.push(setup);
        self.routing_settings = RoutingSettings::after(&self.applied_setup);
    }

    /// Records that the replies have been forwarded to the client.
    pub fn record_forwarded(&mut self, now: Instant) {
        self.last_activity = now;
        self.is_forwarding = false;
    }

    /// Records that the session continues on a new connection to a node.
    pub fn record_move(&mut self) {
        if self.scripts == Scripts::Sent {
            self.scripts = Scripts::Moved;
        }
        self.apply_setting_outcomes();
        if let Some(handover) =
            self.handover.take_if(|_| self.subscriber.as_ref().is_none_or(|subscriber| !subscriber.is_confirmed))
        {
            let request = handover.all().strip_prefix(&[HANDOVER, b'\r', b'\n']);
            let request = request.filter(|request| split_arguments(request).is_some());
            self.replacement = request.map(|request| (self.answered, request.to_vec()));
        }
    }

    /// Whether the cluster has lost a script of the client, for example because all nodes have restarted. Only a disconnect makes the
    /// client send its scripts again.
    #[must_use]
    pub fn has_lost_scripts(&self) -> bool {
        self.scripts == Scripts::Lost
    }

    fn pin_to_node(&mut self) {
        *self = Self {
            is_pinned: true,
            is_forwarding: self.is_forwarding,
            replies: std::mem::take(&mut self.replies),
            handover: self.handover.take(),
            ..Self::with_buffer(ReplayBuffer::default(), self.last_activity)
        };
    }

    /// Decides what to do with the client after the connection to its node has ended.
    pub fn on_disconnect(&mut self, end: Disconnect) -> Recovery {
        if self.is_subscribed() {
            let is_handed_over = end == Disconnect::Graceful && self.resumption().is_some();
            return if is_handed_over { Recovery::Replay } else { Recovery::Close };
        }
        let in_transaction =
            |(start, end): (u64, Option<u64>)| start < self.answered && end.is_none_or(|end| end >= self.answered);
        let mut transactions = self.earlier_transactions.iter().copied().chain(self.transaction);
        if self.is_pinned || self.replies.is_incomplete() || transactions.any(in_transaction) {
            return Recovery::Close;
        }
        if end == Disconnect::Abrupt && self.is_waiting() {
            if !self.can_replay() {
                return Recovery::Close;
            }
            // Never replay this request a second time: it may have caused the crash, and could crash every node in turn.
            self.interrupted_request = Some(self.answered);
        }
        if self.buffer.has(self.answered) { Recovery::Replay } else { Recovery::Reject }
    }

    /// Whether all unanswered requests can be replayed, even though they may have been executed.
    fn can_replay(&self) -> bool {
        self.repeatable_from <= self.answered && self.interrupted_request != Some(self.answered)
    }

    /// Marks all complete unanswered requests as answered, because the proxy sends the client an error for each. Returns how
    /// many there were, or `None` if the connection cannot continue.
    pub fn reject_unanswered(&mut self) -> Option<usize> {
        if self.is_pinned || self.subscriber.is_some() || self.replies.is_incomplete() {
            return None;
        }
        let rejected = usize::try_from(self.sent - self.answered).ok()?;
        self.buffer.drop_complete();
        self.answered = self.sent;
        self.pending_setup.clear();
        (self.on_disconnect(Disconnect::Graceful) == Recovery::Replay).then_some(rejected)
    }

    /// Whether the client waits for a reply.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.sent > self.answered && !self.is_subscribed()
    }

    /// Whether every request has been answered and forwarded, so that the node's connection can serve another client.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.is_pinned
            && self.subscriber.is_none()
            && !self.is_forwarding
            && !self.is_waiting()
            && !self.requests.is_incomplete()
            && !self.replies.is_incomplete()
    }

    /// Whether the session will soon be idle, unless the client sends more.
    #[must_use]
    pub fn is_about_to_idle(&self) -> bool {
        self.fast_from <= self.answered && self.subscriber.is_none() && !self.requests.is_incomplete()
    }

    /// Returns the time at which the node counts as unresponsive. While a slow command is outstanding or data is being forwarded, the
    /// timeout counts from `now`, so the result is only the time to check again. Returns `None` if no reply is outstanding.
    #[must_use]
    pub fn unresponsive_at(&self, now: Instant) -> Option<Instant> {
        let expects_fast_reply = self.fast_from <= self.answered && !self.is_forwarding;
        let since = if expects_fast_reply { self.last_activity } else { now };
        let timeout = if self.can_replay() { UNRESPONSIVE_TIMEOUT } else { NO_REPLAY_TIMEOUT };
        self.is_waiting().then(|| since + timeout)
    }

    /// Returns the setup requests that must be sent to the next node first. Their replies must not be forwarded to the client. To
    /// check that the node accepted them all, feed the requests and replies to a new session, and compare its `setup_requests`.
    #[must_use]
    pub fn setup_requests(&self) -> Vec<u8> {
        // Unless `applied_setup` starts with a login, send the last login first too, because the other requests may require one.
        // The list can start without a login if the client has logged in again: that removes the old login and appends the new one.
        let starts_with_login = self.applied_setup.first().is_some_and(SetupRequest::is_login);
        let login = self.applied_setup.iter().rfind(|setup| setup.is_login()).filter(|_| !starts_with_login);
        login.into_iter().chain(&self.applied_setup).flat_map(|setup| &setup.request).copied().collect()
    }

    /// Returns the bytes to send after the setup requests: the unanswered requests, and the received part of the next one. If the
    /// first request blocks, its timeout is reduced by the time that it has already waited.
    pub fn unanswered_requests(&mut self, now: Instant) -> Vec<u8> {
        self.last_activity = now;
        let all = self.buffer.all();
        let first = self.buffer.first().unwrap_or_default();
        let waited = now.saturating_duration_since(self.oldest_since);
        let replacement = self.replacement.as_ref().filter(|(number, _)| *number == self.answered);
        let replayed = replacement.map_or(first, |(_, request)| request);
        [with_remaining_timeout(replayed, waited).as_deref().unwrap_or(replayed), &all[first.len()..]].concat()
    }
}

#[cfg(test)]
mod tests;
