//! Members below quota take partitions from members above quota, at positions spread evenly over the ring.
//!
//! Losing a partition never harms the donor's spacing, so positions are chosen for the spacing of the recipient.

use super::optimize::Random;
use super::problem::Problem;
use super::sequence::shuffled;
use crate::preference::DenseId;

/// Transfers partitions from members with a `surplus` until each member has received its `deficit` count. The two sums must be
/// equal.
pub(super) fn take(
    problem: &Problem,
    owners: &mut [DenseId],
    deficit: Vec<usize>,
    surplus: Vec<usize>,
    start: usize,
    random: &mut Random,
) {
    let q = problem.q();
    let total: usize = deficit.iter().sum();
    let recipients = deficit.iter().filter(|&&deficit| deficit > 0).count();
    let apart = ((problem.rule.n + 1) * total).div_ceil(q);
    let turns = shuffled(&deficit, apart.min(recipients.saturating_sub(1)), random);
    let donors = surplus.iter().filter(|&&surplus| surplus > 0).count();
    let mut take = Transfers { problem, owners, donated: vec![0; surplus.len()], surplus, donors, total };
    for (turn, member) in turns.into_iter().enumerate() {
        let ideal = (start + turn * q / total) % q;
        if let Some(p) = take.best_position(member as DenseId, ideal, turn) {
            take.donated[take.owners[p] as usize] += 1;
            take.owners[p] = member as DenseId;
        }
    }
}

/// Limits the initial search radius around the ideal position, in partitions.
const RADIUS: usize = 32;

// Costs are in thousandths of a turn, which is the transfer of one partition.
// These constants exceed any possible sum of the distance and fairness terms.
const VIOLATION_COST: i64 = 100_000_000;
const NO_HEADROOM_COST: i64 = 100_000;
const REPAIR_BONUS: i64 = 200_000;

struct Transfers<'a> {
    problem: &'a Problem,
    owners: &'a mut [DenseId],
    /// Number of partitions that each member must give up.
    surplus: Vec<usize>,
    /// Number of partitions that each member has given up so far.
    donated: Vec<usize>,
    /// Number of members with a surplus.
    donors: usize,
    /// Total number of turns, each of which transfers one partition.
    total: usize,
}

impl Transfers<'_> {
    /// Returns the cheapest position near `ideal`, widening the search until a position satisfies the member's spacing.
    fn best_position(&self, member: DenseId, ideal: usize, turn: usize) -> Option<usize> {
        let q = self.problem.q();
        let mut radius = self.donors.min(RADIUS) + self.problem.rule.n;
        loop {
            let steps = (2 * radius + 1).min(q);
            let mut best: Option<(i64, usize)> = None;
            for step in 0..steps {
                // 0, 1, −1, 2, −2 …
                let offset = step.div_ceil(2);
                let p = if step % 2 == 1 { (ideal + offset) % q } else { (ideal + q - offset) % q };
                let Some(cost) = self.cost(member, p, offset, turn) else { continue };
                if best.is_none_or(|(best_cost, _)| cost < best_cost) {
                    best = Some((cost, p));
                }
            }
            match best {
                Some((cost, p)) if cost < VIOLATION_COST / 2 || steps == q => return Some(p),
                None if steps == q => return None,
                _ => radius *= 2,
            }
        }
    }

    /// Returns the cost of taking partition `p`, or `None` if its owner has no surplus left.
    fn cost(&self, member: DenseId, p: usize, offset: usize, turn: usize) -> Option<i64> {
        let donor = self.owners[p] as usize;
        if self.donated[donor] >= self.surplus[donor] {
            return None;
        }
        // Number of turns by which the donor is ahead of a schedule that spreads its transfers evenly.
        let even = ((2 * self.donated[donor] + 1) * self.total) as i64 * 500 / self.surplus[donor] as i64;
        let ahead = even - turn as i64 * 1000;
        let distance = (offset * self.donors * self.total) as i64 * 1000 / self.problem.q() as i64;
        let n = self.problem.rule.n;
        let fits = |member: DenseId, distance: usize| self.problem.fits(self.owners, p, member, distance);
        let spacing = match (fits(member, n - 1), fits(member, n)) {
            (false, _) => VIOLATION_COST,
            (true, false) => NO_HEADROOM_COST,
            (true, true) => 0,
        };
        let bonus = if fits(donor as DenseId, n - 1) { 0 } else { REPAIR_BONUS };
        Some(ahead + distance + spacing - bonus)
    }
}
