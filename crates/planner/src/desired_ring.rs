//! Computes the desired ring: the members that should store the data. Partitions move until the published ring matches it.
//!
//! A pod that gets a new volume is a new member with the same name. A node is either *serving*, or in *quarantine* because it cannot
//! use its data. `Desired` is the cluster's spec. Functions append to `waiting` the reasons why the cluster cannot reach that spec
//! yet.

use super::{Desired, Observation, Observed, Pod, Quarantine, Reason, ServingNode, Workload};
use annulus_proto::v1::quarantine;
use dynamo::moves::{DesiredMember, DesiredRing, Reports};
use dynamo::ring::{DATA_LEVEL, Member, MemberState, Ring};
use std::collections::BTreeSet;
use uuid::Uuid;

/// A rate limit that no node reaches.
const UNLIMITED_BYTES_PER_SECOND: u64 = 1 << 36;

/// Returns the rebalancing reports of the members that responded. Pods that are not members are ignored: they may belong to
/// another cluster, or be terminating.
pub(super) fn reports(observed: &Observed, ring: &Ring) -> Reports {
    observed
        .pods
        .iter()
        .filter_map(Pod::serving)
        .filter(|node| ring.member_by_incarnation(node.incarnation).is_some())
        .map(|node| (node.incarnation, annulus_proto::report(&node.status)))
        .collect()
}

/// Describes a member of the desired ring. If its zone is currently unknown, it keeps its previous zone. It keeps its
/// previous host in any case: [`super::hosts`] decides when that changes.
pub(super) fn desired_member(
    desired: &Desired,
    pod: &Pod,
    node: &ServingNode,
    previous: Option<&Member>,
) -> DesiredMember {
    let zone = pod.zone.clone().or_else(|| previous.and_then(|member| member.zone.clone()));
    let zone = zone.filter(|_| desired.zones);
    DesiredMember {
        incarnation: node.incarnation,
        name: pod.name.clone(),
        peer_address: pod.peer_address.clone(),
        client_address: pod.client_address.clone(),
        weight: weight(desired, zone.as_ref()),
        zone,
        host: previous.and_then(|member| member.host.clone()),
    }
}

fn weight(desired: &Desired, zone: Option<&String>) -> u32 {
    zone.and_then(|zone| desired.zone_weights.get(zone)).copied().unwrap_or(1)
}

/// Returns the members of the ring that are *gone*: either they were removed by scaling in, or their pod now has a different volume.
pub(super) fn gone_members(
    desired: &Desired,
    observed: &Observed,
    workload: &Workload,
    ring: &Ring,
) -> BTreeSet<Uuid> {
    ring.members
        .iter()
        .filter(|member| is_removed(desired, observed, workload, member) || has_new_volume(observed, ring, member))
        .map(|member| member.incarnation)
        .collect()
}

/// Whether scaling in has finished for a member: it was decommissioned after it reported that it stores no data, and its pod no
/// longer exists. If the spec says to delete volumes on scale-in, its volume must no longer exist either.
fn is_removed(desired: &Desired, observed: &Observed, workload: &Workload, member: &Member) -> bool {
    let Some(ordinal) = desired.ordinal(&member.name) else {
        return false;
    };
    member.state == MemberState::Leaving
        && workload.decommissioned.contains(&member.incarnation)
        && ordinal >= workload.replicas
        && observed.pod(ordinal).is_none()
        && !(desired.delete_on_scale_in && observed.volume(ordinal).is_some())
}

/// Whether the pod with this member's name reports that it runs on a different volume.
fn has_new_volume(observed: &Observed, ring: &Ring, member: &Member) -> bool {
    let pod = observed.pods.iter().find(|pod| pod.name == member.name && !pod.terminating);
    pod.and_then(Pod::serving).is_some_and(|node| {
        node.incarnation != member.incarnation
            && node.cluster.is_none_or(|cluster| cluster == ring.cluster)
            && ring.member_by_incarnation(node.incarnation).is_none_or(|other| other.name == member.name)
            // The member's volume is not in any other pod either.
            && observed.serving_node(member.incarnation).is_none()
            && !observed.pods.iter().filter_map(Pod::quarantine).any(|quarantine| quarantine.incarnation == Some(member.incarnation))
    })
}

