//! Behavior of Redis 8 that the test suites of client libraries depend on.
//!
//! The server under test runs on an in-memory store. `exchange` sends raw bytes, and asserts which bytes are received next.

use crate::collections::rewrite_head;
use crate::memory::MemoryStore;
use crate::server::{TestServer, acl_file, connect, exchange, open_connection, serve};
use crate::transcript::{Client, command};
use annulus_redis::config::Limits;
use annulus_redis::rdb::{Entry, EntryId, Stream, Value, dump};
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;

async fn client(server: &TestServer) -> MultiplexedConnection {
    open_connection(&redis::Client::open(format!("redis://{}", server.address)).unwrap()).await
}

async fn query<T: FromRedisValue>(client: &mut MultiplexedConnection, line: &str) -> T {
    let words: Vec<&str> = line.split(' ').collect();
    redis::cmd(words[0]).arg(&words[1..]).query_async(client).await.unwrap()
}

#[tokio::test]
async fn xtrim_removes_no_more_entries_than_its_limit() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = client(&server).await;
    for _ in 0..350 {
        query::<String>(&mut client, "XADD s * a b").await;
    }
    assert_eq!(query::<u64>(&mut client, "XTRIM s MAXLEN ~ 0 LIMIT 100").await, 100);
    query::<String>(&mut client, "XADD s MINID ~ 99999999999999 LIMIT 100 * a b").await;
    // `XADD` has added one entry to the remaining 250, and trimmed 100. `LIMIT 0` means no limit.
    assert_eq!(query::<u64>(&mut client, "XTRIM s MAXLEN ~ 0 LIMIT 0").await, 151);
}

#[tokio::test]
async fn approximate_trimming_removes_whole_nodes_unless_it_checks_references() {
    let mut client = Client::new().await;
    let entry = |ms| Entry { id: EntryId { ms, sequence: 0 }, fields: vec!["f".into(), "v".into()] };
    let (added, max_deleted) = (10_250, EntryId::default());
    let entries = (1..=added).map(entry).collect();
    let stream = Stream { entries, last: entry(added).id, added, max_deleted, groups: Vec::new() };
    command("RESTORE s 0")
        .arg(&dump(&Value::Stream(stream))[..])
        .exec_async(&mut client.connection)
        .await
        .unwrap();
    let transcript = "
        XTRIM s MAXLEN ~ 0 => :10000
        XTRIM s MAXLEN ~ 240 KEEPREF => :0
        XTRIM s MAXLEN ~ 240 ACKED => :10
        XTRIM s MAXLEN ~ 230 DELREF => :10
        XTRIM s MINID ~ 10150 => :80
        XADD s MAXLEN ~ 1 10251 f v => 10251-0
        XLEN s => :51";
    client.check(transcript).await;
}

#[tokio::test]
async fn large_integer_scores_are_formatted_with_all_digits() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = client(&server).await;
    for (score, expected) in [
        ("111612345678901234", "111612345678901232"),
        ("-111612345678901234", "-111612345678901232"),
        ("4611686018427387904", "4611686018427387904"),
        ("4611686018427388904", "4611686018427389000"),
    ] {
        query::<u64>(&mut client, &format!("ZADD z {score} m")).await;
        assert_eq!(query::<String>(&mut client, "ZSCORE z m").await, expected);
    }
}

#[tokio::test]
async fn a_refused_exec_ends_the_transaction() {
    let (_server, mut connection) = connect(Limits::default()).await;
    let aborted = "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
    let replies = format!("+OK\r\n+QUEUED\r\n{aborted}\r\n$-1\r\n");
    exchange(&mut connection, b"MULTI\r\nSET a 1\r\nEXEC x\r\nGET a\r\n", &replies).await;
}

#[tokio::test]
async fn info_reports_peak_memory_percentage_and_works_in_scripts() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = client(&server).await;
    let memory: String = query(&mut client, "INFO memory").await;
    assert!(
        memory.lines().any(|line| line.starts_with("used_memory_peak_perc:") && line.ends_with('%')),
        "{memory}"
    );
    let from_client: String = query(&mut client, "INFO").await;
    let from_script: String = query(&mut client, "EVAL return(redis.call('INFO')) 0").await;
    assert!(from_script.lines().all(|line| from_client.lines().any(|known| known == line)), "{from_script}");
    let section: String = query(&mut client, "EVAL return(redis.call('INFO','server')) 1 key").await;
    assert!(section.contains("redis_version:7.") && !section.contains("role:"), "{section}");
}

