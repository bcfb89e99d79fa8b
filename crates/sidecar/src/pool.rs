//! The sidecar's connections to the *store*, the Annulus cluster. Each connection from an application uses one connection to a
//! node, which returns to the pool when the application disconnects.

use super::credentials::{ConnectSettings, Credentials, Login};
use super::lifetime::Lifetime;
use super::session::{ReplayBudget, RoutingSettings, Session};
use annulus_pki::{HEALTHY_NODE_PROTOCOL, PREVIOUS_SIDECAR_PROTOCOL, SIDECAR_PROTOCOL_4};
use annulus_redis::protocol::encode_request;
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
/// How long a request waits for the replacement of a connection that still works.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_millis(500);
/// After a replacement has timed out, no connection is replaced for this long. An overloaded node admits few new
/// connections, and applications without a working connection need them more.
const REPLACEMENT_PAUSE: Duration = Duration::from_secs(10);
/// Timeout for replaying the setup requests of an application connection.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A node is considered down if its host has not responded for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of consecutive failed attempts after which the store is considered down.
const OUTAGE_ATTEMPTS_MIN: u32 = 3;
/// Initial backoff between attempts while the store is down. It doubles with each attempt, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long a node that has failed is used only as a last resort.
const AVOID_DURATION: Duration = Duration::from_secs(10);
/// How often a sick node may refuse a connection before the sidecar accepts any node. Behind the address of a Service, each attempt
/// reaches a random node.
const REFUSALS_MAX: u32 = 8;
/// Maximum number of pooled connections.
const IDLE_CONNECTIONS_MAX: usize = 32;
/// A pooled connection is closed after it has been unused for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the unanswered requests that are buffered for all applications together, in bytes.
const REPLAY_BUDGET_BYTES: usize = 32 << 20;
/// Maximum number of nodes for which TLS sessions are cached. A limit is needed because nodes get new addresses when they are
/// replaced.
const TLS_CACHE_NODES_MAX: usize = 1000;
/// Number of TLS sessions that are cached for each node.
const TLS_SESSIONS_PER_NODE: usize = 8;
/// Maximum size of the reply to `AUTH`, in bytes.
const REPLY_BYTES_MAX: usize = 4096;

/// The nodes that may accept a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Acceptable {
    Healthy,
    Any,
}

/// An authenticated connection to a node.
pub struct NodeConnection {
    pub stream: TlsStream<TcpStream>,
    address: SocketAddr,
    /// The user name and password that the node accepted. `None` if the node requires no authentication.
    login: Option<Login>,
    /// When the connection should be replaced by a new one, possibly to another node.
    pub lifetime: Lifetime,
    pub idle_since: Instant,
}

impl NodeConnection {
    /// Returns the user as which the sidecar has authenticated.
    pub fn user(&self) -> Option<Arc<str>> {
        self.login.as_ref().map(|login| login.user.as_str().into())
    }

    /// Sends the setup requests that another node has accepted, and fails unless this node accepts them too.
    pub async fn set_up(&mut self, setup_requests: &[u8]) -> anyhow::Result<()> {
        if setup_requests.is_empty() {
            return Ok(());
        }
        let replay = async {
            self.stream.write_all(setup_requests).await?;
            self.stream.flush().await?;
            // A temporary session parses the replies, and retains only the setup requests that succeed.
            let mut replayed = Session::new(&ReplayBudget::new(usize::MAX), Instant::now());
            let mut buffer = [0; 1024];
            replayed.record_requests(setup_requests, Instant::now());
            while replayed.is_waiting() {
                let bytes = self.stream.read(&mut buffer).await?;
                ensure!(bytes > 0, "the node closed the connection");
                replayed.record_replies(&buffer[..bytes], Instant::now());
            }
            ensure!(
                replayed.setup_requests() == setup_requests,
                "the new node rejected a connection setup command, such as AUTH, that the previous node had accepted"
            );
            Ok(())
        };
        tokio::time::timeout(SETUP_TIMEOUT, replay).await?
    }

