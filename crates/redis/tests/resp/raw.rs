//! Tests of the exact bytes on the wire: replies in RESP2 and RESP3, error texts, and limits.
//!
//! `connect` starts a server on an in-memory store, `server.store`, whose fields let a test control the clock and inject failures.
//! `exchange` sends a request, and asserts that the next bytes received are the expected ones. If a test expects only the start of a
//! reply, the rest stays unread. The test then opens a new connection, or reads the rest with an empty request.

use crate::server::{acl_file, connect, exchange, is_closed};
use annulus_redis::config::Limits;
use annulus_redis::store::{CommandStore, RequestError};
use dynamo::hlc::Hlc;
use dynamo::object::{Payload, Value};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns the end of the reply to `HELLO`, which lists the modules. `header` starts each of them.
pub fn modules(header: &str) -> String {
    let fields = "$3\r\nver\r\n:20800\r\n$4\r\npath\r\n$0\r\n\r\n$4\r\nargs\r\n*0\r\n";
    let modules =
        ["ReJSON", "bf"].map(|name| format!("{header}\r\n$4\r\nname\r\n${}\r\n{name}\r\n{fields}", name.len()));
    format!("*{}\r\n{}", modules.len(), modules.concat())
}

/// Checks pairs of an inline command and its expected reply, in order, on a new server whose wall clock is frozen.
pub async fn check(cases: &[(&str, &str)]) {
    let (server, mut connection) = connect(Limits::default()).await;
    server.store.frozen_at_ms.store(server.store.now_ms(), SeqCst);
    for (request, expected) in cases {
        let request = format!("{request}\r\n");
        exchange(&mut connection, request.as_bytes(), &format!("{expected}\r\n")).await;
    }
}

#[tokio::test]
async fn string_and_key_commands_reply_as_in_redis() {
    check(&[
        ("PING", "+PONG"),
        ("ping hi", "$2\r\nhi"),
        ("ECHO \"a b\"", "$3\r\na b"),
        ("GET a", "$-1"),
        ("SET a 1", "+OK"),
        ("GET a", "$1\r\n1"),
        ("SET a 2 GET", "$1\r\n1"),
        ("GETSET a 3", "$1\r\n2"),
        ("SET none x GET", "$-1"),
        ("MSET x 1 y 2 x 3", "+OK"),
        ("MGET x y z x", "*4\r\n$1\r\n3\r\n$1\r\n2\r\n$-1\r\n$1\r\n3"),
        ("EXISTS x x y z", ":3"),
        ("TOUCH x z", ":1"),
        ("STRLEN x", ":1"),
        ("STRLEN z", ":0"),
        ("SET long \"This is a string\"", "+OK"),
        ("GETRANGE long -3 -1", "$3\r\ning"),
        ("GETRANGE z 0 -1", "$0\r\n"),
        ("TYPE x", "+string"),
        ("TYPE z", "+none"),
        ("DBSIZE", ":5"),
        ("DEL x y z x", ":2"),
        ("UNLINK a", ":1"),
        ("DEL a", ":0"),
        ("GET a", "$-1"),
        ("DBSIZE", ":2"),
    ])
    .await;
}

#[tokio::test]
async fn expiry_commands_reply_as_in_redis() {
    check(&[
        ("TTL a", ":-2"),
        ("SET a 1 EX 100", "+OK"),
        ("TTL a", ":100"),
        ("SET a 2 KEEPTTL", "+OK"),
        ("TTL a", ":100"),
        ("GET a", "$1\r\n2"),
        ("PERSIST a", ":1"),
        ("PERSIST a", ":0"),
        ("TTL a", ":-1"),
        ("PTTL a", ":-1"),
        ("EXPIRETIME a", ":-1"),
        ("EXPIREAT a 33177117420", ":1"),
        ("EXPIRETIME a", ":33177117420"),
        ("PEXPIRETIME a", ":33177117420000"),
        ("PEXPIREAT a 33177117421500", ":1"),
        ("EXPIRETIME a", ":33177117422"),
        ("GETEX a PERSIST", "$1\r\n2"),
        ("TTL a", ":-1"),
        ("GETEX a EX 50", "$1\r\n2"),
        ("TTL a", ":50"),
        ("GETEX a", "$1\r\n2"),
        ("TTL a", ":50"),
        ("SET a 3", "+OK"),
        ("TTL a", ":-1"),
        ("SETEX a 10 4", "+OK"),
        ("TTL a", ":10"),
        ("PSETEX a 20000 5", "+OK"),
        ("TTL a", ":20"),
        ("PEXPIRE a 30000", ":1"),
        ("TTL a", ":30"),
        ("EXPIRE a -1", ":1"),
        ("GET a", "$-1"),
        ("EXPIRE a 100", ":0"),
        ("SET a 1 EXAT 1", "+OK"),
        ("GET a", "$-1"),
    ])
    .await;
}

