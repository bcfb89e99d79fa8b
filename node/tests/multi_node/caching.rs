//! Client-side caching: a client gets an invalidation for every cached key that changes, even if its node is cut off or its
//! connection is blocked.
//!
//! A `VirtualRing` is an in-process cluster on a simulated clock. Its field `isolated` selects a node to cut off from the others.

use super::virtual_time::{VirtualRing, query};
use futures::FutureExt;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::sleep;

/// The node to which the caching client connects.
const TRACKER_NODE: usize = 2;
/// The node to which the writing client connects.
const WRITER_NODE: usize = 0;
/// A node to which no client connects.
const OTHER_NODE: usize = 1;

/// The start of every invalidation message.
const INVALIDATE: &str = ">2\r\n$10\r\ninvalidate\r\n";
const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A RESP3 connection with tracking on.
struct Tracker(DuplexStream);

impl Tracker {
    async fn connect(ring: &VirtualRing, node: usize, options: &str) -> Self {
        let mut tracker = Self(ring.socket(node));
        let replies = tracker.send(&format!("HELLO 3\r\nCLIENT TRACKING ON {options}")).await;
        assert!(replies.ends_with("+OK\r\n"), "{replies}");
        tracker
    }

    /// Sends commands, and returns the data that arrives within 100 ms.
    async fn send(&mut self, lines: &str) -> String {
        self.0.write_all(format!("{lines}\r\n").as_bytes()).await.unwrap();
        self.received_within(Duration::from_millis(100)).await
    }

    async fn received_within(&mut self, time: Duration) -> String {
        sleep(time).await;
        let mut bytes = Vec::new();
        while let Some(read) = tokio::task::unconstrained(self.0.read_buf(&mut bytes)).now_or_never() {
            assert!(read.unwrap() > 0, "the connection was closed");
        }
        String::from_utf8(bytes).unwrap()
    }

    /// Removes from `stale` the keys that are invalidated within `time`.
    async fn apply_invalidations(&mut self, stale: &mut BTreeSet<String>, time: Duration) {
        let received = self.received_within(time).await;
        if received.contains(INVALIDATE_ALL) {
            stale.clear();
        }
        received.lines().for_each(|line| _ = stale.remove(line));
    }
}

fn invalidation(key: &str) -> String {
    format!("{INVALIDATE}*1\r\n${}\r\n{key}\r\n", key.len())
}

/// Starts five nodes, so that the client's node is not a replica of some keys.
async fn start_ring() -> VirtualRing {
    let (nodes, partitions) = (5, 16);
    let mut ring = VirtualRing::with_size(nodes, partitions);
    ring.start().await;
    ring
}

