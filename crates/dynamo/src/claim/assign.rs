//! Makes a preliminary assignment of owners, in which every member owns its *quota* of partitions. Later steps improve the result.
//! Unowned partitions are assigned first. Members that are still below quota then take partitions from members above quota. No
//! other partition changes owner.
//!
//! The ring has `q` partitions, and the replication factor is `n`. The *spacing rule* says that any `n` consecutive partitions
//! should have distinct owners. Two partitions *conflict* if they have the same owner or, with `problem.distinct_zones`, owners in
//! the same zone. `problem.old` holds the current owners. A member is identified by its position in `problem.members`, a `DenseId`.

use super::matching::Matching;
use super::optimize::Random;
use super::problem::Problem;
use super::sequence::{sequence, shuffled};
use super::steal::take_from_donors;
use crate::preference::{DenseId, UNOWNED};

/// Returns the owner of each partition, such that every member is at its quota. The seed rotates the starting position on the ring.
pub(super) fn assign(problem: &Problem, seed: u64) -> Vec<DenseId> {
    if problem.old.iter().all(|&owner| owner == UNOWNED) {
        return assign_new_ring(problem, seed);
    }
    let mut assigner = Assigner::new(problem, seed);
    assigner.assign_spaced();
    assigner.assign_rest();
    let Assigner { mut owners, deficit, surplus, start, .. } = assigner;
    // Members with a deficit take partitions from members with a surplus.
    take_from_donors(problem, &mut owners, deficit, surplus, start, &mut Random::new(seed));
    owners
}

/// Assigns the owners of a new ring by interleaving the zones, and the members within each zone.
fn assign_new_ring(problem: &Problem, seed: u64) -> Vec<DenseId> {
    let mut random = Random::new(seed);
    let n = problem.rule.n;
    // Each zone is a list of members.
    let quotas = |zone: &Vec<usize>| zone.iter().map(|&member| problem.quotas[member]).collect::<Vec<_>>();
    let zone_quotas: Vec<usize> = problem.fair.zones.iter().map(|zone| quotas(zone).iter().sum()).collect();
    // `sequence(counts)` returns a list in which each index `i` occurs `counts[i]` times, evenly spread. `shuffled` also varies the
    // order, and tries to keep equal indices the given distance apart.
    let zone_order = if problem.distinct_zones {
        shuffled(&zone_quotas, n.min(zone_quotas.len() - 1), &mut random)
    } else {
        sequence(&zone_quotas)
    };
    // For each zone, the order in which its members receive the zone's partitions.
    let mut member_orders: Vec<Vec<usize>> = Vec::with_capacity(zone_quotas.len());
    for zone in &problem.fair.zones {
        // One more than this zone's proportional share of `n` consecutive partitions.
        let distance = zone.len() * n / problem.members.len() + 1;
        member_orders.push(shuffled(&quotas(zone), distance.min(zone.len() - 1), &mut random));
    }
    let mut next = vec![0; zone_quotas.len()];
    let mut next_owner = |zone: usize| {
        let index_in_zone = member_orders[zone][next[zone]];
        next[zone] += 1;
        problem.fair.zones[zone][index_in_zone] as DenseId
    };
    zone_order.into_iter().map(&mut next_owner).collect()
}

struct Assigner<'a> {
    problem: &'a Problem,
    owners: Vec<DenseId>,
    /// Number of partitions that each member still needs.
    deficit: Vec<usize>,
    /// Number of partitions that each member must give up.
    surplus: Vec<usize>,
    /// Starting position on the ring.
    start: usize,
}

impl<'a> Assigner<'a> {
    fn new(problem: &'a Problem, seed: u64) -> Self {
        let owners = problem.old.clone();
        let mut owned = vec![0; problem.members.len()];
        owners.iter().filter(|&&owner| owner != UNOWNED).for_each(|&owner| owned[owner as usize] += 1);
        let pairs = || problem.quotas.iter().zip(&owned);
        Self {
            deficit: pairs().map(|(quota, owned): (&usize, &usize)| quota.saturating_sub(*owned)).collect(),
            surplus: pairs().map(|(quota, owned)| owned.saturating_sub(*quota)).collect(),
            start: (seed as usize).wrapping_mul(7) % problem.q(),
            problem,
            owners,
        }
    }

