//! Databases that were flushed. Of each it is known until when: what was written up to then is not shown any more, whichever holder has a
//! copy, and is removed behind.
//!
//! All nodes keep these times for good, and tell them to others before anything else. So there is one for a database and not one for each of
//! its keys, and a copy that comes late brings nothing back.

mod announced;

use super::counters::Sum;
use super::{Counters, Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::{Change, Engine, EngineError, ScanRange, Space, Submitted, Work};
use announced::AnnouncedFlushes;
use annulus_redis::database::{Database, is_of_another};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot_tokens};
use parking_lot::Mutex;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const KEY: &[u8] = b"flushed";
/// Hash slots that are looked at before requests get their turn.
const SLOTS_AT_ONCE: usize = 64;
/// Most hash slots that one round looks at.
const SLOTS_MAX: usize = 1024;

/// Until when databases were flushed.
pub(super) struct Flushed {
    /// Timestamps, by the number of the database; zero: never.
    until: Vec<AtomicU64>,
    /// Grows before and after each change, so that it differs for whoever has seen a part of one. Zero: none was ever flushed.
    version: AtomicU64,
    /// For each database, the version at which it was last flushed.
    versions: Vec<AtomicU64>,
    /// For each hash slot how often something was noted that may be left and is not shown; zero: nothing is.
    left: Vec<AtomicU64>,
    /// Held while they change, and until that is queued: so the last one to be stored is the newest.
    queuing: Mutex<()>,
    announced: AnnouncedFlushes,
}

impl Flushed {
    pub(super) fn open(engine: &dyn Engine) -> Result<Self, EngineError> {
        let known = engine.get(Space::Meta, KEY)?.unwrap_or_default();
        let mut known = known.as_chunks::<8>().0.iter().map(|time| u64::from_be_bytes(*time));
        let version = AtomicU64::new(u64::from(known.len() > 0));
        let until = Database::all().map(|_| AtomicU64::new(known.next().unwrap_or(0))).collect();
        let left = (0..SLOTS).map(|_| AtomicU64::new(0)).collect();
        let (versions, announced) = (Database::all().map(|_| AtomicU64::new(0)).collect(), Default::default());
        Ok(Self { until, version, versions, left, queuing: Mutex::new(()), announced })
    }

    fn raise_version(&self, databases: &[usize]) {
        let version = self.version.fetch_add(1, SeqCst) + 1;
        databases.iter().for_each(|&database| self.versions[database].store(version, SeqCst));
    }

    /// The times of all databases.
    pub(super) fn times(&self) -> Vec<u64> {
        self.until.iter().map(|until| until.load(SeqCst)).collect()
    }

    /// The same, if everything that these flushes hide has been removed.
    pub(super) fn cleared_until(&self) -> Option<Vec<u64>> {
        let _queuing = self.queuing.lock();
        (!self.is_any_left()).then(|| self.times())
    }

    pub(super) fn newest(&self) -> Hlc {
        Hlc(self.until.iter().map(|until| until.load(SeqCst)).max().unwrap_or(0))
    }

    /// Until when database 0 was flushed.
    pub(super) fn of_first(&self) -> Hlc {
        Hlc(self.until[0].load(SeqCst))
    }

    /// Until when the database of a key was flushed.
    pub(super) fn of(&self, key: &[u8]) -> Hlc {
        let until = self.until.get(usize::from(Database::of(key).number()));
        Hlc(until.map_or(0, |until| until.load(SeqCst)))
    }

    fn hides(&self, key: &[u8], object: &Object) -> bool {
        object.max_timestamp().is_some_and(|newest| newest <= self.of(key))
    }

    /// Whether something may be left anywhere.
    pub(super) fn is_any_left(&self) -> bool {
        self.left.iter().any(|left| left.load(SeqCst) > 0)
    }

