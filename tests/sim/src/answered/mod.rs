//! An answered write stays answered: clients that write values plainly, change and delete them, and move lists to other hash
//! slots, while nodes stand still and what was sent to them arrives late.
//!
//! The model knows only when each command began and was answered. So it notices what a checker of durability takes for granted:
//! a write that was carried out again, and so stands above a later one.

mod check;
mod client;

pub use check::at_the_end;
pub use client::{Client, read_everything};

use crate::changes::Told;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// A command that writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `SET` to the request's own number.
    Set,
    /// `DEL`
    Delete,
    /// `INCR`
    Increment,
    /// `RPUSH` of the request's own number.
    Push,
    /// `RENAME` of a list to a name that is new.
    Rename,
    /// `LMOVE` of the first item to another list.
    Move,
    /// `FLUSHDB` of the database in which some numbers are.
    Flush,
}

/// Numbers that begin so are in a database of their own.
const FLUSHED: &str = "flushed";

/// One request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The key that it writes; of two, the one that it takes from.
    pub key: Bytes,
    /// What it does.
    pub command: Command,
    /// When it was sent.
    pub began: Duration,
    /// When it was answered.
    pub ended: Option<Duration>,
    /// The answer.
    pub told: Told,
    /// When a reply first showed the value that this `SET` has written, or one that was counted on from it.
    pub shown: Option<Duration>,
}

/// What clients have asked for, and what lists held in the end.
#[derive(Default)]
pub struct History {
    /// All requests that write, in the order in which they began.
    pub requests: Vec<Request>,
    /// By key.
    pub lists: BTreeMap<Bytes, Vec<Bytes>>,
}

impl Request {
    /// Whether it was answered before this time.
    fn answered_before(&self, time: Duration) -> bool {
        matches!(self.told, Told::Done(_)) && self.ended.is_some_and(|ended| ended < time)
    }

    /// The earliest time at which a client knew that it had taken effect.
    fn took_effect_by(&self) -> Option<Duration> {
        let acknowledged = self.ended.filter(|_| matches!(self.told, Told::Done(_)));
        acknowledged.into_iter().chain(self.shown).min()
    }
}

/// Whether a key, as it is stored, is of the database that clients flush.
#[must_use]
pub fn is_flushed(stored: &[u8]) -> bool {
    stored.windows(FLUSHED.len()).any(|part| part == FLUSHED.as_bytes())
}

/// What `SET` writes. `INCR` leaves the request's number in it.
#[must_use]
pub fn value_of(request: usize) -> u64 {
    (request as u64 + 1) << 20
}

/// The request whose `SET` a number comes from. `None`: it was counted on from nothing.
fn origin_of(number: u64) -> Option<usize> {
    usize::try_from(number >> 20).ok()?.checked_sub(1)
}

fn parse(number: &Bytes) -> Option<u64> {
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// The item that `RPUSH` adds.
#[must_use]
pub fn item_of(request: usize) -> Bytes {
    Bytes::from(format!("item-{request}"))
}
