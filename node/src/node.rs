//! A whole node: its parts put together, its servers started, and its end.

use crate::config::{ClientTls, Limits};
use crate::control::{RING_BYTES_MAX, check_role};
use crate::coordinator::{self, Coordinator, NodeMetrics, NodeParts, Slots};
use crate::fault_injection;
use crate::net::{self, Connector, Incoming};
use crate::peers::{FRAME_BYTES_MAX, PeerService, Peers, split_protocols};
use crate::replica::{self, Overlay, Overlays, READ_LEASE_TERM, Replica, WallClock};
use crate::ring_state::RingState;
use crate::server;
use crate::storage::{ActorIds, Committer, DiskMetrics, Engine, EngineError, Space};
use crate::sync::{AntiEntropy, Delivery, Filling, Puller, Snapshots, Unlisted};
use crate::tls::Tls;
use crate::tombstones::{Collector, sweep_collections};
use annulus_pki::Role;
use annulus_proto::v1::SignedRing;
use annulus_proto::v1::control_server::ControlServer;
use annulus_proto::v1::peer_server::PeerServer;
use annulus_redis::Acl;
use annulus_redis::clients::metrics::FrontMetrics;
use annulus_redis::store::KeyValue;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};
use uuid::Uuid;

/// How long a node that has left the ring serves the clients that are connected to it, once it is told to end.
const LEAVING_DRAIN_MAX: Duration = Duration::from_secs(12);
/// How long connections have to finish what they are at when the node stops.
const DRAIN_MAX: Duration = Duration::from_secs(20);

/// How long a node that stops waits for what others have asked of it, and then as long for what is under way here.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// A member whose host takes longer to accept a connection is away, or has another address by now.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Most memory for the records of transactions that were used of late. A small node has less.
const RECORD_CACHE_BYTES: usize = 16 << 20;

/// What a node is told about itself.
#[derive(Clone, Debug)]
pub struct Identity {
    /// UID of the cluster.
    pub cluster: Uuid,
    /// Identity of the data directory.
    pub incarnation: Uuid,
    /// Name for people.
    pub name: String,
}

/// Where connections come in.
pub struct Listeners {
    /// RESP.
    pub resp: Incoming,
    /// gRPC for clients.
    pub grpc: Incoming,
    /// gRPC for peers and the operator.
    pub peer: Incoming,
    /// HTTP for people and Prometheus.
    pub http: Incoming,
}

/// What a node stores in and reads time from.
pub struct Resources {
    /// Storage engine.
    pub engine: Arc<dyn Engine>,
    /// The queue in front of it, whose callback clears `overlays`.
    pub committer: Committer,
    /// Pending objects.
    pub overlays: Overlays,
    /// Source of births.
    pub actor_ids: ActorIds,
    /// Wall clock.
    pub wall: WallClock,
    /// Credentials among the other members, the operator and clients; `None`: nothing is encrypted, rings are not signed,
    /// and any program that reaches the peer port may do everything.
    pub tls: Option<Arc<Tls>>,
}

impl Resources {
    /// Those of a node on an engine, with a committer of its own and the clock of this machine.
    ///
    /// # Errors
    /// When the engine cannot be written, or the committer not be started.
    pub fn open(engine: Arc<dyn Engine>, limits: &Limits, tls: Option<Arc<Tls>>) -> Result<Self, NodeError> {
        let overlays = overlays(limits);
        let callback = overlays.clone();
        let committer = Committer::start(engine.clone(), limits, move |changes, stored| {
            callback.committed(changes, stored.is_ok());
        });
        let committer = committer.map_err(|error| NodeError::Server("committer", error.to_string()))?;
        let actor_ids = ActorIds::open(engine.clone(), rand::random())?;
        Ok(Self {
            engine,
            committer,
            overlays,
            actor_ids,
            wall: Arc::new(|| UNIX_EPOCH.elapsed().unwrap_or_default()),
            tls,
        })
    }
}

/// Why a node could not start or had to end.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The engine cannot be read or written.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The engine failed in a way that only opening it again mends. What was acknowledged is on disk.
    #[error("storage is broken; the node has to start again")]
    Broken,
    /// A server ended.
    #[error("the {0} server ended: {1}")]
    Server(&'static str, String),
}

