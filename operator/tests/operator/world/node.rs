//! A fake node for the operator's tests: the data that it has, and the status that it would report.
//!
//! A node is *listed* for a partition if it is in the partition's current preference list, or in the second list that the partition
//! has while it moves. A node that enters a list *fills* the partition by copying it from the current replicas.

use annulus_proto::v1::{Moved, NodeStatus, Quarantine, SignedRing, Symptom, Synced, quarantine};
use dynamo::preference::MemberIndex;
use dynamo::ring::{DATA_LEVEL, Placement, Ring};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Number of equal token ranges, or *parts*, in which a node's data is tracked. It equals the largest partition count in any
/// scenario, so each partition consists of whole parts.
pub const PARTS: u32 = 256;
/// The data size that a node reports for each part.
const PART_BYTES: u64 = 125;

#[derive(Clone, Debug, Default)]
pub struct FakeNode {
    /// ID of its data directory, which identifies it as a member of the ring.
    pub incarnation: Uuid,
    /// UID of the cluster to which its data directory is bound.
    pub cluster: Uuid,
    /// Whether some of its data is corrupt.
    pub corrupt: bool,
    pub ring: Option<Ring>,
    /// The signed ring as it was received, in tests that use gRPC.
    pub signed: Option<SignedRing>,
    /// The parts for which it has all acknowledged writes.
    pub stored_parts: BTreeSet<u32>,
    pub hints: u64,
    /// The amount of data that it has received in the latest rebalance.
    pub moved: Option<Moved>,
    /// Total number of parts that it has copied.
    pub copied: u64,
    /// The error that it reports for its certificates.
    pub certificate_error: String,
    /// The error that it reports for its users file.
    pub users_error: String,
    /// The release of its current pod.
    pub release: Release,
    pub faults: Faults,
}

/// The release of a node's image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    #[default]
    This,
    Previous,
    Older,
}

impl Release {
    fn version(self) -> &'static str {
        match self {
            Self::This => annulus_version::VERSION,
            Self::Previous => annulus_proto::previous::VERSION,
            Self::Older => "0.6.0",
        }
    }
}

/// What a node reports while it or a peer is sick.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    pub symptoms: Vec<Symptom>,
    pub is_unready: bool,
    /// Unless this is zero, the node cannot install a ring.
    pub commit_age_ms: u64,
    pub unreachable: Vec<Uuid>,
    /// The members for which the node always has a hint.
    pub hint_targets: Vec<Uuid>,
    /// The size of a small disk, which is full while the node stores that much.
    pub disk_bytes: Option<u64>,
    /// The members that refuse the node's hints while they are full.
    pub refusing: Vec<Uuid>,
}

impl FakeNode {
    pub fn new(cluster: Uuid, incarnation: Uuid) -> Self {
        Self { incarnation, cluster, ..Self::default() }
    }

    /// Returns the reason why the node is in *quarantine*, or `None` if it can serve. A quarantined node cannot use its data, and
    /// responds only to the operator. `cluster` is the UID of the cluster in which the node runs.
    pub fn quarantine(&self, cluster: Uuid) -> Option<quarantine::Reason> {
        // A node that never had a ring has no data, so it can join any cluster.
        match (self.corrupt, self.cluster == cluster || self.ring.is_none()) {
            (true, _) => Some(quarantine::Reason::Corrupt),
            (false, false) => Some(quarantine::Reason::OtherCluster),
            (false, true) if self.ring.as_ref().is_some_and(|ring| self.refuses_level(ring)) => {
                Some(quarantine::Reason::OldDataLevel)
            }
            (false, true) => None,
        }
    }

    fn refuses_level(&self, ring: &Ring) -> bool {
        self.release == Release::This && ring.level < DATA_LEVEL
    }

    /// Initializes a member of a new cluster's first ring. The cluster is empty, so the node has its partitions without copying.
    pub fn init_first_ring(&mut self, first: &Ring) {
        self.stored_parts =
            assigned_partitions(first, self.incarnation).flat_map(|partition| parts(first, partition)).collect();
    }

