//! What a client has asked a node and agreed with it, so that another node can go on where this one has ended.
//!
//! A node that stops in order answers all requests that it has read, and then closes the connection. So those without a reply were not
//! carried out, and can be sent to the next node. Where a connection ends in another way, nobody knows: then only requests are sent again
//! that change nothing. What the client has agreed before, such as a database, is agreed anew.
//! Some connections cannot go on elsewhere: those that listen to channels, or are within a transaction.

use super::frame::Frames;
use super::kept::{Kept, Room};
use super::rest_of_time::with_rest_of_time;
use crate::catalogue::table::{Access, Id, Plan, Spec};
use crate::state::subscriptions::changes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most bytes that are kept of what was agreed. A connection with more ends with its node.
const AGREED_BYTES_MAX: usize = 64 << 10;
/// What is looked at of each request, in bytes: more than the longest command with its subcommand.
const HEAD_BYTES: usize = 128;
/// A node that is silent for so long is left, if another can be asked the same.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The same if that cannot be asked twice: nodes answer earlier, with an error if need be.
const LAST_SILENCE_MAX: Duration = Duration::from_secs(15);

/// A connection of a client, as seen from between it and a node.
#[derive(Debug)]
pub struct Session {
    requests: Frames,
    replies: Frames,
    /// How many requests were sent whole, and how many replies have come.
    sent: u64,
    answered: u64,
    /// Requests without a reply.
    kept: Kept,
    /// The beginning of the request under way.
    head: Vec<u8>,
    /// Requests by which the client has agreed something.
    agreed: Vec<Agreement>,
    /// Those without a reply, with their numbers.
    proposed: VecDeque<(u64, Agreement)>,
    /// Numbers of the requests that began and ended the last transaction.
    transaction: Option<(u64, Option<u64>)>,
    /// Whether MULTI has begun one that has not ended.
    queues: bool,
    /// Requests from this number on change nothing.
    harmless_from: u64,
    /// Requests from this number on are answered soon.
    prompt_from: u64,
    /// Number of the last request that was first in line when a connection broke.
    broke_at: Option<u64>,
    /// Since when the first request without a reply is the first.
    first_since: Instant,
    /// When the node was last heard, or what it has sent passed on.
    heard: Instant,
    /// Whether something is being passed on to the client.
    passes_on: bool,
    /// The connection is bound to its node for good.
    bound: bool,
}

/// A request by which a client agrees something with a node.
#[derive(Debug)]
struct Agreement {
    /// A later one about the same takes its place.
    about: Vec<u8>,
    request: Vec<u8>,
}

/// What a request does to its connection.
enum Effect {
    None,
    /// The client agrees something, about this.
    Agrees(Vec<u8>),
    /// A transaction begins. Whether by MULTI.
    Begins(bool),
    /// It ends. Whether by UNWATCH, which behind MULTI waits for EXEC.
    Ends(bool),
    Binds,
}

/// How the connection to a node has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The node has answered all that it has carried out.
    InOrder,
    /// It may have carried out more.
    Broken,
}

/// What becomes of a client whose node is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Another node goes on, with the requests that have no reply.
    GoOn,
    /// Another node goes on, but those are too many to be kept: the client is told that they [were not carried out](Session::refuse).
    Refuse,
    /// Its connection ends, too.
    End,
}

impl Session {
    /// One that shares room for its requests with others. `now`: when it begins.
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

