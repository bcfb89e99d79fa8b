//! Quorum counting: tracks which replicas have stored a write or responded to a read. The caller sends the requests, and uses
//! these types to decide when it has enough responses.
//!
//! A *list* is a preference list: the ring members that replicate a partition. While a partition moves, a write goes to both its old
//! and its new list, and is acknowledged when *each* list has a quorum.
//!
//! A durable hint on a fallback may substitute for a member (Dynamo's sloppy quorum, §4.6). Reads from members do not see hints, so
//! hints count only if too few members are reachable. Each list counts distinct physical copies: a member counts once however often
//! it responds, a fallback substitutes for at most one member, and a member of the list never counts as a fallback.

use crate::preference::{MemberIndex, Members};
use smallvec::SmallVec;

/// The result of sending a write to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The member has stored the write durably.
    Stored,
    /// This fallback has stored a durable hint for the member.
    StoredByFallback(MemberIndex),
    /// The member was unreachable or refused the write, and no fallback substitutes for it. A success that arrives later still
    /// counts.
    Failed,
}

/// The state of a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The quorum is not reached yet, but the members that have not failed can still reach it.
    Waiting,
    /// The quorum is reached.
    Done,
    /// The members that have not failed cannot reach the quorum without fallbacks. A write may have been stored on some members,
    /// and may still become visible.
    Failed {
        /// Index of the first list that cannot reach its quorum; zero for a read.
        list: usize,
        /// Number of responses that count so far.
        got: usize,
        /// Number of responses required.
        need: usize,
    },
}

/// Returns how many existing replicas a new replica must copy from, to receive every write that is stored on w of them.
///
/// The list has `replicas` members, of which `gone` have lost their data. Those members cannot be sources, so the result is at most
/// `replicas - gone`. A write that was stored only on those members is lost.
#[must_use]
pub fn copy_sources_needed(replicas: usize, w: usize, gone: usize) -> usize {
    (replicas + 1).saturating_sub(w.clamp(1, replicas.max(1))).min(replicas.saturating_sub(gone))
}

/// The members of one list and its quorum size, which is at least one and at most the length of the list.
#[derive(Clone, Debug, PartialEq, Eq)]
struct List {
    members: Members,
    need: usize,
}

impl List {
    fn new(list: &[MemberIndex], need: usize) -> Self {
        let mut members = Members::new();
        for member in list {
            push_unique(&mut members, *member);
        }
        let need = need.min(members.len()).max(1);
        Self { members, need }
    }

    /// `got` responses count so far, and `possible` would count if every member that has not failed responded.
    fn progress(&self, list_index: usize, got: usize, possible: usize) -> Progress {
        if got >= self.need {
            Progress::Done
        } else if possible >= self.need {
            Progress::Waiting
        } else {
            Progress::Failed { list: list_index, got, need: self.need }
        }
    }
}

/// Counts the copies of one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteQuorum {
    lists: SmallVec<List, 1>,
    sloppy: bool,
    stored: Members,
    /// (member, the fallback that holds a hint for it), in order of arrival.
    hinted: SmallVec<(MemberIndex, MemberIndex), 2>,
    failed: Members,
    /// Pairs (grantor, holder) of read leases. The grantor's copy counts only once the holder has the write too. `None` stands for a
    /// holder that is not a replica. Such a holder never gets the write, so the grantor's copy counts only after a call to
    /// `ignore_lease_holders`.
    leases: SmallVec<(MemberIndex, Option<MemberIndex>), 2>,
}

impl WriteQuorum {
    /// Starts counting a write that no replica has yet. Each list comes with its write quorum w, which is capped at the list's
    /// length and is at least one. Without any list, the write is never acknowledged.
    ///
    /// Hints count only if `sloppy` is true.
    #[must_use]
    pub fn new<L: AsRef<[MemberIndex]>>(lists: &[(L, usize)], sloppy: bool) -> Self {
        let lists = lists.iter().map(|(list, w)| List::new(list.as_ref(), *w)).collect();
        let stored = Members::new();
        let failed = Members::new();
        Self { lists, sloppy, stored, hinted: SmallVec::new(), failed, leases: SmallVec::new() }
    }

