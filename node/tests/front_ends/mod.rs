//! Socket-level tests of a node's client-facing servers (gRPC, HTTP and RESP), over an in-memory store. Tests that involve only
//! RESP are in the `redis` crate.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod goaway;
mod grpc;
mod http;
#[path = "../../../crates/redis/tests/resp/memory.rs"]
#[allow(dead_code, reason = "some of its helpers are used only by the `redis` crate's tests")]
pub(crate) mod memory;
#[path = "../../../crates/redis/tests/resp/old_formats.rs"]
#[allow(dead_code, reason = "some of its helpers are used only by the `redis` crate's tests")]
pub(crate) mod old_formats;
#[path = "../../../crates/redis/tests/resp/server.rs"]
#[allow(dead_code, reason = "some of its helpers are used only by the `redis` crate's tests")]
pub(crate) mod server;
mod users;

use annulus_node::server::Metrics;
use annulus_node::services::ClusterStatistics;
use annulus_proto::v1::{NodeStatistics, PodLocation};
use annulus_redis::clients::metrics::FrontEndMetrics;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use memory::MemoryStore;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use uuid::Uuid;

#[tonic::async_trait]
impl ClusterStatistics for MemoryStore {
    async fn diagnose(&self, _: &dyn annulus_redis::store::Viewer) -> annulus_node::services::Diagnosis {
        Default::default()
    }

    async fn node_statistics(&self) -> Vec<NodeStatistics> {
        // Report a single node. Its incarnation is arbitrary.
        let incarnation = Bytes::copy_from_slice(Uuid::from_u128(1).as_bytes());
        vec![NodeStatistics { incarnation, keys: self.overview().keys, ..NodeStatistics::default() }]
    }

    fn pod_locations(&self) -> Arc<Vec<PodLocation>> {
        Arc::default()
    }
}

/// Returns the metrics of a node that serves `store`.
fn metrics(store: &MemoryStore) -> Metrics {
    Metrics::new(Arc::new(FrontEndMetrics::new(&store.limits)), Registry::default())
}
