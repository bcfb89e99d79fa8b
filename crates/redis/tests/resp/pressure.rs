//! Memory pressure: the clients that hold the most memory are slowed down or *evicted* (disconnected), and the rest are served.
//!
//! All connections share one limit, `client_bytes_max`, and `server.held_bytes()` is their total usage. `connect` starts a server
//! on an in-memory store, and returns it with one connection. `exchange` sends a request, and asserts the next bytes received.

use crate::server::{TestServer, connect, exchange, is_closed};
use annulus_redis::config::Limits;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};

const MIB: usize = 1 << 20;

/// Returns a RESP bulk string of this many bytes.
fn bulk(bytes: usize) -> String {
    format!("${bytes}\r\n{}\r\n", "x".repeat(bytes))
}

fn command_with_value(command: &str, key: &str, bytes: usize) -> String {
    format!("*3\r\n${}\r\n{command}\r\n${}\r\n{key}\r\n{}", command.len(), key.len(), bulk(bytes))
}

/// A server with the keys `small` and `large` (1 MiB), and a well-behaved client that has read both.
async fn start_server(client_bytes_max: usize) -> (TestServer, TcpStream) {
    // A long timeout, so that a read that waits for memory does not fail on a busy machine.
    let request_timeout = Duration::from_secs(300);
    let (server, mut client) = connect(Limits { client_bytes_max, request_timeout, ..Limits::default() }).await;
    exchange(&mut client, b"SET small 1\r\nGET small\r\n", "+OK\r\n$1\r\n1\r\n").await;
    exchange(&mut client, command_with_value("SET", "large", MIB).as_bytes(), "+OK\r\n").await;
    assert_served(&mut client).await;
    (server, client)
}

/// Asserts that the client can read the keys `large` and `small`.
async fn assert_served(client: &mut TcpStream) {
    exchange(client, b"GET large\r\n", &bulk(MIB)).await;
    exchange(client, b"GET large\r\nGET small\r\n", &format!("{}$1\r\n1\r\n", bulk(MIB))).await;
}

/// A connection with a small receive buffer, so that unread replies stay in the server.
async fn slow_client(server: &TestServer) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 << 10).unwrap();
    socket.connect(server.address).await.unwrap()
}

/// Reads replies of one line each. Returns fewer than `count` if the connection is closed.
async fn read_lines(client: &mut TcpStream, count: usize) -> Vec<String> {
    let (mut reader, mut lines) = (BufReader::new(client).lines(), Vec::new());
    while lines.len() < count
        && let Ok(Some(line)) = reader.next_line().await
    {
        lines.push(line);
    }
    lines
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap();
}

#[tokio::test]
async fn pipeline_of_large_reads_stays_within_the_limit_after_small_replies() {
    const CLIENT_BYTES_MAX: usize = 80 * MIB;
    let script = "EVAL \"return redis.call('get', KEYS[1])\" 1 large\r\n";
    for (small_request, small_reply, times, large_request) in [
        ("GET small\r\n", "$1\r\n1\r\n", 1, "GET large\r\n"),
        ("GETRANGE small a b\r\n", "-ERR value is not an integer or out of range\r\n", 1, "GET large\r\n"),
        ("GET small\r\n", "$1\r\n1\r\n", 1000, "GET large\r\n"),
        ("GET small\r\n", "$1\r\n1\r\n", 1, script),
        ("GET small\r\n", "$1\r\n1\r\n", 1, "MULTI\r\nGET large\r\nEXEC\r\n"),
    ] {
        let (server, mut other) = start_server(CLIENT_BYTES_MAX).await;
        let mut slow = slow_client(&server).await;
        exchange(&mut slow, small_request.repeat(times).as_bytes(), &small_reply.repeat(times)).await;
        // Delay each read, as if the key were on another node. A command then starts before the size of the previous reply is known.
        server.store.delay_ms.store(1, SeqCst);
        slow.write_all(large_request.repeat(300).as_bytes()).await.unwrap();
        for _ in 0..60 {
            slow.read_exact(&mut [0; 16 << 10]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(2)).await;
            let held = server.held_bytes();
            assert!(
                held <= CLIENT_BYTES_MAX + 2 * MIB,
                "{} MiB for {large_request:?} after {times} × {small_request:?}",
                held / MIB
            );
        }
        assert_served(&mut other).await;
    }
}

