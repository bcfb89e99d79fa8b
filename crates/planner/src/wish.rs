//! Computes the desired ring (the *wish*): the members that should store the data, and towards which partitions move.

use super::{Answer, Desired, Observation, Observed, Pod, Reason, Standby, Workload, claims};
use annulus_proto::v1::standby;
use dynamo::moves::{DesiredRing, Reports, Wanted};
use dynamo::ring::{LEVEL_FIRST, LEVEL_NEWEST, Member, MemberState, Ring};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Returns the rebalancing reports of the members that responded. Pods that are not members are ignored: they may belong to
/// another cluster, or be terminating.
pub(super) fn reports(observed: &Observed, ring: &Ring) -> Reports {
    observed
        .pods
        .iter()
        .filter_map(Pod::answer)
        .filter(|answer| ring.member_by_incarnation(answer.incarnation).is_some())
        .map(|answer| (answer.incarnation, annulus_proto::report(&answer.status)))
        .collect()
}

/// Describes a member of the desired ring. If its zone is currently unknown, it keeps its previous zone.
pub(super) fn wanted(desired: &Desired, pod: &Pod, answer: &Answer, before: Option<&Member>) -> Wanted {
    let zone = pod.zone.clone().or_else(|| before.and_then(|member| member.zone.clone()));
    let zone = zone.filter(|_| desired.zones);
    Wanted {
        incarnation: answer.incarnation,
        name: pod.name.clone(),
        peer_address: pod.peer_address.clone(),
        client_address: pod.client_address.clone(),
        weight: weight(desired, zone.as_ref()),
        zone,
    }
}

fn weight(desired: &Desired, zone: Option<&String>) -> u32 {
    zone.and_then(|zone| desired.zone_weights.get(zone)).copied().unwrap_or(1)
}

/// Returns the incarnations that no longer exist. Either the pod was removed with a proof and is gone (as is its volume, if that
/// is to be deleted), or the pod of the same name runs on a different volume, which only the pod's own report can establish.
pub(super) fn gone(desired: &Desired, observed: &Observed, workload: &Workload, ring: &Ring) -> BTreeSet<Uuid> {
    ring.members
        .iter()
        .filter(|member| let_go(desired, observed, workload, member) || destroyed(observed, ring, member))
        .map(|member| member.incarnation)
        .collect()
}

fn let_go(desired: &Desired, observed: &Observed, workload: &Workload, member: &Member) -> bool {
    let Some(ordinal) = desired.ordinal(&member.name) else {
        return false;
    };
    member.state == MemberState::Leaving
        && workload.proven.contains(&member.incarnation)
        && ordinal >= workload.replicas
        && observed.pod(ordinal).is_none()
        && !(desired.delete_on_scale_in && observed.volume(ordinal).is_some())
}

/// Whether the pod with this member's name runs on a different volume.
fn destroyed(observed: &Observed, ring: &Ring, member: &Member) -> bool {
    let pod = observed.pods.iter().find(|pod| pod.name == member.name && !pod.terminating);
    pod.and_then(Pod::answer).is_some_and(|answer| {
        answer.incarnation != member.incarnation
            && answer.cluster.is_none_or(|cluster| cluster == ring.cluster)
            && ring.member_by_incarnation(answer.incarnation).is_none_or(|other| other.name == member.name)
            // The member's volume is not in any other pod either.
            && observed.answer_of(member.incarnation).is_none()
            && !observed.pods.iter().filter_map(Pod::standby).any(|kept| kept.incarnation == Some(member.incarnation))
    })
}

