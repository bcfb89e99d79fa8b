//! Tests Lua function libraries and scripts: across several nodes, under memory limits, and with their callers' permissions. The cases
//! in `redis/functions.txt` compare the replies with those of Redis.
//!
//! `connect` starts a node on an in-memory store, and `serve` starts another node on the same store. `exchange` sends a request,
//! asserts that the reply starts with the expected text, and leaves the rest of the reply unread.

use crate::server::{acl_file, connect, exchange, serve};
use annulus_redis::config::Limits;
use bytes::Bytes;
use std::sync::atomic::Ordering::SeqCst;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns a command that loads a library `mine` with one function `f`.
fn load(options: &str, body: &str) -> Vec<u8> {
    let code = format!(r"#!lua name=mine\nredis.register_function('f', function(keys, args) {body} end)");
    format!("FUNCTION LOAD {options} \"{code}\"\r\n").into_bytes()
}

async fn skip_rest_of_line(connection: &mut TcpStream) {
    while connection.read_u8().await.unwrap() != b'\n' {}
}

#[tokio::test]
async fn replaced_library_takes_effect_on_every_node() {
    let (server, mut first) = connect(Limits::default()).await;
    let other = serve(server.store.clone()).await;
    let mut other = TcpStream::connect(other.address).await.unwrap();
    exchange(&mut other, b"FCALL f 0\r\n", "-ERR Function not found\r\n").await;
    for version in 0..20 {
        exchange(&mut first, &load("REPLACE", &format!("return {version}")), "$4\r\nmine\r\n").await;
        exchange(&mut other, b"FCALL f 0\r\n", &format!(":{version}\r\n")).await;
    }
    exchange(&mut other, b"FUNCTION DELETE mine\r\n", "+OK\r\n").await;
    exchange(&mut first, b"FCALL f 0\r\n", "-ERR Function not found\r\n").await;
    let is_persistent = |key: &Bytes| {
        server.store.object(key).visible_ignoring_expiry().is_some_and(|visible| visible.expires_at_ms.is_none())
    };
    let persistent_keys = server.store.keys().iter().filter(|key| is_persistent(key)).count();
    assert_eq!(persistent_keys, 1, "only the key that lists the libraries should remain");
}

/// Cluster clients send `FUNCTION LOAD`, `DELETE` and `RESTORE` to every master. Annulus nodes share their libraries, so the
/// command has already taken effect when it reaches the second node. Each node must nevertheless accept the command once.
#[tokio::test]
async fn function_commands_repeated_on_each_node_get_the_same_reply() {
    let (server, mut first) = connect(Limits::default()).await;
    let other = serve(server.store.clone()).await;
    let mut other = TcpStream::connect(other.address).await.unwrap();
    let already_exists = "-ERR Library 'mine' already exists\r\n";
    for connection in [&mut first, &mut other] {
        exchange(connection, &load("", "return 1"), "$4\r\nmine\r\n").await;
    }
    exchange(&mut first, &load("", "return 1"), already_exists).await;
    exchange(&mut other, &load("", "return 2"), already_exists).await;
    let dump_request = b"FUNCTION DUMP\r\n";
    first.write_all(dump_request).await.unwrap();
    let mut dump = vec![0; 4096];
    let length = first.read(&mut dump).await.unwrap();
    let payload_start = dump.iter().position(|&byte| byte == b'\n').unwrap() + 1;
    for connection in [&mut other, &mut first] {
        exchange(connection, b"FUNCTION DELETE mine\r\n", "+OK\r\n").await;
    }
    exchange(&mut other, b"FUNCTION DELETE mine\r\n", "-ERR Library not found\r\n").await;
    let dump = &dump[payload_start..length - 2];
    let restore =
        [format!("*3\r\n$8\r\nFUNCTION\r\n$7\r\nRESTORE\r\n${}\r\n", dump.len()).as_bytes(), dump, b"\r\n"]
            .concat();
    for connection in [&mut first, &mut other] {
        exchange(connection, &restore, "+OK\r\n").await;
    }
    exchange(&mut first, &restore, "-ERR Library mine already exists\r\n").await;
}

#[tokio::test]
async fn concurrently_loaded_libraries_are_all_stored() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, &load("", "return 1"), "$4\r\nmine\r\n").await;
    // The next three transactions conflict with a simulated concurrent write, and must be retried.
    server.store.conflicts_left.store(3, SeqCst);
    let load_other =
        b"FUNCTION LOAD \"#!lua name=other\\nredis.register_function('g', function() return 2 end)\"\r\n";
    exchange(&mut connection, load_other, "$5\r\nother\r\n").await;
    exchange(&mut connection, b"FCALL f 0\r\nFCALL g 0\r\n", ":1\r\n:2\r\n").await;
    // Within EXEC, a call runs the code that earlier commands have loaded.
    let exec = [b"MULTI\r\n", &load("REPLACE", "return 3")[..], b"FCALL f 1 k\r\nEXEC\r\n"].concat();
    exchange(&mut connection, &exec, "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$4\r\nmine\r\n:3\r\n").await;
}

