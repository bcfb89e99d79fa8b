//! Adapts the planner to rings that run without Kubernetes: `annulus-node dev`, the simulation and the fault injection tests.
//!
//! The planner is the operator's decision logic: it compares a [`Desired`] with an [`Observed`] state, and chooses an [`Action`].
//! Here, processes stand in for pods, directories for volumes, and [`Processes`] for the `StatefulSet` and the ring's `ConfigMap`.

use super::{Action, Desired, ObjectsState, Observation, Observed, Pod, StoredRing, Volume, Workload};
use annulus_proto::v1::NodeStatus;
use dynamo::ring::{Policy, Quorums, Ring};
use dynamo::token::PartitionCount;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Used as both the desired and the actual size of every directory, so that the planner never finds a volume too small.
const VOLUME_BYTES: u128 = u128::MAX;

/// The state that a ring without Kubernetes retains between reconciles.
#[derive(Clone, Debug, Default)]
pub struct Processes {
    /// Number of nodes. The nodes with ordinals below this number should be running.
    pub count: u32,
    /// Incarnations (data directory IDs) of the nodes that were removed after they had handed over all their data.
    pub decommissioned: BTreeSet<Uuid>,
    /// The most recently published ring.
    pub ring: Option<Box<Ring>>,
}

/// A node that should be running.
#[derive(Clone, Debug)]
pub struct Process {
    /// Its index, like the ordinal of a `StatefulSet` pod.
    pub ordinal: u32,
    /// The `host:port` at which other nodes reach it.
    pub peer_address: String,
    /// The `host:port` at which Redis clients reach it.
    pub client_address: String,
    /// Its status, if it responded.
    pub status: Option<NodeStatus>,
}

impl Desired {
    /// Returns the desired state for a ring of `replicas` nodes without zones. Each node is named `NAME-ORDINAL`. The directories of
    /// removed nodes are retained.
    #[must_use]
    pub fn for_processes(
        cluster: Uuid,
        name: &str,
        replicas: u32,
        partitions: PartitionCount,
        quorums: Quorums,
        copy_bytes_per_second: u64,
    ) -> Self {
        Self {
            cluster,
            name: name.to_owned(),
            namespace: String::new(),
            replicas,
            has_temporary_node: false,
            partitions,
            quorums,
            copy_bytes_per_second,
            // Client writes are allowed, and no keys are evicted.
            policy: Policy::default(),
            spreads_over_hosts: true,
            restarts_max: 1,
            zones: false,
            zone_weights: BTreeMap::new(),
            replace_after_seconds: 0,
            delete_on_scale_in: false,
            volume_bytes: VOLUME_BYTES,
            // Zero disables automatic volume growth.
            volume_bytes_max: 0,
            moves_volumes: false,
            rebuilds_after_eviction: false,
            // Data loss is not recorded for an administrator to confirm.
            records_losses: false,
            paused: false,
            hibernate: false,
        }
    }
}

impl Processes {
    /// Builds the observed state from the given nodes. `directories` lists the ordinals for which a data directory exists.
    pub fn observed(
        &self,
        desired: &Desired,
        nodes: impl IntoIterator<Item = Process>,
        directories: impl IntoIterator<Item = u32>,
    ) -> Observed {
        let volume = |ordinal| Volume {
            name: desired.pod(ordinal),
            ordinal,
            uid: String::new(),
            bound: true,
            terminating: false,
            cluster: Some(desired.cluster),
            bytes: VOLUME_BYTES,
            actual_bytes: VOLUME_BYTES,
            stranded: None,
        };
        let to_stored_ring =
            |ring: &Ring| StoredRing::Valid { ring: Box::new(ring.clone()), resource_version: String::new() };
        Observed {
            // There are no Kubernetes objects that could be out of date.
            objects: ObjectsState::Current,
            workload: Some(Workload {
                replicas: self.count,
                // The count that the operator last wrote. It equals `replicas`, because nothing else changes the count.
                replicas_written: Some(self.count),
                decommissioned: self.decommissioned.clone(),
                ..Workload::default()
            }),
            pods: nodes.into_iter().map(|node| node.into_pod(desired)).collect(),
            volumes: directories.into_iter().map(volume).collect(),
            stored_ring: self.ring.as_deref().map_or(StoredRing::Missing, to_stored_ring),
            known_epoch: self.ring.as_ref().map_or(0, |ring| ring.epoch),
            published_recently: false,
            ..Observed::default()
        }
    }

    /// Records the node count or the ring that an action sets. The caller must start and stop the processes, remove the directory
    /// that [`Action::DeleteVolume`] or [`Action::ReplaceVolume`] names, and distribute the ring.
    pub fn apply(&mut self, action: &Action) {
        match action {
            Action::ApplyObjects { replicas, decommissioned }
            | Action::ScaleWorkload { replicas, decommissioned, .. } => {
                self.count = *replicas;
                self.decommissioned.clone_from(decommissioned);
            }
            Action::CreateRing(ring)
            | Action::RestoreRing { ring, .. }
            | Action::AdoptRing { ring, .. }
            | Action::PublishRing { ring, .. } => {
                self.ring = Some(ring.clone());
            }
            Action::RetryPods
            | Action::KeepClaims { .. }
            | Action::DeleteWorkload { .. }
            | Action::RecreateWorkload { .. }
            | Action::StartVolumeCheck
            | Action::EndVolumeCheck { .. }
            | Action::DeleteVolume { .. }
            | Action::ReplaceVolume { .. }
            | Action::GrowVolume { .. }
            | Action::LabelPod { .. }
            | Action::RestartPods(_) => {}
        }
    }
}

impl Process {
    fn into_pod(self, desired: &Desired) -> Pod {
        let no_response = || Observation::Unreachable("it has not responded yet".to_owned());
        let node = self.status.map_or_else(no_response, Observation::from_status);
        Pod {
            name: desired.pod(self.ordinal),
            ordinal: self.ordinal,
            uid: String::new(),
            ip: None,
            peer_address: self.peer_address,
            client_address: self.client_address,
            ready: matches!(node, Observation::Serving(_)),
            running: true,
            terminating: false,
            starting: false,
            unreachable_host: None,
            unscheduled_seconds: None,
            silent_seconds: 0,
            revision: String::new(),
            zone: None,
            node,
        }
    }
}
