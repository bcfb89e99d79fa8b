//! The queue of `expired` events, and the watermarks that prevent duplicate events, even around a failover.

use annulus_redis::broker::events::KeyEvent;
use bytes::Bytes;
use dynamo::token::Token;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::sync::Notify;
use tokio::time::Instant;

/// No event is published for expiries and deletions that are older than this many milliseconds.
pub(super) const EVENT_AGE_MAX_MS: u64 = 60_000;
/// Maximum memory of the `DeadKeyQueue`.
const DEAD_KEYS_BYTES_MAX: usize = 8 << 20;
/// Memory overhead of each key in the `DeadKeyQueue`.
const KEY_OVERHEAD_BYTES: usize = 64;
/// How long ago a caller may have read the time that it passes as `now_ms`.
const TIME_AGE_MAX_MS: u64 = 2000;

/// When a key expires. The key's token (its position on the ring) orders keys that expire in the same millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiry {
    pub at_ms: u64,
    pub token: Token,
}

/// For each slot, the latest expiry for which an event was published.
///
/// A node publishes the events of a slot in ascending order of expiry, so an expiry at or below the slot's watermark is a duplicate.
/// This also holds when two nodes publish an event for the same expiry, as during a failover.
pub(super) struct Watermarks {
    /// Expiries up to this time are ignored, because their events may already have been published.
    started_ms: u64,
    started: Instant,
    slots: Mutex<BTreeMap<u16, Expiry>>,
}

impl Watermarks {
    pub fn since(started_ms: u64) -> Self {
        Self { started_ms, started: Instant::now(), slots: Mutex::default() }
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
        // The process may have started with a clock that was ahead, and has been corrected since.
        let uptime_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let started_ms = self.started_ms.min(now_ms.saturating_add(TIME_AGE_MAX_MS).saturating_sub(uptime_ms));
        let is_recent = expiry.at_ms > started_ms.min(now_ms).max(now_ms.saturating_sub(EVENT_AGE_MAX_MS));
        is_recent && watermark.is_none_or(|watermark| expiry > *watermark)
    }
}

/// A key that has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadKey {
    /// The key as it is stored, which also encodes its database.
    pub key: Bytes,
    /// When the key expired, in milliseconds since 1970.
    pub expired_at_ms: u64,
    /// The `hexpired` event, if the key is a hash whose last fields have expired.
    pub fields_event: Option<Box<KeyEvent>>,
}

/// A queue of keys whose events wait to be published.
#[derive(Default)]
pub(super) struct DeadKeyQueue {
    /// The keys, and their memory usage.
    queue: Mutex<(Vec<DeadKey>, usize)>,
    pub has_work: Notify,
    has_room: Notify,
    /// A closed queue never has room again.
    pub is_closed: AtomicBool,
}

impl DeadKeyQueue {
    /// Must be called before each push, to bound the queue.
    pub async fn wait_for_room(&self) {
        while self.queue.lock().1 >= DEAD_KEYS_BYTES_MAX || self.is_closed.load(SeqCst) {
            self.has_room.notified().await;
        }
    }

    pub fn push(&self, dead_key: DeadKey) {
        let (keys, bytes) = &mut *self.queue.lock();
        *bytes += dead_key.key.len() + KEY_OVERHEAD_BYTES;
        let names = dead_key.fields_event.iter().flat_map(|event| event.fields.iter().chain([&event.key]));
        *bytes += names.map(|name| name.len() + KEY_OVERHEAD_BYTES).sum::<usize>();
        keys.push(dead_key);
        self.has_work.notify_one();
    }

    /// Takes all keys.
    pub fn take(&self) -> Vec<DeadKey> {
        let (keys, _) = std::mem::take(&mut *self.queue.lock());
        self.has_room.notify_one();
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(at_ms: u64) -> Expiry {
        Expiry { at_ms, token: Token(7) }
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
