//! Pipelines execute as concurrently as possible, but take effect in order. Also tests how connections close.
//!
//! The server under test runs on a `MemoryStore`, whose reads and writes each take `delay_ms`. `exchange` sends raw bytes, and
//! asserts that the expected bytes are received next.

use crate::memory::MemoryStore;
use crate::server::{connect, exchange, open_connection, serve};
use annulus_redis::config::Limits;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test]
async fn commands_on_different_keys_run_concurrently_and_reply_in_order() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(50, SeqCst);
    let request: String = (0..500).map(|key| format!("SET key{key} {key}\r\n")).collect();
    exchange(&mut connection, request.as_bytes(), &"+OK\r\n".repeat(500)).await;
    assert!(server.store.in_flight_peak.load(SeqCst) > 100, "the commands ran concurrently");
    let request: String = (0..500).map(|key| format!("GET key{key}\r\n")).collect();
    let expected: String = (0..500).map(|key| format!("${}\r\n{key}\r\n", key.to_string().len())).collect();
    exchange(&mut connection, request.as_bytes(), &expected).await;
}

#[tokio::test]
async fn commands_on_one_key_take_effect_in_their_order() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(1, SeqCst);
    let (mut request, mut expected) = (String::new(), String::new());
    for round in 100..200 {
        request +=
            &format!("SET a {round}\r\nGET a\r\nGET a\r\nMSET b {round} a x\r\nMGET a b\r\nDEL a\r\nGET a\r\n");
        expected += &format!(
            "+OK\r\n$3\r\n{round}\r\n$3\r\n{round}\r\n+OK\r\n*2\r\n$1\r\nx\r\n$3\r\n{round}\r\n:1\r\n$-1\r\n"
        );
    }
    exchange(&mut connection, request.as_bytes(), &expected).await;
}

/// With `immediate_reads`, the store answers a `GET` without the delay. Such a read waits only for earlier commands on its own key.
#[tokio::test]
async fn immediate_reads_wait_for_earlier_commands_on_their_key() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SET b 1\r\nSADD set x\r\n", "+OK\r\n:1\r\n").await;
    // This delay exceeds the timeout of `exchange`, so the test fails unless the next two reads are immediate.
    server.store.delay_ms.store(60_000, SeqCst);
    server.store.immediate_reads.store(true, SeqCst);
    exchange(&mut connection, b"GET b\r\nGET none\r\n", "$1\r\n1\r\n$-1\r\n").await;
    server.store.delay_ms.store(100, SeqCst);
    let request = b"SET a 1\r\nGET b\r\nGET a\r\nSET a 2\r\nGET a\r\nSET b 2\r\nGET set\r\nMULTI\r\nGET b\r\nEXEC\r\nGET b\r\n";
    let wrong_type = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    let transaction = "+OK\r\n+QUEUED\r\n*1\r\n$1\r\n2\r\n$1\r\n2\r\n";
    let expected = format!("+OK\r\n$1\r\n1\r\n$1\r\n1\r\n+OK\r\n$1\r\n2\r\n+OK\r\n{wrong_type}{transaction}");
    exchange(&mut connection, request, &expected).await;
}

/// A common pipeline: thousands of writes, each followed by another command on the same key.
#[tokio::test]
async fn command_waiting_for_its_key_does_not_delay_other_keys() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(50, SeqCst);
    let request: String = (100..400).map(|key| format!("SET {key} {key}\r\nGET {key}\r\n")).collect();
    let expected: String = (100..400).map(|key| format!("+OK\r\n$3\r\n{key}\r\n")).collect();
    exchange(&mut connection, request.as_bytes(), &expected).await;
    assert!(server.store.in_flight_peak.load(SeqCst) > 100, "the commands ran concurrently");
    // Many commands on one key: each waits for the previous one.
    server.store.delay_ms.store(0, SeqCst);
    let request: String = (0..2000).map(|number| format!("SET a {number}\r\nSTRLEN a\r\n")).collect();
    let expected: String =
        (0..2000).map(|number: u32| format!("+OK\r\n:{}\r\n", number.to_string().len())).collect();
    exchange(&mut connection, request.as_bytes(), &expected).await;
}

/// A pipeline that fills a queue or a log. Without batching, each command would take a round trip between nodes.
#[tokio::test]
async fn pipelined_changes_to_one_key_are_batched_in_order() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(5, SeqCst);
    let request: String = (0..900).map(|item| format!("RPUSH list {item}\r\n")).collect();
    let expected: String = (1..=900).map(|length| format!(":{length}\r\n")).collect();
    exchange(&mut connection, request.as_bytes(), &expected).await;
    let transactions = server.store.transactions.load(SeqCst);
    assert!(transactions < 20, "{transactions} transactions for 900 elements");
    let request = "INCR a\r\nINCR a\r\nINCR a\r\nAPPEND a x\r\nINCR a\r\nINCR a\r\nGET a\r\n";
    let error = "-ERR value is not an integer or out of range\r\n";
    exchange(&mut connection, request.as_bytes(), &format!(":1\r\n:2\r\n:3\r\n:2\r\n{error}{error}$2\r\n3x\r\n"))
        .await;
}

