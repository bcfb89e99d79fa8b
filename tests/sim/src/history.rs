//! The history of client operations and their outcomes.

use bytes::Bytes;
use dynamo::object::Context;
use std::time::Duration;

/// Sequence number of an operation, in the order in which operations start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u32);

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Reads all siblings.
    Get,
    /// Replaces the siblings that its context covers.
    Put,
    /// Replaces all siblings that the coordinating replica knows.
    Overwrite,
    /// Deletes the siblings that its context covers or, without a context, all that the coordinating replica knows.
    Delete,
}

/// The outcome of an operation, as its client sees it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// No reply, so far or at all. A write may or may not have been stored.
    Unknown,
    /// An error. A write may or may not have been stored.
    Failed(String),
    /// A write was acknowledged.
    Written,
    /// The result of a read.
    Read {
        /// The values, each identified by the write that it comes from.
        values: Vec<Option<OpId>>,
        /// The causal context of the values. RESP does not return one.
        context: Option<Context>,
    },
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Op {
    /// Its number.
    pub id: OpId,
    /// Its kind.
    pub kind: Kind,
    /// The key.
    pub key: Bytes,
    /// The context sent with a write.
    pub sent_context: Option<Context>,
    /// Whether fallbacks are excluded from the quorum.
    pub strict: bool,
    /// When it started.
    pub started: Duration,
    /// When it completed.
    pub ended: Option<Duration>,
    /// Its outcome.
    pub outcome: Outcome,
    /// Number of disks destroyed before it started.
    pub disks_lost: u32,
}

impl Op {
    /// Whether it is an acknowledged write.
    #[must_use]
    pub fn acknowledged(&self) -> bool {
        self.outcome == Outcome::Written
    }

    /// Whether it writes a value, which contains the operation's number.
    #[must_use]
    pub fn is_put(&self) -> bool {
        matches!(self.kind, Kind::Put | Kind::Overwrite)
    }
}