    /// Installs `ring` if it is newer than the node's ring. Returns the node's epoch afterwards, or 0 if the node rejects `ring`. A
    /// node with another cluster's data accepts `ring` only if both clusters hash keys alike (`hash_key`). The node then joins the new
    /// cluster.
    pub fn install(&mut self, ring: &Ring) -> u64 {
        let is_adopting = self.cluster != ring.cluster && self.ring.is_some();
        if self.corrupt || (self.refuses_level(ring) && !is_adopting) {
            return 0;
        }
        if self.cluster != ring.cluster {
            if self.ring.as_ref().is_some_and(|held| held.hash_key != ring.hash_key) {
                return 0;
            }
            (self.cluster, self.ring) = (ring.cluster, None);
        }
        let installed_epoch = self.ring.as_ref().map_or(0, |ring| ring.epoch);
        if ring.epoch > installed_epoch && self.faults.commit_age_ms == 0 {
            self.ring = Some(ring.clone());
        }
        self.ring.as_ref().map_or(0, |ring| ring.epoch)
    }

    pub fn bytes(&self) -> u64 {
        PART_BYTES * self.stored_parts.len() as u64
    }

    pub fn is_full(&self) -> bool {
        self.faults.disk_bytes.is_some_and(|bytes| self.bytes() >= bytes)
    }

    /// Counts the partitions for which the node has data but is in no preference list.
    fn leftover_count(&self, listed: &BTreeSet<u32>) -> usize {
        let partitions = self.ring.as_ref().map_or(0, |ring| u32::try_from(ring.partitions.len()).unwrap());
        let held: BTreeSet<u32> = self.stored_parts.iter().map(|part| part * partitions / PARTS).collect();
        held.difference(listed).count()
    }

    pub fn status(&self, cluster: Uuid) -> NodeStatus {
        if let Some(reason) = self.quarantine(cluster) {
            let ring_epoch = self.ring.as_ref().filter(|_| !self.corrupt).map_or(0, |ring| ring.epoch);
            return NodeStatus {
                cluster: self.cluster.as_bytes().to_vec().into(),
                incarnation: self.incarnation.as_bytes().to_vec().into(),
                quarantine: Some(Quarantine {
                    reason: reason.into(),
                    message: "its data is unusable".to_owned(),
                    ring_epoch,
                }),
                ..NodeStatus::default()
            };
        }
        let listed: BTreeSet<u32> =
            self.ring.iter().flat_map(|r| assigned_partitions(r, self.incarnation)).collect();
        NodeStatus {
            cluster: cluster.as_bytes().to_vec().into(),
            incarnation: self.incarnation.as_bytes().to_vec().into(),
            epoch: self.ring.as_ref().map_or(0, |ring| ring.epoch),
            assigned_partitions: u32::try_from(listed.len()).unwrap(),
            disk_full: self.is_full(),
            hints: self.hints + (self.faults.refusing.len() + self.faults.hint_targets.len()) as u64,
            hint_targets: self
                .faults
                .hint_targets
                .iter()
                .chain(&self.faults.refusing)
                .copied()
                .map(annulus_proto::uuid_bytes)
                .collect(),
            unreachable: self.faults.unreachable.iter().copied().map(annulus_proto::uuid_bytes).collect(),
            symptoms: self.faults.symptoms.clone(),
            commit_age_ms: self.faults.commit_age_ms,
            synced: self.synced(),
            moved: self.moved,
            bytes: self.bytes(),
            disk_bytes_used: self.bytes(),
            serving_bytes: PART_BYTES * self.serving_parts().count() as u64,
            leftover_partitions: u32::try_from(self.leftover_count(&listed)).unwrap(),
            certificate_error: self.certificate_error.clone(),
            users_error: self.users_error.clone(),
            version: self.release.version().to_owned(),
            protocol: if self.release == Release::This { annulus_proto::PROTOCOL } else { 0 },
            ..NodeStatus::default()
        }
    }

