//! A ring of nodes on tokio's paused clock, connected by in-memory pipes. Timers and commits take virtual time, so a test can
//! assert how long background work takes, regardless of the machine's load.

use super::cluster::{CLUSTER, incarnation};
use super::panics::PanicCheck;
use annulus_node::config::Limits;
use annulus_node::guest::Guest;
use annulus_node::node::{self, Identity, Listeners, Resources};
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{SignedRing, StatusRequest};
use annulus_replication::net::{self, BoxedIo, Connector, Incoming};
use annulus_replication::peers::StallMeter;
use annulus_replication::replica::storage_key;
use annulus_replication::storage::{Committer, Engine, Keyspace, MemoryEngine, Mutation};
use dynamo::moves::{self, DesiredMember, DesiredRing};
use dynamo::object::Object;
use dynamo::ring::{Quorums, RingView, to_json};
use dynamo::token::{HashKey, PartitionCount};
use futures::StreamExt;
use rand::distr::SampleString;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncConnectionConfig, RedisConnectionInfo};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

/// The wall clock at the start of a test.
pub const START_MS: u64 = 1_800_000_000_000;
/// The virtual time that each commit to a node's storage takes.
const COMMIT_TIME: Duration = Duration::from_millis(2);
/// See [`Network::resets`].
pub const RESETS_CONNECTION: &str = "resets-connection";
/// The number of a guest in the [`Network`].
pub const GUEST: usize = usize::MAX;
/// See [`Network::slow_links`].
pub const SLOW_LINK_DELAY: Duration = Duration::from_millis(20);
const PIPE_BYTES: usize = 64 << 10;

/// A simulated listening port. While its node is running, it holds the channel through which new connections reach the node.
type Port = Arc<Mutex<Option<mpsc::UnboundedSender<DuplexStream>>>>;

pub struct VirtualRing {
    /// The storage of each node.
    pub engines: Vec<Arc<MemoryEngine>>,
    pub limits: Limits,
    pub network: Arc<Network>,
    /// The node that is cut off from all other nodes.
    pub isolated: watch::Sender<Option<usize>>,
    /// A node whose system clock is stopped, and the time that it shows. The node uses that time only without `limits.guards_clock`.
    pub stopped_clock: Arc<Mutex<Option<(usize, u64)>>>,
    /// How far each node's system clock is ahead, in milliseconds.
    pub clock_offsets_ms: Vec<Arc<AtomicI64>>,
    /// The ring with which the nodes start.
    pub view: RingView,
    /// Wraps the node's end of each connection to its Redis port.
    pub accept_client: fn(DuplexStream) -> BoxedIo,
    /// Number of connections that gRPC clients have opened.
    pub grpc_connections: Arc<AtomicU64>,
    started: Instant,
    client_ports: Vec<Port>,
    grpc_ports: Vec<Port>,
    peer_ports: Vec<Port>,
    http_ports: Vec<Port>,
    /// The shutdown token and the task of each running node. The tasks end with the ring, because they would fail without its ports.
    running: BTreeMap<usize, (CancellationToken, JoinSet<()>)>,
    _panic_check: PanicCheck,
}

/// All connections between nodes.
#[derive(Default)]
pub struct Network {
    /// One-way latency, in milliseconds.
    pub latency_ms: AtomicU64,
    /// Number of chunks that were relayed between nodes. Under light load, each chunk is one frame of the peer protocol.
    pub messages: AtomicU64,
    /// Number of bytes that were relayed between nodes.
    pub bytes: AtomicU64,
    /// Number of bytes that were relayed on each link, by sender and receiver.
    pub bytes_by_link: Mutex<HashMap<[usize; 2], u64>>,
    /// The sender and the receiver of each gRPC connection that has been opened.
    pub grpc_connections: Mutex<Vec<[usize; 2]>>,
    /// The links on which messages are held back, each given as sender and receiver.
    pub cut: watch::Sender<Vec<[usize; 2]>>,
    /// The nodes whose outgoing connections are held back. Connections that other nodes open to them still work.
    pub cannot_connect: watch::Sender<Vec<usize>>,
    /// For each link, how many more messages that contain [`RESETS_CONNECTION`] close their connection instead of arriving.
    pub resets: Mutex<HashMap<[usize; 2], u32>>,
    /// The nodes whose messages each take 200 ms longer.
    pub distant: Mutex<Vec<usize>>,
    /// The links on which each message takes [`SLOW_LINK_DELAY`] longer, each given as sender and receiver.
    pub slow_links: Mutex<Vec<[usize; 2]>>,
    /// The nodes that have crashed, in order.
    crashes: Mutex<Vec<usize>>,
}

