//! How many keys and bytes are here, kept as they change.
//!
//! Counted by hash slot, of which no partition is a part: so the counts stay right when the partitions split.

use annulus_redis::collections::named_by;
use annulus_redis::database::{self, Database};
use annulus_redis::transfer_is_due_from_ms;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{PartitionCount, SLOTS, Token, slots};
use std::ops::Range;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering, Ordering::SeqCst};

/// No slot has as many keys or bytes; and those of all slots together can be counted too.
const COUNT_END: i64 = 1 << 48;

/// How many databases clients can choose.
const DATABASES: usize = Database::COUNT as usize;

/// Pause between two looks at an object that notes much, in milliseconds.
pub const NOTES_PAUSE_MS: u64 = 10_000;

/// Counts of one hash slot.
#[derive(Debug)]
struct Count {
    live: AtomicI64,
    /// Those of them that are of another database than 0.
    elsewhere: AtomicI64,
    items: AtomicI64,
    bytes: AtomicI64,
    /// Objects that hold nothing and never will again.
    dead: AtomicI64,
    /// No object here that counts as live expires before this time, no field of a hash, no transfer is to be ended, and no notes removed.
    due_ms: AtomicU64,
    since_flush: SinceFlush,
}

/// The number of keys written since the last flush: of database 0 in one hash slot, or of another database in all.
#[derive(Debug, Default)]
struct SinceFlush {
    /// The number of that flush, and below it the count. Zero: it is not known.
    keys: AtomicU64,
    /// The latest time at which anything here was written since the node has started.
    newest: AtomicU64,
}

/// Bits of the count. A flush that comes while a key is counted changes the number above it.
const SINCE_FLUSH_BITS: u32 = 48;

impl SinceFlush {
    fn keys(&self) -> Option<u64> {
        let keys = self.keys.load(SeqCst);
        (keys > 0).then_some(keys & ((1 << SINCE_FLUSH_BITS) - 1))
    }

    /// Starts the count for the flush of this number. It stays unknown if a later key has been written already.
    fn restart(&self, number: u64, until: Hlc) {
        // In this order: a concurrent write is seen here, or sees the number.
        self.keys.store(number << SINCE_FLUSH_BITS, SeqCst);
        if self.newest.load(SeqCst) > until.0 {
            self.keys.store(0, SeqCst);
        }
    }

    fn replace(&self, database: u8, flushed_until: &AtomicU64, before: Weight, after: Weight) {
        // First, so that a flush sees this write or is seen below.
        self.newest.fetch_max(after.written.0, SeqCst);
        let _ = self.keys.fetch_update(SeqCst, SeqCst, |keys| {
            let until = Hlc(flushed_until.load(SeqCst));
            let counts = |weight: Weight| {
                u64::from(weight.live > 0 && weight.database == database && weight.written > until)
            };
            let (before, after) = (counts(before), counts(after));
            (keys > 0 && before != after).then(|| {
                let counted = keys + after - before;
                // A removed key was never counted if a wrong clock had dated it after the flush.
                if counted >> SINCE_FLUSH_BITS == keys >> SINCE_FLUSH_BITS { counted } else { 0 }
            })
        });
    }
}

/// Counts of everything that is here.
#[derive(Debug)]
pub struct Counters {
    slots: Vec<Count>,
    /// Keys of each database that hold something, but for those of database 0: they are all others that clients have.
    databases: [AtomicI64; DATABASES],
    /// Objects with more [notes](Object::notes) than this are looked at, too.
    notes_max: AtomicUsize,
    /// For each database except 0, which is counted by hash slot.
    databases_since_flush: [SinceFlush; DATABASES],
    /// Until when each database was flushed, and the number of flushes since the node started.
    flushed_until: [AtomicU64; DATABASES],
    flushes: AtomicU64,
}

/// A sum over partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// Keys that hold something; expired ones are counted until they are swept.
    pub live: u64,
    /// Those of them that are of another database than 0.
    pub elsewhere: u64,
    /// Keys, those of tombstones included.
    pub items: u64,
    /// Bytes of keys and encoded objects.
    pub bytes: u64,
}

