//! The archiver. It runs rounds, copies bases, deletes old files, checks the remaining files, and watches for the
//! promotion of a standby. A round never waits for any of the other tasks.
//!
//! A promotion does not stop the archiver. The operator fences the cluster, and the archive receives the writes that the standby lacks.

use super::base::{self, Copied};
use super::bucket::Archive;
use super::inventory::Inventory;
use super::logs::KeyLogs;
use super::round;
use super::segment::{Base, Segment, Window};
use super::settings::{Options, millis};
use super::verify::Corruption;
use crate::create::data_id;
use crate::manifest::rfc3339;
use crate::progress::{BaseReport, Phase, Progress};
use crate::promotion::Promotion;
use crate::reader::no_ring_error;
use crate::retry::cluster_error;
use crate::{Error, Location};
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

/// Delay after the first failed round. It doubles up to the interval, because a cut that fails may pause transactions for a second.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const RETENTION_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum number of intervals between two inventories.
const INVENTORY_ROUNDS_MIN: u32 = 12;
/// Number of files that one list request returns. The larger an archive is, the less often it is listed, so that
/// inventories cost at most about one request per round.
const LISTED_FILES: u64 = 1000;
/// Interval at which the files of the newest recovery point are read and verified.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// A round is reported as slow after this time, or after two intervals if that is longer.
const SLOW_ROUND_MIN: Duration = Duration::from_secs(5);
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
    let archive = Archive::new(directory, data_id(view.ring()));
    let uid = view.ring().cluster;
    let (inventory, corruption) = Default::default();
    let archiver = Archiver { cluster, uid, archive, options, progress, inventory, corruption };
    let outcome = tokio::select! {
        biased;
        outcome = archiver.run_rounds() => outcome,
        never = archiver.run_maintenance() => never,
        never = archiver.run_scrubs() => never,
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
    /// The latest inventory.
    inventory: Mutex<Option<Inventory>>,
    /// What the scrubs have found.
    corruption: Mutex<Corruption>,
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
        let mut newest = self.resume().await?;
        let mut task = None;
        let mut backoff = BACKOFF_MIN;
        let mut committed_at = Instant::now();
        let mut is_probed = false;
        self.report(&newest, None, None);
        loop {
            let started = Instant::now();
            let copied = self.copied_base(&mut task).await?;
            self.inventory.lock().iter().for_each(|inventory| newest.forget_unusable(inventory));
            let round = async {
                if !is_probed {
                    self.archive.check_conditional_create().await?;
                    is_probed = true;
                }
                round::run(&*self.cluster, &self.archive, &newest, copied, self.options).await
            };
            let outcome = tokio::select! {
                biased;
                outcome = round => outcome,
                never = self.report_slow_round(started) => never,
            };
            match outcome {
                Ok(segment) => {
                    self.check(&segment)?;
                    newest = segment;
                    backoff = BACKOFF_MIN;
                    committed_at = Instant::now();
                    self.start_base(&newest, &mut task);
                    self.report(&newest, task.as_ref(), self.slowness(started));
                    sleep_until(started + self.options.interval).await;
                }
                Err(error) if !is_recoverable(&error) || committed_at.elapsed() > STALL_TIMEOUT => {
                    return Err(error);
                }
                Err(error) => {
                    self.report(&newest, task.as_ref(), Some(error.to_string()));
                    backoff = backoff.min(self.options.interval);
                    sleep(backoff).await;
                    backoff *= 2;
                    // A failed write may have left a partial file with the next number.
                    if matches!(error, Error::Corrupt { .. }) {
                        newest = self.resume().await?;
                    }
                }
            }
        }
    }

    /// Reads the state from which the next round continues.
    async fn resume(&self) -> Result<Segment, Error> {
        Ok(Segment::resumed(&self.archive.summary().await?))
    }

    /// Returns a warning if the round that began at `started` takes too long.
    fn slowness(&self, started: Instant) -> Option<String> {
        (started.elapsed() >= self.slow_round()).then(|| {
            format!(
                "the archiver is falling behind: a round takes over {} s. If that lasts, the archive gets a gap; add workers, or give them more CPU or a faster bucket",
                self.slow_round().as_secs()
            )
        })
    }

    fn slow_round(&self) -> Duration {
        SLOW_ROUND_MIN.max(self.options.interval * 2)
    }

    async fn report_slow_round(&self, started: Instant) -> ! {
        sleep_until(started + self.slow_round()).await;
        self.progress.update(|report| {
            // If the previous round has reported an error, keep that message: it is the more likely cause of the
            // delay.
            if report.message.is_empty() {
                report.phase = Phase::Waiting;
                report.message = self.slowness(started).unwrap_or_default();
            }
        });
        std::future::pending().await
    }

    /// Checks a segment that this process or a concurrent one has just committed.
    fn check(&self, segment: &Segment) -> Result<(), Error> {
        if segment.cluster != self.uid {
            let other = segment.cluster;
            let path = self.archive.root.path();
            return Err(Error::Invalid(format!(
                "cluster {other} has copies of the same volumes, and also writes to {path}; choose another backup directory"
            )));
        }
        if segment.gap == segment.number && segment.number > 1 {
            tracing::warn!("changes were missed, so the archive has a gap until the next base is complete");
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
        Ok(task.running.is_none().then_some(task.base))
    }

    fn report(&self, newest: &Segment, task: Option<&BaseTask>, error: Option<String>) {
        let Copied { slots, bytes, error: base_error } =
            task.map(|task| task.copied.lock().clone()).unwrap_or_default();
        let is_healing = newest.window.map_or(0, |window| window.up_to_ms) <= newest.damaged_ms;
        let damage = self.inventory.lock().as_ref().and_then(|inventory| inventory.damage.last().cloned());
        let damage = damage.filter(|_| is_healing && !newest.is_recovery_point());
        let damage = damage.map(|damage| format!("{damage}; new recovery points need the next base"));
        self.progress.update(|report| {
            if let Some(error) = error.as_ref().filter(|error| **error != report.message) {
                tracing::warn!(error, "the archive is delayed");
            }
            report.phase = if error.is_some() { Phase::Waiting } else { Phase::Running };
            report.message = error.or(base_error).or(damage).unwrap_or_default();
            let archive = report.archive.get_or_insert_default();
            (archive.from, archive.up_to) = newest.window.map(Window::times).unzip();
            (archive.segment, archive.archived_at) =
                (newest.number > 0).then(|| (newest.number, rfc3339(newest.time_ms))).unzip();
            let gap_ms = newest.damaged_ms.min(newest.time_ms).max(if newest.gap > 1 { newest.gap_ms } else { 0 });
            archive.gap_at = (gap_ms > 0).then(|| rfc3339(gap_ms));
            let percent = slots * 100 / u64::from(SLOTS);
            archive.base =
                newest.next_base.map(|base| BaseReport { started_at: rfc3339(base.started_ms), percent, bytes });
        });
    }

    /// Deletes old files, and takes inventories. The two never run concurrently, because an inventory would report
    /// the files that are being deleted as damage.
    async fn run_maintenance(&self) -> ! {
        let mut retention_due = Instant::now();
        let mut inventory_due = Instant::now();
        loop {
            if Instant::now() >= retention_due {
                // The recovery points from before a data loss are retained until an administrator confirms the
                // loss.
                let now_ms = self.cluster.now_ms();
                let from_ms =
                    now_ms.min(self.options.lost_ms.unwrap_or(now_ms)).saturating_sub(millis(self.options.keep));
                match self.archive.retain_from(from_ms, now_ms).await {
                    Ok(true) => inventory_due = Instant::now(),
                    Ok(false) => {}
                    Err(error) => tracing::warn!(%error, "cannot delete the old files of the archive"),
                }
                retention_due = Instant::now() + RETENTION_INTERVAL.min(self.options.keep);
            }
            if Instant::now() >= inventory_due {
                let taken = self.take_inventory().await;
                let taken = taken.inspect_err(|error| tracing::warn!(%error, "cannot check the archive"));
                let requests = taken.map_or(0, |inventory| inventory.listed / LISTED_FILES);
                let rounds = u32::try_from(requests).unwrap_or(u32::MAX).max(INVENTORY_ROUNDS_MIN);
                inventory_due = Instant::now() + self.options.interval * rounds;
            }
            sleep_until(retention_due.min(inventory_due)).await;
        }
    }

    async fn take_inventory(&self) -> Result<Inventory, Error> {
        let corruption = self.corruption.lock().clone();
        let inventory = self.archive.inventory(&corruption).await?;
        let previous = self.inventory.lock().replace(inventory.clone()).unwrap_or_default();
        for damage in inventory.damage.iter().filter(|damage| !previous.damage.contains(damage)) {
            tracing::warn!(damage, "the archive is damaged");
        }
        Ok(inventory)
    }

    async fn run_scrubs(&self) -> ! {
        loop {
            match self.archive.scrub().await {
                Ok(Corruption { segments, bases }) => {
                    let mut known = self.corruption.lock();
                    known.segments.extend(segments);
                    known.bases.extend(bases);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot verify the archive");
                    sleep(RETENTION_INTERVAL).await;
                    continue;
                }
            }
            sleep(SCRUB_INTERVAL).await;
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

/// Whether a later round may succeed after this error. Besides transient errors, that includes a full store,
/// because retention frees space, and a corrupt segment, because the archive continues after it.
fn is_recoverable(error: &Error) -> bool {
    !error.is_permanent() || error.is_out_of_space() || matches!(error, Error::Corrupt { .. })
}
