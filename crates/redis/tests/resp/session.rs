//! Session state: later commands see the effects of earlier ones, but not those of aborted ones.
//!
//! `connect` starts a server on an in-memory store, whose operations take `delay_ms`. `exchange` sends a request, and asserts that
//! the next bytes received are the expected ones. With an empty request, it only receives.

use crate::server::{connect, exchange, open_connection};
use annulus_redis::config::{CrossSlotTransactions, Limits, RedisSettings};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test]
async fn script_is_ordered_with_commands_on_its_undeclared_keys() {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.delay_ms.store(20, SeqCst);
    let request = b"EVAL \"redis.call('SET', 'b', 1)\" 1 a\r\nGET b\r\n";
    exchange(&mut connection, request, "$-1\r\n$1\r\n1\r\n").await;
    // `SORT` also reads keys that are not among its arguments. It must not see the last `SET`.
    let request = b"SET w_1 1\r\nSET w_2 2\r\nRPUSH l 1 2\r\nSORT l BY w_*\r\nSET w_1 3\r\n";
    exchange(&mut connection, request, "+OK\r\n+OK\r\n:2\r\n*2\r\n$1\r\n1\r\n$1\r\n2\r\n+OK\r\n").await;
}

#[tokio::test]
async fn aborted_transaction_does_not_change_the_session() {
    let redis = RedisSettings { cross_slot_transactions: CrossSlotTransactions::Refuse, ..Default::default() };
    let (server, mut connection) = connect(Limits { redis, ..Limits::default() }).await;
    let mut other = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"WATCH k\r\n", "+OK\r\n").await;
    exchange(&mut other, b"SET k 1\r\n", "+OK\r\n").await;
    // The watched key has changed, so `EXEC` aborts. The connection stays in database 0, and has no name.
    let request = b"MULTI\r\nSELECT 5\r\nCLIENT SETNAME x\r\nSET {k}x 1\r\nEXEC\r\nSET y 1\r\nCLIENT GETNAME\r\n";
    let queued = "+QUEUED\r\n".repeat(3);
    exchange(&mut connection, request, &format!("+OK\r\n{queued}*-1\r\n+OK\r\n$-1\r\n")).await;
    exchange(&mut other, b"GET y\r\n", "$1\r\n1\r\n").await;
    // `a` and `b` are in different hash slots, so this server refuses the transaction.
    let request = b"MULTI\r\nSELECT 5\r\nMSET a 1 b 1\r\nEXEC\r\n";
    exchange(&mut connection, request, "+OK\r\n+QUEUED\r\n+QUEUED\r\n-CROSSSLOT").await;
    let (_server, mut connection) = connect(Limits::default()).await;
    // A committed transaction changes the session for later commands, even in the same pipeline.
    let request =
        b"SET z 0\r\nMULTI\r\nGET z\r\nSELECT 5\r\nSET z 5\r\nPING\r\nEXEC\r\nGET z\r\nSELECT 0\r\nGET z\r\n";
    let queued = "+QUEUED\r\n".repeat(4);
    let replies = "*4\r\n$1\r\n0\r\n+OK\r\n+OK\r\n+PONG\r\n$1\r\n5\r\n+OK\r\n$1\r\n0\r\n";
    exchange(&mut connection, request, &format!("+OK\r\n+OK\r\n{queued}{replies}")).await;
}

/// Switches to RESP3, in which push messages are distinct from replies.
async fn switch_to_resp3(connection: &mut TcpStream) {
    connection.write_all(b"HELLO 3\r\nPING\r\n").await.unwrap();
    let mut reply = Vec::new();
    while !reply.ends_with(b"+PONG\r\n") {
        assert!(connection.read_buf(&mut reply).await.unwrap() > 0);
    }
}

const INVALIDATE_A: &str = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n";

#[tokio::test]
async fn enabling_tracking_again_still_invalidates_earlier_reads() {
    let (_server, mut connection) = connect(Limits::default()).await;
    switch_to_resp3(&mut connection).await;
    let request = b"CLIENT TRACKING ON\r\nGET a\r\nCLIENT TRACKING ON NOLOOP\r\n";
    exchange(&mut connection, request, &format!("+OK\r\n_\r\n+OK\r\n{INVALIDATE_A}")).await;
}

/// The periodic invalidation would name both keys.
#[tokio::test]
async fn write_invalidates_the_key_on_other_connections() {
    let (server, mut reader) = connect(Limits::default()).await;
    switch_to_resp3(&mut reader).await;
    let mut writer = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut reader, b"CLIENT TRACKING ON\r\nGET a\r\nGET b\r\n", "+OK\r\n_\r\n_\r\n").await;
    exchange(&mut writer, b"SELECT 1\r\nSET b 1\r\nSELECT 0\r\n", "+OK\r\n+OK\r\n+OK\r\n").await;
    exchange(&mut writer, b"SET a 1\r\n", "+OK\r\n").await;
    exchange(&mut reader, b"", INVALIDATE_A).await;
    exchange(&mut reader, b"GET a\r\n", "$1\r\n1\r\n").await;
    exchange(&mut writer, b"MULTI\r\nINCR a\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n*1\r\n:2\r\n").await;
    exchange(&mut reader, b"", INVALIDATE_A).await;
}

