//! The `restore` command.

use super::{
    POLL_INTERVAL, REQUEST_ANNOTATION, check_success, format_remarks, format_restore, new_request_id, read_log,
    request_id, run_with_id,
};
use crate::cluster::Kubernetes;
use annulus_operator::crd::JobStatus;
use anyhow::{anyhow, bail, ensure};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, DeleteParams};
use serde_json::{Value, json};
use std::io::{IsTerminal, stderr, stdin};
use std::time::{Duration, Instant};

/// How long to wait after Ctrl+C for the operator to pick up the request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// The words before the flags that undo a restore, in the message of its Job.
const UNDO_WORDS: &str = "restore the archive with";

/// Arguments of `restore`.
#[derive(clap::Args, Clone)]
#[command(group = clap::ArgGroup::new("selection").required(true).multiple(true).args(["until", "databases", "keys", "only_missing"]))]
pub struct RestoreArguments {
    /// Name of the KeyValueCluster.
    name: String,
    /// What to restore: the name of one of the cluster's backups, _archive/ID, or a URL such as s3://BUCKET/PREFIX/NAME (default: the
    /// latest RDB backup, or the archive with --until).
    #[arg(long, value_name = "BACKUP")]
    from: Option<String>,
    /// Secret with the credentials and endpoint (default: spec.backup.secretName, unless --from is a URL).
    #[arg(long, value_name = "SECRET")]
    secret_name: Option<String>,
    /// Restore the keys as they were just before this time, such as 2026-03-01T12:00:00Z or 2026-03-01T13:00:00+01:00. Without
    /// --database or --keys, this rolls back the keys of all databases.
    #[arg(long, value_name = "TIME")]
    until: Option<Timestamp>,
    /// Restore only the keys of these databases, such as 8 or 8,9.
    #[arg(long = "database", value_name = "NUMBERS", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(..16))]
    databases: Vec<u8>,
    /// Restore the keys that match this Redis glob pattern, such as 'cart:*'. Existing keys are overwritten, unless --only-missing is
    /// set. Unless it is '*', a pattern that matches keys in several databases needs --database.
    #[arg(long, value_name = "PATTERN")]
    keys: Option<String>,
    /// Restore only keys that the cluster does not have, so that nothing is overwritten. This includes keys deleted since the
    /// backup.
    #[arg(long)]
    only_missing: bool,
    /// Verify the source, and show what would be restored, without writing to the cluster.
    #[arg(long)]
    dry_run: bool,
    /// Succeed even if the cluster cannot store some keys, and list them.
    #[arg(long)]
    allow_skipped_keys: bool,
    /// Replace keys without waiting for the cluster's archive to store their current values, and even if clients are changing them.
    #[arg(long)]
    without_undo: bool,
    /// Do not ask before replacing keys. The question is asked only on a terminal.
    #[arg(long)]
    yes: bool,
}

impl RestoreArguments {
    fn source(&self) -> &str {
        self.from.as_deref().unwrap_or(if self.until.is_some() { "_archive" } else { "latest" })
    }

    pub(super) fn request(&self) -> Value {
        json!({"restore": {
            "from": self.source(),
            "secretName": self.secret_name,
            "keys": self.keys.as_deref().unwrap_or("*"),
            "until": self.until.map(|until| until.to_string()),
            "databases": self.databases,
            "onlyMissing": self.only_missing,
            "withoutUndo": self.without_undo,
            "dryRun": self.dry_run,
            "allowSkippedKeys": self.allow_skipped_keys,
        }})
    }
}

