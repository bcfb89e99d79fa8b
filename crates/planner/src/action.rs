//! The actions that the planner can tell the operator to take.
//!
//! The *ring document* lists the members and the replicas of each partition, and is published in a `ConfigMap`. A member is identified
//! by its incarnation. It is removed only with a [`Proof`]: its own report that it is in no preference list, and has no data and no
//! hints left.

use crate::proof::Proof;
use dynamo::moves::Change;
use dynamo::ring::Ring;
use std::collections::BTreeSet;
use uuid::Uuid;

/// A single change to the cluster.
#[derive(Clone, Debug)]
pub enum Action {
    /// Apply all Kubernetes objects that are built from the spec alone, including the `StatefulSet`.
    ApplyObjects {
        /// Replica count of the `StatefulSet`: the current count, or the required count if there is no `StatefulSet`.
        replicas: u32,
        /// Incarnations that were already removed with a proof. They must stay recorded on the `StatefulSet`.
        decommissioned: BTreeSet<Uuid>,
    },
    /// Change the replica count of the `StatefulSet`.
    ScaleWorkload {
        /// The new replica count.
        replicas: u32,
        /// Incarnations that were removed with a proof, including those that this action removes.
        decommissioned: BTreeSet<Uuid>,
        /// Why the count changes.
        why: Scaling,
    },
    /// Make Kubernetes retry the creation of pods that it has refused.
    RetryPods,
    /// Make the volume claims survive the deletion of a `StatefulSet`: that of a held cluster, or of an earlier one of the same name.
    KeepClaims {
        /// UID of the `StatefulSet`.
        uid: String,
    },
    /// Delete the `StatefulSet` left by an earlier cluster of the same name, together with its pods.
    DeleteWorkload {
        /// UID of the `StatefulSet`.
        uid: String,
    },
    /// Delete the `StatefulSet` without its pods, so that it is recreated with another volume claim template, which is immutable.
    RecreateWorkload {
        /// UID of the `StatefulSet`.
        uid: String,
    },
    /// Create a Job that mounts a temporary volume, to check that a new volume can be provisioned.
    StartVolumeCheck,
    /// Delete such a Job, and with it the temporary volume.
    EndVolumeCheck {
        /// Name of the Job.
        name: String,
        /// UID of the Job.
        uid: String,
    },
    /// Create the ring's `ConfigMap` with the first ring document.
    CreateRing(Box<Ring>),
    /// Restore a missing, corrupt or outdated `ConfigMap` from the ring document that a node holds.
    RestoreRing {
        /// The ring document.
        ring: Box<Ring>,
        /// The pod whose node holds the document.
        from: String,
    },
    /// Adopt the ring that an earlier cluster has left on the volumes.
    AdoptRing {
        /// The ring document, with this cluster's UID.
        ring: Box<Ring>,
        /// UID of the earlier cluster.
        from: Uuid,
    },
    /// Publish the next ring document.
    PublishRing {
        /// The next ring document.
        ring: Box<Ring>,
        /// How it differs from the current one.
        change: Change,
    },
    /// Delete the volume of a member that was removed with a proof.
    DeleteVolume {
        /// Name of the claim.
        name: String,
        /// UID of the claim, so that a claim recreated with the same name is not deleted.
        uid: String,
    },
    /// Delete a permanently unreachable, corrupt or outdated volume and its pod, so that both are recreated.
    ReplaceVolume {
        /// Name of the claim.
        volume: String,
        /// UID of the claim, so that a claim recreated with the same name is not deleted.
        volume_uid: String,
        /// Name of the pod.
        pod: String,
        /// UID of the pod, so that a pod recreated with the same name is not deleted.
        pod_uid: String,
        /// What is wrong with the volume.
        why: String,
        /// Whether the volume is intact, and only no longer matches the spec.
        is_planned: bool,
    },
    /// Request a larger size for a volume.
    GrowVolume {
        /// Name of the claim.
        name: String,
        /// The size to request.
        bytes: u128,
    },
    /// Restore the labels that were removed from a pod.
    LabelPod {
        /// Name of the pod.
        name: String,
        /// UID of the pod. A pod recreated with the same name already has its labels.
        uid: String,
    },
    /// Delete pods, so that they are recreated from the current template of the `StatefulSet`. Each has its name and its UID, so
    /// that a pod recreated with the same name is not deleted.
    RestartPods(Vec<(String, String)>),
}

