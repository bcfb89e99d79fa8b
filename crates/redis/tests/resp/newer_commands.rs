//! Tests commands against fixed replies. Other tests compare replies with those of a real `redis-server`, but these commands are
//! either newer than that server or need cluster mode. Also tests the invalidations of `CLIENT TRACKING`.
//!
//! `connect` starts a server with an empty in-memory store. `exchange` sends bytes, if any, and asserts which bytes arrive next.
//! `check` does the same for a list of requests, on a new server whose clock is frozen.

use crate::raw::{check, modules};
use crate::server::{connect, exchange};
use crate::transcript::Client;
use annulus_redis::config::Limits;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use std::sync::atomic::Ordering::SeqCst;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test]
async fn keys_of_a_hash_slot_can_be_counted_and_listed() {
    let (_server, mut connection) = connect(Limits::default()).await;
    for key in 0..50 {
        exchange(
            &mut connection,
            format!("SET {{a}}{key} 1\r\nSET other{key} 1\r\n").as_bytes(),
            "+OK\r\n+OK\r\n",
        )
        .await;
    }
    exchange(&mut connection, b"DEL {a}7\r\nCLUSTER KEYSLOT a\r\n", ":1\r\n:15495\r\n").await;
    exchange(&mut connection, b"CLUSTER COUNTKEYSINSLOT 15495\r\n", ":49\r\n").await;
    exchange(&mut connection, b"CLUSTER COUNTKEYSINSLOT 0\r\nCLUSTER GETKEYSINSLOT 0 10\r\n", ":0\r\n*0\r\n")
        .await;
    let keys = exchange_array(&mut connection, b"CLUSTER GETKEYSINSLOT 15495 100\r\n").await;
    assert_eq!(keys.len(), 49);
    assert!(keys.iter().all(|key| key.starts_with("{a}") && key != "{a}7"), "{keys:?}");
    let first_three = exchange_array(&mut connection, b"CLUSTER GETKEYSINSLOT 15495 3\r\n").await;
    assert_eq!(first_three, keys[..3]);
    check(&[
        ("CLUSTER COUNTKEYSINSLOT 16384", "-ERR Invalid slot"),
        ("CLUSTER COUNTKEYSINSLOT x", "-ERR Invalid or out of range slot"),
        ("CLUSTER GETKEYSINSLOT 1 -1", "-ERR Invalid slot or number of keys"),
        ("CLUSTER GETKEYSINSLOT 1", "-ERR wrong number of arguments for 'cluster|getkeysinslot' command"),
        ("CLUSTER REPLICAS 1234", "-ERR Unknown node 1234"),
    ])
    .await;
}

/// `tests/compat/redis_8.py` checks that Redis 8.8 gives the same replies.
#[tokio::test]
async fn commands_of_redis_8_reply_as_in_redis() {
    Client::new().await.check(include_str!("redis_8.txt")).await;
}

/// Sends a request whose reply is an array of strings.
async fn exchange_array(connection: &mut TcpStream, request: &[u8]) -> Vec<String> {
    connection.write_all(request).await.unwrap();
    let mut reader = tokio::io::BufReader::new(connection);
    let mut line = async || {
        let mut line = String::new();
        reader.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    };
    let count: usize = line().await.strip_prefix('*').unwrap().parse().unwrap();
    let mut items = Vec::new();
    for _ in 0..count {
        // Skip the string's length.
        line().await;
        items.push(line().await);
    }
    items
}