#[tokio::test]
async fn value_expires_after_its_ttl() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SET a 1 PX 5000\r\n", "+OK\r\n").await;
    server.store.clock_offset_ms.store(4000, SeqCst);
    exchange(&mut connection, b"GET a\r\n", "$1\r\n1\r\n").await;
    server.store.clock_offset_ms.store(6000, SeqCst);
    exchange(&mut connection, b"GET a\r\nTTL a\r\nDBSIZE\r\nEXISTS a\r\n", "$-1\r\n:-2\r\n:0\r\n:0\r\n").await;
}

#[tokio::test]
async fn single_slot_transaction_may_include_pubsub_and_cluster_queries() {
    let (server, mut connection) = connect(Limits::default()).await;
    let mut listener = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut listener, b"SUBSCRIBE news\r\n", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    // 15495 is the hash slot of `a`.
    let request = b"SET a 1\r\nMULTI\r\nGET a\r\nPUBSUB NUMSUB news\r\nCLUSTER COUNTKEYSINSLOT 15495\r\nEXEC\r\n";
    let expected =
        "+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n$1\r\n1\r\n*2\r\n$4\r\nnews\r\n:1\r\n:1\r\n";
    exchange(&mut connection, request, expected).await;
}

#[tokio::test]
async fn info_lists_the_databases_that_have_keys() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SET a 1\r\nSELECT 1\r\nMSET b 1 c 1\r\n", "+OK\r\n+OK\r\n+OK\r\n").await;
    let expected = "$76\r\n# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\ndb1:keys=2,expires=0,avg_ttl=0\r\n\r\n";
    exchange(&mut connection, b"INFO keyspace\r\n", expected).await;
}

#[tokio::test]
async fn errors_match_redis() {
    check(&[
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("get a b", "-ERR wrong number of arguments for 'get' command"),
        ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command"),
        ("PING a b", "-ERR wrong number of arguments for 'ping' command"),
        ("CLIENT", "-ERR wrong number of arguments for 'client' command"),
        ("CLIENT ID x", "-ERR wrong number of arguments for 'client|id' command"),
        ("CLIENT FOO", "-ERR unknown subcommand 'FOO'. Try CLIENT HELP."),
        ("foo bar baz", "-ERR unknown command 'foo', with args beginning with: 'bar' 'baz' "),
        ("foo", "-ERR unknown command 'foo', with args beginning with: "),
        ("SET a b EX", "-ERR syntax error"),
        ("SET a b EX 0", "-ERR invalid expire time in 'set' command"),
        ("SET a b EX abc", "-ERR value is not an integer or out of range"),
        ("SET a b EX 1 PX 1", "-ERR syntax error"),
        ("SET a b PX 9223372036854775807", "-ERR invalid expire time in 'set' command"),
        ("SETEX a -1 b", "-ERR invalid expire time in 'setex' command"),
        ("PSETEX a 0 b", "-ERR invalid expire time in 'psetex' command"),
        ("EXPIRE a 9223372036854775807", "-ERR invalid expire time in 'expire' command"),
        ("EXPIRE a abc", "-ERR value is not an integer or out of range"),
        ("EXPIRE a 1 FOO", "-ERR Unsupported option FOO"),
        ("GETRANGE a x 1", "-ERR value is not an integer or out of range"),
        ("SCAN abc", "-ERR invalid cursor"),
        ("SCAN 9007199254740992", "-ERR invalid cursor"),
        ("SCAN 0 COUNT 0", "-ERR syntax error"),
        ("SCAN 0 FOO", "-ERR syntax error"),
        ("SELECT 0", "+OK"),
        ("SELECT 1x", "-ERR value is not an integer or out of range"),
        ("SELECT 16", "-ERR DB index is out of range"),
        ("HELLO 4", "-NOPROTO unsupported protocol version"),
        ("HELLO x", "-ERR Protocol version is not an integer or out of range"),
        ("HELLO 3 FOO", "-ERR Syntax error in HELLO option 'FOO'"),
        ("AUTH a b", "-WRONGPASS invalid username-password pair or user is disabled."),
        (
            "AUTH a",
            "-ERR AUTH <password> called without any password configured for the default user. \
             Are you sure your configuration is correct?",
        ),
        (
            "CONFIG SET notify-keyspace-events KEA notify-keyspace-events K",
            "-ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - duplicate parameter",
        ),
        ("COMMAND LIST FILTERBY PATTERN GETR*", "*1\r\n$8\r\ngetrange"),
        ("COMMAND GETKEYS mset a b c d", "*2\r\n$1\r\na\r\n$1\r\nc"),
        ("COMMAND GETKEYS ping", "-ERR The command has no key arguments"),
        ("WAIT 1 0", ":1"),
        ("RESET", "+RESET"),
    ])
    .await;
}

