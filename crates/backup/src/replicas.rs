//! Chooses the replicas from which a hash slot is read, so that together they have every write that was acknowledged before the
//! backup started.
//!
//! A write is acknowledged when w copies are stored. If a replica is unreachable, its copy may be a hint on another member, and the
//! replica is the hint's *target*. A target lacks the write until the hint is delivered, so the backup does not read it until then.
//! A member that has not responded may hold a hint that the backup does not know about, so one more replica is read for each such
//! member.

use crate::cluster::MemberStatus;
use dynamo::preference::MemberIndex;
use dynamo::ring::{Member, Placement, Ring};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Maps each member to the targets of its undelivered hints from before the backup started. A member without an entry has not
/// responded yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingHints(BTreeMap<Uuid, BTreeSet<Uuid>>);

/// The replicas of a partition that a backup can read, and how many it must read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaChoice {
    /// The readable replicas, in the order of the preference list.
    pub(crate) replicas: Vec<MemberIndex>,
    /// How many of `replicas` must be read.
    pub(crate) needed: usize,
}

impl PendingHints {
    /// Records a status that a member reported after the backup started.
    pub(crate) fn record(&mut self, member: Uuid, status: &MemberStatus) {
        match self.0.get_mut(&member) {
            // Never add targets. If a target was not in the member's first status, its hints were written after the backup started.
            Some(targets) => targets.retain(|target| status.hint_targets.contains(target)),
            None => drop(self.0.insert(member, status.hint_targets.clone())),
        }
    }

    /// Treats a member as if it had not responded, so that it may hold any hints.
    pub(crate) fn forget(&mut self, member: Uuid) {
        self.0.remove(&member);
    }

    /// Returns whether a member has responded, and stores no hints from before the backup.
    pub(crate) fn is_settled(&self, member: Uuid) -> bool {
        self.0.get(&member).is_some_and(BTreeSet::is_empty)
    }

    /// Returns whether any member stores hints for this one.
    pub(crate) fn has_target(&self, member: Uuid) -> bool {
        self.0.values().any(|targets| targets.contains(&member))
    }

    /// Chooses the replicas to read a partition from.
    pub(crate) fn choose(&self, ring: &Ring, placement: &Placement) -> ReplicaChoice {
        let list = &placement.preference;
        let may_be_read = |index: &&MemberIndex| {
            ring.member(**index).is_some_and(|member| !member.gone && !self.has_target(member.incarnation))
        };
        // Hints exist only with a sloppy quorum, and only on members that are not replicas of the partition.
        let may_hold_unknown_hints = |member: &&Member| {
            ring.quorums.sloppy
                && !member.gone
                && !list.contains(&member.index)
                && !self.0.contains_key(&member.incarnation)
        };
        let extra_reads = ring.members.iter().filter(may_hold_unknown_hints).count();
        // A transaction is stored on a majority of the replicas, and never as a hint. This many replicas overlap with every majority.
        let transaction_quorum = list.len() - list.len() / 2;
        let (read_quorum, _) = ring.quorums.for_list(list.len());
        ReplicaChoice {
            replicas: list.iter().filter(may_be_read).copied().collect(),
            needed: (read_quorum + extra_reads).max(transaction_quorum),
        }
    }
}

impl ReplicaChoice {
    pub(crate) fn is_enough(&self) -> bool {
        self.replicas.len() >= self.needed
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

    fn placement(list: &[u16]) -> Placement {
        let preference = list.iter().map(|&index| MemberIndex(index)).collect();
        Placement { preference, pending: None, epoch: 1 }
    }

    fn hint_targets(targets: &[u16]) -> MemberStatus {
        MemberStatus { hint_targets: targets.iter().map(|&index| id(index)).collect(), ..MemberStatus::default() }
    }

    const MAJORITIES: Quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };

