//! A background task that panics is restarted and counted, and then does the work that it had started.

use super::cluster::with_value;
use super::virtual_time::{VirtualRing, query};
use annulus_replication::storage::{Keyspace, ReadFault};
use dynamo::object::Object;
use std::time::Duration;
use tokio::time::sleep;

const FAULT_TIME: Duration = Duration::from_secs(10);
const RECOVERY_TIME: Duration = Duration::from_secs(120);

async fn restarts(ring: &VirtualRing, node: usize, task: &str) -> u64 {
    let metrics = ring.http_get(node, "/metrics", "").await;
    let name = format!("annulus_task_restarts_total{{task=\"{task}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

/// Makes each read of these nodes panic for a while, and waits until they have recovered.
async fn panic_on_reads(ring: &VirtualRing, nodes: &[usize]) {
    nodes.iter().for_each(|&node| ring.engines[node].set_read_fault(Some(ReadFault::Panic)));
    sleep(FAULT_TIME).await;
    nodes.iter().for_each(|&node| ring.engines[node].set_read_fault(None));
    sleep(RECOVERY_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn anti_entropy_repairs_a_replica_after_it_has_panicked() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.anti_entropy_interval = Duration::from_secs(4);
    let object = with_value(&Object::default(), 1, ring.now_ms(), b"value");
    [1, 2].into_iter().for_each(|node| ring.preload_on(node, "key", &object));
    ring.start().await;
    panic_on_reads(&ring, &[0]).await;
    assert_eq!(ring.engines[0].len(Keyspace::Data), 1);
    assert!((1..10).contains(&restarts(&ring, 0, "anti-entropy").await));
    assert_eq!(restarts(&ring, 1, "anti-entropy").await, 0);
}

#[tokio::test(start_paused = true)]
async fn hints_are_delivered_after_the_handoff_has_panicked() {
    let mut ring = VirtualRing::with_size(4, 16);
    let ([target, ..], holder) = (ring.replicas("key"), ring.outsider("key"));
    ring.preload_hint("key", holder, target, &with_value(&Object::default(), 1, ring.now_ms(), b"value"));
    ring.start_node(holder);
    sleep(Duration::from_secs(1)).await;
    (0..4).filter(|&node| node != holder).for_each(|node| ring.start_node(node));
    panic_on_reads(&ring, &[holder]).await;
    assert_eq!((ring.engines[target].len(Keyspace::Data), ring.engines[holder].len(Keyspace::Hints)), (1, 0));
    assert!(restarts(&ring, holder, "hinted-handoff").await > 0);
}

#[tokio::test(start_paused = true)]
async fn garbage_is_collected_after_the_collectors_have_panicked() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.anti_entropy_interval = Duration::from_secs(2);
    ring.start().await;
    let mut client = ring.client(0).await;
    for number in 0..100 {
        query::<()>(&mut client, &format!("SET {number} value EX 3")).await;
        query::<()>(&mut client, &format!("HSET large {number} {}", "x".repeat(1000))).await;
    }
    query::<()>(&mut client, "EXPIRE large 3").await;
    panic_on_reads(&ring, &[0, 1, 2]).await;
    assert_eq!(ring.max_object_count(), 0);
    assert!(restarts(&ring, 0, "garbage-collection").await > 0);
}
