//! Live migration from a running Redis, the *source*, into an Annulus cluster. All keys are copied, and changed keys are copied
//! again. This continues until *cutover*: an administrator stops the applications and tells the migration to finish.
//!
//! The *restore marker* is a record in the cluster. It names the source of the latest restore or migration, and says whether that
//! operation is complete.

mod changes;
mod config;
mod copier;
mod cutover;
mod identity;
mod key_queue;
mod libraries;
mod link;
mod server;
mod skipped_keys;
mod slots;
mod source;
mod target;
mod tls;
mod topology;
mod values;

use annulus_backup::{Error, Phase, Progress, RestoreMarker, read_marker, write_marker};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
pub use config::SourceConfig;
use copier::{Copier, QUEUE_BYTES_MAX, equality};
pub use cutover::CutoverRequest;
use key_queue::KeyQueue;
use link::SourceError;
use parking_lot::Mutex;
use server::Feeds;
use source::Source;
use std::sync::Arc;
use std::time::Duration;
use topology::ResumeState;

/// Delay before reconnecting to the source.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
const STANDALONE_WARNING: &str = "the source refuses CLUSTER, but Annulus answers it unless spec.redis.refuseCluster (--refuse-cluster) \
    is set; applications that probe for a cluster, such as JuiceFS, then look for other keys";
/// Interval between progress messages in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Options for a migration.
pub struct Options {
    /// Finish as soon as all keys are copied and verified, without waiting for cutover.
    pub once: bool,
    /// Succeed even if the cluster cannot store some keys or function libraries.
    pub allow_skipped_keys: bool,
    /// Copy even if the cluster has already completed a migration, or contains other keys. Set by `--anew`.
    pub overwrite: bool,
    /// Allow deleting the data of another migration or restore that is incomplete. Set it only if the cluster has not served any
    /// client yet.
    pub may_replace: bool,
    /// The run ID: the UID of the Kubernetes Job that runs the migration, or empty for a manual run.
    pub run: String,
    /// Lets the caller request the cutover.
    pub cutover_request: CutoverRequest,
}

/// Migrates the source's data into a cluster, until cutover.
///
/// # Errors
/// Fails with [`Error`] if the cluster contains other data or is unavailable, if the source refuses the first attempt, or if
/// keys are skipped at cutover without permission.
pub async fn copy(
    source_config: &SourceConfig,
    store: Arc<dyn KeyValue>,
    options: Options,
    progress: &Progress,
) -> Result<(), Error> {
    let Options { once, allow_skipped_keys, .. } = options;
    let cutover_request = options.cutover_request.clone();
    let Some(PreparedMigration { mut marker, is_empty, is_resumed, may_shrink }) =
        prepare(&*store, source_config, options, progress).await?
    else {
        return Ok(());
    };
    let changes = Arc::new(Mutex::new(KeyQueue::new(QUEUE_BYTES_MAX)));
    let mut copier = Copier::new(store.clone(), changes.clone(), progress.clone(), is_empty, once);
    copier.may_shrink = may_shrink;
    copier.may_skip = allow_skipped_keys;
    let feeds = Feeds { config: source_config.clone(), changes, cutover_request };
    tokio::select! {
        copied = run(feeds, copier, is_resumed, progress) => copied?,
        () = log_progress(progress) => {}
    }
    marker.skipped = progress.report().skipped;
    marker.skipped.check(allow_skipped_keys)?;
    marker.is_done = true;
    write_marker(&*store, &marker).await?;
    progress.update(|report| report.message = String::from(equality(&marker.skipped)));
    Ok(())
}

/// A migration that is recorded in the cluster's restore marker.
struct PreparedMigration {
    marker: RestoreMarker,
    /// Whether the cluster has no keys.
    is_empty: bool,
    /// Whether this resumes an earlier attempt.
    is_resumed: bool,
    /// Whether to continue even if the source has fewer than half as many keys as the cluster. If this is false, the copier deletes
    /// nothing in that case and reports an error, because the source has probably lost its data.
    may_shrink: bool,
}

