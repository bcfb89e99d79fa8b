//! Tests how much data `claim` moves in typical scale operations and after interrupted rebalances.
//!
//! `claim` assigns an *owner* to each partition, and the owners determine the preference *lists*. A *replica move* adds a member to
//! a partition's list, so that member must receive a copy. `claim` also computes a lower bound on the replica moves, and `oracle`
//! computes their exact minimum. `Cluster::step` runs `claim` on a model cluster and adopts the result. `Step::ratio` is the number
//! of replica moves divided by the lower bound.

use super::cluster::{Cluster, Random};
use super::oracle;
use dynamo::claim::claim;
use dynamo::preference::MemberIndex;

const PARTITIONS: u32 = 1024;
const REPLICATION_FACTOR: usize = 3;
const NO_ZONES: u16 = 0;

/// The number of members before and after each scale operation.
const CHANGES: [(usize, usize); 14] = [
    (3, 4),
    (3, 5),
    (3, 6),
    (4, 3),
    (5, 3),
    (5, 4),
    (6, 5),
    (6, 7),
    (10, 7),
    (10, 9),
    (7, 14),
    (16, 17),
    (99, 100),
    (100, 99),
];

/// Adds or removes members until the cluster has `to` members. `zones` is the number of zones to spread new members over.
fn scale(cluster: &mut Cluster, to: usize, zones: u16) {
    let from = cluster.members.len();
    match (to > from, zones) {
        (false, _) => cluster.leave(from - to),
        (true, NO_ZONES) => cluster.join(to - from),
        (true, zones) => cluster.join_zones(to - from, zones),
    }
}

#[test]
fn scaling_moves_nearly_the_minimum_number_of_replicas() {
    for (from, to) in CHANGES {
        for zones in [NO_ZONES, 3] {
            let mut cluster = Cluster::new(PARTITIONS, REPLICATION_FACTOR);
            scale(&mut cluster, from, zones);
            cluster.step();
            scale(&mut cluster, to, zones);
            let step = cluster.step();
            assert!(step.ratio() <= 1.1, "{from} to {to} in {zones} zones: {step:?}");
            if zones == NO_ZONES {
                // A member's *load* is the number of lists that it is in. Partitions do not divide evenly among the members, so
                // tolerate three partitions above the mean.
                let rounding = 3.0 * to as f64 / f64::from(PARTITIONS);
                assert!(step.max_to_mean() <= 1.05 + rounding, "{from} to {to}: {:?}", step.loads);
                assert_eq!(step.replica_moves, REPLICATION_FACTOR * step.claim.owner_changes, "{from} to {to}");
            }
        }
    }
}

#[test]
fn repeated_scaling_out_and_in_stays_near_minimum_moves() {
    for zones in [NO_ZONES, 3] {
        let mut cluster = Cluster::new(PARTITIONS, REPLICATION_FACTOR);
        scale(&mut cluster, 3, zones);
        cluster.step();
        for size in [6, 3, 5, 4, 8, 5, 6, 3, 4, 12, 7, 3, 9, 5] {
            scale(&mut cluster, size, zones);
            let step = cluster.step();
            assert!(
                step.ratio() <= 1.1,
                "to {size} in {zones} zones: {} of {}",
                step.replica_moves,
                step.replica_moves_min
            );
        }
    }
}

