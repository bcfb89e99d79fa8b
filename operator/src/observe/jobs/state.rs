//! Derives the `JobStatus` that the operator publishes for a backup or restore Job. Performs no I/O.
//!
//! The inputs are the Job's Kubernetes status, its newest pod, and the pod's own *report*, which is also a `JobStatus`. The operator
//! queries a running pod for its report. A pod that exits writes its report to its termination message.
//!
//! In the status messages, "it" refers to the Job.

use crate::crd::{JobPhase, JobStatus};
use crate::validate::NODE_CONTAINER;
use k8s_openapi::api::batch::v1::{Job, JobCondition};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, PodCondition, PodStatus};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

/// Maximum length of a Job's status message, in characters.
const MESSAGE_LENGTH_MAX: usize = 1000;
/// A pod's host is considered lost if the pod still exists this long after its `deletionTimestamp`. Kubernetes would wait for such a
/// pod forever, without creating a replacement.
const LOST_AFTER: SignedDuration = SignedDuration::from_mins(5);
/// An exit code above this value means that a signal killed the process.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;

/// Returns the status of a Job. `reported` is the report of its running pod, if the pod has just responded.
pub(super) fn status(job: &Job, pod: Option<&Pod>, reported: Option<JobStatus>, now: Timestamp) -> JobStatus {
    let job_status = job.status.clone().unwrap_or_default();
    let true_condition = |type_: &str| {
        let conditions = job_status.conditions.iter().flatten();
        conditions.into_iter().find(|condition| condition.type_ == type_ && condition.status == "True")
    };
    let termination = pod.and_then(container_termination);
    let reported = reported.or_else(|| termination.and_then(final_report)).unwrap_or_default();
    let reported_message = reported.message.clone().filter(|message| !message.is_empty());
    let is_done = true_condition("Complete").is_some() || pod.and_then(pod_phase) == Some("Succeeded");
    let (phase, message, finished_at) = match (true_condition("Failed"), pod, termination) {
        _ if is_done => {
            let at = job_status
                .completion_time
                .or_else(|| termination.and_then(|termination| termination.finished_at.clone()));
            (JobPhase::Succeeded, reported_message, at)
        }
        (Some(failed), ..) => (
            JobPhase::Failed,
            Some(failure_message(failed, pod, reported_message)),
            failed.last_transition_time.clone(),
        ),
        (None, Some(pod), _) if is_lost(pod, now) => (JobPhase::Waiting, Some(lost_host_message(pod)), None),
        // The container has succeeded, but Kubernetes has not marked the Job as complete yet.
        (None, _, Some(termination)) if termination.exit_code == 0 => (reported.phase, reported_message, None),
        (None, Some(pod), Some(termination)) => {
            let cause = reported_message.unwrap_or_else(|| exit_message(pod, termination));
            (JobPhase::Waiting, Some(format!("it failed and is being retried: {cause}")), None)
        }
        (None, Some(pod), None) if pod_phase(pod) == Some("Running") => (reported.phase, reported_message, None),
        _ => (JobPhase::Waiting, Some(pending_message(pod)), None),
    };
    // A pod may report a final phase before Kubernetes does. The Job counts as running until it has a finish time.
    let phase = if phase.is_final() && finished_at.is_none() { JobPhase::Running } else { phase };
    JobStatus {
        job: job.name_any(),
        phase,
        message: message.map(|message| message.chars().take(MESSAGE_LENGTH_MAX).collect()),
        started_at: job_status.start_time.or_else(|| job.metadata.creation_timestamp.clone()),
        finished_at,
        ..reported
    }
}

fn pod_phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

/// Returns whether a pod's host is considered lost: the pod has not ended, and its `deletionTimestamp` is more than `LOST_AFTER` ago.
pub(super) fn is_lost(pod: &Pod, now: Timestamp) -> bool {
    let due = pod.metadata.deletion_timestamp.as_ref();
    !has_ended(pod) && due.is_some_and(|due| now.duration_since(due.0) > LOST_AFTER)
}