impl Network {
    /// Makes the links between a node and some peers slow, in both directions.
    pub fn slow_down(&self, node: usize, peers: impl IntoIterator<Item = usize>) {
        self.slow_links.lock().unwrap().extend(peers.into_iter().flat_map(|peer| [[node, peer], [peer, node]]));
    }

    /// Returns a test for whether one of the nodes has crashed since this call.
    fn watch_crashes(self: &Arc<Self>, nodes: [usize; 2]) -> impl Fn() -> bool + use<> {
        let (network, before) = (self.clone(), self.crashes.lock().unwrap().len());
        move || network.crashes.lock().unwrap()[before..].iter().any(|node| nodes.contains(node))
    }
}

impl VirtualRing {
    /// Creates a ring of three nodes, which are not started yet.
    pub fn new() -> Self {
        Self::with_size(3, DesiredRing::default().partitions.get())
    }

    pub fn with_size(nodes: usize, partitions: u32) -> Self {
        Self::with_quorums(nodes, partitions, DesiredRing::default().quorums)
    }

    pub fn with_quorums(nodes: usize, partitions: u32, quorums: Quorums) -> Self {
        Self::with_zones(nodes, partitions, quorums, |_| None)
    }

    pub fn with_zones(
        nodes: usize,
        partitions: u32,
        quorums: Quorums,
        zone_of: fn(usize) -> Option<String>,
    ) -> Self {
        let member = |node: usize| DesiredMember {
            // `CLUSTER` is the UUID of the test cluster.
            incarnation: incarnation(node),
            name: format!("node-{node}"),
            peer_address: format!("peer:{node}"),
            client_address: format!("client:{node}"),
            zone: zone_of(node),
            ..DesiredMember::default()
        };
        let desired = DesiredRing {
            members: (0..nodes).map(member).collect(),
            partitions: PartitionCount::new(partitions).unwrap(),
            quorums,
            ..DesiredRing::default()
        };
        let ring = moves::create_ring(CLUSTER.parse().unwrap(), HashKey([9; 16]), &desired).unwrap();
        Self {
            engines: (0..nodes).map(|_| Arc::default()).collect(),
            // Anti-entropy would add to the scans that tests count.
            limits: Limits {
                disk_reserve_bytes: 0,
                anti_entropy_interval: Duration::from_secs(3600),
                ..Limits::default()
            },
            network: Arc::default(),
            isolated: watch::Sender::new(None),
            stopped_clock: Arc::default(),
            clock_offsets_ms: (0..nodes).map(|_| Arc::default()).collect(),
            view: RingView::new(ring).unwrap(),
            accept_client: BoxedIo::new,
            grpc_connections: Arc::default(),
            started: Instant::now(),
            client_ports: (0..nodes).map(|_| Port::default()).collect(),
            grpc_ports: (0..nodes).map(|_| Port::default()).collect(),
            peer_ports: (0..nodes).map(|_| Port::default()).collect(),
            http_ports: (0..nodes).map(|_| Port::default()).collect(),
            running: BTreeMap::new(),
            _panic_check: PanicCheck::start(),
        }
    }

    /// Returns the three replicas of a key, starting with its leader.
    pub fn replicas(&self, key: &str) -> [usize; 3] {
        let placement = self.view.placement(self.view.partition(self.view.token(key.as_bytes()))).unwrap();
        [0, 1, 2].map(|index| usize::from(placement.preference[index].0))
    }

    /// Returns a node that is not a replica of the key.
    pub fn outsider(&self, key: &str) -> usize {
        (0..self.engines.len()).find(|node| !self.replicas(key).contains(node)).unwrap()
    }

    /// Stores a hint for `target` on `holder`, before the nodes start.
    pub fn preload_hint(&self, key: &str, holder: usize, target: usize, object: &Object) {
        let key = storage_key(self.view.token(key.as_bytes()), key.as_bytes());
        let key = [incarnation(target).as_bytes(), &key[..]].concat().into();
        self.engines[holder]
            .commit(&[Mutation::Put { space: Keyspace::Hints, key, value: object.encode() }])
            .unwrap();
    }

