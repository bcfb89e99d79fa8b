//! Assembles a node from its components, starts its servers, and shuts it down.
//!
//! `NodeParts` holds the components. The `Dispatcher` passes the requests of clients and peers to them.

mod background;

use crate::config::Limits;
use crate::control::{ControlService, RING_BYTES_MAX, check_role};
use crate::dispatcher::Dispatcher;
use crate::parts::NodeParts;
use crate::reclamation::{Backpressure, Collector, Evictor};
use crate::server;
use crate::services::{BulkService, NodeMetrics, WaitMetrics};
use annulus_pki::Role;
use annulus_proto::v1::{SignedRing, control_server::ControlServer, peer_server::PeerServer};
use annulus_redis::Acl;
use annulus_redis::broker::Broker;
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_replication::clock::SystemClock;
use annulus_replication::coordinator::Coordinator;
use annulus_replication::net::{self, Connector, Incoming};
use annulus_replication::peers::{
    FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, PeerService, Peers, StallMeter, split_protocols,
};
use annulus_replication::replica::{self, Overlay, Overlays, Replica, maintenance};
use annulus_replication::ring_state::RingState;
use annulus_replication::storage::{Committer, DiskMetrics, Engine, EngineError, Keyspace};
use annulus_replication::sync::{AntiEntropy, PartitionCopier, Puller, Snapshots};
use annulus_replication::tasks::{TaskFailure, Tasks};
use annulus_replication::timing::READ_LEASE_TERM;
use annulus_replication::tls::Tls;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};
use uuid::Uuid;

/// How long a node that has left the ring continues to serve its connected clients after shutdown is requested.
const LEAVING_DRAIN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long connections may take to finish their in-flight requests during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for each of the two waits in `drain_peers`: for the requests of peers, and for this node's own in-flight work.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long background tasks may take to finish during shutdown.
const TASKS_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for connecting to a member. If it expires, the member is down or its address has changed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of the cache for `Keyspace::Slots`, which holds the CASPaxos state of each hash slot. A node with little memory
/// uses a smaller cache.
const SLOT_CACHE_BYTES_MAX: usize = 16 << 20;

/// How many cancelled calls may wait on a peer's gRPC connection before it is closed. The default of 20 is too
/// low: after a stall, a node receives the cancelled calls of all scans that have moved on to another replica
/// meanwhile.
const CANCELLED_CALLS_MAX: usize = 4096;

/// The identity of a node.
#[derive(Clone, Debug)]
pub struct Identity {
    /// UID of the cluster.
    pub cluster: Uuid,
    /// Identifies the data directory, and the node as a ring member. A node that loses its data gets a new incarnation.
    pub incarnation: Uuid,
    /// Human-readable name.
    pub name: String,
}

/// The listeners of a node's four ports.
pub struct Listeners {
    /// RESP.
    pub resp: Incoming,
    /// gRPC for clients.
    pub grpc: Incoming,
    /// gRPC for peers and the operator.
    pub peer: Incoming,
    /// HTTP for the web UI, probes and Prometheus.
    pub http: Incoming,
}

/// The storage, clock and credentials of a node.
pub struct Resources {
    /// Storage engine.
    pub engine: Arc<dyn Engine>,
    /// The group commit queue in front of the engine. After each commit, it removes the committed writes from `overlays`.
    pub committer: Committer,
    /// In-memory layers over the engine: a read cache, and the writes that are queued but not yet committed, which reads must see.
    pub overlays: Overlays,
    /// The system clock.
    pub wall: SystemClock,
    /// Measures the times in which the process does not run.
    pub stalls: StallMeter,
    /// TLS credentials for connections with other members, the operator and clients. With `None`, nothing is encrypted, rings are
    /// not signed, and any process that can reach the peer port has full access.
    pub tls: Option<Arc<Tls>>,
}

impl Resources {
    /// Creates the resources of a node on `engine`, with its own committer and the system clock.
    ///
    /// # Errors
    /// Fails if the engine cannot be written or a thread cannot be started.
    pub fn open(engine: Arc<dyn Engine>, limits: &Limits, tls: Option<Arc<Tls>>) -> Result<Self, NodeError> {
        let overlays = overlays(limits);
        let committer_overlays = overlays.clone();
        let committer = Committer::start(engine.clone(), limits, move |changes, stored| {
            committer_overlays.committed(changes, stored.is_ok());
        });
        let committer = committer.map_err(|error| NodeError::Thread("committer", error.to_string()))?;
        let stalls = StallMeter::start().map_err(|error| NodeError::Thread("stall meter", error.to_string()))?;
        Ok(Self {
            engine,
            committer,
            overlays,
            wall: Arc::new(|| UNIX_EPOCH.elapsed().unwrap_or_default()),
            stalls,
            tls,
        })
    }
}

