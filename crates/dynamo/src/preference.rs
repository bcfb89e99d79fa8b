//! Preference lists: the replicas of a partition. Each partition has one *owner*, and the list is found by a clockwise *walk* of
//! the ring.
//!
//! The walk starts at a partition and takes the owner of each partition that it visits. It skips members that are already in the
//! list (Dynamo, `DeCandia` et al., SOSP 2007, §4.3: the list "skips positions in the ring" so that it contains distinct physical
//! nodes). It also skips zones that are already in the list while other zones remain, as Cassandra's `NetworkTopologyStrategy`
//! does with racks. The fallbacks are all other owners, in clockwise order from the partition (Dynamo §4.6).
//!
//! If there are fewer zones than replicas, the zones are used evenly: with two zones, the members are split 2 + 1 for n = 3, and
//! 3 + 2 for n = 5. In general, every zone contributes `per_zone` members, or all its members if it has fewer. If the list
//! is then still short, the zones whose next member comes first in the walk contribute one extra member each. A member with an
//! unknown zone counts as a zone of its own, because nothing indicates that it shares a failure domain.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Identifies a member within the ring. The index does not change for as long as the member is in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberIndex(pub u16);

impl fmt::Display for MemberIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Failure domain of a member as a small number; `None` when it is unknown.
pub type Zone = Option<u16>;

/// Returns the preference list of each partition: n distinct members clockwise from it, or all members if there are fewer.
///
/// `owners` has the owner of each partition. Each list is in clockwise order and starts with the owner of its partition.
#[must_use]
pub fn preference_lists(
    owners: &[MemberIndex],
    n: usize,
    zone_of: &dyn Fn(MemberIndex) -> Zone,
) -> Vec<Vec<MemberIndex>> {
    let members: Vec<MemberIndex> = owners.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    let zones: Vec<Zone> = members.iter().map(|&member| zone_of(member)).collect();
    let dense_id = |owner: &MemberIndex| members.binary_search(owner).map_or(UNOWNED, |id| id as DenseId);
    let (owners, rule): (Vec<DenseId>, _) =
        (owners.iter().map(dense_id).collect(), ZoneRule::new(&zones, &|_| true, n));
    let mut list = Vec::new();
    let lists = (0..owners.len()).map(|partition| {
        rule.walk(&owners, partition, &mut list);
        list.iter().map(|&id| members[id as usize]).collect()
    });
    lists.collect()
}

/// Returns the members that may substitute for an unreachable replica of `partition`, nearest first. These are all owners that are
/// not in `preference`, without duplicates.
pub fn fallbacks(
    owners: &[MemberIndex],
    partition: u32,
    preference: &[MemberIndex],
) -> impl Iterator<Item = MemberIndex> {
    let mut seen: BTreeSet<MemberIndex> = preference.iter().copied().collect();
    clockwise(owners, partition).filter(move |&owner| seen.insert(owner))
}

/// A dense, zero-based member number, so that vectors can be used instead of maps.
pub(crate) type DenseId = u32;

/// The [`DenseId`] that marks a partition without an owner. The walk skips such partitions.
pub(crate) const UNOWNED: DenseId = DenseId::MAX;

/// The rule for how many members a list takes from each zone.
#[derive(Clone, Debug)]
pub(crate) struct ZoneRule {
    /// Length of a list: n, or the number of members if there are fewer.
    pub(crate) n: usize,
    /// The zone of each member, indexed by [`DenseId`]. Zones are numbered consecutively from 0.
    pub(crate) zone: Vec<usize>,
    /// Every zone contributes this many members, or all its members if it has fewer.
    pub(crate) per_zone: usize,
    /// Number of members still needed after every zone has contributed `per_zone`. Each comes from a different zone.
    pub(crate) extras: usize,
}

impl ZoneRule {
    /// Creates the rule for lists of `n` members. `zones` has the zone of each member, indexed by [`DenseId`]. Only members for
    /// which `owns_partitions` is true are counted.
    pub(crate) fn new(zones: &[Zone], owns_partitions: &dyn Fn(usize) -> bool, n: usize) -> Self {
        let (zone, zone_count) = number_zones(zones);
        let mut zone_sizes = vec![0; zone_count];
        for (id, &zone) in zone.iter().enumerate() {
            zone_sizes[zone] += usize::from(owns_partitions(id));
        }
        let n = n.min(zone_sizes.iter().sum());
        let members_taken = |per_zone: usize| zone_sizes.iter().map(|&size| per_zone.min(size)).sum::<usize>();
        let mut per_zone = 0;
        while members_taken(per_zone) < n && members_taken(per_zone + 1) <= n {
            per_zone += 1;
        }
        let extras = n - members_taken(per_zone);
        Self { n, zone, per_zone, extras }
    }

    /// Walks from `partition` and writes the preference list to `list`. Returns the number of partitions visited.
    ///
    /// One pass is enough, and preserves clockwise order: whether a member is taken depends only on how many members of its zone
    /// are already in the list, and on how many `extras` remain.
    pub(crate) fn walk(&self, owners: &[DenseId], partition: usize, list: &mut Vec<DenseId>) -> usize {
        list.clear();
        if self.n == 0 {
            return 0;
        }
        let mut extras = self.extras;
        let mut at = partition;
        for step in 1..=owners.len() {
            let owner = owners[at];
            at = if at + 1 == owners.len() { 0 } else { at + 1 };
            if owner == UNOWNED || list.contains(&owner) {
                continue;
            }
            let zone = self.zone[owner as usize];
            let taken_from_zone = list.iter().filter(|&&id| self.zone[id as usize] == zone).count();
            if taken_from_zone > self.per_zone || (taken_from_zone == self.per_zone && extras == 0) {
                continue;
            }
            extras -= usize::from(taken_from_zone == self.per_zone);
            list.push(owner);
            if list.len() == self.n {
                return step;
            }
        }
        owners.len()
    }
}

/// Numbers the zones densely: known zones in ascending order, then one zone for each member whose zone is unknown. Returns the
/// zone of each member and the number of zones.
pub(crate) fn number_zones(zones: &[Zone]) -> (Vec<usize>, usize) {
    let known: BTreeSet<u16> = zones.iter().copied().flatten().collect();
    let numbers: BTreeMap<u16, usize> = known.iter().enumerate().map(|(number, &zone)| (zone, number)).collect();
    let mut next = numbers.len();
    let mut number = |zone: &Zone| match zone {
        Some(zone) => numbers[zone],
        None => {
            next += 1;
            next - 1
        }
    };
    let zone = zones.iter().map(&mut number).collect();
    (zone, next)
}

/// Returns the owner of each partition, in clockwise order from `partition`.
fn clockwise(owners: &[MemberIndex], partition: u32) -> impl Iterator<Item = MemberIndex> {
    let start = partition as usize % owners.len().max(1);
    owners[start..].iter().chain(&owners[..start]).copied()
}
