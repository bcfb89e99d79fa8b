//! The sidecar: a proxy that makes an Annulus cluster available on localhost to the other containers of a pod.
//!
//! On its first request, each application connection gets its own encrypted and authenticated connection to an Annulus node. Bytes
//! are relayed unchanged, so all commands work, and the nodes enforce the user's permissions. Where it is safe, reads go directly to a
//! replica of their key instead (`router`).

mod credentials;
mod lifetime;
mod pool;
mod relay;
mod router;
mod session;

use anyhow::{Context, bail};
use credentials::Credentials;
use futures::StreamExt;
use futures::stream::{SelectAll, select_all};
use pool::ConnectionPool;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use router::Router;
use socket2::SockRef;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

/// How long in-flight commands may take to finish during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, which most likely means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval at which idle connections to nodes are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// The open files of an application connection: its socket, its connection to a node, and the replacement of that connection.
const FILES_PER_CONNECTION: usize = 3;
/// The limit of open files divided by this is left for pooled connections, routed commands, probes and credentials.
const OTHER_FILES_DIVISOR: usize = 4;

/// Flags of `sidecar`. Each can also be set with an environment variable.
#[derive(clap::Args)]
pub struct Arguments {
    /// Directory with `ca.crt`, which verifies the nodes, and the credentials: `user` and `password`, or the `token` of a
    /// Kubernetes `ServiceAccount`. The files are reread for each connection.
    #[arg(long, env = "ANNULUS_CREDENTIALS", value_name = "DIR", default_value = "/etc/annulus")]
    credentials: PathBuf,
    /// Address of the store, such as demo.shop.svc:6379. Multiple addresses are tried in turn. Default: the files `host` and
    /// `port` in the credentials directory.
    #[arg(long, env = "ANNULUS_STORE", value_name = "HOST:PORT", value_delimiter = ',')]
    store: Vec<String>,
    /// Port for applications. It is bound only on loopback.
    #[arg(long, env = "ANNULUS_SIDECAR_PORT", default_value_t = 6379)]
    pub port: u16,
    /// Address for /healthz and /metrics.
    #[arg(long, env = "ANNULUS_SIDECAR_HTTP", default_value = "[::]:9091")]
    pub http: SocketAddr,
    /// Maximum number of application connections. It is at most a quarter of the hard limit of open files.
    #[arg(long, env = "ANNULUS_SIDECAR_CONNECTIONS_MAX", default_value_t = 1000)]
    connections_max: usize,
    /// Send single writes directly to the first replica of their key. This saves a round trip, but the failure of any node then closes
    /// the connections whose writes it was executing.
    #[arg(long, env = "ANNULUS_SIDECAR_ROUTE_WRITES")]
    route_writes: bool,
    /// IP address of the pod. The sidecar refuses to start if it equals --host-ip, because the pod then uses the host's network.
    #[arg(long, env = "POD_IP")]
    pod_ip: Option<IpAddr>,
    /// IP address of the pod's host.
    #[arg(long, env = "HOST_IP")]
    host_ip: Option<IpAddr>,
}

/// Counts of application connections.
#[derive(Default)]
struct Metrics {
    open: Gauge,
    accepted: Counter,
    failed: Counter,
}

/// A sidecar that listens for applications.
pub struct Sidecar {
    incoming: SelectAll<TcpListenerStream>,
    pool: Arc<ConnectionPool>,
    router: Arc<Router>,
    metrics: Metrics,
    connections_max: usize,
}

