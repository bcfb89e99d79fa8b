//! `FLUSHDB` and `FLUSHALL`. Each database has a *flush time*. Values written up to that time are hidden on every replica, and
//! are removed in the background.
//!
//! All nodes store the flush times permanently, and send them to their peers ahead of any other message. A flush therefore needs
//! one timestamp per database instead of one tombstone per key, and a write that is replicated late cannot resurrect a key.
//!
//! A hash slot is *marked* while it may still contain hidden keys. Garbage collection removes the keys, and `scan_marked_slots`
//! then unmarks the slot. Flush times are hybrid logical clock timestamps ([`Hlc`]), even where their type is `u64`.

mod announced;

use super::{Counters, ObjectStats, Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::{Engine, EngineError, FLUSH_TIMES_KEY, Keyspace, Mutation, ScanRange, Submitted, Work};
use announced::AnnouncedFlushes;
use annulus_store::database::Database;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot_tokens};
use parking_lot::Mutex;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A due time in the past, so that garbage collection scans a slot as soon as it can.
const DUE_NOW_MS: u64 = 0;
/// Number of hash slots to scan before yielding to requests.
const SLOTS_PER_YIELD: usize = 64;
/// Maximum number of hash slots that one call of `scan_marked_slots` scans.
const SLOTS_PER_CALL_MAX: usize = 1024;

/// The flush times of all databases.
pub(super) struct FlushTimes {
    /// The flush time of each database, or zero if it was never flushed.
    times: Vec<AtomicU64>,
    /// Incremented both before and after each change of `times`. A reader that runs during a change therefore finds a different
    /// version afterwards. Zero if no database was ever flushed.
    version: AtomicU64,
    /// For each database, the value of `version` at its last flush.
    last_flush_versions: Vec<AtomicU64>,
    /// For each hash slot, the number of times that it was marked. Reset to zero when a scan finds no hidden keys. This is a count
    /// instead of a flag, so that a scan can tell whether the slot was marked again while the scan ran.
    marks: Vec<AtomicU64>,
    /// Held while the flush times are changed and queued for commit, so that the last commit stores the newest times.
    submit_lock: Mutex<()>,
    /// Flushes that have been announced to this node, but whose flush time is not known yet.
    announced: AnnouncedFlushes,
}

impl FlushTimes {
    pub(super) fn open(engine: &dyn Engine) -> Result<Self, EngineError> {
        let stored = engine.get(Keyspace::Meta, FLUSH_TIMES_KEY)?.unwrap_or_default();
        let mut stored = stored.as_chunks::<8>().0.iter().map(|time| u64::from_be_bytes(*time));
        let version = AtomicU64::new(u64::from(stored.len() > 0));
        let times = Database::all().map(|_| AtomicU64::new(stored.next().unwrap_or(0))).collect();
        let marks = (0..SLOTS).map(|_| AtomicU64::new(0)).collect();
        let (last_flush_versions, announced) =
            (Database::all().map(|_| AtomicU64::new(0)).collect(), Default::default());
        Ok(Self { times, version, last_flush_versions, marks, submit_lock: Mutex::new(()), announced })
    }

    fn bump_version(&self, databases: &[usize]) {
        let version = self.version.fetch_add(1, SeqCst) + 1;
        databases.iter().for_each(|&database| self.last_flush_versions[database].store(version, SeqCst));
    }

    /// Returns the flush times of all databases.
    pub(super) fn times(&self) -> Vec<u64> {
        self.times.iter().map(|time| time.load(SeqCst)).collect()
    }

    /// Returns the flush times if all keys that they hide have been removed, and `None` otherwise.
    pub(super) fn cleared_until(&self) -> Option<Vec<u64>> {
        let _guard = self.submit_lock.lock();
        (!self.has_marked_slots()).then(|| self.times())
    }

    pub(super) fn newest(&self) -> Hlc {
        Hlc(self.times.iter().map(|time| time.load(SeqCst)).max().unwrap_or(0))
    }

