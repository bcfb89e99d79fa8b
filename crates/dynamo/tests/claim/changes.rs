//! Replica moves in typical scale operations and in interrupted rebalances, and their lower bound compared to an exact oracle.

use super::cluster::{Cluster, Random};
use super::oracle;
use dynamo::claim::claim;
use dynamo::preference::MemberIndex;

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

fn scale(cluster: &mut Cluster, to: usize, zones: u16) {
    let from = cluster.members.len();
    match (to > from, zones) {
        (false, _) => cluster.leave(from - to),
        (true, 0) => cluster.join(to - from),
        (true, zones) => cluster.join_zones(to - from, zones),
    }
}

#[test]
fn scaling_moves_nearly_the_minimum_number_of_replicas() {
    for (from, to) in CHANGES {
        for zones in [0, 3] {
            let mut cluster = Cluster::new(1024, 3);
            scale(&mut cluster, from, zones);
            cluster.step();
            scale(&mut cluster, to, zones);
            let step = cluster.step();
            assert!(step.ratio() <= 1.1, "{from} to {to} in {zones} zones: {step:?}");
            if zones == 0 {
                let rounding = 3.0 * to as f64 / 1024.0;
                assert!(step.max_to_mean() <= 1.05 + rounding, "{from} to {to}: {:?}", step.loads);
                assert_eq!(step.replicas, 3 * step.claim.moved, "{from} to {to}");
            }
        }
    }
}

#[test]
fn repeated_scaling_out_and_in_stays_near_minimum_moves() {
    for zones in [0, 3] {
        let mut cluster = Cluster::new(1024, 3);
        scale(&mut cluster, 3, zones);
        cluster.step();
        for size in [6, 3, 5, 4, 8, 5, 6, 3, 4, 12, 7, 3, 9, 5] {
            scale(&mut cluster, size, zones);
            let step = cluster.step();
            assert!(step.ratio() <= 1.1, "to {size} in {zones} zones: {} of {}", step.replicas, step.replicas_min);
        }
    }
}

#[test]
fn lower_bound_on_replica_moves_is_valid_and_nearly_always_tight() {
    let mut exact = 0;
    for seed in 0..60 {
        let mut random = Random(seed);
        let n = 1 + random.below(4);
        let size = n + random.below(6);
        let mut cluster = Cluster::of(size, 16, n);
        let old = cluster.lists(&cluster.owners.iter().copied().flatten().collect::<Vec<_>>());
        if random.below(2) == 0 && size > n {
            cluster.leave_at(random.below(size));
        } else {
            cluster.join(1 + random.below(3));
        }
        let share = 16.0 / cluster.members.len() as f64;
        let n_lists = n.min(cluster.members.len());
        let bounds = (n_lists * share.floor() as usize, 16.min(n_lists * share.ceil() as usize));
        let bounds = vec![bounds; cluster.members.len()];
        let least = oracle::replica_moves_min(&old, &cluster.members, n_lists, &bounds);
        let step = cluster.step();
        let minimum = step.replicas_min;
        assert!(minimum <= least, "seed {seed}: the bound {minimum} exceeds the true minimum {least}");
        exact += usize::from(minimum == least);
        if step.claim.spacing_violations == 0 {
            assert!(step.replicas >= least, "seed {seed}: the claim beat the true minimum");
        }
    }
    assert!(exact >= 57, "the bound was reached in {exact} of 60 cases only");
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
        let mut cluster = Cluster::of(from, 1024, 3);
        let old_members = cluster.members.clone();
        let old = cluster.lists(&cluster.owners.iter().copied().flatten().collect::<Vec<_>>());
        scale(&mut cluster, to, 0);
        let wanted = cluster.step().claim.owners;
        let lists = half_way(&old, &cluster.lists(&wanted), &mut random);
        for (members, end) in [(&cluster.members, "on"), (&old_members, "back")] {
            let moves = |owners: &[MemberIndex]| oracle::replica_moves(&lists, &cluster.lists(owners));
            let here = claim(&lists, members, 3);
            let minimum = here.replica_moves_min;
            let heads: Vec<MemberIndex> = lists.iter().map(|list| list[0]).collect();
            let blind = claim(&cluster.lists(&heads), members, 3);
            assert_eq!(here.moved, here.moved_min);
            assert_eq!(here.moved_min, blind.moved_min);
            let (here, blind) = (moves(&here.owners), moves(&blind.owners));
            println!("{from} to {to}, {end}: {here} replica moves, {blind} without the lists, at least {minimum}");
            assert!(here <= blind, "{from} to {to}, {end}: the lists must help");
            assert!(here as f64 <= 1.1 * minimum as f64, "{from} to {to}, {end}: {here} of {minimum}");
        }
    }
}

#[test]
fn a_ring_split_moves_nothing() {
    let cluster = Cluster::of(8, 512, 3);
    let mut split = cluster.clone();
    split.q = 1024;
    split.owners = cluster.owners.iter().flat_map(|&owner| [owner, owner]).collect();
    assert_eq!(split.step().replicas, 0);
}
