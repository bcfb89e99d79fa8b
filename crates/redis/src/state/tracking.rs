//! `CLIENT TRACKING`, for clients that cache what they read.
//!
//! No node sees every change of a key, so a key is invalidated at most [`CACHE_TTL`] after it was read, even if it has not changed.
//! Clients must tolerate this, because Redis also invalidates unchanged keys when its tracking table is full. A cached key that any
//! client writes through this node is invalidated immediately.
//!
//! With `BCAST`, this node does not know which keys the client caches, so replicas report all changed keys to this node.

use crate::broker::cached_keys::CachedKeys;
use crate::broker::{Delivery, Mailbox};
use crate::catalogue::table::Access;
use crate::database::Database;
use crate::protocol::reply::Reply;
use bytes::Bytes;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// How long a client may cache a key before it is invalidated.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of keys in one invalidation message for the changes that replicas report (`BCAST`).
const INVALIDATION_KEYS_MAX: usize = 1000;
/// When this many keys are tracked, they are invalidated immediately.
const KEYS_MAX: usize = 10_000;
/// A connection with no command in flight retains capacity for at most this many keys.
const RETAINED_KEYS_MAX: usize = 64;

/// The tracking mode: which keys a client caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrackingMode {
    /// Every key that it reads (the default).
    Default,
    /// Keys that it reads after `CLIENT CACHING YES` (`OPTIN`).
    OptIn,
    /// Every key that it reads, except after `CLIENT CACHING NO` (`OPTOUT`).
    OptOut,
    /// Any key, regardless of where it was read (`BCAST`).
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrackingOptions {
    /// The tracking mode, or `None` if tracking is off.
    pub(crate) mode: Option<TrackingMode>,
    /// `NOLOOP`: the client's own writes cause no immediate invalidation.
    pub(crate) no_loop: bool,
    /// Prefixes of the keys that are tracked in broadcast mode. If empty, all keys are tracked.
    pub(crate) prefixes: Vec<Bytes>,
    /// The ID of the connection that invalidations are redirected to.
    pub(crate) redirect: Option<u64>,
}

/// An invalidation: the keys that a client must drop from its cache.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Invalidation {
    Keys(Vec<Bytes>),
    All,
}

/// A connection's tracking options, and the keys that it has read.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    pub(crate) options: TrackingOptions,
    /// Whether the connection that invalidations are redirected to has closed.
    pub(crate) is_redirect_broken: bool,
    /// The argument of `CLIENT CACHING` (`true` for `YES`), which applies only to the next command.
    pub(crate) caching_choice: Option<bool>,
    /// Keys of the commands in flight, in order, each with its command's sequence number on this connection. A flush has
    /// `Access::All`, and no key.
    in_flight: VecDeque<(u64, Access, Database, Bytes)>,
    /// Keys that the client caches. A key is added once the command that read it has been answered. `None` until the
    /// first command with tracking.
    pub(crate) cached: Option<CachedKeys>,
    /// Fires when the cached keys are due for invalidation.
    timer: Option<Pin<Box<Sleep>>>,
    /// The queue of changed keys, in broadcast mode.
    pub(crate) changed_keys: Option<Arc<Mailbox>>,
}

impl Tracking {
    /// Whether the keys that the next command reads have to be tracked. Resets `caching_choice`.
    pub(crate) fn should_track_next(&mut self) -> bool {
        let caching_choice = self.caching_choice.take();
        match self.options.mode {
            None | Some(TrackingMode::Broadcast) => false,
            Some(TrackingMode::Default) => true,
            Some(TrackingMode::OptIn) => caching_choice == Some(true),
            Some(TrackingMode::OptOut) => caching_choice != Some(false),
        }
    }

    /// Records that a command writes `key`, or that it reads `key` and the client will cache the value.
    pub(crate) fn record_access(&mut self, command_number: u64, access: Access, database: Database, key: &Bytes) {
        if access == Access::Read || !self.options.no_loop {
            // Copy the key, because a clone would keep the connection's whole read buffer alive.
            self.in_flight.push_back((command_number, access, database, Bytes::copy_from_slice(key)));
        }
    }