impl Sidecar {
    /// Listens on loopback. `files_max` is the process's limit of open files.
    ///
    /// # Errors
    /// Fails if the port is in use. Also fails if the pod uses the host's network, because any process on the host could then connect.
    pub async fn listen(arguments: Arguments, files_max: usize) -> anyhow::Result<Self> {
        if arguments.pod_ip.is_some() && arguments.pod_ip == arguments.host_ip {
            bail!(
                "the pod uses the host network, so any process on the host could access the store without \
                 authentication; remove hostNetwork from the pod, or connect to the store directly"
            );
        }
        let connections_allowed = (files_max - files_max / OTHER_FILES_DIVISOR) / FILES_PER_CONNECTION;
        let connections_max = arguments.connections_max.min(connections_allowed);
        if connections_max < arguments.connections_max {
            tracing::warn!(
                connections_max,
                "the hard limit of open files allows fewer connections; raise it for more"
            );
        }
        let pool = Arc::new(ConnectionPool::new(Credentials::new(arguments.credentials, arguments.store)));
        Ok(Self {
            incoming: listen_on_loopback(arguments.port).await?,
            router: Router::new(pool.clone(), arguments.route_writes),
            pool,
            metrics: Metrics::default(),
            connections_max,
        })
    }

    /// Returns a registry with the sidecar's metrics.
    #[must_use]
    pub fn metrics(&self) -> Registry {
        let mut registry = Registry::default();
        let Metrics { open, accepted, failed } = &self.metrics;
        registry.register("annulus_sidecar_connections", "Open application connections", open.clone());
        let help = "Application connections accepted";
        registry.register("annulus_sidecar_connections_accepted", help, accepted.clone());
        let help = "Application connections that failed because no node was available or the connection limit was reached";
        registry.register("annulus_sidecar_connections_failed", help, failed.clone());
        let help = "Reads that were sent directly to the first replica of their key, and answered there";
        registry.register("annulus_sidecar_reads_routed", help, self.router.routed_reads.clone());
        let help = "Writes that were sent directly to the first replica of their key";
        registry.register("annulus_sidecar_writes_routed", help, self.router.routed_writes.clone());
        registry
    }

    /// Serves applications until `stop` is cancelled, and then finishes in-flight commands.
    pub async fn serve(mut self, stop: CancellationToken) {
        let mut connections = JoinSet::new();
        let mut cleanup = tokio::time::interval(CLEANUP_INTERVAL);
        loop {
            self.metrics.open.set(i64::try_from(connections.len()).unwrap_or(i64::MAX));
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                Some(outcome) = connections.join_next(), if !connections.is_empty() => {
                    // `relay::serve` returns whether a node was available for every request.
                    let was_fully_served = outcome.unwrap_or(false);
                    self.metrics.failed.inc_by(u64::from(!was_fully_served));
                    continue;
                }
                _ = cleanup.tick() => {
                    self.pool.close_idle();
                    self.router.close_idle();
                    continue;
                }
                Some(accepted) = self.incoming.next() => accepted,
            };
            match accepted {
                Ok(application) if connections.len() < self.connections_max => {
                    self.metrics.accepted.inc();
                    let pool = self.pool.clone();
                    let router = self.router.clone();
                    connections.spawn(async move { relay::serve(application, &pool, &router).await });
                }
                Ok(application) => {
                    self.metrics.failed.inc();
                    // The write cannot block, because the socket's send buffer is still empty. The runtime does not know that yet, so
                    // `try_write` would write nothing.
                    let _ = SockRef::from(&application).send(b"-ERR max number of clients reached\r\n");
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
        drop(self.incoming);
        tracing::info!(connections = connections.len(), "stopping: completing commands in progress");
        let all_closed = async { while connections.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(STOP_TIMEOUT, all_closed).await;
    }
}

/// Listens on both the IPv4 and the IPv6 loopback address, because some client libraries resolve `localhost` only to `::1`.
async fn listen_on_loopback(port: u16) -> anyhow::Result<SelectAll<TcpListenerStream>> {
    let bind = async |address: IpAddr| TcpListener::bind((address, port)).await;
    let ipv4 = bind(Ipv4Addr::LOCALHOST.into()).await;
    let ipv4 = ipv4.with_context(|| format!("listening on 127.0.0.1:{port} for applications"))?;
    let ipv6 = bind(Ipv6Addr::LOCALHOST.into()).await;
    if let Err(error) = &ipv6 {
        tracing::info!(%error, port, "not listening on ::1, only on 127.0.0.1");
    }
    Ok(select_all([Some(ipv4), ipv6.ok()].into_iter().flatten().map(TcpListenerStream::new)))
}
