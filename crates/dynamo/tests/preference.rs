//! Tests preference lists and fallbacks against a naive implementation of their definition.
//!
//! `owners` has the owner of each partition of the ring. The preference list of a partition consists of the n members that
//! replicate it. They are chosen on the *walk*: the sequence of distinct owners clockwise from that partition.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that panics has failed, as it should")]

use dynamo::preference::{self, Location, MemberIndex, Visit, Zone, explain, fallbacks};
use proptest::prelude::*;

fn members(indices: &[u16]) -> Vec<MemberIndex> {
    indices.iter().copied().map(MemberIndex).collect()
}

fn preference_lists(
    owners: &[MemberIndex],
    n: usize,
    zone_of: &dyn Fn(MemberIndex) -> Zone,
) -> Vec<Vec<MemberIndex>> {
    preference::preference_lists(owners, n, &|member| zone_of(member).into())
}

/// Places each member in the zone of its hundreds digit, and on the host of its first two digits.
fn by_digits(member: MemberIndex) -> Location {
    Location { zone: Some(member.0 / 100), host: Some(member.0 / 10) }
}

fn preference_list(
    owners: &[MemberIndex],
    partition: usize,
    n: usize,
    zone_of: &dyn Fn(MemberIndex) -> Zone,
) -> Vec<MemberIndex> {
    preference_lists(owners, n, zone_of).swap_remove(partition)
}

fn no_zones(_: MemberIndex) -> Zone {
    None
}

/// Builds the list one member at a time. Each step considers the unlisted members whose zone has the fewest members in the list so
/// far, and takes the first of them on the walk.
fn naive_list(
    owners: &[MemberIndex],
    partition: usize,
    n: usize,
    zone_of: &dyn Fn(MemberIndex) -> Zone,
) -> Vec<MemberIndex> {
    let mut walk: Vec<MemberIndex> = Vec::new();
    for step in 0..owners.len() {
        let owner = owners[(partition + step) % owners.len()];
        if !walk.contains(&owner) {
            walk.push(owner);
        }
    }
    let mut list: Vec<MemberIndex> = Vec::new();
    while list.len() < n && list.len() < walk.len() {
        let listed_in_same_zone = |member: &MemberIndex| {
            list.iter().filter(|other| zone_of(**other).is_some() && zone_of(**other) == zone_of(*member)).count()
        };
        let unlisted: Vec<MemberIndex> = walk.iter().copied().filter(|member| !list.contains(member)).collect();
        let fewest = unlisted.iter().map(listed_in_same_zone).min().unwrap();
        list.push(unlisted.into_iter().find(|member| listed_in_same_zone(member) == fewest).unwrap());
    }
    // Return the chosen members in clockwise order.
    walk.retain(|member| list.contains(member));
    walk
}

#[test]
fn walk_skips_members_hosts_and_zones_that_have_their_share() {
    use Visit::{SameHost, SameMember, SameZone, Taken};
    let owners = members(&[110, 110, 111, 120, 130, 210, 220]);
    let list = preference::preference_lists(&owners, 3, &by_digits).swap_remove(0);
    assert_eq!(list, members(&[110, 120, 210]));
    let visits = owners.iter().copied().zip([Taken, SameMember, SameHost, Taken, SameZone, Taken]);
    assert_eq!(explain(&owners, 0, &list, &by_digits), Some(visits.collect()));
    assert_eq!(explain(&owners, 0, &members(&[110, 120, 220]), &by_digits), None);
}

#[test]
fn hosts_are_shared_rather_than_giving_one_zone_a_majority() {
    let owners = members(&[310, 320, 330, 110, 111, 210, 211]);
    assert_eq!(preference::preference_lists(&owners, 5, &by_digits)[0], members(&[310, 320, 110, 111, 210]));
}

#[test]
fn lists_match_the_example_in_the_dynamo_paper() {
    // Members 0 to 4 are the nodes A to E, clockwise. Key K lies between A and B, so its three replicas are B, C and D. A key
    // between B and C is stored on C, D and E.
    let owners = members(&[0, 1, 2, 3, 4]);
    let [between_a_and_b, between_b_and_c] = [1, 2];
    assert_eq!(preference_list(&owners, between_a_and_b, 3, &no_zones), members(&[1, 2, 3]));
    assert_eq!(preference_list(&owners, between_b_and_c, 3, &no_zones), members(&[2, 3, 4]));
    // If B is down, the fallbacks are the next members on K's walk, in order.
    assert!(fallbacks(&owners, 1, &members(&[1, 2, 3])).eq(members(&[4, 0])));
}

