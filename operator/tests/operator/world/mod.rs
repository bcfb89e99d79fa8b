//! An in-memory cluster to run the planner against. It has a `StatefulSet` controller, volumes, and nodes that install rings and
//! copy and drop partitions as real ones do. Invariants are checked at each action.
#![allow(dead_code)]

pub mod node;

use annulus_planner::{
    Action, Desired, LastBackup, Loss, ObjectsState, Observation, Observed, Plan, Pod, Reason, Scaling,
    StoredRing, Volume, Workload, plan,
};
use dynamo::ring::{COPY_BYTES_PER_SECOND, Member, MemberState, Quorums, Ring};
use dynamo::token::{HashKey, PartitionCount};
use node::FakeNode;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

pub const PARTITIONS: u32 = 32;
/// Number of zones, to which hosts are assigned round-robin.
const ZONES: u32 = 3;

/// A volume, and the node's data on it.
pub struct FakeVolume {
    pub uid: String,
    /// UID of the cluster for which its PVC was created.
    pub cluster: Uuid,
    pub node: FakeNode,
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
    pub silent: bool,
    /// Whether the pod was just created.
    pub starting: bool,
    /// Seconds for which the pod has been unschedulable.
    pub unscheduled: Option<u64>,
    /// For a deleted pod, the number of ticks for which it still responds.
    pub terminates_in: Option<u32>,
}

pub struct World {
    pub desired: Desired,
    pub workload: Option<Workload>,
    pub objects_current: bool,
    /// Pods with this template revision run, but never become ready.
    pub unready_revision: Option<String>,
    pub revision: u32,
    pub pods: BTreeMap<u32, FakePod>,
    pub volumes: BTreeMap<u32, FakeVolume>,
    pub config_map: Option<Result<Ring, ()>>,
    pub config_map_version: u64,
    pub status_epoch: u64,
    /// Incarnations whose volumes were destroyed.
    pub destroyed: BTreeSet<Uuid>,
    /// Incarnations that an administrator has abandoned.
    pub given_up: BTreeSet<Uuid>,
    /// The data loss that the status reports.
    pub loss: Option<Loss>,
    /// The last backup from before the loss.
    pub last_backup: Option<LastBackup>,
    /// Volumes that were retained after their PVCs were deleted.
    pub released: BTreeMap<u32, FakeVolume>,
    /// Size of every disk. Zero means that nodes do not report it.
    pub disk_bytes: u64,
    pub rng: StdRng,
    pub actions: Vec<&'static str>,
    serial: u64,
}

impl World {
    pub fn new(replicas: u32, seed: u64) -> Self {
        let quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
        Self {
            desired: desired(replicas, quorums),
            workload: None,
            unready_revision: None,
            objects_current: false,
            revision: 1,
            pods: BTreeMap::new(),
            volumes: BTreeMap::new(),
            config_map: None,
            config_map_version: 1,
            status_epoch: 0,
            destroyed: BTreeSet::new(),
            given_up: BTreeSet::new(),
            loss: None,
            last_backup: None,
            released: BTreeMap::new(),
            disk_bytes: 0,
            rng: StdRng::seed_from_u64(seed),
            actions: Vec::new(),
            serial: 0,
        }
    }

    /// Three settled nodes at this data level. Other worlds have level 1.
    pub fn at_level(level: u32) -> Self {
        let mut world = Self::new(3, 1);
        world.converge();
        world.volumes.values_mut().for_each(|volume| volume.node.level = level);
        world.desired.level = Some(level);
        world.converge();
        assert_eq!(world.ring().unwrap().level, level);
        world
    }

    fn next_uid(&mut self) -> String {
        self.serial += 1;
        format!("uid-{}", self.serial)
    }

    pub fn ring(&self) -> Option<&Ring> {
        self.config_map.as_ref()?.as_ref().ok()
    }

