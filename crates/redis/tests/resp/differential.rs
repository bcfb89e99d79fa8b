//! Differential tests: send the same commands to a Redis server and to Annulus, and compare every reply. Annulus runs in this
//! process, as its Redis front end on top of a `MemoryStore`.
//!
//! The test scripts are in `redis/`. Each line is an inline command, with an optional prefix that relaxes the comparison: `~`
//! ignores the order of arrays, `?` compares only the reply type, `=` compares numbers by value, and `!` accepts any error text
//! but requires an error from both servers. The line `@wait N` pauses for N milliseconds.

use crate::memory::MemoryStore;
use crate::server::{TestServer, serve};
use annulus_redis::config::Limits;
use annulus_redis::rdb::{FileWriter, Piece, Value};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixStream};

/// A Redis server for one test.
struct Redis {
    process: Child,
    directory: tempfile::TempDir,
}

impl Redis {
    async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a server that loads this RDB file, or an empty server if `file` is empty.
    async fn start_with(file: &[u8]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        if !file.is_empty() {
            std::fs::write(directory.path().join("dump.rdb"), file).unwrap();
        }
        let socket = directory.path().join("redis.sock");
        let process = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--appendonly", "no", "--unixsocket"])
            .arg(&socket)
            .arg("--dir")
            .arg(directory.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start redis-server: {error}"));
        let redis = Self { process, directory };
        for _ in 0..500 {
            if UnixStream::connect(&socket).await.is_ok() {
                return redis;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("redis-server does not respond")
    }

    async fn connect(&self) -> Connection<UnixStream> {
        Connection(BufReader::new(UnixStream::connect(self.directory.path().join("redis.sock")).await.unwrap()))
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

struct Connection<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn query(&mut self, line: &str) -> Reply {
        self.0.write_all(format!("{line}\r\n").as_bytes()).await.unwrap();
        let reply = tokio::time::timeout(Duration::from_secs(10), read_reply(&mut self.0)).await;
        reply.unwrap_or_else(|_| panic!("no reply to {line}"))
    }
}

/// A RESP reply.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reply {
    /// The RESP type byte, such as `-` for an error.
    kind: char,
    /// The content of a scalar. In a bulk string, special bytes are escaped, for example as `\n`.
    text: String,
    /// The elements of an array, set or push message, or the alternating keys and values of a map.
    items: Vec<Reply>,
}

async fn read_reply<R: AsyncBufRead + Unpin>(from: &mut R) -> Reply {
    let mut line = String::new();
    from.read_line(&mut line).await.unwrap();
    let line = line.trim_end_matches(['\r', '\n']);
    let kind = line.chars().next().unwrap();
    let text = line[1..].to_owned();
    let leaf = |text| Reply { kind, text, items: Vec::new() };
    let Ok(length) = text.parse::<i64>() else { return leaf(text) };
    match kind {
        '$' | '=' if length >= 0 => {
            let mut bytes = vec![0; usize::try_from(length).unwrap() + 2];
            from.read_exact(&mut bytes).await.unwrap();
            bytes.truncate(bytes.len() - 2);
            leaf(bytes.escape_ascii().to_string())
        }
        '*' | '~' | '%' | '>' if length >= 0 => {
            let mut items = Vec::new();
            for _ in 0..length * if kind == '%' { 2 } else { 1 } {
                items.push(Box::pin(read_reply(from)).await);
            }
            Reply { kind, text: String::new(), items }
        }
        _ => leaf(text),
    }
}

impl Reply {
    /// Returns the reply with all numbers in their shortest form.
    fn with_plain_numbers(mut self) -> Self {
        if let Ok(number) = self.text.parse::<f64>() {
            self.text = number.to_string();
        }
        self.items = self.items.into_iter().map(Self::with_plain_numbers).collect();
        self
    }

    /// Sorts the members of sets and the pairs of maps, so that their order is ignored. Also sorts arrays if `sorts_arrays` is true.
    fn sorted(mut self, sorts_arrays: bool) -> Self {
        self.items = self.items.into_iter().map(|item| item.sorted(sorts_arrays)).collect();
        match self.kind {
            '~' => self.items.sort(),
            '%' => {
                let mut pairs: Vec<_> = self.items.chunks(2).map(<[Self]>::to_vec).collect();
                pairs.sort();
                self.items = pairs.concat();
            }
            '*' if sorts_arrays => self.items.sort(),
            _ => {}
        }
        self
    }
}

/// Runs a script against both servers, and returns a description of every difference.
async fn compare<S: AsyncRead + AsyncWrite + Unpin>(
    script: &str,
    redis: &mut Connection<UnixStream>,
    annulus: &mut Connection<S>,
) -> String {
    let mut differences = String::new();
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(delay_ms) = line.strip_prefix("@wait ") {
            tokio::time::sleep(Duration::from_millis(delay_ms.parse().unwrap())).await;
            continue;
        }
        let prefix = line.chars().next().filter(|prefix| "~?!=".contains(*prefix));
        let command = line[prefix.map_or(0, |_| 1)..].trim();
        let (expected, got) = (redis.query(command).await, annulus.query(command).await);
        let (expected, got) = (expected.sorted(prefix == Some('~')), got.sorted(prefix == Some('~')));
        let same = match prefix {
            Some('?') => expected.kind == got.kind,
            Some('=') => expected.clone().with_plain_numbers() == got.clone().with_plain_numbers(),
            Some('!') => expected.kind == '-' && got.kind == '-',
            _ => expected == got,
        };
        if !same {
            let _ = writeln!(differences, "{command}\n  redis:   {expected:?}\n  annulus: {got:?}");
        }
    }
    differences
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn replies_match_redis() {
    let redis_server = Redis::start().await;
    let mut differences = String::new();
    let scripts = Path::new("tests/resp/redis");
    for entry in std::fs::read_dir(scripts).unwrap() {
        let path = entry.unwrap().path();
        let script = std::fs::read_to_string(&path).unwrap();
        for resp_version in ["2", "3"] {
            let server = serve(MemoryStore::new(Limits::default())).await;
            // If `ANNULUS_ADDRESS` is set, test a node of a real ring instead.
            let node = std::env::var("ANNULUS_ADDRESS").unwrap_or_else(|_| server.address.to_string());
            let mut redis = redis_server.connect().await;
            let mut annulus = Connection(BufReader::new(TcpStream::connect(&node).await.unwrap()));
            redis.query("FLUSHALL").await;
            annulus.query("FLUSHALL").await;
            for hello_reply in [
                redis.query(&format!("HELLO {resp_version}")).await,
                annulus.query(&format!("HELLO {resp_version}")).await,
            ] {
                assert_ne!(hello_reply.kind, '-');
            }
            let found = compare(&script, &mut redis, &mut annulus).await;
            if !found.is_empty() {
                let _ = writeln!(differences, "== {} in RESP{resp_version}\n{found}", path.display());
            }
        }
    }
    assert!(differences.is_empty(), "\n{differences}");
}

/// Returns the channels and payloads of the messages that `listener` has received so far. `client` publishes a marker on the
/// channel `end`, which shows where those messages stop.
async fn received_events<S, L>(client: &mut Connection<S>, listener: &mut Connection<L>) -> Vec<(String, String)>
where
    S: AsyncRead + AsyncWrite + Unpin,
    L: AsyncRead + AsyncWrite + Unpin,
{
    client.query("PUBLISH end .").await;
    let mut events = Vec::new();
    loop {
        let message = tokio::time::timeout(Duration::from_secs(10), read_reply(&mut listener.0)).await;
        let Ok([_, _, channel, payload]) = <[Reply; 4]>::try_from(message.unwrap().items) else {
            panic!("expected a pmessage with four items")
        };
        if channel.text == "end" {
            return events;
        }
        events.push((channel.text, payload.text));
    }
}

/// Runs the commands in `events.txt` with `notify-keyspace-events` set to `flags`, and compares each command's notifications.
/// Returns a description of every difference.
async fn compare_events(redis_server: &Redis, flags: &str) -> String {
    let (server, mut redis, mut annulus) = connect_to_both(redis_server).await;
    let mut redis_listener = redis_server.connect().await;
    let mut annulus_listener = Connection(BufReader::new(TcpStream::connect(&server.address).await.unwrap()));
    redis.query("FLUSHALL").await;
    let set = format!("CONFIG SET notify-keyspace-events {flags}");
    assert_eq!((redis.query(&set).await.text, annulus.query(&set).await.text), ("OK".into(), "OK".into()));
    for pattern in ["PSUBSCRIBE __key*__:*", "PSUBSCRIBE end"] {
        assert_eq!(redis_listener.query(pattern).await, annulus_listener.query(pattern).await);
    }
    let script = std::fs::read_to_string("tests/resp/events.txt").unwrap();
    let (mut differences, mut is_in_multi) = (String::new(), false);
    for line in script.lines().filter(|line| !line.starts_with('#')) {
        redis.query(line).await;
        annulus.query(line).await;
        is_in_multi = (is_in_multi || line == "MULTI") && line != "EXEC";
        if is_in_multi {
            continue;
        }
        let mut expected = received_events(&mut redis, &mut redis_listener).await;
        let mut actual = received_events(&mut annulus, &mut annulus_listener).await;
        if flags != "KEA" {
            // Ignore `del` events, because Annulus publishes them even if `flags` does not enable them. `KEA` enables all events.
            for events in [&mut expected, &mut actual] {
                events.retain(|(channel, payload)| payload != "del" && !channel.ends_with(":del"));
            }
        }
        if expected != actual {
            let _ = writeln!(differences, "{line}\n  redis:   {expected:?}\n  annulus: {actual:?}");
        }
    }
    differences
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn keyspace_events_match_redis() {
    let redis_server = Redis::start().await;
    let mut differences = String::new();
    for flags in ["KEA", "EA", "Kg", "K$", "Kl", "Ks", "Kh", "Kz", "Kt", "A"] {
        let found = compare_events(&redis_server, flags).await;
        if !found.is_empty() {
            let _ = writeln!(differences, "== {flags}\n{found}");
        }
    }
    assert!(differences.is_empty(), "\n{differences}");
}

/// Starts an empty Annulus server. Returns that server, a connection to Redis, and a connection to Annulus.
async fn connect_to_both(redis_server: &Redis) -> (TestServer, Connection<UnixStream>, Connection<TcpStream>) {
    let server = serve(MemoryStore::new(Limits::default())).await;
    let annulus = Connection(BufReader::new(TcpStream::connect(&server.address).await.unwrap()));
    (server, redis_server.connect().await, annulus)
}

/// Returns the command names in a reply that are also in `known`.
fn known_names(reply: Reply, known: &BTreeSet<String>) -> BTreeSet<String> {
    reply.items.into_iter().map(|item| item.text).filter(|name| known.contains(name)).collect()
}

/// Returns the arity and key positions of each subcommand, by name. `command` is an entry of a `COMMAND INFO` reply, in which
/// item 0 is the name, 1 the arity, 2 the flags, 3 to 5 the key positions, and 9 the subcommands.
fn subcommands(command: &Reply) -> BTreeMap<String, Vec<Reply>> {
    let entry = |info: &Reply| (info.items[0].text.clone(), [&info.items[1..2], &info.items[3..6]].concat());
    command.items[9].items.iter().map(entry).collect()
}

/// A cluster client uses the key positions to find a command's keys, which determine the node that gets the command.
#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn key_positions_match_redis() {
    let redis_server = Redis::start().await;
    let (_server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    let list = annulus.query("COMMAND LIST").await.items.into_iter().map(|item| item.text);
    let names: Vec<String> = list.filter(|name| !name.contains('|')).collect();
    let request = format!("COMMAND INFO {}", names.join(" "));
    let (of_redis, of_annulus) = (redis.query(&request).await.items, annulus.query(&request).await.items);
    assert_eq!((of_redis.len(), of_annulus.len()), (names.len(), names.len()));
    let mut differences = String::new();
    for (expected, found) in
        of_redis.into_iter().zip(of_annulus).filter(|(expected, _)| !expected.items.is_empty())
    {
        // In an entry of `COMMAND INFO`, item 2 holds the flags, and items 3 to 5 the key positions.
        let summary = |command: &Reply| {
            let compared = |flag: &&Reply| ["blocking", "movablekeys", "pubsub"].contains(&flag.text.as_str());
            let flags: BTreeSet<Reply> = command.items[2].items.iter().filter(compared).cloned().collect();
            (flags, command.items[3..6].to_vec())
        };
        let (expected_info, found_info) = (expected, found);
        let (expected, found, name) =
            (summary(&expected_info), summary(&found_info), &expected_info.items[0].text);
        // For these commands, Redis reports flags and key positions only for each subcommand. Annulus reports them for the
        // command as a whole.
        let has_subcommands = ["memory", "object", "xgroup", "xinfo"].contains(&name.as_str());
        if expected != found && !has_subcommands {
            let _ = writeln!(differences, "{name}\n  redis:   {expected:?}\n  annulus: {found:?}");
        }
        for (subcommand, found) in subcommands(&found_info) {
            let Some(expected) = subcommands(&expected_info).remove(&subcommand) else { continue };
            // The arity of `COMMAND GETKEYS` and `GETKEYSANDFLAGS` differs: Redis 7.0 requires one more argument, and so rejects
            // `COMMAND GETKEYS PING`.
            if expected != found && !subcommand.starts_with("command|getkeys") {
                let _ = writeln!(differences, "{subcommand}\n  redis:   {expected:?}\n  annulus: {found:?}");
            }
        }
    }
    assert!(differences.is_empty(), "\n{differences}");
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn info_has_the_fields_that_dashboards_read() {
    let redis_server = Redis::start().await;
    let (_server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    let wanted = "redis_version redis_mode uptime_in_seconds connected_clients blocked_clients maxclients used_memory used_memory_rss \
                  used_memory_peak mem_fragmentation_ratio total_system_memory maxmemory total_connections_received \
                  total_commands_processed instantaneous_ops_per_sec total_net_input_bytes total_net_output_bytes expired_keys \
                  evicted_keys keyspace_hits keyspace_misses pubsub_channels pubsub_patterns role connected_slaves \
                  used_cpu_sys used_cpu_user cluster_enabled";
    for (name, actual) in [("Redis", redis.query("INFO").await), ("Annulus", annulus.query("INFO").await)] {
        let missing = wanted.split(' ').filter(|field| !actual.text.contains(&format!("\\n{field}:")));
        assert_eq!(missing.collect::<Vec<_>>(), [""; 0], "{name}");
        assert!(actual.text.contains("# Modules"), "{name}");
    }
}

/// Sends `CLIENT LIST` through `watcher`, and returns the fields of client `id` that must be equal on both servers.
async fn client_fields<S: AsyncRead + AsyncWrite + Unpin>(watcher: &mut Connection<S>, id: &Reply) -> Vec<String> {
    let compared = ["name", "flags", "db", "sub", "psub", "ssub", "multi", "cmd", "user", "resp"];
    let list = watcher.query(&format!("CLIENT LIST ID {}", id.text)).await.text;
    // The test connects to Redis through a Unix socket, for which Redis sets the flag `U`. Remove that flag.
    let list = list.replace("flags=U ", "flags=N ").replace("U db=", " db=");
    let is_compared = |field: &&str| field.split('=').next().is_some_and(|name| compared.contains(&name));
    list.trim_end_matches("\\n").split(' ').filter(is_compared).map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn client_list_matches_redis() {
    let redis_server = Redis::start().await;
    let (server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    let mut redis_watcher = redis_server.connect().await;
    let mut annulus_watcher = Connection(BufReader::new(TcpStream::connect(&server.address).await.unwrap()));
    let ids = [redis.query("CLIENT ID").await, annulus.query("CLIENT ID").await];
    let mut differences = String::new();
    for line in [
        "SELECT 3",
        "HELLO 2 SETNAME worker",
        "MULTI",
        "GET a",
        "SET a 1",
        "EXEC",
        "HELLO 3",
        "SUBSCRIBE a",
        "SUBSCRIBE b",
        "PSUBSCRIBE c*",
        "SSUBSCRIBE d",
    ] {
        assert_eq!(redis.query(line).await.kind, annulus.query(line).await.kind, "{line}");
        let (expected, actual) =
            (client_fields(&mut redis_watcher, &ids[0]).await, client_fields(&mut annulus_watcher, &ids[1]).await);
        if expected != actual {
            let _ = writeln!(differences, "{line}\n  redis:   {expected:?}\n  annulus: {actual:?}");
        }
    }
    assert!(differences.is_empty(), "\n{differences}");
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn acl_categories_match_redis() {
    let redis_server = Redis::start().await;
    let (_server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    let list = [redis.query("COMMAND LIST").await, annulus.query("COMMAND LIST").await];
    let [of_redis, of_annulus] = list.map(|list| list.items.into_iter().map(|item| item.text).collect());
    let known: BTreeSet<String> = BTreeSet::intersection(&of_redis, &of_annulus).cloned().collect();
    assert!(known.contains("acl|list") && known.contains("get"), "{known:?}");
    let categories = redis.query("ACL CAT").await;
    // The remaining categories are those of modules.
    assert!(annulus.query("ACL CAT").await.items.starts_with(&categories.items));
    for category in categories.items.into_iter().map(|item| item.text) {
        let request = format!("ACL CAT {category}");
        let (expected, found) = (redis.query(&request).await, annulus.query(&request).await);
        assert_eq!(known_names(found, &known), known_names(expected, &known), "{category}");
    }
}

#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn function_dumps_are_compatible_with_redis_in_both_directions() {
    let code = |name: &str| {
        let long = "a".repeat(100);
        format!("#!lua name={name}\nredis.register_function('{name}', function() return '{long}' end)")
    };
    // Build an RDB file with two libraries and one key. A `Piece` is a section of such a file.
    let ((mut writer, header), mut piece) = (FileWriter::begin(), Piece::default());
    piece.push_library(code("first").as_bytes());
    let (database, expires_at_ms) = (0, None);
    piece.push(database, b"key", &Value::String(Bytes::from("value")), expires_at_ms);
    piece.push_library(code("second").as_bytes());
    let piece = piece.into_bytes();
    writer.add(&piece);
    let redis_server = Redis::start_with(&[header, piece, writer.end()].concat()).await;
    let (_server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    assert_eq!(redis.query("GET key").await.text, "value");
    let restore = |dumped: Reply, policy: &str| format!(r#"FUNCTION RESTORE "{}" {policy}"#, dumped.text);
    assert_eq!(annulus.query(&restore(redis.query("FUNCTION DUMP").await, "")).await.text, "OK");
    for name in ["first", "second"] {
        let call = format!("FCALL {name} 0");
        assert_eq!(annulus.query(&call).await, redis.query(&call).await);
    }
    let append = restore(annulus.query("FUNCTION DUMP").await, "APPEND");
    assert!(annulus.query(&append).await.text.ends_with(" already exists"));
    for policy in ["REPLACE", "FLUSH"] {
        let dumped = annulus.query("FUNCTION DUMP").await;
        assert_eq!(redis.query(&restore(dumped.clone(), policy)).await.text, "OK");
        assert_eq!(annulus.query(&restore(dumped, policy)).await.text, "OK");
    }
    let list = "FUNCTION LIST WITHCODE";
    let sorts_arrays = true;
    assert_eq!(annulus.query(list).await.sorted(sorts_arrays), redis.query(list).await.sorted(sorts_arrays));
}

/// Each server must restore the other's `DUMP` payloads. The values vary in size and content, to cover different Redis encodings.
#[tokio::test]
#[ignore = "needs redis-server: make unit-system"]
async fn dumps_are_compatible_with_redis_in_both_directions() {
    let redis_server = Redis::start().await;
    let (_server, mut redis, mut annulus) = connect_to_both(&redis_server).await;
    let long = format!("SET long {}", "abc".repeat(500));
    let fill = [
        r#"SET binary "\x00\xff\r\n""#,
        "SET number -70000",
        &long,
        "PFADD few a b c",
        "EVAL \"for i = 1, 50 do local t = {} for j = 1, 100 do t[j] = i * j end redis.call('pfadd', KEYS[1], unpack(t)) end return 1\" 1 counted",
        "RPUSH list a 1 -200 300000 12345678901",
        "SADD integers 1 2 70000",
        "SADD set a b",
        "HSET hash f v g 12",
        "ZADD scores 1.5 a -inf b 3 c",
        "XADD stream 1-1 f v",
        "XADD stream 1-2 f w",
        "XADD stream 5-0 other x more y",
        "XDEL stream 1-2",
        "XGROUP CREATE stream group 0",
        "XREADGROUP GROUP group one COUNT 1 STREAMS stream >",
        "EVAL \"for i = 1, 600 do redis.call('rpush', KEYS[1], 'element-' .. i) end return 1\" 1 many",
        "EVAL \"for i = 1, 600 do redis.call('zadd', KEYS[1], i, 'member-' .. i) end return 1\" 1 ranking",
        "EVAL \"for i = 1, 600 do redis.call('hset', KEYS[1], 'field-' .. i, i) end return 1\" 1 fields",
    ];
    for command in fill {
        assert_ne!(redis.query(command).await.kind, '-', "{command}");
    }
    let reads = [
        ("binary", "GET binary"),
        ("number", "GET number"),
        ("long", "GET long"),
        ("few", "PFCOUNT few"),
        ("counted", "PFCOUNT counted"),
        ("list", "LRANGE list 0 -1"),
        ("integers", "SORT integers"),
        ("set", "SORT set ALPHA"),
        ("hash", "HGETALL hash"),
        ("scores", "ZRANGE scores 0 -1 WITHSCORES"),
        ("many", "LRANGE many 0 -1"),
        ("ranking", "ZRANGE ranking 0 -1 WITHSCORES"),
        ("fields", "HMGET fields field-1 field-300 field-600 other"),
        ("stream", "XRANGE stream - +"),
        ("stream", "XPENDING stream group"),
    ];
    for (key, read) in reads {
        let (dump, expected) = (format!("DUMP {key}"), redis.query(read).await);
        let restore = |dumped: Reply| format!(r#"RESTORE {key} 0 "{}" REPLACE"#, dumped.text);
        assert_eq!(annulus.query(&restore(redis.query(&dump).await)).await.text, "OK", "{key}");
        assert_eq!(annulus.query(read).await, expected, "{key}, dumped by Redis");
        assert_eq!(redis.query(&restore(annulus.query(&dump).await)).await.text, "OK", "{key}");
        assert_eq!(redis.query(read).await, expected, "{key}, dumped by Annulus");
    }
}
