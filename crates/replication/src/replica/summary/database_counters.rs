//! Counters of the keys and bytes that this node stores for one database. Keys are counted per hash slot, so that `DBSIZE` can sum any
//! partitions, and scans can skip slots.
//!
//! A key counts while it has a value, even an expired one. A *flush* hides the keys that were written up to its timestamp, and garbage
//! collection removes them later. In the meantime, the visible keys are those written since the flush, which are counted separately.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::hlc::Hlc;
use dynamo::token::SLOTS;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicI64, AtomicU64, fence};

/// Only counts below this limit are decoded, so that the sum over all slots cannot overflow.
const COUNT_LIMIT: i64 = 1 << 48;
/// Number of low bits of `SlotKeys::since_flush` that hold the number of keys.
const KEY_COUNT_BITS: u32 = 48;
/// The sequence number in `SlotKeys::since_flush` until the next flush. Flushes use the lower numbers, except zero.
const INITIAL_FLUSH_NUMBER: u64 = 0xffff;

/// The counters of one database.
#[derive(Debug, Default)]
pub struct DatabaseCounters {
    /// Allocated for the first key, because most databases are never used.
    slots: OnceLock<Vec<SlotKeys>>,
    keys: AtomicI64,
    bytes: AtomicI64,
    /// The timestamp of the last flush.
    flush_time: AtomicU64,
    /// Number of flushes since the node started.
    flushes: AtomicU64,
}

#[derive(Debug)]
struct SlotKeys {
    keys: AtomicI64,
    /// The last flush's sequence number in the high bits, and the number of keys written since then in the low `KEY_COUNT_BITS`. The whole
    /// word is zero if that is unknown. Each flush changes the sequence number, so a compare-and-swap that races with a flush retries.
    since_flush: AtomicU64,
    /// An upper bound of the keys' timestamps.
    newest: AtomicU64,
}