    /// Has all hash slots looked at in which something may be hidden of the databases that were flushed later than this.
    pub(super) fn look_for_what_is_left(&self, counters: &Counters, before: &[u64]) {
        let is_newer =
            |(at, until): (usize, &AtomicU64)| until.load(SeqCst) > before.get(at).copied().unwrap_or(0);
        let [is_first, is_other] = [0..1, 1..self.until.len()]
            .map(|databases| self.until.iter().enumerate().filter(|(at, _)| databases.contains(at)).any(is_newer));
        for slot in counters.slots_with_keys(is_first, is_other) {
            self.look_at(slot);
            counters.due(slot.into(), 0);
        }
    }

    fn look_at(&self, slot: u16) {
        self.left[usize::from(slot)].fetch_add(1, SeqCst);
    }
}

impl Replica {
    /// Flushes that are about to come.
    #[must_use]
    pub fn announced_flushes(&self) -> &AnnouncedFlushes {
        &self.flushed.announced
    }

    /// The times, as nodes tell them to each other.
    #[must_use]
    pub fn flushed_until(&self) -> Vec<u64> {
        self.flushed.times()
    }

    /// The same if they have changed since `told`, which was zero at first; else nothing.
    pub fn flushed_since(&self, told: &mut u64) -> Vec<u64> {
        if self.flushes() == *told || fault_injection::is("flush-not-passed-on") {
            return Vec::new();
        }
        // Of all databases that were flushed together.
        let _queuing = self.flushed.queuing.lock();
        *told = self.flushes();
        self.flushed_until()
    }

