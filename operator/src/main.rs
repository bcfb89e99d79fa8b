//! The `annulus-operator` binary. `run` reconciles clusters, `crd` prints the CRDs, and `check` verifies that the operator
//! can list clusters.

use annulus_operator::api_server::{self, LastResponseTime, describe_error};
use annulus_operator::build::{Defaults, NODE_USER};
use annulus_operator::controller::Operator;
use annulus_operator::http::{self, HttpState};
use annulus_operator::leader::{LEASE_REQUEST_TIMEOUT, Leadership};
use annulus_operator::{check, crd};
use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use k8s_openapi::apimachinery::pkg::version::Info;
use kube::{Client, Config};
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Timeout for requests to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between attempts to reach the API server at startup.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Parser)]
#[command(name = "annulus-operator", version = annulus_version::full(), about = "Runs Annulus clusters on Kubernetes")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the operator, which reconciles KeyValueClusters and KeyValueUsers.
    Run(Box<Run>),
    /// Print the CRDs as YAML.
    Crd,
    /// Check that the KeyValueCluster CRD is installed and that this account may list the resource.
    Check(Scope),
}

#[derive(Args)]
struct Scope {
    /// Comma-separated namespaces to watch (default: all namespaces).
    #[arg(long, env = "ANNULUS_WATCH_NAMESPACES", value_delimiter = ',')]
    namespaces: Vec<String>,
}

impl Scope {
    fn namespaces(self) -> BTreeSet<String> {
        self.namespaces.into_iter().filter(|namespace| !namespace.is_empty()).collect()
    }
}

#[derive(Args)]
struct Run {
    #[command(flatten)]
    scope: Scope,
    /// Default node image, for clusters that do not set spec.image.
    #[arg(long, env = "ANNULUS_NODE_IMAGE")]
    node_image: Option<String>,
    /// User and group ID that nodes run as. With 0, none is set, so that a platform such as OpenShift can assign one per
    /// namespace.
    #[arg(long, env = "ANNULUS_NODE_USER", default_value_t = NODE_USER, value_parser = clap::value_parser!(i64).range(0..))]
    node_user: i64,
    /// Comma-separated storage classes with the reclaim policy Retain in which the temporary volumes of checks are freed.
    #[arg(long, env = "ANNULUS_FREE_CHECK_VOLUMES_IN", value_delimiter = ',')]
    free_check_volumes_in: Vec<String>,
    /// Namespace of the leader election Lease (default: the operator's namespace).
    #[arg(long, env = "ANNULUS_LEASE_NAMESPACE")]
    lease_namespace: Option<String>,
    /// Name of the leader election Lease.
    #[arg(long, env = "ANNULUS_LEASE_NAME", default_value = "annulus-operator")]
    lease_name: String,
    /// Listen address for /metrics, /healthz and /readyz. `[::]` listens on all IPv6 and IPv4 addresses.
    #[arg(long, env = "ANNULUS_HTTP", default_value = "[::]:8080")]
    http: SocketAddr,
    /// Interval at which a cluster is reconciled even if nothing has changed, in seconds.
    #[arg(long, env = "ANNULUS_RESYNC_SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    resync_seconds: u64,
    /// Timeout for requests to nodes, in milliseconds.
    #[arg(long, env = "ANNULUS_NODE_TIMEOUT_MS", default_value_t = 1500, value_parser = clap::value_parser!(u64).range(50..))]
    node_timeout_ms: u64,
    /// Log format.
    #[arg(long, env = "ANNULUS_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    annulus_version::init(annulus_version::source_commit!());
    // If a sandbox forbids this, the current limit is enough for all but the largest clusters.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    // Ignoring this variable would make the operator manage the clusters of all namespaces.
    anyhow::ensure!(
        non_empty(std::env::var("ANNULUS_WATCH_NAMESPACE").ok()).is_none(),
        "ANNULUS_WATCH_NAMESPACE was removed; set ANNULUS_WATCH_NAMESPACES instead"
    );
    match Cli::parse().command {
        Command::Crd => {
            anstream::print!("{}", crd::yaml()?.join("---\n"));
            Ok(())
        }
        Command::Check(scope) => {
            let client = Client::try_default().await.context("cannot connect to the API server")?;
            let cluster_count = check::check(client, &scope.namespaces()).await?;
            anstream::println!(
                "the API server serves the KeyValueCluster resource; clusters found: {cluster_count}"
            );
            Ok(())
        }
        Command::Run(options) => run_operator(*options).await,
    }
}

/// Treats an empty value, as from an empty environment variable, as unset.
fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

