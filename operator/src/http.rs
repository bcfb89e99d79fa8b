//! The operator's HTTP endpoints: `/metrics`, `/healthz` and `/readyz`.

use crate::api_server::LastResponseTime;
use crate::metrics::Metrics;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// A connection is closed once this many newer ones have been accepted, so that idle connections cannot block probes.
const CONNECTIONS_MAX: usize = 64;
/// The operator becomes unready if the API server has not responded for this long.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(30);
/// Backoff after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The state that the endpoints report.
#[derive(Clone, Debug, Default)]
pub struct HttpState {
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// Whether the API server has responded at least once. Readiness does not require winning the leader election.
    pub ready: Arc<AtomicBool>,
    /// When the API server last responded.
    pub last_response_time: LastResponseTime,
}

/// Binds the HTTP listener. `[::]` listens on all IPv6 and IPv4 addresses.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        // Fall back to IPv4 on a host without IPv6.
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    }
}

/// Serves the endpoints until `stop` completes.
pub async fn serve(listener: TcpListener, state: HttpState, stop: impl Future<Output = ()> + Send + 'static) {
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", get(ready))
        .with_state(state);
    let mut connections = JoinSet::new();
    let mut abort_handles = VecDeque::new();
    let mut stop = pin!(stop);
    loop {
        let accepted = tokio::select! {
            () = &mut stop => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let service = TowerToHyperService::new(router.clone());
        abort_handles
            .push_back(connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service)));
        if abort_handles.len() > CONNECTIONS_MAX {
            abort_handles.pop_front().inspect(tokio::task::AbortHandle::abort);
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn metrics(State(state): State<HttpState>) -> Response {
    const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    match state.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn ready(State(state): State<HttpState>) -> Response {
    let message = match state.last_response_time.age() {
        _ if !state.ready.load(Ordering::Relaxed) => "the API server has not responded yet\n".to_owned(),
        age if age > RESPONSE_AGE_MAX => format!("the API server has not responded for {} s\n", age.as_secs()),
        _ => return "ready\n".into_response(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn idle_connections_do_not_block_probes() {
        let listener = listen("[::]:0".parse().unwrap()).await.unwrap();
        let address = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port());
        tokio::spawn(serve(listener, HttpState::default(), std::future::pending()));
        let mut idle = Vec::new();
        for _ in 0..3 * CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let mut probe = TcpStream::connect(address).await.unwrap();
        probe.write_all(b"GET /healthz HTTP/1.1\r\nHost: operator\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        probe.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("alive\n"), "{response}");
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0, "the oldest connection must be closed");
    }
}
