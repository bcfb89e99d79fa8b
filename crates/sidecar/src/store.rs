//! Opens connections to nodes, and pools those that applications have released.

use super::credentials::{Access, Credentials, Login};
use annulus_redis::relay::Room;
use anyhow::{Context, bail, ensure};
use futures::FutureExt;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Timeout for connecting and authenticating to one node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node is considered down if its host has not responded for this long.
const LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of consecutive failed attempts after which the store is considered down.
const ATTEMPTS_IN_VAIN: u32 = 3;
/// Initial and maximum backoff between attempts while the store is down. It doubles with each attempt.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a node that has failed is used only as a last resort.
const AVOIDED: Duration = Duration::from_secs(10);
/// Maximum number of pooled connections, and their maximum idle time.
const READY_MAX: usize = 32;
const READY_TIME_MAX: Duration = Duration::from_secs(30);
/// A connection is replaced after a random time between this and twice as long. Otherwise, all connections would stay on the
/// nodes that they failed over to during a rolling restart.
const AGE_MAX: Duration = Duration::from_secs(300);
/// Maximum size of the unanswered requests that are buffered for all applications together, in bytes.
const ROOM_BYTES: usize = 32 << 20;
/// Maximum number of nodes for which TLS sessions are cached. A limit is needed because nodes get new addresses when they are
/// replaced.
const NODES_MAX: usize = 1000;
/// Number of TLS sessions that are cached for each node.
const SESSIONS: usize = 8;
/// Maximum size of the reply to `AUTH`, in bytes.
const REPLY_BYTES_MAX: usize = 4096;

/// An authenticated connection to a node.
pub struct Node {
    pub stream: TlsStream<TcpStream>,
    address: SocketAddr,
    login: Option<Login>,
    /// When the connection should be replaced by a new one, possibly to another node.
    pub old_at: Instant,
    ready_since: Instant,
}

impl Node {
    /// Returns whether a pooled connection is still usable.
    fn is_ready(&mut self) -> bool {
        // The node sends nothing without a request, unless it closes the connection.
        let is_open = self.stream.read(&mut [0]).now_or_never().is_none();
        is_open && self.old_at > Instant::now() && self.ready_since.elapsed() < READY_TIME_MAX
    }
}

/// The connection pool for the store's nodes.
pub struct Store {
    credentials: Credentials,
    /// Memory budget for unanswered requests.
    pub room: Arc<Room>,
    attempts: AtomicUsize,
    ready: Mutex<Vec<Node>>,
    /// Nodes that have failed, each with the time until which other nodes are preferred.
    avoided: Mutex<HashMap<SocketAddr, Instant>>,
    /// For each node, the shared TLS configuration and the node's own copy of it. All nodes have the same server name but cannot
    /// resume each other's sessions, so each needs its own session cache.
    tls: Mutex<HashMap<SocketAddr, [Arc<ClientConfig>; 2]>>,
    outage: Mutex<Outage>,
    /// While the store is down, only the connection that holds this lock attempts to connect.
    turn: tokio::sync::Mutex<()>,
}

/// The failed connection attempts since the last successful one.
#[derive(Default)]
struct Outage {
    attempts: u32,
    pause: Duration,
    reason: String,
}

impl Outage {
    /// Returns the backoff before the next attempt, or `None` if the store is not considered down.
    fn pause(&self) -> Option<Duration> {
        (self.attempts >= ATTEMPTS_IN_VAIN).then_some(self.pause)
    }
}

