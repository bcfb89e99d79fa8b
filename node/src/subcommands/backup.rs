//! The command-line tools `annulus-node backup`, `archive`, `restore`, `backups` and `export-rdb`. The first three connect to a
//! cluster as a guest.

use crate::subcommands::progress_server;
use crate::subcommands::serve::stop_signal;
use annulus_backup::{
    Error, Identity, Lineage, Location, Options, Phase, Progress, Recipient, Report, RestoreOptions, Retention,
    archive, backups, create, export, read_marker, restore, verify,
};
use annulus_node::config::Limits;
use annulus_node::guest::Guest;
use annulus_replication::storage::now_ms;
use annulus_replication::tls::Tls;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{IsTerminal, stderr, stdin, stdout};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Maximum length of the message in a command's final JSON report, in bytes. The report must fit in a Kubernetes termination
/// message.
const MESSAGE_BYTES_MAX: usize = 3000;
/// How long a backup or an archiver waits for the cluster's restore marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(15);

/// Flags of `backup`.
#[derive(clap::Args)]
pub struct Backup {
    /// Backup directory: file:///DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Credentials and the
    /// endpoint are read from environment variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Backup name. An interrupted backup with this name is resumed. Default: the current time.
    #[arg(long)]
    name: Option<String>,
    /// Run ID, such as the UID of a Job. If this run has already completed a backup with this name, the command succeeds instead
    /// of rejecting the name.
    #[arg(long, value_name = "ID")]
    run: Option<String>,
    /// Number of this cluster's backups to retain, including this one. Older backups are deleted when this one is complete,
    /// except those needed to recover from a data loss. Default: all, or 1 with --keep-days.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Also retain the last backup of each day, for this many days. Days without a backup do not count.
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..))]
    keep_days: Option<u32>,
    /// Mark the backup as taken after a data loss that has not been repaired yet. A restore of the latest backup skips marked
    /// backups, unless all are marked.
    #[arg(long, env = "ANNULUS_AFTER_LOSS")]
    after_loss: bool,
    /// Maximum read rate in bytes per second. Default: the cluster's rate limit for rebalancing.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    guest: GuestArguments,
}

/// Flags of `archive`.
#[derive(clap::Args)]
pub struct Archive {
    /// Backup directory, as for `backup`. The archive is stored in its subdirectory _archive.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Interval between recovery points, from 100ms to 30s.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = archive::parse_interval)]
    interval: Duration,
    /// Number of days for which recovery points are retained.
    #[arg(long, value_name = "DAYS", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    keep_days: u32,
    /// Number of parallel workers that copy a base: a full copy of the data.
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    workers: u8,
    /// Maximum read rate of each worker in bytes per second. Default: the cluster's rate limit for rebalancing.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Time of a data loss that has not been repaired yet. Earlier recovery points are retained, and a restore must name a time.
    #[arg(long, env = "ANNULUS_LOST_AT", value_name = "TIME", value_parser = archive::parse_time_ms)]
    lost_at: Option<u64>,
    #[command(flatten)]
    guest: GuestArguments,
}

