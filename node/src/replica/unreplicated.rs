//! Tracks writes that this node has stored as their coordinator, but that may not have reached a quorum yet.
//!
//! A read lease does not cover them: if this node returned such a value and then failed, the other replicas would return the
//! older value.

use super::Replica;
use dynamo::token::Token;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

/// Number of counters. Several keys share each counter, and a collision costs a read one round trip.
const COUNTERS: usize = 1 << 14;

pub(super) struct Unreplicated(Vec<AtomicU32>);

/// A guard for a write that may not have reached a quorum. Dropping it without calling [`end`](UnreplicatedWrite::end) gives up
/// the read lease for its hash slot.
pub struct UnreplicatedWrite<'a> {
    replica: &'a Replica,
    token: Token,
    has_ended: bool,
}

impl Default for Unreplicated {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Unreplicated {
    fn counter(&self, token: Token) -> &AtomicU32 {
        &self.0[(token.0 % COUNTERS as u64) as usize]
    }
}

impl Replica {
    /// Registers a write as unreplicated. Call it before storing the write locally.
    #[must_use]
    pub fn begin_unreplicated(&self, token: Token) -> UnreplicatedWrite<'_> {
        self.unreplicated.counter(token).fetch_add(1, SeqCst);
        UnreplicatedWrite { replica: self, token, has_ended: false }
    }

    /// Returns whether the local copy of a key may contain an unreplicated write. Call it after reading the copy.
    #[must_use]
    pub fn may_be_unreplicated(&self, token: Token) -> bool {
        self.unreplicated.counter(token).load(SeqCst) > 0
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
            self.replica.read_leases.drop_slot(self.token.slot());
        }
        self.replica.unreplicated.counter(self.token).fetch_sub(1, SeqCst);
    }
}
