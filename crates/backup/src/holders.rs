//! Chooses the replicas from which a hash slot is read, so that together they have every write that was acknowledged before the
//! backup started.
//!
//! A write is acknowledged when w of the n replicas have it, where a hint on another member counts for an unreachable replica. A
//! replica with such undelivered hints is therefore not read. A member that has not reported its hints may have the only other
//! copy of a write, so one more replica is read for each such member.

use crate::cluster::MemberStatus;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Placement, Ring};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// For each member, the members for which it has stored hints since before the backup started. A member without an entry has not
/// responded yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kept(BTreeMap<Uuid, BTreeSet<Uuid>>);

/// The replicas that can be read, starting with the partition's owner, and how many of them must be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) holders: Vec<MemberIndex>,
    pub(crate) needed: usize,
}

impl Kept {
    /// Records a status that a member reported after the backup started.
    pub(crate) fn heard(&mut self, member: Uuid, look: &MemberStatus) {
        match self.0.get_mut(&member) {
            // Hints for any new target were written after the backup started, so they are ignored.
            Some(kept_for) => kept_for.retain(|target| look.keeps_for.contains(target)),
            None => drop(self.0.insert(member, look.keeps_for.clone())),
        }
    }

    /// Returns whether a member has responded, and has no hints from before the backup.
    pub(crate) fn is_settled(&self, member: Uuid) -> bool {
        self.0.get(&member).is_some_and(BTreeSet::is_empty)
    }

    /// Chooses the replicas to read a partition from.
    pub(crate) fn choose(&self, ring: &Ring, placement: &Placement) -> Choice {
        let list = &placement.preference;
        let is_behind = |member: &Member| self.0.values().any(|kept_for| kept_for.contains(&member.incarnation));
        let may_be_read =
            |index: &&MemberIndex| ring.member(**index).is_some_and(|member| !member.gone && !is_behind(member));
        let unheard = |member: &&Member| {
            ring.quorums.sloppy
                && !member.gone
                && !list.contains(&member.index)
                && !self.0.contains_key(&member.incarnation)
        };
        let unheard = ring.members.iter().filter(unheard).count();
        // A transaction is stored on a majority of the replicas, and never as a hint.
        let of_transactions = list.len() - list.len() / 2;
        Choice {
            holders: list.iter().filter(may_be_read).copied().collect(),
            needed: (ring.quorums.of_list(list.len()).0 + unheard).max(of_transactions),
        }
    }
}

impl Choice {
    pub(crate) fn is_enough(&self) -> bool {
        self.holders.len() >= self.needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::ring::Quorums;

    fn ring(members: u16, quorums: Quorums) -> Ring {
        let member = |index| Member {
            index: MemberIndex(index),
            incarnation: id(index),
            name: format!("node-{index}"),
            ..Member::default()
        };
        Ring { quorums, members: (0..members).map(member).collect(), ..Ring::default() }
    }

    fn id(index: u16) -> Uuid {
        Uuid::from_u128(u128::from(index) + 1)
    }

    fn of(list: &[u16]) -> Placement {
        let preference = list.iter().map(|&index| MemberIndex(index)).collect();
        Placement { preference, pending: None, epoch: 1 }
    }

    fn keeps_for(targets: &[u16]) -> MemberStatus {
        MemberStatus { keeps_for: targets.iter().map(|&index| id(index)).collect(), ..MemberStatus::default() }
    }

    const MAJORITIES: Quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };

    #[test]
    fn replica_is_read_only_after_its_hints_are_delivered() {
        let (ring, mut kept) = (ring(4, MAJORITIES), Kept::default());
        (1..4).for_each(|member| kept.heard(id(member), &MemberStatus::default()));
        kept.heard(id(0), &keeps_for(&[2, 3]));
        let choice = kept.choose(&ring, &of(&[1, 2, 3]));
        assert_eq!(choice, Choice { holders: vec![MemberIndex(1)], needed: 2 });
        kept.heard(id(0), &keeps_for(&[1, 3]));
        let choice = kept.choose(&ring, &of(&[1, 2, 3]));
        assert_eq!(choice.holders, [MemberIndex(1), MemberIndex(2)], "what is kept for 1 was written later");
        assert!(choice.is_enough() && !kept.is_settled(id(0)) && kept.is_settled(id(1)));
    }

    #[test]
    fn one_more_replica_is_read_for_each_unresponsive_member() {
        let (ring, mut kept) = (ring(4, MAJORITIES), Kept::default());
        (0..3).for_each(|member| kept.heard(id(member), &MemberStatus::default()));
        assert_eq!(kept.choose(&ring, &of(&[0, 1, 2])).needed, 3, "node 3 may keep a write for any of them");
        assert_eq!(kept.choose(&ring, &of(&[1, 2, 3])).needed, 2, "a holder keeps none for another");
        let strict = Ring { quorums: Quorums { sloppy: false, ..MAJORITIES }, ..ring };
        assert_eq!(kept.choose(&strict, &of(&[0, 1, 2])).needed, 2);
    }

    #[test]
    fn majority_is_read_for_transactions_even_if_r_is_one() {
        let ring = ring(5, Quorums { n: 5, r: 1, w: 5, sloppy: false });
        let choice = Kept::default().choose(&ring, &of(&[0, 1, 2, 3, 4]));
        assert_eq!(choice.needed, 3, "a majority of five has three, so two may lack it");
    }

    /// Covers every way to acknowledge a write: each copy is on a replica, or is a hint on any other member.
    #[test]
    fn acknowledged_write_is_always_on_a_replica_that_is_read() {
        let (ring, list) = (ring(5, MAJORITIES), [0, 1, 2]);
        for silent in 0..5u16 {
            for (first, second) in [(0, 1), (0, 2), (1, 2)] {
                // Where the copies for these two replicas are: on the replica itself, or as a hint on node 3 or 4.
                for places in (0..9).map(|both| [both / 3, both % 3]) {
                    let copies = [first, second].into_iter().zip(places);
                    let copies: Vec<(u16, u16)> =
                        copies.map(|(holder, place)| (holder, [holder, 3, 4][place])).collect();
                    if copies[0].1 == copies[1].1 {
                        continue;
                    }
                    let mut kept = Kept::default();
                    for member in (0..5).filter(|&member| member != silent) {
                        let of_member = copies.iter().filter(|(holder, at)| *at == member && holder != at);
                        let targets: Vec<u16> = of_member.map(|(holder, _)| *holder).collect();
                        kept.heard(id(member), &keeps_for(&targets));
                    }
                    let choice = kept.choose(&ring, &of(&list));
                    let readable: Vec<_> = choice.holders.iter().filter(|holder| holder.0 != silent).collect();
                    if readable.len() < choice.needed {
                        continue;
                    }
                    // The write must be found whichever of them are read.
                    let lacking = readable.iter().filter(|holder| !copies.contains(&(holder.0, holder.0))).count();
                    assert!(lacking < choice.needed, "{copies:?} are lost without {silent}: {choice:?}");
                }
            }
        }
    }
}