#[test]
fn lower_bound_on_replica_moves_is_valid_and_nearly_always_tight() {
    let mut tight_cases = 0;
    for seed in 0..60 {
        let mut random = Random(seed);
        let n = 1 + random.below(4);
        let size = n + random.below(6);
        let partitions = 16;
        let mut cluster = Cluster::of(size, partitions, n);
        let old = cluster.lists(&cluster.owners.iter().copied().flatten().collect::<Vec<_>>());
        if random.below(2) == 0 && size > n {
            cluster.leave_at(random.below(size));
        } else {
            cluster.join(1 + random.below(3));
        }
        let share = f64::from(partitions) / cluster.members.len() as f64;
        let list_len = n.min(cluster.members.len());
        // The minimum and maximum number of lists that a member may be in.
        let bounds =
            (list_len * share.floor() as usize, (partitions as usize).min(list_len * share.ceil() as usize));
        let bounds = vec![bounds; cluster.members.len()];
        let true_minimum = oracle::replica_moves_min(&old, &cluster.members, list_len, &bounds);
        let step = cluster.step();
        let lower_bound = step.replica_moves_min;
        assert!(
            lower_bound <= true_minimum,
            "seed {seed}: the bound {lower_bound} exceeds the true minimum {true_minimum}"
        );
        tight_cases += usize::from(lower_bound == true_minimum);
        // If every list is simply the next n owners on the ring, each member's load is within `bounds`.
        if step.claim.spacing_violations == 0 {
            assert!(step.replica_moves >= true_minimum, "seed {seed}: the claim beat the true minimum");
        }
    }
    assert!(tight_cases >= 57, "the bound was reached in {tight_cases} of 60 cases only");
}

/// Simulates a half-finished rebalance: each partition has either its old or its new list.
fn half_way(old: &[Vec<MemberIndex>], new: &[Vec<MemberIndex>], random: &mut Random) -> Vec<Vec<MemberIndex>> {
    let pick = |(old, new): (&Vec<MemberIndex>, &Vec<MemberIndex>)| {
        if random.below(2) == 0 { old.clone() } else { new.clone() }
    };
    old.iter().zip(new).map(pick).collect()
}

#[test]
fn claim_after_interrupted_rebalance_reuses_current_lists() {
    for (seed, (from, to)) in [(3, 5), (5, 3), (4, 8), (10, 7), (6, 5), (7, 8)].into_iter().enumerate() {
        let mut random = Random(seed as u64);
        let mut cluster = Cluster::of(from, PARTITIONS, REPLICATION_FACTOR);
        let old_members = cluster.members.clone();
        let old = cluster.lists(&cluster.owners.iter().copied().flatten().collect::<Vec<_>>());
        scale(&mut cluster, to, NO_ZONES);
        let wanted = cluster.step().claim.owners;
        let lists = half_way(&old, &cluster.lists(&wanted), &mut random);
        // Either continue the scale operation, or return to the old members.
        for (members, direction) in [(&cluster.members, "on"), (&old_members, "back")] {
            let moves = |owners: &[MemberIndex]| oracle::replica_moves(&lists, &cluster.lists(owners));
            let with_lists = claim(&lists, members, REPLICATION_FACTOR);
            let minimum = with_lists.replica_moves_min;
            // For comparison, run a claim that knows only the current owners, not the current lists.
            let current_owners: Vec<MemberIndex> = lists.iter().map(|list| list[0]).collect();
            let without_lists = claim(&cluster.lists(&current_owners), members, REPLICATION_FACTOR);
            assert_eq!(with_lists.owner_changes, with_lists.owner_changes_min);
            assert_eq!(with_lists.owner_changes_min, without_lists.owner_changes_min);
            let (with_lists, without_lists) = (moves(&with_lists.owners), moves(&without_lists.owners));
            let case = format!("{from} to {to}, {direction}");
            println!("{case}: {with_lists} replica moves, {without_lists} without the lists, at least {minimum}");
            assert!(with_lists <= without_lists, "{case}: the lists must not add moves");
            assert!(with_lists as f64 <= 1.1 * minimum as f64, "{case}: {with_lists} of {minimum}");
        }
    }
}

#[test]
fn doubling_the_partition_count_moves_nothing() {
    let cluster = Cluster::of(8, PARTITIONS / 2, REPLICATION_FACTOR);
    let mut split = cluster.clone();
    split.partition_count = PARTITIONS;
    split.owners = cluster.owners.iter().flat_map(|&owner| [owner, owner]).collect();
    assert_eq!(split.step().replica_moves, 0);
}
