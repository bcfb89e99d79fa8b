//! Crowding: pairs of zones (or of members, if zones are unknown) that are neighbours so often that one could not take over its
//! share of the other's partitions.
//!
//! When a member leaves, each of its partitions goes to a member that owns no partition within distance n − 1. With more than 2n
//! members, there always is one. With fewer, each member must be absent from the neighbourhood of enough of the others'
//! partitions. A ring in a fixed order is the worst case, because the neighbours are always the same.

use super::problem::Problem;
use crate::preference::DenseId;

/// Counts how often each pair of zones are neighbours, and by how much the counts exceed the limits that allow a member to leave.
#[derive(Clone)]
pub(super) struct Crowding {
    n: usize,
    /// Zone of each member.
    zone: Vec<usize>,
    zones: usize,
    /// For each pair (a, b): the number of partitions of a that have a partition of b within distance n − 1.
    near: Vec<usize>,
    /// For each pair: the limit for `near`. Empty if crowding does not matter.
    near_max: Vec<usize>,
    excess: usize,
}

impl Crowding {
    pub(super) fn new(problem: &Problem) -> Self {
        let fair = &problem.fair;
        let (n, zones) = (problem.rule.n, fair.zones.len());
        let mut near_max = Vec::new();
        // More than 2n zones are never crowded. The limit of 64 comes from the bit set in `each_pair`.
        if problem.rule.per_zone == 0 && (n + 2..=2 * n).contains(&zones) && zones <= 64 {
            let owned = |zone: usize| fair.zones[zone].iter().map(|&member| problem.quotas[member]).sum::<usize>();
            for a in 0..zones {
                // If a member of a leaves, b takes over its partitions in proportion to b's share of the remaining ones. The
                // limit includes a 2% margin.
                let rest = problem.q() - owned(a) / fair.zones[a].len();
                let share = |b: usize| owned(a) * owned(b) / rest.max(1);
                let max = |b: usize| owned(a).saturating_sub(share(b) + owned(a) / 50);
                near_max.extend((0..zones).map(max));
            }
        }
        Self { n, zone: fair.rule.zone.clone(), zones, near: vec![0; near_max.len()], near_max, excess: 0 }
    }

    /// Returns the total by which the pairs exceed their limits.
    pub(super) fn excess(&self) -> usize {
        self.excess
    }

    /// Adds partition `p` to the counts.
    pub(super) fn add(&mut self, owners: &[DenseId], p: usize) {
        self.each_pair(owners, p, |near, max, excess| {
            *near += 1;
            *excess += usize::from(*near > max);
        });
    }

    /// Subtracts partition `p` from the counts. The owners around it must not have changed since it was added.
    pub(super) fn subtract(&mut self, owners: &[DenseId], p: usize) {
        self.each_pair(owners, p, |near, max, excess| {
            *excess -= usize::from(*near > max);
            *near -= 1;
        });
    }

    fn each_pair(&mut self, owners: &[DenseId], p: usize, apply: impl Fn(&mut usize, usize, &mut usize)) {
        if self.near_max.is_empty() {
            return;
        }
        let q = owners.len();
        let zone = self.zone[owners[p] as usize];
        let mut seen = 1_u64 << zone;
        for step in (1..self.n.min(q)).flat_map(|step| [step, q - step]) {
            let other = self.zone[owners[(p + step) % q] as usize];
            if seen & 1 << other == 0 {
                seen |= 1 << other;
                let pair = zone * self.zones + other;
                apply(&mut self.near[pair], self.near_max[pair], &mut self.excess);
            }
        }
    }
}
