//! An in-memory node: the data that it has, and the status that it would report.

use annulus_proto::v1::{Moved, NodeStatus, SignedRing, Standby, Synced, standby};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Placement, Ring};
use rand::Rng;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Number of ring parts, the unit in which a node's data is tracked. It equals the largest partition count in any scenario.
pub const PARTS: u32 = 256;

#[derive(Clone, Debug, Default)]
pub struct FakeNode {
    pub incarnation: Uuid,
    /// UID of the cluster to which its data directory is bound.
    pub cluster: Uuid,
    /// Whether some of its data is corrupt.
    pub damaged: bool,
    pub ring: Option<Ring>,
    /// The signed ring as it was received, in tests that use gRPC.
    pub signed: Option<SignedRing>,
    /// The ring parts for which it has all acknowledged writes.
    pub stored_parts: BTreeSet<u32>,
    pub hints: u64,
    pub moved: Option<Moved>,
    /// Total number of ring parts that it has copied.
    pub copied: u64,
    /// The error that it reports for its certificates.
    pub certificate_error: String,
    /// The error that it reports for its users file.
    pub users_error: String,
    /// Highest data level that it supports. Zero stands for the first release, which does not report a level.
    pub level: u32,
}

impl FakeNode {
    pub fn new(cluster: Uuid, incarnation: Uuid) -> Self {
        Self { incarnation, cluster, ..Self::default() }
    }

    /// Returns why the node cannot serve in this cluster, if it cannot.
    pub fn standby(&self, cluster: Uuid) -> Option<standby::Reason> {
        // A node that never had a ring has no data, so it can join any cluster.
        match (self.damaged, self.cluster == cluster || self.ring.is_none()) {
            (true, _) => Some(standby::Reason::Corrupt),
            (false, false) => Some(standby::Reason::OtherCluster),
            (false, true) => None,
        }
    }

    /// Initializes a member of the first ring, which starts with all its partitions, because they are empty.
    pub fn init_first_ring(&mut self, first: &Ring) {
        self.stored_parts =
            listed(first, self.incarnation).flat_map(|partition| parts(first, partition)).collect();
    }

