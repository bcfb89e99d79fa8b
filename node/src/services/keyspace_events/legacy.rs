//! Keyspace notifications in a ring that has nodes of version 0.5.0 or earlier.

use annulus_proto::v1::{Publish, request::Operation};
use annulus_redis::broker::Message;
use annulus_replication::peers::Peers;

/// Wraps the Pub/Sub messages of `expired` events in ordinary `Publish` requests, for peers of version 0.5.0 or earlier. Those peers
/// do not support the `Expired` request. Newer peers get `Expired`, so that they can drop duplicates if two nodes report one expiry.
pub(super) fn publish_requests(messages: impl Iterator<Item = Message>) -> impl Iterator<Item = Operation> {
    messages.map(|Message { channel, payload, sharded, tenant }| {
        Operation::Publish(Publish { channel, payload, sharded, tenant })
    })
}

/// Returns whether all reachable peers support keyspace events for commands, such as `set` and `del`. Version 0.4.0 and earlier do
/// not. A peer lists its features in `hello`, its handshake message.
pub(super) fn all_peers_support_events(peers: &Peers) -> bool {
    peers.all().iter().all(|peer| !peer.is_up() || peer.hello().supports_keyspace_events)
}