/// Error that prevents a node from starting or forces it to exit.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The engine cannot be read or written.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine has failed and must be reopened. All acknowledged writes are on disk.
    #[error("storage has failed; the node must restart")]
    Broken,
    /// A thread cannot be started.
    #[error("cannot start the {0}: {1}")]
    Thread(&'static str, String),
    /// A task that cannot restart, such as a server, has ended.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

/// Creates the overlays of the keyspaces. The committer must call [`Overlays::committed`] after each commit.
#[must_use]
pub fn overlays(limits: &Limits) -> Overlays {
    let object_cache_bytes_max = limits.object_cache_bytes_max;
    Overlays {
        data: Overlay::new(Keyspace::Data, object_cache_bytes_max),
        hints: Overlay::new(Keyspace::Hints, /* cache_bytes */ 0),
        slots: Overlay::new(Keyspace::Slots, (object_cache_bytes_max / 8).min(SLOT_CACHE_BYTES_MAX)),
        index: Arc::default(),
    }
}

/// Runs a node until `shutdown` is cancelled. The node then finishes in-flight client requests and flushes all queued writes to
/// disk.
///
/// `ring` is an initial ring, for example from the mounted `ConfigMap`. It is used if it is newer than the ring on disk.
///
/// # Errors
/// Fails with [`NodeError`] if a component cannot be started or a server fails.
pub fn run(
    identity: Identity,
    limits: Limits,
    listeners: Listeners,
    connector: Connector,
    resources: Resources,
    ring: Option<SignedRing>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(async move {
        let committer = resources.committer.clone();
        let tasks = Tasks::default();
        let _stop_if_dropped = tasks.stop_token().clone().drop_guard();
        let dispatcher = Dispatcher::new(assemble(identity, limits, connector, resources, &tasks)?);
        let parts = &dispatcher.parts;
        // The previous process may have granted read leases that this process does not know about. Wait until they have expired. A node
        // at epoch 0 has never had a ring, so it has granted no leases.
        if parts.ring.epoch() > 0 {
            tokio::time::sleep(READ_LEASE_TERM).await;
        }
        if let Some(ring) = ring {
            // `fence_writers` waits until the writes that were admitted under the previous ring are in the commit queue.
            let fence = || parts.replica.fence_writers();
            if let Err(error) = parts.ring.install(ring, fence).await {
                tracing::warn!(%error, "cannot install the ring document given at startup");
            }
        }
        background::start(&tasks, &dispatcher);
        let served = serve(&tasks, &dispatcher, listeners, &shutdown).await;
        let have_tasks_finished = tokio::time::timeout(TASKS_STOP_TIMEOUT, tasks.stop()).await.is_ok();
        committer.close().await;
        if have_tasks_finished && served.is_ok() {
            save_counters(parts);
        }
        served
    })
}

/// Creates the node's components. Stopping `tasks` closes the connections to peers.
pub(crate) fn assemble(
    identity: Identity,
    limits: Limits,
    connector: Connector,
    resources: Resources,
    tasks: &Tasks,
) -> Result<NodeParts, NodeError> {
    let limits = Arc::new(limits);
    let Resources { engine, committer, overlays, wall, stalls, tls } = resources;
    let connector = net::with_timeout(CONNECT_TIMEOUT, connector);
    let connector = match &tls {
        Some(tls) => tls.connector(connector),
        None => connector,
    };
    let ring =
        RingState::open(identity.cluster, identity.incarnation, engine.as_ref(), committer.clone(), tls.clone());
    let ring = Arc::new(ring?);
    let replica_parts = replica::ReplicaParts { engine, committer, overlays, ring: ring.clone(), wall };
    let replica = Arc::new(Replica::open(replica_parts, &limits)?);
    let peers = Peers::new(ring.clone(), replica.clone(), connector, limits.clone(), stalls, tasks.clone());
    // `Puller` fetches data from other members. `PartitionCopier` uses it to copy the key ranges of which this node becomes a replica.
    let puller = Puller::new(ring.clone(), replica.clone(), peers.clone());
    let copier = PartitionCopier::open(puller.clone())?;
    let anti_entropy = AntiEntropy::new(puller.clone(), limits.anti_entropy_interval);
    let broker = Arc::new(Broker::default());
    let collector = Collector::new(
        ring.clone(),
        replica.clone(),
        peers.clone(),
        broker.clone(),
        anti_entropy.clone(),
        &limits,
    );
    let client_metrics = Arc::new(FrontEndMetrics::new(&limits));
    Ok(NodeParts {
        snapshots: Snapshots::new(ring.clone(), replica.clone(), limits.disk_reserve_bytes),
        name: identity.name,
        started: Instant::now(),
        evictor: Evictor::new(
            collector.clone(),
            Backpressure::new(peers.clone(), limits.request_timeout),
            peers.clone(),
            &limits,
        ),
        broker,
        coordinator: Coordinator::new(
            limits.clone(),
            ring.clone(),
            replica.clone(),
            peers.clone(),
            Arc::new(annulus_redis::Runner::new(limits.clone()).with_memory(client_metrics.memory.clone())),
        ),
        client_metrics,
        acl: Arc::new(Acl::open(&limits.redis)),
        ring,
        replica,
        peers,
        puller,
        copier,
        anti_entropy,
        collector,
        tls,
        limits,
    })
}

/// Rejects a request to the peer API unless the caller is a node.
fn require_node_role(request: Request<()>) -> Result<Request<()>, Status> {
    check_role(&request, Role::Node)?;
    Ok(request)
}

/// Adds TLS to the peer and client ports. The HTTP port stays unencrypted, because it exposes no secrets.
fn add_tls(listeners: Listeners, tls: &Arc<Tls>, limits: &Limits) -> Listeners {
    let mode = limits.redis.tls;
    // If `mode` requires TLS, `accept_clients` sends its last argument to plaintext clients, and disconnects them.
    Listeners {
        resp: tls.accept_clients(listeners.resp, mode, b"-ERR this server speaks TLS only\r\n"),
        grpc: tls.accept_clients(listeners.grpc, mode, b""),
        peer: tls.accept_members(listeners.peer, limits.peer_handshakes_max),
        http: listeners.http,
    }
}

/// Creates the gRPC service through which the operator queries the node and sends it rings.
fn control_service(dispatcher: &Dispatcher) -> ControlService {
    ControlService::new(&dispatcher.parts, dispatcher.statistics.clone(), dispatcher.key_counter.clone())
}

fn registry_with_build_info() -> Registry {
    let build = Family::<annulus_version::Labels, Gauge>::default();
    build.get_or_create(&annulus_version::labels()).set(1);
    let mut registry = Registry::default();
    registry.register("annulus_build_info", "Always 1, with the node's version and commit as labels", build);
    registry
}

/// Serves on all listeners until `shutdown` is cancelled. If a server exits unexpectedly, the node stops.
async fn serve(
    tasks: &Tasks,
    dispatcher: &Arc<Dispatcher>,
    listeners: Listeners,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    let parts = &dispatcher.parts;
    let Listeners { resp, grpc, peer, http } = match &parts.tls {
        Some(tls) => add_tls(listeners, tls, &parts.limits),
        None => listeners,
    };
    let mut registry = registry_with_build_info();
    if let Some(tls) = &parts.tls {
        registry.register_collector(Box::new(tls.clone()));
    }
    let acl = parts.acl.clone();
    registry.register_collector(Box::new(acl.clone()));
    registry.register_collector(Box::new(parts.replica.committer().stats().clone()));
    registry.register_collector(Box::new(DiskMetrics(parts.replica.engine().clone())));
    registry.register_collector(Box::new(NodeMetrics::new(parts, dispatcher.statistics.clone())));
    registry.register_collector(Box::new(WaitMetrics(dispatcher.doctor.history.clone())));
    let client_metrics = parts.client_metrics.clone();
    let store = dispatcher.clone();
    let metrics = server::Metrics::new(client_metrics.clone(), registry);
    let clients_done = CancellationToken::new();
    // The peer port has two protocols: a long-lived request stream from each peer, and gRPC for bulk transfers and the operator.
    let peer_streams = PeerService::new(parts.peers.clone(), store.clone());
    let peer_api = PeerServer::new(BulkService::new(parts))
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let peer_router = tonic::transport::Server::builder()
        .initial_stream_window_size(Some(4 << 20))
        .initial_connection_window_size(Some(16 << 20))
        .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MAX))
        .add_service(InterceptedService::new(peer_api, require_node_role))
        .add_service(ControlServer::new(control_service(dispatcher)).max_decoding_message_size(RING_BYTES_MAX));
    let peer_grpc = split_protocols(peer, peer_streams.clone(), clients_done.clone());
    let peer_server = peer_router.serve_with_incoming_shutdown(peer_grpc, clients_done.clone().cancelled_owned());
    tasks.spawn_essential("peer-server", &clients_done, peer_server);
    let web = server::http::serve(http, store.clone(), acl.clone(), metrics.clone(), clients_done.clone());
    let web = tasks.spawn_essential("http-server", &clients_done, web);
    peer_streams.wait_for_peers().await;
    dispatcher.keyspace_events.learn_subscriptions().await;
    let stop_clients = CancellationToken::new();
    let draining = drain_clients(dispatcher.clone(), shutdown.clone(), stop_clients.clone());
    tasks.spawn_essential("client-drain", &stop_clients, draining);
    let grpc_server = server::grpc::serve(grpc, store.clone(), acl.clone(), metrics, stop_clients.clone());
    let grpc_server = tasks.spawn_essential("grpc-server", &stop_clients, grpc_server);
    let resp = resp.map_ok(|io| {
        let addresses = io.addresses();
        (server::resp::RespIo(io), addresses)
    });
    let resp_server = annulus_redis::serve(resp, store, acl, client_metrics, stop_clients.clone());
    let result = tokio::select! {
        () = resp_server => Ok(()),
        () = wait_for_storage_failure(parts) => Err(NodeError::Broken),
        failure = tasks.wait_for_failure() => Err(failure.into()),
    };
    shutdown.cancel();
    stop_clients.cancel();
    dispatcher.pubsub.finish_handover().await;
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, grpc_server).await;
    dispatcher.scripts.hand_over().await;
    // Disconnect from the peers only after the last client is done, because the clients' requests may depend on the peers.
    futures::join!(dispatcher.keyspace_events.close(), drain_peers(parts, &peer_streams));
    clients_done.cancel();
    let _ = tokio::time::timeout(Duration::from_secs(1), web).await;
    result
}