/// Flags of `restore`.
#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("selection").multiple(true).args(["keys", "databases", "only_missing"]))]
pub struct Restore {
    /// URL of a backup, of a Redis RDB file whose name ends in .rdb, or of a backup directory. For a directory, its newest
    /// data is restored, from an archive or a backup. Append /_archive, /_archive/ID or /latest to choose.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore the archive's last recovery point before this time, such as 2026-03-01T12:00:00Z. To restore into a running
    /// cluster, add --database, --keys or --only-missing. The selected keys are then stored temporarily in $TMPDIR.
    #[arg(long, value_name = "TIME", value_parser = archive::parse_time_ms, conflicts_with = "follow")]
    until: Option<u64>,
    /// Repeat an earlier restore, although the cluster that it created has stored newer data. ID is in the error that says so.
    #[arg(long, env = "ANNULUS_RESTORE_DISCARD", value_name = "ID")]
    discard: Option<Uuid>,
    /// The restored cluster's own backup directory, if it differs from the source. It is checked for such newer data, and
    /// has the archive that can undo a restore of selected keys.
    #[arg(long, env = "ANNULUS_BACKUP_TO", value_name = "URL")]
    backup_to: Option<String>,
    /// Number of parallel workers that restore an archive.
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    workers: u8,
    /// Maximum write rate of each of those workers in bytes per second. Default: unlimited.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Restore only the keys that match this pattern, such as 'cart:*'. They replace existing keys, and the cluster does not have
    /// to be empty. Unless it is '*', a pattern that matches keys in several databases needs --database.
    #[arg(long, value_name = "PATTERN")]
    keys: Option<String>,
    /// Restore only the keys of these databases, such as 8 or 8,9. They replace existing keys, and the cluster does not have to be empty.
    #[arg(long = "database", value_name = "NUMBERS", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(..16))]
    databases: Vec<u8>,
    /// Verify the source, and report what a restore of the selected keys would do, without writing to the cluster.
    #[arg(long, requires = "selection")]
    dry_run: bool,
    /// Restore only the keys that the cluster does not have, including keys that were deleted since the backup. No key is
    /// replaced, and the cluster does not have to be empty.
    #[arg(long)]
    only_missing: bool,
    /// Replace keys without waiting for the cluster's archive to store their current values, and even if clients are changing them.
    #[arg(long, env = "ANNULUS_WITHOUT_UNDO")]
    without_undo: bool,
    /// Do not ask before replacing keys. The question is asked only on a terminal.
    #[arg(long)]
    yes: bool,
    /// Confirm that no client has written to the cluster. The restore may then delete or replace all existing keys, such as those of
    /// an incomplete restore of another backup.
    #[arg(long = "anew", env = "ANNULUS_RESTORE_ANEW", conflicts_with = "selection")]
    may_replace: bool,
    /// Run as a standby: continuously apply the archive or each newer backup of the same cluster, and delete all other
    /// keys. Requires --anew, and clients must stay disconnected. To promote the standby, stop this command and run it again
    /// without --follow.
    #[arg(long, conflicts_with = "selection")]
    follow: bool,
    /// Succeed even if the cluster cannot store some keys or function libraries, and list them. An archive is always restored
    /// completely or fails.
    #[arg(long, env = "ANNULUS_ALLOW_SKIPPED_KEYS")]
    allow_skipped_keys: bool,
    /// Maximum value size that the cluster accepts, in bytes.
    #[arg(long, env = "ANNULUS_VALUE_BYTES_MAX", default_value_t = Limits::default().value_bytes_max)]
    value_bytes_max: usize,
    #[command(flatten)]
    guest: GuestArguments,
}

/// Flags of `backups`.
#[derive(clap::Args)]
pub struct Backups {
    /// URL of the backup directory.
    #[arg(long = "at", value_name = "URL")]
    url: String,
    /// Read all files of the backups and archives, and fail if any is missing or corrupt.
    #[arg(long)]
    check: bool,
    /// List the continuous archives instead, with the times to which they can be restored, and their flushes.
    #[arg(long)]
    archives: bool,
    /// List both the archives and the backups.
    #[arg(long, env = "ANNULUS_LIST_ALL")]
    all: bool,
}

/// Flags of `export-rdb`.
#[derive(clap::Args)]
pub struct ExportRdb {
    /// URL of a backup, or of a backup directory, whose latest backup is then exported.
    #[arg(long, value_name = "URL")]
    from: String,
}

/// Flags for connecting to a cluster and reporting progress.
#[derive(clap::Args)]
pub struct GuestArguments {
    /// Peer address of a node, from which the other nodes are discovered. May be repeated.
    #[arg(long = "node", value_name = "HOST:PORT", required = true)]
    nodes: Vec<String>,
    /// UID of the cluster. Required with --peer-tls.
    #[arg(long, env = "ANNULUS_CLUSTER")]
    cluster: Option<Uuid>,
    /// Directory with a node's credentials: `ca.crt`, `tls.crt`, `tls.key` and `ring.pub`. Omit it if the nodes do not use TLS.
    #[arg(long, env = "ANNULUS_PEER_TLS", value_name = "DIR", requires = "cluster")]
    peer_tls: Option<PathBuf>,
    /// How long to wait for unreachable nodes, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub wait: u64,
    /// Serve GET /progress on this address.
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<SocketAddr>,
    /// Write the final report to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    result: Option<PathBuf>,
}

