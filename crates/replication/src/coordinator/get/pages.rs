//! Read-ahead for large collections, which are trees of *pages*. A node that is not a replica would need one round trip for each level
//! of the tree. Instead it sends its command along with the read of the collection's key. The replica runs the command on its local
//! copies, and returns the pages that the command has read.
//!
//! The requester checks each page against the hash in its parent, and fetches it as usual if it is missing or stale.

use super::large::SMALL_BYTES_MAX;
use super::{QuorumRead, decode_object};
use crate::coordinator::Coordinator;
use crate::replica::Replica;
use crate::storage::Work;
use annulus_proto::v1::KeyObject;
use annulus_store::{Objects, ReadAhead, Snapshot, is_page, placeholder_actor, referenced_collections};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::sync::Arc;

/// Gives a program one collection, and records the pages that it reads.
struct PageRecorder {
    replica: Arc<Replica>,
    key: Bytes,
    head: Object,
    /// The recorded pages, and the size of all pages that were read.
    pages: Mutex<(Vec<KeyObject>, u64)>,
}

impl Objects for PageRecorder {
    fn get(&self, key: &Bytes) -> Option<Object> {
        if *key == self.key {
            return Some(self.head.clone());
        }
        let (pages, bytes) = &mut *self.pages.lock();
        if !is_page(key) || *bytes > SMALL_BYTES_MAX {
            return None;
        }
        let object = self.replica.local_copy(key).ok()?.item.object;
        *bytes += (key.len() + object.len()) as u64;
        if *bytes > SMALL_BYTES_MAX {
            return None;
        }
        pages.push(KeyObject { key: key.clone(), object: object.clone() });
        decode_object(object).ok()
    }
}

impl Coordinator {
    /// Returns the local pages that `program` reads, up to [`SMALL_BYTES_MAX`]. `head` is the encoded object of `key`.
    pub(in crate::coordinator) async fn pages_read_by(
        &self,
        program: &Bytes,
        key: &Bytes,
        head: Bytes,
    ) -> Vec<KeyObject> {
        let (replica, head) = (&self.cluster.replica, decode_object(head).unwrap_or_default());
        if referenced_collections(&head).next().is_none() {
            return Vec::new();
        }
        let recorder =
            Arc::new(PageRecorder { replica: replica.clone(), key: key.clone(), head, pages: Mutex::default() });
        let write_context =
            replica.transaction_write_context(placeholder_actor(), &mut replica.stopped_clock(), None);
        let snapshot = Snapshot { objects: recorder.clone(), slot: Some(slot(key)), write_context };
        let (programs, program) = (self.transactions.programs.clone(), program.clone());
        let run = move || drop(programs.run(&program, &snapshot));
        match replica.reader().is_slow() {
            true => replica.reader().run(Work::Lookup, move |_| run()).await,
            false => run(),
        }
        std::mem::take(&mut recorder.pages.lock().0)
    }
}

impl QuorumRead {
    /// Passes on the pages that have arrived.
    pub(super) fn supply_pages(&self, read_ahead: &dyn ReadAhead) {
        let pages = std::mem::take(&mut self.state.lock().pages);
        for KeyObject { key, object } in pages {
            read_ahead.supply(key, decode_object(object).unwrap_or_default());
        }
    }
}
