//! The wait queue of the clients that are blocked on one key, for example in `BLPOP`, ordered by when they started to wait.
//!
//! One replica of the key maintains the queue. It wakes as many clients as the key has items, longest-waiting first. A woken client
//! then has a short time to *arrive*: to submit its request to take an item. Woken clients must arrive in queue order. A client that
//! finds nothing, because another client was faster, re-enters the queue at the same position.

use std::collections::BTreeMap;

/// A client that does not renew its entry within this time is assumed to have left.
pub const ENTRY_TTL_MS: u64 = 5_000;
/// Default time that a woken client has to take an item, before the next client is woken instead.
pub const WAKEUP_TIMEOUT_MS: u64 = 100;

/// A wait queue of blocked clients. `T` identifies a client.
#[derive(Debug)]
pub struct WaitQueue<T> {
    /// The clients, by their position `(since_ms, client)`. `since_ms` is the Unix time at which the client started to wait.
    waiting: BTreeMap<(u64, T), Waiter>,
    /// If a woken client found nothing to take, this is the hash that the key's object had at the wakeup. No client is woken while
    /// the object has this hash.
    unusable_hash: Option<u64>,
    /// Set when a client is woken. It stays set after that client has left, until `expire_and_check_empty` recomputes it.
    has_woken: bool,
}

#[derive(Debug, Default)]
struct Waiter {
    /// When the client last entered the queue or renewed its entry.
    entered_ms: u64,
    woken_ms: Option<u64>,
    /// Hash of the key's object when the client was woken.
    woken_for_hash: Option<u64>,
    /// Whether the client has arrived to take an item since it was woken.
    has_arrived: bool,
}

impl Waiter {
    fn is_expired(&self, now_ms: u64) -> bool {
        let has_missed_wakeup =
            self.woken_ms.is_some_and(|woken_ms| now_ms.saturating_sub(woken_ms) >= WAKEUP_TIMEOUT_MS);
        has_missed_wakeup || now_ms.saturating_sub(self.entered_ms) >= ENTRY_TTL_MS
    }
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), unusable_hash: None, has_woken: false }
    }
}

impl<T: Ord + Clone> WaitQueue<T> {
    /// Adds a client that has been waiting since `since_ms`, or renews its entry.
    pub fn enter(&mut self, since_ms: u64, client: T, now_ms: u64) {
        let previous = self.waiting.insert((since_ms, client), Waiter { entered_ms: now_ms, ..Waiter::default() });
        // A woken client re-enters only if it found nothing to take.
        self.unusable_hash = previous.and_then(|previous| previous.woken_for_hash).or(self.unusable_hash);
    }

    /// Removes a client that has taken an item or stopped waiting.
    pub fn leave(&mut self, since_ms: u64, client: T) {
        self.waiting.remove(&(since_ms, client));
    }

    /// Returns the clients to wake, given that `items` items are available. `object_hash` is the hash of the key's object. Clients that
    /// were already woken count against the items, and are not returned again.
    pub fn wake(&mut self, items: usize, object_hash: u64, now_ms: u64) -> Vec<T> {
        if items == 0 || self.unusable_hash == Some(object_hash) {
            return Vec::new();
        }
        let mut items_left = items;
        let mut woken = Vec::new();
        let mut expired = Vec::new();
        for (position, waiter) in &mut self.waiting {
            if items_left == 0 {
                break;
            }
            if waiter.is_expired(now_ms) {
                expired.push(position.clone());
                continue;
            }
            items_left -= 1;
            if waiter.woken_ms.is_none() {
                waiter.woken_ms = Some(now_ms);
                waiter.woken_for_hash = Some(object_hash);
                woken.push(position.1.clone());
            }
        }
        for position in expired {
            self.waiting.remove(&position);
        }
        self.has_woken |= !woken.is_empty();
        woken
    }

    /// Returns whether a woken client must wait before it takes an item, because a client ahead of it was woken too and has not
    /// arrived yet.
    #[must_use]
    pub fn must_wait(&self, since_ms: u64, client: T, now_ms: u64) -> bool {
        let position = (since_ms, client);
        let is_awaited =
            |waiter: &Waiter| waiter.woken_ms.is_some() && !waiter.has_arrived && !waiter.is_expired(now_ms);
        self.waiting.get(&position).is_some_and(|waiter| waiter.woken_ms.is_some())
            && self.waiting.range(..position).any(|(_, waiter)| is_awaited(waiter))
    }

    /// Records that a woken client has arrived to take an item, so that the clients behind it may proceed.
    pub fn mark_arrived(&mut self, since_ms: u64, client: T) {
        if let Some(waiter) = self.waiting.get_mut(&(since_ms, client)) {
            waiter.has_arrived = true;
        }
    }

