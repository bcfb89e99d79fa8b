//! Checks that acknowledged writes are never undone. Clients set, increment and delete values, and move lists to other hash
//! slots, while nodes are paused and receive their messages late.
//!
//! The model knows only when each command was sent and acknowledged. It therefore detects a fault that a durability checker
//! misses: a write that is executed again and overwrites a later one.

mod check;
mod client;

pub use check::check_final_state;
pub use client::{Client, read_all_keys};

use crate::updates::Outcome;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// A write command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `SET` to a value derived from the request's number.
    Set,
    /// `DEL`
    Delete,
    /// `INCR`
    Increment,
    /// `RPUSH` of an item derived from the request's number.
    Push,
    /// `RENAME` of a list to a new name.
    Rename,
    /// `LMOVE` of the first item to another list.
    Move,
    /// `FLUSHDB` of the separate database that contains some of the keys.
    Flush,
}

/// Keys with this prefix are in a separate database, which clients flush.
const FLUSHED_PREFIX: &str = "flushed";

/// One request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The key that it writes. For a command with two keys, the source.
    pub key: Bytes,
    /// The command.
    pub command: Command,
    /// When it was sent.
    pub started: Duration,
    /// When it completed.
    pub ended: Option<Duration>,
    /// Its outcome.
    pub outcome: Outcome,
    /// When a reply first contained the value of this `SET`, or an increment of that value.
    pub first_read_at: Option<Duration>,
}

/// The clients' requests, and the final contents of the lists.
#[derive(Default)]
pub struct History {
    /// All write requests, in the order in which they were sent.
    pub requests: Vec<Request>,
    /// The final items of each list, by key.
    pub lists: BTreeMap<Bytes, Vec<Bytes>>,
}

impl Request {
    /// Whether it was acknowledged before this time.
    fn acknowledged_before(&self, time: Duration) -> bool {
        matches!(self.outcome, Outcome::Acknowledged(_)) && self.ended.is_some_and(|ended| ended < time)
    }

    /// The earliest time at which a client knew that it had taken effect.
    fn took_effect_by(&self) -> Option<Duration> {
        let acknowledged = self.ended.filter(|_| matches!(self.outcome, Outcome::Acknowledged(_)));
        acknowledged.into_iter().chain(self.first_read_at).min()
    }
}

/// Whether a stored key belongs to the database that clients flush.
#[must_use]
pub fn is_in_flushed_database(stored: &[u8]) -> bool {
    stored.windows(FLUSHED_PREFIX.len()).any(|part| part == FLUSHED_PREFIX.as_bytes())
}

/// Returns the value that a request's `SET` writes. The request's number is in the high bits, so that `INCR` preserves it.
#[must_use]
pub fn value_of(request: usize) -> u64 {
    (request as u64 + 1) << 20
}

/// Returns the request whose `SET` a number derives from. `None` if the number was incremented from a missing key.
fn origin_of(number: u64) -> Option<usize> {
    usize::try_from(number >> 20).ok()?.checked_sub(1)
}

fn parse_number(number: &Bytes) -> Option<u64> {
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// The item that `RPUSH` adds.
#[must_use]
pub fn item_of(request: usize) -> Bytes {
    Bytes::from(format!("item-{request}"))
}
