//! Commands over RESP that depend on what is there: what clients ask for, and what must come of it.
//!
//! The model knows nothing of replicas. It has the times at which each command began and was answered, and the promise that all
//! answers are those of one Redis.

mod check;
mod client;
mod order;

pub use check::{at_the_end, read};
pub use client::{Client, read_everything};

use crate::resp::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Errors that say that nothing was written, as `docs/redis.md` lists them.
const NOTHING_WRITTEN: [&str; 4] = ["LOADING", "OVERLOADED", "TRYAGAIN", "DISKFULL"];

/// A command that changes something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `INCRBY` or `DECRBY`.
    Increment(i64),
    /// `SADD`
    Add(Bytes),
    /// `SREM`
    Remove(Bytes),
    /// `HSET`; the value is the command's own.
    SetField(Bytes),
    /// `HDEL`
    RemoveField(Bytes),
    /// `HINCRBY`
    IncrementField(Bytes, i64),
    /// `ZINCRBY`
    IncrementScore(Bytes, i64),
    /// `ZREM`
    RemoveScore(Bytes),
    /// `LPUSH`; the value is the command's own.
    Push,
    /// `RPOP`
    Pop,
    /// `SET … NX` or `SETNX`; the value is the command's own.
    Create,
    /// `SET … XX`
    Overwrite,
    /// `SET … IFEQ` what some other command has written.
    Replace(Bytes),
    /// A script that takes so much from one key of a hash slot and adds it to another, which is the one that is named.
    Transfer(i64),
}

/// What a client was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// Nothing, or an error after which it may have happened or not.
    Unsure,
    /// An error that says it has not happened.
    NotDone,
    /// The answer. That of a conditional write is 1 if the condition held, else 0.
    Done(Bytes),
}

impl Told {
    /// What a reply to a command that writes tells; `None`: there was none.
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
    /// To which key.
    pub key: Bytes,
    /// What it does.
    pub command: Command,
    /// When it was sent.
    pub began: Duration,
    /// When it was answered.
    pub ended: Option<Duration>,
    /// The answer.
    pub told: Told,
}

impl Change {
    /// Whether it was surely over before this time. One that was not answered may go on for as long as it likes.
    #[must_use]
    pub fn over_before(&self, time: Duration) -> bool {
        match self.told {
            Told::Unsure => false,
            Told::NotDone | Told::Done(_) => self.ended.is_some_and(|ended| ended < time),
        }
    }
}

impl Command {
    /// The member or field that it is about; `None`: the whole key.
    #[must_use]
    pub fn part(&self) -> Option<&Bytes> {
        match self {
            Self::Add(name) | Self::Remove(name) | Self::SetField(name) | Self::RemoveField(name) => Some(name),
            Self::IncrementField(name, _) | Self::IncrementScore(name, _) | Self::RemoveScore(name) => Some(name),
            _ => None,
        }
    }
}

/// What a key holds, as Redis shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    /// A string or nothing.
    Value(Option<Bytes>),
    /// A set.
    Members(Vec<Bytes>),
    /// A list.
    Items(Vec<Bytes>),
    /// A hash, or the members of a sorted set with their scores.
    Fields(BTreeMap<Bytes, Bytes>),
}

/// The value by which a command is known.
#[must_use]
pub fn value_of(change: usize) -> Bytes {
    Bytes::from(format!("change-{change}"))
}
