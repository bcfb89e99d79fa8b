//! Kubernetes Events. They report the changes that matter to an administrator, not every new version (*epoch*) of the ring.

use crate::crd::{JobPhase, JobStatus, SickNode};
use crate::jobs::JobReport;
use annulus_planner::{Action, Domain, Observed, Pod, Scaling, StoredRing, can_spread};
use dynamo::moves::Change;
use dynamo::ring::{MemberState, Ring};
use kube::runtime::events::{Event, EventType};
use std::fmt::Display;
use uuid::Uuid;

/// Returns the Events for a completed action. `observed` is the state of the cluster before the action.
#[must_use]
pub fn for_action(action: &Action, observed: &Observed, cluster: &str) -> Vec<Event> {
    match action {
        Action::ApplyObjects { replicas, .. } => {
            // If the StatefulSet's count was below `replicas`, someone had scaled it in directly. The action has restored the count.
            let found_replicas = observed.workload.as_ref().map(|stateful_set| stateful_set.replicas);
            found_replicas
                .filter(|found| found < replicas)
                .map(|found| scaling_reverted(cluster, found, *replicas))
                .into_iter()
                .collect()
        }
        Action::ScaleWorkload { replicas, why, .. } => vec![match why {
            Scaling::Grow => normal("Scaling", format!("scaling the StatefulSet to {replicas} pods")),
            Scaling::PutBack { found } => scaling_reverted(cluster, *found, *replicas),
            Scaling::Hibernate => {
                normal("Hibernating", "stopping all pods; their volumes are retained".to_owned())
            }
            Scaling::Shrink { proofs, .. } => {
                // There is one proof for each ring member that is removed. It shows that the member stores no data any more.
                let pods: Vec<&str> = proofs.iter().map(annulus_planner::Proof::pod).collect();
                let note = match pods.as_slice() {
                    [] => format!(
                        "pods beyond the first {replicas} are not members of the ring and are being removed"
                    ),
                    [pod] => format!("{pod} has handed over all its data and is being removed"),
                    pods => format!("{} have handed over all their data and are being removed", pods.join(", ")),
                };
                normal("ScaleInProven", note)
            }
        }],
        Action::KeepClaims { .. }
        | Action::RetryPods
        | Action::RecreateWorkload { .. }
        | Action::StartVolumeCheck
        | Action::EndVolumeCheck { .. } => Vec::new(),
        Action::DeleteWorkload { .. } => {
            let note = format!(
                "deleting the StatefulSet and pods left by an earlier KeyValueCluster {cluster}; this cluster will adopt the volumes"
            );
            vec![normal("PredecessorRemoved", note)]
        }
        Action::CreateRing(ring) => {
            let members = ring.members.len();
            let partitions = ring.partitions.len();
            vec![normal("ClusterCreated", format!("first ring: {partitions} partitions on {members} members"))]
        }
        Action::RestoreRing { ring, from } => {
            let why = match &observed.stored_ring {
                StoredRing::Corrupt { why, .. } => format!(", since the ConfigMap was unusable: {why}"),
                StoredRing::Missing | StoredRing::Valid { .. } => String::new(),
            };
            vec![warning("RingRestored", format!("ring epoch {} was restored from {from}{why}", ring.epoch))]
        }
        Action::AdoptRing { ring, from } => vec![adoption_event(cluster, ring, *from, observed)],
        Action::PublishRing { ring, change } => ring_events(ring, change, observed),
        Action::DeleteVolume { name, .. } => {
            vec![normal("VolumeDeleted", format!("PVC {name} was deleted after scale-in"))]
        }
        Action::ReplaceVolume { volume, pod, why, is_planned, .. } => {
            vec![replacement_event(volume, pod, why, *is_planned)]
        }
        Action::GrowVolume { name, bytes } => {
            let size = crate::quantity::format_bytes(*bytes);
            vec![normal("VolumeGrown", format!("PVC {name} is being expanded to {size}"))]
        }
        Action::LabelPod { name, .. } => {
            let note = format!(
                "the cluster's labels were removed from pod {name}; they were restored so that selectors match it again"
            );
            vec![warning("PodLabelsPutBack", note)]
        }
        Action::RestartPods(pods) => pods.iter().map(|(name, _)| restart_event(name, observed)).collect(),
    }
}

