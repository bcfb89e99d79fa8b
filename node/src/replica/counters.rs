//! Counters of this node's keys and bytes, updated incrementally with each write.
//!
//! They are maintained per hash slot. A slot never spans partitions, so the counters remain correct when partitions are split.
//!
//! An *object* is everything that is stored for one key: its concurrent values or tombstones, and its version vector. A key is *live*
//! if it has a value, even an expired one. Timestamps are those of a hybrid logical clock, [`Hlc`]. A *flush* is a `FLUSHDB`: it
//! hides the keys that were written up to its timestamp, and garbage collection removes them later.

use super::index::Position;
use annulus_redis::collections::{PageKey, is_page, referenced_collections};
use annulus_redis::database::{self, Database};
use annulus_redis::transfer_due_at_ms;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{PartitionCount, SLOTS, Token, slots};
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering, Ordering::SeqCst};

/// `Counters::decode` accepts only counts below this limit, so that the sum over all slots cannot overflow.
const COUNT_LIMIT: i64 = 1 << 48;

/// Number of databases that clients can select.
const DATABASES: usize = Database::COUNT as usize;

/// Interval between attempts to prune an oversized version vector, in milliseconds.
pub const PRUNE_INTERVAL_MS: u64 = 10_000;

/// Time after which a scan checks that a key refers to a new large collection, in milliseconds.
const NEW_COLLECTION_CHECK_MS: u64 = 10_000;

/// A due time in the past, for work that is due immediately.
const DUE_NOW_MS: u64 = 0;

/// The counters of one hash slot.
#[derive(Debug)]
struct SlotCounters {
    /// Number of live keys.
    live: AtomicI64,
    /// Number of live keys in databases other than 0.
    live_other_dbs: AtomicI64,
    /// Number of keys, including tombstones.
    items: AtomicI64,
    /// Total size of the keys and encoded objects.
    bytes: AtomicI64,
    /// Number of *dead* objects: those without any value, such as tombstones. Expired objects are not included.
    dead: AtomicI64,
    /// The earliest time at which the garbage collector must scan the slot, or `u64::MAX` if it need not. A scan is due when a hash
    /// field expires, pages become unused, a version vector should be pruned, or an interrupted *transfer* must be finished. A
    /// transfer is a command such as `RENAME` that moves a value to another slot in several steps.
    due_ms: AtomicU64,
    since_flush: SinceFlush,
}

/// Counts the keys written since the last `FLUSHDB`. Database 0 has one such counter per hash slot, and each other database has
/// one in total.
#[derive(Debug, Default)]
struct SinceFlush {
    /// The flush's sequence number in the high bits, and the number of keys in the low `KEY_COUNT_BITS`. The whole word is zero if
    /// the number of keys is unknown. Each flush changes the sequence number, so a compare-and-swap that races with a flush retries.
    packed: AtomicU64,
    /// The highest timestamp of any write since the node started.
    newest: AtomicU64,
}

/// Number of low bits of `SinceFlush::packed` that hold the number of keys.
const KEY_COUNT_BITS: u32 = 48;

impl SinceFlush {
    /// Returns the number of keys written since the last flush, or `None` if it is unknown.
    fn keys(&self) -> Option<u64> {
        let packed = self.packed.load(SeqCst);
        (packed > 0).then_some(packed & ((1 << KEY_COUNT_BITS) - 1))
    }

    /// Restarts the count for the flush with this sequence number. The count becomes unknown if a key newer than the flush has
    /// already been written.
    fn restart(&self, flush_number: u64, flushed_at: Hlc) {
        // The order matters: either the load below sees a concurrent write, or that write sees the new sequence number.
        self.packed.store(flush_number << KEY_COUNT_BITS, SeqCst);
        if self.newest.load(SeqCst) > flushed_at.0 {
            self.packed.store(0, SeqCst);
        }
    }

    /// Updates the count of `database` for an object that changes from `before` to `after`.
    fn replace(&self, database: u8, flush_time: &AtomicU64, before: ObjectStats, after: ObjectStats) {
        // Update `newest` first. Then either a concurrent flush sees this write, or the closure below sees that flush.
        self.newest.fetch_max(after.written.0, SeqCst);
        let _ = self.packed.fetch_update(SeqCst, SeqCst, |packed| {
            let flushed_at = Hlc(flush_time.load(SeqCst));
            let contribution = |stats: ObjectStats| {
                u64::from(stats.live > 0 && stats.database == database && stats.written > flushed_at)
            };
            let (before, after) = (contribution(before), contribution(after));
            (packed > 0 && before != after).then(|| {
                let updated = packed + after - before;
                // An underflow changes the high bits, and makes the count unknown. It happens when a key is removed that was never
                // counted: the key predates the flush, but a wrong clock gave it a later timestamp.
                if updated >> KEY_COUNT_BITS == packed >> KEY_COUNT_BITS { updated } else { 0 }
            })
        });
    }
}

