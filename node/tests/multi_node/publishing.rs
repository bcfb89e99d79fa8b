//! A subscriber gets every message in order, or loses its connection.

use super::virtual_time::{VirtualRing, command, query, random_text};
use futures::StreamExt;
use futures::future::join_all;
use redis::aio::PubSub;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_new_subscriber_gets_the_next_large_message() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let (mut publisher, line) = (ring.client(0).await, format!("PUBLISH news {}", random_text(2000)));
    let (mut by_name, mut by_pattern) = (ring.subscriber(1).await, ring.subscriber(2).await);
    assert_eq!(query::<u64>(&mut publisher, &line).await, 0);
    by_name.subscribe("news").await.unwrap();
    assert_eq!(query::<u64>(&mut publisher, &line).await, 1);
    by_pattern.psubscribe("n*").await.unwrap();
    assert_eq!(query::<u64>(&mut publisher, &line).await, 2);
    by_name.unsubscribe("news").await.unwrap();
    assert_eq!(query::<u64>(&mut publisher, &line).await, 1);
    assert_eq!(by_pattern.on_message().take(2).count().await, 2);
}

#[tokio::test(start_paused = true)]
async fn pipelined_messages_of_all_sizes_arrive_in_order() {
    const MESSAGES: usize = 90;
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    ring.network.latency_ms.store(5, Relaxed);
    let mut subscriber = ring.subscriber(1).await;
    subscriber.psubscribe("*").await.unwrap();
    // A connection publishes on one channel sequentially, and on different channels concurrently.
    for channels in [1, MESSAGES] {
        let mut pipeline = redis::pipe();
        for number in 0..MESSAGES {
            let padding = random_text([0, 2000, 2000][number % 3]);
            pipeline.add_command(command(&format!("PUBLISH channel{} {number},{padding}", number % channels)));
        }
        assert_eq!(pipeline.query_async(&mut ring.client(0).await).await, Ok(vec![1; MESSAGES]));
        let number = |message: redis::Msg| {
            message.get_payload::<String>().unwrap().split_once(',').unwrap().0.parse::<usize>().unwrap()
        };
        let received: Vec<usize> = subscriber.on_message().take(MESSAGES).map(number).collect().await;
        assert_eq!(received, Vec::from_iter(0..MESSAGES));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_answer_is_late_gets_the_message_and_delays_no_other() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let mut subscribers = [ring.subscriber(1).await, ring.subscriber(2).await];
    for subscriber in &mut subscribers {
        subscriber.subscribe("news").await.unwrap();
    }
    ring.network.cut.send_replace(vec![[1, 0]]);
    let (mut publisher, started) = (ring.client(0).await, Instant::now());
    tokio::spawn(async move { query::<()>(&mut publisher, &format!("PUBLISH news {}", random_text(2000))).await });
    subscribers[1].on_message().next().await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(10));
    timeout(Duration::from_millis(200), subscribers[0].on_message().next()).await.unwrap().unwrap();
}

/// Starts three nodes, and subscribes to a pattern on node 1.
pub async fn subscribed(pattern: &str) -> (VirtualRing, PubSub) {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.peer_queue_bytes_max = 8 << 20;
    ring.start().await;
    let mut subscriber = ring.subscriber(1).await;
    subscriber.psubscribe(pattern).await.unwrap();
    (ring, subscriber)
}

/// Returns the numbers with which the messages start, once they stop arriving. Returns `None` if the connection is closed.
pub async fn received(subscriber: &mut PubSub) -> Option<Vec<usize>> {
    let (mut messages, mut numbers) = (subscriber.on_message(), Vec::new());
    while let Ok(message) = timeout(5 * SECOND, messages.next()).await {
        numbers.push(message?.get_payload::<String>().unwrap().split(',').next().unwrap().parse().unwrap());
    }
    Some(numbers)
}

#[tokio::test(start_paused = true)]
async fn subscriber_of_a_stalled_node_gets_every_message_and_event() {
    for (pattern, template) in [
        ("news", "PUBLISH news #"),
        ("__keyevent@0__:set", "SET # v"),
        ("__keyevent@0__:expired", "SET # v PX 100"),
    ] {
        let (ring, mut subscriber) = subscribed(pattern).await;
        let mut publisher = ring.client(0).await;
        query::<()>(&mut publisher, "CONFIG SET notify-keyspace-events EA").await;
        let started = Instant::now();
        for number in 0..105 {
            ring.isolated.send_replace((20..70).contains(&number).then_some(1));
            query::<()>(&mut publisher, &template.replace('#', &number.to_string())).await;
            sleep(SECOND / 20).await;
        }
        assert!(started.elapsed() < 8 * SECOND, "{template} took {:?}", started.elapsed());
        let mut numbers = received(&mut subscriber).await.expect(template);
        numbers.sort_by_key(|&number| pattern.ends_with("expired").then_some(number));
        assert_eq!(numbers, Vec::from_iter(0..105), "{template}");
    }
}

