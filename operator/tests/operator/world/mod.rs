//! An in-memory cluster, the [`World`], for testing the *planner*: the pure function that chooses the operator's next action. The
//! world has a `StatefulSet` controller, volumes, and nodes that install rings and copy and drop partitions as real ones do.
//! Invariants are checked at each action. Pods and volumes are keyed by their `StatefulSet` ordinal.
#![allow(dead_code)]

mod invariants;
pub mod node;
mod operator;

use annulus_planner::{
    Desired, Evictions, LastBackup, Location, Loss, Migration, Observed, Plan, Reason, VolumeCheck, Workload,
    next_spread, plan,
};
use dynamo::ring::{COPY_BYTES_PER_SECOND, MemberState, Quorums, Ring};
use dynamo::token::{HashKey, PartitionCount};
use node::{FakeNode, Release};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

pub const PARTITIONS: u32 = 32;

/// A volume, and the node's data on it.
pub struct FakeVolume {
    pub uid: String,
    /// UID of the cluster for which its PVC was created.
    pub cluster: Uuid,
    pub node: FakeNode,
    /// Its capacity.
    pub bytes: u128,
    /// Whether its host, and therefore its data, is permanently lost.
    pub stranded: bool,
    /// Whether its PVC was deleted, so that the volume disappears with its pod.
    pub deleted: bool,
}

/// A running pod.
pub struct FakePod {
    pub uid: String,
    pub revision: String,
    /// Whether its node does not respond.
    pub silent: bool,
    /// Whether the pod was just created.
    pub starting: bool,
    /// Seconds for which the pod has been unschedulable.
    pub unscheduled: Option<u64>,
    /// For a deleted pod, the number of ticks for which it still responds.
    pub terminates_in: Option<u32>,
}

pub struct World {
    /// The desired state, from the spec of the `KeyValueCluster`.
    pub desired: Desired,
    /// The `StatefulSet`.
    pub workload: Option<Workload>,
    /// Whether the Kubernetes objects that the operator generates are up to date.
    pub generated_objects_up_to_date: bool,
    /// Pods with this template revision run, but never become ready.
    pub unready_revision: Option<String>,
    /// The desired revision of the pod template. The operator sets it the next time that it writes the `StatefulSet`.
    pub revision: u32,
    /// The release in the desired pod template. Change it together with `revision`.
    pub release: Release,
    /// The release in the pod template of the `StatefulSet`.
    pub template_release: Release,
    /// Whether the resource's status shows that the cluster is too old for a rolling upgrade.
    pub was_too_old: bool,
    pub pods: BTreeMap<u32, FakePod>,
    /// Where each pod runs or would run. Pods without an entry have no known host.
    pub locations: BTreeMap<u32, Location>,
    /// The `PodDisruptionBudget`.
    pub evictions: Evictions,
    pub volumes: BTreeMap<u32, FakeVolume>,
    /// The ring in the `ConfigMap`. `None` means that the `ConfigMap` is missing, and `Err` that it is corrupt.
    pub config_map: Option<Result<Ring, ()>>,
    pub config_map_version: u64,
    /// The epoch (version) of the ring, as recorded in the resource's status.
    pub status_epoch: u64,
    /// Incarnations whose volumes were destroyed.
    pub destroyed: BTreeSet<Uuid>,
    /// Incarnations that an administrator has abandoned.
    pub abandoned_incarnations: BTreeSet<Uuid>,
    /// The data loss that the status reports.
    pub loss: Option<Loss>,
    /// The last backup from before the loss.
    pub last_backup: Option<LastBackup>,
    /// Volumes that were retained after their PVCs were deleted.
    pub released: BTreeMap<u32, FakeVolume>,
    /// The volumes that no longer match the spec. A new volume matches it, unless the claim template is outdated.
    pub migration: Migration,
    /// The result of the next check of a new volume.
    pub check_result: VolumeCheck,
    /// Size of every disk. Zero means that nodes do not report it.
    pub disk_bytes: u64,
    pub rng: StdRng,
    /// The names of all actions so far.
    pub actions: Vec<&'static str>,
    /// The number in the last UID that was issued.
    last_uid: u64,
}

