//! Counters of this node's keys and bytes, updated incrementally with each write.
//!
//! They are maintained per hash slot. A slot never spans partitions, so the counters remain correct when partitions are split.
//!
//! A key is *live* if it has a value, even an expired one. Timestamps are those of a hybrid logical clock, [`Hlc`]. A *flush* is a
//! `FLUSHDB`: it hides the keys that were written up to its timestamp, and garbage collection removes them later.

use super::database_counters::{DatabaseCounters, decode_count};
use super::index::Position;
use crate::invariant::Invariant;
use annulus_store::database::Database;
use annulus_store::old::{is_unfinished_transfer, outlives_its_expiry};
use annulus_store::{PageKey, is_page, referenced_collections};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{PartitionCount, SLOTS, Token, slots};
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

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
    /// Number of live keys in the internal databases.
    live_internal: AtomicI64,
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
}

/// The counters of all objects on this node.
#[derive(Debug)]
pub struct Counters {
    slots: Vec<SlotCounters>,
    databases: [DatabaseCounters; DATABASES],
    /// Objects with more [obsolete version vector entries](Object::obsolete_entries) than this are scheduled for pruning. An entry is
    /// obsolete once all its values have been replaced.
    obsolete_entries_max: usize,
}

/// The sum of the counters of several hash slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Number of live keys. Expired keys count until they are garbage-collected.
    pub live: u64,
    /// Number of keys, including tombstones.
    pub items: u64,
    /// Total size of the keys and encoded objects.
    pub bytes: u64,
}

/// The contribution of one stored object to the counters of its hash slot. `live` and `items` are 0 or 1. The
/// default value stands for a missing object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectStats {
    live: i64,
    /// Number of the database.
    database: u8,
    /// For a page, the number of its collection's database. Otherwise zero.
    page_database: u8,
    items: i64,
    bytes: i64,
    /// When the object expires, or zero for a tombstone. `None` if it never expires, or there is no object.
    dead_from_ms: Option<u64>,
    /// The object's position in the index, if it expires or has no value.
    position: Option<Position>,
    /// When a scan is due for the object: its first hash field expires, a cross-slot transfer must be finished, it lists unused
    /// pages, or it starts a new collection.
    due_from_ms: Option<u64>,
    /// Whether the object has a value that [shrinking](Object::shrunk) would replace.
    pub is_shrinkable: bool,
    /// Number of obsolete version vector entries.
    obsolete_entries: usize,
    /// The timestamp of the object's last write.
    written: Hlc,
    /// The XOR of the IDs of the large collections that the object refers to, or zero if there are none. It shows whether a write has
    /// changed these references.
    collections: u64,
}

/// The change to a hash slot's counters that results from changing one object.
#[derive(Clone, Copy, Debug)]
pub struct Delta {
    pub(in crate::replica) live: i64,
    pub(in crate::replica) database: u8,
    pub(in crate::replica) page_database: u8,
    pub(in crate::replica) items: i64,
    pub(in crate::replica) bytes: i64,
    pub(in crate::replica) dead: i64,
    /// When the garbage collector must scan the slot.
    pub(in crate::replica) due_ms: Option<u64>,
}

impl ObjectStats {
    /// Returns the stats of an encoded object, or the default if the object is missing or cannot be decoded.
    pub(in crate::replica) fn of_stored(key: &[u8], encoded: Option<&Bytes>) -> Self {
        let object = encoded.and_then(|encoded| Some((Object::decode(encoded.clone()).ok()?, encoded.len())));
        object.map(|(object, bytes)| Self::of(key, &object, bytes)).unwrap_or_default()
    }

    /// Whether these are the stats of an object that could be decoded.
    #[must_use]
    pub fn exists(self) -> bool {
        self.items > 0
    }

