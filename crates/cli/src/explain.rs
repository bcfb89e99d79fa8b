//! Explains in prose what a cluster is doing and why. Performs no I/O.

use crate::cluster::{ClusterEvent, Resource, Spec};
use crate::{backups, show};
use annulus_operator::crd::{JobPhase, JobStatus, KeyValueClusterStatus};
use dynamo::ring::{MemberState, Phase, Ring};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Maximum number of recent events to show.
const EVENTS_MAX: usize = 8;

/// Describes the desired state, the actual state, their differences, and what the operator is waiting for.
pub fn explain(resource: &Resource, ring: Option<&Ring>, events: &[ClusterEvent]) -> String {
    let spec = &resource.spec;
    let status = &resource.status;
    let name = resource.metadata.name.as_deref().unwrap_or("?");
    let phase = status.phase.as_deref().unwrap_or("Pending");
    let mut text = format!("{name} is {phase}: {}.", describe_phase(phase));
    let outage = show::outage(status);
    text.extend(outage.map(|message| format!("\n{message}")));
    if resource.metadata.generation != status.observed_generation {
        text.push_str(
            "\nThe operator has not processed the latest spec yet. If this persists, check that it is running.",
        );
    }
    append_desired_state(&mut text, spec, status, ring);
    if let Some(ring) = ring {
        append_members(&mut text, ring);
    }
    if let Some(time) = &status.rebuild_time {
        let _ = write!(text, "\nIf the largest node lost its volume, rebuilding it would take about {time}.");
    }
    if let Some(storage) = status.storage.as_ref().filter(|storage| !storage.check_volumes.is_empty()) {
        let _ = write!(
            text,
            "\nVolume checks have left these PersistentVolumes: {}.",
            storage.check_volumes.join(", ")
        );
    }
    text.push_str(&show::sick_nodes(status));
    append_jobs(&mut text, status);
    if !status.waiting.is_empty() {
        text.push_str("\n\nWaiting for:");
        for reason in &status.waiting {
            let _ = write!(text, "\n  - {reason}");
        }
    }
    for condition in &status.conditions {
        let kind = condition.type_.as_str();
        let is_true = condition.status == "True";
        let is_omitted = match kind {
            // `Ready` only repeats the phase and `Progressing`, unless it reports a problem with the volumes during hibernation.
            "Ready" => is_true || condition.reason != "Hibernated",
            _ if condition.reason == "Hibernated" => true,
            // Show this warning, even though `Valid` is true.
            "Valid" => is_true && condition.reason != "BackupsOnDemand",
            "Available" | "AuthRequired" | "CertificatesValid" | "UsersValid" | "TenantsIsolated"
            | "FaultTolerant" | "Balanced" => is_true,
            "ReleaseTooOld" if status.waiting.contains(&condition.message) => true,
            // `Progressing` is false both when there is nothing to do and when manual action is needed, so check the reason.
            "Progressing" => condition.reason == "Settled",
            // The remaining conditions, such as `Degraded`, report a problem when they are true.
            _ => !is_true,
        };
        if !is_omitted && outage != Some(condition.message.as_str()) {
            let _ = write!(text, "\n\n{kind}: {}", condition.message);
        }
    }
    if !events.is_empty() {
        text.push_str("\n\nRecent events:");
        for ClusterEvent { at, kind, reason, message } in events.iter().rev().take(EVENTS_MAX).rev() {
            // Truncate to whole seconds.
            let at = at.split_once('.').map_or_else(|| at.clone(), |(at, _)| format!("{at}Z"));
            let _ = write!(text, "\n  {at}  {kind:<7} {reason}: {message}");
        }
    }
    text
}

/// Returns the description of a phase.
fn describe_phase(phase: &str) -> &'static str {
    match phase {
        "Running" => "the cluster matches the spec",
        "Creating" => "its first nodes are starting; it is ready once all of them respond and are connected",
        "Updating" => "pods or objects are being updated to match the spec; no data is moving",
        "Restoring" => "a backup is being restored; the Service accepts clients afterwards",
        "Following" => {
            "it is a standby that lags behind its primary, and accepts clients once spec.restore.follow is removed"
        }
        "Rebalancing" => "data is moving between nodes; reads and writes continue",
        "Degraded" => {
            "a node is unreachable or sick, part of the spec was rejected, or manual action is needed; reads and writes continue for keys with enough reachable replicas"
        }
        "Paused" => "spec.paused is set: the operator observes the cluster but changes nothing",
        "Hibernating" => "spec.hibernate is set, and its pods are stopping",
        "Hibernated" => "its pods are stopped; remove spec.hibernate to resume it",
        _ => "the operator has not reconciled it yet",
    }
}

