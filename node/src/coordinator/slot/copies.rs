//! What the keys of a batch hold while it runs.
//!
//! They were read before, from a quorum or at this node. Pages of large collections were not, since there may be thousands: a command
//! that comes to one reads it from this node's storage, and from a quorum if it is missing there. Pages of other slots are always read by
//! their leaders: a copy here could have the same content and lack later writes of the slot's actor, whose dots would then be issued twice.

use crate::coordinator::get::decode;
use crate::fault_injection;
use crate::replica::{Replica, ReplicaError};
use annulus_redis::collections::PageKey;
use annulus_redis::database::Database;
use annulus_redis::is_transfer_mark;
use annulus_redis::store::{HELD_BYTES_MAX, Objects};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object};
use dynamo::token::slot;
use dynamo::transaction::OwnCopy;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// What was read of keys, and then what the transactions of the batch have written.
pub(super) struct Copies {
    pub(super) replica: Arc<Replica>,
    /// The slot that executes the batch.
    pub(super) home: u16,
    pub(super) objects: Mutex<HashMap<Bytes, Object>>,
    /// The actors of the other slots.
    pub(super) actors: Mutex<HashMap<u16, Actor>>,
    /// Of the pages that the transaction which runs now has found at this node.
    page_bytes: AtomicUsize,
    /// Whether that transaction runs on a thread that may wait for the disk.
    may_block: AtomicBool,
    has_skipped_pages: AtomicBool,
    /// The databases of other keys whose flush times were used, such as the source of a transfer.
    other_databases: Mutex<BTreeSet<Database>>,
    /// The time before anything was read.
    began: Hlc,
}

impl Copies {
    pub(super) fn new(replica: Arc<Replica>, home: u16) -> Self {
        Self {
            began: replica.now(),
            replica,
            home,
            objects: Mutex::default(),
            actors: Mutex::default(),
            page_bytes: AtomicUsize::new(0),
            may_block: AtomicBool::new(false),
            has_skipped_pages: AtomicBool::new(false),
            other_databases: Mutex::default(),
        }
    }

    /// What is here of a key.
    pub(super) fn own(&self, key: &Bytes) -> Result<(OwnCopy, Object), ReplicaError> {
        let known = self.replica.own_copy(key)?;
        let object = decode(known.item.object.clone())?;
        Ok((known, object))
    }

    /// Adds what was read, as it is shown.
    pub(super) fn add(&self, objects: Vec<(Bytes, Object)>) {
        let shown = objects.into_iter().map(|(key, object)| {
            let object = self.replica.without_flushed(&key, object);
            (key, object)
        });
        self.objects.lock().extend(shown);
    }

    /// Whether a database that the batch depends on was flushed since [`Replica::flushes`] returned this.
    pub(super) fn is_flushed_since(&self, flushes: u64) -> bool {
        let (objects, others) = (self.objects.lock(), self.other_databases.lock());
        let mut databases = objects.keys().map(|key| Database::of(key)).chain(others.iter().copied());
        databases.any(|database| self.replica.last_flush(database) > flushes)
    }

    /// Resets the count of pages before a program runs. `may_block`: its thread may wait for the disk.
    pub(super) fn begin_program(&self, may_block: bool) {
        self.page_bytes.store(0, Ordering::Relaxed);
        self.may_block.store(may_block, Ordering::Relaxed);
        self.has_skipped_pages.store(false, Ordering::Relaxed);
    }

    /// Whether the program was denied a page that it would have had to wait for. Its result is then void.
    pub(super) fn has_skipped_pages(&self) -> bool {
        self.has_skipped_pages.load(Ordering::Relaxed)
    }

    /// Whether a key is a page of the home slot that is as good as any other copy, if it is the one that its collection names.
    pub(super) fn is_local_page(&self, key: &Bytes) -> bool {
        PageKey::of_stored(key).is_some_and(|page| page.is_content_addressed() && page.slot == self.home)
    }

