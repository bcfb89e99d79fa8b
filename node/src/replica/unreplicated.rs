//! Writes that this node has stored as their coordinator, and that a quorum may not have yet.
//!
//! A read lease does not cover them: if this node failed after it had shown such a value, the other replicas would return the older one.

use super::Replica;
use dynamo::token::Token;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

/// The number of counters, which keys share. A collision costs a read one round trip.
const COUNTERS: usize = 1 << 14;

pub(super) struct Unreplicated(Vec<AtomicU32>);

/// One such write. Unless it [ends](UnreplicatedWrite::end), dropping it gives up the read lease of its hash slot.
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
    fn of(&self, token: Token) -> &AtomicU32 {
        &self.0[(token.0 % COUNTERS as u64) as usize]
    }
}

impl Replica {
    /// To be called before the write is stored here.
    #[must_use]
    pub fn begin_unreplicated(&self, token: Token) -> UnreplicatedWrite<'_> {
        self.unreplicated.of(token).fetch_add(1, SeqCst);
        UnreplicatedWrite { replica: self, token, has_ended: false }
    }

    /// Whether the copy of a key that was read just before may contain such a write.
    #[must_use]
    pub fn may_be_unreplicated(&self, token: Token) -> bool {
        self.unreplicated.of(token).load(SeqCst) > 0
    }
}

impl UnreplicatedWrite<'_> {
    /// A quorum has the write, or it was not stored.
    pub fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for UnreplicatedWrite<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.replica.read_leases.drop(self.token.slot());
        }
        self.replica.unreplicated.of(self.token).fetch_sub(1, SeqCst);
    }
}