fn replacement_event(volume: &str, pod: &str, why: &str, is_planned: bool) -> Event {
    let rebuild = format!("{pod} will be recreated and rebuilt from the other replicas");
    match is_planned {
        true => normal("VolumeReplaced", format!("PVC {volume} of {pod} is being replaced, because {why}")),
        false => warning("NodeReplaced", format!("PVC {volume} was abandoned: {why}; {rebuild}")),
    }
}

fn restart_event(pod: &str, observed: &Observed) -> Event {
    let note = format!("restarting {pod} with the current pod template");
    match observed.ring().is_some_and(|ring| ring.quorums.tolerated_failures() == 0) {
        true => warning("RolloutStep", format!("{note}; its keys have no quorum until it is back")),
        false => normal("RolloutStep", note),
    }
}

/// Returns a warning for each fault that has appeared between two versions of the cluster's status.
#[must_use]
pub fn for_sick_nodes(before: &[SickNode], after: &[SickNode]) -> Vec<Event> {
    let new = after.iter().filter(|sick| !before.contains(sick));
    new.map(|SickNode { node, reason, message }| {
        warning("NodeSick", format!("{node} is sick: {message} ({reason})"))
    })
    .collect()
}

/// Returns the Events for backups and restores that finished between two versions of the cluster's status.
#[must_use]
pub fn for_jobs(before: &JobReport, after: &JobReport) -> Vec<Event> {
    let failure_message =
        |job: &JobStatus| job.message.clone().unwrap_or_else(|| "no reason was reported".to_owned());
    let backup_status = |report: &JobReport| report.backup.clone().unwrap_or_default();
    let (old, new) = (backup_status(before), backup_status(after));
    let mut events = Vec::new();
    if let Some(done) = new.last_success.filter(|done| old.last_success.as_ref() != Some(done)) {
        let name = done.name.unwrap_or_default();
        let keys = done.keys.unwrap_or(0);
        let detail = done.message.map(|detail| format!("; {detail}")).unwrap_or_default();
        events.push(normal("BackupCompleted", format!("backup {name} is complete: {keys} keys{detail}")));
    }
    if let Some(failed) = new.last_failure.filter(|failed| old.last_failure.as_ref() != Some(failed)) {
        events.push(warning(
            "BackupFailed",
            format!("the backup of Job {} failed: {}", failed.job, failure_message(&failed)),
        ));
    }
    let phase = |report: &JobReport| report.restore.as_ref().map(|restore| restore.job.phase);
    if let Some(restore) = after.restore.as_ref().filter(|_| phase(before) != phase(after)) {
        let from = &restore.from;
        let job = &restore.job;
        match job.phase {
            JobPhase::Succeeded => {
                let keys = job.keys.unwrap_or(0);
                let skipped = job.skipped.unwrap_or(0);
                let note = format!("{from} is restored: {keys} keys; {skipped} could not be restored");
                events.push(match &job.message {
                    Some(message) if skipped > 0 => warning("RestoreCompleted", format!("{note}: {message}")),
                    _ if skipped > 0 => warning("RestoreCompleted", note),
                    _ => normal("RestoreCompleted", note),
                });
            }
            JobPhase::Failed => {
                events
                    .push(warning("RestoreFailed", format!("{from} was not restored: {}", failure_message(job))));
            }
            JobPhase::Waiting | JobPhase::Running => {}
        }
    }
    events
}

/// Returns the Event for adopting the volumes of an earlier cluster of the same name, whose UID is `from`.
fn adoption_event(cluster: &str, ring: &Ring, from: Uuid, observed: &Observed) -> Event {
    // `quarantine` is the status of a node that cannot use its data. Until the adoption, a node cannot use data that has
    // the UID of the earlier cluster.
    let is_adopted = |pod: &&Pod| pod.quarantine().is_some_and(|quarantine| quarantine.belongs_to(ring));
    let pods: Vec<&str> = observed.pods.iter().filter(is_adopted).map(|pod| pod.name.as_str()).collect();
    let note = format!(
        "the volumes of {} contain the data of an earlier KeyValueCluster {cluster} (UID {from}); this cluster adopts it, from ring epoch {}",
        pods.join(", "),
        ring.epoch
    );
    normal("VolumesAdopted", note)
}

