//! Tracks writes that this node has stored as their coordinator, but that may not have reached a quorum yet.
//!
//! This node must not return such a write from a local read, even under a read lease. If it did and then failed, a later read from
//! the other replicas would return the older value.

use dynamo::token::Token;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

/// Number of counters. Several keys share each counter. A collision only makes a read use a quorum instead of the lease.
const COUNTERS: usize = 1 << 14;

/// Counts the unreplicated writes, indexed by the key's token (its hash on the ring) modulo [`COUNTERS`].
pub struct Unreplicated(Vec<AtomicU32>);

impl Default for Unreplicated {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Unreplicated {
    pub(in crate::replica) fn add(&self, token: Token) {
        self.counter(token).fetch_add(1, SeqCst);
    }

    pub(in crate::replica) fn remove(&self, token: Token) {
        self.counter(token).fetch_sub(1, SeqCst);
    }

    /// Returns whether the local copy of a key may contain an unreplicated write. Call it after reading the copy.
    #[must_use]
    pub(crate) fn may_contain(&self, token: Token) -> bool {
        self.counter(token).load(SeqCst) > 0
    }

    fn counter(&self, token: Token) -> &AtomicU32 {
        &self.0[(token.0 % COUNTERS as u64) as usize]
    }
}