#[tokio::test]
async fn unsupported_command_is_rejected_with_a_reason() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(
        &mut connection,
        b"VADD a VALUES 1 2 b\r\n",
        "-ERR ANNULUS unsupported: 'vadd' operates on an unsupported type",
    )
    .await;
    assert!(server.store.object(b"a").is_empty(), "nothing was written");
}

#[tokio::test]
async fn store_errors_have_the_prefixes_that_clients_know() {
    let (server, mut connection) = connect(Limits::default()).await;
    let (bytes, bytes_max) = (9, 8);
    for (failure, expected) in [
        (RequestError::NoRing, "-LOADING this node has no ring yet"),
        (
            RequestError::Unavailable { got: 1, need: 2, missing: "demo-2".into() },
            "-CLUSTERDOWN 1 of 2 required replicas responded; missing: demo-2\r\n",
        ),
        (RequestError::TimedOut(Duration::from_secs(5)), "-CLUSTERDOWN timed out after 5s\r\n"),
        // Client libraries must not retry after `UNCERTAIN`, so this prefix is deliberately one that they do not know.
        (RequestError::Uncertain("it may have taken place".into()), "-UNCERTAIN it may have taken place\r\n"),
        (
            RequestError::Overloaded("the queue is full"),
            "-OVERLOADED overloaded: the queue is full; try again later\r\n",
        ),
        (RequestError::DiskFull("disk full: 1 bytes free".to_owned()), "-DISKFULL disk full: 1 bytes free"),
        (RequestError::Storage("x\r\ny".into()), "-IOERR storage failed: x  y\r\n"),
        (
            RequestError::ValueTooLong { bytes, bytes_max },
            "-ERR value too large (9 bytes, limit 8); compress it, or divide it among several keys\r\n",
        ),
        (
            RequestError::KeyTooLong { bytes, bytes_max },
            "-ERR key too large (9 bytes, limit 8); use a shorter key\r\n",
        ),
    ] {
        *server.store.failure.lock().unwrap() = Some(failure);
        let mut connection = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut connection, b"SET a 1\r\n", expected).await;
    }
    *server.store.failure.lock().unwrap() = None;
    exchange(&mut connection, b"SET a 1\r\n", "+OK\r\n").await;
}

#[tokio::test]
async fn hello_3_switches_to_resp3() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(
        &mut connection,
        b"HELLO\r\n",
        "*14\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.5\r\n",
    )
    .await;
    let rest = "$5\r\nproto\r\n:2\r\n$2\r\nid\r\n:1\r\n$4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n";
    exchange(&mut connection, b"", &(rest.to_owned() + &modules("*8"))).await;
    // Commands that are pipelined before HELLO are still answered in RESP2.
    exchange(&mut connection, b"GET a\r\nHELLO 3 SETNAME me\r\n", "$-1\r\n%7\r\n$6\r\nserver\r\n").await;
    let mut rest = vec![0; 1024];
    let read = connection.read(&mut rest).await.unwrap();
    assert!(rest[..read].ends_with(modules("%4").as_bytes()));
    exchange(&mut connection, b"GET a\r\nMGET a\r\n", "_\r\n*1\r\n_\r\n").await;
    exchange(&mut connection, b"CLIENT GETNAME\r\n", "$2\r\nme\r\n").await;
    exchange(&mut connection, b"CONFIG GET appendonly\r\n", "%1\r\n$10\r\nappendonly\r\n$3\r\nyes\r\n").await;
    exchange(
        &mut connection,
        b"COMMAND INFO get\r\n",
        "*1\r\n*10\r\n$3\r\nget\r\n:2\r\n~2\r\n+readonly\r\n+fast\r\n",
    )
    .await;
}

