//! The status of a `KeyValueCluster`.
//!
//! If all replicas of some data are lost, an administrator *confirms* the loss by listing the lost incarnations in the annotation
//! `annulus.dev/give-up`.

use super::{
    BackupStatus, JobStatus, KeyValueCluster, NodeLocation, RequestStatus, RestoreStatus, StorageStatus,
    TenantStatus, WorstFailure,
};
use annulus_planner::GIVE_UP_ANNOTATION;
use annulus_proto::previous;
use annulus_version::VERSION;
use dynamo::ring::DATA_LEVEL;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Type of the condition that reports the loss of all replicas of some data.
pub const DATA_LOST: &str = "DataLost";
/// Type of the condition that reports that the cluster is [held](annulus_planner::is_held).
pub const RELEASE_TOO_OLD: &str = "ReleaseTooOld";
/// The reason of the conditions that do not apply while all pods are stopped on purpose.
pub const HIBERNATED: &str = "Hibernated";

/// Observed state of the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct KeyValueClusterStatus {
    /// Summary of the cluster's state: Pending, Creating, Restoring, Following (a standby), Running (matches the spec), Updating,
    /// Rebalancing, Degraded, Paused, Hibernating or Hibernated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// Conditions: Ready, Available, Progressing, Degraded, Rebalancing, DataLost, VolumesLeft, ReleaseTooOld, Valid,
    /// AuthRequired, CertificatesValid, UsersValid, TenantsIsolated, FaultTolerant and Balanced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// Generation of the spec that this status reflects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Number of pods, excluding terminating ones.
    #[serde(default)]
    pub replicas: i32,
    /// Label selector of the pods, for autoscalers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Number of ready pods.
    #[serde(default)]
    pub ready_replicas: i32,
    /// Size of the largest volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<String>,
    /// The storage settings that the operator has seen last, and whether it is replacing volumes to match them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<StorageStatus>,
    /// Disk use of the fullest volume, such as `43%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_use: Option<String>,
    /// The disk use of each node, from its latest report. A value is updated when it changes by 1% of the capacity, or by 25% of
    /// its previous value and at least 1 MiB.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<NodeDisk>,
    /// Time to rebuild the largest node at `spec.rebalance.maxBytesPerSecond`, such as `12m30s`. Drains wait for a rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild_time: Option<String>,
    /// Where each node runs, or last ran.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locations: Vec<NodeLocation>,
    /// The pod, the host and the zone whose loss would now affect the most partitions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub worst_failures: Vec<WorstFailure>,
    /// The faults that running nodes have found in themselves, with one entry for each node and reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sick_nodes: Vec<SickNode>,
    /// The currently published ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingStatus>,
    /// Version of the format in which the nodes write their data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_level: Option<i32>,
    /// The memory request and limit of a node if `spec.resources` is unset. A cluster that was created before version 0.8.0 has none: its
    /// nodes then request 256Mi, and have no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_memory: Option<String>,
    /// Version and commit of the operator that wrote this status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator_version: Option<String>,
    /// The version of each node, from its latest report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_versions: Vec<NodeVersion>,
    /// The rebalance in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<RebalanceStatus>,
    /// The most recently finished rebalance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_rebalance: Option<LastRebalance>,
    /// Data whose replicas were all lost. It is reported until an administrator confirms the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_data: Option<LostData>,
    /// Name of the last backup from before the latest data loss. Retention does not delete it, even after the loss is confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_before_loss: Option<String>,
    /// The volume of each ring member, recorded when its node last responded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<NodeVolume>,
    /// PersistentVolumes that hold data of an earlier cluster with this name, and that this cluster did not adopt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_volumes: Vec<String>,
    /// The names of removed pods that DNS resolves to the Service for clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redirected_names: Vec<String>,
    /// The keys that each tenant has been granted. A new or changed entry of `spec.auth.namespaces` cannot take them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<TenantStatus>,
    /// What the operator is currently waiting for, with one message per reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
    /// Status of backups, if `spec.backup` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// Status of the initial restore from `spec.restore`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreStatus>,
    /// Status of the latest request from `kubectl annulus backup`, `backups` or `restore`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestStatus>,
}

/// The published ring.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RingStatus {
    /// Version of the ring, which increases with each change. Once it is above zero, the operator never creates a new ring for
    /// this cluster.
    pub epoch: i64,
    /// Number of ring partitions.
    pub partitions: i32,
    /// Number of ring members, including those that are leaving.
    pub members: i32,
}

/// Data whose replicas were all lost.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LostData {
    /// Number of partitions that lost all replicas.
    pub partitions: i32,
    /// Nodes whose volumes held these partitions.
    pub nodes: Vec<String>,
    /// Incarnations (data directory IDs) to list in the annotation `annulus.dev/give-up` to confirm the loss.
    pub incarnations: Vec<String>,
    /// The last backup from before the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<JobStatus>,
}

/// The volume of a ring member.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeVolume {
    /// Name of the node.
    pub node: String,
    /// ID of the node's data directory.
    pub incarnation: String,
    /// Name of the PersistentVolume.
    pub volume: String,
}

/// A fault of a running node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SickNode {
    /// Name of the node.
    pub node: String,
    /// SlowCommits, SlowReads, StorageErrors, SlowCpu, SlowNetwork, ClockUnconfirmed, WrongClock, MissingLinks or Isolated. Later
    /// releases may add reasons.
    pub reason: String,
    /// Description of the fault.
    pub message: String,
}

