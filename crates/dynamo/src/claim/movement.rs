//! A lower bound on the number of replicas that a change of owners must move.

use super::shares::FairShares;
use crate::preference::DenseId;

/// Returns a lower bound on the replica moves from `lists`, which contain only desired members, to any balanced placement.
///
/// A placement gives every partition n distinct members (all members if there are fewer), spread over as many zones as the walk
/// would use. It is balanced if every member is in at least n·⌊f⌋ and at most n·⌈f⌉ lists, where f is the member's fair share of
/// owned partitions. The result is the larger of two deficits:
///
/// * The members' deficit: Σ max(0, t − held) over all members, minimised over the loads t that satisfy these bounds and those of
///   the zones.
/// * The lists' deficit: over all partitions, n minus the number of current members that may stay in the list together.
///
/// Each move reduces each deficit by at most one, so no placement needs fewer moves.
pub(super) fn replica_moves_min(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    member_deficit(fair, lists).max(list_deficit(fair, lists))
}

/// Returns the minimum of Σ max(0, t − held). The members' bounds are nested in those of their zones, and a replica costs nothing
/// until a member's load exceeds its current one, so assigning the free replicas first is optimal.
fn member_deficit(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    let mut held = vec![0; fair.load.len()];
    lists.iter().flatten().for_each(|&id| held[id as usize] += 1);
    let base = |member: usize| fair.load_min(member);
    let mut deficit: usize = (0..held.len()).map(|member| base(member).saturating_sub(held[member])).sum();
    let (mut missing, mut free_left) = (fair.rule.n * fair.q, 0);
    for (members, &(min, max)) in fair.zones.iter().zip(&fair.zone_bounds) {
        let sum: usize = members.iter().map(|&member| base(member)).sum();
        let free: usize = members
            .iter()
            .map(|&member| fair.load_max(member).min(held[member]).saturating_sub(base(member)))
            .sum();
        // Replicas that the zone must store beyond its members' minimum loads. Each one that is not free costs a move.
        let required = min.saturating_sub(sum);
        deficit += required.saturating_sub(free);
        missing -= sum + required;
        free_left += free.min(max - sum).saturating_sub(required);
    }
    deficit + missing.saturating_sub(free_left)
}

/// Returns the sum, over all partitions, of n minus the number of members that may stay in the list.
fn list_deficit(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    let mut staying = Vec::new();
    let deficit = |list: &Vec<DenseId>| {
        fair.rule.walk(list, 0, &mut staying);
        fair.rule.n - staying.len()
    };
    lists.iter().map(deficit).sum()
}
