//! Members below quota take partitions from members above quota, at positions spread evenly over the ring.
//!
//! Losing a partition never harms the donor's spacing, so positions are chosen for the spacing of the recipient.

use super::polish::Random;
use super::problem::Problem;
use super::sequence::shuffled;
use crate::preference::Id;

/// Transfers partitions from members with a `surplus` until each member has received its `missing` count. The two sums must be
/// equal.
pub(super) fn take(
    problem: &Problem,
    owners: &mut [Id],
    missing: Vec<usize>,
    surplus: Vec<usize>,
    start: usize,
    random: &mut Random,
) {
    let q = problem.q();
    let total: usize = missing.iter().sum();
    let takers = missing.iter().filter(|&&missing| missing > 0).count();
    let apart = ((problem.rule.n + 1) * total).div_ceil(q);
    let turns = shuffled(&missing, apart.min(takers.saturating_sub(1)), random);
    let donors = surplus.iter().filter(|&&surplus| surplus > 0).count();
    let mut take = Take { problem, owners, given: vec![0; surplus.len()], surplus, donors, total };
    for (turn, member) in turns.into_iter().enumerate() {
        let ideal = (start + turn * q / total) % q;
        if let Some(p) = take.best_place(member as Id, ideal, turn) {
            take.given[take.owners[p] as usize] += 1;
            take.owners[p] = member as Id;
        }
    }
}

/// Limits the initial search radius around the ideal position, in partitions.
const RADIUS: usize = 32;

// Prices are in thousandths of a turn. These constants exceed any possible sum of the distance and fairness terms.
const NOT_SPACED: i64 = 100_000_000;
const NEARLY_SPACED: i64 = 100_000;
const MENDS: i64 = 200_000;

struct Take<'a> {
    problem: &'a Problem,
    owners: &'a mut [Id],
    /// Number of partitions that each member must give up.
    surplus: Vec<usize>,
    /// Number of partitions that each member has given up so far.
    given: Vec<usize>,
    /// Number of members with a surplus.
    donors: usize,
    /// Total number of turns, each of which transfers one partition.
    total: usize,
}

impl Take<'_> {
    /// Returns the cheapest position near `ideal`, widening the search until a position satisfies the member's spacing.
    fn best_place(&self, member: Id, ideal: usize, turn: usize) -> Option<usize> {
        let q = self.problem.q();
        let mut radius = self.donors.min(RADIUS) + self.problem.rule.n;
        loop {
            let steps = (2 * radius + 1).min(q);
            let mut best: Option<(i64, usize)> = None;
            for step in 0..steps {
                // 0, 1, −1, 2, −2 …
                let away = step.div_ceil(2);
                let p = if step % 2 == 1 { (ideal + away) % q } else { (ideal + q - away) % q };
                let Some(price) = self.price(member, p, away, turn) else { continue };
                if best.is_none_or(|(least, _)| price < least) {
                    best = Some((price, p));
                }
            }
            match best {
                Some((price, p)) if price < NOT_SPACED / 2 || steps == q => return Some(p),
                None if steps == q => return None,
                _ => radius *= 2,
            }
        }
    }

    /// Returns the price of taking partition `p`, or `None` if its owner has no surplus left.
    fn price(&self, member: Id, p: usize, away: usize, turn: usize) -> Option<i64> {
        let donor = self.owners[p] as usize;
        if self.given[donor] >= self.surplus[donor] {
            return None;
        }
        // Number of turns by which the donor is ahead of a schedule that spreads its transfers evenly.
        let even = ((2 * self.given[donor] + 1) * self.total) as i64 * 500 / self.surplus[donor] as i64;
        let ahead = even - turn as i64 * 1000;
        let distance = (away * self.donors * self.total) as i64 * 1000 / self.problem.q() as i64;
        let n = self.problem.rule.n;
        let fits = |member: Id, distance: usize| self.problem.fits(self.owners, p, member, distance);
        let spacing = match (fits(member, n - 1), fits(member, n)) {
            (false, _) => NOT_SPACED,
            (true, false) => NEARLY_SPACED,
            (true, true) => 0,
        };
        let mends = if fits(donor as Id, n - 1) { 0 } else { MENDS };
        Some(ahead + distance + spacing - mends)
    }
}
