//! Tests of blocking commands, against a server with an in-memory store.
//!
//! `exchange` sends a request and asserts that the next bytes received are the expected ones. With an empty request, it only reads.

use crate::server::{connect, exchange, open_connection};
use annulus_redis::config::Limits;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn blocking_move_runs_no_transaction_while_its_source_is_empty() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"RPUSH there 1\r\n", ":1\r\n").await;
    let transactions_before = server.store.transactions.load(SeqCst);
    exchange(&mut connection, b"BLMOVE here there LEFT LEFT 0.1\r\n", "*-1\r\n").await;
    exchange(&mut connection, b"BRPOPLPUSH here there 0.1\r\n", "*-1\r\n").await;
    assert_eq!(server.store.transactions.load(SeqCst), transactions_before);
    exchange(&mut connection, b"RPUSH here 2\r\nBRPOPLPUSH here there 1\r\n", ":1\r\n$1\r\n2\r\n").await;
}

/// As in Redis 7.2.
#[tokio::test]
async fn xreadgroup_without_entries_creates_its_consumer_with_one_write() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"XGROUP CREATE s g 0 MKSTREAM\r\n", "+OK\r\n").await;
    let transactions_before = server.store.transactions.load(SeqCst);
    exchange(&mut connection, b"XREADGROUP GROUP g waits BLOCK 100 STREAMS s >\r\n", "*-1\r\n").await;
    exchange(&mut connection, b"XREADGROUP GROUP g waits STREAMS s >\r\n", "*-1\r\n").await;
    assert_eq!(server.store.transactions.load(SeqCst) - transactions_before, 1);
    exchange(&mut connection, b"XREADGROUP GROUP g asks STREAMS s >\r\n", "*-1\r\n").await;
    // Both consumers already exist, so each command replies 0.
    let both = b"XGROUP CREATECONSUMER s g waits\r\nXGROUP CREATECONSUMER s g asks\r\n";
    exchange(&mut connection, both, ":0\r\n:0\r\n").await;
}

#[tokio::test]
async fn move_between_slots_succeeds_despite_concurrent_writes() {
    for command in ["RPOPLPUSH jobs done", "BRPOPLPUSH jobs done 5"] {
        let (server, mut connection) = connect(Limits::default()).await;
        exchange(&mut connection, b"RPUSH jobs 1\r\n", ":1\r\n").await;
        server.store.conflicts_left.store(40, SeqCst);
        exchange(&mut connection, format!("{command}\r\n").as_bytes(), "$1\r\n1\r\n").await;
    }
}

#[tokio::test]
async fn blocked_client_can_be_unblocked() {
    let (server, mut blocked) = connect(Limits::default()).await;
    exchange(&mut blocked, b"CLIENT ID\r\n", ":1\r\n").await;
    let blocked_id = 1;
    let client = redis::Client::open(format!("redis://{}", server.address)).unwrap();
    let mut other = open_connection(&client).await;
    for (command, mode, reply) in [
        ("BLPOP a 0", "TIMEOUT", "*-1\r\n"),
        ("BZPOPMIN a 60", "TIMEOUT", "*-1\r\n"),
        ("XREAD BLOCK 0 STREAMS a $", "ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"),
    ] {
        blocked.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        let mut unblock = redis::cmd("CLIENT");
        unblock.arg("UNBLOCK").arg(blocked_id).arg(mode);
        // The client may not be blocked yet.
        let mut unblocked = false;
        for _ in 0..1000 {
            unblocked = unblock.query_async(&mut other).await.unwrap();
            if unblocked {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(unblocked, "{command}");
        exchange(&mut blocked, b"", reply).await;
        assert!(!unblock.query_async::<bool>(&mut other).await.unwrap(), "the client is no longer blocked");
    }
    exchange(&mut blocked, b"PING\r\n", "+PONG\r\n").await;
}

/// A blocked client treats a key that temporarily has another type as empty.
#[tokio::test]
async fn blocked_client_gets_no_error_when_its_key_changes_type() {
    let (server, mut blocked) = connect(Limits::default()).await;
    let client = redis::Client::open(format!("redis://{}", server.address)).unwrap();
    let mut other = open_connection(&client).await;
    for (command, add, reply) in [
        ("BLPOP a 0", "RPUSH a 1", "*2\r\n$1\r\na\r\n$1\r\n1\r\n"),
        ("BZPOPMAX a 0", "ZADD a 1 m", "*3\r\n$1\r\na\r\n$1\r\nm\r\n$1\r\n1\r\n"),
        (
            "XREAD BLOCK 0 STREAMS a $",
            "XADD a 1 f v",
            "*1\r\n*2\r\n$1\r\na\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n",
        ),
    ] {
        blocked.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        for step in ["", "SET a text", "DEL a", add] {
            // Give the blocked client time to check its key. The first, empty step only adds such a delay.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let mut words = step.split_whitespace();
            if let Some(name) = words.next() {
                redis::cmd(name).arg(words.collect::<Vec<_>>()).exec_async(&mut other).await.unwrap();
            }
        }
        exchange(&mut blocked, b"", reply).await;
        redis::cmd("DEL").arg("a").exec_async(&mut other).await.unwrap();
    }
    // In contrast, a `BLMOVE` whose destination has the wrong type gets an error.
    blocked.write_all(b"BLMOVE a text LEFT LEFT 0\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    redis::pipe().set("text", 1).rpush("a", 1).exec_async(&mut other).await.unwrap();
    exchange(&mut blocked, b"", "-WRONGTYPE").await;
}

/// A null reply means a timeout, which client libraries do not expect from a command that blocks forever. If the connection closes
/// without a reply, they retry on another node.
#[tokio::test]
async fn command_blocked_without_timeout_gets_no_reply_at_shutdown() {
    for (timeout, expected) in [("0", "+OK\r\n"), ("60", "+OK\r\n*-1\r\n+PONG\r\n")] {
        let (server, mut blocked) = connect(Limits::default()).await;
        blocked.write_all(format!("SET a 1\r\nBLPOP q {timeout}\r\nPING\r\n").as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        server.shutdown.cancel();
        let mut replies = String::new();
        blocked.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, expected);
    }
}