/// The version of a node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeVersion {
    /// Name of the node.
    pub node: String,
    /// Its version and commit. All versions before 0.6.0 report 0.1.0, without a commit.
    pub version: String,
}

/// The disk use of a node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeDisk {
    /// Name of the node.
    pub node: String,
    /// Size of its keys and values, before compression.
    pub live_bytes: i64,
    /// The part of `liveBytes` that has moved to other nodes. The node deletes it, unless it is leaving the ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leftover_bytes: Option<i64>,
    /// Size of its files, including garbage and journals.
    pub used_bytes: i64,
    /// The size of its volume or, if that is smaller, the space that other files leave on its file system.
    pub capacity_bytes: i64,
}

/// A rebalance in progress.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RebalanceStatus {
    /// Ring epoch in which the target placement was set. It identifies this rebalance.
    #[serde(default)]
    pub target_epoch: i64,
    /// Number of members that held data when the rebalance started.
    pub from: i32,
    /// Number of members that will hold data when it finishes.
    pub to: i32,
    /// Number of partitions that still have to move.
    pub partitions_left: i32,
    /// Bytes copied so far. Keys that clients write during the move need no copying.
    pub bytes_moved: i64,
    /// Total bytes to move, estimated from the data size when the rebalance started.
    pub bytes_total: i64,
    /// Estimated minimum number of bytes that any equally balanced placement would have to move.
    pub bytes_minimum: i64,
    /// Estimated time remaining at the average rate so far, such as `2m30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eta: Option<String>,
    /// What the rebalance is waiting for, other than copying.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_by: Vec<String>,
    /// Bytes stored on all nodes when the rebalance started.
    pub bytes_before: i64,
    /// Time when the rebalance started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
}

/// A finished rebalance.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LastRebalance {
    /// Ring epoch in which the target placement was set.
    #[serde(default)]
    pub target_epoch: i64,
    /// Number of members that held data when the rebalance started.
    pub from: i32,
    /// Number of members that held data when it finished.
    pub to: i32,
    /// Bytes copied, as reported by the receiving nodes.
    pub bytes_moved: i64,
    /// Estimated minimum number of bytes that any equally balanced placement would have had to move.
    pub bytes_minimum: i64,
    /// Time when the rebalance started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// Time when the rebalance finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
}

impl KeyValueClusterStatus {
    /// Returns whether the cluster was too old for a rolling upgrade when this status was written, by an operator of any release.
    #[must_use]
    pub fn shows_old_release(&self) -> bool {
        let is_among =
            |text: &str, versions: &[&str]| text.split(' ').next().is_some_and(|v| versions.contains(&v));
        let operator = self.operator_version.as_deref().unwrap_or_default();
        if is_among(operator, &[VERSION]) {
            return self.conditions.iter().any(|found| found.type_ == RELEASE_TOO_OLD && found.status == "True");
        }
        let mut versions = self.node_versions.iter().map(|node| node.version.as_str()).chain([operator]);
        let can_roll = self.data_level.map(i32::unsigned_abs) == Some(DATA_LEVEL)
            && versions.all(|version| is_among(version, &[VERSION, previous::VERSION]));
        self.ring.is_some() && !can_roll
    }
}

impl KeyValueCluster {
    /// Returns the *abandoned* incarnations: those whose loss an administrator has confirmed in the annotation `annulus.dev/give-up`.
    #[must_use]
    pub fn abandoned_incarnations(&self) -> BTreeSet<Uuid> {
        let listed = self.annotations().get(GIVE_UP_ANNOTATION).map(String::as_str).unwrap_or_default();
        listed.split(',').filter_map(|incarnation| Uuid::parse_str(incarnation.trim()).ok()).collect()
    }

    /// Returns the data loss that the status reports, unless an administrator has since confirmed it.
    #[must_use]
    pub fn lost_data(&self) -> Option<&LostData> {
        let lost = self.status.as_ref()?.lost_data.as_ref()?;
        let abandoned_incarnations = self.abandoned_incarnations();
        let is_abandoned = |incarnation: Uuid| abandoned_incarnations.contains(&incarnation);
        let mut lost_incarnations = lost.incarnations.iter().filter_map(|text| Uuid::parse_str(text).ok());
        (!lost_incarnations.all(is_abandoned)).then_some(lost)
    }

    /// Returns when the data loss was detected, or `None` if there is no unconfirmed loss.
    #[must_use]
    pub fn lost_at(&self) -> Option<&Time> {
        let is_lost = |condition: &&Condition| condition.type_ == DATA_LOST && condition.status == "True";
        let condition = self.lost_data().and(self.status.as_ref())?.conditions.iter().find(is_lost)?;
        Some(&condition.last_transition_time)
    }

    /// Returns the last successful backup. While a data loss is unconfirmed, returns the last one from before the loss.
    #[must_use]
    pub fn last_backup(&self) -> Option<JobStatus> {
        let last = self.status.as_ref()?.backup.as_ref().and_then(|backup| backup.last_success.clone());
        // Ignore a backup that was taken while the cluster reported data loss.
        let last = last.filter(|job| !job.after_loss);
        let Some(lost) = self.lost_data() else { return last };
        // Older operators set neither `lost.last_backup` nor `job.after_loss`, so fall back to comparing times.
        let is_before_loss = |job: &JobStatus| {
            let times = job.finished_at.as_ref().zip(self.lost_at());
            times.is_some_and(|(finished_at, lost_at)| finished_at.0 <= lost_at.0)
        };
        lost.last_backup.clone().or_else(|| last.filter(is_before_loss))
    }
}
