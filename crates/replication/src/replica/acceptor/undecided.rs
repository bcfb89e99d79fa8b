//! Finds and waits for undecided batches. Their writes may have been acknowledged, but are not in the local objects yet.

use super::Acceptor;
use crate::replica::error::ReplicaError;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, Token};
use dynamo::transaction::{BatchId, CommitCondition, Item, Record};
use futures::future::try_join_all;
use std::ops::RangeInclusive;
use tokio::time::Instant;

impl Acceptor {
    /// Returns whether a slot may have an undecided batch. It costs one atomic load.
    pub(in crate::replica) fn may_be_undecided(&self, slot: u16) -> bool {
        self.records.may_be_undecided(slot)
    }

    /// Returns the slot's undecided batch on this node, if any.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) fn undecided_batch(&self, slot: u16) -> Result<Option<BatchId>, ReplicaError> {
        self.records.inspect(slot, Record::undecided)
    }

    /// Returns the commit conditions of all undecided intents on this node. Each condition identifies a cross-slot transaction.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn intents(&self) -> Result<Vec<CommitCondition>, ReplicaError> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        marked.filter_map(|slot| self.records.inspect(slot, Record::condition).transpose()).collect()
    }

    /// Returns each slot that has a batch whose outcome this node does not know, with the ID of that batch.
    #[must_use]
    pub fn undecided(&self) -> Vec<(u16, BatchId)> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        let batch = |slot| {
            let batch = self.undecided_batch(slot).ok()?;
            if batch.is_none() {
                // The slot's flag was set only because of a failed commit.
                let _ = self.records.unmark_if_decided(slot);
            }
            batch.map(|batch| (slot, batch))
        };
        marked.filter_map(batch).collect()
    }

    /// Returns whether this node may have an undecided batch that writes the key.
    #[must_use]
    pub(crate) fn is_written_by_undecided(&self, token: Token, key: &[u8]) -> bool {
        !matches!(self.undecided_item(token.slot(), key), Ok(None))
    }

    /// Returns the object that the slot's undecided batch writes to the key, if any.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn undecided_object(&self, token: Token, key: &[u8]) -> Result<Option<Bytes>, ReplicaError> {
        Ok(self.undecided_item(token.slot(), key)?.map(|(_, item)| item.object))
    }

    /// Returns the newest timestamp in the object that the slot's undecided batch writes to the key.
    pub(in crate::replica) fn undecided_timestamp(
        &self,
        token: Token,
        key: &[u8],
    ) -> Result<Option<Hlc>, ReplicaError> {
        let object = self.undecided_object(token, key)?;
        // If the key was deleted and garbage-collected on all replicas, the batch may be proposed again with an empty object.
        let object = object.filter(|object| !object.is_empty());
        Ok(object.map(Object::decode).transpose()?.and_then(|object| object.max_timestamp()))
    }

    /// Returns the undecided batch that writes the key, and its item for the key. Fast in the common case that the slot has no
    /// undecided batch.
    fn undecided_item(&self, slot: u16, key: &[u8]) -> Result<Option<(BatchId, Item)>, ReplicaError> {
        if !self.records.may_be_undecided(slot) {
            return Ok(None);
        }
        self.records.inspect(slot, |record| record.undecided_item(key).map(|(id, item)| (id, item.clone())))
    }

    /// Waits until the engine contains all writes to `slots` that this node has acknowledged so far.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] if a batch is still undecided at `deadline`. Also fails if the engine fails.
    pub(crate) async fn wait_until_stored(
        &self,
        slots: RangeInclusive<u16>,
        deadline: Instant,
    ) -> Result<(), ReplicaError> {
        loop {
            let mark = self.committer.wait_for_rollbacks().await;
            self.wait_until_decided(slots.clone(), deadline).await?;
            self.committer.barrier().await?;
            // Retry if a commit has failed, because the merged writes may have been rolled back.
            if !self.committer.has_failed_since(mark) {
                return Ok(());
            }
        }
    }

    /// Waits until the batches that are now undecided in `slots` are decided or replaced. Fails at `deadline`.
    pub async fn wait_until_decided(
        &self,
        slots: impl Iterator<Item = u16>,
        deadline: Instant,
    ) -> Result<(), ReplicaError> {
        let undecided = slots.filter(|&slot| self.records.may_be_undecided(slot));
        let decided =
            undecided.map(|slot| self.wait_while_undecided(slot, deadline, move || self.undecided_batch(slot)));
        try_join_all(decided).await.map(drop)
    }

    /// If an undecided batch writes a key, waits until that batch is decided or replaced.
    pub(in crate::replica) async fn wait_until_key_is_decided(
        &self,
        token: Token,
        key: &[u8],
    ) -> Result<(), ReplicaError> {
        let slot = token.slot();
        if self.records.may_be_undecided(slot) {
            let undecided = || Ok(self.undecided_item(slot, key)?.map(|(id, _)| id));
            // Boxed to keep the futures of all reads small.
            Box::pin(self.wait_while_undecided(slot, Instant::now() + self.undecided_timeout, undecided)).await?;
        }
        Ok(())
    }

    /// If `find_batch` returns an undecided batch, waits until that batch is decided or replaced.
    async fn wait_while_undecided(
        &self,
        slot: u16,
        deadline: Instant,
        find_batch: impl Fn() -> Result<Option<BatchId>, ReplicaError>,
    ) -> Result<(), ReplicaError> {
        loop {
            let mark = self.committer.wait_for_rollbacks().await;
            let Some(batch) = find_batch()? else { return Ok(()) };
            self.records.wait_for(slot, batch, deadline).await?;
            // Retry if a commit has failed, because the merged writes may have been rolled back.
            if !self.committer.has_failed_since(mark) {
                return Ok(());
            }
        }
    }
}