/// Says why data moves towards the target of `ring`, given the numbers of members before and after.
pub(crate) fn rebalance_purpose<T: Display + PartialEq>(
    observed: &Observed,
    ring: Option<&Ring>,
    from: T,
    to: T,
) -> String {
    let rebuilt: Vec<&str> = observed.members_to_rebuild().map(|member| member.name.as_str()).collect();
    let factor = ring.filter(|_| rebuilt.is_empty()).and_then(|ring| {
        let mut lengths = observed.ring()?.partitions.iter().map(|placement| placement.preference.len());
        let old = lengths.find(|length| *length != usize::from(ring.quorums.n))?;
        Some(format!("replication factor from {old} to {}", ring.quorums.n))
    });
    match (from == to, factor) {
        (false, Some(factor)) => format!("from {from} to {to} members, {factor}"),
        (false, None) => format!("from {from} to {to} members"),
        (true, Some(factor)) => factor,
        (true, None) if rebuilt.is_empty() => format!("moving replicas among {to} members"),
        (true, None) => format!("rebuilding {}", rebuilt.join(", ")),
    }
}

/// Returns a warning if a scale-in leaves the remaining members on too few hosts or zones to survive the loss of
/// one. Delaying the scale-in would not help, because it always removes the highest ordinals.
fn spread_warning(ring: &Ring, observed: &Observed) -> Option<Event> {
    let survives = |domain: Domain, counts_leaving: bool| {
        let counts = |index| counts_leaving || ring.member(index).is_some_and(|m| m.state != MemberState::Leaving);
        let places = domain.members(observed, ring).into_values();
        can_spread(ring.quorums, places.map(|members| members.into_iter().filter(|&index| counts(index)).count()))
    };
    let noun = [Domain::Host, Domain::Zone]
        .into_iter()
        .find(|&domain| survives(domain, true) && !survives(domain, false))?
        .noun();
    let note = format!(
        "the remaining pods will not survive the loss of a {noun}; scale out again, or afterwards delete a pod that shares its {noun}, and its PVC if the volume cannot move"
    );
    Some(warning("SpreadLost", note))
}

/// Returns the Event for a newly published `ring` that raises the data level, or starts or finishes a rebalance. During a
/// rebalance, `ring.target` is the placement to reach.
fn ring_events(ring: &Ring, change: &Change, observed: &Observed) -> Vec<Event> {
    if let Some(from) = change.raised_from_level {
        return vec![normal(
            "DataLevelRaised",
            format!("the data level was raised from {from} to {}", ring.level),
        )];
    }
    let staying_members = |ring: &Ring| ring.members.iter().filter(|m| m.state != MemberState::Leaving).count();
    let before = observed.ring();
    if change.retargeted
        && let Some(target) = &ring.target
    {
        let from = before.map_or(0, staying_members);
        let purpose = rebalance_purpose(observed, Some(ring), from, staying_members(ring));
        let moves = (target.replica_moves > 0).then(|| format!(", {} replica moves", target.replica_moves));
        let started = normal("RebalanceStarted", purpose + &moves.unwrap_or_default());
        let is_scaling_in = staying_members(ring) < from;
        return [started].into_iter().chain(spread_warning(ring, observed).filter(|_| is_scaling_in)).collect();
    }
    if ring.target.is_none() && before.is_some_and(|before| before.target.is_some()) {
        let note = format!("{} members store {} partitions", staying_members(ring), ring.partitions.len());
        return vec![normal("RebalanceFinished", note)];
    }
    Vec::new()
}

fn scaling_reverted(cluster: &str, found: u32, replicas: u32) -> Event {
    warning(
        "StatefulSetScaledBack",
        format!(
            "the StatefulSet was scaled to {found} directly; it was reverted to {replicas}. To scale, use: kubectl scale kvc/{cluster} --replicas=…"
        ),
    )
}

fn normal(reason: &str, note: String) -> Event {
    event(EventType::Normal, reason, note)
}

/// Returns a warning Event, for something that needs an administrator's attention.
#[must_use]
pub fn warning(reason: &str, note: String) -> Event {
    event(EventType::Warning, reason, note)
}

/// Builds an Event. The note is truncated to stay below the API's limit of 1024 bytes.
fn event(type_: EventType, reason: &str, mut note: String) -> Event {
    while note.len() > 1000 {
        note.pop();
    }
    Event { type_, reason: reason.to_owned(), note: Some(note), action: reason.to_owned(), secondary: None }
}
