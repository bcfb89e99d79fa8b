//! Synchronizes a cluster with a source, and keeps it in sync while the source changes.

use super::follow::Changes;
use super::link::SourceError;
use super::source::{Cursor, Found, SWITCH, Source};
use super::target::{self, Written};
use super::waiting::Waiting;
use annulus_backup::Progress;
use annulus_redis::rdb::{self, Key};
use annulus_redis::store::KeyValue;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Size limit in bytes for each of the queues of changed keys and of keys to verify. If a queue overflows, all keys are compared.
pub const WAITING_BYTES_MAX: usize = 64 << 20;
/// Delay when there is no work, and delay after a batch that the cluster failed to write.
const IDLE_PAUSE: Duration = Duration::from_millis(20);
const FAILED_PAUSE: Duration = Duration::from_millis(500);
/// Time after its last copy at which a key is verified.
const SETTLED: Duration = Duration::from_secs(1);
/// If writing a collection takes longer than `LONG`, its next copy is delayed by `HELD_TIMES` that duration. Otherwise, a
/// collection that changes constantly would starve the other keys.
const LONG: Duration = Duration::from_millis(200);
const HELD_TIMES: u32 = 20;
/// Replication lag above which the migration is reported as falling behind. A cutover would take at least this long.
const BEHIND: Duration = Duration::from_secs(5);
/// Number of times that an unchanged key may fail verification before it is skipped.
const DIFFERENT_MAX: u32 = 10;
/// Maximum number of keys for which failed verifications are counted.
const DIFFERENT_KEYS_MAX: usize = 10_000;
/// Interval between full comparisons of a source that reports no changes.
const COMPARISON_PAUSE: Duration = Duration::from_secs(60);
/// Interval between checks for the cutover key.
const SWITCH_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of keys that are logged by name, for each kind of data loss. Further keys are only counted.
const NAMED_MAX: u64 = 1000;

/// A scan over all keys.
enum Pass {
    /// Scans the source's keys. `compares` is set if the cluster may already have some of them.
    Source { cursor: Cursor, compares: bool },
    /// Scans the cluster's keys, to find those that the source no longer has.
    Target { place: u64 },
}

/// The state of a migration. It outlives connections to the source.
pub struct Copier {
    store: Arc<dyn KeyValue>,
    changes: Changes,
    progress: Progress,
    /// Keys that were copied after a change, and have not been verified yet.
    copied: Waiting,
    /// For each key, how often it has failed verification without having changed.
    different: HashMap<Key, u32>,
    pass: Option<Pass>,
    pass_begun: Instant,
    /// Whether another full comparison must follow this pass.
    again: bool,
    /// The source's replication offsets when the cutover was detected.
    end: Option<Vec<u64>>,
    ends_at_once: bool,
    switch_asked: Instant,
    /// Number of keys scanned in this pass.
    seen: u64,
    lasting: u64,
    /// Large collections, each with the time before which it is not copied again.
    held: HashMap<Key, Instant>,
    /// Whether a key has differed or failed to be written since this flag was reset.
    differed: bool,
    /// Why the last write to the cluster failed.
    failure: Option<String>,
    /// Whether changes on the source may have been missed.
    missed: bool,
    /// Whether the first pass may delete most of the cluster's keys if the source lacks them.
    pub may_shrink: bool,
}

impl Copier {
    /// `is_empty` means that the cluster has no keys. With `ends_at_once`, the migration finishes as soon as all keys are in
    /// sync.
    pub fn new(
        store: Arc<dyn KeyValue>,
        changes: Changes,
        progress: Progress,
        is_empty: bool,
        ends_at_once: bool,
    ) -> Self {
        Self {
            store,
            changes,
            progress,
            copied: Waiting::new(WAITING_BYTES_MAX),
            different: HashMap::new(),
            pass: Some(Pass::Source { cursor: Cursor::default(), compares: !is_empty }),
            pass_begun: Instant::now(),
            again: false,
            end: None,
            ends_at_once,
            switch_asked: Instant::now(),
            seen: 0,
            lasting: 0,
            held: HashMap::new(),
            differed: false,
            failure: None,
            missed: false,
            may_shrink: false,
        }
    }