#[tokio::test]
async fn commands_of_newer_redis_versions_are_supported() {
    check(&[
        ("MSETEX 2 a 1 b 2 EX 100", ":1"),
        ("MGET a b", "*2\r\n$1\r\n1\r\n$1\r\n2"),
        ("TTL b", ":100"),
        ("MSETEX 1 a 3 KEEPTTL", ":1"),
        ("TTL a", ":100"),
        ("MSETEX 1 a 4", ":1"),
        ("TTL a", ":-1"),
        ("MSETEX 2 a 4", "-ERR wrong number of key-value pairs"),
        ("MSETEX 0 a 4", "-ERR invalid numkeys value"),
        ("MSETEX 1 a 4 EX 0", "-ERR invalid expire time in 'msetex' command"),
        ("SET d abc", "+OK"),
        ("DIGEST d", "$16\r\n78af5f94892f3950"),
        ("DIGEST nothing", "$-1"),
        ("SET d x IFDEQ 0000000000000000", "$-1"),
        ("SET d abd IFDEQ 78AF5F94892F3950 GET", "$3\r\nabc"),
        ("SET d abc IFDNE 78af5f94892f3950", "+OK"),
        ("SET d x IFDNE 78af5f94892f3950", "$-1"),
        ("SET d x IFDEQ 78af", "-ERR must be exactly 16 hexadecimal characters"),
        ("SET d x IFDEQ", "-ERR syntax error"),
        ("SET new x IFDNE 78af5f94892f3950", "+OK"),
        ("DELEX d IFEQ x", ":0"),
        ("DELEX d IFDNE 78af5f94892f3950", ":0"),
        ("DELEX d IFDEQ 78af5f94892f3950", ":1"),
        ("DELEX d IFNE x", ":0"),
        ("DELEX new", ":1"),
        ("DELEX new BLAH x", "-ERR Invalid condition"),
        ("HSET h a 1 b 2 c 3", ":3"),
        ("DELEX h IFEQ x", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("HGETDEL h FIELDS 3 a x a", "*3\r\n$1\r\n1\r\n$-1\r\n$-1"),
        ("HKEYS h", "*2\r\n$1\r\nb\r\n$1\r\nc"),
        ("HGETDEL h FIELDS 2 b c", "*2\r\n$1\r\n2\r\n$1\r\n3"),
        ("EXISTS h", ":0"),
        ("HGETDEL h FIELDS 1 b", "*1\r\n$-1"),
        ("HGETDEL h FIELDS 2 b", "-ERR The `numfields` parameter must match the number of arguments"),
        ("HGETDEL h FIELDS 0 b", "-ERR Number of fields must be a positive integer"),
        ("HGETDEL h BLAH 1 b", "-ERR Mandatory argument FIELDS is missing or not at the right position"),
        ("SET e 1", "+OK"),
        ("DELIFEQ e 2", ":0"),
        ("DELIFEQ e 1", ":1"),
        ("COMMAND GETKEYS MSETEX 2 a 1 b 2", "*2\r\n$1\r\na\r\n$1\r\nb"),
        ("COMMAND GETKEYSANDFLAGS DELEX a", "*1\r\n*2\r\n$1\r\na\r\n*2\r\n+RW\r\n+delete"),
    ])
    .await;
}

#[tokio::test]
async fn stream_commands_of_newer_redis_versions_are_supported() {
    check(&[
        ("XADD s 5-1 a b", "$3\r\n5-1"),
        ("XADD s 6-1 a b", "$3\r\n6-1"),
        ("XDEL s 6-1", ":1"),
        ("XSETID s 6-0", "-ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"),
        ("XSETID s 6-1", "+OK"),
        ("XGROUP CREATE s g 0", "+OK"),
        ("XADD s 7-1 a b", "$3\r\n7-1"),
        (
            "XREADGROUP GROUP g c COUNT 1 STREAMS s >",
            "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n5-1\r\n*2\r\n$1\r\na\r\n$1\r\nb",
        ),
        ("XDELEX s ACKED IDS 3 5-1 7-1 8-1", "*3\r\n:2\r\n:2\r\n:-1"),
        ("XACKDEL s g ACKED IDS 2 5-1 7-1", "*2\r\n:1\r\n:-1"),
        (
            "XREADGROUP GROUP g c STREAMS s >",
            "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n7-1\r\n*2\r\n$1\r\na\r\n$1\r\nb",
        ),
        ("XDEL s 7-1", ":1"),
        ("XDELEX s DELREF IDS 1 7-1", "*1\r\n:-1"),
        ("XPENDING s g - + 9", "*0"),
        ("XDELEX s IDS 1 7-1 8-1", "-ERR syntax error"),
        ("XDELEX s IDS 2 7-1", "-ERR The `numids` parameter must match the number of arguments"),
        ("XREAD STREAMS x +", "*-1"),
        ("XADD x 1-1 a b", "$3\r\n1-1"),
        ("XADD x 2-1 a b", "$3\r\n2-1"),
        ("XREAD STREAMS x +", "*1\r\n*2\r\n$1\r\nx\r\n*1\r\n*2\r\n$3\r\n2-1\r\n*2\r\n$1\r\na\r\n$1\r\nb"),
        ("XREAD BLOCK 9 STREAMS x +", "*1\r\n*2\r\n$1\r\nx\r\n*1\r\n*2\r\n$3\r\n2-1\r\n*2\r\n$1\r\na\r\n$1\r\nb"),
        ("XDEL x 2-1", ":1"),
        ("XREAD STREAMS x +", "*1\r\n*2\r\n$1\r\nx\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\na\r\n$1\r\nb"),
        ("XREAD BLOCK 9 STREAMS x +", "*1\r\n*2\r\n$1\r\nx\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\na\r\n$1\r\nb"),
    ])
    .await;
}

/// The reply to `HELLO 3` for the first client of a server, up to the list of modules.
const HELLO: &str = "%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.5\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:1\r\n\
                 $4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n";

fn hello() -> String {
    HELLO.to_owned() + &modules("%4")
}

#[tokio::test]
async fn tracking_client_receives_invalidations() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let refused = "-ERR CLIENT TRACKING needs RESP3: send HELLO 3 first\r\n";
    exchange(&mut connection, b"CLIENT TRACKING ON\r\nSET a 1\r\n", &format!("{refused}+OK\r\n")).await;
    exchange(&mut connection, b"HELLO 3\r\n", &hello()).await;
    let invalidation = |key| format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\n{key}\r\n");
    // A key is invalidated one second after it was read, even if it has not changed, because no node sees every change.
    let expected = format!("+OK\r\n$1\r\n1\r\n{}", invalidation("a"));
    exchange(&mut connection, b"CLIENT TRACKING ON\r\nGET a\r\n", &expected).await;
    exchange(&mut connection, b"SET a 2\r\n", "+OK\r\n").await;
    let opt_in = b"CLIENT TRACKING ON OPTIN\r\nGET a\r\nCLIENT CACHING YES\r\nMULTI\r\nGET b\r\nEXEC\r\n";
    let expected = format!("+OK\r\n$1\r\n2\r\n+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n_\r\n{}", invalidation("b"));
    exchange(&mut connection, opt_in, &expected).await;
    exchange(&mut connection, b"CLIENT CACHING NO\r\nPING\r\n", "-ERR CLIENT CACHING NO is only valid when").await;
}

