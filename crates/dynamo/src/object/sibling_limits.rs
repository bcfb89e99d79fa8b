//! The limits on the siblings of a key.
//!
//! Only the siblings that a get shows count: live values and deletions. Expired values stay in the object until a context covers them, so
//! a write to a key at its limits discards them.

use super::siblings::Object;
use super::{Payload, Value};

/// Allowance for the dot and the timestamp of a sibling, in bytes.
const OVERHEAD_BYTES: usize = 32;

/// How far a coordinator lets the siblings of a key grow. Concurrent coordinators can exceed the limits together.
#[derive(Clone, Copy, Debug)]
pub struct SiblingLimits {
    /// Maximum number of siblings.
    pub count_max: usize,
    /// Maximum total size of the siblings, unless there is only one.
    pub bytes_max: usize,
}

/// The number of some siblings, and their total size.
#[derive(Clone, Copy, Debug)]
struct Size {
    count: usize,
    bytes: usize,
}

impl SiblingLimits {
    /// Returns whether an object would store more than the limits allow if it got another sibling.
    #[must_use]
    pub fn are_reached(self, object: &Object, added: &Payload) -> bool {
        let stored = Size::of(object.siblings().map(|(_, value)| &value.payload).chain([added]));
        stored.count > self.count_max || stored.bytes > self.bytes_max
    }

    /// Checks that a put, which changes `before` to `after`, stays within the limits. If `before` already exceeds
    /// a limit, the put must not exceed it further. A put that merges siblings is exempt from the size limit.
    ///
    /// # Errors
    /// Fails with the number of siblings that a get shows.
    pub fn check_put(self, before: &Object, after: &Object, now_ms: u64) -> Result<(), usize> {
        let [before, after] = [before, after].map(|object| Size::shown(object, now_ms));
        let are_too_many = after.count > self.count_max.max(before.count);
        let is_merge = after.count == 1 || after.count < before.count;
        let are_too_large = !is_merge && after.bytes > self.bytes_max.max(before.bytes);
        if are_too_many || are_too_large { Err(before.count) } else { Ok(()) }
    }
}

impl Size {
    fn of<'a>(payloads: impl Iterator<Item = &'a Payload>) -> Self {
        payloads.fold(Self { count: 0, bytes: 0 }, |size, payload| {
            let value_bytes = if let Payload::Bytes(value) = payload { value.len() } else { 0 };
            Self { count: size.count + 1, bytes: size.bytes + value_bytes + OVERHEAD_BYTES }
        })
    }

    fn shown(object: &Object, now_ms: u64) -> Self {
        let shown = object.current_siblings().filter(|value| !value.has_expired_at(now_ms));
        Self::of(shown.map(|value| &value.payload))
    }
}

impl Object {
    /// Discards the siblings that must make room for a write of `added`: expired values and, for a deletion, earlier deletions.
    /// Overwrites stay, because they may hide values that only other replicas have.
    #[must_use]
    pub fn with_room_for(mut self, added: &Payload, now_ms: u64) -> Self {
        let is_obsolete = |value: &Value| {
            let is_repeated_deletion = *added == Payload::Tombstone && value.payload == Payload::Tombstone;
            !value.is_overwrite && (value.has_expired_at(now_ms) || is_repeated_deletion)
        };
        for entry in &mut self.entries {
            // An entry can lose only its oldest values.
            while entry.values.last().is_some_and(is_obsolete) {
                entry.values.pop();
            }
        }
        self
    }
}
