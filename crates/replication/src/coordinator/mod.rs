//! Coordinates the plain reads and writes of a key across its replicas. This is Dynamo's `get` and `put`: it needs no leader.
//!
//! Any node accepts any request. The submodules in parentheses implement each case:
//!
//! * A write is coordinated by this node if it is a replica of the key (`put`), and is otherwise forwarded to the first reachable
//!   replica. That replica also coordinates all deletions (`delete`). `put_all` writes several keys, as for `MSET`.
//! * A read queries replicas until r have responded, and repairs those that are stale (`get`).
//! * `scan` lists the keys of a partition, and `occupied` finds the hash slots that contain keys.
//! * `handlers` serves the requests of other nodes.
//!
//! Only a few cases involve [`Transactions`]: a write of a key that a transaction has written or claimed (`claimed`), the lock that a
//! deletion takes, and programs that only read (`read_only`, `get/summary`).

mod claimed;
mod delete;
mod get;
mod handlers;
mod occupied;
mod put;
mod put_all;
mod put_siblings;
mod read_only;
mod read_quorums;
mod scan;

pub use read_quorums::{QUORUM_RETRY_DELAY, Responses};

use crate::peers::Peers;
use crate::quorum::QuorumClient;
use crate::replica::Replica;
use crate::ring_state::RingState;
use crate::transactions::Transactions;
use annulus_store::ProgramRunner;
use annulus_store::config::Limits;
use std::sync::Arc;

/// Executes quorum reads and writes, and handles the requests of other nodes' coordinators.
#[derive(Clone)]
pub struct Coordinator {
    /// Access to the replicas.
    pub quorum: Arc<QuorumClient>,
    /// Executes transactions, including the plain writes of claimed keys.
    pub transactions: Arc<Transactions>,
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
        let quorum = Arc::new(QuorumClient::new(limits, ring, replica, peers));
        Self { transactions: Arc::new(Transactions::new(quorum.clone(), programs)), quorum }
    }
}