/// The counters of all objects on this node.
#[derive(Debug)]
pub struct Counters {
    slots: Vec<SlotCounters>,
    /// Number of live keys in each database. The entry for database 0 is unused, because its count is derived from the total.
    databases: [AtomicI64; DATABASES],
    /// Objects with more [obsolete version vector entries](Object::obsolete_entries) than this are scheduled for pruning. An entry is
    /// obsolete once all its values have been replaced.
    obsolete_entries_max: AtomicUsize,
    /// The keys written to each database since its last flush. The entry for database 0 is unused: see `SlotCounters::since_flush`.
    databases_since_flush: [SinceFlush; DATABASES],
    /// The timestamp of each database's last flush.
    flush_times: [AtomicU64; DATABASES],
    /// Number of flushes since the node started.
    flushes: AtomicU64,
}

/// The sum of the counters of several hash slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Number of live keys. Expired keys count until they are garbage-collected.
    pub live: u64,
    /// Number of live keys in databases other than 0.
    pub live_other_dbs: u64,
    /// Number of keys, including tombstones.
    pub items: u64,
    /// Total size of the keys and encoded objects.
    pub bytes: u64,
}

/// The contribution of one stored object to the counters of its hash slot. `live`, `live_other_dbs` and `items` are 0 or 1. The
/// default value stands for a missing object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectStats {
    live: i64,
    live_other_dbs: i64,
    /// Number of the database.
    database: u8,
    items: i64,
    bytes: i64,
    /// When the object expires, or zero for a tombstone. `None` if it never expires, or there is no object.
    dead_from_ms: Option<u64>,
    /// The object's position in the index, if it expires or has no value.
    position: Option<Position>,
    /// When a scan is due for the object: its first hash field expires, a cross-slot transfer must be finished, it lists unused
    /// pages, or it starts a new collection.
    due_from_ms: Option<u64>,
    /// Number of obsolete version vector entries.
    obsolete_entries: usize,
    /// The timestamp of the object's last write.
    written: Hlc,
    /// The XOR of the IDs of the large collections that the object refers to, or zero if there are none. It shows whether a write
    /// has changed these references. A large collection keeps its elements in *pages*, which are stored under separate keys.
    collections: u64,
}

/// The change to a hash slot's counters that results from changing one object.
#[derive(Clone, Copy, Debug)]
pub struct Delta {
    pub(super) live: i64,
    pub(super) live_other_dbs: i64,
    pub(super) database: u8,
    pub(super) items: i64,
    pub(super) bytes: i64,
    pub(super) dead: i64,
    /// When the garbage collector must scan the slot.
    pub(super) due_ms: Option<u64>,
}

impl ObjectStats {
    /// Returns the stats of an encoded object, or the default if the object is missing or cannot be decoded.
    pub(super) fn of_stored(key: &[u8], encoded: Option<&Bytes>) -> Self {
        let object = encoded.and_then(|encoded| Some((Object::decode(encoded.clone()).ok()?, encoded.len())));
        object.map(|(object, bytes)| Self::of(key, &object, bytes)).unwrap_or_default()
    }

    pub(super) fn written(self) -> Hlc {
        self.written
    }

    pub(super) fn position(self) -> Option<Position> {
        self.position
    }

