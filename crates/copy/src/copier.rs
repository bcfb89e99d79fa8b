//! Migrates the keys of a running Redis, the *source*, to an Annulus cluster, the *target*, and keeps them in sync.
//!
//! A *pass* scans all keys. The *initial load* is a pass that copies them into an empty cluster. Every other pass is a *full
//! comparison*, which also deletes the keys that the source lacks. Meanwhile, each key that the source reports as changed is copied,
//! and later *verified*: compared with the source again.
//!
//! An administrator stops the applications, and then requests the *cutover*. The migration waits for replicas to catch up, and
//! completes all passes. It then takes the servers' final offsets, copies the changes up to those offsets, and finishes.

mod report;

pub use report::equality;

use super::changes::ChangeQueue;
use super::cutover::CUTOVER_KEY;
use super::key_queue::KeyQueue;
use super::libraries::Libraries;
use super::link::SourceError;
use super::skipped_keys::SkippedKeys;
use super::source::{Cursor, Source};
use super::target::{self, SyncOutcome, WriteMode};
use super::values::SourceValue;
use annulus_backup::Progress;
use annulus_redis::dataset::{self, Key};
use annulus_redis::store::KeyValue;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Size limit in bytes for each of the two key queues, `changes` and `unverified`. An overflow triggers a full comparison.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Delay when there is no work.
const IDLE_DELAY: Duration = Duration::from_millis(20);
/// Delay after a request to the cluster has failed.
const FAILURE_BACKOFF: Duration = Duration::from_millis(500);
/// Delay between copying a key and verifying it.
const VERIFY_DELAY: Duration = Duration::from_secs(1);
/// If writing a collection takes longer than `SLOW_WRITE`, its next copy is delayed by `THROTTLE_FACTOR` times the write's duration.
/// Otherwise, a collection that changes constantly would starve the other keys.
const SLOW_WRITE: Duration = Duration::from_millis(200);
const THROTTLE_FACTOR: u32 = 20;
/// Number of times that an unchanged key may fail verification before it is skipped.
const MISMATCHES_MAX: u32 = 10;
/// Maximum number of keys for which failed verifications are counted.
const MISMATCHED_KEYS_MAX: usize = 10_000;
/// Interval between full comparisons of a source that reports no changes.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks for a request to cut over.
const CUTOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks of the servers' roles and hash slots.
const TOPOLOGY_POLL_INTERVAL: Duration = Duration::from_secs(5);

// Reasons for a full comparison. The topology supplies further ones.
const FIRST_COMPARISON: &str = "the cluster has not been verified yet";
const RECONNECTED: &str = "the source may have changed while the migration was not connected";
const OVERFLOWED: &str = "the source has changed too many keys at once, or without naming them";
const NO_FEED: &str = "the source reports no changes";
const TOO_MANY_SKIPPED: &str = "there were too many skipped keys to track";

/// A scan over all keys.
enum Pass {
    /// Scans the source's keys. A full comparison has a reason, and the initial load has none.
    Source { cursor: Cursor, comparison_reason: Option<String> },
    /// Scans the cluster's keys, to find those that the source no longer has.
    Target { position: u64, comparison_reason: String },
}

/// The stage of the cutover.
#[derive(PartialEq, Eq)]
enum Cutover {
    NotRequested,
    /// It was requested, but a pass may remain.
    Requested,
    /// No pass remains, and these replication offsets of the servers cover all writes.
    Final(Vec<u64>),
}

