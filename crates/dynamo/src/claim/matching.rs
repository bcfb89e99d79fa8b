//! Assigns as many unowned partitions as possible to members that satisfy the spacing, by bipartite b-matching.
//!
//! The assignment is greedy first, and then uses augmenting paths (Kuhn): if all eligible members of a partition are full, one of
//! them passes another partition on.

use super::problem::Problem;
use crate::preference::{Id, UNOWNED};
use std::collections::VecDeque;

/// The partitions to assign, and their new owners. The partitions are far enough apart to be independent of each other.
pub(super) struct Matching<'a> {
    problem: &'a Problem,
    partitions: &'a [usize],
    /// The eligible members for each partition, by position in `partitions`.
    edges: Vec<Vec<Id>>,
    /// The partitions assigned to each member, as positions in `partitions`.
    given: Vec<Vec<usize>>,
    /// The new owner of each partition, by position in `partitions`.
    taker: Vec<Id>,
}

impl<'a> Matching<'a> {
    pub(super) fn new(problem: &'a Problem, partitions: &'a [usize]) -> Self {
        Self {
            problem,
            partitions,
            edges: Vec::new(),
            given: vec![Vec::new(); problem.members.len()],
            taker: vec![UNOWNED; partitions.len()],
        }
    }

    /// Assigns as many more partitions as possible. Each member may get up to its `room` in total, and must have no conflict
    /// within `distance`. From one call to the next, `distance` must not grow and `room` must not shrink.
    pub(super) fn extend(&mut self, owners: &[Id], room: &[usize], distance: usize) {
        let takers: Vec<Id> = (0..room.len() as Id).filter(|&member| room[member as usize] > 0).collect();
        let fitting = |&p: &usize| {
            let fits = |&member: &Id| self.problem.fits(owners, p, member, distance);
            takers.iter().copied().filter(fits).collect()
        };
        self.edges = self.partitions.iter().map(fitting).collect();
        for at in 0..self.partitions.len() {
            if self.taker[at] == UNOWNED {
                self.give(at, room);
            }
        }
    }

    /// Returns each partition with its new owner, or with [`UNOWNED`] if none was found.
    pub(super) fn result(&self) -> impl Iterator<Item = (usize, Id)> {
        self.partitions.iter().copied().zip(self.taker.iter().copied())
    }

    /// Returns the number of partitions assigned to a member.
    pub(super) fn given(&self, member: usize) -> usize {
        self.given[member].len()
    }

    fn give(&mut self, at: usize, room: &[usize]) {
        let left = |member: &Id| room[*member as usize].saturating_sub(self.given[*member as usize].len());
        let roomiest =
            self.edges[at].iter().copied().max_by_key(|member| (left(member), std::cmp::Reverse(*member)));
        match roomiest {
            Some(member) if left(&member) > 0 => self.set(at, member),
            Some(_) => self.augment(at, room),
            None => {}
        }
    }

    fn set(&mut self, at: usize, member: Id) {
        self.taker[at] = member;
        self.given[member as usize].push(at);
    }

    /// Searches breadth-first for an augmenting path: a chain of members that each pass one partition on, ending at a member with
    /// spare capacity.
    fn augment(&mut self, start: usize, room: &[usize]) {
        // For each member: the partition through which the search reached it.
        let mut through: Vec<Option<usize>> = vec![None; room.len()];
        let mut queue: VecDeque<usize> = VecDeque::from([start]);
        while let Some(at) = queue.pop_front() {
            for &member in &self.edges[at] {
                let id = member as usize;
                if through[id].is_some() {
                    continue;
                }
                through[id] = Some(at);
                if self.given[id].len() < room[id] {
                    self.pass_on(start, member, &through);
                    return;
                }
                queue.extend(self.given[id].iter().copied());
            }
        }
    }

    fn pass_on(&mut self, start: usize, end: Id, through: &[Option<usize>]) {
        let mut member = end;
        while let Some(at) = through[member as usize] {
            let previous = self.taker[at];
            if previous != UNOWNED {
                self.given[previous as usize].retain(|&other| other != at);
            }
            self.set(at, member);
            if at == start {
                return;
            }
            member = previous;
        }
    }
}