    /// Returns what the operator would observe now.
    pub fn observe(&self) -> Observed {
        let trusted_epoch = match &self.config_map {
            Some(Ok(ring)) if ring.epoch >= self.status_epoch => ring.epoch,
            _ => 0,
        };
        let pods = self.pods.iter().map(|(&ordinal, pod)| self.pod(ordinal, pod, trusted_epoch)).collect();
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
            objects: if self.objects_current { ObjectsState::Current } else { ObjectsState::Outdated },
            workload: self.workload.clone(),
            pods,
            volumes: volumes.collect(),
            stored: match &self.config_map {
                None => StoredRing::Missing,
                Some(Err(())) => StoredRing::Corrupt { resource_version, why: "test".to_owned() },
                Some(Ok(ring)) => StoredRing::Valid { ring: Box::new(ring.clone()), resource_version },
            },
            known_epoch: self.status_epoch,
            published_recently: false,
            unlabelled: Vec::new(),
            predecessors: Vec::new(),
            orphaned_workload: None,
            abandoned: self.given_up.clone(),
            loss: self
                .loss
                .clone()
                .filter(|loss| !loss.incarnations.iter().all(|lost| self.given_up.contains(lost))),
            last_backup: self.last_backup.clone(),
            released: self.released.keys().map(|&ordinal| (ordinal, format!("volume-{ordinal}"))).collect(),
        }
    }

    fn pod(&self, ordinal: u32, pod: &FakePod, trusted_epoch: u64) -> Pod {
        let node = &self.volumes[&ordinal].node;
        let mut status = node.status(self.desired.cluster);
        status.disk_bytes_total = self.disk_bytes;
        status.disk_bytes_free = self.disk_bytes.saturating_sub(status.bytes);
        let held = node.ring.clone().map(Box::new);
        let mut message = Observation::from_status(status);
        match &mut message {
            Observation::Serving(answer) => answer.ring = held.filter(|ring| ring.epoch > trusted_epoch),
            Observation::Standby(standby) => standby.ring = held.filter(|_| !node.damaged),
            Observation::Unreachable(why) => panic!("{why}"),
        }
        Pod {
            name: self.desired.pod(ordinal),
            ordinal,
            uid: pod.uid.clone(),
            ip: None,
            peer_address: format!("{}:7400", self.desired.pod(ordinal)),
            client_address: format!("{}:6379", self.desired.pod(ordinal)),
            ready: !pod.silent
                && node.standby(self.desired.cluster).is_none()
                && self.unready_revision.as_ref() != Some(&pod.revision),
            running: pod.unscheduled.is_none(),
            terminating: pod.terminates_in.is_some(),
            starting: pod.starting,
            unreachable_host: None,
            unscheduled_seconds: pod.unscheduled,
            revision: pod.revision.clone(),
            zone: self.desired.zones.then(|| format!("zone-{}", ordinal % ZONES)),
            node: match pod.silent {
                true => Observation::Unreachable("silent".to_owned()),
                false => message,
            },
        }
    }

    /// Runs one reconciliation, and then advances the rest of the simulation by one step.
    pub fn tick(&mut self) -> Plan {
        let observed = self.observe();
        let mut key = [0; 16];
        self.rng.fill(&mut key);
        let plan = plan(&self.desired, &observed, HashKey(key));
        if let Some(action) = plan.action.clone() {
            self.check(&action);
            self.actions.push(action.code());
            self.perform(action);
            // The operator may crash here, before it writes the status, which then lags by one reconciliation.
        } else {
            self.write_status(&plan, &observed);
        }
        if self.rng.random_bool(0.8) {
            self.write_status(&plan, &observed);
        }
        let lagging: Vec<String> = plan.lagging.clone();
        self.send_ring(&|name| lagging.iter().any(|lagging| lagging == name));
        self.stateful_set_controller();
        self.pods.values_mut().filter_map(|pod| pod.unscheduled.as_mut()).for_each(|seconds| *seconds += 1);
        self.step_nodes();
        self.check_data();
        plan
    }

    fn write_status(&mut self, plan: &Plan, observed: &Observed) {
        self.status_epoch = self.ring().map_or(self.status_epoch, |ring| ring.epoch);
        self.loss = plan.loss(observed).cloned();
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::ApplyObjects { replicas, decommissioned } => {
                self.objects_current = true;
                self.write_workload(replicas, decommissioned);
            }
            Action::ScaleWorkload { replicas, decommissioned, .. } => {
                self.write_workload(replicas, decommissioned)
            }
            Action::KeepClaims { .. } | Action::DeleteWorkload { .. } => panic!("there was no earlier cluster"),
            Action::LabelPod { .. } | Action::RetryPods => {}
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
                assert!(!self.pods.contains_key(&ordinal), "the volume of a running pod is deleted");
                let volume = self.volumes.remove(&ordinal).unwrap();
                assert_eq!(volume.uid, uid);
                assert!(volume.node.stored_parts.is_empty(), "a volume with data is deleted");
            }
            Action::ReplaceVolume { pod, .. } => {
                let ordinal = self.desired.ordinal(&pod).unwrap();
                if self.volumes[&ordinal].deleted {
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
            Action::RestartPod { name, .. } => {
                let ordinal = self.desired.ordinal(&name).unwrap();
                self.pods.remove(&ordinal);
            }
        }
    }

    fn write_workload(&mut self, replicas: u32, decommissioned: BTreeSet<Uuid>) {
        let version = self.workload.as_ref().map_or(0, |w| w.resource_version.parse::<u64>().unwrap()) + 1;
        self.workload = Some(Workload {
            replicas,
            replicas_written: Some(replicas),
            revision: format!("r{}", self.revision),
            decommissioned,
            resource_version: version.to_string(),
            ..Workload::default()
        });
    }

    /// Checks that an action violates no invariant.
    fn check(&self, action: &Action) {
        match action {
            Action::CreateRing(_) => {
                let holds = self.volumes.values().any(|volume| volume.node.ring.is_some());
                assert!(!holds, "a ring is created although a node has one");
                assert_eq!(self.status_epoch, 0, "a ring is created for a cluster that had one");
            }
            Action::PublishRing { ring, .. } => {
                assert_eq!(ring.epoch, self.ring().unwrap().epoch + 1);
                self.check_losses(ring);
            }
            Action::RestoreRing { ring, .. } => {
                let alive = self.volumes.values().filter(|volume| !volume.stranded);
                let newest = alive.filter_map(|v| v.node.ring.as_ref()).map(|r| r.epoch).max();
                assert!(newest.is_none_or(|newest| ring.epoch >= newest), "an older ring is restored");
            }
            Action::AdoptRing { ring, .. } => {
                let kept = self.volumes.values().filter(|volume| !volume.stranded).map(|volume| &volume.node);
                let newest = kept.filter_map(|node| node.ring.as_ref()).max_by_key(|ring| ring.epoch).unwrap();
                assert!(
                    ring.epoch > newest.epoch
                        && ring.hash_key == newest.hash_key
                        && ring.cluster != newest.cluster
                );
                assert_eq!(ring.partitions, newest.partitions);
            }
            Action::ScaleWorkload { replicas, why, .. } => {
                let now = self.workload.as_ref().unwrap().replicas;
                if matches!(why, Scaling::Grow) {
                    assert!(*replicas > now);
                }
                for ordinal in *replicas..now {
                    self.check_removable(ordinal);
                }
            }
            Action::ApplyObjects { replicas, .. } => {
                let now = self.workload.as_ref().map_or(0, |workload| workload.replicas);
                assert!(*replicas >= now, "objects are written with fewer replicas");
            }
            Action::RestartPod { name, .. } => {
                // A pod that is not running serves no clients, so it may be recreated at any time.
                let ordinal = self.desired.ordinal(name).unwrap();
                let serves = self.volumes[&ordinal].node.standby(self.desired.cluster).is_none();
                let runs = serves && self.pods[&ordinal].unscheduled.is_none();
                let moving = self.ring().is_some_and(|ring| ring.target.is_some());
                assert!(!(runs && moving), "a restart while partitions move");
            }
            Action::ReplaceVolume { pod, .. } => {
                let ordinal = self.desired.ordinal(pod).unwrap();
                let node = &self.volumes[&ordinal].node;
                if node.damaged || self.given_up.contains(&node.incarnation) {
                    return;
                }
                if self.volumes[&ordinal].deleted {
                    return self.check_copies(node.incarnation);
                }
                assert!(self.volumes[&ordinal].stranded, "a reachable volume is abandoned");
                let waited = self.pods[&ordinal].unscheduled.unwrap();
                assert!(waited >= self.desired.replace_after_seconds, "a volume is abandoned too early");
            }
            Action::RetryPods
            | Action::KeepClaims { .. }
            | Action::DeleteWorkload { .. }
            | Action::DeleteVolume { .. }
            | Action::LabelPod { .. }
            | Action::GrowVolume { .. } => {}
        }
    }

    /// Checks that each partition of this node also exists on another node.
    fn check_copies(&self, incarnation: Uuid) {
        let ring = self.ring().unwrap();
        let Some(member) = ring.member_by_incarnation(incarnation) else { return };
        for (partition, _) in (0..).zip(&ring.partitions).filter(|(_, placement)| placement.contains(member.index))
        {
            let stays = |ordinal| self.pods.get(ordinal).is_some_and(|pod| pod.terminates_in.is_none());
            let others = self.volumes.iter().filter(|(ordinal, _)| stays(*ordinal)).map(|(_, volume)| volume);
            let others = others.filter(|volume| volume.node.incarnation != incarnation);
            let held =
                others.filter(|volume| node::has_partition(&volume.node.stored_parts, ring, partition)).count();
            assert!(held > 0, "the last replica of {partition} is lost with a deleted PVC");
        }
    }

    fn check_removable(&self, ordinal: u32) {
        assert!(ordinal >= self.desired.replicas, "a desired pod is removed");
        let name = self.desired.pod(ordinal);
        let ring = self.ring().expect("no pod is removed without a ring");
        for member in ring.members.iter().filter(|member| member.name == name) {
            if self.destroyed.contains(&member.incarnation) {
                continue;
            }
            assert_eq!(member.state, MemberState::Leaving);
            assert_eq!(ring.listed_partitions(member.index), 0, "a member in a preference list is removed");
            assert!(!self.pods[&ordinal].silent, "an unresponsive member is removed");
            let node = &self.volumes[&ordinal].node;
            assert!(node.stored_parts.is_empty() && node.hints == 0, "a member with data is removed");
        }
    }

    /// Checks that each partition that this ring loses is reported as data loss, unless an administrator has abandoned it.
    fn check_losses(&self, ring: &Ring) {
        let is_reported =
            |incarnation: &Uuid| self.loss.as_ref().is_some_and(|loss| loss.incarnations.contains(incarnation));
        for (partition, placement) in (0..).zip(&ring.partitions) {
            let members = || placement.preference.iter().map(|index| ring.member(*index).unwrap());
            let mut nodes = self.volumes.values().map(|volume| &volume.node);
            let is_copied =
                nodes.any(|node| node.ring.is_some() && node::has_partition(&node.stored_parts, ring, partition));
            let lost = members().all(|member| member.gone) && !is_copied;
            let known =
                |member: &Member| is_reported(&member.incarnation) || self.given_up.contains(&member.incarnation);
            assert!(!lost || members().any(known), "data loss is not reported");
        }
        for (ordinal, volume) in &self.released {
            let gone = ring.member_by_incarnation(volume.node.incarnation).is_none_or(|member| member.gone);
            let known = self.given_up.contains(&volume.node.incarnation);
            assert!(!gone || known, "node {ordinal} is replaced although its volume can be rebound");
        }
    }

    /// Checks that every member of a partition's current preference list has its data, unless its volume was destroyed or is
    /// corrupt.
    fn check_data(&self) {
        let Some(ring) = self.ring() else { return };
        for (partition, placement) in (0..).zip(&ring.partitions) {
            for index in &placement.preference {
                let member = ring.member(*index).unwrap();
                if self.destroyed.contains(&member.incarnation) {
                    continue;
                }
                let mut volumes = self.volumes.values().chain(self.released.values());
                let replica = volumes.find(|v| v.node.incarnation == member.incarnation);
                if replica.is_some_and(|volume| volume.node.damaged) {
                    continue;
                }
                let holds =
                    replica.is_some_and(|volume| node::has_partition(&volume.node.stored_parts, ring, partition));
                assert!(holds, "{} is listed for {partition} and does not hold it", member.name);
            }
        }
    }

    fn send_ring(&mut self, is_recipient: &dyn Fn(&str) -> bool) {
        let Some(ring) = self.ring().cloned() else {
            return;
        };
        for (&ordinal, pod) in &self.pods {
            if is_recipient(&self.desired.pod(ordinal)) && !pod.silent && self.rng.random_bool(0.8) {
                self.volumes.get_mut(&ordinal).unwrap().node.install(&ring);
            }
        }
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
            self.volumes.entry(ordinal).or_insert_with(|| FakeVolume {
                uid: volume_uid,
                cluster,
                node: FakeNode::new(cluster, incarnation),
                bytes,
                stranded: false,
                deleted: false,
            });
            let stranded = self.volumes[&ordinal].stranded;
            let unscheduled = stranded.then_some(0);
            let revision = workload.revision.clone();
            let pod =
                FakePod { uid, revision, silent: stranded, starting: false, unscheduled, terminates_in: None };
            self.pods.insert(ordinal, pod);
        }
    }

    /// Lets nodes copy and drop partitions, deliver hints, and gossip the ring.
    fn step_nodes(&mut self) {
        let serves = |ordinal| self.volumes[ordinal].node.standby(self.desired.cluster).is_none();
        let up = self.pods.iter().filter(|(ordinal, pod)| !pod.silent && serves(ordinal));
        let up: Vec<u32> = up.map(|(ordinal, _)| *ordinal).collect();
        let newest = up.iter().filter_map(|o| self.volumes[o].node.ring.clone()).max_by_key(|r| r.epoch);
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
            node.step(&sources, 0.5, &mut self.rng);
        }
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

    /// Simulates an administrator deleting an earlier cluster's stranded PVC. The operator never deletes such a PVC unless it
    /// belongs to a ring member, even if no host can reach it.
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

    /// Deletes and recreates the resource. Only the volumes remain.
    pub fn recreate(&mut self) {
        self.desired.cluster = Uuid::from_u128(self.rng.random());
        (self.workload, self.config_map, self.status_epoch, self.objects_current) = (None, None, 0, false);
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
