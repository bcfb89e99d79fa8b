//! Builds an initial arrangement in which every member is at its quota. Unowned partitions are assigned first. Members that are
//! still below quota then take partitions from members above quota. No other partition changes owner.

use super::matching::Matching;
use super::optimize::Random;
use super::problem::Problem;
use super::sequence::{sequence, shuffled};
use super::steal::take;
use crate::preference::{DenseId, UNOWNED};

/// Returns owners such that every member is at its quota. The seed rotates the starting position on the ring.
pub(super) fn assign(problem: &Problem, seed: u64) -> Vec<DenseId> {
    if problem.old.iter().all(|&owner| owner == UNOWNED) {
        return assign_new_ring(problem, seed);
    }
    let mut assigner = Assigner::new(problem, seed);
    assigner.assign_spaced();
    assigner.assign_rest();
    let Assigner { mut owners, deficit, surplus, start, .. } = assigner;
    take(problem, &mut owners, deficit, surplus, start, &mut Random::new(seed));
    owners
}

/// Assigns the owners of a new ring by interleaving the zones, and the members within each zone.
fn assign_new_ring(problem: &Problem, seed: u64) -> Vec<DenseId> {
    let mut random = Random::new(seed);
    let n = problem.rule.n;
    let quotas = |zone: &Vec<usize>| zone.iter().map(|&member| problem.quotas[member]).collect::<Vec<_>>();
    let counts: Vec<usize> = problem.fair.zones.iter().map(|zone| quotas(zone).iter().sum()).collect();
    let order = if problem.distinct_zones {
        shuffled(&counts, n.min(counts.len() - 1), &mut random)
    } else {
        sequence(&counts)
    };
    let mut turns: Vec<Vec<usize>> = Vec::with_capacity(counts.len());
    for zone in &problem.fair.zones {
        let share = zone.len() * n / problem.members.len() + 1;
        turns.push(shuffled(&quotas(zone), share.min(zone.len() - 1), &mut random));
    }
    let mut next = vec![0; counts.len()];
    let mut owner = |zone: usize| {
        let turn = turns[zone][next[zone]];
        next[zone] += 1;
        problem.fair.zones[zone][turn] as DenseId
    };
    order.into_iter().map(&mut owner).collect()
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

    /// Assigns unowned partitions to members that satisfy the spacing. The partitions of one round are at least n apart, so that
    /// each round is an independent matching. The partitions that their neighbours constrain most come first. Where possible,
    /// each member gets a proportional part of each round.
    fn assign_spaced(&mut self) {
        let n = self.problem.rule.n;
        let mut left: Vec<usize> = (0..self.problem.q())
            .map(|step| (self.start + step) % self.problem.q())
            .filter(|&p| self.owners[p] == UNOWNED)
            .collect();
        while !left.is_empty() {
            let (round, later) = self.next_round(&left);
            let even: Vec<usize> =
                self.deficit.iter().map(|deficit| (deficit * round.len()).div_ceil(left.len())).collect();
            let mut matching = Matching::new(self.problem, &round);
            matching.extend(&self.owners, &even, n);
            matching.extend(&self.owners, &even, n - 1);
            matching.extend(&self.owners, &self.deficit, n - 1);
            for (member, deficit) in self.deficit.iter_mut().enumerate() {
                *deficit -= matching.assigned(member);
            }
            for (p, owner) in matching.result() {
                self.owners[p] = owner;
            }
            left = later;
        }
    }

    /// Splits `left` into the next round and the rest. The round prefers the partitions with the fewest unowned neighbours,
    /// unless there are so few of those that too many rounds would be needed.
    fn next_round(&self, left: &[usize]) -> (Vec<usize>, Vec<usize>) {
        let (q, n) = (self.problem.q(), self.problem.rule.n);
        let unowned = |p: usize| {
            let steps = (1..n.min(q)).flat_map(|step| [step, q - step]);
            steps.filter(|step| self.owners[(p + step) % q] == UNOWNED).count()
        };
        let unowned: Vec<usize> = left.iter().map(|&p| unowned(p)).collect();
        let fewest = unowned.iter().copied().min().unwrap_or_default();
        let (first, rest): (Vec<_>, Vec<_>) =
            left.iter().zip(&unowned).partition(|(_, unowned)| **unowned == fewest);
        if first.len() * 8 * n < left.len() {
            return self.split_apart(left, n);
        }
        let [first, rest] = [first, rest].map(|side| side.into_iter().map(|(&p, _)| p).collect::<Vec<usize>>());
        let (round, mut later) = self.split_apart(&first, n);
        later.extend(rest);
        later.sort_by_key(|&p| (p + q - self.start) % q);
        (round, later)
    }

    /// Splits the partitions into a subset whose elements are at least `distance` apart, and the rest.
    fn split_apart(&self, partitions: &[usize], distance: usize) -> (Vec<usize>, Vec<usize>) {
        let q = self.problem.q();
        let (mut round, mut later) = (Vec::new(), Vec::new());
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

    /// Assigns the partitions for which no member satisfies the spacing. Each goes to the member below quota whose nearest
    /// conflict is farthest away.
    fn assign_rest(&mut self) {
        for p in 0..self.owners.len() {
            if self.owners[p] != UNOWNED {
                continue;
            }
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
