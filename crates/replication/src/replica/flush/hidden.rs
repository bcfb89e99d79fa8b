//! Tracks the keys that a flush hides, but that are still stored, and counts keys without them.
//!
//! A hash slot is *marked* while it may still contain hidden keys. Garbage collection removes the keys, and `scan_marked_slots`
//! then unmarks the slot.

use super::Flushes;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::token_and_key;
use crate::storage::{Engine, EngineError, Keyspace, ScanRange, Work};
use annulus_store::database::Database;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot_tokens};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// A due time in the past, so that garbage collection scans a slot as soon as it can.
const DUE_NOW_MS: u64 = 0;
/// Number of hash slots to scan before yielding to requests.
const SLOTS_PER_YIELD: usize = 64;
/// Maximum number of hash slots that one call of `scan_marked_slots` scans.
const SLOTS_PER_CALL_MAX: usize = 1024;

impl Flushes {
    /// Marks the hash slots that may contain hidden keys at startup. `cleared_until` has, for each database, the time of the last flush
    /// whose keys have all been removed. It is `None` if the objects have just been counted.
    pub(in crate::replica) fn resume(&self, cleared_until: Option<&[u64]>, now: Hlc) {
        self.mark_slots_with_hidden_keys(cleared_until.unwrap_or_default());
        let Some(cleared_until) = cleared_until else { return };
        // A database without hidden keys has only keys that were written after its last flush.
        for (database, time) in Database::of_clients().zip(self.times()) {
            let cleared_until = cleared_until.get(usize::from(database.number())).copied().unwrap_or(0);
            self.counters.database(database).resume(Hlc(time), time <= cleared_until, now);
        }
    }

    /// Finds the databases whose flush times are later than `previous_times`. Marks the hash slots that may contain their keys, and
    /// schedules garbage collection of those slots.
    pub(in crate::replica) fn mark_slots_with_hidden_keys(&self, previous_times: &[u64]) {
        let counters = &self.counters;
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

    /// Returns whether any hash slot may still contain hidden keys.
    fn has_marked_slots(&self) -> bool {
        self.marks.iter().any(|marks| marks.load(SeqCst) > 0)
    }

    fn mark_slot(&self, slot: u16) {
        self.marks[usize::from(slot)].fetch_add(1, SeqCst);
    }

    /// Returns whether a flush may hide some object in a hash slot.
    #[must_use]
    pub fn may_have_flushed(&self, slot: u16) -> bool {
        self.marks[usize::from(slot)].load(SeqCst) > 0
    }

    /// Schedules garbage collection of the slot if a flush hides a newly stored object, whose last write is `newest`.
    pub(in crate::replica) fn mark_if_hidden(&self, slot: u16, key: &[u8], newest: Option<Hlc>) {
        if newest.is_some_and(|newest| self.hides(key, newest)) {
            self.mark_slot(slot);
            self.counters.schedule_scan(slot.into(), DUE_NOW_MS);
        }
    }

    /// Returns the flush times if all keys that they hide have been removed, and `None` otherwise.
    pub(in crate::replica) fn cleared_until(&self) -> Option<Vec<u64>> {
        let _guard = self.submit_lock.lock();
        (!self.has_marked_slots()).then(|| self.times())
    }

    /// Returns the number of visible keys of a database in the given hash slots. Uses the slots' key counters where possible.
    /// A marked slot is scanned if the number of keys written to it since the flush is unknown, for example because a write raced
    /// with the flush.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub async fn count_visible_keys(
        self: &Arc<Self>,
        database: Database,
        slots: impl IntoIterator<Item = usize>,
    ) -> Result<u64, ReplicaError> {
        let mut visible = 0;
        let mut slots_to_scan = Vec::new();
        let counters = self.counters.database(database);
        for slot in slots {
            match counters.keys_since_flush(slot) {
                _ if self.marks[slot].load(SeqCst) == 0 => visible += counters.keys_in(slot),
                Some(keys) => visible += keys,
                None => slots_to_scan.push(slot),
            }
        }
        if !slots_to_scan.is_empty() {
            // Wait for pending writes, so that the scan finds them in the engine.
            self.committer.barrier().await?;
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
    pub async fn scan_marked_slots(self: &Arc<Self>) -> Result<(), ReplicaError> {
        if self.version() == 0 || !self.has_marked_slots() {
            return Ok(());
        }
        let marked = (0..usize::from(SLOTS)).filter(|&slot| self.marks[slot].load(SeqCst) > 0);
        let marked: Vec<usize> = marked.take(SLOTS_PER_CALL_MAX).collect();
        self.committer.barrier().await?;
        for slot in marked {
            self.scan_slot(slot, None).await?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Scans a hash slot, and returns its number of visible keys in the database `counted`. Unmarks the slot if it has no hidden keys.
    /// If `counted` is `None`, the scan stops at the first hidden key.
    async fn scan_slot(self: &Arc<Self>, slot: usize, counted: Option<Database>) -> Result<u64, EngineError> {
        let marks = &self.marks[slot];
        let marks_before = marks.load(SeqCst);
        let (first, last) = slot_tokens(u16::try_from(slot).unwrap_or_default());
        let flushes = self.clone();
        let scan = move |engine: &dyn Engine| {
            let mut visible = 0;
            let mut has_hidden = false;
            engine.visit(Keyspace::Data, &ScanRange::tokens(first, last), &mut |storage_key, encoded| {
                if let Some((_, key)) = token_and_key(storage_key)
                    && let Ok(object) = Object::decode(Bytes::copy_from_slice(encoded))
                {
                    let is_hidden = flushes.is_flushed(key, &object);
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
        let (visible, has_hidden) = self.reader.run(Work::Scan, scan).await?;
        if !has_hidden {
            // Unmark the slot, unless it was marked again during the scan.
            let _ = marks.compare_exchange(marks_before, 0, SeqCst, SeqCst);
        }
        Ok(visible)
    }
}