/// The state of a migration. It outlives connections to the source.
pub struct Copier {
    /// The target cluster.
    store: Arc<dyn KeyValue>,
    /// Keys that must be copied or deleted, mostly because the source has reported a change.
    changes: ChangeQueue,
    progress: Progress,
    /// Keys that were copied after the initial load, and have not been verified yet.
    unverified: KeyQueue,
    /// For each key, how often it has failed verification without having changed.
    mismatches: HashMap<Key, u32>,
    /// Whether a key can be assumed to be unchanged if the source reports no change.
    counts_mismatches: bool,
    pass: Option<Pass>,
    pass_started: Instant,
    /// Why another full comparison must follow this pass, if one must.
    next_comparison: Option<String>,
    cutover: Cutover,
    /// Whether to finish as soon as all keys are in sync, without waiting for a request to cut over.
    once: bool,
    next_cutover_poll: Instant,
    next_topology_poll: Instant,
    /// Number of keys scanned in this pass.
    scanned_keys: u64,
    skipped: SkippedKeys,
    libraries: Libraries,
    /// Large collections, each with the time before which it is not copied again.
    throttled: HashMap<Key, Instant>,
    /// Whether a key has differed or failed to be written in the current iteration of the loop in `run`.
    found_difference: bool,
    /// Why a key could not be read or written in that iteration, or why the cluster could not be scanned.
    failure: Option<String>,
    /// Whether changes on the source may have been missed.
    missed_changes: bool,
    /// Allows the migration's first passes to delete most of the cluster's keys, if the source lacks them. This flag disables
    /// `check_source_data_loss`, and is cleared when those passes are complete.
    pub may_shrink: bool,
    /// Whether the cutover succeeds even if keys are skipped.
    pub may_skip: bool,
    /// Whether a pass has read all keys of the source, which shows that the user has the necessary permissions.
    pub has_read_all_keys: bool,
}

impl Copier {
    /// `is_cluster_empty` makes the first pass an initial load. With `once`, the migration finishes as soon as all keys are in sync.
    pub fn new(
        store: Arc<dyn KeyValue>,
        changes: ChangeQueue,
        progress: Progress,
        is_cluster_empty: bool,
        once: bool,
    ) -> Self {
        Self {
            store,
            changes,
            progress,
            unverified: KeyQueue::new(QUEUE_BYTES_MAX),
            mismatches: HashMap::new(),
            counts_mismatches: false,
            pass: Some(Pass::Source {
                cursor: Cursor::default(),
                comparison_reason: (!is_cluster_empty).then(|| String::from(FIRST_COMPARISON)),
            }),
            pass_started: Instant::now(),
            next_comparison: None,
            cutover: Cutover::NotRequested,
            once,
            next_cutover_poll: Instant::now(),
            next_topology_poll: Instant::now(),
            scanned_keys: 0,
            skipped: SkippedKeys::default(),
            libraries: Libraries::default(),
            throttled: HashMap::new(),
            found_difference: false,
            failure: None,
            missed_changes: false,
            may_shrink: false,
            may_skip: false,
            has_read_all_keys: false,
        }
    }

    /// Copies until the cutover is requested and all keys are in sync, or until the connection to the source fails.
    pub async fn run(&mut self, source: &mut Source) -> Result<(), SourceError> {
        self.resume(source).await?;
        loop {
            source.check_feeds()?;
            // Changes beyond the final offsets can be ignored: the applications have stopped, so such changes are only expirations.
            let reached_cutover = matches!(&self.cutover, Cutover::Final(offsets) if source.has_received(offsets));
            self.counts_mismatches = !source.may_miss_all_changes() || self.is_cutover_requested() && !self.once;
            self.found_difference = false;
            self.failure = self.libraries.synchronize(source, &*self.store).await?.err().map(cluster_failure);
            let (mut busy, is_drained) = self.copy_changed(source).await?;
            // The last step of a pass may queue keys for deletion, so the migration cannot finish in the same iteration.
            let is_scanning = self.advance_pass(source).await?;
            busy |= is_scanning;
            if is_drained {
                busy |= self.verify_copied(source).await?;
            }
            let is_in_sync =
                self.failure.is_none() && (self.once || self.unverified.is_empty() && !self.found_difference);
            let is_consistent = |source: &Source| source.topology.inconsistency().is_none();
            let may_finish = reached_cutover && is_drained && !is_scanning && is_in_sync && is_consistent(source);
            // The last values count only if their servers still have the same roles and slots afterwards.
            if may_finish || Instant::now() >= self.next_topology_poll {
                source.topology.refresh().await?;
                self.next_topology_poll = Instant::now() + TOPOLOGY_POLL_INTERVAL;
            }
            self.schedule_comparison(source);
            // Once no pass remains, the cluster mirrors the source, so `check_source_data_loss` applies again.
            self.may_shrink &= self.pass.is_some();
            self.report_progress(source);
            if may_finish && is_consistent(source) && self.pass.is_none() {
                return Ok(());
            }
            self.advance_cutover(source).await?;
            if self.failure.is_some() {
                tokio::time::sleep(FAILURE_BACKOFF).await;
            } else if !busy {
                tokio::time::sleep(IDLE_DELAY).await;
            }
        }
    }

