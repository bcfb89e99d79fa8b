//! Helpers for the tests that migrate data from a Redis server (the *source*) to an Annulus ring (the *target*): clients that
//! modify the source, the process that copies the data, and a comparison of source and target.

use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::{Ring, node_binary, signal};
use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redis::{Connection, Pipeline, Value, cmd, pipe};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Timeout for a copy to reach a phase.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for waits that do not depend on the number of keys.
const SHORT_WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Keys with at most this TTL are left out of comparisons. [`Clients`] use only TTLs that are shorter, or much longer.
const SHORT_TTL_MS_MAX: i64 = 60_000;
/// A node's peer port is its RESP port plus this offset.
const PEER_PORT_OFFSET: u16 = 2000;
/// Databases that hold keys.
const DATABASES: [u8; 2] = [0, 3];

/// Writes `key_count` keys of all types.
pub fn fill(connection: &mut Connection, key_count: u32) -> anyhow::Result<()> {
    for start in (0..key_count).step_by(1000) {
        let mut commands = pipe();
        for number in start..(start + 1000).min(key_count) {
            let key = key_name(number);
            match number % 10 {
                0..=5 => commands.cmd("SET").arg(key).arg(format!("value {number}")),
                6 => commands.cmd("RPUSH").arg(key).arg(&[1, 2, number]),
                7 => commands.cmd("SADD").arg(key).arg(&[1, 2, number]),
                8 => commands.cmd("HSET").arg(key).arg(&["a", "1", "b", "2"]),
                _ if number % 20 == 9 => commands.cmd("ZADD").arg(key).arg(&["1.5", "a", "2", "b"]),
                _ => commands.cmd("XADD").arg(key).arg(&["*", "field", "value"]),
            }
            .ignore();
        }
        commands.exec(connection)?;
    }
    Ok(())
}

/// Returns the name of the key with this number. The prefix names the type that [`fill`] gives the key. Sorted sets have the
/// prefix `more`.
fn key_name(number: u32) -> String {
    let kind = ["value", "value", "value", "value", "value", "value", "list", "set", "hash", "more"];
    let kind = if number % 20 == 19 { "stream" } else { kind[number as usize % 10] };
    format!("{kind}:{number}")
}

/// Appends a random command that modifies one of the `key_count` keys that [`fill`] has written, or a new key.
fn append_random_write(random: &mut StdRng, key_count: u32, commands: &mut Pipeline) {
    let number = random.random_range(0..key_count + key_count / 10);
    let (key, value) = (key_name(number), random.random_range(0..100_u32));
    match (number % 10, random.random_range(0..10)) {
        (_, 0) => commands.cmd("DEL").arg(key),
        (_, 1) => commands.cmd("EXPIRE").arg(key).arg(5000 + value),
        (0, _) => commands.cmd("RENAME").arg(&key).arg(format!("{key}:renamed")),
        (1, _) => commands.cmd("INCR").arg(format!("counter:{}", value % 10)),
        (2, _) => commands.cmd("SET").arg(key).arg(value).arg("PX").arg(50 + value * 100),
        (3, _) => {
            commands.cmd("EVAL").arg("return redis.call('APPEND', 'value:5', ARGV[1])").arg(0).arg(value % 10)
        }
        (0..=5, _) => commands.cmd("SET").arg(key).arg(value),
        (6, 2..=5) => commands.cmd("LPOP").arg(key),
        (6, _) => commands.cmd("RPUSH").arg(key).arg(value),
        (7, 2..=5) => commands.cmd("SPOP").arg(key),
        (7, _) => commands.cmd("SADD").arg(key).arg(value),
        (8, 2..=5) => commands.cmd("HINCRBY").arg(key).arg("count").arg(value),
        (8, _) => commands.cmd("HSET").arg(key).arg(value).arg(value),
        _ if number % 20 == 9 => commands.cmd("ZINCRBY").arg("ranking").arg(value).arg(value * 500),
        _ => commands.cmd("XADD").arg(key).arg(&["MAXLEN", "5", "*", "field"]).arg(value),
    }
    .ignore();
}

/// Clients that modify keys at a fixed rate.
pub struct Clients {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Clients {
    pub fn start(url: String, key_count: u32, per_second: u32) -> Self {
        const STEP: Duration = Duration::from_millis(20);
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut random = StdRng::seed_from_u64(7);
            let mut connection: Option<Connection> = None;
            let mut due = Instant::now();
            while !stop_flag.load(Relaxed) {
                let Some(connected) = &mut connection else {
                    connection = redis::Client::open(&*url)?.get_connection().ok();
                    std::thread::sleep(STEP);
                    continue;
                };
                let mut commands = pipe();
                let commands_per_step = per_second / 50;
                let database = if random.random_ratio(1, 10) { DATABASES[1] } else { DATABASES[0] };
                commands.cmd("SELECT").arg(database).ignore();
                (0..commands_per_step).for_each(|_| append_random_write(&mut random, key_count, &mut commands));
                // Some commands find no key, or a key of another type.
                commands.ignore_errors();
                if commands.query::<Value>(connected).is_err() {
                    connection = None;
                }
                due += STEP;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            Ok(())
        });
        Self { stop, thread }
    }