/// Returns whether all containers of a pod have terminated.
pub(super) fn has_ended(pod: &Pod) -> bool {
    matches!(pod_phase(pod), Some("Succeeded" | "Failed"))
}

fn lost_host_message(pod: &Pod) -> String {
    let host = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or("unknown");
    format!(
        "its pod {} is stuck terminating, because its host {host} is unreachable. Once you are sure that {host} is powered off, delete it: kubectl delete node {host}",
        pod.name_any()
    )
}

/// Parses the pod's final report from the last line of the container's termination message. Any other lines are log output.
fn final_report(termination: &ContainerStateTerminated) -> Option<JobStatus> {
    let last = termination.message.as_deref()?.trim().lines().next_back()?;
    serde_json::from_str(last).ok().filter(|final_report: &JobStatus| final_report.phase.is_final())
}

/// Returns how the pod's main container terminated, if it has. Ignores other containers, such as an injected proxy.
fn container_termination(pod: &Pod) -> Option<&ContainerStateTerminated> {
    let mut containers = pod.status.as_ref()?.container_statuses.iter().flatten();
    containers.find(|container| container.name == NODE_CONTAINER)?.state.as_ref()?.terminated.as_ref()
}

fn failure_message(failed: &JobCondition, pod: Option<&Pod>, reported_message: Option<String>) -> String {
    let from_reason = || match failed.reason.as_deref() {
        Some("DeadlineExceeded") => Some("it exceeded its deadline and was terminated".to_owned()),
        _ => None,
    };
    let from_pod = || pod.and_then(|pod| Some(exit_message(pod, container_termination(pod)?)));
    let from_job = || failed.message.clone().unwrap_or_else(|| "no reason was reported".to_owned());
    reported_message.or_else(from_reason).or_else(from_pod).unwrap_or_else(from_job)
}

/// Explains why a container exited without reporting a result.
fn exit_message(pod: &Pod, termination: &ContainerStateTerminated) -> String {
    let is_disrupted =
        |condition: &&PodCondition| condition.type_ == "DisruptionTarget" && condition.status == "True";
    let status = pod.status.as_ref();
    let disrupted = status.and_then(|status| status.conditions.iter().flatten().find(is_disrupted));
    let evicted = status.and_then(|status: &PodStatus| status.message.clone());
    if termination.reason.as_deref() == Some("OOMKilled") {
        return "its pod was killed because it exceeded its memory limit; raise it in spec.jobResources"
            .to_owned();
    }
    if let Some(cause) = disrupted.and_then(|disrupted| disrupted.message.clone()).or(evicted) {
        return format!("its pod was terminated: {cause}");
    }
    let code = termination.exit_code;
    if code > SIGNAL_EXIT_CODE_BASE {
        return format!("its pod was killed (signal {})", code - SIGNAL_EXIT_CODE_BASE);
    }
    let lines = || termination.message.as_deref().unwrap_or_default().lines().map(str::trim);
    // Quote the first error line of the log. If there is none, quote the last line. Omit the line if it looks like JSON or XML.
    let error = lines().find(|line| line.starts_with("error")).or_else(|| lines().next_back());
    match error.filter(|line| !line.is_empty() && !line.starts_with(['{', '<'])) {
        Some(line) => format!("its process exited with code {code}: {line}"),
        None => format!("its process exited with code {code}"),
    }
}

