//! The progress of a rebalance, computed from the ring document alone.
//!
//! Each partition has a preference list: the members that store it. A rebalance moves each partition to the list that follows
//! from the ring's *target*, the desired assignment of partitions to owners. A move has two phases. While it is *filling*, the new
//! replicas copy the data, and reads use the old list. While it is *retiring*, reads use the new list, but the old list has not
//! been dropped yet.

use super::membership;
use crate::preference::MemberIndex;
use crate::ring::{Phase, Ring, same_set};
use std::collections::BTreeMap;

/// Rebalance counters of a ring document, for status and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Total number of partitions.
    pub partitions: usize,
    /// Number of partitions that have not finished moving to the target: waiting to move, filling or retiring.
    pub left: usize,
    /// Number of partitions in the filling phase.
    pub filling: usize,
    /// Number of partitions in the retiring phase.
    pub retiring: usize,
    /// Number of remaining replica moves. Each is one partition copied to one new replica.
    pub replica_moves_left: usize,
}

/// Computes the progress of the ring's rebalance.
#[must_use]
pub fn progress(ring: &Ring) -> Progress {
    let mut progress = Progress { partitions: ring.partitions.len(), ..Progress::default() };
    for (placement, target_list) in ring.partitions.iter().zip(membership::target_lists(ring)) {
        let phase = placement.pending.as_ref().map(|pending| pending.phase);
        progress.filling += usize::from(phase == Some(Phase::Filling));
        progress.retiring += usize::from(phase == Some(Phase::Retiring));
        progress.replica_moves_left +=
            target_list.iter().filter(|member| !placement.preference.contains(member)).count();
        let is_at_target = same_set(&target_list, &placement.preference);
        progress.left += usize::from(!is_at_target || phase.is_some());
    }
    progress
}

/// Returns the number of partition replicas that each member will store once no partition is moving. Members that will store none
/// are omitted.
#[must_use]
pub fn target_replicas(ring: &Ring) -> BTreeMap<MemberIndex, usize> {
    let mut replicas = BTreeMap::new();
    for member in membership::target_lists(ring).into_iter().flatten() {
        *replicas.entry(member).or_default() += 1;
    }
    replicas
}
