//! The backup and restore commands of the kubectl plugin. Each command writes a request into an annotation of the `KeyValueCluster`.
//! The operator runs the request as a Job, and reports on the Job in `status.request.job`.

mod restore;

pub use restore::{RestoreArguments, restore};

use crate::cluster::{Kubernetes, Resource};
use annulus_operator::build::REQUEST_ANNOTATION;
use annulus_operator::crd::{JobPhase, JobStatus, KeyValueClusterStatus};
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Api, ListParams, LogParams};
use serde_json::{Value, json};
use std::fmt::{Display, Write};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Timeout for the operator to pick up a request. A running operator needs only seconds.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Requests a backup, and waits for it to finish.
pub async fn backup(kubernetes: &Kubernetes, cluster: &str, name: Option<&str>) -> anyhow::Result<String> {
    let job = run_request(kubernetes, cluster, &json!({"backup": {"name": name}})).await?;
    check_success(&job)?;
    let message = format_remarks(&job);
    Ok(format!("backup {} is complete: {}{message}", job.name.as_deref().unwrap_or_default(), format_totals(&job)))
}

/// Formats the result of a successful restore Job.
fn format_restore(job: &JobStatus, from: &str) -> String {
    let count_clause = |count: Option<i64>, description: &str| match count {
        Some(keys @ 1..) => format!("; {keys} {description}"),
        _ => String::new(),
    };
    let kept = count_clause(job.kept, "already existed and were left unchanged");
    let skipped = count_clause(job.skipped, "could not be restored");
    // Prefer the name that the Job reports, because `from` may be just a directory or end in `latest`.
    let name = job.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(from);
    let expired = count_clause(Some(job.plan.iter().map(|counts| counts.expired).sum()), "had expired since");
    format!("restored from {name}: {}{kept}{expired}{skipped}{}", format_totals(job), format_remarks(job))
}

/// Formats the plan of a restore as a table, if the Job has reported one.
fn format_plan(job: &JobStatus) -> Option<String> {
    const COLUMNS: [&str; 6] = ["database", "replaced", "created", "equal", "kept", "expired"];
    job.plan.first()?;
    let format_row = |cells: [String; 6]| cells.map(|cell| format!("{cell:>10}")).join(" ");
    let mut table = format!("plan, in keys:\n{}", format_row(COLUMNS.map(str::to_uppercase)));
    for counts in &job.plan {
        let cells = [
            i64::from(counts.database),
            counts.replaced,
            counts.created,
            counts.equal,
            counts.kept,
            counts.expired,
        ];
        let _ = write!(table, "\n{}", format_row(cells.map(|cell| cell.to_string())));
    }
    Some(table)
}

/// Formats the message of a successful Job as an additional line.
fn format_remarks(job: &JobStatus) -> String {
    let message = job.message.as_deref().filter(|message| !message.is_empty());
    message.map(|message| format!("\n{message}")).unwrap_or_default()
}

/// Returns the message of a failed Job as an error.
pub fn check_success(job: &JobStatus) -> anyhow::Result<()> {
    ensure!(job.phase == JobPhase::Succeeded, "{}", job.message.as_deref().unwrap_or_default());
    Ok(())
}

/// Sends a request to the operator, and prints the Job's plan and progress until the Job finishes. Returns the Job's final status.
pub async fn run_request(kubernetes: &Kubernetes, cluster: &str, command: &Value) -> anyhow::Result<JobStatus> {
    run_with_id(kubernetes, cluster, command, &new_request_id()?).await
}

fn new_request_id() -> anyhow::Result<String> {
    Ok(format!("{:x}", SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos()))
}