/// Exits the process with code 0 on success, 1 for an error that a retry may fix, and 2 for a permanent error.
pub fn exit(outcome: Result<(), Error>) -> ! {
    std::process::exit(match outcome {
        Ok(()) => 0,
        Err(error) if error.is_permanent() => 2,
        Err(_) => 1,
    })
}

impl Backup {
    /// Takes a backup.
    pub async fn run(self) -> Result<(), Error> {
        let Self { to, name, run, keep, keep_days, after_loss, limit, guest } = self;
        let count = |number: u32| usize::try_from(number).unwrap_or(usize::MAX);
        // A backup that finds that a standby has replaced the cluster can wait until the cluster is fenced. Only
        // the operator fences a cluster, so only its Jobs set this variable.
        let awaits_fence = environment().contains_key("ANNULUS_AWAIT_FENCE");
        let mut options = Options {
            name,
            run,
            keep: Retention { newest: keep.map(count), days: keep_days.map(count) },
            after_loss,
            // The operator sets the next two after a data loss. `lost_at` is the time of detection. `before_loss` names the last backup
            // from before the loss, which is always retained.
            lost_at: environment().remove("ANNULUS_LOST_AT"),
            before_loss: environment().remove("ANNULUS_BEFORE_LOSS"),
            bytes_per_second: limit,
            wait_max: Duration::from_secs(guest.wait),
            fence_wait_max: Duration::from_secs(if awaits_fence { guest.wait } else { 0 }),
            ..Options::default()
        };
        guest
            .run_with_progress(async |progress| {
                let location = Location::open(&to, &environment())?;
                // The public key to encrypt with, if any. "Recipient" and "identity" are the terms of the `age` encryption format.
                options.recipient = Recipient::from_environment(&environment())?;
                let cluster = guest.join(Limits::default()).await?;
                options.lineage = lineage(&cluster).await;
                let manifest = create(cluster, &location, &options, progress).await?;
                progress.update(|report| {
                    report.name = manifest.name;
                    report.keys = manifest.keys;
                    report.bytes = manifest.bytes;
                    report.keys_total = Some(manifest.keys);
                    report.after_loss = manifest.after_loss;
                });
                Ok(())
            })
            .await
    }
}

impl Archive {
    /// Archives until the process is stopped.
    pub async fn run(self) -> Result<(), Error> {
        let Self { to, interval, keep_days, workers, limit, lost_at, guest } = self;
        guest
            .run_with_progress(async |progress| {
                let location = Location::open(&to, &environment())?;
                let recipient = Recipient::from_environment(&environment())?;
                let cluster = guest.join(Limits::default()).await?;
                let options = archive::Options {
                    interval,
                    keep: Duration::from_secs(24 * 3600) * keep_days,
                    workers: workers.into(),
                    bytes_per_second: limit,
                    recipient,
                    lineage: lineage(&cluster).await,
                    lost_ms: lost_at,
                    ..archive::Options::default()
                };
                archive::run(cluster, &location, &options, progress).await
            })
            .await
    }
}

impl Restore {
    /// Restores a backup or an RDB file.
    pub async fn run(self) -> Result<(), Error> {
        self.guest
            .run_with_progress(async |progress| {
                let location = Location::open(&self.from, &environment())?;
                let options = self.options()?;
                let cluster =
                    self.guest.join(Limits { value_bytes_max: self.value_bytes_max, ..Limits::default() }).await?;
                let run = async |options: &RestoreOptions, progress: &Progress| {
                    restore(cluster.clone(), cluster.store(), (&self.from, &location), options, progress).await
                };
                let is_interactive = !self.yes && stdin().is_terminal() && stderr().is_terminal();
                if is_interactive && !(options.is_full() || self.only_missing || self.dry_run) {
                    let preview = Progress::default();
                    run(&RestoreOptions { dry_run: true, ..options.clone() }, &preview).await?;
                    confirm(&preview.report()).await?;
                }
                run(&options, progress).await?;
                // Replace the replay's count with the cluster's number of keys. The replay counts entries, which
                // include pages, deletions, expired keys and each version of a key.
                if options.is_full()
                    && progress.report().percent.is_some()
                    && let Some(keys) = archive::KeyLogs::count_keys(&*cluster).await
                {
                    progress.update(|report| report.keys = keys);
                }
                Ok(())
            })
            .await
    }