    /// The size of the key and the encoded object.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.bytes.try_into().unwrap_or_default()
    }

    /// Whether the object is deleted or has expired.
    #[must_use]
    pub fn is_dead_at(self, now_ms: u64) -> bool {
        self.dead_from_ms.is_some_and(|dead_from_ms| dead_from_ms <= now_ms)
    }

    /// The timestamp of the object's last write.
    #[must_use]
    pub fn written(self) -> Hlc {
        self.written
    }

    /// The object's position in the index, if it has one.
    #[must_use]
    pub fn position(self) -> Option<Position> {
        self.position
    }

    /// Returns the stats of a key and its object, whose encoded size is `encoded_bytes`.
    #[must_use]
    pub fn of(key: &[u8], object: &Object, encoded_bytes: usize) -> Self {
        let live = i64::from(object.visible_ignoring_expiry().is_some());
        let bytes = i64::try_from(key.len() + encoded_bytes).unwrap_or(i64::MAX);
        let database = Database::of_key(key).number();
        let collections =
            referenced_collections(object).filter(|_| object.exists_at(0)).fold(0, |all, id| all ^ id);
        let page = is_page(key).then(|| PageKey::from_stored(&Bytes::copy_from_slice(key))).flatten();
        let written = object.max_timestamp().unwrap_or_default();
        let due_from_ms = match page.filter(|_| live > 0) {
            // Schedule a check for each new collection. If one transaction creates and deletes a collection, no
            // stored key ever refers to its pages, so no change of a key would reveal that they are garbage.
            Some(page) if page.number == 0 => Some(written.millis().saturating_add(NEW_COLLECTION_CHECK_MS)),
            Some(page) => page.is_free_list().then_some(DUE_NOW_MS),
            None => object
                .first_field_expiry_ms()
                .or_else(|| is_unfinished_transfer(key, object).then_some(DUE_NOW_MS)),
        };
        let dead_from_ms = object.dead_from_ms().filter(|_| !outlives_its_expiry(key, object));
        Self {
            live,
            database,
            page_database: page.map_or(0, |page| page.database().number()),
            items: 1,
            bytes,
            dead_from_ms,
            position: dead_from_ms.map(|at_ms| Position::of(object, live > 0, at_ms)),
            due_from_ms,
            is_shrinkable: object.has_siblings_with_values(),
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
            live_internal: AtomicI64::new(0),
            items: AtomicI64::new(0),
            bytes: AtomicI64::new(0),
            dead: AtomicI64::new(0),
            due_ms: AtomicU64::new(u64::MAX),
        };
        Self {
            slots: (0..SLOTS).map(empty).collect(),
            databases: Default::default(),
            obsolete_entries_max: usize::MAX,
        }
    }
}

impl Counters {
    /// Updates the counters of the token's hash slot for an object that changes from `before` to `after`. Returns the difference.
    pub fn replace(&self, token: Token, before: ObjectStats, after: ObjectStats) -> Delta {
        let needs_pruning = after.obsolete_entries > self.obsolete_entries_max;
        let prune_at_ms = needs_pruning.then_some(after.written.millis().saturating_add(PRUNE_INTERVAL_MS));
        // If the object no longer refers to a collection, that collection's pages are garbage.
        let orphans_pages = before.collections > 0 && before.collections != after.collections;
        let delta = Delta {
            live: after.live - before.live,
            // `before` and `after` have the same database, unless one is a missing object, whose `database` is 0.
            database: after.database.max(before.database),
            page_database: after.page_database.max(before.page_database),
            items: after.items - before.items,
            bytes: after.bytes - before.bytes,
            dead: after.dead() - before.dead(),
            due_ms: [after.due_from_ms, prune_at_ms, orphans_pages.then_some(DUE_NOW_MS)]
                .into_iter()
                .flatten()
                .min(),
        };
        self.apply(token.slot(), &delta);
        if let Some(database) = self.databases.get(usize::from(delta.database)) {
            let [before, after] = [before, after].map(|stats| (stats.live > 0).then_some(stats.written));
            database.record_write(token.slot(), before, after);
        }
        delta
    }

    /// Adds a difference to the counters of a hash slot, except the count of keys since the last flush.
    pub(in crate::replica) fn apply(&self, slot: u16, delta: &Delta) {
        let Some(counters) = self.slots.get(usize::from(slot)) else { return };
        counters.live.fetch_add(delta.live, Ordering::Relaxed);
        match self.databases.get(usize::from(delta.database)) {
            Some(database) => database.add_keys(slot, delta.live),
            None => _ = counters.live_internal.fetch_add(delta.live, Ordering::Relaxed),
        }
        let charged = if delta.database < Database::COUNT { delta.database } else { delta.page_database };
        if let Some(database) = self.databases.get(usize::from(charged)) {
            database.add_bytes(delta.bytes);
        }
        let items = counters.items.fetch_add(delta.items, Ordering::Relaxed) + delta.items;
        Invariant::ItemCountIsNotNegative.check(items >= 0);
        counters.bytes.fetch_add(delta.bytes, Ordering::Relaxed);
        counters.dead.fetch_add(delta.dead, Ordering::Relaxed);
        if let Some(due_ms) = delta.due_ms {
            counters.due_ms.fetch_min(due_ms, Ordering::Relaxed);
        }
    }

    /// Returns the counters of a database. Panics if it is internal.
    #[must_use]
    pub fn database(&self, database: Database) -> &DatabaseCounters {
        &self.databases[usize::from(database.number())]
    }

    /// Whether a database has less than one key per hash slot, and the others have more keys than it has.
    #[must_use]
    pub fn is_sparse(&self, database: Database) -> bool {
        let all_keys: u64 = self.databases.iter().map(DatabaseCounters::keys).sum();
        database.is_client_database() && self.database(database).keys() < (all_keys / 2).min(SLOTS.into())
    }

