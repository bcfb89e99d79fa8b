//! Orders the replicas of a preference list. The first one that is up leads its transactions, and serves its reads.
//!
//! Each node reports its own [`Standing`], and all nodes apply the same function to these reports. If each sender judged for itself,
//! two replicas would lead the same slot, and preempt each other. Ranking excludes no replica, and safety does not depend on it.

use crate::preference::{MemberIndex, Members};
use std::collections::{BTreeMap, BTreeSet};

/// What a member reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// See [`fitness`](crate::fitness).
    pub is_unfit: bool,
    /// The members that it cannot connect to. Two members are *linked* unless either reports the other.
    pub unlinked: BTreeSet<MemberIndex>,
    /// See [`slowness`](crate::slowness).
    pub marks: Marks,
}

/// What a member has found to be slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The peers that it marks. The link between two members is *slow* if either marks the other.
    pub peers: BTreeSet<MemberIndex>,
    /// Whether its own commits are slow.
    pub has_slow_commits: bool,
    /// Whether it has too much work to take over slots from the ends of a slow link.
    pub is_overloaded: bool,
}

/// The standings of the members. Without any, replicas rank in the order of their list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranking {
    /// Only the standings that differ from the default.
    standings: BTreeMap<MemberIndex, Standing>,
    /// The members that most of their peers mark.
    slow: BTreeSet<MemberIndex>,
}

/// What counts against a replica, the most important first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Penalty {
    /// The part of the penalty that also justifies abandoning an in-flight request to the replica.
    pub sickness: Sickness,
    is_slow: bool,
    slow_links: usize,
    has_slow_commits: bool,
}

/// How sick a replica is. Links matter most, because a leader must reach a quorum and be reached by the other replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sickness {
    missing_links: usize,
    is_unfit: bool,
}

/// Collects the standings of all members.
impl FromIterator<(MemberIndex, Standing)> for Ranking {
    fn from_iter<I: IntoIterator<Item = (MemberIndex, Standing)>>(standings: I) -> Self {
        let mut ranking = Self { standings: BTreeMap::from_iter(standings), slow: BTreeSet::new() };
        let marked = BTreeSet::from_iter(ranking.standings.values().flat_map(|standing| &standing.marks.peers));
        let is_slow = |&member: &MemberIndex| ranking.is_marked_by_most(member, ranking.standings.keys().copied());
        ranking.slow = marked.into_iter().copied().filter(is_slow).collect();
        ranking.standings.retain(|_, standing| *standing != Standing::default());
        ranking
    }
}

impl Ranking {
    /// Returns the penalty of one of the replicas in `list`.
    #[must_use]
    pub fn penalty(&self, list: &[MemberIndex], member: MemberIndex) -> Penalty {
        if self.standings.is_empty() {
            return Penalty::default();
        }
        // Ignore all links to unfit members, and slow links to slow members. Such links may come and go, which
        // would keep moving the leadership among the other replicas.
        let fit = list.iter().copied().filter(|&other| !self.is_unfit(other));
        let missing_links = fit.clone().filter(|&other| !self.are_linked(member, other)).count();
        let slow_links = fit.filter(|&other| !self.is_slow(other) && self.has_slow_link(member, other)).count();
        let has_overload = || list.iter().any(|&other| self.reports(other, |marks| marks.is_overloaded));
        Penalty {
            sickness: Sickness { missing_links, is_unfit: self.is_unfit(member) },
            is_slow: self.is_slow(member),
            slow_links: if slow_links > 0 && has_overload() { 0 } else { slow_links },
            has_slow_commits: self.reports(member, |marks| marks.has_slow_commits),
        }
    }

    /// Whether most peers of a member mark it.
    #[must_use]
    pub fn is_slow(&self, member: MemberIndex) -> bool {
        self.slow.contains(&member)
    }

    /// Whether most of `voters` mark a member. Only the fit voters that are linked to it count.
    pub fn is_marked_by_most(&self, member: MemberIndex, voters: impl Iterator<Item = MemberIndex>) -> bool {
        let voters =
            voters.filter(|&voter| voter != member && !self.is_unfit(voter) && self.are_linked(voter, member));
        let (marking, others): (Vec<_>, Vec<_>) = voters.partition(|&voter| self.marks(voter, member));
        marking.len() > others.len()
    }

