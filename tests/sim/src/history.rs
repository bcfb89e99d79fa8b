//! The history of the simulated clients' operations and their outcomes.
//!
//! A get also returns a *context*, the version vector of the siblings. A client sends the context with a later write, and
//! that write replaces only the siblings that the client has read.

use bytes::Bytes;
use dynamo::object::Context;
use std::collections::BTreeSet;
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
    /// Replaces all siblings that the coordinating replica has.
    Overwrite,
    /// Deletes the siblings that its context covers. Without a context, deletes all siblings that the coordinating replica has.
    Delete,
}

/// The outcome of an operation, as its client sees it.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// No reply has arrived. A write may or may not have been stored.
    Unknown,
    /// An error that promises that nothing was written.
    Refused(String),
    /// Any other error. A write may or may not have been stored.
    Failed(String),
    /// A write was acknowledged.
    Written,
    /// The result of a read.
    Read {
        /// For each value, the ID of the write that stored it, or `None` if the value does not contain a valid ID.
        values: Vec<Option<OpId>>,
        /// The context of the values, or `None` for `GET` and for scans.
        context: Option<Context>,
    },
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Op {
    /// Its ID.
    pub id: OpId,
    /// Its kind.
    pub kind: Kind,
    /// The key.
    pub key: Bytes,
    /// The context sent with a write.
    pub sent_context: Option<Context>,
    /// The values that the client has read with `sent_context`, or has written itself. `None` in scripted
    /// scenarios.
    pub shown: Option<BTreeSet<OpId>>,
    /// Whether it was sent over the Redis protocol (RESP).
    pub is_resp: bool,
    /// Whether fallbacks are excluded from the quorum.
    pub strict: bool,
    /// The simulated time at which it started.
    pub started: Duration,
    /// The simulated time at which it completed, if it has.
    pub ended: Option<Duration>,
    /// Its outcome.
    pub outcome: Outcome,
    /// Number of disks that the simulation had destroyed before the operation started.
    pub disks_lost: u32,
}

impl Op {
    /// Whether it is an acknowledged write.
    #[must_use]
    pub fn acknowledged(&self) -> bool {
        self.outcome == Outcome::Written
    }

    /// Whether the operation writes a value. Each written value contains the ID of its operation.
    #[must_use]
    pub fn writes_value(&self) -> bool {
        matches!(self.kind, Kind::Put | Kind::Overwrite)
    }
}
