//! Encodes the condition that a blocked client waits for. It is sent to the node that manages the key's wait queue.

use crate::types::collection;
use crate::types::encoding::stream;
use crate::types::entry_id::EntryId;
use bytes::{Buf, Bytes};
use dynamo::object::{Kind, Object};
use prost::Message;

/// The first byte of a condition on a stream. The condition is empty for list elements and sorted set members.
const FOR_GROUP: u8 = 1;
const AFTER_ID: u8 = 2;

/// Returns the condition of a client that waits for stream entries that have not been delivered to this consumer group.
pub(crate) fn for_group(group: &Bytes) -> Bytes {
    [&[FOR_GROUP], &group[..]].concat().into()
}

/// Returns the condition of a client that waits for stream entries after this ID.
pub(crate) fn after_id(id: EntryId) -> Bytes {
    [&[AFTER_ID], &id.to_bytes()[..]].concat().into()
}

/// Returns how many blocked clients with this condition can be served from an object now.
#[must_use]
pub fn available_items(object: &Object, condition: &Bytes, now_ms: u64) -> usize {
    let Some(visible) = object.visible(now_ms) else { return 0 };
    let Ok((trees, head)) = collection::decode(visible) else { return 0 };
    match (visible.kind, trees[0].len()) {
        (Kind::List | Kind::SortedSet, length) if condition.is_empty() => {
            usize::try_from(length).unwrap_or(usize::MAX)
        }
        (Kind::Stream, length @ 1..) => new_entries(&head.metadata, condition.clone(), length),
        _ => 0,
    }
}

fn new_entries(head: &Bytes, mut condition: Bytes, length: u64) -> usize {
    let Ok(head) = stream::Head::decode(&head[..]) else { return 0 };
    match condition.try_get_u8() {
        Ok(FOR_GROUP) => {
            let group = head.groups.iter().find(|group| group.name == condition);
            let new = group.filter(|group| group.last < head.last);
            // This count includes deleted entries, so a woken client may find nothing.
            let new = new.map_or(0, |group| head.added.saturating_sub(group.read).clamp(1, length));
            usize::try_from(new).unwrap_or(usize::MAX)
        }
        Ok(AFTER_ID) => match <[u8; 16]>::try_from(&condition[..]) {
            // Reading does not consume entries, so every blocked client can be served.
            Ok(id) if head.last > EntryId::from_bytes(id) => usize::MAX,
            _ => 0,
        },
        _ => 0,
    }
}
