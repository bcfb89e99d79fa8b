//! Migrates the keys of a running Redis, the *source*, to an Annulus cluster, the *target*, and keeps them in sync.
//!
//! A *pass* scans all keys. The *initial load* is a pass that copies them into an empty cluster. Every other pass is a *full
//! comparison*, which also deletes the keys that the source lacks. Meanwhile, each key that the source reports as changed is copied,
//! and later *verified*: compared with the source again.
//!
//! An administrator requests the *cutover* by stopping the applications and setting `CUTOVER_KEY` on the source. The last changes
//! are then copied, and the migration finishes.

use super::changes::ChangeQueue;
use super::key_queue::KeyQueue;
use super::libraries::Libraries;
use super::link::SourceError;
use super::skipped_keys::SkippedKeys;
use super::source::{CUTOVER_KEY, Cursor, Source, SourceValue};
use super::target::{self, SyncOutcome};
use annulus_backup::{Progress, Skipped};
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
/// Replication lag above which the migration is reported as falling behind. A cutover would take at least this long.
const LAG_THRESHOLD: Duration = Duration::from_secs(5);
/// Number of times that an unchanged key may fail verification before it is skipped.
const MISMATCHES_MAX: u32 = 10;
/// Maximum number of keys for which failed verifications are counted.
const MISMATCHED_KEYS_MAX: usize = 10_000;
/// Interval between full comparisons of a source that reports no changes.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks for the cutover key.
const CUTOVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A scan over all keys.
enum Pass {
    /// Scans the source's keys. `compare` is set if the cluster may already have some of them.
    Source { cursor: Cursor, compare: bool },
    /// Scans the cluster's keys, to find those that the source no longer has.
    Target { position: u64 },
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
    /// Whether another full comparison must follow this pass.
    needs_another_pass: bool,
    /// The source's replication offsets when the cutover was detected.
    cutover_offsets: Option<Vec<u64>>,
    /// Whether to finish as soon as all keys are in sync, without waiting for the cutover key.
    once: bool,
    cutover_checked_at: Instant,
    /// Number of keys scanned in this pass.
    scanned_keys: u64,
    skipped: SkippedKeys,
    libraries: Libraries,
    /// Large collections, each with the time before which it is not copied again.
    throttled: HashMap<Key, Instant>,
    /// Whether a key has differed or failed to be written in the current iteration of the loop in `run`.
    found_difference: bool,
    /// Why a write to the cluster, or a scan of it, has failed in that iteration.
    failure: Option<String>,
    /// Whether changes on the source may have been missed.
    missed_changes: bool,
    /// Allows the migration's first passes to delete most of the cluster's keys, if the source lacks them. This flag disables
    /// `check_source_data_loss`, and is cleared when those passes are complete.
    pub may_shrink: bool,
    /// Whether the cutover succeeds even if keys are skipped.
    pub may_skip: bool,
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
            pass: Some(Pass::Source { cursor: Cursor::default(), compare: !is_cluster_empty }),
            pass_started: Instant::now(),
            needs_another_pass: false,
            cutover_offsets: None,
            once,
            cutover_checked_at: Instant::now(),
            scanned_keys: 0,
            skipped: SkippedKeys::default(),
            libraries: Libraries::default(),
            throttled: HashMap::new(),
            found_difference: false,
            failure: None,
            missed_changes: false,
            may_shrink: false,
            may_skip: false,
        }
    }

    /// Copies until the cutover is requested and all keys are in sync, or until the connection to the source fails. `missed_changes`
    /// means that the source may have changed unobserved before this connection was opened.
    pub async fn run(&mut self, source: &mut Source, missed_changes: bool) -> Result<(), SourceError> {
        self.cutover_offsets = None;
        self.missed_changes |= missed_changes;
        let source_keys = source.count().await?;
        if self.missed_changes && !self.may_shrink {
            self.check_source_data_loss(source_keys).await?;
        }
        if std::mem::take(&mut self.missed_changes) || self.pass.is_some() {
            // A pass finds the missed changes. An interrupted pass also starts over, because its cursor is invalid if the source has
            // restarted.
            let is_initial_load =
                matches!(self.pass, Some(Pass::Source { compare: false, .. })) && self.scanned_keys == 0;
            self.start_pass(!is_initial_load);
        }
        self.progress.update(|report| report.keys_total = Some(source_keys));
        loop {
            // Fails if the source has stopped reporting changes.
            source.check()?;
            // Changes beyond the cutover offsets can be ignored: the applications have stopped, so such changes are only expirations.
            let reached_cutover =
                self.cutover_offsets.as_ref().is_some_and(|offsets| source.has_received(offsets));
            self.counts_mismatches =
                !source.may_miss_all_changes() || self.cutover_offsets.is_some() && !self.once;
            self.found_difference = false;
            self.failure = self.libraries.synchronize(source, &*self.store).await?.err();
            let (mut busy, is_drained) = self.copy_changed(source).await?;
            // The last step of a pass may queue keys for deletion, so the migration cannot finish in the same iteration.
            let is_scanning = self.advance_pass(source).await?;
            busy |= is_scanning;
            if is_drained {
                busy |= self.verify_copied(source).await?;
            }
            let is_comparison_due = self.cutover_offsets.is_none()
                && source.may_miss_all_changes()
                && self.pass_started.elapsed() >= COMPARISON_INTERVAL;
            if self.changes.lock().take_overflow() | self.unverified.take_overflow() | is_comparison_due {
                self.needs_another_pass = true;
            }
            if self.pass.is_none() && (self.needs_another_pass || self.skipped.needs_pass()) {
                self.start_pass(/* compare */ true);
            }
            // Once no pass remains, the cluster mirrors the source, so `check_source_data_loss` applies again.
            self.may_shrink &= self.pass.is_some();
            self.report_progress();
            let is_in_sync =
                self.failure.is_none() && (self.once || self.unverified.is_empty() && !self.found_difference);
            if reached_cutover && is_drained && !is_scanning && self.pass.is_none() && is_in_sync {
                return Ok(());
            }
            self.poll_cutover(source).await?;
            if self.failure.is_some() {
                tokio::time::sleep(FAILURE_BACKOFF).await;
            } else if !busy {
                tokio::time::sleep(IDLE_DELAY).await;
            }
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
        let (batch_size, now) = (source.batch_size(), Instant::now());
        let changed = self.changes.lock().take(batch_size, now);
        let is_drained = changed.len() < batch_size;
        let (throttled, changed): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|key| self.is_throttled(key, now));
        throttled.into_iter().for_each(|key| self.changes.lock().add(key, now));
        for key in &changed {
            self.mismatches.remove(key);
        }
        let busy = !changed.is_empty();
        self.copy(source, changed, /* compare */ false).await?;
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
        self.copy(source, copied, /* compare */ true).await?;
        Ok(busy)
    }

    /// Returns whether the cutover was requested and only the last changes remain.
    fn is_finishing(&self) -> bool {
        self.cutover_offsets.is_some() && self.pass.is_none()
    }

    fn is_throttled(&self, key: &Key, now: Instant) -> bool {
        !self.is_finishing() && self.throttled.get(key).is_some_and(|until| *until > now)
    }

    fn start_pass(&mut self, compare: bool) {
        self.pass = Some(Pass::Source { cursor: Cursor::default(), compare });
        self.pass_started = Instant::now();
        self.scanned_keys = 0;
        self.skipped.start_pass();
        // A full comparison follows the initial load.
        self.needs_another_pass = !compare;
    }

    /// Advances the current pass by one `SCAN` reply. Returns whether a pass was in progress.
    async fn advance_pass(&mut self, source: &mut Source) -> Result<bool, SourceError> {
        match self.pass.take() {
            None => return Ok(false),
            Some(Pass::Source { mut cursor, compare }) => {
                let page = source.scan(&mut cursor).await;
                // Put the pass back before checking for an error, so that the pass is not forgotten if the connection has failed.
                self.pass = Some(Pass::Source { cursor, compare });
                match page? {
                    None => {
                        self.skipped.finish_pass();
                        self.pass = compare.then_some(Pass::Target { position: 0 });
                    }
                    Some(keys) => {
                        self.scanned_keys += keys.len() as u64;
                        for keys in keys.chunks(source.batch_size()) {
                            self.copy(source, keys.to_vec(), compare).await?;
                        }
                    }
                }
            }
            Some(Pass::Target { position }) => {
                self.pass = Some(Pass::Target { position });
                match dataset::scan_keys(&*self.store, position).await {
                    Err(error) => self.failure = Some(error.to_string()),
                    Ok(page) => {
                        let missing = source.missing(page.keys).await?;
                        // Copying a key that the source lacks deletes it from the cluster.
                        let (mut changes, now) = (self.changes.lock(), Instant::now());
                        missing.into_iter().for_each(|key| changes.add(key, now));
                        self.pass = page.next.map(|position| Pass::Target { position });
                    }
                }
            }
        }
        Ok(true)
    }

    /// Synchronizes `keys`. With `compare`, keys that already match are not written. Keys that fail are queued again.
    async fn copy(&mut self, source: &mut Source, mut keys: Vec<Key>, compare: bool) -> Result<(), SourceError> {
        keys.retain(|key| key.database != 0 || key.name != CUTOVER_KEY);
        while !keys.is_empty() {
            // A read has a size limit, and returns the keys that did not fit as `unread`.
            let (values, unread) = match source.read(keys.clone()).await {
                Ok(read) => read,
                Err(error) => {
                    let (mut changes, now) = (self.changes.lock(), Instant::now());
                    keys.into_iter().for_each(|key| changes.add(key, now));
                    return Err(error);
                }
            };
            keys = unread;
            self.write(values, compare).await;
        }
        Ok(())
    }

    async fn write(&mut self, values: Vec<(Key, SourceValue)>, compare: bool) {
        let is_initial_load = matches!(self.pass, Some(Pass::Source { compare: false, .. }));
        let limit = |(key, value): (Key, _)| self.limit_mismatches(&key, value).map(|value| (key, value));
        let values = values.into_iter().filter_map(limit).collect();
        for (key, outcome) in target::write(&self.store, values, compare).await {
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
                        self.verify_later(key, compare);
                    }
                }
                SyncOutcome::Refused(why) => self.skipped.insert(key, &why),
                SyncOutcome::Failed(why) => {
                    self.failure = Some(why);
                    self.found_difference = true;
                    self.changes.lock().add(key, Instant::now());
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

    /// Ends the verification of a key with too many mismatches. The key is then skipped, unless it is about to expire, because the
    /// clocks of the source and the cluster may differ. Returns the value to write, if any.
    fn limit_mismatches(&mut self, key: &Key, value: SourceValue) -> Option<SourceValue> {
        if self.mismatches.get(key).is_none_or(|&count| count <= MISMATCHES_MAX) {
            return Some(value);
        }
        self.mismatches.remove(key);
        let is_expiring = value.expires_by(self.store.now_ms() + target::EXPIRY_TOLERANCE_MS);
        (!is_expiring).then(|| SourceValue::Unsupported(String::from("it still differs after being copied")))
    }

    /// Checks whether an administrator has requested the cutover. With `once`, the cutover counts as requested from the start.
    async fn poll_cutover(&mut self, source: &mut Source) -> Result<(), SourceError> {
        if self.cutover_offsets.is_none()
            && (self.once || self.cutover_checked_at.elapsed() >= CUTOVER_POLL_INTERVAL)
        {
            self.cutover_checked_at = Instant::now();
            if self.once || source.is_cutover_requested().await? {
                self.cutover_offsets = Some(source.offsets().await?);
                self.libraries.invalidate();
                // Without a replication stream, some changes are found only by a full comparison.
                self.needs_another_pass |= !source.reports_all_changes();
            }
        }
        Ok(())
    }

    /// Updates the progress report.
    fn report_progress(&self) {
        let skipped = self.skipped.summary(&self.libraries.skipped());
        let changes = self.changes.lock();
        let age = changes.age(Instant::now());
        let backlog = format!("{} changes pending, the oldest for {age:.1?}", changes.len());
        let activity = match &self.pass {
            _ if self.failure.is_some() => {
                format!("the cluster does not accept all keys: {}", self.failure.as_deref().unwrap_or_default())
            }
            Some(Pass::Source { compare: false, .. }) => String::from("copying"),
            Some(_) => String::from("comparing all keys"),
            None if self.cutover_offsets.is_some() => {
                format!("finishing; {} keys left to compare", self.unverified.len())
            }
            None if age > LAG_THRESHOLD => {
                String::from("all keys were compared, but they change faster than they are copied")
            }
            None if !skipped.is_empty() && !self.may_skip => String::from(
                "a cutover would fail. Correct or delete the skipped keys at the source, or accept their loss with --allow-skipped-keys (on Kubernetes, spec.restore.allowSkippedKeys)",
            ),
            None => format!(
                "{}. To switch, stop the applications, and then SET {CUTOVER_KEY} 1 EX 3600 at the source",
                equality(&skipped)
            ),
        };
        drop(changes);
        self.progress.update(|report| {
            (report.message, report.skipped) = (format!("{activity}; {backlog}"), skipped);
            if self.pass.is_some() {
                report.keys = self.scanned_keys;
            }
        });
    }
}

/// Describes a cluster that has received all changes.
pub fn equality(skipped: &Skipped) -> &'static str {
    if skipped.is_empty() { "all keys are equal" } else { "all keys except the skipped ones are equal" }
}
