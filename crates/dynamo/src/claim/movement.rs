//! A lower bound on the number of replicas that a rebalance must move.
//!
//! The ring has `q` partitions. Each has one owner, and a preference *list* of the n members that store it. A member's *load* is
//! the number of lists that contain it. A *move* copies one partition to one new member.

use super::shares::FairShares;
use crate::preference::DenseId;

/// Returns a lower bound on the moves from the current `lists` to any balanced placement. `lists` must omit leaving members. A
/// `DenseId` is a member's index in `fair`, which describes the fair load of each member and zone.
///
/// A placement gives every partition n distinct members (all members if there are fewer), spread over the zones as `fair.rule`
/// requires. It is balanced if every member's load is between n·⌊f⌋ and n·⌈f⌉, where f is the number of partitions that the member
/// would ideally own. The result is the larger of [`member_deficit`] and [`list_deficit`]. Each move reduces each deficit by at
/// most one, so no placement needs fewer moves.
pub(super) fn replica_moves_min(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    member_deficit(fair, lists).max(list_deficit(fair, lists))
}

/// Returns the minimum, over all balanced placements, of Σ max(0, new load − current load) over all members.
///
/// The replicas are assigned in three steps: up to each member's minimum load, then up to each zone's minimum, and then all that
/// remain. A replica is *free* if it does not raise a member above its current load. Every other replica costs a move, so each step
/// assigns free replicas first. This greedy choice is optimal, because no two zones compete for the same member.
fn member_deficit(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    let mut current_load = vec![0; fair.load.len()];
    lists.iter().flatten().for_each(|&id| current_load[id as usize] += 1);
    let load_min = |member: usize| fair.load_min(member);
    let mut deficit: usize =
        (0..current_load.len()).map(|member| load_min(member).saturating_sub(current_load[member])).sum();
    let mut unassigned = fair.rule.n * fair.q;
    let mut free_left = 0;
    for (members, &(zone_min, zone_max)) in fair.zones.iter().zip(&fair.zone_bounds) {
        let members_min: usize = members.iter().map(|&member| load_min(member)).sum();
        let free: usize = members
            .iter()
            .map(|&member| fair.load_max(member).min(current_load[member]).saturating_sub(load_min(member)))
            .sum();
        // Replicas that the zone must store beyond its members' minimum loads. Each one that is not free costs a move.
        let required = zone_min.saturating_sub(members_min);
        deficit += required.saturating_sub(free);
        unassigned -= members_min + required;
        // The zone's remaining free replicas, within its maximum, are available for the third step.
        free_left += free.min(zone_max - members_min).saturating_sub(required);
    }
    deficit + unassigned.saturating_sub(free_left)
}

/// Returns the total number of vacancies in the lists, after each list has dropped the members that violate the rule for zones.
fn list_deficit(fair: &FairShares, lists: &[Vec<DenseId>]) -> usize {
    let mut staying = Vec::new();
    let deficit = |list: &Vec<DenseId>| {
        // Scan the list from position 0, and collect the members that the rule for zones allows.
        fair.rule.walk(list, 0, &mut staying);
        fair.rule.n - staying.len()
    };
    lists.iter().map(deficit).sum()
}