    /// Assigns unowned partitions to members that satisfy the spacing rule, in rounds. The partitions of one round are at least `n`
    /// apart, so they do not constrain each other, and the round is a bipartite matching of partitions to members.
    fn assign_spaced(&mut self) {
        let n = self.problem.rule.n;
        let mut remaining: Vec<usize> = (0..self.problem.q())
            .map(|step| (self.start + step) % self.problem.q())
            .filter(|&p| self.owners[p] == UNOWNED)
            .collect();
        while !remaining.is_empty() {
            let (round, later) = self.next_round(&remaining);
            // Where possible, each member gets a part of the round that is proportional to its deficit.
            let proportional: Vec<usize> =
                self.deficit.iter().map(|deficit| (deficit * round.len()).div_ceil(remaining.len())).collect();
            let mut matching = Matching::new(self.problem, &round);
            // The last two arguments are the most partitions that each member may get, and the distance that must be free of
            // conflicts. The spacing rule needs a distance of `n - 1`. Start with the stricter `n`, then relax each limit in turn.
            matching.extend(&self.owners, &proportional, n);
            matching.extend(&self.owners, &proportional, n - 1);
            matching.extend(&self.owners, &self.deficit, n - 1);
            for (member, deficit) in self.deficit.iter_mut().enumerate() {
                *deficit -= matching.assigned(member);
            }
            for (p, owner) in matching.result() {
                self.owners[p] = owner;
            }
            remaining = later;
        }
    }

    /// Splits `remaining` into the next round and the rest. The round is drawn from the most constrained partitions: those with the
    /// fewest unowned neighbours. If they make up less than 1/(8n) of `remaining`, the round is drawn from all of `remaining`
    /// instead, to avoid a long series of small rounds.
    fn next_round(&self, remaining: &[usize]) -> (Vec<usize>, Vec<usize>) {
        let q = self.problem.q();
        let n = self.problem.rule.n;
        let unowned_neighbours = |p: usize| {
            let steps = (1..n.min(q)).flat_map(|step| [step, q - step]);
            steps.filter(|step| self.owners[(p + step) % q] == UNOWNED).count()
        };
        let unowned: Vec<usize> = remaining.iter().map(|&p| unowned_neighbours(p)).collect();
        let fewest = unowned.iter().copied().min().unwrap_or_default();
        let (most_constrained, rest): (Vec<_>, Vec<_>) =
            remaining.iter().zip(&unowned).partition(|(_, unowned)| **unowned == fewest);
        if most_constrained.len() * 8 * n < remaining.len() {
            return self.split_apart(remaining, n);
        }
        let [most_constrained, rest] =
            [most_constrained, rest].map(|side| side.into_iter().map(|(&p, _)| p).collect::<Vec<usize>>());
        let (round, mut later) = self.split_apart(&most_constrained, n);
        later.extend(rest);
        later.sort_by_key(|&p| (p + q - self.start) % q);
        (round, later)
    }

    /// Splits the partitions into a subset whose elements are at least `distance` apart, and the rest.
    fn split_apart(&self, partitions: &[usize], distance: usize) -> (Vec<usize>, Vec<usize>) {
        let q = self.problem.q();
        let mut round = Vec::new();
        let mut later = Vec::new();
        let mut last: Option<usize> = None;
        for &p in partitions {
            let from_last = last.map_or(q, |last| (p + q - last) % q);
            let to_first = round.first().map_or(q, |&first| (first + q - p) % q);
            if from_last >= distance && to_first >= distance {
                last = Some(p);
                round.push(p);
            } else {
                later.push(p);
            }
        }
        (round, later)
    }

    /// Assigns the partitions that `assign_spaced` has left unowned. Each partition goes to the member that is below quota and has
    /// the largest `clearance` around that partition.
    fn assign_rest(&mut self) {
        for p in 0..self.owners.len() {
            if self.owners[p] != UNOWNED {
                continue;
            }
            // The distance on both sides of `p`, up to `n`, that would be free of conflicts if `member` owned `p`.
            let clearance = |member: usize| {
                let fits = |&distance: &usize| self.problem.fits(&self.owners, p, member as DenseId, distance);
                (1..=self.problem.rule.n).take_while(fits).count()
            };
            let best = (0..self.deficit.len())
                .filter(|&member| self.deficit[member] > 0)
                .max_by_key(|&member| (clearance(member), self.deficit[member], std::cmp::Reverse(member)));
            if let Some(member) = best {
                self.deficit[member] -= 1;
                self.owners[p] = member as DenseId;
            }
        }
    }
}
