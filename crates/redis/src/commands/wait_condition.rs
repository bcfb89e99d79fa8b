//! Encodes and evaluates the condition that a blocked client waits for. The client's node sends the condition to the node that
//! manages the key's wait queue.
//!
//! For a list or sorted set, the condition is empty: any element will do. For a stream, it is a tag byte and an argument.

use crate::types::collection;
use crate::types::encoding::stream;
use crate::types::entry_id::EntryId;
use bytes::{Buf, Bytes};
use dynamo::object::{Kind, Object};
use prost::Message;

/// The tag for XREADGROUP. The group's name follows.
const FOR_GROUP: u8 = 1;
/// The tag for XREAD. An entry ID follows.
const AFTER_ID: u8 = 2;

/// Returns the condition of a client that waits for stream entries that have not been delivered to this consumer group.
pub(crate) fn for_group(group: &Bytes) -> Bytes {
    [&[FOR_GROUP], &group[..]].concat().into()
}

/// Returns the condition of a client that waits for stream entries after this ID.
pub(crate) fn after_id(id: EntryId) -> Bytes {
    [&[AFTER_ID], &id.to_bytes()[..]].concat().into()
}

/// Returns how many blocked clients with this condition can be served from `object`, the stored state of the key.
#[must_use]
pub fn available_items(object: &Object, condition: &Bytes, now_ms: u64) -> usize {
    // `visible` is the value that clients see. A deleted or expired key has none.
    let Some(visible) = object.visible(now_ms) else { return 0 };
    // A collection is stored as one or more trees, and a head with metadata. The first tree has one entry per element.
    let Ok((trees, head)) = collection::decode(visible) else { return 0 };
    match (visible.kind, trees[0].len()) {
        (Kind::List | Kind::SortedSet, length) if condition.is_empty() => {
            usize::try_from(length).unwrap_or(usize::MAX)
        }
        (Kind::Stream, length @ 1..) => available_stream_items(&head.metadata, condition.clone(), length),
        _ => 0,
    }
}

/// Like [`available_items`], for a stream with `length` entries.
fn available_stream_items(metadata: &Bytes, mut condition: Bytes, length: u64) -> usize {
    let Ok(head) = stream::Head::decode(&metadata[..]) else { return 0 };
    match condition.try_get_u8() {
        Ok(FOR_GROUP) => {
            let group = head.groups.iter().find(|group| group.name == condition);
            // `group.last` is the last ID delivered to the group, and `head.last` is the last ID added to the stream.
            let lagging_group = group.filter(|group| group.last < head.last);
            // Entries ever added, minus entries delivered. This includes deleted entries, so a woken client may find nothing.
            let undelivered =
                lagging_group.map_or(0, |group| head.added.saturating_sub(group.read).clamp(1, length));
            usize::try_from(undelivered).unwrap_or(usize::MAX)
        }
        Ok(AFTER_ID) => match <[u8; 16]>::try_from(&condition[..]) {
            // Reading does not consume entries, so every blocked client can be served.
            Ok(id) if head.last > EntryId::from_bytes(id) => usize::MAX,
            _ => 0,
        },
        _ => 0,
    }
}
