//! The in-memory copies of the keys that a batch uses.
//!
//! Keys are read in advance, from a quorum or locally. A large collection is stored as *pages*, each under its own key. There may be
//! thousands of pages, so they are read on demand. A page is read from local storage, or from a quorum if it is missing locally.
//!
//! Pages in other slots are always read by the leaders of those slots. Each slot writes as its own actor, which has a counter in the
//! page's version vector. This node's copy of such a page could have the right content but an old counter. A write that was based on
//! that copy would reuse a version.

use crate::quorum::codec::decode_object;
use crate::replica::{FlushVersion, Replica, ReplicaError};
use annulus_store::database::Database;
use annulus_store::{Objects, PageKey, READ_SET_BYTES_MAX};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object};
use dynamo::token::slot;
use dynamo::transaction::LocalCopy;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Maximum size of the pages that a transaction may read and release again, as a search does. This limits how long it blocks its slot.
const RELEASED_BYTES_MAX: usize = 512 << 20;

/// Whether a program's thread may block on the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskReads {
    Blocking,
    NonBlocking,
}

/// The objects that were read, updated with the writes of the batch's transactions.
pub(super) struct WorkingCopies {
    /// This node's local storage.
    pub(super) replica: Arc<Replica>,
    /// The home slot.
    pub(super) home: u16,
    pub(super) objects: Mutex<HashMap<Bytes, Object>>,
    /// The actors of the other slots that the batch has locked.
    pub(super) actors: Mutex<HashMap<u16, Actor>>,
    /// Total size of the pages that the running transaction has read locally, and still holds.
    page_bytes: AtomicUsize,
    /// Total size of the pages that it has released.
    released_bytes: AtomicUsize,
    /// Whether the running transaction is on a thread that may block on the disk.
    may_block: AtomicBool,
    /// Whether the running transaction was denied a page because reading the page could block.
    has_skipped_pages: AtomicBool,
    /// The databases that `is_flushed` has been asked about, such as the source database of a cross-slot `RENAME`.
    other_databases: Mutex<BTreeSet<Database>>,
    /// The node's hybrid logical clock, before the batch read any key.
    started: Hlc,
}

impl WorkingCopies {
    pub(super) fn new(replica: Arc<Replica>, home: u16) -> Self {
        Self {
            started: replica.clock.now(),
            replica,
            home,
            objects: Mutex::default(),
            actors: Mutex::default(),
            page_bytes: AtomicUsize::new(0),
            released_bytes: AtomicUsize::new(0),
            may_block: AtomicBool::new(false),
            has_skipped_pages: AtomicBool::new(false),
            other_databases: Mutex::default(),
        }
    }

    /// Returns the local copy of a key, both encoded and decoded.
    pub(super) fn read_local(&self, key: &Bytes) -> Result<(LocalCopy, Object), ReplicaError> {
        let found = self.replica.data.local_copy(key)?;
        let object = decode_object(found.item.object.clone())?;
        Ok((found, object))
    }

    /// Adds objects that were read, without the values that a `FLUSHDB` or `FLUSHALL` has removed.
    pub(super) fn add(&self, objects: impl IntoIterator<Item = (Bytes, Object)>) {
        let visible = objects.into_iter().map(|(key, object)| {
            let object = self.replica.flushes.without_flushed(&key, object);
            (key, object)
        });
        self.objects.lock().extend(visible);
    }

    /// Whether a database that the batch depends on has been flushed since `version`.
    pub(super) fn is_flushed_since(&self, version: FlushVersion) -> bool {
        let objects = self.objects.lock();
        let other_databases = self.other_databases.lock();
        let mut databases = objects.keys().map(|key| Database::of_key(key)).chain(other_databases.iter().copied());
        databases.any(|database| self.replica.flushes.has_flushed_since(version, Some(database)))
    }

    /// Whether a key that plain writes can change during the batch expires in this period.
    pub(super) fn has_plain_expiry_between(&self, from_ms: u64, until_ms: u64) -> bool {
        let expires = |object: &Object| object.is_live_at(from_ms) && !object.is_live_at(until_ms);
        self.objects.lock().values().any(|object| expires(object) && !object.is_transactional())
    }

    /// Resets the page accounting before a program runs.
    pub(super) fn begin_program(&self, reads: DiskReads) {
        self.page_bytes.store(0, Ordering::Relaxed);
        self.released_bytes.store(0, Ordering::Relaxed);
        self.may_block.store(reads == DiskReads::Blocking, Ordering::Relaxed);
        self.has_skipped_pages.store(false, Ordering::Relaxed);
    }