/// Explains why a pod is not running yet, based on its status.
fn pending_message(pod: Option<&Pod>) -> String {
    let Some(status) = pod.and_then(|pod| pod.status.as_ref()) else { return "it has no pod yet".to_owned() };
    let mut containers = status.container_statuses.iter().flatten();
    if let Some(waiting) = containers.find_map(|container| container.state.as_ref()?.waiting.as_ref()) {
        let reason = waiting.reason.as_deref().unwrap_or("its pod is being created");
        return waiting
            .message
            .as_ref()
            .map_or_else(|| reason.to_owned(), |message| format!("{reason}: {message}"));
    }
    let unmet = status.conditions.iter().flatten().find(|condition| condition.status == "False");
    unmet.and_then(|condition| condition.message.clone()).unwrap_or_else(|| "its pod is being created".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use serde_json::{Value, json};

    const NOW: &str = "2026-01-02T03:30:00Z";

    fn status_of(job_status: &Value, pod: &Value) -> JobStatus {
        let job = json!({"metadata": {"name": "demo-backup-1"}, "spec": {"template": {}}, "status": job_status});
        let (job, pod) = (serde_json::from_value(job).unwrap(), serde_json::from_value(pod.clone()).unwrap());
        status(&job, Some(&pod), None, NOW.parse().unwrap())
    }

    fn pod(phase: &str, terminated: &Value) -> Value {
        let proxy = json!({"exitCode": 0, "message": "proxy: bye"});
        let container = |name: &str, terminated: &Value| {
            json!({
                "name": name, "image": "x", "imageID": "x", "ready": false, "restartCount": 0,
                "state": {"terminated": terminated},
            })
        };
        json!({
            "metadata": {"name": "demo-backup-1-abcde"}, "spec": {"containers": [], "nodeName": "host-1"},
            "status": {"phase": phase, "containerStatuses": [container("proxy", &proxy), container(NODE_CONTAINER, terminated)]},
        })
    }

    #[test]
    fn successful_exit_is_not_reported_as_failure_before_job_completes() {
        let report = r#"{"phase":"Succeeded","name":"one","keys":7,"message":""}"#;
        let ended =
            json!({"exitCode": 0, "finishedAt": "2026-01-02T03:04:05Z", "message": format!("a line\n{report}")});
        for (phase, expected) in [("Running", JobPhase::Running), ("Succeeded", JobPhase::Succeeded)] {
            let status = status_of(&json!({}), &pod(phase, &ended));
            assert_eq!((status.phase, status.message, status.keys), (expected, None, Some(7)));
        }
    }

    #[test]
    fn pod_failure_is_summarized_in_the_message() {
        let log = "2026-01-02T03:04:05Z INFO making a backup\n{\"message\": \"an unrelated line\"}";
        for (terminated, expected) in [
            (json!({"exitCode": 137, "message": log}), "its pod was killed (signal 9)"),
            (
                json!({"exitCode": 137, "reason": "OOMKilled", "message": log}),
                "its pod was killed because it exceeded its memory limit; raise it in spec.jobResources",
            ),
            (json!({"exitCode": 1, "message": log}), "its process exited with code 1"),
            (
                json!({"exitCode": 2, "message": "error: unexpected argument '--x'\n\nUsage: x"}),
                "its process exited with code 2: error: unexpected argument '--x'",
            ),
            (
                json!({"exitCode": 1, "message": format!("{log}\n{}", r#"{"phase":"Failed","message":"no bucket"}"#)}),
                "no bucket",
            ),
        ] {
            let status = status_of(&json!({}), &pod("Failed", &terminated));
            assert_eq!(status.phase, JobPhase::Waiting);
            assert_eq!(status.message, Some(format!("it failed and is being retried: {expected}")));
            let failed = json!({"conditions": [{
                "type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "Job has reached it",
                "lastTransitionTime": "2026-01-02T03:04:05Z",
            }]});
            let status = status_of(&failed, &pod("Failed", &terminated));
            assert_eq!((status.phase, status.message.as_deref()), (JobPhase::Failed, Some(expected)));
        }
    }

    #[test]
    fn status_names_the_lost_host_of_a_pod_that_is_stuck_terminating() {
        let mut pod = pod("Running", &json!(null));
        for (due, expected) in [("2026-01-02T03:26:00Z", false), ("2026-01-02T03:24:00Z", true)] {
            pod["metadata"]["deletionTimestamp"] = json!(due);
            let status = status_of(&json!({}), &pod);
            let names_host = status.message.is_some_and(|message| message.contains("delete node host-1"));
            assert_eq!((status.phase, names_host), (JobPhase::Waiting, expected), "{due}");
        }
    }
}
