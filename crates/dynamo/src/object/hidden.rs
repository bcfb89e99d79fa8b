//! *Hidden siblings*: live strings that Dynamo's get returns, but Redis's `GET` does not, because a concurrent
//! write has a later timestamp. The later write may be a deletion, or its value may have expired. A key can
//! therefore exist without being [visible](Object::visible).

use super::visible::is_collection;
use super::{Object, Payload, Value};

impl Object {
    /// Returns the hidden siblings, in no particular order. An overwrite that has lost is not among them.
    pub fn hidden_siblings(&self, now_ms: u64) -> impl Iterator<Item = &Value> {
        let winner = (self.sibling_count() > 1).then(|| self.winner()).flatten();
        let others =
            winner.map(|winner| self.current_siblings().filter(move |value| !std::ptr::eq(*value, winner)));
        others.into_iter().flatten().filter(move |value| is_live_string(value, now_ms))
    }

    /// Returns whether any front end can read a value at this time. At time zero, no value has expired. Unlike
    /// [`is_live_at`](Self::is_live_at), it ignores a collection that a later sibling hides, which no front end reads.
    #[must_use]
    pub fn exists_at(&self, now_ms: u64) -> bool {
        self.visible(now_ms).is_some() || self.hidden_siblings(now_ms).next().is_some()
    }

    /// Returns the values that a copy of the key needs, from the oldest to the newest: the hidden siblings, and then the visible string or
    /// a tombstone. Returns `None` if the visible value is all that clients can read.
    #[must_use]
    pub fn siblings_to_copy(&self, now_ms: u64) -> Option<Vec<Value>> {
        let mut values: Vec<Value> = self.hidden_siblings(now_ms).cloned().collect();
        let winner = self.winner().filter(|_| !values.is_empty())?;
        values.sort_by_key(|value| value.timestamp);
        values.push(match self.visible(now_ms) {
            Some(_) if self.is_collection(now_ms) => return None,
            Some(_) => self.incremented_string(now_ms).unwrap_or_else(|| winner.clone()),
            None => Value { payload: Payload::Tombstone, expires_at_ms: None, ..*winner },
        });
        Some(values)
    }
}

fn is_live_string(value: &Value, now_ms: u64) -> bool {
    value.is_live_at(now_ms) && matches!(&value.payload, Payload::Bytes(bytes) if !is_collection(bytes))
}

#[cfg(test)]
mod tests {
    use super::super::{Actor, Context, Kind, pack_tree};
    use super::*;
    use crate::hlc::Hlc;

    fn value(at: u64, payload: Payload) -> Value {
        Value { timestamp: Hlc(at), expires_at_ms: None, payload, is_overwrite: false }
    }

    fn string(at: u64) -> Value {
        value(at, Payload::Bytes(at.to_string().into()))
    }

    fn concurrent(values: &[Value]) -> Object {
        (0..).zip(values).fold(Object::default(), |object, (birth, value)| {
            object.put(Actor { incarnation: 1, birth }, &Context::default(), value.clone())
        })
    }

    #[test]
    fn value_outlives_a_later_deletion_or_expiry() {
        let (tombstone, expiring) = (value(3, Payload::Tombstone), Value { expires_at_ms: Some(10), ..string(3) });
        for newest in [tombstone.clone(), expiring] {
            let object = concurrent(&[newest, string(2), string(1)]);
            assert!(object.exists_at(10) && object.visible(10).is_none());
            assert_eq!(object.siblings_to_copy(10), Some(vec![string(1), string(2), tombstone.clone()]));
        }
    }

    #[test]
    fn lost_overwrites_and_collections_are_not_copied() {
        let overwrite = |value| Value { is_overwrite: true, ..value };
        let hash = |at| value(at, Payload::Bytes(pack_tree(Kind::Hash, &[])));
        for (values, exists) in [
            ([overwrite(string(1)), overwrite(value(2, Payload::Tombstone))], false),
            ([overwrite(string(1)), overwrite(string(2))], true),
            ([hash(1), value(2, Payload::Tombstone)], false),
            ([string(1), hash(2)], true),
        ] {
            let object = concurrent(&values);
            assert_eq!((object.exists_at(0), object.siblings_to_copy(0)), (exists, None), "{values:?}");
        }
    }
}