    /// Returns the flush time of a key's database.
    pub(super) fn time_of(&self, key: &[u8]) -> Hlc {
        let time = self.times.get(usize::from(Database::of_key(key).number()));
        Hlc(time.map_or(0, |time| time.load(SeqCst)))
    }

    fn is_flushed(&self, key: &[u8], object: &Object) -> bool {
        object.max_timestamp().is_some_and(|newest| self.hides(key, newest))
    }

    /// Returns whether a flush hides an object whose last write has the timestamp `newest`.
    pub(super) fn hides(&self, key: &[u8], newest: Hlc) -> bool {
        // Both times are zero for the claim of a missing key in a database that has never been flushed.
        let flush_time = self.time_of(key);
        flush_time > Hlc::default() && newest <= flush_time
    }

    /// Returns whether any hash slot may still contain hidden keys.
    pub(super) fn has_marked_slots(&self) -> bool {
        self.marks.iter().any(|marks| marks.load(SeqCst) > 0)
    }

    /// Finds the databases whose flush times are later than `previous_times`. Marks the hash slots that may contain their keys, and
    /// schedules garbage collection of those slots.
    pub(super) fn mark_slots_with_hidden_keys(&self, counters: &Counters, previous_times: &[u64]) {
        let is_newer = |database: &Database| {
            let index = usize::from(database.number());
            self.times[index].load(SeqCst) > previous_times.get(index).copied().unwrap_or(0)
        };
        let flushed: Vec<Database> = Database::all().filter(is_newer).collect();
        let occupied = (0..SLOTS).filter(|&slot| counters.has_live(slot, None));
        for slot in
            occupied.filter(|&slot| flushed.iter().any(|&database| counters.has_live(slot, Some(database))))
        {
            self.mark_slot(slot);
            counters.schedule_scan(slot.into(), DUE_NOW_MS);
        }
    }

    fn mark_slot(&self, slot: u16) {
        self.marks[usize::from(slot)].fetch_add(1, SeqCst);
    }
}

impl Replica {
    /// Returns the flushes that have been announced but have no flush time yet. Transactions on their databases wait for them.
    #[must_use]
    pub fn announced_flushes(&self) -> &AnnouncedFlushes {
        &self.flushed.announced
    }

    /// Returns the flush times, in the form that nodes exchange.
    #[must_use]
    pub fn flush_times(&self) -> Vec<u64> {
        self.flushed.times()
    }

    /// Returns the flush times if they have changed since version `sent_version`, and an empty list otherwise. Updates
    /// `sent_version`, which the caller initializes to zero.
    #[must_use]
    pub fn flush_times_if_changed(&self, sent_version: &mut u64) -> Vec<u64> {
        if self.flush_version() == *sent_version || fault_injection::is_enabled("flush-not-propagated") {
            return Vec::new();
        }
        // Take the lock, so that the result includes all databases that were flushed together.
        let _guard = self.flushed.submit_lock.lock();
        *sent_version = self.flush_version();
        self.flush_times()
    }

    /// Calls `action` with the newest flush time, which does not change meanwhile.
    pub(super) fn with_newest_flush(&self, action: impl FnOnce(Hlc)) {
        let _guard = self.flushed.submit_lock.lock();
        action(self.flushed.newest());
    }

    /// Returns a version number that increases with each flush of any database.
    #[must_use]
    pub fn flush_version(&self) -> u64 {
        self.flushed.version.load(SeqCst)
    }

    /// Returns the value of [`flush_version`](Self::flush_version) at a database's last flush. A transaction records
    /// `flush_version` before it reads a key, and must reread the key if the result here exceeds the recorded version.
    #[must_use]
    pub fn last_flush_version(&self, database: Database) -> u64 {
        self.flushed
            .last_flush_versions
            .get(usize::from(database.number()))
            .map_or(0, |version| version.load(SeqCst))
    }