    pub fn stop(self) -> anyhow::Result<()> {
        self.stop.store(true, Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))?
    }
}

/// A client that measures a server's latency.
pub struct Probe {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<Vec<Duration>>>,
}

impl Probe {
    pub fn start(url: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut connection = redis::Client::open(url)?.get_connection()?;
            let mut latencies = Vec::new();
            while !stop_flag.load(Relaxed) {
                let started = Instant::now();
                cmd("GET").arg("value:1").exec(&mut connection)?;
                latencies.push(started.elapsed());
                std::thread::sleep(Duration::from_millis(2));
            }
            Ok(latencies)
        });
        Self { stop, thread }
    }

    /// Stops the probe after `seconds` more seconds, and returns its latency percentiles.
    pub fn stop_after(self, seconds: u64) -> anyhow::Result<String> {
        std::thread::sleep(Duration::from_secs(seconds));
        self.stop.store(true, Relaxed);
        let mut latencies = self.thread.join().map_err(|_| anyhow::anyhow!("the probe panicked"))??;
        latencies.sort_unstable();
        let quantile =
            |permille: usize| latencies.get(latencies.len() * permille / 1000).copied().unwrap_or_default();
        Ok(format!("{:?} (median), {:?} (99 %), {:?} (99.9 %)", quantile(500), quantile(990), quantile(999)))
    }
}

/// A running `annulus-node copy`.
pub struct CopyProcess {
    process: Child,
    http_port: u16,
    /// The file to which the process writes its final report.
    result: tempfile::TempPath,
}

/// How a copy has ended.
#[derive(Debug)]
pub struct Outcome {
    pub code: Option<i32>,
    pub message: String,
}

impl CopyProcess {
    pub fn start(from: &str, ring: &Ring, flags: &[&str]) -> anyhow::Result<Self> {
        Self::start_with_env(from, ring, flags, &[])
    }

    pub fn start_with_env(
        from: &str,
        ring: &Ring,
        flags: &[&str],
        variables: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let result = tempfile::NamedTempFile::new()?.into_temp_path();
        let settings: serde_json::Value =
            serde_json::from_slice(&std::fs::read(ring.dir.path().join("settings.json"))?)?;
        let cluster = settings["cluster"].as_str().context("no cluster")?;
        let http_port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let process = Command::new(node_binary()?)
            .args(["copy", "--from", from, "--cluster", cluster, "--http", &format!("127.0.0.1:{http_port}")])
            .arg("--peer-tls")
            .arg(ring.dir.path().join("tls"))
            .args((0..2).map(|node| format!("--node=127.0.0.1:{}", ring.resp_port + PEER_PORT_OFFSET + node)))
            .arg("--result")
            .arg(&result)
            .args(flags)
            .envs(variables.iter().copied())
            .spawn()?;
        Ok(Self { process, http_port, result })
    }

