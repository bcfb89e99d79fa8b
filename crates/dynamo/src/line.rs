//! The wait queue of the clients that are blocked on one key, ordered by when they started to wait.
//!
//! One replica of the key maintains the queue. It wakes (*calls*) as many clients as the key has items, longest-waiting first.
//! Each woken client has a short time (its *turn*) to take an item, and does so after the clients ahead of it. If a woken client
//! finds nothing because another client was faster, it re-enters the queue at the same position.

use std::collections::BTreeMap;

/// A client that does not renew its entry within this time is assumed to have left.
pub const LASTS_MS: u64 = 5_000;
/// Default time that a woken client has to take an item, before the next client is woken instead.
pub const TURN_MS: u64 = 100;

/// A wait queue of blocked clients. `T` identifies a client.
#[derive(Debug)]
pub struct Line<T> {
    /// Ordered by when the client started to wait, in milliseconds since 1970.
    waiting: BTreeMap<(u64, T), Waiting>,
    /// Hash of an object for which a client was woken but found nothing to take. No client is woken for that object again.
    in_vain: Option<u64>,
    /// Whether a client may have been woken and not left yet. `is_empty_at` recomputes it.
    has_called: bool,
    turn_ms: u64,
}

#[derive(Debug, Default)]
struct Waiting {
    entered_ms: u64,
    called_ms: Option<u64>,
    /// Hash of the key's object when the client was woken.
    called_for: Option<u64>,
    /// Whether the client has arrived to take an item since it was woken.
    has_come: bool,
}

impl Waiting {
    fn is_gone(&self, now_ms: u64, turn_ms: u64) -> bool {
        let called = self.called_ms.is_some_and(|called_ms| now_ms.saturating_sub(called_ms) >= turn_ms);
        called || now_ms.saturating_sub(self.entered_ms) >= LASTS_MS
    }
}

impl<T> Default for Line<T> {
    fn default() -> Self {
        Self::with_turns_of(TURN_MS)
    }
}

impl<T> Line<T> {
    /// Creates a queue in which a woken client has `turn_ms` milliseconds to take an item.
    #[must_use]
    pub fn with_turns_of(turn_ms: u64) -> Self {
        Self { waiting: BTreeMap::new(), in_vain: None, has_called: false, turn_ms }
    }
}

impl<T: Ord + Clone> Line<T> {
    /// Adds a client to the queue, or renews its entry.
    pub fn enter(&mut self, since_ms: u64, who: T, now_ms: u64) {
        let before = self.waiting.insert((since_ms, who), Waiting { entered_ms: now_ms, ..Waiting::default() });
        self.in_vain = before.and_then(|before| before.called_for).or(self.in_vain);
    }

    /// Removes a client that has taken an item or stopped waiting.
    pub fn leave(&mut self, since_ms: u64, who: T) {
        self.waiting.remove(&(since_ms, who));
    }

    /// Returns the clients to wake, given that `things` items are available. `held` is the hash of the key's object. Clients that
    /// were already woken count against the items, and are not returned again.
    pub fn call(&mut self, things: usize, held: u64, now_ms: u64) -> Vec<T> {
        if things == 0 || self.in_vain == Some(held) {
            return Vec::new();
        }
        let (mut left, mut called, mut gone) = (things, Vec::new(), Vec::new());
        for (place, waiting) in &mut self.waiting {
            if left == 0 {
                break;
            }
            if waiting.is_gone(now_ms, self.turn_ms) {
                gone.push(place.clone());
                continue;
            }
            left -= 1;
            if waiting.called_ms.is_none() {
                (waiting.called_ms, waiting.called_for) = (Some(now_ms), Some(held));
                called.push(place.1.clone());
            }
        }
        for place in gone {
            self.waiting.remove(&place);
        }
        self.has_called |= !called.is_empty();
        called
    }

    /// Returns whether a woken client's turn is still in progress.
    #[must_use]
    pub fn is_taken(&self, now_ms: u64) -> bool {
        self.waiting.values().any(|waiting| waiting.called_ms.is_some() && !waiting.is_gone(now_ms, self.turn_ms))
    }

    /// Returns whether a woken client must wait before it takes an item, because a client ahead of it was woken too and has not
    /// arrived yet.
    #[must_use]
    pub fn has_to_wait(&self, since_ms: u64, who: T, now_ms: u64) -> bool {
        let place = (since_ms, who);
        let is_awaited = |waiting: &Waiting| {
            waiting.called_ms.is_some() && !waiting.has_come && !waiting.is_gone(now_ms, self.turn_ms)
        };
        self.waiting.get(&place).is_some_and(|waiting| waiting.called_ms.is_some())
            && self.waiting.range(..place).any(|(_, waiting)| is_awaited(waiting))
    }

