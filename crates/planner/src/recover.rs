//! Determines the current ring. A ring is created only for a cluster that has none, which every node that might hold one must
//! confirm. A lost `ConfigMap` is restored from the ring with the highest epoch that the nodes hold.

use super::action::Recovery;
use super::{Action, Answer, Desired, Observation, Observed, Pod, Reason, Standby, StoredRing, adopt, wish};
use annulus_proto::v1::standby;
use dynamo::moves;
use dynamo::ring::{LEVEL_FIRST, Ring};
use dynamo::token::HashKey;
use std::collections::BTreeSet;

/// Returns the current ring, or the next step towards one.
pub(super) fn ring<'a>(
    desired: &Desired,
    observed: &'a Observed,
    fresh: HashKey,
    waiting: &mut Vec<Reason>,
) -> Recovery<'a> {
    let newest = newest_held(desired, observed);
    if let StoredRing::Held { ring, .. } = &observed.stored {
        return match newest {
            Some((from, held)) if held.epoch > ring.epoch => {
                Recovery::Act(Action::RestoreRing { ring: Box::new(held.clone()), from: from.to_owned() })
            }
            // The `ConfigMap` was overwritten with an older ring, for example from a backup.
            _ if ring.epoch < observed.known_epoch => restore(desired, observed, "its ConfigMap", ring, waiting),
            _ => Recovery::Known(ring),
        };
    }
    match newest {
        Some((from, held)) => restore(desired, observed, from, held, waiting),
        None => {
            adopt::adopt(desired, observed, waiting).unwrap_or_else(|| first(desired, observed, fresh, waiting))
        }
    }
}

/// Returns the newest ring of this cluster that was fetched from a node, with the name of its pod.
fn newest_held<'a>(desired: &Desired, observed: &'a Observed) -> Option<(&'a str, &'a Ring)> {
    observed
        .pods
        .iter()
        .filter_map(|pod| Some((pod.name.as_str(), pod.answer()?.held.as_deref()?)))
        .filter(|(_, held)| held.cluster == desired.cluster)
        .max_by_key(|(_, held)| held.epoch)
}

/// Restores the newest ring, once every node that could hold a newer one has responded.
fn restore<'a>(
    desired: &Desired,
    observed: &Observed,
    from: &str,
    held: &'a Ring,
    waiting: &mut Vec<Reason>,
) -> Recovery<'a> {
    let mut unheard: BTreeSet<&str> =
        observed.pods.iter().filter(|pod| !has_spoken(pod)).map(|pod| pod.name.as_str()).collect();
    // A pod that reports a different incarnation than its member's proves that the member's volume is gone.
    let answers = |name: &str| {
        let speaks = |pod: &Pod| pod.answer().is_some() || pod.standby().is_some_and(holds_no_ring);
        observed.pods.iter().any(|pod| pod.name == name && speaks(pod))
    };
    // A member that was removed with a proof cannot hold a newer ring than the remaining members, which all had its ring at that
    // time.
    let let_go = |incarnation| observed.workload.as_ref().is_some_and(|w| w.proven.contains(incarnation));
    let members = held.members.iter().filter(|member| !let_go(&member.incarnation));
    unheard.extend(members.map(|member| member.name.as_str()).filter(|name| !answers(name)));
    // A permanently unreachable node will never respond, and no node acts on a ring that only it holds.
    unheard.retain(|name| {
        !observed.pods.iter().any(|pod| pod.name == *name && observed.is_volume_lost(desired, pod))
    });
    if !unheard.is_empty() {
        waiting.extend(unheard.into_iter().map(|member| Reason::RestoreNeeds { member: member.to_owned() }));
        return Recovery::Wait(Some(held));
    }
    let mut ring = held.clone();
    if observed.known_epoch > ring.epoch {
        // The newer ring reached no node, so no node acts on it. Skip its epoch, so that no epoch identifies two rings.
        ring.epoch = observed.known_epoch + 1;
    }
    Recovery::Act(Action::RestoreRing { ring: Box::new(ring), from: from.to_owned() })
}

