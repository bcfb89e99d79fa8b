//! The only way for a coordinator to store a client's write. It takes the guards that the write needs, in the right order.

use super::{CoordinatedWrite, OnTransactionalKey, OperationGuard, Replica, ReplicaError};
use crate::storage::{RollbackMark, Submitted};
use annulus_store::Write;
use dynamo::timestamping::TimestampMode;
use dynamo::token::Token;

/// A write that a quorum may lack. While it exists, this node does not serve the key under its read lease. If it is simply dropped,
/// the write may stay unreplicated, so this node gives up its lease on the key's hash slot.
#[must_use]
pub struct LocalWrite<'a> {
    replica: &'a Replica,
    token: Token,
    /// Taken before the write.
    mark: RollbackMark,
    has_ended: bool,
}

impl Replica {
    /// Starts a write of the key with this token. The caller must hold the guard until the write has been replicated. Otherwise a
    /// copy in flight could resurrect the key after its tombstone has been collected.
    pub fn begin_write(&self, token: Token) -> (OperationGuard, LocalWrite<'_>) {
        let guard = self.grace_period_guard();
        let mark = self.committer.mark_before_write();
        self.unreplicated.add(token);
        (guard, LocalWrite { replica: self, token, mark, has_ended: false })
    }
}

impl LocalWrite<'_> {
    /// Assigns a dot, discards the values that the write replaces, and queues the result. The [`Submitted`] resolves when the local
    /// copy is durable.
    ///
    /// `mode` says how the write gets its timestamp. With `Local`, this node assigns one. A `Proposed` timestamp is rejected if the key
    /// has a later value. A write with a `Final` timestamp is instead *superseded* by a later value: the object is stored again
    /// unchanged, because a quorum must have that later value before the write is acknowledged.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub fn coordinate(
        &self,
        key: &[u8],
        write: &Write,
        placement_epoch: u64,
        on_transactional: OnTransactionalKey,
        mode: TimestampMode,
    ) -> impl Future<Output = Result<(CoordinatedWrite, Submitted), ReplicaError>> {
        let Self { replica, token, .. } = *self;
        let undecided_timestamp = move || replica.acceptor.undecided_timestamp(token, key);
        replica.data.coordinate((token, key), write, placement_epoch, on_transactional, mode, undecided_timestamp)
    }

    /// Ends a write that was never stored.
    pub fn not_stored(mut self) {
        self.has_ended = true;
    }

    /// Ends a write that a quorum has stored.
    pub fn replicated(mut self) {
        self.has_ended = true;
        if self.replica.committer.has_failed_since(self.mark) {
            // A local disk write has failed, so this write may exist only on other replicas. Stop serving reads under leases.
            self.replica.read_leases.drop_all_slots();
        }
    }
}

impl Drop for LocalWrite<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.replica.read_leases.drop_slot(self.token.slot());
        }
        self.replica.unreplicated.remove(self.token);
    }
}