impl World {
    pub fn new(replicas: u32, seed: u64) -> Self {
        let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
        Self {
            desired: desired(replicas, quorums),
            workload: None,
            unready_revision: None,
            generated_objects_up_to_date: false,
            revision: 1,
            release: Release::This,
            template_release: Release::This,
            was_too_old: false,
            pods: BTreeMap::new(),
            locations: BTreeMap::new(),
            evictions: Evictions::AnyOne,
            volumes: BTreeMap::new(),
            config_map: None,
            config_map_version: 1,
            status_epoch: 0,
            destroyed: BTreeSet::new(),
            abandoned_incarnations: BTreeSet::new(),
            loss: None,
            last_backup: None,
            released: BTreeMap::new(),
            migration: Migration::default(),
            check_result: VolumeCheck::Passed,
            disk_bytes: 0,
            rng: StdRng::seed_from_u64(seed),
            actions: Vec::new(),
            last_uid: 0,
        }
    }

    fn next_uid(&mut self) -> String {
        self.last_uid += 1;
        format!("uid-{}", self.last_uid)
    }

    pub fn ring(&self) -> Option<&Ring> {
        self.config_map.as_ref()?.as_ref().ok()
    }

    /// Runs one reconciliation, and then advances the rest of the simulation by one step.
    pub fn tick(&mut self) -> Plan {
        // The key of the hash function, in case the planner creates a ring.
        let mut key = [0; 16];
        self.rng.fill(&mut key);
        self.tick_with(|desired, observed| plan(desired, observed, HashKey(key)))
    }

    /// Like `tick`, with another planner.
    pub fn tick_with(&mut self, planner: impl FnOnce(&Desired, &Observed) -> Plan) -> Plan {
        let observed = self.observe();
        let plan = planner(&self.desired, &observed);
        self.execute(plan, &observed)
    }

    /// Executes a plan, whose observation may be outdated by now, and then advances the rest of the simulation by one step.
    pub fn execute(&mut self, mut plan: Plan, observed: &Observed) -> Plan {
        self.evictions = Evictions::during(plan.action.as_ref(), observed);
        if self.evictions != observed.evictions && Evictions::conflict_with(plan.action.as_ref(), observed) {
            plan.action = None;
            plan.waiting.push(Reason::Pacing);
        }
        self.migration.spread = next_spread(&self.desired, observed, plan.action.as_ref());
        if let Some(action) = plan.action.clone() {
            self.check(&action);
            self.actions.push(action.code());
            self.perform(action);
        } else {
            self.write_status(&plan, observed);
        }
        // After an action, the operator may crash before it writes the status. The status then lags by one reconciliation.
        if self.rng.random_bool(0.8) {
            self.write_status(&plan, observed);
        }
        // Send the ring again to the pods that have an older one.
        let lagging: Vec<String> = plan.lagging.clone();
        self.send_ring(&|name| lagging.iter().any(|lagging| lagging == name));
        self.stateful_set_controller();
        self.pods.values_mut().filter_map(|pod| pod.unscheduled.as_mut()).for_each(|seconds| *seconds += 1);
        self.step_nodes();
        self.check_data();
        plan
    }

