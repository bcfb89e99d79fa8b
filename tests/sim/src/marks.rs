//! Counts how often nodes mark a peer as slow in a run, and how often they clear such a mark. The counts come from
//! the nodes' log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// The module that logs a warning for each mark that it sets, and an informational message for each that it clears.
const LOG_TARGET: &str = "annulus_replication::peers::marks";

/// The counts of all nodes.
#[derive(Clone, Default)]
pub struct MarkCounts {
    set: Arc<AtomicU64>,
    cleared: Arc<AtomicU64>,
}

impl MarkCounts {
    /// Returns the layer that counts.
    #[must_use]
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        self.clone().with_filter(Targets::new().with_target(LOG_TARGET, Level::INFO))
    }

    /// Returns how many marks were set, and how many were cleared.
    #[must_use]
    pub fn get(&self) -> (u64, u64) {
        (self.set.load(Relaxed), self.cleared.load(Relaxed))
    }
}

impl<S: Subscriber> Layer<S> for MarkCounts {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let count = if *event.metadata().level() == Level::WARN { &self.set } else { &self.cleared };
        count.fetch_add(1, Relaxed);
    }
}
