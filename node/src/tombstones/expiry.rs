//! Key expiry: the schedule of keys that expire soon, and the bookkeeping for `expired` events.
//!
//! A background scan of a hash slot finds the keys that expire next, and adds as many as fit to the in-memory schedule. The slot is
//! scanned again only when an unscheduled key expires, so a key is usually scanned only once. Because scans find the expiring keys,
//! writes do not have to maintain an expiry index.

use bytes::{Buf, BufMut, Bytes};
use dynamo::token::Token;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BinaryHeap};
use tokio::sync::Notify;

/// Keys that expire more than this many milliseconds from now are not scheduled yet.
const HORIZON_MS: u64 = 600_000;
/// No event is published for expiries and deletions that are older than this many milliseconds.
pub(super) const EVENT_AGE_MAX_MS: u64 = 60_000;
/// Maximum memory of one `Upcoming`.
const UPCOMING_BYTES_MAX: usize = 8 << 20;
/// Maximum memory of the `DeadKeyQueue`.
const DEAD_KEYS_BYTES_MAX: usize = 8 << 20;
/// Memory overhead of each key in an `Upcoming` or the `DeadKeyQueue`.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Size of the header (expiry time and key length) before each key in the schedule.
const HEADER_BYTES: usize = 12;

/// When a key expires. The key's token (its position on the ring) orders keys that expire in the same millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub at_ms: u64,
    pub token: Token,
}

/// The earliest expiries that a scan has found.
#[derive(Default)]
pub(super) struct Upcoming {
    keys: BinaryHeap<(Expiry, Bytes)>,
    bytes: usize,
    /// The earliest expiry that was left out, because it is beyond `HORIZON_MS` or did not fit. Every expiry in `keys` is earlier.
    first_omitted: Option<Expiry>,
}

impl Upcoming {
    pub fn add(&mut self, expiry: Expiry, key: &[u8], now_ms: u64) {
        if self.first_omitted.is_some_and(|first_omitted| expiry >= first_omitted) {
            return;
        }
        if expiry.at_ms > now_ms.saturating_add(HORIZON_MS) {
            self.first_omitted = Some(expiry);
            return;
        }
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        self.keys.push((expiry, Bytes::copy_from_slice(key)));
        while self.bytes > UPCOMING_BYTES_MAX
            && let Some((latest, key)) = self.keys.pop()
        {
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            self.first_omitted = Some(latest);
        }
    }
}

/// Keys with their expiry times, in ascending order of time.
pub(super) type ExpiringKeys = Vec<(u64, Bytes)>;

/// The outcome of scheduling a slot.
pub(super) struct Scheduled {
    /// Keys that have expired already. They are not in the schedule.
    pub expired: ExpiringKeys,
    /// The number of keys that were scheduled. Zero if the slot's previous schedule still had unexpired keys, so that a rescan does
    /// not count the same keys again.
    pub new_keys: usize,
    /// When to scan the slot again: the expiry time of the first key that is neither in `expired` nor in the schedule.
    pub rescan_at_ms: Option<u64>,
}

