//! `annulus-node serve`: configures a node from its flags and runs it.

use annulus_node::config::{ClientTls, CrossSlotTransactions, Limits, PipelineOrder, RedisSettings};
use annulus_node::memory::{MemoryBudgets, available_bytes, limit_huge_pages};
use annulus_node::node::{self, Identity, Listeners, Resources};
use annulus_node::open_files::FileBudgets;
use annulus_node::quarantine;
use annulus_node::volume::Volume;
use annulus_proto::v1::SignedRing;
use annulus_replication::net::{self, Incoming};
use annulus_replication::storage::{DataDirectory, FjallEngine, FjallOptions};
use annulus_replication::tls::{CustomCertificate, Tls};
use anyhow::Context;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// Flags of `serve`. Each can also be set with an environment variable.
#[derive(clap::Args)]
pub struct Arguments {
    /// Directory for this node's data. It is created if it does not exist, and must not be shared between nodes.
    #[arg(long, env = "ANNULUS_DATA_DIR")]
    data_dir: PathBuf,
    /// UID of the cluster that the node belongs to.
    #[arg(long, env = "ANNULUS_CLUSTER")]
    cluster: Uuid,
    /// Human-readable name of the node.
    #[arg(long, env = "ANNULUS_NAME")]
    name: String,
    /// Address for Redis clients.
    #[arg(long, env = "ANNULUS_RESP", default_value = "127.0.0.1:6379")]
    resp: SocketAddr,
    /// Address for gRPC clients.
    #[arg(long, env = "ANNULUS_GRPC", default_value = "127.0.0.1:7379")]
    grpc: SocketAddr,
    /// Address for the other nodes and the operator.
    #[arg(long, env = "ANNULUS_PEER", default_value = "127.0.0.1:7400")]
    peer: SocketAddr,
    /// Address for /metrics, /healthz, /readyz and /ui.
    #[arg(long, env = "ANNULUS_HTTP", default_value = "127.0.0.1:9090")]
    http: SocketAddr,
    /// Directory with this node's credentials: `ca.crt`, `tls.crt`, `tls.key` and `ring.pub`. Enables mutual TLS with the other
    /// nodes and the operator, and optional TLS for clients. Changed files are reloaded within seconds.
    #[arg(long, env = "ANNULUS_PEER_TLS", value_name = "DIR")]
    peer_tls: Option<PathBuf>,
    /// Directory with a server certificate (`tls.crt` and `tls.key`) to present to clients instead of the one in `--peer-tls`.
    /// Changed files are reloaded within seconds. If they are invalid, the previous certificate stays in use.
    #[arg(long, env = "ANNULUS_CLIENT_TLS", value_name = "DIR", requires = "peer_tls")]
    client_tls: Option<PathBuf>,
    /// Server names for which the certificate in `--client-tls` is presented, such as `*.example.com`. Clients that request
    /// another name get the certificate in `--peer-tls`. Default: all names.
    #[arg(
        long,
        env = "ANNULUS_CLIENT_TLS_NAMES",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "client_tls"
    )]
    client_tls_names: Vec<String>,
    /// Reject clients that do not use TLS.
    #[arg(long, env = "ANNULUS_REQUIRE_CLIENT_TLS", requires = "peer_tls")]
    require_client_tls: bool,
    /// Allow an unencrypted peer port on an address other than loopback. Anyone who can reach that port can read, change and
    /// delete all data.
    #[arg(long, env = "ANNULUS_INSECURE", conflicts_with = "peer_tls")]
    insecure: bool,
    /// Initial ring document, such as the mounted `ConfigMap`. It is used if it is newer than the stored one. Its signature is
    /// read from the file with the same name and the extension `.sig`.
    #[arg(long, env = "ANNULUS_RING_FILE")]
    ring_file: Option<PathBuf>,
    /// Maximum value size, in bytes.
    #[arg(long, env = "ANNULUS_VALUE_BYTES_MAX", default_value_t = Limits::default().value_bytes_max)]
    value_bytes_max: usize,
    /// Maximum size of the hints stored for other nodes, in bytes.
    #[arg(long, env = "ANNULUS_HINT_BYTES_MAX", default_value_t = Limits::default().hint_bytes_max)]
    hint_bytes_max: u64,
    /// Maximum size of the log of changed keys for a continuous archive, in bytes. It never exceeds 2% of the volume.
    #[arg(long, env = "ANNULUS_KEY_LOG_BYTES_MAX", default_value_t = Limits::default().key_log_bytes_max)]
    key_log_bytes_max: u64,
    /// Memory that the node divides among its caches, buffers and clients, in bytes. Default: the container's memory limit or,
    /// without a limit, a quarter of the machine's memory.
    #[arg(long, env = "ANNULUS_MEMORY_BYTES")]
    memory_bytes: Option<u64>,
    /// Maximum number of client connections, RESP and gRPC combined. Default: as many as memory allows, up to 10,000. The hard
    /// limit of open files may lower it.
    #[arg(long, env = "ANNULUS_CONNECTIONS_MAX")]
    connections_max: Option<usize>,
    /// Reject writes when the disk has less free space than this, in bytes. In cache mode, writes may use a quarter of it.
    #[arg(long, env = "ANNULUS_DISK_RESERVE_BYTES", default_value_t = Limits::default().disk_reserve_bytes)]
    disk_reserve_bytes: u64,
    /// Redis ACL file that defines the users. Without it, clients do not have to authenticate.
    #[arg(long, env = "ANNULUS_ACL_FILE")]
    acl_file: Option<PathBuf>,
    /// Grant all permissions to unauthenticated clients, even with an ACL file.
    #[arg(long, env = "ANNULUS_LOGIN_OPTIONAL")]
    login_optional: bool,
    /// How transactions over several hash slots execute.
    #[arg(long, env = "ANNULUS_CROSS_SLOT_TRANSACTIONS", value_enum, default_value_t)]
    cross_slot_transactions: CrossSlotTransactions,
    /// Which of a connection's writes take effect in order. Default: `connection` if cross-slot transactions are `atomic`, otherwise `key`.
    #[arg(long, env = "ANNULUS_PIPELINE_ORDER", value_enum)]
    pipeline_order: Option<PipelineOrder>,
    /// Report `cluster_enabled:0` in `INFO`, for applications and tools that do not support Redis Cluster.
    #[arg(long, env = "ANNULUS_REPORT_STANDALONE")]
    report_standalone: bool,
    /// Refuse `CLUSTER` as a standalone Redis does, for applications that probe for it. Implies `--report-standalone`.
    #[arg(long, env = "ANNULUS_REFUSE_CLUSTER")]
    refuse_cluster: bool,
    /// Do not hold or grant read leases. Every read then queries a quorum, and does not depend on clock rates.
    #[arg(long, env = "ANNULUS_NO_READ_LEASES")]
    no_read_leases: bool,
    /// Fetch values from the replica in this node's zone, and only hashes from other zones. Reads stay linearizable.
    #[arg(long, env = "ANNULUS_ZONE_LOCAL_READS")]
    zone_local_reads: bool,
    /// Size of the block cache, in bytes. Default: a share of `--memory-bytes`.
    #[arg(long, env = "ANNULUS_CACHE_BYTES")]
    cache_bytes: Option<u64>,
    /// Size of the cache for recently read or written objects, in bytes. Default: a share of `--memory-bytes`.
    #[arg(long, env = "ANNULUS_OBJECT_CACHE_BYTES")]
    object_cache_bytes: Option<usize>,
    /// How long the node keeps serving after SIGTERM or SIGINT, in seconds. Kubernetes Services briefly continue to route clients
    /// to a terminating pod, and those connections would otherwise be refused.
    #[arg(long, env = "ANNULUS_STOP_DELAY_SECONDS", default_value_t = 0)]
    stop_delay_seconds: u64,
    /// Exit when standard input is closed, so that the node does not outlive its supervisor.
    #[arg(long = "end-with-stdin", hide = true)]
    exit_with_stdin: bool,
}

