//! Hashes the state of a key, so that a transaction can check that a watched key is unchanged.
//!
//! An `Object` is everything that is stored for a key, including version metadata and tombstones. Its *visible* value is what a
//! client reads at the time `now_ms`. A deleted or expired key has no visible value.

use super::messages::WatchedKey;
use crate::collections::Head;
use bytes::Bytes;
use dynamo::object::Object;
use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const NO_TIMESTAMP: u64 = 0;

impl WatchedKey {
    /// Records the state of a key for `WATCH`.
    ///
    /// Each write of a missing key changes its version vector *and* advances its timestamp. A flush only advances the timestamp. Another
    /// claim, and a garbage collection that was already in progress, only change the vector.
    /// [`Watchers`](crate::watchers::Watchers) prevents later collections.
    pub(crate) fn of(key: Bytes, object: &Object, now_ms: u64) -> Self {
        let is_missing = object.visible(now_ms).is_none();
        let watched = Self { key, missing_since: is_missing.then(|| timestamp_of(object)), state: 0 };
        Self { state: watched.hash(object, now_ms), ..watched }
    }

    /// Records that the writes in another copy of a missing key do not count as changes, unless they make the key exist.
    pub(crate) fn ignore_writes_in(&mut self, copy: &Object) {
        self.missing_since = self.missing_since.map(|since| since.max(timestamp_of(copy)));
    }

    /// Whether `object`, the key's current object, is in the expected state.
    pub(crate) fn is_unchanged(&self, object: &Object, now_ms: u64) -> bool {
        let is_missing_since = |since| timestamp_of(object) <= since && object.visible(now_ms).is_none();
        self.missing_since.is_some_and(is_missing_since) || self.hash(object, now_ms) == self.state
    }

    fn hash(&self, object: &Object, now_ms: u64) -> u64 {
        if self.missing_since.is_some() { xxh3_64(&object.context().encode()) } else { state_hash(object, now_ms) }
    }
}

/// Hashes the state of a key: its visible value and latest timestamp. Ignores the metadata of earlier deletions, because replicas
/// garbage-collect that metadata at different times.
pub(crate) fn state_hash(object: &Object, now_ms: u64) -> u64 {
    let mut hash = Xxh3::new();
    let mut add = |part: &[u8]| {
        hash.update(&part.len().to_le_bytes());
        hash.update(part);
    };
    add(&timestamp_of(object).to_le_bytes());
    let Some(visible) = object.visible(now_ms) else { return hash.digest() };
    add(&[visible.kind as u8]);
    add(&visible.expires_at_ms.unwrap_or(0).to_le_bytes());
    // At most one of the next four accessors returns anything. `packed` is for a collection that is encoded as a single value.
    // `members` and `fields` are for a set or hash whose elements are stored individually.
    add(&visible.string());
    add(&visible.packed());
    visible.members().for_each(|member| add(member));
    visible.fields().for_each(|(name, value)| {
        add(name);
        add(&value);
    });
    hash.digest()
}

/// Like [`state_hash`], but it does not change when a sweep deletes expired fields.
pub(crate) fn written_state_hash(object: &Object, now_ms: u64) -> u64 {
    let head = object.visible(now_ms).and_then(|visible| Head::decode(visible.encoded_head()?).ok());
    let swept_from = head.and_then(|head| head.swept_from);
    swept_from.map_or_else(|| state_hash(object, now_ms), |swept_from| swept_from ^ expiry_of(object, now_ms))
}

/// Returns the [`Head::swept_from`] that preserves a [`written_state_hash`]. It is combined with the key's expiry time, because
/// `EXPIRE` does not change the head.
pub(crate) fn swept_from(object: &Object, now_ms: u64) -> u64 {
    written_state_hash(object, now_ms) ^ expiry_of(object, now_ms)
}

fn expiry_of(object: &Object, now_ms: u64) -> u64 {
    object.visible(now_ms).and_then(|visible| visible.expires_at_ms).unwrap_or(0)
}

fn timestamp_of(object: &Object) -> u64 {
    object.max_timestamp().map_or(NO_TIMESTAMP, |timestamp| timestamp.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Payload, Value};

    #[test]
    fn claim_and_flush_change_a_watched_key_only_if_it_has_been_written() {
        let (leader, replica) = (Actor { incarnation: 1 << 62, birth: 1 }, Actor { incarnation: 1, birth: 1 });
        let watch = |object: &Object| WatchedKey::of(Bytes::new(), object, 0);
        let value = Value {
            timestamp: Hlc::from_wall(2),
            expires_at_ms: None,
            payload: Payload::Bytes("x".into()),
            is_overwrite: false,
        };
        let missing = Object::default().claimed(leader, Hlc::from_wall(1));
        assert_eq!(Object::decode(missing.encode()), Ok(missing.clone()));
        let claimed_again = missing.clone().claimed(leader, Hlc::from_wall(2));
        assert!(missing.is_transactional() && claimed_again != missing);
        assert!(watch(&missing).is_unchanged(&claimed_again, 0));
        let flush = Hlc::from_wall(3);
        assert!(watch(&missing).is_unchanged(&missing.clone().flushed(flush), 0));
        assert!(!watch(&missing).is_unchanged(&missing.overwrite(replica, value.clone()).flushed(flush), 0));
        let live = Object::default().overwrite(replica, value);
        assert!(watch(&live).is_unchanged(&live.clone().claimed(leader, flush), 0));
        assert!(!watch(&live).is_unchanged(&live.clone().flushed(flush), 0));
    }

    #[test]
    fn state_hash_ignores_superseded_tombstones() {
        // Each write has its own actor (writer ID), so that a merge keeps both writes as siblings.
        let written = |time, payload| {
            let value =
                Value { timestamp: Hlc::from_wall(time), expires_at_ms: None, payload, is_overwrite: false };
            Object::default().overwrite(Actor { incarnation: 1, birth: time }, value)
        };
        let (deleted, live) =
            (written(1, Payload::Tombstone), written(2, Payload::Bytes(Bytes::from_static(b"x"))));
        let now_ms = 0;
        let both = deleted.merge(&live);
        assert_ne!(both, live);
        assert_eq!(state_hash(&both, now_ms), state_hash(&live, now_ms));
        let rewritten = written(3, Payload::Bytes(Bytes::from_static(b"x")));
        assert_ne!(
            state_hash(&rewritten, now_ms),
            state_hash(&live, now_ms),
            "rewriting the same value counts as a change"
        );
    }
}
