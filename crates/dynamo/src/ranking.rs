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
}

/// The standings of the members. Without any, replicas rank in the order of their list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranking(BTreeMap<MemberIndex, Standing>);

/// What counts against a replica. Links matter most, because a leader must reach a quorum and be reached by the other replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Penalty {
    missing_links: usize,
    is_unfit: bool,
}

impl FromIterator<(MemberIndex, Standing)> for Ranking {
    fn from_iter<I: IntoIterator<Item = (MemberIndex, Standing)>>(standings: I) -> Self {
        Self(standings.into_iter().filter(|(_, standing)| *standing != Standing::default()).collect())
    }
}

impl Ranking {
    /// Returns the penalty of one of the replicas in `list`.
    #[must_use]
    pub fn penalty(&self, list: &[MemberIndex], member: MemberIndex) -> Penalty {
        if self.0.is_empty() {
            return Penalty::default();
        }
        let reports = |from, to| self.0.get(&from).is_some_and(|standing| standing.unlinked.contains(&to));
        // The links of an unfit member may come and go, which would keep moving the lead among the others.
        let fit = list.iter().filter(|&&other| !self.is_unfit(other));
        let missing_links = fit.filter(|&&other| reports(member, other) || reports(other, member)).count();
        Penalty { missing_links, is_unfit: self.is_unfit(member) }
    }

    /// Whether a member has reported that it is unfit.
    #[must_use]
    pub fn is_unfit(&self, member: MemberIndex) -> bool {
        self.0.get(&member).is_some_and(|standing| standing.is_unfit)
    }

    /// Returns all replicas, the best first. Equal penalties keep the order of the list.
    #[must_use]
    pub fn order(&self, list: &[MemberIndex]) -> Members {
        let mut ordered = Members::from_slice(list);
        if !self.0.is_empty() {
            ordered.sort_by_key(|&member| self.penalty(list, member));
        }
        ordered
    }

    /// Returns the first replica in that order that is up.
    pub fn first(&self, list: &[MemberIndex], is_up: impl Fn(MemberIndex) -> bool) -> Option<MemberIndex> {
        let mut up = list.iter().copied().filter(|&member| is_up(member));
        if self.0.is_empty() { up.next() } else { up.min_by_key(|&member| self.penalty(list, member)) }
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
