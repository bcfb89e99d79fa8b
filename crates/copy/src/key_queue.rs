//! A bounded FIFO queue of keys without duplicates, used during a live migration from Redis.

use annulus_redis::dataset::Key;
use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

/// Memory overhead of a key in addition to its name, in bytes.
const KEY_OVERHEAD_BYTES: usize = 100;

/// A queue of keys that wait to be copied or verified.
#[derive(Debug)]
pub struct KeyQueue {
    bytes_max: usize,
    bytes: usize,
    queue: VecDeque<(Instant, Key)>,
    keys: HashSet<Key>,
    overflowed: bool,
}

impl KeyQueue {
    /// Creates an empty queue. If it would exceed `bytes_max`, it overflows and drops all keys.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, queue: VecDeque::new(), keys: HashSet::new(), overflowed: false }
    }

    /// Adds a key, unless it is already queued.
    pub fn add(&mut self, key: Key, now: Instant) {
        let bytes = self.bytes + memory_bytes(&key);
        if bytes > self.bytes_max {
            return self.overflow();
        }
        if self.keys.insert(key.clone()) {
            self.bytes = bytes;
            self.queue.push_back((now, key));
        }
    }

    /// Drops all keys and marks the queue as overflowed. The consumer cannot tell which keys were dropped, so it must check every key.
    pub fn overflow(&mut self) {
        *self = Self { overflowed: true, ..Self::new(self.bytes_max) };
    }

    /// Returns whether the queue has overflowed since the last call.
    pub fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.overflowed)
    }

    /// Removes and returns up to `keys_max` keys that were queued no later than `queued_by`, oldest first.
    pub fn take(&mut self, keys_max: usize, queued_by: Instant) -> Vec<Key> {
        let due = self.queue.iter().take(keys_max).take_while(|(queued_at, _)| *queued_at <= queued_by).count();
        let keys: Vec<Key> = self.queue.drain(..due).map(|(_, key)| key).collect();
        for key in &keys {
            self.keys.remove(key);
            self.bytes -= memory_bytes(key);
        }
        keys
    }

    /// Returns the number of queued keys.
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns whether there are no keys and no overflow that `take_overflow` has yet to report.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && !self.overflowed
    }

    /// Returns how long the oldest key has been queued.
    pub fn age(&self, now: Instant) -> Duration {
        self.queue.front().map_or(Duration::ZERO, |(queued_at, _)| now.duration_since(*queued_at))
    }
}

fn memory_bytes(key: &Key) -> usize {
    key.name.len() + KEY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    /// A `keys_max` that exceeds the length of every queue in these tests.
    const NO_LIMIT: usize = 9;

    fn key(name: &'static str) -> Key {
        Key { database: 0, name: Bytes::from_static(name.as_bytes()) }
    }

    #[test]
    fn keys_are_deduplicated_and_taken_oldest_first() {
        let (mut queue, start) = (KeyQueue::new(10_000), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (second, name) in [(1, "a"), (2, "b"), (3, "a"), (4, "c")] {
            queue.add(key(name), at(second));
        }
        assert_eq!((queue.len(), queue.age(at(5))), (3, Duration::from_secs(4)));
        assert_eq!(queue.take(1, at(5)), [key("a")]);
        assert_eq!(queue.take(NO_LIMIT, at(3)), [key("b")], "c was queued after second 3");
        queue.add(key("a"), at(6));
        assert_eq!(queue.take(NO_LIMIT, at(6)), [key("c"), key("a")]);
        assert!(queue.is_empty() && queue.bytes == 0);
    }

    #[test]
    fn overflow_drops_all_keys_and_is_reported_once() {
        let (mut queue, now) = (KeyQueue::new(3 * KEY_OVERHEAD_BYTES), Instant::now());
        for name in ["a", "b", "c"] {
            queue.add(key(name), now);
        }
        assert_eq!((queue.len(), queue.is_empty()), (0, false));
        assert!(queue.take_overflow() && !queue.take_overflow() && queue.is_empty());
        queue.add(key("d"), now);
        assert_eq!(queue.take(NO_LIMIT, now), [key("d")]);
    }
}
