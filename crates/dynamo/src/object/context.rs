//! The causal context that a client passes back with a write.
//!
//! An *actor* is a writer in a version vector. It is identified by a node and a `birth` number that the node never reuses. Each
//! write is an *event*, and is identified by a *dot*: its actor and that actor's counter.

use super::codec::{ACTOR_BYTES_MIN, CodecError, Reader, VERSION, put_actor, put_varint, varint_len};
use super::{Actor, Dot};
use bytes::{BufMut, Bytes, BytesMut};

/// A version vector of the writes to a key that a reader has seen: for each actor, all events up to a counter.
///
/// It is opaque to clients, which only pass it from a read to a write of the same key. It does not name that key. On another key, it
/// may replace values that the client has never seen: the transactions of a hash slot, for example, share their actor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Context {
    /// Sorted by actor. Every counter is at least 1.
    counters: Vec<(Actor, u64)>,
}

/// The reason why the input is not a valid context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The input exceeds the size limit.
    #[error("the context has {bytes} bytes; the limit is {bytes_max}")]
    TooLong {
        /// The size of the input.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The input was not produced by [`Context::encode`], or is corrupt.
    #[error("invalid context: {0}")]
    Malformed(#[from] CodecError),
    /// A counter is implausibly large.
    #[error("invalid context: {0} events of one actor")]
    Counter(u64),
}

impl Context {
    /// Maximum size of an encoded context, which is enough for about 3,500 actors.
    pub const BYTES_MAX: usize = 64 << 10;
    /// Maximum number of actors in a context that a client is given. With any counters, that is less than [`Self::BYTES_MAX`].
    pub const ACTORS_MAX: usize = 2048;
    /// Maximum number of actors that a chain of writes passes on from one context to the next.
    pub const CHAINED_ACTORS_MAX: usize = 64;
    /// Maximum accepted counter. No real actor reaches it. It is far below `u64::MAX`, so that a counter that a client has forged can
    /// still be incremented without overflow.
    pub const COUNTER_MAX: u64 = 1 << 62;

    /// Returns whether the context covers no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty()
    }

    /// Returns the number of the actor's events that are covered.
    #[must_use]
    pub fn get(&self, actor: Actor) -> u64 {
        self.counters.binary_search_by_key(&actor, |(known, _)| *known).map_or(0, |at| self.counters[at].1)
    }

    /// Whether an event is covered.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.get(dot.actor)
    }

    /// Returns the context to give to a client after its write. `self` is the context that the client sent, and
    /// `dot` identifies the write.
    ///
    /// A context that a client only passes from one write to the next is never pruned. Once it is large, it is
    /// therefore replaced by a context with only `dot`. No old value reappears as a result, because the write has
    /// already replaced the values that the large context covered.
    #[must_use]
    pub fn after_write(mut self, dot: Dot) -> Self {
        if self.counters.len() > Self::CHAINED_ACTORS_MAX {
            self.counters.clear();
        }
        match self.counters.binary_search_by_key(&dot.actor, |(actor, _)| *actor) {
            Ok(at) => self.counters[at].1 = dot.counter,
            Err(at) => self.counters.insert(at, (dot.actor, dot.counter)),
        }
        self
    }

    /// Returns each actor with its number of covered events, ascending by actor.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Actor, u64)> + '_ {
        self.counters.iter().copied()
    }

    /// Encodes the context for a client, in the format described in `codec.rs`. An empty context encodes to zero bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        if self.is_empty() {
            return Bytes::new();
        }
        // The smallest encoded actor is its node ID and a one-byte `birth`.
        let node_id_bytes = ACTOR_BYTES_MIN - 1;
        let entry_sizes = self
            .counters
            .iter()
            .map(|(actor, counter)| node_id_bytes + varint_len(actor.birth) + varint_len(*counter));
        let count = self.counters.len() as u64;
        let mut bytes = BytesMut::with_capacity(1 + varint_len(count) + entry_sizes.sum::<usize>());
        bytes.put_u8(VERSION);
        put_varint(&mut bytes, count);
        for (actor, counter) in self.iter() {
            put_actor(&mut bytes, actor);
            put_varint(&mut bytes, counter);
        }
        bytes.freeze()
    }

    /// Decodes the output of [`encode`](Context::encode).
    ///
    /// # Errors
    /// Fails with [`ContextError`] for any other input, or if the input exceeds the size limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, ContextError> {
        if bytes.len() > Self::BYTES_MAX {
            let bytes = bytes.len();
            let bytes_max = Self::BYTES_MAX;
            return Err(ContextError::TooLong { bytes, bytes_max });
        }
        Self::decode_from_peer(bytes)
    }

    /// Decodes a context from another node. There is no size limit, because a key may have been written by very many actors.
    ///
    /// # Errors
    /// Fails like [`decode`](Context::decode), except for the size limit.
    pub fn decode_from_peer(bytes: &[u8]) -> Result<Self, ContextError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let mut reader = Reader::new(bytes);
        reader.version()?;
        // An entry is an actor and a counter of at least one byte. `reader.count` rejects a count that the input is too short for.
        let entry_bytes_min = ACTOR_BYTES_MIN + 1;
        let count = reader.count(entry_bytes_min)?;
        if count == 0 {
            return Err(CodecError::NotCanonical.into());
        }
        let mut counters: Vec<(Actor, u64)> = Vec::with_capacity(count);
        for _ in 0..count {
            // `reader.actor` fails unless the actors are in ascending order.
            let actor = reader.actor(counters.last().map(|(previous, _)| *previous))?;
            let counter = reader.counter()?;
            if counter > Self::COUNTER_MAX {
                return Err(ContextError::Counter(counter));
            }
            counters.push((actor, counter));
        }
        reader.end()?;
        Ok(Self { counters })
    }
}

impl FromIterator<(Actor, u64)> for Context {
    /// If an actor occurs more than once, its largest counter wins.
    fn from_iter<I: IntoIterator<Item = (Actor, u64)>>(counters: I) -> Self {
        let mut counters: Vec<_> = counters.into_iter().filter(|(_, counter)| *counter > 0).collect();
        counters.sort_unstable();
        // An actor's largest counter sorts last, so deduplicate in reverse to keep it.
        counters.reverse();
        counters.dedup_by_key(|(actor, _)| *actor);
        counters.reverse();
        Self { counters }
    }
}