/// The next expiries of each slot. Writes do not update the schedule, so the caller must check that a key has really expired.
pub(super) struct Schedule {
    /// For each slot, a buffer and its allocated size. The buffer holds records (time, key length, key) in ascending order of time.
    /// Expired records are removed from its front, but its memory is freed only when it is empty.
    slots: BTreeMap<u16, (Bytes, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl Schedule {
    pub fn new(bytes_max: usize) -> Self {
        Self { slots: BTreeMap::new(), bytes: 0, bytes_max }
    }

    /// Replaces the schedule of a slot. `share` is the fraction of `bytes_max` that the slot may use.
    pub fn replace(&mut self, slot: u16, upcoming: Upcoming, now_ms: u64, share: f64) -> Scheduled {
        // Discard the expired keys of the old schedule, to see whether any others remain.
        self.take_expired(slot, now_ms);
        let was_exhausted = !self.slots.contains_key(&slot);
        self.remove(slot);
        let allowed_bytes = ((self.bytes_max as f64 * share) as usize).min(self.bytes_max - self.bytes);
        let rescan_at_ms = upcoming.first_omitted.map(|expiry| expiry.at_ms);
        let (mut scheduled, mut packed) =
            (Scheduled { expired: Vec::new(), new_keys: 0, rescan_at_ms }, Vec::new());
        for (Expiry { at_ms, .. }, key) in upcoming.keys.into_sorted_vec() {
            if at_ms <= now_ms {
                scheduled.expired.push((at_ms, key));
            } else if packed.len() + HEADER_BYTES + key.len() <= allowed_bytes {
                packed.put_u64(at_ms);
                packed.put_u32(key.len() as u32);
                packed.put_slice(&key);
                scheduled.new_keys += usize::from(was_exhausted);
            } else {
                scheduled.rescan_at_ms = Some(at_ms);
                break;
            }
        }
        if !packed.is_empty() {
            self.bytes += packed.len();
            self.slots.insert(slot, (Bytes::copy_from_slice(&packed), packed.len()));
        }
        scheduled
    }

    /// Returns the slots in which a scheduled key has expired.
    pub fn due_slots(&self, now_ms: u64) -> Vec<u16> {
        self.slots
            .iter()
            .filter(|(_, (packed, _))| is_first_expired(packed, now_ms))
            .map(|(&slot, _)| slot)
            .collect()
    }

    /// Removes and returns the expired keys of a slot.
    pub fn take_expired(&mut self, slot: u16, now_ms: u64) -> ExpiringKeys {
        let mut expired = Vec::new();
        let Some((packed, _)) = self.slots.get_mut(&slot) else { return expired };
        while is_first_expired(packed, now_ms) {
            let (at_ms, length) = (packed.get_u64(), packed.get_u32());
            expired.push((at_ms, packed.split_to(length as usize)));
        }
        if packed.is_empty() {
            self.remove(slot);
        }
        expired
    }

    pub fn remove(&mut self, slot: u16) {
        self.bytes -= self.slots.remove(&slot).map_or(0, |(_, bytes)| bytes);
    }
}

fn is_first_expired(packed: &[u8], now_ms: u64) -> bool {
    packed.first_chunk().is_some_and(|at_ms| u64::from_be_bytes(*at_ms) <= now_ms)
}

/// For each slot, the latest expiry for which an event was published.
///
/// A node publishes the events of a slot in ascending order of expiry, so an expiry at or below the slot's watermark is a duplicate.
/// This also holds when two nodes publish an event for the same expiry, as during a failover.
pub(super) struct Watermarks {
    /// When this process started. Earlier expiries are ignored, because their events may already have been published.
    started_ms: u64,
    slots: Mutex<BTreeMap<u16, Expiry>>,
}

impl Watermarks {
    pub fn since(started_ms: u64) -> Self {
        Self { started_ms, slots: Mutex::default() }
    }

    /// Returns whether an expiry still needs an event: it is recent, and above the watermark of its slot.
    pub fn is_new(&self, expiry: Expiry, now_ms: u64) -> bool {
        self.is_recent_and_above(self.slots.lock().get(&expiry.token.slot()), expiry, now_ms)
    }

    /// If the expiry [is new](Self::is_new), raises its slot's watermark to it and returns `true`.
    pub fn advance(&self, expiry: Expiry, now_ms: u64) -> bool {
        let mut slots = self.slots.lock();
        let is_new = self.is_recent_and_above(slots.get(&expiry.token.slot()), expiry, now_ms);
        if is_new {
            slots.insert(expiry.token.slot(), expiry);
        }
        is_new
    }

    fn is_recent_and_above(&self, watermark: Option<&Expiry>, expiry: Expiry, now_ms: u64) -> bool {
        // Ignore a watermark from a clock that was far ahead. It would suppress events until the other clocks caught up.
        let watermark = watermark.filter(|watermark| watermark.at_ms <= now_ms.saturating_add(EVENT_AGE_MAX_MS));
        let is_recent = expiry.at_ms > self.started_ms.min(now_ms).max(now_ms.saturating_sub(EVENT_AGE_MAX_MS));
        is_recent && watermark.is_none_or(|watermark| expiry > *watermark)
    }
}

/// A key that has expired or was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadKey {
    /// The key as it is stored, which also encodes its database.
    pub key: Bytes,
    /// When the key expired, in milliseconds since 1970, or `None` if it was deleted.
    pub expired_at_ms: Option<u64>,
}

/// A queue of keys whose events wait to be published. Events are dropped while it is full.
#[derive(Default)]
pub(super) struct DeadKeyQueue {
    /// The keys, and their memory usage.
    queue: Mutex<(Vec<DeadKey>, usize)>,
    has_work: Notify,
}

impl DeadKeyQueue {
    pub fn push(&self, dead_key: DeadKey) {
        let (keys, bytes) = &mut *self.queue.lock();
        if *bytes < DEAD_KEYS_BYTES_MAX {
            *bytes += dead_key.key.len() + KEY_OVERHEAD_BYTES;
            keys.push(dead_key);
            self.has_work.notify_one();
        }
    }