    /// Removes the clients that have timed out, and returns whether the queue is then empty.
    pub fn expire_and_check_empty(&mut self, now_ms: u64) -> bool {
        self.waiting.retain(|_, waiter| !waiter.is_expired(now_ms));
        self.has_woken = self.waiting.values().any(|waiter| waiter.woken_ms.is_some());
        self.waiting.is_empty()
    }

    /// Whether no client waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether the queue may contain a woken client. The result can be a false positive until the next `expire_and_check_empty`.
    #[must_use]
    pub fn has_woken(&self) -> bool {
        self.has_woken
    }
}

#[cfg(test)]
mod tests {
    // The calls are `enter(since_ms, client, now_ms)`, `wake(items, object_hash, now_ms)` and `must_wait(since_ms, client, now_ms)`.
    use super::*;

    #[test]
    fn longest_waiting_client_is_woken_first_without_spurious_wakeups() {
        let mut queue = WaitQueue::default();
        queue.enter(20, "b", 20);
        queue.enter(10, "a", 21);
        queue.enter(30, "c", 30);
        assert!(queue.wake(0, 0, 30).is_empty() && !queue.has_woken());
        assert_eq!(queue.wake(1, 1, 31), ["a"]);
        assert!(queue.wake(1, 1, 32).is_empty(), "the only item is reserved for client a");
        assert_eq!(queue.wake(2, 2, 33), ["b"]);
        queue.leave(10, "a");
        assert!(queue.wake(1, 3, 34).is_empty(), "client a took one item, and the other is reserved for client b");
        // Another client takes the item before b does. Client b re-enters at its old position.
        queue.enter(20, "b", 40);
        assert_eq!(queue.wake(1, 4, 41), ["b"]);
        // Client b finds nothing in the object with hash 4, so no client is woken until the hash changes.
        queue.enter(20, "b", 50);
        assert!(queue.wake(1, 4, 51).is_empty());
        assert_eq!(queue.wake(1, 5, 52), ["b"]);
    }

    /// A pipeline of RPUSH, LPOP and RPUSH runs between the client's wake-up and its attempt to take the first job.
    #[test]
    fn a_client_that_missed_one_job_is_woken_for_the_next() {
        let mut queue = WaitQueue::default();
        queue.enter(10, "a", 10);
        assert_eq!(queue.wake(1, 1, 20), ["a"]);
        assert!(queue.wake(0, 2, 21).is_empty() && queue.wake(1, 3, 22).is_empty());
        queue.enter(10, "a", 23);
        assert_eq!(queue.wake(1, 3, 24), ["a"]);
    }

    #[test]
    fn clients_woken_together_take_items_in_queue_order() {
        let mut queue = WaitQueue::default();
        for (since_ms, client) in [(10, "a"), (20, "b"), (30, "c")] {
            queue.enter(since_ms, client, since_ms);
        }
        assert!(!queue.must_wait(20, "b", 40), "a client that was not woken never waits");
        assert_eq!(queue.wake(2, 1, 50), ["a", "b"]);
        assert!(!queue.must_wait(10, "a", 51) && queue.must_wait(20, "b", 51) && !queue.must_wait(30, "c", 51));
        assert!(!queue.must_wait(20, "b", 50 + WAKEUP_TIMEOUT_MS), "client a's wakeup has expired");
        queue.mark_arrived(10, "a");
        assert!(!queue.must_wait(20, "b", 52));
        // Client a found nothing, and is woken again.
        queue.enter(10, "a", 53);
        assert_eq!(queue.wake(2, 2, 54), ["a"]);
        assert!(queue.must_wait(20, "b", 55));
        queue.leave(10, "a");
        assert!(!queue.must_wait(20, "b", 56));
    }

    #[test]
    fn vanished_client_times_out_and_does_not_block_the_queue() {
        let mut queue = WaitQueue::default();
        queue.enter(10, "a", 10);
        queue.enter(20, "b", 20);
        assert_eq!(queue.wake(1, 1, 100), ["a"]);
        assert!(queue.wake(1, 1, 100 + WAKEUP_TIMEOUT_MS - 1).is_empty());
        assert_eq!(queue.wake(1, 1, 100 + WAKEUP_TIMEOUT_MS), ["b"]);
        queue.enter(30, "c", 150);
        assert!(!queue.expire_and_check_empty(150 + ENTRY_TTL_MS - 1));
        assert!(queue.expire_and_check_empty(150 + ENTRY_TTL_MS));
    }
}