    /// Prepares for a new connection to the source, which may have changed unobserved.
    async fn resume(&mut self, source: &mut Source) -> Result<(), SourceError> {
        self.cutover = Cutover::NotRequested;
        self.missed_changes |= !source.topology.is_resumed;
        let source_keys = source.count().await?;
        if self.missed_changes && !self.may_shrink {
            self.check_source_data_loss(source_keys).await?;
        }
        if std::mem::take(&mut self.missed_changes) || self.pass.is_some() {
            // A pass finds the missed changes. An interrupted pass also starts over, because its cursor is invalid if the source has
            // restarted.
            let is_initial_load =
                matches!(self.pass, Some(Pass::Source { comparison_reason: None, .. })) && self.scanned_keys == 0;
            self.start_pass((!is_initial_load).then(|| String::from(RECONNECTED)));
        }
        self.progress.update(|report| report.keys_total = Some(source_keys));
        Ok(())
    }

    /// Starts a full comparison if one is needed, or remembers it until the current pass ends.
    fn schedule_comparison(&mut self, source: &mut Source) {
        let has_overflowed = self.changes.lock().take_overflow() | self.unverified.take_overflow();
        let is_poll_due = !self.is_cutover_requested()
            && source.may_miss_all_changes()
            && self.pass_started.elapsed() >= COMPARISON_INTERVAL;
        let reasons = [
            source.topology.take_change(),
            has_overflowed.then_some(OVERFLOWED),
            is_poll_due.then_some(NO_FEED),
            (self.pass.is_none() && self.skipped.needs_pass()).then_some(TOO_MANY_SKIPPED),
        ];
        if let Some(reason) = reasons.into_iter().flatten().next() {
            self.next_comparison = Some(reason.to_owned());
        }
        if self.pass.is_none()
            && let Some(reason) = self.next_comparison.take()
        {
            self.start_pass(Some(reason));
        }
    }

    /// Fails if the source appears to have lost its data, for example in a restart. The cluster then has the only copy, which a full
    /// comparison would delete. The check runs only on connecting, so it does not block deletions that the source reports.
    async fn check_source_data_loss(&self, source_keys: u64) -> Result<(), SourceError> {
        let is_lost = dataset::has_more_keys_than(&*self.store, source_keys.saturating_mul(2)).await;
        if !is_lost.map_err(|error| SourceError::Transient(error.to_string()))? {
            return Ok(());
        }
        Err(SourceError::Transient(format!(
            "it has {source_keys} keys, and the cluster has more than twice as many: it may have lost its data. Nothing is deleted; the copy resumes when the keys are back. To keep only the source's current keys, restart with --anew, or delete the Job"
        )))
    }

