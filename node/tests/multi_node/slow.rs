//! Nodes and links that are only slightly slow. They must stop delaying other nodes' clients, without counting as sick.

use super::sick::leads;
use super::virtual_time::{SLOW_LINK_DELAY, VirtualRing, query};
use futures::future::join_all;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 12;
/// A request that crosses a slow link takes at least this long.
const SLOW: Duration = SLOW_LINK_DELAY.saturating_mul(2);

async fn start(nodes: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(nodes, 64);
    ring.start().await;
    ring
}

/// Sends `GET`, `SET` and `INCR` to each of `nodes`, and panics on an error or a wrong count. Returns the longest time of a request.
async fn load(ring: &VirtualRing, nodes: &[usize], time: Duration) -> Duration {
    let end = Instant::now() + time;
    let prefix = ring.now_ms();
    let run = async |node: usize| {
        let mut client = ring.client(node).await;
        let mut longest = Duration::ZERO;
        for round in (0..).take_while(|_| Instant::now() < end) {
            let key = round % KEYS;
            for line in [format!("SET s{key} v"), format!("GET s{key}"), format!("INCR i{prefix}:{node}:{key}")] {
                let sent = Instant::now();
                let reply: redis::Value = query(&mut client, &line).await;
                longest = longest.max(sent.elapsed());
                assert!(
                    !line.starts_with("INCR") || reply == redis::Value::Int((round / KEYS + 1) as i64),
                    "{line}"
                );
                sleep(Duration::from_millis(30)).await;
            }
        }
        longest
    };
    join_all(nodes.iter().map(|&node| run(node))).await.into_iter().max().unwrap()
}

/// Returns the nodes that are the first replica of some hash slot. All nodes must agree on them.
async fn leaders(ring: &VirtualRing) -> Vec<usize> {
    let nodes = 0..ring.engines.len();
    let mut leaders = Vec::new();
    for node in nodes.clone() {
        let opinions = join_all(nodes.clone().map(|observer| leads(ring, node, observer))).await;
        assert!(opinions.iter().all(|&opinion| opinion == opinions[0]), "node {node}: {opinions:?}");
        leaders.extend(opinions[0].then_some(node));
    }
    leaders
}

async fn idle_messages(ring: &VirtualRing) -> u64 {
    sleep(10 * SECOND).await;
    let before = ring.network.messages.load(Relaxed);
    sleep(60 * SECOND).await;
    ring.network.messages.load(Relaxed) - before
}

#[tokio::test(start_paused = true)]
async fn slow_node_stops_leading_until_it_has_recovered() {
    for nodes in [3, 5] {
        let ring = start(nodes).await;
        ring.network.slow_down(0, 1..nodes);
        // The nodes without clients must find the slow node too.
        assert!(load(&ring, &[1], 4 * SECOND).await >= SLOW);
        assert!(load(&ring, &[1, 2], 12 * SECOND).await < SLOW, "{nodes} nodes");
        assert_eq!(leaders(&ring).await, Vec::from_iter(1..nodes));
        assert!(ring.symptoms(0).await.is_empty() && ring.is_ready(0).await);

        ring.network.slow_links.lock().unwrap().clear();
        load(&ring, &[1], 15 * SECOND).await;
        assert_eq!(leaders(&ring).await, Vec::from_iter(0..nodes));
    }
}

#[tokio::test(start_paused = true)]
async fn no_increment_of_a_hot_key_fails_while_its_leader_changes() {
    let ring = start(3).await;
    let slow = ring.replicas("hot")[0];
    ring.network.slow_down(slow, (0..3).filter(|&node| node != slow));
    let end = Instant::now() + 8 * SECOND;
    let increment = async |node: usize| {
        let mut client = ring.client(node % 3).await;
        let mut count = 0;
        while Instant::now() < end {
            let _: u64 = query(&mut client, "INCR hot").await;
            count += 1;
            sleep(Duration::from_millis(10)).await;
        }
        count
    };
    let count: u64 = join_all((0..6).map(increment)).await.into_iter().sum();
    assert!(!leaders(&ring).await.contains(&slow));
    assert_eq!(query::<u64>(&mut ring.client(slow).await, "GET hot").await, count);
}

#[tokio::test(start_paused = true)]
async fn third_node_leads_while_the_link_between_two_is_slow() {
    let ring = start(3).await;
    ring.network.slow_down(0, [1]);
    assert!(load(&ring, &[0, 1, 2], 4 * SECOND).await >= SLOW);
    assert!(load(&ring, &[0, 1, 2], 4 * SECOND).await < SLOW);
    assert_eq!(leaders(&ring).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn node_that_is_no_replica_does_not_confirm_a_read_over_its_slow_link() {
    let ring = start(5).await;
    ring.network.slow_down(0, [1]);
    load(&ring, &[0], 5 * SECOND).await;
    let is_confirmed_by_node_1 = |key: &String| ring.replicas(key)[1] == 1 && !ring.replicas(key).contains(&0);
    let key = (0..1000).map(|number| format!("key:{number}")).find(is_confirmed_by_node_1).unwrap();
    let mut client = ring.client(0).await;
    // Without reads, the leases expire.
    sleep(2 * SECOND).await;
    let sent = Instant::now();
    let _: Option<String> = query(&mut client, &format!("GET {key}")).await;
    assert!(sent.elapsed() < SLOW);
}

#[tokio::test(start_paused = true)]
async fn equally_slow_links_change_nothing() {
    let ring = start(3).await;
    ring.network.slow_down(0, [1, 2]);
    ring.network.slow_down(1, [2]);
    load(&ring, &[0, 1], 6 * SECOND).await;
    assert_eq!(leaders(&ring).await, [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn idle_ring_keeps_its_marks_and_sends_no_more_messages() {
    let ring = start(3).await;
    load(&ring, &[1], SECOND).await;
    let without_marks = idle_messages(&ring).await;
    ring.network.slow_down(0, [1, 2]);
    load(&ring, &[1], 4 * SECOND).await;
    let with_marks = idle_messages(&ring).await;
    assert_eq!(leaders(&ring).await, [1, 2]);
    assert!(with_marks <= without_marks, "{with_marks} messages instead of {without_marks}");
}