/// Checks that the cluster may receive the source's data, and writes the restore marker. Returns `None` if this migration is
/// already complete.
async fn prepare(
    store: &dyn KeyValue,
    source_config: &SourceConfig,
    options: Options,
    progress: &Progress,
) -> Result<Option<PreparedMigration>, Error> {
    let from = format!("redis://{}", source_config.address);
    let previous_marker = read_marker(store).await?;
    let Options { overwrite, may_replace, run, .. } = options;
    let may_overwrite = overwrite || may_replace && previous_marker.as_ref().is_some_and(|marker| !marker.is_done);
    let marker_of_same_source = previous_marker.filter(|marker| marker.from == from);
    if let Some(done) = marker_of_same_source.as_ref().filter(|marker| marker.is_done && !overwrite) {
        let why = format!(
            "{from} was already copied at {}; nothing was written. Use --anew to copy it again",
            done.started_at
        );
        progress.update(|report| (report.message, report.skipped) = (why, done.skipped.clone()));
        return Ok(None);
    }
    let has_keys = dataset::has_keys(store).await.map_err(|error| Error::Cluster(error.to_string()))?;
    if has_keys && marker_of_same_source.is_none() && !may_overwrite {
        return Err(Error::Invalid(String::from(
            "the cluster holds keys that are not from this source; copy into a new cluster, or delete them with --anew",
        )));
    }
    let marker = RestoreMarker::new(from, run, store.now_ms());
    write_marker(store, &marker).await?;
    // To accept a source that has shrunk, an administrator deletes the Job. A new run ID therefore sets
    // `may_shrink`, unless the cluster is empty. An empty cluster gets all its keys from the source, so if the
    // source later has far fewer keys, the source has lost data.
    let may_shrink =
        overwrite || has_keys && marker_of_same_source.as_ref().is_none_or(|earlier| earlier.run != marker.run);
    Ok(Some(PreparedMigration {
        marker,
        is_empty: !has_keys,
        is_resumed: marker_of_same_source.is_some(),
        may_shrink,
    }))
}

/// Runs the copier, and reconnects whenever the connection to the source fails.
async fn run(feeds: Feeds, mut copier: Copier, is_resumed: bool, progress: &Progress) -> Result<(), Error> {
    let mut resume_state = ResumeState::default();
    let mut has_connected = false;
    progress.update(|report| report.phase = Phase::Running);
    loop {
        // If the source refuses a request that it has accepted before, it is probably being reconfigured. Such a
        // refusal is not fatal.
        let (failure, has_worked_before) = match Source::open(feeds.clone(), &resume_state).await {
            Ok(mut source) => {
                has_connected = true;
                update_notes(&source, progress);
                let Err(error) = copier.run(&mut source).await else { return Ok(()) };
                resume_state = source.topology.resume_state();
                (error, copier.has_read_all_keys)
            }
            Err(error @ SourceError::Transient(_)) if !has_connected => {
                (link::check_scheme(&feeds.config).await.err().unwrap_or(error), has_connected)
            }
            Err(error) => (error, has_connected),
        };
        match failure {
            SourceError::Refused(why) if !has_worked_before => {
                let why = format!("cannot read the source: {why}");
                // `Cluster` is a transient error, and `Invalid` is permanent. If the migration is resumed, the password may have
                // changed since the earlier attempt. That is transient, because a restarted process reads the new password.
                return Err(if is_resumed { Error::Cluster(why) } else { Error::Invalid(why) });
            }
            error => {
                let state = if has_connected { "lost the connection to" } else { "cannot connect to" };
                tracing::warn!(%error, "{state} the source; retrying");
                progress.update(|report| report.message = format!("{state} the source: {error}"));
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Reports what the user must know about a source before the cutover.
fn update_notes(source: &Source, progress: &Progress) {
    let comparison =
        source.topology.missing_proof().map(|why| format!("the cutover compares all keys, because {why}"));
    let standalone = source.topology.is_standalone().then(|| STANDALONE_WARNING.to_owned());
    let notes: Vec<String> = comparison.into_iter().chain(standalone).collect();
    if notes != progress.report().notes {
        progress.update(|report| report.notes.clear());
        notes.into_iter().for_each(|note| progress.note(note));
    }
}

/// Logs the progress periodically.
async fn log_progress(progress: &Progress) {
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        let report = progress.report();
        tracing::info!(
            keys = report.keys,
            total = report.keys_total,
            skipped = report.skipped.count,
            "{}",
            report.message
        );
    }
}
