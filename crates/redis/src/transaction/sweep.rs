//! Programs for garbage collection. They delete the pages of collections that were deleted, replaced or have expired, and the
//! expired fields of hashes.

use super::command::block_on;
use super::messages::{Answer, Program};
use super::snapshot_store::SnapshotStore;
use crate::broker::events::KeyEvent;
use crate::collections::{PageKey, named_by};
use crate::commands::fields::remove_expired;
use crate::commands::store::Store;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{HELD_BYTES_MAX, Ran, Snapshot};
use bytes::Bytes;
use dynamo::object::{By, Object, Payload, Value};
use prost::Message;

/// Maximum number and total size in bytes of the pages that one transaction deletes from a free list.
const UNUSED_MAX: usize = 512;
const UNUSED_BYTES_MAX: usize = HELD_BYTES_MAX / 2;

/// Builds the program that deletes pages of one collection, unless a key still references it. Page zero must be the last of the
/// collection's pages to be deleted.
///
/// If the only page is a [free list](PageKey::is_of_unused), the program unconditionally deletes the pages that it lists.
#[must_use]
pub fn sweep_program(pages: Vec<Bytes>) -> Bytes {
    Program { swept: pages, ..Program::default() }.encode_to_vec().into()
}

/// Executes a sweep. The collection's key is read from a quorum and rewritten in the same transaction, so that no older version
/// that references the pages can reappear.
pub(super) fn run(pages: &[Bytes], snapshot: &Snapshot) -> Ran {
    let done = |writes| Ran::Done { reply: Answer::default().encode_to_vec().into(), writes };
    let Some(page) = pages.first().and_then(PageKey::of_stored) else { return done(Vec::new()) };
    if page.is_of_unused() && pages.len() == 1 {
        return delete_unused(page, snapshot);
    }
    let owner = PageKey { number: 0, ..page }.stored();
    let mut objects = match snapshot.read(pages.iter().chain([&owner])) {
        Ok(objects) => objects,
        Err(missing) => return Ran::NeedsKeys(missing),
    };
    let (mut by, mut writes) = (snapshot.by, Vec::new());
    let mut deleted = |object: &Object| replaced(object, Payload::Tombstone, &mut by);
    let now_ms = snapshot.by.now_ms;
    if let Some(key) = objects.pop().and_then(|owner| Some(owner.visible(now_ms)?.string())) {
        let Some(object) = snapshot.objects.get(&key) else { return Ran::NeedsKeys(vec![key]) };
        let is_named = named_by(&object).any(|tree| tree == page.tree);
        // A single node's clock must not decide that the key has expired. It must first be deleted like any other expired key.
        match (object.visible(0).is_some(), is_named) {
            (true, true) => return done(Vec::new()),
            // A concurrent deletion won, but a sibling still references the pages.
            (false, true) => writes.push((key, deleted(&object))),
            _ if !object.is_empty() => writes.push((key, object)),
            _ => {}
        }
    }
    let live = pages.iter().zip(&objects).filter(|(_, page)| page.live_at(now_ms));
    writes.extend(live.map(|(page, object)| (page.clone(), deleted(object))));
    done(snapshot.backdated(writes))
}

/// Overwrites an object, with a timestamp later than that of the previous write.
fn replaced(object: &Object, payload: Payload, by: &mut By) -> Object {
    by.timestamp = by.timestamp.next();
    object.overwrite(by.actor, Value { timestamp: by.timestamp, expires_at_ms: None, payload })
}

/// Deletes a batch of the pages in a free list, and rewrites the list with the remainder.
fn delete_unused(list: PageKey, snapshot: &Snapshot) -> Ran {
    let key = list.stored();
    let Some(object) = snapshot.objects.get(&key) else { return Ran::NeedsKeys(vec![key]) };
    let Some(numbers) = object.visible(0).map(|visible| visible.string()) else {
        return Ran::Done { reply: Answer::default().encode_to_vec().into(), writes: Vec::new() };
    };
    let (mut by, mut writes, mut bytes) = (snapshot.by, Vec::new(), 0);
    for &number in numbers.as_chunks::<8>().0.iter().take(UNUSED_MAX) {
        let page = PageKey { number: u64::from_be_bytes(number), ..list }.stored();
        let object = snapshot.objects.get(&page);
        bytes += object.as_ref().map_or(0, Object::encoded_len);
        match object {
            None if writes.is_empty() => return Ran::NeedsKeys(vec![page]),
            Some(object) if writes.is_empty() || bytes <= UNUSED_BYTES_MAX => {
                writes.push((page, replaced(&object, Payload::Tombstone, &mut by)));
            }
            _ => break,
        }
    }
    let later = &numbers[(writes.len() * 8).min(numbers.len())..];
    let left = if later.is_empty() { Payload::Tombstone } else { Payload::Bytes(Bytes::copy_from_slice(later)) };
    writes.push((key, replaced(&object, left, &mut by)));
    Ran::Done { reply: Answer::default().encode_to_vec().into(), writes }
}

