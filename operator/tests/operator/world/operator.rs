//! Simulates the operator's I/O on a `World`, an in-memory Kubernetes cluster with fake Annulus nodes. The *planner* is the operator's
//! decision logic: given what was `Observed`, it chooses the next `Action`.
//!
//! The *workload* is the `StatefulSet`. The *ring* says which nodes store which partitions; the operator stores it in a `ConfigMap`,
//! and records its version, the *epoch*, in the resource's status. A `silent` pod does not respond. An administrator *abandons* an
//! incarnation to declare its data lost. An incarnation is *decommissioned* if its pod was removed after its node had reported that it
//! stores no data.

use super::{FakePod, World};
use annulus_planner::{
    Action, ObjectsState, Observation, Observed, Plan, Pod, StoredRing, Volume, VolumeCheck, Workload, is_held,
};
use rand::RngExt;
use std::collections::BTreeSet;
use uuid::Uuid;

/// Number of zones, to which pods without a location are assigned round-robin.
const ZONES: u32 = 3;

impl World {
    /// Returns what the operator would observe now.
    pub fn observe(&self) -> Observed {
        // The `ConfigMap` is trusted only if it is valid and not older than the status.
        let trusted_epoch = match &self.config_map {
            Some(Ok(ring)) if ring.epoch >= self.status_epoch => ring.epoch,
            _ => 0,
        };
        let pods = self.pods.iter().map(|(&ordinal, pod)| self.observe_pod(ordinal, pod, trusted_epoch)).collect();
        let volumes = self.volumes.iter().map(|(&ordinal, volume)| Volume {
            name: format!("data-demo-{ordinal}"),
            ordinal,
            uid: volume.uid.clone(),
            bound: true,
            terminating: volume.deleted,
            cluster: Some(volume.cluster),
            bytes: volume.bytes,
            actual_bytes: volume.bytes,
            stranded: volume.stranded.then(|| "its Node is gone".to_owned()),
        });
        let resource_version = self.config_map_version.to_string();
        Observed {
            objects: if self.generated_objects_up_to_date {
                ObjectsState::Current
            } else {
                ObjectsState::Outdated
            },
            workload: self.workload.clone(),
            pods,
            locations: self
                .pods
                .keys()
                .filter_map(|ordinal| Some((self.desired.pod(*ordinal), self.locations.get(ordinal)?.clone())))
                .collect(),
            evictions: self.evictions.clone(),
            volumes: volumes.collect(),
            stored_ring: match &self.config_map {
                None => StoredRing::Missing,
                Some(Err(())) => StoredRing::Corrupt { resource_version, why: "test".to_owned() },
                Some(Ok(ring)) => StoredRing::Valid { ring: Box::new(ring.clone()), resource_version },
            },
            known_epoch: self.status_epoch,
            was_too_old: self.was_too_old,
            published_recently: false,
            unlabelled: Vec::new(),
            predecessors: Vec::new(),
            orphaned_workload: None,
            abandoned: self.abandoned_incarnations.clone(),
            // A data loss is no longer reported once an administrator has abandoned all the lost incarnations.
            loss: self
                .loss
                .clone()
                .filter(|loss| !loss.incarnations.iter().all(|lost| self.abandoned_incarnations.contains(lost))),
            last_backup: self.last_backup.clone(),
            released: self.released.keys().map(|&ordinal| (ordinal, format!("volume-{ordinal}"))).collect(),
            migration: self.migration.clone(),
        }
    }

    /// Returns what the operator would observe of a pod. A serving node's copy of the ring is included only if its epoch is higher
    /// than `trusted_epoch`.
    fn observe_pod(&self, ordinal: u32, pod: &FakePod, trusted_epoch: u64) -> Pod {
        let node = &self.volumes[&ordinal].node;
        let mut status = node.status(self.desired.cluster);
        status.disk_bytes_total = node.faults.disk_bytes.unwrap_or(self.disk_bytes);
        status.disk_bytes_free = status.disk_bytes_total.saturating_sub(status.bytes);
        let node_ring = node.ring.clone().map(Box::new);
        let mut observation = Observation::from_status(status);
        match &mut observation {
            Observation::Serving(serving) => serving.ring = node_ring.filter(|ring| ring.epoch > trusted_epoch),
            // A node is in *quarantine* if it cannot serve, because its data is corrupt or belongs to another cluster.
            Observation::Quarantine(quarantine) => quarantine.ring = node_ring.filter(|_| !node.corrupt),
            Observation::Unreachable(why) => panic!("{why}"),
        }
        let zone = self.locations.get(&ordinal).and_then(|location| location.zone.clone());
        Pod {
            name: self.desired.pod(ordinal),
            ordinal,
            uid: pod.uid.clone(),
            ip: None,
            peer_address: format!("{}:7400", self.desired.pod(ordinal)),
            client_address: format!("{}:6379", self.desired.pod(ordinal)),
            ready: !pod.silent
                && !node.faults.is_unready
                && node.quarantine(self.desired.cluster).is_none()
                && self.unready_revision.as_ref() != Some(&pod.revision),
            running: pod.unscheduled.is_none(),
            terminating: pod.terminates_in.is_some(),
            starting: pod.starting,
            unreachable_host: None,
            unscheduled_seconds: pod.unscheduled,
            silent_seconds: 0,
            revision: pod.revision.clone(),
            zone: self.desired.zones.then(|| zone.unwrap_or_else(|| format!("zone-{}", ordinal % ZONES))),
            node: match pod.silent {
                true => Observation::Unreachable("silent".to_owned()),
                false => observation,
            },
        }
    }

