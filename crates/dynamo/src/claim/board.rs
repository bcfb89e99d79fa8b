//! An assignment of owners whose derived state is updated incrementally, so that evaluating a change is cheap.

use super::crowding::Crowding;
use super::problem::Problem;
use crate::preference::Id;

/// An arrangement of owners, with the preference lists that the clockwise walk derives from it.
#[derive(Clone)]
pub(super) struct Board<'a> {
    pub(super) problem: &'a Problem,
    owners: Vec<Id>,
    lists: Vec<Vec<Id>>,
    /// Number of partitions that the walk visits for each list.
    reach: Vec<usize>,
    load: Vec<usize>,
    additions: usize,
    /// Sum of the squared distances by which the members' loads lie outside their bounds.
    uneven: usize,
    violated: Places,
    near: Places,
    crowding: Crowding,
    /// Total number of partitions visited by walks: a machine-independent measure of work.
    work: usize,
}

impl<'a> Board<'a> {
    pub(super) fn new(problem: &'a Problem, owners: Vec<Id>) -> Self {
        let q = problem.q();
        let mut board = Self {
            problem,
            owners,
            lists: vec![Vec::with_capacity(problem.rule.n); q],
            reach: vec![0; q],
            load: vec![0; problem.members.len()],
            additions: 0,
            uneven: 0,
            violated: Places::new(q),
            near: Places::new(q),
            crowding: Crowding::new(problem),
            work: 0,
        };
        board.uneven = (0..board.load.len()).map(|member| board.unevenness(member)).sum();
        for p in 0..q {
            board.enter(p);
            board.check_near(p);
            board.crowding.enter(&board.owners, p);
        }
        board
    }

    pub(super) fn owners(&self) -> &[Id] {
        &self.owners
    }

    /// Returns the weighted sum of the arrangement's defects. Zero is perfect.
    pub(super) fn cost(&self) -> usize {
        // Spacing violations beyond the unavoidable minimum.
        let violations = self.violated.items.len().saturating_sub(self.problem.violations_min);
        // Obstacles to the next change: crowding, and partitions whose n-th successor has the same owner, so that n + 1
        // consecutive owners are not distinct.
        let tight = self.near.items.len() + self.crowding.excess();
        let additions = self.additions.saturating_sub(self.problem.additions_min);
        24 * violations + tight + 32 * additions + self.uneven
    }

    /// Returns the number of members added to the current lists, which is the number of replica moves.
    pub(super) fn additions(&self) -> usize {
        self.additions
    }

    pub(super) fn work(&self) -> usize {
        self.work
    }

    /// Returns the partitions whose list is not simply the next n owners.
    pub(super) fn violated(&self) -> &[usize] {
        &self.violated.items
    }

    /// Returns the partitions whose n-th successor has the same owner.
    pub(super) fn near(&self) -> &[usize] {
        &self.near.items
    }

    /// Returns the number of partitions that the walk from `p` visits.
    pub(super) fn reach(&self, p: usize) -> usize {
        self.reach[p]
    }

    /// Changes the owner of partition `p`, and updates the lists whose walk reaches `p`. A partition's walk never ends after its
    /// successor's, so the affected lists are a contiguous run that ends at `p`.
    pub(super) fn set(&mut self, p: usize, owner: Id) {
        let q = self.owners.len();
        let mut first = 0;
        while first + 1 < q && self.reach[(p + q - first - 1) % q] > first + 1 {
            first += 1;
        }
        for back in 0..=first {
            self.leave((p + q - back) % q);
        }
        let n = self.problem.rule.n;
        let around = (0..2 * n - 1).map(|step| (p + q + step - (n - 1)) % q);
        around.clone().for_each(|p| self.crowding.leave(&self.owners, p));
        self.owners[p] = owner;
        around.for_each(|p| self.crowding.enter(&self.owners, p));
        for back in 0..=first {
            self.enter((p + q - back) % q);
        }
        self.check_near(p);
        self.check_near((p + q - self.problem.rule.n % q) % q);
    }

    /// Subtracts the list of `p` from the totals.
    fn leave(&mut self, p: usize) {
        let list = std::mem::take(&mut self.lists[p]);
        for &member in &list {
            self.uneven -= self.unevenness(member as usize);
            self.load[member as usize] -= 1;
            self.uneven += self.unevenness(member as usize);
            self.additions -= usize::from(!self.problem.old_lists[p].contains(&member));
        }
        self.lists[p] = list;
    }

    /// Recomputes the list of `p` and adds it to the totals.
    fn enter(&mut self, p: usize) {
        let mut list = std::mem::take(&mut self.lists[p]);
        let reach = self.problem.rule.walk(&self.owners, p, &mut list);
        self.work += reach;
        for &member in &list {
            self.uneven -= self.unevenness(member as usize);
            self.load[member as usize] += 1;
            self.uneven += self.unevenness(member as usize);
            self.additions += usize::from(!self.problem.old_lists[p].contains(&member));
        }
        self.lists[p] = list;
        self.reach[p] = reach;
        self.violated.put(p, reach > self.problem.rule.n);
    }

    fn check_near(&mut self, p: usize) {
        let q = self.owners.len();
        let successor = self.owners[(p + self.problem.rule.n) % q];
        self.near.put(p, self.problem.near_matters && successor == self.owners[p]);
    }

    fn unevenness(&self, member: usize) -> usize {
        let load = self.load[member];
        let fair = &self.problem.fair;
        let off = load.saturating_sub(fair.load_max(member)) + fair.load_min(member).saturating_sub(load);
        off * off
    }
}

/// A set of partitions that can be indexed by position, for random sampling.
#[derive(Clone)]
pub(super) struct Places {
    items: Vec<usize>,
    /// Position of each partition in `items`, or `usize::MAX`.
    at: Vec<usize>,
}

impl Places {
    pub(super) fn new(q: usize) -> Self {
        Self { items: Vec::new(), at: vec![usize::MAX; q] }
    }

    pub(super) fn items(&self) -> &[usize] {
        &self.items
    }

    pub(super) fn has(&self, p: usize) -> bool {
        self.at[p] != usize::MAX
    }

    /// Inserts the partition if `inside` is true, and removes it otherwise.
    pub(super) fn put(&mut self, p: usize, inside: bool) {
        if inside == self.has(p) {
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