/// Builds the program that deletes a batch of a hash's expired fields. `tells_events` is whether some client listens to keyspace
/// events.
#[must_use]
pub fn expire_program(key: Bytes, tells_events: bool) -> Bytes {
    Program { expired: key, tells_events, ..Program::default() }.encode_to_vec().into()
}

/// Returns the keyspace events in the reply of an `expire_program`.
#[must_use]
pub fn events_of_program(reply: Bytes) -> Vec<KeyEvent> {
    Answer::read(reply).map(|answer| answer.events).unwrap_or_default()
}

/// Whether expired fields remain, according to the reply of an `expire_program`.
#[must_use]
pub fn has_left_fields(reply: Bytes) -> bool {
    let replies = Answer::read(reply).map(|answer| answer.replies).unwrap_or_default();
    replies.first().is_some_and(|left| left.starts_with(b":") && left != ":0\r\n")
}

/// Deletes a batch of expired fields. If pages are missing, they are requested and the program is retried.
pub(super) fn remove_fields(store: &SnapshotStore, key: &Bytes) -> Result<Reply, CommandError> {
    let (database, name) = Database::of_stored(key);
    let there = Store::of(store, database);
    let left = store.all_or_nothing(|| block_on(remove_expired(&there, &name)))?;
    store.note_events(|is_there| {
        let names = match is_there(key) {
            Some(true) => &["hexpired"][..],
            Some(false) => &["hexpired", "del"],
            None => &[],
        };
        names.iter().map(|name| KeyEvent::new(key.clone(), name)).collect()
    });
    Ok(Reply::number(left))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Kind, packed_tree};
    use std::collections::HashMap;
    use std::sync::Arc;

    const TREE: u64 = 7;

    fn object(at_ms: u64, payload: Payload, expires_at_ms: Option<u64>) -> Object {
        let value = Value { timestamp: Hlc::from_wall(at_ms), expires_at_ms, payload };
        Object::default().overwrite(Actor { incarnation: 1, birth: at_ms }, value)
    }

    fn collection(tree: u64) -> Payload {
        let head = crate::collections::Head { id: tree, ..Default::default() };
        Payload::Bytes(packed_tree(Kind::List, &head.encode_to_vec()))
    }

    /// Sweeps a page whose collection's key has this object. Returns whether the page was deleted, and the key's resulting
    /// object.
    fn swept(key: Object) -> (bool, Object) {
        let (name, number) =
            (Bytes::from_static(b"key"), |number| PageKey { slot: 1, tree: TREE, number }.stored());
        let page = object(1, Payload::Bytes(Bytes::from_static(b"\0")), None);
        let owner = object(1, Payload::Bytes(name.clone()), None);
        let mut objects = HashMap::from([(number(0), owner), (number(3), page)]);
        let (actor, timestamp) = (Actor { incarnation: 2, birth: 2 }, Hlc::from_wall(1000));
        let by = By { actor, timestamp, now_ms: 1000, level: dynamo::ring::LEVEL_NEWEST };
        let over =
            |objects: &HashMap<Bytes, Object>| Snapshot { objects: Arc::new(objects.clone()), slot: Some(1), by };
        assert_eq!(run(&[number(3)], &over(&objects)), Ran::NeedsKeys(vec![name.clone()]));
        objects.insert(name.clone(), key.clone());
        let Ran::Done { writes, .. } = run(&[number(3)], &over(&objects)) else { panic!("it needs more keys") };
        let writes: HashMap<Bytes, Object> = writes.into_iter().collect();
        let is_deleted = writes.get(&number(3)).is_some_and(|page| !page.live_at(1000));
        (is_deleted, writes.get(&name).unwrap_or(&key).clone())
    }

    #[test]
    fn pages_referenced_by_any_sibling_are_not_swept() {
        assert!(!swept(object(5, collection(TREE), None)).0);
        let beside =
            object(5, collection(TREE), None).merge(&object(9, Payload::Bytes(Bytes::from_static(b"x")), None));
        assert!(!swept(beside).0);
        assert!(!swept(object(5, collection(TREE), Some(900))).0, "it has expired by this clock alone");
        assert!(swept(Object::default()).0);
        assert!(swept(object(5, collection(TREE + 1), None)).0);
        assert!(swept(object(5, Payload::Bytes(Bytes::from_static(b"x")), None)).0);
    }

    #[test]
    fn swept_collection_cannot_reappear() {
        let (is_deleted, after) =
            swept(object(5, collection(TREE), None).merge(&object(9, Payload::Tombstone, None)));
        assert!(is_deleted && named_by(&after).next().is_none() && after.visible(0).is_none());
    }
}