/// A slow `GET` delays the reply to `SUBSCRIBE`, and a published message waits behind that reply. The client unsubscribes in the
/// meantime, so it must not receive the message.
#[tokio::test]
async fn no_message_is_delivered_after_unsubscribing() {
    let confirmation = |command: &str, channel: &str, count: u8| {
        format!("*3\r\n${}\r\n{command}\r\n$1\r\n{channel}\r\n:{count}\r\n", command.len())
    };
    let (subscribed_a, subscribed_b) = (confirmation("subscribe", "a", 1), confirmation("subscribe", "b", 2));
    let cases = [
        ("UNSUBSCRIBE a\r\n", confirmation("unsubscribe", "a", 1)),
        (
            "UNSUBSCRIBE a\r\nSUBSCRIBE a\r\n",
            confirmation("unsubscribe", "a", 1) + &confirmation("subscribe", "a", 2),
        ),
        ("RESET\r\nSUBSCRIBE a b\r\n", format!("+RESET\r\n{subscribed_a}{subscribed_b}")),
    ];
    let run_case = async |(request, replies): (&str, String)| {
        let (server, mut connection) = connect(Limits::default()).await;
        let mut other = TcpStream::connect(server.address).await.unwrap();
        server.store.delay_ms.store(3000, SeqCst);
        connection.write_all(b"GET k\r\nSUBSCRIBE a b\r\n").await.unwrap();
        // Publish until the subscription has taken effect.
        let published = async {
            let mut receiver_count = *b":0\r\n";
            while receiver_count == *b":0\r\n" {
                other.write_all(b"PUBLISH a old\r\n").await.unwrap();
                other.read_exact(&mut receiver_count).await.unwrap();
            }
            receiver_count
        };
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), published).await, Ok(*b":1\r\n"));
        connection.write_all(request.as_bytes()).await.unwrap();
        exchange(&mut connection, b"", &format!("$-1\r\n{subscribed_a}{subscribed_b}{replies}")).await;
        exchange(&mut other, b"PUBLISH b new\r\n", ":1\r\n").await;
        exchange(&mut connection, b"", "*3\r\n$7\r\nmessage\r\n$1\r\nb\r\n$3\r\nnew\r\n").await;
    };
    futures::future::join_all(cases.map(&run_case)).await;
}

#[tokio::test]
async fn resp3_connection_gets_redirected_invalidations_without_subscribing() {
    let (server, mut receiver) = connect(Limits::default()).await;
    switch_to_resp3(&mut receiver).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    // `receiver` connected first, so its client ID is 1.
    let request = b"CLIENT TRACKING ON REDIRECT 1\r\nGET a\r\nSET a 1\r\n";
    exchange(&mut connection, request, "+OK\r\n$-1\r\n+OK\r\n").await;
    exchange(&mut receiver, b"", INVALIDATE_A).await;
}

#[tokio::test]
async fn publish_in_a_transaction_returns_the_number_of_receivers() {
    let (server, mut connection) = connect(Limits::default()).await;
    let mut listener = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut listener, b"SUBSCRIBE news\r\n", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    let request = b"MULTI\r\nPUBLISH nobody x\r\nINCR a\r\nPUBLISH news x\r\nINCR a\r\nEXEC\r\n";
    let queued = "+QUEUED\r\n".repeat(4);
    exchange(&mut connection, request, &format!("+OK\r\n{queued}*4\r\n:0\r\n:1\r\n:1\r\n:2\r\n")).await;
    exchange(&mut listener, b"", "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\nx\r\n").await;
}

/// Other nodes report changed keys only after this node has announced that it has a client with broadcast tracking. If the reply came
/// before the announcement, the client could miss invalidations.
#[tokio::test]
async fn tracking_bcast_replies_only_after_it_is_announced_to_other_nodes() {
    let (server, mut connection) = connect(Limits::default()).await;
    switch_to_resp3(&mut connection).await;
    server.store.delay_ms.store(50, SeqCst);
    exchange(&mut connection, b"CLIENT TRACKING ON BCAST\r\n", "+OK\r\n").await;
    assert_eq!(server.store.announcements.load(SeqCst), 1);
    let mut other = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    let clients: String = redis::cmd("CLIENT").arg("LIST").query_async(&mut other).await.unwrap();
    assert!(clients.contains("flags=tB"), "{clients}");
}

#[tokio::test]
async fn a_read_only_cluster_refuses_writes_and_serves_reads() {
    let (server, mut in_transaction) = connect(Limits::default()).await;
    exchange(&mut in_transaction, b"SET a 1\r\nMULTI\r\nSET a 2\r\n", "+OK\r\n+OK\r\n+QUEUED\r\n").await;
    server.store.policy.lock().unwrap().read_only = true;
    exchange(&mut in_transaction, b"EXEC\r\n", "-EXECABORT Transaction discarded because of: READONLY").await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let refused = format!("-{}\r\n", annulus_redis::store::READ_ONLY);
    let single_slot = ["SET a 2", "DEL a", "INCR a", "BLPOP l 0", "FLUSHALL", "EVAL return 0", "FUNCTION FLUSH"];
    let cross_slot = ["MSETNX a 1 b 2", "RENAME a b", "BLMOVE l m LEFT LEFT 0", "EVAL return 2 a b"];
    for write in single_slot.into_iter().chain(cross_slot).chain(["ANNULUS PUT a 2", "ANNULUS DEL a context"]) {
        exchange(&mut connection, format!("{write}\r\n").as_bytes(), &refused).await;
    }
    let reads = b"WATCH a\r\nMULTI\r\nGET a\r\nEXEC\r\nEVAL_RO return 0\r\nPUBLISH news x\r\n";
    exchange(&mut connection, reads, "+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\n1\r\n$-1\r\n:0\r\n").await;
    server.store.policy.lock().unwrap().read_only = false;
    exchange(&mut connection, b"INCR a\r\n", ":2\r\n").await;
}