#[tokio::test]
async fn small_hashes_keep_the_order_of_insertion() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let (mut client, mut expected) = (client(&server).await, Vec::<String>::new());
    // Values of this size make the hash too large for one stored object, so the test covers a hash that spans several objects.
    let value = "v".repeat(60);
    for step in 0..1500u32 {
        // Pick one of 401 fields pseudorandomly. A hash keeps its order only up to 512 fields.
        let field = format!("f{}", step.wrapping_mul(2_654_435_761) % 401);
        if step % 4 == 3 {
            query::<u64>(&mut client, &format!("HDEL h {field}")).await;
            expected.retain(|known| *known != field);
        } else {
            query::<u64>(&mut client, &format!("HSET h {field} {value}")).await;
            expected.extend((!expected.contains(&field)).then_some(field));
        }
    }
    query::<u64>(&mut client, "COPY h copied").await;
    let dump: Vec<u8> = query(&mut client, "DUMP h").await;
    redis::cmd("RESTORE").arg("restored").arg(0).arg(dump).exec_async(&mut client).await.unwrap();
    for key in ["h", "copied", "restored"] {
        assert_eq!(query::<Vec<String>>(&mut client, &format!("HKEYS {key}")).await, expected, "{key}");
    }

    query::<u64>(&mut client, "HSET small one 1 two 2 three 3 four 4").await;
    query::<Vec<u64>>(&mut client, "HPEXPIRE small 60000 FIELDS 1 two").await;
    server.store.clock_offset_ms.store(120_000, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(query::<Vec<u64>>(&mut client, "HVALS small").await, [1, 3, 4]);
    query::<u64>(&mut client, "HINCRBY small two 5").await;
    let pairs = ["one", "1", "three", "3", "four", "4", "two", "5"];
    assert_eq!(query::<Vec<String>>(&mut client, "HGETALL small").await, pairs);
    assert_eq!(query::<(u64, Vec<String>)>(&mut client, "HSCAN small 0").await.1, pairs);
}

/// The insertion order is not recorded for a hash that was created below data level 5, or that has more than 512 fields.
#[tokio::test]
async fn hashes_without_an_insertion_order_return_all_fields() {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let mut client = client(&server).await;
    query::<u64>(&mut client, "HSET h one 1 two 2 three 3").await;
    rewrite_head(&server.store, b"h", |head| head.metadata.clear());
    query::<u64>(&mut client, "HSET h four 4").await;
    assert_eq!(query::<Vec<String>>(&mut client, "HKEYS h").await, ["four", "one", "three", "two"]);
    let pairs: String = (0..600).map(|number| format!(" f{number} v")).collect();
    query::<u64>(&mut client, &format!("HSET large{pairs}")).await;
    query::<u64>(&mut client, "HDEL large f7").await;
    assert_eq!(query::<Vec<String>>(&mut client, "HKEYS large").await.len(), 599);
}

#[tokio::test]
async fn monitor_redacts_passwords_and_ends_on_reset() {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    let (_directory, limits) = acl_file("user default on nopass ~* &* +@all\nuser app on >secret ~app:* +@all\n");
    let (server, mut monitor) = connect(limits).await;
    exchange(&mut monitor, b"MONITOR\r\n", "+OK\r\n").await;
    let mut other = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let request = b"SELECT 2\r\nSET \"a b\" \"x\\n\\xff\"\r\nSLOWLOG LEN\r\nAUTH app secret\r\n";
    exchange(&mut other, request, "+OK\r\n+OK\r\n:0\r\n+OK\r\n").await;
    let (address, mut lines) = (other.local_addr().unwrap(), BufReader::new(&mut monitor).lines());
    // As in Redis, `MONITOR` omits administrative commands such as `SLOWLOG`.
    for (database, command) in
        [(0, r#""SELECT" "2""#), (2, r#""SET" "a b" "x\n\xff""#), (2, r#""AUTH" "(redacted)" "(redacted)""#)]
    {
        let line = lines.next_line().await.unwrap().unwrap();
        assert!(line.starts_with('+') && line.ends_with(&format!(" [{database} {address}] {command}")), "{line}");
    }
    monitor.write_all(b"RESET\r\n").await.unwrap();
    exchange(&mut monitor, b"", "+RESET\r\n").await;
    exchange(&mut other, b"PING\r\nMONITOR\r\n", "+PONG\r\n-NOPERM").await;
    exchange(&mut monitor, b"PING\r\n", "+PONG\r\n").await;
}

/// Redis 7.0 rejects these calls, and Redis 7.2 executes them.
#[tokio::test]
async fn scripts_execute_blocking_commands_without_blocking() {
    let transcript = "
        RPUSH list a => :1
        EVAL return(redis.call('blpop','missing','list',0)) 0 => (list a)
        EVAL return(redis.call('blpop','list',0)) 0 => nil
        EVAL return(redis.call('bzmpop','x',1,'set','min')) 0 => -ERR timeout is not a float…
        EVAL return(redis.call('xread','block',0,'streams','stream','$')) 0 => nil
        EVAL return{redis.call('wait',9,0),redis.call('waitaof',1,9,0)} 0 => (:1 (:1 :1))";
    Client::new().await.check(transcript).await;
}

/// Redisson's distributed iterators share a cursor, and expect each call to return only a part.
#[tokio::test]
async fn scans_honor_count_beyond_128_members() {
    let mut client = Client::new().await;
    for (add, scan, words_per_member) in [("ZADD z 1", "ZSCAN z 0", 2), ("SADD s", "SSCAN s 0", 1)] {
        for (members, expected) in [(0..128, 128), (128..129, 10)] {
            for member in members {
                client.query(&format!("{add} m{member}")).await;
            }
            assert_eq!(client.query(scan).await.split(' ').count(), 1 + expected * words_per_member, "{scan}");
        }
    }
}
