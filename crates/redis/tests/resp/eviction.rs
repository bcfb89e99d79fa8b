//! Tests that eviction deletes a group of chosen keys only if none of the keys has been written in the meantime.
//!
//! `connect` serves an in-memory store and connects to it. `exchange` sends a request and asserts the reply.

use crate::memory::MemoryStore;
use crate::server::{connect, exchange};
use annulus_redis::config::Limits;
use annulus_redis::eviction::{Version, evict};
use annulus_redis::store::CommandStore;
use bytes::Bytes;

/// Returns the key's current version, which changes with every write.
fn version(store: &MemoryStore, key: &'static str) -> Version {
    Version::of(Bytes::from_static(key.as_bytes()), &store.object(key.as_bytes()), store.now_ms())
}

#[tokio::test]
async fn a_key_that_was_written_after_it_was_chosen_is_not_evicted() {
    let (server, mut client) = connect(Limits::default()).await;
    let store = &server.store;
    exchange(&mut client, b"MSET {a}1 old {a}2 old\r\n", "+OK\r\n").await;
    let chosen = [version(store, "{a}1"), version(store, "{a}2")];
    // Even writing the same value creates a new version.
    exchange(&mut client, b"SET {a}2 old\r\n", "+OK\r\n").await;
    // `evict` deletes all of the keys or none, and returns whether it deleted them.
    assert_eq!(evict(store, &[&chosen[0], &chosen[1]]).await, Ok(false));
    assert_eq!(evict(store, &[&chosen[0]]).await, Ok(true));
    exchange(&mut client, b"MGET {a}1 {a}2\r\n", "*2\r\n$-1\r\n$3\r\nold\r\n").await;
}
