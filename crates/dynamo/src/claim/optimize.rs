//! Improves a *layout*, a proposed owner for each partition, by local search. A partition is *reassigned* if its owner in the layout
//! differs from its old owner. A partition's preference list comes from a clockwise *walk* that collects n suitable owners.
//!
//! The layout's cost counts uneven loads, avoidable replica moves and *spacing defects*: places where partitions of the same owner
//! or zone are too close together on the ring. The search lowers it with two kinds of
//! *exchange*. In the first, two reassigned partitions swap their new owners. In the second, a partition returns to its old owner,
//! and the member that took it gets another partition of that owner instead. Neither changes how many partitions each member owns.
//! An exchange is kept if it does not increase the cost, so that the search can cross plateaus.

use super::layout::{Layout, PartitionSet};
use crate::preference::{DenseId, UNOWNED};

/// Improves the layout until its cost is zero, the search stalls, or the work budget is exhausted.
pub(super) fn optimize(layout: &mut Layout<'_>, seed: u64) {
    let mut search = LocalSearch::new(layout, seed);
    let n = layout.problem.rule.n;
    if search.reassigned.items().is_empty() || layout.problem.members.len() <= n {
        return;
    }
    // Give up after this many attempts without progress. The limit grows with the number of reassigned partitions, because most
    // exchanges pick one of them at random.
    let stall_max = 8 * search.reassigned.items().len() + 2000;
    // Also limit the *work*: the number of partitions that walks visit. If owners are badly spaced, walks are long and exchanges can
    // fix little.
    let work_max = layout.work() + 20 * stall_max * n * n;
    let mut best_cost = layout.cost();
    let mut stalled = 0;
    while layout.cost() > 0 && stalled < stall_max && layout.work() < work_max {
        search.attempt(layout);
        stalled += 1;
        if layout.cost() < best_cost {
            // An improvement of 1, which is the cost of the most minor defects, is too small to count as progress.
            stalled = if best_cost - layout.cost() < 2 { stalled } else { 0 };
            best_cost = layout.cost();
        }
    }
}

/// Maximum number of exchanges that one attempt samples. Only the last sample has its cost evaluated.
const SAMPLES_MAX: usize = 8;

/// Two partitions, each with its new owner. A `DenseId` is a member's index in `problem.members`.
type Exchange = ((usize, DenseId), (usize, DenseId));

struct LocalSearch {
    /// Partitions whose new owner differs from the old one.
    reassigned: PartitionSet,
    /// The partitions of each old owner.
    old_partitions_of: Vec<Vec<usize>>,
    random: Random,
}

impl LocalSearch {
    fn new(layout: &Layout<'_>, seed: u64) -> Self {
        let problem = layout.problem;
        let partition_count = problem.q();
        let mut reassigned = PartitionSet::new(partition_count);
        let mut old_partitions_of = vec![Vec::new(); problem.members.len()];
        for (p, &old) in problem.old.iter().enumerate() {
            reassigned.set_present(p, old != layout.owners()[p]);
            if old != UNOWNED {
                old_partitions_of[old as usize].push(p);
            }
        }
        Self { reassigned, old_partitions_of, random: Random(seed) }
    }

    /// Tries one exchange: near a spacing defect, or at any reassigned partition to improve the loads or the replica moves.
    fn attempt(&mut self, layout: &mut Layout<'_>) {
        let p = self.pick_partition(layout);
        let n = layout.problem.rule.n;
        // If a preference list may use each zone only once, sample several exchanges. Stop at the first that gives `p` an owner whose
        // zone differs from that of every other owner within n - 1 partitions. That check is cheaper than evaluating the cost.
        let samples = if layout.problem.distinct_zones { SAMPLES_MAX } else { 1 };
        let mut sampled = None;
        for _ in 0..samples {
            sampled = self.exchange(layout, p).or(sampled);
            if sampled.is_some_and(|(a, _)| layout.problem.fits(layout.owners(), p, a.1, n - 1)) {
                break;
            }
        }
        let Some((a, b)) = sampled else { return };
        let cost_before = layout.cost();
        let (previous_a, previous_b) = (layout.owners()[a.0], layout.owners()[b.0]);
        layout.set(a.0, a.1);
        layout.set(b.0, b.1);
        if cost_before < layout.cost() {
            layout.set(b.0, previous_b);
            layout.set(a.0, previous_a);
            return;
        }
        for p in [a.0, b.0] {
            self.reassigned.set_present(p, layout.owners()[p] != layout.problem.old[p]);
        }
    }

    /// Picks a partition near a random spacing defect, or sometimes any reassigned partition. There are two kinds of defect:
    /// `violated` partitions, whose walk has to skip an owner, and partitions with `no_headroom`, whose owner also owns the partition
    /// n places further on.
    fn pick_partition(&mut self, layout: &Layout<'_>) -> usize {
        let partition_count = layout.problem.q();
        let defects = match self.random.below(4) {
            0 => &[],
            1 if !layout.no_headroom().is_empty() => layout.no_headroom(),
            _ if !layout.violated().is_empty() => layout.violated(),
            _ => layout.no_headroom(),
        };
        if defects.is_empty() {
            return self.reassigned.items()[self.random.below(self.reassigned.items().len())];
        }
        let p = defects[self.random.below(defects.len())];
        let walk_len = layout.walk_len(p).max(layout.problem.rule.n + 1);
        (p + self.random.below(walk_len)) % partition_count
    }

    /// Samples an exchange that gives partition `p` a different owner.
    fn exchange(&mut self, layout: &Layout<'_>, p: usize) -> Option<Exchange> {
        let owner = layout.owners()[p];
        let old = layout.problem.old[p];
        if !self.reassigned.contains(p) {
            // `p` is still with its old owner. Find a partition that this owner has lost and give it back. In exchange, give `p` to
            // the member that had taken that partition.
            let other = self.sample_partition(owner, true)?;
            return Some(((p, layout.owners()[other]), (other, owner)));
        }
        if old != UNOWNED && self.random.below(2) == 0 {
            // Return `p` to its old owner, and give the member that took `p` a partition that the old owner has kept so far.
            let other = self.sample_partition(old, false)?;
            return Some(((p, old), (other, owner)));
        }
        // Swap the new owners of `p` and another reassigned partition.
        let other = self.reassigned.items()[self.random.below(self.reassigned.items().len())];
        let other_owner = layout.owners()[other];
        (other_owner != owner).then_some(((p, other_owner), (other, owner)))
    }

    /// Samples a partition whose old owner is `member`: a reassigned partition if `is_reassigned` is true, and otherwise one that
    /// `member` keeps. Gives up after 16 tries.
    fn sample_partition(&mut self, member: DenseId, is_reassigned: bool) -> Option<usize> {
        let partitions = &self.old_partitions_of[member as usize];
        (0..16)
            .map(|_| partitions[self.random.below(partitions.len())])
            .find(|&p| self.reassigned.contains(p) == is_reassigned)
    }
}

/// Random numbers from a constant seed: SplitMix64 (Steele, Lea and Flood 2014).
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A number below `bound`, which must not be zero.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;
        ((u128::from(z) * bound as u128) >> 64) as usize
    }
}