    /// A number that grows with each flush of any database.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        self.flushed.version.load(SeqCst)
    }

    /// The value of [`flushes`](Self::flushes) when a database was last flushed. A transaction has to read a key again if this is greater
    /// than that number was before the read.
    #[must_use]
    pub fn last_flush(&self, database: Database) -> u64 {
        self.flushed.versions.get(usize::from(database.number())).map_or(0, |version| version.load(SeqCst))
    }

    /// Hides what databases held until these times, and returns once that is durable. Later writes on this node get later timestamps.
    ///
    /// # Errors
    /// If it could not be stored. The data is hidden until the next start nevertheless.
    pub async fn flush(&self, until: &[u64]) -> Result<(), ReplicaError> {
        if !until.is_empty() {
            self.begin_flush(until).await.await?;
        }
        Ok(())
    }

    /// Like [`flush`](Self::flush), but returns as soon as the data is hidden and the times are queued for the disk.
    pub async fn begin_flush(&self, until: &[u64]) -> Submitted {
        let reservation = self.committer().reserve_control().await;
        let _queuing = self.flushed.queuing.lock();
        let before = self.flushed_until();
        let newer: Vec<usize> = (0..before.len().min(until.len())).filter(|&at| before[at] < until[at]).collect();
        if !newer.is_empty() {
            self.flushed.raise_version(&newer);
            // The clock first, so that no new write is hidden.
            self.clock.lock().pass(Hlc(until.iter().copied().max().unwrap_or(0)));
            newer.iter().for_each(|&database| self.flushed.until[database].store(until[database], SeqCst));
            self.flushed.raise_version(&newer);
            newer.iter().for_each(|&database| self.counters.database_flushed(database, Hlc(until[database])));
            self.flushed.look_for_what_is_left(&self.counters, &before);
            self.changes.note_any();
        }
        // Even if nothing is new: an earlier commit may have failed.
        let value = self.flushed_until().into_iter().flat_map(u64::to_be_bytes).collect();
        let change = Change::Put { space: Space::Meta, key: Bytes::from_static(KEY), value };
        self.committer().submit([change], reservation)
    }

    /// Whether something that was written to a key at this time is gone since its database was flushed.
    #[must_use]
    pub fn is_flushed(&self, key: &[u8], written: Hlc) -> bool {
        written <= self.flushed.of(key)
    }

    /// Whether all of an object is.
    #[must_use]
    pub fn hides(&self, key: &[u8], object: &Object) -> bool {
        self.flushed.hides(key, object)
    }

    /// An object as it is shown: without what is gone.
    #[must_use]
    pub fn without_flushed(&self, key: &[u8], object: Object) -> Object {
        match self.flushed.of(key) {
            until if until > Hlc::default() => object.flushed(until),
            _ => object,
        }
    }

    /// Takes note of an object that has come and is hidden.
    pub(super) fn note_hidden(&self, slot: u16, key: &[u8], object: &Object) {
        if self.hides(key, object) {
            self.flushed.look_at(slot);
            self.counters.due(slot.into(), 0);
        }
    }

    /// How many keys of database 0 are shown of some hash slots. Keys are read only of slots that were written to while it was flushed.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub async fn count_shown(&self, slots: impl IntoIterator<Item = usize>) -> Result<u64, ReplicaError> {
        let (mut shown, mut unknown) = (0, Vec::new());
        for slot in slots {
            match self.counters.keys_since_flush(slot) {
                _ if self.flushed.left[slot].load(SeqCst) == 0 => shown += self.counters.keys(slot),
                Some(keys) => shown += keys,
                None => unknown.push(slot),
            }
        }
        if !unknown.is_empty() {
            // What is counted and not yet in the engine is found there.
            self.committer().barrier().await?;
        }
        for slots in unknown.chunks(SLOTS_AT_ONCE) {
            for &slot in slots {
                shown += self.look_at_slot(slot, true).await?;
            }
            tokio::task::yield_now().await;
        }
        Ok(shown)
    }

    /// The number of keys of each database on this node. It reads nothing, so it includes flushed keys where the database was written to
    /// during the flush, and after a restart. `total`: [`Counters::total`].
    #[must_use]
    pub fn keys_by_database(&self, total: &Sum) -> [u64; Database::COUNT as usize] {
        let mut keys = self.counters.by_database(total);
        let is_left = |slot: &usize| self.flushed.left[*slot].load(SeqCst) > 0;
        let hidden = |slot| Some(self.counters.keys(slot).saturating_sub(self.counters.keys_since_flush(slot)?));
        keys[0] = keys[0].saturating_sub((0..usize::from(SLOTS)).filter(is_left).filter_map(hidden).sum());
        for (database, keys) in keys.iter_mut().enumerate().skip(1) {
            *keys = self.counters.database_keys_since_flush(database).map_or(*keys, |since| since.min(*keys));
        }
        keys
    }

    /// Finds out in which hash slots nothing is left.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub async fn look_for_hidden(&self) -> Result<(), ReplicaError> {
        if self.flushes() == 0 || !self.flushed.is_any_left() {
            return Ok(());
        }
        let left = (0..usize::from(SLOTS)).filter(|&slot| self.flushed.left[slot].load(SeqCst) > 0);
        let left: Vec<usize> = left.take(SLOTS_MAX).collect();
        self.committer().barrier().await?;
        for slot in left {
            self.look_at_slot(slot, false).await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// How many keys of database 0 are shown of a hash slot. Unless `all` are to be counted, it ends at the first that is hidden.
    async fn look_at_slot(&self, slot: usize, all: bool) -> Result<u64, EngineError> {
        let left = &self.flushed.left[slot];
        let noted = left.load(SeqCst);
        let (first, last) = slot_tokens(u16::try_from(slot).unwrap_or_default());
        let flushed = self.flushed.clone();
        let look = move |engine: &dyn Engine| {
            let (mut shown, mut is_left) = (0, false);
            engine.visit(Space::Data, &ScanRange::tokens(first, last), &mut |storage_key, encoded| {
                if let Some((_, key)) = token_and_key(storage_key)
                    && let Ok(object) = Object::decode(Bytes::copy_from_slice(encoded))
                {
                    let is_hidden = flushed.hides(key, &object);
                    is_left |= is_hidden;
                    shown += u64::from(!is_hidden && !is_of_another(key) && object.visible(0).is_some());
                }
                if is_left && !all { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            Ok::<_, EngineError>((shown, is_left))
        };
        let (shown, is_left) = self.reader().run(Work::Scan, look).await?;
        if !is_left {
            // Unless more was noted meanwhile.
            let _ = left.compare_exchange(noted, 0, SeqCst, SeqCst);
        }
        Ok(shown)
    }
}
