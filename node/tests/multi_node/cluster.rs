//! A test cluster in this process. Its nodes have in-memory engines, and sockets whose traffic is counted and can be blocked.

use super::panics::PanicCheck;
use annulus_node::config::Limits;
use annulus_node::node::{self, Identity, Listeners, Resources};
use annulus_pki::{Authority, Bundle, RingSigner, Role, Subject, UnixTime};
use annulus_proto::v1::SignedRing;
use annulus_proto::v1::control_client::ControlClient;
use annulus_replication::net::{self, BoxedIo, Connector};
use annulus_replication::storage::{Engine, Keyspace, MemoryEngine, Mutation};
use annulus_replication::tls::{CustomCertificate, Tls};
use bytes::Bytes;
use dynamo::moves::{self, DesiredMember, DesiredRing};
use dynamo::object::{Actor, Context, Object, Payload, Value};
use dynamo::ring::{Quorums, Ring, RingView, to_json};
use dynamo::token::{HashKey, PartitionCount};
use std::cell::RefCell;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context as TaskContext, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use uuid::Uuid;

/// Nodes of one ring.
pub struct Cluster {
    pub engines: Vec<Arc<MemoryEngine>>,
    /// The ring that the nodes start with.
    pub view: RingView,
    /// Bytes transferred between nodes, in both directions.
    pub wire_bytes: Arc<AtomicU64>,
    /// How far all nodes' wall clocks are ahead of this machine's.
    pub clock_offset_ms: Arc<AtomicU64>,
    /// While this is set, nodes cannot send on the connections that they have opened.
    pub sends_blocked: Arc<AtomicBool>,
    /// Two nodes, in ascending order, between which all traffic is blocked.
    pub partitioned_pair: Arc<Mutex<Option<[usize; 2]>>>,
    /// If set, the nodes use TLS and accept only signed rings.
    pub keys: Option<OperatorKeys>,
    /// The RESP, gRPC, peer and HTTP ports of each node.
    ports: Vec<[u16; 4]>,
    /// The shutdown token and the task of each node, or `None` if it is stopped.
    running: Vec<Option<(CancellationToken, JoinHandle<()>)>>,
    _panic_check: PanicCheck,
}

/// Indexes into a node's `ports`.
const RESP: usize = 0;
const PEER: usize = 2;
const HTTP: usize = 3;

/// UID of all test clusters.
pub const CLUSTER: &str = "00000000-0000-0000-0000-000000000007";

/// The operator's keys, and the directory with the nodes' credentials.
pub struct OperatorKeys {
    pub authority: Authority,
    pub signer: RingSigner,
    pub directory: tempfile::TempDir,
}

impl OperatorKeys {
    pub fn new() -> Self {
        let authority = Authority::create(CLUSTER, UnixTime::now()).unwrap();
        let keys =
            Self { authority, signer: RingSigner::create().unwrap(), directory: tempfile::tempdir().unwrap() };
        keys.issue(Role::Node).write(keys.directory.path()).unwrap();
        keys
    }

    /// Issues credentials that are valid for an hour from now.
    pub fn issue(&self, role: Role) -> Bundle {
        self.issue_at(role, UnixTime::now())
    }

    /// Issues credentials that are valid for an hour from `time`.
    pub fn issue_at(&self, role: Role, time: UnixTime) -> Bundle {
        let subject = Subject {
            role,
            dns_names: ["localhost", "store.example.com"].map(str::to_owned).to_vec(),
            addresses: Vec::new(),
        };
        Bundle::issue(&self.authority, &self.signer, &subject, time, Duration::from_secs(3600)).unwrap()
    }

    pub fn sign(&self, ring: &Ring) -> SignedRing {
        let document = to_json(ring).into_bytes();
        let signature = self.signer.sign(&document).unwrap().into();
        SignedRing { document: document.into(), signature }
    }
}

/// Returns a free port below the ephemeral range, so that no outgoing connection takes it before the node binds it.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    thread_local! {
        /// Each UDP socket reserves the TCP port with the same number, so that tests in other processes do not
        /// choose it.
        static RESERVATIONS: RefCell<Vec<UdpSocket>> = RefCell::default();
    }
    loop {
        let step = NEXT.fetch_add(1, Ordering::Relaxed) as u32 + std::process::id() * 64;
        let port = 12_000 + u16::try_from(step % 9000).unwrap();
        let Ok(reservation) = UdpSocket::bind(("127.0.0.1", port)) else { continue };
        if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() {
            RESERVATIONS.with_borrow_mut(|reservations| reservations.push(reservation));
            return port;
        }
    }
}

