//! The node's Prometheus metrics, including those of its *front ends*: the RESP and gRPC servers for clients.

use annulus_redis::clients::metrics::FrontEndMetrics;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;

/// All Prometheus metrics of a node.
#[derive(Clone, Debug)]
pub struct Metrics {
    registry: Arc<Registry>,
    pub(super) client_metrics: Arc<FrontEndMetrics>,
}

impl Metrics {
    /// Adds the front ends' metrics to the metrics that are already in `registry`.
    #[must_use]
    pub fn new(client_metrics: Arc<FrontEndMetrics>, mut registry: Registry) -> Self {
        registry.register_collector(Box::new(client_metrics.clone()));
        Self { registry: Arc::new(registry), client_metrics }
    }

    /// Encodes the metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// Does not fail in practice, because it writes to a string.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).map(|()| text)
    }
}
