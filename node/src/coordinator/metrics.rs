//! Prometheus metrics about this node's data and its peers. Adding a metric takes one line here.

use super::Coordinator;
use dynamo::token::SLOTS;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;

/// A node's metrics, computed on each scrape.
pub(crate) struct NodeMetrics(pub Coordinator);

impl fmt::Debug for NodeMetrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("NodeMetrics")
    }
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let (node, parts, slots) = (self.0.describe(), &self.0.parts, &self.0.parts.slots.statistics);
        let (replica, repair, collector) = (&parts.replica, parts.anti_entropy.view(), parts.collector.view());
        let hints_since_ms = replica.hints.oldest_ms().unwrap_or_else(|| replica.now_ms());
        let hint_age_seconds = replica.now_ms().saturating_sub(hints_since_ms) / 1000;
        let gauges = [
            ("annulus_ready", "Whether this node may be sent requests", u64::from(node.ready)),
            ("annulus_ring_epoch", "Epoch of the ring installed", node.epoch),
            ("annulus_keys", "Keys stored here, tombstones left out", node.keys),
            ("annulus_stored_bytes", "Bytes of keys and objects stored here", node.bytes),
            ("annulus_hints", "Hints held for other members", node.hints),
            ("annulus_hint_bytes", "Bytes of hints held for other members", node.hint_bytes),
            ("annulus_hint_age_seconds", "Age of the oldest write that a hint holds", hint_age_seconds),
            (
                "annulus_tombstones",
                "Deleted keys whose marks are still stored here",
                replica.counters().dead(0..usize::from(SLOTS)),
            ),
            ("annulus_copying_partitions", "Partitions being copied here", node.copying_partitions.into()),
            ("annulus_moved_bytes", "Bytes received by moves since the start", node.moved_bytes),
            (
                "annulus_handed_out_bytes",
                "Bytes sent to members that copy from here",
                parts.puller.limits.sent_bytes(),
            ),
            ("annulus_unreachable_members", "Members that cannot be reached", node.unreachable.len() as u64),
            ("annulus_disk_free_bytes", "Free bytes of the data's file system", node.disk_bytes_free),
            ("annulus_disk_total_bytes", "All bytes of the data's file system", node.disk_bytes_total),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let counters = [
            ("annulus_repair_comparisons", "Comparisons with other members begun", repair.comparisons),
            ("annulus_repair_failures", "Comparisons with other members that ended early", repair.failed),
            ("annulus_repaired_here", "Objects that comparisons brought here", repair.pulled.new_items),
            (
                "annulus_siblings_refused",
                "Writes refused because their keys had too many siblings",
                replica.siblings_refused(),
            ),
            ("annulus_evicted_keys", "Keys that this node has evicted from all replicas", node.evicted),
            ("annulus_collected", "Deleted or expired keys removed everywhere", collector.collected),
            (
                "annulus_collect_failures",
                "Attempts to remove deleted or expired keys that ended early",
                collector.failed,
            ),
            ("annulus_repair_bytes", "Bytes that comparisons brought here", repair.pulled.bytes),
            (
                "annulus_cross_slot_commits",
                "Batches of transactions over several hash slots committed",
                slots.commits.get(),
            ),
            (
                "annulus_cross_slot_retries",
                "Attempts of such batches that another hash slot blocked",
                slots.retries.get(),
            ),
            (
                "annulus_intents_resolved",
                "Prepared writes resolved after an abort or a change of leader",
                slots.resolved_intents.get(),
            ),
        ];
        for (name, help, value) in counters {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}