impl Store {
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            room: Room::new(ROOM_BYTES),
            attempts: AtomicUsize::new(0),
            ready: Mutex::default(),
            avoided: Mutex::default(),
            tls: Mutex::default(),
            outage: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a connection to a node. Retries until one is available.
    pub async fn connect(&self) -> Node {
        if let Some(node) = self.take_ready() {
            return node;
        }
        loop {
            let mut turn = None;
            if self.outage.lock().pause().is_some() {
                turn = Some(self.turn.lock().await);
                // The store may have recovered meanwhile. In that case, all waiting connections proceed concurrently.
                let pause = self.outage.lock().pause();
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => turn = None,
                }
            }
            match self.try_connect().await {
                Ok(node) => {
                    let outage = std::mem::take(&mut *self.outage.lock());
                    if outage.pause > PAUSE_MIN {
                        tracing::info!("the store is available again");
                    }
                    return node;
                }
                Err(error) => self.note_failure(format!("{error:#}"), turn.is_some()),
            }
        }
    }

    /// Returns why the last connection attempt failed.
    pub fn reason(&self) -> String {
        let reason = self.outage.lock().reason.clone();
        if reason.is_empty() { String::from("it is not responding") } else { reason }
    }

    fn note_failure(&self, reason: String, has_turn: bool) {
        let mut outage = self.outage.lock();
        outage.attempts += 1;
        if has_turn && outage.pause == PAUSE_MIN {
            tracing::warn!(error = reason, "the store is unavailable; retrying");
        }
        outage.pause = if has_turn { outage.pause * 2 } else { outage.pause }.clamp(PAUSE_MIN, PAUSE_MAX);
        outage.reason = reason;
    }

    /// Prefers other nodes for a while, and drops the pooled connections to this one.
    pub fn avoid(&self, node: &Node) {
        self.ready.lock().retain(|ready| ready.address != node.address);
        self.avoid_address(node.address);
    }

    fn avoid_address(&self, address: SocketAddr) {
        let (mut avoided, now) = (self.avoided.lock(), Instant::now());
        avoided.retain(|_, until| *until > now);
        avoided.insert(address, now + AVOIDED);
    }

    /// Returns a connection to the pool after its application has disconnected. Opening a connection costs a node more than
    /// executing most requests.
    pub async fn keep(&self, mut node: Node) {
        let Ok(access) = self.credentials.access() else { return };
        let renewing = async {
            // `RESET` clears all connection state, including authentication.
            ensure!(
                ask(&mut node.stream, &request(&["RESET"])).await? == "+RESET\r\n",
                "the connection has an unread reply"
            );
            log_in(&mut node.stream, &access.logins).await
        };
        if let Ok(Ok(login)) = tokio::time::timeout(CONNECT_TIMEOUT, renewing).await {
            (node.login, node.ready_since) = (login, Instant::now());
            let mut ready = self.ready.lock();
            if ready.len() < READY_MAX {
                ready.push(node);
            }
        }
    }

    /// Closes pooled connections that have been idle for too long.
    pub fn drop_unused(&self) {
        self.ready.lock().retain_mut(Node::is_ready);
    }

    /// Takes the most recently used connection from the pool, so that surplus connections stay idle and expire.
    fn take_ready(&self) -> Option<Node> {
        let logins = self.credentials.access().ok()?.logins;
        let mut ready = self.ready.lock();
        ready.retain_mut(|node| node.login.as_ref().is_none_or(|login| logins.contains(login)) && node.is_ready());
        ready.pop()
    }

    async fn try_connect(&self) -> anyhow::Result<Node> {
        let access = self.credentials.access()?;
        let (name, address) = self.choose(&access.addresses).await?;
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.open(&access, name, address)).await;
        let connected = connected.unwrap_or_else(|_| bail!("no response within {CONNECT_TIMEOUT:?}"));
        if connected.is_err() {
            self.avoid_address(address);
        }
        connected.with_context(|| name.to_owned())
    }

    /// Returns the next address to try, with the name that resolved to it. Nodes that have failed come last.
    async fn choose<'a>(&self, names: &'a [String]) -> anyhow::Result<(&'a str, SocketAddr)> {
        let attempt = self.attempts.fetch_add(1, Relaxed);
        let mut last = Err(anyhow::anyhow!("the name does not resolve to an address"));
        for place in 0..names.len() {
            let name = names[(attempt + place) % names.len()].as_str();
            let found: Vec<_> = match lookup_host(name).await {
                Ok(found) => found.collect(),
                Err(error) => {
                    last = last.or(Err(error).with_context(|| name.to_owned()));
                    continue;
                }
            };
            for place in 0..found.len() {
                let address = found[(attempt / names.len() + place) % found.len()];
                if self.avoided.lock().get(&address).is_none_or(|until| *until <= Instant::now()) {
                    return Ok((name, address));
                }
                last = last.or(Ok((name, address)));
            }
        }
        last
    }

    /// Returns the TLS configuration with the session cache for one node.
    fn tls_for(&self, address: SocketAddr, tls: &Arc<ClientConfig>) -> Arc<ClientConfig> {
        let mut nodes = self.tls.lock();
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        let new = || {
            let mut own = (**tls).clone();
            own.resumption = Resumption::in_memory_sessions(SESSIONS);
            [tls.clone(), Arc::new(own)]
        };
        let node = nodes.entry(address).or_insert_with(new);
        if !Arc::ptr_eq(&node[0], tls) {
            *node = new();
        }
        node[1].clone()
    }

    async fn open(&self, access: &Access, name: &str, address: SocketAddr) -> anyhow::Result<Node> {
        let host = name.rsplit_once(':').context("the port is missing")?.0;
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        let keepalive = TcpKeepalive::new().with_time(LOST_TIMEOUT / 3).with_interval(LOST_TIMEOUT / 3);
        socket.set_tcp_keepalive(&keepalive)?;
        socket.set_tcp_user_timeout(Some(LOST_TIMEOUT))?;
        let connector = TlsConnector::from(self.tls_for(address, &access.tls));
        let mut stream = connector.connect(ServerName::try_from(host.to_owned())?, stream).await?;
        let login = log_in(&mut stream, &access.logins).await?;
        self.credentials.worked(access, login.as_ref());
        let now = Instant::now();
        let old_at = now + AGE_MAX.mul_f64(1.0 + rand::random::<f64>());
        Ok(Node { stream, address, login, old_at, ready_since: now })
    }
}

