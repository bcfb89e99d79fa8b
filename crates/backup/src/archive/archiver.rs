//! The archiver. It runs rounds, copies bases, deletes old files, and watches for the promotion of a standby. None of these waits for
//! another.
//!
//! A promotion does not stop the archiver. The operator fences the cluster, and the archive receives the writes that the standby lacks.

use super::base::{self, Copied};
use super::bucket::Archive;
use super::logs::KeyLogs;
use super::round;
use super::segment::{Base, Segment, Window};
use super::settings::{Options, is_planted, millis};
use crate::create::data_id;
use crate::loader::cluster_error;
use crate::manifest::rfc3339;
use crate::progress::{BaseReport, Phase, Progress};
use crate::reader::no_ring_error;
use crate::standby::Promotion;
use crate::{Error, Location};
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// Delay after the first failed round. It doubles up to the interval, because a cut that fails may pause transactions for a second.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const RETENTION_INTERVAL: Duration = Duration::from_secs(600);
const PROMOTION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a segment after which the archiver exits. A new process finds the nodes even if all of them have been replaced.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Archives a cluster in a backup directory, until the future is dropped. It continues an existing archive of the same data.
///
/// # Errors
/// Fails only if this process cannot continue. The archive stays valid.
pub async fn run(
    cluster: Arc<dyn KeyLogs>,
    directory: &Location,
    options: &Options,
    progress: &Progress,
) -> Result<(), Error> {
    let view = cluster.ring().ok_or_else(no_ring_error)?;
    let (archive, uid) = (Archive::new(directory, data_id(view.ring())), view.ring().cluster);
    let archiver = Archiver {
        cluster,
        uid,
        archive,
        options,
        progress,
        retained_from_ms: AtomicU64::new(0),
        oldest_segment: AtomicU64::new(0),
    };
    let outcome = tokio::select! {
        biased;
        outcome = archiver.run_rounds() => outcome,
        never = archiver.run_retention() => never,
        never = archiver.watch_for_promotion(directory) => never,
    };
    // A process that stops now must still report a promotion, for example if the bucket is full.
    archiver.check_for_promotion(directory).await;
    outcome.map_err(|error| match error {
        // Make the error retryable, because a new process may have new credentials.
        Error::Store(_) | Error::Credentials(_) => cluster_error(error),
        error => error,
    })
}

struct Archiver<'a> {
    cluster: Arc<dyn KeyLogs>,
    uid: Uuid,
    archive: Archive,
    options: &'a Options,
    progress: &'a Progress,
    /// Retention has deleted the recovery points before this time.
    retained_from_ms: AtomicU64,
    /// The oldest segment that was in the bucket when retention last ran.
    oldest_segment: AtomicU64,
}

/// The task that copies a base.
struct BaseTask {
    base: Base,
    copied: Arc<Mutex<Copied>>,
    /// `None` once the base is complete.
    running: Option<AbortOnDropHandle<Result<Base, Error>>>,
}