    fn options(&self) -> Result<RestoreOptions, Error> {
        Ok(RestoreOptions {
            keys: self.keys.clone().map(Bytes::from),
            databases: self.databases.clone(),
            dry_run: self.dry_run,
            only_missing: self.only_missing,
            is_final: self.without_undo,
            allow_skipped_keys: self.allow_skipped_keys,
            wait_max: Duration::from_secs(self.guest.wait),
            identity: Identity::from_environment(&environment())?,
            may_replace: self.may_replace,
            run: run_id(),
            follow: self.follow,
            until_ms: self.until,
            workers: self.workers.into(),
            bytes_per_second: self.limit,
            own_directory: self.backup_to.as_deref().and_then(open_if_permitted),
            discard: self.discard,
        })
    }
}

/// Asks the user whether to execute the plan of a dry run. Clients may create further keys that it then replaces.
async fn confirm(preview: &Report) -> Result<(), Error> {
    let replaced: u64 = preview.plan.iter().map(|counts| counts.replaced).sum();
    eprint!("{}\nRestore, and replace {replaced} keys? [y/N] ", preview.notes.join("\n"));
    match tokio::task::spawn_blocking(|| stdin().lines().next()).await {
        Ok(Some(Ok(answer))) if matches!(answer.trim(), "y" | "Y" | "yes") => Ok(()),
        _ => Err(Error::Invalid(String::from("cancelled; nothing was restored"))),
    }
}

impl Backups {
    /// Lists the backups.
    pub async fn run(self) -> Result<(), Error> {
        let list = async {
            let location = Location::open(&self.url, &environment())?;
            let lists_archives = self.archives || self.all;
            let mut corrupt_count = 0;
            if lists_archives || self.check {
                for archive in archive::describe_all(&location, self.check).await? {
                    corrupt_count += if self.check { archive.damaged.len() } else { 0 };
                    match lists_archives {
                        // With `all`, indent the line, because earlier kubectl plugins treat each line that starts
                        // with a brace as a backup.
                        true => {
                            anstream::println!("{}{}", if self.all { " " } else { "" }, serde_json::json!(archive))
                        }
                        false => archive.damaged.iter().for_each(|damage| eprintln!("{damage}")),
                    }
                }
            }
            let identity = Identity::from_environment(&environment())?;
            let listed = if self.archives && !self.all { Vec::new() } else { backups(&location).await? };
            for backup in listed {
                let mut line = serde_json::json!({
                    "name": backup.name, "cluster": backup.cluster, "beganAt": backup.started_at,
                    "finishedAt": backup.finished_at, "keys": backup.keys, "bytes": backup.bytes,
                    "files": backup.files.len(), "encryptedFor": backup.encrypted_for, "afterLoss": backup.after_loss,
                    "ofFuture": backup.is_dated_in_future(now_ms()),
                });
                if self.check {
                    let corrupt_files = verify(&location.child(&backup.name), &backup, identity.as_ref()).await?;
                    corrupt_count += corrupt_files.len();
                    line["damaged"] = corrupt_files.iter().map(ToString::to_string).collect();
                }
                anstream::println!("{line}");
            }
            match corrupt_count {
                0 => Ok(()),
                _ => Err(Error::Invalid(format!("{corrupt_count} files are missing or corrupt"))),
            }
        };
        list.await.inspect_err(|error| eprintln!("{error}"))
    }
}

