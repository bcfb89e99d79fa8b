//! Tests how the Redis server executes `EXEC`, scripts and blocking pops over several hash slots, by the setting
//! `crossSlotTransactions`.
//!
//! The server runs on a `MemoryStore`, a fake cluster that counts its transactions. `exchange` sends raw requests and asserts that the
//! replies start with the given text. The keys `a`, `b` and `c` are in different slots.

use crate::memory::MemoryStore;
use crate::server::{TestServer, exchange, open_connection, serve};
use annulus_redis::config::CrossSlotTransactions::{Atomic, Batch, Refuse};
use annulus_redis::config::{CrossSlotTransactions, Limits, RedisSettings};
use dynamo::token::slot;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, cmd, pipe};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Starts a server, and connects to it.
async fn start(setting: CrossSlotTransactions) -> (TestServer, MultiplexedConnection) {
    let redis = RedisSettings { cross_slot_transactions: setting, ..RedisSettings::default() };
    let server = serve(MemoryStore::new(Limits { redis, ..Limits::default() })).await;
    let connection = open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await;
    (server, connection)
}

/// Sends requests, and returns once their first transaction on the slot of `key` is paused. The returned sender resumes it.
async fn send_until_paused(
    server: &TestServer,
    client: &mut TcpStream,
    requests: &str,
    key: &str,
) -> oneshot::Sender<()> {
    let (resume, resumed) = oneshot::channel();
    *server.store.paused_slot.lock().unwrap() = Some((slot(key.as_bytes()), resumed));
    client.write_all(requests.as_bytes()).await.unwrap();
    while server.store.paused_slot.lock().unwrap().is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    resume
}

/// A `MemoryStore` has no flush times, like a ring in which a clock is far ahead.
#[tokio::test]
async fn flush_that_deletes_keys_one_by_one_says_that_it_may_have_deleted_some() {
    let (server, mut connection) = start(Atomic).await;
    *server.store.failure.lock().unwrap() =
        Some(annulus_redis::store::RequestError::DiskFull(String::from("disk full")));
    let error = cmd("FLUSHDB").exec_async(&mut connection).await.unwrap_err();
    assert!(error.to_string().ends_with("took effect"), "{error}");
}

#[tokio::test]
async fn exec_atomicity_depends_on_the_setting() {
    for (setting, is_watched, expected_transactions) in
        [(CrossSlotTransactions::default(), false, 1), (Atomic, false, 1), (Batch, false, 2), (Batch, true, 1)]
    {
        let (server, mut connection) = start(setting).await;
        if is_watched {
            cmd("WATCH").arg("b").exec_async(&mut connection).await.unwrap();
            // Do not count the transaction that claims the key.
            server.store.transactions.store(0, SeqCst);
        }
        let replies: (u32, u32) =
            pipe().atomic().rpush("a", 1).rpush("b", &[1, 2]).query_async(&mut connection).await.unwrap();
        assert_eq!(replies, (1, 2));
        assert_eq!(
            server.store.transactions.load(SeqCst),
            expected_transactions,
            "setting {setting:?}, watched: {is_watched}"
        );
    }
}

#[tokio::test]
async fn a_watched_key_that_changes_during_exec_aborts_all_slots() {
    for setting in [Batch, Atomic] {
        let (server, mut other_client) = start(setting).await;
        let mut client = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut client, b"SET stock 1\r\nWATCH stock\r\n", "+OK\r\n+OK\r\n").await;
        let exec = "MULTI\r\nRPUSH orders x\r\nDECR stock\r\nEXEC\r\n";
        let resume = send_until_paused(&server, &mut client, exec, "stock").await;
        other_client.decr::<_, _, ()>("stock", 1).await.unwrap();
        resume.send(()).unwrap();
        exchange(&mut client, b"", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*-1\r\n").await;
        exchange(&mut client, b"GET stock\r\nLLEN orders\r\n", "$1\r\n0\r\n:0\r\n").await;
    }
}

#[tokio::test]
async fn conflict_in_the_second_watched_slot_aborts_a_batch() {
    let (server, mut other_client) = start(Batch).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut client, b"WATCH a b\r\n", "+OK\r\n").await;
    let resume = send_until_paused(&server, &mut client, "MULTI\r\nSET a 1\r\nSET b 1\r\nEXEC\r\n", "a").await;
    other_client.set::<_, _, ()>("a", "other").await.unwrap();
    resume.send(()).unwrap();
    exchange(&mut client, b"", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*-1\r\n").await;
    assert_eq!(other_client.get::<_, String>("a").await.unwrap(), "other");
    assert!(!other_client.exists::<_, bool>("b").await.unwrap());
}

