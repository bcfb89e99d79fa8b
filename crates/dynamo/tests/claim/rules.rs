//! Tests the *claim*, the assignment of partitions to owners, with weights, zones and small rings.
//!
//! `Cluster::new(q, n)` models a ring with q partitions and n replicas of each. `step` runs the claim for the current members. In its
//! result, `loads` has the number of partition replicas on each member. A *spacing violation* is a partition whose preference list is
//! not simply the next n owners around the ring, because those owners repeat a member or span too few zones.

use super::cluster::Cluster;
use super::oracle::fair_shares;
use dynamo::preference::MemberIndex;

/// Adds one member for each weight, without a zone.
fn join_with_weights(cluster: &mut Cluster, weights: &[u32]) {
    let zone = None;
    weights.iter().for_each(|&weight| cluster.join_as(weight, zone));
}

#[test]
fn consecutive_partitions_have_overlapping_preference_lists() {
    // With n = 3 and five members, if a partition's list is X, Y, Z, then the next partition's list starts with Y, Z.
    let (members, q, n) = (5, 16, 3);
    let cluster = Cluster::of(members, q, n);
    let owners: Vec<MemberIndex> = cluster.owners.iter().copied().flatten().collect();
    let lists = cluster.lists(&owners);
    assert!(lists.iter().zip(&lists[1..]).all(|(list, next)| list[1..] == next[..2]));
}

#[test]
fn new_ring_has_no_spacing_violations() {
    for n in 1..=5 {
        for size in n + 1..=n + 12 {
            for q in [64, 1024] {
                let mut cluster = Cluster::new(q, n);
                cluster.join(size);
                assert_eq!(cluster.step().claim.spacing_violations, 0, "{size} members, q = {q}, n = {n}");
            }
        }
    }
}

#[test]
fn every_member_stores_all_partitions_if_there_are_at_most_n_members() {
    for size in 1..=3 {
        let mut cluster = Cluster::new(64, 3);
        cluster.join(size);
        assert_eq!(cluster.step().loads, vec![64; size]);
    }
}

#[test]
fn some_members_own_nothing_if_they_outnumber_partitions() {
    let mut cluster = Cluster::new(16, 3);
    cluster.join(20);
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    assert_eq!(step.loads.iter().filter(|&&load| load == 0).count(), 4);
}

#[test]
fn replica_load_is_proportional_to_weight() {
    let mut cluster = Cluster::new(1024, 3);
    join_with_weights(&mut cluster, &[1, 1, 1, 1, 1, 1, 2, 2, 4]);
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    let total_weight = 14.0;
    for (member, load) in cluster.members.iter().zip(&step.loads) {
        let fair = 3.0 * 1024.0 * f64::from(member.weight) / total_weight;
        assert!((*load as f64 - fair).abs() <= 3.0, "{member:?} holds {load}, its fair share is {fair}");
    }
    // Raising a member's weight moves only the partitions by which its share grows.
    cluster.members[0].weight = 2;
    let step = cluster.step();
    assert!(
        (62..=64).contains(&step.claim.owner_changes),
        "2/15 − 1/14 of 1024 is 63.4: {}",
        step.claim.owner_changes
    );
}

#[test]
fn heavy_member_is_capped_at_one_replica_per_partition() {
    // By weight, the heavy member would own half the ring, but it cannot appear twice in a preference list.
    let mut cluster = Cluster::new(1024, 3);
    join_with_weights(&mut cluster, &[1, 1, 1, 3]);
    let step = cluster.step();
    assert!(*step.loads.last().unwrap() >= 1020, "{:?}", step.loads);
    assert!(step.loads[..3].iter().all(|load| (680..=688).contains(load)), "{:?}", step.loads);
}

#[test]
fn one_member_may_own_half_of_a_ring_with_two_replicas() {
    let mut cluster = Cluster::new(1024, 2);
    join_with_weights(&mut cluster, &[1, 1, 1, 3]);
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    assert_eq!(step.loads[3], 1024);
}

#[test]
fn replicas_are_in_distinct_zones_and_balanced_within_each() {
    for size in [3, 4, 5, 6, 9, 10] {
        let mut cluster = Cluster::new(1024, 3);
        let zones = 3;
        cluster.join_zones(size, zones);
        let step = cluster.step();
        assert!(
            step.claim.spacing_violations <= 2,
            "at most 2 violations are expected, because 1024 partitions do not divide among 3 zones"
        );
        for (member, load) in cluster.members.iter().zip(&step.loads) {
            let in_zone = cluster.members.iter().filter(|other| other.zone == member.zone).count();
            assert!(load.abs_diff(1024 / in_zone) <= 3, "{size} members: {member:?} holds {load}");
        }
    }
}

/// Checks the bound that docs/scale.md states. Each `zone_sizes` lists the number of members in each zone.
#[test]
fn load_is_within_n_partitions_of_fair_share_for_uneven_zones() {
    for zone_sizes in
        [&[2, 2, 1][..], &[5, 1, 1], &[3, 2, 1, 1], &[4, 4, 1, 1], &[6, 2], &[3, 3, 2, 2, 1], &[1, 1, 1, 1, 7]]
    {
        for n in [2, 3] {
            let mut cluster = Cluster::new(1024, n);
            let weight = 1;
            for (zone, &size) in (0_u16..).zip(zone_sizes) {
                (0..size).for_each(|_| cluster.join_as(weight, Some(zone)));
            }
            let step = cluster.step();
            // The number of partitions that each member should own. Its fair load is n times that number.
            let shares = fair_shares(1024, n, &cluster.members);
            for ((member, load), share) in cluster.members.iter().zip(&step.loads).zip(shares) {
                let fair = share * n as f64;
                assert!(
                    (*load as f64 - fair).abs() <= n as f64,
                    "{zone_sizes:?}: {member:?} holds {load}, its fair share is {fair}"
                );
            }
        }
    }
}

#[test]
fn two_zones_have_at_least_one_replica_each() {
    let mut cluster = Cluster::new(1024, 3);
    let (members, zones) = (6, 2);
    cluster.join_zones(members, zones);
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    assert!(step.loads.iter().all(|load| (510..=513).contains(load)), "{:?}", step.loads);
}

#[test]
fn claim_is_deterministic() {
    let run = || {
        let (members, added_members, zones, q, n) = (5, 2, 3, 256, 3);
        let mut cluster = Cluster::zoned(members, zones, q, n);
        cluster.join_zones(added_members, zones);
        cluster.step();
        cluster.leave_at(1);
        cluster.step().claim
    };
    assert_eq!(run(), run());
}
