//! Clients that wait for something to take from one key, in the order in which they began to wait.
//!
//! A holder of the key keeps the line. As many clients are called as there are things in the key, those first who have waited longest;
//! each has a moment to take one, and takes it after those before it. Who is called and finds nothing, since somebody came in between,
//! enters again at the same place.

use std::collections::BTreeMap;

/// Who does not enter again for so long has left without a word.
pub const LASTS_MS: u64 = 5_000;
/// How long one who was called is waited for, if nothing else is said, before the next is called instead.
pub const TURN_MS: u64 = 100;

/// A line of clients; `T` says who one is.
#[derive(Debug)]
pub struct Line<T> {
    /// By when they began to wait, in milliseconds since 1970.
    waiting: BTreeMap<(u64, T), Waiting>,
    /// Hash of what the key held when somebody was called who found nothing to take in it: nobody is called for that again.
    in_vain: Option<u64>,
    /// Whether somebody was called since it was last looked for who has left.
    has_called: bool,
    turn_ms: u64,
}

#[derive(Debug, Default)]
struct Waiting {
    entered_ms: u64,
    called_ms: Option<u64>,
    /// Hash of the key's object when the client was woken.
    called_for: Option<u64>,
    /// Whether it has come to take something since.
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
    /// A line in which one who was called has so much time.
    #[must_use]
    pub fn with_turns_of(turn_ms: u64) -> Self {
        Self { waiting: BTreeMap::new(), in_vain: None, has_called: false, turn_ms }
    }
}

impl<T: Ord + Clone> Line<T> {
    /// A client waits, or goes on waiting.
    pub fn enter(&mut self, since_ms: u64, who: T, now_ms: u64) {
        let before = self.waiting.insert((since_ms, who), Waiting { entered_ms: now_ms, ..Waiting::default() });
        self.in_vain = before.and_then(|before| before.called_for).or(self.in_vain);
    }

    /// A client has taken something, or gives up.
    pub fn leave(&mut self, since_ms: u64, who: T) {
        self.waiting.remove(&(since_ms, who));
    }

    /// Whom to call now that there are so many things to take; `held`: hash of what the key holds. Those whose turn it is already count,
    /// and are not called again.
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

    /// Whether it is somebody's turn, who has not left yet.
    #[must_use]
    pub fn is_taken(&self, now_ms: u64) -> bool {
        self.waiting.values().any(|waiting| waiting.called_ms.is_some() && !waiting.is_gone(now_ms, self.turn_ms))
    }

    /// Whether a client that comes to take something has to let others go first: both were called, and they have yet to come.
    #[must_use]
    pub fn has_to_wait(&self, since_ms: u64, who: T, now_ms: u64) -> bool {
        let place = (since_ms, who);
        let is_awaited = |waiting: &Waiting| {
            waiting.called_ms.is_some() && !waiting.has_come && !waiting.is_gone(now_ms, self.turn_ms)
        };
        self.waiting.get(&place).is_some_and(|waiting| waiting.called_ms.is_some())
            && self.waiting.range(..place).any(|(_, waiting)| is_awaited(waiting))
    }

    /// It has come: whoever comes now takes what it leaves.
    pub fn come(&mut self, since_ms: u64, who: T) {
        if let Some(waiting) = self.waiting.get_mut(&(since_ms, who)) {
            waiting.has_come = true;
        }
    }

    /// Forgets those who have left without a word. Whether nobody is left.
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

    /// Whether it may be somebody's turn.
    #[must_use]
    pub fn has_called(&self) -> bool {
        self.has_called
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_waited_longest_is_called_first_and_nobody_in_vain() {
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
        // Somebody else was quicker than b, who keeps the place.
        line.enter(20, "b", 40);
        assert_eq!(line.call(1, 4, 41), ["b"]);
        // Whatever there is, it is not for those who wait here.
        line.enter(20, "b", 50);
        assert!(line.call(1, 4, 51).is_empty());
        assert_eq!(line.call(1, 5, 52), ["b"]);
    }

    /// A pipeline of RPUSH, LPOP and RPUSH, while the client is on its way to the first job.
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
    fn who_is_called_with_others_takes_after_those_before() {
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
        // It has found nothing, and is called once more.
        line.enter(10, "a", 53);
        assert_eq!(line.call(2, 2, 54), ["a"]);
        assert!(line.has_to_wait(20, "b", 55));
        line.leave(10, "a");
        assert!(!line.has_to_wait(20, "b", 56));
    }

    #[test]
    fn a_turn_is_one_for_all_whoever_comes_meanwhile() {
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
    fn who_has_left_without_a_word_holds_up_nobody_for_long() {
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
