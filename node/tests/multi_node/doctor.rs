//! `LATENCY DOCTOR` answers for the whole ring, and tells a user nothing about the keys and clients of others.

use super::cluster::metric_value;
use super::virtual_time::{VirtualRing, command, query, random_text};
use base64::prelude::{BASE64_STANDARD, Engine};
use dynamo::ring::{MemberState, RingView};
use redis::aio::MultiplexedConnection;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, advance, sleep, sleep_until};

async fn write_for(client: &mut MultiplexedConnection, seconds: u64) {
    for number in 0..seconds * 10 {
        let _: i64 = query(client, &format!("INCR key:{}", number % 20)).await;
        sleep(Duration::from_millis(100)).await;
    }
}

async fn doctor(ring: &VirtualRing, node: usize) -> String {
    query(&mut ring.client(node).await, "LATENCY DOCTOR").await
}

#[tokio::test(start_paused = true)]
async fn any_node_names_a_slow_link_for_a_minute_and_then_a_silent_node() {
    let mut ring = VirtualRing::with_size(4, 64);
    ring.start().await;
    let mut client = ring.client(0).await;
    write_for(&mut client, 2).await;
    assert!(doctor(&ring, 3).await.starts_with("The store was fast."));

    ring.network.slow_down(0, [1]);
    write_for(&mut client, 10).await;
    for node in 0..4 {
        let text = doctor(&ring, node).await;
        assert!(
            text.starts_with("1. The link between node-0 and node-1 is slow") && !text.contains("2. "),
            "{text}"
        );
    }
    let metrics = ring.http_get(0, "/metrics", "").await;
    assert!(metrics.contains("annulus_peer_mean_round_trip_seconds{peer=\"node-1\"} 0.0"), "{metrics}");

    ring.network.slow_links.lock().unwrap().clear();
    sleep(Duration::from_secs(65)).await;
    let (in_transaction,): (String,) =
        redis::pipe().atomic().add_command(command("LATENCY DOCTOR")).query_async(&mut client).await.unwrap();
    assert!(
        in_transaction.starts_with("The store was fast.") && in_transaction.contains("4 nodes served 1 request,"),
        "{in_transaction}"
    );

    ring.isolated.send_replace(Some(2));
    sleep(Duration::from_secs(3)).await;
    assert!(doctor(&ring, 0).await.starts_with("1. No response from node-2."));
}

/// A hypervisor or a CPU limit pauses a process at regular intervals, which can coincide with the node's own samples.
#[tokio::test(start_paused = true)]
async fn short_periodic_pauses_are_no_saturation_but_long_ones_are() {
    let mut ring = VirtualRing::with_size(3, 64);
    ring.start().await;
    let mut client = ring.client(0).await;
    // A node is saturated only while its clients are active, so keep a request in flight.
    ring.network.latency_ms.store(20, Relaxed);
    let writer = tokio::spawn(async move {
        loop {
            let () = query(&mut client, "SET key value").await;
        }
    });
    let saturated_seconds = async || {
        let metrics = ring.http_get(0, "/metrics", "").await;
        metric_value(&metrics, "annulus_saturated_seconds_total").unwrap()
    };

    // Pauses for `pause_ms` of every 100 ms, and returns how long the node was saturated meanwhile. The pauses shift by 2 ms every
    // three seconds, until they have met every phase of the samples.
    let pause_for_75_seconds = async |pause_ms| {
        let before = saturated_seconds().await;
        let mut next_pause = Instant::now();
        for _ in 0..25 {
            for _ in 0..30 {
                next_pause += Duration::from_millis(100);
                sleep_until(next_pause).await;
                advance(Duration::from_millis(pause_ms)).await;
            }
            next_pause += Duration::from_millis(2);
        }
        saturated_seconds().await - before
    };

    let seconds = pause_for_75_seconds(15).await;
    assert!(seconds <= 0.0, "{seconds}");
    let seconds = pause_for_75_seconds(50).await;
    assert!(seconds >= 72.0, "{seconds}");
    writer.abort();
}

#[tokio::test(start_paused = true)]
async fn leaving_node_that_stops_after_its_last_partition_has_moved_is_no_finding() {
    let mut ring = VirtualRing::with_size(4, 64);
    let mut document = ring.view.ring().clone();
    document.partitions = VirtualRing::with_size(3, 64).view.ring().partitions.clone();
    document.members[3].state = MemberState::Leaving;
    ring.view = RingView::new(document).unwrap();
    ring.start().await;
    ring.stop_node(3).await;
    write_for(&mut ring.client(0).await, 2).await;
    let text = doctor(&ring, 0).await;
    assert!(text.starts_with("The store was fast."), "{text}");
}

#[tokio::test(start_paused = true)]
async fn only_the_eight_slowest_peers_have_series() {
    let mut ring = VirtualRing::with_size(11, 64);
    ring.start().await;
    ring.network.slow_down(0, [10]);
    let _: u64 = query(&mut ring.client(0).await, "DBSIZE").await;
    let metrics = ring.http_get(0, "/metrics", "").await;
    let series =
        Vec::from_iter(metrics.lines().filter(|line| line.starts_with("annulus_peer_mean_round_trip_seconds")));
    assert!(series.len() == 8 && series[0].contains("node-10"), "{series:?}");
}

#[tokio::test(start_paused = true)]
async fn large_writes_are_named_only_to_those_who_may_see_their_key_and_client() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let acl = "user admin on >a ~* &* +@all\nuser shop on >s ~shop:* +@all -@admin\nuser blog on >b ~blog:* +@all -@admin +latency\n";
    std::fs::write(&users, acl).unwrap();
    let mut ring = VirtualRing::new();
    ring.limits.redis.acl_file = Some(users.path().to_owned());
    ring.start().await;
    ring.network.latency_ms.store(2, Relaxed);
    let log_in = async |node, credentials: &str| {
        let mut client = ring.client(node).await;
        let () = query(&mut client, &format!("AUTH {}", credentials.replace(':', " "))).await;
        client
    };
    let mut shop = log_in(1, "shop:s").await;
    let () = query(&mut shop, "CLIENT SETNAME importer").await;
    let write = format!("SET shop:catalog {}", random_text(1 << 20));
    for _ in 0..17 {
        let () = query(&mut shop, &write).await;
        let () = query(&mut shop, "SET shop:small v").await;
        sleep(Duration::from_millis(500)).await;
    }

    let text: String = query(&mut log_in(0, "admin:a").await, "LATENCY DOCTOR").await;
    let source =
        "17 SET requests came from the client \"importer\" (user shop), for example for the key \"shop:catalog\".";
    assert!(text.starts_with(&format!("1. Large requests delay the others. {source}")), "{text}");
    let text: String = query(&mut log_in(0, "blog:b").await, "LATENCY DOCTOR").await;
    assert!(text.contains("17 SET requests came from a client of another user."), "{text}");
    assert!(!text.contains("shop") && !text.contains("importer"), "{text}");
    for (credentials, may_see) in [("admin:a", true), ("shop:s", true), ("blog:b", false)] {
        let authorization = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials));
        for path in ["/ui/top.json", "/ui/doctor.json"] {
            let response = ring.http_get(2, path, &authorization).await;
            assert_eq!(
                [response.contains("shop:catalog"), response.contains("importer")],
                [may_see; 2],
                "{credentials}: {response}"
            );
        }
    }
}
