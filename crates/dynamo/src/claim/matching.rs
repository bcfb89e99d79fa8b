//! Assigns as many unowned partitions as possible to members that satisfy the spacing, by bipartite b-matching.
//!
//! The assignment is greedy first, and then uses augmenting paths (Kuhn): if all eligible members of a partition are full, one of
//! them passes another partition on.

use super::problem::Problem;
use crate::preference::{DenseId, UNOWNED};
use std::collections::VecDeque;

/// The partitions to assign, and their new owners. The partitions are far enough apart to be independent of each other.
pub(super) struct Matching<'a> {
    problem: &'a Problem,
    partitions: &'a [usize],
    /// The eligible members for each partition, by position in `partitions`.
    edges: Vec<Vec<DenseId>>,
    /// The partitions assigned to each member, as positions in `partitions`.
    assigned: Vec<Vec<usize>>,
    /// The new owner of each partition, by position in `partitions`.
    new_owner: Vec<DenseId>,
}

impl<'a> Matching<'a> {
    pub(super) fn new(problem: &'a Problem, partitions: &'a [usize]) -> Self {
        Self {
            problem,
            partitions,
            edges: Vec::new(),
            assigned: vec![Vec::new(); problem.members.len()],
            new_owner: vec![UNOWNED; partitions.len()],
        }
    }

    /// Assigns as many more partitions as possible. Each member may get up to its `capacity` in total, and must have no conflict
    /// within `distance`. From one call to the next, `distance` must not grow and `capacity` must not shrink.
    pub(super) fn extend(&mut self, owners: &[DenseId], capacity: &[usize], distance: usize) {
        let recipients: Vec<DenseId> =
            (0..capacity.len() as DenseId).filter(|&member| capacity[member as usize] > 0).collect();
        let fitting = |&p: &usize| {
            let fits = |&member: &DenseId| self.problem.fits(owners, p, member, distance);
            recipients.iter().copied().filter(fits).collect()
        };
        self.edges = self.partitions.iter().map(fitting).collect();
        for at in 0..self.partitions.len() {
            if self.new_owner[at] == UNOWNED {
                self.assign(at, capacity);
            }
        }
    }

    /// Returns each partition with its new owner, or with [`UNOWNED`] if none was found.
    pub(super) fn result(&self) -> impl Iterator<Item = (usize, DenseId)> {
        self.partitions.iter().copied().zip(self.new_owner.iter().copied())
    }

    /// Returns the number of partitions assigned to a member.
    pub(super) fn assigned(&self, member: usize) -> usize {
        self.assigned[member].len()
    }

    fn assign(&mut self, at: usize, capacity: &[usize]) {
        let left =
            |member: &DenseId| capacity[*member as usize].saturating_sub(self.assigned[*member as usize].len());
        let least_loaded =
            self.edges[at].iter().copied().max_by_key(|member| (left(member), std::cmp::Reverse(*member)));
        match least_loaded {
            Some(member) if left(&member) > 0 => self.set(at, member),
            Some(_) => self.augment(at, capacity),
            None => {}
        }
    }

    fn set(&mut self, at: usize, member: DenseId) {
        self.new_owner[at] = member;
        self.assigned[member as usize].push(at);
    }

    /// Searches breadth-first for an augmenting path: a chain of members that each pass one partition on, ending at a member with
    /// spare capacity.
    fn augment(&mut self, start: usize, capacity: &[usize]) {
        // For each member: the partition through which the search reached it.
        let mut reached_via: Vec<Option<usize>> = vec![None; capacity.len()];
        let mut queue: VecDeque<usize> = VecDeque::from([start]);
        while let Some(at) = queue.pop_front() {
            for &member in &self.edges[at] {
                let id = member as usize;
                if reached_via[id].is_some() {
                    continue;
                }
                reached_via[id] = Some(at);
                if self.assigned[id].len() < capacity[id] {
                    self.apply_path(start, member, &reached_via);
                    return;
                }
                queue.extend(self.assigned[id].iter().copied());
            }
        }
    }

    fn apply_path(&mut self, start: usize, end: DenseId, reached_via: &[Option<usize>]) {
        let mut member = end;
        while let Some(at) = reached_via[member as usize] {
            let previous = self.new_owner[at];
            if previous != UNOWNED {
                self.assigned[previous as usize].retain(|&other| other != at);
            }
            self.set(at, member);
            if at == start {
                return;
            }
            member = previous;
        }
    }
}
