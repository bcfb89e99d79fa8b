//! The README's table of consistency settings: what each survives and risks, in virtual time.

use super::partitions::{SETTLING_TIME, available};
use super::virtual_time::{VirtualRing, command, query};
use dynamo::ring::Quorums;
use std::sync::atomic::Ordering;
use tokio::time::sleep;

const STRICT: Quorums = Quorums { sloppy: false, ..DEFAULT };
const DEFAULT: Quorums = Quorums { n: 3, r: 2, w: 2, sloppy: true };
const SINGLE: Quorums = Quorums { r: 1, w: 1, ..DEFAULT };

/// Starts a ring in which all replicas of the key `a` have the value `old`. Returns these replicas too.
async fn start(nodes: usize, quorums: Quorums) -> (VirtualRing, [usize; 3]) {
    let mut ring = VirtualRing::with_quorums(nodes, 64, quorums);
    ring.start().await;
    query::<()>(&mut ring.client(0).await, "SET a old").await;
    sleep(SETTLING_TIME).await;
    let replicas = ring.replicas("a");
    (ring, replicas)
}

/// Cuts all links of these nodes, and restores the others.
async fn set_down(ring: &VirtualRing, down: &[usize]) {
    let nodes = 0..ring.engines.len();
    let links = down.iter().flat_map(|&down| nodes.clone().flat_map(move |node| [[down, node], [node, down]]));
    ring.network.cut.send_replace(links.collect());
    sleep(SETTLING_TIME).await;
}

async fn read(ring: &VirtualRing, node: usize) -> Option<String> {
    command("GET a").query_async(&mut ring.client(node).await).await.ok()
}

#[tokio::test(start_paused = true)]
async fn each_setting_survives_its_failures() {
    let (all, plain, none) = (&["GET", "SET", "INCR"][..], &["GET", "SET"][..], &[][..]);
    for (quorums, row) in
        [(STRICT, [all, none, none]), (DEFAULT, [all, plain, none]), (SINGLE, [all, plain, plain])]
    {
        for ((down, nodes), expected) in [(1, 3), (2, 5), (2, 3)].into_iter().zip(row) {
            let (ring, replicas) = start(nodes, quorums).await;
            set_down(&ring, &replicas[..down]).await;
            let (survivor, case) = (replicas[2], format!("{quorums:?}, {down} of {nodes} down"));
            assert_eq!(available(&mut ring.client(survivor).await).await, expected, "{case}");
            // A Service sends no clients to an unready node.
            assert!(expected.is_empty() || ring.is_ready(survivor).await, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_sloppy_quorums_read_stale_values_while_two_replicas_are_down() {
    for (quorums, expected) in [(STRICT, None), (DEFAULT, Some("old")), (SINGLE, Some("old"))] {
        let (ring, [first, second, third]) = start(5, quorums).await;
        ring.network.cut.send_replace(vec![[first, third], [second, third]]);
        query::<()>(&mut ring.client(first).await, "SET a new").await;
        set_down(&ring, &[first, second]).await;
        assert_eq!(read(&ring, third).await.as_deref(), expected, "{quorums:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_quorums_of_one_read_stale_values_while_all_nodes_are_up() {
    for (quorums, expected) in [(STRICT, "new"), (DEFAULT, "new"), (SINGLE, "old")] {
        let (ring, [first, _, third]) = start(3, quorums).await;
        ring.network.latency_ms.store(20, Ordering::Relaxed);
        query::<()>(&mut ring.client(first).await, "SET a new").await;
        assert_eq!(read(&ring, third).await.as_deref(), Some(expected), "{quorums:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_quorums_of_one_acknowledge_a_write_that_is_lost_with_its_node() {
    for (quorums, is_acknowledged) in [(STRICT, false), (DEFAULT, false), (SINGLE, true)] {
        let (mut ring, [first, _, third]) = start(3, quorums).await;
        set_down(&ring, &[first]).await;
        let reply = command("SET a new").exec_async(&mut ring.client(first).await).await;
        assert_eq!(reply.is_ok(), is_acknowledged, "{quorums:?}: {reply:?}");
        ring.stop_node(first).await;
        assert_eq!(read(&ring, third).await.as_deref(), Some("old"), "{quorums:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn writes_of_the_last_node_reach_the_others_when_they_return() {
    let (ring, [first, second, third]) = start(3, SINGLE).await;
    set_down(&ring, &[first, second]).await;
    query::<()>(&mut ring.client(third).await, "SET a new").await;
    set_down(&ring, &[]).await;
    set_down(&ring, &[third]).await;
    for node in [first, second] {
        assert_eq!(read(&ring, node).await.as_deref(), Some("new"));
    }
}

#[tokio::test(start_paused = true)]
async fn set_stays_available_after_a_transaction_on_its_key() {
    for quorums in [DEFAULT, SINGLE] {
        let (ring, [first, second, third]) = start(5, quorums).await;
        query::<()>(&mut ring.client(first).await, "APPEND a er").await;
        sleep(SETTLING_TIME).await;
        set_down(&ring, &[first, second]).await;
        query::<()>(&mut ring.client(third).await, "SET a new").await;
        set_down(&ring, &[]).await;
        assert_eq!(read(&ring, first).await.as_deref(), Some("new"), "{quorums:?}");
    }
}