    /// Returns the node's parts that belong to partitions whose current preference list includes the node.
    fn serving_parts(&self) -> impl Iterator<Item = &u32> {
        let is_replica = |ring: &Ring, part: u32| {
            let me = ring.member_by_incarnation(self.incarnation)?.index;
            let partition = part * u32::try_from(ring.partitions.len()).ok()? / PARTS;
            Some(ring.partitions.get(partition as usize)?.preference.contains(&me))
        };
        self.stored_parts
            .iter()
            .filter(move |part| self.ring.as_ref().is_some_and(|r| is_replica(r, **part) == Some(true)))
    }

    /// Returns the partitions that this node has finished filling.
    fn synced(&self) -> Vec<Synced> {
        self.filling()
            .filter(|(partition, _)| {
                self.ring.as_ref().is_some_and(|ring| has_partition(&self.stored_parts, ring, *partition))
            })
            .map(|(partition, placement_epoch)| Synced { partition, placement_epoch })
            .collect()
    }

    /// Returns the partitions that this node has to fill, each with its placement epoch.
    fn filling(&self) -> impl Iterator<Item = (u32, u64)> {
        let me = self.ring.as_ref().and_then(|r| r.member_by_incarnation(self.incarnation)).map(|m| m.index);
        let partitions = self.ring.iter().flat_map(|ring| (0..).zip(&ring.partitions));
        partitions.filter_map(move |(partition, placement)| {
            epoch_to_fill(placement, me?).map(|placement_epoch| (partition, placement_epoch))
        })
    }

    /// Advances the node's background work. `sources` has the stored parts of each node that is up, by incarnation.
    ///
    /// Fills each missing partition with probability `chance`, provided that a current replica in `sources` has it, or that the data
    /// of all replicas is destroyed (`gone`). Also delivers one hint, and may drop the partitions for which the node is not listed.
    pub fn step(&mut self, sources: &BTreeMap<Uuid, BTreeSet<u32>>, chance: f64, rng: &mut StdRng) {
        let Some(ring) = self.ring.clone() else {
            return;
        };
        let filling: Vec<(u32, u64)> = self.filling().collect();
        for (partition, _) in filling {
            let from = &ring.partitions[partition as usize].preference;
            let replicas = || from.iter().filter_map(|index| ring.member(*index));
            let is_lost = replicas().all(|member| member.gone);
            let has_source = replicas().any(|member| {
                sources.get(&member.incarnation).is_some_and(|source| has_partition(source, &ring, partition))
            });
            if (has_source || is_lost)
                && !has_partition(&self.stored_parts, &ring, partition)
                && rng.random_bool(chance)
            {
                self.stored_parts.extend(parts(&ring, partition));
                self.copied += parts(&ring, partition).count() as u64;
                // `target_epoch` identifies a rebalance. The count of moved bytes restarts with each rebalance.
                let target_epoch = ring.target.as_ref().map_or(0, |target| target.epoch);
                let moved_bytes =
                    self.moved.filter(|moved| moved.target_epoch == target_epoch).map_or(0, |moved| moved.bytes);
                self.moved = Some(Moved { target_epoch, bytes: moved_bytes + 1000, items: 1 });
            }
        }
        if rng.random_bool(0.5) {
            let listed =
                assigned_partitions(&ring, self.incarnation).flat_map(|partition| parts(&ring, partition));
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

/// Returns the placement epoch if the member `me` has to fill the partition.
fn epoch_to_fill(placement: &Placement, me: MemberIndex) -> Option<u64> {
    placement.must_sync(me).then_some(placement.epoch)
}

fn assigned_partitions(ring: &Ring, incarnation: Uuid) -> impl Iterator<Item = u32> {
    let me = ring.member_by_incarnation(incarnation).map(|member| member.index);
    (0..)
        .zip(&ring.partitions)
        .filter(move |(_, p)| me.is_some_and(|me| p.contains(me)))
        .map(|(partition, _)| partition)
}
