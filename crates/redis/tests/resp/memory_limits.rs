//! A node uses bounded memory, even if clients do not read replies, announce huge requests or repeat arguments.
//!
//! `connect` starts a server on an in-memory store, and returns it with one connection. `exchange` sends a request, and asserts
//! the next bytes received. An empty request only reads. Where a test asserts only the start of a reply, a `read_u8` loop discards
//! the rest of the line. `store.delay_ms` slows down the store's reads and writes, so that they overlap.

use crate::memory::MemoryStore;
use crate::server::{acl_file, connect, exchange};
use crate::transcript::{Client, command};
use annulus_redis::config::Limits;
use annulus_redis::rdb::{Value, dump};
use futures::future::join_all;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Limits under which a stalled client is not evicted (disconnected to free its memory) during the test.
fn without_eviction() -> Limits {
    Limits { client_eviction_delay: Duration::from_secs(3600), ..Limits::default() }
}

#[tokio::test]
async fn reads_are_rejected_when_memory_is_full_but_every_request_gets_a_reply() {
    let request_timeout = Duration::from_millis(200);
    let limits = Limits { client_bytes_max: 2 << 20, request_timeout, ..without_eviction() };
    let (server, mut first) = connect(limits).await;
    let value = "x".repeat(1 << 20);
    exchange(&mut first, format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{value}\r\n").as_bytes(), "+OK\r\n")
        .await;
    let mut stalled_clients = Vec::new();
    for _ in 0..20 {
        // Use a small receive buffer, so that the connection stalls soon however fast the machine is.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        let mut stalled = socket.connect(server.address).await.unwrap();
        stalled.write_all(&b"GET a\r\n".repeat(50)).await.unwrap();
        stalled_clients.push(stalled);
    }
    // Wait while the unread replies fill the socket buffers, and then the server's memory for clients (`client_bytes_max`).
    tokio::time::sleep(Duration::from_millis(500)).await;
    exchange(&mut first, b"PING\r\n", "+PONG\r\n").await;
    let mut refused = 0;
    for mut stalled in stalled_clients {
        let mut all = Vec::new();
        stalled.write_all(b"QUIT\r\n").await.unwrap();
        stalled.read_to_end(&mut all).await.unwrap();
        let text = String::from_utf8(all).unwrap();
        let (values, refusals) = (text.matches("$1048576\r\n").count(), text.matches("-OVERLOADED").count());
        assert!(values + refusals == 50 && text.ends_with("+OK\r\n"), "{values} values, {refusals} refusals");
        refused += refusals;
    }
    assert!((1..1000).contains(&refused), "expected some but not all reads to be refused, got {refused} of 1000");
    exchange(&mut first, b"STRLEN a\r\n", ":1048576\r\n").await;
}

#[tokio::test]
async fn read_waits_for_memory_even_after_the_previous_one_was_rejected() {
    let request_timeout = Duration::from_secs(5);
    let (server, mut client) =
        connect(Limits { client_bytes_max: 2 << 20, request_timeout, ..Limits::default() }).await;
    exchange(&mut client, b"SET a 1\r\n", "+OK\r\n").await;
    // Pretend that another connection grows from 0 bytes to the whole limit. It releases the memory further down.
    server.front_metrics.memory.update_usage(0, 2 << 20);
    let refused = "-OVERLOADED overloaded: client memory is full of replies that other clients have not read yet; try again \
                   later\r\n";
    exchange(&mut client, b"GET a\r\n", refused).await;
    client.write_all(b"GET a\r\n").await.unwrap();
    // Give the read time to start waiting.
    tokio::time::sleep(Duration::from_millis(100)).await;
    server.front_metrics.memory.update_usage(2 << 20, 0);
    exchange(&mut client, b"", "$1\r\n1\r\n").await;
}

async fn client_with_memory(client_bytes_max: usize) -> Client {
    let limits = Limits { client_bytes_max, request_timeout: Duration::from_millis(200), ..without_eviction() };
    Client::start(MemoryStore::new(limits), "resp2").await
}

#[tokio::test]
async fn pipelined_reads_of_a_sparse_bitmap_stay_within_the_memory_limit() {
    let mut client = client_with_memory(8 << 20).await;
    // Small replies let the connection start many reads together.
    client.check(&format!("SETBIT b 16000001 1 => :0{}", "\nGET missing => nil".repeat(20))).await;
    let mut pipeline = redis::pipe();
    (0..16).for_each(|_| _ = pipeline.get("b"));
    let replies = client.connection.send_packed_commands(&pipeline, 0, 16).await.unwrap();
    let is_refused =
        |reply: &&redis::Value| matches!(reply, redis::Value::ServerError(error) if error.code() == "OVERLOADED");
    assert_eq!(replies.iter().filter(is_refused).count(), 12, "four replies fit");
    assert_eq!(client.query("GET b").await.len(), 2_000_001);
}

/// The connection's estimate of its next reply must not take the memory that the reply needs.
#[tokio::test]
async fn large_bitmap_can_be_read_repeatedly() {
    let mut client = client_with_memory(8 << 20).await;
    client.check("SETBIT b 31999999 1 => :0").await;
    for _ in 0..3 {
        let reply = client.query("GET b").await;
        assert_eq!(reply.len(), 4_000_000, "{reply:.200}");
    }
}

#[tokio::test]
async fn request_that_can_never_get_its_memory_is_not_told_to_retry() {
    let mut client = client_with_memory(8 << 20).await;
    let (array, value) = (format!("[{}0]", "0,".repeat(149_999)), "x".repeat(5 << 20));
    let transcript = format!(
        "JSON.SET large $ {array} => OK
        JSON.ARRAPPEND large . {array} => -ERR the request needs…
        JSON.ARRPOP large => 0
        SETBIT b 39999999 1 => :0
        MGET b b => -ERR the request needs 10000000 bytes of client memory (limit 6291456); nothing was written…
        HSET h f {value} => -ERR the request needs…
        EXISTS h => :0"
    );
    client.check(&transcript).await;
}

#[tokio::test]
async fn parsed_json_needs_free_memory() {
    let mut client = client_with_memory(8 << 20).await;
    let (memory, array) = (client.server.front_metrics.memory.clone(), format!("[{}0]", "0,".repeat(149_999)));
    client.check(&format!("JSON.SET large $ {array} => OK\nJSON.SET small $ [] => OK\nGET a => nil")).await;
    memory.update_usage(0, 5 << 20);
    let transcript = format!(
        "JSON.ARRLEN large => -OVERLOADED…
        JSON.ARRAPPEND small . {array} => -OVERLOADED…
        EVAL redis.call('set','a',1)redis.pcall('json.clear','large') 0 => -OVERLOADED…
        JSON.ARRAPPEND small . 1 => :1"
    );
    client.check(&transcript).await;
    let mut restore = command("RESTORE restored 0");
    restore.arg(&dump(&Value::Json(array.into()))[..]);
    assert_eq!(restore.exec_async(&mut client.connection).await.unwrap_err().code(), Some("OVERLOADED"));
    memory.update_usage(5 << 20, 0);
    restore.exec_async(&mut client.connection).await.unwrap();
    client.check("JSON.ARRLEN large => :150000\nGET a => nil").await;
}

/// If a pipeline did not yield, hundreds of clients with long pipelines would leave a node no time to serve other nodes.
#[tokio::test]
async fn long_pipeline_yields_to_other_connections() {
    for (command, field) in [("GET a\r\n", "cmdstat_get:calls="), ("ECHO a\r\n", "cmdstat_echo:calls=")] {
        let (server, mut first) = connect(Limits::default()).await;
        let mut other = TcpStream::connect(server.address).await.unwrap();
        exchange(&mut first, b"PING\r\n", "+PONG\r\n").await;
        exchange(&mut other, b"PING\r\n", "+PONG\r\n").await;
        first.write_all(command.repeat(1000).as_bytes()).await.unwrap();
        other.write_all(b"INFO commandstats\r\n").await.unwrap();
        let mut info = vec![0; 4096];
        let length = other.read(&mut info).await.unwrap();
        let info = String::from_utf8_lossy(&info[..length]);
        let calls = info.split(field).nth(1).and_then(|rest| rest.split(',').next());
        let calls: usize = calls.map_or(0, |calls| calls.parse().unwrap());
        assert!((1..500).contains(&calls), "{calls} of 1000 were executed before INFO: {info}");
    }
}

/// The client memory limit of a node with 256 MiB of memory.
const SMALL_NODE_CLIENT_BYTES_MAX: usize = 29 << 20;

#[tokio::test]
async fn small_node_serves_many_new_clients_that_read_concurrently() {
    let (server, mut first) =
        connect(Limits { client_bytes_max: SMALL_NODE_CLIENT_BYTES_MAX, ..Limits::default() }).await;
    server.store.delay_ms.store(2, SeqCst);
    let large = format!("${}\r\n{}\r\n", 1 << 20, "x".repeat(1 << 20));
    exchange(&mut first, format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n{large}").as_bytes(), "+OK\r\n").await;
    exchange(&mut first, b"SET a 1\r\n", "+OK\r\n").await;
    // The server reserves memory for a new client's first reply, based on the size of recent replies. Run twice, so that the
    // second iteration follows a large reply.
    for _ in 0..2 {
        let mut clients = Vec::new();
        for _ in 0..200 {
            clients.push(TcpStream::connect(server.address).await.unwrap());
        }
        join_all(clients.iter_mut().map(|client| exchange(client, b"GET a\r\n", "$1\r\n1\r\n"))).await;
        exchange(&mut first, b"GET large\r\n", &large).await;
    }
}

#[tokio::test]
async fn blocked_stream_readers_leave_memory_for_other_clients() {
    let (server, mut first) =
        connect(Limits { client_bytes_max: SMALL_NODE_CLIENT_BYTES_MAX, ..Limits::default() }).await;
    let mut waiting = Vec::new();
    for _ in 0..200 {
        let mut client = TcpStream::connect(server.address).await.unwrap();
        client.write_all(b"XREAD BLOCK 0 STREAMS s $\r\n").await.unwrap();
        waiting.push(client);
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    exchange(&mut first, b"SET a 1\r\nGET a\r\n", "+OK\r\n$1\r\n1\r\n").await;
    exchange(&mut first, b"XADD s 1-1 f v\r\n", "$3\r\n1-1\r\n").await;
    let entry = "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n";
    join_all(waiting.iter_mut().map(|client| exchange(client, b"", entry))).await;
}

#[tokio::test]
async fn incomplete_requests_stay_within_the_memory_limit() {
    let limits = Limits { client_bytes_max: 16 << 20, ..without_eviction() };
    let (server, mut first) = connect(limits).await;
    let partial = [&b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n"[..], &[b'x'; 1 << 10]].concat();
    let mut stalled_clients = Vec::new();
    for _ in 0..40 {
        let mut stalled = TcpStream::connect(server.address).await.unwrap();
        stalled.write_all(&partial).await.unwrap();
        // Start the requests one at a time, so that each sees the memory that the earlier ones hold.
        exchange(&mut first, b"PING\r\n", "+PONG\r\n").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        stalled_clients.push(stalled);
    }
    exchange(&mut first, b"SET b 1\r\nGET b\r\n", "+OK\r\n$1\r\n1\r\n").await;
    let (mut stored, mut refused) = (0, 0);
    for mut stalled in stalled_clients {
        stalled.write_all(&vec![b'x'; (1 << 20) - (1 << 10)]).await.unwrap();
        stalled.write_all(b"\r\nQUIT\r\n").await.unwrap();
        let mut all = String::new();
        stalled.read_to_string(&mut all).await.unwrap();
        stored += all.matches("+OK\r\n+OK\r\n").count();
        refused += all.matches("-OVERLOADED").count();
        assert!(all.ends_with("+OK\r\n"), "the connection must stay open: {all}");
    }
    assert_eq!((stored + refused, (8..=14).contains(&stored)), (40, true), "{stored} stored, {refused} refused");
    exchange(&mut first, b"STRLEN a\r\n", ":1048576\r\n").await;
}

#[tokio::test]
async fn unauthenticated_clients_hold_little_memory() {
    let (_directory, limits) = acl_file("user app on >secret allkeys +@all\n");
    let (server, mut first) = connect(limits).await;
    let blank_lines = [&b"\r\n".repeat(300_000)[..], b"*2\r\n$4\r\nAUTH\r\n$4000\r\n", &[b'x'; 3000]].concat();
    let pings = b"PING\r\n".repeat(500_000);
    let mut anonymous_clients = Vec::new();
    for request in [blank_lines, pings].iter().flat_map(|request| [request; 10]) {
        let mut anonymous = TcpStream::connect(server.address).await.unwrap();
        // The write may never finish, because the server stops reading from a client that does not read its replies.
        let _ = tokio::time::timeout(Duration::from_millis(200), anonymous.write_all(request)).await;
        anonymous_clients.push(anonymous);
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let held = server.held_bytes();
    assert!(held <= anonymous_clients.len() * (16 << 10), "{held} bytes");
    exchange(&mut first, b"AUTH app secret\r\nSET a 1\r\n", "+OK\r\n+OK\r\n").await;
}

#[tokio::test]
async fn commands_inside_http_requests_are_not_executed() {
    let (server, mut first) = connect(Limits::default()).await;
    for sent in ["POST / HTTP/1.1\r\nHost: a\r\n\r\nSET evil 1\r\n", "GET a\r\nhost: a\r\nSET evil 1\r\n"] {
        let mut browser = TcpStream::connect(server.address).await.unwrap();
        browser.write_all(sent.as_bytes()).await.unwrap();
        let mut all = Vec::new();
        // Unread input may turn the close into a connection reset.
        let end = tokio::time::timeout(Duration::from_secs(10), browser.read_to_end(&mut all)).await;
        assert!(end.is_ok(), "the connection is still open after {sent:?}");
    }
    exchange(&mut first, b"EXISTS evil\r\nPING\r\n", ":0\r\n+PONG\r\n").await;
}

#[tokio::test]
async fn watching_many_keys_is_fast() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let keys: String = (100_000..300_000).map(|key| format!("$6\r\n{key}\r\n")).collect();
    exchange(&mut connection, format!("*200001\r\n$5\r\nWATCH\r\n{keys}").as_bytes(), "+OK\r\n").await;
}

#[tokio::test]
async fn total_size_of_watched_keys_is_limited() {
    let limits = Limits { connection_request_bytes_max: 10_000, ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    exchange(&mut connection, &b"WATCH again\r\n".repeat(1000), &"+OK\r\n".repeat(1000)).await;
    let keys: String = (0..1000).map(|key| format!("WATCH {key}\r\n")).collect();
    connection.write_all(keys.as_bytes()).await.unwrap();
    exchange(&mut connection, b"UNWATCH\r\nWATCH a\r\nQUIT\r\n", "").await;
    let mut replies = String::new();
    connection.read_to_string(&mut replies).await.unwrap();
    let refused = replies.matches("-ERR transaction too large").count();
    assert!((800..1000).contains(&refused) && replies.ends_with("+OK\r\n+OK\r\n+OK\r\n"), "{refused}");
}

#[tokio::test]
async fn repeated_keys_are_read_with_bounded_concurrency() {
    let (server, mut connection) = connect(Limits::default()).await;
    exchange(&mut connection, b"SADD s a b\r\nSET k v\r\n", ":2\r\n+OK\r\n").await;
    let request = |name: &str, keys: &str| format!("{name}{}\r\n", format!(" {keys}").repeat(1000));
    exchange(&mut connection, request("RPUSH l", "k").as_bytes(), ":1000\r\n").await;
    server.store.delay_ms.store(1, SeqCst);
    exchange(&mut connection, request("SINTER", "s").as_bytes(), "*2\r\n$1\r\na\r\n$1\r\nb\r\n").await;
    exchange(&mut connection, request("EXISTS", "k").as_bytes(), ":1000\r\n").await;
    let values = format!("*1000\r\n{}", "$1\r\nv\r\n".repeat(1000));
    exchange(&mut connection, request("MGET", "k").as_bytes(), &values).await;
    exchange(&mut connection, b"SORT_RO l BY none GET *\r\n", &values).await;
    let peak = server.store.in_flight_peak.load(SeqCst);
    assert!((8..=64).contains(&peak), "{peak} concurrent reads");
}

#[tokio::test]
async fn larger_values_are_read_with_less_concurrency() {
    let limits = Limits { connection_reply_bytes_max: 64 << 10, ..Limits::default() };
    let (server, mut connection) = connect(limits).await;
    let (value, keys) = ("x".repeat(16 << 10), " k".repeat(20));
    exchange(&mut connection, format!("SET k {value}\r\nRPUSH l{keys}\r\n").as_bytes(), "+OK\r\n:20\r\n").await;
    server.store.delay_ms.store(1, SeqCst);
    for request in [format!("MGET{keys}\r\n"), String::from("SORT_RO l BY none GET *\r\n")] {
        exchange(&mut connection, request.as_bytes(), "-ERR reply too large").await;
        while connection.read_u8().await.unwrap() != b'\n' {}
    }
    let peak = server.store.in_flight_peak.load(SeqCst);
    assert!(peak <= 4, "{peak} concurrent reads");
}

/// A request can ask for the same stored value any number of times.
#[tokio::test]
async fn small_requests_for_huge_replies_are_rejected() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let long = "x".repeat(8000);
    let stored = format!("HSET h f {long}\r\nSADD s {long}\r\nRPUSH l {long}\r\nXADD x 1 f {long}\r\n");
    exchange(&mut connection, stored.as_bytes(), ":1\r\n:1\r\n:1\r\n$3\r\n1-0\r\n").await;
    let repeated = |word: &str| format!(" {word}").repeat(5000);
    for request in [
        String::from("HRANDFIELD h -1048576 WITHVALUES"),
        String::from("SRANDMEMBER s -1048576"),
        format!("HMGET h{}", repeated("f")),
        format!("SORT_RO l BY none{}", repeated("GET #")),
        format!("XREAD STREAMS{}{}", repeated("x"), repeated("0")),
    ] {
        exchange(&mut connection, format!("{request}\r\n").as_bytes(), "-ERR reply too large").await;
        while connection.read_u8().await.unwrap() != b'\n' {}
    }
    let script = "EVAL \"return redis.call('srandmember', 's', -1048576)\" 1 s\r\n";
    exchange(&mut connection, script.as_bytes(), "-ERR ").await;
    let mut refusal = Vec::new();
    while refusal.last() != Some(&b'\n') {
        refusal.push(connection.read_u8().await.unwrap());
    }
    let refusal = String::from_utf8(refusal).unwrap();
    // On a busy machine, the script may reach its one-second time limit first.
    assert!(refusal.starts_with("reply too large") || refusal.starts_with("the script was stopped"), "{refusal}");
    let value = "x".repeat(8 << 20);
    let stored = format!("*3\r\n$3\r\nSET\r\n$1\r\nv\r\n${}\r\n{value}\r\n", value.len());
    exchange(&mut connection, stored.as_bytes(), "+OK\r\n").await;
    let transaction = format!("MULTI\r\n{}EXEC\r\n", "GET v\r\n".repeat(5));
    let expected = format!("+OK\r\n{}-ERR reply too large", "+QUEUED\r\n".repeat(5));
    exchange(&mut connection, transaction.as_bytes(), &expected).await;
    while connection.read_u8().await.unwrap() != b'\n' {}
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
}

/// The requested count must be checked first, because random sampling allocates memory before it reads any element.
#[tokio::test]
async fn random_sample_is_limited_by_the_maximum_reply_size() {
    let limits = Limits { connection_reply_bytes_max: 16 << 10, ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    let members: String = (0..600).map(|number| format!(" {number}")).collect();
    let pairs: String = (0..600).map(|number| format!(" {number} {number}")).collect();
    let filled = format!("SADD s{members}\r\nHSET h{pairs}\r\nZADD z{pairs}\r\n");
    exchange(&mut connection, filled.as_bytes(), ":600\r\n:600\r\n:600\r\n").await;
    for command in ["SRANDMEMBER s", "SPOP s", "HRANDFIELD h", "ZRANDMEMBER z"] {
        exchange(&mut connection, format!("{command} 550\r\n").as_bytes(), "-ERR reply too large").await;
        while connection.read_u8().await.unwrap() != b'\n' {}
        exchange(&mut connection, format!("{command} 1\r\n").as_bytes(), "*1\r\n$").await;
        for _ in 0..2 {
            while connection.read_u8().await.unwrap() != b'\n' {}
        }
    }
    exchange(&mut connection, b"SCARD s\r\n", ":599\r\n").await;
}

#[tokio::test]
async fn members_shared_by_several_sets_count_once_towards_the_limit() {
    let limits = Limits { connection_reply_bytes_max: 16 << 10, ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    let members: String = (100..400).map(|member| format!(" {member}")).collect();
    exchange(&mut connection, format!("SADD s{members}\r\n").as_bytes(), ":300\r\n").await;
    exchange(&mut connection, b"SUNIONSTORE d s s s s\r\n", ":300\r\n").await;
}

/// A command retains its inputs only up to the maximum reply size, and reads the remaining inputs again when it needs them.
#[tokio::test]
async fn sorted_set_inputs_may_exceed_the_maximum_reply_size() {
    let limits = Limits { connection_reply_bytes_max: 16 << 10, ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    let members: String = (100..200).map(|member| format!(" 1 {member}")).collect();
    exchange(&mut connection, format!("ZADD z{members}\r\n").as_bytes(), ":100\r\n").await;
    let keys = " z".repeat(100);
    let request = format!("ZINTERCARD 100{keys}\r\nZUNIONSTORE d 100{keys}\r\nZSCORE d 150\r\n");
    exchange(&mut connection, request.as_bytes(), ":100\r\n:100\r\n$3\r\n100\r\n").await;
}

/// Most of these scripts would take hours or gigabytes if only Lua's own instructions and memory were counted.
#[tokio::test]
async fn script_limits_also_cover_library_functions() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let many_strings = "local s, t = string.rep('x', 2^23), {} for i = 1, 4000 do t[i] = s end ";
    let (too_large, too_slow) = ("-ERR the result would exceed", "-ERR the script was stopped");
    for (script, expected) in [
        (format!("{many_strings}return t"), "-ERR reply too large"),
        // `t[1]` and `t[2]` each fit into the result, but together they do not. `t[1]` is short, so that little is encoded before
        // the script fails. On a busy machine, encoding megabytes could exceed the script time limit first.
        (
            format!("{many_strings}t[1], t[2] = s:sub(1, 99), string.rep('x', 2^24 - 50) return cjson.encode(t)"),
            too_large,
        ),
        (format!("{many_strings}return cmsgpack.pack(t)"), too_large),
        (format!("{many_strings}return struct.pack(string.rep('s', 4000), unpack(t))"), too_large),
        (format!("{many_strings}return redis.call('mset', unpack(t))"), too_large),
        (String::from("return #string.rep('x', 2^40)"), too_large),
        (String::from("return #string.rep('', 2^40)"), ":0\r\n"),
        (String::from("while true do string.rep('', 2147483647) end"), too_slow),
        (String::from("while true do redis.sha1hex(string.rep('x', 2^23)) end"), too_slow),
        (
            String::from(
                "local a, b, t = string.rep('x', 2^23), string.rep('x', 2^23) .. 'y', {} \
                 for i = 1, 100000 do t[i] = i % 2 == 0 and a or b end table.sort(t)",
            ),
            too_slow,
        ),
        (String::from("coroutine.wrap(function() while true do end end)()"), too_slow),
        (String::from("while true do coroutine.wrap(function() end)() end"), too_slow),
        (String::from("while true do pcall(coroutine.wrap(function() while true do end end)) end"), too_slow),
        (String::from("return unpack({}, 0, 2147483647)"), "-ERR too many results to unpack"),
        (String::from("return unpack({}, 0/0, 2147483647)"), "-ERR too many results to unpack"),
        (String::from("return {unpack({1, 2, 3}, 2)}"), "*2\r\n:2\r\n:3\r\n"),
        (
            String::from("for i = 1, 5 do redis.call('publish', 'c', string.rep('x', 2^22)) end"),
            "-ERR the total size of the messages",
        ),
    ] {
        let request = format!("EVAL \"{script}\" 0\r\n");
        exchange(&mut connection, request.as_bytes(), expected).await;
        while expected.starts_with('-') && connection.read_u8().await.unwrap() != b'\n' {}
    }
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
}

/// Even the writes that the script made before it reached the limit must be discarded.
#[tokio::test]
async fn transaction_that_exceeds_a_limit_writes_nothing() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let value = "x".repeat(6 << 20);
    for key in ["{t}a", "{t}b", "{t}c"] {
        let request = format!("*3\r\n$3\r\nSET\r\n$4\r\n{key}\r\n${}\r\n{value}\r\n", value.len());
        exchange(&mut connection, request.as_bytes(), "+OK\r\n").await;
    }
    let large_reply = "local t = {} for i = 1, 3 do t[i] = redis.call('getdel', KEYS[i]) end return t";
    let endless = "redis.call('del', KEYS[1]) while true do end";
    let large_writes = "for _, k in ipairs(ARGV) do redis.pcall('set', k, string.rep('x', 6 * 2^20)) end return 1";
    for (script, keys, expected) in [
        (large_reply, "3 {t}a {t}b {t}c", "-ERR reply too large"),
        (endless, "1 {t}a", "-ERR the script was stopped"),
        (large_writes, "3 {t}d {t}e {t}f {t}d {t}e {t}f", "-ERR invalid request: the transaction writes"),
    ] {
        exchange(&mut connection, format!("EVAL \"{script}\" {keys}\r\n").as_bytes(), expected).await;
        while connection.read_u8().await.unwrap() != b'\n' {}
    }
    exchange(&mut connection, b"EXISTS {t}a {t}b {t}c {t}d {t}e {t}f\r\n", ":3\r\n").await;
}

/// Lua's built-in matcher would take minutes or years for the slow patterns, and crash the process with the last one.
#[tokio::test]
async fn too_slow_or_too_deep_lua_patterns_fail_the_script() {
    let (_server, mut connection) = connect(Limits::default()).await;
    for (subject_bytes, pattern, expected) in [
        (50_000, "string.rep('.-', 10) .. 'b'", "-ERR the script was stopped: it ran for longer than a second"),
        (70_000, "'[' .. string.rep('b', 8e6) .. ']'", "-ERR the script was stopped"),
        (70_000, "'[' .. string.rep('b', 8e6) .. 'a]*'", "-ERR the script was stopped"),
        (300_000, "string.rep('a?', 300000)", "-ERR pattern too complex"),
    ] {
        let script = format!("return string.find(string.rep('a', {subject_bytes}), {pattern})");
        exchange(&mut connection, format!("EVAL \"{script}\" 0\r\n").as_bytes(), expected).await;
        while connection.read_u8().await.unwrap() != b'\n' {}
    }
    exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
}

/// The store lists loaded scripts in internal strings, each of which is limited to `value_bytes_max`.
#[tokio::test]
async fn more_scripts_than_fit_in_one_index_can_be_loaded_and_flushed() {
    let limits = Limits { value_bytes_max: 4 << 10, ..Limits::default() };
    let (_server, mut connection) = connect(limits).await;
    for script in 100..2100 {
        exchange(&mut connection, format!("SCRIPT LOAD \"return {script}\"\r\n").as_bytes(), "$40\r\n").await;
        let mut digest_line = [0; 42];
        connection.read_exact(&mut digest_line).await.unwrap();
    }
    // The digests of `return 100` and `return 499`.
    let exists =
        b"SCRIPT EXISTS 22cd37f569ce84333afb93ba232d04d5aa6bb87a e611e2060b67d30b5a400593ff31fdae9242be30\r\n";
    exchange(&mut connection, exists, "*2\r\n:1\r\n:1\r\n").await;
    exchange(&mut connection, b"SCRIPT FLUSH\r\n", "+OK\r\n").await;
    exchange(&mut connection, exists, "*2\r\n:0\r\n:0\r\n").await;
}
