//! Keyspace notifications in a ring that has nodes of version 0.4.0 or earlier.

use annulus_replication::peers::Peers;

/// Returns whether all reachable peers support keyspace events for commands, such as `set` and `del`. Version 0.4.0 and earlier do
/// not. A peer lists its features in `hello`, its handshake message.
pub(super) fn all_peers_support_events(peers: &Peers) -> bool {
    peers.all().iter().all(|peer| !peer.is_up() || peer.hello().supports_keyspace_events)
}
