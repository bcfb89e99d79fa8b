//! Transactions for garbage collection. They delete the expired fields of hashes, and the pages that are no longer needed.
//!
//! A large collection is a tree of *pages*, each stored under its own key. Page zero contains the name of the collection's key. A
//! *free list* is a page that lists the numbers of pages that the tree no longer uses. If a program needs a key that is not in its
//! snapshot, it returns `NeedsKeys` and is run again with that key.

use crate::broker::events::KeyEvent;
use crate::collections::{PageKey, referenced_collections};
use crate::database::Database;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{ProgramOutcome, READ_SET_BYTES_MAX, Snapshot, rewritten};
use crate::transaction::command::block_on;
use crate::transaction::messages::ProgramResult;
use crate::transaction::program::{Program, RunOptions};
use crate::transaction::snapshot_store::SnapshotStore;
use crate::transaction::watch::swept_from;
use crate::types::hash::{names_in_root, remove_expired};
use bytes::Bytes;
use dynamo::object::{Object, Payload, WriteContext};
use prost::Message;

/// Maximum number of pages that one transaction deletes from a free list.
const FREE_PAGES_MAX: usize = 512;
/// Maximum total size of those pages, unless the first page alone is larger.
const FREE_PAGE_BYTES_MAX: usize = READ_SET_BYTES_MAX / 2;

/// Builds the program that deletes pages of one collection, unless the key named in page zero still references the collection. The
/// caller must delete page zero last, because the program cannot check the key without it.
///
/// If `pages` consists of one [free list](PageKey::is_free_list), the program unconditionally deletes the pages in that list.
#[must_use]
pub fn sweep_program(pages: Vec<Bytes>) -> Bytes {
    Program::SweepPages(pages).encode()
}

/// Executes a `sweep_program`. The collection's key is read from a quorum and rewritten in the same transaction. Otherwise, an
/// older version of the key that references the deleted pages could reappear.
pub(super) fn run(pages: &[Bytes], snapshot: &Snapshot) -> ProgramOutcome {
    let done = |writes| ProgramOutcome::done(ProgramResult::default().encode_to_vec().into(), writes);
    let Some(page) = pages.first().and_then(PageKey::from_stored) else { return done(Vec::new()) };
    if page.is_free_list() && pages.len() == 1 {
        return delete_free_pages(page, snapshot);
    }
    let page_zero = PageKey { number: 0, ..page }.stored_key();
    let mut objects = match snapshot.read(pages.iter().chain([&page_zero])) {
        Ok(objects) => objects,
        Err(missing) => return ProgramOutcome::NeedsKeys(missing),
    };
    let mut write_context = snapshot.write_context;
    let mut writes = Vec::new();
    let mut tombstone_over = |object: &Object| overwrite(object, Payload::Tombstone, &mut write_context);
    let now_ms = snapshot.write_context.now_ms;
    if let Some(key) = objects.pop().and_then(|page_zero| Some(page_zero.visible(now_ms)?.string())) {
        let Some(object) = snapshot.objects.get(&key) else { return ProgramOutcome::NeedsKeys(vec![key]) };
        let is_referenced = referenced_collections(&object).any(|tree| tree == page.collection_id);
        // One node's clock must not decide that the key has expired, so an expired key keeps its pages until the key is deleted.
        let key_exists = object.exists_at(0);
        match (key_exists, is_referenced) {
            (true, true) => return done(Vec::new()),
            // The key has siblings (concurrent values). A deletion has won, and a collection that nobody can read still references the
            // pages. Replace all siblings with one tombstone.
            (false, true) => writes.push((key, tombstone_over(&object))),
            // The key does not reference the pages. Rewrite it unchanged, unless it has never been written.
            _ => writes
                .extend(Some((key, rewritten(&object, object.clone()))).filter(|(_, object)| !object.is_empty())),
        }
    }
    let live = pages.iter().zip(&objects).filter(|(_, page)| page.is_live_at(now_ms));
    writes.extend(live.map(|(page, object)| (page.clone(), tombstone_over(object))));
    // `backdated` gives the writes the earliest allowed timestamps, so that they do not override a concurrent plain write.
    done(snapshot.backdated(writes))
}

/// Overwrites an object, with a timestamp later than that of the previous write.
fn overwrite(object: &Object, payload: Payload, write_context: &mut WriteContext) -> Object {
    write_context.timestamp = write_context.timestamp.next();
    object.overwrite(write_context.actor, write_context.value(payload, None))
}

