//! Commands on collections with many small elements: long replies, and the pages that set operations read.

use super::virtual_time::{VirtualRing, command, query};
use redis::Value;
use redis::aio::MultiplexedConnection;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Sends commands that consist of `start`, followed by one `element` for each number. In each element, the number
/// replaces `#`.
async fn fill(client: &mut MultiplexedConnection, start: &str, element: &str, numbers: Range<usize>) {
    for numbers in Vec::from_iter(numbers).chunks(10_000) {
        let elements = Vec::from_iter(numbers.iter().map(|number| element.replace('#', &number.to_string())));
        query::<()>(client, &format!("{start} {}", elements.join(" "))).await;
    }
}

/// Starts a ring without caches and background work, so that only the command under test affects the counters.
async fn start_ring(nodes: usize, reply_bytes_max: usize) -> VirtualRing {
    let mut ring = VirtualRing::with_size(nodes, 16);
    ring.limits.object_cache_bytes_max = 0;
    ring.limits.gc_interval = Duration::from_secs(3600);
    ring.limits.connection_reply_bytes_max = reply_bytes_max;
    ring.start().await;
    ring
}

/// A read that keeps finding changed pages falls back to a transaction. The test scales down both the reply size
/// limit and the number of elements: the limit is a sixteenth of the default.
#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn long_reply_has_the_same_limit_while_another_client_writes_and_in_a_transaction() {
    const ELEMENTS: usize = 44_000;
    let ring = start_ring(4, 2 << 20).await;
    let mut failures = Vec::new();
    for (name, start, element, write, read) in [
        ("set", "SADD @", "#", "SADD @ new#", "SMEMBERS @"),
        ("list", "RPUSH @", "#", "LSET @ -1 #", "LRANGE @ 0 -1"),
        ("hash", "HSET @", "# #", "HSET @ new# 1", "HKEYS @"),
        ("sorted", "ZADD @", "# #", "ZADD @ 1e9 new#", "ZRANGE @ 0 -1"),
    ] {
        let mut reader = ring.client(ring.outsider(name)).await;
        let mut writer = ring.client(ring.replicas(name)[0]).await;
        fill(&mut writer, &start.replace('@', name), element, 0..ELEMENTS).await;
        let read = read.replace('@', name);
        let count = |reply: redis::RedisResult<Vec<Value>>| reply.map(|elements| elements.len());
        let alone = count(command(&read).query_async(&mut reader).await);
        let in_transaction = redis::pipe().atomic().add_command(command(&read)).query_async(&mut reader).await;
        let in_transaction = count(in_transaction.map(|(elements,)| elements));
        ring.network.latency_ms.store(2, Relaxed);
        let _writing = AbortOnDropHandle::new(tokio::spawn(async move {
            for number in 0..=u64::MAX {
                query::<()>(&mut writer, &write.replace('@', name).replace('#', &number.to_string())).await;
            }
        }));
        let during_writes = count(command(&read).query_async(&mut reader).await);
        ring.network.latency_ms.store(0, Relaxed);
        for (case, count) in [("alone", alone), ("in MULTI", in_transaction), ("during writes", during_writes)] {
            let is_complete = count.as_ref().is_ok_and(|&count| count >= ELEMENTS);
            failures.extend((!is_complete).then(|| format!("{read} {case}: {count:?}")));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    // A script still gets the elements of a reply that has several parts.
    let script = "EVAL return#redis.call('LRANGE',KEYS[1],0,19999) 1 list";
    assert_eq!(query::<usize>(&mut ring.client(0).await, script).await, 20_000);
}

/// Executes a command, and returns its reply and the bytes that the nodes have read from storage for it.
async fn read_bytes(ring: &VirtualRing, client: &mut MultiplexedConnection, line: &str) -> (Value, u64) {
    let total = || ring.engines.iter().map(|engine| engine.read_bytes()).sum::<u64>();
    let before = total();
    (query(client, line).await, total() - before)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: make unit-system"]
async fn intersection_reads_each_page_once_and_stops_at_its_limit() {
    let ring = start_ring(3, 32 << 20).await;
    let mut client = ring.client(0).await;
    fill(&mut client, "SADD set", "#", 0..20_000).await;
    fill(&mut client, "SADD other", "#", 10_000..30_001).await;
    fill(&mut client, "ZADD sorted", "# #", 0..20_000).await;
    fill(&mut client, "SADD one", "#", 0..1).await;
    let (_, set_bytes) = read_bytes(&ring, &mut client, "SMEMBERS set").await;
    let last_is_smallest = format!("SINTERCARD 21 {}one", "set ".repeat(20));
    let mut failures = Vec::new();
    for (line, expected, bytes_max) in [
        ("SINTERCARD 2 set set LIMIT 1", 1, set_bytes / 4),
        ("SINTERCARD 2 set other LIMIT 5", 5, set_bytes / 4),
        ("ZINTERCARD 2 sorted sorted LIMIT 1", 1, set_bytes / 4),
        ("ZINTERCARD 2 sorted set LIMIT 1", 1, set_bytes / 4),
        (&last_is_smallest, 1, set_bytes * 2),
        ("SINTERCARD 2 set other", 10_000, set_bytes * 3),
        ("SINTERCARD 2 set other LIMIT 10001", 10_000, set_bytes * 3),
        ("ZINTERCARD 2 sorted other", 10_000, set_bytes * 4),
        ("ZINTERCARD 2 sorted other LIMIT 3", 3, set_bytes * 8),
        ("ZINTERCARD 3 sorted other missing", 0, set_bytes / 4),
    ] {
        let (reply, bytes) = read_bytes(&ring, &mut client, line).await;
        assert_eq!(reply, Value::Int(expected), "{line}");
        failures.extend((bytes > bytes_max).then(|| format!("{line}: {bytes} bytes")));
    }
    for line in ["SINTER set other", "SDIFF set other"] {
        let (reply, bytes) = read_bytes(&ring, &mut client, line).await;
        assert_eq!(reply.as_sequence().map(<[_]>::len), Some(10_000), "{line}");
        failures.extend((bytes > set_bytes * 3).then(|| format!("{line}: {bytes} bytes")));
    }
    assert!(failures.is_empty(), "one set has {set_bytes} bytes: {failures:#?}");
}
