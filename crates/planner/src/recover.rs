//! Determines the current ring. The operator stores the ring in a `ConfigMap`, and each node keeps a copy. `Observed::known_epoch` is
//! the epoch that the cluster's status records, and 0 means that there is no ring.
//!
//! A lost `ConfigMap` is restored from the nodes' copy with the highest epoch. A new ring is created only after every node that
//! might hold a ring has confirmed that it has none. `waiting` collects the reasons for waiting, which the status shows.
//!
//! A node is in *quarantine* if it responds but cannot use its data.

use super::action::Recovery;
use super::{
    Action, Desired, Observation, Observed, Pod, Quarantine, Reason, ServingNode, StoredRing, adopt, desired_ring,
    hosts,
};
use annulus_proto::v1::quarantine;
use dynamo::moves;
use dynamo::ring::Ring;
use dynamo::token::HashKey;
use std::collections::BTreeSet;

/// Returns the current ring, or the next step towards one. `new_hash_key` is the secret for hashing keys, if a ring is created.
pub(super) fn current_ring<'a>(
    desired: &Desired,
    observed: &'a Observed,
    new_hash_key: HashKey,
    waiting: &mut Vec<Reason>,
) -> Recovery<'a> {
    let newest = newest_node_ring(desired, observed);
    if let StoredRing::Valid { ring, .. } = &observed.stored_ring {
        return match newest {
            Some((from, node_ring)) if node_ring.epoch > ring.epoch => {
                Recovery::Act(Action::RestoreRing { ring: Box::new(node_ring.clone()), from: from.to_owned() })
            }
            // The `ConfigMap` was overwritten with an older ring, for example from a backup.
            _ if ring.epoch < observed.known_epoch => restore(desired, observed, "its ConfigMap", ring, waiting),
            _ => Recovery::Known(ring),
        };
    }
    match newest {
        Some((from, node_ring)) => restore(desired, observed, from, node_ring, waiting),
        // Take over the volumes of an earlier cluster of the same name, if there are any. Otherwise create a ring.
        None => adopt::adopt(desired, observed, waiting)
            .unwrap_or_else(|| create_first_ring(desired, observed, new_hash_key, waiting)),
    }
}

/// Returns the newest ring of this cluster that was fetched from a node, with the name of that node's pod.
fn newest_node_ring<'a>(desired: &Desired, observed: &'a Observed) -> Option<(&'a str, &'a Ring)> {
    observed
        .pods
        .iter()
        .filter_map(|pod| Some((pod.name.as_str(), verified_ring(pod)?)))
        .filter(|(_, node_ring)| node_ring.cluster == desired.cluster)
        .max_by_key(|(_, node_ring)| node_ring.epoch)
}

/// Returns the ring that was fetched from a pod's node, if the operator has signed it.
fn verified_ring(pod: &Pod) -> Option<&Ring> {
    match &pod.node {
        Observation::Serving(node) => node.ring.as_deref(),
        Observation::Quarantine(quarantine) if quarantine.has_old_level() => quarantine.ring.as_deref(),
        Observation::Quarantine(_) | Observation::Unreachable(_) => None,
    }
}

/// Restores `candidate`, the newest ring found so far, once every node that could hold a newer ring has responded. `from` says
/// where `candidate` was found.
fn restore<'a>(
    desired: &Desired,
    observed: &Observed,
    from: &str,
    candidate: &'a Ring,
    waiting: &mut Vec<Reason>,
) -> Recovery<'a> {
    let mut unreported: BTreeSet<&str> =
        observed.pods.iter().filter(|pod| !has_reported_ring(pod)).map(|pod| pod.name.as_str()).collect();
    // Match members to pods by name, not by incarnation. If the pod reports another incarnation, the member's volume is gone, and so
    // is any ring on it.
    let has_responded = |name: &str| {
        let is_conclusive = |pod: &Pod| pod.serving().is_some() || has_reported_ring(pod);
        observed.pods.iter().any(|pod| pod.name == name && is_conclusive(pod))
    };
    // Skip members that a scale-in has decommissioned. Such a member cannot hold a newer ring than the remaining members, because
    // its pod was removed only after they had all installed the latest ring.
    let is_removed =
        |incarnation| observed.workload.as_ref().is_some_and(|w| w.decommissioned.contains(incarnation));
    let members = candidate.members.iter().filter(|member| !is_removed(&member.incarnation));
    unreported.extend(members.map(|member| member.name.as_str()).filter(|name| !has_responded(name)));
    // Do not wait for a node whose volume is lost. A newer ring that only this node held can be ignored, because no other node has
    // acted on that ring.
    unreported.retain(|name| {
        !observed.pods.iter().any(|pod| pod.name == *name && observed.is_volume_lost(desired, pod))
    });
    if !unreported.is_empty() {
        waiting.extend(unreported.into_iter().map(|member| Reason::RestoreNeeds { member: member.to_owned() }));
        return Recovery::Wait(Some(candidate));
    }
    let mut ring = candidate.clone();
    if observed.known_epoch > ring.epoch {
        // The ring of `known_epoch` reached no node, so it can be dropped. Skip its epoch, so that no epoch identifies two rings.
        ring.epoch = observed.known_epoch + 1;
    }
    Recovery::Act(Action::RestoreRing { ring: Box::new(ring), from: from.to_owned() })
}