    /// Returns the stats of a key and its object, whose encoded size is `encoded_bytes`.
    #[must_use]
    pub fn of(key: &[u8], object: &Object, encoded_bytes: usize) -> Self {
        let live = i64::from(object.visible_ignoring_expiry().is_some());
        let bytes = i64::try_from(key.len() + encoded_bytes).unwrap_or(i64::MAX);
        let live_other_dbs = if database::is_in_other_database(key) { live } else { 0 };
        let database = Database::of_key(key).number();
        let collections = referenced_collections(object).filter(|_| live > 0).fold(0, |all, id| all ^ id);
        let page =
            (live > 0 && is_page(key)).then(|| PageKey::from_stored(&Bytes::copy_from_slice(key))).flatten();
        let written = object.max_timestamp().unwrap_or_default();
        let due_from_ms = match page {
            // If one transaction creates and deletes a collection, no stored key ever refers to its pages.
            Some(page) if page.number == 0 => Some(written.millis().saturating_add(NEW_COLLECTION_CHECK_MS)),
            Some(page) => page.is_free_list().then_some(DUE_NOW_MS),
            None => object.first_field_expiry_ms().or_else(|| transfer_due_at_ms(key, object)),
        };
        let dead_from_ms = object.dead_from_ms();
        Self {
            live,
            live_other_dbs,
            database,
            items: 1,
            bytes,
            dead_from_ms,
            position: dead_from_ms.map(|at_ms| Position::of(object, live > 0, at_ms)),
            due_from_ms,
            obsolete_entries: object.obsolete_entries(),
            written,
            collections,
        }
    }

    /// Returns 1 if the object is dead, and otherwise 0.
    fn dead(self) -> i64 {
        i64::from(self.dead_from_ms == Some(0))
    }
}

impl Default for Counters {
    /// Returns counters that are all zero.
    fn default() -> Self {
        let empty = |_| SlotCounters {
            live: AtomicI64::new(0),
            live_other_dbs: AtomicI64::new(0),
            items: AtomicI64::new(0),
            bytes: AtomicI64::new(0),
            dead: AtomicI64::new(0),
            due_ms: AtomicU64::new(u64::MAX),
            since_flush: SinceFlush::default(),
        };
        Self {
            slots: (0..SLOTS).map(empty).collect(),
            databases: Default::default(),
            obsolete_entries_max: AtomicUsize::new(usize::MAX),
            databases_since_flush: Default::default(),
            flush_times: Default::default(),
            flushes: AtomicU64::new(0),
        }
    }
}

impl Counters {
    /// Updates the counters of the token's hash slot for an object that changes from `before` to `after`. Returns the difference.
    pub fn replace(&self, token: Token, before: ObjectStats, after: ObjectStats) -> Delta {
        let needs_pruning = after.obsolete_entries > self.obsolete_entries_max.load(Ordering::Relaxed);
        let prune_at_ms = needs_pruning.then_some(after.written.millis().saturating_add(PRUNE_INTERVAL_MS));
        // If the object no longer refers to a collection, that collection's pages are garbage.
        let orphans_pages = before.collections > 0 && before.collections != after.collections;
        let delta = Delta {
            live: after.live - before.live,
            live_other_dbs: after.live_other_dbs - before.live_other_dbs,
            // `before` and `after` have the same database, unless one is a missing object, whose `database` is 0.
            database: after.database.max(before.database),
            items: after.items - before.items,
            bytes: after.bytes - before.bytes,
            dead: after.dead() - before.dead(),
            due_ms: [after.due_from_ms, prune_at_ms, orphans_pages.then_some(DUE_NOW_MS)]
                .into_iter()
                .flatten()
                .min(),
        };
        self.apply(token.slot(), &delta);
        let counters = &self.slots[usize::from(token.slot())];
        // The slot's own counter is for database 0.
        counters.since_flush.replace(0, &self.flush_times[0], before, after);
        let database = after.database.max(before.database);
        if let Some(since_flush) = self.databases_since_flush.get(usize::from(database)).filter(|_| database > 0) {
            since_flush.replace(database, &self.flush_times[usize::from(database)], before, after);
        }
        delta
    }

    /// Adds a difference to the counters of a hash slot, except the count of keys since the last flush.
    pub(super) fn apply(&self, slot: u16, delta: &Delta) {
        let Some(counters) = self.slots.get(usize::from(slot)) else { return };
        counters.live.fetch_add(delta.live, Ordering::Relaxed);
        if delta.live_other_dbs != 0 {
            counters.live_other_dbs.fetch_add(delta.live_other_dbs, Ordering::Relaxed);
            if let Some(live) = self.databases.get(usize::from(delta.database)) {
                live.fetch_add(delta.live_other_dbs, Ordering::Relaxed);
            }
        }
        counters.items.fetch_add(delta.items, Ordering::Relaxed);
        counters.bytes.fetch_add(delta.bytes, Ordering::Relaxed);
        counters.dead.fetch_add(delta.dead, Ordering::Relaxed);
        if let Some(due_ms) = delta.due_ms {
            counters.due_ms.fetch_min(due_ms, Ordering::Relaxed);
        }
    }

