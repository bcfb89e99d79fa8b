//! Objects: the state that a replica stores under a key, as a dotted version vector set.
//!
//! Every write is an event, identified by a [`Dot`]: the [`Actor`] that issued it, and a counter. An object records the events
//! that it has seen, as the highest counter of each actor. It also keeps the values that have not been replaced, its *siblings*.
//! A write carries the [`Context`] (version vector) of the client's last read, and replaces exactly the values that
//! the context covers. The siblings are therefore exactly the concurrent writes. Merging replicas in any order, any number of
//! times, gives the same object.
//!
//! [`Object::show`] returns the siblings and their context. [`Object::visible`] returns the one value that Redis commands see, and
//! [`Object::change`] modifies it. An object from an old data level can also hold counter increments, set members and hash fields
//! outside its siblings: see the module `old`.
//!
//! * Preguiça, Baquero, Almeida, Fonte, Gonçalves, "Dotted Version Vectors: Efficient Causality Tracking for Distributed
//!   Key-Value Stores" (2012): keeps the dot separate from the version vector. Concurrent writes through one server can then be
//!   distinguished without a vector entry for each client.
//! * Almeida, Baquero, Gonçalves, Preguiça, Fonte, "Scalable and Accurate Causality Tracking for Eventually Consistent Stores"
//!   (DAIS 2014): the compact set for all siblings of a key, which is used here.
//! * Riak's issue kv679: if a node forgets a key and restarts its counter, it reissues dots that other replicas have seen. Those
//!   replicas then discard its new writes. The [`birth`](Actor::birth) of an actor prevents this.

mod change;
mod change_codec;
mod codec;
mod context;
mod hidden;
mod old;
mod prune;
mod shown;
mod sibling_limits;
mod siblings;
mod visible;

pub use change::{Change, Condition, Expiry, ExpiryCondition, Outcome, Refusal, WriteContext};
pub use codec::CodecError;
pub(crate) use codec::{Reader, VERSION, put_actor, put_bytes, put_varint};
pub use context::{Context, ContextError};
pub use shown::Shown;
pub use sibling_limits::SiblingLimits;
pub use siblings::Object;
pub use visible::{
    FieldExpiry, Kind, Visible, pack_expiring_hash, pack_string, pack_tree, packed, strip_marker, unpack_tree,
};

use crate::hlc::Hlc;
use bytes::Bytes;

/// A bit that is zero in the low half of every incarnation.
const BLIND_BIT: u64 = 1 << 62;

/// The issuer of dots for one key: an entry in that key's version vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor {
    /// The low 64 bits of the node's incarnation. A transaction actor has their complement, and a blind one has bit 62 set.
    pub incarnation: u64,
    /// A number that the incarnation never reuses, like Riak's per-key actor epoch. An actor's counter must never restart, so a
    /// node takes a new number whenever it cannot trust its counter for a key: at its first write to the key, at its first write
    /// after a restart that may have lost writes, and at its first write after it dropped the key's partition.
    pub birth: u64,
}

impl Actor {
    /// Returns the actor for a node's transactions. Its incarnation is complemented, so that plain writes never use this actor. A
    /// plain write sees only the local copy of a key, so with a shared actor it could reissue a dot that a transaction has already
    /// stored on other replicas.
    #[must_use]
    pub fn for_transactions(incarnation: u64, birth: u64) -> Self {
        Self { incarnation: !incarnation, birth }
    }

    /// Returns the actor for a *blind overwrite*: one whose coordinator has no copy of the key, because no replica is reachable.
    #[must_use]
    pub fn blind(self) -> Self {
        Self { incarnation: self.incarnation | BLIND_BIT, ..self }
    }

    /// Returns whether this is the actor of a [blind overwrite](Self::blind).
    #[must_use]
    pub fn is_blind(self) -> bool {
        self.incarnation >> 62 == 0b11
    }

    /// Identifies the actor's node: returns `incarnation`, without the mark of a transaction or a blind overwrite.
    #[must_use]
    pub fn node(self) -> u64 {
        if self.is_transactional() { !self.incarnation } else { self.incarnation & !BLIND_BIT }
    }

    /// Returns whether this is a transaction actor. The low 64 bits of a UUID start with the variant bits `10`, so their
    /// complement starts with `01`.
    #[must_use]
    pub fn is_transactional(self) -> bool {
        self.incarnation >> 62 == 0b01
    }
}

/// The identity of one write event: an actor and that actor's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that issued it.
    pub actor: Actor,
    /// The sequence number, starting at 1.
    pub counter: u64,
}

/// The content of a write: a value or a tombstone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Payload {
    /// The key was deleted.
    Tombstone,
    /// The value.
    Bytes(Bytes),
}

/// One sibling.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value {
    /// When the value was written, by a hybrid logical clock. If only one sibling can be returned, the latest wins.
    pub timestamp: Hlc,
    /// When the value expires, in milliseconds since 1970; `None` means never.
    pub expires_at_ms: Option<u64>,
    /// Bytes or a tombstone. A tombstone with an expiry is what remains of a value that was [shrunk](Object::shrunk).
    pub payload: Payload,
    /// Whether the writer meant to replace every earlier value, as Redis commands do, and not just the values of a context. Such a
    /// value is obsolete if a later overwrite is its sibling. Values that were written below data level 6 lack this mark.
    pub is_overwrite: bool,
}

impl Value {
    /// Returns whether this is an unexpired value and not a tombstone. A value that expires at t is already absent at t.
    #[must_use]
    pub fn is_live_at(&self, now_ms: u64) -> bool {
        matches!(self.payload, Payload::Bytes(_)) && self.effective_expiry_ms().is_none_or(|at_ms| at_ms > now_ms)
    }

    /// Returns whether this is a value that has expired, even if it has been shrunk to a tombstone since.
    fn has_expired_at(&self, now_ms: u64) -> bool {
        !self.is_live_at(now_ms) && (self.payload != Payload::Tombstone || self.expires_at_ms.is_some())
    }

    /// Returns the effective expiry, in milliseconds since 1970; `None` means never. A hash also expires when its last field
    /// does.
    #[must_use]
    pub fn effective_expiry_ms(&self) -> Option<u64> {
        let last_ms = self.field_expiry().and_then(|fields| fields.last_ms);
        self.expires_at_ms.into_iter().chain(last_ms).min()
    }

    /// Returns the expiry times of the fields, if the value is a hash with expiring fields.
    #[must_use]
    pub fn field_expiry(&self) -> Option<FieldExpiry> {
        if let Payload::Bytes(bytes) = &self.payload { FieldExpiry::of(bytes) } else { None }
    }
}