/// Runs the node until SIGTERM or SIGINT. `files_max` is the process's limit of open files.
pub async fn run(arguments: Arguments, files_max: usize) -> anyhow::Result<()> {
    let shutdown = CancellationToken::new();
    let stop_delay = Duration::from_secs(arguments.stop_delay_seconds);
    stop_on_signals(&shutdown, stop_delay, arguments.exit_with_stdin)?;
    let memory_bytes = arguments.memory_bytes.unwrap_or_else(available_bytes);
    let memory = MemoryBudgets::new(memory_bytes);
    limit_huge_pages(memory_bytes);
    tracing::info!(mebibytes = memory_bytes >> 20, "memory budget");
    let files = FileBudgets::new(files_max)?;
    let limits = build_limits(&arguments, &memory, &files);
    let tls = load_credentials(&arguments)?;
    if let Some(path) = &arguments.acl_file {
        annulus_redis::check_acl_file(path).context("reading the ACL file")?;
    }
    let defaults = FjallOptions::default();
    let options = FjallOptions {
        cache_bytes: arguments.cache_bytes.unwrap_or(memory.block_cache),
        write_buffer_bytes: memory.memtable_bytes().min(defaults.write_buffer_bytes),
        open_tables_max: files.tables,
        ..defaults
    };
    let Some((directory, engine)) =
        open_usable_volume(&arguments, &options, &files, tls.as_ref(), &shutdown).await?
    else {
        return Ok(());
    };
    // Before the engine splits its data into shards, this callback marks the directory so that older releases refuse to open it.
    let engine = engine.before_split(directory.before_split());
    let resources = Resources::open(Arc::new(engine), &limits, tls).context("starting storage")?;
    let ring = arguments.ring_file.as_deref().and_then(read_ring);
    let identity = Identity {
        cluster: arguments.cluster,
        // The ID of the data directory, which identifies this node in the ring.
        incarnation: directory.incarnation(),
        name: arguments.name.clone(),
    };
    let listeners = listen(&arguments, &files).await?;
    tracing::info!(name = identity.name, incarnation = %identity.incarnation, "node started");
    node::run(identity, limits, listeners, net::tcp_connector(), resources, ring, shutdown).await?;
    tracing::info!("node stopped");
    Ok(())
}

