//! Prometheus metrics about this node's data and its peers. To add a metric, add its name, help text and value to `encode_gauges`, or to
//! `counters` in `encode`.

use super::statistics::Statistics;
use crate::parts::NodeParts;
use crate::reclamation;
use annulus_redis::database::Database;
use annulus_redis::store::Overview;
use annulus_replication::invariant;
use annulus_replication::peers::Peers;
use annulus_replication::replica::Replica;
use annulus_replication::sync::{AntiEntropy, Puller};
use annulus_replication::tasks::Tasks;
use annulus_replication::transactions::Transactions;
use dynamo::token::SLOTS;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A node's metrics, computed on each scrape.
pub(crate) struct NodeMetrics {
    replica: Arc<Replica>,
    /// Copies data between nodes.
    puller: Arc<Puller>,
    anti_entropy: Arc<AntiEntropy>,
    tombstone_collector: Arc<reclamation::Collector>,
    transactions: Arc<Transactions>,
    statistics: Arc<Statistics>,
    peers: Arc<Peers>,
}

impl NodeMetrics {
    pub(crate) fn new(parts: &NodeParts, statistics: Arc<Statistics>) -> Self {
        Self {
            replica: parts.replica.clone(),
            puller: parts.puller.clone(),
            anti_entropy: parts.anti_entropy.clone(),
            tombstone_collector: parts.collector.clone(),
            transactions: parts.coordinator.transactions.clone(),
            statistics,
            peers: parts.peers.clone(),
        }
    }

