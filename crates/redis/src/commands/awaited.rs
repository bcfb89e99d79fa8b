//! Encodes the condition that a blocked client waits for, which is sent to the node that manages the key's wait queue.

use super::entry_id::EntryId;
use super::{collection, stream_trees};
use bytes::{Buf, Bytes};
use dynamo::object::{Kind, Object};
use prost::Message;

/// The first byte of a condition on a stream. The condition is empty for list elements and sorted set members.
const OF_GROUP: u8 = 1;
const BEHIND: u8 = 2;

/// Returns the condition of waiting for stream entries that have not been delivered to this consumer group.
pub(crate) fn of_group(group: &Bytes) -> Bytes {
    [&[OF_GROUP], &group[..]].concat().into()
}

/// Returns the condition of waiting for stream entries after this ID.
pub(crate) fn behind(id: EntryId) -> Bytes {
    [&[BEHIND], &id.to_bytes()[..]].concat().into()
}

/// Returns how many blocked clients with the condition `what` can be served from an object now.
#[must_use]
pub fn available_items(object: &Object, what: &Bytes, now_ms: u64) -> usize {
    let Some(visible) = object.visible(now_ms) else { return 0 };
    let Ok((trees, head)) = collection::read(visible) else { return 0 };
    match (visible.kind, trees[0].len()) {
        (Kind::List | Kind::SortedSet, length) if what.is_empty() => usize::try_from(length).unwrap_or(usize::MAX),
        (Kind::Stream, length @ 1..) => new_entries(&head.rest, what.clone(), length),
        _ => 0,
    }
}

fn new_entries(head: &Bytes, mut what: Bytes, length: u64) -> usize {
    let Ok(head) = stream_trees::Head::decode(&head[..]) else { return 0 };
    match what.try_get_u8() {
        Ok(OF_GROUP) => {
            let group = head.groups.iter().find(|group| group.name == what);
            let new = group.filter(|group| group.last < head.last);
            // This count includes deleted entries, so a woken client may find nothing.
            let new = new.map_or(0, |group| head.added.saturating_sub(group.read).clamp(1, length));
            usize::try_from(new).unwrap_or(usize::MAX)
        }
        Ok(BEHIND) => match <[u8; 16]>::try_from(&what[..]) {
            // Reading does not consume entries, so every blocked client can be served.
            Ok(id) if head.last > EntryId::from_bytes(id) => usize::MAX,
            _ => 0,
        },
        _ => 0,
    }
}
