//! Tests the order of a connection's writes across keys, the programs into which they are merged, and pipelines whose client has
//! disconnected. The server runs on a `MemoryStore`, which counts its transactions.

use crate::memory::MemoryStore;
use crate::server::{TestServer, connect, exchange, serve};
use annulus_redis::config::{CrossSlotTransactions, Limits, PipelineOrder, RedisSettings};
use annulus_redis::store::RequestError;
use dynamo::token::slot;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Repeats a text for the keys 0 to `count` - 1, which replace `KEY`.
fn for_keys(count: usize, text: &str) -> String {
    (0..count).map(|key| text.replace("KEY", &key.to_string())).collect()
}

async fn wait_until_written(server: &TestServer, key: &str) {
    let written = async {
        while server.store.object(key.as_bytes()).is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(20), written).await.is_ok(), "{key} was not written");
}

#[tokio::test]
async fn push_waits_for_earlier_writes_unless_the_order_is_by_key() {
    for (pipeline_order, cross_slot_transactions, is_ordered) in [
        (None, CrossSlotTransactions::Atomic, true),
        (Some(PipelineOrder::Key), CrossSlotTransactions::Atomic, false),
        (None, CrossSlotTransactions::Batch, false),
        (Some(PipelineOrder::Connection), CrossSlotTransactions::Refuse, true),
    ] {
        let redis = RedisSettings { pipeline_order, cross_slot_transactions, ..RedisSettings::default() };
        let (server, mut client) = connect(Limits { redis, ..Limits::default() }).await;
        let (resume, resumed) = oneshot::channel();
        *server.store.paused_slot.lock().unwrap() = Some((slot(b"job"), resumed));
        let pushes = for_keys(5, "LPUSH queue:KEY job\r\n");
        client.write_all(format!("HSET job f 1\r\n{pushes}SET later 1\r\n").as_bytes()).await.unwrap();
        wait_until_written(&server, "later").await;
        assert_eq!(server.store.object(b"queue:0").is_empty(), is_ordered, "{pipeline_order:?}");
        resume.send(()).unwrap();
        exchange(&mut client, b"", &format!("{}+OK\r\n", ":1\r\n".repeat(6))).await;
    }
}

#[tokio::test]
async fn every_write_waits_if_the_order_is_full() {
    let redis = RedisSettings { pipeline_order: Some(PipelineOrder::Full), ..RedisSettings::default() };
    for (write, reply) in [("SET ready 1", "+OK"), ("INCR ready", ":1"), ("HSET ready f 1", ":1")] {
        let (server, mut client) = connect(Limits { redis: redis.clone(), ..Limits::default() }).await;
        let (resume, resumed) = oneshot::channel();
        *server.store.paused_slot.lock().unwrap() = Some((slot(b"job"), resumed));
        exchange(&mut client, format!("PING\r\nHSET job f 1\r\n{write}\r\n").as_bytes(), "+PONG\r\n").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(server.store.object(b"ready").is_empty(), "{write}");
        resume.send(()).unwrap();
        exchange(&mut client, b"", &format!(":1\r\n{reply}\r\n")).await;
    }
    // Deletions cannot run concurrently, so they are merged like other writes.
    let (server, mut client) = connect(Limits { redis, ..Limits::default() }).await;
    exchange(&mut client, for_keys(20, "DEL KEY\r\n").as_bytes(), &":0\r\n".repeat(20)).await;
    assert_eq!(server.store.transactions.load(SeqCst), 1);
}