    /// Records that a command flushes a database. As in Redis, that invalidates all keys, even with `NOLOOP`.
    pub(crate) fn record_flush(&mut self, command_number: u64, database: Database) {
        self.in_flight.push_back((command_number, Access::All, database, Bytes::new()));
    }

    /// Returns the next invalidation. If none is due, returns `None` and arranges for the task to be woken when one is.
    ///
    /// `first_unanswered` is the sequence number of the first command that has no reply yet.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, first_unanswered: u64) -> Option<Invalidation> {
        if self.cached_count() == 0 {
            // Writes may have invalidated all cached keys. Drop the timer that was set for these keys, or it would
            // invalidate the next cached key too early.
            self.timer = None;
        }
        let mut answered = self.in_flight.iter().take_while(|(number, ..)| *number < first_unanswered);
        let has_flushed = answered.any(|(_, access, ..)| *access == Access::All);
        let mut written = self.finish_commands(first_unanswered);
        if has_flushed {
            self.take_cached();
            return Some(Invalidation::All);
        }
        if let Some(cached) = &mut self.cached {
            written.extend(cached.take_written(cx.waker()));
        }
        if !written.is_empty() {
            return Some(Invalidation::Keys(written));
        }
        if self.cached_count() > 0 {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(CACHE_TTL)));
            if timer.as_mut().poll(cx).is_ready() || self.cached_count() >= KEYS_MAX {
                self.timer = None;
                return Some(Invalidation::Keys(self.take_cached()));
            }
        }
        self.changed_keys.as_ref().and_then(|changed_keys| poll_changed_keys(changed_keys, cx))
    }

    fn cached_count(&self) -> usize {
        self.cached.as_ref().map_or(0, CachedKeys::count)
    }

    fn take_cached(&mut self) -> Vec<Bytes> {
        self.cached.as_mut().map(CachedKeys::take_all).unwrap_or_default()
    }

    /// Processes the accesses of the answered commands: adds the keys that they read to `cached`, and returns the keys that they
    /// wrote and that the client may have cached. Does not wait for unanswered commands, because those may block indefinitely.
    fn finish_commands(&mut self, first_unanswered: u64) -> Vec<Bytes> {
        let Some(cached) = &mut self.cached else { return Vec::new() };
        let TrackingOptions { mode, prefixes, .. } = &self.options;
        let mut written = Vec::new();
        while let Some((_, access, database, key)) =
            self.in_flight.pop_front_if(|(number, ..)| *number < first_unanswered)
        {
            if access == Access::Read {
                cached.insert(database, key);
                continue;
            }
            let may_be_cached = match mode {
                Some(TrackingMode::Broadcast) => {
                    prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix))
                }
                _ => cached.remove(&key),
            };
            written.extend(may_be_cached.then_some(key));
        }
        if self.in_flight.is_empty() {
            self.in_flight.shrink_to(RETAINED_KEYS_MAX);
        }
        written
    }
}

/// Takes the next batch of changed keys from the mailbox.
fn poll_changed_keys(changed_keys: &Mailbox, cx: &Context<'_>) -> Option<Invalidation> {
    changed_keys.register(cx.waker());
    let mut keys = Vec::new();
    while keys.len() < INVALIDATION_KEYS_MAX
        && let Some(Delivery { message, .. }) = changed_keys.take()
    {
        // The payload is the changed key. An empty payload stands for all keys.
        if message.payload.is_empty() {
            return Some(Invalidation::All);
        }
        keys.push(message.payload);
    }
    (!keys.is_empty()).then_some(Invalidation::Keys(keys))
}

impl Invalidation {
    /// Converts the invalidation to the payload of its push message.
    pub(crate) fn into_reply(self) -> Reply {
        match self {
            Self::Keys(keys) => Reply::Array(keys.into_iter().map(Reply::Bulk).collect()),
            Self::All => Reply::Null,
        }
    }
}
