//! The operator's metrics, in the Prometheus text format.

use crate::crd::{BackupStatus, HIBERNATED, JobPhase, JobStatus, KeyValueClusterStatus, WorstFailure};
use annulus_planner::{Domain, Reason};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Labels of one cluster.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord, EncodeLabelSet)]
pub struct ClusterLabels {
    /// Namespace of the `KeyValueCluster`.
    pub namespace: String,
    /// Name of the `KeyValueCluster`.
    pub name: String,
}

/// Labels of the `waiting` gauge: a cluster, and one reason why the operator is waiting to make progress on it.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord, EncodeLabelSet)]
struct WaitLabels {
    namespace: String,
    name: String,
    reason: String,
    /// Whether manual action is needed. Alerts select on this label.
    needs_help: String,
}

/// Labels of a cluster and a kind of failure domain.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DomainLabels {
    namespace: String,
    name: String,
    domain: &'static str,
}

/// All metrics of the operator. The help texts in `default` describe them.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    reconciles: Family<ClusterLabels, Counter>,
    reconcile_errors: Family<ClusterLabels, Counter>,
    reconcile_duration: Histogram,
    ring_epoch: Family<ClusterLabels, Gauge>,
    ready_replicas: Family<ClusterLabels, Gauge>,
    available: Family<ClusterLabels, Gauge>,
    partitions_at_risk: Family<DomainLabels, Gauge>,
    partitions_left: Family<ClusterLabels, Gauge>,
    bytes_moved: Family<ClusterLabels, Gauge>,
    backup_success: Family<ClusterLabels, Gauge>,
    backup_failure: Family<ClusterLabels, Gauge>,
    backup_due: Family<ClusterLabels, Gauge>,
    archive_segment: Family<ClusterLabels, Gauge>,
    archive_up_to: Family<ClusterLabels, Gauge>,
    restore_up_to: Family<ClusterLabels, Gauge>,
    waiting: Family<WaitLabels, Gauge>,
    /// The series of `waiting` that were last exported for each cluster, so that stale series can be removed.
    exported_wait_labels: Mutex<BTreeMap<ClusterLabels, BTreeSet<WaitLabels>>>,
    leader: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("annulus_operator");
        let metrics = Self {
            registry: Registry::default(),
            reconciles: Family::default(),
            reconcile_errors: Family::default(),
            reconcile_duration: Histogram::new([0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]),
            ring_epoch: Family::default(),
            ready_replicas: Family::default(),
            available: Family::default(),
            partitions_at_risk: Family::default(),
            partitions_left: Family::default(),
            bytes_moved: Family::default(),
            backup_success: Family::default(),
            backup_failure: Family::default(),
            backup_due: Family::default(),
            archive_segment: Family::default(),
            archive_up_to: Family::default(),
            restore_up_to: Family::default(),
            waiting: Family::default(),
            exported_wait_labels: Mutex::default(),
            leader: Gauge::default(),
        };
        registry.register("reconciles", "Reconciliations, including failed ones", metrics.reconciles.clone());
        registry.register("reconcile_errors", "Failed reconciliations", metrics.reconcile_errors.clone());
        registry.register(
            "reconcile_duration_seconds",
            "Duration of a reconciliation",
            metrics.reconcile_duration.clone(),
        );
        registry.register("ring_epoch", "Epoch of the published ring", metrics.ring_epoch.clone());
        registry.register("ready_replicas", "Pods that are ready", metrics.ready_replicas.clone());
        let help = "0 while some keys have too few reachable replicas for reads and writes, otherwise 1";
        registry.register("available", help, metrics.available.clone());
        let help = "Partitions that would have no quorum after the worst loss of one pod, host or zone";
        registry.register("partitions_at_risk", help, metrics.partitions_at_risk.clone());
        let left = metrics.partitions_left.clone();
        registry.register("rebalance_partitions_left", "Partitions that have yet to move", left);
        let moved = metrics.bytes_moved.clone();
        registry.register("rebalance_bytes_moved", "Bytes copied by this rebalance, or the last one", moved);
        metrics.register_timestamps(&mut registry);
        registry.register(
            "waiting",
            "Items that the operator is waiting for, by reason and by whether manual action is needed",
            metrics.waiting.clone(),
        );
        registry.register("leader", "1 while this operator holds the lease", metrics.leader.clone());
        let build = Family::<annulus_version::Labels, Gauge>::default();
        build.get_or_create(&annulus_version::labels()).set(1);
        registry.register("build_info", "Always 1, with the operator's version and commit as labels", build);
        Self { registry, ..metrics }
    }
}