    /// Whether the pages that the transaction has read are more than it may hold.
    pub(super) fn has_read_too_much(&self) -> bool {
        self.page_bytes.load(Ordering::Relaxed) > HELD_BYTES_MAX
    }
}

impl Objects for Copies {
    fn get(&self, key: &Bytes) -> Option<Object> {
        if fault_injection::is("transfer-put-twice") && is_transfer_mark(key) {
            return Some(Object::default());
        }
        let known = self.objects.lock().get(key).cloned();
        let is_local = self.is_local_page(key) || (fault_injection::is("guess-kept") && slot(key) != self.home);
        if known.is_some() || !is_local || self.has_read_too_much() {
            return known;
        }
        if !self.may_block.load(Ordering::Relaxed) && self.replica.needs_prefetch(self.replica.token_of(key), key)
        {
            self.has_skipped_pages.store(true, Ordering::Relaxed);
            return None;
        }
        let (_, page) = self.own(key).ok()?;
        self.page_bytes.fetch_add(page.encoded_len(), Ordering::Relaxed);
        // If it was never stored here, others may have it. It would stay there for good if only the leader deleted it.
        Some(page).filter(|page| !page.is_empty())
    }

    fn is_flushed(&self, key: &Bytes, written: Hlc) -> bool {
        self.other_databases.lock().insert(Database::of(key));
        self.replica.is_flushed(key, written) && !fault_injection::is("taken-outlives-flush")
    }

    fn earliest_timestamp(&self, key: &Bytes) -> Option<Hlc> {
        self.replica.earliest_timestamp(key, self.began)
    }

    fn actor_of(&self, key: &Bytes) -> Option<Actor> {
        let actors = self.actors.lock();
        if actors.is_empty() { None } else { actors.get(&slot(key)).copied() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;
    use crate::replica::{Overlay, Overlays, ReplicaParts};
    use crate::ring_state::RingState;
    use crate::storage::{ActorIds, Committer, Engine, MemoryEngine, Space};
    use annulus_redis::store::{Programs, Ran, Snapshot};
    use annulus_redis::{Runner, sweep_program};
    use dynamo::object::By;
    use dynamo::ring::LEVEL_NEWEST;
    use std::time::Duration;
    use uuid::Uuid;

    /// A holder that lacks everything.
    fn empty_replica() -> Arc<Replica> {
        let (engine, limits): (Arc<dyn Engine>, _) = (Arc::new(MemoryEngine::new()), Limits::default());
        let committer = Committer::inline(engine.clone(), &limits, Duration::ZERO, |_, _| {});
        let ring = RingState::open(Uuid::nil(), Uuid::nil(), engine.as_ref(), committer.clone(), None);
        let [data, hints, slots] = [Space::Data, Space::Hints, Space::Slots].map(|space| Overlay::new(space, 0));
        let parts = ReplicaParts {
            actor_ids: ActorIds::open(engine.clone(), 1).unwrap(),
            engine,
            committer,
            overlays: Overlays { data, hints, slots },
            ring: Arc::new(ring.unwrap()),
            wall: Arc::new(|| Duration::from_secs(1)),
        };
        Arc::new(Replica::open(parts, &limits).unwrap())
    }

    /// What is missing here need not be missing elsewhere: taken for unused, the pages of a collection would be deleted at all holders.
    #[tokio::test]
    async fn a_leader_asks_for_pages_that_it_lacks() {
        let replica = empty_replica();
        let by = replica.by_transaction(replica.transaction_actor(), &mut replica.stopped_clock(), None);
        let by = By { level: LEVEL_NEWEST, ..by };
        let objects = Arc::new(Copies::new(replica, 1));
        let page = |number| PageKey { slot: 1, tree: 7, number }.stored();
        let snapshot = Snapshot { objects, slot: Some(1), by };
        let ran = Runner::new(Arc::default()).run(&sweep_program(vec![page(3)]), &snapshot);
        assert_eq!(ran, Ran::NeedsKeys(vec![page(3), page(0)]));
    }
}
