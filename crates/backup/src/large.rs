//! Reassembles collections of several pages, which are interleaved with the other keys of their hash slot.
//!
//! Pages are buffered until the slot has been read, up to a memory limit. The remaining pages are fetched again together with
//! their collection, so that a backup needs memory for only one such collection, however many a hash slot has.
//!
//! [Data that was moved](Taken) out of keys is deferred in the same way, and so are the small lists and sets that it may be
//! returned to.

use crate::merge::Merged;
use annulus_redis::collections::{PageKey, named_by};
use annulus_redis::rdb::{Items, Taken};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

/// Maximum size of the buffered pages, in bytes.
const HELD_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the buffered small lists and sets, and the overhead that is counted for each. Data that was moved out of any
/// further ones is stored under a separate key.
const SMALL_BYTES_MAX: usize = 32 << 20;
const SMALL_BYTES_MIN: usize = 128;
/// Maximum size of the pages in one request, in bytes. It may be exceeded by one page.
const ASKED_BYTES_MAX: usize = 1 << 20;
/// Overhead that is counted for each page, so that a request stays below the nodes' limit of 4096 keys.
const PAGE_BYTES_MIN: usize = 1 << 10;
/// Maximum time without a request on an export: a third of the nodes' idle timeout.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// The deferred collections and their pages.
#[derive(Default)]
pub(crate) struct Large {
    /// The collections' stored keys. A missing object must be fetched again.
    collections: Vec<(Bytes, Option<Object>)>,
    /// The pages, by collection number.
    pages: HashMap<u64, Vec<Page>>,
    held_bytes: usize,
    small_bytes: usize,
}

struct Page {
    key: PageKey,
    bytes: usize,
    /// `None` if the page must be fetched again.
    held: Option<Object>,
}

impl Large {
    /// Takes an object that must be deferred, and returns any other.
    pub(crate) fn take(&mut self, stored: Bytes, object: Object) -> Option<(Bytes, Object)> {
        if let Some(key) = PageKey::of_stored(&stored) {
            let (bytes, held) = (object.encoded_len(), self.hold(object));
            self.pages.entry(key.tree).or_default().push(Page { key, bytes, held });
            return None;
        }
        let held = if named_by(&object).next().is_some() {
            Some(copied(object))
        } else if Taken::is_content(&stored) && object.visible(0).is_some() {
            self.hold(object)
        } else if self.small_bytes < SMALL_BYTES_MAX && Taken::may_be_source(&object) {
            self.small_bytes += stored.len() + object.encoded_len() + SMALL_BYTES_MIN;
            Some(copied(object))
        } else {
            return Some((stored, object));
        };
        self.collections.push((Bytes::copy_from_slice(&stored), held));
        None
    }

    /// Buffers an object. Returns `None` if that would exceed the limit.
    fn hold(&mut self, object: Object) -> Option<Object> {
        let bytes = self.held_bytes + object.encoded_len();
        (bytes <= HELD_BYTES_MAX).then(|| {
            self.held_bytes = bytes;
            copied(object)
        })
    }

    /// Sorts the collections, after their slots have been read. Within each `Turn`, those that must be fetched again come first:
    /// no requests are sent while the others are written, and nodes abort an export that is idle for long.
    pub(crate) fn sort(&mut self, taken: &Taken) {
        let lacks_pages = |object: &Object| {
            let mut pages = named_by(object).filter_map(|tree| self.pages.get(&tree)).flatten();
            pages.any(|page| page.held.is_none())
        };
        self.collections.retain(|(stored, _)| taken.turn(stored).is_some());
        // They are popped from the end.
        self.collections
            .sort_by_cached_key(|(stored, held)| (taken.turn(stored), held.as_ref().is_none_or(lacks_pages)));
    }

    /// Returns the next collection, or `None` at the end. If parts of it must be fetched again, first waits until `batch` and all
    /// earlier `batches` have been written, so that only one such collection is in memory at a time.
    pub(crate) async fn next<B: Default>(
        &mut self,
        now_ms: u64,
        merged: &mut Merged,
        batch: &mut B,
        batches: &Sender<B>,
    ) -> Result<Option<Items>, String> {
        let Some((stored, object)) = self.collections.pop() else { return Ok(None) };
        let (mut items, mut missing) = (Items::new(now_ms), Vec::new());
        for page in object.iter().flat_map(named_by).filter_map(|tree| self.pages.get(&tree)).flatten() {
            match &page.held {
                Some(held) => items.add_for_the_end(page.key.stored(), held.clone()),
                None => missing.push((page.key.stored(), page.bytes)),
            }
        }
        match object {
            Some(object) => items.add_for_the_end(stored, object),
            None => missing.push((stored, 0)),
        }
        if let Some((key, _)) = missing.first() {
            let _ = batches.send(std::mem::take(batch)).await;
            // Keep the export alive while waiting, because nodes abort an idle one.
            while timeout(SILENCE_MAX, batches.reserve_many(batches.max_capacity())).await.is_err() {
                merged.again(vec![key.clone()]).await?;
            }
        }
        while !missing.is_empty() {
            let mut bytes = 0;
            let is_asked = |(_, more): &&(Bytes, usize)| {
                let is_asked = bytes < ASKED_BYTES_MAX;
                bytes += more + PAGE_BYTES_MIN;
                is_asked
            };
            let count = missing.iter().take_while(is_asked).count();
            merged.again(missing.drain(..count).map(|(key, _)| key).collect()).await?;
            while let Some((stored, object)) = merged.next().await? {
                items.add_for_the_end(stored, object);
            }
        }
        Ok(Some(items))
    }
}

/// Copies an object into its own allocation, so that it does not retain the whole response buffer.
fn copied(object: Object) -> Object {
    Object::decode(object.encode()).unwrap_or(object)
}
