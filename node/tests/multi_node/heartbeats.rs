//! A node sends heartbeats to a sidecar while it executes a long command, so that the sidecar does not fail over.

use super::evacuation::FromSidecar;
use super::virtual_time::{VirtualRing, query};
use annulus_replication::net::BoxedIo;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

const HEARTBEAT: u8 = b'?';
/// The shortest silence after which a sidecar fails over.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Starts a ring in which each message between nodes takes 300 ms.
async fn start(accept_client: fn(DuplexStream) -> BoxedIo) -> VirtualRing {
    let mut ring = VirtualRing::with_size(5, 16);
    ring.accept_client = accept_client;
    ring.start().await;
    query::<()>(&mut ring.client(0).await, "SADD set member").await;
    ring.network.latency_ms.store(300, Relaxed);
    ring
}

/// Sends a request, and returns the number of heartbeats before its reply, and the first byte of the reply.
async fn heartbeats(ring: &VirtualRing, request: &str, silence_max: Duration) -> (usize, char) {
    let mut socket = ring.socket(ring.outsider("set"));
    socket.write_all(&redis::pack_command(&Vec::from_iter(request.split(' ').map(Vec::from)))).await.unwrap();
    let mut count = 0;
    loop {
        match timeout(silence_max, socket.read_u8()).await.expect("the node is silent").unwrap() {
            HEARTBEAT => count += 1,
            first => return (count, first.into()),
        }
    }
}

fn many_keys() -> String {
    Vec::from_iter((0..2000).map(|key| key.to_string())).join(" ")
}

#[tokio::test(start_paused = true)]
async fn node_is_never_silent_during_a_long_command() {
    let ring = start(|pipe| BoxedIo::new(FromSidecar { pipe, version: 4 })).await;
    let with_many_keys =
        ["MGET", "EXISTS", "TOUCH", "DEL", "UNLINK", "MSET"].map(|name| format!("{name} {}", many_keys()));
    for request in with_many_keys.iter().map(String::as_str).chain(["SMEMBERS set", "SADD set other"]) {
        let (count, first) = heartbeats(&ring, request, SILENCE_MAX).await;
        assert!(count > 0 && first != '-', "{count} heartbeats and {first} for {request:.20}");
    }
}

/// If a short read is late, another node will probably answer it sooner. A blocked client has no timeout.
#[tokio::test(start_paused = true)]
async fn short_reads_and_blocking_commands_get_no_heartbeats() {
    let ring = start(|pipe| BoxedIo::new(FromSidecar { pipe, version: 4 })).await;
    for request in ["SCARD set", "BLPOP list 5"] {
        assert_eq!(heartbeats(&ring, request, Duration::MAX).await.0, 0, "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_do_not_expect_heartbeats_get_none() {
    for accept_client in [BoxedIo::new, |pipe| BoxedIo::new(FromSidecar { pipe, version: 3 })] {
        let ring = start(accept_client).await;
        assert_eq!(heartbeats(&ring, "SADD set other", Duration::MAX).await, (0, ':'));
    }
}
