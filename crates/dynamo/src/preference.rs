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
//! is then still short, the zones whose next member comes first in the walk contribute one extra member each.
//!
//! Hosts are a second level: a list takes as few members as possible from any one host. Without zones, or with a single zone, each
//! host counts as a zone. A member whose location is unknown shares neither a zone nor a host with any other.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Identifies a member within the ring. The index does not change for as long as the member is in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberIndex(pub u16);

/// Some members, such as the replicas of a key. Up to eight need no allocation.
pub type Members = smallvec::SmallVec<MemberIndex, 8>;

impl fmt::Display for MemberIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Failure domain of a member as a small number; `None` when it is unknown.
pub type Zone = Option<u16>;

/// The failure domains of a member. Members share a zone or a host if they have the same number for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The member's zone.
    pub zone: Zone,
    /// The member's host; `None` when it is unknown.
    pub host: Option<u16>,
}

impl From<Zone> for Location {
    fn from(zone: Zone) -> Self {
        Self { zone, host: None }
    }
}

/// What the walk does with the owner of a partition that it visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// The owner is added to the list.
    Taken,
    /// The owner is skipped, because it is already in the list.
    SameMember,
    /// The owner is skipped, because its host already has its share of the list.
    SameHost,
    /// The owner is skipped, because its zone already has its share of the list.
    SameZone,
}

/// Returns the preference list of each partition: n distinct members clockwise from it, or all members if there are fewer.
///
/// `owners` has the owner of each partition. Each list is in clockwise order and starts with the owner of its partition.
#[must_use]
pub fn preference_lists(
    owners: &[MemberIndex],
    n: usize,
    location_of: &dyn Fn(MemberIndex) -> Location,
) -> Vec<Vec<MemberIndex>> {
    let (members, rule) = rule_for(owners, n, location_of);
    let owners = dense_ids(&members, owners);
    let mut list = Vec::new();
    let lists = (0..owners.len()).map(|partition| {
        rule.walk(&owners, partition, &mut list);
        list.iter().map(|&id| members[id as usize]).collect()
    });
    lists.collect()
}

/// Explains the walk that yields the `preference` list of `partition`. Returns the owner of each visited partition, starting with
/// `partition`, and whether it was taken. While partitions move, a list need not follow from the owners. The result is then `None`.
#[must_use]
pub fn explain(
    owners: &[MemberIndex],
    partition: u32,
    preference: &[MemberIndex],
    location_of: &dyn Fn(MemberIndex) -> Location,
) -> Option<Vec<(MemberIndex, Visit)>> {
    let (members, rule) = rule_for(owners, preference.len(), location_of);
    let walk: Vec<MemberIndex> = clockwise(owners, partition).collect();
    let mut list = Vec::new();
    let visited = rule.walk(&dense_ids(&members, &walk), 0, &mut list);
    if list != dense_ids(&members, preference) {
        return None;
    }
    let mut taken = 0;
    let visits = walk[..visited].iter().map(|&owner| {
        let listed = &preference[..taken];
        let host = location_of(owner).host;
        let visit = if listed.contains(&owner) {
            Visit::SameMember
        } else if preference.contains(&owner) {
            taken += 1;
            Visit::Taken
        } else if host.is_some() && listed.iter().any(|&other| location_of(other).host == host) {
            Visit::SameHost
        } else {
            Visit::SameZone
        };
        (owner, visit)
    });
    Some(visits.collect())
}

