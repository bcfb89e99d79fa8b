//! Tracks a client's unanswered requests and connection settings, so that the connection can fail over to another node.
//!
//! A node that shuts down gracefully answers every request that it has read, and then closes the connection. Unanswered requests
//! were therefore not executed, and can be sent to the next node. If the connection ends in any other way, their outcome is
//! unknown, and they are replayed only if they change nothing. Settings such as the selected database are replayed first. Some
//! connections cannot fail over, such as those that have subscriptions or are inside a transaction.

use super::frame::Frames;
use super::kept::{Kept, Room};
use super::rest_of_time::{arguments, with_rest_of_time};
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::state::subscriptions::changes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum size of the recorded setup requests, in bytes. A connection that exceeds it cannot fail over.
const AGREED_BYTES_MAX: usize = 64 << 10;
/// Number of bytes inspected at the start of each request. It exceeds the longest command name with its subcommand.
const HEAD_BYTES: usize = 128;
/// How long a node may be unresponsive before the proxy leaves it, if the unanswered requests can be replayed.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// How long a node may be unresponsive if the requests cannot be replayed. A working node answers sooner, if only with an error.
const LAST_SILENCE_MAX: Duration = Duration::from_secs(15);

/// A client connection, as seen by a proxy between the client and a node.
#[derive(Debug)]
pub struct Session {
    requests: Frames,
    replies: Frames,
    /// The number of complete requests sent, and of replies received.
    sent: u64,
    answered: u64,
    /// The unanswered requests.
    kept: Kept,
    /// The first bytes of the current request.
    head: Vec<u8>,
    /// The setup requests that succeeded.
    agreed: Vec<Agreement>,
    /// The unanswered setup requests, with their numbers.
    proposed: VecDeque<(u64, Agreement)>,
    /// Numbers of the requests that started and ended the last transaction.
    transaction: Option<(u64, Option<u64>)>,
    /// Whether a MULTI is open.
    queues: bool,
    /// All requests from this number on are safe to repeat.
    harmless_from: u64,
    /// All requests from this number on are expected to be answered quickly.
    prompt_from: u64,
    /// Number of the oldest unanswered request when a connection last broke.
    broke_at: Option<u64>,
    /// When the oldest unanswered request became the oldest.
    first_since: Instant,
    /// When data was last received from the node, or forwarded to the client.
    heard: Instant,
    /// Whether data is being forwarded to the client.
    passes_on: bool,
    /// Whether the connection is permanently pinned to its node, and so cannot fail over.
    bound: bool,
}

/// A setup request: one that changes a setting of the connection, such as `SELECT` or `AUTH`.
#[derive(Debug)]
struct Agreement {
    /// Identifies the setting. A later request for the same setting replaces this one.
    about: Vec<u8>,
    request: Vec<u8>,
}

impl Agreement {
    fn is_login(&self) -> bool {
        self.about.split(|byte| *byte == b' ').any(|word| word == b"auth")
    }
}

/// The effect of a request on the state of its connection.
enum Effect {
    None,
    /// It changes the setting with this name.
    Agrees(Vec<u8>),
    /// It starts a transaction. The flag is `true` for MULTI and `false` for WATCH.
    Begins(bool),
    /// It ends a transaction. The flag is `true` for UNWATCH, which after MULTI is only queued.
    Ends(bool),
    Binds,
}

/// How the connection to a node has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Gracefully: the node has answered every request that it executed.
    InOrder,
    /// Abruptly: the node may have executed requests that it did not answer.
    Broken,
}

/// What to do with a client after its node has gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Fail over, and replay the unanswered requests.
    GoOn,
    /// Fail over, but the unanswered requests were too large to buffer, so tell the client that they [were not
    /// executed](Session::refuse).
    Refuse,
    /// Close the client's connection too.
    End,
}

impl Session {
    /// Creates a session, starting at `now`, whose replay buffer draws on a shared budget.
    #[must_use]
    pub fn new(room: &Arc<Room>, now: Instant) -> Self {
        Self::with(Kept::within(room), now)
    }

    fn with(kept: Kept, now: Instant) -> Self {
        Self {
            requests: Frames::default(),
            replies: Frames::default(),
            sent: 0,
            answered: 0,
            kept,
            head: Vec::new(),
            agreed: Vec::new(),
            proposed: VecDeque::new(),
            transaction: None,
            queues: false,
            harmless_from: 0,
            prompt_from: 0,
            broke_at: None,
            first_since: now,
            heard: now,
            passes_on: false,
            bound: false,
        }
    }

    /// Processes bytes that the client sends.
    pub fn note_requests(&mut self, mut bytes: &[u8], now: Instant) {
        if !self.is_waiting() {
            (self.first_since, self.heard) = (now, now);
        }
        while !self.bound && !bytes.is_empty() {
            let Ok((used, ended)) = self.requests.next(bytes) else { return self.bind() };
            let part;
            (part, bytes) = bytes.split_at(used);
            self.head.extend(part.iter().take(HEAD_BYTES - self.head.len()));
            self.kept.add(self.sent, part);
            if ended {
                self.end_request();
            }
        }
    }

