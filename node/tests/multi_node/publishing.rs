//! A node asks its peers for subscribers before it sends them a large Pub/Sub message. That must not lose or reorder messages.

use super::virtual_time::{VirtualRing, command, query, random_text};
use futures::StreamExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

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
