//! Decides when the ring learns on which hosts its members run.
//!
//! A changed host in the ring reassigns partitions. The ring therefore keeps its members' old hosts until partitions are reassigned
//! anyway, or until replicas share a host although they need not.

use super::{Desired, Observed};
use dynamo::moves::{self, DesiredMember, DesiredRing};
use dynamo::preference;
use dynamo::ring::{Member, MemberState, Ring};

/// How long pods must have been on their hosts before data moves because of it. A pod that a drain displaces often moves again.
pub const HOST_SETTLING_SECONDS: u64 = 5 * 60;

/// Where a pod runs. A pod that is missing or unscheduled has the location at which it last ran.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The name of the host.
    pub host: String,
    /// The zone of the host, if known.
    pub zone: Option<String>,
    /// For how long the pod has been on the host. Zero if it is no longer there.
    pub seconds: u64,
    /// Whether the host is known to accept new pods, and so is not being drained.
    pub is_schedulable: bool,
    /// Whether the host is cordoned, or has one of the taints that announce its removal.
    pub is_departing: bool,
}

/// Returns whether the ring's replicas were assigned with regard to hosts.
#[must_use]
pub fn spreads_over_hosts(ring: &Ring) -> bool {
    ring.members.iter().any(|member| member.host.is_some() && member.state != MemberState::Leaving)
}

/// Returns whether the ring's target spreads the replicas over the pods' current hosts as well as a new target would.
#[must_use]
pub fn is_spread_over_hosts(observed: &Observed, ring: &Ring) -> bool {
    let locate = |member: &Member| Member {
        host: host_of(observed, &member.name).or_else(|| member.host.clone()),
        ..member.clone()
    };
    let located = Ring { members: ring.members.iter().map(locate).collect(), ..Ring::default() };
    located.members == ring.members
        || preference::are_spread(&moves::target_lists(ring), ring.quorums.n.into(), &|index| {
            located.location_of(index)
        })
}

/// Sets the hosts of the first ring's members.
pub(super) fn for_new_ring(desired: &Desired, observed: &Observed, wanted_ring: DesiredRing) -> DesiredRing {
    with_hosts(observed, wanted_ring, desired.spreads_over_hosts, |_| false)
}

/// Updates the hosts of `wanted_ring`, which are those of `ring`, if that is due.
pub(super) fn update(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    wanted_ring: DesiredRing,
) -> DesiredRing {
    let spreads = desired.spreads_over_hosts;
    let is_due = spreads != spreads_over_hosts(ring)
        || moves::needs_new_target(ring, &wanted_ring)
        || (spreads && have_pods_settled(observed, ring) && !is_spread_over_hosts(observed, ring));
    let has_just_moved = |member: &DesiredMember| {
        ring.member_by_incarnation(member.incarnation)
            .is_some_and(|known| known.host.is_some() && known.state != MemberState::Leaving)
            && observed
                .locations
                .get(&member.name)
                .is_some_and(|location| location.seconds < HOST_SETTLING_SECONDS)
    };
    if is_due { with_hosts(observed, wanted_ring, spreads, has_just_moved) } else { wanted_ring }
}

fn with_hosts(
    observed: &Observed,
    mut wanted_ring: DesiredRing,
    spreads: bool,
    keeps_host: impl Fn(&DesiredMember) -> bool,
) -> DesiredRing {
    for member in &mut wanted_ring.members {
        let current = host_of(observed, &member.name).filter(|_| !keeps_host(member));
        member.host = current.or(member.host.take()).filter(|_| spreads);
    }
    wanted_ring
}

fn host_of(observed: &Observed, pod: &str) -> Option<String> {
    observed.locations.get(pod).map(|location| location.host.clone())
}

/// Returns whether no pod has recently arrived on a host to which a member has moved.
fn have_pods_settled(observed: &Observed, ring: &Ring) -> bool {
    let new_host =
        |member: &Member| host_of(observed, &member.name).filter(|host| member.host.as_ref() != Some(host));
    let new_hosts: Vec<String> = ring.members.iter().filter_map(new_host).collect();
    observed
        .locations
        .values()
        .all(|location| location.seconds >= HOST_SETTLING_SECONDS || !new_hosts.contains(&location.host))
}
