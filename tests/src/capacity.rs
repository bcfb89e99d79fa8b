//! Helpers for tests of full disks: a client that fills the disks of a ring, and readers for a node's metrics and disk usage.
//! An *item* is a numbered key that the client writes. A *journal* is a write-ahead log file of the storage engine.

use anyhow::{Context, bail, ensure};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use redis::{Cmd, Connection, Value};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Size of each value. Values do not compress.
pub const VALUE_BYTES: usize = 16_000;
/// Commands in one pipeline.
const PIPELINE_DEPTH: usize = 32;
/// One item in this many is a hash. `HSET` is a transaction, so the hashes make most partitions of the ring run transactions. They
/// also exercise the storage format of large collections.
const HASH_EVERY: u64 = 16;
/// The disks count as full once every write has been refused for this long. A shorter refusal may be temporary: a node frees
/// space when it deletes a journal.
const FULL_AFTER: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes numbered items, and remembers which writes were acknowledged.
pub struct Filler {
    connection: Connection,
    /// The number of the next item to write. Writes of all lower numbers have been attempted.
    next_item: u64,
    /// The numbers of the items whose writes were acknowledged.
    acknowledged: Vec<u64>,
    /// Acknowledged bytes when the first write was refused.
    pub bytes_at_first_refusal: Option<u64>,
    /// If set, new items expire at this Unix time in milliseconds, and are all written as strings.
    pub expires_at_ms: Option<u64>,
}

/// The value of an item.
#[must_use]
pub fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number).fill_bytes(&mut value);
    value
}

fn key(number: u64) -> String {
    format!("item:{number}")
}

fn is_disk_full(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if error.code() == "DISKFULL")
}

