//! Keeps the pods spread over hosts and zones while their volumes are replaced.
//!
//! A *place* is a host or a zone. A place is *crowded* if it already has enough pods.
//!
//! The operator cannot predict the scheduler, so the [check](super::VolumeCheck) must find a place that is not
//! crowded. If a pod still lands in a crowded place, it gives up its empty volume and tries again.

use super::{Desired, Domain, Observed, Outage, Pod, can_spread};
use dynamo::availability::Availability;
use dynamo::ring::{Member, MemberState, Ring};
use std::collections::{BTreeMap, BTreeSet};

/// After this many discarded volumes, a node is rebuilt wherever it is.
const RETRIES_MAX: u32 = 3;

/// What must be remembered until the last volume is replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    /// Whether the replacements have started. The pods must stay spread if they were spread at the start, but not
    /// if they only become spread halfway through the replacements.
    pub has_started: bool,
    /// Whether the cluster must survive the loss of a host.
    pub over_hosts: bool,
    /// Whether the cluster must survive the loss of a zone.
    pub over_zones: bool,
    /// Number of empty volumes that were discarded for the current replacement.
    pub retries: u32,
    /// Seconds since a temporary node was first requested for the next replacement, until it joins.
    pub trial_seconds: Option<u64>,
    /// Whether the temporary node could not take the data.
    pub lacks_room: bool,
    /// Whether the volume with the ordinal after the last permanent pod belongs to a temporary node. Such a volume
    /// is deleted once that node has been removed.
    pub has_temporary_volume: bool,
}

/// The places in which a new volume must not be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Crowded {
    /// Names of hosts.
    pub hosts: BTreeSet<String>,
    /// Values of the label that `spec.zones` names.
    pub zones: BTreeSet<String>,
}

/// The hosts or the zones of the pods that stay in the cluster.
pub(super) struct Places<'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    domain: Domain,
}

impl<'a> Places<'a> {
    /// Returns the hosts and the zones.
    pub(super) fn all(desired: &'a Desired, observed: &'a Observed) -> [Self; 2] {
        [Domain::Host, Domain::Zone].map(|domain| Self { desired, observed, domain })
    }

    /// Whether the replacements in progress must keep the pods spread.
    pub(super) fn is_recorded(&self) -> bool {
        let Spread { over_hosts, over_zones, .. } = self.observed.migration.spread;
        self.is_relevant() && if self.domain == Domain::Host { over_hosts } else { over_zones }
    }

    /// Whether the next replacement must keep the pods spread. An evicted pod always needs a spare host, because
    /// its own host may only be rebooting.
    pub(super) fn is_required(&self) -> bool {
        let is_evicted = self.desired.rebuilds_after_eviction && !self.observed.migration.evicted.is_empty();
        let needs_spare = is_evicted && self.domain == Domain::Host;
        let starts_spread = !self.observed.migration.spread.has_started && self.survives(&self.counts(None));
        self.is_recorded() || (self.is_relevant() && (needs_spare || starts_spread))
    }

    fn is_relevant(&self) -> bool {
        let Desired { quorums, spreads_over_hosts, zones, .. } = *self.desired;
        quorums.tolerated_failures() > 0 && if self.domain == Domain::Host { spreads_over_hosts } else { zones }
    }

    /// Whether the cluster would survive the loss of any one place without the pod that has this ordinal.
    pub(super) fn survives_without(&self, ordinal: u32) -> bool {
        self.survives(&self.counts(Some(ordinal)))
    }

    /// Whether the place of a pod has no other pod that stays.
    pub(super) fn is_spare(&self, ordinal: u32) -> bool {
        self.of_pod(ordinal).is_some_and(|place| !self.counts(Some(ordinal)).contains_key(place))
    }

    fn of_member(&self, member: &'a Member) -> Option<&'a String> {
        if self.domain == Domain::Host { member.host.as_ref() } else { member.zone.as_ref() }
    }

    /// Returns where a pod runs, or last ran.
    fn of_pod(&self, ordinal: u32) -> Option<&'a String> {
        let name = self.desired.pod(ordinal);
        let current = match self.domain {
            Domain::Host => self.observed.locations.get(&name).map(|location| &location.host),
            _ => self.observed.pod(ordinal).and_then(|pod| pod.zone.as_ref()),
        };
        current
            .or_else(|| self.of_member(self.observed.ring()?.members.iter().find(|member| member.name == name)?))
    }