pub fn wall_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Returns the value of the series `name` in a response of `/metrics`.
pub fn metric_value(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns a node's incarnation: the UUID that identifies its data directory.
pub fn incarnation(node: usize) -> Uuid {
    // As in a real UUID, the low half must start with the bits 10. Version vectors use those bits to tell plain writes from
    // transactions.
    Uuid::from_u128((1 << 63) + 100 + node as u128)
}

impl Cluster {
    /// Creates a cluster in which every node stores all partitions.
    pub fn new(nodes: usize, partitions: u32) -> Self {
        Self::with_replicas(u8::try_from(nodes).unwrap(), nodes, partitions)
    }

    /// Creates a cluster with `n` replicas of each partition.
    pub fn with_replicas(n: u8, nodes: usize, partitions: u32) -> Self {
        let ports: Vec<[u16; 4]> = (0..nodes).map(|_| [(); 4].map(|()| free_port())).collect();
        let members = (0..nodes).map(|node| DesiredMember {
            incarnation: incarnation(node),
            name: format!("node-{node}"),
            peer_address: format!("127.0.0.1:{}", ports[node][PEER]),
            client_address: format!("127.0.0.1:{}", ports[node][RESP]),
            ..DesiredMember::default()
        });
        let desired = DesiredRing {
            partitions: PartitionCount::new(partitions).unwrap(),
            quorums: Quorums { n, r: 1, w: 1, sloppy: true },
            members: members.collect(),
            ..DesiredRing::default()
        };
        let ring: Ring = moves::create_ring(CLUSTER.parse().unwrap(), HashKey([9; 16]), &desired).unwrap();
        Self {
            engines: (0..nodes).map(|_| Arc::new(MemoryEngine::new())).collect(),
            view: RingView::new(ring).unwrap(),
            wire_bytes: Arc::default(),
            clock_offset_ms: Arc::default(),
            sends_blocked: Arc::default(),
            partitioned_pair: Arc::default(),
            keys: None,
            ports,
            running: (0..nodes).map(|_| None).collect(),
            _panic_check: PanicCheck::start(),
        }
    }

    /// Writes pairs of a key and its encoded object directly to the disk of a stopped node.
    pub fn preload(&self, node: usize, items: impl IntoIterator<Item = (Bytes, Bytes)>) {
        assert!(self.running[node].is_none());
        let put = |(key, value): (Bytes, Bytes)| Mutation::Put {
            space: Keyspace::Data,
            key: self.storage_key(&key),
            value,
        };
        // The node's checkpoint of its object counts lacks the new objects. Remove the checkpoint's header to force a recount.
        let remove_header = Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(b"sums") };
        let changes: Vec<Mutation> = items.into_iter().map(put).chain([remove_header]).collect();
        self.engines[node].commit(&changes).unwrap();
    }

    pub fn storage_key(&self, key: &[u8]) -> Bytes {
        annulus_replication::replica::storage_key(self.view.token(key), key)
    }

    /// Returns a key's object from a node's disk.
    pub fn stored(&self, node: usize, key: &[u8]) -> Option<Bytes> {
        self.engines[node].get(Keyspace::Data, &self.storage_key(key)).unwrap()
    }

    pub async fn start(&mut self, node: usize, limits: Limits) {
        self.start_on(node, self.engines[node].clone(), limits).await;
    }

    /// Starts a node on `engine`, which must be `self.engines[node]` or a wrapper around it.
    pub async fn start_on(&mut self, node: usize, engine: Arc<dyn Engine>, limits: Limits) {
        let tls = self.keys.as_ref().map(|keys| {
            let path = keys.directory.path();
            let for_clients =
                CustomCertificate { directory: path.join("clients"), names: vec!["*.example.com".to_owned()] };
            Tls::open(path.to_owned(), Some(for_clients), CLUSTER).unwrap()
        });
        let resources = Resources::open(engine, &limits, tls).unwrap();
        let clock_offset_ms = self.clock_offset_ms.clone();
        let wall = Arc::new(move || {
            UNIX_EPOCH.elapsed().unwrap() + Duration::from_millis(clock_offset_ms.load(Ordering::Relaxed))
        });
        let resources = Resources { wall, ..resources };
        let ring = self.view.ring();
        let identity =
            Identity { cluster: ring.cluster, incarnation: incarnation(node), name: format!("node-{node}") };
        let [resp, grpc, peer, http] = self.ports[node];
        let open = async |port: u16| net::tcp_incoming(([127, 0, 0, 1], port).into()).await.unwrap().1;
        let listeners = Listeners {
            resp: open(resp).await,
            grpc: open(grpc).await,
            peer: open(peer).await,
            http: open(http).await,
        };
        let stop = CancellationToken::new();
        let connector = self.connector(node);
        let ring = match &self.keys {
            Some(keys) => keys.sign(ring),
            None => SignedRing::unsigned(to_json(ring)),
        };
        let run = node::run(identity, limits, listeners, connector, resources, Some(ring), stop.clone());
        self.running[node] = Some((stop, tokio::spawn(async move { run.await.unwrap() })));
    }

    /// Returns the connector with which a node connects to the others.
    fn connector(&self, node: usize) -> Connector {
        let (connect, ports) = (net::tcp_connector(), self.ports.clone());
        let (wire_bytes, sends_blocked, partitioned_pair) =
            (self.wire_bytes.clone(), self.sends_blocked.clone(), self.partitioned_pair.clone());
        Arc::new(move |address: String| {
            let port: u16 = address.rsplit_once(':').unwrap().1.parse().unwrap();
            let other = ports.iter().position(|ports| ports[PEER] == port).unwrap_or(usize::MAX);
            let (wire_bytes, sends_blocked, partitioned_pair) =
                (wire_bytes.clone(), sends_blocked.clone(), partitioned_pair.clone());
            let connecting = connect(address);
            Box::pin(async move {
                let ends = [node.min(other), node.max(other)];
                Ok(BoxedIo::new(CountingIo {
                    io: connecting.await?,
                    ends,
                    wire_bytes,
                    sends_blocked,
                    partitioned_pair,
                }))
            })
        })
    }

    /// Returns a node's RESP address, as `host:port`.
    pub fn client_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node][RESP])
    }

    /// Returns a node's HTTP address, as `host:port`.
    pub fn http_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node][HTTP])
    }

    /// Returns a node's peer address, as `host:port`.
    pub fn peer_address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node][PEER])
    }

    /// Returns the value of one of a node's metrics, or `None` if the node does not respond.
    pub async fn metric(&self, node: usize, name: &str) -> Option<f64> {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", self.ports[node][HTTP])).await.ok()?;
        let mut response = String::new();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.ok()?;
        stream.read_to_string(&mut response).await.ok()?;
        metric_value(&response, name)
    }

    /// Connects to a node's control API, as the operator does.
    pub async fn control(&self, node: usize) -> ControlClient<Channel> {
        ControlClient::connect(format!("http://{}", self.peer_address(node))).await.unwrap()
    }

    pub async fn stop(&mut self) {
        for (stop, node) in self.running.iter_mut().filter_map(Option::take) {
            stop.cancel();
            node.await.unwrap();
        }
    }
}