impl DatabaseCounters {
    /// Returns the number of keys, including flushed keys that have not been removed yet.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys.load(Relaxed).try_into().unwrap_or(0)
    }

    /// Returns the number of those keys that are in a hash slot.
    #[must_use]
    pub fn keys_in(&self, slot: usize) -> u64 {
        self.slots.get().map_or(0, |slots| slots[slot].keys.load(Relaxed).try_into().unwrap_or(0))
    }

    /// Returns the number of keys in a hash slot that were written since the last flush. Returns `None` if that is unknown, as when
    /// the slot was written to during the flush.
    #[must_use]
    pub(crate) fn keys_since_flush(&self, slot: usize) -> Option<u64> {
        let keys = self.keys_in(slot);
        if keys == 0 || self.flush_time.load(SeqCst) == 0 {
            return Some(keys);
        }
        let packed = self.slots.get()?[slot].since_flush.load(SeqCst);
        (packed > 0).then_some(packed & ((1 << KEY_COUNT_BITS) - 1))
    }

    /// Returns the size of the keys and encoded objects, including tombstones and the pages of large collections. Database 0 also
    /// includes the internal databases.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed).try_into().unwrap_or(0)
    }

    pub(in crate::replica) fn add_bytes(&self, bytes: i64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(in crate::replica) fn add_keys(&self, slot: u16, keys: i64) {
        if keys == 0 {
            return;
        }
        let empty = |_| SlotKeys {
            keys: AtomicI64::new(0),
            since_flush: AtomicU64::new(INITIAL_FLUSH_NUMBER << KEY_COUNT_BITS),
            newest: AtomicU64::new(0),
        };
        let slots = self.slots.get().unwrap_or_else(|| {
            let slots = self.slots.get_or_init(|| (0..SLOTS).map(empty).collect());
            // Either a concurrent flush sees the slots, or `record_write` sees its time.
            fence(SeqCst);
            slots
        });
        slots[usize::from(slot)].keys.fetch_add(keys, Relaxed);
        self.keys.fetch_add(keys, Relaxed);
    }

    /// Updates the number of keys since the last flush. Call it after `add_keys`. `before` and `after` are the key's timestamps, or
    /// `None` if it has no value.
    pub(in crate::replica) fn record_write(&self, slot: u16, before: Option<Hlc>, after: Option<Hlc>) {
        let Some(slot) = self.slots.get().map(|slots| &slots[usize::from(slot)]) else { return };
        // Update `newest` first. Then either a concurrent flush sees this write, or the closure below sees that flush.
        slot.newest.fetch_max(after.unwrap_or_default().0, SeqCst);
        let _ = slot.since_flush.try_update(SeqCst, SeqCst, |packed| {
            let flushed_at = Some(Hlc(self.flush_time.load(SeqCst)));
            let (before, after) = (u64::from(before > flushed_at), u64::from(after > flushed_at));
            (packed > 0 && before != after).then(|| {
                let updated = packed + after - before;
                // An underflow changes the high bits, and makes the count unknown. It happens when a key is removed that was never
                // counted: the key predates the flush, but a wrong clock gave it a later timestamp.
                if updated >> KEY_COUNT_BITS == packed >> KEY_COUNT_BITS { updated } else { 0 }
            })
        });
    }

    /// Starts counting the keys written after a new flush. A slot's count becomes unknown if it already has a newer key.
    pub(in crate::replica) fn record_flush(&self, flushed_at: Hlc) {
        if self.flush_time.fetch_max(flushed_at.0, SeqCst) >= flushed_at.0 {
            return;
        }
        let flush_number = self.flushes.fetch_add(1, SeqCst) % (INITIAL_FLUSH_NUMBER - 1) + 1;
        fence(SeqCst);
        for slot in self.slots.get().into_iter().flatten() {
            // The order matters: either the load below sees a concurrent write, or that write sees the new sequence number.
            slot.since_flush.store(flush_number << KEY_COUNT_BITS, SeqCst);
            if slot.newest.load(SeqCst) > flushed_at.0 {
                slot.since_flush.store(0, SeqCst);
            }
        }
    }

    /// Initializes the counts since the last flush, which a checkpoint does not store. `is_cleared` says that all keys that the flush
    /// hid have been removed.
    pub(in crate::replica) fn resume(&self, flushed_at: Hlc, is_cleared: bool, now: Hlc) {
        self.flush_time.store(flushed_at.0, SeqCst);
        for (index, slot) in self.slots.get().into_iter().flatten().enumerate() {
            let keys = self.keys_in(index);
            if keys > 0 {
                slot.newest.store(now.0, SeqCst);
                slot.since_flush
                    .store(if is_cleared { INITIAL_FLUSH_NUMBER << KEY_COUNT_BITS | keys } else { 0 }, SeqCst);
            }
        }
    }

    /// Encodes the size, the number of slots that have keys, and the number and key count of each such slot.
    pub(in crate::replica) fn encode(&self, bytes: &mut BytesMut) {
        let counts = (0..).zip(self.slots.get().into_iter().flatten().map(|slot| slot.keys.load(Relaxed)));
        let counts: Vec<(u16, i64)> = counts.filter(|(_, keys)| *keys != 0).collect();
        bytes.put_u64_le(self.bytes());
        bytes.put_u64_le(counts.len() as u64);
        for (slot, keys) in counts {
            bytes.put_u16_le(slot);
            bytes.put_i64_le(keys);
        }
    }

    /// Adds the counts in the output of [`encode`](Self::encode). Returns `None` if the input is truncated or invalid.
    pub(in crate::replica) fn add_encoded(&self, bytes: &mut Bytes) -> Option<()> {
        self.add_bytes(decode_count(bytes)?);
        let mut slot_min = 0;
        for _ in 0..decode_count(bytes)? {
            let slot = bytes.try_get_u16_le().ok().filter(|slot| (slot_min..SLOTS).contains(slot))?;
            self.add_keys(slot, decode_count(bytes).filter(|&keys| keys > 0)?);
            slot_min = slot + 1;
        }
        Some(())
    }
}

/// Returns `None` if the input is truncated, or the count is out of range.
pub(in crate::replica) fn decode_count(bytes: &mut Bytes) -> Option<i64> {
    bytes.try_get_i64_le().ok().filter(|count| (0..COUNT_LIMIT).contains(count))
}
