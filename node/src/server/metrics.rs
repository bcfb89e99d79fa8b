//! The node's Prometheus metrics, including those of its front ends.

use annulus_redis::clients::metrics::FrontMetrics;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;

/// All Prometheus metrics of a node.
#[derive(Clone, Debug)]
pub struct Metrics {
    registry: Arc<Registry>,
    pub(super) front: Arc<FrontMetrics>,
}

impl Metrics {
    /// Adds the front ends' metrics to those already in `registry`.
    #[must_use]
    pub fn new(front: Arc<FrontMetrics>, mut registry: Registry) -> Self {
        registry.register_collector(Box::new(front.clone()));
        Self { registry: Arc::new(registry), front }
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
