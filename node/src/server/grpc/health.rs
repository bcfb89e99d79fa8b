//! `grpc.health.v1.Health`: reports `SERVING` when the node is ready.

use annulus_redis::store::KeyValue;
use futures::Stream;
use futures::stream;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// Interval at which the `Watch` RPC checks whether the status has changed.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Services that have a status. The empty name means the whole node.
const KNOWN_SERVICES: [&str; 2] = ["", "annulus.v1.KeyValue"];

/// The health service of a store.
pub(super) struct Health {
    store: Arc<dyn KeyValue>,
}

impl Health {
    pub(super) fn new(store: Arc<dyn KeyValue>) -> Self {
        Self { store }
    }
}

fn status_of(store: &dyn KeyValue, service: &str) -> ServingStatus {
    let is_known = KNOWN_SERVICES.contains(&service);
    let is_ready = store.overview().ready;
    match (is_known, is_ready) {
        (false, _) => ServingStatus::ServiceUnknown,
        (true, true) => ServingStatus::Serving,
        (true, false) => ServingStatus::NotServing,
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match status_of(&*self.store, &request.into_inner().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let store = self.store.clone();
        let service = request.into_inner().service;
        let changes = stream::unfold(None, move |last_sent| {
            let store = store.clone();
            let service = service.clone();
            async move {
                loop {
                    let status = status_of(&*store, &service);
                    if last_sent != Some(status) {
                        return Some((Ok(HealthCheckResponse { status: status.into() }), Some(status)));
                    }
                    tokio::time::sleep(WATCH_INTERVAL).await;
                }
            }
        });
        Ok(Response::new(Box::pin(changes)))
    }
}
