//! Deletes pages that no key names any more: their collection was deleted or replaced, or has expired. And removes fields of hashes
//! that have expired.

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

/// Most pages that are deleted at once because another one says that they are not used, and bytes of them.
const UNUSED_MAX: usize = 512;
const UNUSED_BYTES_MAX: usize = HELD_BYTES_MAX / 2;

/// The program that deletes pages of one collection, unless a key names it. If the page of number zero is among them, it has to
/// be the last of all. With a single page that [holds the numbers of others](PageKey::is_of_unused), it deletes those in any case.
#[must_use]
pub fn sweep_program(pages: Vec<Bytes>) -> Bytes {
    Program { swept: pages, ..Program::default() }.encode_to_vec().into()
}

/// Runs it. The key is read from a quorum like any other, and written in the same step: so no older state of it that names the
/// pages can come back.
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
        // Whether it has expired is not for one clock to say: it is removed like any key first.
        match (object.visible(0).is_some(), is_named) {
            (true, true) => return done(Vec::new()),
            // Another deletion at the same time was later.
            (false, true) => writes.push((key, deleted(&object))),
            _ if !object.is_empty() => writes.push((key, object)),
            _ => {}
        }
    }
    let live = pages.iter().zip(&objects).filter(|(_, page)| page.live_at(now_ms));
    writes.extend(live.map(|(page, object)| (page.clone(), deleted(object))));
    done(snapshot.backdated(writes))
}

/// Each write is later than the one before.
fn replaced(object: &Object, payload: Payload, by: &mut By) -> Object {
    by.timestamp = by.timestamp.next();
    object.overwrite(by.actor, Value { timestamp: by.timestamp, expires_at_ms: None, payload })
}

/// Deletes some of the pages that one of them says are not used, and leaves it with the others.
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

/// The program that removes some fields of a hash that have expired. `tells_events`: whether a client wants to hear of it.
#[must_use]
pub fn expire_program(key: Bytes, tells_events: bool) -> Bytes {
    Program { expired: key, tells_events, ..Program::default() }.encode_to_vec().into()
}

/// What it has done to the hash, by its reply.
#[must_use]
pub fn events_of_program(reply: Bytes) -> Vec<KeyEvent> {
    Answer::read(reply).map(|answer| answer.events).unwrap_or_default()
}

/// Whether it has left some, by its reply.
#[must_use]
pub fn has_left_fields(reply: Bytes) -> bool {
    let replies = Answer::read(reply).map(|answer| answer.replies).unwrap_or_default();
    replies.first().is_some_and(|left| left.starts_with(b":") && left != ":0\r\n")
}

/// Removes them. If pages are missing, they are asked for, and it is done again.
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

    /// What becomes of a page if its key holds this: whether it is deleted, and what the key holds then.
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
    fn what_any_sibling_names_is_spared() {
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
    fn what_is_gone_cannot_come_back() {
        let (is_deleted, after) =
            swept(object(5, collection(TREE), None).merge(&object(9, Payload::Tombstone, None)));
        assert!(is_deleted && named_by(&after).next().is_none() && after.visible(0).is_none());
    }
}
