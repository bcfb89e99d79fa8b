//! Objects: the state that a replica stores under a key, as a dotted version vector set.
//!
//! Every write is an event, identified by a [`Dot`]. An object records the events that it has seen (for each actor, all events up
//! to a counter). It keeps the values of those events that no other seen event has replaced; these are its *siblings*. A client
//! passes the [`Context`] of its read with a write, and the write replaces exactly the values that the context covers. The
//! siblings are therefore exactly the concurrent writes, and merging replicas in any order, any number of times, gives the same
//! object.
//!
//! [`Object::visible`] returns the value that a client sees, and [`Object::change`] modifies it. An object from an old data level
//! can also hold counter increments, set members and hash fields outside its siblings: see the module `legacy`.
//!
//! * Preguiça, Baquero, Almeida, Fonte, Gonçalves, "Dotted Version Vectors: Efficient Causality Tracking for Distributed
//!   Key-Value Stores" (2012): keeps the dot separate from the causal past, which distinguishes two clients that race through one
//!   server without needing an entry for each client.
//! * Almeida, Baquero, Gonçalves, Preguiça, Fonte, "Scalable and Accurate Causality Tracking for Eventually Consistent Stores"
//!   (DAIS 2014): the compact set for all siblings of a key, which is used here.
//! * Riak's issue kv679: an actor that has forgotten a key and restarts its counter reissues dots that other replicas have seen,
//!   so a merge discards its new writes. The [`birth`](Actor::birth) of an actor prevents this.

mod change;
mod change_codec;
mod codec;
mod context;
mod legacy;
mod prune;
mod siblings;
mod structure_codec;
mod visible;

pub use change::{Change, Condition, Expiry, ExpiryCondition, Outcome, Refusal, WriteContext};
pub use codec::CodecError;
pub(crate) use codec::{Reader, put_actor, put_bytes, put_varint};
pub use context::{Context, ContextError};
pub use siblings::Object;
pub use visible::{
    FieldExpiry, Kind, Visible, escape_string, pack_expiring_hash, pack_tree, packed, strip_marker, unpack_tree,
};

use crate::hlc::Hlc;
use bytes::Bytes;

/// The issuer of dots for one key, identified by a node's incarnation and a birth number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor {
    /// The low 64 bits of the incarnation's UUID.
    pub incarnation: u64,
    /// A number that the incarnation never reuses, like Riak's per-key actor epoch. A node takes a new one whenever it
    /// coordinates a write to a key for which it has no trustworthy state: the key's first write, the first after a restart that
    /// may have lost writes, and the first after it dropped the partition. An actor's counter therefore never restarts.
    pub birth: u64,
}

impl Actor {
    /// Returns the actor for a node's transactions. Its incarnation is complemented, so that plain writes never use this actor.
    /// They see only the local copy, and could otherwise reissue a dot that a transaction has already stored on other replicas.
    #[must_use]
    pub fn for_transactions(incarnation: u64, birth: u64) -> Self {
        Self { incarnation: !incarnation, birth }
    }

    /// Returns the low 64 bits of the incarnation of the actor's node.
    #[must_use]
    pub fn node(self) -> u64 {
        if self.is_transactional() { !self.incarnation } else { self.incarnation }
    }

    /// Returns whether this is a transaction actor. The low half of an incarnation, which is a UUID, starts with the bits 10, so
    /// its complement starts with 01.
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
    /// When the value was written. The latest timestamp wins if only one value can be returned.
    pub timestamp: Hlc,
    /// When the value expires, in milliseconds since 1970; `None` means never.
    pub expires_at_ms: Option<u64>,
    /// Bytes or a tombstone.
    pub payload: Payload,
}

impl Value {
    /// Returns whether this is an unexpired value and not a tombstone. A value that expires at t is already absent at t.
    #[must_use]
    pub fn is_live_at(&self, now_ms: u64) -> bool {
        matches!(self.payload, Payload::Bytes(_)) && self.effective_expiry_ms().is_none_or(|at_ms| at_ms > now_ms)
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
