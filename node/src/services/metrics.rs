//! Prometheus metrics about this node's data and its peers. To add a metric, add its name, help text and value to `gauges` or
//! `counters` in `encode`.

use super::statistics::Statistics;
use crate::coordinator::Coordinator;
use crate::parts::NodeParts;
use crate::replica::Replica;
use crate::sync::{AntiEntropy, Puller};
use crate::tombstones;
use dynamo::token::SLOTS;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use std::sync::Arc;

/// A node's metrics, computed on each scrape.
pub(crate) struct NodeMetrics {
    replica: Arc<Replica>,
    /// Copies data between nodes.
    puller: Arc<Puller>,
    anti_entropy: Arc<AntiEntropy>,
    tombstone_collector: Arc<tombstones::Collector>,
    coordinator: Coordinator,
    statistics: Arc<Statistics>,
}

impl NodeMetrics {
    pub(crate) fn new(parts: &NodeParts, statistics: Arc<Statistics>) -> Self {
        Self {
            replica: parts.replica.clone(),
            puller: parts.puller.clone(),
            anti_entropy: parts.anti_entropy.clone(),
            tombstone_collector: parts.collector.clone(),
            coordinator: parts.coordinator.clone(),
            statistics,
        }
    }
}

impl fmt::Debug for NodeMetrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("NodeMetrics")
    }
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let (node, slots) = (self.statistics.overview(), self.coordinator.slot_statistics());
        let (replica, repair, gc) = (&self.replica, self.anti_entropy.stats(), self.tombstone_collector.stats());
        let oldest_hint_ms = replica.hints.oldest_ms().unwrap_or_else(|| replica.now_ms());
        let hint_age_seconds = replica.now_ms().saturating_sub(oldest_hint_ms) / 1000;
        let gauges = [
            ("annulus_ready", "Whether this node is ready for requests", u64::from(node.ready)),
            ("annulus_ring_epoch", "Epoch of the installed ring", node.epoch),
            ("annulus_keys", "Keys stored on this node, excluding tombstones", node.keys),
            ("annulus_stored_bytes", "Bytes of keys and objects stored on this node", node.bytes),
            ("annulus_hints", "Hints held for other members", node.hints),
            ("annulus_hint_bytes", "Bytes of hints held for other members", node.hint_bytes),
            ("annulus_hint_age_seconds", "Age of the oldest hinted write", hint_age_seconds),
            (
                "annulus_tombstones",
                "Tombstones of deleted keys stored on this node",
                replica.counters().dead(0..usize::from(SLOTS)),
            ),
            ("annulus_copying_partitions", "Partitions being copied to this node", node.copying_partitions.into()),
            ("annulus_moved_bytes", "Bytes received by rebalancing since startup", node.moved_bytes),
            (
                "annulus_handed_out_bytes",
                "Bytes sent to members that copy from this node",
                self.puller.limits.sent_bytes(),
            ),
            ("annulus_unreachable_members", "Unreachable members", node.unreachable.len() as u64),
            ("annulus_disk_free_bytes", "Free bytes of the data file system", node.disk_bytes_free),
            ("annulus_disk_total_bytes", "Total bytes of the data file system", node.disk_bytes_total),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        // A batch is a group of transactions that commit together. An intent is a prepared write in two-phase commit.
        let counters = [
            ("annulus_repair_comparisons", "Anti-entropy comparisons started", repair.comparisons),
            ("annulus_repair_failures", "Anti-entropy comparisons that failed", repair.failed),
            ("annulus_repaired_here", "Objects repaired on this node by anti-entropy", repair.pulled.new_items),
            (
                "annulus_siblings_refused",
                "Writes refused because their keys had too many siblings",
                replica.siblings_refused(),
            ),
            ("annulus_evicted_keys", "Keys that this node has evicted from all replicas", node.evicted),
            ("annulus_collected", "Deleted or expired keys removed from all replicas", gc.collected),
            ("annulus_collect_failures", "Failed attempts to remove deleted or expired keys", gc.failed),
            ("annulus_repair_bytes", "Bytes received by this node through anti-entropy", repair.pulled.bytes),
            ("annulus_cross_slot_commits", "Committed batches of cross-slot transactions", slots.commits.get()),
            (
                "annulus_cross_slot_retries",
                "Retries of cross-slot transactions that were blocked by another hash slot",
                slots.retries.get(),
            ),
            (
                "annulus_intents_resolved",
                "Prepared writes resolved after an abort or a change of leader",
                slots.resolved_intents.get(),
            ),
            (
                "annulus_transactions_resent",
                "Transactions that this node sent again because the leader of their hash slot did not reply",
                slots.resent.get(),
            ),
        ];
        for (name, help, value) in counters {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}