    /// Records the ring's epoch, any data loss and any hold in the resource's status.
    pub(super) fn write_status(&mut self, plan: &Plan, observed: &Observed) {
        self.status_epoch = self.ring().map_or(self.status_epoch, |ring| ring.epoch);
        self.loss = plan.loss(observed).cloned();
        self.was_too_old = is_held(observed);
    }

    pub(super) fn perform(&mut self, action: Action) {
        match action {
            Action::ApplyObjects { replicas, decommissioned } => {
                self.generated_objects_up_to_date = true;
                self.write_workload(replicas, decommissioned);
            }
            Action::ScaleWorkload { replicas, decommissioned, .. } => {
                self.write_workload(replicas, decommissioned)
            }
            Action::KeepClaims { .. } | Action::DeleteWorkload { .. } => {
                panic!("the world has no objects of an earlier cluster")
            }
            Action::LabelPod { .. } | Action::RetryPods => {}
            Action::RecreateWorkload { .. } => {
                (self.workload, self.migration.is_template_outdated) = (None, false)
            }
            Action::StartVolumeCheck => self.migration.check = self.check_result.clone(),
            Action::EndVolumeCheck { .. } => self.migration.obsolete_check = None,
            Action::CreateRing(ring) => {
                self.volumes.values_mut().for_each(|volume| volume.node.init_first_ring(&ring));
                self.config_map = Some(Ok(*ring));
                self.config_map_version += 1;
                self.send_ring(&|_| true);
            }
            Action::RestoreRing { ring, .. }
            | Action::AdoptRing { ring, .. }
            | Action::PublishRing { ring, .. } => {
                self.config_map = Some(Ok(*ring));
                self.config_map_version += 1;
                self.send_ring(&|_| true);
            }
            Action::DeleteVolume { name, uid } => {
                let ordinal: u32 = name.rsplit('-').next().unwrap().parse().unwrap();
                assert!(!self.pods.contains_key(&ordinal), "the operator deleted the volume of a running pod");
                let volume = self.volumes.remove(&ordinal).unwrap();
                assert_eq!(volume.uid, uid);
                assert!(volume.node.stored_parts.is_empty(), "the operator deleted a volume with data");
            }
            Action::ReplaceVolume { pod, .. } => {
                let ordinal = self.desired.ordinal(&pod).unwrap();
                if self.is_migrating(ordinal) {
                    self.volumes.get_mut(&ordinal).unwrap().deleted = true;
                    self.migration.check = VolumeCheck::NotStarted;
                }
                if self.volumes[&ordinal].deleted {
                    // The PVC is already being deleted. Delete the pod, which takes three simulation steps to terminate.
                    self.pods.get_mut(&ordinal).unwrap().terminates_in = Some(3);
                    return;
                }
                self.pods.remove(&ordinal);
                let volume = self.volumes.remove(&ordinal).unwrap();
                self.destroyed.insert(volume.node.incarnation);
            }
            Action::GrowVolume { name, bytes } => {
                let ordinal: u32 = name.rsplit('-').next().unwrap().parse().unwrap();
                self.volumes.get_mut(&ordinal).unwrap().bytes = bytes;
            }
            Action::RestartPods(pods) => self.pods.retain(|_, pod| pods.iter().all(|(_, uid)| *uid != pod.uid)),
        }
    }

    /// Whether a volume is intact, but no longer matches the spec.
    pub(super) fn is_migrating(&self, ordinal: u32) -> bool {
        let is_misplaced = self.desired.moves_volumes && self.migration.misplaced.contains_key(&ordinal);
        !self.volumes[&ordinal].stranded && (is_misplaced || self.migration.outdated.contains_key(&ordinal))
    }

    fn write_workload(&mut self, replicas: u32, decommissioned: BTreeSet<Uuid>) {
        let version = self.workload.as_ref().map_or(0, |w| w.resource_version.parse::<u64>().unwrap()) + 1;
        let revision = match &self.workload {
            Some(existing) if is_held(&self.observe()) => existing.revision.clone(),
            _ => {
                self.template_release = self.release;
                format!("r{}", self.revision)
            }
        };
        self.workload = Some(Workload {
            replicas,
            replicas_written: Some(replicas),
            revision,
            decommissioned,
            resource_version: version.to_string(),
            ..Workload::default()
        });
    }

    /// Sends the `ConfigMap`'s ring to the pods whose names `is_recipient` accepts. One in five messages is lost.
    pub(super) fn send_ring(&mut self, is_recipient: &dyn Fn(&str) -> bool) {
        let Some(ring) = self.ring().cloned() else {
            return;
        };
        for (&ordinal, pod) in &self.pods {
            if is_recipient(&self.desired.pod(ordinal)) && !pod.silent && self.rng.random_bool(0.8) {
                self.volumes.get_mut(&ordinal).unwrap().node.install(&ring);
            }
        }
    }
}