    #[test]
    fn replica_is_read_only_after_its_hints_are_delivered() {
        let (ring, mut hints) = (ring(4, MAJORITIES), PendingHints::default());
        (1..4).for_each(|member| hints.record(id(member), &MemberStatus::default()));
        hints.record(id(0), &hint_targets(&[2, 3]));
        let choice = hints.choose(&ring, &placement(&[1, 2, 3]));
        assert_eq!(choice, ReplicaChoice { replicas: vec![MemberIndex(1)], needed: 2 });
        hints.record(id(0), &hint_targets(&[1, 3]));
        let choice = hints.choose(&ring, &placement(&[1, 2, 3]));
        assert_eq!(
            choice.replicas,
            [MemberIndex(1), MemberIndex(2)],
            "the hints for node 1 were written after the backup started"
        );
        assert!(choice.is_enough() && !hints.is_settled(id(0)) && hints.is_settled(id(1)));
    }

    #[test]
    fn one_more_replica_is_read_for_each_unresponsive_member() {
        let (ring, mut hints) = (ring(4, MAJORITIES), PendingHints::default());
        (0..3).for_each(|member| hints.record(id(member), &MemberStatus::default()));
        assert_eq!(
            hints.choose(&ring, &placement(&[0, 1, 2])).needed,
            3,
            "node 3 may store a hint for any replica"
        );
        assert_eq!(
            hints.choose(&ring, &placement(&[1, 2, 3])).needed,
            2,
            "node 3 is a replica, so it has no hints for this partition"
        );
        let strict = Ring { quorums: Quorums { sloppy: false, ..MAJORITIES }, ..ring };
        assert_eq!(hints.choose(&strict, &placement(&[0, 1, 2])).needed, 2);
    }

    #[test]
    fn majority_is_read_for_transactions_even_if_r_is_one() {
        let ring = ring(5, Quorums { n: 5, r: 1, w: 5, sloppy: false });
        let choice = PendingHints::default().choose(&ring, &placement(&[0, 1, 2, 3, 4]));
        assert_eq!(choice.needed, 3, "two of the five replicas may lack a transaction");
    }

    /// Covers every way to acknowledge a write: each copy is on a replica, or is a hint on a member that is not a replica.
    #[test]
    fn acknowledged_write_is_always_on_a_replica_that_is_read() {
        let (ring, list) = (ring(5, MAJORITIES), [0, 1, 2]);
        for down in 0..5u16 {
            for (first, second) in [(0, 1), (0, 2), (1, 2)] {
                // The copy for each of these two replicas is in one of three locations: on the replica itself, or as a hint on node 3
                // or node 4. Try all nine combinations.
                for locations in (0..9).map(|combination| [combination / 3, combination % 3]) {
                    let copies = [first, second].into_iter().zip(locations);
                    // Pairs of a replica and the node that stores the copy for it.
                    let copies: Vec<(u16, u16)> =
                        copies.map(|(replica, location)| (replica, [replica, 3, 4][location])).collect();
                    // The two copies of an acknowledged write are always on different nodes.
                    if copies[0].1 == copies[1].1 {
                        continue;
                    }
                    let mut hints = PendingHints::default();
                    for member in (0..5).filter(|&member| member != down) {
                        let stored_hints = copies
                            .iter()
                            .filter(|(replica, stored_on)| *stored_on == member && replica != stored_on);
                        let targets: Vec<u16> = stored_hints.map(|(replica, _)| *replica).collect();
                        hints.record(id(member), &hint_targets(&targets));
                    }
                    let choice = hints.choose(&ring, &placement(&list));
                    let readable: Vec<_> = choice.replicas.iter().filter(|replica| replica.0 != down).collect();
                    if readable.len() < choice.needed {
                        continue;
                    }
                    // The write must be found whichever of the readable replicas are read.
                    let lacking =
                        readable.iter().filter(|replica| !copies.contains(&(replica.0, replica.0))).count();
                    assert!(lacking < choice.needed, "may miss {copies:?} while node {down} is down: {choice:?}");
                }
            }
        }
    }
}