/// What one stored object adds to its partition's counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    live: i64,
    elsewhere: i64,
    /// Number of the database.
    database: u8,
    items: i64,
    bytes: i64,
    /// As the object says it; `None` for no object, too.
    dead_from_ms: Option<u64>,
    /// When there is something else to be done about it: the first field of a hash expires, or a transfer is to be ended.
    due_from_ms: Option<u64>,
    notes: usize,
    /// When it was written last.
    written: Hlc,
    /// Tells the collections of which it names pages from others; zero: there are none.
    collections: u64,
}

/// How the change of one object changes the counts of its hash slot.
#[derive(Clone, Copy, Debug)]
pub struct Delta {
    pub(super) live: i64,
    pub(super) elsewhere: i64,
    pub(super) database: u8,
    pub(super) items: i64,
    pub(super) bytes: i64,
    pub(super) dead: i64,
    /// When the collector has to look at the slot.
    pub(super) due_ms: Option<u64>,
}

impl Weight {
    /// Weight of an encoded object. One that is absent or cannot be decoded weighs nothing.
    pub(super) fn of_stored(key: &[u8], encoded: Option<&Bytes>) -> Self {
        let object = encoded.and_then(|encoded| Some((Object::decode(encoded.clone()).ok()?, encoded.len())));
        object.map(|(object, bytes)| Self::of(key, &object, bytes)).unwrap_or_default()
    }

    pub(super) fn written(self) -> Hlc {
        self.written
    }

    /// Weight of a key with an object that takes `encoded_bytes`.
    #[must_use]
    pub fn of(key: &[u8], object: &Object, encoded_bytes: usize) -> Self {
        let live = i64::from(object.visible(0).is_some());
        let bytes = i64::try_from(key.len() + encoded_bytes).unwrap_or(i64::MAX);
        let elsewhere = if database::is_of_another(key) { live } else { 0 };
        let database = Database::of(key).number();
        let collections = named_by(object).fold(0, |all, collection| all ^ collection);
        let due_from_ms = object.fields_expire_from_ms().or_else(|| transfer_is_due_from_ms(key, object));
        let dead_from_ms = object.dead_from_ms();
        let (notes, written) = (object.notes(), object.max_timestamp().unwrap_or_default());
        Self { live, elsewhere, database, items: 1, bytes, dead_from_ms, due_from_ms, notes, written, collections }
    }

    fn dead(self) -> i64 {
        i64::from(self.dead_from_ms == Some(0))
    }
}

impl Default for Counters {
    /// Zero everywhere.
    fn default() -> Self {
        let nothing = |_| Count {
            live: AtomicI64::new(0),
            elsewhere: AtomicI64::new(0),
            items: AtomicI64::new(0),
            bytes: AtomicI64::new(0),
            dead: AtomicI64::new(0),
            due_ms: AtomicU64::new(u64::MAX),
            since_flush: SinceFlush::default(),
        };
        Self {
            slots: (0..SLOTS).map(nothing).collect(),
            databases: Default::default(),
            notes_max: AtomicUsize::new(usize::MAX),
            databases_since_flush: Default::default(),
            flushed_until: Default::default(),
            flushes: AtomicU64::new(0),
        }
    }
}

impl Counters {
    /// Replaces what was counted as `before` by `after`, at the place of `token`. Returns the difference.
    pub fn replace(&self, token: Token, before: Weight, after: Weight) -> Delta {
        let dead_from_ms = after.dead_from_ms.filter(|&due_ms| due_ms > 0);
        let notes_much = after.notes > self.notes_max.load(Ordering::Relaxed);
        let notes_from_ms = notes_much.then_some(after.written.millis().saturating_add(NOTES_PAUSE_MS));
        let leaves_pages = before.collections > 0 && before.collections != after.collections;
        let delta = Delta {
            live: after.live - before.live,
            elsewhere: after.elsewhere - before.elsewhere,
            // Both are of the same key, or one is of none.
            database: after.database.max(before.database),
            items: after.items - before.items,
            bytes: after.bytes - before.bytes,
            dead: after.dead() - before.dead(),
            due_ms: [dead_from_ms, after.due_from_ms, notes_from_ms, leaves_pages.then_some(0)]
                .into_iter()
                .flatten()
                .min(),
        };
        self.apply(token.slot(), &delta);
        let count = &self.slots[usize::from(token.slot())];
        count.since_flush.replace(0, &self.flushed_until[0], before, after);
        let database = after.database.max(before.database);
        if let Some(count) = self.databases_since_flush.get(usize::from(database)).filter(|_| database > 0) {
            count.replace(database, &self.flushed_until[usize::from(database)], before, after);
        }
        delta
    }

