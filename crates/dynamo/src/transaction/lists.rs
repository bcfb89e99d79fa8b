//! The replicas that a slot's leader reads from and proposes to, and the sizes of their quorums.
//!
//! A *list* is a preference list. A slot normally has one list, but has two while its partition moves to other nodes.

use crate::preference::MemberIndex;
use crate::ring::{Placement, Ring};
use smallvec::SmallVec;

/// The replicas of a slot and their quorum sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaLists {
    /// The ring's epoch (version) in which the lists last changed.
    pub placement_epoch: u64,
    /// The list that serves reads of the slot, and its read quorum.
    pub reading: (Vec<MemberIndex>, usize),
    /// All lists, each of which must accept a batch.
    pub accepting: Vec<AcceptQuorum>,
}

/// A list that must accept a batch, with its quorum sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptQuorum {
    /// The members of the list.
    pub list: Vec<MemberIndex>,
    /// Minimum number of members that must accept.
    pub required: usize,
    /// Number of members to wait for, as long as that many are reachable.
    pub preferred: usize,
}

impl ReplicaLists {
    /// Returns the lists and quorums of a partition.
    ///
    /// Every quorum is at least a majority, so that any two intersect. If `r + w > n`, the read quorum also intersects the
    /// quorums of plain writes. The leader waits for w members to accept a batch, so that plain reads see the batch. With sloppy
    /// quorums, the leader settles for a majority if the other members are unreachable.
    ///
    /// Members that are *gone* (their data is destroyed) do not vote. If too few members survive for a quorum, the quorum consists
    /// of all survivors.
    #[must_use]
    pub fn of(ring: &Ring, placement: &Placement) -> Self {
        let quorum = |list: &[MemberIndex], at_least: usize| {
            let surviving = list.iter().filter(|&&member| !ring.is_gone(member)).count();
            at_least.max(list.len() / 2 + 1).min(surviving).max(1)
        };
        let accepting = |list: &Vec<MemberIndex>| {
            let (_, w) = ring.quorums.for_list(list.len());
            let preferred = quorum(list, w);
            let required = if ring.quorums.sloppy { quorum(list, 0) } else { preferred };
            AcceptQuorum { list: list.clone(), required, preferred }
        };
        let serving = &placement.preference;
        let (r, w) = ring.quorums.for_list(serving.len());
        // `n + 1 - w` replicas are enough to intersect every write quorum, even if r is larger.
        let reading = (serving.clone(), quorum(serving, r.min((serving.len() + 1).saturating_sub(w))));
        let pending = placement.pending.iter().map(|pending| &pending.list);
        let accepting = std::iter::once(serving).chain(pending).map(accepting);
        Self { placement_epoch: placement.epoch, reading, accepting: accepting.collect() }
    }

    /// Returns whether the leader may skip the quorum read, and compute a batch from its local copies. A replica accepts such a
    /// batch only if its own copies match the leader's.
    ///
    /// This requires a single list of three with quorums of two. The next leader may recover a batch that only one replica has
    /// accepted, so a match between that replica and this leader must prove that the copies are current. Two of three replicas
    /// prove it, because they intersect every write quorum. Two of five do not.
    #[must_use]
    pub fn allows_local_copies(&self) -> bool {
        let [AcceptQuorum { list, required: 2, preferred: 2 }] = self.accepting.as_slice() else { return false };
        self.reading.1 == 2 && list.len() == 3
    }

    /// Returns each list with the number of its members that must accept a batch, which is at least `required_acks`.
    pub(super) fn accept_quorums(
        &self,
        required_acks: usize,
        quorum_size: impl Fn(&AcceptQuorum) -> usize,
    ) -> SmallVec<(&[MemberIndex], usize), 2> {
        self.accepting.iter().map(|list| (list.list.as_slice(), required_acks.max(quorum_size(list)))).collect()
    }
}