/// How a reconciliation has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconcileOutcome {
    /// Without an error.
    Succeeded,
    /// With an error, so it will be retried.
    Failed,
}

impl Metrics {
    /// Records one reconciliation.
    pub fn record_reconcile(&self, cluster: &ClusterLabels, duration: Duration, outcome: ReconcileOutcome) {
        self.reconciles.get_or_create(cluster).inc();
        self.reconcile_errors.get_or_create(cluster).inc_by(u64::from(outcome == ReconcileOutcome::Failed));
        self.reconcile_duration.observe(duration.as_secs_f64());
    }

    /// Updates a cluster's gauges from the result of a reconciliation.
    pub fn record_status(&self, cluster: &ClusterLabels, status: &KeyValueClusterStatus, waiting: &[Reason]) {
        let epoch = status.ring.as_ref().map_or(0, |ring| ring.epoch);
        self.ring_epoch.get_or_create(cluster).set(epoch);
        self.ready_replicas.get_or_create(cluster).set(status.ready_replicas.into());
        // Only a lost quorum counts as unavailable. Other problems do not: for example, nodes keep serving if the ConfigMap that
        // stores the ring is missing.
        let lacks_quorum = |condition: &Condition| condition.reason == "PartitionsWithoutQuorum";
        self.available.get_or_create(cluster).set((!status.conditions.iter().any(lacks_quorum)).into());
        self.record_failures(cluster, &status.worst_failures);
        let (left, moved) = match (&status.rebalance, &status.last_rebalance) {
            (Some(running), _) => (running.partitions_left.into(), running.bytes_moved),
            (None, last) => (0, last.as_ref().map_or(0, |last| last.bytes_moved)),
        };
        self.partitions_left.get_or_create(cluster).set(left);
        self.bytes_moved.get_or_create(cluster).set(moved);
        self.record_backups(cluster, status.backup.as_ref());
        // A standby cluster continuously restores the backups of a primary. Export the standby's recovery point (`up_to`) only
        // until the restore has succeeded.
        let restore = status.restore.as_ref().filter(|restore| restore.job.phase != JobPhase::Succeeded);
        match restore.and_then(|restore| restore.up_to.as_ref()) {
            Some(up_to) => _ = self.restore_up_to.get_or_create(cluster).set(up_to.0.as_second()),
            None => _ = self.restore_up_to.remove(cluster),
        }
        if status.conditions.iter().any(|condition| condition.reason == HIBERNATED) {
            self.remove_activity(cluster);
        }
        let mut counts: BTreeMap<WaitLabels, i64> = BTreeMap::new();
        for reason in waiting {
            let ClusterLabels { namespace, name } = cluster.clone();
            let needs_help = reason.needs_help().to_string();
            let labels = WaitLabels { namespace, name, reason: reason.code().to_owned(), needs_help };
            *counts.entry(labels).or_default() += 1;
        }
        let current: BTreeSet<WaitLabels> = counts.keys().cloned().collect();
        for (labels, count) in counts {
            self.waiting.get_or_create(&labels).set(count);
        }
        let mut exported = self.exported_wait_labels.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = exported.insert(cluster.clone(), current.clone()).unwrap_or_default();
        for stale in previous.difference(&current) {
            self.waiting.remove(stale);
        }
    }