    /// Returns the progress report, or `None` if the process is not listening yet.
    pub fn progress(&self) -> Option<serde_json::Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.http_port)).ok()?;
        stream.write_all(b"GET /progress HTTP/1.0\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    /// Waits until the progress message contains one of the `|`-separated phrases.
    pub fn wait_for(&mut self, phrases: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let progress = self.progress();
            let message = progress.as_ref().and_then(|progress| progress["message"].as_str()).unwrap_or_default();
            if phrases.split('|').any(|phrase| message.contains(phrase)) {
                return Ok(());
            }
            if let Some(exit_status) = self.process.try_wait()? {
                bail!("the copy exited with {exit_status}");
            }
            ensure!(Instant::now() < deadline, "the copy never reported {phrases:?}; last report: {progress:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn kill(mut self) -> anyhow::Result<()> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }

    pub fn signal(&self, kind: Signal) -> anyhow::Result<()> {
        signal(i32::try_from(self.process.id())?, kind)
    }

    pub fn has_exited(&mut self) -> anyhow::Result<bool> {
        Ok(self.process.try_wait()?.is_some())
    }

    /// Waits for a copy with few keys to exit.
    pub fn finish(mut self) -> anyhow::Result<Outcome> {
        wait_until("the copy exits", || self.has_exited()).with_context(|| format!("{:?}", self.progress()))?;
        let report: serde_json::Value = serde_json::from_slice(&std::fs::read(&self.result)?)?;
        let message = report["message"].as_str().context("no message")?.to_owned();
        Ok(Outcome { code: self.process.wait()?.code(), message })
    }

    /// Waits for a copy with few keys to succeed, and returns its last message.
    pub fn succeed(self) -> anyhow::Result<String> {
        let outcome = self.finish()?;
        ensure!(outcome.code == Some(0), "the copy failed: {outcome:?}");
        Ok(outcome.message)
    }

    pub fn wait(mut self) -> anyhow::Result<ExitStatus> {
        Ok(self.process.wait()?)
    }
}

impl Drop for CopyProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Waits for a condition that should hold within seconds.
pub fn wait_until(description: &str, mut holds: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let deadline = Instant::now() + SHORT_WAIT_TIMEOUT;
    while !holds()? {
        ensure!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Ends the migration as an administrator would: setting the key `annulus:switch` on the source tells the copy process to finish.
/// Returns how long the process took to exit.
pub fn cut_over(source: &RedisServer, copy: CopyProcess) -> anyhow::Result<Duration> {
    let started = Instant::now();
    cmd("SET").arg(&["annulus:switch", "1"]).exec(&mut source.connect()?)?;
    ensure!(copy.wait()?.success(), "the copy failed");
    let elapsed = started.elapsed();
    cmd("DEL").arg("annulus:switch").exec(&mut source.connect()?)?;
    Ok(elapsed)
}

/// For each key: its type, whether it expires, and a hash of its value.
type Content = BTreeMap<String, (String, bool, u64)>;

/// Returns the contents of all keys, independent of their encoding. Keys that expire soon are omitted, because they may have
/// expired on only one side.
pub fn content(connection: &mut Connection) -> anyhow::Result<Content> {
    let mut content = Content::new();
    for database in DATABASES {
        cmd("SELECT").arg(database).exec(connection)?;
        let mut cursor = 0_u64;
        loop {
            let (next, keys): (u64, Vec<String>) =
                cmd("SCAN").arg(cursor).arg("COUNT").arg(1000).query(connection)?;
            if !keys.is_empty() {
                add_to_content(connection, database, keys, &mut content)?;
            }
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
    }
    Ok(content)
}

fn add_to_content(
    connection: &mut Connection,
    database: u8,
    keys: Vec<String>,
    content: &mut Content,
) -> anyhow::Result<()> {
    let mut queries = pipe();
    for key in &keys {
        queries.cmd("TYPE").arg(key).cmd("PTTL").arg(key);
    }
    let replies: Vec<Value> = queries.query(connection)?;
    let mut reads = pipe();
    let replies = replies
        .chunks(2)
        .map(|pair| Ok((redis::from_redis_value_ref(&pair[0])?, redis::from_redis_value_ref(&pair[1])?)));
    let kinds: Vec<(String, i64)> = replies.collect::<anyhow::Result<_>>()?;
    for (key, (kind, _)) in keys.iter().zip(&kinds) {
        match kind.as_str() {
            "string" => reads.cmd("GET").arg(key),
            "list" => reads.cmd("LRANGE").arg(key).arg(&[0, -1]),
            "set" => reads.cmd("SMEMBERS").arg(key),
            "hash" => reads.cmd("HGETALL").arg(key),
            "zset" => reads.cmd("ZRANGE").arg(key).arg(&["0", "-1", "WITHSCORES"]),
            "stream" => reads.cmd("XRANGE").arg(key).arg(&["-", "+"]),
            // The key has just expired.
            _ => reads.cmd("PING"),
        };
    }
    let values: Vec<Value> = reads.query(connection)?;
    for ((key, (kind, ttl_ms)), value) in keys.into_iter().zip(kinds).zip(values) {
        if ttl_ms == -1 || ttl_ms > SHORT_TTL_MS_MAX {
            let hash = hash_value(&kind, value);
            content.insert(format!("{database} {key}"), (kind, ttl_ms > 0, hash));
        }
    }
    Ok(())
}

fn hash_value(kind: &str, value: Value) -> u64 {
    let mut parts: Vec<String> = match value {
        Value::Array(elements) if kind == "hash" => elements.chunks(2).map(|pair| format!("{pair:?}")).collect(),
        Value::Array(elements) => elements.iter().map(|element| format!("{element:?}")).collect(),
        value => vec![format!("{value:?}")],
    };
    if matches!(kind, "hash" | "set") {
        parts.sort_unstable();
    }
    let mut hasher = DefaultHasher::new();
    parts.hash(&mut hasher);
    hasher.finish()
}

/// Fails unless source and target have the same data. Returns the number of keys.
pub fn compare(source: &mut Connection, target: &mut Connection) -> anyhow::Result<usize> {
    let (expected, found) = (content(source)?, content(target)?);
    let keys: BTreeSet<_> = expected.keys().chain(found.keys()).collect();
    let different: Vec<_> = keys.into_iter().filter(|key| expected.get(*key) != found.get(*key)).collect();
    let examples: Vec<_> =
        different.iter().take(5).map(|key| (key, expected.get(*key), found.get(*key))).collect();
    ensure!(different.is_empty(), "{} of {} keys differ, such as {examples:?}", different.len(), expected.len());
    Ok(expected.len())
}