/// Overlays of the keyspaces, whose [callback](Overlays::committed) belongs into the committer's.
#[must_use]
pub fn overlays(limits: &Limits) -> Overlays {
    let object_cache_bytes_max = limits.object_cache_bytes_max;
    Overlays {
        data: Overlay::new(Space::Data, object_cache_bytes_max),
        hints: Overlay::new(Space::Hints, 0),
        slots: Overlay::new(Space::Slots, (object_cache_bytes_max / 8).min(RECORD_CACHE_BYTES)),
    }
}

/// Runs a node until `shutdown`, then finishes what clients have asked for, hands everything queued to the disk and
/// returns.
///
/// `ring`: a ring document to begin with if it is newer than the stored one, such as the mounted `ConfigMap`.
///
/// # Errors
/// [`NodeError`] when a part cannot be started or a server fails.
pub async fn run(
    identity: Identity,
    limits: Limits,
    listeners: Listeners,
    connector: Connector,
    resources: Resources,
    ring: Option<SignedRing>,
    shutdown: CancellationToken,
) -> Result<(), NodeError> {
    let committer = resources.committer.clone();
    let background = CancellationToken::new();
    let coordinator = assemble(identity, limits, connector, resources, &background)?;
    let parts = &coordinator.parts;
    // The process before may have granted read leases, of which this one knows nothing.
    if parts.ring.epoch() > 0 && !fault_injection::is("serves-at-once") {
        tokio::time::sleep(READ_LEASE_TERM).await;
    }
    if let Some(ring) = ring {
        let fence = || parts.replica.fence_writers();
        if let Err(error) = parts.ring.install(ring, fence).await {
            tracing::warn!(%error, "cannot install the ring document given at startup");
        }
    }
    let mut tasks = start_background(&coordinator, &background);
    // It is not stopped wherever it waits: it ends the transaction that it has begun.
    tasks.spawn(sweep_collections(Arc::new(coordinator.clone()), parts.collector.clone(), background.clone()));
    let served = serve(&coordinator, listeners, &shutdown).await;
    background.cancel();
    let drained = drain(tasks).await;
    committer.close().await;
    if drained && served.is_ok() {
        keep_counts(parts);
    }
    served
}

pub(crate) fn assemble(
    identity: Identity,
    limits: Limits,
    connector: Connector,
    resources: Resources,
    background: &CancellationToken,
) -> Result<Coordinator, NodeError> {
    let limits = Arc::new(limits);
    let Resources { engine, committer, overlays, actor_ids, wall, tls } = resources;
    let connector = net::within(CONNECT_TIMEOUT, connector);
    let connector = match &tls {
        Some(tls) => tls.connector(connector),
        None => connector,
    };
    let ring =
        RingState::open(identity.cluster, identity.incarnation, engine.as_ref(), committer.clone(), tls.clone());
    let ring = Arc::new(ring?);
    let parts = replica::ReplicaParts { engine, committer, overlays, ring: ring.clone(), actor_ids, wall };
    let replica = Arc::new(Replica::open(parts, &limits)?);
    let peers = Peers::new(ring.clone(), replica.clone(), connector, limits.clone(), background.child_token());
    let puller = Puller::new(ring.clone(), replica.clone(), peers.clone());
    let filling = Filling::open(puller.clone())?;
    let anti_entropy = AntiEntropy::new(puller.clone(), limits.repair_pause);
    let collector = Collector::new(ring.clone(), replica.clone(), peers.clone(), &limits);
    let parts = NodeParts {
        snapshots: Snapshots::new(ring.clone(), replica.clone(), limits.disk_reserve_bytes),
        name: identity.name,
        started: Instant::now(),
        ring,
        replica,
        peers,
        puller,
        filling,
        anti_entropy,
        collector,
        broker: Arc::default(),
        programs: Arc::new(annulus_redis::Runner::new(limits.clone())),
        slots: Slots::default(),
        acl: Arc::new(Acl::open(&limits.redis)),
        tls,
        limits,
    };
    Ok(Coordinator { parts: Arc::new(parts) })
}