    /// Takes note of bytes that the client sends.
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
        let (spec, effect) = classify(&self.head);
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
                // What is agreed within a transaction comes into force with that.
                let within = self.transaction.is_some_and(|(_, end)| end.is_none());
                if bytes > AGREED_BYTES_MAX || !is_whole || within {
                    self.bind();
                }
            }
            // Several in a row are taken for one.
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

    /// Takes note of bytes that the node sends. Returns how many of them are for the client, which is now told.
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
            // After a reply that no request has asked for, and after an error of the protocol, the node closes the connection for good.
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

    /// Takes note that the client has taken them.
    pub fn note_passed_on(&mut self, now: Instant) {
        (self.heard, self.passes_on) = (now, false);
    }

    fn bind(&mut self) {
        *self = Self { bound: true, passes_on: self.passes_on, ..Self::with(Kept::default(), self.heard) };
    }

    /// What becomes of the client after its node has ended.
    pub fn after(&mut self, end: End) -> Next {
        let within =
            |(begin, end): (u64, Option<u64>)| begin < self.answered && end.is_none_or(|end| end >= self.answered);
        if self.bound || self.replies.is_within() || self.transaction.is_some_and(within) {
            return Next::End;
        }
        if end == End::Broken && self.is_waiting() {
            // A request that has broken two nodes shall not break all.
            if !self.may_ask_again() {
                return Next::End;
            }
            self.broke_at = Some(self.answered);
        }
        if self.kept.has(self.answered) { Next::GoOn } else { Next::Refuse }
    }

    /// Whether all that has no reply can be asked again, though it may have been carried out.
    fn may_ask_again(&self) -> bool {
        self.harmless_from <= self.answered && self.broke_at != Some(self.answered)
    }

    /// Takes whole requests without a reply for answered, since the client gets an error for each in the place of a node. Returns how many
    /// there are; `None`: the connection cannot go on.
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

    /// Whether the client has had a reply to all that it has sent, and the node can serve another one.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.bound
            && !self.passes_on
            && !self.is_waiting()
            && !self.requests.is_within()
            && !self.replies.is_within()
    }

    /// When the node has been silent for too long, or when to ask that again. `None`: it owes no reply.
    #[must_use]
    pub fn silent_at(&self, now: Instant) -> Option<Instant> {
        let is_silent = self.prompt_from <= self.answered && !self.passes_on;
        let since = if is_silent { self.heard } else { now };
        let silence_max = if self.may_ask_again() { SILENCE_MAX } else { LAST_SILENCE_MAX };
        self.is_waiting().then(|| since + silence_max)
    }

    /// Requests that the next node has to be sent first. Their replies are not for the client. A new session that takes note of both has
    /// the same agreements, unless the node refuses one.
    #[must_use]
    pub fn agreements(&self) -> Vec<u8> {
        self.agreed.iter().flat_map(|agreement| &agreement.request).copied().collect()
    }

    /// What it has to be sent then: requests without a reply, and what has come of the next. The first may have waited for a while.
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

/// The command of a request, and what it does to its connection, by its beginning.
fn classify(head: &[u8]) -> (Option<&'static Spec>, Effect) {
    // After the number of words and the length of the first: `*2`, `$3`, `GET`, `$1`, …
    let mut words = head.split(|byte| *byte == b'\n').skip(2).step_by(2).map(<[u8]>::trim_ascii_end);
    let Some(name) = words.next() else { return (None, Effect::Binds) };
    let spec = Spec::find(name);
    (spec, spec.map_or(Effect::None, |spec| effect(spec, words)))
}

/// Whether a command has the same effect if it is carried out twice.
fn is_harmless(spec: &Spec) -> bool {
    match spec.access {
        Access::None => spec.plan == Plan::Answer,
        Access::Read => true,
        Access::Write => false,
        Access::All => !spec.is_flush(),
    }
}

/// Whether nodes answer a command within seconds, whatever it finds.
fn is_prompt(spec: &Spec) -> bool {
    !spec.waits() && spec.access != Access::All && !matches!(spec.group, "scripting" | "transactions")
}

fn effect<'a>(spec: &Spec, mut words: impl Iterator<Item = &'a [u8]>) -> Effect {
    let second = words.next().unwrap_or_default().to_ascii_lowercase();
    let about = |second: &[u8]| Effect::Agrees([spec.name.as_bytes(), b" ", second].concat());
    match spec.id {
        // It asks, and agrees nothing.
        Id::Hello if second.is_empty() => Effect::None,
        // One that logs in as well is not taken back by one that does not.
        Id::Hello => about(&words.next().unwrap_or_default().to_ascii_lowercase()),
        Id::Auth | Id::Select => about(b""),
        Id::Annulus if second == b"consistency" => about(b""),
        Id::Client => match second.as_slice() {
            b"setname" | b"no-touch" | b"no-evict" => about(&second),
            // The name and the version of a library.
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

#[cfg(test)]
mod tests;