#[tokio::test]
async fn function_has_the_permissions_of_its_caller() {
    let (_file, limits) = acl_file(
        "user default on nopass ~* &* +@all\n\
         user calls on nopass ~own +fcall +get\n\
         user reads on nopass ~* +@all -@scripting\n",
    );
    let (server, mut connection) = connect(limits).await;
    exchange(&mut connection, &load("", "return redis.call(args[1], keys[1])"), "$4\r\nmine\r\n").await;
    exchange(&mut connection, b"AUTH calls x\r\nFCALL f 1 own get\r\n", "+OK\r\n$-1\r\n").await;
    exchange(&mut connection, b"FCALL f 1 other get\r\n", "-NOPERM No permissions to access a key\r\n").await;
    exchange(&mut connection, b"FCALL f 1 own del\r\n", "-NOPERM User calls has no permissions to run the 'del'")
        .await;
    let mut connection = TcpStream::connect(server.address).await.unwrap();
    let refused = "-NOPERM User reads has no permissions to run the 'fcall' command\r\n";
    exchange(&mut connection, b"AUTH reads x\r\nFCALL f 0\r\n", &format!("+OK\r\n{refused}")).await;
}

#[tokio::test]
async fn script_that_runs_out_of_memory_writes_nothing() {
    let (_server, mut connection) = connect(Limits::default()).await;
    // The script allocates 72 MiB in one step. If it allocated gradually, a busy machine could reach the script time limit first.
    let fill = "redis.call('set', KEYS[1], 1) local s = string.rep('x', 2^23) s = s..s..s..s..s..s..s..s..s";
    let refused = "-ERR not enough memory";
    for version in 0..3 {
        exchange(&mut connection, format!("EVAL \"{fill} -- {version}\" 1 k\r\n").as_bytes(), refused).await;
        skip_rest_of_line(&mut connection).await;
        exchange(&mut connection, b"GET k\r\n", "$-1\r\n").await;
        exchange(&mut connection, &load("REPLACE", &fill.replace("KEYS", "keys")), "$4\r\nmine\r\n").await;
        exchange(&mut connection, b"FCALL f 1 k\r\n", refused).await;
        skip_rest_of_line(&mut connection).await;
        exchange(&mut connection, b"GET k\r\n", "$-1\r\n").await;
    }
}

#[tokio::test]
async fn large_scripts_are_evicted_to_make_space_for_new_ones() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let text = "x".repeat(1 << 20);
    for number in 0..100 {
        let script = format!("return #'{text}' + {number}");
        let eval = format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0\r\n", script.len());
        exchange(&mut connection, eval.as_bytes(), &format!(":{}\r\n", (1 << 20) + number)).await;
    }
}

#[tokio::test]
async fn aborted_transaction_loads_no_library() {
    let (server, mut connection) = connect(Limits::default()).await;
    let mut other = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut connection, b"WATCH version\r\n", "+OK\r\n").await;
    exchange(&mut other, b"SET version 2\r\n", "+OK\r\n").await;
    let exec = [b"MULTI\r\nSET version 3\r\n", &load("", "return 1")[..], b"EXEC\r\n"].concat();
    exchange(&mut connection, &exec, "+OK\r\n+QUEUED\r\n+QUEUED\r\n*-1\r\n").await;
    exchange(&mut connection, b"FCALL f 0\r\n", "-ERR Function not found\r\n").await;
}

#[tokio::test]
async fn script_cannot_read_keys_that_are_forbidden_to_its_user() {
    let (_file, limits) = acl_file("user default on nopass ~own* &* +@all\n");
    let (_server, mut connection) = connect(limits).await;
    let refused = "-ERR This Redis command is not allowed from script";
    // `ANNULUS` is the command for Annulus's own extensions. Its subcommands must not let a script bypass the ACL.
    for call in ["'annulus', 'consistency', 'secret'", "'annulus', 'where', 'own'", "'annulus', 'ring'"] {
        exchange(&mut connection, format!("EVAL \"return redis.call({call})\" 0\r\n").as_bytes(), refused).await;
        skip_rest_of_line(&mut connection).await;
    }
    let refused = "-NOPERM No permissions to access a key";
    exchange(&mut connection, b"EVAL \"return redis.call('annulus', 'get', 'secret')\" 0\r\n", refused).await;
}

#[tokio::test]
async fn script_has_the_permissions_of_the_user_who_sent_it() {
    let (_file, limits) = acl_file("user default on nopass ~* &* +@all\nuser low on nopass ~low* +@all\n");
    let (_server, mut connection) = connect(limits).await;
    let read = "EVAL \"return redis.call('get', 'secret')\" 0";
    exchange(&mut connection, b"SET secret 1\r\nAUTH low x\r\n", "+OK\r\n+OK\r\n").await;
    exchange(&mut connection, format!("{read}\r\nAUTH default x\r\n").as_bytes(), "-NOPERM").await;
    skip_rest_of_line(&mut connection).await;
    // Read the reply to the pipelined AUTH.
    exchange(&mut connection, b"", "+OK\r\n").await;
    exchange(&mut connection, format!("{read}\r\nAUTH low x\r\n").as_bytes(), "$1\r\n1\r\n+OK\r\n").await;
    // As in Redis, queued commands run with the permissions that the connection has at EXEC.
    let exec = format!("MULTI\r\n{read}\r\nEXEC\r\nAUTH default x\r\n");
    exchange(&mut connection, exec.as_bytes(), "+OK\r\n+QUEUED\r\n*1\r\n-NOPERM").await;
}
