//! The components of a node, collected in one struct so that the node's services can share them.

use crate::config::Limits;
use crate::reclamation::{Collector, Evictor};
use annulus_redis::Acl;
use annulus_redis::broker::Broker;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_replication::coordinator::Coordinator;
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use annulus_replication::sync::{AntiEntropy, PartitionCopier, Puller, Snapshots};
use annulus_replication::tls::Tls;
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
    /// The metrics and the memory of client connections.
    pub client_metrics: Arc<FrontEndMetrics>,
    /// The current ring.
    pub ring: Arc<RingState>,
    /// This node's local data: its replicas of keys, and the hints that it stores for other nodes.
    pub replica: Arc<Replica>,
    /// Connections to the other members of the ring.
    pub peers: Arc<Peers>,
    /// Pulls data from other members, and serves their pulls.
    pub puller: Arc<Puller>,
    /// Snapshots that backups read.
    pub snapshots: Arc<Snapshots>,
    /// Copies the partitions (ranges of the ring) of which this node is becoming a replica.
    pub copier: Arc<PartitionCopier>,
    /// Finds and repairs differences between replicas.
    pub anti_entropy: Arc<AntiEntropy>,
    /// The garbage collector, which removes tombstones and expired keys from all replicas.
    pub collector: Arc<Collector>,
    /// Evicts keys before the disk fills, if the cluster is configured as a cache.
    pub evictor: Arc<Evictor>,
    /// The Pub/Sub subscriptions of this node's clients.
    pub broker: Arc<Broker>,
    /// Executes reads, writes and transactions on quorums of replicas.
    pub coordinator: Coordinator,
    /// The users that clients authenticate as.
    pub acl: Arc<Acl>,
    /// Credentials, if connections are encrypted.
    pub tls: Option<Arc<Tls>>,
}