    /// Adds a difference to the counts of a hash slot, except those since the last flush.
    pub(super) fn apply(&self, slot: u16, delta: &Delta) {
        let Some(count) = self.slots.get(usize::from(slot)) else { return };
        count.live.fetch_add(delta.live, Ordering::Relaxed);
        if delta.elsewhere != 0 {
            count.elsewhere.fetch_add(delta.elsewhere, Ordering::Relaxed);
            if let Some(count) = self.databases.get(usize::from(delta.database)) {
                count.fetch_add(delta.elsewhere, Ordering::Relaxed);
            }
        }
        count.items.fetch_add(delta.items, Ordering::Relaxed);
        count.bytes.fetch_add(delta.bytes, Ordering::Relaxed);
        count.dead.fetch_add(delta.dead, Ordering::Relaxed);
        if let Some(due_ms) = delta.due_ms {
            count.due_ms.fetch_min(due_ms, Ordering::Relaxed);
        }
    }

    /// A database was flushed until this time. From now on, keys that are written later are counted, unless there are some already.
    pub(super) fn database_flushed(&self, database: usize, until: Hlc) {
        let Some(flushed_until) = self.flushed_until.get(database) else { return };
        flushed_until.fetch_max(until.0, SeqCst);
        let number = self.flushes.fetch_add(1, SeqCst) % u64::from(u16::MAX) + 1;
        match database {
            0 => self.slots.iter().for_each(|count| count.since_flush.restart(number, until)),
            _ => self.databases_since_flush[database].restart(number, until),
        }
    }

    /// Nothing is counted yet, and database 0 was flushed until this time.
    pub(super) fn since(until: Hlc) -> Self {
        let counters = Self::default();
        counters.database_flushed(0, until);
        counters
    }

    /// All that is counted was written after this flush of database 0, and before now.
    pub(super) fn all_are_since(&self, until: Hlc, now: Hlc) {
        self.database_flushed(0, until);
        for (slot, count) in self.slots.iter().enumerate() {
            count.since_flush.newest.store(now.0, SeqCst);
            count.since_flush.keys.fetch_add(self.keys(slot), SeqCst);
        }
    }

    /// How many keys of database 0 a hash slot has that were written since that was flushed. `None`: it is not known, since others were
    /// written to it meanwhile.
    #[must_use]
    pub fn keys_since_flush(&self, slot: usize) -> Option<u64> {
        self.slots.get(slot)?.since_flush.keys()
    }

    /// The number of keys written to a database other than 0 since it was flushed, if that is known.
    pub(super) fn database_keys_since_flush(&self, database: usize) -> Option<u64> {
        self.databases_since_flush.get(database)?.keys()
    }

    /// Keys of database 0 that hold something in a hash slot, with those that were flushed.
    #[must_use]
    pub fn keys(&self, slot: usize) -> u64 {
        let Sum { live, elsewhere, .. } = Sum::over(self.slots.get(slot));
        live.saturating_sub(elsewhere)
    }

    /// How many objects of these hash slots hold nothing, expired ones left out.
    #[must_use]
    pub fn dead(&self, slots: Range<usize>) -> u64 {
        let counts = self.slots.get(slots).unwrap_or_default();
        u64::try_from(counts.iter().map(|count| count.dead.load(Ordering::Relaxed)).sum::<i64>()).unwrap_or(0)
    }

    /// Whether a hash slot has keys that hold something. Expired ones count until they are swept.
    #[must_use]
    pub fn has_live(&self, slot: u16) -> bool {
        self.slots.get(usize::from(slot)).is_some_and(|count| count.live.load(Ordering::Relaxed) > 0)
    }

    /// The hash slots in these ranges that have such keys.
    #[must_use]
    pub fn live_slots(&self, ranges: &[Range<usize>]) -> Vec<u16> {
        self.select(ranges, |count| count.live.load(Ordering::Relaxed) > 0)
    }

