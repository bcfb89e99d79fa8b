//! Node statistics: reports this node's statistics, and collects the statistics of the other nodes.

use super::doctor::Diagnosis;
use super::key_counter::KeyCounter;
use crate::parts::NodeParts;
use crate::reclamation::{Collector, Evictor};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{GetStatistics, NodeStatistics, PodLocation, reply, request::Operation};
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::database::Database;
use annulus_redis::store::{KeyValue, Overview, Viewer};
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use annulus_replication::sync::PartitionCopier;
use arc_swap::ArcSwap;
use dynamo::preference::MemberIndex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a newly started node waits for its peers before it accepts clients without them.
const STARTUP_PEER_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of pod locations that a node retains. A ring cannot use more nodes than it has partitions.
const LOCATIONS_MAX: usize = 16_384;
/// Maximum length of a pod, host or zone name, as in Kubernetes.
const NAME_BYTES_MAX: usize = 253;

/// A store that can report statistics for each of its nodes.
#[tonic::async_trait]
pub trait ClusterStatistics: KeyValue {
    /// Returns the statistics of every node that responds in time, for the ring's web page.
    async fn node_statistics(&self) -> Vec<NodeStatistics>;

    /// Explains what has been slow. The result names only the keys and clients that `viewer` may see.
    async fn diagnose(&self, viewer: &dyn Viewer) -> Diagnosis;

    /// Returns the host and zone of each pod, as last reported by the operator.
    fn pod_locations(&self) -> Arc<Vec<PodLocation>>;
}

/// The components of this node from which its statistics are read.
pub(crate) struct Statistics {
    name: String,
    started: Instant,
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    /// Copies partitions (ranges of hash slots) to this node during a rebalance.
    copier: Arc<PartitionCopier>,
    /// Garbage-collects deleted and expired keys.
    collector: Arc<Collector>,
    /// Evicts keys in cache mode.
    evictor: Arc<Evictor>,
    key_counter: Arc<KeyCounter>,
    client_metrics: Arc<FrontEndMetrics>,
    pod_locations: ArcSwap<Vec<PodLocation>>,
}

impl Statistics {
    pub(crate) fn new(parts: &NodeParts, key_counter: Arc<KeyCounter>) -> Self {
        Self {
            name: parts.name.clone(),
            started: parts.started,
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            copier: parts.copier.clone(),
            collector: parts.collector.clone(),
            evictor: parts.evictor.clone(),
            key_counter,
            client_metrics: parts.client_metrics.clone(),
            pod_locations: ArcSwap::default(),
        }
    }

    /// Returns the host and zone of each pod, as last reported by the operator.
    pub(crate) fn pod_locations(&self) -> Arc<Vec<PodLocation>> {
        self.pod_locations.load_full()
    }

    /// Returns this node's zone according to the operator or, until that has reported it, according to the ring.
    pub(crate) fn zone(&self) -> Option<String> {
        let locations = self.pod_locations.load();
        let reported = locations.iter().find(|location| location.pod == self.name && !location.zone.is_empty());
        let in_ring = || self.ring.with_current(|installed| installed.view.member(installed.me?)?.zone.clone())?;
        reported.map(|location| location.zone.clone()).or_else(in_ring)
    }

    /// Replaces the pod locations, unless the new list is empty.
    pub(crate) fn set_pod_locations(&self, locations: &[PodLocation]) {
        let is_valid = |PodLocation { pod, host, zone }: &&PodLocation| {
            [pod, host, zone].iter().all(|name| name.len() <= NAME_BYTES_MAX)
        };
        let locations: Vec<_> = locations.iter().filter(is_valid).take(LOCATIONS_MAX).cloned().collect();
        if !locations.is_empty() {
            self.pod_locations.store(Arc::new(locations));
        }
    }

    /// Returns the statistics of every node that responds in time.
    pub(crate) async fn collect_all(&self) -> Vec<NodeStatistics> {
        let request = GetStatistics { with_requests: true, ..GetStatistics::default() };
        let responses = self.peers.broadcast(&Operation::GetStatistics(request.clone())).await;
        let others = responses.into_iter().filter_map(|response| match response {
            reply::Result::Statistics(statistics) => Some(*statistics),
            _ => None,
        });
        std::iter::once(self.local_statistics(&request)).chain(others).collect()
    }