    /// Copies until the cutover is requested and all keys are in sync, or until the connection to the source fails. `missed`
    /// means that changes on the source may have been missed.
    pub async fn follow(&mut self, source: &mut Source, missed: bool) -> Result<(), SourceError> {
        self.end = None;
        self.missed |= missed;
        let total = source.count().await?;
        if self.missed && !self.may_shrink {
            self.check_loss(total).await?;
        }
        if std::mem::take(&mut self.missed) || self.pass.is_some() {
            // Restart the pass, because a source that has restarted lists its keys in a different order.
            let fills = matches!(self.pass, Some(Pass::Source { compares: false, .. })) && self.seen == 0;
            self.begin_pass(!fills);
        }
        self.progress.update(|report| report.keys_total = Some(total));
        loop {
            source.check()?;
            // Once the cutover offsets are reached, only expirations may change the source.
            let ends = self.end.as_ref().is_some_and(|offsets| source.has_told(offsets));
            self.differed = false;
            let (mut busy, catches_up) = self.copy_changed(source).await?;
            // The last step of a pass may queue keys for deletion, so the migration cannot finish in the same iteration.
            let passes = self.go_on(source).await?;
            busy |= passes;
            if catches_up {
                busy |= self.compare_copied(source).await?;
            }
            let is_due =
                self.end.is_none() && source.may_be_silent() && self.pass_begun.elapsed() >= COMPARISON_PAUSE;
            if self.changes.lock().has_overflowed() | self.copied.has_overflowed() | is_due {
                self.again = true;
            }
            if self.pass.is_none() && self.again {
                self.begin_pass(true);
            }
            // After the first complete pass, the cluster mirrors the source, so the data loss check applies again.
            self.may_shrink &= self.pass.is_some();
            let is_equal = self.copied.is_empty() && !self.differed || self.ends_at_once && self.failure.is_none();
            if ends && catches_up && !passes && self.pass.is_none() && is_equal {
                return Ok(());
            }
            self.look_for_end(source).await?;
            self.tell();
            if self.failure.is_some() {
                tokio::time::sleep(FAILED_PAUSE).await;
            } else if !busy {
                tokio::time::sleep(IDLE_PAUSE).await;
            }
        }
    }

    /// Fails if the source appears to have lost its data, for example in a restart, because the cluster then has the only copy.
    /// Deletions that happen while the source is connected are replicated normally.
    async fn check_loss(&self, total: u64) -> Result<(), SourceError> {
        let is_lost = rdb::holds_more_than(&*self.store, total.saturating_mul(2)).await;
        if !is_lost.map_err(|error| SourceError::Lost(error.to_string()))? {
            return Ok(());
        }
        Err(SourceError::Lost(format!(
            "it has {total} keys, and the cluster has more than twice as many: it may have lost its data. Nothing is deleted; the copy resumes when the keys are back. To keep only the source's current keys, restart with --anew, or delete the Job"
        )))
    }

    /// Copies a batch of changed keys. Returns whether there were any, and whether the queue was drained.
    async fn copy_changed(&mut self, source: &mut Source) -> Result<(bool, bool), SourceError> {
        let (batch, now) = (source.batch(), Instant::now());
        let changed = self.changes.lock().take(batch, now);
        let catches_up = changed.len() < batch;
        let (held, changed): (Vec<_>, Vec<_>) = changed.into_iter().partition(|key| self.is_held(key, now));
        held.into_iter().for_each(|key| self.changes.lock().add(key, now));
        for key in &changed {
            self.different.remove(key);
        }
        let busy = !changed.is_empty();
        self.copy(source, changed, false).await?;
        Ok((busy, catches_up))
    }

    /// Verifies keys that were copied and have not changed since. Returns whether there were any.
    async fn compare_copied(&mut self, source: &mut Source) -> Result<bool, SourceError> {
        let now = Instant::now();
        let settled = if self.is_ending() { Duration::ZERO } else { SETTLED };
        let copied = self.copied.take(source.batch(), now.checked_sub(settled).unwrap_or(now));
        let (held, copied): (Vec<_>, Vec<_>) = copied.into_iter().partition(|key| self.is_held(key, now));
        held.into_iter().for_each(|key| self.copied.add(key, now));
        let busy = !copied.is_empty();
        self.copy(source, copied, true).await?;
        Ok(busy)
    }

    /// Returns whether the cutover was requested and only the last changes remain.
    fn is_ending(&self) -> bool {
        self.end.is_some() && self.pass.is_none()
    }

    fn is_held(&self, key: &Key, now: Instant) -> bool {
        !self.is_ending() && self.held.get(key).is_some_and(|until| *until > now)
    }

    fn begin_pass(&mut self, compares: bool) {
        self.pass = Some(Pass::Source { cursor: Cursor::default(), compares });
        self.pass_begun = Instant::now();
        self.seen = 0;
        self.progress.update(|report| report.skipped = 0);
        // A full comparison follows the initial load.
        self.again = !compares;
    }

    /// Advances the current pass by one page. Returns whether a pass was in progress.
    async fn go_on(&mut self, source: &mut Source) -> Result<bool, SourceError> {
        match self.pass.take() {
            None => return Ok(false),
            Some(Pass::Source { mut cursor, compares }) => {
                let page = source.list(&mut cursor).await;
                // Put the pass back before checking for an error, so that it is not lost with the connection.
                self.pass = Some(Pass::Source { cursor, compares });
                match page? {
                    None if compares => self.pass = Some(Pass::Target { place: 0 }),
                    None => self.pass = None,
                    Some(keys) => {
                        self.seen += keys.len() as u64;
                        for keys in keys.chunks(source.batch()) {
                            self.copy(source, keys.to_vec(), compares).await?;
                        }
                    }
                }
            }
            Some(Pass::Target { place }) => {
                self.pass = Some(Pass::Target { place });
                match rdb::keys_from(&*self.store, place).await {
                    Err(error) => self.failure = Some(error.to_string()),
                    Ok(page) => {
                        let missing = source.missing(page.keys).await?;
                        let (mut changes, now) = (self.changes.lock(), Instant::now());
                        missing.into_iter().for_each(|key| changes.add(key, now));
                        self.pass = page.next.map(|place| Pass::Target { place });
                    }
                }
            }
        }
        Ok(true)
    }