#[tokio::test]
async fn oversized_value_is_rejected_and_the_connection_stays_open() {
    let (server, mut connection) = connect(Limits { value_bytes_max: 100_000, ..Limits::default() }).await;
    let mut request = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000000\r\n".to_vec();
    request.extend(vec![b'x'; 1_000_000]);
    request.extend(b"\r\nPING\r\n");
    let refusal =
        "-ERR value too large (1000000 bytes, limit 100000); compress it, or divide it among several keys";
    exchange(&mut connection, &request, &format!("{refusal}\r\n+PONG\r\n")).await;
    assert!(server.store.object(b"a").is_empty());
    // A key just below the size limit for keys is accepted.
    let request = [b"SET " as &[u8], &[b'k'; 65_000], b" v\r\n"].concat();
    exchange(&mut connection, &request, "+OK\r\n").await;
}

#[tokio::test]
async fn a_protocol_error_is_answered_and_ends_the_connection() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let expected = "+PONG\r\n-ERR Protocol error: expected '$', got ':'\r\n";
    exchange(&mut connection, b"PING\r\n*2\r\n:1\r\nPING\r\n", expected).await;
    assert_eq!(connection.read(&mut [0; 16]).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn quit_closes_the_connection_and_discards_later_commands() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SET a 1\r\nQUIT\r\nSET b 1\r\n", "+OK\r\n+OK\r\n").await;
    assert_eq!(connection.read(&mut [0; 16]).await.unwrap_or(0), 0);
    assert!(server.store.object(b"b").is_empty());
}

#[tokio::test]
async fn client_reply_suppresses_replies() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let request = b"CLIENT REPLY SKIP\r\nPING 1\r\nPING 2\r\nCLIENT REPLY OFF\r\nPING 3\r\nGET a\r\nCLIENT REPLY ON\r\nPING 4\r\n";
    exchange(&mut connection, request, "$1\r\n2\r\n+OK\r\n$1\r\n4\r\n").await;
}

#[tokio::test]
async fn client_over_the_connection_limit_gets_an_error() {
    let (server, mut first) = connect(Limits { connections_max: 1, ..Limits::default() }).await;
    exchange(&mut first, b"PING\r\n", "+PONG\r\n").await;
    let mut second = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut second, b"", "-ERR max number of clients reached\r\n").await;
    drop(first);
    // A new client is accepted as soon as the server notices the disconnect.
    for attempt in 0.. {
        let mut third = TcpStream::connect(server.address).await.unwrap();
        let mut first_byte = [0];
        third.write_all(b"PING\r\n").await.unwrap();
        if third.read_exact(&mut first_byte).await.is_ok() && first_byte == *b"+" {
            break;
        }
        assert!(attempt < 500, "the closed connection still counts towards the limit");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn get_returns_the_newest_sibling_and_set_replaces_all_siblings() {
    let (server, mut connection) = connect(Limits::default()).await;
    let value = |text: &'static str, timestamp| Value {
        timestamp: Hlc(timestamp),
        expires_at_ms: None,
        payload: Payload::Bytes(text.into()),
        is_overwrite: false,
    };
    // Writes by different actors are concurrent, so they become siblings.
    let (actor_a, actor_b, actor_c) = (8, 9, 10);
    server.store.add_sibling(b"a", value("later", 20), actor_a);
    server.store.add_sibling(b"a", value("earlier", 10), actor_b);
    exchange(&mut connection, b"GET a\r\n", "$5\r\nlater\r\n").await;
    // An even later delete wins over both.
    server.store.add_sibling(b"a", Value { payload: Payload::Tombstone, ..value("", 30) }, actor_c);
    exchange(&mut connection, b"GET a\r\nEXISTS a\r\n", "$-1\r\n:0\r\n").await;
    assert_eq!(server.store.object(b"a").sibling_count(), 3);
    exchange(&mut connection, b"SET a 1\r\nGET a\r\n", "+OK\r\n$1\r\n1\r\n").await;
    assert_eq!(server.store.object(b"a").sibling_count(), 1);
}

