//! Assigns owners to as many unowned partitions as possible, by bipartite matching in which each member has a capacity.
//!
//! A member is *eligible* for a partition if it owns no nearby partition on the ring. When replicas must be in distinct zones, the
//! member's whole zone must own no nearby partition. Each partition goes to the eligible member with the most spare capacity. If all
//! eligible members are full, an augmenting path (Kuhn's algorithm) makes room: one of them passes a partition on to another member.
//!
//! A member is identified by its `DenseId`, an index from zero. A *position* is an index into `Matching::partitions`.

use super::problem::Problem;
use crate::preference::{DenseId, UNOWNED};
use std::collections::VecDeque;

/// The partitions to assign, and their new owners. The partitions must be far enough apart on the ring that the owner of
/// one does not affect which members are eligible for another.
pub(super) struct Matching<'a> {
    /// The members, their zones and the size of the ring.
    problem: &'a Problem,
    partitions: &'a [usize],
    /// The eligible members for each partition, by position in `partitions`.
    eligible: Vec<Vec<DenseId>>,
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
            eligible: Vec::new(),
            assigned: vec![Vec::new(); problem.members.len()],
            new_owner: vec![UNOWNED; partitions.len()],
        }
    }

    /// Assigns as many of the remaining partitions as possible. `owners` has the current owner of every partition of the ring.
    /// Each member gets at most its `capacity`, counted over all calls. Partitions up to `distance` away count as nearby.
    /// From one call to the next, `distance` must not grow and `capacity` must not shrink, so that earlier assignments stay valid.
    pub(super) fn extend(&mut self, owners: &[DenseId], capacity: &[usize], distance: usize) {
        let recipients: Vec<DenseId> =
            (0..capacity.len() as DenseId).filter(|&member| capacity[member as usize] > 0).collect();
        let eligible_for = |&partition: &usize| {
            let is_eligible = |&member: &DenseId| self.problem.fits(owners, partition, member, distance);
            recipients.iter().copied().filter(is_eligible).collect()
        };
        self.eligible = self.partitions.iter().map(eligible_for).collect();
        for position in 0..self.partitions.len() {
            if self.new_owner[position] == UNOWNED {
                self.assign(position, capacity);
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

    fn assign(&mut self, position: usize, capacity: &[usize]) {
        let spare_capacity =
            |member: &DenseId| capacity[*member as usize].saturating_sub(self.assigned[*member as usize].len());
        let least_loaded = self.eligible[position]
            .iter()
            .copied()
            .max_by_key(|member| (spare_capacity(member), std::cmp::Reverse(*member)));
        match least_loaded {
            Some(member) if spare_capacity(&member) > 0 => self.set_owner(position, member),
            Some(_) => self.augment(position, capacity),
            None => {}
        }
    }

    fn set_owner(&mut self, position: usize, member: DenseId) {
        self.new_owner[position] = member;
        self.assigned[member as usize].push(position);
    }

    /// Searches breadth-first for an augmenting path: a chain of members that each pass one partition on, ending at a member with
    /// spare capacity.
    fn augment(&mut self, start: usize, capacity: &[usize]) {
        // For each member: the position of the partition through which the search reached it.
        let mut reached_via: Vec<Option<usize>> = vec![None; capacity.len()];
        let mut queue: VecDeque<usize> = VecDeque::from([start]);
        while let Some(position) = queue.pop_front() {
            for &member in &self.eligible[position] {
                let id = member as usize;
                if reached_via[id].is_some() {
                    continue;
                }
                reached_via[id] = Some(position);
                if self.assigned[id].len() < capacity[id] {
                    self.apply_path(start, member, &reached_via);
                    return;
                }
                queue.extend(self.assigned[id].iter().copied());
            }
        }
    }

    /// Follows the path backwards from the member `end` to the partition at `start`. Each member on it takes the partition through
    /// which the search reached it.
    fn apply_path(&mut self, start: usize, end: DenseId, reached_via: &[Option<usize>]) {
        let mut member = end;
        while let Some(position) = reached_via[member as usize] {
            let previous_owner = self.new_owner[position];
            if previous_owner != UNOWNED {
                self.assigned[previous_owner as usize].retain(|&other| other != position);
            }
            self.set_owner(position, member);
            if position == start {
                return;
            }
            member = previous_owner;
        }
    }
}
