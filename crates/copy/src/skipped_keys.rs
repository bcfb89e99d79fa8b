//! Tracks the keys of the source that the cluster currently lacks, because it cannot store them.

use annulus_backup::{LOGGED_KEYS_MAX, Skipped};
use annulus_redis::dataset::Key;
use std::collections::BTreeMap;

/// Maximum size of the tracked keys and their descriptions. It may be exceeded by one key.
const TRACKED_BYTES_MAX: usize = 16 << 20;

/// The skipped keys. A *pass* is a scan over all keys of the source.
#[derive(Default)]
pub struct SkippedKeys {
    /// The description of each key, and whether it has been skipped since the current pass started.
    tracked: BTreeMap<Key, (String, bool)>,
    tracked_bytes: usize,
    /// How often a key was skipped without being tracked, since the current pass started.
    untracked: u64,
    logged: u64,
}

impl SkippedKeys {
    /// Records that a key was skipped.
    pub fn insert(&mut self, key: Key, why: &str) {
        let was_tracked = self.remove(&key);
        let description = Skipped::describe(&key, why);
        if !was_tracked && self.logged < LOGGED_KEYS_MAX {
            self.logged += 1;
            tracing::warn!("skipped {description}");
        }
        if self.tracked_bytes < TRACKED_BYTES_MAX {
            self.tracked_bytes += key.name.len() + description.len();
            self.tracked.insert(key, (description, true));
        } else {
            self.untracked += 1;
        }
    }

    /// Records that a key was copied, or no longer exists. Returns whether it was tracked.
    pub fn remove(&mut self, key: &Key) -> bool {
        let Some((description, _)) = self.tracked.remove(key) else { return false };
        self.tracked_bytes -= key.name.len() + description.len();
        true
    }

    pub fn start_pass(&mut self) {
        self.tracked.values_mut().for_each(|(_, is_current)| *is_current = false);
        self.untracked = 0;
    }

    /// Forgets the keys that the pass has not found.
    pub fn finish_pass(&mut self) {
        self.tracked.retain(|_, (_, is_current)| *is_current);
        self.tracked_bytes = self.tracked.iter().map(|(key, (text, _))| key.name.len() + text.len()).sum();
    }

    /// Whether only another pass can show which keys are still skipped.
    pub fn needs_pass(&self) -> bool {
        self.tracked.is_empty() && self.untracked > 0
    }

    /// Summarizes these keys, and the skipped `libraries`.
    pub fn summary(&self, libraries: &[String]) -> Skipped {
        let count = (libraries.len() + self.tracked.len()) as u64 + self.untracked;
        Skipped::new(count, libraries.iter().chain(self.tracked.values().map(|(description, _)| description)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_beyond_the_limit_count_until_a_pass_no_longer_finds_them() {
        let key = |database| Key { database, name: vec![b'x'; TRACKED_BYTES_MAX].into() };
        let mut skipped = SkippedKeys::default();
        for database in [0, 0, 1] {
            skipped.insert(key(database), "too long");
        }
        assert_eq!((skipped.summary(&[]).count, skipped.needs_pass()), (2, false));
        skipped.remove(&key(0));
        assert_eq!((skipped.summary(&[]).count, skipped.needs_pass()), (1, true));
        for (found, expected) in [(Some(key(1)), 1), (None, 0)] {
            skipped.start_pass();
            found.into_iter().for_each(|key| skipped.insert(key, "too long"));
            skipped.finish_pass();
            assert_eq!((skipped.summary(&[]).count, skipped.needs_pass()), (expected, false));
        }
    }
}
