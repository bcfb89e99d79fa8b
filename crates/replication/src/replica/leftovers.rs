//! Removes *leftovers*: the objects of partitions that this node no longer replicates.
//!
//! A partition consists of *leaves*, the smallest token ranges that anti-entropy compares. The checksum of a leaf is the sum of the
//! hashes of its objects.

use crate::replica::Replica;
use crate::replica::error::ReplicaError;
use crate::replica::table::Digest;
use crate::storage::{Engine, EngineError, Keyspace, ScanRange};
use bytes::Bytes;
use dynamo::anti_entropy::{item_hash, leaf_tokens};

/// Maximum number of leftovers that are scanned and removed at a time. Client writes may have to wait for their commit.
const PAGE_ITEMS_MAX: usize = 512;
/// Maximum size of those leftovers.
const PAGE_BYTES_MAX: usize = 2 << 20;

impl Replica {
    /// Removes the objects in some leaves of a partition that this node no longer replicates. Stops early if `may_continue` returns
    /// `false` before a page.
    ///
    /// `confirmed_checksums` holds this node's checksums of the leaves, starting with `first_leaf`. The caller must read these checksums
    /// first, and then get the partition's replicas to confirm that they have the data. A leaf whose checksum no longer matches is
    /// kept, because the replicas may lack the newer writes.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or written. Some objects may have been removed.
    pub(crate) async fn remove_leftovers(
        &self,
        first_leaf: usize,
        mut confirmed_checksums: Vec<u64>,
        may_continue: impl Fn() -> bool,
    ) -> Result<(), ReplicaError> {
        // Commit every write that the checksums include. While a checksum matches, a scan then has the leaf's current objects.
        self.acceptor.wait_for_writers();
        self.committer().barrier().await?;
        let last_leaf = first_leaf + confirmed_checksums.len() - 1;
        let mut unread = Some(ScanRange::tokens(leaf_tokens(first_leaf).0, leaf_tokens(last_leaf).1));
        while let Some(range) = unread.take().filter(|_| may_continue()) {
            let page = self.pacer.scan(self.reader(), move |engine| DigestPage::read(engine, range)).await?;
            let removals =
                self.pacer.run(self.data.remove_scanned(page.digests, first_leaf, &mut confirmed_checksums)).await;
            self.committer().commit_deferred(removals).await?;
            self.pacer.ready().await;
            unread = page.unread;
        }
        Ok(())
    }
}

/// The storage keys and digests of the first objects in a range.
struct DigestPage {
    digests: Vec<(Bytes, Digest)>,
    /// The rest of the range, if it has more objects.
    unread: Option<ScanRange>,
}

impl DigestPage {
    fn read(engine: &dyn Engine, range: ScanRange) -> Result<Self, EngineError> {
        let page = engine.scan(Keyspace::Data, &range, PAGE_ITEMS_MAX, PAGE_BYTES_MAX)?;
        let last = page.items.last().filter(|_| page.more);
        let unread = last.map(|(key, _)| ScanRange { after: Some(key.clone()), ..range });
        let digests = page.items.into_iter().map(|(key, object)| {
            let digest = Digest::new(&key, &object, item_hash(&key, &object));
            (key, digest)
        });
        Ok(Self { digests: digests.collect(), unread })
    }
}
