//! *Updates* in the simulation: read-modify-write commands over RESP, the clients that send them, and the checks of their results.
//!
//! The clients record when each command was sent and completed. The checks know nothing about replicas: they verify that a single
//! Redis server could have given the same replies.

mod check;
mod client;
mod linearizability;

pub use check::{check_final_state, read};
pub use client::{Client, read_all_keys};

use crate::refusals::promises_nothing_written;
use crate::resp::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// A write command, without its key. Except in `Replace`, a `Bytes` argument is the member or field name.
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
    /// `SET … IFEQ` with this expected value, which an earlier command wrote.
    Replace(Bytes),
    /// A script that transfers this amount to the command's key from another key in the same hash slot.
    Transfer(i64),
}

/// The outcome of a command, as its client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No reply, or an error after which the command may or may not have been executed.
    Uncertain,
    /// An error that guarantees that the command was not executed.
    NotExecuted,
    /// The reply, with `OK` recorded as 1. For a conditional write, it is 1 if the condition held, and 0 otherwise.
    Acknowledged(Bytes),
}

impl Outcome {
    /// Classifies the reply to a write command. `None` means that there was no reply.
    #[must_use]
    pub fn from_reply(reply: Option<Reply>) -> Self {
        match reply {
            Some(Reply::Error(error)) if promises_nothing_written(&error) => Self::NotExecuted,
            // An array (`Array` or `Mixed`) is an unexpected reply, so it says nothing about the outcome.
            None | Some(Reply::Error(_) | Reply::Array(_) | Reply::Mixed(_)) => Self::Uncertain,
            Some(Reply::Bulk(None)) => Self::Acknowledged(Bytes::from_static(b"nil")),
            Some(Reply::Simple(line)) if line == "OK" => Self::Acknowledged(Bytes::from_static(b"1")),
            Some(Reply::Simple(line)) => Self::Acknowledged(line.into()),
            Some(Reply::Bulk(Some(value))) => Self::Acknowledged(value),
        }
    }
}

/// One command of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The key.
    pub key: Bytes,
    /// The command.
    pub command: Command,
    /// When it was sent.
    pub started: Duration,
    /// When it completed, or `None` if it has not.
    pub ended: Option<Duration>,
    /// Its outcome.
    pub outcome: Outcome,
}

impl Update {
    /// Whether the command had certainly finished before `time`. Never true if its outcome is uncertain, because the command may
    /// still take effect later.
    #[must_use]
    pub fn finished_before(&self, time: Duration) -> bool {
        match self.outcome {
            Outcome::Uncertain => false,
            Outcome::NotExecuted | Outcome::Acknowledged(_) => self.ended.is_some_and(|ended| ended < time),
        }
    }
}

impl Command {
    /// Returns the member or field that the command affects, or `None` for the whole key.
    #[must_use]
    pub fn element(&self) -> Option<&Bytes> {
        match self {
            Self::Add(name) | Self::Remove(name) | Self::SetField(name) | Self::RemoveField(name) => Some(name),
            Self::IncrementField(name, _) | Self::IncrementScore(name, _) | Self::RemoveScore(name) => Some(name),
            _ => None,
        }
    }
}

/// The contents of a key, as Redis commands return them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    /// A string, or a missing key.
    Value(Option<Bytes>),
    /// A set.
    Members(Vec<Bytes>),
    /// A list.
    Items(Vec<Bytes>),
    /// A hash, or the members of a sorted set with their scores.
    Fields(BTreeMap<Bytes, Bytes>),
}

/// Returns the unique value that an update writes. `update_index` is its position in the list of all updates of the run.
#[must_use]
pub fn value_of(update_index: usize) -> Bytes {
    Bytes::from(format!("change-{update_index}"))
}