    fn end_request(&mut self) {
        let number = self.sent;
        self.sent += 1;
        let request = self.kept.end(number);
        let (spec, effect) = classify(&self.head, request.unwrap_or_default());
        self.head.clear();
        if spec.is_some_and(|spec| !is_harmless(spec)) {
            self.harmless_from = self.sent;
        }
        if spec.is_some_and(|spec| !is_prompt(spec)) {
            self.prompt_from = self.sent;
        }
        match effect {
            Effect::None => {}
            Effect::Agrees(about) => {
                let is_whole = request.is_some();
                self.proposed
                    .push_back((number, Agreement { about, request: request.unwrap_or_default().to_vec() }));
                let all = self.agreed.iter().chain(self.proposed.iter().map(|(_, agreement)| agreement));
                let bytes: usize = all.map(|agreement| agreement.request.len()).sum();
                // A setting that is changed inside a transaction takes effect only if that commits, which is not tracked.
                let within = self.transaction.is_some_and(|(_, end)| end.is_none());
                if bytes > AGREED_BYTES_MAX || !is_whole || within {
                    self.bind();
                }
            }
            // Pipelined transactions are treated as one.
            Effect::Begins(by_multi) => {
                self.queues |= by_multi;
                let open = self.transaction.filter(|(_, end)| end.is_none_or(|end| end >= self.answered));
                self.transaction = Some((open.map_or(number, |(begin, _)| begin), None));
            }
            Effect::Ends(by_unwatch) if by_unwatch && self.queues => {}
            Effect::Ends(_) => {
                self.queues = false;
                self.transaction = self.transaction.map(|(begin, end)| (begin, end.or(Some(number))));
            }
            Effect::Binds => self.bind(),
        }
    }

    /// Processes bytes that the node sends. Returns how many of them the caller must now forward to the client.
    pub fn note_replies(&mut self, bytes: &[u8], now: Instant) -> usize {
        (self.heard, self.passes_on) = (now, true);
        let mut noted = 0;
        while !self.bound && noted < bytes.len() {
            let Ok((used, ended)) = self.replies.next(&bytes[noted..]) else {
                self.bind();
                break;
            };
            if ended && self.replies.was_killed() {
                self.bind();
                return noted;
            }
            noted += used;
            if !ended || self.replies.was_pushed() {
                continue;
            }
            // After an unsolicited reply or a protocol error, the node closes the connection deliberately, so do not fail over.
            if self.answered == self.sent || self.replies.was_last() {
                self.bind();
                break;
            }
            self.kept.drop_first(self.answered);
            if let Some((_, agreement)) = self.proposed.pop_front_if(|(number, _)| *number == self.answered)
                && !self.replies.was_error()
            {
                self.agreed.retain(|before| before.about != agreement.about);
                self.agreed.push(agreement);
            }
            self.answered += 1;
            self.first_since = now;
        }
        bytes.len()
    }

    /// Records that the replies have been forwarded to the client.
    pub fn note_passed_on(&mut self, now: Instant) {
        (self.heard, self.passes_on) = (now, false);
    }

    fn bind(&mut self) {
        *self = Self { bound: true, passes_on: self.passes_on, ..Self::with(Kept::default(), self.heard) };
    }

    /// Decides what to do with the client after the connection to its node has ended.
    pub fn after(&mut self, end: End) -> Next {
        let within =
            |(begin, end): (u64, Option<u64>)| begin < self.answered && end.is_none_or(|end| end >= self.answered);
        if self.bound || self.replies.is_within() || self.transaction.is_some_and(within) {
            return Next::End;
        }
        if end == End::Broken && self.is_waiting() {
            // A request that was in flight when two nodes failed must not get the chance to crash all of them.
            if !self.may_ask_again() {
                return Next::End;
            }
            self.broke_at = Some(self.answered);
        }
        if self.kept.has(self.answered) { Next::GoOn } else { Next::Refuse }
    }

    /// Whether all unanswered requests can be replayed, even though they may have been executed.
    fn may_ask_again(&self) -> bool {
        self.harmless_from <= self.answered && self.broke_at != Some(self.answered)
    }

    /// Marks all complete unanswered requests as answered, because the proxy sends the client an error for each. Returns their
    /// number, or `None` if the connection cannot continue.
    pub fn refuse(&mut self) -> Option<usize> {
        if self.bound || self.replies.is_within() {
            return None;
        }
        let refused = usize::try_from(self.sent - self.answered).ok()?;
        self.kept.drop_whole();
        self.answered = self.sent;
        self.proposed.clear();
        (self.after(End::InOrder) == Next::GoOn).then_some(refused)
    }