#[tokio::test(start_paused = true)]
async fn simultaneous_large_messages_exceed_the_queue_and_all_arrive() {
    let (ring, mut subscriber) = subscribed("news").await;
    ring.network.latency_ms.store(1, Relaxed);
    let (ring, padding) = (&ring, &"x".repeat(1_000_000));
    let publish = async |n| query::<u64>(&mut ring.client(0).await, &format!("PUBLISH news {n},{padding}")).await;
    assert_eq!(join_all((0..50).map(publish)).await, [1; 50]);
    assert_eq!(received(&mut subscriber).await.unwrap().len(), 50);
}

#[tokio::test(start_paused = true)]
async fn subscription_that_starts_among_messages_of_mixed_sizes_has_no_gap() {
    let (ring, _) = subscribed("none").await;
    ring.network.latency_ms.store(5, Relaxed);
    for (delay_ms, channels) in (0..24).step_by(3).flat_map(|delay_ms| [(delay_ms, 60), (delay_ms, 7)]) {
        let (mut pipeline, mut publisher) = (redis::pipe(), ring.client(0).await);
        for number in 0..60 {
            let (channel, padding) = (number * number / 9 % channels, "x".repeat(number % 2 * 2000));
            let channel = if channels == 60 { number } else { channel };
            pipeline.add_command(command(&format!("PUBLISH c{delay_ms}:{channels}:{channel} {number},{padding}")));
        }
        let mut subscriber = ring.subscriber(1).await;
        let subscribe = async {
            sleep(Duration::from_millis(delay_ms)).await;
            subscriber.psubscribe("c*").await
        };
        tokio::try_join!(pipeline.exec_async(&mut publisher), subscribe).unwrap();
        let numbers = received(&mut subscriber).await.unwrap();
        assert_eq!(numbers, Vec::from_iter(60 - numbers.len()..60), "after {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_is_disconnected_after_an_overflow_and_while_a_link_stays_cut() {
    for (bytes, is_healed) in [(1 << 20, true), (1, false)] {
        let (ring, mut subscriber) = subscribed("news").await;
        let mut unaffected = ring.subscriber(2).await;
        unaffected.subscribe("news").await.unwrap();
        ring.network.cut.send_replace(vec![[0, 1], [1, 0]]);
        for number in 0..8 {
            query::<()>(&mut ring.client(0).await, &format!("PUBLISH news {number},{}", "x".repeat(bytes))).await;
        }
        match is_healed {
            true => _ = ring.network.cut.send_replace(Vec::new()),
            false => sleep(30 * SECOND).await,
        }
        assert_eq!(received(&mut subscriber).await, None);
        assert_eq!(received(&mut unaffected).await, Some(Vec::from_iter(0..8)));
        let mut later = ring.subscriber(1).await;
        later.subscribe("news").await.unwrap();
        sleep(15 * SECOND).await;
        assert_eq!(received(&mut later).await.is_some(), is_healed);
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_of_events_is_disconnected_while_its_node_cannot_announce_it() {
    let (ring, mut subscriber) = subscribed("__keyevent@0__:del").await;
    ring.network.cannot_connect.send_replace(vec![1]);
    sleep(16 * SECOND).await;
    assert_eq!(received(&mut subscriber).await, None);
}

#[tokio::test(start_paused = true)]
async fn node_that_shuts_down_disconnects_no_subscriber_of_another() {
    let (mut ring, mut subscriber) = subscribed("__keyevent@0__:del").await;
    for line in ["SET 7 value", "DEL 7"] {
        query::<()>(&mut ring.client(0).await, line).await;
    }
    ring.stop_node(0).await;
    sleep(40 * SECOND).await;
    assert_eq!(received(&mut subscriber).await, Some(vec![7]));
}

#[tokio::test(start_paused = true)]
async fn events_that_were_never_sent_disconnect_only_their_subscribers() {
    let too_many =
        "EVAL for\ti=1,9000\tdo\tlocal\tk=string.rep('k',1000);redis.call('SET',k,1);redis.call('DEL',k)end 0";
    for (line, cut) in [("DEL 7", vec![[1, 0]]), (too_many, Vec::new())] {
        let (ring, mut other) = subscribed("news").await;
        let (mut client, mut subscriber) = (ring.client(0).await, ring.subscriber(1).await);
        query::<()>(&mut client, "SET 7 value").await;
        ring.network.cut.send_replace(cut);
        subscriber.subscribe("__keyspace@0__:7").await.unwrap();
        query::<()>(&mut client, line).await;
        ring.network.cut.send_replace(Vec::new());
        assert_eq!([received(&mut subscriber).await, received(&mut other).await], [None, Some(Vec::new())]);
    }
}
