//! The HTTP front end: metrics for Prometheus, health probes for Kubernetes, and a web page that shows the ring. If Redis clients
//! must authenticate, so must visitors of the page.

mod ring_page;
mod top;
mod walk;

use super::auth;
use super::limited_connection::LimitedConnection;
use super::metrics::Metrics;
use crate::services::ClusterStatistics;
use annulus_redis::clients::connection_limiter::ConnectionLimiter;
use annulus_redis::store::Health;
use annulus_redis::{Acl, User};
use annulus_replication::net::{self, Incoming};
use axum::body::Body;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::serve::{IncomingStream, Listener};
use axum::{Extension, Router};
use futures::StreamExt;
use futures::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use top::Top;
use walk::Walk;

const METRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Content security policy of the page, which loads nothing from other origins.
const PAGE_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'";

/// Serves HTTP on all incoming connections until `shutdown` is cancelled, and then finishes in-flight requests.
pub async fn serve(
    incoming: Incoming,
    store: Arc<dyn ClusterStatistics>,
    acl: Arc<Acl>,
    metrics: Metrics,
    shutdown: CancellationToken,
) {
    let connections_max = store.limits().http_connections_max;
    serve_routes(incoming, router(store, acl, metrics), connections_max, shutdown).await;
}

/// Serves `routes` until `shutdown` is cancelled. At the connection limit, the oldest connection is closed, so that
/// probes always get through.
pub fn serve_routes(
    incoming: Incoming,
    routes: Router,
    connections_max: usize,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let incoming = net::limit_sockets(incoming, Arc::new(Semaphore::new(2 * connections_max)));
        let limiter = ConnectionLimiter::new(connections_max);
        let service = routes.into_make_service_with_connect_info::<RemoteAddress>();
        let server = axum::serve(Connections { incoming, limiter }, service);
        // The result is always `Ok`, because `Connections::accept` handles errors itself.
        let _ = server.with_graceful_shutdown(shutdown.cancelled_owned()).await;
    })
}

/// Builds the routes `/metrics`, `/healthz`, `/readyz`, and `/ui` with its data.
fn router(store: Arc<dyn ClusterStatistics>, acl: Arc<Acl>, metrics: Metrics) -> Router {
    let ui_routes = Router::new()
        .route("/ui", get(async || ([(header::CONTENT_SECURITY_POLICY, PAGE_POLICY)], ring_page::html())))
        .route("/ui/ring.json", get(ring_json))
        .route("/ui/top.json", get(top_json))
        .route("/ui/doctor.json", get(doctor_json))
        .route("/ui/partition.json", get(partition_json))
        .route("/ui/key.json", post(key_json))
        .route_layer(middleware::from_fn_with_state((acl, metrics.clone()), require_login));
    let metrics_handler = move || std::future::ready(metrics_response(metrics.encode()));
    Router::new()
        .merge(ui_routes)
        .route("/", get(async || Redirect::temporary("/ui")))
        .route("/metrics", get(metrics_handler))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .with_state(store)
}

/// Checks HTTP Basic credentials against the ACL. A rejection makes browsers prompt for a user name and password.
async fn require_login(
    State((acl, metrics)): State<(Arc<Acl>, Metrics)>,
    mut request: Request,
    next: Next,
) -> Response {
    let authorization = request.headers().get(header::AUTHORIZATION).map(|value| value.as_bytes());
    let remote_address = request
        .extensions()
        .get::<ConnectInfo<RemoteAddress>>()
        .and_then(|ConnectInfo(RemoteAddress(address))| *address);
    if let Some(login) =
        auth::authenticate(&acl, &metrics.client_metrics.audit, "http", remote_address, authorization)
    {
        request.extensions_mut().insert(login.user);
        return next.run(request).await;
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"Annulus\", charset=\"UTF-8\"")];
    (StatusCode::UNAUTHORIZED, challenge, "log in as a user of this cluster\n").into_response()
}