    /// Whether any member marks another.
    #[must_use]
    pub fn has_marked_peers(&self) -> bool {
        self.standings.values().any(|standing| !standing.marks.peers.is_empty())
    }

    /// Whether `observer` marks `member` as slow.
    #[must_use]
    pub fn marks(&self, observer: MemberIndex, member: MemberIndex) -> bool {
        self.reports(observer, |marks| marks.peers.contains(&member))
    }

    /// Whether a member has reported that it is unfit.
    #[must_use]
    pub fn is_unfit(&self, member: MemberIndex) -> bool {
        self.standings.get(&member).is_some_and(|standing| standing.is_unfit)
    }

    /// Returns all replicas, the best first. Equal penalties keep the order of the list.
    #[must_use]
    pub fn order(&self, list: &[MemberIndex]) -> Members {
        let mut ordered = Members::from(list);
        if !self.standings.is_empty() {
            ordered.sort_by_key(|&member| self.penalty(list, member));
        }
        ordered
    }

    /// Returns the first replica in that order that is up.
    pub fn first(&self, list: &[MemberIndex], is_up: impl Fn(MemberIndex) -> bool) -> Option<MemberIndex> {
        let mut up = list.iter().copied().filter(|&member| is_up(member));
        if self.standings.is_empty() { up.next() } else { up.min_by_key(|&member| self.penalty(list, member)) }
    }

    fn are_linked(&self, left: MemberIndex, right: MemberIndex) -> bool {
        let reports = |from, to| self.standings.get(&from).is_some_and(|standing| standing.unlinked.contains(&to));
        !reports(left, right) && !reports(right, left)
    }

    fn has_slow_link(&self, left: MemberIndex, right: MemberIndex) -> bool {
        (self.marks(left, right) || self.marks(right, left)) && self.are_linked(left, right)
    }

    fn reports(&self, member: MemberIndex, condition: impl FnOnce(&Marks) -> bool) -> bool {
        self.standings.get(&member).is_some_and(|standing| condition(&standing.marks))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: [MemberIndex; 3] = [MemberIndex(0), MemberIndex(1), MemberIndex(2)];

    /// Returns the leader that `observer` chooses. Each cut names a member, and another that it cannot connect to.
    fn leader(observer: u16, cuts: &[(u16, u16)], unfit: &[u16]) -> u16 {
        let is_up = |member: MemberIndex| !cuts.contains(&(observer, member.0));
        let standing = |member: MemberIndex| Standing {
            is_unfit: unfit.contains(&member.0),
            unlinked: cuts.iter().filter(|(from, _)| *from == member.0).map(|&(_, to)| MemberIndex(to)).collect(),
            marks: Marks::default(),
        };
        let heard = LIST.into_iter().filter(|&member| is_up(member));
        let ranking: Ranking = heard.map(|member| (member, standing(member))).collect();
        let first = ranking.first(&LIST, is_up);
        assert_eq!(first, ranking.order(&LIST).into_iter().find(|&member| is_up(member)));
        first.unwrap().0
    }

    #[test]
    fn all_nodes_choose_the_third_after_a_cut_between_two() {
        for (a, b, third) in [(0, 1, 2), (1, 0, 2), (0, 2, 1), (2, 0, 1), (1, 2, 0), (2, 1, 0)] {
            for observer in 0..4 {
                assert_eq!(leader(observer, &[(a, b)], &[]), third);
                assert_eq!(leader(observer, &[(a, b), (b, a)], &[third]), third);
            }
        }
    }

    #[test]
    fn sick_replica_is_replaced_by_the_same_node_as_a_dead_one() {
        for observer in 1..3 {
            assert_eq!(leader(observer, &[(1, 0), (2, 0)], &[]), 1);
            assert_eq!(leader(observer, &[(0, 1), (0, 2)], &[]), 1);
            assert_eq!(leader(observer, &[], &[0]), 1);
        }
    }

    #[test]
    fn faults_that_all_share_or_that_are_outside_the_list_change_nothing() {
        assert_eq!(leader(1, &[], &[0, 1, 2]), 0);
        assert_eq!(leader(1, &[(0, 7)], &[]), 0);
    }

    #[test]
    fn missing_link_to_an_unfit_member_demotes_no_other() {
        assert_eq!(leader(1, &[(0, 2), (2, 0)], &[2]), 0);
    }
}