/// The first WATCH is still in flight when the client sends UNWATCH.
#[tokio::test]
async fn cancelled_watch_does_not_affect_the_next_one() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(20, SeqCst);
    let request = b"WATCH a\r\nSET a 1\r\nUNWATCH\r\nWATCH a\r\nMULTI\r\nGET a\r\nEXEC\r\n";
    exchange(&mut connection, request, "+OK\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\n1\r\n").await;
}

#[tokio::test]
async fn dbsize_sees_earlier_writes_of_its_connection() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(20, SeqCst);
    exchange(
        &mut connection,
        b"SET a 1\r\nSET b 1\r\nDBSIZE\r\nSET c 1\r\nDBSIZE\r\n",
        "+OK\r\n+OK\r\n:2\r\n+OK\r\n:3\r\n",
    )
    .await;
}

#[tokio::test]
async fn client_that_does_not_read_replies_gets_backpressure() {
    let limits = Limits { connection_reply_bytes_max: 1 << 20, ..Limits::default() };
    let server = serve(MemoryStore::new(limits)).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let value = "x".repeat(100_000);
    exchange(
        &mut connection,
        format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$100000\r\n{value}\r\n").as_bytes(),
        "+OK\r\n",
    )
    .await;
    // Request 100,000 replies of 100 kB each, and read none of them.
    let request = "GET a\r\n".repeat(100_000);
    let (mut reader, mut writer) = connection.into_split();
    let writing = tokio::spawn(async move {
        writer.write_all(request.as_bytes()).await.unwrap();
        writer
    });
    tokio::time::sleep(Duration::from_millis(300)).await;
    let text = server.metrics();
    let line =
        text.lines().find(|line| line.contains("duration_seconds_count{interface=\"resp\",operation=\"get\"}"));
    let executed: u64 = line.unwrap().rsplit(' ').next().unwrap().parse().unwrap();
    assert!(executed < 3000, "{executed} commands were executed although no reply was read");
    // Execution resumes as soon as the client reads replies.
    let mut buffer = vec![0; 1 << 20];
    let mut bytes_left = 5000 * (value.len() + "$100000\r\n\r\n".len());
    while bytes_left > 0 {
        bytes_left = bytes_left.saturating_sub(reader.read(&mut buffer).await.unwrap());
    }
    drop((reader, writing));
}

/// Sends pairs of `SET` and `GET` with values of 10 kB, without reading any reply. Returns whether all pairs could be
/// written to the socket.
async fn send_without_reading(connection: &mut TcpStream, pairs: usize) -> bool {
    let value = "x".repeat(10_000);
    let mut sent = Ok(());
    for number in 0..pairs {
        let key = format!("{number:06}");
        let pair =
            format!("*3\r\n$3\r\nSET\r\n$6\r\n{key}\r\n$10000\r\n{value}\r\n*2\r\n$3\r\nGET\r\n$6\r\n{key}\r\n");
        sent = sent.and(connection.write_all(pair.as_bytes()).await);
    }
    sent.is_ok()
}