/// Restores keys into the cluster, and waits for the restore to finish. Ctrl+C stops it.
pub async fn restore(kubernetes: &Kubernetes, arguments: &RestoreArguments) -> anyhow::Result<String> {
    let id = new_request_id()?;
    let ids = [format!("{id}-plan"), id];
    let restored = tokio::select! {
        restored = confirm_and_restore(kubernetes, arguments.clone(), &ids) => restored,
        Ok(()) = tokio::signal::ctrl_c() => match cancel(kubernetes, &arguments.name, &ids).await {
            Ok(undo) => Err(anyhow!("cancelled; any keys that were already restored remain{undo}")),
            Err(error) => Err(error.context("the restore may still be running")),
        },
    };
    // The Secret of the cluster's own directory may have the key that decrypts the archive.
    let secret = arguments.secret_name.as_ref().filter(|_| !arguments.source().contains("://"));
    let secret = secret.map(|name| format!(" --secret-name {name}")).unwrap_or_default();
    let command =
        format!("run kubectl annulus restore {} --namespace {}{secret}", arguments.name, kubernetes.namespace());
    let complete = |text: String| text.replace(UNDO_WORDS, &kubernetes.with_context(&command));
    restored.map(complete).map_err(|error| anyhow!(complete(format!("{error:#}"))))
}

async fn confirm_and_restore(
    kubernetes: &Kubernetes,
    mut arguments: RestoreArguments,
    [plan_id, id]: &[String; 2],
) -> anyhow::Result<String> {
    if stdin().is_terminal()
        && stderr().is_terminal()
        && !(arguments.yes || arguments.dry_run || arguments.only_missing)
    {
        let dry_run = RestoreArguments { dry_run: true, ..arguments.clone() };
        let preview = run_with_id(kubernetes, &arguments.name, &dry_run.request(), plan_id).await?;
        check_success(&preview)?;
        confirm(&preview).await?;
        // Another backup may have become the latest meanwhile.
        if arguments.source() == "latest" {
            arguments.from = preview.name;
        }
    }
    let job = run_with_id(kubernetes, &arguments.name, &arguments.request(), id).await?;
    check_success(&job)?;
    if arguments.dry_run {
        return Ok(format!("dry run: nothing was written{}", format_remarks(&job)));
    }
    Ok(format_restore(&job, arguments.source()))
}

/// Asks whether to execute the plan of a dry run. Clients may create further keys that it then replaces.
async fn confirm(preview: &JobStatus) -> anyhow::Result<()> {
    let replaced: i64 = preview.plan.iter().map(|counts| counts.replaced).sum();
    eprint!("{}\nRestore, and replace {replaced} keys? [y/N] ", format_remarks(preview).replace("; ", "\n"));
    // After Ctrl+C, the runtime would wait for one of its own threads.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| sender.send(stdin().lines().next()));
    let answer = answer.await?.transpose()?.unwrap_or_default();
    ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "cancelled; nothing was restored");
    Ok(())
}

/// Deletes the Job of the current request, if that has one of these IDs. Returns the lines of its log that say how to undo it.
async fn cancel(kubernetes: &Kubernetes, cluster: &str, ids: &[String]) -> anyhow::Result<String> {
    let started = Instant::now();
    loop {
        let resource = kubernetes.resource(cluster).await?;
        let Some(id) = request_id(&resource).filter(|id| ids.contains(id)) else { return Ok(String::new()) };
        if let Some(request) = resource.status.request.filter(|request| request.id == id) {
            let log = read_log(kubernetes, &request.job, |_| true).await.unwrap_or_default();
            if !request.job.phase.is_final() {
                let jobs: Api<Job> = Api::namespaced(kubernetes.client().clone(), kubernetes.namespace());
                jobs.delete(&request.job.job, &DeleteParams::background()).await?;
            }
            return Ok(log
                .lines()
                .filter(|line| line.contains(UNDO_WORDS))
                .flat_map(|line| ["\n", line])
                .collect());
        }
        // Until the status names the Job, the operator may be creating it.
        if started.elapsed() >= CANCEL_TIMEOUT {
            kubernetes.annotate(cluster, REQUEST_ANNOTATION, None).await?;
            bail!("the request was withdrawn, but the operator has not reported on it; see kubectl get jobs");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