/// Appends the desired number of nodes and replication factor, followed by the actual values.
fn append_desired_state(text: &mut String, spec: &Spec, status: &KeyValueClusterStatus, ring: Option<&Ring>) {
    let _ = write!(text, "\nDesired: {}", pluralize(spec.nodes(), "node"));
    if let Some(n) = spec.replication_factor {
        let _ = write!(text, ", replication factor {n}");
    }
    let _ = write!(text, ".\nCurrent: {} ready.", pluralize(status.ready_replicas, "node"));
    match ring {
        None => text.push_str(" There is no ring yet."),
        Some(ring) => {
            let epoch = ring.epoch;
            let members = ring.members.len();
            let n = ring.quorums.n;
            let _ = write!(text, " The ring (epoch {epoch}) has {members} members and replication factor {n}.");
        }
    }
}

fn pluralize(number: i32, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Appends the state of backups and restores.
fn append_jobs(text: &mut String, status: &KeyValueClusterStatus) {
    let is_incomplete = |job: &JobStatus| job.skipped > Some(0) || job.phase != JobPhase::Succeeded;
    if let Some(restore) = status.restore.as_ref().filter(|restore| is_incomplete(&restore.job)) {
        let _ = write!(text, "\nRestore of {}: {}.", restore.from, backups::format_progress(&restore.job));
    }
    let Some(backup) = &status.backup else { return };
    let archive = backups::format_archive(status);
    if let Some(archive) = &archive {
        let _ = write!(text, "\nArchive: {archive}.");
    }
    let finished_at = |job: &JobStatus| job.finished_at.as_ref().map(|time| time.0);
    let succeeded_at = backup.last_success.as_ref().and_then(finished_at);
    if let Some(job) = &backup.last_success {
        let after_loss = if job.after_loss { ", after data was lost" } else { "" };
        let at = succeeded_at.map(|at| at.to_string()).unwrap_or_default();
        let _ =
            write!(text, "\nLast backup: {}, completed at {at}{after_loss}.", job.name.as_deref().unwrap_or("?"));
    } else if archive.is_none() {
        text.push_str("\nThere is no complete backup yet.");
    }
    if let Some(job) = &backup.running {
        let _ = write!(text, "\nBackup in progress: {}.", backups::format_progress(job));
    }
    if let Some(job) = backup.last_failure.as_ref().filter(|&job| finished_at(job) > succeeded_at) {
        let _ = write!(text, "\nA later backup failed: {}", job.message.as_deref().unwrap_or_default());
    }
}

/// Appends the members that are joining, leaving or moving data, with the number of partitions moving to and from each.
fn append_members(text: &mut String, ring: &Ring) {
    // For each member, the numbers of incoming and outgoing partitions.
    let mut moving: BTreeMap<_, (usize, usize)> = BTreeMap::new();
    for (placement, new) in ring.partitions.iter().zip(dynamo::moves::target_lists(ring)) {
        // After reads have switched to the new replicas, `pending` is the old list.
        let retiring = placement.pending.as_ref().filter(|pending| pending.phase == Phase::Retiring);
        let old = retiring.map_or(&placement.preference, |pending| &pending.list);
        new.iter()
            .filter(|member| !old.contains(member))
            .for_each(|member| moving.entry(*member).or_default().0 += 1);
        old.iter()
            .filter(|member| !new.contains(member))
            .for_each(|member| moving.entry(*member).or_default().1 += 1);
    }
    for member in &ring.members {
        let (incoming, outgoing) = moving.get(&member.index).copied().unwrap_or_default();
        let state = match member.state {
            MemberState::Joining => "is joining",
            MemberState::Active => "is active",
            MemberState::Leaving => "is leaving",
        };
        if member.state != MemberState::Active || incoming + outgoing > 0 {
            let stored = ring.assigned_partitions(member.index);
            let _ = write!(
                text,
                "\n  {} {state}: stores {stored} partitions, with {incoming} moving in and {outgoing} moving out",
                member.name
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn resource(status: Value) -> Resource {
        crate::cluster::fixture(2, status)
    }

    #[test]
    fn explain_shows_waits_and_problems_and_omits_healthy_conditions() {
        let status = json!({
            "phase": "Degraded", "observedGeneration": 4, "readyReplicas": 1, "waiting": ["demo-1 has not answered"],
            "conditions": [
                {"type": "Available", "status": "True", "message": "every partition has its quorums"},
                {"type": "Degraded", "status": "True", "message": "demo-1 is not responding"},
                {"type": "Progressing", "status": "False", "reason": "Settled", "message": "nothing to do"},
            ],
        });
        let event = |number: usize| ClusterEvent {
            at: format!("10:0{number}.123Z"),
            kind: String::from("Normal"),
            reason: String::from("Scaled"),
            message: format!("number {number}"),
        };
        let text = explain(&resource(status), None, &(0..10).map(event).collect::<Vec<_>>());
        assert!(text.starts_with("demo is Degraded: a node is unreachable"), "{text}");
        assert!(text.contains("\nDesired: 2 nodes, replication factor 3.\nCurrent: 1 node ready."), "{text}");
        assert!(text.contains("Waiting for:\n  - demo-1 has not answered"), "{text}");
        assert!(text.contains("Degraded: demo-1 is not responding"), "{text}");
        assert!(!text.contains("every partition has its quorums") && !text.contains("nothing to do"), "{text}");
        assert!(text.contains("\n  10:09Z  Normal  Scaled: number 9"), "{text}");
        assert!(text.contains("number 2") && text.ends_with("number 9") && !text.contains("number 1"), "{text}");
    }

    #[test]
    fn explain_shows_conditions_that_need_manual_action() {
        let conditions = |certificates: &str, reason: &str| {
            json!({"phase": "Updating", "observedGeneration": 4, "conditions": [
                {"type": "Ready", "status": "False", "reason": "Updating", "message": "progress message"},
                {"type": "Progressing", "status": "False", "reason": reason, "message": "progress message"},
                {"type": "CertificatesValid", "status": certificates, "message": "certificate message"},
            ]})
        };
        let text = explain(&resource(conditions("False", "ObjectNotOwned")), None, &[]);
        assert!(
            text.contains("\n\nProgressing: progress message\n\nCertificatesValid: certificate message"),
            "{text}"
        );
        assert!(!text.contains("Ready: progress"), "{text}");
        let text = explain(&resource(conditions("True", "Settled")), None, &[]);
        assert!(!text.contains("certificate message") && !text.contains("progress message"), "{text}");
    }

    #[test]
    fn explain_shows_that_a_hibernated_cluster_has_lost_a_volume() {
        let ready =
            json!({"type": "Ready", "status": "False", "reason": "Hibernated", "message": "a PVC was deleted"});
        let status = json!({"phase": "Hibernated", "observedGeneration": 4, "conditions": [ready]});
        let text = explain(&resource(status), None, &[]);
        assert!(text.contains("a PVC was deleted") && !text.contains("retained"), "{text}");
    }

    #[test]
    fn explain_shows_last_backup_and_only_a_later_failure() {
        let explain_with_failure = |failed: &str| {
            let backup = json!({
                "lastSuccess": {"name": "monday", "finishedAt": "2026-01-05T03:01:00Z"},
                "lastFailure": {"message": "no such bucket", "finishedAt": failed},
            });
            explain(&resource(json!({"phase": "Running", "observedGeneration": 4, "backup": backup})), None, &[])
        };
        let text = explain_with_failure("2026-01-06T03:01:00Z");
        assert!(
            text.contains("Last backup: monday, completed at 2026-01-05") && text.contains("no such bucket"),
            "{text}"
        );
        assert!(!explain_with_failure("2026-01-04T03:01:00Z").contains("no such bucket"));
    }

    #[test]
    fn explain_warns_about_unprocessed_spec() {
        let text = explain(&resource(json!({"phase": "Running", "observedGeneration": 3})), None, &[]);
        assert!(text.contains("has not processed the latest spec yet"), "{text}");
    }

    #[test]
    fn explain_leads_with_an_outage_and_does_not_repeat_it() {
        let (reason, message) = ("PartitionsWithoutQuorum", "31 of 64 partitions are unavailable");
        let available = json!({"type": "Available", "status": "False", "reason": reason, "message": message});
        let text = explain(&resource(json!({"conditions": [available]})), None, &[]);
        assert_eq!((text.lines().nth(1), text.matches(message).count()), (Some(message), 1), "{text}");
    }

    #[test]
    fn explain_names_the_volumes_that_checks_have_left() {
        let storage = json!({"size": "1Gi", "checkVolumes": ["pvc-1", "pvc-2"]});
        let text = explain(&resource(json!({"storage": storage})), None, &[]);
        assert!(text.contains("PersistentVolumes: pvc-1, pvc-2."), "{text}");
    }

    #[test]
    fn explain_shows_the_rebuild_time_if_it_is_set() {
        let text = explain(&resource(json!({"rebuildTime": "12m30s"})), None, &[]);
        assert!(
            text.contains("\nIf the largest node lost its volume, rebuilding it would take about 12m30s."),
            "{text}"
        );
        assert!(!explain(&resource(json!({})), None, &[]).contains("rebuilding"));
    }
}
