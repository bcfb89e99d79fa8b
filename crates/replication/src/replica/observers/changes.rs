//! Collects the keys that change on this node, for client-side caching in broadcast mode (`CLIENT TRACKING ON BCAST`).
//!
//! A node that has such clients subscribes here. At a fixed interval, the tracking service calls [`ChangeTracker::rotate`] and sends
//! each subscriber a *report* of the changed keys. The subscriber then sends invalidations to its clients.

use annulus_store::database::Database;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use uuid::Uuid;

/// How long a node's subscription lasts unless it is renewed.
const SUBSCRIPTION_TTL_MS: u64 = 5_000;
/// Maximum size of the keys that are buffered in one interval.
const BYTES_MAX: usize = 8 << 20;
/// Memory overhead of each buffered key.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The keys that have changed recently. They are collected only while a node is subscribed.
#[derive(Default)]
pub struct ChangeTracker {
    /// The nodes that receive reports, by node ID.
    subscribers: Mutex<BTreeMap<Uuid, Subscriber>>,
    /// Whether there are any subscribers. Lets writes skip the locks, since writes are frequent and subscribers are rare.
    has_subscribers: AtomicBool,
    /// The keys that changed in the current interval and in the previous one.
    changed: Mutex<[ChangedKeys; 2]>,
}

#[derive(Default)]
struct Subscriber {
    /// When the subscription expires, in Unix milliseconds.
    until_ms: u64,
    /// Whether a report to this subscriber may have been lost. If so, its next report invalidates all keys, which clears the flag.
    has_gap: bool,
}

/// A set of changed keys, without the database prefix that they have in storage.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// The keys that have changed.
    pub keys: HashSet<Bytes>,
    /// The memory that `keys` uses.
    bytes: usize,
    /// Whether all keys must be treated as changed, for example because there were too many to list.
    pub any: bool,
}

impl ChangeTracker {
    /// Starts or renews the subscription of a node. Returns `false` if reports to it were [lost](Self::mark_gap).
    pub fn subscribe(&self, node: Uuid, now_ms: u64) -> bool {
        let mut subscribers = self.subscribers.lock();
        let subscriber = subscribers.entry(node).or_default();
        subscriber.until_ms = now_ms + SUBSCRIPTION_TTL_MS;
        self.has_subscribers.store(true, Ordering::SeqCst);
        !subscriber.has_gap
    }

    /// Records that a report to a node may have been lost.
    pub fn mark_gap(&self, node: Uuid) {
        self.subscribers.lock().entry(node).and_modify(|subscriber| subscriber.has_gap = true);
    }

    /// Returns and clears a node's gap flag. If it was set, the caller must report that any key may have changed.
    pub fn take_gap(&self, node: Uuid) -> bool {
        self.subscribers.lock().get_mut(&node).is_some_and(|subscriber| take(&mut subscriber.has_gap))
    }

    /// Records that a key has changed. `stored_key` includes the database prefix. Keys of internal databases are ignored.
    pub fn record(&self, stored_key: &[u8]) {
        if !self.has_subscribers.load(Ordering::SeqCst) || !Database::of_key(stored_key).is_client_database() {
            return;
        }
        let key = Bytes::copy_from_slice(stored_key);
        let mut changed = self.changed.lock();
        let [current, _] = &mut *changed;
        if current.bytes > BYTES_MAX {
            *current = ChangedKeys { any: true, ..ChangedKeys::default() };
        }
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        if !current.any && current.keys.insert(key) {
            current.bytes += bytes;
        }
    }

    /// Records that any key may have changed.
    pub(crate) fn record_any(&self) {
        if self.has_subscribers.load(Ordering::SeqCst) {
            self.changed.lock()[0] = ChangedKeys { any: true, ..ChangedKeys::default() };
        }
    }

    /// Starts a new interval. Returns the subscribers, and the changed keys that are due to be reported.
    ///
    /// Keys are reported one interval late, so that in-flight replies with the old value reach the client first. If the invalidation
    /// overtook such a reply, the client would cache the old value and keep it.
    pub fn rotate(&self, now_ms: u64) -> (Vec<Uuid>, ChangedKeys) {
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|_, subscriber| subscriber.until_ms > now_ms);
        self.has_subscribers.store(!subscribers.is_empty(), Ordering::SeqCst);
        let mut changed = self.changed.lock();
        let [current, previous] = &mut *changed;
        let due = std::mem::replace(previous, take(current));
        (subscribers.keys().copied().collect(), due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_keys_are_reported_once_and_only_while_subscribed() {
        let (changes, node) = (ChangeTracker::default(), Uuid::from_u128(1));
        changes.record(b"before");
        changes.subscribe(node, 1000);
        let key_in_database_3 = Database::from_number(3).unwrap().stored_key(&Bytes::from_static(b"b"));
        let internal_key = Database::SCRIPTS.stored_key(&Bytes::from_static(b"s"));
        [&b"a"[..], b"a", &key_in_database_3, &internal_key].into_iter().for_each(|key| changes.record(key));
        assert_eq!(changes.rotate(1500), (vec![node], ChangedKeys::default()));
        changes.record(b"c");
        let reported = |report: (Vec<Uuid>, ChangedKeys)| {
            report.1.keys.into_iter().collect::<std::collections::BTreeSet<_>>()
        };
        assert!(reported(changes.rotate(2000)).into_iter().eq([Bytes::from("a"), key_in_database_3]));
        assert!(reported(changes.rotate(2500)).into_iter().eq(["c"]));
        assert_eq!(changes.rotate(1000 + SUBSCRIPTION_TTL_MS), (Vec::new(), ChangedKeys::default()));
        changes.record(b"d");
        assert!(reported(changes.rotate(9000)).is_empty() && reported(changes.rotate(9000)).is_empty());
    }

    #[test]
    fn too_many_changed_keys_are_reported_as_any_key() {
        let changes = ChangeTracker::default();
        let now_ms = 0;
        changes.subscribe(Uuid::nil(), now_ms);
        (0..=BYTES_MAX / KEY_OVERHEAD_BYTES).for_each(|number: usize| changes.record(&number.to_be_bytes()));
        changes.rotate(now_ms);
        let (_, changed) = changes.rotate(now_ms);
        assert!(changed.any && changed.keys.is_empty());
    }
}
