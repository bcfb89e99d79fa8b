//! What plain requests and transactions both need in order to reach the replicas of a key.
//!
//! `replicate` sends an object to its replicas until a write quorum has stored it, with hints for those that are down. `forward` passes a
//! request to a replica, `attempt` retries it, and `failover` stops it from waiting for a sick replica. `timestamps` keeps a retried
//! write from taking effect twice. `read_leases` requests, grants and revokes the leases that allow reads without a quorum.
//! `flush` implements `FLUSHDB`.

pub(crate) mod attempt;
pub(crate) mod codec;
mod failover;
pub(crate) mod flush;
pub(crate) mod forward;
pub(crate) mod join;
mod lease_predictor;
mod read_leases;
pub(crate) mod replicate;
pub(crate) mod replies;
pub(crate) mod timestamps;

use crate::peers::Peers;
use crate::replica::{Replica, ReplicaError, slot_token};
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::StorageError;
use annulus_store::RequestError;
use annulus_store::config::Limits;
use dynamo::preference::MemberIndex;
use futures::TryFutureExt;
use lease_predictor::LeasePredictor;
use prometheus_client::metrics::counter::Counter;
use std::future::Future;
use std::sync::Arc;

/// This node's access to the replicas of the cluster. It provides what reads, writes and transactions all need: limits, retries,
/// forwarding and read leases.
pub struct QuorumClient {
    pub(crate) limits: Arc<Limits>,
    pub(crate) ring: Arc<RingState>,
    /// This node's local copy of the data.
    pub(crate) replica: Arc<Replica>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) lease_predictor: LeasePredictor,
    /// Reads that this node has served under its lease, for its own clients or for a peer.
    pub lease_reads: Counter,
}

impl QuorumClient {
    pub(crate) fn new(
        limits: Arc<Limits>,
        ring: Arc<RingState>,
        replica: Arc<Replica>,
        peers: Arc<Peers>,
    ) -> Self {
        Self {
            limits,
            ring,
            replica,
            peers,
            lease_predictor: LeasePredictor::default(),
            lease_reads: Counter::default(),
        }
    }

    /// Returns the ring that this node currently uses.
    pub(crate) fn installed(&self) -> Result<Arc<InstalledRing>, RequestError> {
        self.ring.load().ok_or(RequestError::NoRing)
    }

    /// Runs `work` within the request timeout, which starts now. This is not an `async fn`, because the future of
    /// an `async fn` would reserve memory for `work` twice.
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

/// Returns the preference list that currently serves a slot.
pub fn preference_list(installed: &InstalledRing, slot: u16) -> &[MemberIndex] {
    &installed.placement(slot_token(slot)).preference
}