#[tokio::test]
async fn clients_that_never_read_are_disconnected_when_others_need_memory() {
    let (server, mut other) = start_server(8 * MIB).await;
    let mut stalled = Vec::new();
    for _ in 0..12 {
        let mut client = slow_client(&server).await;
        client.write_all(&b"GET large\r\n".repeat(100)).await.unwrap();
        stalled.push(client);
    }
    // Give the unread replies time to fill the socket buffers, and then the server's memory for clients.
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_served(&mut other).await;
    // `audit.stalled` counts the connections that the server has evicted or timed out.
    wait_until(|| server.front_metrics.audit.stalled.load(SeqCst) > 0).await;
    assert_served(&mut other).await;
}

#[tokio::test]
async fn a_slow_reader_keeps_its_connection_while_there_is_memory() {
    let (server, mut other) = start_server(8 * MIB).await;
    let mut slow = slow_client(&server).await;
    slow.write_all(format!("MGET{}\r\n", " large".repeat(9)).as_bytes()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    exchange(&mut other, b"SET a 1\r\n", "+OK\r\n").await;
    let mut reply = vec![0; 4 + 9 * bulk(MIB).len()];
    slow.read_exact(&mut reply).await.unwrap();
}

#[tokio::test]
async fn open_transactions_stay_within_the_limit_and_are_evicted() {
    const CLIENT_BYTES_MAX: usize = 16 * MIB;
    let inline = format!("SET a {}\r\n", "x".repeat(15_000));
    for queued in [command_with_value("SET", "a", 15_000), inline] {
        let (server, mut other) = start_server(CLIENT_BYTES_MAX).await;
        let mut idle = Vec::new();
        for _ in 0..8 {
            let mut client = TcpStream::connect(server.address).await.unwrap();
            // Ignore a write error: on a busy machine, the client may be evicted while it sends.
            let _ = client.write_all(format!("MULTI\r\n{}", queued.repeat(250)).as_bytes()).await;
            read_lines(&mut client, 251).await;
            assert!(server.held_bytes() <= CLIENT_BYTES_MAX, "{} MiB", server.held_bytes() / MIB);
            idle.push(client);
        }
        assert_served(&mut other).await;
        // The idle clients can be evicted only after `client_eviction_delay`, which is 500 ms by default.
        tokio::time::sleep(Duration::from_millis(600)).await;
        exchange(&mut other, command_with_value("SET", "b", 6 * MIB).as_bytes(), "+OK\r\n").await;
    }
}

#[tokio::test]
async fn an_idle_transaction_times_out_if_it_is_large() {
    let limits = Limits { stalled_client_timeout: Duration::from_secs(1), ..Limits::default() };
    let (server, mut small) = connect(limits).await;
    exchange(&mut small, b"MULTI\r\nSET a 1\r\n", "+OK\r\n+QUEUED\r\n").await;
    let mut large = TcpStream::connect(server.address).await.unwrap();
    let request = format!("MULTI\r\n{}", command_with_value("SET", "a", 100_000));
    exchange(&mut large, request.as_bytes(), "+OK\r\n+QUEUED\r\n").await;
    assert!(is_closed(&mut large).await);
    exchange(&mut small, b"EXEC\r\n", "*1\r\n+OK\r\n").await;
}

#[tokio::test]
async fn subscribers_that_never_read_are_evicted() {
    let (server, mut other) = start_server(8 * MIB).await;
    let mut subscriber = slow_client(&server).await;
    exchange(&mut subscriber, b"SUBSCRIBE c\r\n", "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
    let message = command_with_value("PUBLISH", "c", 10_000);
    other.write_all(message.repeat(2000).as_bytes()).await.unwrap();
    assert!(read_lines(&mut other, 2000).await.iter().all(|line| line.starts_with(':')));
    assert_served(&mut other).await;
    assert!(is_closed(&mut subscriber).await);
}

#[tokio::test]
async fn blocked_clients_with_large_requests_are_evicted() {
    let (server, mut other) = start_server(8 * MIB).await;
    let mut blocked = TcpStream::connect(server.address).await.unwrap();
    let request = format!("*202\r\n$5\r\nBLPOP\r\n{}$1\r\n0\r\n", bulk(50_000).repeat(200));
    blocked.write_all(request.as_bytes()).await.unwrap();
    wait_until(|| server.held_bytes() > 10_000_000).await;
    assert_served(&mut other).await;
    assert!(is_closed(&mut blocked).await);
}

#[tokio::test]
async fn subscriptions_are_counted_and_limited() {
    let limits = Limits { client_bytes_max: 4 * MIB, ..Limits::default() };
    let (server, mut client) = connect(limits).await;
    let name = "x".repeat(10_000);
    let request: String = (0..200).map(|number| format!("SUBSCRIBE {name}{number}\r\n")).collect();
    let (reader, mut writer) = client.split();
    let first_error = async {
        let mut lines = BufReader::new(reader).lines();
        // Each confirmation of a subscription has 6 lines.
        for _ in 0..200 * 6 {
            let line = lines.next_line().await.unwrap().unwrap();
            if line.starts_with('-') {
                return Some(line);
            }
        }
        None
    };
    let (error, written) = tokio::join!(first_error, writer.write_all(request.as_bytes()));
    written.unwrap();
    assert!(error.unwrap().starts_with("-ERR too many subscriptions"));
    // A connection's subscriptions may use a quarter of the limit, which is 1 MiB here.
    assert!(server.held_bytes() > MIB * 9 / 10, "{} bytes", server.held_bytes());
}

/// A connection whose subscriptions take 1.5 MB.
async fn large_subscriber(server: &TestServer) -> TcpStream {
    let (mut subscriber, name) = (TcpStream::connect(server.address).await.unwrap(), "x".repeat(10_000));
    for number in 0..150 {
        subscriber.write_all(format!("SUBSCRIBE {name}{number}\r\n").as_bytes()).await.unwrap();
        assert_eq!(read_lines(&mut subscriber, 6).await.len(), 6);
    }
    subscriber
}

#[tokio::test]
async fn clients_that_never_read_are_evicted_before_a_larger_idle_subscriber() {
    let (server, mut other) = start_server(8 * MIB).await;
    let (mut subscriber, mut stalled) = (large_subscriber(&server).await, Vec::new());
    for _ in 0..12 {
        let mut client = slow_client(&server).await;
        client.write_all(&b"GET large\r\n".repeat(100)).await.unwrap();
        stalled.push(client);
    }
    wait_until(|| server.front_metrics.audit.stalled.load(SeqCst) > 0).await;
    assert_served(&mut other).await;
    exchange(&mut subscriber, b"PING\r\n", "*2\r\n$4\r\npong\r\n$0\r\n\r\n").await;
}

#[tokio::test]
async fn subscriptions_beyond_a_quarter_of_the_memory_are_evicted() {
    let (server, mut other) = start_server(8 * MIB).await;
    let mut subscribers = Vec::new();
    for _ in 0..4 {
        subscribers.push(large_subscriber(&server).await);
    }
    assert_served(&mut other).await;
    // Only one of the four subscribers fits in a quarter of the limit.
    wait_until(|| server.front_metrics.audit.stalled.load(SeqCst) == 3).await;
}

/// Fills the client memory of a server with unread replies. Returns the server, a well-behaved client that has already read the
/// key `page` (100 KB), and the clients that do not read.
async fn full_server(client_eviction_delay: Duration) -> (TestServer, TcpStream, Vec<TcpStream>) {
    let limits = Limits { client_bytes_max: 64 * MIB, client_eviction_delay, ..Limits::default() };
    let (server, mut client) = connect(limits).await;
    let writes = command_with_value("SET", "large", MIB) + &command_with_value("SET", "page", 100_000);
    exchange(&mut client, writes.as_bytes(), "+OK\r\n+OK\r\n").await;
    exchange(&mut client, b"GET page\r\n", &bulk(100_000)).await;
    let mut slow = Vec::new();
    for _ in 0..3 {
        let mut client = slow_client(&server).await;
        exchange(&mut client, b"GET none\r\n", "$-1\r\n").await;
        slow.push(client);
    }
    for client in &mut slow {
        client.write_all(format!("MGET{}\r\n", " large".repeat(28)).as_bytes()).await.unwrap();
    }
    wait_until(|| server.held_bytes() > 64 * MIB).await;
    (server, client, slow)
}

/// Even when the memory is full, each connection may use a small, equal share of the limit for one reply.
#[tokio::test]
async fn replies_within_an_equal_share_do_not_wait_for_an_eviction() {
    let (_server, mut client, _slow) = full_server(Duration::from_secs(3600)).await;
    exchange(&mut client, b"GET page\r\nGET page\r\n", &bulk(100_000).repeat(2)).await;
}

/// The long eviction delay simulates a busy node, which can take more than a second to detect a stalled client.
#[tokio::test]
async fn a_large_read_waits_until_stalled_clients_are_evicted() {
    let (server, _client, _slow) = full_server(Duration::from_millis(1500)).await;
    let mut new = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut new, b"GET large\r\n", &bulk(MIB)).await;
}

/// Eleven readers request 352 MiB in total, about twelve times the limit. The limit is that of a node with 256 MiB of memory.
#[tokio::test]
async fn fast_readers_of_the_largest_values_take_turns() {
    // Use long delays, so that a reader that only looks stalled on a busy machine is neither evicted nor timed out.
    let long = Duration::from_secs(300);
    let limits = Limits {
        client_bytes_max: 29 * MIB,
        client_eviction_delay: long,
        request_timeout: long,
        ..Limits::default()
    };
    let (server, mut first) = connect(limits).await;
    exchange(&mut first, command_with_value("SET", "largest", 8 * MIB).as_bytes(), "+OK\r\n").await;
    exchange(&mut first, b"GET largest\r\n", &bulk(8 * MIB)).await;
    server.store.delay_ms.store(1, SeqCst);
    let reply_bytes = 4 * bulk(8 * MIB).len() as u64;
    let read = async |_| {
        let mut client = TcpStream::connect(server.address).await.unwrap();
        client.write_all(&b"GET largest\r\n".repeat(4)).await.unwrap();
        tokio::io::copy(&mut client.take(reply_bytes), &mut tokio::io::sink()).await.unwrap()
    };
    assert_eq!(futures::future::join_all((0..11).map(read)).await, [reply_bytes; 11]);
}

/// If transactions waited for memory instead of aborting, each could hold a part of the memory, and they would deadlock.
#[tokio::test]
async fn concurrent_transactions_beyond_the_limit_are_aborted_and_the_others_commit() {
    let limits = Limits {
        client_bytes_max: 8 * MIB,
        client_eviction_delay: Duration::from_secs(300),
        request_timeout: Duration::from_secs(300),
        ..Limits::default()
    };
    let (server, mut observer) = connect(limits).await;
    exchange(&mut observer, b"STRLEN 0\r\n", ":0\r\n").await;
    let mut clients = Vec::new();
    for _ in 0..8 {
        let mut client = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut client, b"MULTI\r\n", "+OK\r\n").await;
        clients.push(client);
    }
    for _ in 0..100 {
        for (key, client) in clients.iter_mut().enumerate() {
            client.write_all(command_with_value("APPEND", &key.to_string(), 15_000).as_bytes()).await.unwrap();
            let reply = read_lines(client, 1).await.remove(0);
            assert!(reply == "+QUEUED" || reply.starts_with("-OVERLOADED"), "{reply}");
        }
    }
    server.store.delay_ms.store(10, SeqCst);
    for client in &mut clients {
        client.write_all(b"EXEC\r\n").await.unwrap();
    }
    let mut committed = 0;
    for (key, client) in clients.iter_mut().enumerate() {
        let reply = read_lines(client, 1).await.remove(0);
        let is_aborted = reply.starts_with("-EXECABORT");
        assert!(is_aborted || reply == "*100", "{reply}");
        let length = if is_aborted { ":0\r\n" } else { ":1500000\r\n" };
        exchange(&mut observer, format!("STRLEN {key}\r\n").as_bytes(), length).await;
        committed += usize::from(!is_aborted);
    }
    assert_eq!(committed, 4, "requests may use three quarters of the limit, which fits four transactions");
}

#[tokio::test]
async fn tracking_prefixes_are_limited() {
    let (_server, mut client) = connect(Limits::default()).await;
    let prefixes: String = (1000..3000).map(|number| format!(" PREFIX {number}")).collect();
    let request = format!("CLIENT TRACKING ON REDIRECT 1 BCAST{prefixes}\r\n");
    exchange(&mut client, request.as_bytes(), "-ERR too many prefixes").await;
}