    /// Sends the request of another node's handover, and returns whether this node has accepted it. Reads none of the messages that follow.
    pub async fn resume(&mut self, request: &[u8]) -> anyhow::Result<bool> {
        const ACCEPTED: &[u8; 5] = b"+OK\r\n";
        let mut reply = [0; ACCEPTED.len()];
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        self.stream.read_exact(&mut reply).await?;
        Ok(reply == *ACCEPTED)
    }

    /// Returns whether a pooled connection is still usable.
    pub fn is_usable(&mut self) -> bool {
        // No request is in flight, so a read completes immediately only if the connection has been closed.
        let is_open = self.stream.read(&mut [0]).now_or_never().is_none();
        is_open && !self.lifetime.is_over(Instant::now()) && self.idle_since.elapsed() < IDLE_TIMEOUT
    }
}

/// The connection pool for the store's nodes.
pub struct ConnectionPool {
    /// The source of the store's addresses, the logins to try, and the TLS configuration.
    credentials: Credentials,
    /// Memory budget for unanswered requests, which are kept so that they can be replayed on another node.
    pub budget: Arc<ReplayBudget>,
    /// Number of connection attempts so far. Used to choose addresses round-robin.
    attempts: AtomicUsize,
    idle: Mutex<Vec<NodeConnection>>,
    /// Nodes that have failed, each with the time until which other nodes are preferred.
    avoided: Mutex<HashMap<SocketAddr, Instant>>,
    /// For each node, `[shared, own]`: the shared TLS configuration, and a copy of it with a separate session cache. The nodes need
    /// separate caches because they have the same server name but cannot resume each other's sessions.
    tls: Mutex<HashMap<SocketAddr, [Arc<ClientConfig>; 2]>>,
    outage: Mutex<Outage>,
    replacement_timed_out_at: Mutex<Option<Instant>>,
    /// While the store is down, only the task that holds this lock attempts to connect.
    retry_lock: tokio::sync::Mutex<()>,
}

/// The failed connection attempts since the last successful one.
#[derive(Default)]
struct Outage {
    attempts: u32,
    backoff: Duration,
    reason: String,
}

impl Outage {
    /// Returns the backoff before the next attempt, or `None` if the store is not considered down.
    fn backoff(&self) -> Option<Duration> {
        (self.attempts >= OUTAGE_ATTEMPTS_MIN).then_some(self.backoff)
    }

    /// Returns which nodes may accept a connection that sick nodes have already refused `refusals` times. Normally
    /// only healthy nodes may. Any node may after too many refusals, or while attempts on other nodes fail: each
    /// such attempt may take seconds, and a sick node may be the only one left.
    fn acceptable(&self, refusals: u32) -> Acceptable {
        let has_no_choice = self.backoff().is_some() || (self.attempts > 0 && refusals > 0);
        if has_no_choice || refusals >= REFUSALS_MAX { Acceptable::Any } else { Acceptable::Healthy }
    }
}

impl ConnectionPool {
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            budget: ReplayBudget::new(REPLAY_BUDGET_BYTES),
            attempts: AtomicUsize::new(0),
            idle: Mutex::default(),
            avoided: Mutex::default(),
            tls: Mutex::default(),
            outage: Mutex::default(),
            replacement_timed_out_at: Mutex::default(),
            retry_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a connection to a node. Retries until one is available.
    pub async fn connect(&self) -> NodeConnection {
        match self.take_idle() {
            Some(node) => node,
            None => self.connect_new().await,
        }
    }

