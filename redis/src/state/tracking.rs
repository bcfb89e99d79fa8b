//! CLIENT TRACKING, for clients that keep copies of what they read.
//!
//! No node hears of every change of a key. So a client is told to forget each key soon after it has read it, changed or not, as
//! a Redis server with a small table of tracked keys does: no copy is used for much longer than [`COPY_LASTS`]. What it writes
//! itself it is told to forget at once.
//!
//! With BCAST the node does not know what the client keeps. While there is such a client, holders tell its node of all keys that change.
//! Nodes of earlier commits do not: as long as there is one, it is told to forget everything each time.

use crate::broker::{Delivery, Mailbox};
use crate::protocol::reply::Reply;
use bytes::Bytes;
use std::collections::{BTreeMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// How long a client may keep a copy.
const COPY_LASTS: Duration = Duration::from_secs(1);
/// Most keys in a message about those that others have changed.
const KEYS_TOLD_MAX: usize = 1000;
/// With so many keys the client gets the message at once.
const KEYS_MAX: usize = 10_000;

/// Which keys a client keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// All that it reads.
    All,
    /// Those that it reads behind `CLIENT CACHING YES`.
    Chosen,
    /// All that it reads, but for those behind `CLIENT CACHING NO`.
    NotExcepted,
    /// Any, wherever it has read them.
    Anything,
}

/// What a client has asked for with CLIENT TRACKING ON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wishes {
    /// `None`: the client keeps nothing.
    pub(crate) kept: Option<Kept>,
    /// It knows what it writes itself.
    pub(crate) no_loop: bool,
    /// Those that it keeps begin with one of these; all, if there is none.
    pub(crate) prefixes: Vec<Bytes>,
    /// The connection of this id is told.
    pub(crate) redirect: Option<u64>,
}

/// What a client is to forget.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Forgotten {
    Keys(Vec<Bytes>),
    Everything,
}

/// What one connection has asked for, and what it has read since.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    pub(crate) wishes: Wishes,
    /// Whom it is to tell is gone.
    pub(crate) is_broken: bool,
    /// What CLIENT CACHING said of the next command.
    pub(crate) next: Option<bool>,
    /// Keys that it has read and keeps, and the number of the last command that read any.
    read: HashSet<Bytes>,
    last_read: u64,
    /// Runs while it keeps some.
    timer: Option<Pin<Box<Sleep>>>,
    /// Keys that have changed, if it keeps any.
    pub(crate) changed: Option<Arc<Mailbox>>,
    /// Keys to forget once the command of this number is answered, which has read or written them.
    due: BTreeMap<u64, Vec<Bytes>>,
}

impl Tracking {
    /// Whether the client keeps what the command that begins now reads, and this connection has to remember that.
    pub(crate) fn keeps_next(&mut self) -> bool {
        let next = self.next.take();
        match self.wishes.kept {
            None | Some(Kept::Anything) => false,
            Some(Kept::All) => true,
            Some(Kept::Chosen) => next == Some(true),
            Some(Kept::NotExcepted) => next != Some(false),
        }
    }

    /// The command of this number reads a key that the client keeps.
    pub(crate) fn note(&mut self, key: &Bytes, number: u64) {
        // A slice of what was read would keep all of it.
        self.read.insert(Bytes::copy_from_slice(key));
        self.last_read = number;
    }

    /// The command of this number writes a key.
    pub(crate) fn wrote(&mut self, key: &Bytes, number: u64) {
        let Wishes { kept, no_loop, prefixes, .. } = &self.wishes;
        if *no_loop {
            return;
        }
        let may_keep = match kept {
            Some(Kept::Anything) => prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix)),
            _ => self.read.remove(key),
        };
        if may_keep {
            self.due.entry(number).or_default().push(Bytes::copy_from_slice(key));
        }
    }

    /// What the client is to forget now; `None`: the task is woken when there is something. `first` is the number of the first
    /// command that has yet to be answered, and `hears` whether all changes are heard of.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, first: u64, hears: bool) -> Option<Forgotten> {
        let anything = self.wishes.kept == Some(Kept::Anything);
        while anything || !self.read.is_empty() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(COPY_LASTS)));
            if timer.as_mut().poll(cx).is_pending() && self.read.len() < KEYS_MAX {
                break;
            }
            self.timer = None;
            if anything && !hears {
                return Some(Forgotten::Everything);
            }
            if !self.read.is_empty() {
                self.due.entry(self.last_read).or_default().extend(std::mem::take(&mut self.read));
            }
        }
        if let Some(forgotten) = self.changed.as_ref().and_then(|changed| heard(changed, cx)) {
            return Some(forgotten);
        }
        let unanswered = self.due.split_off(&first);
        let answered = std::mem::replace(&mut self.due, unanswered);
        (!answered.is_empty()).then(|| Forgotten::Keys(answered.into_values().flatten().collect()))
    }
}

/// Takes the names of keys that have changed, some at a time.
fn heard(changed: &Mailbox, cx: &Context<'_>) -> Option<Forgotten> {
    changed.register(cx.waker());
    let mut keys = Vec::new();
    while keys.len() < KEYS_TOLD_MAX
        && let Some(Delivery { message, .. }) = changed.take()
    {
        if message.payload.is_empty() {
            return Some(Forgotten::Everything);
        }
        keys.push(message.payload);
    }
    (!keys.is_empty()).then_some(Forgotten::Keys(keys))
}

impl Forgotten {
    /// As clients read it.
    pub(crate) fn into_reply(self) -> Reply {
        match self {
            Self::Keys(keys) => Reply::Array(keys.into_iter().map(Reply::Bulk).collect()),
            Self::Everything => Reply::Null,
        }
    }
}