/// Returns the currently desired ring.
///
/// * A member is not removed just because it does not respond.
/// * New nodes join together, once all of them have responded.
/// * Leaving members that are desired again are reinstated immediately.
/// * The node with the ordinal `draining` leaves.
/// * Members in `awaited` are not replaced. Their pods have new volumes, but their old volumes still exist and may have the only copy
///   of some writes.
pub(super) fn compute(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    awaited: &BTreeSet<Uuid>,
    draining: Option<u32>,
    waiting: &mut Vec<Reason>,
) -> DesiredRing {
    let mut members = Vec::new();
    let mut joiners = Vec::new();
    let mut all_joiners_ready = true;
    for ordinal in (0..desired.replicas).filter(|ordinal| draining != Some(*ordinal)) {
        match candidate_at(desired, observed, ring, ordinal, awaited, waiting) {
            Candidate::Member(wanted) => members.push(wanted),
            // The temporary node joins only for a drain.
            Candidate::Joiner(_) if draining.is_none() && ordinal == desired.permanent_replicas() => {}
            Candidate::Joiner(wanted) => joiners.push(wanted),
            Candidate::Missing => all_joiners_ready = false,
        }
    }
    if all_joiners_ready {
        members.append(&mut joiners);
    }
    // A node is drained only once enough others can take its data.
    if let Some(ordinal) = draining.filter(|_| members.len() < usize::from(desired.quorums.n))
        && let Candidate::Member(wanted) = candidate_at(desired, observed, ring, ordinal, awaited, waiting)
    {
        members.push(wanted);
    }
    let mut quorums = desired.quorums;
    if members.len() < usize::from(quorums.n) && quorums.n > ring.quorums.n {
        waiting.push(Reason::TooFewForFactor { members: members.len(), n: quorums.n });
        quorums = ring.quorums;
    }
    let copy_bytes_per_second = copy_bytes_per_second(desired, observed);
    DesiredRing { quorums, copy_bytes_per_second, gone: gone.clone(), ..with_members(desired, members) }
}

/// Returns the rate limit for copying. The limit is lifted while a rebuild delays the removal of another host,
/// because the provider may remove that host by force.
fn copy_bytes_per_second(desired: &Desired, observed: &Observed) -> u64 {
    let is_host_departing = !observed.migration.evicted.is_empty()
        || observed.locations.values().any(|location| location.is_departing);
    match desired.rebuilds_after_eviction && is_host_departing && observed.members_to_rebuild().next().is_some() {
        true => UNLIMITED_BYTES_PER_SECOND,
        false => desired.copy_bytes_per_second,
    }
}

/// Returns the desired ring with these members, and an empty set of gone incarnations.
pub(super) fn with_members(desired: &Desired, members: Vec<DesiredMember>) -> DesiredRing {
    // `policy` says whether client writes are refused, and whether keys are evicted.
    let Desired { partitions, quorums, copy_bytes_per_second, policy, .. } = *desired;
    DesiredRing { partitions, quorums, members, copy_bytes_per_second, policy, gone: BTreeSet::new() }
}

/// Restricts the desired ring when its data would not fit on the disks: no further member starts to leave, and the replication
/// factor does not increase.
pub(super) fn without_shrinking(mut wanted_ring: DesiredRing, desired: &Desired, ring: &Ring) -> DesiredRing {
    let staying = ring.members.iter().filter(|member| member.state != MemberState::Leaving);
    for member in staying.filter(|member| !wanted_ring.gone.contains(&member.incarnation)) {
        let is_name_listed = wanted_ring.members.iter().any(|wanted| wanted.name == member.name);
        if !is_name_listed {
            wanted_ring.members.push(unchanged_member(desired, member));
        }
    }
    if wanted_ring.quorums.n > ring.quorums.n {
        wanted_ring.quorums = ring.quorums;
    }
    wanted_ring
}

/// Restricts the desired ring further: no node joins except as a replacement, and no zone or weight changes.
pub(super) fn with_current_shares(mut wanted_ring: DesiredRing, ring: &Ring) -> DesiredRing {
    wanted_ring.members.retain_mut(|wanted| {
        let predecessor = || {
            ring.members.iter().find(|member| member.name == wanted.name && member.state != MemberState::Leaving)
        };
        let Some(current) = ring.member_by_incarnation(wanted.incarnation).or_else(predecessor) else {
            return false;
        };
        wanted.zone = current.zone.clone();
        wanted.weight = current.weight;
        true
    });
    wanted_ring
}

/// The node that the desired ring has for one pod ordinal.
enum Candidate {
    /// An existing member, or its replacement.
    Member(DesiredMember),
    /// A node that should become a member.
    Joiner(DesiredMember),
    /// No node yet.
    Missing,
}

