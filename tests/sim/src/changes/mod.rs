//! Read-modify-write commands over RESP: the clients that send them, and the checks of their results.
//!
//! The model knows nothing about replicas. It records when each command was sent and completed, and checks that all replies are
//! those of a single Redis server.

mod check;
mod client;
mod order;

pub use check::{at_the_end, read};
pub use client::{Client, read_everything};

use crate::resp::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Errors that guarantee that nothing was written, according to `docs/redis.md`.
const NOTHING_WRITTEN: [&str; 4] = ["LOADING", "OVERLOADED", "TRYAGAIN", "DISKFULL"];

/// A write command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `INCRBY` or `DECRBY`.
    Increment(i64),
    /// `SADD`
    Add(Bytes),
    /// `SREM`
    Remove(Bytes),
    /// `HSET` of a value that is unique to the command.
    SetField(Bytes),
    /// `HDEL`
    RemoveField(Bytes),
    /// `HINCRBY`
    IncrementField(Bytes, i64),
    /// `ZINCRBY`
    IncrementScore(Bytes, i64),
    /// `ZREM`
    RemoveScore(Bytes),
    /// `LPUSH` of a value that is unique to the command.
    Push,
    /// `RPOP`
    Pop,
    /// `SET … NX` or `SETNX` of a value that is unique to the command.
    Create,
    /// `SET … XX`
    Overwrite,
    /// `SET … IFEQ`, expecting the value of an earlier command.
    Replace(Bytes),
    /// A script that transfers this amount to the command's key from another key in the same hash slot.
    Transfer(i64),
}

/// The outcome of a command, as its client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// No reply, or an error after which the command may or may not have been executed.
    Unsure,
    /// An error that guarantees that the command was not executed.
    NotDone,
    /// The reply. For a conditional write, it is 1 if the condition held, and 0 otherwise.
    Done(Bytes),
}

impl Told {
    /// Classifies the reply to a write command. `None` means that there was no reply.
    #[must_use]
    pub fn of(reply: Option<Reply>) -> Self {
        match reply {
            Some(Reply::Error(error)) if NOTHING_WRITTEN.iter().any(|known| error.starts_with(known)) => {
                Self::NotDone
            }
            None | Some(Reply::Error(_) | Reply::Array(_) | Reply::Mixed(_)) => Self::Unsure,
            Some(Reply::Bulk(None)) => Self::Done(Bytes::from_static(b"nil")),
            Some(Reply::Line(line)) if line == "OK" => Self::Done(Bytes::from_static(b"1")),
            Some(Reply::Line(line)) => Self::Done(line.into()),
            Some(Reply::Bulk(Some(value))) => Self::Done(value),
        }
    }
}

/// One command of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The command.
    pub command: Command,
    /// When it was sent.
    pub began: Duration,
    /// When it completed.
    pub ended: Option<Duration>,
    /// Its outcome.
    pub told: Told,
}

impl Change {
    /// Whether it had certainly finished before this time. A command with an unknown outcome may still take effect at any time.
    #[must_use]
    pub fn over_before(&self, time: Duration) -> bool {
        match self.told {
            Told::Unsure => false,
            Told::NotDone | Told::Done(_) => self.ended.is_some_and(|ended| ended < time),
        }
    }
}

impl Command {
    /// Returns the member or field that the command affects, or `None` for the whole key.
    #[must_use]
    pub fn part(&self) -> Option<&Bytes> {
        match self {
            Self::Add(name) | Self::Remove(name) | Self::SetField(name) | Self::RemoveField(name) => Some(name),
            Self::IncrementField(name, _) | Self::IncrementScore(name, _) | Self::RemoveScore(name) => Some(name),
            _ => None,
        }
    }
}

/// The contents of a key, as Redis commands return them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    /// A string, or a missing key.
    Value(Option<Bytes>),
    /// A set.
    Members(Vec<Bytes>),
    /// A list.
    Items(Vec<Bytes>),
    /// A hash, or the members of a sorted set with their scores.
    Fields(BTreeMap<Bytes, Bytes>),
}

/// Returns the unique value that the command with this number writes.
#[must_use]
pub fn value_of(change: usize) -> Bytes {
    Bytes::from(format!("change-{change}"))
}