/// Returns the log of a Job's newest pod whose phase `is_wanted`.
pub async fn read_log(
    kubernetes: &Kubernetes,
    job: &JobStatus,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<String> {
    let pods: Api<Pod> = Api::namespaced(kubernetes.client().clone(), kubernetes.namespace());
    let selector = format!("batch.kubernetes.io/job-name={}", job.job);
    let found = pods.list(&ListParams::default().labels(&selector)).await.context("reading the Job's pods")?;
    let wanted = found
        .into_iter()
        .filter(|pod| pod.status.iter().flat_map(|status| &status.phase).any(|phase| is_wanted(phase)));
    let pod =
        wanted.max_by_key(ResourceExt::creation_timestamp).context("the Job's pod no longer exists; try again")?;
    pods.logs(&pod.name_any(), &LogParams::default()).await.context("reading the pod's log")
}

async fn run_with_id(
    kubernetes: &Kubernetes,
    cluster: &str,
    command: &Value,
    id: &str,
) -> anyhow::Result<JobStatus> {
    let resource = kubernetes.resource(cluster).await?;
    ensure!(
        resource.spec.paused != Some(true),
        "kvc/{cluster} is paused, so the operator will not act; remove spec.paused first"
    );
    if let Some(job) = running_job(&resource) {
        // This `with_context` adds `--context` to a kubectl command. It is unrelated to the method of `anyhow`.
        let delete_command =
            kubernetes.with_context(&format!("kubectl delete --namespace {} {job}", kubernetes.namespace()));
        bail!(
            "{job} of an earlier request is still running; wait for it to finish, or cancel it with {delete_command}"
        );
    }
    kubernetes
        .annotate(cluster, REQUEST_ANNOTATION, Some(&json!({"id": id, "command": command}).to_string()))
        .await?;
    let started = Instant::now();
    let mut last_progress = String::new();
    let mut last_plan = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let resource = kubernetes.resource(cluster).await?;
        let Some(request) = resource.status.request.as_ref().filter(|request| request.id == id) else {
            // The operator has not picked up this request.
            let replaced = request_id(&resource).is_some_and(|current| current != id);
            ensure!(!replaced, "another request has replaced this one; see kubectl get jobs");
            if started.elapsed() >= PICKUP_TIMEOUT {
                // Otherwise a later operator would execute the request unattended.
                kubernetes.annotate(cluster, REQUEST_ANNOTATION, None).await?;
                bail!(
                    "the operator did not start the request within {} s, so it was withdrawn; check that the operator is running, and that its version supports this command and its flags",
                    PICKUP_TIMEOUT.as_secs()
                );
            }
            continue;
        };
        let job = &request.job;
        if let Some(plan) = format_plan(job).filter(|plan| last_plan.as_ref() != Some(plan)) {
            crate::print(&plan)?;
            last_plan = Some(plan);
        }
        if job.phase.is_final() {
            return Ok(job.clone());
        }
        let current = format_progress(job);
        if current != last_progress {
            eprintln!("{current}");
            last_progress = current;
        }
    }
}

/// Returns `job/NAME` for the Job of the previous request, if that Job is still in progress.
fn running_job(resource: &Resource) -> Option<String> {
    let job = &resource.status.request.as_ref()?.job;
    (!job.phase.is_final()).then(|| format!("job/{}", job.job))
}

/// Returns the ID of the request that is currently in the annotation.
fn request_id(resource: &Resource) -> Option<String> {
    let request = resource.metadata.annotations.as_ref()?.get(REQUEST_ANNOTATION)?;
    Some(serde_json::from_str::<Value>(request).ok()?["id"].as_str()?.to_owned())
}

/// Formats the progress of a Job as one line.
pub fn format_progress(job: &JobStatus) -> String {
    let phase = job.phase;
    let message = job.message.as_deref().unwrap_or_default();
    let keys = job.keys.map(|keys| match job.keys_total {
        Some(total) => format!(", {keys} of {total} keys"),
        None => format!(", {keys} keys"),
    });
    let message = if message.is_empty() { String::new() } else { format!(": {message}") };
    let percent = job.percent.map(|percent| format!(", {percent}%")).unwrap_or_default();
    format!("{phase:?}{percent}{}{message}", keys.unwrap_or_default())
}

