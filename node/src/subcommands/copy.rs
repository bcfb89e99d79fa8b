//! `annulus-node copy`: live migration from a running Redis. The command connects to the cluster as a guest.

use crate::subcommands::backup::{self, GuestArguments, environment};
use annulus_backup::{Error, wait_for_all_members};
use annulus_copy::{CutoverRequest, Options, SourceConfig, copy};
use annulus_node::config::Limits;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// If this environment variable is `true`, the command may delete data that is left over from an incomplete restore or migration.
/// The operator sets the variable.
const MAY_REPLACE_VARIABLE: &str = "ANNULUS_RESTORE_ANEW";

/// Flags of `copy`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The source: redis://HOST:PORT, or rediss://HOST:PORT for TLS. For a Redis Cluster, specify any node. Credentials are read
    /// from the environment: REDIS_PASSWORD, optionally REDIS_USERNAME, and for TLS, REDIS_CA, REDIS_SERVER_CERT, REDIS_CERT and
    /// REDIS_KEY in PEM format, and REDIS_SERVER_NAME.
    #[arg(long, value_name = "URL")]
    from: String,
    /// Exit as soon as all keys are copied and verified, even if clients are still writing to the source. By default, the command
    /// runs until the source receives SET annulus:switch 1 or PUBLISH annulus:copy switch, or until it gets SIGUSR1.
    #[arg(long)]
    once: bool,
    /// Copy into a cluster that has already completed a migration, or that contains other keys. Keys that the source does not
    /// have are deleted.
    #[arg(long = "anew")]
    overwrite: bool,
    /// Succeed even if the cluster cannot store some keys or function libraries, and list them.
    #[arg(long, env = "ANNULUS_ALLOW_SKIPPED_KEYS")]
    allow_skipped_keys: bool,
    /// Maximum value size that the cluster accepts, in bytes.
    #[arg(long, env = "ANNULUS_VALUE_BYTES_MAX", default_value_t = Limits::default().value_bytes_max)]
    value_bytes_max: usize,
    #[command(flatten)]
    guest: GuestArguments,
}

/// Runs the migration until an administrator requests the cutover, or with `--once` until all keys are verified.
pub async fn run(arguments: Arguments) -> Result<(), Error> {
    let Arguments { from, once, overwrite, allow_skipped_keys, value_bytes_max, guest } = arguments;
    guest
        .run_with_progress(async |progress| {
            let cutover_request = request_cutover_on_signal()?;
            let source = SourceConfig::parse(&from, &environment());
            let source = source.map_err(|error| Error::Invalid(format!("--from: {error:#}")))?;
            // The migration reads whole collections, which may exceed the reply limit for clients.
            let connection_reply_bytes_max = usize::MAX;
            let limits = Limits { value_bytes_max, connection_reply_bytes_max, ..Limits::default() };
            let cluster = guest.join(limits).await?;
            let timeout = Duration::from_secs(guest.wait);
            wait_for_all_members(&*cluster, timeout, progress).await?;
            let may_replace = std::env::var(MAY_REPLACE_VARIABLE).is_ok_and(|value| value == "true");
            // `run` is the UID of the Kubernetes Job, if any. It distinguishes a retry of the same Job from a new Job.
            let run = backup::run_id();
            let options = Options { once, allow_skipped_keys, overwrite, may_replace, run, cutover_request };
            copy(&source, cluster.store(), options, progress).await
        })
        .await
}

/// Returns a request that SIGUSR1 sets.
fn request_cutover_on_signal() -> Result<CutoverRequest, Error> {
    let mut signal = signal(SignalKind::user_defined1()).map_err(|error| Error::Invalid(error.to_string()))?;
    let request = CutoverRequest::default();
    let on_signal = request.clone();
    tokio::spawn(async move {
        if signal.recv().await.is_some() {
            on_signal.set();
        }
    });
    Ok(request)
}