/// Reads the node's credentials. Without credentials, the peer port must be on loopback, or `--insecure` must be set.
fn load_credentials(arguments: &Arguments) -> anyhow::Result<Option<Arc<Tls>>> {
    let address = arguments.peer;
    match &arguments.peer_tls {
        Some(directory) => {
            let names = arguments.client_tls_names.clone();
            let certificate_for_clients =
                arguments.client_tls.clone().map(|directory| CustomCertificate { directory, names });
            let tls = Tls::open(directory.clone(), certificate_for_clients, &arguments.cluster.to_string());
            Ok(Some(tls.context("reading this node's credentials")?))
        }
        None if address.ip().is_loopback() || arguments.insecure => Ok(None),
        None => anyhow::bail!(
            "anyone who can reach {address} could read and delete all data; provide the node's credentials with \
             --peer-tls DIR, or accept the risk with --insecure"
        ),
    }
}

/// Reads a ring document and its signature. A failure is harmless, because the operator and peers also send the ring.
fn read_ring(path: &Path) -> Option<SignedRing> {
    // Resolve the symlinks of the Kubernetes volume first, so that the document and the signature are from the same version.
    let path = path.canonicalize().ok()?;
    let document = std::fs::read(&path).ok()?.into();
    let signature = std::fs::read(path.with_extension("sig")).unwrap_or_default().into();
    Some(SignedRing { document, signature })
}

/// Opens the data directory. If the data is corrupt, belongs to another cluster or has a ring of an earlier data level, the node waits
/// in *quarantine mode*: it serves no clients, and only reports the reason to the operator and to probes. In the last two cases,
/// the operator can end the quarantine by sending a ring.
///
/// Returns `None` if the node is shut down in quarantine mode.
async fn open_usable_volume(
    arguments: &Arguments,
    options: &FjallOptions,
    files: &FileBudgets,
    tls: Option<&Arc<Tls>>,
    shutdown: &CancellationToken,
) -> anyhow::Result<Option<(DataDirectory, FjallEngine)>> {
    let cluster = arguments.cluster;
    loop {
        let unusable = match Volume::open(&arguments.data_dir, cluster, options)? {
            Volume::Usable(directory, engine) => return Ok(Some((directory, engine))),
            Volume::Unusable(unusable) => unusable,
        };
        // Quarantine mode is unnecessary if the ring file already has a suitable ring.
        let initial_ring = arguments.ring_file.as_deref().and_then(read_ring);
        let initial_ring =
            initial_ring.filter(|ring| quarantine::validate_ring(cluster, &unusable.report, tls, ring).is_ok());
        let ring = match initial_ring {
            Some(ring) => ring,
            None => {
                let peer = open_port("the operator", arguments.peer).await?;
                let peer =
                    net::limit_sockets(peer, Arc::new(Semaphore::new(files.peer_sockets + files.client_sockets)));
                let http = open_port("probes", arguments.http).await?;
                let ring = quarantine::run(cluster, &unusable.report, peer, http, tls.cloned(), shutdown).await;
                let Some(ring) = ring else { return Ok(None) };
                ring
            }
        };
        unusable.accept(cluster, &ring).context("storing the ring")?;
    }
}