    /// Synchronizes `keys`. Keys that fail are queued again.
    async fn copy(&mut self, source: &mut Source, mut keys: Vec<Key>, compares: bool) -> Result<(), SourceError> {
        keys.retain(|key| key.name != SWITCH);
        if !keys.is_empty() {
            self.failure = None;
        }
        while !keys.is_empty() {
            let (found, left) = match source.read(keys.clone()).await {
                Ok(read) => read,
                Err(error) => {
                    let (mut changes, now) = (self.changes.lock(), Instant::now());
                    keys.into_iter().for_each(|key| changes.add(key, now));
                    return Err(error);
                }
            };
            keys = left;
            self.write(found, compares).await;
        }
        Ok(())
    }

    async fn write(&mut self, found: Vec<(Key, Found)>, compares: bool) {
        let fills = matches!(self.pass, Some(Pass::Source { compares: false, .. }));
        for (key, written) in target::write(&self.store, found, compares).await {
            match written {
                Written::Equal => {
                    self.different.remove(&key);
                }
                Written::Changed { lasting, took } => {
                    self.note_lasting(&key, lasting);
                    self.differed = true;
                    if took > LONG {
                        let now = Instant::now();
                        self.held.retain(|_, until| *until > now);
                        self.held.insert(key.clone(), now + took * HELD_TIMES);
                    }
                    if !fills {
                        self.compare_later(key, compares);
                    }
                }
                Written::Refused(why) => self.skip(&key, &why),
                Written::Failed(why) => {
                    self.failure = Some(why);
                    self.differed = true;
                    self.changes.lock().add(key, Instant::now());
                }
            }
        }
    }

    fn compare_later(&mut self, key: Key, differed: bool) {
        if differed && self.different.len() < DIFFERENT_KEYS_MAX {
            let times = self.different.entry(key.clone()).or_default();
            *times += 1;
            if *times > DIFFERENT_MAX {
                self.different.remove(&key);
                return self.skip(&key, "it still differs after being copied");
            }
        }
        self.copied.add(key, Instant::now());
    }

    fn skip(&self, key: &Key, why: &str) {
        self.progress.update(|report| report.skipped += 1);
        if self.progress.report().skipped <= NAMED_MAX {
            let name = String::from_utf8_lossy(&key.name);
            tracing::warn!(key = %name, database = key.database, why, "a key was not copied");
        }
    }

    fn note_lasting(&mut self, key: &Key, lasting: u64) {
        self.lasting += u64::from(lasting > 0);
        if lasting > 0 && self.lasting <= NAMED_MAX {
            let name = String::from_utf8_lossy(&key.name);
            tracing::warn!(key = %name, database = key.database, lasting, "fields of a key were copied without their expiry");
        }
    }

    /// Checks whether an administrator has requested the cutover. With `ends_at_once`, it counts as requested from the start.
    async fn look_for_end(&mut self, source: &mut Source) -> Result<(), SourceError> {
        if self.end.is_none() && (self.ends_at_once || self.switch_asked.elapsed() >= SWITCH_PAUSE) {
            self.switch_asked = Instant::now();
            if self.ends_at_once || source.is_to_end().await? {
                self.end = Some(source.offsets().await?);
                // Without a replication stream, some changes are found only by a full comparison.
                self.again |= !source.tells_all();
            }
        }
        Ok(())
    }

    /// Updates the progress report.
    fn tell(&self) {
        let changes = self.changes.lock();
        let age = changes.age(Instant::now());
        let behind = format!("{} changes pending, the oldest for {age:.1?}", changes.len());
        let work = match &self.pass {
            _ if self.failure.is_some() => {
                format!("the cluster does not accept all keys: {}", self.failure.as_deref().unwrap_or_default())
            }
            Some(Pass::Source { compares: false, .. }) => String::from("copying"),
            Some(_) => String::from("comparing all keys"),
            None if self.end.is_some() => format!("finishing; {} keys left to compare", self.copied.len()),
            None if age > BEHIND => {
                String::from("all keys were compared, but they change faster than they are copied")
            }
            None => format!(
                "all keys are equal. To switch, stop the applications, and then SET {SWITCH} 1 EX 3600 at the source"
            ),
        };
        drop(changes);
        self.progress.update(|report| {
            report.message = format!("{work}; {behind}");
            if self.pass.is_some() {
                report.keys = self.seen;
            }
        });
    }
}
