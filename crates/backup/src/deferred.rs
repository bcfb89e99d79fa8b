//! Reassembles large collections for a backup. A large collection is stored as its own key plus *pages*, which are hidden keys. In
//! an *export*, the stream of keys that a node sends for a backup, the pages are interleaved with the other keys of their hash
//! slot.
//!
//! A large collection is therefore *deferred*: it is written only after its whole slot has been read. Meanwhile, its pages are
//! buffered, up to a memory limit. Pages that do not fit are fetched again when their collection is written, one collection at a time.

use crate::merge::MergedExports;
use annulus_redis::collections::{PageKey, referenced_collections};
use annulus_redis::dataset::{ItemConverter, is_large_bit_array};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

/// Maximum size of the buffered pages, in bytes.
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the pages in one request, in bytes. It may be exceeded by one page.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Overhead that is counted for each page, so that a request stays below the nodes' limit of 4096 keys.
const PAGE_OVERHEAD_BYTES: usize = 1 << 10;
/// Maximum time without a request on an export: a third of the nodes' idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The deferred collections and their pages.
#[derive(Default)]
pub(crate) struct Deferred {
    /// The key of each collection, and its object (the stored value).
    collections: Vec<(Bytes, Object)>,
    /// The pages, by the ID of their collection (`PageKey::tree`).
    pages: HashMap<u64, Vec<Page>>,
    /// The size that counts towards `BUFFER_BYTES_MAX`.
    buffered_bytes: usize,
}

struct Page {
    key: PageKey,
    bytes: usize,
    /// `None` if the page must be fetched again.
    buffered: Option<Object>,
}

impl Deferred {
    /// Keeps an object if it must be deferred. Otherwise, returns it.
    pub(crate) fn defer(&mut self, stored_key: Bytes, object: Object) -> Option<(Bytes, Object)> {
        if let Some(key) = PageKey::from_stored(&stored_key) {
            let bytes = object.encoded_len();
            let buffered = self.buffer(object);
            self.pages.entry(key.collection_id).or_default().push(Page { key, bytes, buffered });
            return None;
        }
        let has_pages = referenced_collections(&object).next().is_some();
        if !has_pages && !is_large_bit_array(&object) {
            return Some((stored_key, object));
        }
        self.collections.push((Bytes::copy_from_slice(&stored_key), detach(object)));
        None
    }

    /// Buffers an object. Returns `None` if that would exceed the limit.
    fn buffer(&mut self, object: Object) -> Option<Object> {
        let bytes = self.buffered_bytes + object.encoded_len();
        (bytes <= BUFFER_BYTES_MAX).then(|| {
            self.buffered_bytes = bytes;
            detach(object)
        })
    }

    /// Sorts the collections for `next`, once their slots have been read. Collections that need another fetch come first. Writing
    /// buffered collections sends no requests, so the nodes could otherwise abort the export as idle before the fetch.
    pub(crate) fn sort(&mut self) {
        let lacks_pages = |object: &Object| {
            let mut pages = referenced_collections(object).filter_map(|id| self.pages.get(&id)).flatten();
            pages.any(|page| page.buffered.is_none())
        };
        // `next` pops from the end, so the highest sort key comes first.
        self.collections.sort_by_cached_key(|(_, object)| lacks_pages(object));
    }

    /// Returns the next collection inside an `ItemConverter`, which converts it to the backup's format, and whether it had to
    /// be fetched again. Returns `None` at the end.
    ///
    /// `batch` holds the keys converted so far. Before fetching any part of a collection again, this method sends `batch` to the
    /// `batches` channel, and waits until the channel is empty. As a result, only one refetched collection is in memory at a time.
    pub(crate) async fn next<B: Default>(
        &mut self,
        now_ms: u64,
        exports: &mut MergedExports,
        batch: &mut B,
        batches: &Sender<B>,
    ) -> Result<Option<(ItemConverter, bool)>, String> {
        let Some((stored_key, object)) = self.collections.pop() else { return Ok(None) };
        let mut converter = ItemConverter::new(now_ms);
        let mut missing = Vec::new();
        for page in referenced_collections(&object).filter_map(|id| self.pages.get(&id)).flatten() {
            match &page.buffered {
                Some(buffered) => converter.add_deferred(page.key.stored_key(), buffered.clone()),
                None => missing.push((page.key.stored_key(), page.bytes)),
            }
        }
        converter.add_deferred(stored_key, object);
        let is_refetched = !missing.is_empty();
        if let Some((key, _)) = missing.first() {
            let _ = batches.send(std::mem::take(batch)).await;
            // Wait until the channel is empty. Meanwhile, fetch a key periodically, because nodes abort an idle export.
            while timeout(KEEPALIVE_INTERVAL, batches.reserve_many(batches.max_capacity())).await.is_err() {
                exports.refetch(vec![key.clone()]).await?;
            }
        }
        while !missing.is_empty() {
            let mut bytes = 0;
            let fits = |(_, page_bytes): &&(Bytes, usize)| {
                let fits = bytes < REQUEST_BYTES_MAX;
                bytes += page_bytes + PAGE_OVERHEAD_BYTES;
                fits
            };
            let count = missing.iter().take_while(fits).count();
            exports.refetch(missing.drain(..count).map(|(key, _)| key).collect()).await?;
            while let Some((stored_key, object)) = exports.next().await? {
                converter.add_deferred(Bytes::copy_from_slice(&stored_key), detach(object));
            }
        }
        Ok(Some((converter, is_refetched)))
    }
}

/// Copies an object into its own allocation, so that it does not retain the whole response buffer.
fn detach(object: Object) -> Object {
    Object::decode(object.encode()).unwrap_or(object)
}