    /// Waits until the queue is not empty, and takes all keys.
    pub async fn take(&self) -> Vec<DeadKey> {
        loop {
            let (keys, _) = std::mem::take(&mut *self.queue.lock());
            if !keys.is_empty() {
                return keys;
            }
            self.has_work.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The current time in the tests of the schedule.
    const NOW_MS: u64 = 100;

    fn at(at_ms: u64) -> Expiry {
        Expiry { at_ms, token: Token(7) }
    }

    fn upcoming(times: impl IntoIterator<Item = u64>, key: &[u8]) -> Upcoming {
        let mut upcoming = Upcoming::default();
        times.into_iter().for_each(|at_ms| upcoming.add(at(at_ms), key, NOW_MS));
        upcoming
    }

    fn times(keys: &ExpiringKeys) -> Vec<u64> {
        keys.iter().map(|(at_ms, _)| *at_ms).collect()
    }

    #[test]
    fn slot_is_rescanned_at_the_first_unscheduled_expiry() {
        // The schedule has space for four keys. The last argument of `replace` is the share of that space for the slot.
        let mut schedule = Schedule::new(4 * (HEADER_BYTES + 3));
        let first = schedule.replace(1, upcoming([400, 90, 300, 200, 100], b"key"), NOW_MS, 0.5);
        assert_eq!((times(&first.expired), first.new_keys, first.rescan_at_ms), (vec![90, 100], 2, Some(400)));
        let second = schedule.replace(2, upcoming([250, 350, 450], b"key"), NOW_MS, 1.0);
        assert_eq!((second.new_keys, second.rescan_at_ms), (2, Some(450)), "the schedule is full");
        assert_eq!(schedule.due_slots(200), [1]);
        assert_eq!(schedule.take_expired(1, 299), [(200, Bytes::from_static(b"key"))]);
        assert_eq!(times(&schedule.take_expired(1, 1000)), [300]);
        let far = NOW_MS + 1 + HORIZON_MS;
        let third = schedule.replace(3, upcoming([far + 1, 500, far, far + 2], b"key"), NOW_MS, 1.0);
        assert_eq!((third.new_keys, third.rescan_at_ms), (1, Some(far)));
        assert_eq!(schedule.replace(3, upcoming([500], b"key"), NOW_MS, 1.0).new_keys, 0, "a rescan adds nothing");
    }

    #[test]
    fn scan_keeps_the_earliest_expiries_within_its_memory_limit() {
        // Two such keys fill an `Upcoming`.
        let key = vec![0; UPCOMING_BYTES_MAX / 2 - KEY_OVERHEAD_BYTES];
        let scheduled = Schedule::new(0).replace(1, upcoming([50, 30, 40, 10, 45], &key), NOW_MS, 1.0);
        assert_eq!((times(&scheduled.expired), scheduled.rescan_at_ms), (vec![10, 30], Some(40)));
    }

    #[test]
    fn expiry_produces_at_most_one_event() {
        let watermarks = Watermarks::since(1000);
        let events = [1000, 1500, 1500, 1200, 1600].map(|at_ms| watermarks.advance(at(at_ms), 2000));
        assert_eq!(events, [false, true, false, false, true]);
        assert!(watermarks.advance(Expiry { token: Token(8), ..at(1600) }, 2000), "same time, other key");
        assert!(watermarks.advance(Expiry { token: Token(u64::MAX), ..at(1100) }, 2000), "another slot");
        assert!(!watermarks.is_new(at(1700), 1700 + EVENT_AGE_MAX_MS), "the expiry is too old");
        assert!(
            watermarks.advance(at(3_600_000), 2000) && watermarks.advance(at(1800), 2000),
            "a watermark far in the future is ignored"
        );
    }
}