    /// Stores an object on one node, before the nodes start.
    pub fn preload_on(&self, node: usize, key: &str, object: &Object) {
        let key = storage_key(self.view.token(key.as_bytes()), key.as_bytes());
        self.engines[node]
            .commit(&[Mutation::Put { space: Keyspace::Data, key, value: object.encode() }])
            .unwrap();
    }

    /// Stores this object under each key on every node, before the nodes start.
    pub fn preload(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>, object: &Object) {
        let value = object.encode();
        let put = |key: &[u8]| Mutation::Put {
            space: Keyspace::Data,
            key: storage_key(self.view.token(key), key),
            value: value.clone(),
        };
        let changes: Vec<Mutation> = keys.into_iter().map(|key| put(key.as_ref())).collect();
        self.engines.iter().for_each(|engine| engine.commit(&changes).unwrap());
    }

    /// Starts all nodes, and waits until they are connected.
    pub async fn start(&mut self) {
        (0..self.engines.len()).for_each(|node| self.start_node(node));
        sleep(Duration::from_secs(3)).await;
    }

    pub fn start_node(&mut self, node: usize) {
        self.start_node_with(node, Some(SignedRing::unsigned(to_json(self.view.ring()))));
    }

    /// Starts a node, which has no ring unless it is given one here or has stored one.
    pub fn start_node_with(&mut self, node: usize, initial_ring: Option<SignedRing>) {
        let (ring, limits) = (self.view.ring(), self.limits.clone());
        let identity =
            Identity { cluster: ring.cluster, incarnation: incarnation(node), name: format!("node-{node}") };
        let listeners = Listeners {
            resp: listen(&self.client_ports[node], self.accept_client),
            grpc: listen(&self.grpc_ports[node], BoxedIo::new),
            peer: listen(&self.peer_ports[node], BoxedIo::new),
            http: listen(&self.http_ports[node], BoxedIo::new),
        };
        let (connector, resources) =
            (self.connector(node), self.resources(node, self.engines[node].clone(), &limits));
        let stop = CancellationToken::new();
        let run = node::run(identity, limits, listeners, connector, resources, initial_ring, stop.clone());
        self.running.insert(node, (stop, JoinSet::from_iter([async move { run.await.unwrap() }])));
    }

    /// Stops a node as a crash does, as far as its peers can tell: nothing more that it has sent arrives.
    pub async fn crash_node(&mut self, node: usize) {
        let _unreachable_port = self.peer_ports[node].lock().unwrap().take();
        self.network.crashes.lock().unwrap().push(node);
        self.stop_node(node).await;
    }

    pub async fn stop(&mut self) {
        for (stop, node) in std::mem::take(&mut self.running).into_values() {
            stop.cancel();
            node.join_all().await;
        }
    }

    pub async fn stop_node(&mut self, node: usize) {
        let (stop, node) = self.running.remove(&node).unwrap();
        stop.cancel();
        node.join_all().await;
    }

    /// Makes a node shut down, without waiting for it.
    pub fn start_shutdown(&self, node: usize) {
        self.running[&node].0.cancel();
    }

    /// Stops the first `count` nodes at the same time.
    pub async fn stop_first(&mut self, count: usize) {
        self.running.range(..count).for_each(|(_, (stop, _))| stop.cancel());
        for node in 0..count {
            self.stop_node(node).await;
        }
    }

    pub fn now_ms(&self) -> u64 {
        wall_ms(self.started)
    }

    /// Returns the number of objects on the node that has the most.
    pub fn max_object_count(&self) -> usize {
        self.engines.iter().map(|engine| engine.len(Keyspace::Data)).max().unwrap()
    }

    pub async fn client(&self, node: usize) -> MultiplexedConnection {
        let (info, pipe) = (RedisConnectionInfo::default(), connect(&self.client_ports[node]).unwrap());
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let (client, driver) = MultiplexedConnection::new_with_config(&info, pipe, config).await.unwrap();
        tokio::spawn(driver);
        client
    }

