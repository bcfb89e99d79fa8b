//! The subscribers of sidecars move when their nodes shut down. They miss no message, and are counted exactly once meanwhile.

use super::evacuation::FromSidecar;
use super::virtual_time::{VirtualRing, command};
use annulus_redis::protocol::encode_request;
use annulus_replication::net::BoxedIo;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const NODES: usize = 5;
/// The nodes of the subscribers.
const SUBSCRIBERS: [usize; 6] = [1, 3, 3, 4, 4, 4];
const LAST_MESSAGE: &[u8] = b"$3\r\nend\r\n";

type Connect = Box<dyn Fn() -> std::io::Result<DuplexStream> + Send + Sync>;

/// A subscriber together with its sidecar.
struct Subscriber {
    nodes: Vec<Connect>,
    node: usize,
    /// How long the sidecar takes to reach another node.
    failover_time: Duration,
}

impl Subscriber {
    /// Returns all replies and messages, or `None` if the subscriber is disconnected before the last message.
    async fn receive_all(mut self) -> Option<String> {
        let mut socket = self.nodes[self.node]().unwrap();
        socket.write_all(&encode_request(&["SUBSCRIBE", "news", "other"])).await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(LAST_MESSAGE) {
            if socket.read_buf(&mut received).await.unwrap() == 0 {
                let handover = received.split_off(received.iter().position(|byte| *byte == b'@')?);
                let line_end = handover.iter().position(|byte| *byte == b'\n').unwrap();
                socket = self.resume(&handover[line_end + 1..]).await?;
            }
        }
        Some(String::from_utf8(received).unwrap())
    }

    /// Continues on the next lower node that accepts connections. That may be a node that shuts down too.
    async fn resume(&mut self, request: &[u8]) -> Option<DuplexStream> {
        loop {
            sleep(self.failover_time).await;
            self.node -= 1;
            let Ok(mut socket) = self.nodes[self.node]() else { continue };
            let mut reply = [0; 5];
            if socket.write_all(request).await.is_ok() && socket.read_exact(&mut reply).await.is_ok() {
                return (reply == *b"+OK\r\n").then_some(socket);
            }
        }
    }
}

/// Publishes a message, and counts the subscribers of its channel. Returns both counts.
async fn publish(client: &mut MultiplexedConnection, channel: &str, message: &str) -> RedisResult<[usize; 2]> {
    let deliveries = command(&format!("PUBLISH {channel} {message}")).query_async(client).await?;
    let (_, subscribers): (String, usize) =
        command(&format!("PUBSUB NUMSUB {channel}")).query_async(client).await?;
    Ok([deliveries, subscribers])
}

/// Stops node 4, and node 3 after `delay`. Checks the subscribers' messages, and returns the counts that publishers have seen.
async fn stop_two_nodes(delay: Duration) -> Vec<[usize; 2]> {
    let mut ring = VirtualRing::with_size(NODES, 16);
    ring.accept_client = |pipe| BoxedIo::new(FromSidecar { pipe, version: 4 });
    ring.start().await;
    ring.network.latency_ms.store(2, Relaxed);
    let mut subscribers = JoinSet::new();
    for (node, failover_ms) in SUBSCRIBERS.into_iter().zip([50, 50, 700, 50, 120, 1500]) {
        let nodes = (0..NODES).map(|node| Box::new(ring.client_connector(node)) as Connect).collect();
        subscribers
            .spawn(Subscriber { nodes, node, failover_time: Duration::from_millis(failover_ms) }.receive_all());
    }
    sleep(Duration::from_millis(100)).await;

    let mut staying = ring.client(0).await;
    let mut leaving = ring.client(3).await;
    let started = Instant::now();
    let mut counts = Vec::new();
    let mut published = 0;
    ring.start_shutdown(4);
    while started.elapsed() < delay + Duration::from_secs(7) {
        if started.elapsed() >= delay {
            ring.start_shutdown(3);
        }
        counts.push(publish(&mut staying, "news", &format!("number:{published}")).await.unwrap());
        counts.extend(publish(&mut leaving, "other", "ignored").await);
        published += 1;
        sleep(Duration::from_millis(20)).await;
    }
    publish(&mut staying, "news", "end").await.unwrap();

    for received in subscribers.join_all().await {
        let received = received.unwrap_or_else(|| panic!("a subscriber was closed with a delay of {delay:?}"));
        let numbers = received.lines().filter_map(|line| line.strip_prefix("number:")?.parse().ok());
        assert_eq!(numbers.collect::<Vec<usize>>(), Vec::from_iter(0..published), "{delay:?}");
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn subscribers_move_although_another_node_has_just_stopped() {
    for delay_ms in [400, 700, 1000, 1600, 1900, 2400] {
        stop_two_nodes(Duration::from_millis(delay_ms)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn moving_subscribers_are_counted_exactly_once() {
    for delay_ms in [0, 150, 1000, 8000] {
        let mut counts = stop_two_nodes(Duration::from_millis(delay_ms)).await;
        counts.dedup();
        assert_eq!(counts, [[SUBSCRIBERS.len(); 2]], "with a delay of {delay_ms} ms");
    }
}
