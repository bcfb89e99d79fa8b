//! `FLUSHDB` and `FLUSHALL`. Each database has a *flush time*. Values written up to that time are hidden on every replica, and
//! are removed in the background.
//!
//! All nodes store the flush times permanently, and send them to their peers ahead of any other message. A flush therefore needs
//! one timestamp per database instead of one tombstone per key, and a write that is replicated late cannot resurrect a key.
//!
//! Flush times are hybrid logical clock timestamps ([`Hlc`]), even where their type is `u64`.

mod announced;
mod hidden;

use crate::replica::error::ReplicaError;
use crate::replica::observers::Observers;
use crate::replica::summary::{Counters, ObjectStats};
use crate::replica::time::NodeClock;
use crate::storage::{Committer, Engine, EngineError, FLUSH_TIMES_KEY, Keyspace, Mutation, Reader, Submitted};
use announced::AnnouncedFlushes;
pub(crate) use announced::Announcement;
use annulus_store::database::Database;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::SLOTS;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// The state of the flushes before a transaction reads its keys. Only [`Flushes::wait_for_announced`] provides it.
#[derive(Clone, Copy)]
pub struct FlushVersion(u64);

/// The flush times of all databases.
pub struct Flushes {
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
    /// Flushes that have been announced to this node, but whose flush time is not known yet. Transactions on their databases
    /// wait for them.
    pub announced: AnnouncedFlushes,
    clock: Arc<NodeClock>,
    counters: Arc<Counters>,
    observers: Arc<Observers>,
    reader: Reader,
    committer: Committer,
}

/// Returns the stored flush time of each database, or nothing if no database was ever flushed.
pub(super) fn stored_flush_times(engine: &dyn Engine) -> Result<Vec<u64>, EngineError> {
    let stored = engine.get(Keyspace::Meta, FLUSH_TIMES_KEY)?.unwrap_or_default();
    Ok(stored.as_chunks::<8>().0.iter().map(|time| u64::from_be_bytes(*time)).collect())
}

impl Flushes {
    /// Takes the [stored times](stored_flush_times), and advances the clock past them.
    pub(super) fn new(
        stored: &[u64],
        clock: Arc<NodeClock>,
        counters: Arc<Counters>,
        observers: Arc<Observers>,
        reader: Reader,
        committer: Committer,
    ) -> Self {
        clock.logical().advance_to(Hlc(stored.iter().copied().max().unwrap_or(0)));
        let times = stored.iter().copied().chain(std::iter::repeat(0));
        Self {
            times: times.take(Database::all().count()).map(AtomicU64::new).collect(),
            version: AtomicU64::new(u64::from(!stored.is_empty())),
            last_flush_versions: Database::all().map(|_| AtomicU64::new(0)).collect(),
            marks: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            submit_lock: Mutex::new(()),
            announced: AnnouncedFlushes::default(),
            clock,
            counters,
            observers,
            reader,
            committer,
        }
    }

    /// Rewinds the logical clock after the wall clock has been confirmed. The clock never goes back to before a
    /// flush, because that flush would then hide new writes. `may_have_written` is false if all writes so far have
    /// waited for the confirmation.
    pub(crate) fn rewind_logical_clock(&self, may_have_written: bool) {
        let _guard = self.submit_lock.lock();
        self.clock.rewind(Hlc(self.times().into_iter().max().unwrap_or(0)), may_have_written);
    }

    fn bump_version(&self, databases: &[usize]) {
        let version = self.version.fetch_add(1, SeqCst) + 1;
        databases.iter().for_each(|&database| self.last_flush_versions[database].store(version, SeqCst));
    }

    /// Returns whether a flush hides an object whose last write has the timestamp `newest`.
    pub(super) fn hides(&self, key: &[u8], newest: Hlc) -> bool {
        // A flush time of zero means that the database has never been flushed, and hides nothing. This needs its
        // own check, because `newest` is also zero for the claim of a missing key.
        let flush_time = self.time_of(key);
        flush_time > Hlc::default() && newest <= flush_time
    }

