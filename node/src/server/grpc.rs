//! The gRPC front end: `annulus.v1.KeyValue`, `grpc.health.v1.Health` and reflection.
//!
//! A get returns all siblings (concurrent values) and the causal context for the next put, as `ANNULUS GET` does over RESP.
//! Both protocols have the same users and permissions. The health and reflection services need no authentication, because
//! they reveal only the node's readiness and the API definition.

mod access;
mod connection;
mod convert;
mod health;
mod memory_limit;
mod service;
mod status;

use super::limited_connection::LimitedConnection;
use super::metrics::Metrics;
use annulus_proto::DESCRIPTORS;
use annulus_proto::v1::key_value_server::KeyValueServer;
use annulus_redis::Acl;
use annulus_redis::clients::connection_limiter::ConnectionPermit;
use annulus_redis::store::KeyValue;
use annulus_replication::net::{BoxedIo, Incoming};
use connection::Client;
use futures::{StreamExt, stream};
use memory_limit::MemoryLimited;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Error as ReflectionError;

/// Allowance for the fields of a request other than its value, such as the key and the context, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 192 << 10;
/// Maximum size of a health or reflection request. Such a request contains only a name, such as that of a service.
const ANONYMOUS_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of concurrent requests on one connection.
const STREAMS_MAX: u32 = 1024;
/// Idle time after which a connection is sent a keepalive ping.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Builds the services. Fails if the protobuf descriptors embedded in the binary cannot be parsed.
fn routes(store: Arc<dyn KeyValue>, acl: Arc<Acl>, metrics: &Metrics) -> Result<Routes, ReflectionError> {
    let limits = store.limits();
    let request_timeout = limits.request_timeout;
    // A message may contain several values, for several keys or for the siblings of one key. So use the size limits of a RESP
    // connection's buffers, and raise them if one value of the maximum size would not fit.
    let request_bytes_max =
        limits.connection_request_bytes_max.max(limits.value_bytes_max + MESSAGE_OVERHEAD_BYTES);
    let siblings_bytes_max = limits.connection_reply_bytes_max.max(limits.value_bytes_max);
    let health = HealthServer::new(health::Health::new(store.clone()));
    let health = health.max_decoding_message_size(ANONYMOUS_MESSAGE_BYTES_MAX);
    let service =
        KeyValueServer::new(service::Service::new(store, metrics.client_metrics.clone(), siblings_bytes_max))
            .max_decoding_message_size(request_bytes_max);
    let service = MemoryLimited::new(service, metrics.client_metrics.memory.clone(), request_timeout);
    // Authentication is the outer layer, so that the body of an unauthenticated request is never read.
    let service =
        InterceptedService::new(service, access::Authentication::new(acl, metrics.client_metrics.clone()));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .with_service_name("annulus.v1.KeyValue")
            .with_service_name("grpc.health.v1.Health")
    };
    Ok(Routes::new(service)
        .add_service(health)
        .add_service(reflection().build_v1()?.max_decoding_message_size(ANONYMOUS_MESSAGE_BYTES_MAX))
        .add_service(reflection().build_v1alpha()?.max_decoding_message_size(ANONYMOUS_MESSAGE_BYTES_MAX)))
}

/// Serves the services on all incoming connections until `shutdown` is cancelled, and then finishes in-flight requests.
///
/// # Errors
/// Fails at startup if the descriptors cannot be parsed.
pub async fn serve(
    incoming: Incoming,
    store: Arc<dyn KeyValue>,
    acl: Arc<Acl>,
    metrics: Metrics,
    shutdown: CancellationToken,
) -> Result<(), GrpcError> {
    let client_metrics = &metrics.client_metrics;
    let limits = store.limits();
    let routes = routes(store.clone(), acl, &metrics)?;
    let connections = TaskTracker::new();
    let mut incoming = pin!(incoming.take_until(shutdown.cancelled()));
    while let Some(accepted) = incoming.next().await {
        let Ok(io) = accepted else { continue };
        let new_client = |io: &BoxedIo, permit: &Arc<ConnectionPermit>| {
            Client::new(io.addresses().remote, permit.clone(), client_metrics)
        };
        match LimitedConnection::new(io, &client_metrics.limiter, limits.stalled_client_timeout, new_client) {
            Some(connection) => {
                // Connections that were opened together should not all reconnect together.
                let age = limits.grpc_connection_age.mul_f64(1.0 + rand::random::<f64>());
                connections.spawn(serve_connection(connection, routes.clone(), age, shutdown.clone()));
            }
            // The node has reached its connection limit.
            None => _ = client_metrics.rejected_connections.fetch_add(1, Relaxed),
        }
    }
    connections.close();
    connections.wait().await;
    Ok(())
}

/// Serves a connection. After `age`, sends GOAWAY: the client opens a new connection, which may reach a node that has joined since,
/// and its calls in flight finish on the old one. Each connection has its own server, because tonic has one age for all.
async fn serve_connection(
    connection: LimitedConnection<Client>,
    routes: Routes,
    age: Duration,
    shutdown: CancellationToken,
) {
    let closed = connection.client.closed.clone();
    let go_away = async {
        tokio::select! {
            () = sleep(age) => {}
            () = shutdown.cancelled() => {}
            () = closed.cancelled() => {}
        }
    };
    // The server would shut down at the end of the stream.
    let incoming = stream::iter([Ok::<_, Infallible>(connection)]).chain(stream::pending());
    let server = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_adaptive_window(Some(true))
        .add_routes(routes);
    if let Err(error) = server.serve_with_incoming_shutdown(incoming, go_away).await {
        tracing::debug!(%error, "a gRPC connection has failed");
    }
}

/// Error from serving the gRPC front end.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    /// The descriptors embedded in the binary cannot be parsed.
    #[error("service descriptors: {0}")]
    Descriptors(#[from] ReflectionError),
}