#[tokio::test]
async fn cluster_slots_lists_no_replicas_for_node_redis() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"CLIENT SETINFO LIB-NAME node-redis(shop)\r\n", "+OK\r\n").await;
    let master = "*4\r\n$9\r\n127.0.0.1\r\n:7001\r\n$40\r\n0000000000000000000000000000000100000000\r\n*0\r\n";
    let expected = format!("*64\r\n*3\r\n:0\r\n:255\r\n{master}*3\r\n:256\r\n:511\r\n");
    exchange(&mut connection, b"CLUSTER SLOTS\r\n", &expected).await;
}

#[tokio::test]
async fn cluster_commands_present_the_ring_as_redis_cluster() {
    let (server, mut connection) = connect(Limits::default()).await;
    // The node IDs of the test ring's members, `demo-0` to `demo-2`. The ring has 64 partitions of 256 slots each.
    let id_0 = "0000000000000000000000000000000100000000";
    let id_1 = "0000000000000000000000000000000200000000";
    let id_2 = "0000000000000000000000000000000300000000";
    let expected = format!(
        "*64\r\n*5\r\n:0\r\n:255\r\n\
         *4\r\n$9\r\n127.0.0.1\r\n:7001\r\n$40\r\n{id_0}\r\n*0\r\n\
         *4\r\n$11\r\nnode-1.demo\r\n:6379\r\n$40\r\n{id_1}\r\n*0\r\n\
         *4\r\n$3\r\n::1\r\n:6379\r\n$40\r\n{id_2}\r\n*0\r\n*5\r\n:256\r\n:511\r\n"
    );
    exchange(&mut connection, b"CLUSTER SLOTS\r\n", &expected).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"CLUSTER MYID\r\n", &format!("$40\r\n{id_0}\r\n")).await;
    exchange(&mut connection, b"CLUSTER KEYSLOT foo{bar}baz\r\n", ":5061\r\n").await;
    exchange(&mut connection, b"CLUSTER INFO\r\n", "$201\r\ncluster_state:ok\r\ncluster_slots_assigned:16384\r\n")
        .await;
    // An unreachable member is listed neither as a master nor as a replica. Adjacent ranges that then have the same nodes are merged.
    *server.store.unreachable.lock().unwrap() = vec!["demo-0".into()];
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let expected =
        format!("*43\r\n*4\r\n:0\r\n:511\r\n*4\r\n$11\r\nnode-1.demo\r\n:6379\r\n$40\r\n{id_1}\r\n*0\r\n");
    exchange(&mut connection, b"CLUSTER SLOTS\r\n", &expected).await;
    server.store.ring_missing.store(true, SeqCst);
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"CLUSTER SLOTS\r\n", "-LOADING this node has no ring yet").await;
}

#[tokio::test]
async fn acl_file_enforces_authentication_and_permissions() {
    let (_directory, limits) = acl_file("user app on >secret ~app:* +@all\nuser reader on >look allkeys +@read\n");
    let (server, mut connection) = connect(limits).await;
    const NOAUTH: &str = "-NOAUTH Authentication required.\r\n";
    exchange(&mut connection, b"GET a\r\n", NOAUTH).await;
    exchange(&mut connection, b"INFO\r\n", NOAUTH).await;
    exchange(&mut connection, b"HELLO 3\r\n", "-NOAUTH HELLO must be called").await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    exchange(&mut connection, b"AUTH secret\r\n", WRONG).await;
    exchange(&mut connection, b"AUTH app wrong\r\n", WRONG).await;
    exchange(&mut connection, b"HELLO 2 AUTH app wrong\r\n", WRONG).await;
    exchange(&mut connection, b"AUTH app secret\r\nSET app:1 x\r\n", "+OK\r\n+OK\r\n").await;
    exchange(&mut connection, b"ACL WHOAMI\r\n", "$3\r\napp\r\n").await;
    exchange(&mut connection, b"GET other\r\n", "-NOPERM No permissions to access a key\r\n").await;
    exchange(&mut connection, b"AUTH reader look\r\nGET other\r\n", "+OK\r\n$-1\r\n").await;
    let refused = "-NOPERM User reader has no permissions to run the 'set' command\r\n";
    exchange(&mut connection, b"SET app:1 y\r\n", refused).await;
    exchange(&mut connection, b"RESET\r\nGET a\r\n", &format!("+RESET\r\n{NOAUTH}")).await;
}

