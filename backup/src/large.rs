//! Collections of several pages, which lie among the other keys of their hash slot.
//!
//! Pages are held until the slot was read, as far as there is room. The others are asked for again with their collection, so that
//! a backup needs memory for one of these, however many there are in a hash slot.
//!
//! What was [taken](Taken) from keys waits with them, and so do the small lists and sets that it may go back to.

use crate::merge::Merged;
use annulus_redis::collections::{PageKey, named_by};
use annulus_redis::rdb::{Items, Taken};
use bytes::Bytes;
use dynamo::object::Object;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

/// Most bytes of pages that are held.
const HELD_BYTES_MAX: usize = 32 << 20;
/// The same of small lists and sets, and what each counts for besides. What was taken from any more of them gets a key of its own.
const SMALL_BYTES_MAX: usize = 32 << 20;
const SMALL_BYTES_MIN: usize = 128;
/// Most bytes of pages that are asked for at once, give or take one.
const ASKED_BYTES_MAX: usize = 1 << 20;
/// What a page counts for besides: nodes answer for 4096 keys at once at most.
const PAGE_BYTES_MIN: usize = 1 << 10;
/// How long nodes are asked for nothing at most: a third of what they take.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// What was found of such collections.
#[derive(Default)]
pub(crate) struct Large {
    /// Their keys as they are stored. Without an object, it is to be asked for again.
    collections: Vec<(Bytes, Option<Object>)>,
    /// By the number of the collection.
    pages: HashMap<u64, Vec<Page>>,
    held_bytes: usize,
    small_bytes: usize,
}

struct Page {
    key: PageKey,
    bytes: usize,
    /// `None`: it is to be asked for again.
    held: Option<Object>,
}

impl Large {
    /// Takes what has to wait, and returns everything else.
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

    /// `None`: there is no room for it.
    fn hold(&mut self, object: Object) -> Option<Object> {
        let bytes = self.held_bytes + object.encoded_len();
        (bytes <= HELD_BYTES_MAX).then(|| {
            self.held_bytes = bytes;
            copied(object)
        })
    }

    /// Puts the collections in order once everything of the same slots has come. Those of which something is missing come first in their
    /// turn: while others are written, nodes are asked for nothing, and give up an export after a while.
    pub(crate) fn sort(&mut self, taken: &Taken) {
        let lacks_pages = |object: &Object| {
            let mut pages = named_by(object).filter_map(|tree| self.pages.get(&tree)).flatten();
            pages.any(|page| page.held.is_none())
        };
        self.collections.retain(|(stored, _)| taken.turn(stored).is_some());
        // They are taken from the end.
        self.collections
            .sort_by_cached_key(|(stored, held)| (taken.turn(stored), held.as_ref().is_none_or(lacks_pages)));
    }

    /// The next collection; `None`: that was all. If something of it is missing, it waits until `batch`, and all `batches` before, are
    /// written: so there is one such collection in memory at a time.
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
            // Nodes give up an export of which nothing is asked for long.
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

/// The same in memory of its own: it was a part of all that had come with it.
fn copied(object: Object) -> Object {
    Object::decode(object.encode()).unwrap_or(object)
}
