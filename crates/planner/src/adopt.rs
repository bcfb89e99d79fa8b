//! Adopts the retained volumes of an earlier `KeyValueCluster` with the same name, which was deleted or was lost together with
//! its Kubernetes cluster.
//!
//! Each volume contains a node's data, its incarnation and a copy of the ring. A node that cannot use its volume, for example because
//! the data has another cluster's UID, is in *quarantine*: it serves no requests, and reports what the volume contains. The operator
//! takes the reported ring with the highest epoch (version), and republishes it under this cluster's UID. Nodes that run elsewhere on
//! copies of the volumes lack this UID, so they cannot join this cluster.

use super::action::Recovery;
use super::desired_ring::quarantine_reason;
use super::tolerance::partitions_at_risk;
use super::{Action, Desired, Observed, OrphanedWorkload, Pod, Quarantine, Reason, workload};
use annulus_proto::v1::quarantine;
use dynamo::ring::{Member, Ring};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Exclusive upper bound on member ordinals: no spec can request more nodes.
const ORDINALS_MAX: u32 = 500;

/// Decides how to adopt the ring on retained volumes. Returns `None` if there is no ring to adopt. If the adoption must wait, adds
/// the reasons to `waiting`, and returns `Recovery::Wait` with the newest ring. If some volume does not belong to that ring,
/// `Recovery::Wait` contains no ring.
pub(super) fn adopt<'a>(
    desired: &Desired,
    observed: &'a Observed,
    waiting: &mut Vec<Reason>,
) -> Option<Recovery<'a>> {
    let has_own_ring = |pod: &Pod| {
        pod.serving().is_some_and(|node| node.status.epoch > 0)
            || pod.quarantine().is_some_and(Quarantine::has_old_level)
    };
    if observed.pods.iter().any(has_own_ring) {
        // A node has this cluster's own ring, even if its signature cannot be verified.
        return None;
    }
    let quarantined = || observed.pods.iter().filter_map(|pod| Some((pod, pod.quarantine()?)));
    let newest =
        quarantined().filter_map(|(_, quarantine)| quarantine.ring.as_deref()).max_by_key(|ring| ring.epoch)?;
    let ordinals: Option<Vec<u32>> = newest.members.iter().map(|member| desired.ordinal(&member.name)).collect();
    let has_matching_names =
        ordinals.is_some_and(|ordinals| ordinals.iter().all(|ordinal| *ordinal < ORDINALS_MAX));
    // A volume is foreign if it does not belong to the newest ring. A corrupt volume is exempt, because no other ring could use its
    // data. If the ring's members are not named like this cluster's pods, all volumes are foreign.
    let is_foreign = |quarantine: &Quarantine| {
        !has_matching_names || (quarantine.reason != quarantine::Reason::Corrupt && !quarantine.belongs_to(newest))
    };
    let foreign: Vec<Reason> = quarantined()
        .filter(|(_, quarantine)| is_foreign(quarantine))
        .map(|(pod, quarantine)| quarantine_reason(pod, quarantine))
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
    let present: BTreeSet<Uuid> = quarantined()
        .filter(|(_, quarantine)| quarantine.reason == quarantine::Reason::OtherCluster)
        .filter_map(|(_, quarantine)| quarantine.incarnation)
        .collect();
    if let Some(reason) = missing_volumes(observed, newest, &present) {
        waiting.push(reason);
        return Some(Recovery::Wait(Some(newest)));
    }
    let ring = Box::new(adopted_ring(desired, observed, newest));
    Some(Recovery::Act(Action::AdoptRing { ring, from: newest.cluster }))
}

/// Deletes the `StatefulSet` of an earlier cluster and its pods, but first ensures that no volume claim is deleted with them.
pub(super) fn delete_orphaned_workload(orphaned: &OrphanedWorkload, waiting: &mut Vec<Reason>) -> Option<Action> {
    // `deletes_claims` is the `StatefulSet`'s retention policy, which `KeepClaims` changes. `owned_claims` are the claims that would
    // still disappear with the `StatefulSet`.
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

/// Returns a reason for each pod that has not reported the contents of its volume. Every member's pod must report, even if its
/// ordinal is beyond `spec.replicas`.
fn unreported_pods(desired: &Desired, observed: &Observed, ring: &Ring) -> Vec<Reason> {
    let members_without_pod = BTreeSet::new();
    let pod_count = workload::required_replicas(desired, Some(ring), &members_without_pod);
    // A corrupt volume with this cluster's UID counts as unreported, because it may have held this cluster's own ring.
    let is_own_corrupt_volume = |quarantine: &Quarantine| {
        quarantine.reason == quarantine::Reason::Corrupt && quarantine.cluster == Some(desired.cluster)
    };
    let has_reported = |pod: &Pod| {
        !pod.terminating
            && (pod.serving().is_some()
                || pod.quarantine().is_some_and(|quarantine| !is_own_corrupt_volume(quarantine)))
    };
    let is_accounted_for = |pod: &Pod| has_reported(pod) || observed.is_volume_lost(desired, pod);
    let ordinals: BTreeSet<u32> = (0..pod_count).chain(observed.pods.iter().map(|pod| pod.ordinal)).collect();
    let unreported = ordinals.into_iter().filter(|ordinal| !observed.pod(*ordinal).is_some_and(is_accounted_for));
    unreported.map(|ordinal| Reason::AdoptionNeeds { pod: desired.pod(ordinal) }).collect()
}

/// Returns a reason to wait if all replicas of some write may be on missing volumes. `present` has the incarnations of the
/// volumes that were found. A missing volume stops blocking the adoption only when an administrator abandons its data.
fn missing_volumes(observed: &Observed, ring: &Ring, present: &BTreeSet<Uuid>) -> Option<Reason> {
    let is_present = |member: &Member| present.contains(&member.incarnation);
    let at_risk = partitions_at_risk(ring, is_present);
    let blocks_adoption = |member: &&Member| {
        !is_present(member)
            && !observed.abandoned.contains(&member.incarnation)
            && at_risk.iter().any(|placement| placement.preference.contains(&member.index))
    };
    let missing: Vec<&Member> = ring.members.iter().filter(blocks_adoption).collect();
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
        let has_volume = |pod: &&Pod| {
            pod.quarantine().and_then(|quarantine| quarantine.incarnation) == Some(member.incarnation)
        };
        observed.pods.iter().find(has_volume)
    };
    // Maps the new name of each renamed member to its old name.
    let old_names: BTreeMap<&str, &str> = ring
        .members
        .iter()
        .filter_map(|member| Some((pod_of(member)?.name.as_str(), member.name.as_str())))
        .filter(|(new_name, old_name)| new_name != old_name)
        .collect();
    let mut next = ring.clone();
    next.cluster = desired.cluster;
    // `known_epoch` is the epoch in the `KeyValueCluster`'s status.
    next.epoch = ring.epoch.max(observed.known_epoch) + 1;
    for member in &mut next.members {
        let mut name = pod_of(member).map_or(member.name.clone(), |pod| pod.name.clone());
        if pod_of(member).is_none() {
            // This member's volume is lost, and a renamed member may have taken its name. Follow the renames back to a name that
            // is free. The pod with that name later replaces this member.
            for _ in 0..old_names.len() {
                name = old_names.get(name.as_str()).map_or(name, |old_name| (*old_name).to_owned());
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