/// Starts what a node does again and again. `stop` ends each of it wherever it waits.
fn start_background(coordinator: &Coordinator, stop: &CancellationToken) -> JoinSet<()> {
    let NodeParts { limits, peers, puller, filling, anti_entropy, collector, tls, .. } = &*coordinator.parts;
    let mut tasks = JoinSet::new();
    let mut start = |task: BoxFuture<'static, ()>| {
        tasks.spawn(stop.clone().run_until_cancelled_owned(task).map(drop));
    };
    if let Some(tls) = tls {
        start(tls.clone().follow().boxed());
    }
    start(peers.clone().follow_ring().boxed());
    start(coordinator.parts.replica.clone().advise_engine(limits.disk_reserve_bytes).boxed());
    start(coordinator.parts.replica.clone().keep_checkpoint(limits.disk_reserve_bytes).boxed());
    start(filling.clone().run().boxed());
    start(anti_entropy.clone().run().boxed());
    start(Unlisted::new(puller.clone()).run().boxed());
    start(collector.clone().run().boxed());
    start(Delivery { pause: limits.hint_pause, puller: puller.clone() }.run().boxed());
    start(coordinator::recover_pending_transactions(coordinator.clone()).boxed());
    start(coordinator::notify_of_gone_keys(coordinator.clone()).boxed());
    start(coordinator::announce_listeners(coordinator.clone()).boxed());
    start(coordinator::tell_of_changes(coordinator.clone()).boxed());
    start(coordinator::call_blocked_clients(coordinator.clone()).boxed());
    tasks
}

/// Refuses requests between nodes if the caller is no node.
fn only_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    check_role(&request, Role::Node)?;
    Ok(request)
}

/// Puts TLS around the ports of members and clients. That of people and Prometheus tells nothing that is secret.
fn secure(listeners: Listeners, tls: &Arc<Tls>, wanted: ClientTls) -> Listeners {
    Listeners {
        resp: tls.accept_clients(listeners.resp, wanted, b"-ERR this server speaks TLS only\r\n"),
        grpc: tls.accept_clients(listeners.grpc, wanted, b""),
        peer: tls.accept_members(listeners.peer),
        http: listeners.http,
    }
}

/// Serves on all listeners until `shutdown`; a server that ends by itself ends the node.
async fn serve(
    coordinator: &Coordinator,
    listeners: Listeners,
    shutdown: &CancellationToken,
) -> Result<(), NodeError> {
    let parts = &coordinator.parts;
    let Listeners { resp, grpc, peer, http } = match &parts.tls {
        Some(tls) => secure(listeners, tls, coordinator.limits().redis.tls),
        None => listeners,
    };
    let mut registry = Registry::default();
    if let Some(tls) = &parts.tls {
        registry.register_collector(Box::new(tls.clone()));
    }
    let acl = parts.acl.clone();
    registry.register_collector(Box::new(acl.clone()));
    registry.register_collector(Box::new(parts.replica.committer().stats().clone()));
    registry.register_collector(Box::new(DiskMetrics(parts.replica.engine().clone())));
    registry.register_collector(Box::new(NodeMetrics(coordinator.clone())));
    let front = Arc::new(FrontMetrics::new(coordinator.limits()));
    let store = Arc::new(coordinator.clone());
    let metrics = server::Metrics::new(front.clone(), registry);
    let clients_done = CancellationToken::new();
    let service = PeerService::new(parts.peers.clone(), store.clone());
    let peer_api = PeerServer::from_arc(store.clone())
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .max_encoding_message_size(FRAME_BYTES_MAX);
    let peer_router = tonic::transport::Server::builder()
        .initial_stream_window_size(Some(4 << 20))
        .initial_connection_window_size(Some(16 << 20))
        .add_service(InterceptedService::new(peer_api, only_nodes))
        .add_service(ControlServer::from_arc(store.clone()).max_decoding_message_size(RING_BYTES_MAX));
    let peer = split_protocols(peer, service.clone(), clients_done.clone());
    let peers = peer_router.serve_with_incoming_shutdown(peer, clients_done.clone().cancelled_owned());
    let mut peers = tokio::spawn(peers);
    let web = server::http::serve(http, store.clone(), acl.clone(), metrics.clone(), clients_done.clone());
    let web = tokio::spawn(web);
    let stop = CancellationToken::new();
    tokio::spawn(drain_clients(parts.clone(), front.clone(), shutdown.clone(), stop.clone()));
    let rpc = server::grpc::serve(grpc, store.clone(), acl.clone(), metrics, stop.clone());
    let mut rpc = tokio::spawn(rpc);
    let resp = resp.map_ok(|io| {
        let ends = io.ends();
        (io, ends)
    });
    let clients = annulus_redis::serve(resp, store, acl, front, stop.clone());
    let result = tokio::select! {
        () = clients => Ok(()),
        () = broken(parts) => Err(NodeError::Broken),
        why = ended_early(&mut rpc, &stop) => Err(NodeError::Server("gRPC", why)),
        ended = &mut peers => Err(NodeError::Server("peer", format!("{ended:?}"))),
    };
    shutdown.cancel();
    stop.cancel();
    if !rpc.is_finished() {
        let _ = tokio::time::timeout(DRAIN_MAX, rpc).await;
    }
    // Peers are served until the last client is: this node's own requests may need them to answer.
    hand_over(parts, &service).await;
    clients_done.cancel();
    let _ = tokio::time::timeout(Duration::from_secs(1), web).await;
    result
}

