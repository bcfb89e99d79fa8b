//! What a plan may do.

use crate::proof::Proof;
use dynamo::moves::Change;
use dynamo::ring::Ring;
use std::collections::BTreeSet;
use uuid::Uuid;

/// One change to the world.
#[derive(Clone, Debug)]
pub enum Action {
    /// Write every object that is built from the spec alone, the `StatefulSet` with these replicas.
    ApplyObjects {
        /// Replicas: as there are, or as many as are needed when there is no `StatefulSet`.
        replicas: u32,
        /// Incarnations already let go on proof, to be kept noted.
        proven: BTreeSet<Uuid>,
    },
    /// Write the `StatefulSet` with another number of replicas.
    ScaleWorkload {
        /// That number.
        replicas: u32,
        /// Incarnations let go on proof, those of this write included.
        proven: BTreeSet<Uuid>,
        /// Why.
        why: Scaling,
    },
    /// Have Kubernetes try again to make pods that it has refused.
    RetryPods,
    /// Have the volume claims outlive the `StatefulSet` that an earlier cluster of the same name has left.
    KeepClaims {
        /// Its UID.
        uid: String,
    },
    /// Delete that `StatefulSet`, and its pods with it.
    DeleteWorkload {
        /// Its UID.
        uid: String,
    },
    /// Create the ring's `ConfigMap` with the first document.
    CreateRing(Box<Ring>),
    /// Write the document that a node holds to the lost, damaged or outdated `ConfigMap`.
    RestoreRing {
        /// The document.
        ring: Box<Ring>,
        /// Pod whose node holds it.
        from: String,
    },
    /// Write the ring of an earlier cluster, which the volumes hold, as this cluster's own.
    AdoptRing {
        /// The document, with this cluster's UID.
        ring: Box<Ring>,
        /// UID of the earlier cluster.
        from: Uuid,
    },
    /// Replace the document by its successor.
    PublishRing {
        /// The successor.
        ring: Box<Ring>,
        /// What it changes.
        change: Change,
    },
    /// Delete the volume of a member that was let go on proof.
    DeleteVolume {
        /// Name of the claim.
        name: String,
        /// Its UID: a claim recreated under the name is spared.
        uid: String,
    },
    /// Give up a volume that can never be reached again or is damaged, and its pod, so that both are recreated.
    ReplaceVolume {
        /// Name of the claim.
        volume: String,
        /// Its UID: a claim recreated under the name is spared.
        volume_uid: String,
        /// Name of the pod.
        pod: String,
        /// Its UID: a pod recreated under the name is spared.
        pod_uid: String,
        /// What is wrong with the volume.
        why: String,
    },
    /// Ask for the size that the spec says.
    GrowVolume {
        /// Name of the claim.
        name: String,
    },
    /// Give a pod the labels back that somebody has taken from it.
    LabelPod {
        /// Its name.
        name: String,
        /// Its UID: a pod recreated under the name has its labels.
        uid: String,
    },
    /// Delete a pod, so that it comes back as the `StatefulSet` now describes it.
    RestartPod {
        /// Its name.
        name: String,
        /// Its UID: a pod recreated under the name is spared.
        uid: String,
    },
}

/// Why the number of replicas changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// More nodes are wanted or needed.
    Grow,
    /// Somebody else has changed the number.
    PutBack {
        /// To this.
        found: u32,
    },
    /// The highest ordinals are dispensable.
    Shrink {
        /// Proofs of those that are members of the ring, to be checked again just before.
        proofs: Vec<Proof>,
        /// Version of the `StatefulSet` that this was decided on.
        resource_version: String,
    },
}

impl Action {
    /// Whether it ends what an earlier cluster of the same name has left running.
    #[must_use]
    pub fn is_about_predecessor(&self) -> bool {
        matches!(self, Self::KeepClaims { .. } | Self::DeleteWorkload { .. })
    }

    /// One word for logs, events and the decision table.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::ApplyObjects { .. } => "ApplyObjects",
            Self::ScaleWorkload { why: Scaling::Grow, .. } => "ScaleWorkload/Grow",
            Self::ScaleWorkload { why: Scaling::PutBack { .. }, .. } => "ScaleWorkload/PutBack",
            Self::ScaleWorkload { why: Scaling::Shrink { .. }, .. } => "ScaleWorkload/Shrink",
            Self::RetryPods => "RetryPods",
            Self::KeepClaims { .. } => "KeepClaims",
            Self::DeleteWorkload { .. } => "DeleteWorkload",
            Self::CreateRing(_) => "CreateRing",
            Self::RestoreRing { .. } => "RestoreRing",
            Self::AdoptRing { .. } => "AdoptRing",
            Self::PublishRing { .. } => "PublishRing",
            Self::DeleteVolume { .. } => "DeleteVolume",
            Self::ReplaceVolume { .. } => "ReplaceVolume",
            Self::GrowVolume { .. } => "GrowVolume",
            Self::LabelPod { .. } => "LabelPod",
            Self::RestartPod { .. } => "RestartPod",
        }
    }
}

/// What is known of the ring.
pub(super) enum Recovery<'a> {
    /// This one is published.
    Known(&'a Ring),
    /// It has to be written first.
    Act(Action),
    /// Nothing is certain yet; this is the newest seen so far.
    Wait(Option<&'a Ring>),
}
