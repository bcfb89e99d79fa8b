//! The keys that the clients of this node watch.
//!
//! The tombstone of a watched key is the only evidence that the key was created and deleted since `WATCH`. Garbage collection needs
//! the consent of every node, and this node withholds it for these keys.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of clients that watch each stored key. The clients' memory limit bounds it.
#[derive(Debug, Default)]
pub struct Watchers(Mutex<HashMap<Bytes, usize>>);

/// Counts one client as a watcher of a key, until it is dropped.
#[derive(Debug)]
pub struct Watcher {
    watchers: Arc<Watchers>,
    key: Bytes,
}

impl Watchers {
    /// Whether a client watches this stored key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.lock().contains_key(key)
    }

    /// Adds a watcher of a stored key.
    pub fn watch(self: Arc<Self>, key: Bytes) -> Watcher {
        *self.0.lock().entry(key.clone()).or_default() += 1;
        Watcher { watchers: self, key }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut counts = self.watchers.0.lock();
        match counts.get_mut(&self.key) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(counts.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_watched_until_its_last_watcher_leaves() {
        let watchers = Arc::<Watchers>::default();
        let [first, second] = [(); 2].map(|()| watchers.clone().watch(Bytes::from_static(b"key")));
        drop(first);
        assert!(watchers.contains(b"key") && !watchers.contains(b"other"));
        drop(second);
        assert!(watchers.0.lock().is_empty());
    }
}