#[tokio::test]
async fn unauthenticated_clients_can_send_only_small_requests() {
    let (_directory, limits) = acl_file("user app on >secret allkeys +@all\n");
    let (server, mut connection) = connect(limits).await;
    let expected = "-ERR Protocol error: unauthenticated multibulk length\r\n";
    exchange(&mut connection, b"*11\r\n", expected).await;
    assert_eq!(connection.read(&mut [0; 16]).await.unwrap_or(0), 0);
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let expected = "-ERR Protocol error: unauthenticated bulk length\r\n";
    exchange(&mut connection, b"*2\r\n$4\r\nAUTH\r\n$4096\r\n", expected).await;
    assert_eq!(connection.read(&mut [0; 16]).await.unwrap_or(0), 0);
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let mut large = b"AUTH app secret\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n$20000\r\n".to_vec();
    large.extend(vec![b'x'; 20_000]);
    large.extend(b"\r\n");
    exchange(&mut connection, &large, "+OK\r\n+OK\r\n").await;
}

#[tokio::test]
async fn idle_timeout_closes_only_unauthenticated_clients() {
    let (_directory, mut limits) = acl_file("user app on >secret allkeys +@all\n");
    limits.stalled_client_timeout = Duration::from_millis(300);
    let (server, mut silent) = connect(limits).await;
    let mut authenticated = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut authenticated, b"AUTH app secret\r\n", "+OK\r\n").await;
    assert!(is_closed(&mut silent).await);
    let mut pinging = TcpStream::connect(server.address).await.unwrap();
    for _ in 0..50 {
        let _ = pinging.write_all(b"PING\r\n").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(is_closed(&mut pinging).await, "rejected commands do not reset the timeout");
    let (mut reading, mut writing) = TcpStream::connect(server.address).await.unwrap().into_split();
    let pinging = tokio::spawn(async move { while writing.write_all(b"PING\r\nPING\r\n").await.is_ok() {} });
    let ended = async { while reading.read(&mut [0; 4096]).await.is_ok_and(|bytes| bytes > 0) {} };
    assert!(
        tokio::time::timeout(Duration::from_secs(5), ended).await.is_ok(),
        "a continuous stream of rejected commands does not reset the timeout"
    );
    pinging.abort();
    exchange(&mut authenticated, b"PING\r\n", "+PONG\r\n").await;
}