/// Polls until `condition` returns `true`, and panics after `timeout`.
pub async fn wait_until(description: &str, timeout: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until {description}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns `before`, overwritten with `value`. `actor` identifies the writer in the version vector.
pub fn with_value(before: &Object, actor: u64, written_at_ms: u64, value: &[u8]) -> Object {
    with_payload(before, actor, written_at_ms, None, Payload::Bytes(Bytes::copy_from_slice(value)))
}

/// Like `with_value`, but the write may be a tombstone or have an expiry.
pub fn with_payload(
    before: &Object,
    actor: u64,
    written_at_ms: u64,
    expires_at_ms: Option<u64>,
    payload: Payload,
) -> Object {
    let actor = Actor { incarnation: actor, birth: 1 };
    let timestamp = dynamo::hlc::Hlc::from_wall(written_at_ms);
    let context: Context = before.context();
    before.put(actor, &context, Value { timestamp, expires_at_ms, payload, is_overwrite: false })
}

/// A connection between two nodes that counts its bytes, and can be blocked.
struct CountingIo {
    io: BoxedIo,
    /// The two nodes, in ascending order.
    ends: [usize; 2],
    wire_bytes: Arc<AtomicU64>,
    sends_blocked: Arc<AtomicBool>,
    partitioned_pair: Arc<Mutex<Option<[usize; 2]>>>,
}

impl CountingIo {
    fn count(&self, bytes: usize) {
        self.wire_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn is_partitioned(&self) -> bool {
        *self.partitioned_pair.lock().unwrap() == Some(self.ends)
    }
}

/// Returns `Pending`, and wakes the task again shortly.
fn retry_later<T>(cx: &TaskContext<'_>) -> Poll<T> {
    let waker = cx.waker().clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(10)).await;
        waker.wake();
    });
    Poll::Pending
}

impl net::Io for CountingIo {}

impl AsyncRead for CountingIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_partitioned() {
            return retry_later(cx);
        }
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.io).poll_read(cx, buf);
        self.count(buf.filled().len() - before);
        polled
    }
}

impl AsyncWrite for CountingIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.sends_blocked.load(Ordering::Relaxed) || self.is_partitioned() {
            return retry_later(cx);
        }
        let polled = Pin::new(&mut self.io).poll_write(cx, buf);
        if let Poll::Ready(Ok(written)) = polled {
            self.count(written);
        }
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