impl ExportRdb {
    /// Writes a backup to standard output, as one RDB file.
    pub async fn run(self) -> Result<(), Error> {
        let write = async {
            if stdout().is_terminal() {
                return Err(Error::Invalid(String::from(
                    "the output is binary; redirect it to a file, such as dump.rdb",
                )));
            }
            let location = Location::open(&self.from, &environment())?;
            let identity = Identity::from_environment(&environment())?;
            let backup = export(&location, identity.as_ref(), now_ms(), stdout()).await?;
            eprintln!("exported {} keys of backup {} from {}", backup.keys, backup.name, backup.started_at);
            Ok(())
        };
        write.await.inspect_err(|error| eprintln!("{error}"))
    }
}

/// Opens a directory that is not the source of the restore. The restore's credentials need not cover such a
/// directory, so a failure is only logged.
fn open_if_permitted(url: &str) -> Option<Location> {
    let opened = Location::open(url, &environment());
    opened.inspect_err(|error| tracing::warn!(%error, "cannot check this directory for newer data")).ok()
}

/// Returns where the cluster's data came from, or `None` if that is unknown or cannot be read now.
async fn lineage(cluster: &Guest) -> Option<Lineage> {
    let marker = tokio::time::timeout(MARKER_TIMEOUT, read_marker(&*cluster.store())).await.ok()?.ok()?;
    Lineage::of(marker.as_ref())
}

/// Returns the environment variables whose name and value are valid Unicode.
pub fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the run ID, by which a retry recognizes the incomplete restore that it may resume. In a Kubernetes Job, the ID is the
/// Job's UID, so all of its pods share it. Otherwise the ID is empty.
pub fn run_id() -> String {
    environment().remove("ANNULUS_JOB_UID").unwrap_or_default()
}

/// Returns the error for a run that a signal has interrupted. It includes the last progress message.
fn interrupted(last_message: &str) -> Error {
    let last_message = if last_message.is_empty() { String::new() } else { format!(" ({last_message})") };
    Error::Cluster(format!(
        "interrupted{last_message}; run it again to resume (a backup resumes only with the same --name)"
    ))
}

impl GuestArguments {
    /// Runs `work`, serves its progress over HTTP, and writes the final report.
    pub async fn run_with_progress(
        &self,
        work: impl AsyncFnOnce(&Progress) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let progress = Progress::default();
        if let Some(address) = self.http {
            let started = progress_server::start(address, progress.clone()).await;
            let started = started.map_err(|error| Error::Invalid(format!("cannot listen on {address}: {error}")));
            started.inspect_err(|error| eprintln!("{error}"))?;
        }
        let outcome = match stop_signal() {
            Err(error) => Err(Error::Invalid(error.to_string())),
            Ok(stop) => tokio::select! {
                outcome = work(&progress) => outcome,
                () = stop => Err(interrupted(&progress.report().message)),
            },
        };
        progress.update(|report| match &outcome {
            Ok(()) => report.phase = Phase::Succeeded,
            Err(error) => (report.phase, report.message) = (Phase::Failed, error.to_string()),
        });
        let mut final_report = progress.published_report();
        final_report.message.truncate(final_report.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let final_report = serde_json::to_string(&final_report).unwrap_or_default();
        if let Some(path) = &self.result
            && let Err(error) = std::fs::write(path, &final_report)
        {
            tracing::warn!(%error, path = %path.display(), "cannot write the report");
        }
        eprintln!("{final_report}");
        outcome
    }

    /// Connects to the cluster. Retries until a node responds or `--wait` expires.
    pub async fn join(&self, limits: Limits) -> Result<Arc<Guest>, Error> {
        let tls = self.peer_tls.clone().zip(self.cluster);
        // A guest serves no clients, so it has no certificate for them (`None`).
        let tls = tls.map(|(directory, cluster)| Tls::open(directory, None, &cluster.to_string())).transpose();
        let tls = tls.map_err(|error| Error::Invalid(format!("reading the credentials: {error}")))?;
        let deadline = tokio::time::Instant::now() + Duration::from_secs(self.wait);
        loop {
            match Guest::join(&self.nodes, tls.clone(), limits.clone()).await {
                Ok(guest) => return Ok(Arc::new(guest)),
                Err(error) if tokio::time::Instant::now() >= deadline => {
                    return Err(Error::Cluster(error.to_string()));
                }
                Err(error) => {
                    tracing::info!(%error, "waiting for the cluster");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }
}