async fn listen(arguments: &Arguments, files: &FileBudgets) -> anyhow::Result<Listeners> {
    let client_sockets = Arc::new(Semaphore::new(files.client_sockets));
    let peer_sockets = Arc::new(Semaphore::new(files.peer_sockets));
    Ok(Listeners {
        resp: net::limit_sockets(open_port("RESP", arguments.resp).await?, client_sockets.clone()),
        grpc: net::limit_sockets(open_port("gRPC", arguments.grpc).await?, client_sockets),
        peer: net::limit_sockets(open_port("peers", arguments.peer).await?, peer_sockets),
        http: open_port("HTTP", arguments.http).await?,
    })
}

async fn open_port(purpose: &str, address: SocketAddr) -> anyhow::Result<Incoming> {
    let opened = net::tcp_incoming(address).await;
    let (address, incoming) = opened.with_context(|| format!("listening on {address} for {purpose}"))?;
    tracing::info!(%address, what = purpose, "listening");
    Ok(incoming)
}

fn build_limits(arguments: &Arguments, memory: &MemoryBudgets, files: &FileBudgets) -> Limits {
    let bytes = |budget: u64| usize::try_from(budget).unwrap_or(usize::MAX);
    let limits = Limits::default();
    let wanted_connections =
        arguments.connections_max.unwrap_or(memory.connections_max().min(limits.connections_max));
    let connections_max = wanted_connections.min(files.connections_max());
    if connections_max < wanted_connections {
        tracing::warn!(
            connections_max,
            "the hard limit of open files allows fewer client connections; raise it for more"
        );
    }
    Limits {
        value_bytes_max: arguments.value_bytes_max,
        hint_bytes_max: arguments.hint_bytes_max,
        key_log_bytes_max: arguments.key_log_bytes_max,
        connections_max,
        http_connections_max: files.http_connections,
        peer_handshakes_max: files.peer_handshakes_max().min(limits.peer_handshakes_max),
        client_bytes_max: bytes(memory.clients),
        commit_queue_bytes_max: bytes(memory.commit_queue),
        peer_queue_bytes_max: bytes(memory.peers),
        disk_reserve_bytes: arguments.disk_reserve_bytes,
        object_cache_bytes_max: arguments.object_cache_bytes.unwrap_or(bytes(memory.object_cache)),
        read_leases: !arguments.no_read_leases,
        zone_local_reads: arguments.zone_local_reads,
        redis: RedisSettings {
            acl_file: arguments.acl_file.clone(),
            operator_users_file: arguments.peer_tls.as_ref().map(|directory| directory.join("users.acl")),
            // The public keys that verify ServiceAccount tokens, which clients may use as passwords.
            token_keys: arguments.peer_tls.as_ref().map(|directory| directory.join("service-accounts.json")),
            login_optional: arguments.login_optional,
            cross_slot_transactions: arguments.cross_slot_transactions,
            pipeline_order: arguments.pipeline_order,
            report_standalone: arguments.report_standalone || arguments.refuse_cluster,
            refuses_cluster: arguments.refuse_cluster,
            tls: match (&arguments.peer_tls, arguments.require_client_tls) {
                (None, _) => ClientTls::None,
                (Some(_), false) => ClientTls::Optional,
                (Some(_), true) => ClientTls::Required,
            },
        },
        ..limits
    }
}

/// Returns a future that completes on SIGTERM or SIGINT.
pub fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Cancels `shutdown` when `delay` has passed after SIGTERM or SIGINT. With `exit_with_stdin`, also cancels it as soon as standard
/// input is closed.
fn stop_on_signals(shutdown: &CancellationToken, delay: Duration, exit_with_stdin: bool) -> anyhow::Result<()> {
    let stop_signal = stop_signal()?;
    let stop = shutdown.clone();
    tokio::spawn(async move {
        stop_signal.await;
        if !delay.is_zero() {
            tracing::info!(?delay, "stopping soon: clients may still be routed to this node");
            tokio::time::sleep(delay).await;
        }
        tracing::info!("stopping: completing client requests");
        stop.cancel();
    });
    if exit_with_stdin {
        let stop = shutdown.clone();
        // Use a dedicated thread, because a read of standard input cannot be cancelled and must not block the runtime's shutdown.
        std::thread::spawn(move || {
            let mut sink = [0; 64];
            while matches!(std::io::Read::read(&mut std::io::stdin(), &mut sink), Ok(read) if read > 0) {}
            stop.cancel();
        });
    }
    Ok(())
}
