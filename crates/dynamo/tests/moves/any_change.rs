//! The desired ring changes at any time, and nodes install documents in any order or not at all. Two models check the effect on
//! clients: one tracks which members have all acknowledged writes, and the other which members may still serve from outdated
//! documents.

use super::nodes::{Nodes, desired, holders, incarnation, says_what_changed, settle};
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
fn note_complete(ring: &Ring, nodes: &Nodes, incarnation: Uuid, complete: &mut Complete) {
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

fn note_published(ring: &Ring, published: &mut Published) {
    for (partition, placement) in (0u32..).zip(&ring.partitions) {
        published.entry((partition, placement.epoch)).or_insert_with(|| (placement.clone(), ring.quorums));
    }
}

fn lists(placement: &Placement) -> impl Iterator<Item = &Vec<MemberIndex>> {
    std::iter::once(&placement.preference).chain(placement.pending.iter().map(|pending| &pending.list))
}

fn names_list(placement: &Placement, list: &[MemberIndex]) -> bool {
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
        let stale = |list: &[MemberIndex]| nodes.at(ring, list, *partition, *placement_epoch);
        let what =
            format!("partition {partition} of epoch {placement_epoch}: {old:?}; in epoch {}: {new:?}", ring.epoch);
        let reads = stale(&old.preference) >= quorums.least_of_list(old.preference.len()).0;
        assert!(!reads || names_list(new, &old.preference), "what is written today may be read past; {what}");
        let writes = lists(old).all(|list| stale(list) >= quorums.of_list(list.len()).1);
        assert!(!writes || names_list(old, &new.preference), "what is written there may be read past; {what}");
    }
}

/// A scenario: desired rings, sets of nodes, and turns that select among them. There are few rings and sets, so that they recur.
#[derive(Clone, Debug)]
struct Story {
    rings: Vec<(u32, bool)>,
    audiences: Vec<BTreeSet<u32>>,
    turns: Vec<Turn>,
}

/// One turn between two documents. It selects the desired ring, the nodes that install the current document and complete its
/// moves, and the nodes that respond to the operator.
#[derive(Clone, Debug)]
struct Turn {
    desired: usize,
    hears: usize,
    answers: usize,
}

fn story() -> impl Strategy<Value = Story> {
    let rings = prop::collection::vec((3..=MEMBERS, any::<bool>()), 3);
    let audiences = prop::collection::vec(prop::collection::btree_set(0..MEMBERS, 2..12), 3);
    let turn =
        (0usize..3, 0usize..4, 0usize..4).prop_map(|(desired, hears, answers)| Turn { desired, hears, answers });
    (rings, audiences, prop::collection::vec(turn, 1..30)).prop_map(|(rings, mut audiences, turns)| {
        audiences.push((0..MEMBERS).collect());
        Story { rings, audiences, turns }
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
    fn any_change_at_any_moment_is_safe_and_settles(story in story()) {
        let mut wanted = ring_of(3, false);
        let mut ring = moves::create(Uuid::from_u128(7), HashKey([1; 16]), &wanted).unwrap();
        let mut nodes = Nodes::default();
        nodes.everyone_follows(&ring);
        let mut published = Published::new();
        note_published(&ring, &mut published);
        let mut complete: Complete = (0u32..)
            .zip(&ring.partitions)
            .flat_map(|(partition, placement)| placement.preference.iter().map(move |member| (partition, *member)))
            .collect();
        for Turn { desired, hears, answers } in story.turns {
            let (size, raised) = story.rings[desired];
            wanted = ring_of(size, raised);
            let member = |number: &u32| Some(incarnation(*number)).filter(|of| ring.member_by_incarnation(*of).is_some());
            let hears: Vec<Uuid> = story.audiences[hears].iter().filter_map(member).collect();
            for of in &hears {
                nodes.install(*of, &ring);
            }
            for of in &hears {
                nodes.sync(*of);
                note_complete(&ring, &nodes, *of, &mut complete);
            }
            let mut reports = nodes.reports();
            reports.retain(|of, _| story.audiences[answers].iter().any(|number| incarnation(*number) == *of));
            let step = moves::advance(&ring, &wanted, &reports).unwrap();
            if let Step::Publish(next, _) = step {
                prop_assert_eq!(&from_json(to_json(&next).as_bytes()).unwrap(), next.as_ref());
                // A member in neither list stops receiving writes, so its copy is no longer complete.
                complete.retain(|(partition, member)| next.partitions[*partition as usize].names(*member));
                assert_reads_are_safe(&next, &complete);
                says_what_changed(&ring, &next);
                assert_stale_requests_are_safe(&next, &nodes, &published);
                note_published(&next, &mut published);
                ring = *next;
            }
        }
        let settled = settle(ring, &wanted);
        let members: BTreeSet<Uuid> = wanted.members.iter().map(|member| member.incarnation).collect();
        for index in holders(&settled) {
            prop_assert!(members.contains(&settled.member(index).unwrap().incarnation));
        }
        prop_assert_eq!(holders(&settled).len(), wanted.members.len());
        prop_assert_eq!(settled.quorums, wanted.quorums);
    }
}