    /// Like [`new`](Self::new), for a write in which hints never count.
    #[must_use]
    pub fn strict<L: AsRef<[MemberIndex]>>(lists: &[(L, usize)]) -> Self {
        Self::new(lists, false)
    }

    /// Returns the state of this write under new lists, after a ring change. All recorded copies and failures carry over,
    /// including those of members that were in none of the old lists.
    #[must_use]
    pub fn replace_lists<L: AsRef<[MemberIndex]>>(&self, lists: &[(L, usize)]) -> Self {
        Self { lists: Self::new(lists, self.sloppy).lists, ..self.clone() }
    }

    /// Records the result for a member, and returns the new state.
    pub fn add_result(&mut self, member: MemberIndex, outcome: Outcome) -> Progress {
        match outcome {
            Outcome::Stored => push_unique(&mut self.stored, member),
            Outcome::StoredByFallback(fallback) => push_unique(&mut self.hinted, (member, fallback)),
            Outcome::Failed => push_unique(&mut self.failed, member),
        }
        self.progress()
    }

    /// Stops counting the hints that have been stored for a member.
    pub fn discard_hints(&mut self, member: MemberIndex) {
        self.hinted.retain(|(target, _)| *target != member);
    }

    /// Records that `member` has granted a read lease to `lease_holder`. The member's copy then counts only once the holder has the
    /// write too. If it counted earlier, the holder could keep serving the old value after the write is acknowledged. Pass `None` if
    /// the holder is not a replica.
    pub fn require_lease_holder(&mut self, member: MemberIndex, lease_holder: Option<MemberIndex>) {
        push_unique(&mut self.leases, (member, lease_holder));
    }

    /// Makes the member's copy count without waiting for any lease holder.
    pub fn ignore_lease_holders(&mut self, member: MemberIndex) {
        self.leases.retain(|(grantor, _)| *grantor != member);
    }

    /// Returns whether the member's copy does not count yet, because a lease holder lacks the write.
    #[must_use]
    pub fn is_awaiting_lease_holder(&self, member: MemberIndex) -> bool {
        let lacks_write = |lease_holder: Option<MemberIndex>| {
            lease_holder.is_none_or(|lease_holder| !self.stored.contains(&lease_holder))
        };
        self.leases.iter().any(|(grantor, lease_holder)| *grantor == member && lacks_write(*lease_holder))
    }

    /// Returns whether the member holds a read lease from a replica that has stored the write. A hint cannot substitute for such
    /// a member, because the member would keep serving the old value.
    fn holds_blocking_lease(&self, member: MemberIndex) -> bool {
        self.leases
            .iter()
            .any(|(grantor, lease_holder)| *lease_holder == Some(member) && self.stored.contains(grantor))
    }

    /// Returns whether the write is waiting only for lease holders.
    #[must_use]
    pub fn is_blocked_by_leases(&self) -> bool {
        let without_leases = Self { leases: SmallVec::new(), ..self.clone() };
        self.progress() != Progress::Done && without_leases.progress() == Progress::Done
    }

