//! Simulated nodes that report their progress in any order, and helpers that use these reports to decide the ring's next change.
//!
//! The ring is published as a series of *documents*, numbered by *epoch*. Each partition has a serving list of replicas
//! (`preference`). While the partition *moves*, it also has a `pending` list, whose new members first copy the data
//! (`Phase::Filling`).

use dynamo::moves::{self, DesiredMember, DesiredRing, Report, Reports, Step};
use dynamo::preference::MemberIndex;
use dynamo::quorum::copy_sources_needed;
use dynamo::ring::{Phase, Ring};
use dynamo::token::{HashKey, PartitionCount};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Returns the incarnation of the node with this number. The ring identifies members by it.
pub fn incarnation(number: u32) -> Uuid {
    Uuid::from_u128(u128::from(number) + 1)
}

/// Returns a desired ring with 64 partitions on the nodes with these numbers.
pub fn desired(members: impl IntoIterator<Item = u32>) -> DesiredRing {
    DesiredRing {
        partitions: PartitionCount::new(64).unwrap(),
        members: members
            .into_iter()
            .map(|number| DesiredMember {
                incarnation: incarnation(number),
                name: format!("node-{number}"),
                peer_address: format!("node-{number}:7400"),
                client_address: format!("node-{number}:6379"),
                ..DesiredMember::default()
            })
            .collect(),
        ..DesiredRing::default()
    }
}

pub fn new_ring(member_count: u32) -> Ring {
    let cluster_uid = Uuid::from_u128(7);
    moves::create_ring(cluster_uid, HashKey([1; 16]), &desired(0..member_count)).unwrap()
}

/// Simulated nodes: each has installed some document, and copies the data for its moves when the test calls `sync`.
#[derive(Default)]
pub struct Nodes {
    /// The document that each node has installed, by incarnation.
    pub installed: BTreeMap<Uuid, Ring>,
    /// The moves for which each node has finished copying, as (partition, placement epoch).
    pub synced: BTreeMap<Uuid, BTreeSet<(u32, u64)>>,
}

impl Nodes {
    pub fn install(&mut self, incarnation: Uuid, ring: &Ring) {
        self.installed.insert(incarnation, ring.clone());
    }

    /// Copies the data of every partition that is moving to this node, according to the node's installed document. A partition is
    /// skipped if too few of its serving replicas have installed the same placement epoch.
    pub fn sync(&mut self, incarnation: Uuid) {
        let Some(ring) = self.installed.get(&incarnation) else { return };
        let Some(me) = ring.member_by_incarnation(incarnation).map(|member| member.index) else { return };
        let mut synced = BTreeSet::new();
        for (partition, placement) in (0u32..).zip(&ring.partitions) {
            let replicas = &placement.preference;
            let (_, write_quorum) = ring.quorums.for_list(replicas.len());
            let lost_replicas = 0;
            let sources_needed = copy_sources_needed(replicas.len(), write_quorum, lost_replicas);
            if let Some(pending) = &placement.pending
                && pending.phase == Phase::Filling
                && pending.list.contains(&me)
                && self.count_at_epoch(ring, replicas, partition, placement.epoch) >= sources_needed
            {
                synced.insert((partition, placement.epoch));
            }
        }
        self.synced.entry(incarnation).or_default().extend(synced);
    }

    /// Counts the members whose installed ring has this placement epoch for the partition.
    pub fn count_at_epoch(
        &self,
        ring: &Ring,
        members: &[MemberIndex],
        partition: u32,
        placement_epoch: u64,
    ) -> usize {
        let is_at_epoch = |index: &&MemberIndex| {
            let installed = ring.member(**index).and_then(|member| self.installed.get(&member.incarnation));
            installed.is_some_and(|ring| ring.partitions[partition as usize].epoch == placement_epoch)
        };
        members.iter().filter(is_at_epoch).count()
    }

    pub fn reports(&self) -> Reports {
        self.installed
            .iter()
            .map(|(incarnation, ring)| {
                let synced = self.synced.get(incarnation).cloned().unwrap_or_default();
                (*incarnation, Report { epoch: ring.epoch, synced, ..Report::default() })
            })
            .collect()
    }

    pub fn install_and_sync_all(&mut self, ring: &Ring) {
        for member in &ring.members {
            self.install(member.incarnation, ring);
        }
        for member in &ring.members {
            self.sync(member.incarnation);
        }
    }

    pub fn advance(&self, ring: &Ring, desired: &DesiredRing) -> Step {
        moves::advance(ring, desired, &self.reports()).unwrap()
    }
}

/// Publishes the first document towards `desired`, which adds the new members, if any. Returns that document, and nodes that still
/// have `ring` installed.
pub fn publish_members(ring: &Ring, desired: &DesiredRing) -> (Ring, Nodes) {
    let mut nodes = Nodes::default();
    nodes.install_and_sync_all(ring);
    (published(nodes.advance(ring, desired)), nodes)
}

/// Advances by two documents: the first adds the members, and the second starts the moves.
pub fn start_moves(ring: &Ring, desired: &DesiredRing) -> (Ring, Nodes) {
    let (with_members, mut nodes) = publish_members(ring, desired);
    assert!(
        with_members.partitions.iter().all(|placement| placement.pending.is_none()),
        "the document that adds the members must not start any move"
    );
    nodes.install_and_sync_all(&with_members);
    (published(nodes.advance(&with_members, desired)), nodes)
}

/// Returns the document that a step publishes, and panics if there is none.
pub fn published(step: Step) -> Ring {
    match step {
        Step::Publish(next, _) => *next,
        other => panic!("nothing was published: {other:?}"),
    }
}

/// Advances until the ring matches `desired`, with nodes that install and sync immediately.
pub fn settle(mut ring: Ring, desired: &DesiredRing) -> Ring {
    let mut nodes = Nodes::default();
    for _ in 0..300 {
        nodes.install_and_sync_all(&ring);
        match moves::advance(&ring, desired, &nodes.reports()).unwrap() {
            Step::Publish(next, _) => {
                assert_eq!(next.epoch, ring.epoch + 1);
                assert_placement_epochs(&ring, &next);
                ring = *next;
            }
            Step::Settled => return ring,
            Step::Wait(reasons) => panic!("blocked although all nodes are up to date: {reasons:?}"),
        }
    }
    panic!("not settled after 300 documents");
}

/// Asserts that changed lists have the new document's epoch, and that unchanged lists keep their placement epoch.
pub fn assert_placement_epochs(before: &Ring, next: &Ring) {
    // The number of partitions in `next` for each partition in `before`. It is 1 unless the partitions were split.
    let children = next.partitions.len() / before.partitions.len();
    for (partition, new) in next.partitions.iter().enumerate() {
        let old = &before.partitions[partition / children];
        let same = (&old.preference, &old.pending) == (&new.preference, &new.pending);
        let placement_epoch = if same { old.epoch } else { next.epoch };
        assert_eq!(new.epoch, placement_epoch, "partition {partition} of epoch {}", next.epoch);
    }
}

/// Returns the members that are a replica of at least one partition.
pub fn members_with_partitions(ring: &Ring) -> BTreeSet<MemberIndex> {
    ring.partitions.iter().flat_map(|placement| placement.replicas()).collect()
}
