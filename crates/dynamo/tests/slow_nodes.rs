//! Tests whole rings. Each node measures its peers and marks the slow ones, and all nodes rank the replicas by
//! those marks.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use dynamo::fitness::SAMPLE_INTERVAL;
use dynamo::moves::{DesiredMember, DesiredRing, create_ring};
use dynamo::preference::MemberIndex;
use dynamo::ranking::{Marks, Ranking, Standing};
use dynamo::ring::{Quorums, Ring};
use dynamo::slowness::{OwnSample, PeerSample, RoundTrips, Slowness};
use dynamo::token::HashKey;
use std::time::Duration;
use uuid::Uuid;

const ZONES: u16 = 5;
/// The number of nodes, and the replication factor.
const SIZES: [(u16, u8); 4] = [(5, 3), (5, 5), (100, 3), (100, 5)];

fn zone(node: u16) -> u16 {
    node % ZONES
}

fn ring(nodes: u16, n: u8) -> Ring {
    let member = |node: u16| DesiredMember {
        incarnation: Uuid::from_u128(u128::from(node) + 1),
        name: format!("node-{node:03}"),
        zone: Some(format!("zone-{}", zone(node))),
        ..DesiredMember::default()
    };
    let quorums = Quorums { n, r: n / 2 + 1, w: n / 2 + 1, ..Quorums::default() };
    let desired = DesiredRing { members: (0..nodes).map(member).collect(), quorums, ..DesiredRing::default() };
    let ring = create_ring(Uuid::nil(), HashKey([0; 16]), &desired).unwrap();
    assert!(ring.members.iter().all(|member| member.name == format!("node-{:03}", member.index.0)));
    ring
}

/// Returns each node's standing after two seconds of measurements. `extra_ms` returns the delay that is added to
/// the round trips between two nodes. Round trips between zones take another 3 ms.
fn measure(nodes: u16, extra_ms: impl Fn(u16, u16) -> u64) -> Vec<Standing> {
    let standing = |node: u16| {
        let sample = |peer: u16| {
            let time = Duration::from_millis(extra_ms(node, peer) + if zone(node) == zone(peer) { 0 } else { 3 });
            let round_trips = Some(RoundTrips { shortest: time, longest: time + Duration::from_millis(2) });
            (MemberIndex(peer), PeerSample { is_up: true, round_trips, ..PeerSample::default() })
        };
        let samples = (0..nodes).filter(|&peer| peer != node).map(sample).collect();
        let mut slowness = Slowness::default();
        (1..=8).for_each(|interval| slowness.record(SAMPLE_INTERVAL * interval, OwnSample::default(), &samples));
        Standing { marks: Marks { peers: slowness.marked(), ..Marks::default() }, ..Standing::default() }
    };
    (0..nodes).map(standing).collect()
}

/// Delays the round trips from and to the nodes that satisfy `is_slow`.
fn slow_nodes(is_slow: impl Fn(u16) -> bool) -> impl Fn(u16, u16) -> u64 {
    move |left, right| if is_slow(left) || is_slow(right) { 30 } else { 0 }
}

fn slow_link(left: u16, right: u16) -> u64 {
    if left + right == 1 { 30 } else { 0 }
}

/// Checks that the replicas which `ranks_last` selects move to the end of each list, and that nothing else moves.
#[track_caller]
fn assert_order(ring: &Ring, standings: Vec<Standing>, ranks_last: impl Fn(&[MemberIndex], u16) -> bool) {
    let ranking: Ranking = (0..).map(MemberIndex).zip(standings).collect();
    for list in ring.partitions.iter().map(|placement| &placement.preference) {
        let mut expected = list.clone();
        expected.sort_by_key(|member| ranks_last(list, member.0));
        assert_eq!(ranking.order(list)[..], expected);
        assert_eq!(ranking.first(list, |_| true), Some(expected[0]));
    }
}

#[test]
fn slow_nodes_and_the_ends_of_a_slow_link_rank_last_and_nothing_else_moves() {
    for (nodes, n) in SIZES {
        let ring = ring(nodes, n);
        assert_order(&ring, measure(nodes, |_, _| 0), |_, _| false);
        assert_order(&ring, measure(nodes, |_, _| 30), |_, _| false);
        for slow in [1, 2] {
            assert_order(&ring, measure(nodes, slow_nodes(|node| node < slow)), |_, node| node < slow);
        }
        let has_both_ends = |list: &[MemberIndex]| list.iter().filter(|member| member.0 < 2).count() == 2;
        assert_order(&ring, measure(nodes, slow_link), |list, node| node < 2 && has_both_ends(list));
    }
}

#[test]
fn only_a_zone_that_is_farther_than_the_others_ranks_last() {
    for (nodes, n) in SIZES {
        let ring = ring(nodes, n);
        let all_far = |left, right| if zone(left) == zone(right) { 0 } else { 20 };
        assert_order(&ring, measure(nodes, all_far), |_, _| false);
        let one_far = |left, right| if (zone(left) == 0) == (zone(right) == 0) { 0 } else { 20 };
        assert_order(&ring, measure(nodes, one_far), |_, node| zone(node) == 0);
    }
}

#[test]
fn zone_of_a_slow_node_tells_its_fault_from_distance() {
    let is_marked_in_zone = |standings: Vec<Standing>| {
        let ranking: Ranking = (0..).map(MemberIndex).zip(standings).collect();
        assert!(ranking.is_slow(MemberIndex(0)));
        ranking.is_marked_by_most(MemberIndex(0), (0..100).filter(|&node| zone(node) == 0).map(MemberIndex))
    };
    assert!(is_marked_in_zone(measure(100, slow_nodes(|node| node == 0))));
    assert!(!is_marked_in_zone(
        measure(100, |left, right| 20 * u64::from((zone(left) == 0) != (zone(right) == 0)))
    ));
}

#[test]
fn overloaded_replica_does_not_take_over_from_the_ends_of_a_slow_link() {
    let mut standings = measure(3, slow_link);
    assert_order(&ring(3, 3), standings.clone(), |_, node| node < 2);
    standings[2].marks.is_overloaded = true;
    assert_order(&ring(3, 3), standings, |_, _| false);
}

#[test]
fn sickness_outweighs_slowness_and_slow_commits_weigh_least() {
    let mut standings = measure(5, slow_nodes(|node| node == 1));
    standings[0].is_unfit = true;
    standings[2].marks.has_slow_commits = true;
    let ranking: Ranking = (0..).map(MemberIndex).zip(standings).collect();
    let list = [0, 1, 2, 3, 4].map(MemberIndex);
    assert_eq!(ranking.order(&list)[..], [3, 4, 2, 1, 0].map(MemberIndex));
    assert_eq!(ranking.penalty(&list, MemberIndex(1)).sickness, ranking.penalty(&list, MemberIndex(3)).sickness);
}

#[test]
fn mark_on_a_member_that_is_down_demotes_no_other() {
    let mut standings = vec![Standing::default(); 3];
    standings[0].marks.peers.insert(MemberIndex(1));
    for node in [0, 2] {
        standings[node].unlinked.insert(MemberIndex(1));
    }
    assert_order(&ring(3, 3), standings, |_, node| node == 1);
}
