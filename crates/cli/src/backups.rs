//! The backup and restore commands of the kubectl plugin. Each command writes a request into an annotation of the `KeyValueCluster`.
//! The operator runs the request as a Job, and reports on the Job in `status.request.job`. Below, `job` is that JSON object, and its
//! own field `job` is the Job's name.

use crate::cluster::Kubernetes;
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DynamicObject, ListParams, LogParams};
use serde_json::{Value, json};
use std::fmt::Write;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The annotation that carries a request to the operator.
const REQUEST_ANNOTATION: &str = "annulus.dev/request";
/// Timeout for the operator to pick up a request. A running operator needs only seconds.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Requests a backup, and waits for it to finish.
pub async fn backup(kubernetes: &Kubernetes, cluster: &str, name: Option<&str>) -> anyhow::Result<String> {
    let job = run_request(kubernetes, cluster, &json!({"backup": {"name": name}})).await?;
    let message = Some(string_field(&job, "message")).filter(|message| !message.is_empty());
    let message = message.map(|message| format!("\n{message}")).unwrap_or_default();
    Ok(format!("backup {} is complete: {}{message}", string_field(&job, "name"), format_totals(&job)))
}

/// Lists the backups at `directory_url`, which defaults to the cluster's backup destination. `secret_name` is the Secret with the
/// credentials for that storage. With `archives`, lists the continuous archives instead.
pub async fn list(
    kubernetes: &Kubernetes,
    cluster: &str,
    directory_url: Option<&str>,
    secret_name: Option<&str>,
    archives: bool,
) -> anyhow::Result<String> {
    let mut command = json!({"backups": {"at": directory_url, "secretName": secret_name}});
    if archives {
        // Sent only if set, because older operators reject unknown fields.
        command["backups"]["archives"] = json!(true);
    }
    let job = run_request(kubernetes, cluster, &command).await?;
    let pods: Api<Pod> = Api::namespaced(kubernetes.client().clone(), kubernetes.namespace());
    let selector = format!("batch.kubernetes.io/job-name={}", string_field(&job, "job"));
    let found = pods
        .list(&ListParams::default().labels(&selector))
        .await
        .context("reading the pod that lists the backups")?;
    let succeeded =
        |pod: &&Pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Succeeded");
    let pod = found.items.iter().find(succeeded).and_then(|pod| pod.metadata.name.as_deref());
    let pod = pod.context("the pod that listed the backups no longer exists; try again")?;
    let log = pods.logs(pod, &LogParams::default()).await.context("reading the list from the pod's log")?;
    Ok(if archives { format_archives(&log) } else { format_table(&log) })
}

/// Restores keys from a backup into the cluster, and waits for the restore to finish. `keys` is a glob pattern that selects the keys.
/// If `only_missing` is set, keys that already exist in the cluster are left unchanged.
pub async fn restore(
    kubernetes: &Kubernetes,
    cluster: &str,
    from: &str,
    secret_name: Option<&str>,
    keys: Option<&str>,
    only_missing: bool,
    allow_skipped_keys: bool,
) -> anyhow::Result<String> {
    let mut restore = json!({"from": from, "secretName": secret_name, "keys": keys.unwrap_or("*")});
    for (field, is_set) in [("onlyMissing", only_missing), ("allowSkippedKeys", allow_skipped_keys)] {
        // Sent only if set, because older operators reject unknown fields.
        if is_set {
            restore[field] = json!(true);
        }
    }
    let job = run_request(kubernetes, cluster, &json!({"restore": restore})).await?;
    format_restore(&job, from, allow_skipped_keys)
}