    /// Like [`Self::connect`], but does not use a pooled connection.
    pub async fn connect_new(&self) -> NodeConnection {
        let mut refusals = 0;
        loop {
            let mut retry_lock = None;
            if self.outage.lock().backoff().is_some() {
                retry_lock = Some(self.retry_lock.lock().await);
                // If the store recovered while this task waited for the lock, release the lock so that all tasks connect concurrently.
                let backoff = self.outage.lock().backoff();
                match backoff {
                    Some(backoff) => tokio::time::sleep(backoff).await,
                    None => retry_lock = None,
                }
            }
            let acceptable = self.outage.lock().acceptable(refusals);
            match self.try_connect(acceptable).await {
                Ok(node) => {
                    let outage = std::mem::take(&mut *self.outage.lock());
                    let was_outage_logged = outage.backoff > BACKOFF_MIN;
                    if was_outage_logged {
                        tracing::info!("the store is available again");
                    }
                    return node;
                }
                Err(error) if acceptable == Acceptable::Healthy && is_refusal(&error) => refusals += 1,
                Err(error) => self.record_failure(format!("{error:#}"), retry_lock.is_some()),
            }
        }
    }

    /// Replaces an idle connection with a new one, possibly to another node. Keeps the old connection if no new
    /// one can be opened now, for example because the nodes are overloaded.
    pub async fn replace(&self, node: &mut NodeConnection, setup_requests: &[u8]) {
        node.lifetime = Lifetime::short(Instant::now());
        if self.replacement_timed_out_at.lock().is_some_and(|at| at.elapsed() < REPLACEMENT_PAUSE) {
            return;
        }
        let replacement = async {
            let mut new = self.try_connect(Acceptable::Healthy).await?;
            new.set_up(setup_requests).await.map(|()| new)
        };
        match tokio::time::timeout(REPLACEMENT_TIMEOUT, replacement).await {
            Ok(Ok(new)) => *node = new,
            Ok(Err(_)) => {}
            Err(_) => *self.replacement_timed_out_at.lock() = Some(Instant::now()),
        }
    }

    /// Makes one attempt to connect to the node at `host:port`, for routed requests. Its certificate must be valid for the store's name.
    pub async fn connect_to(&self, node: &str, routing: &RoutingSettings) -> anyhow::Result<NodeConnection> {
        let settings = self.credentials.settings()?;
        let connected = async {
            let address = lookup_host(node).await?.next().context("the name does not resolve to an address")?;
            let name = settings.addresses.first().context("the store has no address")?;
            self.open(&settings, name, address, Acceptable::Healthy).await
        };
        let mut node = tokio::time::timeout(CONNECT_TIMEOUT, connected).await??;
        ensure!(node.user() == routing.user, "the sidecar's user has changed");
        node.set_up(&routing.setup_requests).await?;
        Ok(node)
    }

    /// Returns why the last connection attempt failed.
    pub fn last_error(&self) -> String {
        let reason = self.outage.lock().reason.clone();
        if reason.is_empty() { String::from("it is not responding") } else { reason }
    }

    /// Records a failed connection attempt. Only an attempt under `retry_lock` doubles the backoff, and the first such attempt logs
    /// the outage.
    fn record_failure(&self, reason: String, holds_retry_lock: bool) {
        let mut outage = self.outage.lock();
        outage.attempts += 1;
        if holds_retry_lock && outage.backoff == BACKOFF_MIN {
            tracing::warn!(error = reason, "the store is unavailable; retrying");
        }
        outage.backoff =
            if holds_retry_lock { outage.backoff * 2 } else { outage.backoff }.clamp(BACKOFF_MIN, BACKOFF_MAX);
        outage.reason = reason;
    }

    /// Avoids this connection's node for `AVOID_DURATION`, and drops the pooled connections to that node.
    pub fn avoid(&self, node: &NodeConnection) {
        self.idle.lock().retain(|idle| idle.address != node.address);
        self.avoid_address(node.address);
    }

    fn avoid_address(&self, address: SocketAddr) {
        let mut avoided = self.avoided.lock();
        let now = Instant::now();
        avoided.retain(|_, until| *until > now);
        avoided.insert(address, now + AVOID_DURATION);
    }

