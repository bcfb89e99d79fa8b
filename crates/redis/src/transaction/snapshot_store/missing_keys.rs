//! Records the keys that a transaction accesses although its snapshot lacks them. An empty object, the *placeholder*, stands in for
//! each of them.

use super::flush::emptied;
use super::{ProgramEffects, SnapshotStore, State};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::slot;
use std::mem::take;

/// Maximum number of missing keys that one run can discover. A run that has read more keys than this can discover
/// as many as it has read. The number of runs is therefore logarithmic in the number of keys.
const MISSING_KEYS_MAX: usize = 1000;

impl SnapshotStore {
    /// Executes a command [atomically](Self::atomically). The command may access keys that the snapshot lacks. If
    /// the snapshot can wait for these keys to be read, the command is rolled back and executed again with them.
    pub(crate) fn execute<T>(
        &self,
        mut command: impl FnMut() -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let checkpoint = self.0.state.lock().checkpoint();
        loop {
            let result = self.atomically(&mut command);
            let mut state = self.0.state.lock();
            if state.effects.missing.is_empty() || !state.snapshot.wait_for(&state.effects.missing) {
                return result;
            }
            state.undo(&checkpoint);
            state.remove_placeholders();
        }
    }

    /// Returns how many keys and listings the transaction has needed but not found. If there are any, it must run again.
    pub(crate) fn missing_count(&self) -> usize {
        self.0.state.lock().effects.missing_count()
    }

    /// Whether this run has discovered as many keys as it may.
    pub(crate) fn is_discovery_full(&self) -> bool {
        self.0.state.lock().is_discovery_full()
    }

    /// Returns whether a command has accessed a placeholder since the last call. If so, its reply is meaningless.
    pub(crate) fn take_used_placeholder(&self) -> bool {
        take(&mut self.0.state.lock().has_used_placeholder)
    }
}

impl ProgramEffects {
    pub(super) fn missing_count(&self) -> usize {
        self.missing.len() + self.other_slot_keys.len() + self.missing_listings.len()
    }
}

impl State {
    /// Returns the object of a key, or a placeholder.
    pub(super) fn object(&mut self, key: &Bytes) -> &Object {
        if !self.objects.contains_key(key) {
            let object = self.snapshot.get(key).unwrap_or_else(|| {
                self.record_missing(key);
                Object::default()
            });
            let object = if self.has_flushed(key) { emptied(object) } else { object };
            self.objects.insert(key.clone(), object);
        }
        self.has_used_placeholder |= self.unread.contains(key);
        &self.objects[key]
    }

    /// Records a key that must be read before the transaction is retried.
    pub(super) fn record_missing(&mut self, key: &Bytes) {
        let is_full = self.is_discovery_full();
        self.unread.insert(key.clone());
        if is_full {
            return;
        }
        let effects = &mut self.effects;
        let is_same_slot = self.multi_slot || *self.slot.get_or_insert_with(|| slot(key)) == slot(key);
        // A key of another slot makes this a multi-slot transaction. A speculative access must not cause that, so such a key is
        // ignored if keys of this slot or listings are already missing.
        if !effects.other_slot_keys.is_empty() || (!is_same_slot && effects.missing_count() == 0) {
            effects.other_slot_keys.push(key.clone());
        } else if is_same_slot {
            effects.missing.push(key.clone());
        }
    }

    /// Makes the next access to each missing key look it up in the snapshot again.
    fn remove_placeholders(&mut self) {
        for key in take(&mut self.unread) {
            self.objects.remove(&key);
        }
        self.effects.missing.clear();
        self.has_used_placeholder = false;
    }

    fn is_discovery_full(&self) -> bool {
        let read_keys = self.objects.len().saturating_sub(self.unread.len());
        self.effects.missing_count() >= MISSING_KEYS_MAX.max(read_keys)
    }
}
