//! Which partitions keep their quorums while some members are down.
//!
//! Only replicas count. Fallbacks may keep plain writes available, but reads may then be stale, and transactions cannot use them.

use crate::preference::MemberIndex;
use crate::ring::{Placement, Ring};
use crate::transaction::ReplicaLists;
use std::collections::{BTreeMap, BTreeSet};

/// A list of members, and how many of them must be up.
type Quorum = (Vec<MemberIndex>, usize);

/// The quorums that the partitions of a ring need for reads, plain writes and transactions.
#[derive(Clone, Debug)]
pub struct Availability {
    /// The partitions that need each combination of quorums. A small ring has few combinations.
    partitions: BTreeMap<Vec<Quorum>, Vec<usize>>,
}

impl Availability {
    /// Collects the quorums of the ring's current lists.
    #[must_use]
    pub fn of(ring: &Ring) -> Self {
        let mut partitions: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (partition, placement) in ring.partitions.iter().enumerate() {
            partitions.entry(quorums(ring, placement)).or_default().push(partition);
        }
        Self { partitions }
    }

    /// Returns the partitions that lack a quorum while the members in `down` are down, in no particular order. Members whose data is
    /// destroyed are always down.
    pub fn without_quorum(&self, down: &BTreeSet<MemberIndex>) -> impl Iterator<Item = usize> {
        let is_lost =
            |(list, needed): &Quorum| list.iter().filter(|member| !down.contains(member)).count() < *needed;
        let lost = self.partitions.iter().filter(move |(quorums, _)| quorums.iter().any(is_lost));
        lost.flat_map(|(_, partitions)| partitions.iter().copied())
    }
}

fn quorums(ring: &Ring, placement: &Placement) -> Vec<Quorum> {
    let serving = &placement.preference;
    let (r, w) = ring.quorums.for_list(serving.len());
    // A transaction needs a majority of each list that must accept it, which includes the pending list of a moving partition.
    let accepting = ReplicaLists::of(ring, placement).accepting.into_iter();
    let mut quorums: Vec<Quorum> = accepting.map(|quorum| (quorum.list, quorum.required)).collect();
    quorums.push((serving.clone(), r.max(w).min(serving.len())));
    for (list, _) in &mut quorums {
        list.retain(|&member| !ring.is_gone(member));
        list.sort_unstable();
    }
    quorums.dedup();
    quorums
}