#[tokio::test]
async fn request_that_trickles_in_times_out() {
    let limits = Limits { stalled_client_timeout: Duration::from_millis(300), ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
    connection.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000\r\n").await.unwrap();
    let (mut reading, mut writing) = connection.into_split();
    let trickling = tokio::spawn(async move {
        while writing.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let read = tokio::time::timeout(Duration::from_secs(5), reading.read(&mut [0; 16])).await;
    assert!(matches!(read, Ok(Ok(0) | Err(_))), "{read:?}");
    trickling.abort();
}

#[tokio::test]
async fn slow_request_that_makes_progress_is_executed() {
    let limits = Limits { stalled_client_timeout: Duration::from_secs(2), ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    connection.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$600000\r\n").await.unwrap();
    for _ in 0..30 {
        connection.write_all(&[b'x'; 20_000]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    exchange(&mut connection, b"\r\nSTRLEN a\r\n", "+OK\r\n:600000\r\n").await;
}

#[tokio::test]
async fn client_that_does_not_read_replies_times_out() {
    let limits = Limits {
        stalled_client_timeout: Duration::from_millis(300),
        connection_reply_bytes_max: 4 << 20,
        ..Limits::default()
    };
    let (server, mut observer) = connect(limits).await;
    let value = "x".repeat(1 << 20);
    exchange(
        &mut observer,
        format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{value}\r\n").as_bytes(),
        "+OK\r\n",
    )
    .await;
    let mut stalled = TcpStream::connect(server.address).await.unwrap();
    stalled.write_all(&b"GET a\r\n".repeat(200)).await.unwrap();
    for attempt in 0.. {
        tokio::time::sleep(Duration::from_millis(100)).await;
        observer.write_all(b"CLIENT LIST\r\n").await.unwrap();
        let mut list = [0; 4096];
        let bytes = observer.read(&mut list).await.unwrap();
        let list = String::from_utf8_lossy(&list[..bytes]).into_owned();
        let is_only_observer_left = list.matches("id=").count() == 1;
        if is_only_observer_left {
            break;
        }
        assert!(attempt < 50, "the client is still connected: {list}");
    }
    // `stalled` requested 200 MiB. It can still read what was in the socket buffers, but the rest was dropped with the connection.
    let mut received = 0;
    let mut buffer = vec![0; 1 << 16];
    while let Ok(bytes @ 1..) = stalled.read(&mut buffer).await {
        received += bytes;
    }
    assert!(received < 100 << 20, "{received}");
}

#[tokio::test]
async fn changed_acl_file_is_reloaded_unless_it_is_invalid() {
    let (directory, limits) = acl_file("user app on >old allkeys +@all\n");
    let (_server, mut connection) = connect(limits).await;
    let path = directory.path().join("users.acl");
    let write = |text: &str, mtime_seconds: u64| {
        std::fs::write(&path, text).unwrap();
        let mtime = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(mtime_seconds);
        std::fs::File::options().write(true).open(&path).unwrap().set_modified(mtime).unwrap();
    };
    write("user app on >new allkeys +@all\n", 1);
    exchange(&mut connection, b"AUTH app old\r\nAUTH app new\r\n", "-WRONGPASS").await;
    exchange(&mut connection, b"", " invalid username-password pair or user is disabled.\r\n+OK\r\n").await;
    write("user app on nonsense\n", 2);
    exchange(&mut connection, b"AUTH app new\r\n", "+OK\r\n").await;
}

#[tokio::test]
async fn annulus_command_reports_siblings_consistency_and_placement() {
    let (server, mut connection) = connect(Limits::default()).await;
    let value = |text: &'static str, timestamp: u64| Value {
        timestamp: Hlc::from_wall(timestamp),
        expires_at_ms: None,
        payload: Payload::Bytes(text.into()),
        is_overwrite: false,
    };
    let (actor_a, actor_b) = (7, 8);
    server.store.add_sibling(b"a", value("one", 10), actor_a);
    server.store.add_sibling(b"a", value("two", 20), actor_b);
    let sibling = |text: &str, timestamp: &str| {
        format!(
            "*6\r\n$5\r\nvalue\r\n$3\r\n{text}\r\n$9\r\ntimestamp\r\n$4\r\n{timestamp}\r\n$13\r\nexpires-at-ms\r\n$-1\r\n"
        )
    };
    let expected = format!(
        "*6\r\n$4\r\ntype\r\n$6\r\nstring\r\n$8\r\nsiblings\r\n*2\r\n{}{}$7\r\ncontext\r\n",
        sibling("one", "10.0"),
        sibling("two", "20.0")
    );
    exchange(&mut connection, b"ANNULUS GET a\r\n", &expected).await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let default = "*3\r\n$7\r\ndefault\r\n$7\r\ndefault\r\n$7\r\ndefault\r\n";
    exchange(&mut connection, b"ANNULUS CONSISTENCY\r\n", default).await;
    exchange(&mut connection, b"ANNULUS CONSISTENCY 1 3 STRICT\r\n", "+OK\r\n").await;
    exchange(&mut connection, b"ANNULUS CONSISTENCY\r\n", "*3\r\n:1\r\n:3\r\n$6\r\nstrict\r\n").await;
    exchange(&mut connection, b"SET a 1\r\nGET a\r\n", "+OK\r\n$1\r\n1\r\n").await;
    exchange(&mut connection, b"ANNULUS CONSISTENCY 0 3 STRICT\r\n", "-ERR value is not an integer").await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"ANNULUS WHERE a\r\n", "*12\r\n$5\r\ntoken\r\n").await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"ANNULUS RING\r\n", "*14\r\n$5\r\nepoch\r\n:7\r\n").await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"ANNULUS GET\r\n", "-ERR wrong number of arguments for 'annulus|get'").await;
}

#[tokio::test]
async fn flushall_deletes_all_keys() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SET a 1\r\nSADD b 1\r\nFLUSHALL\r\n", "+OK\r\n:1\r\n+OK\r\n").await;
    exchange(&mut connection, b"DBSIZE\r\nEXISTS a b\r\n", ":0\r\n:0\r\n").await;
}
