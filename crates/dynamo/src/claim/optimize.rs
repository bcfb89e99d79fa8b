//! Local search: tries exchanges near the arrangement's defects. An exchange preserves every quota and the number of moves.
//!
//! There are two kinds of exchange. Either two reassigned partitions swap their new owners, or a partition returns to its old
//! owner, and the member that took it gets another partition of that owner instead. An exchange is kept if it does not increase
//! the cost, so that the search can cross plateaus.

use super::layout::{Layout, PartitionSet};
use crate::preference::{DenseId, UNOWNED};

/// Improves the arrangement until it is perfect or the work budget is exhausted.
pub(super) fn optimize(layout: &mut Layout<'_>, seed: u64) {
    let mut search = LocalSearch::new(layout, seed);
    let n = layout.problem.rule.n;
    if search.changed.items().is_empty() || layout.problem.members.len() <= n {
        return;
    }
    // Most exchanges pair a partition near a defect with any of the reassigned partitions.
    let stall_max = 8 * search.changed.items().len() + 2000;
    // Also limit the total work: walks are long when owners are badly spaced, and exchanges can then fix little.
    let work_max = layout.work() + 20 * stall_max * n * n;
    let (mut best_cost, mut stalled) = (layout.cost(), 0);
    while layout.cost() > 0 && stalled < stall_max && layout.work() < work_max {
        search.attempt(layout);
        stalled += 1;
        if layout.cost() < best_cost {
            // An improvement of 1, which concerns only n + 1 owners in a row, does not justify extending the search.
            stalled = if best_cost - layout.cost() < 2 { stalled } else { 0 };
            best_cost = layout.cost();
        }
    }
}

/// Maximum number of exchanges that are sampled for each one that is evaluated.
const SAMPLES_MAX: usize = 8;

/// Two partitions, each with its new owner.
type Exchange = ((usize, DenseId), (usize, DenseId));

struct LocalSearch {
    /// Partitions whose new owner differs from the current one.
    changed: PartitionSet,
    /// The partitions that each member currently owns.
    partitions_of: Vec<Vec<usize>>,
    random: Random,
}

impl LocalSearch {
    fn new(layout: &Layout<'_>, seed: u64) -> Self {
        let problem = layout.problem;
        let mut changed = PartitionSet::new(problem.q());
        let mut partitions_of = vec![Vec::new(); problem.members.len()];
        for (p, &old) in problem.old.iter().enumerate() {
            changed.set_present(p, old != layout.owners()[p]);
            if old != UNOWNED {
                partitions_of[old as usize].push(p);
            }
        }
        Self { changed, partitions_of, random: Random(seed) }
    }

    /// Tries one exchange: near a spacing defect, or at any reassigned partition to improve the loads or the replica moves.
    fn attempt(&mut self, layout: &mut Layout<'_>) {
        let p = self.pick_partition(layout);
        let n = layout.problem.rule.n;
        // If a list uses each zone at most once, checking the spacing is cheaper than evaluating the exchange.
        let samples = if layout.problem.distinct_zones { SAMPLES_MAX } else { 1 };
        let mut sampled = None;
        for _ in 0..samples {
            sampled = self.exchange(layout, p).or(sampled);
            if sampled.is_some_and(|(a, _)| layout.problem.fits(layout.owners(), p, a.1, n - 1)) {
                break;
            }
        }
        let Some((a, b)) = sampled else { return };
        let before = layout.cost();
        let (old_a, old_b) = (layout.owners()[a.0], layout.owners()[b.0]);
        layout.set(a.0, a.1);
        layout.set(b.0, b.1);
        if before < layout.cost() {
            layout.set(b.0, old_b);
            layout.set(a.0, old_a);
            return;
        }
        for p in [a.0, b.0] {
            self.changed.set_present(p, layout.owners()[p] != layout.problem.old[p]);
        }
    }

    fn pick_partition(&mut self, layout: &Layout<'_>) -> usize {
        let q = layout.problem.q();
        let defects = match self.random.below(4) {
            0 => &[],
            1 if !layout.no_headroom().is_empty() => layout.no_headroom(),
            _ if !layout.violated().is_empty() => layout.violated(),
            _ => layout.no_headroom(),
        };
        if defects.is_empty() {
            return self.changed.items()[self.random.below(self.changed.items().len())];
        }
        let p = defects[self.random.below(defects.len())];
        let walk_len = layout.walk_len(p).max(layout.problem.rule.n + 1);
        (p + self.random.below(walk_len)) % q
    }

    /// Samples an exchange that gives partition `p` a different owner.
    fn exchange(&mut self, layout: &Layout<'_>, p: usize) -> Option<Exchange> {
        let (owner, old) = (layout.owners()[p], layout.problem.old[p]);
        if !self.changed.contains(p) {
            // Give `p` to a member that took another partition from the owner of `p`, and return that other partition.
            let other = self.sample_partition(owner, true)?;
            return Some(((p, layout.owners()[other]), (other, owner)));
        }
        if old != UNOWNED && self.random.below(2) == 0 {
            let other = self.sample_partition(old, false)?;
            return Some(((p, old), (other, owner)));
        }
        let other = self.changed.items()[self.random.below(self.changed.items().len())];
        let theirs = layout.owners()[other];
        (theirs != owner).then_some(((p, theirs), (other, owner)))
    }

    /// Samples a partition that `member` currently owns: a reassigned one if `changed` is true, and otherwise one that stays.
    fn sample_partition(&mut self, member: DenseId, changed: bool) -> Option<usize> {
        let partitions = &self.partitions_of[member as usize];
        (0..16)
            .map(|_| partitions[self.random.below(partitions.len())])
            .find(|&p| self.changed.contains(p) == changed)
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