/// Formats the result of a successful restore Job. Older operators report success even if it has skipped keys without permission.
fn format_restore(job: &Value, from: &str, allow_skipped_keys: bool) -> anyhow::Result<String> {
    let count_clause = |name: &str, description: &str| match job[name].as_i64() {
        Some(keys @ 1..) => format!("; {keys} {description}"),
        _ => String::new(),
    };
    let (kept, skipped) = (
        count_clause("kept", "already existed and were left unchanged"),
        count_clause("skipped", "could not be restored"),
    );
    // Prefer the name that the Job reports, because `from` may be just a directory or end in `latest`.
    let name = Some(string_field(job, "name")).filter(|name| !name.is_empty()).unwrap_or_else(|| from.to_owned());
    let summary = format!("restored from {name}: {}{kept}{skipped}", format_totals(job));
    if skipped.is_empty() {
        return Ok(summary);
    }
    let details = job["message"].as_str().unwrap_or("the log of the Job's pod lists them");
    ensure!(allow_skipped_keys, "{summary}\n{details}");
    Ok(format!("{summary}\n{details}"))
}

/// Sends a request to the operator, and prints the Job's progress until the Job finishes. Returns the Job's final status.
async fn run_request(kubernetes: &Kubernetes, cluster: &str, command: &Value) -> anyhow::Result<Value> {
    let resource = kubernetes.resource(cluster).await?;
    ensure!(
        resource.data["spec"]["paused"] != true,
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
    let id = format!("{:x}", SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos());
    kubernetes.annotate(cluster, REQUEST_ANNOTATION, &json!({"id": id, "command": command}).to_string()).await?;
    let (started, mut last_progress) = (Instant::now(), String::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let resource = kubernetes.resource(cluster).await?;
        let request = &resource.data["status"]["request"];
        if request["id"] != id.as_str() {
            // The operator has not picked up this request.
            let replaced = request_id(&resource).is_some_and(|current| current != id);
            ensure!(!replaced, "another request has replaced this one; see kubectl get jobs");
            ensure!(
                started.elapsed() < PICKUP_TIMEOUT,
                "the operator did not start the request within {} s; check that it is running, and that its version supports backups",
                PICKUP_TIMEOUT.as_secs()
            );
            continue;
        }
        let job = &request["job"];
        match job["phase"].as_str() {
            Some("Succeeded") => return Ok(job.clone()),
            Some("Failed") => bail!("{}", string_field(job, "message")),
            _ => {}
        }
        let current = format_progress(job);
        if current != last_progress {
            eprintln!("{current}");
            last_progress = current;
        }
    }
}

/// Returns `job/NAME` for the Job of the previous request, if that Job is still in progress.
fn running_job(resource: &DynamicObject) -> Option<String> {
    let job = &resource.data["status"]["request"]["job"];
    let is_running = matches!(job["phase"].as_str(), Some("Waiting" | "Running"));
    is_running.then(|| format!("job/{}", string_field(job, "job")))
}

/// Returns the ID of the request that is currently in the annotation.
fn request_id(resource: &DynamicObject) -> Option<String> {
    let request = resource.metadata.annotations.as_ref()?.get(REQUEST_ANNOTATION)?;
    Some(serde_json::from_str::<Value>(request).ok()?["id"].as_str()?.to_owned())
}

/// Formats the progress of a Job as one line.
pub fn format_progress(job: &Value) -> String {
    let (phase, message) = (string_field(job, "phase"), string_field(job, "message"));
    let keys = job["keys"].as_i64().map(|keys| match job["keysTotal"].as_i64() {
        Some(total) => format!(", {keys} of {total} keys"),
        None => format!(", {keys} keys"),
    });
    let message = if message.is_empty() { String::new() } else { format!(": {message}") };
    let percent = job["percent"].as_i64().map(|percent| format!(", {percent}%")).unwrap_or_default();
    format!("{phase}{percent}{}{message}", keys.unwrap_or_default())
}

/// Formats `status.backup.archive` as one line, if it is set.
pub fn format_archive(status: &Value) -> Option<String> {
    let archive = status["backup"].get("archive")?;
    let parts = [
        Some(format_window(archive)),
        archive["gapAt"].as_str().map(|at| format!("last gap at {at}")),
        archive.get("base").map(|base| format!("copying a base: {}%, {} bytes", base["percent"], base["bytes"])),
        archive["message"].as_str().map(str::to_owned),
    ];
    Some(parts.into_iter().flatten().collect::<Vec<_>>().join("; "))
}

fn format_window(archive: &Value) -> String {
    match (archive["from"].as_str(), archive["upTo"].as_str()) {
        (Some(from), Some(up_to)) => format!("restorable from {from} to {up_to}"),
        _ => "no recovery point yet".to_owned(),
    }
}

/// Formats the archives in a pod's log, each with its path below the backup directory.
fn format_archives(log: &str) -> String {
    let format_line = |line: &str| {
        let archive: Value = serde_json::from_str(line).ok()?;
        let (id, cluster) = (archive["archive"].as_str()?, string_field(&archive, "cluster"));
        Some(format!("_archive/{id} of cluster {cluster}: {}", format_window(&archive)))
    };
    let lines: Vec<String> = log.lines().filter_map(format_line).collect();
    if lines.is_empty() { "there are no archives".to_owned() } else { lines.join("\n") }
}

fn format_totals(job: &Value) -> String {
    let number = |name: &str| job[name].as_i64().unwrap_or(0);
    format!("{} keys, {} bytes", number("keys"), number("bytes"))
}

fn string_field(value: &Value, name: &str) -> String {
    value[name].as_str().unwrap_or_default().to_owned()
}

/// Formats the backups in a pod's log as a table. Each backup is a JSON line, and other lines are ignored.
fn format_table(log: &str) -> String {
    let backups = log.lines().filter(|line| line.starts_with('{'));
    let backups: Vec<Value> = backups.filter_map(|line| serde_json::from_str(line).ok()).collect();
    if backups.is_empty() {
        return "there are no backups".to_owned();
    }
    let mut table = format!("{:<32} {:<24} {:>12} {:>16}", "NAME", "FINISHED", "KEYS", "BYTES");
    for backup in &backups {
        let number =
            |name: &str| backup[name].as_u64().map_or_else(|| "-".to_owned(), |number| number.to_string());
        let (name, finished) = (string_field(backup, "name"), string_field(backup, "finishedAt"));
        let notes =
            [("afterLoss", "  after data loss"), ("ofFuture", "  timestamp in the future; not used as latest")];
        let notes: String =
            notes.into_iter().filter(|(flag, _)| backup[flag] == true).map(|(_, note)| note).collect();
        let _ = write!(table, "\n{name:<32} {finished:<24} {:>12} {:>16}{notes}", number("keys"), number("bytes"));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_table_ignores_other_log_lines() {
        let log = "2026-01-02 INFO reads s3://backups/demo\n\
                   {\"name\":\"before-2.0\",\"finishedAt\":\"2026-01-02T03:00:00Z\",\"keys\":7,\"bytes\":70}\n\
                   {\"name\":\"2026-01-01\",\"afterLoss\":true}\n";
        let table = format_table(log);
        let lines: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["NAME", "FINISHED", "KEYS", "BYTES"]);
        assert_eq!(
            lines[1..],
            [
                vec!["before-2.0", "2026-01-02T03:00:00Z", "7", "70"],
                vec!["2026-01-01", "-", "-", "after", "data", "loss"]
            ]
        );
        assert_eq!(format_table("nothing\n"), "there are no backups");
    }

    #[test]
    fn restore_that_skipped_keys_fails_unless_that_is_allowed() {
        let job = json!({"keys": 7, "skipped": 1, "message": "skipped 1: key \"large\""});
        assert!(format_restore(&job, "latest", false).unwrap_err().to_string().contains("\"large\""));
        assert!(format_restore(&job, "latest", true).unwrap().contains("\"large\""));
        assert!(format_restore(&json!({"keys": 7, "skipped": 0}), "latest", false).is_ok());
    }

    #[test]
    fn running_job_is_detected_and_its_progress_formatted() {
        let resource = |phase: &str| {
            let job =
                json!({"job": "demo-restore-1", "phase": phase, "keys": 3, "keysTotal": 9, "message": "slowly"});
            serde_json::from_value::<DynamicObject>(json!({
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
            format_progress(&resource("Running").data["status"]["request"]["job"]),
            "Running, 3 of 9 keys: slowly"
        );
    }
}
