//! Adopts the volumes of an earlier cluster of the same name, which was deleted and recreated, or lost with its Kubernetes
//! cluster.
//!
//! The volumes contain everything required: each node's identity and data, and the ring with its hash key. A volume belongs to
//! the newest ring that lists its incarnation. That ring continues under this cluster's UID. Nodes that run on copies of the same
//! volumes have a different cluster UID, so they can never join this cluster.

use super::action::Recovery;
use super::desired_ring::standby_reason;
use super::loss::partitions_at_risk;
use super::{Action, Desired, Observed, OrphanedWorkload, Pod, Reason, Standby, workload};
use annulus_proto::v1::standby;
use dynamo::ring::{Member, Ring};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Exclusive upper bound on member ordinals: no spec can request more nodes.
const ORDINALS_MAX: u32 = 500;

/// Decides how to adopt the ring on retained volumes. Returns `None` if there is no ring to adopt.
pub(super) fn adopt<'a>(
    desired: &Desired,
    observed: &'a Observed,
    waiting: &mut Vec<Reason>,
) -> Option<Recovery<'a>> {
    if observed.pods.iter().filter_map(Pod::serving).any(|node| node.status.epoch > 0) {
        // This cluster already has its own ring, even if its signature cannot be verified.
        return None;
    }
    let standbys = || observed.pods.iter().filter_map(|pod| Some((pod, pod.standby()?)));
    let newest = standbys().filter_map(|(_, standby)| standby.ring.as_deref()).max_by_key(|ring| ring.epoch)?;
    let ordinals: Option<Vec<u32>> = newest.members.iter().map(|member| desired.ordinal(&member.name)).collect();
    let has_matching_names =
        ordinals.is_some_and(|ordinals| ordinals.iter().all(|ordinal| *ordinal < ORDINALS_MAX));
    // A corrupt volume does not count as foreign, because no other ring could use its data.
    let is_foreign = |standby: &Standby| {
        !has_matching_names || (standby.reason != standby::Reason::Corrupt && !standby.belongs_to(newest))
    };
    let foreign: Vec<Reason> = standbys()
        .filter(|(_, standby)| is_foreign(standby))
        .map(|(pod, standby)| standby_reason(pod, standby))
        .collect();
    if !foreign.is_empty() {
        waiting.extend(foreign);
        return Some(Recovery::Wait(None));
    }
    let unreported = unreported_pods(desired, observed, newest);
    if !unreported.is_empty() {
        waiting.extend(unreported);
        return Some(Recovery::Wait(Some(newest)));
    }
    let present: BTreeSet<Uuid> = standbys()
        .filter(|(_, standby)| standby.reason == standby::Reason::OtherCluster)
        .filter_map(|(_, standby)| standby.incarnation)
        .collect();
    if let Some(reason) = missing_volumes(observed, newest, &present) {
        waiting.push(reason);
        return Some(Recovery::Wait(Some(newest)));
    }
    let ring = Box::new(adopted_ring(desired, observed, newest));
    Some(Recovery::Act(Action::AdoptRing { ring, from: newest.cluster }))
}

/// Deletes the `StatefulSet` of an earlier cluster and its pods, as soon as that would not delete any volume claim.
pub(super) fn delete_orphaned_workload(orphaned: &OrphanedWorkload, waiting: &mut Vec<Reason>) -> Option<Action> {
    let OrphanedWorkload { uid, deletes_claims, owned_claims } = orphaned;
    if *deletes_claims {
        return Some(Action::KeepClaims { uid: uid.clone() });
    }
    if !owned_claims.is_empty() {
        waiting.push(Reason::ClaimsOwned { claims: owned_claims.clone() });
        return None;
    }
    Some(Action::DeleteWorkload { uid: uid.clone() })
}

/// Returns a reason for each pod that has not reported the contents of its volume. Every member's pod must report, even beyond
/// the desired replica count.
fn unreported_pods(desired: &Desired, observed: &Observed, ring: &Ring) -> Vec<Reason> {
    let needed = workload::required_replicas(desired, Some(ring), &BTreeSet::new());
    // A corrupt volume may have held this cluster's own ring.
    let is_own =
        |standby: &Standby| standby.reason == standby::Reason::Corrupt && standby.cluster == Some(desired.cluster);
    let has_reported = |pod: &Pod| {
        !pod.terminating && (pod.serving().is_some() || pod.standby().is_some_and(|standby| !is_own(standby)))
    };
    let is_accounted_for = |pod: &Pod| has_reported(pod) || observed.is_volume_lost(desired, pod);
    let ordinals: BTreeSet<u32> = (0..needed).chain(observed.pods.iter().map(|pod| pod.ordinal)).collect();
    let unreported = ordinals.into_iter().filter(|ordinal| !observed.pod(*ordinal).is_some_and(is_accounted_for));
    unreported.map(|ordinal| Reason::AdoptionNeeds { pod: desired.pod(ordinal) }).collect()
}

/// Returns a reason to wait if all replicas of some write may be on missing volumes. Only an administrator can decide to continue
/// without them.
fn missing_volumes(observed: &Observed, ring: &Ring, present: &BTreeSet<Uuid>) -> Option<Reason> {
    let is_present = |member: &Member| present.contains(&member.incarnation);
    let at_risk = partitions_at_risk(ring, is_present);
    let needed = |member: &&Member| {
        !is_present(member)
            && !observed.abandoned.contains(&member.incarnation)
            && at_risk.iter().any(|placement| placement.preference.contains(&member.index))
    };
    let missing: Vec<&Member> = ring.members.iter().filter(needed).collect();
    (!missing.is_empty()).then(|| Reason::VolumesMissing {
        members: missing.iter().map(|member| member.name.clone()).collect(),
        incarnations: missing.iter().map(|member| member.incarnation).collect(),
        partitions: at_risk.len(),
    })
}

/// Returns the ring with this cluster's UID and the next epoch. Each member is renamed after the pod that now has its volume,
/// because the claims may have been bound to the volumes in a different order.
fn adopted_ring(desired: &Desired, observed: &Observed, ring: &Ring) -> Ring {
    let pod_of = |member: &Member| {
        let has_volume =
            |pod: &&Pod| pod.standby().and_then(|standby| standby.incarnation) == Some(member.incarnation);
        observed.pods.iter().find(has_volume)
    };
    // Maps the new pod name of each moved member to its previous name.
    let moved: BTreeMap<&str, &str> = ring
        .members
        .iter()
        .filter_map(|member| Some((pod_of(member)?.name.as_str(), member.name.as_str())))
        .filter(|(now, before)| now != before)
        .collect();
    let mut next = ring.clone();
    next.cluster = desired.cluster;
    next.epoch = ring.epoch.max(observed.known_epoch) + 1;
    for member in &mut next.members {
        let mut name = pod_of(member).map_or(member.name.clone(), |pod| pod.name.clone());
        if pod_of(member).is_none() {
            // A member whose volume is lost gets a name that no other member uses, so that the pod of that name replaces it.
            for _ in 0..moved.len() {
                name = moved.get(name.as_str()).map_or(name, |before| (*before).to_owned());
            }
        }
        if let Some(pod) = observed.pods.iter().find(|pod| pod.name == name) {
            member.peer_address.clone_from(&pod.peer_address);
            member.client_address.clone_from(&pod.client_address);
        }
        member.name = name;
    }
    next
}