    /// Records that a database was flushed at `flushed_at`, and starts counting the keys written after that. A count becomes unknown
    /// if a key that is newer than the flush has already been written.
    pub(super) fn record_flush(&self, database: usize, flushed_at: Hlc) {
        let Some(flush_time) = self.flush_times.get(database) else { return };
        flush_time.fetch_max(flushed_at.0, SeqCst);
        // The number must fit in the high 16 bits of `packed`. It must not be zero, or a count of zero would read as unknown.
        let flush_number = self.flushes.fetch_add(1, SeqCst) % u64::from(u16::MAX) + 1;
        match database {
            0 => self.slots.iter().for_each(|counters| counters.since_flush.restart(flush_number, flushed_at)),
            _ => self.databases_since_flush[database].restart(flush_number, flushed_at),
        }
    }

    /// Returns empty counters for a store whose database 0 was flushed at `timestamp`.
    pub(super) fn flushed_at(timestamp: Hlc) -> Self {
        let counters = Self::default();
        counters.record_flush(0, timestamp);
        counters
    }

    /// Counts every live key of database 0 as written since the last flush. The caller must know that all these keys were written
    /// between `flushed_at` and `now`.
    pub(super) fn assume_all_since_flush(&self, flushed_at: Hlc, now: Hlc) {
        self.record_flush(0, flushed_at);
        for (slot, counters) in self.slots.iter().enumerate() {
            counters.since_flush.newest.store(now.0, SeqCst);
            counters.since_flush.packed.fetch_add(self.keys(slot), SeqCst);
        }
    }

    /// Returns the number of keys in a hash slot that were written to database 0 since its last flush. Returns `None` if that is
    /// unknown, as when the slot was written to during the flush.
    #[must_use]
    pub fn keys_since_flush(&self, slot: usize) -> Option<u64> {
        self.slots.get(slot)?.since_flush.keys()
    }

    /// Returns the number of keys written to a database other than 0 since its last flush, if that is known.
    pub(super) fn database_keys_since_flush(&self, database: usize) -> Option<u64> {
        self.databases_since_flush.get(database)?.keys()
    }

    /// Returns the number of live keys of database 0 in a hash slot, including flushed keys that have not been removed yet.
    #[must_use]
    pub fn keys(&self, slot: usize) -> u64 {
        let Totals { live, live_other_dbs, .. } = Totals::sum_of(self.slots.get(slot));
        live.saturating_sub(live_other_dbs)
    }

    /// Returns the number of dead objects, such as tombstones, in these hash slots.
    #[must_use]
    pub fn dead(&self, slots: Range<usize>) -> u64 {
        let selected = self.slots.get(slots).unwrap_or_default();
        u64::try_from(selected.iter().map(|counters| counters.dead.load(Ordering::Relaxed)).sum::<i64>())
            .unwrap_or(0)
    }

    /// Returns whether a hash slot has live keys. Expired keys count until they are garbage-collected.
    #[must_use]
    pub fn has_live(&self, slot: u16) -> bool {
        self.slots.get(usize::from(slot)).is_some_and(|counters| counters.live.load(Ordering::Relaxed) > 0)
    }

    /// Returns the hash slots in these ranges that have live keys.
    #[must_use]
    pub fn live_slots(&self, ranges: &[Range<usize>]) -> Vec<u16> {
        self.select(ranges, |counters| counters.live.load(Ordering::Relaxed) > 0)
    }

    /// Returns the hash slots in these ranges that are [due](Counters::is_due) for garbage collection.
    #[must_use]
    pub fn due_slots(&self, ranges: &[Range<usize>], now_ms: u64) -> Vec<u16> {
        self.select(ranges, |counters| counters.due_ms.load(Ordering::Relaxed) <= now_ms)
    }

    fn select(&self, ranges: &[Range<usize>], is_selected: impl Fn(&SlotCounters) -> bool) -> Vec<u16> {
        let mut selected = Vec::new();
        for range in ranges {
            for (offset, counters) in self.slots.get(range.clone()).unwrap_or_default().iter().enumerate() {
                if is_selected(counters) {
                    selected.extend(u16::try_from(range.start + offset));
                }
            }
        }
        selected
    }