#[tokio::test(start_paused = true)]
async fn keys_that_change_while_a_node_is_cut_off_are_invalidated() {
    const KEYS: u32 = 200;
    // The outages last just under each of three timeouts, and the longest outage exceeds them all. The stream to a peer times out
    // after 1 s, contact with a peer after 2 s, and the subscription to a peer's changes after 5 s.
    for (options, outage_ms) in [("BCAST", 600), ("BCAST", 1800), ("BCAST", 4000), ("BCAST", 9000), ("", 4000)] {
        let mut ring = start_ring().await;
        let (mut tracker, writer) =
            (Tracker::connect(&ring, TRACKER_NODE, options).await, ring.client(WRITER_NODE).await);
        let keys: Vec<String> = (0..KEYS).map(|key| format!("key:{key}")).collect();
        tracker.send(&format!("MGET {}", keys.join(" "))).await;
        // `stale` holds the keys whose invalidation has not arrived yet. With BCAST, a key is added when it is written. Without BCAST,
        // all keys are added now, because each key is invalidated only once, possibly before its write.
        let mut stale: BTreeSet<String> = keys.iter().filter(|_| options.is_empty()).cloned().collect();
        ring.isolated.send_replace(Some(TRACKER_NODE));
        for key in keys {
            let (mut writer, line) = (writer.clone(), format!("SET {key} new"));
            tokio::spawn(async move { query::<()>(&mut writer, &line).await });
            stale.extend((!options.is_empty()).then_some(key));
            tracker.apply_invalidations(&mut stale, Duration::from_millis(outage_ms) / KEYS).await;
        }
        ring.isolated.send_replace(None);
        tracker.apply_invalidations(&mut stale, Duration::from_secs(5)).await;
        assert!(stale.is_empty(), "{} keys are stale with {options:?} after {outage_ms} ms", stale.len());
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_is_invalidated_during_a_partition_and_usable_afterwards() {
    let mut ring = start_ring().await;
    let (mut tracker, mut writer) =
        (Tracker::connect(&ring, TRACKER_NODE, "BCAST").await, ring.client(WRITER_NODE).await);
    ring.isolated.send_replace(Some(TRACKER_NODE));
    for _ in 0..3 {
        assert!(tracker.received_within(Duration::from_secs(3)).await.contains(INVALIDATE_ALL));
    }
    ring.isolated.send_replace(None);
    tracker.received_within(Duration::from_secs(8)).await;
    let () = query(&mut writer, "SET key new").await;
    let received = tracker.received_within(Duration::from_secs(5)).await;
    assert!(received.contains(&invalidation("key")) && !received.contains(INVALIDATE_ALL), "{received:?}");
    ring.stop().await;
}

/// The remaining replicas report changes to the lost node's keys. The client's node must not send `INVALIDATE_ALL` needlessly,
/// because some clients cannot parse that message.
#[tokio::test(start_paused = true)]
async fn the_loss_of_one_other_node_does_not_empty_a_cache() {
    let mut ring = start_ring().await;
    let (mut tracker, mut writer) =
        (Tracker::connect(&ring, TRACKER_NODE, "BCAST").await, ring.client(WRITER_NODE).await);
    ring.isolated.send_replace(Some(OTHER_NODE));
    assert_eq!(tracker.received_within(Duration::from_secs(10)).await, "");
    for key in 0..20 {
        let () = query(&mut writer, &format!("SET key:{key} new")).await;
    }
    let received = tracker.received_within(Duration::from_secs(2)).await;
    assert!((0..20).all(|key| received.contains(&format!("key:{key}\r\n"))), "{received:?}");
    assert!(!received.contains(INVALIDATE_ALL));
    ring.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_client_receives_invalidations() {
    let mut ring = start_ring().await;
    let mut writer = ring.client(WRITER_NODE).await;
    for (options, lines, write) in [
        ("", "GET a\r\nXREAD BLOCK 0 STREAMS stream $", "SET a 1"),
        ("", "GET b\r\nBLPOP list 0", "SET b 1"),
        ("", "XLEN c\r\nXREAD BLOCK 0 STREAMS c 9-0", "XADD c 1-0 field value"),
        ("", "LLEN d\r\nBLMOVE list d LEFT LEFT 0", "RPUSH d 1"),
        ("BCAST", "XREAD BLOCK 0 STREAMS stream $", "SET e 1"),
    ] {
        let mut tracker = Tracker::connect(&ring, TRACKER_NODE, options).await;
        tracker.send(lines).await;
        let () = query(&mut writer, write).await;
        // With BCAST, each replica reports the key, so the client may get several invalidations.
        let key = format!("\r\n$1\r\n{}\r\n", write.split(' ').nth(1).unwrap());
        let received = tracker.received_within(Duration::from_millis(1100)).await;
        assert!(received.starts_with(INVALIDATE) && received.contains(&key), "{lines:?}: {received:?}");
        assert_eq!(tracker.received_within(Duration::from_secs(5)).await, "", "{lines:?}");
    }
    ring.stop().await;
}

/// Without BCAST, the node invalidates a key one second after the client has read it, whether or not the key has changed.
#[tokio::test(start_paused = true)]
async fn a_key_is_invalidated_one_second_after_a_read_or_when_the_client_writes_it() {
    let mut ring = start_ring().await;
    let mut tracker = Tracker::connect(&ring, TRACKER_NODE, "").await;
    assert_eq!(tracker.send("GET a").await, "_\r\n");
    assert_eq!(tracker.received_within(Duration::from_millis(850)).await, "");
    assert_eq!(tracker.received_within(Duration::from_millis(100)).await, invalidation("a"));
    assert_eq!(tracker.send("GET a\r\nSET a 1").await, format!("_\r\n+OK\r\n{}", invalidation("a")));
    let replies = tracker.send("GET a\r\nMULTI\r\nSET a 2\r\nEXEC").await;
    assert_eq!(replies, format!("$1\r\n1\r\n+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n{}", invalidation("a")));
    assert_eq!(tracker.received_within(Duration::from_secs(5)).await, "");
    ring.stop().await;
}
