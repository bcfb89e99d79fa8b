//! Socket-level tests of the front ends, over an in-memory store. Tests of RESP alone are in the `redis` crate.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod grpc;
mod http;
#[path = "../../../crates/redis/tests/resp/memory.rs"]
#[allow(dead_code, reason = "tests of RESP use the rest")]
pub(crate) mod memory;
mod users;

use annulus_node::coordinator::Figures;
use annulus_node::server::Metrics;
use annulus_proto::v1::NodeFigures;
use annulus_redis::clients::metrics::FrontMetrics;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use memory::Memory;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use uuid::Uuid;

#[tonic::async_trait]
impl Figures for Memory {
    async fn figures(&self) -> Vec<NodeFigures> {
        let incarnation = Bytes::copy_from_slice(Uuid::from_u128(1).as_bytes());
        vec![NodeFigures { incarnation, keys: self.overview().keys, ..NodeFigures::default() }]
    }
}

/// Returns the metrics of a node that serves `store`.
fn metrics(store: &Memory) -> Metrics {
    Metrics::new(Arc::new(FrontMetrics::new(&store.limits)), Registry::default())
}