    /// Returns whether a scan of a hash slot is [due](Counters::schedule_scan).
    #[must_use]
    pub fn is_due(&self, slot: usize, now_ms: u64) -> bool {
        self.slots.get(slot).is_some_and(|counters| counters.due_ms.load(Ordering::Relaxed) <= now_ms)
    }

    /// Sets the number of obsolete version vector entries above which an object is scheduled for pruning.
    pub(super) fn set_obsolete_entries_max(&self, obsolete_entries_max: usize) {
        self.obsolete_entries_max.store(obsolete_entries_max, Ordering::Relaxed);
    }

    /// Schedules a garbage collection scan of every hash slot that has objects.
    pub(super) fn schedule_full_scan(&self) {
        for counters in self.slots.iter().filter(|counters| counters.items.load(Ordering::Relaxed) > 0) {
            counters.due_ms.store(DUE_NOW_MS, Ordering::Relaxed);
        }
    }

    /// Returns the hash slots that have live keys in database 0 (if `in_db0`) or in another database (if `in_other_dbs`).
    pub(super) fn slots_with_keys(&self, in_db0: bool, in_other_dbs: bool) -> impl Iterator<Item = u16> {
        let has_keys = move |counters: &SlotCounters| {
            let (live, live_other_dbs) =
                (counters.live.load(Ordering::Relaxed), counters.live_other_dbs.load(Ordering::Relaxed));
            (in_db0 && live > live_other_dbs) || (in_other_dbs && live_other_dbs > 0)
        };
        (0..).zip(&self.slots).filter(move |(_, counters)| has_keys(counters)).map(|(slot, _)| slot)
    }

    /// Starts a garbage collection scan of a hash slot, and clears the slot's due time. The caller must visit every object, and
    /// call [`schedule_scan`](Counters::schedule_scan) for each one with future work. If the returned guard is dropped
    /// without a call to [`end`](SlotScan::end), the slot is due again immediately.
    #[must_use]
    pub fn start_scan(&self, slot: usize) -> SlotScan<'_> {
        if let Some(counters) = self.slots.get(slot) {
            counters.due_ms.store(u64::MAX, Ordering::Relaxed);
        }
        SlotScan { counters: self, slot: Some(slot) }
    }

    /// Schedules a garbage collection scan of a hash slot for `at_ms`, unless one is due earlier.
    pub fn schedule_scan(&self, slot: usize, at_ms: u64) {
        if let Some(counters) = self.slots.get(slot) {
            counters.due_ms.fetch_min(at_ms, Ordering::Relaxed);
        }
    }

    /// Encodes the counters.
    pub(super) fn encode(&self, bytes: &mut BytesMut) {
        for SlotCounters { live, live_other_dbs, items, bytes: size, dead, due_ms, since_flush: _ } in &self.slots
        {
            [live, live_other_dbs, items, size, dead]
                .iter()
                .for_each(|count| bytes.put_i64_le(count.load(Ordering::Relaxed)));
            bytes.put_u64_le(due_ms.load(Ordering::Relaxed));
        }
        self.databases.iter().for_each(|count| bytes.put_i64_le(count.load(Ordering::Relaxed)));
    }

    /// Decodes the output of [`encode`](Counters::encode). `has_database_counts` is `false` for the format of versions 0.2.0 to
    /// 0.4.0, which has no per-database counts. Returns `None` if the input is truncated or invalid. Also returns `None` for the
    /// old format if any key is outside database 0, because the per-database counts are then unknown.
    pub(super) fn decode(bytes: &mut Bytes, has_database_counts: bool) -> Option<Self> {
        let is_valid = |count: &i64| (0..COUNT_LIMIT).contains(count);
        let read_count = |bytes: &mut Bytes| bytes.try_get_i64_le().ok().filter(is_valid).map(AtomicI64::new);
        let mut read_slot = || {
            let (live, live_other_dbs) = (read_count(bytes)?, read_count(bytes)?);
            let (items, size, dead) = (read_count(bytes)?, read_count(bytes)?, read_count(bytes)?);
            let due_ms = AtomicU64::new(bytes.try_get_u64_le().ok()?);
            Some(SlotCounters {
                live,
                live_other_dbs,
                items,
                bytes: size,
                dead,
                due_ms,
                since_flush: SinceFlush::default(),
            })
        };
        let slots = (0..SLOTS).map(|_| read_slot()).collect::<Option<_>>()?;
        let mut counters = Self { slots, ..Self::default() };
        if has_database_counts {
            for database in &mut counters.databases {
                *database = read_count(bytes)?;
            }
        }
        (has_database_counts || counters.total().live_other_dbs == 0).then_some(counters)
    }

    /// Returns the number of live keys in each database. `total` is the result of [`total`](Counters::total).
    #[must_use]
    pub fn by_database(&self, total: &Totals) -> [u64; DATABASES] {
        let mut counts =
            self.databases.each_ref().map(|count| count.load(Ordering::Relaxed).try_into().unwrap_or(0));
        counts[0] = total.live.saturating_sub(total.live_other_dbs);
        counts
    }

    /// Returns the sum for one partition, in a ring of `count` partitions.
    #[must_use]
    pub fn of_partition(&self, partition: u32, count: PartitionCount) -> Totals {
        self.of_slots(slots(partition, count))
    }

    /// Returns the sum for a range of hash slots.
    #[must_use]
    pub fn of_slots(&self, slots: Range<usize>) -> Totals {
        Totals::sum_of(self.slots.get(slots).unwrap_or_default())
    }

    /// Returns the sum for all hash slots.
    #[must_use]
    pub fn total(&self) -> Totals {
        Totals::sum_of(&self.slots)
    }

    /// Returns the sum for the partitions that `select` accepts, in a ring of `count` partitions.
    #[must_use]
    pub fn sum(&self, count: PartitionCount, select: impl Fn(u32) -> bool) -> Totals {
        let selected = (0..count.get()).filter(|partition| select(*partition));
        Totals::sum_of(selected.flat_map(|partition| self.slots.get(slots(partition, count)).unwrap_or_default()))
    }
}

