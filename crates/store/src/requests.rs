//! The arguments, results and errors of requests to the store.

use bytes::Bytes;
use dynamo::object::Object;
use dynamo::ring::Quorums;
use std::net::SocketAddr;

/// The result of offering a read-only command to a replica of its key.
#[derive(Debug)]
pub enum ReadOutcome {
    /// The replica has executed the command. This is the encoded reply for the client.
    Reply(Bytes),
    /// The key's object, on which the caller must execute the command.
    Object(Found),
}

/// The result of reading a key.
#[derive(Debug)]
pub struct Found {
    /// The merged copies of the replicas that have responded.
    pub object: Object,
    /// Whether fallbacks have responded in place of replicas, so that the object may lack acknowledged writes.
    pub is_from_fallbacks: bool,
}

impl From<Object> for Found {
    fn from(object: Object) -> Self {
        Self { object, is_from_fallbacks: false }
    }
}

/// The key and condition that a blocked client waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AwaitedKey {
    /// The key in its stored form.
    pub key: Bytes,
    /// Empty if the client waits for any element of a list or sorted set. Otherwise it encodes which stream entries the
    /// client waits for (see the front end's `available_items`).
    pub condition: Bytes,
}

/// A client's position in a wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitPosition {
    /// When the client started waiting, in milliseconds since 1970.
    pub since_ms: u64,
    /// Identifies the client among those of this node.
    pub number: u64,
}

/// Consistency options for reads and writes. The default uses the cluster's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consistency {
    /// Number of replicas that a read queries, capped at the length of the preference list. `None` uses the cluster's r.
    pub read: Option<u8>,
    /// Number of replicas on which a write must be durable, capped at the length of the preference list. `None` uses the
    /// cluster's w. While a partition moves, the number applies to both its old and its new list.
    pub write: Option<u8>,
    /// Forbids fallbacks for unreachable replicas (a strict quorum). `false` uses the cluster's setting.
    pub strict: bool,
    /// The queue position of a blocked client that was woken, if this transaction retries that client's
    /// command. Among woken clients, the one with the earliest position pops first.
    pub wait_position: Option<WaitPosition>,
}

impl Consistency {
    /// Returns options for reads that see every committed transaction: from a majority, without fallbacks or leases.
    #[must_use]
    pub fn majority(quorums: Quorums) -> Self {
        Self { read: Some(quorums.n / 2 + 1), strict: true, ..Self::default() }
    }

    /// Returns options for reads that see every copy of a key, and fail if a replica is down.
    #[must_use]
    pub fn all_replicas() -> Self {
        Self { read: Some(u8::MAX), strict: true, ..Self::default() }
    }
}

/// Maximum number of concurrent store operations for one command.
pub const OPERATIONS_MAX: usize = 256;

/// One page of a partition.
#[derive(Clone, Debug, Default)]
pub struct ScanPage {
    /// Keys and their objects in token order.
    pub items: Vec<(Bytes, Object)>,
    /// The cursor for the next page, or `None` at the end of the partition.
    pub next: Option<Bytes>,
}

/// Why a request failed, and whether it may have written anything.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The node has received no ring yet. Nothing was read or written.
    #[error("this node has no ring yet; it will serve requests once it receives one")]
    NoRing,
    /// Too few replicas responded. A write may have been stored on some of them, and may still become visible.
    #[error("{got} of {need} required replicas responded; missing: {missing}")]
    Unavailable {
        /// Number of replicas that responded.
        got: usize,
        /// Number of replicas needed.
        need: usize,
        /// Names of the replicas that did not respond, with reasons.
        missing: String,
    },
    /// The outcome of a transaction, or of a write with a context, is unknown. Retrying could apply it twice.
    #[error("{0}")]
    Uncertain(String),
    /// Queues are full. Nothing was written.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The key is longer than allowed. Nothing was written.
    #[error("the key has {bytes} bytes; the limit is {bytes_max}")]
    KeyTooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The value is longer than allowed. Nothing was written.
    #[error("the value has {bytes} bytes; the limit is {bytes_max}")]
    ValueTooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The key has the maximum number of concurrent values. Nothing was written. The client must read and merge the values, and
    /// write the result with the causal context of that read.
    #[error("{0}")]
    TooManySiblings(String),
    /// The key holds a collection, which has no siblings. Nothing was written.
    #[error("the key holds a collection, such as a set or a hash; use the Redis commands of its type")]
    WrongType,
    /// The disk is full. Nothing was written on this node, and reads still work.
    #[error("{0}")]
    DiskFull(String),
    /// The storage engine failed. A write may have been stored.
    #[error("storage failed: {0}")]
    Storage(String),
    /// The request is invalid. Nothing was written.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The request timed out. A write may have been stored.
    #[error("timed out after {0:?}")]
    TimedOut(std::time::Duration),
}

impl RequestError {
    /// Whether a plain write that has failed in this way may still have taken effect.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        matches!(self, Self::Uncertain(_) | Self::TimedOut(_) | Self::Storage(_) | Self::Unavailable { .. })
    }
}

/// The addresses of a connection's two endpoints, if known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// The address that the client connected to.
    pub local: Option<SocketAddr>,
}
