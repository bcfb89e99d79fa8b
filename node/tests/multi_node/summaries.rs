//! Reads of large objects through a node that is not a replica. One replica executes the command, and another confirms its copy.

use super::cluster::with_value;
use super::virtual_time::{START_MS, VirtualRing, command, query, random_text};
use dynamo::object::Object;
use redis::{RedisResult, Value};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

const KEY: &str = "key";

#[tokio::test(start_paused = true)]
async fn reads_return_the_newest_copy_whichever_replica_is_stale() {
    let text = random_text(2000);
    let old = with_value(&Object::default(), 1, START_MS - 2, format!("old{text}").as_bytes());
    let new = with_value(&old, 1, START_MS - 1, format!("new{text}").as_bytes());
    for (stale, copy) in [(0, Some(&old)), (1, Some(&old)), (0, None), (1, None)] {
        for line in ["GET key", "GETRANGE key 0 2", "MGET key {key}absent"] {
            let mut ring = VirtualRing::with_size(4, 16);
            for (rank, node) in ring.replicas(KEY).into_iter().enumerate() {
                let copy = if rank == stale { copy } else { Some(&new) };
                copy.into_iter().for_each(|copy| ring.preload_on(node, KEY, copy));
            }
            ring.start().await;
            let reply: Vec<Option<String>> = query(&mut ring.client(ring.outsider(KEY)).await, line).await;
            assert!(reply[0].as_ref().is_some_and(|value| value.starts_with("new")), "{line}, replica {stale}");
            ring.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replies_equal_those_of_a_replica() {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.start().await;
    let text = random_text(2000);
    let mut writer = ring.client(0).await;
    for line in [&format!("ZADD key 1.5 a 2 {text}"), "SELECT 1", &format!("HSET key a {text} b 2")] {
        query::<()>(&mut writer, line).await;
    }
    let lines = [
        "ZSCORE key a",
        "ZRANGE key 0 0 WITHSCORES",
        "ZSCORE key",
        "HGET key b",
        "HGET key c",
        "HGETALL key",
        "TYPE key",
    ];
    // A key's database is not part of its hash slot.
    let nodes = [ring.replicas(KEY)[0], ring.outsider(KEY)];
    for (protocol, database) in [(2, 0), (3, 0), (2, 1), (3, 1)] {
        let mut replies = [const { Vec::new() }; 2];
        for (node, replies) in nodes.into_iter().zip(&mut replies) {
            let mut socket = ring.socket(node);
            let request = format!("HELLO {protocol}\r\nSELECT {database}\r\n{}\r\nQUIT\r\n", lines.join("\r\n"));
            socket.write_all(request.as_bytes()).await.unwrap();
            socket.read_to_end(replies).await.unwrap();
        }
        let [local, remote] =
            replies.map(|bytes| String::from_utf8(bytes).unwrap().split_once("+OK").unwrap().1.to_owned());
        assert!(local.contains("WRONGTYPE") && local.contains(["1.5", &text][database]), "{local}");
        assert_eq!(local, remote);
    }
}

/// A small object can stand for a long string. The replica declines such commands, and the client's node executes them.
#[tokio::test(start_paused = true)]
async fn large_replies_and_long_commands_succeed() {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.start().await;
    let (mut replica, mut outsider) =
        (ring.client(ring.replicas(KEY)[0]).await, ring.client(ring.outsider(KEY)).await);
    query::<()>(&mut replica, "SETBIT key 160000000 1").await;
    assert_eq!(query::<Vec<u8>>(&mut outsider, "GETRANGE key 0 999999").await, vec![0; 1_000_000]);
    assert_eq!(
        query::<String>(&mut outsider, "DIGEST key").await,
        query::<String>(&mut replica, "DIGEST key").await
    );
}

#[tokio::test(start_paused = true)]
async fn expired_and_flushed_keys_are_absent() {
    let mut ring = VirtualRing::with_size(4, 16);
    ring.start().await;
    let mut client = ring.client(ring.outsider(KEY)).await;
    for line in ["PEXPIRE key 50", "FLUSHDB"] {
        query::<()>(&mut client, &format!("SET key {}", random_text(2000))).await;
        assert_eq!(query::<usize>(&mut client, "STRLEN key").await, 2000);
        query::<()>(&mut client, line).await;
        sleep(Duration::from_millis(60)).await;
        assert_eq!(query::<usize>(&mut client, "STRLEN key").await, 0, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_through_one_node_agree_on_expiry_whatever_the_clock_of_the_executing_replica() {
    for offset_ms in [200, -200] {
        let mut ring = VirtualRing::with_size(4, 16);
        ring.clock_offsets_ms[ring.replicas(KEY)[0]].store(offset_ms, Relaxed);
        ring.start().await;
        let mut client = ring.client(ring.outsider(KEY)).await;
        query::<()>(&mut client, &format!("SET key {} PX 1000", random_text(400))).await;
        for (delay_ms, expected) in [(900, true), (200, false)] {
            sleep(Duration::from_millis(delay_ms)).await;
            let exists: bool = query(&mut client, "EXISTS key").await;
            let value: Option<String> = query(&mut client, "GET key").await;
            assert_eq!([exists, value.is_some()], [expected; 2], "the clock is {offset_ms} ms ahead");
        }
        ring.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn another_replica_returns_the_object_if_the_executing_one_stalls() {
    for stalled in 0..2 {
        let mut ring = VirtualRing::with_size(4, 16);
        ring.start().await;
        let mut client = ring.client(ring.outsider(KEY)).await;
        query::<()>(&mut client, &format!("HSET key a {} b 2", random_text(2000))).await;
        sleep(Duration::from_millis(20)).await;
        ring.isolated.send_replace(Some(ring.replicas(KEY)[stalled]));
        let reply: RedisResult<Value> =
            timeout(Duration::from_millis(250), command("HSTRLEN key a").query_async(&mut client)).await.unwrap();
        assert_eq!(reply, Ok(Value::Int(2000)));
        ring.isolated.send_replace(None);
        ring.stop().await;
    }
}