#[tokio::test]
async fn ordered_writes_share_their_transactions() {
    for (request, reply) in [
        ("SADD KEY m\r\nEXPIRE KEY 60\r\n", ":1\r\n:1\r\n"),
        ("ZADD KEY 1 m\r\nZCARD KEY\r\nLPUSH KEY m\r\nDEL KEY\r\n", ":1\r\n:1\r\nWRONGTYPE:1\r\n"),
        ("MULTI\r\nINCR KEY\r\nSET last KEY\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n+OK\r\n"),
        ("EVAL \"return redis.call('INCR', ARGV[1])\" 1 shared KEY\r\n", ":1\r\n"),
    ] {
        let (server, mut client) = connect(Limits::default()).await;
        server.store.delay_ms.store(5, SeqCst);
        let reply =
            reply.replace("WRONGTYPE", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n");
        exchange(&mut client, for_keys(500, request).as_bytes(), &reply.repeat(500)).await;
        let transactions = server.store.transactions.load(SeqCst);
        assert!(transactions < 50, "{transactions} transactions for 500 times {request}");
    }
}

#[tokio::test]
async fn short_pipelines_are_one_transaction() {
    let exec = "MULTI\r\nHSET hash:KEY f 1\r\nSADD index KEY\r\nEXEC\r\n";
    let committed = "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:1\r\n";
    for (count, request, reply) in
        [(1, "HSET a f 1\r\nEXPIRE a 60\r\n", ":1\r\n:1\r\n"), (20, exec, committed), (2, exec, committed)]
    {
        let (server, mut client) = connect(Limits::default()).await;
        server.store.delay_ms.store(5, SeqCst);
        exchange(&mut client, for_keys(count, request).as_bytes(), &reply.repeat(count)).await;
        assert_eq!(server.store.transactions.load(SeqCst), 1, "{count} times {request}");
    }
}

#[tokio::test]
async fn different_commands_on_one_key_share_a_transaction_and_deletions_need_none() {
    let (server, mut client) = connect(Limits::default()).await;
    exchange(&mut client, b"HSET a f 1\r\nHINCRBY a f 1\r\nEXPIRE a 60\r\n", ":1\r\n:2\r\n:1\r\n").await;
    assert_eq!(server.store.transactions.load(SeqCst), 1);
    server.store.delay_ms.store(5, SeqCst);
    exchange(&mut client, for_keys(500, "DEL KEY\r\n").as_bytes(), &":0\r\n".repeat(500)).await;
    assert_eq!(server.store.transactions.load(SeqCst), 1);
    assert!(server.store.in_flight_peak.load(SeqCst) > 100, "the deletions ran concurrently");
}

#[tokio::test]
async fn merged_command_that_fails_does_not_affect_the_others() {
    let (server, mut client) = connect(Limits::default()).await;
    server.store.read_only_slots.lock().unwrap().insert(slot(b"3"));
    let unavailable = "-CLUSTERDOWN 1 of 2 required replicas responded; missing: demo-2\r\n";
    let expected = format!("{}{unavailable}{}", ":1\r\n".repeat(3), ":1\r\n".repeat(4));
    exchange(&mut client, for_keys(8, "RPUSH KEY x\r\n").as_bytes(), &expected).await;
    exchange(&mut client, b"SETRANGE {large}source 7000000 x\r\n", ":7000001\r\n").await;
    // Together, but not separately, these transactions write more than one may.
    let exec = "MULTI\r\nBITOP OR {large}KEY {large}source\r\nINCR {large}count\r\nEXEC\r\n";
    let reply = |count| format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:7000001\r\n:{count}\r\n");
    exchange(&mut client, for_keys(3, exec).as_bytes(), &String::from_iter((1..=3).map(reply))).await;
}

#[tokio::test]
async fn merged_commands_execute_separately_after_a_slow_failure() {
    let (server, mut client) = connect(Limits::default()).await;
    *server.store.failure.lock().unwrap() = Some(RequestError::Overloaded("a hash slot is locked"));
    client.write_all(for_keys(8, "RPUSH KEY x\r\n").as_bytes()).await.unwrap();
    let mut replies = BufReader::new(client).lines();
    for _ in 0..8 {
        let reply = replies.next_line().await.unwrap().unwrap();
        assert!(reply.contains("a hash slot is locked"), "{reply}");
    }
    assert_eq!(server.store.transactions.load(SeqCst), 1 + 8);
}

#[tokio::test]
async fn merged_commands_with_an_unknown_outcome_are_not_repeated() {
    let (server, mut client) = connect(Limits::default()).await;
    *server.store.failure.lock().unwrap() = Some(RequestError::Uncertain(String::from("lost")));
    exchange(&mut client, for_keys(8, "RPUSH KEY x\r\n").as_bytes(), &"-UNCERTAIN lost\r\n".repeat(8)).await;
    assert_eq!(server.store.transactions.load(SeqCst), 1);
}

#[tokio::test]
async fn script_lists_the_keys_that_the_previous_script_has_created() {
    let (_server, mut client) = connect(Limits::default()).await;
    let script =
        "EVAL \"local n = #redis.call('keys', '*') redis.call('SET', ARGV[1], 1) return n\" 1 shared KEY\r\n";
    exchange(&mut client, for_keys(10, script).as_bytes(), &for_keys(10, ":KEY\r\n")).await;
}

#[tokio::test]
async fn writes_of_a_disconnected_client_are_executed_up_to_a_blocking_command() {
    let (server, mut client) = connect(Limits::default()).await;
    server.store.delay_ms.store(1, SeqCst);
    // More commands than may be in flight, so some are still in the socket when the first reply fails.
    let writes = for_keys(2000, "INCR count\r\nSET KEY 1\r\n");
    let request = format!("PING\r\n{writes}RPUSH jobs job\r\nBLPOP jobs 0\r\nSET behind 1\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    drop(client);
    wait_until_written(&server, "jobs").await;
    while server.front_metrics.connections.load(SeqCst) > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut other = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut other, b"GET count\r\nLLEN jobs\r\nEXISTS behind\r\n", "$4\r\n2000\r\n:1\r\n:0\r\n").await;
}

#[tokio::test]
async fn writes_of_a_client_that_never_reads_are_executed_when_it_times_out() {
    let limits = Limits {
        stalled_client_timeout: Duration::from_millis(500),
        connection_reply_bytes_max: 1 << 20,
        ..Limits::default()
    };
    let server = serve(MemoryStore::new(limits)).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    let request = format!(
        "SETRANGE sparse 100000 x\r\nBITOP OR large sparse\r\n{}SET last 1\r\n",
        "GET large\r\n".repeat(2000)
    );
    client.write_all(request.as_bytes()).await.unwrap();
    wait_until_written(&server, "last").await;
}