/// Returns whether `lists` of `n` members are spread over zones and hosts as well as the walk would spread them.
#[must_use]
pub fn are_spread(lists: &[Vec<MemberIndex>], n: usize, location_of: &dyn Fn(MemberIndex) -> Location) -> bool {
    let (members, rule) = rule_for(&lists.concat(), n, location_of);
    let mut taken = Vec::new();
    lists.iter().all(|list| {
        rule.walk(&dense_ids(&members, list), 0, &mut taken);
        taken.len() == rule.n
    })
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

/// Returns the distinct `owners`, indexed by [`DenseId`], and the rule for lists of `n` of them.
fn rule_for(
    owners: &[MemberIndex],
    n: usize,
    location_of: &dyn Fn(MemberIndex) -> Location,
) -> (Vec<MemberIndex>, ZoneRule) {
    let members: Vec<MemberIndex> = owners.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    let locations: Vec<Location> = members.iter().map(|&member| location_of(member)).collect();
    (members, ZoneRule::new(&locations, &|_| true, n))
}

fn dense_ids(members: &[MemberIndex], list: &[MemberIndex]) -> Vec<DenseId> {
    list.iter().map(|member| members.binary_search(member).map_or(UNOWNED, |id| id as DenseId)).collect()
}

/// The rule for how many members a list takes from each zone and host.
#[derive(Clone, Debug)]
pub(crate) struct ZoneRule {
    /// Length of a list: n, or the number of members if there are fewer.
    pub(crate) n: usize,
    /// The zone of each member, indexed by [`DenseId`]. Zones are numbered consecutively from 0.
    pub(crate) zone: Vec<usize>,
    /// The host of each member, numbered in the same way. A host is in one zone.
    pub(crate) host: Vec<usize>,
    /// A host contributes at most this many members.
    pub(crate) per_host: usize,
    /// The number of members that each zone can contribute, given `per_host`.
    pub(crate) zone_sizes: Vec<usize>,
    /// Every zone contributes this many members, or as many as it can.
    pub(crate) per_zone: usize,
    /// Number of members still needed after every zone has contributed `per_zone`. Each comes from a different zone.
    pub(crate) extras: usize,
}

impl ZoneRule {
    /// Creates the rule for lists of `n` members. `locations` is indexed by [`DenseId`]. Only members for which `owns_partitions` is
    /// true are counted.
    pub(crate) fn new(locations: &[Location], owns_partitions: &dyn Fn(usize) -> bool, n: usize) -> Self {
        let owners: Vec<usize> = (0..locations.len()).filter(|&id| owns_partitions(id)).collect();
        let (zone, host) = number_domains(locations, &owners);
        let n = n.min(owners.len());
        let with_host_limit = |per_host| Self::with_host_limit(zone.clone(), host.clone(), &owners, n, per_host);
        let unlimited = with_host_limit(n);
        // Spreading over hosts must not give a majority to a zone with many hosts, if the zones alone would avoid that.
        let is_usable = |rule: &Self| {
            rule.zone_sizes.iter().sum::<usize>() >= n && (rule.survives_a_zone() || !unlimited.survives_a_zone())
        };
        (1..n).map(with_host_limit).find(is_usable).unwrap_or(unlimited)
    }

    fn with_host_limit(zone: Vec<usize>, host: Vec<usize>, owners: &[usize], n: usize, per_host: usize) -> Self {
        let mut zone_sizes = vec![0; zone.iter().max().map_or(0, |last| last + 1)];
        let mut host_sizes = vec![0; host.len()];
        for &id in owners {
            host_sizes[host[id]] += 1;
            zone_sizes[zone[id]] += usize::from(host_sizes[host[id]] <= per_host);
        }
        let members_taken = |per_zone: usize| zone_sizes.iter().map(|&size| per_zone.min(size)).sum::<usize>();
        let is_last = |&per_zone: &usize| members_taken(per_zone) == n || members_taken(per_zone + 1) > n;
        let per_zone = (0..n).find(is_last).unwrap_or(n);
        let extras = n - members_taken(per_zone);
        Self { n, zone, host, per_host, zone_sizes, per_zone, extras }
    }

    /// Returns whether every list keeps a majority without any one zone.
    fn survives_a_zone(&self) -> bool {
        2 * (self.per_zone + usize::from(self.extras > 0)) < self.n
    }

    /// Walks from `partition` and writes the preference list to `list`. Returns the number of partitions visited.
    ///
    /// One pass is enough, and preserves clockwise order: whether a member is taken depends only on how many members of its zone
    /// and host are already in the list, and on how many `extras` remain.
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
            let shares_host = |id: &&DenseId| self.host[**id as usize] == self.host[owner as usize];
            if taken_from_zone > 0 && list.iter().filter(shares_host).count() == self.per_host {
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

/// Returns the zone number and the host number of each member. Hosts are ignored if all `owners` share one. Otherwise, a member's
/// host replaces a zone that is unknown, or that all `owners` share.
fn number_domains(locations: &[Location], owners: &[usize]) -> (Vec<usize>, Vec<usize>) {
    let varies = |domain: fn(&Location) -> Option<u16>| {
        owners.windows(2).any(|pair| domain(&locations[pair[0]]) != domain(&locations[pair[1]]))
    };
    let has_zones = varies(|location| location.zone);
    let has_hosts = varies(|location| location.host);
    let zones = locations.iter().map(|location| match location.host {
        Some(host) if has_hosts && !(has_zones && location.zone.is_some()) => Some((None, Some(host))),
        _ => location.zone.map(|zone| (Some(zone), None)),
    });
    let zone = number(zones.collect());
    let hosts =
        locations.iter().zip(&zone).map(|(location, &zone)| Some((zone, location.host.filter(|_| has_hosts)?)));
    let host = number(hosts.collect());
    (zone, host)
}

/// Numbers failure domains densely: the known ones in ascending order, then one for each member whose domain is unknown.
fn number<Domain: Copy + Ord>(domains: Vec<Option<Domain>>) -> Vec<usize> {
    let known: BTreeSet<Domain> = domains.iter().copied().flatten().collect();
    let numbers: BTreeMap<Domain, usize> = known.into_iter().zip(0..).collect();
    let mut unused = numbers.len()..;
    domains.iter().filter_map(|domain| domain.map(|domain| numbers[&domain]).or_else(|| unused.next())).collect()
}

/// Returns the owner of each partition, in clockwise order from `partition`.
fn clockwise(owners: &[MemberIndex], partition: u32) -> impl Iterator<Item = MemberIndex> {
    let start = partition as usize % owners.len().max(1);
    owners[start..].iter().chain(&owners[..start]).copied()
}