    fn encode_gauges(&self, encoder: &mut DescriptorEncoder, node: &Overview) -> Result<(), fmt::Error> {
        let replica = &self.replica;
        let oldest_hint_ms = replica.hints.oldest_ms().unwrap_or_else(|| replica.clock.now_ms());
        let hint_age_seconds = replica.clock.now_ms().saturating_sub(oldest_hint_ms) / 1000;
        let gauges = [
            ("annulus_ready", "Whether this node is ready for requests", u64::from(node.ready)),
            ("annulus_ring_epoch", "Epoch of the installed ring", node.epoch),
            ("annulus_keys", "Keys stored on this node, excluding tombstones", node.keys),
            ("annulus_stored_bytes", "Bytes of keys and objects stored on this node", node.bytes),
            (
                "annulus_leftover_bytes",
                "Bytes of moved data that this node still stores",
                self.puller.leftovers().bytes,
            ),
            ("annulus_hints", "Hints held for other members", node.hints),
            ("annulus_hint_bytes", "Bytes of hints held for other members", node.hint_bytes),
            ("annulus_key_log_bytes", "Bytes of key names to archive", replica.committer().key_log().bytes()),
            ("annulus_hint_age_seconds", "Age of the oldest hinted write", hint_age_seconds),
            (
                "annulus_tombstones",
                "Tombstones of deleted keys stored on this node",
                replica.summary.counters.dead(0..usize::from(SLOTS)),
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
        Ok(())
    }

    /// Encodes the gauges of database 0, and of the other databases that have data.
    fn encode_databases(&self, encoder: &mut DescriptorEncoder, keys: &[u64]) -> Result<(), fmt::Error> {
        let bytes: Vec<u64> = Database::of_clients()
            .map(|database| self.replica.summary.counters.database(database).bytes())
            .collect();
        let gauges = [
            ("annulus_database_keys", "Keys of each database stored on this node", keys),
            ("annulus_database_bytes", "Bytes of keys and objects of each database stored on this node", &bytes),
        ];
        for (name, help, values) in gauges {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for number in (0..values.len()).filter(|&number| number == 0 || keys[number] + bytes[number] > 0) {
                let gauge = ConstGauge::new(i64::try_from(values[number]).unwrap_or(i64::MAX));
                gauge.encode(family.encode_family(&[("database", number.to_string())])?)?;
            }
        }
        Ok(())
    }

    fn encode_symptoms(&self, encoder: &mut DescriptorEncoder) -> Result<(), fmt::Error> {
        let help = "Whether this node has found a fault of this kind in itself";
        let mut family = encoder.encode_descriptor("annulus_sick", help, None, MetricType::Gauge)?;
        for (reason, message) in self.peers.check_symptoms() {
            ConstGauge::new(i64::from(message.is_some())).encode(family.encode_family(&[("reason", reason)])?)?;
        }
        Ok(())
    }

    /// Encodes the gauges that may be fractional, negative or infinite.
    fn encode_times(&self, encoder: &mut DescriptorEncoder) -> Result<(), fmt::Error> {
        let blockage = self.tombstone_collector.blockage();
        let diagnosis = self.peers.diagnosis();
        let gauges = [
            (
                "annulus_delay_seconds",
                "The longest recent delay of this node's disk, CPU or network. Infinite after a storage error",
                if diagnosis.delay == Duration::MAX { f64::INFINITY } else { diagnosis.delay.as_secs_f64() },
            ),
            (
                "annulus_commit_age_seconds",
                "How long the current commit has taken so far",
                diagnosis.commit_age.as_secs_f64(),
            ),
            (
                "annulus_collect_blocked_seconds",
                "How long deleted or expired keys could not be removed, usually because a member is unreachable",
                blockage.map_or(0.0, |blockage| blockage.duration.as_secs_f64()),
            ),
            (
                "annulus_collect_seconds_until_full",
                "While removal is blocked, the estimated time until the disk is full. Otherwise infinite",
                blockage.map_or(f64::INFINITY, |blockage| blockage.seconds_until_full),
            ),
            (
                "annulus_clock_skew_seconds",
                "How far this node's system clock is ahead of the median of the reachable members, or behind if negative",
                self.peers.clock_status().system_ahead_ms as f64 / 1000.0,
            ),
        ];
        gauges.into_iter().try_for_each(|(name, help, value)| {
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
        })
    }
}

fn encode_invariant_failures(encoder: &mut DescriptorEncoder) -> Result<(), fmt::Error> {
    let help = "Failed checks of an internal invariant. Each indicates a bug or corrupt data";
    let mut family = encoder.encode_descriptor("annulus_invariant_failures", help, None, MetricType::Counter)?;
    for (invariant, failures) in invariant::failures() {
        ConstCounter::new(failures).encode(family.encode_family(&[("invariant", format!("{invariant:?}"))])?)?;
    }
    Ok(())
}

fn encode_task_restarts(encoder: &mut DescriptorEncoder, tasks: &Tasks) -> Result<(), fmt::Error> {
    let help = "Restarts of a background task that has ended unexpectedly";
    let mut family = encoder.encode_descriptor("annulus_task_restarts", help, None, MetricType::Counter)?;
    for (task, restarts) in tasks.restarts() {
        ConstCounter::new(restarts).encode(family.encode_family(&[("task", task)])?)?;
    }
    Ok(())
}

impl fmt::Debug for NodeMetrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("NodeMetrics")
    }
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let node = self.statistics.overview();
        let slots = self.transactions.statistics();
        let replica = &self.replica;
        let repair = self.anti_entropy.stats();
        let gc = self.tombstone_collector.stats();
        self.encode_gauges(&mut encoder, &node)?;
        // A batch is a group of transactions that commit together. An intent is a prepared write in two-phase commit.
        let counters = [
            ("annulus_repair_comparisons", "Anti-entropy comparisons started", repair.comparisons),
            ("annulus_repair_failures", "Anti-entropy comparisons that failed", repair.failed),
            ("annulus_repaired_here", "Objects repaired on this node by anti-entropy", repair.pulled.new_items),
            (
                "annulus_siblings_refused",
                "Writes refused because their keys had too many siblings",
                replica.data.siblings_refused(),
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
        self.encode_databases(&mut encoder, &node.databases)?;
        self.encode_symptoms(&mut encoder)?;
        encode_invariant_failures(&mut encoder)?;
        encode_task_restarts(&mut encoder, &self.peers.tasks)?;
        self.encode_times(&mut encoder)
    }
}