    /// The hash slots in these ranges with objects that hold nothing.
    #[must_use]
    pub fn dead_slots(&self, ranges: &[Range<usize>]) -> Vec<u16> {
        self.select(ranges, |count| count.dead.load(Ordering::Relaxed) > 0)
    }

    /// The hash slots in these ranges that are [due](Counters::is_due).
    #[must_use]
    pub fn due_slots(&self, ranges: &[Range<usize>], now_ms: u64) -> Vec<u16> {
        self.select(ranges, |count| count.due_ms.load(Ordering::Relaxed) <= now_ms)
    }

    fn select(&self, ranges: &[Range<usize>], is_selected: impl Fn(&Count) -> bool) -> Vec<u16> {
        let mut selected = Vec::new();
        for range in ranges {
            for (offset, count) in self.slots.get(range.clone()).unwrap_or_default().iter().enumerate() {
                if is_selected(count) {
                    selected.extend(u16::try_from(range.start + offset));
                }
            }
        }
        selected
    }

    /// Whether a hash slot may have objects that have expired by now, or of which something else is [due](Counters::due).
    #[must_use]
    pub fn is_due(&self, slot: usize, now_ms: u64) -> bool {
        self.slots.get(slot).is_some_and(|count| count.due_ms.load(Ordering::Relaxed) <= now_ms)
    }

    /// Has objects looked at that have more notes than this.
    pub(super) fn limit_notes(&self, notes_max: usize) {
        self.notes_max.store(notes_max, Ordering::Relaxed);
    }

    /// Has all objects looked at.
    pub(super) fn look_everywhere(&self) {
        for count in self.slots.iter().filter(|count| count.items.load(Ordering::Relaxed) > 0) {
            count.due_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Hash slots with keys of database 0 that hold something, or with those of others.
    pub(super) fn slots_with_keys(&self, of_first: bool, of_others: bool) -> impl Iterator<Item = u16> {
        let has_keys = move |count: &Count| {
            let (live, elsewhere) = (count.live.load(Ordering::Relaxed), count.elsewhere.load(Ordering::Relaxed));
            (of_first && live > elsewhere) || (of_others && elsewhere > 0)
        };
        (0..).zip(&self.slots).filter(move |(_, count)| has_keys(count)).map(|(slot, _)| slot)
    }

    /// Forgets when objects of a hash slot expire. The caller looks at all of them then, and says of each that
    /// will expire that it is [`due`](Counters::due). A look that is not [ended](SlotScan::end) has to be taken again.
    #[must_use]
    pub fn look(&self, slot: usize) -> SlotScan<'_> {
        if let Some(count) = self.slots.get(slot) {
            count.due_ms.store(u64::MAX, Ordering::Relaxed);
        }
        SlotScan { counters: self, slot: Some(slot) }
    }

    /// An object of a hash slot expires at this time.
    pub fn due(&self, slot: usize, at_ms: u64) {
        if let Some(count) = self.slots.get(slot) {
            count.due_ms.fetch_min(at_ms, Ordering::Relaxed);
        }
    }

    /// Writes all counts down.
    pub(super) fn encode(&self, bytes: &mut BytesMut) {
        for Count { live, elsewhere, items, bytes: size, dead, due_ms, since_flush: _ } in &self.slots {
            [live, elsewhere, items, size, dead]
                .iter()
                .for_each(|count| bytes.put_i64_le(count.load(Ordering::Relaxed)));
            bytes.put_u64_le(due_ms.load(Ordering::Relaxed));
        }
        self.databases.iter().for_each(|count| bytes.put_i64_le(count.load(Ordering::Relaxed)));
    }

    /// Reads what [`encode`](Counters::encode) has written; `None`: it ends too early, or lacks a count. `by_database`: else an
    /// earlier version has written it, which did not tell databases apart.
    pub(super) fn decode(bytes: &mut Bytes, by_database: bool) -> Option<Self> {
        let possible = |count: &i64| (0..COUNT_END).contains(count);
        let count = |bytes: &mut Bytes| bytes.try_get_i64_le().ok().filter(possible).map(AtomicI64::new);
        let mut slot = || {
            let (live, elsewhere) = (count(bytes)?, count(bytes)?);
            let (items, size, dead) = (count(bytes)?, count(bytes)?, count(bytes)?);
            let due_ms = AtomicU64::new(bytes.try_get_u64_le().ok()?);
            Some(Count { live, elsewhere, items, bytes: size, dead, due_ms, since_flush: SinceFlush::default() })
        };
        let slots = (0..SLOTS).map(|_| slot()).collect::<Option<_>>()?;
        let mut counters = Self { slots, ..Self::default() };
        if by_database {
            for database in &mut counters.databases {
                *database = count(bytes)?;
            }
        }
        (by_database || counters.total().elsewhere == 0).then_some(counters)
    }

    /// Keys that hold something, by the number of their database. `total`: what [`total`](Counters::total) has returned.
    #[must_use]
    pub fn by_database(&self, total: &Sum) -> [u64; DATABASES] {
        let mut counts =
            self.databases.each_ref().map(|count| count.load(Ordering::Relaxed).try_into().unwrap_or(0));
        counts[0] = total.live.saturating_sub(total.elsewhere);
        counts
    }

    /// Counts of one of `count` partitions.
    #[must_use]
    pub fn of(&self, partition: u32, count: PartitionCount) -> Sum {
        self.of_slots(slots(partition, count))
    }

    /// Counts of a range of hash slots.
    #[must_use]
    pub fn of_slots(&self, slots: Range<usize>) -> Sum {
        Sum::over(self.slots.get(slots).unwrap_or_default())
    }

    /// Counts of everything.
    #[must_use]
    pub fn total(&self) -> Sum {
        Sum::over(&self.slots)
    }

    /// Sum over those of `count` partitions that `select` names.
    #[must_use]
    pub fn sum(&self, count: PartitionCount, select: impl Fn(u32) -> bool) -> Sum {
        let selected = (0..count.get()).filter(|partition| select(*partition));
        Sum::over(selected.flat_map(|partition| self.slots.get(slots(partition, count)).unwrap_or_default()))
    }
}

/// A look at all objects of a hash slot.
#[derive(Debug)]
pub struct SlotScan<'a> {
    counters: &'a Counters,
    slot: Option<usize>,
}