    /// Returns the flush times, in the form that nodes exchange.
    #[must_use]
    pub fn times(&self) -> Vec<u64> {
        self.times.iter().map(|time| time.load(SeqCst)).collect()
    }

    /// Returns the flush times if they have changed since version `sent_version`, and an empty list otherwise. Updates
    /// `sent_version`, which the caller initializes to zero.
    #[must_use]
    pub fn times_if_changed(&self, sent_version: &mut u64) -> Vec<u64> {
        if self.version() == *sent_version {
            return Vec::new();
        }
        // Take the lock, so that the result includes all databases that were flushed together.
        let _guard = self.submit_lock.lock();
        *sent_version = self.version();
        self.times()
    }

    /// Returns a version number that increases with each flush of any database.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    /// Returns the value of [`Self::version`] at a database's last flush.
    #[must_use]
    pub fn last_flush_version(&self, database: Database) -> u64 {
        self.last_flush_versions.get(usize::from(database.number())).map_or(0, |version| version.load(SeqCst))
    }

    /// Waits for the flushes announced so far that affect any of these keys. Call it after choosing the transaction's timestamp from
    /// this node's clock, and before reading the keys. Any flush that is announced later then gets a flush time after that timestamp.
    pub async fn wait_for_announced<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) -> FlushVersion {
        self.announced.wait(keys).await;
        FlushVersion(self.version())
    }

    /// Whether a database, or any database for `None`, has been flushed since `before`. What was read from it must then be read again.
    pub(crate) fn has_flushed_since(&self, before: FlushVersion, database: Option<Database>) -> bool {
        database.map_or_else(|| self.version(), |database| self.last_flush_version(database)) > before.0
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
        let reservation = self.committer.reserve_maintenance().await;
        let _guard = self.submit_lock.lock();
        let previous_times = self.times();
        let flushed_databases: Vec<usize> = (0..previous_times.len().min(until.len()))
            .filter(|&database| previous_times[database] < until[database])
            .collect();
        if !flushed_databases.is_empty() {
            self.bump_version(&flushed_databases);
            // Advance the clock first, so that no new write is hidden.
            self.clock.logical().advance_to(Hlc(until.iter().copied().max().unwrap_or(0)));
            flushed_databases.iter().for_each(|&database| self.times[database].store(until[database], SeqCst));
            self.bump_version(&flushed_databases);
            self.counters.record_flushes(until);
            self.mark_slots_with_hidden_keys(&previous_times);
            // Invalidate all client-side caches.
            self.observers.change_tracker.record_any();
        }
        // Store the times even if they are unchanged, because an earlier commit may have failed.
        let value = self.times().into_iter().flat_map(u64::to_be_bytes).collect();
        let change = Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(FLUSH_TIMES_KEY), value };
        self.committer.submit([change], reservation)
    }

    /// Returns the flush time of a key's database, or zero if it was never flushed.
    pub(crate) fn time_of(&self, key: &[u8]) -> Hlc {
        let time = self.times.get(usize::from(Database::of_key(key).number()));
        Hlc(time.map_or(0, |time| time.load(SeqCst)))
    }

    /// Returns whether a flush hides a value that was written to the key at `written`.
    #[must_use]
    pub(crate) fn is_timestamp_flushed(&self, key: &[u8], written: Hlc) -> bool {
        written <= self.time_of(key)
    }

    /// Returns whether a flush hides all values of an object.
    #[must_use]
    pub fn is_flushed(&self, key: &[u8], object: &Object) -> bool {
        object.max_timestamp().is_some_and(|newest| self.hides(key, newest))
    }

    /// Like [`Self::is_flushed`], for the stats of an object.
    #[must_use]
    pub fn are_stats_flushed(&self, key: &[u8], stats: ObjectStats) -> bool {
        stats.exists() && self.hides(key, stats.written())
    }

    /// Returns the object without the values that a flush hides.
    #[must_use]
    pub fn without_flushed(&self, key: &[u8], object: Object) -> Object {
        object.flushed(self.time_of(key))
    }
}