/// Tries each login in turn, and returns the first that is accepted. One may be rejected because it is an old password from
/// before the cluster's users changed. Returns `None` if the cluster needs no authentication.
async fn log_in(node: &mut TlsStream<TcpStream>, logins: &[Login]) -> anyhow::Result<Option<Login>> {
    let requests = logins.iter().map(|login| (Some(login), request(&["AUTH", &login.user, &login.password])));
    let mut refusals = Vec::new();
    for (login, request) in requests.chain([(None, request(&["PING"]))]) {
        let reply = ask(node, &request).await?;
        match reply.strip_prefix('-') {
            None => return Ok(login.cloned()),
            Some(refusal) => refusals.push(refusal.trim_end().to_owned()),
        }
    }
    bail!("authentication failed: {}", refusals.join("; "))
}

/// Encodes a RESP request.
fn request(words: &[&str]) -> String {
    let words = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    std::iter::once(format!("*{}\r\n", words.len())).chain(words).collect()
}

/// Sends a request, and returns its single-line reply.
async fn ask(node: &mut TlsStream<TcpStream>, request: &str) -> anyhow::Result<String> {
    node.write_all(request.as_bytes()).await?;
    node.flush().await?;
    let mut reply = Vec::new();
    while !reply.ends_with(b"\r\n") {
        ensure!(reply.len() < REPLY_BYTES_MAX, "the node's reply is too long");
        ensure!(node.read_buf(&mut reply).await? > 0, "the node closed the connection");
    }
    Ok(String::from_utf8_lossy(&reply).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_pki::{Authority, Bundle, Identity, RingSigner, Role, Subject, UnixTime};
    use rustls::HandshakeKind::{Full, Resumed};
    use std::net::Ipv4Addr;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    /// A mock node that has its own TLS sessions and needs no authentication.
    async fn serve(listener: TcpListener, tls: TlsAcceptor) {
        loop {
            let mut stream = tls.accept(listener.accept().await.unwrap().0).await.unwrap();
            let _ = stream.read(&mut [0; 100]).await.unwrap();
            stream.write_all(b"+PONG\r\n").await.unwrap();
        }
    }

    #[tokio::test]
    async fn tls_sessions_are_resumed_with_the_node_that_issued_them() {
        let (now, hour) = (UnixTime::now(), Duration::from_secs(3600));
        let authority = Authority::create("demo", now).unwrap();
        let subject = Subject { role: Role::Node, dns_names: vec![], addresses: vec![Ipv4Addr::LOCALHOST.into()] };
        let bundle = Bundle::issue(&authority, &RingSigner::create().unwrap(), &subject, now, hour).unwrap();
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ca.crt"), authority.certificate()).unwrap();
        let mut addresses = Vec::new();
        for _ in 0..2 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            addresses.push(listener.local_addr().unwrap().to_string());
            let server = Identity::new("demo", &bundle, now).unwrap().client_server().unwrap();
            tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(server))));
        }
        let store = Store::new(Credentials::new(folder.path().to_owned(), addresses));
        for expected in [Full, Full, Resumed, Resumed] {
            let node = store.connect().await;
            assert_eq!(node.stream.get_ref().1.handshake_kind(), Some(expected));
        }
    }
}