/// Decides which node the desired ring has at an ordinal.
fn candidate_at(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    ordinal: u32,
    awaited: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Candidate {
    let name = desired.pod(ordinal);
    let current_member = ring.members.iter().find(|m| m.name == name && m.state != MemberState::Leaving);
    let unchanged = || {
        current_member.map_or(Candidate::Missing, |member| Candidate::Member(unchanged_member(desired, member)))
    };
    let pod = observed.pod(ordinal).filter(|pod| !pod.terminating);
    let Some((pod, node)) = pod.and_then(|pod| Some((pod, pod.serving()?))) else {
        let quarantine = pod.and_then(|pod| Some((pod, pod.quarantine()?)));
        // A node whose quarantine is temporary is reported only as "not responding". It is temporary if the node only needs to receive
        // the ring, or if the node is a member whose corrupt volume will be replaced.
        let will_be_replaced =
            |quarantine: &Quarantine| current_member.is_some() && quarantine.reason == quarantine::Reason::Corrupt;
        let is_transient = |quarantine: &Quarantine| awaits_ring(ring, quarantine) || will_be_replaced(quarantine);
        let quarantine = quarantine.filter(|(_, quarantine)| !is_transient(quarantine));
        let reason = match (quarantine, current_member) {
            (Some((pod, quarantine)), _) => quarantine_reason(pod, quarantine),
            (None, Some(_)) => unresponsive_reason(observed, ordinal, name),
            (None, None) => Reason::JoinerSilent { pod: name },
        };
        waiting.push(reason);
        return unchanged();
    };
    if let Some(known) = ring.member_by_incarnation(node.incarnation) {
        if known.name == name && current_member.is_none_or(|member| member.index == known.index) {
            return Candidate::Member(desired_member(desired, pod, node, Some(known)));
        }
        let namespace = desired.namespace.clone();
        waiting.push(Reason::VolumesSwapped { namespace, pod: name, member: known.name.clone() });
        return unchanged();
    }
    if current_member.is_some_and(|member| awaited.contains(&member.incarnation)) {
        return unchanged();
    }
    match check_admission(desired, ring, pod, node) {
        Ok(()) if current_member.is_some() => {
            Candidate::Member(desired_member(desired, pod, node, current_member))
        }
        Ok(()) => Candidate::Joiner(desired_member(desired, pod, node, None)),
        Err(reason) => {
            waiting.push(reason);
            unchanged()
        }
    }
}

/// Returns the reason for a member that is not responding.
pub(super) fn unresponsive_reason(observed: &Observed, ordinal: u32, pod: String) -> Reason {
    if let Some(host) = observed.pod(ordinal).and_then(|pod| pod.unreachable_host.as_ref()) {
        let why = format!(
            "its host {host} is also unreachable; if the host will not return, run kubectl delete node {host} to recreate the pod on another host"
        );
        return Reason::NoAnswer { pod, why };
    }
    if let Some(host) = observed.migration.evicted.get(&ordinal) {
        let why = format!(
            "its volume is local to {host}, which is cordoned or being removed; after maintenance, run kubectl uncordon {host}"
        );
        return Reason::NoAnswer { pod, why };
    }
    let why = match observed.pod(ordinal).map(|pod| (&pod.node, pod.terminating)) {
        Some((_, true)) => "it is being deleted".to_owned(),
        Some((Observation::Unreachable(why), _)) => why.clone(),
        Some((Observation::Quarantine(quarantine), _)) => quarantine.why.clone(),
        Some((Observation::Serving(_), _)) | None => "there is no such pod".to_owned(),
    };
    Reason::NoAnswer { pod, why }
}

/// Whether a node needs only `ring` to leave its quarantine. Either its own ring has an earlier data level, or its data belongs to
/// `ring` but still carries another cluster UID, as after the `KeyValueCluster` was recreated. The node then *adopts* the new UID.
pub(super) fn awaits_ring(ring: &Ring, quarantine: &Quarantine) -> bool {
    match quarantine.reason {
        quarantine::Reason::OldDataLevel => ring.level == DATA_LEVEL,
        quarantine::Reason::OtherCluster => quarantine.belongs_to(ring),
        _ => false,
    }
}

/// Converts the status of a non-serving node into a reason to wait.
pub(super) fn quarantine_reason(pod: &Pod, quarantine: &Quarantine) -> Reason {
    let pod = pod.name.clone();
    let why = quarantine.why.clone();
    match (quarantine.reason, quarantine.cluster) {
        (quarantine::Reason::OtherCluster, Some(cluster)) => Reason::ForeignData { pod, cluster },
        (quarantine::Reason::Corrupt, _) => {
            Reason::VolumeDamaged { pod, why, will_rebuild_when: None, incarnation: quarantine.incarnation }
        }
        _ => Reason::NodeUnable { pod, why },
    }
}

/// Describes a current member for the desired ring, without changing its identity or addresses.
fn unchanged_member(desired: &Desired, member: &Member) -> DesiredMember {
    let zone = member.zone.clone().filter(|_| desired.zones);
    DesiredMember {
        incarnation: member.incarnation,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        weight: weight(desired, zone.as_ref()),
        zone,
        host: member.host.clone(),
    }
}

/// Checks that a non-member may join. It must have no data of another cluster. It must also have no data from an earlier
/// membership in this cluster, because that data could resurrect keys that were deleted since.
fn check_admission(desired: &Desired, ring: &Ring, pod: &Pod, node: &ServingNode) -> Result<(), Reason> {
    if let Some(cluster) = node.cluster.filter(|cluster| *cluster != desired.cluster) {
        return Err(Reason::ForeignData { pod: pod.name.clone(), cluster });
    }
    if desired.zones && pod.zone.is_none() {
        return Err(Reason::ZoneUnknown { pod: pod.name.clone() });
    }
    let status = &node.status;
    // Epoch 0 means that the node has no ring. A node with an outdated ring may not know yet which partitions it must delete.
    let is_current = status.epoch == 0 || status.epoch >= ring.epoch;
    if !is_current || status.leftover_partitions > 0 {
        let partitions = status.leftover_partitions;
        return Err(Reason::JoinerDeletingOldData { pod: pod.name.clone(), partitions });
    }
    Ok(())
}
