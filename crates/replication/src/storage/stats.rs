//! Storage metrics: the duration and size of commits, and disk usage.

use annulus_engine::Engine;
use annulus_store::histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Number of histogram buckets. Each upper bound is twice the previous one.
const BUCKETS: u32 = 24;

/// The metrics of the *committer*, which writes queued changes (puts and deletes) to disk in batches, with one sync for each batch.
/// The help texts in `encode` describe the fields.
#[derive(Debug)]
pub struct StorageStats {
    commits: Counter,
    pub(super) changes: Counter,
    bytes: Counter,
    pub(super) refused: Counter,
    pub(super) failed: Counter,
    commit_seconds: Histogram,
    batch_changes: Histogram,
    /// The durations of `commit_seconds`, which cannot be read back.
    pub commit_times: histogram::Histogram,
}

impl Default for StorageStats {
    fn default() -> Self {
        let doubling_histogram = |first_bound: f64| {
            Histogram::new((0..BUCKETS).map(move |doublings| f64::from(1u32 << doublings) * first_bound))
        };
        Self {
            commits: Counter::default(),
            changes: Counter::default(),
            bytes: Counter::default(),
            refused: Counter::default(),
            failed: Counter::default(),
            commit_seconds: doubling_histogram(1e-6),
            batch_changes: doubling_histogram(1.0),
            commit_times: histogram::Histogram::default(),
        }
    }
}

impl StorageStats {
    pub(super) fn record_commit(&self, changes: usize, bytes: usize, duration: Duration) {
        self.commits.inc();
        self.changes.inc_by(changes as u64);
        self.bytes.inc_by(bytes as u64);
        self.commit_seconds.observe(duration.as_secs_f64());
        self.commit_times.record(duration);
        self.batch_changes.observe(changes as f64);
    }
}

impl Collector for StorageStats {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let duration_help = "Time to commit a batch, including the disk sync";
        let metrics: [(&str, &str, &dyn EncodeMetric); 7] = [
            ("annulus_commits", "Batches committed to disk", &self.commits),
            ("annulus_committed_changes", "Changes committed to disk", &self.changes),
            ("annulus_committed_bytes", "Bytes of keys and values committed to disk", &self.bytes),
            ("annulus_commits_refused", "Writes and batches refused because the disk is full", &self.refused),
            ("annulus_commits_failed", "Batches that failed for reasons other than a full disk", &self.failed),
            ("annulus_commit_duration_seconds", duration_help, &self.commit_seconds),
            ("annulus_commit_changes", "Changes in a batch", &self.batch_changes),
        ];
        encode_all(&mut encoder, &metrics)
    }
}

/// Exports an engine's disk usage, which is read at each scrape.
pub struct DiskMetrics(pub Arc<dyn Engine>);

impl fmt::Debug for DiskMetrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("DiskMetrics")
    }
}

impl Collector for DiskMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let usage = self.0.usage();
        let gauge = |value: u64| ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        let metrics: [(&str, &str, &dyn EncodeMetric); 7] = [
            (
                "annulus_disk_used_bytes",
                "Bytes of tables and journals on the disk",
                &gauge(usage.table_bytes + usage.journal_bytes),
            ),
            ("annulus_disk_journal_bytes", "Bytes of journals on the disk", &gauge(usage.journal_bytes)),
            (
                "annulus_disk_index_bytes",
                "Bytes of the tables that hold the index of expiring and deleted keys",
                &gauge(usage.index_bytes),
            ),
            (
                "annulus_disk_garbage_bytes",
                "Estimated bytes of deleted and overwritten data in tables",
                &gauge(usage.garbage_bytes),
            ),
            (
                "annulus_disk_reserved_bytes",
                "Free bytes reserved for compaction and deletions, in addition to --disk-reserve-bytes",
                &gauge(usage.reserved_bytes),
            ),
            (
                "annulus_storage_shards",
                "Complete shards: 0 in a new store, and 16 once the store is split",
                &gauge(usage.shards),
            ),
            (
                "annulus_full_compactions",
                "Compactions of a whole shard to free disk space",
                &ConstCounter::new(usage.full_compactions),
            ),
        ];
        encode_all(&mut encoder, &metrics)
    }
}

fn encode_all(
    encoder: &mut DescriptorEncoder,
    metrics: &[(&str, &str, &dyn EncodeMetric)],
) -> Result<(), fmt::Error> {
    metrics.iter().try_for_each(|(name, help, metric)| {
        metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::registry::Registry;

    #[test]
    fn commit_metrics_export_duration_and_batch_size_histograms() {
        let stats = StorageStats::default();
        stats.record_commit(8, 100, Duration::from_micros(3000));
        stats.record_commit(9, 100, Duration::from_secs(3600));
        let mut registry = Registry::default();
        registry.register_collector(Box::new(stats));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "annulus_commits_total 2",
            r#"annulus_commit_duration_seconds_bucket{le="0.002048"} 0"#,
            r#"annulus_commit_duration_seconds_bucket{le="0.004096"} 1"#,
            r#"annulus_commit_duration_seconds_bucket{le="8.388608"} 1"#,
            r#"annulus_commit_duration_seconds_bucket{le="+Inf"} 2"#,
            r#"annulus_commit_changes_bucket{le="1.0"} 0"#,
            r#"annulus_commit_changes_bucket{le="8.0"} 1"#,
            r#"annulus_commit_changes_bucket{le="16.0"} 2"#,
            "annulus_commit_changes_sum 17.0",
        ] {
            assert!(text.lines().any(|exported| exported == line), "{line} in {text}");
        }
    }
}
