//! Reads of the local copies for clients and peers.
//!
//! A write is readable before it is durable, and is rolled back if its commit fails. The rollback may remove the local copy of an
//! acknowledged transaction. [`Replica::read`] therefore discards its result after a rollback. Longer work keeps a [`RollbackMark`].

use super::storage_key::temporary_key;
use super::{HashedValue, Replica, ReplicaError};
use dynamo::token::Token;

/// The number of commits that had failed at some moment. What was read since then is valid until [another fails](Replica::has_failed_since).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct RollbackMark(pub(super) u64);

/// Proof that a read has waited for rollbacks, and for the undecided batches that write its keys.
#[derive(Clone, Copy)]
pub struct ReadPermit(RollbackMark);

/// Access to the local copies during [`Replica::read`]. Its methods fail unless `placement_epoch` matches this node's.
#[derive(Clone, Copy)]
pub struct LocalRead<'a>(pub(super) &'a Replica);

impl Replica {
    /// Waits until the local copy of a key may be served.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] after a timeout, or if the engine fails. The caller must then query other replicas.
    pub(crate) async fn wait_until_readable(&self, key: &[u8]) -> Result<ReadPermit, ReplicaError> {
        let mark = self.wait_for_rollbacks().await;
        self.wait_until_key_is_decided(key).await.map(|()| ReadPermit(mark))
    }

    /// Returns the permit of [`Replica::wait_until_readable`] if that would not wait.
    pub(crate) fn try_permit(&self, token: Token, key: &[u8]) -> Option<ReadPermit> {
        let mark = RollbackMark(self.committer().finished_rollbacks()?);
        (!self.is_written_by_undecided(token, key)).then_some(ReadPermit(mark))
    }

    /// Like [`Replica::wait_until_readable`], for the key of each item.
    pub(crate) async fn wait_until_all_readable<T>(
        &self,
        items: &[T],
        key_of: fn(&T) -> &[u8],
    ) -> Result<ReadPermit, ReplicaError> {
        let mark = self.wait_for_rollbacks().await;
        for item in items {
            self.wait_until_key_is_decided(key_of(item)).await?;
        }
        Ok(ReadPermit(mark))
    }

    /// Runs `read` on the local copies. Returns `None` instead of its result if a commit has failed since the permit was issued.
    pub(crate) fn read<T>(
        &self,
        permit: ReadPermit,
        read: impl FnOnce(LocalRead<'_>) -> Result<T, ReplicaError>,
    ) -> Result<Option<T>, ReplicaError> {
        let result = read(LocalRead(self))?;
        Ok((!self.has_failed_since(permit.0)).then_some(result))
    }

    /// Waits until all failed commits have been rolled back, and returns a mark for the reads that follow.
    pub async fn wait_for_rollbacks(&self) -> RollbackMark {
        RollbackMark(self.committer().wait_for_rollbacks().await)
    }

    /// Returns a mark for the writes that follow. It does not validate reads, because a rollback may be in progress.
    pub(crate) fn mark_before_write(&self) -> RollbackMark {
        RollbackMark(self.committer().failed_commits())
    }

    /// Whether a commit has failed since a mark was taken.
    #[must_use]
    pub fn has_failed_since(&self, mark: RollbackMark) -> bool {
        self.committer().failed_commits() != mark.0
    }
}

impl ReadPermit {
    pub(crate) fn mark(self) -> RollbackMark {
        self.0
    }
}

impl LocalRead<'_> {
    /// Returns a key's encoded object and its hash. They are empty and zero if the key is missing.
    pub(crate) fn object(
        self,
        token: Token,
        key: &[u8],
        placement_epoch: u64,
    ) -> Result<HashedValue, ReplicaError> {
        self.0.admit(token, placement_epoch)?;
        self.0.last_reads.record(token);
        Ok(self.0.objects.read(&temporary_key(token, key))?.unwrap_or_default())
    }

    /// Like [`LocalRead::object`], but returns only the hash.
    pub(crate) fn hash(self, token: Token, key: &[u8], placement_epoch: u64) -> Result<u64, ReplicaError> {
        self.0.admit(token, placement_epoch)?;
        self.0.last_reads.record(token);
        Ok(self.0.objects.hash(&temporary_key(token, key))?.unwrap_or(0))
    }
}
