//! Reads of the local copies for clients and peers.
//!
//! A write is readable before it is durable, and is rolled back if its commit fails. The rollback may remove the local copy of an
//! acknowledged transaction. [`Replica::read`] therefore discards its result after a rollback. Longer work keeps a [`RollbackMark`].

use crate::replica::Replica;
use crate::replica::data::LocalRead;
use crate::replica::error::ReplicaError;
use crate::storage::RollbackMark;
use dynamo::token::Token;

/// Proof that a read has waited for rollbacks, and for the undecided batches that write its keys.
#[derive(Clone, Copy)]
pub struct ReadPermit(RollbackMark);

impl Replica {
    /// Waits until the local copy of a key may be served.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] after a timeout, or if the engine fails. The caller must then query other replicas.
    pub(crate) async fn wait_until_readable(&self, token: Token, key: &[u8]) -> Result<ReadPermit, ReplicaError> {
        let mark = self.committer().wait_for_rollbacks().await;
        self.acceptor.wait_until_key_is_decided(token, key).await.map(|()| ReadPermit(mark))
    }

    /// Returns the permit of [`Replica::wait_until_readable`] if that would not wait.
    pub(crate) fn try_permit(&self, token: Token, key: &[u8]) -> Option<ReadPermit> {
        let mark = self.committer().finished_rollbacks()?;
        (!self.acceptor.is_written_by_undecided(token, key)).then_some(ReadPermit(mark))
    }

    /// Like [`Replica::wait_until_readable`], for the key of each item. `tokens` has their tokens.
    pub(crate) async fn wait_until_all_readable<T>(
        &self,
        tokens: &[Token],
        items: &[T],
        key_of: fn(&T) -> &[u8],
    ) -> Result<ReadPermit, ReplicaError> {
        let mark = self.committer().wait_for_rollbacks().await;
        for (&token, item) in tokens.iter().zip(items) {
            self.acceptor.wait_until_key_is_decided(token, key_of(item)).await?;
        }
        Ok(ReadPermit(mark))
    }

    /// Runs `read` on the local copies. Returns `None` instead of its result if a commit has failed since the permit was issued.
    pub(crate) fn read<T>(
        &self,
        permit: ReadPermit,
        read: impl FnOnce(LocalRead<'_>) -> Result<T, ReplicaError>,
    ) -> Result<Option<T>, ReplicaError> {
        let result = read(self.data.local_read())?;
        Ok((!self.committer().has_failed_since(permit.0)).then_some(result))
    }
}

impl ReadPermit {
    pub(crate) fn mark(self) -> RollbackMark {
        self.0
    }
}
