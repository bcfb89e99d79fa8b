//! A candidate assignment of the ring's `q` partitions to owners. Its cost is updated incrementally, so that trying a change is cheap.
//!
//! The preference list of partition `p` comes from a clockwise *walk* that starts at `p` and collects n owners. The walk skips an
//! owner that is already in the list, or whose zone may take no more places in the list. A walk that has to skip is a *spacing
//! violation*. A partition has *headroom* if the partition n places later has a different owner. Headroom helps to avoid spacing
//! violations when a member leaves.

use super::crowding::Crowding;
use super::problem::Problem;
use crate::preference::DenseId;

/// The owner of each partition, with the resulting preference lists and the terms of the cost.
#[derive(Clone)]
pub(super) struct Layout<'a> {
    /// The current ring and the desired members.
    pub(super) problem: &'a Problem,
    /// The owner of each partition, as an index into `problem.members`.
    owners: Vec<DenseId>,
    /// The preference list of each partition.
    lists: Vec<Vec<DenseId>>,
    /// Number of partitions that the walk visits for each list.
    walk_len: Vec<usize>,
    /// Number of lists that contain each member.
    load: Vec<usize>,
    replica_moves: usize,
    /// Sum over all members of the squared distance between the member's load and the range of loads that is fair for it.
    imbalance: usize,
    /// The partitions whose walk is a spacing violation.
    violated: PartitionSet,
    no_headroom: PartitionSet,
    /// Measures how often the partitions of two zones are near each other on the ring. If that happens too often, and a member of
    /// one zone leaves, the other zone cannot take over its share of that member's partitions.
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
            layout.add_list(p);
            layout.update_headroom(p);
            layout.crowding.add(&layout.owners, p);
        }
        layout
    }

    pub(super) fn owners(&self) -> &[DenseId] {
        &self.owners
    }

    /// Returns the weighted sum of the layout's defects. Zero is perfect.
    pub(super) fn cost(&self) -> usize {
        // Spacing violations beyond the unavoidable minimum.
        let violations = self.violated.items.len().saturating_sub(self.problem.violations_min);
        // Defects that would make it harder for a member to leave later.
        let obstacles = self.no_headroom.items.len() + self.crowding.excess();
        let replica_moves = self.replica_moves.saturating_sub(self.problem.replica_moves_min);
        24 * violations + obstacles + 32 * replica_moves + self.imbalance
    }

    /// Returns the number of replica moves: the entries of this layout's lists that are not in the current ring's lists.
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

    /// Returns the partitions without headroom. Empty unless `problem.wants_headroom` is set.
    pub(super) fn no_headroom(&self) -> &[usize] {
        &self.no_headroom.items
    }

    /// Returns the number of partitions that the walk from `p` visits.
    pub(super) fn walk_len(&self, p: usize) -> usize {
        self.walk_len[p]
    }

    /// Changes the owner of partition `p`, and updates the lists whose walk reaches `p`. These are the lists of `p` and of the
    /// partitions just before it. If the walk from some partition stops short of `p`, so do the walks that start further back.
    pub(super) fn set(&mut self, p: usize, owner: DenseId) {
        let q = self.owners.len();
        let mut affected_before = 0;
        while affected_before + 1 < q && self.walk_len[(p + q - affected_before - 1) % q] > affected_before + 1 {
            affected_before += 1;
        }
        for back in 0..=affected_before {
            self.subtract_list((p + q - back) % q);
        }
        let n = self.problem.rule.n;
        // Crowding changes for the partitions within distance n - 1 of `p`.
        let around = (0..2 * n - 1).map(|step| (p + q + step - (n - 1)) % q);
        around.clone().for_each(|p| self.crowding.subtract(&self.owners, p));
        self.owners[p] = owner;
        around.for_each(|p| self.crowding.add(&self.owners, p));
        for back in 0..=affected_before {
            self.add_list((p + q - back) % q);
        }
        self.update_headroom(p);
        self.update_headroom((p + q - self.problem.rule.n % q) % q);
    }

    /// Subtracts the list of `p` from the totals.
    fn subtract_list(&mut self, p: usize) {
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
    fn add_list(&mut self, p: usize) {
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

    fn update_headroom(&mut self, p: usize) {
        let q = self.owners.len();
        let successor = self.owners[(p + self.problem.rule.n) % q];
        self.no_headroom.set_present(p, self.problem.wants_headroom && successor == self.owners[p]);
    }

    fn member_imbalance(&self, member: usize) -> usize {
        let load = self.load[member];
        let fair = &self.problem.fair;
        let distance = load.saturating_sub(fair.load_max(member)) + fair.load_min(member).saturating_sub(load);
        distance * distance
    }
}

/// A set of partitions that can be indexed by position, for random sampling.
#[derive(Clone)]
pub(super) struct PartitionSet {
    items: Vec<usize>,
    /// Position of each partition in `items`, or `usize::MAX` if it is not in the set.
    positions: Vec<usize>,
}

impl PartitionSet {
    pub(super) fn new(q: usize) -> Self {
        Self { items: Vec::new(), positions: vec![usize::MAX; q] }
    }

    pub(super) fn items(&self) -> &[usize] {
        &self.items
    }

    pub(super) fn contains(&self, p: usize) -> bool {
        self.positions[p] != usize::MAX
    }

    /// Inserts the partition if `is_present` is true, and removes it otherwise.
    pub(super) fn set_present(&mut self, p: usize, is_present: bool) {
        if is_present == self.contains(p) {
            return;
        }
        if is_present {
            self.positions[p] = self.items.len();
            self.items.push(p);
            return;
        }
        let at = std::mem::replace(&mut self.positions[p], usize::MAX);
        self.items.swap_remove(at);
        if let Some(&moved) = self.items.get(at) {
            self.positions[moved] = at;
        }
    }
}
