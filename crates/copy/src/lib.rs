//! Live migration from a running Redis. All keys are copied, and changed keys are copied again, until an administrator cuts over.

mod equal;
mod follow;
mod link;
mod source;
mod target;
mod waiting;

use annulus_backup::{Error, Note, Phase, Progress, noted, write_note};
use annulus_redis::rdb;
use annulus_redis::store::KeyValue;
use equal::{Copier, WAITING_BYTES_MAX};
use follow::Changes;
pub use link::Access;
use link::SourceError;
use parking_lot::Mutex;
use source::{ResumeState, Source};
use std::sync::Arc;
use std::time::Duration;
use waiting::Waiting;

/// Delay before reconnecting to the source.
const LOST_PAUSE: Duration = Duration::from_secs(1);
/// Interval between progress messages in the log.
const TELL_PAUSE: Duration = Duration::from_secs(10);

/// Options for a migration.
pub struct Options {
    /// Finish as soon as all keys are copied and verified.
    pub once: bool,
    /// Copy into a cluster that has already completed a migration, or that contains other keys.
    pub anew: bool,
    /// Asserts that no client has been admitted yet, so the data of another incomplete migration or restore may be deleted.
    pub may_replace: bool,
    /// Run ID: see [`Note`].
    pub run: String,
}

/// Migrates the source's data into a cluster, until cutover.
///
/// # Errors
/// [`Error`].
pub async fn copy(
    access: &Access,
    store: Arc<dyn KeyValue>,
    options: Options,
    progress: &Progress,
) -> Result<(), Error> {
    let once = options.once;
    let Some(Begun { mut note, is_empty, goes_on, may_shrink }) =
        begin(&*store, access, options, progress).await?
    else {
        return Ok(());
    };
    let changes = Arc::new(Mutex::new(Waiting::new(WAITING_BYTES_MAX)));
    let mut copier = Copier::new(store.clone(), changes.clone(), progress.clone(), is_empty, once);
    copier.may_shrink = may_shrink;
    tokio::select! {
        copied = follow(access, &changes, copier, goes_on, progress) => copied?,
        () = tell(progress) => {}
    }
    note.is_done = true;
    write_note(&*store, &note).await?;
    progress.update(|report| report.message = String::from("all keys are equal"));
    Ok(())
}

/// A migration that is recorded in the cluster's restore marker.
struct Begun {
    note: Note,
    /// Whether the cluster has no keys.
    is_empty: bool,
    /// Whether this resumes an earlier attempt.
    goes_on: bool,
    /// Whether most of the cluster's keys may be deleted if the source lacks them.
    may_shrink: bool,
}

/// Checks that the cluster may be loaded, and writes the restore marker. Returns `None` if this migration is already complete.
async fn begin(
    store: &dyn KeyValue,
    access: &Access,
    options: Options,
    progress: &Progress,
) -> Result<Option<Begun>, Error> {
    let (from, before) = (format!("redis://{}", access.address), noted(store).await?);
    let Options { anew, may_replace, run, .. } = options;
    let replaces = anew || may_replace && before.as_ref().is_some_and(|note| !note.is_done);
    let own = before.filter(|note| note.from == from);
    if let Some(done) = own.as_ref().filter(|note| note.is_done && !anew) {
        let why =
            format!("{from} was already copied at {}; nothing was written. Use --anew to copy it again", done.at);
        progress.update(|report| report.message = why);
        return Ok(None);
    }
    let holds_keys = rdb::holds_keys(store).await.map_err(|error| Error::Cluster(error.to_string()))?;
    if holds_keys && own.is_none() && !replaces {
        return Err(Error::Invalid(String::from(
            "the cluster holds keys that are not from this source; copy into a new cluster, or delete them with --anew",
        )));
    }
    let note = Note::begin(from, run, store.now_ms());
    write_note(store, &note).await?;
    // A new run ID means that an administrator has deleted the Job, as the data loss message advises. If the cluster is empty,
    // all its keys will come from this source, so a source that shrinks later has lost data.
    let may_shrink = anew || holds_keys && own.as_ref().is_none_or(|own| own.run != note.run);
    Ok(Some(Begun { note, is_empty: !holds_keys, goes_on: own.is_some(), may_shrink }))
}

/// Runs the copier, and reconnects whenever the connection to the source fails.
async fn follow(
    access: &Access,
    changes: &Changes,
    mut copier: Copier,
    goes_on: bool,
    progress: &Progress,
) -> Result<(), Error> {
    let (mut known, mut was_there) = (ResumeState::default(), false);
    progress.update(|report| report.phase = Phase::Running);
    loop {
        let lost = match Source::open(access, changes, &known).await {
            Ok((mut source, missed_nothing)) => {
                (known, was_there) = (source.known(), true);
                match copier.follow(&mut source, !missed_nothing).await {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        match lost {
            // A refusal is fatal only before the first successful connection. Later, the source is probably being reconfigured.
            SourceError::Refused(why) if !was_there => {
                let why = format!("the source refused a request: {why}");
                // For a resumed migration the error is transient, because the next process gets a password that was changed
                // meanwhile.
                return Err(if goes_on { Error::Cluster(why) } else { Error::Invalid(why) });
            }
            error => {
                tracing::warn!(%error, "lost the connection to the source; retrying");
                progress.update(|report| report.message = format!("lost the connection to the source: {error}"));
            }
        }
        tokio::time::sleep(LOST_PAUSE).await;
    }
}

/// Logs the progress periodically.
async fn tell(progress: &Progress) {
    loop {
        tokio::time::sleep(TELL_PAUSE).await;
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
