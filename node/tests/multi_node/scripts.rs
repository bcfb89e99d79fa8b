//! A script that a client has sent with `EVAL` is available on every node, as it must be when a sidecar moves the connection.

use super::virtual_time::{VirtualRing, command, query};
use annulus_redis::script_cache::Script;
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const NODES: usize = 5;

async fn started_ring() -> VirtualRing {
    let mut ring = VirtualRing::with_size(NODES, 16);
    ring.start().await;
    ring
}

/// Runs a script that returns `number`, and returns its digest.
async fn evaluate(ring: &VirtualRing, node: usize, number: usize) -> String {
    let text = format!("return({number})");
    assert_eq!(query::<usize>(&mut ring.client(node).await, &format!("EVAL {text} 0")).await, number);
    Script::new(Bytes::new(), text.into(), /* at_ms */ 0).digest.to_string()
}

async fn exists(ring: &VirtualRing, node: usize, digest: &str) -> bool {
    query::<(bool,)>(&mut ring.client(node).await, &format!("SCRIPT EXISTS {digest}")).await.0
}

#[tokio::test(start_paused = true)]
async fn evalsha_finds_the_script_of_another_node() {
    let ring = started_ring().await;
    let mut client = ring.client(3).await;
    for (number, is_atomic) in [(1, true), (2, false)] {
        let (digest, mut pipeline) = (evaluate(&ring, 0, number).await, redis::pipe());
        if is_atomic {
            pipeline.atomic();
        }
        pipeline.incr("counter", 1).add_command(command(&format!("EVALSHA {digest} 1 counter")));
        assert_eq!(pipeline.query_async(&mut client).await, Ok((number, number)));
    }
    let digest = evaluate(&ring, 0, 3).await.to_uppercase();
    assert_eq!(query::<u8>(&mut client, &format!("EVALSHA_RO {digest} 0")).await, 3);
    assert!(exists(&ring, 3, &evaluate(&ring, 0, 4).await).await);
    let error = command(&format!("EVALSHA {} 0", "0".repeat(40))).exec_async(&mut client).await.unwrap_err();
    assert_eq!(error.code(), Some("NOSCRIPT"));
}

#[tokio::test(start_paused = true)]
async fn scripts_outlive_both_nodes_that_had_them_and_shut_down_together() {
    let mut ring = started_ring().await;
    let digest = evaluate(&ring, 0, 1).await;
    ring.stop_first(2).await;
    assert!(exists(&ring, 4, &digest).await);
}

#[tokio::test(start_paused = true)]
async fn scripts_outlive_nodes_that_fail_one_after_another() {
    let ring = started_ring().await;
    let digest = evaluate(&ring, 0, 1).await;
    sleep(Duration::from_millis(100)).await;
    for failed in 0..3 {
        let links = (0..NODES).flat_map(|other| [[failed, other], [other, failed]]);
        ring.network.cut.send_modify(|cut| cut.extend(links));
        sleep(Duration::from_secs(20)).await;
    }
    assert!(exists(&ring, 4, &digest).await);
}

#[tokio::test(start_paused = true)]
async fn script_flush_reaches_every_node_whatever_its_clock_shows() {
    let ring = started_ring().await;
    ring.clock_offsets_ms[2].store(200, Relaxed);
    let mut digests = vec![query::<String>(&mut ring.client(1).await, "SCRIPT LOAD return(9)").await];
    for node in 0..NODES {
        digests.push(evaluate(&ring, node, node).await);
    }
    query::<()>(&mut ring.client(0).await, "SCRIPT FLUSH").await;
    let later = evaluate(&ring, 4, 10).await;
    for node in 0..NODES {
        for digest in &digests {
            assert!(!exists(&ring, node, digest).await, "node {node} has {digest}");
        }
    }
    sleep(Duration::from_secs(5)).await;
    assert!(exists(&ring, 2, &later).await);
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_a_script_flush_applies_it_when_it_returns() {
    let ring = started_ring().await;
    let digest = evaluate(&ring, 2, 1).await;
    ring.isolated.send_replace(Some(2));
    sleep(Duration::from_secs(20)).await;
    query::<()>(&mut ring.client(0).await, "SCRIPT FLUSH").await;
    ring.isolated.send_replace(None);
    sleep(Duration::from_secs(5)).await;
    for node in [2, 3, 0] {
        assert!(!exists(&ring, node, &digest).await, "node {node}");
    }
}
