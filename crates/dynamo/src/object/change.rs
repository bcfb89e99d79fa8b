//! Read-modify-write operations, each executed as a transaction on a single key.

use super::siblings::Object;
use super::visible::{Kind, Visible, pack_string, parse_decimal};
use super::{Actor, Payload, Value};
use crate::hlc::Hlc;
use bytes::{Bytes, BytesMut};

/// A read-modify-write operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Increments a counter; a missing key counts as zero. Returns the new value.
    Increment {
        /// The increment.
        by: i64,
    },
    /// Adds members to a set in the format of data level 1. Returns the number of new members. Only the previous release sends this,
    /// for its index of scripts.
    AddMembers(Vec<Bytes>),
    /// Changes the key's expiry. If `read` is set, returns the key's string. Otherwise, returns 1 if the expiry was changed.
    Expire {
        /// The new expiry, in milliseconds since 1970; `None` means never. A time in the past deletes the key.
        at_ms: Option<u64>,
        /// The condition on the current expiry.
        only: ExpiryCondition,
        /// Whether to return the string. If set, keys of other types are refused.
        read: bool,
    },
    /// Writes a string or deletes the key.
    Replace {
        /// The new string, or `None` to delete the key.
        bytes: Option<Bytes>,
        /// The expiry of the new string.
        expiry: Expiry,
        /// The condition on the current value.
        only: Condition,
        /// Whether to return the previous string. If set, keys of other types are refused.
        read: bool,
    },
    /// Appends to a string. Returns the new length.
    Append(Bytes),
    /// Overwrites part of a string, padding it with zero bytes up to the offset. Returns the new length.
    SetRange {
        /// The offset of the first byte to overwrite.
        offset: u64,
        /// The bytes to write.
        bytes: Bytes,
    },
}

/// The expiry of a string that is being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// In milliseconds since 1970; `None` means never.
    At(Option<u64>),
    /// Keep the key's current expiry, like `KEEPTTL`.
    Keep,
}

/// The precondition for writing a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No precondition.
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists, with any type.
    Present,
    /// The key holds exactly this string.
    Equal(Bytes),
    /// The key is missing or holds a different string.
    Different(Bytes),
}

/// The precondition for changing an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryCondition {
    /// No precondition.
    Always,
    /// The key has no expiry.
    Absent,
    /// The key has an expiry, and the new one satisfies these constraints.
    Present {
        /// The new expiry must be later.
        later: bool,
        /// The new expiry must be earlier.
        earlier: bool,
    },
    /// The new expiry is later. No expiry counts as infinitely late.
    Later,
    /// The new expiry is earlier. No expiry counts as infinitely late.
    Earlier,
}

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A number whose meaning depends on the change.
    Number(i64),
    /// The result of `Change::Replace`, or of `Change::Expire` with `read` set.
    Replaced {
        /// Whether the change was applied. Also `true` for a plain write that was discarded because the key has a newer value.
        done: bool,
        /// Whether the key existed.
        existed: bool,
        /// The previous string, if it was requested.
        before: Option<Bytes>,
    },
    /// Nothing was written, for this reason.
    Refused(Refusal),
}

/// The reason why a change cannot be applied to the current value. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The key holds another type.
    #[error("the key holds a different type of value")]
    WrongKind,
    /// The value to increment is not an integer.
    #[error("the value is not an integer or out of range")]
    NotInteger,
    /// The result would overflow.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The object would exceed the size limit.
    #[error("the object would have {bytes} bytes; the limit is {bytes_max}")]
    TooLarge {
        /// The size that the object would have.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
}

/// The context of a write: its actor and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteContext {
    /// The writer's identity in the object's version vector. See [`Object::put`].
    pub actor: Actor,
    /// Later than [`Object::max_timestamp`], and not before `now_ms`.
    pub timestamp: Hlc,
    /// The current time for deciding what has expired, in milliseconds since 1970.
    pub now_ms: u64,
}

impl WriteContext {
    /// Returns the value with which this write overwrites a key.
    #[must_use]
    pub fn value(self, payload: Payload, expires_at_ms: Option<u64>) -> Value {
        Value { timestamp: self.timestamp, expires_at_ms, payload, is_overwrite: true }
    }
}

