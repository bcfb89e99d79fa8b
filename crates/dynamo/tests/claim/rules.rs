//! Weights, zones, and small rings.

use super::cluster::Cluster;
use super::oracle::fair_shares;
use dynamo::preference::MemberIndex;

#[test]
fn consecutive_keys_have_overlapping_lists() {
    // With n = 3 and five members, if a partition's list is X, Y, Z, then the next partition's list starts with Y, Z.
    let cluster = Cluster::of(5, 16, 3);
    let owners: Vec<MemberIndex> = cluster.owners.iter().copied().flatten().collect();
    let lists = cluster.lists(&owners);
    assert!(lists.iter().zip(&lists[1..]).all(|(k, l)| k[1..] == l[..2]));
}

#[test]
fn new_ring_has_no_spacing_violations() {
    for n in 1..=5 {
        for size in n + 1..=n + 12 {
            for q in [64, 1024] {
                let mut cluster = Cluster::new(q, n);
                cluster.join(size);
                assert_eq!(cluster.step().claim.spacing_violations, 0, "S = {size}, Q = {q}, n = {n}");
            }
        }
    }
}

#[test]
fn every_member_stores_all_partitions_with_at_most_n_members() {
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
    [1, 1, 1, 1, 1, 1, 2, 2, 4].into_iter().for_each(|weight| cluster.join_as(weight, None));
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    for (member, load) in cluster.members.iter().zip(&step.loads) {
        let fair = 3.0 * 1024.0 * f64::from(member.weight) / 14.0;
        assert!((*load as f64 - fair).abs() <= 3.0, "{member:?} holds {load}, its fair share is {fair}");
    }
    // Raising a weight moves only the difference.
    cluster.members[0].weight = 2;
    let step = cluster.step();
    assert!((62..=64).contains(&step.claim.moved), "2/15 − 1/14 of 1024 is 63.4: {}", step.claim.moved);
}

#[test]
fn heavy_member_is_capped_at_one_replica_per_partition() {
    // By weight, the heavy member would own half the ring, but it cannot appear twice in a list.
    let mut cluster = Cluster::new(1024, 3);
    [1, 1, 1, 3].into_iter().for_each(|weight| cluster.join_as(weight, None));
    let step = cluster.step();
    assert!(*step.loads.last().unwrap() >= 1020, "{:?}", step.loads);
    assert!(step.loads[..3].iter().all(|load| (680..=688).contains(load)), "{:?}", step.loads);
}

#[test]
fn one_member_may_own_half_of_a_ring_with_two_replicas() {
    let mut cluster = Cluster::new(1024, 2);
    [1, 1, 1, 3].into_iter().for_each(|weight| cluster.join_as(weight, None));
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    assert_eq!(step.loads[3], 1024);
}

#[test]
fn replicas_are_in_distinct_zones_and_balanced_within_each() {
    for size in [3, 4, 5, 6, 9, 10] {
        let mut cluster = Cluster::new(1024, 3);
        cluster.join_zones(size, 3);
        let step = cluster.step();
        assert!(step.claim.spacing_violations <= 2, "1024 is not a multiple of 3");
        for (member, load) in cluster.members.iter().zip(&step.loads) {
            let in_zone = cluster.members.iter().filter(|other| other.zone == member.zone).count();
            assert!(load.abs_diff(1024 / in_zone) <= 3, "{size} members: {member:?} holds {load}");
        }
    }
}

/// The bound that docs/scale.md states, for zones of any sizes.
#[test]
fn load_is_within_n_partitions_of_fair_share_for_uneven_zones() {
    for sizes in
        [&[2, 2, 1][..], &[5, 1, 1], &[3, 2, 1, 1], &[4, 4, 1, 1], &[6, 2], &[3, 3, 2, 2, 1], &[1, 1, 1, 1, 7]]
    {
        for n in [2, 3] {
            let mut cluster = Cluster::new(1024, n);
            for (zone, &size) in (0_u16..).zip(sizes) {
                (0..size).for_each(|_| cluster.join_as(1, Some(zone)));
            }
            let step = cluster.step();
            let shares = fair_shares(1024, n, &cluster.members);
            for ((member, load), share) in cluster.members.iter().zip(&step.loads).zip(shares) {
                let fair = share * n as f64;
                assert!(
                    (*load as f64 - fair).abs() <= n as f64,
                    "{sizes:?}: {member:?} holds {load}, its fair share is {fair}"
                );
            }
        }
    }
}

#[test]
fn two_zones_have_at_least_one_replica_each() {
    let mut cluster = Cluster::new(1024, 3);
    cluster.join_zones(6, 2);
    let step = cluster.step();
    assert_eq!(step.claim.spacing_violations, 0);
    assert!(step.loads.iter().all(|load| (510..=513).contains(load)), "{:?}", step.loads);
}

#[test]
fn claim_is_deterministic() {
    let run = || {
        let mut cluster = Cluster::zoned(5, 3, 256, 3);
        cluster.join_zones(2, 3);
        cluster.step();
        cluster.leave_at(1);
        cluster.step().claim
    };
    assert_eq!(run(), run());
}
