//! Each node samples its own clients' requests, and any node reports the busiest keys of the whole cluster.

use super::virtual_time::{VirtualRing, command, query, random_text};
use base64::prelude::{BASE64_STANDARD, Engine};
use redis::Value;
use redis::aio::MultiplexedConnection;
use serde_json::json;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

async fn top(ring: &VirtualRing, node: usize, credentials: &str) -> serde_json::Value {
    let authorization = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials));
    let response =
        ring.http_get(node, "/ui/top.json", if credentials.is_empty() { "" } else { &authorization }).await;
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

async fn repeat(client: &mut MultiplexedConnection, times: usize, line: &str) {
    let mut pipeline = redis::pipe();
    (0..times).for_each(|_| _ = pipeline.add_command(command(line)));
    pipeline.exec_async(client).await.unwrap();
}

async fn session(client: &mut MultiplexedConnection) -> HashMap<String, Value> {
    query::<Vec<_>>(client, "HOTKEYS GET").await.remove(0)
}

fn keys_of(list: &Value) -> Vec<String> {
    let pairs: Vec<(String, u64)> = redis::from_redis_value_ref(list).unwrap();
    pairs.into_iter().map(|(key, _)| key).collect()
}

#[tokio::test(start_paused = true)]
async fn a_key_with_a_twentieth_of_the_requests_is_listed_first_within_ten_seconds() {
    // The hot key gets about 170 samples, so the tolerance below is over six standard deviations.
    const RATE: u64 = 12_000;
    let mut ring = VirtualRing::with_size(4, 64);
    ring.start().await;
    let mut clients = [ring.client(0).await, ring.client(1).await, ring.client(2).await];
    query::<()>(&mut clients[0], &format!("SET hot {}", random_text(1000))).await;
    query::<()>(&mut clients[0], "SET cold 1").await;
    let started = Instant::now();
    for step in 1..=90 {
        let mut pipeline = redis::pipe();
        for number in 0..RATE / 10 {
            match number % 20 {
                0 => pipeline.get("hot"),
                _ => pipeline.get(format!("key:{}", rand::random_range(0..1_000_000))),
            };
        }
        pipeline.exec_async(&mut clients[step as usize % 3]).await.unwrap();
        sleep_until(started + Duration::from_millis(100) * step).await;
    }
    // This node has no clients.
    let top = top(&ring, 3, "").await;
    let (first, node) = (&top["keys"][0], format!("node-{}", ring.replicas("hot")[0]));
    assert_eq!(
        json!([first["key"], first["node"], first["writes"], top["reporting"]]),
        json!(["hot", node, 0, 4])
    );
    for (found, expected) in [(&top["requests"], RATE), (&first["reads"], RATE / 20), (&first["bytes"], RATE * 50)]
    {
        assert!(found.as_u64().unwrap().abs_diff(expected) < expected / 2, "{top}");
    }
    let mut client = ring.client(3).await;
    assert!(query::<u8>(&mut client, "OBJECT FREQ hot").await > 0);
    assert_eq!(query::<u8>(&mut client, "OBJECT FREQ cold").await, 0);
    assert!(!ring.http_get(0, "/metrics", "").await.contains("\"hot\""));
}

