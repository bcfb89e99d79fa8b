//! The parts of the spec and the status that concern the nodes' volumes.

use annulus_planner::Spread;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// Settings of each node's persistent volume.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.maxSize) || !isQuantity(string(self.size)) || !isQuantity(string(self.maxSize)) || quantity(string(self.maxSize)).compareTo(quantity(string(self.size))) >= 0")
        .message("spec.storage.maxSize must be a size of at least spec.storage.size; raise it, or remove it")
)]
pub struct Storage {
    /// Size of each volume, such as `10Gi`. The minimum is 512Mi. Increasing it expands the volumes, or replaces them one at a time
    /// if their storage class cannot expand them. Decreasing it replaces them, if the data fits and `maxSize` is lower than their size too.
    #[serde(default = "default_size", deserialize_with = "deserialize_quantity")]
    #[schemars(with = "Quantity")]
    #[x_kube(
        validation = Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('512Mi')) >= 0")
            .message("spec.storage.size must be a size of at least 512Mi, such as 10Gi: a node reserves some space for internal use")
    )]
    pub size: String,
    /// Lets the operator enlarge all volumes up to this size, by 50% whenever one is about three quarters full. The storage class
    /// must allow expansion. `size` is not changed. Lowering it below the size of the volumes replaces them. Default: volumes grow only with `size`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(
        validation = Rule::new("isQuantity(string(self))")
            .message("spec.storage.maxSize must be a Kubernetes quantity, such as 10Gi or 10G; correct the unit, which is case-sensitive, has no B, and cannot be a percentage")
    )]
    pub max_size: Option<Quantity>,
    /// Storage class of the volumes. If unset, the default class is used. Set it to an empty string to use manually provisioned
    /// volumes without a class. A change replaces the volumes one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// Whether to retain or delete the volume of a node that is removed by scaling in. A volume is deleted only after its node
    /// has confirmed that it has handed off all its data.
    #[serde(default)]
    pub on_scale_in: VolumePolicy,
    /// Whether to retain or delete the volumes when the cluster is deleted.
    #[serde(default)]
    pub on_delete: VolumePolicy,
    /// What happens if the `nodeSelector` or node affinity of `spec.podTemplate` no longer allows the host of a local volume. With
    /// `Wait`, its pod is not restarted. `Replace` moves the nodes to new volumes, one at a time. `Rebuild` does that too, and also
    /// rebuilds a node on a spare host as soon as its pod is evicted from a host that is cordoned or being removed. Default: `Wait`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_change: Option<HostChangePolicy>,
}

/// Whether to retain or delete a volume that is no longer used.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VolumePolicy {
    /// The volume is retained.
    #[default]
    Retain,
    /// The volume is deleted.
    Delete,
}

/// Whether a local volume is replaced so that its pod can move to another host.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum HostChangePolicy {
    Wait,
    Replace,
    Rebuild,
}

/// The settings whose edits can replace volumes.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSettings {
    /// The value of `spec.storage.size`.
    pub size: String,
    /// The value of `spec.storage.maxSize`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_size: Option<String>,
    /// The value of `spec.storage.storageClassName`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
}

/// The start of a change of the volumes.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StorageOrigin {
    /// The settings before the first edit.
    #[serde(flatten)]
    pub settings: VolumeSettings,
    /// Time of the first edit.
    pub until: Time,
}

/// The storage settings that the operator has seen last. It replaces volumes only after an edit.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct StorageStatus {
    /// The current settings.
    #[serde(flatten)]
    pub settings: VolumeSettings,
    /// The settings before the change in progress. If the spec returns to them, the volumes from that time are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changing_from: Option<StorageOrigin>,
    /// Time of the edit for which volumes are being replaced. Unset once all volumes match the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changing_since: Option<Time>,
    /// Name of the Job that checks whether a new volume can be provisioned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_job: Option<String>,
    /// PersistentVolumes that volume checks have used, and that Kubernetes does not delete, because their reclaim policy is `Retain`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub check_volumes: Vec<String>,
    /// UIDs of the PVCs that a scale-in has retained, and that an edit has outdated. They are replaced when they are needed again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_claims: Vec<String>,
    /// How the pods must stay spread while volumes are replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<SpreadStatus>,
    /// Since when each lost volume has been waiting for `spec.replaceAfter`, by the UID of its PVC.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stranded_since: BTreeMap<String, Time>,
}

/// How the pods must stay spread while volumes are replaced.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SpreadStatus {
    /// Whether the cluster must survive the loss of a host.
    pub over_hosts: bool,
    /// Whether it must survive the loss of a zone.
    pub over_zones: bool,
    /// Number of empty volumes that were discarded for the current replacement, because of their host or zone.
    pub retries: i32,
    /// When a temporary node was first requested for the next hand-off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trying_since: Option<Time>,
    /// Whether a temporary node could not take the next node's data, so that node is rebuilt.
    #[serde(default)]
    pub lacks_room: bool,
    /// Whether the PVC of a temporary node is still to be deleted.
    #[serde(default)]
    pub has_temporary_volume: bool,
}

impl StorageStatus {
    pub(crate) fn recorded_spread(&self, now: Timestamp) -> Spread {
        let Some(recorded) = &self.spread else { return Spread::default() };
        Spread {
            has_started: true,
            over_hosts: recorded.over_hosts,
            over_zones: recorded.over_zones,
            retries: recorded.retries.unsigned_abs(),
            trial_seconds: recorded
                .trying_since
                .as_ref()
                .map(|at| now.duration_since(at.0).as_secs().unsigned_abs()),
            lacks_room: recorded.lacks_room,
            has_temporary_volume: recorded.has_temporary_volume,
        }
    }

    pub(crate) fn record_spread(&mut self, spread: Spread, now: Timestamp) {
        let trying_since = self.spread.take().and_then(|recorded| recorded.trying_since);
        self.spread = spread.has_started.then(|| SpreadStatus {
            over_hosts: spread.over_hosts,
            over_zones: spread.over_zones,
            retries: spread.retries.cast_signed(),
            trying_since: spread.trial_seconds.map(|_| trying_since.unwrap_or(Time(now))),
            lacks_room: spread.lacks_room,
            has_temporary_volume: spread.has_temporary_volume,
        });
    }
}

impl Storage {
    pub(crate) fn moves_volumes(&self) -> bool {
        self.on_host_change.is_some_and(|policy| policy != HostChangePolicy::Wait)
    }

    pub(crate) fn rebuilds_after_eviction(&self) -> bool {
        self.on_host_change == Some(HostChangePolicy::Rebuild)
    }
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: default_size(),
            max_size: None,
            storage_class_name: None,
            on_scale_in: VolumePolicy::Retain,
            on_delete: VolumePolicy::Retain,
            on_host_change: None,
        }
    }
}

/// Deserializes a quantity from a string or a plain number, as Kubernetes does.
fn deserialize_quantity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Quantity::deserialize(deserializer).map(|quantity| quantity.0)
}

fn default_size() -> String {
    "10Gi".to_owned()
}
