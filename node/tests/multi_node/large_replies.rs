//! Large values share the stream between two nodes with all other requests.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, query};
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
const CLIENTS: usize = 60;

/// Starts four nodes. Returns two keys of a hash slot that the first node does not store: one of 1 MiB, and a small one.
async fn start_ring() -> (VirtualRing, String, String) {
    let mut ring = VirtualRing::with(4, 16);
    let is_elsewhere = |tag: &String| {
        let placement = ring.view.placement(ring.view.partition(ring.view.token(tag.as_bytes())));
        !placement.unwrap().preference.contains(&MemberIndex(0))
    };
    let tag = (0..).map(|number| format!("{{{number}}}")).find(is_elsewhere).unwrap();
    let (large, small) = (format!("{tag}large"), format!("{tag}small"));
    ring.preload([&large], &with_value(&Object::default(), 1, START_MS, &vec![b'x'; MIB]));
    ring.preload([&small], &with_value(&Object::default(), 1, START_MS, b"small"));
    ring.start().await;
    // Each link carries 64 KiB per millisecond.
    ring.network.latency_ms.store(1, Relaxed);
    (ring, large, small)
}

#[tokio::test(start_paused = true)]
async fn small_requests_overtake_a_burst_of_large_reads() {
    let (mut ring, large, small) = start_ring().await;
    let mut other = ring.client(0).await;
    assert_eq!(query::<String>(&mut other, &format!("GET {small}")).await, "small");
    let mut readers = Vec::new();
    for _ in 0..CLIENTS {
        let (mut client, get) = (ring.client(0).await, format!("GET {large}"));
        readers.push(async move { query::<Vec<u8>>(&mut client, &get).await.len() });
    }
    let readers = tokio::spawn(futures::future::join_all(readers));
    sleep(Duration::from_millis(50)).await;
    for (line, reply) in [(format!("GET {small}"), "small"), (format!("SET {small} new"), "OK")] {
        let before = ring.network.bytes.load(Relaxed);
        assert_eq!(query::<String>(&mut other, &line).await, reply);
        let passed_mib = (ring.network.bytes.load(Relaxed) - before) >> 20;
        assert!(passed_mib <= 8, "{line} waited for {passed_mib} MiB");
    }
    assert!(!readers.is_finished());
    assert_eq!(readers.await.unwrap(), [MIB; CLIENTS]);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn large_values_are_not_fetched_for_reads_that_have_timed_out() {
    let (mut ring, large, small) = start_ring().await;
    let mut other = ring.client(0).await;
    assert_eq!(query::<String>(&mut other, &format!("GET {small}")).await, "small");
    // The links need several times the request timeout for these reads.
    ring.network.latency_ms.store(20, Relaxed);
    let mut sockets: Vec<_> = (0..CLIENTS).map(|_| ring.socket(0)).collect();
    for socket in &mut sockets {
        socket.write_all(format!("GET {large}\r\n").as_bytes()).await.unwrap();
    }
    sleep(ring.limits.request_timeout + Duration::from_secs(2)).await;
    let before = ring.network.bytes.load(Relaxed);
    sleep(Duration::from_secs(5)).await;
    let fetched_mib = (ring.network.bytes.load(Relaxed) - before) >> 20;
    assert_eq!(fetched_mib, 0);
    drop(sockets);
    ring.stop().await;
}