/// Whether a pod's node responded and, if it holds a ring, returned that ring.
fn has_spoken(pod: &Pod) -> bool {
    match &pod.node {
        Observation::Answer(answer) => answer.status.epoch == 0 || answer.held.is_some(),
        Observation::Standby(standby) => holds_no_ring(standby),
        Observation::NoAnswer(_) => false,
    }
}

/// Whether a non-serving node need not be queried for this cluster's ring. Either it has not received one yet, or its data is
/// corrupt, and no node acts on a ring that only it holds.
fn holds_no_ring(standby: &Standby) -> bool {
    matches!(standby.reason, standby::Reason::OtherCluster | standby::Reason::Damaged)
}

/// Creates the first ring, if it is certain that the cluster has never had one.
fn first<'a>(desired: &Desired, observed: &Observed, fresh: HashKey, waiting: &mut Vec<Reason>) -> Recovery<'a> {
    let before = waiting.len();
    let mut members = Vec::new();
    for ordinal in 0..desired.replicas {
        match newcomer(desired, observed, ordinal) {
            Ok((pod, answer)) => members.push(wish::wanted(desired, pod, answer, None)),
            Err(reason) => waiting.push(reason),
        }
    }
    if waiting.len() == before {
        // Check the remaining volumes only now, because a pod that has not responded may yet reveal which cluster they belong to.
        waiting.extend(others_that_may_know(desired, observed));
    }
    if waiting.len() > before {
        return Recovery::Wait(None);
    }
    if observed.known_epoch > 0 {
        waiting.push(Reason::RingLost { epoch: observed.known_epoch });
        return Recovery::Wait(None);
    }
    if let StoredRing::Damaged { why, .. } = &observed.stored {
        waiting.push(Reason::RingDamaged { why: why.clone() });
        return Recovery::Wait(None);
    }
    let readable = observed.pods.iter().filter_map(Pod::answer).map(wish::readable).min().unwrap_or(LEVEL_FIRST);
    // A higher desired level is set later, when all members can read it.
    let level = desired.level.map_or(readable, |level| level.min(readable));
    let wish = wish::of(desired, members, level);
    match moves::create(desired.cluster, fresh, &wish) {
        Ok(ring) => Recovery::Act(Action::CreateRing(Box::new(ring))),
        Err(error) => {
            waiting.push(Reason::Unplannable { why: error.to_string() });
            Recovery::Wait(None)
        }
    }
}

/// Returns the pod for a member of the first ring, and its status, which must show that it has no ring.
fn newcomer<'a>(desired: &Desired, observed: &'a Observed, ordinal: u32) -> Result<(&'a Pod, &'a Answer), Reason> {
    let name = desired.pod(ordinal);
    let Some(pod) = observed.pod(ordinal) else {
        return Err(Reason::NoAnswer { pod: name, why: "there is no such pod yet".to_owned() });
    };
    let answer = match &pod.node {
        Observation::Answer(answer) => answer,
        Observation::Standby(standby) => return Err(wish::cannot_serve(pod, standby)),
        Observation::NoAnswer(why) => {
            return Err(Reason::NoAnswer { pod: name, why: why.clone() });
        }
    };
    if let Some(cluster) = answer.cluster.filter(|cluster| *cluster != desired.cluster) {
        return Err(Reason::ForeignData { pod: name, cluster });
    }
    if answer.unverified {
        return Err(Reason::RingUnverified { member: name });
    }
    if answer.status.epoch > 0 {
        return Err(Reason::RestoreNeeds { member: name });
    }
    if desired.zones && pod.zone.is_none() {
        return Err(Reason::ZoneUnknown { pod: name });
    }
    Ok((pod, answer))
}

/// Returns a reason for each volume beyond the desired replica count that may contain a ring of this cluster, or of an earlier
/// cluster of the same name.
fn others_that_may_know(desired: &Desired, observed: &Observed) -> Vec<Reason> {
    let empty = |ordinal| observed.pod(ordinal).and_then(Pod::answer).is_some_and(|a| a.status.epoch == 0);
    observed
        .volumes
        .iter()
        .filter(|volume| volume.ordinal >= desired.replicas && volume.bound)
        .filter(|volume| !empty(volume.ordinal))
        .map(|volume| Reason::VolumeMayHoldRing { volume: volume.name.clone(), replicas: volume.ordinal + 1 })
        .collect()
}