/// Converts encoded metrics to an HTTP response for Prometheus.
pub fn metrics_response(encoded: Result<String, std::fmt::Error>) -> Response {
    match encoded {
        Ok(body) => ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn readyz(State(store): State<Arc<dyn ClusterStatistics>>) -> Response {
    let overview = store.overview();
    if overview.ready {
        return "ready\n".into_response();
    }
    let reason = match store.ring() {
        None => String::from("not ready: no ring has been received yet\n"),
        Some(view) if view.ring().member_by_incarnation(overview.incarnation).is_none() => {
            format!("not ready: the ring of epoch {} does not include this node\n", view.epoch())
        }
        Some(_) if store.health() == Health::Unready => {
            String::from("not ready: its storage hangs or fails, or it cannot connect to any member\n")
        }
        Some(view) => format!("not ready: starting up or shutting down, at epoch {}\n", view.epoch()),
    };
    (StatusCode::SERVICE_UNAVAILABLE, reason).into_response()
}

async fn ring_json(State(store): State<Arc<dyn ClusterStatistics>>) -> Response {
    let stats = store.node_statistics().await;
    let page = ring_page::describe(store.ring().as_deref(), &store.overview(), &stats, &store.pod_locations());
    axum::Json(page).into_response()
}

async fn top_json(
    State(store): State<Arc<dyn ClusterStatistics>>,
    Extension(user): Extension<Arc<User>>,
) -> Response {
    let busiest = store.hot_keys().busiest().await;
    axum::Json(Top::new(&busiest, &user, store.ring().as_deref(), &store.overview())).into_response()
}

async fn doctor_json(
    State(store): State<Arc<dyn ClusterStatistics>>,
    Extension(user): Extension<Arc<User>>,
) -> Response {
    axum::Json(store.diagnose(&*user).await).into_response()
}

#[derive(serde::Deserialize)]
struct PartitionQuery {
    number: u32,
}

async fn partition_json(
    State(store): State<Arc<dyn ClusterStatistics>>,
    Query(query): Query<PartitionQuery>,
) -> Response {
    walk_response(store.ring().and_then(|view| Walk::of_partition(&view, query.number)))
}

/// Locates the key in the request's body. In a URL, the key would appear in the logs of proxies.
async fn key_json(
    State(store): State<Arc<dyn ClusterStatistics>>,
    Extension(user): Extension<Arc<User>>,
    body: Body,
) -> Response {
    let bytes_max = store.limits().key_bytes_max;
    let Ok(key) = axum::body::to_bytes(body, bytes_max).await else {
        return (StatusCode::PAYLOAD_TOO_LARGE, format!("key too large: the limit is {bytes_max} bytes\n"))
            .into_response();
    };
    match user.authorize_locating(key.clone()) {
        Ok(()) => walk_response(store.ring().and_then(|view| Walk::of_key(&view, &key))),
        Err(error) => (StatusCode::FORBIDDEN, format!("{error}\n")).into_response(),
    }
}

fn walk_response(walk: Option<Walk>) -> Response {
    walk.map(axum::Json)
        .ok_or((StatusCode::NOT_FOUND, "no such partition, or no ring has been received yet\n"))
        .into_response()
}

/// The remote address of a request.
#[derive(Clone, Copy, Debug)]
struct RemoteAddress(Option<SocketAddr>);

/// Adapts a stream of connections to axum's `Listener`.
struct Connections {
    incoming: Incoming,
    limiter: Arc<ConnectionLimiter>,
}

impl Connected<IncomingStream<'_, Connections>> for RemoteAddress {
    fn connect_info(stream: IncomingStream<'_, Connections>) -> Self {
        *stream.remote_addr()
    }
}

impl Listener for Connections {
    // `()`: HTTP keeps no state per connection.
    type Io = LimitedConnection<()>;
    type Addr = RemoteAddress;

    async fn accept(&mut self) -> (LimitedConnection<()>, RemoteAddress) {
        loop {
            match self.incoming.next().await {
                Some(Ok(io)) => {
                    let remote = RemoteAddress(io.addresses().remote);
                    // The limiter evicts only unauthenticated connections. HTTP authenticates requests, not connections, so any
                    // connection can be evicted to admit a new one, and there is no login timeout.
                    let login_timeout = Duration::MAX;
                    if let Some(limited) = LimitedConnection::new(io, &self.limiter, login_timeout, |_, _| ()) {
                        return (limited, remote);
                    }
                }
                Some(Err(error)) => tracing::warn!(%error, "cannot accept an HTTP connection"),
                // The listener is closed. Open connections are served until shutdown.
                None => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<RemoteAddress> {
        Ok(RemoteAddress(None))
    }
}