    /// Records that a woken client has arrived to take an item, so that the clients behind it may proceed.
    pub fn come(&mut self, since_ms: u64, who: T) {
        if let Some(waiting) = self.waiting.get_mut(&(since_ms, who)) {
            waiting.has_come = true;
        }
    }

    /// Removes the clients that have timed out, and returns whether the queue is then empty.
    pub fn is_empty_at(&mut self, now_ms: u64) -> bool {
        self.waiting.retain(|_, waiting| !waiting.is_gone(now_ms, self.turn_ms));
        self.has_called = self.waiting.values().any(|waiting| waiting.called_ms.is_some());
        self.waiting.is_empty()
    }

    /// Whether no client waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether a woken client's turn may be in progress.
    #[must_use]
    pub fn has_called(&self) -> bool {
        self.has_called
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_waiting_client_is_woken_first_without_spurious_wakeups() {
        let mut line = Line::default();
        line.enter(20, "b", 20);
        line.enter(10, "a", 21);
        line.enter(30, "c", 30);
        assert!(line.call(0, 0, 30).is_empty() && !line.has_called());
        assert_eq!(line.call(1, 1, 31), ["a"]);
        assert!(line.call(1, 1, 32).is_empty(), "the one thing is for a");
        assert_eq!(line.call(2, 2, 33), ["b"]);
        line.leave(10, "a");
        assert!(line.call(1, 3, 34).is_empty(), "a has taken one, the other is for b");
        // Another client was faster than b, which keeps its position.
        line.enter(20, "b", 40);
        assert_eq!(line.call(1, 4, 41), ["b"]);
        // The key holds nothing that these clients can take.
        line.enter(20, "b", 50);
        assert!(line.call(1, 4, 51).is_empty());
        assert_eq!(line.call(1, 5, 52), ["b"]);
    }

    /// A pipeline of RPUSH, LPOP and RPUSH runs between the client's wake-up and its attempt to take the first job.
    #[test]
    fn a_client_that_missed_one_job_is_woken_for_the_next() {
        let mut line = Line::default();
        line.enter(10, "a", 10);
        assert_eq!(line.call(1, 1, 20), ["a"]);
        assert!(line.call(0, 2, 21).is_empty() && line.call(1, 3, 22).is_empty());
        line.enter(10, "a", 23);
        assert_eq!(line.call(1, 3, 24), ["a"]);
    }

    #[test]
    fn clients_woken_together_take_items_in_queue_order() {
        let mut line = Line::default();
        for (since_ms, who) in [(10, "a"), (20, "b"), (30, "c")] {
            line.enter(since_ms, who, since_ms);
        }
        assert!(!line.has_to_wait(20, "b", 40), "it looks by itself");
        assert_eq!(line.call(2, 1, 50), ["a", "b"]);
        assert!(!line.has_to_wait(10, "a", 51) && line.has_to_wait(20, "b", 51) && !line.has_to_wait(30, "c", 51));
        assert!(!line.has_to_wait(20, "b", 50 + TURN_MS), "a has had its time");
        line.come(10, "a");
        assert!(!line.has_to_wait(20, "b", 52));
        // Client a found nothing, and is woken again.
        line.enter(10, "a", 53);
        assert_eq!(line.call(2, 2, 54), ["a"]);
        assert!(line.has_to_wait(20, "b", 55));
        line.leave(10, "a");
        assert!(!line.has_to_wait(20, "b", 56));
    }

    #[test]
    fn turn_stays_taken_when_an_older_client_enters() {
        let mut line = Line::with_turns_of(2000);
        line.enter(20, "b", 30);
        assert!(!line.is_taken(30));
        assert_eq!(line.call(1, 30, 30), ["b"]);
        line.enter(10, "a", 40);
        assert!(line.is_taken(40) && !line.is_taken(2030));
        line.leave(20, "b");
        assert!(!line.is_taken(50));
        assert_eq!(line.call(1, 50, 50), ["a"]);
    }

    #[test]
    fn vanished_client_times_out_and_does_not_block_the_queue() {
        let mut line = Line::default();
        line.enter(10, "a", 10);
        line.enter(20, "b", 20);
        assert_eq!(line.call(1, 1, 100), ["a"]);
        assert!(line.call(1, 1, 100 + TURN_MS - 1).is_empty());
        assert_eq!(line.call(1, 1, 100 + TURN_MS), ["b"]);
        line.enter(30, "c", 150);
        assert!(!line.is_empty_at(150 + LASTS_MS - 1));
        assert!(line.is_empty_at(150 + LASTS_MS));
    }
}