    /// Returns the state of the write: done when every list is done, and failed when any list has failed.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let mut overall = match self.lists.is_empty() {
            true => Progress::Failed { list: 0, got: 0, need: 1 },
            false => Progress::Done,
        };
        for (list_index, list) in self.lists.iter().enumerate() {
            let copy_counts =
                |member: &MemberIndex| self.stored.contains(member) && !self.is_awaiting_lease_holder(*member);
            let may_use_hint =
                |member: &MemberIndex| !self.stored.contains(member) && !self.holds_blocking_lease(*member);
            let got = self.count_copies(list, copy_counts, may_use_hint);
            let may_succeed = |member: &MemberIndex| self.stored.contains(member) || !self.failed.contains(member);
            let possible = self.count_copies(list, may_succeed, |_| true);
            match list.progress(list_index, got, possible) {
                Progress::Done => {}
                Progress::Waiting => overall = Progress::Waiting,
                failed @ Progress::Failed { .. } => return failed,
            }
        }
        overall
    }

    /// Returns the members that have not stored the write themselves, in ascending order.
    #[must_use]
    pub fn members_without_copy(&self) -> Members {
        let mut members = self.members();
        members.retain(|member| !self.stored.contains(member));
        members
    }

    /// Returns whether the write can succeed only with hints, because too many members of some list have failed.
    #[must_use]
    pub fn needs_hints(&self) -> bool {
        let may_store = |member: &&MemberIndex| self.stored.contains(member) || !self.failed.contains(member);
        self.sloppy && self.lists.iter().any(|list| list.members.iter().filter(may_store).count() < list.need)
    }

    /// Returns whether it is safe to count hints. A list may depend on hints only if so many of its members are known to be `down`
    /// that the rest cannot form a quorum. Otherwise a read could reach a quorum of members that lack the write. A list that needs
    /// only one copy is exempt, because it guarantees nothing to reads.
    #[must_use]
    pub fn may_rely_on_hints(&self, down: &[MemberIndex]) -> bool {
        self.hinted.is_empty()
            || self.lists.iter().all(|list| {
                let has_copy = |member: &&MemberIndex| self.stored.contains(member);
                let copies =
                    list.members.iter().filter(has_copy).filter(|member| !self.is_awaiting_lease_holder(**member));
                let available = list.members.iter().filter(|member| has_copy(member) || !down.contains(member));
                list.need == 1 || copies.count() >= list.need || available.count() < list.need
            })
    }

    /// Returns whether the member is in [`acknowledged`](Self::acknowledged). Returns `false` for a member that is in no list.
    #[must_use]
    pub fn has(&self, member: MemberIndex) -> bool {
        self.acknowledged().contains(&member)
    }

    /// Returns the members that have the write, in ascending order. A member also counts if a fallback substitutes for it in every
    /// list that contains the member.
    #[must_use]
    pub fn acknowledged(&self) -> Members {
        let missing = self.members_without_copy_or_hint();
        let mut acknowledged = self.members();
        acknowledged.retain(|member| !missing.contains(member));
        acknowledged
    }

    /// Returns the members of the lists that are not in `acknowledged`, in ascending order.
    #[must_use]
    pub fn members_without_copy_or_hint(&self) -> Members {
        let mut missing = Members::new();
        for list in &self.lists {
            let covered = self.covered(list, |member| self.stored.contains(member), |_| true);
            missing.extend(list.members.iter().copied().filter(|member| !covered.contains(member)));
        }
        sorted(missing)
    }

    /// Returns the distinct members of all lists, in ascending order.
    fn members(&self) -> Members {
        sorted(self.lists.iter().flat_map(|list| &list.members).copied().collect())
    }

    /// Returns (copies, required copies) for the list that is furthest from its quorum.
    #[must_use]
    pub fn worst_progress(&self) -> (usize, usize) {
        let counts = self
            .lists
            .iter()
            .map(|list| (self.covered(list, |member| self.stored.contains(member), |_| true).len(), list.need));
        counts.max_by_key(|(got, need)| need.saturating_sub(*got)).unwrap_or((0, 1))
    }

    /// Counts the members of a list that have the write. If too few members are reachable for a quorum, also counts the members
    /// that are [covered](Self::covered) by hints.
    fn count_copies(
        &self,
        list: &List,
        has_copy: impl Fn(&MemberIndex) -> bool,
        may_use_hint: impl Fn(&MemberIndex) -> bool,
    ) -> usize {
        let is_hinted = |member: &MemberIndex| self.hinted.iter().any(|(target, _)| target == member);
        let is_down = |member: &MemberIndex| self.failed.contains(member) || is_hinted(member);
        let is_reached = |member: &&MemberIndex| self.stored.contains(member) || !is_down(member);
        match self.hinted.is_empty() || list.members.iter().filter(is_reached).count() >= list.need {
            true => list.members.iter().filter(|member| has_copy(member)).count(),
            false => self.covered(list, has_copy, may_use_hint).len(),
        }
    }

    /// Returns the members of a list that have their own copy or a hint on a fallback. Each fallback covers at most one member.
    fn covered(
        &self,
        list: &List,
        has_copy: impl Fn(&MemberIndex) -> bool,
        may_use_hint: impl Fn(&MemberIndex) -> bool,
    ) -> Members {
        let mut covered: Members = list.members.iter().copied().filter(&has_copy).collect();
        if self.sloppy && !self.hinted.is_empty() {
            let mut assignments = Vec::new();
            for member in list.members.iter().copied().filter(|member| !has_copy(member) && may_use_hint(member)) {
                self.assign_fallback(list, member, &mut assignments, &mut Vec::new());
            }
            covered.extend(assignments.iter().map(|(member, _)| *member));
        }
        covered
    }

    /// Assigns a fallback to a member, reassigning other members to their other fallbacks if necessary (an augmenting path in a
    /// bipartite matching). This maximises the number of covered members, and is cheap because a write has few hints.
    /// `assignments` holds pairs (member, fallback), and `tried` holds the fallbacks that this search has visited. Returns whether the
    /// member got a fallback.
    fn assign_fallback(
        &self,
        list: &List,
        member: MemberIndex,
        assignments: &mut Vec<(MemberIndex, MemberIndex)>,
        tried: &mut Vec<MemberIndex>,
    ) -> bool {
        for (_, fallback) in self.hinted.iter().filter(|(target, _)| *target == member) {
            if list.members.contains(fallback) || tried.contains(fallback) {
                continue;
            }
            tried.push(*fallback);
            match assignments.iter().find(|(_, taken)| taken == fallback).copied() {
                None => {
                    assignments.push((member, *fallback));
                    return true;
                }
                Some((other, _)) => {
                    if self.assign_fallback(list, other, assignments, tried) {
                        assignments.retain(|pair| *pair != (other, *fallback));
                        assignments.push((member, *fallback));
                        return true;
                    }
                }
            }
        }
        false
    }
}