    /// Installs the ring if it is newer, and returns the node's epoch. If the ring continues that of the node's previous cluster,
    /// the new cluster adopts the data.
    pub fn install(&mut self, ring: &Ring) -> u64 {
        if self.damaged {
            return 0;
        }
        if self.cluster != ring.cluster {
            if self.ring.as_ref().is_some_and(|held| held.hash_key != ring.hash_key) {
                return 0;
            }
            (self.cluster, self.ring) = (ring.cluster, None);
        }
        let known = self.ring.as_ref().map_or(0, |ring| ring.epoch);
        if ring.epoch > known {
            self.ring = Some(ring.clone());
        }
        self.ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    /// Counts the partitions for which the node has data but is in no preference list.
    fn leftovers(&self, listed: &BTreeSet<u32>) -> usize {
        let partitions = self.ring.as_ref().map_or(0, |ring| u32::try_from(ring.partitions.len()).unwrap());
        let held: BTreeSet<u32> = self.stored_parts.iter().map(|part| part * partitions / PARTS).collect();
        held.difference(listed).count()
    }

    pub fn status(&self, cluster: Uuid) -> NodeStatus {
        if let Some(reason) = self.standby(cluster) {
            let ring_epoch = self.ring.as_ref().filter(|_| !self.damaged).map_or(0, |ring| ring.epoch);
            return NodeStatus {
                cluster: self.cluster.as_bytes().to_vec().into(),
                incarnation: self.incarnation.as_bytes().to_vec().into(),
                standby: Some(Standby {
                    reason: reason.into(),
                    message: "its data is unusable".to_owned(),
                    ring_epoch,
                }),
                ..NodeStatus::default()
            };
        }
        let listed: BTreeSet<u32> = self.ring.iter().flat_map(|r| listed(r, self.incarnation)).collect();
        NodeStatus {
            cluster: cluster.as_bytes().to_vec().into(),
            incarnation: self.incarnation.as_bytes().to_vec().into(),
            epoch: self.ring.as_ref().map_or(0, |ring| ring.epoch),
            listed_partitions: u32::try_from(listed.len()).unwrap(),
            hints: self.hints,
            synced: self.synced(),
            moved: self.moved,
            bytes: 125 * self.stored_parts.len() as u64,
            serving_bytes: 125 * self.serving().count() as u64,
            leftover_partitions: u32::try_from(self.leftovers(&listed)).unwrap(),
            certificate_error: self.certificate_error.clone(),
            users_error: self.users_error.clone(),
            level: self.level,
            ..NodeStatus::default()
        }
    }

    /// Returns the node's parts that belong to partitions whose current preference list includes it.
    fn serving(&self) -> impl Iterator<Item = &u32> {
        let names = |ring: &Ring, part: u32| {
            let me = ring.member_by_incarnation(self.incarnation)?.index;
            let partition = part * u32::try_from(ring.partitions.len()).ok()? / PARTS;
            Some(ring.partitions.get(partition as usize)?.preference.contains(&me))
        };
        self.stored_parts
            .iter()
            .filter(move |part| self.ring.as_ref().is_some_and(|r| names(r, **part) == Some(true)))
    }

    fn synced(&self) -> Vec<Synced> {
        self.filling()
            .filter(|(partition, _)| {
                self.ring.as_ref().is_some_and(|ring| has_partition(&self.stored_parts, ring, *partition))
            })
            .map(|(partition, placement_epoch)| Synced { partition, placement_epoch })
            .collect()
    }

    /// Returns the partitions that this node has to copy, each with the epoch of its placement.
    fn filling(&self) -> impl Iterator<Item = (u32, u64)> {
        let me = self.ring.as_ref().and_then(|r| r.member_by_incarnation(self.incarnation)).map(|m| m.index);
        let partitions = self.ring.iter().flat_map(|ring| (0..).zip(&ring.partitions));
        partitions.filter_map(move |(partition, placement)| {
            fills(placement, me?).map(|placement_epoch| (partition, placement_epoch))
        })
    }

    /// Copies each missing partition with probability `chance`, if a current replica is up and has it. Also drops partitions that
    /// the node should no longer have.
    pub fn step(&mut self, sources: &BTreeMap<Uuid, BTreeSet<u32>>, chance: f64, rng: &mut StdRng) {
        let Some(ring) = self.ring.clone() else {
            return;
        };
        let filling: Vec<(u32, u64)> = self.filling().collect();
        for (partition, _) in filling {
            let from = &ring.partitions[partition as usize].preference;
            let replicas = || from.iter().filter_map(|index| ring.member(*index));
            let lost = replicas().all(|member| member.gone);
            let source = replicas().any(|member| {
                sources.get(&member.incarnation).is_some_and(|source| has_partition(source, &ring, partition))
            });
            if (source || lost) && !has_partition(&self.stored_parts, &ring, partition) && rng.random_bool(chance)
            {
                self.stored_parts.extend(parts(&ring, partition));
                self.copied += parts(&ring, partition).count() as u64;
                let target_epoch = ring.target.as_ref().map_or(0, |target| target.epoch);
                let before =
                    self.moved.filter(|moved| moved.target_epoch == target_epoch).map_or(0, |moved| moved.bytes);
                self.moved = Some(Moved { target_epoch, bytes: before + 1000, items: 1 });
            }
        }
        if rng.random_bool(0.5) {
            let listed = listed(&ring, self.incarnation).flat_map(|partition| parts(&ring, partition));
            let listed: BTreeSet<u32> = listed.collect();
            self.stored_parts.retain(|part| listed.contains(part));
        }
        self.hints = self.hints.saturating_sub(1);
    }
}

/// Returns whether `held` includes all parts of a partition.
pub fn has_partition(held: &BTreeSet<u32>, ring: &Ring, partition: u32) -> bool {
    parts(ring, partition).all(|part| held.contains(&part))
}

fn parts(ring: &Ring, partition: u32) -> std::ops::Range<u32> {
    let width = PARTS / u32::try_from(ring.partitions.len()).unwrap();
    partition * width..(partition + 1) * width
}

fn fills(placement: &Placement, me: MemberIndex) -> Option<u64> {
    placement.must_sync(me).then_some(placement.epoch)
}

fn listed(ring: &Ring, incarnation: Uuid) -> impl Iterator<Item = u32> {
    let me = ring.member_by_incarnation(incarnation).map(|member| member.index);
    (0..)
        .zip(&ring.partitions)
        .filter(move |(_, p)| me.is_some_and(|me| p.contains(me)))
        .map(|(partition, _)| partition)
}