    /// Copies a batch of changed keys. Returns whether there were any keys to copy, and whether the queue was drained.
    async fn copy_changed(&mut self, source: &mut Source) -> Result<(bool, bool), SourceError> {
        let batch_size = source.batch_size();
        let now = Instant::now();
        let changed = self.changes.lock().take(batch_size, now);
        let is_drained = changed.len() < batch_size;
        let (throttled, changed): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|key| self.is_throttled(key, now));
        self.queue(throttled);
        for key in &changed {
            self.mismatches.remove(key);
        }
        let busy = !changed.is_empty();
        self.copy(source, changed, WriteMode::Overwrite).await?;
        Ok((busy, is_drained))
    }

    /// Verifies keys that were copied and have not changed since. Returns whether there were any.
    async fn verify_copied(&mut self, source: &mut Source) -> Result<bool, SourceError> {
        let now = Instant::now();
        let delay = if self.is_finishing() { Duration::ZERO } else { VERIFY_DELAY };
        let copied = self.unverified.take(source.batch_size(), now.checked_sub(delay).unwrap_or(now));
        let (throttled, copied): (Vec<_>, Vec<_>) =
            copied.into_iter().partition(|key| self.is_throttled(key, now));
        throttled.into_iter().for_each(|key| self.unverified.add(key, now));
        let busy = !copied.is_empty();
        self.copy(source, copied, WriteMode::Compare).await?;
        Ok(busy)
    }

    fn is_cutover_requested(&self) -> bool {
        self.cutover != Cutover::NotRequested
    }

    /// Returns whether the cutover was requested and only the last changes remain.
    fn is_finishing(&self) -> bool {
        self.is_cutover_requested() && self.pass.is_none()
    }

    fn is_throttled(&self, key: &Key, now: Instant) -> bool {
        !self.is_finishing() && self.throttled.get(key).is_some_and(|until| *until > now)
    }

    /// Starts a full comparison for the given reason, or without one, the initial load.
    fn start_pass(&mut self, comparison_reason: Option<String>) {
        self.next_comparison = comparison_reason.is_none().then(|| String::from(FIRST_COMPARISON));
        self.pass = Some(Pass::Source { cursor: Cursor::default(), comparison_reason });
        self.pass_started = Instant::now();
        self.scanned_keys = 0;
        self.skipped.start_pass();
        // Keys may move between servers during the pass, so the final offsets must be taken after it.
        if self.is_cutover_requested() {
            self.cutover = Cutover::Requested;
        }
    }

    /// Advances the current pass by one `SCAN` reply. Returns whether a pass was in progress.
    async fn advance_pass(&mut self, source: &mut Source) -> Result<bool, SourceError> {
        match self.pass.take() {
            None => return Ok(false),
            Some(Pass::Source { mut cursor, comparison_reason }) => {
                let page = source.scan(&mut cursor).await;
                // Put the pass back before checking for an error, so that the pass is not forgotten if the connection has failed.
                self.pass = Some(Pass::Source { cursor, comparison_reason: comparison_reason.clone() });
                match page? {
                    None => {
                        self.has_read_all_keys = true;
                        self.skipped.finish_pass();
                        self.pass = comparison_reason
                            .map(|comparison_reason| Pass::Target { position: 0, comparison_reason });
                    }
                    Some(keys) => {
                        self.scanned_keys += keys.len() as u64;
                        let mode =
                            if comparison_reason.is_some() { WriteMode::Compare } else { WriteMode::Overwrite };
                        for keys in keys.chunks(source.batch_size()) {
                            self.copy(source, keys.to_vec(), mode).await?;
                        }
                    }
                }
            }
            Some(Pass::Target { position, comparison_reason }) => {
                self.pass = Some(Pass::Target { position, comparison_reason: comparison_reason.clone() });
                match dataset::scan_keys(&*self.store, position).await {
                    Err(error) => self.failure = Some(cluster_failure(error.to_string())),
                    Ok(page) => {
                        let missing = source.missing(page.keys).await?;
                        // Copying a key that the source lacks deletes it from the cluster.
                        self.queue(missing);
                        self.pass = page.next.map(|position| Pass::Target { position, comparison_reason });
                    }
                }
            }
        }
        Ok(true)
    }

    /// Synchronizes `keys`. Keys that fail are queued again.
    async fn copy(&mut self, source: &mut Source, mut keys: Vec<Key>, mode: WriteMode) -> Result<(), SourceError> {
        keys.retain(|key| key.database != 0 || key.name != CUTOVER_KEY);
        while !keys.is_empty() {
            // A read has a size limit, and returns the keys that did not fit as `unread`.
            let batch = source.read(keys.clone()).await.inspect_err(|_| self.queue(keys))?;
            keys = batch.unread;
            if let Some((_, redirect)) = batch.redirected.first() {
                self.failure = Some(format!(
                    "hash slot {} of the source is moving, and its keys cannot be read. Grant the user +asking, or finish the resharding",
                    redirect.slot
                ));
            }
            self.queue(batch.redirected.into_iter().map(|(key, _)| key));
            self.write(batch.found, mode).await;
        }
        Ok(())
    }

    /// Queues keys to be copied.
    fn queue(&self, keys: impl IntoIterator<Item = Key>) {
        let mut changes = self.changes.lock();
        let now = Instant::now();
        keys.into_iter().for_each(|key| changes.add(key, now));
    }

    async fn write(&mut self, values: Vec<(Key, SourceValue)>, mode: WriteMode) {
        let is_initial_load = matches!(self.pass, Some(Pass::Source { comparison_reason: None, .. }));
        let limit = |(key, value): (Key, _)| self.limit_mismatches(&key, value).map(|value| (key, value));
        let values = values.into_iter().filter_map(limit).collect();
        for (key, outcome) in target::write(&self.store, values, mode).await {
            match outcome {
                SyncOutcome::Equal => {
                    self.skipped.remove(&key);
                    self.mismatches.remove(&key);
                }
                SyncOutcome::Changed { duration } => {
                    self.skipped.remove(&key);
                    self.found_difference = true;
                    if duration > SLOW_WRITE {
                        let now = Instant::now();
                        self.throttled.retain(|_, until| *until > now);
                        self.throttled.insert(key.clone(), now + duration * THROTTLE_FACTOR);
                    }
                    if !is_initial_load {
                        self.verify_later(key, mode == WriteMode::Compare);
                    }
                }
                SyncOutcome::Refused(why) => self.skipped.insert(key, &why),
                SyncOutcome::Failed(why) => {
                    self.failure = Some(cluster_failure(why));
                    self.found_difference = true;
                    self.queue([key]);
                }
            }
        }
    }

    /// Queues a key for verification. `is_mismatch` means that the key was copied because a comparison found it different.
    fn verify_later(&mut self, key: Key, is_mismatch: bool) {
        if is_mismatch && self.counts_mismatches && self.mismatches.len() < MISMATCHED_KEYS_MAX {
            *self.mismatches.entry(key.clone()).or_default() += 1;
        }
        self.unverified.add(key, Instant::now());
    }

    /// Returns the value to write for a key, if any. After too many mismatches, the verification of the key ends,
    /// and the key is reported as skipped. A key that is about to expire is neither written nor reported, because
    /// its mismatches may come from a difference between the clocks of the source and the cluster.
    fn limit_mismatches(&mut self, key: &Key, value: SourceValue) -> Option<SourceValue> {
        if self.mismatches.get(key).is_none_or(|&count| count <= MISMATCHES_MAX) {
            return Some(value);
        }
        self.mismatches.remove(key);
        let is_expiring = value.expires_by(self.store.now_ms() + target::EXPIRY_TOLERANCE_MS);
        (!is_expiring).then(|| SourceValue::Unsupported(String::from("it still differs after being copied")))
    }

    /// Takes the next steps of the cutover that are possible. With `once`, the cutover counts as requested from the start.
    async fn advance_cutover(&mut self, source: &mut Source) -> Result<(), SourceError> {
        if !self.is_cutover_requested() && Instant::now() >= self.next_cutover_poll {
            self.next_cutover_poll = Instant::now() + CUTOVER_POLL_INTERVAL;
            if self.once || source.is_cutover_requested().await? {
                self.start_cutover(source).await?;
            }
        }
        if self.cutover == Cutover::Requested && self.pass.is_none() && self.next_comparison.is_none() {
            self.cutover = Cutover::Final(source.final_offsets().await?);
            self.libraries.invalidate();
        }
        Ok(())
    }

    async fn start_cutover(&mut self, source: &mut Source) -> Result<(), SourceError> {
        if source.has_replica() {
            let message = "waiting until the source, which is a replica, has caught up with its primary";
            self.progress.update(|report| report.message = message.to_owned());
            source.catch_up().await?;
        }
        self.cutover = Cutover::Requested;
        if let Some(why) = source.topology.missing_proof() {
            self.next_comparison = Some(why.to_owned());
        }
        Ok(())
    }
}

fn cluster_failure(why: String) -> String {
    format!("the cluster does not accept all keys: {why}")
}
