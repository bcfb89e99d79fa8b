//! Collects the keys that change on this node, for nodes whose clients use client-side caching in broadcast mode.

use annulus_redis::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use uuid::Uuid;

/// How long a node's subscription lasts unless it is renewed.
const LASTS_MS: u64 = 5_000;
/// Maximum size of the keys that are buffered in one interval.
const BYTES_MAX: usize = 8 << 20;
/// Memory overhead of each buffered key.
const NAME_BYTES: usize = 64;

/// The keys that have changed recently. They are collected only while a node is subscribed.
#[derive(Default)]
pub struct Changes {
    /// The nodes that receive reports, by incarnation.
    listeners: Mutex<BTreeMap<Uuid, Listener>>,
    /// Whether there are any subscribers. Lets writes skip the locks, since writes are frequent and subscribers are rare.
    is_any: AtomicBool,
    /// The keys that changed in the current interval and in the previous one.
    names: Mutex<[Names; 2]>,
}

#[derive(Default)]
struct Listener {
    /// When the subscription expires, in Unix milliseconds.
    until_ms: u64,
    /// Whether a report to this node may have been lost, and no full invalidation has been sent since.
    has_gap: bool,
}

/// A set of changed keys, named as clients see them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// The keys that have changed.
    pub keys: HashSet<Bytes>,
    bytes: usize,
    /// Set if any key may have changed, for example because there were too many to list.
    pub any: bool,
}

impl Changes {
    /// Starts or renews the subscription of a node. Returns `false` if reports to it were [lost](Self::note_gap).
    pub fn listen(&self, node: Uuid, now_ms: u64) -> bool {
        let mut listeners = self.listeners.lock();
        let listener = listeners.entry(node).or_default();
        listener.until_ms = now_ms + LASTS_MS;
        self.is_any.store(true, Ordering::SeqCst);
        !listener.has_gap
    }

    /// Records that a report to a node may have been lost.
    pub fn note_gap(&self, node: Uuid) {
        self.listeners.lock().entry(node).and_modify(|listener| listener.has_gap = true);
    }

    /// Returns and clears a node's gap flag. If it was set, the caller must report that any key may have changed.
    pub fn take_gap(&self, node: Uuid) -> bool {
        self.listeners.lock().get_mut(&node).is_some_and(|listener| take(&mut listener.has_gap))
    }

    /// Records that a key has changed.
    pub fn note(&self, stored: &[u8]) {
        if !self.is_any.load(Ordering::SeqCst) || !Database::of(stored).is_of_clients() {
            return;
        }
        let (_, key) = Database::of_stored(&Bytes::copy_from_slice(stored));
        let mut names = self.names.lock();
        let [now, _] = &mut *names;
        if now.bytes > BYTES_MAX {
            *now = Names { any: true, ..Names::default() };
        }
        let bytes = key.len() + NAME_BYTES;
        if !now.any && now.keys.insert(key) {
            now.bytes += bytes;
        }
    }

    /// Records that any key may have changed.
    pub fn note_any(&self) {
        if self.is_any.load(Ordering::SeqCst) {
            self.names.lock()[0] = Names { any: true, ..Names::default() };
        }
    }

    /// Starts a new interval. Returns the subscribers, and the keys that changed in the interval before the one that just ended.
    /// The delay ensures that reads which preceded a change are answered before the invalidation is sent.
    pub fn turn(&self, now_ms: u64) -> (Vec<Uuid>, Names) {
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, listener| listener.until_ms > now_ms);
        self.is_any.store(!listeners.is_empty(), Ordering::SeqCst);
        let mut names = self.names.lock();
        let [now, before] = &mut *names;
        let due = std::mem::replace(before, take(now));
        (listeners.keys().copied().collect(), due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_keys_are_reported_once_and_only_while_subscribed() {
        let (changes, node) = (Changes::default(), Uuid::from_u128(1));
        changes.note(b"before");
        changes.listen(node, 1000);
        let other = Database::numbered(3).unwrap().stored(&Bytes::from_static(b"b"));
        let scripts = Database::OF_SCRIPTS.stored(&Bytes::from_static(b"s"));
        [&b"a"[..], b"a", &other, &scripts].into_iter().for_each(|key| changes.note(key));
        assert_eq!(changes.turn(1500), (vec![node], Names::default()));
        changes.note(b"c");
        let told = |turn: (Vec<Uuid>, Names)| turn.1.keys.into_iter().collect::<std::collections::BTreeSet<_>>();
        assert!(told(changes.turn(2000)).into_iter().eq(["a", "b"]));
        assert!(told(changes.turn(2500)).into_iter().eq(["c"]));
        assert_eq!(changes.turn(1000 + LASTS_MS), (Vec::new(), Names::default()));
        changes.note(b"d");
        assert!(told(changes.turn(9000)).is_empty() && told(changes.turn(9000)).is_empty());
    }

    #[test]
    fn too_many_changed_keys_are_reported_as_any_key() {
        let changes = Changes::default();
        changes.listen(Uuid::nil(), 0);
        (0..=BYTES_MAX / NAME_BYTES).for_each(|number: usize| changes.note(&number.to_be_bytes()));
        changes.turn(0);
        let (_, names) = changes.turn(0);
        assert!(names.any && names.keys.is_empty());
    }
}