    /// Puts a connection into the pool after its application has disconnected. Reuse is worthwhile because opening a connection
    /// costs a node more than executing most requests.
    pub async fn release(&self, mut node: NodeConnection) {
        let Ok(settings) = self.credentials.settings() else { return };
        let reset = async {
            // `RESET` clears all connection state, including authentication.
            ensure!(
                send_request(&mut node.stream, &encode_request(&["RESET"])).await? == "+RESET\r\n",
                "the connection has an unread reply"
            );
            log_in(&mut node.stream, &settings.logins).await
        };
        if let Ok(Ok(login)) = tokio::time::timeout(CONNECT_TIMEOUT, reset).await {
            node.login = login;
            node.idle_since = Instant::now();
            let mut idle = self.idle.lock();
            if idle.len() < IDLE_CONNECTIONS_MAX {
                idle.push(node);
            }
        }
    }

    /// Drops the pooled connections that are closed, expired, or idle for too long.
    pub fn close_idle(&self) {
        self.idle.lock().retain_mut(NodeConnection::is_usable);
    }

    /// Takes the most recently used connection from the pool, so that surplus connections stay idle and expire.
    fn take_idle(&self) -> Option<NodeConnection> {
        let logins = self.credentials.settings().ok()?.logins;
        let mut idle = self.idle.lock();
        idle.retain_mut(|node| node.login.as_ref().is_none_or(|login| logins.contains(login)) && node.is_usable());
        idle.pop()
    }

    async fn try_connect(&self, acceptable: Acceptable) -> anyhow::Result<NodeConnection> {
        let settings = self.credentials.settings()?;
        let (name, address) = self.choose_address(&settings.addresses).await?;
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, self.open(&settings, name, address, acceptable)).await;
        let connected = connected.unwrap_or_else(|_| bail!("no response within {CONNECT_TIMEOUT:?}"));
        if connected.is_err() {
            self.avoid_address(address);
        }
        connected.with_context(|| name.to_owned())
    }

    /// Resolves `names`, each a `host:port`, and returns the next address to try with its name. Nodes that have failed come last.
    async fn choose_address<'a>(&self, names: &'a [String]) -> anyhow::Result<(&'a str, SocketAddr)> {
        let attempt = self.attempts.fetch_add(1, Relaxed);
        let mut last_resort = Err(anyhow::anyhow!("the name does not resolve to an address"));
        for offset in 0..names.len() {
            let name = names[(attempt + offset) % names.len()].as_str();
            let resolved: Vec<_> = match lookup_host(name).await {
                Ok(resolved) => resolved.collect(),
                Err(error) => {
                    last_resort = last_resort.or(Err(error).with_context(|| name.to_owned()));
                    continue;
                }
            };
            for offset in 0..resolved.len() {
                let address = resolved[(attempt / names.len() + offset) % resolved.len()];
                if self.avoided.lock().get(&address).is_none_or(|until| *until <= Instant::now()) {
                    return Ok((name, address));
                }
                last_resort = last_resort.or(Ok((name, address)));
            }
        }
        last_resort
    }

    /// Returns a copy of the `shared` TLS configuration with this node's session cache.
    fn tls_for(&self, address: SocketAddr, shared: &Arc<ClientConfig>) -> Arc<ClientConfig> {
        let mut nodes = self.tls.lock();
        if nodes.len() >= TLS_CACHE_NODES_MAX {
            nodes.clear();
        }
        let new_entry = || {
            let mut node_config = (**shared).clone();
            node_config.resumption = Resumption::in_memory_sessions(TLS_SESSIONS_PER_NODE);
            [shared.clone(), Arc::new(node_config)]
        };
        let node = nodes.entry(address).or_insert_with(new_entry);
        // The shared configuration is replaced when the trusted CAs change.
        if !Arc::ptr_eq(&node[0], shared) {
            *node = new_entry();
        }
        node[1].clone()
    }

    async fn open(
        &self,
        settings: &ConnectSettings,
        name: &str,
        address: SocketAddr,
        acceptable: Acceptable,
    ) -> anyhow::Result<NodeConnection> {
        let host = name.rsplit_once(':').context("the port is missing")?.0;
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        let keepalive = TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT / 3).with_interval(DEAD_PEER_TIMEOUT / 3);
        socket.set_tcp_keepalive(&keepalive)?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
        let mut tls = self.tls_for(address, &settings.tls);
        Arc::make_mut(&mut tls)
            .alpn_protocols
            .extend([PREVIOUS_SIDECAR_PROTOCOL, SIDECAR_PROTOCOL_4].map(<[u8]>::to_vec));
        if acceptable == Acceptable::Healthy {
            Arc::make_mut(&mut tls).alpn_protocols.push(HEALTHY_NODE_PROTOCOL.to_vec());
        }
        let connector = TlsConnector::from(tls);
        let mut stream = connector.connect(ServerName::try_from(host.to_owned())?, stream).await?;
        let login = log_in(&mut stream, &settings.logins).await?;
        self.credentials.record_success(settings, login.as_ref());
        let now = Instant::now();
        let lifetime =
            if acceptable == Acceptable::Healthy { Lifetime::normal(now) } else { Lifetime::short(now) };
        Ok(NodeConnection { stream, address, login, lifetime, idle_since: now })
    }
}