#[tokio::test(start_paused = true)]
async fn a_session_covers_all_nodes_and_ends_after_its_duration() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let [mut first, mut second, mut third] = [ring.client(0).await, ring.client(1).await, ring.client(2).await];
    assert_eq!(query::<Value>(&mut first, "HOTKEYS GET").await, Value::Nil);
    query::<()>(&mut first, "HOTKEYS START METRICS 2 CPU NET COUNT 3 DURATION 60").await;
    for line in ["HOTKEYS START METRICS 1 CPU", "HOTKEYS RESET"] {
        let error = command(line).exec_async(&mut second).await.unwrap_err();
        assert!(error.to_string().contains("in progress"), "{line}: {error}");
    }
    query::<()>(&mut first, &format!("SET large {}", random_text(3000))).await;
    for client in [&mut second, &mut third] {
        query::<()>(client, &format!("SET larger {}", random_text(2000))).await;
    }
    redis::pipe().atomic().set("queued", random_text(500)).exec_async(&mut third).await.unwrap();
    query::<()>(&mut third, "GET small").await;
    sleep(Duration::from_secs(60)).await;
    query::<()>(&mut third, &format!("SET late {}", random_text(9000))).await;
    let results = session(&mut second).await;
    assert_eq!(keys_of(&results["by-net-bytes"]), ["larger", "large", "queued"]);
    assert_eq!(keys_of(&results["by-cpu-time-us"]).len(), 3);
    assert_eq!(
        [&results["tracking-active"], &results["collection-duration-ms"]],
        [&Value::Int(0), &Value::Int(60_000)]
    );
    query::<()>(&mut third, "HOTKEYS START METRICS 1 NET").await;
    assert_eq!(query::<Value>(&mut first, "HOTKEYS STOP").await, Value::Okay);
    assert_eq!(query::<Value>(&mut second, "HOTKEYS STOP").await, Value::Nil);
    query::<()>(&mut second, "HOTKEYS RESET").await;
    assert_eq!(query::<Value>(&mut third, "HOTKEYS GET").await, Value::Nil);
}

#[tokio::test(start_paused = true)]
async fn users_see_only_keys_that_they_may_read() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let rules = [("admin", "~* +@all"), ("shop", "~shop:* %W~log:* db=0 +@all"), ("sessions", "~* +get")];
    std::fs::write(&users, rules.map(|(name, rules)| format!("user {name} on >secret {rules}\n")).concat())
        .unwrap();
    let mut ring = VirtualRing::with_size(3, 16);
    ring.limits.redis.acl_file = Some(users.path().into());
    ring.start().await;
    let (mut admin, mut shop) = (ring.client(0).await, ring.client(1).await);
    query::<()>(&mut admin, "AUTH admin secret").await;
    query::<()>(&mut shop, "AUTH shop secret").await;
    query::<()>(&mut admin, "HOTKEYS START METRICS 1 NET").await;
    for (database, key) in [(0, "shop:own"), (0, "other"), (0, "log:1"), (3, "shop:elsewhere")] {
        query::<()>(&mut admin, &format!("SELECT {database}")).await;
        repeat(&mut admin, 500, &format!("GET {key}")).await;
    }
    assert_eq!(keys_of(&session(&mut admin).await["by-net-bytes"]).len(), 4);
    assert_eq!(keys_of(&session(&mut shop).await["by-net-bytes"]), ["shop:own"]);
    assert_eq!(top(&ring, 2, "admin:secret").await["keys"].as_array().unwrap().len(), 4);
    assert_eq!(top(&ring, 2, "sessions:secret").await["keys"], json!([]), "the user may not list keys");
    let keys = top(&ring, 2, "shop:secret").await["keys"].take();
    assert_eq!(json!([keys[0]["key"], keys[1]]), json!(["shop:own", null]));
}

#[tokio::test(start_paused = true)]
async fn concurrent_starts_leave_one_session_on_all_nodes() {
    let mut ring = VirtualRing::with_size(3, 16);
    ring.start().await;
    let [mut first, mut second] = [ring.client(0).await, ring.client(1).await];
    ring.network.latency_ms.store(20, std::sync::atomic::Ordering::Relaxed);
    tokio::join!(
        query::<()>(&mut first, "HOTKEYS START METRICS 1 NET COUNT 5"),
        query::<()>(&mut second, "HOTKEYS START METRICS 1 NET COUNT 6"),
    );
    query::<()>(&mut first, "GET longer").await;
    query::<()>(&mut second, "GET short").await;
    assert_eq!(keys_of(&session(&mut first).await["by-net-bytes"]), ["longer", "short"]);
}