/// Many client libraries send pipelines this way. The unread replies stop the execution of commands long before the last request,
/// so the server must keep reading requests that it cannot execute yet.
#[tokio::test]
async fn a_client_may_send_a_whole_pipeline_before_it_reads() {
    const PAIRS: usize = 3000;
    let (server, mut connection) = connect(Limits::default()).await;
    let sent = tokio::time::timeout(Duration::from_secs(60), send_without_reading(&mut connection, PAIRS)).await;
    assert_eq!(sent, Ok(true), "the server stopped reading");
    exchange(&mut connection, b"PING\r\n", &format!("+OK\r\n$10000\r\n{}\r\n", "x".repeat(10_000)).repeat(PAIRS))
        .await;
    exchange(&mut connection, b"", "+PONG\r\n").await;
    let started = Instant::now();
    // The server then frees the connection's buffers.
    while server.held_bytes() > 1 << 20 {
        assert!(started.elapsed() < Duration::from_secs(10), "{} bytes are still held", server.held_bytes());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn pipeline_that_exceeds_memory_closes_only_its_own_connection() {
    let (server, mut other) = connect(Limits { client_bytes_max: 16 << 20, ..Limits::default() }).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let sent = tokio::time::timeout(Duration::from_secs(30), send_without_reading(&mut connection, 5000)).await;
    assert_eq!(sent, Ok(false), "the connection is closed promptly");
    exchange(&mut other, b"SET a 1\r\nGET a\r\n", "+OK\r\n$1\r\n1\r\n").await;
    assert!(server.metrics().contains("annulus_connections_stalled_total 1\n"));
}

#[tokio::test]
async fn received_requests_are_answered_at_shutdown() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut idle, b"PING\r\n", "+PONG\r\n").await;
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
    server.store.delay_ms.store(200, SeqCst);
    connection.write_all(b"SET a 1\r\nSET a 2\r\nGET a\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    server.shutdown.cancel();
    exchange(&mut connection, b"", "+OK\r\n+OK\r\n$1\r\n2\r\n").await;
    assert_eq!(connection.read(&mut [0; 8]).await.unwrap(), 0, "the connection is closed after the replies");
    assert_eq!(idle.read(&mut [0; 8]).await.unwrap(), 0, "idle connections are closed too");
    tokio::time::timeout(Duration::from_secs(5), server.task).await.unwrap().unwrap();
    assert!(TcpStream::connect(server.address).await.is_err(), "the listener is closed");
}

/// At shutdown, the server waits briefly for one more request, and closes the connection right after the reply. Clients detect a
/// closed connection before they reuse it, but get an error if it closes while a request is in transit.
#[tokio::test]
async fn connections_close_after_a_reply_at_shutdown() {
    let (server, mut client) = connect(Limits::default()).await;
    exchange(&mut client, b"PING\r\n", "+PONG\r\n").await;
    server.shutdown.cancel();
    // Yield so that the server, which runs on this thread, starts shutting down. Do not sleep, because the server could
    // stop waiting for the next request in the meantime.
    tokio::task::yield_now().await;
    exchange(&mut client, b"PING\r\n", "+PONG\r\n").await;
    assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
    tokio::time::timeout(Duration::from_secs(5), server.task).await.unwrap().unwrap();
}

/// Closing a socket with unread input resets the connection, which loses replies that are in transit.
#[tokio::test]
async fn last_replies_arrive_even_if_the_client_keeps_sending() {
    let (server, mut first) = connect(Limits::default()).await;
    let value = "x".repeat(1 << 20);
    let stored = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{value}\r\n");
    exchange(&mut first, stored.as_bytes(), "+OK\r\n").await;
    drop(first);
    server.store.delay_ms.store(100, SeqCst);
    // The first connection is closed by `QUIT`, and the second by a shutdown.
    for (request, last_reply) in [("GET a\r\nQUIT\r\n", "+OK\r\n"), ("GET a\r\n", "")] {
        // Use a small receive buffer, so that most of the reply is still unsent when the server closes the connection.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        let mut client = socket.connect(server.address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        if last_reply.is_empty() {
            server.shutdown.cancel();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        client.write_all(&b"PING\r\n".repeat(1000)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies.len(), value.len() + "$1048576\r\n\r\n".len() + last_reply.len());
        assert!(replies.ends_with(&format!("x\r\n{last_reply}")));
    }
    tokio::time::timeout(Duration::from_secs(2), server.task).await.unwrap().unwrap();
}

#[tokio::test]
async fn half_closed_connection_gets_its_replies() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(50, SeqCst);
    connection.write_all(b"SET a 1\r\nGET a\r\n").await.unwrap();
    connection.shutdown().await.unwrap();
    let mut replies = String::new();
    connection.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, "+OK\r\n$1\r\n1\r\n");
}

/// A job queue's script stores a message in a hash, and then pushes the message's name to a list in another hash slot. A client
/// that pops the name must find the message, regardless of which of the two slots has the lower number.
#[tokio::test]
async fn cross_slot_script_writes_become_visible_in_order() {
    const PUT: &str = "redis.call('hset', KEYS[1], ARGV[1], 1) redis.call('rpush', KEYS[2], ARGV[1])";
    const TAKE: &str =
        "local name = redis.call('lpop', KEYS[2]) return {name, name and redis.call('hget', KEYS[1], name)}";
    // `MemoryStore` has no slot locks, so a script retries after each conflict, and fails after 32 attempts. With fewer than 32
    // messages, no script can have that many conflicts.
    const MESSAGES: usize = 25;
    let server = serve(MemoryStore::new(Limits::default())).await;
    server.store.delay_ms.store(2, SeqCst);
    let client = redis::Client::open(format!("redis://{}", server.address)).unwrap();
    for (hash_key, list_key) in [("a", "b"), ("c", "d"), ("f", "e"), ("h", "g")] {
        let script = |text: &str| {
            let mut command = redis::cmd("EVAL");
            command.arg(text).arg(2).arg(hash_key).arg(list_key);
            command
        };
        let mut connection = open_connection(&client).await;
        let put = async {
            for number in 0..MESSAGES {
                script(PUT).arg(number).exec_async(&mut connection).await.unwrap();
            }
        };
        let mut connection = open_connection(&client).await;
        let take = async {
            let mut taken = 0;
            while taken < MESSAGES {
                let found: Vec<Option<i64>> = script(TAKE).query_async(&mut connection).await.unwrap();
                if let [Some(name), message] = found[..] {
                    assert_eq!(message, Some(1), "{name}, which was listed in {list_key}");
                    taken += 1;
                }
            }
        };
        tokio::join!(put, take);
    }
}
