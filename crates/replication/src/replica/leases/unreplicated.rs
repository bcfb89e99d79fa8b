//! Tracks writes that this node has stored as their coordinator, but that may not have reached a quorum yet.
//!
//! This node must not return such a write from a local read, even under a read lease. If it did and then failed, a later read from
//! the other replicas would return the older value.

use super::ReadLeases;
use dynamo::token::Token;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

/// Number of counters. Several keys share each counter. A collision only makes a read use a quorum instead of the lease.
const COUNTERS: usize = 1 << 14;

/// Counts the unreplicated writes, indexed by the key's token (its hash on the ring) modulo [`COUNTERS`].
pub struct Unreplicated(Vec<AtomicU32>);

/// A guard for a write that may not have reached a quorum. If the guard is dropped without a call to
/// [`end`](UnreplicatedWrite::end), the write may stay unreplicated, so this node gives up its read lease on the key's hash slot.
pub struct UnreplicatedWrite<'a> {
    unreplicated: &'a Unreplicated,
    leases: &'a ReadLeases,
    token: Token,
    has_ended: bool,
}

impl Default for Unreplicated {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Unreplicated {
    /// Registers a write as unreplicated. Call it before storing the write locally.
    #[must_use]
    pub(crate) fn begin<'a>(&'a self, token: Token, leases: &'a ReadLeases) -> UnreplicatedWrite<'a> {
        self.counter(token).fetch_add(1, SeqCst);
        UnreplicatedWrite { unreplicated: self, leases, token, has_ended: false }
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

impl UnreplicatedWrite<'_> {
    /// Records that a quorum has the write, or that it was never stored.
    pub fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for UnreplicatedWrite<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.leases.drop_slot(self.token.slot());
        }
        self.unreplicated.counter(self.token).fetch_sub(1, SeqCst);
    }
}
