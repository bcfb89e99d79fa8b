//! `annulus-node sidecar`: a proxy that listens on localhost in an application's pod, and forwards its commands to the cluster.

use crate::subcommands::serve::stop_signal;
use annulus_node::server::http;
use annulus_replication::net;
use annulus_sidecar::{Arguments, Sidecar};
use anyhow::Context;
use axum::Router;
use axum::routing::get;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Maximum number of connections for probes and metrics.
const HTTP_CONNECTIONS_MAX: usize = 16;

/// Runs the sidecar until SIGTERM or SIGINT. `files_max` is the process's limit of open files.
pub async fn run(arguments: Arguments, files_max: usize) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let stop_signal = stop_signal()?;
    let on_signal = stop.clone();
    tokio::spawn(async move {
        stop_signal.await;
        on_signal.cancel();
    });
    let port = arguments.port;
    let http_address = arguments.http;
    let sidecar = Sidecar::listen(arguments, files_max).await?;
    let (bound_address, http_connections) = net::tcp_incoming(http_address)
        .await
        .with_context(|| format!("listening on {http_address} for probes"))?;
    tokio::spawn(http::serve_routes(
        http_connections,
        routes(sidecar.metrics()),
        HTTP_CONNECTIONS_MAX,
        stop.clone(),
    ));
    tracing::info!(port, http = %bound_address, "the store is available on localhost");
    sidecar.serve(stop).await;
    Ok(())
}

/// Returns the HTTP routes. `/healthz` reports only that the sidecar is listening, because an outage of the cluster must not
/// terminate the application's pods.
fn routes(registry: Registry) -> Router {
    let registry = Arc::new(registry);
    let metrics = move || {
        let mut text = String::new();
        let encoded = prometheus_client::encoding::text::encode(&mut text, &registry);
        std::future::ready(http::metrics_response(encoded.map(|()| text)))
    };
    Router::new().route("/healthz", get(async || "ok\n")).route("/metrics", get(metrics))
}
