//! An assignment of owners whose derived state is updated incrementally, so that evaluating a change is cheap.

use super::crowding::Crowding;
use super::problem::Problem;
use crate::preference::DenseId;

/// An arrangement of owners, with the preference lists that the clockwise walk derives from it.
#[derive(Clone)]
pub(super) struct Layout<'a> {
    pub(super) problem: &'a Problem,
    owners: Vec<DenseId>,
    lists: Vec<Vec<DenseId>>,
    /// Number of partitions that the walk visits for each list.
    walk_len: Vec<usize>,
    load: Vec<usize>,
    replica_moves: usize,
    /// Sum of the squared distances by which the members' loads lie outside their bounds.
    imbalance: usize,
    violated: PartitionSet,
    no_headroom: PartitionSet,
    crowding: Crowding,
    /// Total number of partitions visited by walks: a machine-independent measure of work.
    work: usize,
}

impl<'a> Layout<'a> {
    pub(super) fn new(problem: &'a Problem, owners: Vec<DenseId>) -> Self {
        let q = problem.q();
        let mut layout = Self {
            problem,
            owners,
            lists: vec![Vec::with_capacity(problem.rule.n); q],
            walk_len: vec![0; q],
            load: vec![0; problem.members.len()],
            replica_moves: 0,
            imbalance: 0,
            violated: PartitionSet::new(q),
            no_headroom: PartitionSet::new(q),
            crowding: Crowding::new(problem),
            work: 0,
        };
        layout.imbalance = (0..layout.load.len()).map(|member| layout.member_imbalance(member)).sum();
        for p in 0..q {
            layout.add(p);
            layout.check_headroom(p);
            layout.crowding.add(&layout.owners, p);
        }
        layout
    }

    pub(super) fn owners(&self) -> &[DenseId] {
        &self.owners
    }

    /// Returns the weighted sum of the arrangement's defects. Zero is perfect.
    pub(super) fn cost(&self) -> usize {
        // Spacing violations beyond the unavoidable minimum.
        let violations = self.violated.items.len().saturating_sub(self.problem.violations_min);
        // Obstacles to the next change: crowding, and partitions whose n-th successor has the same owner, so that n + 1
        // consecutive owners are not distinct.
        let obstacles = self.no_headroom.items.len() + self.crowding.excess();
        let replica_moves = self.replica_moves.saturating_sub(self.problem.replica_moves_min);
        24 * violations + obstacles + 32 * replica_moves + self.imbalance
    }

    /// Returns the number of members added to the current lists, which is the number of replica moves.
    pub(super) fn replica_moves(&self) -> usize {
        self.replica_moves
    }

    pub(super) fn work(&self) -> usize {
        self.work
    }

    /// Returns the partitions whose list is not simply the next n owners.
    pub(super) fn violated(&self) -> &[usize] {
        &self.violated.items
    }

    /// Returns the partitions whose n-th successor has the same owner.
    pub(super) fn no_headroom(&self) -> &[usize] {
        &self.no_headroom.items
    }

    /// Returns the number of partitions that the walk from `p` visits.
    pub(super) fn walk_len(&self, p: usize) -> usize {
        self.walk_len[p]
    }

    /// Changes the owner of partition `p`, and updates the lists whose walk reaches `p`. A partition's walk never ends after its
    /// successor's, so the affected lists are a contiguous run that ends at `p`.
    pub(super) fn set(&mut self, p: usize, owner: DenseId) {
        let q = self.owners.len();
        let mut first = 0;
        while first + 1 < q && self.walk_len[(p + q - first - 1) % q] > first + 1 {
            first += 1;
        }
        for back in 0..=first {
            self.subtract((p + q - back) % q);
        }
        let n = self.problem.rule.n;
        let around = (0..2 * n - 1).map(|step| (p + q + step - (n - 1)) % q);
        around.clone().for_each(|p| self.crowding.subtract(&self.owners, p));
        self.owners[p] = owner;
        around.for_each(|p| self.crowding.add(&self.owners, p));
        for back in 0..=first {
            self.add((p + q - back) % q);
        }
        self.check_headroom(p);
        self.check_headroom((p + q - self.problem.rule.n % q) % q);
    }

    /// Subtracts the list of `p` from the totals.
    fn subtract(&mut self, p: usize) {
        let list = std::mem::take(&mut self.lists[p]);
        for &member in &list {
            self.imbalance -= self.member_imbalance(member as usize);
            self.load[member as usize] -= 1;
            self.imbalance += self.member_imbalance(member as usize);
            self.replica_moves -= usize::from(!self.problem.old_lists[p].contains(&member));
        }
        self.lists[p] = list;
    }

    /// Recomputes the list of `p` and adds it to the totals.
    fn add(&mut self, p: usize) {
        let mut list = std::mem::take(&mut self.lists[p]);
        let walk_len = self.problem.rule.walk(&self.owners, p, &mut list);
        self.work += walk_len;
        for &member in &list {
            self.imbalance -= self.member_imbalance(member as usize);
            self.load[member as usize] += 1;
            self.imbalance += self.member_imbalance(member as usize);
            self.replica_moves += usize::from(!self.problem.old_lists[p].contains(&member));
        }
        self.lists[p] = list;
        self.walk_len[p] = walk_len;
        self.violated.set_present(p, walk_len > self.problem.rule.n);
    }

    fn check_headroom(&mut self, p: usize) {
        let q = self.owners.len();
        let successor = self.owners[(p + self.problem.rule.n) % q];
        self.no_headroom.set_present(p, self.problem.wants_headroom && successor == self.owners[p]);
    }

    fn member_imbalance(&self, member: usize) -> usize {
        let load = self.load[member];
        let fair = &self.problem.fair;
        let off = load.saturating_sub(fair.load_max(member)) + fair.load_min(member).saturating_sub(load);
        off * off
    }
}

/// A set of partitions that can be indexed by position, for random sampling.
#[derive(Clone)]
pub(super) struct PartitionSet {
    items: Vec<usize>,
    /// Position of each partition in `items`, or `usize::MAX`.
    at: Vec<usize>,
}

impl PartitionSet {
    pub(super) fn new(q: usize) -> Self {
        Self { items: Vec::new(), at: vec![usize::MAX; q] }
    }

    pub(super) fn items(&self) -> &[usize] {
        &self.items
    }

    pub(super) fn contains(&self, p: usize) -> bool {
        self.at[p] != usize::MAX
    }

    /// Inserts the partition if `inside` is true, and removes it otherwise.
    pub(super) fn set_present(&mut self, p: usize, inside: bool) {
        if inside == self.contains(p) {
            return;
        }
        if inside {
            self.at[p] = self.items.len();
            self.items.push(p);
            return;
        }
        let at = std::mem::replace(&mut self.at[p], usize::MAX);
        self.items.swap_remove(at);
        if let Some(&moved) = self.items.get(at) {
            self.at[moved] = at;
        }
    }
}
