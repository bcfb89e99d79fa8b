//! Measures *crowding*, which makes it hard to redistribute the partitions of a leaving member evenly.
//!
//! Each partition has an *owner*, its first replica. Two partitions are *near* each other if they are at most n − 1 positions apart on
//! the ring, where n is the replication factor. When a member leaves, each of its partitions goes to a member that owns no partition
//! near that partition. With more than 2n members, such a member always exists. With fewer, suppose that member `a` leaves. Member `b`
//! can take over a fair share of `a`'s partitions only if enough of them are not near `b`'s. Otherwise, the pair (a, b) is *crowded*.
//! The worst case is a ring whose owners repeat in a fixed order.
//!
//! This module counts by zone instead of by member. If zones are unknown, each member is its own zone.

use super::problem::Problem;
use crate::preference::DenseId;

/// For each pair of zones, counts the partitions that are near each other, and compares the count with the limit for crowding.
#[derive(Clone)]
pub(super) struct Crowding {
    n: usize,
    /// Zone of each member.
    zone: Vec<usize>,
    zone_count: usize,
    /// For each pair of zones (a, b), at index `a * zone_count + b`: the number of a's partitions that are near a partition of b.
    near: Vec<usize>,
    /// For each pair: the limit for `near`. Empty if crowding does not matter.
    near_max: Vec<usize>,
    /// The sum, over all pairs, of the amount by which `near` exceeds `near_max`.
    excess: usize,
}

impl Crowding {
    pub(super) fn new(problem: &Problem) -> Self {
        let members_by_zone = &problem.fair.zones;
        let n = problem.rule.n;
        let zone_count = members_by_zone.len();
        let mut near_max = Vec::new();
        // Every zone gets `per_zone` replicas of each partition. That number is 0 if there are too many zones for each to get one.
        let has_more_zones_than_replicas = problem.rule.per_zone == 0;
        // More than 2n zones are never crowded. The limit of 64 comes from the bit set in `each_pair`.
        if has_more_zones_than_replicas && (n + 2..=2 * n).contains(&zone_count) && zone_count <= 64 {
            // A member's quota is the number of partitions that it should own.
            let owned =
                |zone: usize| members_by_zone[zone].iter().map(|&member| problem.quotas[member]).sum::<usize>();
            let partition_count = problem.q();
            for (a, members_of_a) in members_by_zone.iter().enumerate() {
                // If one member of zone a leaves, the other members own `rest` partitions. Zone b takes over the fraction
                // `owned(b) / rest` of the leaving member's partitions, so that fraction of a's partitions must not be near b.
                let rest = partition_count - owned(a) / members_of_a.len();
                let share = |b: usize| owned(a) * owned(b) / rest.max(1);
                let safety_margin = owned(a) / 50;
                let max = |b: usize| owned(a).saturating_sub(share(b) + safety_margin);
                near_max.extend((0..zone_count).map(max));
            }
        }
        let zone = problem.fair.rule.zone.clone();
        Self { n, zone, zone_count, near: vec![0; near_max.len()], near_max, excess: 0 }
    }

    /// Returns the total by which the pairs exceed their limits.
    pub(super) fn excess(&self) -> usize {
        self.excess
    }

    /// Adds partition `p` to the counts. `owners` has the owner of each partition, as a zero-based member number.
    pub(super) fn add(&mut self, owners: &[DenseId], p: usize) {
        self.each_pair(owners, p, |near, max, excess| {
            *near += 1;
            *excess += usize::from(*near > max);
        });
    }

    /// Subtracts partition `p` from the counts. The owners of `p` and of the partitions near it must not have changed since
    /// `p` was added.
    pub(super) fn subtract(&mut self, owners: &[DenseId], p: usize) {
        self.each_pair(owners, p, |near, max, excess| {
            *excess -= usize::from(*near > max);
            *near -= 1;
        });
    }

    /// Calls `apply(near, near_max, excess)` for each pair of `p`'s zone and another zone that owns a partition near `p`.
    fn each_pair(&mut self, owners: &[DenseId], p: usize, apply: impl Fn(&mut usize, usize, &mut usize)) {
        if self.near_max.is_empty() {
            return;
        }
        let partition_count = owners.len();
        let zone = self.zone[owners[p] as usize];
        let mut seen_zones = 1_u64 << zone;
        for step in (1..self.n.min(partition_count)).flat_map(|step| [step, partition_count - step]) {
            let other = self.zone[owners[(p + step) % partition_count] as usize];
            if seen_zones & 1 << other == 0 {
                seen_zones |= 1 << other;
                let pair = zone * self.zone_count + other;
                apply(&mut self.near[pair], self.near_max[pair], &mut self.excess);
            }
        }
    }
}