#[test]
fn a_member_that_owns_several_partitions_is_listed_once() {
    let owners = members(&[0, 0, 1, 0, 1, 2]);
    assert_eq!(preference_list(&owners, 0, 3, &no_zones), members(&[0, 1, 2]));
    assert_eq!(preference_list(&owners, 5, 3, &no_zones), members(&[2, 0, 1]));
}

#[test]
fn every_zone_is_used_once_before_any_is_used_twice() {
    let owners = members(&[0, 1, 2, 3, 4, 5]);
    let three_zones_of_two = |member: MemberIndex| Some(member.0 / 2);
    assert_eq!(preference_list(&owners, 0, 3, &three_zones_of_two), members(&[0, 2, 4]));
    assert_eq!(preference_list(&owners, 1, 3, &three_zones_of_two), members(&[1, 2, 4]));
    assert_eq!(
        preference_list(&owners, 0, 4, &three_zones_of_two),
        members(&[0, 1, 2, 4]),
        "one member of each zone, then the nearest remaining member"
    );
    let two_zones_of_three = |member: MemberIndex| Some(member.0 / 3);
    assert_eq!(preference_list(&owners, 0, 3, &two_zones_of_three), members(&[0, 1, 3]));
    assert_eq!(preference_list(&owners, 0, 5, &two_zones_of_three), members(&[0, 1, 2, 3, 4]));
}

#[test]
fn a_zone_with_too_few_members_does_not_shorten_the_list() {
    let owners = members(&[0, 1, 2, 3]);
    let member_3_in_own_zone = |member: MemberIndex| Some(u16::from(member.0 == 3));
    assert_eq!(preference_list(&owners, 0, 3, &member_3_in_own_zone), members(&[0, 1, 3]));
    assert_eq!(preference_list(&owners, 0, 4, &member_3_in_own_zone), members(&[0, 1, 2, 3]));
}

#[test]
fn empty_ring_or_zero_replicas_yield_empty_lists() {
    assert!(preference_lists(&[], 3, &no_zones).is_empty());
    assert!(preference_list(&members(&[0, 1]), 0, 0, &no_zones).is_empty());
    assert_eq!(fallbacks(&[], 7, &[]).count(), 0);
}

prop_compose! {
    /// Generates the owners of up to 64 partitions, and an optional zone for each of twelve members.
    fn rings()(
        owners in proptest::collection::vec(0_u16..12, 1..64),
        zones in proptest::collection::vec(proptest::option::weighted(0.8, 0_u16..5), 12),
    ) -> (Vec<MemberIndex>, Vec<Zone>) {
        (members(&owners), zones)
    }
}

proptest! {
    #[test]
    fn lists_match_the_naive_definition((owners, zones) in rings(), n in 0_usize..9) {
        let zone_of = |member: MemberIndex| zones[usize::from(member.0)];
        let all = preference_lists(&owners, n, &zone_of);
        for (partition, list) in all.iter().enumerate() {
            prop_assert_eq!(list, &naive_list(&owners, partition, n, &zone_of));
            prop_assert!(n == 0 || list[0] == owners[partition], "the owner comes first");
        }
    }

    #[test]
    fn longer_list_contains_all_members_of_shorter_one((owners, zones) in rings(), n in 1_usize..8) {
        let zone_of = |member: MemberIndex| zones[usize::from(member.0)];
        let (shorter, longer) =
            (preference_lists(&owners, n, &zone_of), preference_lists(&owners, n + 1, &zone_of));
        for (shorter, longer) in shorter.iter().zip(&longer) {
            prop_assert!(shorter.iter().all(|member| longer.contains(member)));
        }
    }

    #[test]
    fn fallbacks_are_all_other_members_in_clockwise_order((owners, zones) in rings(), n in 1_usize..5) {
        let zone_of = |member: MemberIndex| zones[usize::from(member.0)];
        for (partition, list) in preference_lists(&owners, n, &zone_of).iter().enumerate() {
            let fallbacks: Vec<MemberIndex> = fallbacks(&owners, partition as u32, list).collect();
            let mut other_members = naive_list(&owners, partition, usize::MAX, &no_zones);
            other_members.retain(|member| !list.contains(member));
            prop_assert_eq!(fallbacks, other_members);
        }
    }
}