/// Formats `status.backup.archive` as one line, if it is set.
pub fn format_archive(status: &KeyValueClusterStatus) -> Option<String> {
    let archive = status.backup.as_ref()?.archive.as_ref()?;
    let progress = &archive.progress;
    let parts = [
        Some(format_window(progress.from.as_ref().zip(progress.up_to.as_ref()).map(|(from, to)| (from.0, to.0)))),
        progress.gap_at.as_ref().map(|at| format!("last gap at {}", at.0)),
        progress.base.as_ref().map(|base| format!("copying a base: {}%, {} bytes", base.percent, base.bytes)),
        archive.message.clone(),
    ];
    Some(parts.into_iter().flatten().collect::<Vec<_>>().join("; "))
}

/// Formats the newest window of an archive.
fn format_window<T: Display>(window: Option<(T, T)>) -> String {
    match window {
        Some((from, up_to)) => format!("restorable from {from} to {up_to}"),
        None => "no recovery point yet".to_owned(),
    }
}

fn format_totals(job: &JobStatus) -> String {
    format!("{} keys, {} bytes", job.keys.unwrap_or(0), job.bytes.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_operator::build::Command;

    #[test]
    fn restore_lists_the_keys_that_it_has_skipped() {
        let job: JobStatus =
            serde_json::from_value(json!({"keys": 7, "skipped": 1, "message": "skipped 1: key \"large\""}))
                .unwrap();
        let expected = "restored from latest: 7 keys, 0 bytes; 1 could not be restored\nskipped 1: key \"large\"";
        assert_eq!(format_restore(&job, "latest"), expected);
    }

    #[test]
    fn flags_of_a_restore_become_a_request_that_the_operator_accepts() {
        let request = |flags: &str| {
            let words = ["annulus", "restore", "demo"].into_iter().chain(flags.split_whitespace());
            match <crate::Arguments as clap::Parser>::try_parse_from(words).ok()?.command {
                crate::Command::Restore(arguments) => Some(serde_json::from_value(arguments.request()).unwrap()),
                _ => None,
            }
        };
        let restore = |fields: Value| serde_json::from_value::<Command>(json!({"restore": fields})).unwrap();
        assert_eq!(request("--keys a*"), Some(restore(json!({"from": "latest", "keys": "a*"}))));
        assert_eq!(
            request("--until 2026-03-01T13:00:00.123+01:00 --database 8,9 --dry-run"),
            Some(restore(json!({
                "from": "_archive", "keys": "*",
                "until": "2026-03-01T12:00:00.123Z", "databases": [8, 9], "dryRun": true,
            })))
        );
        for flags in ["", "--dry-run", "--database 16", "--until 2026-03-01T12:00:00"] {
            assert_eq!(request(flags), None, "{flags}");
        }
    }

    #[test]
    fn running_job_is_detected_and_its_progress_formatted() {
        let resource = |phase: &str| {
            let job =
                json!({"job": "demo-restore-1", "phase": phase, "keys": 3, "keysTotal": 9, "message": "slowly"});
            serde_json::from_value::<Resource>(json!({
                "apiVersion": "x/v1", "kind": "X",
                "metadata": {"annotations": {REQUEST_ANNOTATION: "{\"id\": \"a\", \"command\": {}}"}},
                "status": {"request": {"id": "a", "job": job}},
            }))
            .unwrap()
        };
        assert_eq!(running_job(&resource("Running")).as_deref(), Some("job/demo-restore-1"));
        assert_eq!(running_job(&resource("Failed")), None);
        assert_eq!(request_id(&resource("Running")).as_deref(), Some("a"));
        assert_eq!(
            format_progress(&resource("Running").status.request.unwrap().job),
            "Running, 3 of 9 keys: slowly"
        );
    }
}
