//! Tests that reads of large values do not delay other requests, although all traffic between two nodes shares one stream.
//!
//! A `VirtualRing` runs real nodes on tokio's paused clock, which starts at `START_MS`. Its `network` counts the bytes between nodes.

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

/// Starts four nodes. Returns two keys of a hash slot for which node 0 is not a replica: one with a value of 1 MiB, and one
/// with a small value.
async fn start_ring() -> (VirtualRing, String, String) {
    let (nodes, partitions) = (4, 16);
    let mut ring = VirtualRing::with_size(nodes, partitions);
    let is_elsewhere = |tag: &String| {
        let placement = ring.view.placement(ring.view.partition(ring.view.token(tag.as_bytes())));
        !placement.unwrap().preference.contains(&MemberIndex(0))
    };
    let tag = (0..).map(|number| format!("{{{number}}}")).find(is_elsewhere).unwrap();
    let (large, small) = (format!("{tag}large"), format!("{tag}small"));
    let writer_id = 1;
    ring.preload([&large], &with_value(&Object::default(), writer_id, START_MS, &vec![b'x'; MIB]));
    ring.preload([&small], &with_value(&Object::default(), writer_id, START_MS, b"small"));
    ring.start().await;
    // A link carries at most 64 KiB per latency period, so the latency also limits the bandwidth.
    ring.network.latency_ms.store(1, Relaxed);
    (ring, large, small)
}

#[tokio::test(start_paused = true)]
async fn small_requests_overtake_a_burst_of_large_reads() {
    let (mut ring, large, small) = start_ring().await;
    let mut small_client = ring.client(0).await;
    assert_eq!(query::<String>(&mut small_client, &format!("GET {small}")).await, "small");
    let mut readers = Vec::new();
    for _ in 0..CLIENTS {
        let (mut client, get) = (ring.client(0).await, format!("GET {large}"));
        readers.push(async move { query::<Vec<u8>>(&mut client, &get).await.len() });
    }
    let readers = tokio::spawn(futures::future::join_all(readers));
    sleep(Duration::from_millis(50)).await;
    for (line, reply) in [(format!("GET {small}"), "small"), (format!("SET {small} new"), "OK")] {
        let before = ring.network.bytes.load(Relaxed);
        assert_eq!(query::<String>(&mut small_client, &line).await, reply);
        let transferred_mib = (ring.network.bytes.load(Relaxed) - before) >> 20;
        assert!(transferred_mib <= 8, "{transferred_mib} MiB were transferred before the reply to {line}");
    }
    assert!(!readers.is_finished());
    assert_eq!(readers.await.unwrap(), [MIB; CLIENTS]);
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn large_values_are_not_fetched_for_reads_that_have_timed_out() {
    let (mut ring, large, small) = start_ring().await;
    let mut small_client = ring.client(0).await;
    assert_eq!(query::<String>(&mut small_client, &format!("GET {small}")).await, "small");
    // At this latency, transferring all the large values would take several times as long as the request timeout.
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