    /// Returns a gRPC client with default limits.
    pub async fn grpc(&self, node: usize) -> KeyValueClient<Channel> {
        let (port, connections) = (self.grpc_ports[node].clone(), self.grpc_connections.clone());
        let connector: Connector = Arc::new(move |_| {
            connections.fetch_add(1, Relaxed);
            Box::pin(std::future::ready(connect(&port).map(BoxedIo::new)))
        });
        KeyValueClient::new(
            net::channel(&connector, &format!("grpc:{node}"), Duration::from_secs(5)).await.unwrap(),
        )
    }

    pub async fn subscriber(&self, node: usize) -> PubSub {
        PubSub::new(&RedisConnectionInfo::default(), connect(&self.client_ports[node]).unwrap()).await.unwrap()
    }

    /// Opens a raw connection to a node's Redis port.
    pub fn socket(&self, node: usize) -> DuplexStream {
        connect(&self.client_ports[node]).unwrap()
    }

    /// Returns a function that opens such connections, and fails while the node does not listen.
    pub fn client_connector(&self, node: usize) -> impl Fn() -> io::Result<DuplexStream> + use<> {
        let port = self.client_ports[node].clone();
        move || connect(&port)
    }

    /// Connects to a node's control API as the operator does, outside the [`Network`].
    pub async fn control(&self, node: usize) -> ControlClient<Channel> {
        ControlClient::new(self.channel(node).await)
    }

    /// Returns the reasons of the symptoms in a node's status.
    pub async fn symptoms(&self, node: usize) -> Vec<String> {
        let status = self.control(node).await.status(StatusRequest::default()).await.unwrap().into_inner();
        status.symptoms.into_iter().map(|symptom| symptom.reason).collect()
    }

    /// Returns whether a node's readiness probe succeeds.
    pub async fn is_ready(&self, node: usize) -> bool {
        self.http_get(node, "/readyz", "").await.split(' ').nth(1).unwrap() == "200"
    }