/// Deletes a batch of the pages in a free list, and rewrites the list with the remainder.
fn delete_free_pages(list: PageKey, snapshot: &Snapshot) -> ProgramOutcome {
    let key = list.stored_key();
    let Some(object) = snapshot.objects.get(&key) else { return ProgramOutcome::NeedsKeys(vec![key]) };
    let Some(numbers) = object.visible_ignoring_expiry().map(|visible| visible.string()) else {
        return ProgramOutcome::done(ProgramResult::default().encode_to_vec().into(), Vec::new());
    };
    let mut write_context = snapshot.write_context;
    let mut writes = Vec::new();
    let mut bytes = 0;
    // The list consists of big-endian page numbers, eight bytes each.
    for &number in numbers.as_chunks::<8>().0.iter().take(FREE_PAGES_MAX) {
        let page = PageKey { number: u64::from_be_bytes(number), ..list }.stored_key();
        let object = snapshot.objects.get(&page);
        bytes += object.as_ref().map_or(0, Object::encoded_len);
        match object {
            None if writes.is_empty() => return ProgramOutcome::NeedsKeys(vec![page]),
            Some(object) if writes.is_empty() || bytes <= FREE_PAGE_BYTES_MAX => {
                writes.push((page, overwrite(&object, Payload::Tombstone, &mut write_context)));
            }
            _ => break,
        }
    }
    let remaining = &numbers[(writes.len() * 8).min(numbers.len())..];
    let payload =
        if remaining.is_empty() { Payload::Tombstone } else { Payload::Bytes(Bytes::copy_from_slice(remaining)) };
    writes.push((key, overwrite(&object, payload, &mut write_context)));
    ProgramOutcome::done(ProgramResult::default().encode_to_vec().into(), writes)
}

/// Builds the program that deletes a batch of a hash's expired fields. `returns_events` is whether some client listens to keyspace
/// events.
#[must_use]
pub fn expire_program(key: Bytes, returns_events: bool) -> Bytes {
    Program::ExpireFields(key, RunOptions { returns_events, ..RunOptions::default() }).encode()
}

/// Returns the keyspace events in the reply of an `expire_program`.
#[must_use]
pub fn expiry_events(reply: Bytes) -> Vec<KeyEvent> {
    ProgramResult::parse(reply).map(|result| result.events).unwrap_or_default()
}

/// Returns the `hexpired` event for a hash that expired at `at_ms` because its last fields expired then. Returns
/// `None` for any other key.
///
/// No `expire_program` runs for these last fields. The event names the fields only if they fit in one page.
#[must_use]
pub fn last_fields_event(key: &[u8], object: &Object, at_ms: u64) -> Option<KeyEvent> {
    let hash = object.visible_ignoring_expiry()?;
    (hash.field_expiry()?.last_ms == Some(at_ms)).then(|| KeyEvent {
        fields: names_in_root(hash).unwrap_or_default(),
        ..KeyEvent::new(Bytes::copy_from_slice(key), "hexpired")
    })
}

/// Whether expired fields remain, according to the reply of an `expire_program`.
#[must_use]
pub fn has_more_expired_fields(reply: Bytes) -> bool {
    let replies = ProgramResult::parse(reply).map(|result| result.replies).unwrap_or_default();
    // The reply is a RESP integer: the number of expired fields that remain.
    replies.first().is_some_and(|remaining| remaining.starts_with(b":") && remaining != ":0\r\n")
}