#[tokio::test]
async fn oversized_exec_on_one_slot_is_divided_only_if_it_sets_many_bits_and_is_not_watched() {
    for (setting, commands, is_watched, counter, is_divided) in [
        (Atomic, 65, false, None, true),
        (Atomic, 65, false, Some("b"), false),
        (Atomic, 65, false, Some("a"), false),
        (Batch, 65, false, None, true),
        (Atomic, 64, false, None, false),
        (Atomic, 65, true, None, false),
        (Refuse, 65, false, None, false),
    ] {
        let (server, mut connection) = start(setting).await;
        let (mut exec, keys) = (pipe(), Vec::from_iter((0..commands).map(|number| format!("{{a}}{number}"))));
        exec.cmd("MULTI").ignore();
        for key in &keys {
            // Setting a bit rewrites this string as chunks.
            connection.set::<_, _, ()>(key, vec![0x7f_u8; 300_000]).await.unwrap();
            exec.setbit(key, 0, true).ignore();
        }
        if let Some(counter) = counter {
            exec.incr(counter, 0).ignore();
        }
        if is_watched {
            cmd("WATCH").arg("a").exec_async(&mut connection).await.unwrap();
        }
        match exec.cmd("EXEC").query_async::<(Vec<u32>,)>(&mut connection).await {
            Ok((replies,)) => assert!(is_divided && replies == vec![0; commands + usize::from(counter.is_some())]),
            Err(error) => {
                assert!(!is_divided && error.to_string().contains("Nothing was written. Use"), "{error}")
            }
        }
        for key in [&keys[0], &keys[commands - 1]] {
            assert_eq!(connection.getbit(key, 0).await, Ok(is_divided));
        }
        assert_eq!(server.front_metrics.non_atomic_execs.load(SeqCst), u64::from(is_divided));
    }
}

#[tokio::test]
async fn script_that_never_finds_its_keys_gets_a_permanent_error() {
    let (_server, mut connection) = start(Atomic).await;
    connection.set::<_, _, ()>("a", 1).await.unwrap();
    let script = "for i = 1, 40 do if #redis.call('KEYS', string.rep('*', i)) == 0 then return end end";
    let error = cmd("EVAL").arg(script).arg(0).exec_async(&mut connection).await.unwrap_err();
    assert!(error.code() == Some("ERR") && error.to_string().contains("more than 32 runs"), "{error}");
}

#[tokio::test]
async fn oversized_exec_fails_and_writes_nothing() {
    let (server, mut connection) = start(Atomic).await;
    connection.setrange::<_, _, ()>("source", 7_000_000, "x").await.unwrap();
    // Small requests with large writes, and further commands that make the `EXEC` large.
    let exec = |keys: &[&str], further_commands| {
        let mut exec = pipe();
        exec.cmd("MULTI").ignore();
        keys.iter().for_each(|key| _ = exec.bit_or(key, "source").ignore());
        (0..further_commands).for_each(|_| _ = exec.setrange(keys[0], 0, "").ignore());
        exec.cmd("EXEC");
        exec
    };
    let five_slots = ["a", "b", "c", "d", "e"];
    for (keys, further_commands, is_watched) in [
        (&five_slots[..], 0, false),
        (&five_slots, 64, false),
        (&five_slots, 64, true),
        (&["a", "{a}2", "{a}3", "b"], 0, false),
    ] {
        if is_watched {
            cmd("WATCH").arg("a").exec_async(&mut connection).await.unwrap();
        }
        let error = exec(keys, further_commands).exec_async(&mut connection).await.unwrap_err();
        assert!(error.to_string().contains("the transaction writes"), "{error}");
        assert!(!connection.exists::<_, bool>("a").await.unwrap());
    }
    server.store.transactions.store(0, SeqCst);
    assert_eq!(exec(&five_slots[..3], 0).query_async(&mut connection).await, Ok((vec![7_000_001; 3],)));
    assert_eq!(server.store.transactions.load(SeqCst), 1);
}

#[tokio::test]
async fn exec_of_scripts_without_declared_keys_may_write_more_than_one_slot_can() {
    let (_server, mut connection) = start(Atomic).await;
    let mut large = pipe();
    for key in ["a", "b", "c"] {
        large.atomic().cmd("EVAL").arg("return redis.call('SETRANGE', ARGV[1], 7000000, 'x')").arg(0).arg(key);
    }
    assert_eq!(large.query_async(&mut connection).await, Ok(vec![7_000_001; 3]));
}

#[tokio::test]
async fn exec_that_executes_for_longer_than_a_script_may_is_one_transaction() {
    const BUSY: &str = "while os.clock() < 0.02 do end return redis.call('INCR', KEYS[1])";
    let (server, mut connection) = start(Atomic).await;
    let mut large = pipe();
    (0..65).for_each(|key| _ = large.atomic().cmd("EVAL").arg(BUSY).arg(1).arg(key));
    assert_eq!(large.query_async(&mut connection).await, Ok(vec![1; 65]));
    assert_eq!(server.store.transactions.load(SeqCst), 1);
}

