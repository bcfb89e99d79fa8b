//! A simulator workload that checks that acknowledged writes are never undone. Clients set, increment and delete values, and move
//! lists to other hash slots. Meanwhile the simulator pauses nodes, so that they receive their messages late.
//!
//! The checker compares each read with the times at which the writes were sent and acknowledged. It therefore detects a bug that
//! a check for lost data would miss: a write that is executed a second time and overwrites a later write.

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
    /// `SET` to a value derived from the request's index in `History::requests`.
    Set,
    /// `DEL`
    Delete,
    /// `INCR`
    Increment,
    /// `RPUSH` of an item derived from the request's index in `History::requests`.
    Push,
    /// `RENAME` of a list to a new name.
    Rename,
    /// `LMOVE` of the first item to another list.
    Move,
    /// `FLUSHDB` of database 1, which contains the keys that start with `FLUSHED_PREFIX`.
    Flush,
}

/// Keys with this prefix are in database 1, which clients flush. All other keys are in database 0.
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
    /// Whether it was acknowledged, was certainly not executed, or has an unknown outcome.
    pub outcome: Outcome,
    /// For a `SET`: when a client first read its value, either unchanged or incremented by later `INCR`s.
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
    /// Whether the request was acknowledged before `time`.
    fn acknowledged_before(&self, time: Duration) -> bool {
        matches!(self.outcome, Outcome::Acknowledged(_)) && self.ended.is_some_and(|ended| ended < time)
    }

    /// The earliest time at which a client knew that the request had taken effect.
    fn took_effect_by(&self) -> Option<Duration> {
        let acknowledged = self.ended.filter(|_| matches!(self.outcome, Outcome::Acknowledged(_)));
        acknowledged.into_iter().chain(self.first_read_at).min()
    }
}

/// Whether a key belongs to the database that clients flush. `stored` is the key as a node stores it, which may add a prefix.
#[must_use]
pub fn is_in_flushed_database(stored: &[u8]) -> bool {
    stored.windows(FLUSHED_PREFIX.len()).any(|part| part == FLUSHED_PREFIX.as_bytes())
}

/// The low bits of a value are left for `INCR`. The high bits identify the `SET` that wrote the value, and survive increments.
const INCREMENT_BITS: u32 = 20;

/// Returns the value that the `SET` at this index in `History::requests` writes.
#[must_use]
pub fn value_of(request_index: usize) -> u64 {
    (request_index as u64 + 1) << INCREMENT_BITS
}

/// Returns the index of the `SET` that wrote `value`, ignoring later increments. `None` if the value comes from `INCR`s of a
/// missing key.
fn origin_of(value: u64) -> Option<usize> {
    usize::try_from(value >> INCREMENT_BITS).ok()?.checked_sub(1)
}

fn parse_number(number: &Bytes) -> Option<u64> {
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// Returns the item that the `RPUSH` at this index in `History::requests` adds. A list of two items is large enough for nodes to
/// exchange patches and summaries instead of the object.
#[must_use]
pub fn item_of(request_index: usize) -> Bytes {
    Bytes::from(format!("item-{request_index:.<130}"))
}