/// Returns the currently desired ring. Members that merely do not respond stay. New nodes join together, once all of them have
/// responded. Leaving members that are desired again are reinstated immediately. Members in `awaited` are not replaced.
pub(super) fn wish(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    gone: &BTreeSet<Uuid>,
    awaited: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> DesiredRing {
    let mut members = Vec::new();
    let mut joiners = Vec::new();
    let mut all_joiners_ready = true;
    let vacated = claims::vacated(desired, observed);
    for ordinal in (0..desired.replicas).filter(|ordinal| vacated != Some(*ordinal)) {
        match seat(desired, observed, ring, ordinal, awaited, waiting) {
            Seat::Member(wanted) => members.push(wanted),
            Seat::Joiner(wanted) => joiners.push(wanted),
            Seat::Vacant => all_joiners_ready = false,
        }
    }
    if all_joiners_ready {
        members.append(&mut joiners);
    }
    let mut quorums = desired.quorums;
    if members.len() < usize::from(quorums.n) && quorums.n > ring.quorums.n {
        waiting.push(Reason::TooFewForFactor { members: members.len(), n: quorums.n });
        quorums = ring.quorums;
    }
    let level = raised(desired, observed, ring, waiting);
    DesiredRing { quorums, gone: gone.clone(), ..of(desired, members, level) }
}

/// Returns the desired ring with these members, and without gone incarnations.
pub(super) fn of(desired: &Desired, members: Vec<Wanted>, level: u32) -> DesiredRing {
    let Desired { partitions, quorums, copy_bytes_per_second, policy, .. } = *desired;
    DesiredRing { partitions, level, quorums, members, copy_bytes_per_second, policy, gone: BTreeSet::new() }
}

/// Returns the highest data level that both a node and this binary can read. Nodes of level 1 do not report a level.
pub(super) fn readable(answer: &Answer) -> u32 {
    answer.status.level.clamp(LEVEL_FIRST, LEVEL_NEWEST)
}

/// Returns the requested data level if every member can read it, or else the current level. Raising the level is irreversible.
fn raised(desired: &Desired, observed: &Observed, ring: &Ring, waiting: &mut Vec<Reason>) -> u32 {
    let level = desired.level.unwrap_or(ring.level);
    if level <= ring.level {
        return ring.level;
    }
    let can_read = |member: &&Member| observed.answer_of(member.incarnation).is_some_and(|a| readable(a) >= level);
    match ring.members.iter().find(|member| !can_read(member)) {
        None => level,
        Some(member) => {
            waiting.push(Reason::LevelUnread { member: member.name.clone(), level });
            ring.level
        }
    }
}

/// Restricts the desired ring when its data would not fit on the disks: no further member starts to leave, and the replication
/// factor does not increase.
pub(super) fn without_shrinking(mut wish: DesiredRing, desired: &Desired, ring: &Ring) -> DesiredRing {
    let staying = ring.members.iter().filter(|member| member.state != MemberState::Leaving);
    for member in staying.filter(|member| !wish.gone.contains(&member.incarnation)) {
        let replaced = wish.members.iter().any(|wanted| wanted.name == member.name);
        if !replaced {
            wish.members.push(as_before(desired, member));
        }
    }
    if wish.quorums.n > ring.quorums.n {
        wish.quorums = ring.quorums;
    }
    wish
}

/// The node at an ordinal of the desired ring.
enum Seat {
    /// An existing member, or its replacement.
    Member(Wanted),
    /// A node that should become a member.
    Joiner(Wanted),
    /// No node yet.
    Vacant,
}

fn seat(
    desired: &Desired,
    observed: &Observed,
    ring: &Ring,
    ordinal: u32,
    awaited: &BTreeSet<Uuid>,
    waiting: &mut Vec<Reason>,
) -> Seat {
    let name = desired.pod(ordinal);
    let staying = ring.members.iter().find(|m| m.name == name && m.state != MemberState::Leaving);
    let as_it_is = || staying.map_or(Seat::Vacant, |member| Seat::Member(as_before(desired, member)));
    let pod = observed.pod(ordinal).filter(|pod| !pod.terminating);
    let Some((pod, answer)) = pod.and_then(|pod| Some((pod, pod.answer()?))) else {
        let standby = pod.and_then(|pod| Some((pod, pod.standby()?)));
        // Report a node that is about to adopt the ring, or to be replaced, as merely not responding.
        let replaced = |kept: &Standby| staying.is_some() && kept.reason == standby::Reason::Damaged;
        let passes = |kept: &Standby| takes_over(ring, kept) || replaced(kept);
        let standby = standby.filter(|(_, standby)| !passes(standby));
        let reason = match (standby, staying) {
            (Some((pod, standby)), _) => cannot_serve(pod, standby),
            (None, Some(_)) => silent(observed, ordinal, name),
            (None, None) => Reason::JoinerSilent { pod: name },
        };
        waiting.push(reason);
        return as_it_is();
    };
    if let Some(known) = ring.member_by_incarnation(answer.incarnation) {
        if known.name == name && staying.is_none_or(|member| member.index == known.index) {
            return Seat::Member(wanted(desired, pod, answer, Some(known)));
        }
        let namespace = desired.namespace.clone();
        waiting.push(Reason::VolumesSwapped { namespace, pod: name, member: known.name.clone() });
        return as_it_is();
    }
    if staying.is_some_and(|member| awaited.contains(&member.incarnation)) {
        return as_it_is();
    }
    match admit(desired, ring, pod, answer) {
        Ok(()) if staying.is_some() => Seat::Member(wanted(desired, pod, answer, None)),
        Ok(()) => Seat::Joiner(wanted(desired, pod, answer, None)),
        Err(reason) => {
            waiting.push(reason);
            as_it_is()
        }
    }
}

fn silent(observed: &Observed, ordinal: u32, pod: String) -> Reason {
    if let Some(host) = observed.pod(ordinal).and_then(|pod| pod.silent_host.as_ref()) {
        let why = format!(
            "its host {host} is also unreachable; if the host will not return, run kubectl delete node {host} to recreate the node elsewhere"
        );
        return Reason::NoAnswer { pod, why };
    }
    let why = match observed.pod(ordinal).map(|pod| (&pod.node, pod.terminating)) {
        Some((_, true)) => "it is being deleted".to_owned(),
        Some((Observation::NoAnswer(why), _)) => why.clone(),
        Some((Observation::Standby(standby), _)) => standby.why.clone(),
        Some((Observation::Answer(_), _)) | None => "there is no such pod".to_owned(),
    };
    Reason::NoAnswer { pod, why }
}

/// Whether a node is waiting for the ring that makes it adopt its data for this cluster.
pub(super) fn takes_over(ring: &Ring, standby: &Standby) -> bool {
    standby.reason == standby::Reason::OtherCluster && standby.belongs_to(ring)
}

/// Converts the status of a non-serving node into a reason to wait.
pub(super) fn cannot_serve(pod: &Pod, standby: &Standby) -> Reason {
    let (pod, why) = (pod.name.clone(), standby.why.clone());
    match (standby.reason, standby.cluster) {
        (standby::Reason::OtherCluster, Some(cluster)) => Reason::ForeignData { pod, cluster },
        (standby::Reason::Damaged, _) => {
            Reason::VolumeDamaged { pod, why, needs: None, incarnation: standby.incarnation }
        }
        _ => Reason::NodeUnable { pod, why },
    }
}

fn as_before(desired: &Desired, member: &Member) -> Wanted {
    let zone = member.zone.clone().filter(|_| desired.zones);
    Wanted {
        incarnation: member.incarnation,
        name: member.name.clone(),
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        weight: weight(desired, zone.as_ref()),
        zone,
    }
}

/// Checks that a non-member may join. It must have no data of another cluster, and no data from an earlier membership, which
/// could resurrect keys that were deleted since.
fn admit(desired: &Desired, ring: &Ring, pod: &Pod, answer: &Answer) -> Result<(), Reason> {
    if let Some(cluster) = answer.cluster.filter(|cluster| *cluster != desired.cluster) {
        return Err(Reason::ForeignData { pod: pod.name.clone(), cluster });
    }
    if desired.zones && pod.zone.is_none() {
        return Err(Reason::ZoneUnknown { pod: pod.name.clone() });
    }
    let status = &answer.status;
    let knows_the_ring = status.epoch == 0 || status.epoch >= ring.epoch;
    if !knows_the_ring || status.leftover_partitions > 0 {
        let partitions = status.leftover_partitions;
        return Err(Reason::JoinerDrops { pod: pod.name.clone(), partitions });
    }
    Ok(())
}
