//! A subscriber loses its connection only for a gap that could affect it, and gets nothing from before its subscription.

use super::publishing::{received, subscribed};
use super::virtual_time::{VirtualRing, command, query};
use annulus_redis::protocol::encode_request;
use dynamo::ring::Quorums;
use redis::aio::PubSub;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

async fn subscribe(ring: &VirtualRing, node: usize, pattern: &str) -> PubSub {
    let mut subscriber = ring.subscriber(node).await;
    subscriber.psubscribe(pattern).await.unwrap();
    subscriber
}

async fn execute(ring: &VirtualRing, node: usize, line: &str) {
    query::<()>(&mut ring.client(node).await, line).await;
}

async fn restart(ring: &mut VirtualRing, node: usize) {
    ring.stop_node(node).await;
    ring.start_node(node);
    sleep(5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn crash_of_a_node_without_debts_disconnects_no_subscriber() {
    // With five nodes, a majority remains when a second one is down.
    let mut ring = VirtualRing::with_size(5, 16);
    ring.start().await;
    let mut subscriber = subscribe(&ring, 1, "news").await;
    // Node 0 owes this message to node 2 until node 2 returns. The restart also makes node 2 forget all that it
    // has witnessed.
    ring.stop_node(2).await;
    execute(&ring, 0, "PUBLISH news 1").await;
    ring.start_node(2);
    sleep(5 * SECOND).await;
    let mut newer = subscribe(&ring, 2, "news").await;
    ring.crash_node(0).await;
    sleep(60 * SECOND).await;
    execute(&ring, 2, "PUBLISH news 2").await;
    assert_eq!(received(&mut newer).await, Some(vec![2]));
    // Once node 0 is cleared, a witness may be down for a while.
    ring.stop_node(2).await;
    sleep(20 * SECOND).await;
    ring.start_node(2);
    sleep(5 * SECOND).await;
    ring.start_node(0);
    execute(&ring, 0, "PUBLISH news 3").await;
    sleep(60 * SECOND).await;
    assert_eq!(received(&mut subscriber).await, Some(vec![1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn crash_with_a_debt_disconnects_only_the_subscribers_of_the_creditor() {
    for (returns, witness_restarts) in [(false, false), (true, false), (false, true)] {
        let (mut ring, mut creditor) = subscribed("news").await;
        let mut witness = subscribe(&ring, 2, "news").await;
        ring.network.cut.send_replace(vec![[0, 1]]);
        execute(&ring, 0, "PUBLISH news 1").await;
        ring.crash_node(0).await;
        ring.network.cut.send_replace(Vec::new());
        if witness_restarts {
            restart(&mut ring, 2).await;
        }
        if returns {
            ring.start_node(0);
            execute(&ring, 0, "PUBLISH other 2").await;
        }
        sleep(30 * SECOND).await;
        assert_eq!(received(&mut creditor).await, None);
        assert_eq!(received(&mut witness).await, (!witness_restarts).then(|| vec![1]));
    }
}

/// Starts node 0, and crashes it before it can reach any other node.
async fn crash_while_starting(ring: &mut VirtualRing) {
    ring.network.cannot_connect.send_replace(vec![0]);
    ring.start_node(0);
    sleep(SECOND / 10).await;
    ring.crash_node(0).await;
    ring.network.cannot_connect.send_replace(Vec::new());
}

#[tokio::test(start_paused = true)]
async fn crash_loop_of_a_node_that_reaches_no_peer_disconnects_no_subscriber() {
    for (starts_with_crash, backoff_seconds) in [(false, 1), (true, 1), (true, 20)] {
        let (mut ring, mut subscriber) = subscribed("news").await;
        if starts_with_crash {
            ring.crash_node(0).await
        } else {
            ring.stop_node(0).await
        }
        for _ in 0..2 {
            sleep(backoff_seconds * SECOND).await;
            crash_while_starting(&mut ring).await;
        }
        ring.start_node(0);
        execute(&ring, 0, "PUBLISH news 1").await;
        sleep(30 * SECOND).await;
        assert_eq!(received(&mut subscriber).await, Some(vec![1]), "{starts_with_crash}, {backoff_seconds} s");
    }
}

/// Other nodes ignore the runs of a node that had no ring, so such a node must acknowledge no messages.
#[tokio::test(start_paused = true)]
async fn node_without_a_ring_refuses_to_publish() {
    let mut ring = VirtualRing::new();
    ring.start_node_with(0, None);
    sleep(SECOND).await;
    let mut client = ring.client(0).await;
    for line in ["PUBLISH news 1", "SPUBLISH news 1"] {
        let error = command(line).exec_async(&mut client).await.unwrap_err();
        assert_eq!(error.code(), Some("LOADING"), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn unseen_run_that_has_published_disconnects_the_subscribers() {
    for down_seconds in [0, 20] {
        let (mut ring, mut subscriber) = subscribed("news").await;
        ring.crash_node(0).await;
        sleep(down_seconds * SECOND).await;
        ring.network.cut.send_replace(vec![[0, 1]]);
        ring.start_node(0);
        execute(&ring, 0, "PUBLISH news 1").await;
        ring.crash_node(0).await;
        ring.network.cut.send_replace(Vec::new());
        ring.start_node(0);
        execute(&ring, 0, "PUBLISH news 2").await;
        assert_eq!(received(&mut subscriber).await, None, "{down_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_node_refuses_to_publish_only_if_it_refuses_to_write() {
    for w in [1, 2] {
        let mut ring = VirtualRing::with_quorums(3, 16, Quorums { n: 3, r: 2, w, sloppy: true });
        ring.start().await;
        let (mut client, mut subscriber) = (ring.client(0).await, subscribe(&ring, 1, "news").await);
        ring.isolated.send_replace(Some(0));
        sleep(2 * SECOND).await;
        for line in ["SET key value", "PUBLISH news 1"] {
            assert_eq!(command(line).exec_async(&mut client).await.is_ok(), w == 1, "{line}");
        }
        ring.crash_node(0).await;
        sleep(40 * SECOND).await;
        assert_eq!(received(&mut subscriber).await, (w == 2).then(Vec::new));
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_gets_the_replies_of_its_commands_before_it_is_disconnected() {
    let (mut ring, _) = subscribed("none").await;
    ring.network.latency_ms.store(20, Relaxed);
    let (mut from_node, mut to_node) = tokio::io::split(ring.socket(1));
    let requests = [encode_request(&["HELLO", "3"]), encode_request(&["SUBSCRIBE", "__keyevent@0__:del"])];
    to_node.write_all(&requests.concat()).await.unwrap();
    tokio::spawn(async move {
        while to_node.write_all(&encode_request(&["INCR", "counter"])).await.is_ok() {
            sleep(SECOND / 50).await;
        }
    });
    ring.crash_node(0).await;
    let mut replies = String::new();
    from_node.read_to_string(&mut replies).await.unwrap();
    sleep(5 * SECOND).await;
    let counter: u64 = query(&mut ring.client(2).await, "GET counter").await;
    assert_eq!(replies.lines().last().unwrap(), format!(":{counter}"));
}

#[tokio::test(start_paused = true)]
async fn no_expired_event_is_missed_while_nodes_restart() {
    const KEYS: usize = 1500;
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.anti_entropy_interval = 2 * SECOND;
    ring.start().await;
    let (mut client, mut subscriber) = (ring.client(1).await, subscribe(&ring, 1, "__keyevent@0__:expired").await);
    let writer = tokio::spawn(async move {
        for number in 0..KEYS {
            // The keys share a few hash slots, in each of which events are in order.
            query::<()>(&mut client, &format!("SET {number},{{{}}} value PX 2000", number % 20)).await;
            sleep(SECOND / 100).await;
        }
    });
    for node in [0, 2] {
        sleep(SECOND * 7 / 2).await;
        ring.stop_node(node).await;
        sleep(2 * SECOND).await;
        ring.start_node(node);
    }
    writer.await.unwrap();
    let mut numbers = received(&mut subscriber).await.unwrap();
    numbers.sort_unstable();
    assert!(numbers == Vec::from_iter(0..KEYS), "{} events for {KEYS} keys", numbers.len());
}

#[tokio::test(start_paused = true)]
async fn restarted_node_knows_the_subscriptions_before_it_serves_a_write() {
    let (mut ring, mut subscriber) = subscribed("__keyevent@0__:del").await;
    for number in 0..4 {
        ring.stop_node(0).await;
        sleep(Duration::from_millis(1030)).await;
        let mut newer = subscribe(&ring, 2, "__keyspace@0__:none").await;
        ring.start_node(0);
        let mut client = ring.client(0).await;
        for line in [format!("SET {number} value"), format!("DEL {number}")] {
            query::<()>(&mut client, &line).await;
        }
        assert_eq!(received(&mut subscriber).await, Some(vec![number]));
        assert_eq!(received(&mut newer).await, Some(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn all_events_of_a_command_arrive_although_they_exceed_the_queue() {
    const KEYS: usize = 7000;
    let (ring, mut unrelated) = subscribed("news").await;
    let keys = Vec::from_iter((0..KEYS).map(|number| format!("{number},{}", "k".repeat(1000))));
    let mut client = ring.client(0).await;
    for keys in keys.chunks(500) {
        query::<()>(&mut client, &format!("MSET {} v", keys.join(" v "))).await;
    }
    let mut subscriber = subscribe(&ring, 1, "__keyevent@0__:del").await;
    query::<()>(&mut client, &format!("DEL {}", keys.join(" "))).await;
    assert_eq!(received(&mut unrelated).await, Some(Vec::new()));
    assert_eq!(received(&mut subscriber).await.map(|numbers| numbers.len()), Some(KEYS));
}

#[tokio::test(start_paused = true)]
async fn discarded_events_disconnect_only_the_subscribers_of_their_database() {
    let (ring, mut unrelated) = subscribed("news").await;
    let mut others =
        [subscribe(&ring, 1, "__keyevent@1__:del").await, subscribe(&ring, 1, "__keyspace@1__:*").await];
    let (mut client, mut subscriber) = (ring.client(0).await, subscribe(&ring, 1, "__keyevent@0__:del").await);
    ring.network.cut.send_replace(vec![[0, 1]]);
    let key = "k".repeat(8000);
    for _ in 0..400 {
        query::<()>(&mut client, &format!("SET {key} value")).await;
        query::<()>(&mut client, &format!("DEL {key}")).await;
    }
    ring.network.cut.send_replace(Vec::new());
    assert_eq!(received(&mut subscriber).await, None);
    for subscriber in others.iter_mut().chain([&mut unrelated]) {
        assert_eq!(received(subscriber).await, Some(Vec::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_of_a_restarted_node_gets_no_earlier_message() {
    let (mut ring, _) = subscribed("none").await;
    restart(&mut ring, 0).await;
    for down_seconds in [2, 20] {
        ring.stop_node(1).await;
        for _ in 0..down_seconds {
            execute(&ring, 0, "PUBLISH news 0").await;
            sleep(SECOND).await;
        }
        // Node 0 reaches node 1 only after node 1's first client has subscribed, as when node 0 still has the old
        // address.
        ring.network.cannot_connect.send_replace(vec![0]);
        ring.start_node(1);
        let mut subscriber = subscribe(&ring, 1, "news").await;
        ring.network.cannot_connect.send_replace(Vec::new());
        execute(&ring, 0, "PUBLISH news 1").await;
        assert_eq!(received(&mut subscriber).await, Some(vec![1]), "after {down_seconds} s");
    }
}