impl SlotScan<'_> {
    /// All were looked at.
    pub fn end(mut self) {
        self.slot = None;
    }
}

impl Drop for SlotScan<'_> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.counters.due(slot, 0);
        }
    }
}

impl Sum {
    fn over<'a>(counts: impl IntoIterator<Item = &'a Count>) -> Self {
        let mut sums = [0_i64; 4];
        // Most slots of a small ring are empty.
        for count in counts.into_iter().filter(|count| count.items.load(Ordering::Relaxed) != 0) {
            for (sum, count) in sums.iter_mut().zip([&count.live, &count.elsewhere, &count.items, &count.bytes]) {
                *sum += count.load(Ordering::Relaxed);
            }
        }
        let [live, elsewhere, items, bytes] = sums.map(|sum| u64::try_from(sum).unwrap_or(0));
        Self { live, elsewhere, items, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::object::{Actor, Payload, Value};

    fn weight(key: &'static str, written_ms: u64) -> Weight {
        let payload = Payload::Bytes(Bytes::from_static(b"value"));
        let value = Value { timestamp: Hlc::from_wall(written_ms), expires_at_ms: None, payload };
        let object = Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value);
        Weight::of(key.as_bytes(), &object, 10)
    }

    #[test]
    fn keys_are_counted_that_were_written_since_a_flush() {
        let (counters, nothing, token) = (Counters::default(), Weight::default(), Token(0));
        let keys = || counters.keys_since_flush(token.slot().into());
        counters.replace(token, nothing, weight("a", 10));
        counters.replace(token, nothing, weight("b", 10));
        assert_eq!(keys(), None, "there was none");
        counters.database_flushed(0, Hlc::from_wall(20));
        assert_eq!(keys(), Some(0));
        counters.replace(token, weight("a", 10), weight("a", 30));
        counters.replace(token, nothing, weight("late", 15));
        counters.replace(token, weight("b", 10), nothing);
        assert_eq!((keys(), counters.keys(token.slot().into())), (Some(1), 2));
        counters.database_flushed(0, Hlc::from_wall(25));
        assert_eq!(keys(), None, "a was written after that, when only the flush before was known");
        counters.database_flushed(0, Hlc::from_wall(40));
        assert_eq!(keys(), Some(0));
    }
}
