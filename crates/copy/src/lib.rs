//! Live migration from a running Redis. All keys are copied, and changed keys are copied again, until an administrator cuts over.

mod changes;
mod copier;
mod key_queue;
mod link;
mod source;
mod target;

use annulus_backup::{Error, Phase, Progress, RestoreMarker, read_marker, write_marker};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use changes::ChangeQueue;
use copier::{Copier, QUEUE_BYTES_MAX};
use key_queue::KeyQueue;
pub use link::SourceConfig;
use link::SourceError;
use parking_lot::Mutex;
use source::{ResumeState, Source};
use std::sync::Arc;
use std::time::Duration;

/// Delay before reconnecting to the source.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Interval between progress messages in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Options for a migration.
pub struct Options {
    /// Finish as soon as all keys are copied and verified.
    pub once: bool,
    /// Copy into a cluster that has already completed a migration, or that contains other keys.
    pub overwrite: bool,
    /// Asserts that no client has been admitted yet, so the data of another incomplete migration or restore may be deleted.
    pub may_replace: bool,
    /// Run ID: see [`RestoreMarker`].
    pub run: String,
}

/// Migrates the source's data into a cluster, until cutover.
///
/// # Errors
/// Fails with [`Error`] if the cluster contains other data or is unavailable, or if the source refuses the first connection.
pub async fn copy(
    access: &SourceConfig,
    store: Arc<dyn KeyValue>,
    options: Options,
    progress: &Progress,
) -> Result<(), Error> {
    let once = options.once;
    let Some(PreparedMigration { mut marker, is_empty, is_resumed, may_shrink }) =
        prepare(&*store, access, options, progress).await?
    else {
        return Ok(());
    };
    let changes = Arc::new(Mutex::new(KeyQueue::new(QUEUE_BYTES_MAX)));
    let mut copier = Copier::new(store.clone(), changes.clone(), progress.clone(), is_empty, once);
    copier.may_shrink = may_shrink;
    tokio::select! {
        copied = run(access, &changes, copier, is_resumed, progress) => copied?,
        () = log_progress(progress) => {}
    }
    marker.is_done = true;
    write_marker(&*store, &marker).await?;
    progress.update(|report| report.message = String::from("all keys are equal"));
    Ok(())
}

/// A migration that is recorded in the cluster's restore marker.
struct PreparedMigration {
    marker: RestoreMarker,
    /// Whether the cluster has no keys.
    is_empty: bool,
    /// Whether this resumes an earlier attempt.
    is_resumed: bool,
    /// Whether most of the cluster's keys may be deleted if the source lacks them.
    may_shrink: bool,
}

/// Checks that the cluster may be loaded, and writes the restore marker. Returns `None` if this migration is already complete.
async fn prepare(
    store: &dyn KeyValue,
    access: &SourceConfig,
    options: Options,
    progress: &Progress,
) -> Result<Option<PreparedMigration>, Error> {
    let (from, previous) = (format!("redis://{}", access.address), read_marker(store).await?);
    let Options { overwrite, may_replace, run, .. } = options;
    let may_overwrite = overwrite || may_replace && previous.as_ref().is_some_and(|marker| !marker.is_done);
    let same_source = previous.filter(|marker| marker.from == from);
    if let Some(done) = same_source.as_ref().filter(|marker| marker.is_done && !overwrite) {
        let why = format!(
            "{from} was already copied at {}; nothing was written. Use --anew to copy it again",
            done.started_at
        );
        progress.update(|report| report.message = why);
        return Ok(None);
    }
    let has_keys = dataset::has_keys(store).await.map_err(|error| Error::Cluster(error.to_string()))?;
    if has_keys && same_source.is_none() && !may_overwrite {
        return Err(Error::Invalid(String::from(
            "the cluster holds keys that are not from this source; copy into a new cluster, or delete them with --anew",
        )));
    }
    let marker = RestoreMarker::new(from, run, store.now_ms());
    write_marker(store, &marker).await?;
    // A new run ID means that an administrator has deleted the Job, as the data loss message advises. If the cluster is empty,
    // all its keys will come from this source, so a source that shrinks later has lost data.
    let may_shrink =
        overwrite || has_keys && same_source.as_ref().is_none_or(|same_source| same_source.run != marker.run);
    Ok(Some(PreparedMigration { marker, is_empty: !has_keys, is_resumed: same_source.is_some(), may_shrink }))
}

/// Runs the copier, and reconnects whenever the connection to the source fails.
async fn run(
    access: &SourceConfig,
    changes: &ChangeQueue,
    mut copier: Copier,
    is_resumed: bool,
    progress: &Progress,
) -> Result<(), Error> {
    let (mut resume_state, mut has_connected) = (ResumeState::default(), false);
    progress.update(|report| report.phase = Phase::Running);
    loop {
        let failure = match Source::open(access, changes, &resume_state).await {
            Ok((mut source, missed_nothing)) => {
                (resume_state, has_connected) = (source.resume_state(), true);
                match copier.run(&mut source, !missed_nothing).await {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        match failure {
            // A refusal is fatal only before the first successful connection. Later, the source is probably being reconfigured.
            SourceError::Refused(why) if !has_connected => {
                let why = format!("the source refused a request: {why}");
                // For a resumed migration the error is transient, because the next process gets a password that was changed
                // meanwhile.
                return Err(if is_resumed { Error::Cluster(why) } else { Error::Invalid(why) });
            }
            error => {
                tracing::warn!(%error, "lost the connection to the source; retrying");
                progress.update(|report| report.message = format!("lost the connection to the source: {error}"));
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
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
            skipped = report.skipped,
            "{}",
            report.message
        );
    }
}
