//! Keyspace notifications in a ring that has nodes of version 0.5.0 or earlier.

use crate::peers::Peers;
use annulus_proto::v1::{Publish, request::Operation};
use annulus_redis::broker::Message;

/// Converts `expired` events into plain messages. Version 0.5.0 and earlier do not accept `Expired` requests, and so cannot drop
/// duplicates.
pub(super) fn publish_requests(messages: impl Iterator<Item = Message>) -> impl Iterator<Item = Operation> {
    messages.map(|Message { channel, payload, sharded }| Operation::Publish(Publish { channel, payload, sharded }))
}

/// Whether all reachable nodes support keyspace events for commands. Version 0.4.0 and earlier do not.
pub(super) fn all_peers_support_events(peers: &Peers) -> bool {
    peers.all().iter().all(|peer| !peer.is_up() || peer.hello().supports_keyspace_events)
}
