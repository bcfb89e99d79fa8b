//! The progress of a rebalance, computed from the ring document alone.

use super::membership;
use crate::preference::MemberIndex;
use crate::ring::{Phase, Ring, same_set};
use std::collections::BTreeMap;

/// Rebalance counters of a ring document, for status and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of partitions Q.
    pub partitions: usize,
    /// Number of partitions whose lists do not match the target yet, including those that are moving.
    pub left: usize,
    /// Number of partitions whose new list is filling.
    pub filling: usize,
    /// Number of partitions whose old list is retiring.
    pub retiring: usize,
    /// Number of remaining replica moves. Each is one partition copied to one new replica.
    pub replica_moves_left: usize,
}

/// Computes the progress of the ring's rebalance.
#[must_use]
pub fn progress(ring: &Ring) -> Progress {
    let target_lists =
        ring.target.as_ref().map(|target| membership::lists(ring, &target.owners, usize::from(ring.quorums.n)));
    let mut progress = Progress {
        partitions: ring.partitions.len(),
        replica_moves_left: incoming_replicas(ring).values().sum(),
        ..Progress::default()
    };
    for (partition, placement) in ring.partitions.iter().enumerate() {
        let phase = placement.pending.as_ref().map(|pending| pending.phase);
        progress.filling += usize::from(phase == Some(Phase::Filling));
        progress.retiring += usize::from(phase == Some(Phase::Retiring));
        let list = target_lists.as_ref().and_then(|lists| lists.get(partition));
        let is_at_target = list.is_none_or(|list| same_set(list, &placement.preference));
        progress.left += usize::from(!is_at_target || phase.is_some());
    }
    progress
}

/// Returns the number of partition replicas that each member must still receive to reach the target. Members that receive none
/// are omitted.
#[must_use]
pub fn incoming_replicas(ring: &Ring) -> BTreeMap<MemberIndex, usize> {
    let mut incoming_replicas = BTreeMap::new();
    let Some(target) = &ring.target else { return incoming_replicas };
    let target_lists = membership::lists(ring, &target.owners, usize::from(ring.quorums.n));
    for (placement, list) in ring.partitions.iter().zip(&target_lists) {
        for index in list.iter().filter(|index| !placement.preference.contains(index)) {
            *incoming_replicas.entry(*index).or_default() += 1;
        }
    }
    incoming_replicas
}
