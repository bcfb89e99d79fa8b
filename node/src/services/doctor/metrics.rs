//! Prometheus metrics of what requests wait for.

use super::durations::{Distribution, from_histogram};
use super::history::History;
use annulus_proto::v1::Figures;
use annulus_redis::clients::metrics::encode_histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of peers that have series of their own. Otherwise the series of a ring would grow with the square of its size.
const PEERS_MAX: usize = 8;

/// The metrics, computed on each scrape.
pub(crate) struct WaitMetrics(pub(crate) Arc<History>);

impl WaitMetrics {
    fn encode_counters(&self, encoder: &mut DescriptorEncoder, figures: &Figures) -> fmt::Result {
        let coordinator = &self.0.coordinator;
        let transactions = coordinator.transactions.statistics();
        let times = [
            (
                "annulus_cpu_throttled_seconds",
                "Time for which a CPU limit has throttled the node's control group",
                Duration::from_micros(figures.throttled_micros),
            ),
            (
                "annulus_saturated_seconds",
                "Time in which client requests waited for the CPU or the disk",
                Duration::from_millis(figures.saturated_ms),
            ),
            (
                "annulus_compaction_stall_seconds",
                "Time for which commits have waited for flushes and compactions",
                Duration::from_micros(figures.compaction_stall_micros),
            ),
        ];
        for (name, help, time) in times {
            ConstCounter::new(time.as_secs_f64()).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let counts = [
            ("annulus_cache_hits", "Reads that found their key in the cache of objects", figures.cache_hits),
            (
                "annulus_cache_misses",
                "Reads that had to ask the storage engine, which may need the disk. A key that is prefetched counts as a miss, and then as a hit",
                figures.cache_misses,
            ),
            (
                "annulus_leader_changes",
                "Hash slots that this node has taken over from another leader",
                transactions.leader_changes.get(),
            ),
            (
                "annulus_lease_reads",
                "Reads that this node has served under a lease, without another replica",
                coordinator.quorum.lease_reads.get(),
            ),
        ];
        for (name, help, count) in counts {
            ConstCounter::new(count).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        Ok(())
    }

    fn encode_histograms(&self, encoder: &mut DescriptorEncoder, figures: Figures) -> fmt::Result {
        let History { peers, coordinator, .. } = &*self.0;
        let transactions = coordinator.transactions.statistics();
        let histograms = [
            (
                "annulus_peer_round_trip_seconds",
                "Reply times of all peers, without their waits for disks, locks and other nodes",
                from_histogram(&peers.round_trips),
            ),
            (
                "annulus_process_stall_seconds",
                "Times of at least 10 ms in which the process did not run, while it had work",
                figures.stalls,
            ),
            ("annulus_disk_read_seconds", "Reads of single keys that waited for the disk", figures.disk_reads),
            (
                "annulus_leader_wait_seconds",
                "Time from forwarding a transaction to the leader of its hash slot until the reply",
                from_histogram(&transactions.leader_waits),
            ),
            (
                "annulus_slot_lock_wait_seconds",
                "Waits for a hash slot that another transaction had locked",
                figures.lock_waits,
            ),
        ];
        for (name, help, durations) in histograms {
            let durations = durations.unwrap_or_default();
            let mut histogram = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            encode_histogram(&mut histogram, durations.micros, &durations.counts)?;
        }
        Ok(())
    }

    fn encode_slowest_peers(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let peers =
            self.0.last_minute().peers.into_iter().map(|peer| (peer.name, Distribution::of(&peer.round_trips)));
        let mut peers = Vec::from_iter(peers.filter(|(_, round_trips)| round_trips.count() > 0));
        peers.sort_by_key(|(_, round_trips)| Reverse(round_trips.mean()));
        let help =
            "Mean round trip in the last minute to each of the eight slowest peers, which the label `peer` names";
        let mut family =
            encoder.encode_descriptor("annulus_peer_mean_round_trip_seconds", help, None, MetricType::Gauge)?;
        for (name, round_trips) in peers.into_iter().take(PEERS_MAX) {
            ConstGauge::new(round_trips.mean().as_secs_f64()).encode(family.encode_family(&[("peer", name)])?)?;
        }
        Ok(())
    }
}

impl Collector for WaitMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let figures = self.0.since_start();
        self.encode_counters(&mut encoder, &figures)?;
        self.encode_histograms(&mut encoder, figures)?;
        let help = "Whether most peers mark this node as slow, so that it is no first replica";
        ConstGauge::new(i64::from(self.0.peers.is_slow())).encode(encoder.encode_descriptor(
            "annulus_slow",
            help,
            None,
            MetricType::Gauge,
        )?)?;
        self.encode_slowest_peers(&mut encoder)
    }
}

impl fmt::Debug for WaitMetrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("WaitMetrics")
    }
}