/// A guard for a running scan of a hash slot. Dropping it without calling `end` reschedules the scan.
#[derive(Debug)]
pub struct SlotScan<'a> {
    counters: &'a Counters,
    /// `None` once the scan is complete.
    slot: Option<usize>,
}

impl SlotScan<'_> {
    /// Marks the scan as complete.
    pub fn end(mut self) {
        self.slot = None;
    }
}

impl Drop for SlotScan<'_> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.counters.schedule_scan(slot, DUE_NOW_MS);
        }
    }
}

impl Totals {
    fn sum_of<'a>(slots: impl IntoIterator<Item = &'a SlotCounters>) -> Self {
        let mut sums = [0_i64; 4];
        // Skip empty slots, which are the majority if there are few keys.
        for slot in slots.into_iter().filter(|slot| slot.items.load(Ordering::Relaxed) != 0) {
            for (sum, count) in sums.iter_mut().zip([&slot.live, &slot.live_other_dbs, &slot.items, &slot.bytes]) {
                *sum += count.load(Ordering::Relaxed);
            }
        }
        let [live, live_other_dbs, items, bytes] = sums.map(|sum| u64::try_from(sum).unwrap_or(0));
        Self { live, live_other_dbs, items, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::object::{Actor, Payload, Value};

    fn stats(key: &'static str, written_ms: u64) -> ObjectStats {
        let payload = Payload::Bytes(Bytes::from_static(b"value"));
        let value =
            Value { timestamp: Hlc::from_wall(written_ms), expires_at_ms: None, payload, is_overwrite: false };
        let (any_writer, encoded_bytes) = (Actor { incarnation: 1, birth: 1 }, 10);
        let object = Object::default().overwrite(any_writer, value);
        ObjectStats::of(key.as_bytes(), &object, encoded_bytes)
    }

    #[test]
    fn keys_written_since_a_flush_are_counted() {
        let (counters, missing, token) = (Counters::default(), ObjectStats::default(), Token(0));
        let database = 0;
        let keys = || counters.keys_since_flush(token.slot().into());
        counters.replace(token, missing, stats("a", 10));
        counters.replace(token, missing, stats("b", 10));
        assert_eq!(keys(), None, "no flush has happened");
        counters.record_flush(database, Hlc::from_wall(20));
        assert_eq!(keys(), Some(0));
        counters.replace(token, stats("a", 10), stats("a", 30));
        counters.replace(token, missing, stats("late", 15));
        counters.replace(token, stats("b", 10), missing);
        assert_eq!((keys(), counters.keys(token.slot().into())), (Some(1), 2));
        counters.record_flush(database, Hlc::from_wall(25));
        assert_eq!(keys(), None, "key a is newer than this flush, so the count is unknown");
        counters.record_flush(database, Hlc::from_wall(40));
        assert_eq!(keys(), Some(0));
    }
}