    /// Returns a node's whole HTTP response. Each of the `headers` ends in a line break.
    pub async fn http_get(&self, node: usize, path: &str, headers: &str) -> String {
        let (mut socket, mut response) = (connect(&self.http_ports[node]).unwrap(), String::new());
        socket.write_all(format!("GET {path} HTTP/1.0\r\n{headers}\r\n").as_bytes()).await.unwrap();
        socket.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Opens a channel to a node's peer port for any service, outside the `Network`.
    pub async fn channel(&self, node: usize) -> Channel {
        channel_to(self.peer_ports[node].clone()).await
    }

    /// Connects as backups and restores do. The guest shares the clock of node 0.
    pub async fn guest(&self) -> Guest {
        let (resources, nodes) = (self.resources(0, Arc::default(), &self.limits), [String::from("peer:0")]);
        Guest::join_with(&nodes, self.connector(GUEST), resources, self.limits.clone()).await.unwrap()
    }

    fn resources(&self, node: usize, engine: Arc<MemoryEngine>, limits: &Limits) -> Resources {
        // The overlays hold writes that are not committed yet, so they must be told the outcome of each commit.
        let (engine, overlays): (Arc<dyn Engine>, _) = (engine, node::overlays(limits));
        let overlays_to_notify = overlays.clone();
        let committer = Committer::inline(engine.clone(), limits, COMMIT_TIME, move |changes, result| {
            overlays_to_notify.committed(changes, result.is_ok());
        });
        let (started, stopped_clock) = (self.started, self.stopped_clock.clone());
        let offset_ms = self.clock_offsets_ms[node].clone();
        let wall = Arc::new(move || match *stopped_clock.lock().unwrap() {
            Some((stopped, at_ms)) if stopped == node => Duration::from_millis(at_ms),
            _ => Duration::from_millis(wall_ms(started).saturating_add_signed(offset_ms.load(Relaxed))),
        });
        Resources { engine, committer, overlays, wall, stalls: StallMeter::default(), tls: None }
    }

    /// Returns the function with which `node` connects to its peers. Each connection passes through a [`relay`] in each direction.
    fn connector(&self, node: usize) -> Connector {
        let (ports, isolated, network) =
            (self.peer_ports.clone(), self.isolated.subscribe(), self.network.clone());
        let has_crashed = network.watch_crashes([node; 2]);
        Arc::new(move |address: String| {
            if has_crashed() {
                return Box::pin(std::future::ready(Err(io::ErrorKind::NetworkDown.into())));
            }
            let peer: usize = address.rsplit_once(':').unwrap().1.parse().unwrap();
            let connected = connect(&ports[peer]).map(|far| {
                let (node_end, near) = duplex(PIPE_BYTES);
                let ((from_near, to_near), (from_far, to_far)) = (split(near), split(far));
                tokio::spawn(relay(from_near, to_far, [node, peer], node, isolated.clone(), network.clone()));
                tokio::spawn(relay(from_far, to_near, [peer, node], node, isolated.clone(), network.clone()));
                BoxedIo::new(node_end)
            });
            Box::pin(std::future::ready(connected))
        })
    }
}

async fn channel_to(port: Port) -> Channel {
    let connector: Connector = Arc::new(move |_| Box::pin(std::future::ready(connect(&port).map(BoxedIo::new))));
    net::channel(&connector, "node:0", Duration::from_secs(5)).await.unwrap()
}

fn wall_ms(started: Instant) -> u64 {
    START_MS + u64::try_from(started.elapsed().as_millis()).unwrap()
}

fn listen(port: &Port, accept: fn(DuplexStream) -> BoxedIo) -> Incoming {
    let (sender, receiver) = mpsc::unbounded_channel();
    *port.lock().unwrap() = Some(sender);
    Box::pin(UnboundedReceiverStream::new(receiver).map(move |pipe| Ok(accept(pipe))))
}

fn connect(port: &Port) -> io::Result<DuplexStream> {
    let (client_end, server_end) = duplex(PIPE_BYTES);
    let accepted = port.lock().unwrap().as_ref().and_then(|port| port.send(server_end).ok());
    accepted.map(|()| client_end).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
}

/// Copies one direction of a connection. `ends` are the sending and the receiving node. Holds the bytes back while that link is cut or
/// either node is isolated.
async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    ends: [usize; 2],
    opener: usize,
    mut isolated: watch::Receiver<Option<usize>>,
    network: Arc<Network>,
) -> io::Result<()> {
    let (mut buffer, has_crashed) = (vec![0; PIPE_BYTES], network.watch_crashes(ends));
    loop {
        let bytes = from.read(&mut buffer).await?;
        if let latency_ms @ 1.. = network.latency_ms.load(Relaxed) {
            sleep(Duration::from_millis(latency_ms)).await;
        }
        if network.distant.lock().unwrap().contains(&ends[0]) {
            sleep(Duration::from_millis(200)).await;
        }
        if network.slow_links.lock().unwrap().contains(&ends) {
            sleep(SLOW_LINK_DELAY).await;
        }
        let _ = network.cannot_connect.subscribe().wait_for(|nodes| !nodes.contains(&opener)).await.is_ok();
        let _ = network.cut.subscribe().wait_for(|cut| !cut.contains(&ends)).await.is_ok();
        let is_open = isolated.wait_for(|node| node.is_none_or(|node| !ends.contains(&node))).await.is_ok();
        let is_marked =
            || buffer[..bytes].windows(RESETS_CONNECTION.len()).any(|part| part == RESETS_CONNECTION.as_bytes());
        let is_reset = match network.resets.lock().unwrap().get_mut(&ends) {
            Some(left @ 1..) if is_marked() => {
                *left -= 1;
                true
            }
            _ => false,
        };
        if bytes == 0 || !is_open || is_reset || has_crashed() {
            return to.shutdown().await;
        }
        network
            .grpc_connections
            .lock()
            .unwrap()
            .extend(buffer[..bytes].starts_with(b"PRI * HTTP/2").then_some(ends));
        network.messages.fetch_add(1, Relaxed);
        network.bytes.fetch_add(bytes as u64, Relaxed);
        *network.bytes_by_link.lock().unwrap().entry(ends).or_default() += bytes as u64;
        to.write_all(&buffer[..bytes]).await?;
    }
}

/// Builds a command from a line whose arguments are separated by single spaces.
pub fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

/// Sends the [`command`] that `line` contains, and returns the reply. Panics on an error.
pub async fn query<T: redis::FromRedisValue>(client: &mut MultiplexedConnection, line: &str) -> T {
    command(line).query_async(client).await.unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Returns random letters and digits, which do not compress.
pub fn random_text(bytes: usize) -> String {
    rand::distr::Alphanumeric.sample_string(&mut rand::rng(), bytes)
}
