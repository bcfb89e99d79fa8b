//! Coordinates reads and writes across the replicas of a key.
//!
//! Any node accepts any request. The submodules in parentheses implement each case:
//!
//! * A plain write is coordinated by this node if it is a replica of the key (`put`). Otherwise it is forwarded to the first
//!   reachable replica (`forward`). That replica also coordinates all deletions (`delete`). If a transaction has written or
//!   claimed the key, the write runs as a transaction (`claimed`).
//! * A read queries replicas until r have responded (`get`). With a read lease, it reads only the local copy (`read_leases`).
//! * An atomic read-modify-write command, such as `INCR`, goes to the leader of the key's hash slot ([`Transactions`], in `slot`).
//! * A read-only program across hash slots reads its keys twice instead of locking them (`read_only`).
//!
//! Among the other submodules, `attempt` retries requests, and `failover` stops them from waiting for a sick replica.
//! `flush` implements `FLUSHDB` and `FLUSHALL`, `handlers` serves the requests
//! of other nodes, `occupied` finds the hash slots that contain keys, and `put_all` writes several keys, as for `MSET`.

mod attempt;
mod claimed;
mod delete;
mod failover;
mod flush;
mod forward;
mod get;
mod handlers;
mod join;
mod occupied;
mod put;
mod put_all;
mod put_siblings;
mod read_leases;
mod read_only;
mod read_quorums;
mod replicate;
mod replies;
mod scan;
mod slot;
mod timestamps;

pub use read_quorums::{QUORUM_RETRY_DELAY, Responses};
pub use slot::{Transactions, preference_list, recover_pending_transactions};

use crate::peers::Peers;
use crate::replica::{Replica, ReplicaError};
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::StorageError;
use annulus_store::config::Limits;
use annulus_store::{Causality, Consistency, ProgramRunner, RequestError, ScanPage, Write, Written};
use futures::TryFutureExt;
use get::LeasePredictor;
use std::future::Future;
use std::sync::Arc;

/// Executes quorum reads and writes, and handles the requests of other nodes' coordinators.
#[derive(Clone)]
pub struct Coordinator {
    /// Access to the replicas.
    pub cluster: Arc<Cluster>,
    /// Executes transactions, including the plain writes of claimed keys.
    pub transactions: Arc<Transactions>,
}

/// This node's access to the replicas of the cluster. It provides what reads, writes and transactions all need: limits, retries,
/// forwarding and read leases.
pub struct Cluster {
    limits: Arc<Limits>,
    ring: Arc<RingState>,
    /// This node's local copy of the data.
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    lease_predictor: LeasePredictor,
}

impl Coordinator {
    /// Creates a coordinator whose transactions run their programs with `programs`.
    pub fn new(
        limits: Arc<Limits>,
        ring: Arc<RingState>,
        replica: Arc<Replica>,
        peers: Arc<Peers>,
        programs: Arc<dyn ProgramRunner>,
    ) -> Self {
        let cluster =
            Arc::new(Cluster { limits, ring, replica, peers, lease_predictor: LeasePredictor::default() });
        Self { transactions: Arc::new(Transactions::new(cluster.clone(), programs)), cluster }
    }
}

impl Cluster {
    /// Returns the ring that this node currently uses.
    fn installed(&self) -> Result<Arc<InstalledRing>, RequestError> {
        self.ring.load().ok_or(RequestError::NoRing)
    }

    /// Fails if a key exceeds the size limit.
    pub fn check_key(&self, key: &[u8]) -> Result<(), RequestError> {
        let (bytes, bytes_max) = (key.len(), self.limits.key_bytes_max);
        if bytes > bytes_max { Err(RequestError::KeyTooLong { bytes, bytes_max }) } else { Ok(()) }
    }

    fn check_value(&self, bytes: usize) -> Result<(), RequestError> {
        let bytes_max = self.limits.value_bytes_max;
        if bytes > bytes_max { Err(RequestError::ValueTooLong { bytes, bytes_max }) } else { Ok(()) }
    }

    /// Runs `work` within the request timeout, which starts now. An `async fn` would have room for `work` twice.
    pub fn with_timeout<T, E: From<RequestError>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        let time_limit = self.limits.request_timeout;
        tokio::time::timeout(time_limit, work)
            .unwrap_or_else(move |_| Err(RequestError::TimedOut(time_limit).into()))
    }
}

impl From<StorageError> for RequestError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::DiskFull { .. } => Self::DiskFull(error.to_string()),
            other => Self::Storage(other.to_string()),
        }
    }
}

impl From<ReplicaError> for RequestError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::TooManySiblings { siblings } => Self::TooManySiblings(format!(
                "the key has {siblings} concurrent values, and no room for another; get them, in pages if they are large, merge \
                 them and put the result with the context"
            )),
            ReplicaError::WrongType => Self::WrongType,
            ReplicaError::Storage(error) => error.into(),
            // The key has an undecided transaction, so the one replica that was asked cannot respond.
            ReplicaError::Undecided => Self::Unavailable { got: 0, need: 1, missing: error.to_string() },
            other => Self::Storage(other.to_string()),
        }
    }
}