/// Whether a pod's node responded and, if it holds a ring, returned that ring.
fn has_reported_ring(pod: &Pod) -> bool {
    match &pod.node {
        Observation::Serving(node) => node.status.epoch == 0 || node.ring.is_some(),
        Observation::Quarantine(quarantine) => can_be_ignored(quarantine) || verified_ring(pod).is_some(),
        Observation::Unreachable(_) => false,
    }
}

/// Whether a non-serving node can be ignored when searching for this cluster's newest ring. That is the case if the node has
/// not received a ring of this cluster yet, or if its data is corrupt. A newer ring that only a corrupt node holds does not matter,
/// because no other node has acted on that ring.
fn can_be_ignored(quarantine: &Quarantine) -> bool {
    matches!(quarantine.reason, quarantine::Reason::OtherCluster | quarantine::Reason::Corrupt)
}

/// Creates the first ring, if it is certain that the cluster has never had one.
fn create_first_ring<'a>(
    desired: &Desired,
    observed: &Observed,
    new_hash_key: HashKey,
    waiting: &mut Vec<Reason>,
) -> Recovery<'a> {
    let reasons_before = waiting.len();
    let mut members = Vec::new();
    for ordinal in 0..desired.replicas {
        match founding_member(desired, observed, ordinal) {
            Ok((pod, node)) => {
                members.push(desired_ring::desired_member(desired, pod, node, /* previous_member */ None));
            }
            Err(reason) => waiting.push(reason),
        }
    }
    if waiting.len() == reasons_before {
        // Check the volumes beyond the desired replica count only once all pods have responded, because a response may reveal which
        // cluster owns those volumes.
        waiting.extend(unchecked_volumes(desired, observed));
    }
    if waiting.len() > reasons_before {
        return Recovery::Wait(None);
    }
    if observed.known_epoch > 0 {
        waiting.push(Reason::RingLost { epoch: observed.known_epoch });
        return Recovery::Wait(None);
    }
    if let StoredRing::Corrupt { why, .. } = &observed.stored_ring {
        waiting.push(Reason::RingDamaged { why: why.clone() });
        return Recovery::Wait(None);
    }
    let wanted_ring = hosts::for_new_ring(desired, observed, desired_ring::with_members(desired, members));
    match moves::create_ring(desired.cluster, new_hash_key, &wanted_ring) {
        Ok(ring) => Recovery::Act(Action::CreateRing(Box::new(ring))),
        Err(error) => {
            waiting.push(Reason::Unplannable { why: error.to_string() });
            Recovery::Wait(None)
        }
    }
}

/// Returns the pod with this ordinal and its node's status, if the node may join the first ring. The node must not have a ring.
fn founding_member<'a>(
    desired: &Desired,
    observed: &'a Observed,
    ordinal: u32,
) -> Result<(&'a Pod, &'a ServingNode), Reason> {
    let name = desired.pod(ordinal);
    let Some(pod) = observed.pod(ordinal) else {
        return Err(Reason::NoAnswer { pod: name, why: "there is no such pod yet".to_owned() });
    };
    let node = match &pod.node {
        Observation::Serving(node) => node,
        // If the node's ring had a valid signature, it would be restored instead.
        Observation::Quarantine(quarantine) if quarantine.has_old_level() => {
            return Err(Reason::RingUnverified { member: name });
        }
        Observation::Quarantine(quarantine) => return Err(desired_ring::quarantine_reason(pod, quarantine)),
        Observation::Unreachable(why) => {
            return Err(Reason::NoAnswer { pod: name, why: why.clone() });
        }
    };
    if let Some(cluster) = node.cluster.filter(|cluster| *cluster != desired.cluster) {
        return Err(Reason::ForeignData { pod: name, cluster });
    }
    if node.has_unverified_ring {
        return Err(Reason::RingUnverified { member: name });
    }
    if node.status.epoch > 0 {
        return Err(Reason::RestoreNeeds { member: name });
    }
    if desired.zones && pod.zone.is_none() {
        return Err(Reason::ZoneUnknown { pod: name });
    }
    Ok((pod, node))
}

/// Returns a reason for each surplus volume that may contain a ring, either of this cluster or of an earlier one of the same name.
/// A volume is surplus if its ordinal is beyond the desired replica count.
fn unchecked_volumes(desired: &Desired, observed: &Observed) -> Vec<Reason> {
    let is_empty =
        |ordinal| observed.pod(ordinal).and_then(Pod::serving).is_some_and(|node| node.status.epoch == 0);
    let surplus = observed.volumes.iter().filter(|volume| volume.ordinal >= desired.replicas && volume.bound);
    let unchecked = surplus.filter(|volume| !is_empty(volume.ordinal));
    let replicas = unchecked.clone().map(|volume| volume.ordinal + 1).max().unwrap_or(0);
    unchecked.map(|volume| Reason::VolumeMayHoldRing { volume: volume.name.clone(), replicas }).collect()
}