/// Why the number of replicas changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// More nodes are requested or required.
    Grow,
    /// The count was changed outside the operator, and is reverted.
    PutBack {
        /// The count that was found.
        found: u32,
    },
    /// All pods stop. Their members stay in the ring.
    Hibernate,
    /// The pods with the highest ordinals can be removed.
    Shrink {
        /// Removal proofs for those pods that are ring members. They must be verified again just before scaling.
        proofs: Vec<Proof>,
        /// Resource version of the `StatefulSet` on which the decision is based.
        resource_version: String,
    },
}

impl Action {
    /// Whether the action cleans up the `StatefulSet` of an earlier cluster of the same name.
    #[must_use]
    pub fn cleans_up_predecessor(&self) -> bool {
        matches!(self, Self::KeepClaims { .. } | Self::DeleteWorkload { .. })
    }

    pub(super) fn writes_ring(&self) -> bool {
        matches!(
            self,
            Self::CreateRing(_) | Self::RestoreRing { .. } | Self::AdoptRing { .. } | Self::PublishRing { .. }
        )
    }

    /// Describes the action for the cluster's status.
    #[must_use]
    pub fn description(&self) -> String {
        match self {
            Self::ApplyObjects { .. } => "updating the Kubernetes objects to match the spec".to_owned(),
            Self::ScaleWorkload { replicas, .. } => format!("changing the number of pods to {replicas}"),
            Self::RetryPods => "retrying to create the missing pods".to_owned(),
            Self::KeepClaims { .. } => "making the PVCs outlive the StatefulSet".to_owned(),
            Self::DeleteWorkload { .. } | Self::AdoptRing { .. } => {
                "taking over the volumes of an earlier cluster with this name".to_owned()
            }
            Self::RecreateWorkload { .. } => "recreating the StatefulSet, while its pods keep running".to_owned(),
            Self::StartVolumeCheck => "checking that a new volume can be provisioned".to_owned(),
            Self::EndVolumeCheck { name, .. } => format!("deleting Job {name} with its temporary volume"),
            Self::CreateRing(_) => "creating the ring".to_owned(),
            Self::RestoreRing { from, .. } => format!("restoring the ring from {from}"),
            Self::PublishRing { ring, .. } if ring.target.is_some() => "moving data between nodes".to_owned(),
            Self::PublishRing { .. } => "sending the updated ring to the nodes".to_owned(),
            Self::DeleteVolume { name, .. } => format!("deleting PVC {name}, whose data was handed off"),
            Self::ReplaceVolume { pod, why, .. } => format!("replacing the volume of {pod}: {why}"),
            Self::GrowVolume { name, .. } => format!("expanding PVC {name}"),
            Self::LabelPod { name, .. } => format!("restoring the labels of {name}"),
            Self::RestartPods(pods) => {
                let names: Vec<&str> = pods.iter().map(|(name, _)| name.as_str()).collect();
                format!("restarting {} with the current pod template", names.join(", "))
            }
        }
    }

    /// Short name for logs, events and `operator/tests/operator/decisions.md`.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::ApplyObjects { .. } => "ApplyObjects",
            Self::ScaleWorkload { why: Scaling::Grow, .. } => "ScaleWorkload/Grow",
            Self::ScaleWorkload { why: Scaling::PutBack { .. }, .. } => "ScaleWorkload/PutBack",
            Self::ScaleWorkload { why: Scaling::Shrink { .. }, .. } => "ScaleWorkload/Shrink",
            Self::ScaleWorkload { why: Scaling::Hibernate, .. } => "ScaleWorkload/Hibernate",
            Self::RetryPods => "RetryPods",
            Self::KeepClaims { .. } => "KeepClaims",
            Self::DeleteWorkload { .. } => "DeleteWorkload",
            Self::RecreateWorkload { .. } => "RecreateWorkload",
            Self::StartVolumeCheck => "StartVolumeCheck",
            Self::EndVolumeCheck { .. } => "EndVolumeCheck",
            Self::CreateRing(_) => "CreateRing",
            Self::RestoreRing { .. } => "RestoreRing",
            Self::AdoptRing { .. } => "AdoptRing",
            Self::PublishRing { .. } => "PublishRing",
            Self::DeleteVolume { .. } => "DeleteVolume",
            Self::ReplaceVolume { .. } => "ReplaceVolume",
            Self::GrowVolume { .. } => "GrowVolume",
            Self::LabelPod { .. } => "LabelPod",
            Self::RestartPods(_) => "RestartPod",
        }
    }
}

/// The result of looking for the current ring, which may have to be recovered from the nodes if the `ConfigMap` is unusable.
pub(super) enum Recovery<'a> {
    /// The `ConfigMap` holds the current ring.
    Known(&'a Ring),
    /// The `ConfigMap` must first be created or restored, by this action.
    Act(Action),
    /// The current ring is not certain yet. Contains the newest ring seen so far.
    Wait(Option<&'a Ring>),
}