    fn stateful_set_controller(&mut self) {
        let Some(workload) = self.workload.clone() else {
            return;
        };
        self.pods.retain(|ordinal, _| *ordinal < workload.replicas);
        self.pods.values_mut().filter_map(|pod| pod.terminates_in.as_mut()).for_each(|ticks| *ticks -= 1);
        self.pods.retain(|_, pod| pod.terminates_in != Some(0));
        let removed =
            self.volumes.extract_if(.., |ordinal, volume| volume.deleted && !self.pods.contains_key(ordinal));
        self.destroyed.extend(removed.map(|(_, volume)| volume.node.incarnation));
        for ordinal in 0..workload.replicas {
            if self.pods.contains_key(&ordinal) {
                continue;
            }
            let (uid, volume_uid) = (self.next_uid(), self.next_uid());
            let incarnation = Uuid::from_u128(self.rng.random());
            let (bytes, cluster) = (self.desired.volume_bytes, self.desired.cluster);
            if !self.volumes.contains_key(&ordinal) {
                self.migration.misplaced.remove(&ordinal);
                self.migration.evicted.remove(&ordinal);
                self.migration
                    .outdated
                    .retain(|other, _| *other != ordinal || self.migration.is_template_outdated);
            }
            let volume = self.volumes.entry(ordinal).or_insert_with(|| FakeVolume {
                uid: volume_uid,
                cluster,
                node: FakeNode::new(cluster, incarnation),
                bytes,
                stranded: false,
                deleted: false,
            });
            volume.node.release = self.template_release;
            let stranded = volume.stranded || self.migration.misplaced.contains_key(&ordinal);
            let unscheduled = stranded.then_some(0);
            let revision = workload.revision.clone();
            let pod =
                FakePod { uid, revision, silent: stranded, starting: false, unscheduled, terminates_in: None };
            self.pods.insert(ordinal, pod);
        }
    }

    /// Lets nodes copy and drop partitions, deliver hints, and gossip the ring.
    fn step_nodes(&mut self) {
        let nodes = self.volumes.values().map(|volume| &volume.node);
        let full: Vec<Uuid> = nodes.filter(|node| node.is_full()).map(|node| node.incarnation).collect();
        self.volumes.values_mut().for_each(|volume| volume.node.faults.refusing.retain(|id| full.contains(id)));
        // `quarantine` returns a reason if the node's data is corrupt or belongs to another cluster.
        let serves = |ordinal| self.volumes[ordinal].node.quarantine(self.desired.cluster).is_none();
        let up = self.pods.iter().filter(|(ordinal, pod)| !pod.silent && serves(ordinal));
        let up: Vec<u32> = up.map(|(ordinal, _)| *ordinal).collect();
        let newest =
            up.iter().filter_map(|ordinal| self.volumes[ordinal].node.ring.clone()).max_by_key(|ring| ring.epoch);
        // The data that can be copied from each node. Nodes track their data in *parts*: 256 equal ranges of the ring.
        let sources: BTreeMap<Uuid, BTreeSet<u32>> = up
            .iter()
            .map(|ordinal| {
                (self.volumes[ordinal].node.incarnation, self.volumes[ordinal].node.stored_parts.clone())
            })
            .collect();
        for ordinal in up {
            let node = &mut self.volumes.get_mut(&ordinal).unwrap().node;
            if let Some(newest) = &newest
                && self.rng.random_bool(0.3)
            {
                node.install(newest);
            }
            let copy_probability = 0.5;
            node.step(&sources, copy_probability, &mut self.rng);
        }
    }

    /// Fills the disks in a random order. Each node is left with hints for those that were full before it.
    pub fn fill_disks(&mut self) {
        let mut nodes: Vec<&mut FakeNode> = self.volumes.values_mut().map(|volume| &mut volume.node).collect();
        nodes.shuffle(&mut self.rng);
        let mut full = Vec::new();
        for node in nodes {
            (node.faults.disk_bytes, node.faults.refusing) = (Some(node.bytes()), full.clone());
            full.push(node.incarnation);
        }
    }

    /// Fills every disk, and leaves each node with hints for all others.
    pub fn fill_disks_with_hints_for_all(&mut self) {
        self.fill_disks();
        let all: Vec<Uuid> = self.volumes.values().map(|volume| volume.node.incarnation).collect();
        self.volumes.values_mut().for_each(|volume| volume.node.faults.refusing = all.clone());
    }

    pub fn has_full_disk(&self) -> bool {
        self.pods.keys().any(|ordinal| self.volumes[ordinal].node.is_full())
    }

    /// Returns the number of ring parts that all nodes have copied so far.
    pub fn copied(&self) -> u64 {
        self.volumes.values().map(|volume| volume.node.copied).sum()
    }