/// Counts the responses to one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadQuorum {
    list: List,
    responded: Members,
    failed: Members,
}

impl ReadQuorum {
    /// Starts counting a read that needs responses from r members of the list. r is capped at the list's length and is at least
    /// one.
    #[must_use]
    pub fn new(list: &[MemberIndex], r: usize) -> Self {
        Self { list: List::new(list, r), responded: Members::new(), failed: Members::new() }
    }

    /// Returns the number of responses required.
    #[must_use]
    pub fn needed(&self) -> usize {
        self.list.need
    }

    /// Records a response from a member, or from a fallback on its behalf. Members outside the list are ignored.
    pub fn add_response(&mut self, member: MemberIndex) -> Progress {
        if self.list.members.contains(&member) {
            push_unique(&mut self.responded, member);
        }
        self.progress()
    }

    /// Records that a member has failed. A later response from the member or its fallback still counts.
    pub fn add_failure(&mut self, member: MemberIndex) -> Progress {
        if self.list.members.contains(&member) {
            push_unique(&mut self.failed, member);
        }
        self.progress()
    }

    /// Returns the state of the read.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let may_succeed = |member: &&MemberIndex| self.responded.contains(member) || !self.failed.contains(member);
        let members = &self.list.members;
        let possible =
            if self.failed.is_empty() { members.len() } else { members.iter().filter(may_succeed).count() };
        self.list.progress(/* list_index */ 0, self.responded.len(), possible)
    }

    /// Returns the members that have not responded, in list order.
    #[must_use]
    pub fn missing(&self) -> Members {
        let silent = |member: &&MemberIndex| !self.responded.contains(member);
        self.list.members.iter().filter(silent).copied().collect()
    }
}

/// Returns the distinct members in ascending order.
pub(crate) fn sorted(mut members: Members) -> Members {
    members.sort_unstable();
    members.dedup();
    members
}

/// Appends `new` unless it is already present.
fn push_unique<T: PartialEq, const N: usize>(known: &mut SmallVec<T, N>, new: T) {
    if !known.contains(&new) {
        known.push(new);
    }
}