/// Executes an `expire_program`. If the snapshot lacks some of the hash's pages, they are read and the program is run again.
pub(super) fn remove_fields(store: &SnapshotStore, key: &Bytes) -> Result<Reply, CommandError> {
    let (database, name) = Database::decode_key(key);
    let keyspace = Store::for_database(store, database);
    let remaining = store.atomically(|| {
        let found = block_on(keyspace.read(&name))?;
        block_on(remove_expired(&keyspace, &name, swept_from(found.object(), found.now_ms())))
    })?;
    store.record_events(|exists| {
        // `exists` returns `None` if the program did not write the key.
        let names = match exists(key) {
            Some(true) => &["hexpired"][..],
            Some(false) => &["hexpired", "del"],
            None => &[],
        };
        names.iter().map(|name| KeyEvent::new(key.clone(), name)).collect()
    });
    Ok(Reply::number(remaining))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Kind, Value, pack_tree};
    use std::collections::HashMap;
    use std::sync::Arc;

    /// ID of the collection whose page is swept.
    const TREE: u64 = 7;

    fn written_at(at_ms: u64, payload: Payload, expires_at_ms: Option<u64>) -> Object {
        let value = Value { timestamp: Hlc::from_wall(at_ms), expires_at_ms, payload, is_overwrite: false };
        Object::default().overwrite(Actor { incarnation: 1, birth: at_ms }, value)
    }

    fn collection(tree: u64) -> Payload {
        let head = crate::collections::Head { id: tree, ..Default::default() };
        Payload::Bytes(pack_tree(Kind::List, &head.encode_to_vec()))
    }

    /// Sweeps page 3 of `TREE` at 1000 ms, while the collection's key holds `key_object`. Returns whether the page was deleted, and
    /// the key's object afterwards.
    fn sweep_page(key_object: Object) -> (bool, Object) {
        let (name, page_key) =
            (Bytes::from_static(b"key"), |number| PageKey { slot: 1, collection_id: TREE, number }.stored_key());
        let page = written_at(1, Payload::Bytes(Bytes::from_static(b"\0")), None);
        let page_zero = written_at(1, Payload::Bytes(name.clone()), None);
        let mut objects = HashMap::from([(page_key(0), page_zero), (page_key(3), page)]);
        let (actor, timestamp) = (Actor { incarnation: 2, birth: 2 }, Hlc::from_wall(1000));
        let write_context = WriteContext { actor, timestamp, now_ms: 1000 };
        let snapshot_of = |objects: &HashMap<Bytes, Object>| Snapshot {
            objects: Arc::new(objects.clone()),
            slot: Some(1),
            write_context,
        };
        let without_pages = run(&[page_key(3)], &snapshot_of(&HashMap::new()));
        assert_eq!(without_pages, ProgramOutcome::NeedsKeys(vec![page_key(3), page_key(0)]));
        assert_eq!(run(&[page_key(3)], &snapshot_of(&objects)), ProgramOutcome::NeedsKeys(vec![name.clone()]));
        objects.insert(name.clone(), key_object.clone());
        let ProgramOutcome::Done { writes, .. } = run(&[page_key(3)], &snapshot_of(&objects)) else {
            panic!("the program requested more keys")
        };
        let writes: HashMap<Bytes, Object> = writes.into_iter().collect();
        let is_deleted = writes.get(&page_key(3)).is_some_and(|page| !page.is_live_at(1000));
        (is_deleted, writes.get(&name).unwrap_or(&key_object).clone())
    }

    #[test]
    fn sweep_rewrites_only_the_transactions_of_an_oversized_key() {
        let value = |payload| Value { timestamp: Hlc(1), expires_at_ms: None, payload, is_overwrite: true };
        let head = Object::default().overwrite(Actor::for_transactions(1 << 63, 1), value(collection(TREE)));
        let deleted = head.overwrite(Actor { incarnation: 1, birth: 1 }, value(Payload::Tombstone));
        let put = |at_ms| written_at(at_ms, Payload::Bytes(vec![7; 7 << 20].into()), None);
        let (is_deleted, written) = sweep_page((2..5).map(put).fold(deleted, |all, put| all.merge(&put)));
        assert!(is_deleted && written.sibling_count() == 0);
        assert!(referenced_collections(&head.merge(&written)).next().is_none());
    }

    #[test]
    fn pages_referenced_by_any_sibling_are_not_swept() {
        assert!(!sweep_page(written_at(5, collection(TREE), None)).0);
        let with_sibling = written_at(5, collection(TREE), None).merge(&written_at(
            9,
            Payload::Bytes(Bytes::from_static(b"x")),
            None,
        ));
        assert!(!sweep_page(with_sibling).0);
        assert!(
            !sweep_page(written_at(5, collection(TREE), Some(900))).0,
            "one node's clock must not decide that the key has expired"
        );
        assert!(sweep_page(Object::default()).0);
        assert!(sweep_page(written_at(5, collection(TREE + 1), None)).0);
        assert!(sweep_page(written_at(5, Payload::Bytes(Bytes::from_static(b"x")), None)).0);
    }

    #[test]
    fn sweep_keeps_a_string_that_is_concurrent_with_the_deletion() {
        let string = written_at(7, Payload::Bytes(Bytes::from_static(b"x")), None);
        let object = written_at(5, collection(TREE), None).merge(&written_at(9, Payload::Tombstone, None));
        assert_eq!(sweep_page(object.merge(&string)).1, object.merge(&string));
    }

    #[test]
    fn swept_collection_cannot_reappear() {
        let (is_deleted, after) =
            sweep_page(written_at(5, collection(TREE), None).merge(&written_at(9, Payload::Tombstone, None)));
        assert!(
            is_deleted
                && referenced_collections(&after).next().is_none()
                && after.visible_ignoring_expiry().is_none()
        );
    }
}