    /// Records the flush time of each database. Does nothing for those whose time has not advanced.
    pub(in crate::replica) fn record_flushes(&self, times: &[u64]) {
        self.databases.iter().zip(times).for_each(|(database, time)| database.record_flush(Hlc(*time)));
    }

    /// Returns the number of dead objects, such as tombstones, in these hash slots.
    #[must_use]
    pub fn dead(&self, slots: Range<usize>) -> u64 {
        let selected = self.slots.get(slots).unwrap_or_default();
        u64::try_from(selected.iter().map(|counters| counters.dead.load(Ordering::Relaxed)).sum::<i64>())
            .unwrap_or(0)
    }

    /// Returns whether a hash slot may have live keys in a database, or in any database for `None`. The internal databases count as one.
    /// A key with only [hidden siblings](Object::hidden_siblings) is neither live nor dead, and counts for all databases.
    #[must_use]
    pub(crate) fn has_live(&self, slot: u16, database: Option<Database>) -> bool {
        self.slots.get(usize::from(slot)).is_some_and(|counters| match database {
            _ if counters.items.load(Ordering::Relaxed) - counters.dead.load(Ordering::Relaxed)
                > counters.live.load(Ordering::Relaxed) =>
            {
                true
            }
            None => counters.live.load(Ordering::Relaxed) > 0,
            Some(database) if database.is_client_database() => self.database(database).keys_in(slot.into()) > 0,
            Some(_) => counters.live_internal.load(Ordering::Relaxed) > 0,
        })
    }

    /// Returns the hash slots in these ranges that have live keys in an internal database, such as pages.
    #[must_use]
    pub fn slots_with_internal_keys(&self, ranges: &[Range<usize>]) -> Vec<u16> {
        self.select(ranges, |counters| counters.live_internal.load(Ordering::Relaxed) > 0)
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
    pub(in crate::replica) fn with_obsolete_entries_max(self, obsolete_entries_max: usize) -> Self {
        Self { obsolete_entries_max, ..self }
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

    /// Encodes the counters of the hash slots, followed by those of the databases.
    pub(in crate::replica) fn encode(&self, bytes: &mut BytesMut) {
        for SlotCounters { live, live_internal, items, bytes: size, dead, due_ms } in &self.slots {
            [live, live_internal, items, size, dead]
                .iter()
                .for_each(|count| bytes.put_i64_le(count.load(Ordering::Relaxed)));
            bytes.put_u64_le(due_ms.load(Ordering::Relaxed));
        }
        self.databases.iter().for_each(|database| database.encode(bytes));
    }

    /// Decodes the output of [`encode`](Counters::encode). Returns `None` if the input is truncated or invalid.
    pub(in crate::replica) fn decode(bytes: &mut Bytes) -> Option<Self> {
        let mut read_slot = || {
            let mut count = || decode_count(bytes).map(AtomicI64::new);
            let live = count()?;
            let live_internal = count()?;
            let items = count()?;
            let size = count()?;
            let dead = count()?;
            let due_ms = AtomicU64::new(bytes.try_get_u64_le().ok()?);
            Some(SlotCounters { live, live_internal, items, bytes: size, dead, due_ms })
        };
        let counters = Self { slots: (0..SLOTS).map(|_| read_slot()).collect::<Option<_>>()?, ..Self::default() };
        counters.databases.iter().try_for_each(|database| database.add_encoded(bytes))?;
        Some(counters)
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
        let mut sums = [0_i64; 3];
        // Skip empty slots, which are the majority if there are few keys.
        for slot in slots.into_iter().filter(|slot| slot.items.load(Ordering::Relaxed) != 0) {
            for (sum, count) in sums.iter_mut().zip([&slot.live, &slot.items, &slot.bytes]) {
                *sum += count.load(Ordering::Relaxed);
            }
        }
        let [live, items, bytes] = sums.map(|sum| u64::try_from(sum).unwrap_or(0));
        Self { live, items, bytes }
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
        let database = counters.database(Database::default());
        let keys = || database.keys_since_flush(token.slot().into());
        counters.replace(token, missing, stats("a", 10));
        counters.replace(token, missing, stats("b", 10));
        assert_eq!(keys(), Some(2), "no flush has happened");
        database.record_flush(Hlc::from_wall(20));
        assert_eq!(keys(), Some(0));
        counters.replace(token, stats("a", 10), stats("a", 30));
        counters.replace(token, missing, stats("late", 15));
        counters.replace(token, stats("b", 10), missing);
        assert_eq!((keys(), database.keys_in(token.slot().into())), (Some(1), 2));
        database.record_flush(Hlc::from_wall(25));
        assert_eq!(keys(), None, "key a is newer than this flush, so the count is unknown");
        database.record_flush(Hlc::from_wall(40));
        assert_eq!(keys(), Some(0));
    }
}
