//! Quarantine mode, for a node whose data is unusable, for example because it is corrupt or belongs to another cluster. The node stays
//! up and answers the operator and Kubernetes probes, but serves neither clients nor peers. A [`Report`] says why the data is
//! unusable.
//!
//! The node can *adopt* data of another cluster: it assigns the data to its own cluster, and leaves quarantine mode. For this, the
//! operator must send a ring (the document that lists the members) that descends from the ring stored with the data.
//! Data whose ring has an earlier data level leaves quarantine mode in the same way.

use crate::config::Limits;
use crate::control::{RING_BYTES_MAX, check_role};
use crate::server::http::serve_routes;
use crate::volume::Report;
use annulus_pki::Role;
use annulus_proto::v1::control_server::{Control, ControlServer};
use annulus_proto::v1::{
    GetRingRequest, GetRingResponse, InstallRingRequest, InstallRingResponse, NodeStatus, Quarantine, SignedRing,
    StatusRequest,
};
use annulus_replication::net::Incoming;
use annulus_replication::tasks::Tasks;
use annulus_replication::tls::Tls;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use bytes::Bytes;
use dynamo::ring::from_json;
use futures::StreamExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use uuid::Uuid;

/// Maximum number of connections for probes.
const PROBE_CONNECTIONS_MAX: usize = 64;
/// How long in-flight requests may take to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers the operator and probes until the operator sends a ring with which the data can be adopted, and returns that ring.
/// Returns `None` if `shutdown` is cancelled first.
pub fn run<'a>(
    cluster: Uuid,
    report: &'a Report,
    peer_listener: Incoming,
    http_listener: Incoming,
    tls: Option<Arc<Tls>>,
    shutdown: &'a CancellationToken,
) -> BoxFuture<'a, Option<SignedRing>> {
    Box::pin(async move {
        tracing::error!(
            reason = report.reason.as_str_name(),
            "this node is not serving requests: {}",
            report.message
        );
        let background = Tasks::default();
        let stop = background.stop_token().clone();
        let mut tasks = JoinSet::new();
        // The peer port must be free when this function returns, because the node then binds it again. `port_closed` signals that it is
        // free: the listener owns `port_guard`, so dropping the listener cancels the token.
        let port_closed = CancellationToken::new();
        let port_guard = port_closed.clone().drop_guard();
        let peer_listener: Incoming = Box::pin(peer_listener.map(move |connection| {
            let _owned = &port_guard;
            connection
        }));
        let peer_listener = match &tls {
            Some(tls) => {
                background.spawn("credentials-reload", tls, Tls::reload_periodically);
                tls.accept_members(peer_listener, Limits::default().peer_handshakes_max)
            }
            None => peer_listener,
        };
        // Probes see that the process is alive but not ready. The HTTP port is closed when `serve_routes` returns.
        let not_ready = (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {}\n", report.message));
        let probes = Router::new().route("/healthz", get(async || "ok\n")).fallback(not_ready);
        tasks.spawn(serve_routes(http_listener, probes, PROBE_CONNECTIONS_MAX, stop.clone()));
        let (valid_rings_tx, mut valid_rings) = mpsc::channel(1);
        let service = Service { cluster, report: report.clone(), tls, valid_rings_tx };
        let service = ControlServer::new(service).max_decoding_message_size(RING_BYTES_MAX);
        let server = tonic::transport::Server::builder().add_service(service);
        let stopped = stop.clone();
        tasks.spawn(async move {
            let served = server.serve_with_incoming_shutdown(peer_listener, stopped.cancelled_owned()).await;
            if let Err(error) = served {
                tracing::warn!(%error, "the peer server stopped");
            }
        });
        let ring = tokio::select! {
            () = shutdown.cancelled() => None,
            ring = valid_rings.recv() => ring,
        };
        stop.cancel();
        let all_finished = async { while tasks.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, all_finished).await;
        tasks.shutdown().await;
        port_closed.cancelled().await;
        ring
    })
}

struct Service {
    cluster: Uuid,
    report: Report,
    tls: Option<Arc<Tls>>,
    /// Passes the rings with which the data can be adopted to [`run`].
    valid_rings_tx: mpsc::Sender<SignedRing>,
}

#[tonic::async_trait]
impl Control for Service {
    async fn install_ring(
        &self,
        request: Request<InstallRingRequest>,
    ) -> Result<Response<InstallRingResponse>, Status> {
        check_role(&request, Role::Operator)?;
        let ring = request.into_inner().ring.unwrap_or_default();
        validate_ring(self.cluster, &self.report, self.tls.as_ref(), &ring)
            .map_err(Status::failed_precondition)?;
        // One ring is enough, so a full channel is not an error.
        let _ = self.valid_rings_tx.try_send(ring);
        // Epoch 0 means that no ring is installed yet.
        Ok(Response::new(InstallRingResponse { epoch: 0 }))
    }

    async fn get_ring(&self, request: Request<GetRingRequest>) -> Result<Response<GetRingResponse>, Status> {
        check_role(&request, Role::Operator)?;
        Ok(Response::new(GetRingResponse { ring: self.report.ring.clone() }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<NodeStatus>, Status> {
        // `incarnation` is the UUID of the data directory.
        let Report { reason, message, incarnation, cluster, ring } = &self.report;
        let id_bytes = |id: &Option<Uuid>| id.map(|id| Bytes::copy_from_slice(id.as_bytes())).unwrap_or_default();
        let stored_ring = ring.as_ref().and_then(|ring| from_json(&ring.document).ok());
        Ok(Response::new(NodeStatus {
            cluster: id_bytes(cluster),
            incarnation: id_bytes(incarnation),
            version: String::from(annulus_version::VERSION),
            commit: String::from(annulus_version::commit()),
            credentials: self.tls.as_ref().map(|tls| tls.fingerprint()).unwrap_or_default(),
            certificate_error: self.tls.as_ref().and_then(|tls| tls.error()).unwrap_or_default(),
            protocol: annulus_proto::PROTOCOL,
            quarantine: Some(Quarantine {
                reason: (*reason).into(),
                message: message.clone(),
                ring_epoch: stored_ring.map_or(0, |ring| ring.epoch),
            }),
            ..NodeStatus::default()
        }))
    }
}

/// Checks that the operator has signed this ring, and that the data can be adopted with it.
///
/// # Errors
/// Fails with a human-readable reason.
pub fn validate_ring(
    cluster: Uuid,
    report: &Report,
    tls: Option<&Arc<Tls>>,
    ring: &SignedRing,
) -> Result<(), String> {
    let is_signed = |tls: &Arc<Tls>| tls.ring_keys().verify(&ring.document, &ring.signature);
    if !tls.is_none_or(is_signed) {
        return Err("the ring is not signed by this cluster's operator".to_owned());
    }
    report.check(cluster, ring)
}