/// Cancels `stop_clients` after `shutdown` is cancelled. A node that is no longer a replica of any key first keeps serving its
/// clients for up to `LEAVING_DRAIN_TIMEOUT`. Cluster-aware clients may still send it requests, because they refresh their slot maps
/// only about every ten seconds.
async fn drain_clients(dispatcher: Arc<Dispatcher>, shutdown: CancellationToken, stop_clients: CancellationToken) {
    let NodeParts { ring, client_metrics, .. } = &*dispatcher.parts;
    shutdown.cancelled().await;
    let has_left = ring.load().is_some_and(|installed| {
        let ring = installed.view.ring();
        // `me` is this node's index in the ring, or `None` if it is not a member.
        installed.me.is_none_or(|me| ring.assigned_partitions(me) == 0)
    });
    if has_left {
        let all_disconnected = async {
            while client_metrics.connections.load(Relaxed) > 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = tokio::time::timeout(LEAVING_DRAIN_TIMEOUT, all_disconnected).await;
    }
    dispatcher.pubsub.prepare_handover().await;
    stop_clients.cancel();
}

/// Makes the other nodes stop sending requests to this one, and waits for in-flight work. That includes work that continues after
/// the reply, such as notifying a hash slot's replicas that a transaction is decided.
async fn drain_peers(parts: &NodeParts, service: &PeerService) {
    // Let this node's read leases expire first. Writes must reach a leaseholder, but other nodes send no requests to a node that has
    // announced its shutdown.
    if parts.replica.read_leases.holds_any(Instant::now()) {
        tokio::time::sleep(READ_LEASE_TERM).await;
    }
    parts.peers.announce_shutdown();
    // Wait for the peers to close their request streams. A peer that is paused or cut off may never do so.
    let _ = tokio::time::timeout(PEER_DRAIN_TIMEOUT, service.wait_until_closed()).await;
    // `grace_period` tracks this node's own in-flight operations.
    let _ = tokio::time::timeout(PEER_DRAIN_TIMEOUT, parts.replica.grace_period.wait_for_in_flight()).await;
    let _ = tokio::time::timeout(PEER_DRAIN_TIMEOUT, parts.peers.flush()).await;
}

/// Returns when storage has failed permanently. Only reopening the engine helps, so the node exits and is restarted.
async fn wait_for_storage_failure(parts: &NodeParts) {
    while !parts.replica.committer().is_broken() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    // Unlike in a normal shutdown, the node cannot serve its peers while its clients finish.
    parts.peers.announce_shutdown();
}

/// Saves the node's key and byte counters, so that the next start does not have to replay the log of their changes.
fn save_counters(parts: &NodeParts) {
    if let Err(error) = maintenance::save_counters(&parts.replica) {
        tracing::warn!(%error, "cannot save a checkpoint of the counters; the next start replays their log");
    }
}

#[cfg(test)]
mod single_node_tests;
