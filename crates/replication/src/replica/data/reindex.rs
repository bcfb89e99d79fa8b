//! Reads objects through the index of expiring keys, and rebuilds that index.

use super::ObjectStore;
use crate::replica::error::ReplicaError;
use crate::replica::storage_key::token_and_key;
use crate::replica::summary::index::HEADER_BYTES;
use crate::replica::summary::{IndexEntry, ObjectStats, Position, index};
use crate::replica::table::Digest;
use crate::storage::{EngineError, Keyspace, Purpose, ScanRange, Submitted};
use bytes::Bytes;
use dynamo::object::Object;
use std::sync::Arc;
use std::time::Duration;

const REBUILD_ITEMS_MAX: usize = 1024;
const REBUILD_BYTES_MAX: usize = 2 << 20;
const REBUILD_RETRY_DELAY: Duration = Duration::from_secs(1);
const FULL_DISK_RETRY_DELAY: Duration = Duration::from_secs(60);

impl ObjectStore {
    /// Returns the digest of an index entry's object. Returns `None` if the object has changed, so that the entry is obsolete.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn indexed_digest(&self, entry: &IndexEntry) -> Result<Option<Digest>, EngineError> {
        Ok(self.digest(&entry.storage_key)?.filter(|digest| digest.stats.position() == Some(entry.position)))
    }

    /// Returns the current object of an index entry's key, or `None` if it is missing or cannot be decoded.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn indexed_object(&self, entry: &IndexEntry) -> Result<Option<Object>, EngineError> {
        self.object(&entry.storage_key)
    }

    /// Rebuilds the index if it is stale, while the node serves requests. A restart repeats the work, unless it had finished.
    pub async fn rebuild_index(self: Arc<Self>) {
        // The first pass removes wrong entries, and the second adds the missing ones.
        for space in [Keyspace::Index, Keyspace::Data].into_iter().filter(|_| self.summary.index.is_stale()) {
            while !self.reindex_all(space).await {
                tokio::time::sleep(FULL_DISK_RETRY_DELAY).await;
            }
        }
        if let Some(removal) = self.summary.index.mark_rebuilt() {
            // If this commit fails, the next start rebuilds the index again.
            let _ = self.table.committer.submit([removal], self.table.committer.reserve_maintenance().await).await;
            tracing::info!("rebuilt the index of expiring keys");
        }
    }

    /// Corrects the index for all entries or objects. Returns `false` if entries were left out because the disk was full.
    async fn reindex_all(&self, space: Keyspace) -> bool {
        let mut range = Some(ScanRange::everything());
        let mut is_complete = true;
        while let Some(rest) = &range {
            // On a full disk, index only the objects that are already garbage, because the disk's reserve is
            // needed for deletions.
            let is_full = space == Keyspace::Data && !self.table.committer.has_disk_space();
            is_complete &= !is_full;
            match self
                .reindex_page(space, rest.clone(), if is_full { self.clock.now_ms() } else { u64::MAX })
                .await
            {
                Ok(next) => range = next,
                Err(error) => {
                    tracing::warn!(%error, "cannot rebuild the index of expiring keys; retrying");
                    tokio::time::sleep(REBUILD_RETRY_DELAY).await;
                }
            }
            tokio::task::yield_now().await;
        }
        is_complete
    }

    /// Corrects the index for one page of entries or objects, without adding entries after `latest_ms`. Returns the rest of the range,
    /// if there is any.
    async fn reindex_page(
        &self,
        space: Keyspace,
        range: ScanRange,
        latest_ms: u64,
    ) -> Result<Option<ScanRange>, ReplicaError> {
        let mark = self.table.committer.wait_for_rollbacks().await;
        let page = self.table.reader.scan(space, range.clone(), REBUILD_ITEMS_MAX, REBUILD_BYTES_MAX).await?;
        let to_check = |(key, value): &(Bytes, Bytes)| match space {
            Keyspace::Index => IndexEntry::decode(key).map(|entry| (entry.storage_key, Some(entry.position))),
            _ => position_of(key, Some(value))
                .filter(|position| position.at_ms <= latest_ms)
                .map(|_| (key.clone(), None)),
        };
        let to_check: Vec<(Bytes, Option<Position>)> = page.items.iter().filter_map(to_check).collect();
        self.prefetch_stored(to_check.iter().map(|(storage_key, _)| storage_key.clone())).await;
        let mut commits = Vec::new();
        for (storage_key, indexed) in to_check {
            commits.push(self.reindex(&storage_key, indexed).await?);
        }
        for commit in commits {
            commit.await?;
        }
        // The page may have been checked against writes that were then rolled back.
        if self.table.committer.has_failed_since(mark) {
            return Ok(Some(range));
        }
        let last = page.items.last().filter(|_| page.more);
        Ok(last.map(|(key, _)| ScanRange { after: Some(key.clone()), ..range }))
    }

    /// Moves an object's entry from `indexed` to its correct position.
    async fn reindex(&self, storage_key: &Bytes, indexed: Option<Position>) -> Result<Submitted, ReplicaError> {
        // The index is needed to free space, so it may use the same reserve as deletions.
        let reservation =
            self.table.committer.reserve_for(Purpose::Deletion, HEADER_BYTES + storage_key.len()).await?;
        // Under the key's lock, the changes are queued in order with those of concurrent writes.
        Ok(self.table.inspect(storage_key, |current| {
            let changes = index::changes(storage_key, indexed, position_of(storage_key, current.as_ref()));
            self.table.committer.submit(changes, reservation)
        })?)
    }
}

fn position_of(storage_key: &[u8], encoded: Option<&Bytes>) -> Option<Position> {
    ObjectStats::of_stored(token_and_key(storage_key)?.1, encoded).position()
}
