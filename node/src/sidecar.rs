//! `annulus-node sidecar`: a proxy to the store on localhost.

use crate::serve::stop_signal;
use annulus_node::net;
use annulus_node::server::http;
use annulus_sidecar::{Arguments, Sidecar};
use anyhow::Context;
use axum::Router;
use axum::routing::get;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Maximum number of connections for probes and metrics.
const HTTP_CONNECTIONS_MAX: usize = 16;

/// Runs the sidecar until SIGTERM or SIGINT.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let (stop_signal, on_signal) = (stop_signal()?, stop.clone());
    tokio::spawn(async move {
        stop_signal.await;
        on_signal.cancel();
    });
    let (port, http) = (arguments.port, arguments.http);
    let sidecar = Sidecar::listen(arguments).await?;
    let (address, probes) =
        net::tcp_incoming(http).await.with_context(|| format!("listening on {http} for probes"))?;
    tokio::spawn(http::serve_routes(probes, pages(sidecar.metrics()), HTTP_CONNECTIONS_MAX, stop.clone()));
    tracing::info!(port, http = %address, "the store is available on localhost");
    sidecar.serve(stop).await;
    Ok(())
}

/// Returns the HTTP routes. `/healthz` reports only that the sidecar is listening, because an outage of the store must not
/// terminate the application's pods.
fn pages(registry: Registry) -> Router {
    let registry = Arc::new(registry);
    let metrics = move || {
        let mut text = String::new();
        let encoded = prometheus_client::encoding::text::encode(&mut text, &registry);
        std::future::ready(http::metrics_response(encoded.map(|()| text)))
    };
    Router::new().route("/healthz", get(async || "ok\n")).route("/metrics", get(metrics))
}
