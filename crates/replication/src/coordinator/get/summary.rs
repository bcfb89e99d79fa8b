//! Spares a node that is not a replica from fetching a key's object from every replica that it queries. One replica returns the object,
//! or executes the client's command and returns the reply. The others return a *summary*, which has only the object's hash.
//!
//! If the hashes differ, or a write-back may be needed, the read is repeated with whole objects.

use super::large::SMALL_BYTES_MAX;
use super::{KeyRead, QuorumRead};
use crate::coordinator::Coordinator;
use crate::quorum::codec::decode_object;
use crate::replica::{HashedValue, Replica, storage_key};
use annulus_proto::v1::{Read, found::Summary};
use annulus_store::{Objects, Snapshot, is_page, placeholder_actor, referenced_collections};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use dynamo::object::Object;
use dynamo::read::Conclusion;
use dynamo::token::slot;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An object below this size is returned whole, which also saves the second read if copies differ.
const SUMMARIZED_BYTES_MIN: usize = 256;

/// The objects that a command may read: one key, and the local copies of its pages up to a total of
/// [`SMALL_BYTES_MAX`]. The command detects a stale page by the hash that the page's parent stores.
struct OneKey {
    replica: Arc<Replica>,
    key: Bytes,
    object: Object,
    page_bytes: AtomicUsize,
}

impl Objects for OneKey {
    fn get(&self, key: &Bytes) -> Option<Object> {
        if *key == self.key {
            return Some(self.object.clone());
        }
        if !is_page(key) || self.page_bytes.load(Relaxed) > SMALL_BYTES_MAX {
            return None;
        }
        let page = self.replica.data.local_copy(key).ok()?.item.object;
        self.page_bytes.fetch_add(page.len(), Relaxed);
        decode_object(page).ok()
    }
}

impl Coordinator {
    /// Returns the summary of a local copy. If the request has a `command`, the summary includes that command's
    /// reply. Returns `None` if the requester should get the object instead.
    pub(in crate::coordinator) async fn summarize(
        &self,
        key: &Bytes,
        copy: HashedValue,
        Read { command, now_ms, .. }: &Read,
    ) -> Option<Summary> {
        let replica = &self.quorum.replica;
        let bytes = copy.value.len();
        if command.is_empty() {
            return (bytes >= SUMMARIZED_BYTES_MIN).then(|| Summary { hash: copy.hash, ..Summary::default() });
        }
        let object = decode_object(copy.value).ok()?;
        let flushed = replica.flushes.time_of(key);
        let object = replica.flushes.without_flushed(key, object);
        let has_pages = referenced_collections(&object).next().is_some();
        if (bytes < SUMMARIZED_BYTES_MIN && !has_pages) || replica.clock.wall.is_in_doubt() {
            return None;
        }
        let objects =
            Arc::new(OneKey { replica: replica.clone(), key: key.clone(), object, page_bytes: 0.into() });
        let mut write_context =
            replica.timestamper.transaction_write_context(placeholder_actor(), &mut replica.clock.stopped(), None);
        // Use the requester's time. The requester also uses it for the expiry of the objects that it fetches, and
        // its clients must not see a key expire at two different times.
        write_context.now_ms = *now_ms;
        let snapshot = Snapshot { objects, slot: Some(slot(key)), write_context };
        let is_slow = bytes > SMALL_BYTES_MAX || (has_pages && replica.reader().is_slow());
        let reply = Box::pin(self.transactions.programs.run_read(command, snapshot, is_slow)).await?;
        Some(Summary { hash: copy.hash, reply, flushed: flushed.0 })
    }
}

impl QuorumRead {
    /// Takes the responses received so far, which must form a quorum.
    pub(super) fn conclude(&self) -> Conclusion {
        let KeyRead { key, token, .. } = &self.key_read;
        let responses = self.machine.lock().take_responses();
        let hash_of = |object: &Bytes| item_hash(&storage_key(*token, key), object);
        responses.conclude(&self.installed.view, hash_of, || self.quorum.replica.flushes.time_of(key))
    }
}