    /// Whether the program was denied a page because the read could block. If so, the program's result must be discarded.
    pub(super) fn has_skipped_pages(&self) -> bool {
        self.has_skipped_pages.load(Ordering::Relaxed)
    }

    /// Whether a key is a page that may be read from local storage. The page must be in the home slot, and be content-addressed:
    /// its parent page records its hash, so a stale local copy is detected.
    pub(super) fn is_local_page(&self, key: &Bytes) -> bool {
        PageKey::from_stored(key).is_some_and(|page| page.is_content_addressed() && page.slot == self.home)
    }

    /// Whether the pages that the transaction has read exceed the transaction's memory limit.
    pub(super) fn has_read_too_much(&self) -> bool {
        self.page_bytes.load(Ordering::Relaxed) > READ_SET_BYTES_MAX
    }
}

impl Objects for WorkingCopies {
    /// Returns `None` if the key has to be read first. The program then runs again.
    fn get(&self, key: &Bytes) -> Option<Object> {
        let found = self.objects.lock().get(key).cloned();
        if found.is_some() || !self.is_local_page(key) || self.has_read_too_much() {
            return found;
        }
        let is_long_search = self.released_bytes.load(Ordering::Relaxed) > READ_SET_BYTES_MAX / 2;
        if !self.may_block.load(Ordering::Relaxed)
            && (is_long_search || self.replica.data.needs_prefetch(self.replica.ring.token_of(key), key))
        {
            self.has_skipped_pages.store(true, Ordering::Relaxed);
            return None;
        }
        let (_, page) = self.read_local(key).ok()?;
        self.page_bytes.fetch_add(page.encoded_len(), Ordering::Relaxed);
        // If the page is missing locally, return `None` so that it is read from a quorum. If the leader treated the page as
        // nonexistent, it would never delete the page, and other replicas that have it would keep it forever.
        Some(page).filter(|page| !page.is_empty())
    }

    fn release_pages(&self) -> bool {
        let may_release = self.released_bytes.load(Ordering::Relaxed) < RELEASED_BYTES_MAX;
        if may_release {
            self.released_bytes.fetch_add(self.page_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
        may_release
    }

    fn is_flushed(&self, key: &Bytes, written: Hlc) -> bool {
        self.other_databases.lock().insert(Database::of_key(key));
        self.replica.flushes.is_timestamp_flushed(key, written)
    }

    fn without_flushed(&self, key: &Bytes, object: Object) -> Object {
        self.replica.flushes.without_flushed(key, object)
    }

    fn earliest_timestamp(&self, key: &Bytes) -> Option<Hlc> {
        self.replica.timestamper.earliest_timestamp(key, self.started)
    }

    fn actor_of(&self, key: &Bytes) -> Option<Actor> {
        let actors = self.actors.lock();
        if actors.is_empty() { None } else { actors.get(&slot(key)).copied() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::{Overlay, Overlays, ReplicaParts};
    use crate::ring_state::RingState;
    use crate::storage::{Committer, Engine, Keyspace, MemoryEngine};
    use annulus_store::config::Limits;
    use std::time::Duration;
    use uuid::Uuid;

    /// Returns a replica with no data.
    fn empty_replica() -> Arc<Replica> {
        let (engine, limits): (Arc<dyn Engine>, _) = (Arc::new(MemoryEngine::new()), Limits::default());
        let committer = Committer::inline(engine.clone(), &limits, Duration::ZERO, |_, _| {});
        let ring = RingState::open(Uuid::nil(), Uuid::nil(), engine.as_ref(), committer.clone(), None);
        let cache_bytes = 0;
        let [data, hints, slots] =
            [Keyspace::Data, Keyspace::Hints, Keyspace::Slots].map(|space| Overlay::new(space, cache_bytes));
        let parts = ReplicaParts {
            engine,
            committer,
            overlays: Overlays { data, hints, slots, index: Arc::default() },
            ring: Arc::new(ring.unwrap()),
            wall: Arc::new(|| Duration::from_secs(1)),
        };
        Arc::new(Replica::open(parts, &limits).unwrap())
    }

    /// A *sweep* deletes a collection's pages if no key refers to the collection. The sweep finds the key to check in page 0. If the
    /// leader treated a locally missing page 0 as nonexistent, the sweep would delete the pages of a live collection.
    #[tokio::test]
    async fn leader_requests_pages_that_are_missing_locally() {
        let home = 1;
        let copies = WorkingCopies::new(empty_replica(), home);
        for number in [0, 3] {
            let page = PageKey { slot: home, collection_id: 7, number }.stored_key();
            assert_eq!(copies.get(&page), None, "page {number} must be read from a quorum");
        }
    }
}