/// Tells the servers for clients to end when the node is told to. One that is in no list any more first serves on for
/// its clients: their maps of the ring still name it, and are recreated every ten seconds or so.
async fn drain_clients(
    parts: Arc<NodeParts>,
    front: Arc<FrontMetrics>,
    shutdown: CancellationToken,
    stop: CancellationToken,
) {
    shutdown.cancelled().await;
    let left = parts.ring.load().is_some_and(|installed| {
        let ring = installed.view.ring();
        installed.me.is_none_or(|me| ring.listed(me) == 0)
    });
    if left {
        let gone = async {
            while front.connections.load(Relaxed) > 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = tokio::time::timeout(LEAVING_DRAIN_MAX, gone).await;
    }
    stop.cancel();
}

/// Has the other nodes take over what this one coordinates for them, and finishes what it has begun: what goes on behind an
/// answer, too, such as telling the holders of a hash slot that a transaction is decided.
async fn hand_over(parts: &NodeParts, service: &PeerService) {
    // Writes at other nodes wait for one that may read alone, and could not ask it any more.
    if parts.replica.read_leases.holds_any(Instant::now()) {
        tokio::time::sleep(READ_LEASE_TERM).await;
    }
    parts.peers.leave();
    // Nodes of earlier versions do not end their streams.
    let _ = tokio::time::timeout(HAND_OVER_MAX, service.ended()).await;
    let _ = tokio::time::timeout(HAND_OVER_MAX, parts.replica.grace_period().passed()).await;
}

/// Returns when a server ends by itself. One that ends because it was told to, and may have had no connection to wait for, is
/// waited for elsewhere: it must not cut short those whose clients are still being answered.
async fn ended_early<T: std::fmt::Debug>(server: &mut JoinHandle<T>, shutdown: &CancellationToken) -> String {
    let ended = server.await;
    if shutdown.is_cancelled() {
        std::future::pending::<()>().await;
    }
    format!("{ended:?}")
}

/// Returns once storage has failed for good. Only opening it again helps, so the node ends and is started anew.
async fn broken(parts: &NodeParts) {
    while !parts.replica.committer().is_broken() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Waits for tasks to end, for a while. Returns whether all have.
async fn drain(mut tasks: JoinSet<()>) -> bool {
    let all = async { while tasks.join_next().await.is_some() {} };
    tokio::time::timeout(Duration::from_secs(5), all).await.is_ok()
}

fn keep_counts(parts: &NodeParts) {
    if let Err(error) = parts.replica.keep_counts() {
        tracing::warn!(%error, "cannot save a checkpoint of the counters; the next start replays their log");
    }
}

#[cfg(test)]
mod tests;