impl Archiver<'_> {
    async fn run_rounds(&self) -> Result<(), Error> {
        self.archive.check_conditional_create().await?;
        let mut newest = self.archive.newest().await?.unwrap_or_default();
        let (mut task, mut backoff, mut committed_at) = (None, BACKOFF_MIN, Instant::now());
        self.report(&newest, None, None);
        loop {
            let started = Instant::now();
            let copied = self.copied_base(&mut task).await?;
            newest.forget_deleted(self.oldest_segment.load(Relaxed), self.retained_from_ms.load(Relaxed));
            match round::run(&*self.cluster, &self.archive, &newest, copied, self.options).await {
                Ok(segment) => {
                    self.check(&segment)?;
                    (newest, backoff, committed_at) = (segment, BACKOFF_MIN, Instant::now());
                    self.start_base(&newest, &mut task);
                    self.report(&newest, task.as_ref(), None);
                    sleep_until(started + self.options.interval).await;
                }
                Err(error) if error.is_permanent() || committed_at.elapsed() > STALL_TIMEOUT => return Err(error),
                Err(error) => {
                    self.report(&newest, task.as_ref(), Some(error.to_string()));
                    backoff = backoff.min(self.options.interval);
                    sleep(backoff).await;
                    backoff *= 2;
                }
            }
        }
    }

    /// Checks a segment that this process or a concurrent one has just committed.
    fn check(&self, segment: &Segment) -> Result<(), Error> {
        if segment.cluster != self.uid {
            let (other, path) = (segment.cluster, self.archive.root.path());
            return Err(Error::Invalid(format!(
                "cluster {other} has copies of the same volumes, and also writes to {path}; choose another backup directory"
            )));
        }
        if segment.gap == segment.number && segment.number > 1 {
            tracing::warn!(
                "key logs were lost or rolled back, so the archive has a gap until the next base is complete"
            );
        }
        Ok(())
    }

    /// Starts to copy the base that a segment asks for, and cancels any other.
    fn start_base(&self, segment: &Segment, task: &mut Option<BaseTask>) {
        let wanted = segment.next_base.filter(|_| segment.encrypted_for == self.options.encrypted_for());
        if task.as_ref().map(|task| task.base.segment) == wanted.map(|base| base.segment) {
            return;
        }
        *task = wanted.map(|base| {
            tracing::info!(base.segment, "copying a base");
            let copied = Arc::<Mutex<Copied>>::default();
            let copy =
                base::copy(self.cluster.clone(), self.archive.clone(), base, self.options.clone(), copied.clone());
            BaseTask { base, copied, running: Some(AbortOnDropHandle::new(tokio::spawn(copy))) }
        });
    }

    /// Returns the task's base if it is complete.
    async fn copied_base(&self, task: &mut Option<BaseTask>) -> Result<Option<Base>, Error> {
        let Some(task) = task else { return Ok(None) };
        if let Some(finished) = task.running.take_if(|running| running.is_finished()) {
            task.base = finished.await.map_err(cluster_error)??;
            tracing::info!(task.base.bytes, "the base is complete");
        }
        Ok((task.running.is_none() || is_planted("archive-uses-unfinished-base")).then_some(task.base))
    }

    fn report(&self, newest: &Segment, task: Option<&BaseTask>, error: Option<String>) {
        let Copied { slots, bytes, error: base_error } =
            task.map(|task| task.copied.lock().clone()).unwrap_or_default();
        self.progress.update(|report| {
            if let Some(error) = error.as_ref().filter(|error| **error != report.message) {
                tracing::warn!(error, "a round failed; trying again");
            }
            report.phase = if error.is_some() { Phase::Waiting } else { Phase::Running };
            report.message = error.or(base_error).unwrap_or_default();
            let archive = report.archive.get_or_insert_default();
            (archive.from, archive.up_to) = newest.window.map(Window::times).unzip();
            (archive.segment, archive.archived_at) =
                (newest.number > 0).then(|| (newest.number, rfc3339(newest.time_ms))).unzip();
            archive.gap_at = (newest.gap > 1).then(|| rfc3339(newest.gap_ms));
            let percent = slots * 100 / u64::from(SLOTS);
            archive.base =
                newest.next_base.map(|base| BaseReport { started_at: rfc3339(base.started_ms), percent, bytes });
        });
    }

    async fn run_retention(&self) -> ! {
        loop {
            let now_ms = self.cluster.now_ms();
            match self.archive.retain_from(now_ms.saturating_sub(millis(self.options.keep)), now_ms).await {
                Ok(oldest) => {
                    _ = self.retained_from_ms.fetch_max(oldest.map_or(0, |base| base.usable_ms), Relaxed)
                }
                Err(error) => tracing::warn!(%error, "cannot delete the old files of the archive"),
            }
            if let Ok(Some(numbers)) = self.archive.segments().await {
                self.oldest_segment.store(*numbers.start(), Relaxed);
            }
            sleep(RETENTION_INTERVAL.min(self.options.keep)).await;
        }
    }

    async fn watch_for_promotion(&self, directory: &Location) -> ! {
        loop {
            self.check_for_promotion(directory).await;
            sleep(PROMOTION_CHECK_INTERVAL.min(self.options.interval)).await;
        }
    }

    async fn check_for_promotion(&self, directory: &Location) {
        let checked_at = rfc3339(self.cluster.now_ms());
        match Promotion::find(directory, [self.archive.data, self.uid]).await {
            Ok(taken_over) => self.progress.update(|report| {
                report.taken_over = taken_over;
                report.archive.iter_mut().for_each(|archive| archive.checked_at = Some(checked_at.clone()));
            }),
            Err(error) => tracing::warn!(%error, "cannot check whether a standby has been promoted"),
        }
    }
}