/// Whether a node has refused a connection because it is sick.
fn is_refusal(error: &anyhow::Error) -> bool {
    let tls_error = error.downcast_ref::<std::io::Error>().and_then(|error| error.get_ref()?.downcast_ref());
    tls_error == Some(&rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol))
}

/// Tries each login in turn, and returns the first that the node accepts. A login may be outdated if the cluster's users have
/// changed. Returns `None` if no login is accepted but `PING` succeeds, which means that the cluster needs no authentication.
async fn log_in(node: &mut TlsStream<TcpStream>, logins: &[Login]) -> anyhow::Result<Option<Login>> {
    let requests =
        logins.iter().map(|login| (Some(login), encode_request(&["AUTH", &login.user, &login.password])));
    let mut refusals = Vec::new();
    for (login, request) in requests.chain([(None, encode_request(&["PING"]))]) {
        let reply = send_request(node, &request).await?;
        match reply.strip_prefix('-') {
            None => return Ok(login.cloned()),
            Some(refusal) => refusals.push(refusal.trim_end().to_owned()),
        }
    }
    bail!("authentication failed: {}", refusals.join("; "))
}

/// Sends a request, and returns its single-line reply.
async fn send_request(node: &mut TlsStream<TcpStream>, request: &[u8]) -> anyhow::Result<String> {
    node.write_all(request).await?;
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

    #[test]
    fn sick_node_is_accepted_sooner_while_other_nodes_fail() {
        let refusals_needed = |attempts| {
            let outage = Outage { attempts, ..Outage::default() };
            (0..=REFUSALS_MAX).find(|&refusals| outage.acceptable(refusals) == Acceptable::Any)
        };
        assert_eq!([0, 1, OUTAGE_ATTEMPTS_MIN].map(refusals_needed), [Some(REFUSALS_MAX), Some(1), Some(0)]);
    }

    #[tokio::test]
    async fn tls_sessions_are_resumed_with_the_node_that_issued_them() {
        let (now, hour) = (UnixTime::now(), Duration::from_secs(3600));
        let authority = Authority::create("demo", now).unwrap();
        let subject = Subject { role: Role::Node, dns_names: vec![], addresses: vec![Ipv4Addr::LOCALHOST.into()] };
        let bundle = Bundle::issue(&authority, &RingSigner::create().unwrap(), &subject, now, hour).unwrap();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("ca.crt"), authority.certificate()).unwrap();
        let mut addresses = Vec::new();
        for _ in 0..2 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            addresses.push(listener.local_addr().unwrap().to_string());
            let server = Identity::new("demo", &bundle, now).unwrap().tls_server_config().unwrap();
            tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(server))));
        }
        let pool = ConnectionPool::new(Credentials::new(directory.path().to_owned(), addresses));
        // Connections alternate between the two nodes, so each node gets a full handshake and then a resumed one.
        for expected in [Full, Full, Resumed, Resumed] {
            let node = pool.connect().await;
            assert_eq!(node.stream.get_ref().1.handshake_kind(), Some(expected));
        }
    }
}
