//! From which holders a hash slot is read, so that every write that was acknowledged before the backup began is among what they
//! have.
//!
//! A write is acknowledged once w of the n holders have it, or another member keeps it for one that is away. So what is kept
//! for a holder counts as missing until the holder has it: it is not read then. And a member that has not said for whom it
//! keeps writes may have the only other copy of one: in its place one more holder is read.

use crate::cluster::MemberStatus;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Placement, Ring};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// For whom each member has kept writes since before the backup began. A member that is missing has not answered yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kept(BTreeMap<Uuid, BTreeSet<Uuid>>);

/// Holders that can be read, the owner of the partition first, and how many of them have to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) holders: Vec<MemberIndex>,
    pub(crate) needed: usize,
}

impl Kept {
    /// A member was asked after the backup began.
    pub(crate) fn heard(&mut self, member: Uuid, look: &MemberStatus) {
        match self.0.get_mut(&member) {
            // What is new was written later.
            Some(kept_for) => kept_for.retain(|target| look.keeps_for.contains(target)),
            None => drop(self.0.insert(member, look.keeps_for.clone())),
        }
    }

    /// Whether a member has answered, and keeps nothing from before.
    pub(crate) fn is_settled(&self, member: Uuid) -> bool {
        self.0.get(&member).is_some_and(BTreeSet::is_empty)
    }

    /// Whom to read a partition from.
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
        // A transaction is at a majority of the holders, and nowhere else.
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
    fn a_holder_is_read_once_it_has_what_was_kept_for_it() {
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
    fn for_a_member_that_does_not_answer_another_holder_is_read() {
        let (ring, mut kept) = (ring(4, MAJORITIES), Kept::default());
        (0..3).for_each(|member| kept.heard(id(member), &MemberStatus::default()));
        assert_eq!(kept.choose(&ring, &of(&[0, 1, 2])).needed, 3, "node 3 may keep a write for any of them");
        assert_eq!(kept.choose(&ring, &of(&[1, 2, 3])).needed, 2, "a holder keeps none for another");
        let strict = Ring { quorums: Quorums { sloppy: false, ..MAJORITIES }, ..ring };
        assert_eq!(kept.choose(&strict, &of(&[0, 1, 2])).needed, 2);
    }

    #[test]
    fn transactions_need_more_than_reads_of_one() {
        let ring = ring(5, Quorums { n: 5, r: 1, w: 5, sloppy: false });
        let choice = Kept::default().choose(&ring, &of(&[0, 1, 2, 3, 4]));
        assert_eq!(choice.needed, 3, "a majority of five has three, so two may lack it");
    }

    /// Every way in which a write can be acknowledged: a holder has it itself, or any other member keeps it.
    #[test]
    fn what_was_acknowledged_is_always_among_what_is_read() {
        let (ring, list) = (ring(5, MAJORITIES), [0, 1, 2]);
        for silent in 0..5u16 {
            for (first, second) in [(0, 1), (0, 2), (1, 2)] {
                // Who has the copies of these two holders: they themselves, or 3 or 4 in their place.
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
                    // Whichever of them are read.
                    let lacking = readable.iter().filter(|holder| !copies.contains(&(holder.0, holder.0))).count();
                    assert!(lacking < choice.needed, "{copies:?} are lost without {silent}: {choice:?}");
                }
            }
        }
    }
}