#[tokio::test]
async fn flush_invalidates_all_keys_of_its_client() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"HELLO 3\r\n", &hello()).await;
    exchange(&mut connection, b"CLIENT TRACKING ON NOLOOP\r\n", "+OK\r\n").await;
    let invalidation = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
    exchange(&mut connection, b"FLUSHDB\r\n", &format!("+OK\r\n{invalidation}")).await;
    exchange(
        &mut connection,
        b"MULTI\r\nFLUSHALL\r\nEXEC\r\n",
        &format!("+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n{invalidation}"),
    )
    .await;
}

/// By default, the test store does not report changed keys, like a node of an older version.
#[tokio::test]
async fn tracking_bcast_invalidates_the_keys_that_the_client_writes() {
    let (_server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"HELLO 3\r\n", &hello()).await;
    // `a1` is invalidated immediately, because the client wrote it and it matches a prefix.
    let request = b"CLIENT TRACKING ON BCAST PREFIX a PREFIX b\r\nSET a1 1\r\nSET c1 1\r\n";
    let expected = "+OK\r\n+OK\r\n+OK\r\n>2\r\n$10\r\ninvalidate\r\n*1\r\n$2\r\na1\r\n";
    exchange(&mut connection, request, expected).await;
}

/// Keys must be invalidated by name, because the Java client Lettuce cannot parse the message that invalidates all keys.
#[tokio::test]
async fn tracking_bcast_invalidates_changed_keys_by_name() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"HELLO 3\r\n", &hello()).await;
    exchange(&mut connection, b"CLIENT TRACKING ON BCAST PREFIX a PREFIX b\r\n", "+OK\r\n").await;
    // Wait for more than a second, to check that the server does not invalidate all keys.
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    // Simulates a write by another client. The broker passes changed keys to the tracking clients.
    let report_change = |key| server.store.broker().invalidate(Some(&Bytes::from_static(key)), None);
    [&b"a1"[..], b"c1", b"b1"].into_iter().for_each(report_change);
    exchange(&mut connection, b"", ">2\r\n$10\r\ninvalidate\r\n*2\r\n$2\r\na1\r\n$2\r\nb1\r\n").await;
    exchange(&mut connection, b"CLIENT TRACKING OFF\r\n", "+OK\r\n").await;
    report_change(b"a1");
    assert!(!server.store.broker().has_tracking_clients());
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
}

#[tokio::test]
async fn invalidations_can_be_redirected_to_another_connection() {
    let (server, mut listener) = connect(Limits::default()).await;
    let subscribed = "*3\r\n$9\r\nsubscribe\r\n$20\r\n__redis__:invalidate\r\n:1\r\n";
    exchange(&mut listener, b"CLIENT ID\r\nSUBSCRIBE __redis__:invalidate\r\n", &format!(":1\r\n{subscribed}"))
        .await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    exchange(
        &mut connection,
        b"CLIENT TRACKING ON REDIRECT 1\r\nCLIENT GETREDIR\r\nGET a\r\nSET a 1\r\n",
        "+OK\r\n:1\r\n$-1\r\n+OK\r\n",
    )
    .await;
    exchange(&mut listener, b"", "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n").await;
    exchange(
        &mut connection,
        b"CLIENT TRACKING ON REDIRECT 9\r\n",
        "-ERR The client ID you want redirect to does not exist",
    )
    .await;
}

#[tokio::test]
async fn messages_of_idempotent_producers_expire_and_are_removed() {
    let mut client = Client::new().await;
    let store = client.server.store.clone();
    let add = |ms: u64, count: u64| {
        String::from_iter((0..count).map(|number| format!("XADD s IDMP p{number} {ms} * f v => {ms}-{number}\n")))
    };
    for now_ms in [1_000_000, 1_099_999] {
        store.frozen_at_ms.store(now_ms, SeqCst);
        client.check(&add(1_000_000, 200)).await;
    }
    store.frozen_at_ms.store(1_100_000, SeqCst);
    client.check("XADD s IDMP p199 1000000 * f v => 1100000-0").await;
    store.frozen_at_ms.store(1_100_001, SeqCst);
    client.check(&add(1_100_001, 100)).await;
    let info = client.query("XINFO STREAM s").await;
    assert!(info.contains("pids-tracked :101 iids-tracked :101 iids-added :301 iids-duplicates :200"), "{info}");
    client.check("RENAME s t => OK\nXADD t IDMP p7 1100001 * f v => 1100001-7").await;
    client.restored_from_backup().await.check("XLEN t => :301").await;
}