    /// Hides all values written up to `until`, which has one flush time for each database, and waits until the times are durable.
    /// Subsequent writes on this node get timestamps above the flush times, so they are not hidden.
    ///
    /// # Errors
    /// Fails if the times cannot be stored. The data still stays hidden until the node restarts.
    pub async fn flush(&self, until: &[u64]) -> Result<(), ReplicaError> {
        if !until.is_empty() {
            let commit = self.begin_flush(until).await;
            commit.await?;
        }
        Ok(())
    }

    /// Like [`flush`](Self::flush), but returns as soon as the data is hidden and the times are queued for commit.
    pub(crate) async fn begin_flush(&self, until: &[u64]) -> Submitted {
        // Reserve space in the commit queue before taking the lock, because reserving may have to wait.
        let reservation = self.committer().reserve_maintenance().await;
        let _guard = self.flushed.submit_lock.lock();
        let previous_times = self.flush_times();
        let flushed_databases: Vec<usize> = (0..previous_times.len().min(until.len()))
            .filter(|&database| previous_times[database] < until[database])
            .collect();
        if !flushed_databases.is_empty() {
            self.flushed.bump_version(&flushed_databases);
            // Advance the clock first, so that no new write is hidden.
            self.clock.lock().advance_to(Hlc(until.iter().copied().max().unwrap_or(0)));
            flushed_databases
                .iter()
                .for_each(|&database| self.flushed.times[database].store(until[database], SeqCst));
            self.flushed.bump_version(&flushed_databases);
            self.counters.record_flushes(until);
            self.flushed.mark_slots_with_hidden_keys(&self.counters, &previous_times);
            // Invalidate all client-side caches.
            self.change_tracker.record_any();
        }
        // Store the times even if they are unchanged, because an earlier commit may have failed.
        let value = self.flush_times().into_iter().flat_map(u64::to_be_bytes).collect();
        let change = Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(FLUSH_TIMES_KEY), value };
        self.committer().submit([change], reservation)
    }

    /// Returns the flush time of a key's database, or zero if it was never flushed.
    pub(crate) fn flush_time_of(&self, key: &[u8]) -> Hlc {
        self.flushed.time_of(key)
    }

    /// Returns whether a flush hides a value that was written to the key at `written`.
    #[must_use]
    pub(crate) fn is_timestamp_flushed(&self, key: &[u8], written: Hlc) -> bool {
        written <= self.flushed.time_of(key)
    }

    /// Returns whether a flush hides all values of an object.
    #[must_use]
    pub fn is_flushed(&self, key: &[u8], object: &Object) -> bool {
        self.flushed.is_flushed(key, object)
    }

    /// Like [`Self::is_flushed`], for the stats of an object.
    #[must_use]
    pub fn are_stats_flushed(&self, key: &[u8], stats: ObjectStats) -> bool {
        stats.exists() && self.flushed.hides(key, stats.written())
    }

    /// Returns whether a flush may hide some object in a hash slot.
    #[must_use]
    pub fn may_have_flushed(&self, slot: u16) -> bool {
        self.flushed.marks[usize::from(slot)].load(SeqCst) > 0
    }

    /// Returns the object without the values that a flush hides.
    #[must_use]
    pub fn without_flushed(&self, key: &[u8], object: Object) -> Object {
        match self.flushed.time_of(key) {
            until if until > Hlc::default() => object.flushed(until),
            _ => object,
        }
    }

    /// Schedules garbage collection of the slot if a flush hides a newly stored object, whose last write is `newest`.
    pub(super) fn mark_if_hidden(&self, slot: u16, key: &[u8], newest: Option<Hlc>) {
        if newest.is_some_and(|newest| self.flushed.hides(key, newest)) {
            self.flushed.mark_slot(slot);
            self.counters.schedule_scan(slot.into(), DUE_NOW_MS);
        }
    }

    /// Returns the number of visible keys of a database in the given hash slots. Uses the slots' key counters where possible.
    /// A marked slot is scanned if the number of keys written to it since the flush is unknown, for example because a write raced
    /// with the flush.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub async fn count_visible_keys(
        &self,
        database: Database,
        slots: impl IntoIterator<Item = usize>,
    ) -> Result<u64, ReplicaError> {
        let (mut visible, mut slots_to_scan) = (0, Vec::new());
        let counters = self.counters.database(database);
        for slot in slots {
            match counters.keys_since_flush(slot) {
                _ if self.flushed.marks[slot].load(SeqCst) == 0 => visible += counters.keys_in(slot),
                Some(keys) => visible += keys,
                None => slots_to_scan.push(slot),
            }
        }
        if !slots_to_scan.is_empty() {
            // Wait for pending writes, so that the scan finds them in the engine.
            self.committer().barrier().await?;
        }
        for slots in slots_to_scan.chunks(SLOTS_PER_YIELD) {
            for &slot in slots {
                visible += self.scan_slot(slot, Some(database)).await?;
            }
            tokio::task::yield_now().await;
        }
        Ok(visible)
    }

    /// Returns the number of keys in each database on this node. Uses only the counters, so the result may include hidden keys if a
    /// write raced with the flush, or if the node has restarted since the flush.
    #[must_use]
    pub fn keys_by_database(&self) -> [u64; Database::COUNT as usize] {
        let marked: Vec<usize> = (0..SLOTS).filter(|&slot| self.may_have_flushed(slot)).map(usize::from).collect();
        std::array::from_fn(|number| {
            let counters = self.counters.database(Database::from_number(number).unwrap_or_default());
            let hidden =
                |&slot: &usize| Some(counters.keys_in(slot).saturating_sub(counters.keys_since_flush(slot)?));
            match counters.keys() {
                0 => 0,
                keys => keys.saturating_sub(marked.iter().filter_map(hidden).sum()),
            }
        })
    }

    /// Scans the hash slots that are marked as containing hidden keys, and unmarks those in which none remain.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub async fn scan_marked_slots(&self) -> Result<(), ReplicaError> {
        if self.flush_version() == 0 || !self.flushed.has_marked_slots() {
            return Ok(());
        }
        let marked = (0..usize::from(SLOTS)).filter(|&slot| self.flushed.marks[slot].load(SeqCst) > 0);
        let marked: Vec<usize> = marked.take(SLOTS_PER_CALL_MAX).collect();
        self.committer().barrier().await?;
        for slot in marked {
            self.scan_slot(slot, None).await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Scans a hash slot, and returns its number of visible keys in the database `counted`. Unmarks the slot if it has no hidden keys.
    /// If `counted` is `None`, the scan stops at the first hidden key.
    async fn scan_slot(&self, slot: usize, counted: Option<Database>) -> Result<u64, EngineError> {
        let marks = &self.flushed.marks[slot];
        let marks_before = marks.load(SeqCst);
        let (first, last) = slot_tokens(u16::try_from(slot).unwrap_or_default());
        let flushed = self.flushed.clone();
        let scan = move |engine: &dyn Engine| {
            let (mut visible, mut has_hidden) = (0, false);
            engine.visit(Keyspace::Data, &ScanRange::tokens(first, last), &mut |storage_key, encoded| {
                if let Some((_, key)) = token_and_key(storage_key)
                    && let Ok(object) = Object::decode(Bytes::copy_from_slice(encoded))
                {
                    let is_hidden = flushed.is_flushed(key, &object);
                    has_hidden |= is_hidden;
                    visible += u64::from(
                        !is_hidden
                            && counted == Some(Database::of_key(key))
                            && object.visible_ignoring_expiry().is_some(),
                    );
                }
                if has_hidden && counted.is_none() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            Ok::<_, EngineError>((visible, has_hidden))
        };
        let (visible, has_hidden) = self.reader().run(Work::Scan, scan).await?;
        if !has_hidden {
            // Unmark the slot, unless it was marked again during the scan.
            let _ = marks.compare_exchange(marks_before, 0, SeqCst, SeqCst);
        }
        Ok(visible)
    }
}
