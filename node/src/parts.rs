//! The components of a node, from which each service takes those that it needs.

use crate::config::Limits;
use crate::coordinator::Coordinator;
use crate::peers::Peers;
use crate::replica::Replica;
use crate::ring_state::RingState;
use crate::sync::{AntiEntropy, PartitionCopier, Puller, Snapshots};
use crate::tls::Tls;
use crate::tombstones::{Collector, Evictor};
use annulus_redis::Acl;
use annulus_redis::broker::Broker;
use std::sync::Arc;
use tokio::time::Instant;

/// The components of a node.
pub(crate) struct NodeParts {
    /// Human-readable name of this node.
    pub name: String,
    /// When the node started.
    pub started: Instant,
    /// Size limits and timeouts.
    pub limits: Arc<Limits>,
    /// The current ring.
    pub ring: Arc<RingState>,
    /// Objects and hints of this node.
    pub replica: Arc<Replica>,
    /// The other members.
    pub peers: Arc<Peers>,
    /// Transfers data to and from other members.
    pub puller: Arc<Puller>,
    /// Snapshots that backups read.
    pub snapshots: Arc<Snapshots>,
    /// Partitions that are being copied to this node.
    pub copier: Arc<PartitionCopier>,
    /// Finds and repairs differences between replicas.
    pub anti_entropy: Arc<AntiEntropy>,
    /// Removes deleted and expired keys from all replicas.
    pub collector: Arc<Collector>,
    /// In cache mode, evicts keys before the disk fills.
    pub evictor: Arc<Evictor>,
    /// Subscriptions of the clients of this node.
    pub broker: Arc<Broker>,
    /// Executes reads, writes and transactions on quorums of replicas.
    pub coordinator: Coordinator,
    /// The users that clients authenticate as.
    pub acl: Arc<Acl>,
    /// Credentials, if connections are encrypted.
    pub tls: Option<Arc<Tls>>,
}