    /// Whether the client waits for a reply.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.sent > self.answered
    }

    /// Whether every request has been answered and forwarded, so that the node's connection can serve another client.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.bound
            && !self.passes_on
            && !self.is_waiting()
            && !self.requests.is_within()
            && !self.replies.is_within()
    }

    /// Returns when the node counts as unresponsive, or when to check again. Returns `None` if no reply is outstanding.
    #[must_use]
    pub fn silent_at(&self, now: Instant) -> Option<Instant> {
        let is_silent = self.prompt_from <= self.answered && !self.passes_on;
        let since = if is_silent { self.heard } else { now };
        let silence_max = if self.may_ask_again() { SILENCE_MAX } else { LAST_SILENCE_MAX };
        self.is_waiting().then(|| since + silence_max)
    }

    /// Returns the setup requests that must be sent to the next node first. Their replies must not be forwarded to the client. A
    /// new session that processes these requests and replies ends up with the same settings, unless the node rejects one.
    #[must_use]
    pub fn agreements(&self) -> Vec<u8> {
        // A repeated login moves behind the settings that required the earlier one, so it is also sent before them.
        let starts_with_login = self.agreed.first().is_some_and(Agreement::is_login);
        let login = self.agreed.iter().rfind(|agreement| agreement.is_login()).filter(|_| !starts_with_login);
        login.into_iter().chain(&self.agreed).flat_map(|agreement| &agreement.request).copied().collect()
    }

    /// Returns the bytes to send after the setup requests: the unanswered requests, and the received part of the next one. If the
    /// first request blocks, its timeout is reduced by the time that it has already waited.
    pub fn unanswered(&mut self, now: Instant) -> Vec<u8> {
        self.heard = now;
        let (all, first) = (self.kept.all(), self.kept.first().unwrap_or_default());
        let waited = now.saturating_duration_since(self.first_since);
        match with_rest_of_time(first, waited) {
            Some(anew) => [&anew, &all[first.len()..]].concat(),
            None => all.to_vec(),
        }
    }
}

/// Determines a request's command and its effect on the connection from its first bytes. `request` is the whole request, or
/// empty if it was too large to buffer.
fn classify(head: &[u8], request: &[u8]) -> (Option<&'static Spec>, Effect) {
    // Skip the argument count and the length lines: `*2`, `$3`, `GET`, `$1`, …
    let mut words = head.split(|byte| *byte == b'\n').skip(2).step_by(2).map(<[u8]>::trim_ascii_end);
    let Some(name) = words.next() else { return (None, Effect::Binds) };
    let spec = Spec::find(name);
    (spec, spec.map_or(Effect::None, |spec| effect(spec, words, request)))
}

/// Whether a command is safe to execute twice.
fn is_harmless(spec: &Spec) -> bool {
    match spec.access {
        Access::None => spec.plan == Plan::Answer,
        Access::Read => true,
        Access::Write => false,
        Access::All => !spec.is_flush(),
    }
}

/// Whether nodes answer a command within seconds, regardless of the data.
fn is_prompt(spec: &Spec) -> bool {
    !spec.waits() && spec.access != Access::All && !matches!(spec.group, "scripting" | "transactions")
}

fn effect<'a>(spec: &Spec, mut words: impl Iterator<Item = &'a [u8]>, request: &[u8]) -> Effect {
    let second = words.next().unwrap_or_default().to_ascii_lowercase();
    let about = |second: &[u8]| Effect::Agrees([spec.name.as_bytes(), b" ", second].concat());
    match spec.id {
        // HELLO without arguments is a query, and changes no setting.
        Id::Hello if second.is_empty() => Effect::None,
        // A HELLO replaces only one with the same options, because it does not undo the options that it omits.
        Id::Hello => about(hello_options(request).as_bytes()),
        Id::Auth | Id::Select => about(b""),
        Id::Annulus if second == b"consistency" => about(b""),
        Id::Client => match second.as_slice() {
            b"setname" | b"no-touch" | b"no-evict" => about(&second),
            // The library name and version are separate settings.
            b"setinfo" => about(&words.next().unwrap_or_default().to_ascii_lowercase()),
            b"tracking" | b"caching" | b"reply" => Effect::Binds,
            _ => Effect::None,
        },
        Id::Multi | Id::Watch => Effect::Begins(spec.id == Id::Multi),
        Id::Exec | Id::Discard | Id::Unwatch => Effect::Ends(spec.id == Id::Unwatch),
        Id::Reset | Id::Quit => Effect::Binds,
        id if changes(id) => Effect::Binds,
        _ => Effect::None,
    }
}

/// Returns the names of the options of a HELLO request, in a fixed order.
fn hello_options(request: &[u8]) -> &'static str {
    let words = arguments(request).unwrap_or_default();
    let (mut has_auth, mut has_name, mut index) = (false, false, 2_usize);
    while let Some(option) = words.get(index) {
        let is_auth = option.eq_ignore_ascii_case(b"auth");
        has_auth |= is_auth;
        has_name |= !is_auth;
        index += if is_auth { 3 } else { 2 };
    }
    match (has_auth, has_name) {
        (true, true) => "auth setname",
        (true, false) => "auth",
        (false, true) => "setname",
        (false, false) => "",
    }
}

#[cfg(test)]
mod tests;