/// `SORT` must keep its place in the `EXEC`, because `BY` reads keys that preceding commands may write.
#[tokio::test]
async fn sort_of_a_watched_key_sees_earlier_writes_of_the_same_exec() {
    let (server, _) = start(Batch).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut client, b"MSET w_1 1 w_2 2\r\nRPUSH l 1 2\r\nWATCH l\r\n", "+OK\r\n:2\r\n+OK\r\n").await;
    let replies = "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n*2\r\n$1\r\n2\r\n$1\r\n1\r\n";
    exchange(&mut client, b"MULTI\r\nSET w_1 9\r\nSORT l BY w_*\r\nEXEC\r\n", replies).await;
}

#[tokio::test]
async fn a_key_that_expires_while_a_script_runs_does_not_fail_it() {
    let (server, _) = start(Batch).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut client, b"SET short 1 PX 60000\r\n", "+OK\r\n").await;
    let script = "EVAL \"redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])\" 2 other short\r\n";
    let resume = send_until_paused(&server, &mut client, script, "other").await;
    server.store.clock_offset_ms.store(120_000, SeqCst);
    resume.send(()).unwrap();
    // The script executes as a whole after the expiry, and so creates the key again.
    exchange(&mut client, b"GET other\r\nTTL short\r\n", ":1\r\n$1\r\n1\r\n:-1\r\n").await;
}

#[tokio::test]
async fn scan_in_a_script_respects_count_and_eventually_returns_every_key() {
    const SCAN_ONCE: &str = "return redis.call('SCAN', ARGV[1], 'COUNT', 20)";
    const FOLLOW_CURSOR: &str = "local cursor, count = 0, 0
        repeat
            local page = redis.call('SCAN', cursor, 'MATCH', 'key:*')
            cursor, count = tonumber(page[1]), count + #page[2]
        until cursor == 0
        return count";
    const DELETE_UNTIL_EMPTY: &str = "repeat
            local keys = redis.call('SCAN', 0)[2]
            for _, key in ipairs(keys) do redis.call('DEL', key) end
        until #keys == 0";
    for setting in [Batch, Atomic] {
        let (_server, mut connection) = start(setting).await;
        let items: Vec<_> = (0..300).map(|number| (format!("key:{number}"), 1)).collect();
        connection.mset::<_, _, ()>(&items).await.unwrap();
        let (mut cursor, mut found) = (0, 0);
        loop {
            let page: (u64, Vec<String>) =
                cmd("EVAL").arg(SCAN_ONCE).arg(0).arg(cursor).query_async(&mut connection).await.unwrap();
            assert!(page.1.len() <= 40, "{} keys", page.1.len());
            (cursor, found) = (page.0, found + page.1.len());
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(found, 300);
        assert_eq!(cmd("EVAL").arg(FOLLOW_CURSOR).arg(0).query_async(&mut connection).await, Ok(300));
        cmd("EVAL").arg(DELETE_UNTIL_EMPTY).arg(0).exec_async(&mut connection).await.unwrap();
        assert_eq!(connection.keys::<_, Vec<String>>("*").await.unwrap(), [""; 0]);
    }
}

#[tokio::test]
async fn a_blocking_pop_writes_only_the_slot_of_the_first_key_with_an_element() {
    let (server, _) = start(Atomic).await;
    let mut client = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut client, b"RPUSH b 1 2\r\nRPUSH c 3\r\n", ":2\r\n:1\r\n").await;
    // A transaction on the slot of `a` or `c` now fails.
    server.store.read_only_slots.lock().unwrap().extend([slot(b"a"), slot(b"c")]);
    exchange(&mut client, b"BLPOP a b c 0\r\n", "*2\r\n$1\r\nb\r\n$1\r\n1\r\n").await;
    exchange(&mut client, b"BLMPOP 0 3 a b c LEFT COUNT 5\r\n", "*2\r\n$1\r\nb\r\n*1\r\n$1\r\n2\r\n").await;
}

#[tokio::test]
async fn exec_that_fails_midway_says_that_parts_took_effect() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (server, _) = start(Batch).await;
    let (mut client, mut replies) = (TcpStream::connect(server.address).await.unwrap(), String::new());
    server.store.read_only_slots.lock().unwrap().insert(slot(b"b"));
    client.write_all(b"MULTI\r\nRPUSH a 1\r\nRPUSH b 1\r\nKEYS *\r\nEXEC\r\nQUIT\r\n").await.unwrap();
    client.read_to_string(&mut replies).await.unwrap();
    assert!(replies.contains("*3\r\n:1\r\n-") && replies.contains("some of them took effect"), "{replies}");
}
