//! The errors of the local replica.

use crate::invariant::Violation;
use crate::storage::{EngineError, StorageError, Submitted};
use dynamo::hlc::Hlc;
use dynamo::object::CodecError;

/// An error from reading or writing a local object.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The sender's ring is stale: the key's preference lists have changed in this node's ring. Nothing was done.
    #[error("the replicas of the key's partition changed in a newer ring")]
    RingChanged,
    /// The sender's ring is newer than this node's. Nothing was done.
    #[error("the sender's ring is newer than this node's")]
    RingBehind,
    /// The write would exceed the key's sibling limit. Nothing was stored.
    #[error("the key has {siblings} concurrent values, which is the limit")]
    TooManySiblings {
        /// The current number of siblings.
        siblings: usize,
    },
    /// The write has a context, and the key holds a collection. Nothing was stored.
    #[error("the key holds a collection")]
    WrongType,
    /// A transaction that writes the key is in flight, and this node does not know its outcome.
    #[error("a transaction that writes the key is undecided until a majority of the replicas is reachable")]
    Undecided,
    /// The write's timestamp was rejected. The field is a lower bound: a timestamp just after it would be accepted. Nothing was
    /// stored.
    #[error("the write's timestamp is too old")]
    TimestampRejected(Hlc),
    /// A transaction has written the key, so this write must be executed as a transaction too. Nothing was stored.
    #[error("the key is written by transactions")]
    TransactionalKey,
    /// The node has reached its size limit for hints. Nothing was stored.
    #[error("{bytes} bytes of hints are held; the limit is {bytes_max}")]
    HintsFull {
        /// The current size of all hints.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// An object cannot be decoded. Nothing was stored.
    #[error("an object cannot be decoded: {0}")]
    Codec(#[from] CodecError),
    /// The write would violate an invariant. Nothing was stored.
    #[error(transparent)]
    Violation(#[from] Violation),
    /// The engine cannot be read. Nothing was stored.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// Local storage rejected the write, or failed to commit it.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Waits until the result of a write is durable. After a failed commit, the write may have been stored.
///
/// # Errors
/// Fails if the write or its commit has failed.
pub async fn durable(write: Result<Option<Submitted>, ReplicaError>) -> Result<(), ReplicaError> {
    match write? {
        Some(commit) => Ok(commit.await?),
        None => Ok(()),
    }
}