    fn local_statistics(&self, request: &GetStatistics) -> NodeStatistics {
        let Overview { incarnation, bytes, hints, moved_bytes, disk_bytes_free, disk_bytes_total, .. } =
            self.overview();
        let incarnation = uuid_bytes(incarnation);
        let keys = self.key_counter.keys_owned();
        // Only `handle_request` fills in these fields.
        let metrics = request.with_requests.then_some(&*self.client_metrics);
        NodeStatistics {
            incarnation,
            keys,
            bytes,
            hints,
            moved_bytes,
            disk_bytes_free,
            disk_bytes_total,
            keys_including_unreachable: None,
            symptoms: self.peers.symptoms(),
            copied_partitions: metrics.map_or(0, |_| self.copier.copied_partitions()),
            requests: metrics.map(FrontEndMetrics::requests),
            latency_buckets: metrics.map(|metrics| metrics.latency_buckets().into()).unwrap_or_default(),
            ..annulus_proto::previous::statistics(request.database)
        }
    }

    /// Returns this node's statistics in reply to a peer's `GetStatistics` request.
    ///
    /// The request lists the members that the peer cannot reach. `keys_including_unreachable` counts the keys for which this node
    /// is the first reachable replica, so that the sum over the reachable nodes counts each key once.
    pub(crate) async fn handle_request(&self, request: &GetStatistics) -> reply::Result {
        let down =
            request.unreachable.iter().filter_map(|&member| u16::try_from(member).ok().map(MemberIndex)).collect();
        let database = Database::from_number(request.database).unwrap_or_default();
        let keys_including_unreachable = self.key_counter.count_local_keys(database, &down).await.ok();
        reply::Result::Statistics(Box::new(NodeStatistics {
            keys_including_unreachable,
            ..self.local_statistics(request)
        }))
    }

    /// Returns the statistics for `INFO`. The metrics, the ring's web page and the status that the operator polls also use them.
    pub(crate) fn overview(&self) -> Overview {
        let installed_ring = self.ring.load();
        let stored = self.replica.summary.counters.total();
        let (hints, hint_bytes) = self.replica.hints.usage();
        let copy_progress = self.copier.progress();
        let disk = self.replica.engine().disk().unwrap_or_default();
        let down = self.peers.all().into_iter().filter(|peer| !peer.is_up());
        Overview {
            incarnation: self.ring.incarnation(),
            name: self.name.clone(),
            epoch: installed_ring.as_ref().map_or(0, |ring| ring.view.epoch()),
            keys: stored.live,
            databases: self.replica.flushes.keys_by_database(),
            bytes: stored.bytes,
            hints,
            hint_bytes,
            copying_partitions: u32::try_from(copy_progress.copying).unwrap_or(u32::MAX),
            moved_bytes: copy_progress.moved_since_start,
            expired: self.collector.stats().expired,
            evicted: self.evictor.evicted(),
            // `me` is `None` unless this node is a member of the ring.
            ready: installed_ring.is_some_and(|ring| ring.me.is_some())
                && self.has_enough_peers()
                && !self.peers.diagnosis().is_unready,
            ranking: Arc::unwrap_or_clone(self.peers.ranking()),
            unreachable: down.map(|peer| peer.name().to_owned()).collect(),
            disk_bytes_free: disk.bytes_free,
            disk_bytes_total: disk.bytes_total,
        }
    }

    /// Whether this node is connected to at least half of its peers, or has been running for longer than `STARTUP_PEER_WAIT_MAX`.
    /// The node is not ready for clients while this is false.
    fn has_enough_peers(&self) -> bool {
        let peers = self.peers.all();
        let connected = peers.iter().filter(|peer| peer.is_up()).count();
        connected * 2 >= peers.len() || self.started.elapsed() > STARTUP_PEER_WAIT_MAX
    }
}
