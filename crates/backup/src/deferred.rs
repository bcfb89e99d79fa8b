//! Reassembles collections of several pages, which are interleaved with the other keys of their hash slot.
//!
//! Pages are buffered until the slot has been read, up to a memory limit. The remaining pages are fetched again together with
//! their collection, so that a backup needs memory for only one such collection, however many a hash slot has.
//!
//! [Data that was moved](MovedValues) out of keys is deferred in the same way, and so are the small lists and sets that it may be
//! returned to.

use crate::merge::MergedExports;
use annulus_redis::collections::{PageKey, referenced_collections};
use annulus_redis::dataset::{ItemConverter, MovedValues};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

/// Maximum size of the buffered pages, in bytes.
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the buffered small lists and sets, and the overhead that is counted for each. Data that was moved out of any
/// further ones is stored under a separate key.
const SMALL_BYTES_MAX: usize = 32 << 20;
const SMALL_OVERHEAD_BYTES: usize = 128;
/// Maximum size of the pages in one request, in bytes. It may be exceeded by one page.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Overhead that is counted for each page, so that a request stays below the nodes' limit of 4096 keys.
const PAGE_OVERHEAD_BYTES: usize = 1 << 10;
/// Maximum time without a request on an export: a third of the nodes' idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The deferred collections and their pages.
#[derive(Default)]
pub(crate) struct Deferred {
    /// The collections' stored keys. A missing object must be fetched again.
    collections: Vec<(Bytes, Option<Object>)>,
    /// The pages, by collection number.
    pages: HashMap<u64, Vec<Page>>,
    buffered_bytes: usize,
    small_bytes: usize,
}

struct Page {
    key: PageKey,
    bytes: usize,
    /// `None` if the page must be fetched again.
    buffered: Option<Object>,
}

impl Deferred {
    /// Keeps an object if it must be deferred. Otherwise, returns it.
    pub(crate) fn defer(&mut self, stored: Bytes, object: Object) -> Option<(Bytes, Object)> {
        if let Some(key) = PageKey::from_stored(&stored) {
            let (bytes, buffered) = (object.encoded_len(), self.buffer(object));
            self.pages.entry(key.tree).or_default().push(Page { key, bytes, buffered });
            return None;
        }
        let buffered = if referenced_collections(&object).next().is_some() {
            Some(detach(object))
        } else if MovedValues::is_moved_value(&stored) && object.visible_ignoring_expiry().is_some() {
            self.buffer(object)
        } else if self.small_bytes < SMALL_BYTES_MAX && MovedValues::may_be_source(&object) {
            self.small_bytes += stored.len() + object.encoded_len() + SMALL_OVERHEAD_BYTES;
            Some(detach(object))
        } else {
            return Some((stored, object));
        };
        self.collections.push((Bytes::copy_from_slice(&stored), buffered));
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

    /// Sorts the collections, after their slots have been read. Among those of equal rank, the ones that must be fetched again come first:
    /// no requests are sent while the others are written, and nodes abort an export that is idle for long.
    pub(crate) fn sort(&mut self, moved: &MovedValues) {
        let lacks_pages = |object: &Object| {
            let mut pages = referenced_collections(object).filter_map(|tree| self.pages.get(&tree)).flatten();
            pages.any(|page| page.buffered.is_none())
        };
        self.collections.retain(|(stored, _)| moved.conversion_order(stored).is_some());
        // They are popped from the end.
        self.collections.sort_by_cached_key(|(stored, buffered)| {
            (moved.conversion_order(stored), buffered.as_ref().is_none_or(lacks_pages))
        });
    }

    /// Returns the next collection, or `None` at the end. If parts of it must be fetched again, first waits until `batch` and all
    /// earlier `batches` have been written, so that only one such collection is in memory at a time.
    pub(crate) async fn next<B: Default>(
        &mut self,
        now_ms: u64,
        merged: &mut MergedExports,
        batch: &mut B,
        batches: &Sender<B>,
    ) -> Result<Option<ItemConverter>, String> {
        let Some((stored, object)) = self.collections.pop() else { return Ok(None) };
        let (mut items, mut missing) = (ItemConverter::new(now_ms), Vec::new());
        for page in
            object.iter().flat_map(referenced_collections).filter_map(|tree| self.pages.get(&tree)).flatten()
        {
            match &page.buffered {
                Some(buffered) => items.add_deferred(page.key.stored_key(), buffered.clone()),
                None => missing.push((page.key.stored_key(), page.bytes)),
            }
        }
        match object {
            Some(object) => items.add_deferred(stored, object),
            None => missing.push((stored, 0)),
        }
        if let Some((key, _)) = missing.first() {
            let _ = batches.send(std::mem::take(batch)).await;
            // Keep the export alive while waiting, because nodes abort an idle one.
            while timeout(KEEPALIVE_INTERVAL, batches.reserve_many(batches.max_capacity())).await.is_err() {
                merged.refetch(vec![key.clone()]).await?;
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
            merged.refetch(missing.drain(..count).map(|(key, _)| key).collect()).await?;
            while let Some((stored, object)) = merged.next().await? {
                items.add_deferred(stored, object);
            }
        }
        Ok(Some(items))
    }
}

/// Copies an object into its own allocation, so that it does not retain the whole response buffer.
fn detach(object: Object) -> Object {
    Object::decode(object.encode()).unwrap_or(object)
}
