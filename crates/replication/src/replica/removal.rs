//! Removes objects: leftovers of partitions that this node no longer replicates, and garbage-collected tombstones. Also shrinks
//! objects that cannot be removed yet.
//!
//! A *partition* is a token range whose keys have the same replicas. It consists of *leaves*, the smallest token ranges that
//! anti-entropy compares. The checksum of a leaf is the sum of the hashes of its objects.

use super::{Digest, Prefetch, Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::{Engine, EngineError, Keyspace, ScanRange, Submitted};
use bytes::Bytes;
use dynamo::anti_entropy::{item_hash, leaf, leaf_tokens};
use dynamo::object::Object;
use dynamo::token::Token;

/// Maximum number of leftovers that are scanned and removed at a time. Client writes may have to wait for their commit.
const PAGE_ITEMS_MAX: usize = 512;
/// Maximum size of those leftovers.
const PAGE_BYTES_MAX: usize = 2 << 20;

impl Replica {
    /// Returns the digest of an object, which may not be durable yet. Later calls and the object's removal reuse it.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn digest(&self, storage_key: &[u8]) -> Result<Option<Digest>, EngineError> {
        self.objects.digest(storage_key)
    }

    /// Prefetches the digests of objects.
    pub fn prefetch_digests(&self, storage_keys: impl IntoIterator<Item = Bytes>) -> Prefetch {
        self.objects.prefetch_digests(storage_keys)
    }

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
        self.wait_for_writers();
        self.committer().barrier().await?;
        let last_leaf = first_leaf + confirmed_checksums.len() - 1;
        let mut unread = Some(ScanRange::tokens(leaf_tokens(first_leaf).0, leaf_tokens(last_leaf).1));
        while let Some(range) = unread.take().filter(|_| may_continue()) {
            let page = self.pacer.scan(self.reader(), move |engine| DigestPage::read(engine, range)).await?;
            let removals =
                self.pacer.run(self.remove_page(page.digests, first_leaf, &mut confirmed_checksums)).await;
            self.committer().commit_deferred(removals).await?;
            self.pacer.ready().await;
            unread = page.unread;
        }
        Ok(())
    }

    /// Removes the scanned objects whose leaves still have their confirmed checksums. Returns the pending removals.
    async fn remove_page(
        &self,
        digests: Vec<(Bytes, Digest)>,
        first_leaf: usize,
        confirmed_checksums: &mut [u64],
    ) -> Vec<Submitted> {
        let mut removals = Vec::with_capacity(digests.len());
        for (storage_key, digest) in digests {
            let Some((token, _)) = token_and_key(&storage_key) else { continue };
            let (leaf, reservation) = (leaf(token), self.committer().reserve_maintenance().await.deferred());
            let confirmed = &mut confirmed_checksums[leaf - first_leaf];
            // Check the ring under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
            let is_current = || self.is_leftover(token) && self.leaves.checksums(leaf..leaf + 1).eq([*confirmed]);
            if let Some(removal) = self.objects.remove_scanned(&storage_key, digest, reservation, is_current) {
                // The removal has changed the leaf's checksum.
                *confirmed = confirmed.wrapping_sub(digest.hash);
                removals.push(removal);
            }
        }
        removals
    }

    /// Whether this node is neither an old nor a new replica of a token.
    pub(crate) fn is_leftover(&self, token: Token) -> bool {
        let is_replica =
            self.ring.with_current(|ring| ring.me.is_some_and(|me| ring.placement(token).contains(me)));
        is_replica == Some(false) || fault_injection::is_enabled("leftovers-ignore-pending-list")
    }

    /// Removes an object if the ring is still at `epoch` and `is_garbage` returns `true` for its digest. Returns the pending
    /// removal, or `None` if the object is kept or does not exist.
    ///
    /// # Errors
    /// Fails if the engine cannot be read. Nothing is removed in that case.
    pub async fn remove_garbage(
        &self,
        storage_key: &Bytes,
        epoch: u64,
        is_garbage: impl FnOnce(&Digest) -> bool,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        // Check the epoch under the key's lock, so that a write admitted by a newer ring is ordered after this removal.
        Ok(self.objects.remove_by_digest(storage_key, reservation, |current| {
            self.ring.epoch() == epoch && is_garbage(current)
        })?)
    }

    /// [Shrinks](Object::shrunk) an object if `should_shrink` accepts its hashes before and after the change. Returns whether it was
    /// shrunk, and the pending commit. A full disk accepts the change.
    ///
    /// # Errors
    /// Fails if the engine cannot be read or the object cannot be decoded. Nothing is changed in that case.
    pub async fn shrink(
        &self,
        storage_key: &Bytes,
        dead_from_ms: u64,
        should_shrink: impl Fn([u64; 2]) -> bool,
    ) -> Result<(bool, Option<Submitted>), ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        let (is_shrunk, commit) = self.objects.update(storage_key, reservation, |current| {
            let Some(current) = current else { return Ok((None, false)) };
            let object = Some(Object::decode(current.clone())?).filter(Object::has_siblings_with_values);
            let hash = |encoded: &Bytes| item_hash(storage_key, encoded);
            let shrunk = object.map(|object| object.shrunk(dead_from_ms).encode());
            let shrunk = shrunk.filter(|shrunk| should_shrink([hash(&current), hash(shrunk)]));
            let is_shrunk = shrunk.is_some();
            Ok::<_, ReplicaError>((shrunk, is_shrunk))
        })?;
        if let Some((_, key)) = token_and_key(storage_key).filter(|_| is_shrunk) {
            // Invalidate client-side caches.
            self.change_tracker.record(key);
        }
        Ok((is_shrunk, commit))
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
