//! What the operator reports, from what it has observed and done.

use super::{BackupStatus, JobStatus, KeyValueCluster, RequestStatus, RestoreStatus};
use annulus_planner::GIVE_UP;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The condition that says whether all copies of some data are lost.
pub const DATA_LOST: &str = "DataLost";

/// What was observed of a cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct KeyValueClusterStatus {
    /// One word: Pending, Creating, Restoring, Following, Running (all is as the spec says), Updating, Rebalancing, Degraded or Paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// Ready, Available, Progressing, Degraded, Rebalancing, DataLost, VolumesLeft, Valid, AuthRequired, CertificatesValid, UsersValid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// Generation of the spec that this status is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Pods that exist.
    #[serde(default)]
    pub replicas: i32,
    /// Label selector of the pods, for autoscalers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Pods that are ready.
    #[serde(default)]
    pub ready_replicas: i32,
    /// Size of the largest volume. `spec.storage.size` cannot go below it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_size: Option<String>,
    /// The ring that is published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingStatus>,
    /// The data level in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_level: Option<i32>,
    /// The rebalance under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<RebalanceStatus>,
    /// The last rebalance that came to its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_rebalance: Option<LastRebalance>,
    /// Data of which all copies were lost, until a person has confirmed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_data: Option<LostData>,
    /// The volume of each member of the ring, as it was when its node last answered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<NodeVolume>,
    /// PersistentVolumes with the data of an earlier cluster of this name, without which this one began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_volumes: Vec<String>,
    /// Everything that waits, and for what.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
    /// Backups, if the spec asks for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The restore that the cluster began with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreStatus>,
    /// What `kubectl annulus` has asked for last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestStatus>,
}

/// The published ring.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RingStatus {
    /// Version of the ring document. Above zero: this cluster has a ring, and another is never made for it.
    pub epoch: i64,
    /// Number of partitions Q.
    pub partitions: i32,
    /// Members of the ring, the leaving ones included.
    pub members: i32,
}

/// Data of which all copies were lost.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LostData {
    /// Partitions of which no copy was left.
    pub partitions: i32,
    /// Nodes whose volumes had them.
    pub nodes: Vec<String>,
    /// What the annotation `annulus.dev/give-up` has to name to confirm the loss.
    pub incarnations: Vec<String>,
    /// The last backup from before that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<JobStatus>,
}

/// The volume of a member of the ring.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct NodeVolume {
    /// Name of the node.
    pub node: String,
    /// Identity of its data directory.
    pub incarnation: String,
    /// The PersistentVolume.
    pub volume: String,
}

/// A rebalance under way.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RebalanceStatus {
    /// Epoch in which its target was set; names this rebalance.
    #[serde(default)]
    pub target_epoch: i64,
    /// Deprecated: the same under the name that it had first.
    #[serde(default)]
    pub since: i64,
    /// Members that held data when it began.
    pub from: i32,
    /// Members that will.
    pub to: i32,
    /// Partitions that have yet to move.
    pub partitions_left: i32,
    /// Bytes copied so far, as the receiving nodes report.
    pub bytes_moved: i64,
    /// Bytes that the plan moves, estimated from what was stored when it began.
    pub bytes_total: i64,
    /// The least that any plan as balanced could move, estimated likewise.
    pub bytes_minimum: i64,
    /// Time left at the rate so far, such as `2m30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eta: Option<String>,
    /// What holds it back now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_by: Vec<String>,
    /// Bytes stored on all nodes when it began.
    pub bytes_before: i64,
    /// When it began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
}

/// A rebalance that came to its end.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LastRebalance {
    /// Epoch in which its target was set.
    #[serde(default)]
    pub target_epoch: i64,
    /// Deprecated: the same under the name that it had first.
    #[serde(default)]
    pub since: i64,
    /// Members that held data when it began.
    pub from: i32,
    /// Members that held data when it ended.
    pub to: i32,
    /// Bytes copied, as the receiving nodes report.
    pub bytes_moved: i64,
    /// The least that any plan as balanced could have moved.
    pub bytes_minimum: i64,
    /// When it began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// When it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
}

impl KeyValueCluster {
    /// Incarnations whose data a person has given up, as the resource's annotation says.
    #[must_use]
    pub fn given_up(&self) -> BTreeSet<Uuid> {
        let named = self.annotations().get(GIVE_UP).map(String::as_str).unwrap_or_default();
        named.split(',').filter_map(|incarnation| Uuid::parse_str(incarnation.trim()).ok()).collect()
    }

    /// Data that is lost, as the status says, unless a person has confirmed that since.
    #[must_use]
    pub fn lost_data(&self) -> Option<&LostData> {
        let (lost, given_up) = (self.status.as_ref()?.lost_data.as_ref()?, self.given_up());
        let is_given_up = |incarnation: Uuid| given_up.contains(&incarnation);
        let mut named = lost.incarnations.iter().filter_map(|text| Uuid::parse_str(text).ok());
        (!named.all(is_given_up)).then_some(lost)
    }

    /// When that was noticed.
    #[must_use]
    pub fn lost_at(&self) -> Option<&Time> {
        let is_lost = |condition: &&Condition| condition.type_ == DATA_LOST && condition.status == "True";
        let lost = self.lost_data().and(self.status.as_ref())?.conditions.iter().find(is_lost)?;
        Some(&lost.last_transition_time)
    }

    /// The last backup that is complete. If data was lost, and nobody has confirmed that, it is the last one from before.
    #[must_use]
    pub fn last_backup(&self) -> Option<JobStatus> {
        let last = self.status.as_ref()?.backup.as_ref().and_then(|backup| backup.last_success.clone());
        let last = last.filter(|job| !job.after_loss);
        let Some(lost) = self.lost_data() else { return last };
        // Earlier releases have noted none, and marked none that they have made since.
        let is_from_before = |job: &JobStatus| {
            let times = job.finished_at.as_ref().zip(self.lost_at());
            times.is_some_and(|(finished, lost)| finished.0 <= lost.0)
        };
        lost.last_backup.clone().or_else(|| last.filter(is_from_before))
    }
}

impl KeyValueClusterStatus {
    /// The same with fields that were renamed under both names, whichever release wrote it.
    #[must_use]
    pub fn of_any_release(mut self) -> Self {
        let running = self.rebalance.as_mut().map(|running| (&mut running.target_epoch, &mut running.since));
        let last = self.last_rebalance.as_mut().map(|last| (&mut last.target_epoch, &mut last.since));
        for (target_epoch, since) in running.into_iter().chain(last) {
            let known = (*target_epoch).max(*since);
            (*target_epoch, *since) = (known, known);
        }
        self
    }
}
