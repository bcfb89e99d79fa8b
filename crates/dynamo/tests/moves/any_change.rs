//! The desired ring changes at any time, and nodes install documents in any order or not at all. Two models check the effect on
//! clients: one tracks which members have all acknowledged writes, and the other which members may still serve from outdated
//! documents.

use super::nodes::{Nodes, assert_placement_epochs, desired, incarnation, replicas, settle};
use dynamo::moves::{self, DesiredRing, Step};
use dynamo::preference::MemberIndex;
use dynamo::ring::{Placement, Quorums, Ring, from_json, same_set, to_json};
use dynamo::token::{HashKey, PartitionCount};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

const MEMBERS: u32 = 6;

/// Pairs (partition, member) for which the member has every acknowledged write.
type Complete = BTreeSet<(u32, MemberIndex)>;

fn assert_reads_are_safe(ring: &Ring, complete: &Complete) {
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        for member in &placement.preference {
            let epoch = ring.epoch;
            assert!(
                complete.contains(&(partition, *member)),
                "partition {partition}: member {member} serves reads without having been filled, epoch {epoch}"
            );
        }
    }
}

/// Adds to `complete` the moves of this document that the node has reported as synced.
fn record_complete(ring: &Ring, nodes: &Nodes, incarnation: Uuid, complete: &mut Complete) {
    let Some(me) = ring.member_by_incarnation(incarnation).map(|member| member.index) else { return };
    let Some(synced) = nodes.synced.get(&incarnation) else { return };
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        if placement.pending.is_some() && synced.contains(&(partition, placement.epoch)) {
            complete.insert((partition, me));
        }
    }
}

/// Every placement ever published, with its quorums, by partition and placement epoch.
type Published = BTreeMap<(u32, u64), (Placement, Quorums)>;

fn record_published(ring: &Ring, published: &mut Published) {
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        published.entry((partition, placement.epoch)).or_insert_with(|| (placement.clone(), ring.quorums));
    }
}

fn lists(placement: &Placement) -> impl Iterator<Item = &Vec<MemberIndex>> {
    std::iter::once(&placement.preference).chain(placement.pending.iter().map(|pending| &pending.list))
}

fn has_list(placement: &Placement, list: &[MemberIndex]) -> bool {
    lists(placement).any(|other| same_set(other, list))
}

/// If enough members still use an older document to form a quorum, checks that their reads see current writes, and that current
/// reads see their writes.
fn assert_stale_requests_are_safe(ring: &Ring, nodes: &Nodes, published: &Published) {
    for ((partition, placement_epoch), (old, quorums)) in published {
        let new = &ring.partitions[*partition as usize];
        if new.epoch == *placement_epoch {
            continue;
        }
        let stale = |list: &[MemberIndex]| nodes.count_at_epoch(ring, list, *partition, *placement_epoch);
        let details =
            format!("partition {partition} of epoch {placement_epoch}: {old:?}; in epoch {}: {new:?}", ring.epoch);
        let reads = stale(&old.preference) >= quorums.min_for_list(old.preference.len()).0;
        assert!(!reads || has_list(new, &old.preference), "a stale read may miss a current write; {details}");
        let writes = lists(old).all(|list| stale(list) >= quorums.for_list(list.len()).1);
        assert!(!writes || has_list(old, &new.preference), "a current read may miss a stale write; {details}");
    }
}

/// A scenario: desired rings, sets of nodes, and rounds that select among them. There are few rings and sets, so that they recur.
#[derive(Clone, Debug)]
struct Scenario {
    rings: Vec<(u32, bool)>,
    node_sets: Vec<BTreeSet<u32>>,
    rounds: Vec<Round>,
}

/// One round between two documents. It selects the desired ring, the nodes that install the current document and complete its
/// moves, and the nodes that respond to the operator.
#[derive(Clone, Debug)]
struct Round {
    desired: usize,
    installing: usize,
    responding: usize,
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let rings = prop::collection::vec((3..=MEMBERS, any::<bool>()), 3);
    let node_sets = prop::collection::vec(prop::collection::btree_set(0..MEMBERS, 2..12), 3);
    let round = (0usize..3, 0usize..4, 0usize..4).prop_map(|(desired, installing, responding)| Round {
        desired,
        installing,
        responding,
    });
    (rings, node_sets, prop::collection::vec(round, 1..30)).prop_map(|(rings, mut node_sets, rounds)| {
        node_sets.push((0..MEMBERS).collect());
        Scenario { rings, node_sets, rounds }
    })
}

fn ring_of(size: u32, raised: bool) -> DesiredRing {
    let n = if raised && size >= 5 { 5 } else { 3 };
    // Plain reads query all replicas here, but transactions still use a majority.
    let quorums = Quorums { n, r: n, w: n / 2 + 1, sloppy: true };
    DesiredRing { quorums, partitions: PartitionCount::new(16).unwrap(), ..desired(0..size) }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Lists serve reads only after they are filled, nodes with an older document see the writes made under a newer one, and
    /// documents round-trip through JSON. Once the desired ring stops changing and all nodes keep up, the ring converges to it.
    #[test]
    fn any_change_at_any_moment_is_safe_and_settles(scenario in scenario()) {
        let mut wanted = ring_of(3, false);
        let mut ring = moves::create(Uuid::from_u128(7), HashKey([1; 16]), &wanted).unwrap();
        let mut nodes = Nodes::default();
        nodes.install_and_sync_all(&ring);
        let mut published = Published::new();
        record_published(&ring, &mut published);
        let mut complete: Complete = (0u32..)
            .zip(&ring.partitions)
            .flat_map(|(partition, placement)| placement.preference.iter().map(move |member| (partition, *member)))
            .collect();
        for Round { desired, installing, responding } in scenario.rounds {
            let (size, raised) = scenario.rings[desired];
            wanted = ring_of(size, raised);
            let member = |number: &u32| Some(incarnation(*number)).filter(|id| ring.member_by_incarnation(*id).is_some());
            let installing: Vec<Uuid> = scenario.node_sets[installing].iter().filter_map(member).collect();
            for id in &installing {
                nodes.install(*id, &ring);
            }
            for id in &installing {
                nodes.sync(*id);
                record_complete(&ring, &nodes, *id, &mut complete);
            }
            let mut reports = nodes.reports();
            reports.retain(|id, _| scenario.node_sets[responding].iter().any(|number| incarnation(*number) == *id));
            let step = moves::advance(&ring, &wanted, &reports).unwrap();
            if let Step::Publish(next, _) = step {
                prop_assert_eq!(&from_json(to_json(&next).as_bytes()).unwrap(), next.as_ref());
                // A member in neither list stops receiving writes, so its copy is no longer complete.
                complete.retain(|(partition, member)| next.partitions[*partition as usize].contains(*member));
                assert_reads_are_safe(&next, &complete);
                assert_placement_epochs(&ring, &next);
                assert_stale_requests_are_safe(&next, &nodes, &published);
                record_published(&next, &mut published);
                ring = *next;
            }
        }
        let settled = settle(ring, &wanted);
        let members: BTreeSet<Uuid> = wanted.members.iter().map(|member| member.incarnation).collect();
        for index in replicas(&settled) {
            prop_assert!(members.contains(&settled.member(index).unwrap().incarnation));
        }
        prop_assert_eq!(replicas(&settled).len(), wanted.members.len());
        prop_assert_eq!(settled.quorums, wanted.quorums);
    }
}
