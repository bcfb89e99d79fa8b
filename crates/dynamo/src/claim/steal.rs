//! Rebalances the ownership of partitions. A member's *quota* is the number of partitions that it should own. Members below quota
//! (*recipients*) take partitions from members above quota (*donors*), at positions spread evenly over the ring.
//!
//! The ring has q partitions, each with n replicas. The *spacing rule* says that any n consecutive partitions have distinct owners.
//! A *transfer* moves one partition from a donor to a recipient. It can make only the recipient violate that rule, so positions are
//! chosen to keep the recipient's partitions apart.

use super::optimize::Random;
use super::problem::Problem;
use super::sequence::shuffled;
use crate::preference::DenseId;

/// Changes `owners` so that each member gains its `deficit` and loses its `surplus`. Both are numbers of partitions, indexed by
/// member, and their sums must be equal. The first transfer is near partition `start`.
pub(super) fn take_from_donors(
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
    // Number of transfers that fall within n + 1 consecutive partitions. Their recipients should differ.
    let transfers_apart = ((problem.rule.n + 1) * total).div_ceil(q);
    let recipient_order = shuffled(&deficit, transfers_apart.min(recipients.saturating_sub(1)), random);
    let donors = surplus.iter().filter(|&&surplus| surplus > 0).count();
    let mut transfers = Transfers { problem, owners, donated: vec![0; surplus.len()], surplus, donors, total };
    for (transfer_index, recipient) in recipient_order.into_iter().enumerate() {
        let ideal = (start + transfer_index * q / total) % q;
        if let Some(p) = transfers.best_position(recipient as DenseId, ideal, transfer_index) {
            transfers.donated[transfers.owners[p] as usize] += 1;
            transfers.owners[p] = recipient as DenseId;
        }
    }
}

/// Limits the initial search radius around the ideal position, in partitions.
const RADIUS: usize = 32;

// Each transfer takes the partition with the lowest cost. Each donor has a *schedule*, which spreads its transfers evenly among all
// transfers. Taking a partition from a donor one transfer ahead of its schedule costs 1000. Distance from the ideal position also
// adds to the cost. The following constants are meant to outweigh both of these terms.

/// Added if the recipient would violate the spacing rule.
const VIOLATION_COST: i64 = 100_000_000;
/// Added if the recipient would only just satisfy the spacing rule, with two partitions exactly n apart.
const NO_HEADROOM_COST: i64 = 100_000;
/// Subtracted if the donor violates the spacing rule at the partition that it gives up.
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
    /// Total number of transfers, each of one partition.
    total: usize,
}

impl Transfers<'_> {
    /// Returns the cheapest partition near `ideal` for `recipient` to take, widening the search until one satisfies the spacing rule.
    /// `transfer_index` counts the transfers from zero.
    fn best_position(&self, recipient: DenseId, ideal: usize, transfer_index: usize) -> Option<usize> {
        let q = self.problem.q();
        let mut radius = self.donors.min(RADIUS) + self.problem.rule.n;
        loop {
            let steps = (2 * radius + 1).min(q);
            let mut best: Option<(i64, usize)> = None;
            for step in 0..steps {
                // 0, 1, −1, 2, −2 …
                let offset = step.div_ceil(2);
                let p = if step % 2 == 1 { (ideal + offset) % q } else { (ideal + q - offset) % q };
                let Some(cost) = self.cost(recipient, p, offset, transfer_index) else { continue };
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

    /// Returns the cost of taking partition `p`, which is `offset` partitions from the ideal position. Returns `None` if the owner
    /// of `p` has no surplus left.
    fn cost(&self, recipient: DenseId, p: usize, offset: usize, transfer_index: usize) -> Option<i64> {
        let donor = self.owners[p] as usize;
        if self.donated[donor] >= self.surplus[donor] {
            return None;
        }
        // The transfer index at which the donor's schedule has its next transfer, multiplied by 1000.
        let due_at = ((2 * self.donated[donor] + 1) * self.total) as i64 * 500 / self.surplus[donor] as i64;
        let ahead_of_schedule = due_at - transfer_index as i64 * 1000;
        // The offset, converted from partitions to thousandths of a transfer, and weighted by the number of donors.
        let distance_cost = (offset * self.donors * self.total) as i64 * 1000 / self.problem.q() as i64;
        let n = self.problem.rule.n;
        // Whether `member` has no other partition within `distance` of `p`. If zones must be distinct, the partitions of the other
        // members in its zone count too.
        let fits = |member: DenseId, distance: usize| self.problem.fits(self.owners, p, member, distance);
        let spacing_cost = match (fits(recipient, n - 1), fits(recipient, n)) {
            (false, _) => VIOLATION_COST,
            (true, false) => NO_HEADROOM_COST,
            (true, true) => 0,
        };
        let bonus = if fits(donor as DenseId, n - 1) { 0 } else { REPAIR_BONUS };
        Some(ahead_of_schedule + distance_cost + spacing_cost - bonus)
    }
}