    /// Runs until the cluster has converged. Panics if that takes too long.
    pub fn converge(&mut self) {
        for _ in 0..600 {
            let plan = self.tick();
            if plan.action.is_none() && plan.waiting.is_empty() && self.is_converged() {
                return;
            }
            self.follow_status_advice(&plan.waiting);
        }
        let plan = self.tick();
        panic!(
            "did not converge: {:?} {:?}\nactions {:?}",
            plan.action.map(|a| a.code()),
            plan.waiting,
            self.actions
        );
    }

    /// Simulates an administrator who unblocks a joining node by deleting a stranded PVC of an earlier cluster. The operator does not
    /// delete that PVC itself, because it replaces only the volumes of ring members.
    fn follow_status_advice(&mut self, waiting: &[Reason]) {
        for reason in waiting {
            let Reason::JoinerSilent { pod } = reason else { continue };
            let ordinal = self.desired.ordinal(pod).unwrap();
            let is_leftover = |volume: &FakeVolume| volume.stranded && volume.cluster != self.desired.cluster;
            if self.volumes.get(&ordinal).is_some_and(is_leftover) {
                self.volumes.remove(&ordinal);
                self.pods.remove(&ordinal);
            }
        }
    }

    /// Whether the ring and the `StatefulSet` have the desired size, and no rebalancing is planned or in progress.
    pub fn is_converged(&self) -> bool {
        let replicas = self.desired.replicas;
        self.ring().is_some_and(|ring| {
            ring.members.len() == replicas as usize
                && ring.target.is_none()
                && ring.members.iter().all(|member| member.state == MemberState::Active)
                && ring.partitions.iter().all(|placement| placement.pending.is_none())
        }) && self.workload.as_ref().is_some_and(|workload| workload.replicas == replicas)
    }

    /// Permanently loses a host and its local volume. The recreated pod is unschedulable.
    pub fn lose_host(&mut self, ordinal: u32) {
        let Some(volume) = self.volumes.get_mut(&ordinal) else {
            return;
        };
        volume.stranded = true;
        self.destroyed.insert(volume.node.incarnation);
        self.pods.remove(&ordinal);
    }

    /// Deletes and recreates the `KeyValueCluster`, which gets a new UID. Only the volumes remain.
    pub fn recreate(&mut self) {
        self.desired.cluster = Uuid::from_u128(self.rng.random());
        (self.workload, self.config_map, self.status_epoch, self.generated_objects_up_to_date) =
            (None, None, 0, false);
        self.was_too_old = false;
        self.pods.clear();
    }

    /// Deletes all PVCs and pods, but retains their volumes.
    pub fn release_volumes(&mut self) {
        self.released = std::mem::take(&mut self.volumes);
        self.pods.clear();
    }

    /// Rebinds a retained volume, as the status message advises.
    pub fn rebind_volume(&mut self, ordinal: u32) {
        self.volumes.insert(ordinal, self.released.remove(&ordinal).unwrap());
        self.pods.remove(&ordinal);
    }

    /// Makes every scheduled pod respond again.
    pub fn restore_responses(&mut self) {
        self.pods.values_mut().filter(|pod| pod.unscheduled.is_none()).for_each(|pod| pod.silent = false);
    }

    /// Destroys a volume and its pod. The recreated pod gets an empty volume.
    pub fn lose_volume(&mut self, ordinal: u32) {
        let Some(volume) = self.volumes.remove(&ordinal) else {
            return;
        };
        self.destroyed.insert(volume.node.incarnation);
        self.pods.remove(&ordinal);
    }
}

pub fn desired(replicas: u32, quorums: Quorums) -> Desired {
    Desired {
        namespace: "shop".to_owned(),
        replace_after_seconds: 20,
        volume_bytes: 1 << 30,
        records_losses: true,
        ..Desired::for_processes(
            Uuid::from_u128(7),
            "demo",
            replicas,
            PartitionCount::new(PARTITIONS).unwrap(),
            quorums,
            COPY_BYTES_PER_SECOND,
        )
    }
}