impl Change {
    /// Returns the size to check against the limit for values: the end offset for `SetRange`, and otherwise the size of the payload.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Increment { .. } | Self::Expire { .. } => 0,
            Self::AddMembers(names) => names.iter().map(Bytes::len).sum(),
            Self::Replace { bytes, .. } => bytes.as_ref().map_or(0, Bytes::len),
            Self::Append(bytes) => bytes.len(),
            Self::SetRange { bytes, .. } if bytes.is_empty() => 0,
            Self::SetRange { offset, bytes } => {
                usize::try_from(*offset).unwrap_or(usize::MAX).saturating_add(bytes.len())
            }
        }
    }
}

impl Object {
    /// Applies a change, and returns the new object and the outcome. The object is `None` if there is nothing to store.
    ///
    /// As with [`put`](Object::put), only the node of `write.actor` may call this, and only on the newest version of the object.
    #[must_use]
    pub fn change(&self, change: &Change, write: WriteContext) -> (Option<Self>, Outcome) {
        match self.try_change(change, write) {
            Ok(changed) => changed,
            Err(refusal) => (None, Outcome::Refused(refusal)),
        }
    }

    fn try_change(&self, change: &Change, write: WriteContext) -> Result<(Option<Self>, Outcome), Refusal> {
        match change {
            Change::Increment { by: delta } => self.increment(*delta, write),
            Change::AddMembers(members) => self.add_members(members, write),
            Change::Expire { at_ms, only, read } => self.expire(*at_ms, *only, *read, write),
            Change::Replace { bytes, expiry, only, read } => {
                self.replace(bytes.as_ref(), *expiry, only, *read, write)
            }
            Change::Append(bytes) => {
                let before = self.current_string(write.now_ms)?;
                if bytes.is_empty() {
                    return Ok((None, Outcome::Number(length(&before))));
                }
                self.overwrite_string([&before[..], bytes].concat(), write)
            }
            Change::SetRange { offset, bytes } => {
                let before = self.current_string(write.now_ms)?;
                if bytes.is_empty() {
                    return Ok((None, Outcome::Number(length(&before))));
                }
                let mut after = BytesMut::from(&before[..]);
                let start = usize::try_from(*offset).unwrap_or(usize::MAX);
                let end = start.saturating_add(bytes.len());
                if after.len() < end {
                    after.resize(end, 0);
                }
                after[start..end].copy_from_slice(bytes);
                self.overwrite_string(after.to_vec(), write)
            }
        }
    }