async fn run_operator(options: Run) -> anyhow::Result<()> {
    init_logging(options.log_format);
    let stopped = shutdown_signal()?;

    let config = Config::infer().await.context("cannot determine how to reach the API server")?;
    let state = HttpState::default();
    // Readiness and leader election use the time of the last response to a Lease request. Responses to `client` do not count.
    let client = api_server::client(config.clone(), REQUEST_TIMEOUT, &LastResponseTime::default());
    let client = client.context("cannot connect to the API server")?;
    let lease_client = api_server::client(config, LEASE_REQUEST_TIMEOUT, &state.last_response_time);
    let lease_client = lease_client.context("cannot connect to the API server")?;
    let listener =
        http::listen(options.http).await.with_context(|| format!("cannot listen on {}", options.http))?;
    let serving = tokio::spawn(http::serve(listener, state.clone(), stopped.clone()));
    let version = tokio::select! {
        version = wait_for_api_server(&client) => version,
        () = stopped.clone() => return Ok(()),
    };
    tracing::info!(version = annulus_version::full(), kubernetes = version.git_version, "operator started");
    state.ready.store(true, Ordering::Relaxed);

    run_as_leader(options, client, lease_client, &state, stopped).await?;
    serving.await.context("the HTTP server failed")?;
    tracing::info!("operator stopped");
    Ok(())
}

/// Waits until the API server responds, and returns its version. Retrying here avoids the kubelet's restart backoff.
async fn wait_for_api_server(client: &Client) -> Info {
    loop {
        match client.apiserver_version().await {
            Ok(version) => return version,
            Err(error) => tracing::warn!(error = describe_error(&error), "the API server is not responding"),
        }
        tokio::time::sleep(CONNECT_RETRY_INTERVAL).await;
    }
}

/// Runs leader election and, after acquiring the lease, reconciles clusters until `stopped` completes. Fails if the
/// lease is lost or cannot be acquired.
async fn run_as_leader(
    options: Run,
    client: Client,
    lease_client: Client,
    state: &HttpState,
    stopped: ShutdownSignal,
) -> anyhow::Result<()> {
    let own_namespace = client.default_namespace().to_owned();
    let namespace = non_empty(options.lease_namespace).unwrap_or_else(|| own_namespace.clone());
    let identity = non_empty(std::env::var("POD_NAME").ok());
    let identity = identity.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
    let metrics = &state.metrics;
    let last_response_time = state.last_response_time.clone();
    let leadership =
        Leadership::start(lease_client, last_response_time, &namespace, &options.lease_name, &identity);
    let mut leadership = leadership.await.context("cannot read or create the lease")?;
    tracing::info!(lease = options.lease_name, namespace, identity, "waiting for the lease");
    let (is_leader, mut has_lease_failed) = tokio::select! {
        acquired = leadership.acquire() => (acquired, !acquired),
        () = stopped.clone() => (false, false),
    };
    if is_leader {
        tracing::info!("became the leader");
        metrics.set_leader(true);
        let defaults = Defaults {
            node_image: non_empty(options.node_image),
            operator_namespace: own_namespace,
            user: Some(options.node_user).filter(|user| *user > 0),
        };
        let node_timeout = Duration::from_millis(options.node_timeout_ms);
        let mut operator = Operator::new(client, node_timeout, defaults, metrics.clone());
        operator.resync_interval = Duration::from_secs(options.resync_seconds);
        operator.free_check_volumes_in = options.free_check_volumes_in;
        operator.namespaces = options.scope.namespaces();
        let controller = Arc::new(operator).run(stopped);
        // If the lease is lost, cancel running reconciliations immediately, because another operator may now be the leader.
        has_lease_failed = tokio::select! {
            () = controller => false,
            () = leadership.wait_until_lost() => true,
        };
        metrics.set_leader(false);
    }
    leadership.release().await;
    if has_lease_failed {
        anyhow::bail!("the lease was lost or cannot be acquired; exiting to restart");
    }
    Ok(())
}

/// A cloneable future that completes when the operator receives SIGTERM or SIGINT.
type ShutdownSignal = Shared<BoxFuture<'static, ()>>;

fn shutdown_signal() -> anyhow::Result<ShutdownSignal> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown_signal = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("shutting down");
    };
    Ok(shutdown_signal.boxed().shared())
}

fn init_logging(format: LogFormat) {
    let filter: Option<Targets> = std::env::var("RUST_LOG").ok().and_then(|filter| filter.parse().ok());
    let filter = filter
        .unwrap_or_else(|| Targets::new().with_default(Level::INFO).with_target("kube_runtime", Level::WARN));
    let use_color = std::io::stderr().is_terminal();
    let output = tracing_subscriber::fmt::layer().with_ansi(use_color).with_writer(std::io::stderr);
    // Only the filter may set a maximum log level. If another layer set a higher maximum, each disabled log
    // message of a library would have to be matched against the filter.
    match format {
        LogFormat::Text => tracing_subscriber::registry().with(output).with(filter).init(),
        LogFormat::Json => tracing_subscriber::registry().with(output.json()).with(filter).init(),
    }
}

/// Checks that the command lines of earlier releases still work.
#[test]
fn command_line_is_compatible_with_earlier_releases() {
    released::check_compatibility(<Cli as clap::CommandFactory>::command());
}

#[cfg(test)]
#[path = "../../tests/released/command_line.rs"]
mod released;