    fn register_timestamps(&self, registry: &mut Registry) {
        for (name, help, family) in [
            (
                "backup_success_timestamp_seconds",
                "Time of the last successful backup; 0 if there is none",
                &self.backup_success,
            ),
            (
                "backup_failure_timestamp_seconds",
                "Time of the last failed backup; 0 if there is none",
                &self.backup_failure,
            ),
            (
                "backup_due_timestamp_seconds",
                "Scheduled time of the first backup after the last successful one",
                &self.backup_due,
            ),
            (
                "archive_segment_timestamp_seconds",
                "Time when changes were last archived, or else when the archive was enabled",
                &self.archive_segment,
            ),
            (
                "archive_up_to_timestamp_seconds",
                "Newest recovery point of the archive, or else the time when it was enabled",
                &self.archive_up_to,
            ),
            (
                "restore_up_to_timestamp_seconds",
                "Recovery point of a standby: it contains all writes that the primary acknowledged before this time",
                &self.restore_up_to,
            ),
        ] {
            registry.register(name, help, family.clone());
        }
    }

    /// Updates the partitions at risk, and removes the series of domains that are not in `failures`.
    fn record_failures(&self, cluster: &ClusterLabels, failures: &[WorstFailure]) {
        for domain in Domain::ALL.map(Domain::noun) {
            let ClusterLabels { namespace, name } = cluster.clone();
            let labels = DomainLabels { namespace, name, domain };
            match failures.iter().find(|failure| failure.domain == domain) {
                Some(failure) => _ = self.partitions_at_risk.get_or_create(&labels).set(failure.partitions.into()),
                None => _ = self.partitions_at_risk.remove(&labels),
            }
        }
    }

    /// Updates the backup timestamps, or removes them if backups are not configured.
    fn record_backups(&self, cluster: &ClusterLabels, backup: Option<&BackupStatus>) {
        let seconds = |time: Option<&Time>| time.map(|time| time.0.as_second());
        let finished_seconds =
            |job: &Option<JobStatus>| seconds(job.as_ref().and_then(|job| job.finished_at.as_ref())).unwrap_or(0);
        let archive = backup.and_then(|backup| backup.archive.as_ref());
        let enabled_at = archive.map(|archive| &archive.since);
        let progress = archive.map(|archive| archive.progress.clone()).unwrap_or_default();
        for (family, value) in [
            (&self.archive_segment, seconds(progress.archived_at.as_ref().or(enabled_at))),
            (&self.archive_up_to, seconds(progress.up_to.as_ref().or(enabled_at))),
            (&self.backup_success, backup.map(|backup| finished_seconds(&backup.last_success))),
            (&self.backup_failure, backup.map(|backup| finished_seconds(&backup.last_failure))),
            (&self.backup_due, backup.and_then(|backup| seconds(backup.due.as_ref()))),
        ] {
            match value {
                Some(value) => _ = family.get_or_create(cluster).set(value),
                None => _ = family.remove(cluster),
            }
        }
    }

    /// Removes the series that describe a running cluster, so that no alert expects it to serve or to make progress.
    fn remove_activity(&self, cluster: &ClusterLabels) {
        self.record_failures(cluster, &[]);
        self.record_backups(cluster, /* no_backups */ None);
        for family in [&self.restore_up_to, &self.available, &self.partitions_left] {
            family.remove(cluster);
        }
    }

    /// Removes the series of a deleted cluster.
    pub fn remove_cluster(&self, cluster: &ClusterLabels) {
        self.reconciles.remove(cluster);
        self.reconcile_errors.remove(cluster);
        self.remove_activity(cluster);
        for family in [&self.ring_epoch, &self.ready_replicas, &self.bytes_moved] {
            family.remove(cluster);
        }
        let mut exported = self.exported_wait_labels.lock().unwrap_or_else(PoisonError::into_inner);
        for stale in exported.remove(cluster).unwrap_or_default() {
            self.waiting.remove(&stale);
        }
    }

    /// Records whether this operator pod holds the leader election lease.
    pub fn set_leader(&self, is_leader: bool) {
        self.leader.set(is_leader.into());
    }

    /// Encodes all metrics as text.
    ///
    /// # Errors
    /// Fails if the Prometheus encoder reports a formatting error.
    pub fn text(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }
}