    /// Returns the visible string, if any. Fails if the key has another type.
    fn visible_string(&self, now_ms: u64) -> Result<Option<Visible<'_>>, Refusal> {
        match self.visible(now_ms) {
            Some(visible) if visible.kind != Kind::String => Err(Refusal::WrongKind),
            visible => Ok(visible),
        }
    }

    fn current_string(&self, now_ms: u64) -> Result<Bytes, Refusal> {
        Ok(self.visible_string(now_ms)?.map(|visible| visible.string()).unwrap_or_default())
    }

    /// Overwrites the string, keeping its expiry.
    fn overwrite_string(&self, bytes: Vec<u8>, write: WriteContext) -> Result<(Option<Self>, Outcome), Refusal> {
        let expires_at_ms = self.visible(write.now_ms).and_then(|visible| visible.expires_at_ms);
        let bytes = Bytes::from(bytes);
        let new_length = length(&bytes);
        let payload = Payload::Bytes(pack_string(bytes));
        let value = write.value(payload, expires_at_ms);
        Ok((Some(self.overwrite(write.actor, value)), Outcome::Number(new_length)))
    }

    fn increment(&self, delta: i64, write: WriteContext) -> Result<(Option<Self>, Outcome), Refusal> {
        let before = self.visible_string(write.now_ms)?;
        let before =
            before.map_or(Some(0), |visible| parse_decimal(&visible.string())).ok_or(Refusal::NotInteger)?;
        let after = before.checked_add(delta).ok_or(Refusal::Overflow)?;
        let (object, _) = self.overwrite_string(after.to_string().into_bytes(), write)?;
        Ok((object, Outcome::Number(after)))
    }

    fn expire(
        &self,
        at_ms: Option<u64>,
        condition: ExpiryCondition,
        returns_string: bool,
        write: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let visible = if returns_string { self.visible_string(write.now_ms)? } else { self.visible(write.now_ms) };
        let outcome = |changed: bool| match (returns_string, &visible) {
            (false, _) => Outcome::Number(i64::from(changed)),
            (true, visible) => Outcome::Replaced {
                done: changed,
                existed: visible.is_some(),
                before: visible.map(|visible| visible.string()),
            },
        };
        let Some(visible) = visible else { return Ok((None, outcome(false))) };
        let is_unchanged = at_ms.is_none() && visible.expires_at_ms.is_none();
        if is_unchanged || !condition.allows(visible.expires_at_ms, at_ms) {
            return Ok((None, outcome(false)));
        }
        if at_ms.is_some_and(|at_ms| at_ms <= write.now_ms) {
            let value = write.value(Payload::Tombstone, None);
            return Ok((Some(self.overwrite(write.actor, value)), outcome(true)));
        }
        if !visible.is_single_value {
            return Ok((Some(self.expire_cells(visible.kind, at_ms, write)), outcome(true)));
        }
        let mut object = self.prepare_update(Kind::String, write.now_ms);
        // Keep the value's original timestamp, so that a concurrent write is later and wins. The tallies that were added to the
        // value still apply.
        let base = self.winner().filter(|value| value.is_live_at(write.now_ms));
        let value = match base {
            Some(base) => Value { expires_at_ms: at_ms, ..base.clone() },
            // The counter consists only of tallies. Add a zero value to carry the expiry.
            None => Value {
                timestamp: object.replaced_at,
                ..write.value(Payload::Bytes(Bytes::from_static(b"0")), at_ms)
            },
        };
        // No client has merged the other siblings, so they stay, and get the same expiry.
        let is_other = |other: &&Value| other.is_live_at(write.now_ms) && base.is_some_and(|base| base != *other);
        let others = self.current_siblings().filter(is_other);
        let mut values: Vec<_> = others.map(|other| Value { expires_at_ms: at_ms, ..other.clone() }).collect();
        values.push(value);
        values.sort_by_key(|value| value.timestamp);
        for entry in &mut object.entries {
            entry.values.clear();
        }
        for value in values {
            object.record_event(write.actor, write.timestamp).values.insert(0, value);
        }
        Ok((Some(object), outcome(true)))
    }

    fn replace(
        &self,
        bytes: Option<&Bytes>,
        expiry: Expiry,
        condition: &Condition,
        returns_string: bool,
        write: WriteContext,
    ) -> Result<(Option<Self>, Outcome), Refusal> {
        let needs_string = returns_string || matches!(condition, Condition::Equal(_) | Condition::Different(_));
        let visible = if needs_string { self.visible_string(write.now_ms)? } else { self.visible(write.now_ms) };
        let before = visible.filter(|visible| visible.kind == Kind::String).map(|visible| visible.string());
        let done = match condition {
            // A plain delete writes a tombstone even if the key is missing, because an unreachable replica may have a value.
            // Only a delete that returns the previous string skips a missing key.
            Condition::Always => bytes.is_some() || visible.is_some() || !returns_string,
            Condition::Absent => visible.is_none(),
            Condition::Present => visible.is_some(),
            Condition::Equal(expected) => before.as_ref() == Some(expected),
            Condition::Different(rejected) => before.as_ref() != Some(rejected),
        };
        let existed = visible.is_some();
        let outcome = Outcome::Replaced { done, existed, before: before.filter(|_| returns_string) };
        if !done {
            return Ok((None, outcome));
        }
        let expires_at_ms = match expiry {
            Expiry::At(at_ms) => at_ms,
            Expiry::Keep => visible.and_then(|visible| visible.expires_at_ms),
        };
        let value = match bytes {
            Some(bytes) => write.value(Payload::Bytes(pack_string(bytes.clone())), expires_at_ms),
            None => write.value(Payload::Tombstone, None),
        };
        Ok((Some(self.overwrite(write.actor, value)), outcome))
    }
}

impl ExpiryCondition {
    /// Returns whether the expiry `before_ms` may be replaced by `after_ms`.
    #[must_use]
    pub fn allows(self, before_ms: Option<u64>, after_ms: Option<u64>) -> bool {
        let (before, after) = (before_ms.unwrap_or(u64::MAX), after_ms.unwrap_or(u64::MAX));
        match self {
            Self::Always => true,
            Self::Absent => before_ms.is_none(),
            Self::Present { later, earlier } => {
                before_ms.is_some() && (!later || after > before) && (!earlier || after < before)
            }
            Self::Later => after > before,
            Self::Earlier => after < before,
        }
    }
}

fn length(bytes: &Bytes) -> i64 {
    i64::try_from(bytes.len()).unwrap_or(i64::MAX)
}