impl Filler {
    /// Connects to `host:port` or `user:password@host:port`.
    ///
    /// # Errors
    /// Fails if the connection fails.
    pub fn connect(address: &str) -> anyhow::Result<Self> {
        let connection = redis::Client::open(format!("redis://{address}/"))?.get_connection()?;
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self {
            connection,
            next_item: 0,
            acknowledged: Vec::new(),
            bytes_at_first_refusal: None,
            expires_at_ms: None,
        })
    }

    /// Replaces the connection, for example after its node has restarted.
    ///
    /// # Errors
    /// Fails if the connection fails.
    pub fn reconnect(&mut self, address: &str) -> anyhow::Result<()> {
        self.connection = Self::connect(address)?.connection;
        Ok(())
    }

    /// Bytes of the values whose writes were acknowledged.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (self.acknowledged.len() * VALUE_BYTES) as u64
    }

    /// Writes until every write is refused with `DISKFULL`. Returns `false` if the timeout passes first.
    ///
    /// # Errors
    /// Fails if the connection fails.
    pub fn fill(&mut self, timeout: Duration) -> anyhow::Result<bool> {
        let (started, mut accepted_at) = (Instant::now(), Instant::now());
        while started.elapsed() < timeout {
            let is_all_refused = self.write_pipeline()?;
            if !is_all_refused {
                accepted_at = Instant::now();
            } else if accepted_at.elapsed() > FULL_AFTER {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes until this many more bytes are acknowledged.
    ///
    /// # Errors
    /// Fails if the timeout passes first.
    pub fn write(&mut self, bytes: u64, timeout: Duration) -> anyhow::Result<()> {
        let (started, before) = (Instant::now(), self.bytes());
        while self.bytes() - before < bytes {
            ensure!(started.elapsed() < timeout, "only {} of {bytes} bytes were accepted", self.bytes() - before);
            self.write_pipeline()?;
        }
        Ok(())
    }

    /// Writes one pipeline of new items. Returns `true` if no write succeeded and at least one failed with `DISKFULL`.
    fn write_pipeline(&mut self) -> anyhow::Result<bool> {
        let numbers = self.next_item..self.next_item + PIPELINE_DEPTH as u64;
        self.next_item = numbers.end;
        let write = |number: u64| match self.expires_at_ms {
            Some(at_ms) => redis::cmd("SET").arg(key(number)).arg(value(number)).arg("PXAT").arg(at_ms).clone(),
            None if number.is_multiple_of(HASH_EVERY) => Cmd::hset(key(number), "field", value(number)),
            None => Cmd::set(key(number), value(number)),
        };
        let replies = self.pipeline(&numbers.clone().map(write).collect::<Vec<_>>())?;
        let count_before = self.acknowledged.len();
        let accepted = numbers.zip(&replies).filter(|(_, reply)| !matches!(reply, Value::ServerError(_)));
        self.acknowledged.extend(accepted.map(|(number, _)| number));
        if !replies.iter().any(is_disk_full) {
            return Ok(false);
        }
        self.bytes_at_first_refusal = self.bytes_at_first_refusal.or(Some(self.bytes()));
        std::thread::sleep(RETRY_INTERVAL);
        Ok(self.acknowledged.len() == count_before)
    }

    /// Deletes every item whose write was attempted. Uses `UNLINK` for every third item, and `DEL` for the rest.
    ///
    /// # Errors
    /// Fails if a deletion is refused with `DISKFULL`, or keeps failing.
    pub fn delete_all(&mut self) -> anyhow::Result<()> {
        let delete =
            |number: u64| redis::cmd(["DEL", "UNLINK", "DEL"][number as usize % 3]).arg(key(number)).clone();
        for commands in (0..self.next_item).map(delete).collect::<Vec<_>>().chunks(PIPELINE_DEPTH) {
            self.pipeline_with_retries(commands)?;
        }
        self.forget();
        Ok(())
    }

    /// Executes one command.
    ///
    /// # Errors
    /// Fails if it is refused with `DISKFULL`, or keeps failing.
    pub fn execute(&mut self, command: &Cmd) -> anyhow::Result<Value> {
        self.pipeline_with_retries(std::slice::from_ref(command))?.pop().context("no reply")
    }

    /// Forgets the acknowledged items, after they were flushed or have expired.
    pub fn forget(&mut self) {
        self.acknowledged.clear();
    }

    /// Reads every acknowledged item.
    ///
    /// # Errors
    /// Fails if an item is missing or differs.
    pub fn verify(&mut self) -> anyhow::Result<()> {
        let read = |&number: &u64| match number.is_multiple_of(HASH_EVERY) {
            true => Cmd::hget(key(number), "field"),
            false => Cmd::get(key(number)),
        };
        for numbers in self.acknowledged.clone().chunks(PIPELINE_DEPTH) {
            let replies = self.pipeline_with_retries(&numbers.iter().map(read).collect::<Vec<_>>())?;
            for (&number, reply) in numbers.iter().zip(replies) {
                ensure!(reply == Value::BulkString(value(number)), "{} is lost", key(number));
            }
        }
        Ok(())
    }

    /// Sends idempotent commands, and retries them for up to `REPLY_TIMEOUT` after error replies, which a busy machine can cause.
    /// Fails immediately on `DISKFULL`.
    fn pipeline_with_retries(&mut self, commands: &[Cmd]) -> anyhow::Result<Vec<Value>> {
        let started = Instant::now();
        loop {
            let replies = self.pipeline(commands)?;
            let Some(error) = replies.iter().find(|reply| matches!(reply, Value::ServerError(_))) else {
                return Ok(replies);
            };
            if replies.iter().any(is_disk_full) || started.elapsed() > REPLY_TIMEOUT {
                bail!("{:?}", replies.iter().find(|reply| is_disk_full(reply)).unwrap_or(error));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn pipeline(&mut self, commands: &[Cmd]) -> anyhow::Result<Vec<Value>> {
        let packed: Vec<_> = commands.iter().map(Cmd::get_packed_command).collect();
        self.connection.send_packed_command(&packed.concat())?;
        commands.iter().map(|_| Ok(self.connection.recv_response()?)).collect()
    }
}

/// A node's finite metrics by name, rounded up.
#[derive(Debug)]
pub struct Metrics(BTreeMap<String, u64>);

impl Metrics {
    /// Reads the metrics from a node's HTTP port.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn read(address: &str) -> anyhow::Result<Self> {
        let (mut connection, mut response) = (TcpStream::connect(address)?, String::new());
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        connection.read_to_string(&mut response)?;
        let samples = response.lines().filter_map(|line| line.split_once(' '));
        let finite = |value: &str| value.parse::<f64>().ok().filter(|value| value.is_finite());
        Ok(Self(
            samples.filter_map(|(name, value)| Some((name.to_owned(), finite(value)?.ceil() as u64))).collect(),
        ))
    }

    /// Returns the value of a metric.
    ///
    /// # Errors
    /// Fails if the node does not report it.
    pub fn get(&self, name: &str) -> anyhow::Result<u64> {
        self.0.get(name).copied().with_context(|| format!("no metric {name}"))
    }
}

/// Retries a check until it passes.
///
/// # Errors
/// Returns the last error of the check once the timeout has passed.
pub fn eventually<T>(timeout: Duration, mut check: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match check() {
            Err(_) if started.elapsed() < timeout => std::thread::sleep(RETRY_INTERVAL),
            outcome => return outcome,
        }
    }
}

/// Returns the disk usage of a directory tree, in bytes, as a pair: (all files except journals, journals).
#[must_use]
pub fn disk_use(directory: &std::path::Path) -> (u64, u64) {
    use std::os::unix::fs::MetadataExt;
    let entry_usage = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_dir() => disk_use(&entry.path()),
        Ok(file) if entry.path().extension().is_some_and(|extension| extension == "jnl") => {
            (0, file.blocks() * 512)
        }
        Ok(file) => (file.blocks() * 512, 0),
        // The file was deleted concurrently.
        Err(_) => (0, 0),
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(entry_usage).fold((0, 0), |sum, more| (sum.0 + more.0, sum.1 + more.1))
}