    fn counts(&self, except: Option<u32>) -> BTreeMap<&'a String, usize> {
        let mut counts = BTreeMap::new();
        let ordinals = (0..self.desired.permanent_replicas()).filter(|ordinal| Some(*ordinal) != except);
        ordinals
            .filter_map(|ordinal| self.of_pod(ordinal))
            .for_each(|place| *counts.entry(place).or_default() += 1);
        counts
    }

    /// Whether the replicas can be assigned to these pods so that any one place may fail.
    fn survives(&self, counts: &BTreeMap<&String, usize>) -> bool {
        can_spread(self.desired.quorums, counts.values().copied())
    }

    /// Returns the places that are crowded for a pod. In such a place, the pod would keep the cluster from
    /// surviving the loss of any one place, or would add no capacity. The pod's `old` place is never crowded.
    fn crowded(&self, ordinal: u32, old: Option<&String>) -> BTreeSet<String> {
        let others = self.counts(Some(ordinal));
        let quorums = self.desired.quorums;
        let fair_share =
            (self.desired.permanent_replicas() as usize * quorums.tolerated_failures()).div_ceil(quorums.n.into());
        let count_max = if self.survives(&others) { fair_share } else { quorums.tolerated_failures() };
        let crowded = others.into_iter().filter(|&(place, count)| count >= count_max && Some(place) != old);
        crowded.map(|(place, _)| place.clone()).collect()
    }
}

/// Returns the places that the next volume of a pod must avoid.
pub(super) fn crowded(desired: &Desired, observed: &Observed, ordinal: u32) -> Crowded {
    let [hosts, zones] = Places::all(desired, observed).map(|places| match places.is_required() {
        true => places.crowded(ordinal, places.of_pod(ordinal)),
        false => BTreeSet::new(),
    });
    Crowded { hosts, zones }
}

/// Returns the hosts that are not spare, because an active member runs on them. Nodes that are being rebuilt do
/// not count, so that the pods of an evicted host may share one spare host.
pub(super) fn occupied_hosts(desired: &Desired, observed: &Observed, ring: &Ring) -> BTreeSet<String> {
    let [hosts, _] = Places::all(desired, observed);
    let is_settled = |pod: &&Pod| {
        let member = pod.serving().and_then(|node| ring.member_by_incarnation(node.incarnation));
        hosts.is_relevant() && member.is_some_and(|member| member.state == MemberState::Active)
    };
    observed.pods.iter().filter(is_settled).filter_map(|pod| hosts.of_pod(pod.ordinal)).cloned().collect()
}

/// Returns a pod whose new volume is in a crowded place, and is still empty. Returns `None` while some partition
/// has no quorum, because any place will do in an outage.
pub(super) fn pod_to_retry<'a>(desired: &Desired, observed: &'a Observed, ring: &Ring) -> Option<&'a Pod> {
    let is_crowded = |pod: &&Pod| {
        let is_empty = pod.serving().is_some_and(|node| {
            ring.member_by_incarnation(node.incarnation).is_none()
                && node.status.bytes == 0
                && node.status.hints == 0
        });
        let predecessor = ring.members.iter().find(|member| member.name == pod.name && !member.gone);
        let Some(predecessor) = predecessor.filter(|_| is_empty && !pod.terminating) else { return false };
        Places::all(desired, observed).iter().filter(|places| places.is_recorded()).any(|places| {
            let crowded = places.crowded(pod.ordinal, places.of_member(predecessor));
            places.of_pod(pod.ordinal).is_some_and(|place| crowded.contains(place))
        })
    };
    let is_available =
        || Outage::of(observed, ring).without_quorum(&Availability::of(ring), &BTreeSet::new()) == 0;
    observed
        .pods
        .iter()
        .find(is_crowded)
        .filter(|_| observed.migration.spread.retries < RETRIES_MAX && is_available())
}

/// If the pods must stay spread, returns a host or zone that has too many of them, such as "host a".
pub(super) fn overcrowded(desired: &Desired, observed: &Observed) -> Option<String> {
    Places::all(desired, observed).iter().filter(|places| places.is_recorded()).find_map(|places| {
        let counts = Some(places.counts(None)).filter(|counts| !places.survives(counts))?;
        let (place, _) = counts.into_iter().find(|(_, count)| *count > desired.quorums.tolerated_failures())?;
        Some(format!("{} {place}", places.domain.noun()))
    })
}
