//! Decides when a *displaced* node is rebuilt elsewhere. A node is displaced if its pod cannot start on the host
//! of its local volume. Either that host is being removed, or the spec no longer allows the pod to run there.
//!
//! A cordon alone displaces no node: providers cordon a whole pool, and only an eviction shows which host is next.

use super::{Observed, Outage, Pod, tolerance};
use dynamo::availability::Availability;
use dynamo::ring::{Member, MemberState, Ring};
use std::collections::BTreeSet;

/// How long a rebuild waits for a drain to evict the other pods of the host. Once the rebuild has started, those
/// pods cannot be evicted until it ends.
const EVICTION_SECONDS_MAX: u64 = 30;

/// Returns the host of a displaced pod's volume.
pub(super) fn host<'a>(observed: &'a Observed, pod: &Pod) -> Option<&'a String> {
    let migration = &observed.migration;
    let ordinal = &pod.ordinal;
    pod.unscheduled_seconds.and(migration.evicted.get(ordinal).or(migration.misplaced.get(ordinal)))
}

/// Returns the reason why a displaced pod may not give up its volume now, if any. Displaced pods of the same host
/// do not wait for each other.
pub(super) fn blocker(observed: &Observed, ring: &Ring, pod: &Pod) -> Option<String> {
    let own_host = host(observed, pod);
    let is_present = |member: &Member| {
        observed.pods.iter().any(|other| {
            let is_member = other.serving().is_some_and(|node| node.incarnation == member.incarnation);
            is_member && !other.terminating && !other.has_failed() && !observed.will_lose_volume(other)
        })
    };
    let is_excused = |member: &Member| {
        let shares_host = |other: &Pod| other.name == member.name && host(observed, other) == own_host;
        member.gone || observed.is_changing_volume(member) || observed.pods.iter().any(shares_host)
    };
    if let Some(absent) = ring.members.iter().find(|member| !is_present(member) && !is_excused(member)) {
        return Some(format!("waiting until {} is healthy", absent.name));
    }
    // Wait for the hints that are addressed to the sources of the rebuild. A write may exist only on this volume
    // and in such a hint, and the rebuild would not find it in the hint.
    let is_source = |id: &[u8]| {
        let mut sources =
            ring.members.iter().filter(|member| member.state != MemberState::Joining && is_present(member));
        sources.any(|member| id == member.incarnation.as_bytes())
    };
    if let Some(holder) = observed.pods.iter().find(|pod| pod.has_hints_for(is_source))
        && observed.must_deliver_hints(ring)
    {
        return Some(format!("waiting until {} has delivered its hints", holder.name));
    }
    let lacks_quorum = ring.quorums.tolerated_failures() > 0
        && Outage::of(observed, ring).without_quorum(&Availability::of(ring), &BTreeSet::new()) > 0;
    let is_needed =
        ring.quorums.w < 2 || lacks_quorum || !tolerance::partitions_at_risk(ring, is_present).is_empty();
    is_needed
        .then(|| format!("{} may have the only copy of some writes, so it must run on its host again", pod.name))
}

/// Whether a pod was just evicted, and the other pods of its host are about to follow.
pub(super) fn is_drain_in_progress(observed: &Observed, pod: &Pod) -> bool {
    let host_of = |pod: &Pod| observed.locations.get(&pod.name).filter(|at| at.is_departing).map(|at| &at.host);
    let is_next = |other: &Pod| other.running && host_of(other) == host_of(pod);
    pod.unscheduled_seconds < Some(EVICTION_SECONDS_MAX)
        && host_of(pod).is_some()
        && observed.pods.iter().any(is_next)
}
