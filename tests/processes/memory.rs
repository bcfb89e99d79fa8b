//! Tests that the memory of real node processes stays bounded under load.

use annulus_tests::ring::{Ring, raise_own_open_files, signal};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const MEBIBYTE: u64 = 1 << 20;
/// The container memory limit of a small node.
const SMALL_NODE_BYTES: u64 = 300 * MEBIBYTE;
/// Memory that the kernel may also charge to the container: socket buffers and dirty file pages.
const KERNEL_BYTES: u64 = 30 * MEBIBYTE;
/// How long a node's reads may keep failing after its paused peers resume. Recovery normally takes a few seconds. It would take
/// minutes if each queued read were slow to fail.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes of a ring. Most tests measure only the first node.
struct Nodes {
    ring: Ring,
    pids: Vec<i32>,
}

impl Nodes {
    /// Starts a ring in which each node may use `memory_bytes`.
    fn start(memory_bytes: u64) -> anyhow::Result<Self> {
        let memory_bytes = memory_bytes.to_string();
        let ring = Ring::start_with_env(
            &[("ANNULUS_MEMORY_BYTES", &memory_bytes)],
            &["--nodes", "3", "--partitions", "16"],
        )?;
        let pids = (0..3).map(|node| ring.pid_of(node)).collect::<anyhow::Result<_>>()?;
        Ok(Self { ring, pids })
    }

    /// Sends a signal to all nodes except the first.
    fn signal_others(&self, kind: Signal) -> anyhow::Result<()> {
        self.pids[1..].iter().try_for_each(|pid| signal(*pid, kind))
    }

    /// Returns the first node's current resident memory, in bytes.
    fn resident(&self) -> anyhow::Result<u64> {
        memory_of(self.pids[0], "VmRSS:")
    }
}

/// Returns a memory field from a process's `/proc` status, in bytes.
fn memory_of(pid: i32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context("a node has exited")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).context("no such field")?;
    let kibibytes: u64 = line.trim().trim_end_matches(" kB").trim().parse()?;
    Ok(kibibytes << 10)
}

/// Writes more data than a small node can keep in memory, in short pipelines over many connections.
#[tokio::test(flavor = "multi_thread")]
async fn node_stays_within_its_memory_limit() -> anyhow::Result<()> {
    const WRITES: usize = 18_000;
    const CONNECTIONS: usize = 32;
    const PIPELINE_DEPTH: usize = 8;
    let nodes = Nodes::start(SMALL_NODE_BYTES)?;
    let write = async |(connection, address): (usize, String)| {
        let value = "x".repeat(10 << 10);
        let mut stream = TcpStream::connect(address).await?;
        for first in (connection..WRITES).step_by(CONNECTIONS * PIPELINE_DEPTH) {
            let keys = (first..WRITES).step_by(CONNECTIONS).take(PIPELINE_DEPTH);
            let set = |key| format!("*3\r\n$3\r\nSET\r\n$8\r\n{key:08}\r\n${}\r\n{value}\r\n", value.len());
            let sets: Vec<String> = keys.map(set).collect();
            expect_reply(&mut stream, sets.concat().as_bytes(), "+OK\r\n".repeat(sets.len()).as_bytes()).await?;
        }
        anyhow::Ok(())
    };
    let addresses = (0..3).cycle().map(|node| nodes.ring.address(node));
    let mut writers: JoinSet<_> = (0..CONNECTIONS).zip(addresses).map(write).collect();
    while let Some(written) = writers.join_next().await {
        written??;
    }
    for pid in &nodes.pids {
        let peak = memory_of(*pid, "VmHWM:")?;
        println!("peak resident memory: {} MiB", peak / MEBIBYTE);
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        ensure!(!status.contains("THP_enabled:\t1"), "a small node uses transparent huge pages");
        ensure!(peak < SMALL_NODE_BYTES - KERNEL_BYTES, "the peak of {} MiB is too high", peak / MEBIBYTE);
    }
    Ok(())
}

/// A hash slot's leader remembers the keys of its last transaction. Those keys must not keep the whole request's buffer alive.
#[tokio::test(flavor = "multi_thread")]
async fn requests_of_transactions_are_not_retained() -> anyhow::Result<()> {
    const REQUESTS: u64 = 450;
    let nodes = Nodes::start(SMALL_NODE_BYTES)?;
    let before = nodes.resident()?;
    let mut connection = redis::Client::open(format!("redis://{}", nodes.ring.address(0)))?.get_connection()?;
    let (script, argument) = ("return redis.call('incr', KEYS[1])", vec![b'x'; 1 << 20]);
    for key in 0..REQUESTS {
        redis::cmd("EVAL").arg(script).arg(1).arg(key).arg(&argument).exec(&mut connection)?;
    }
    let grown = nodes.resident()?.saturating_sub(before) / MEBIBYTE;
    println!("memory grew by {grown} MiB after {REQUESTS} requests of 1 MiB");
    // The node leads a third of the slots. If it retained their requests, it would grow by about `REQUESTS / 3` MiB.
    ensure!(grown < REQUESTS / 4, "memory grew by {grown} MiB, so requests are probably retained");
    Ok(())
}

/// Sends a command, and fails as soon as the response deviates from `reply`.
async fn expect_reply(connection: &mut TcpStream, command: &[u8], reply: &[u8]) -> anyhow::Result<()> {
    connection.write_all(command).await?;
    let mut read = Vec::with_capacity(reply.len());
    while read.len() < reply.len() {
        let received = tokio::time::timeout(Duration::from_secs(20), connection.read_buf(&mut read)).await;
        let received = received.with_context(|| format!("timed out after receiving {} bytes", read.len()))??;
        let shown = &read[..read.len().min(200)];
        ensure!(received > 0 && reply.starts_with(&read), "{:?}", String::from_utf8_lossy(shown));
    }
    Ok(())
}

/// Returns a key of which the first node has no replica.
fn find_remote_key(ring: &Ring) -> anyhow::Result<String> {
    let mut connection = redis::Client::open(format!("redis://{}", ring.address(0)))?.get_connection()?;
    for key in (0..1000).map(|number| format!("large{number}")) {
        let location: HashMap<String, redis::Value> =
            redis::cmd("ANNULUS").arg("WHERE").arg(&key).query(&mut connection)?;
        if !format!("{:?}", location["preference-list"]).contains("node-0") {
            return Ok(key);
        }
    }
    anyhow::bail!("the first node has a replica of every key")
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_is_bounded_with_a_slow_reader_of_large_remote_values() -> anyhow::Result<()> {
    let memory_bytes = (1024 * MEBIBYTE).to_string();
    let ring =
        Ring::start_with_env(&[("ANNULUS_MEMORY_BYTES", &memory_bytes)], &["--nodes", "4", "--partitions", "16"])?;
    let (key, pid) = (find_remote_key(&ring)?, ring.pid_of(0)?);
    let value = format!("$1048576\r\n{}\r\n", "x".repeat(1 << 20));
    let mut prompt_client = TcpStream::connect(ring.address(0)).await?;
    let set = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n{value}", key.len());
    expect_reply(&mut prompt_client, set.as_bytes(), b"+OK\r\n").await?;
    let before = memory_of(pid, "VmRSS:")?;

    let (mut slow_client, get) = (TcpStream::connect(ring.address(0)).await?, format!("GET {key}\r\n"));
    // Start with a short reply, so that the node underestimates the size of this connection's replies.
    expect_reply(&mut slow_client, b"GET small\r\n", b"$-1\r\n").await?;
    slow_client.write_all(get.repeat(1000).as_bytes()).await?;
    let mut reply = vec![0; value.len()];
    for _ in 0..10 {
        slow_client.read_exact(&mut reply).await?;
        ensure!(reply == value.as_bytes(), "the slow client got a wrong reply");
        expect_reply(&mut prompt_client, get.as_bytes(), value.as_bytes()).await?;
    }
    let grown = memory_of(pid, "VmHWM:")?.saturating_sub(before) / MEBIBYTE;
    println!("memory grew by {grown} MiB with the slow client");
    ensure!(grown < 140, "memory grew by {grown} MiB, more than a 1 GiB node allows for all clients");
    Ok(())
}

/// Opens connections that each request a 1 MiB value 2,000 times, and never read.
async fn connect_stalled_readers(address: &str) -> anyhow::Result<Vec<TcpStream>> {
    let requests = b"GET large\r\n".repeat(2_000);
    let mut stalled_readers = Vec::new();
    for _ in 0..200 {
        let mut reader = TcpStream::connect(address).await?;
        reader.write_all(&requests).await?;
        stalled_readers.push(reader);
    }
    Ok(stalled_readers)
}

/// Samples the first node's resident memory for `duration`, and returns the highest value in bytes.
async fn peak_resident(nodes: &Nodes, duration: Duration) -> anyhow::Result<u64> {
    let (started, mut peak) = (Instant::now(), 0);
    while started.elapsed() < duration {
        peak = peak.max(nodes.resident()?);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(peak)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 20,000 open files: make unit-system"]
async fn memory_is_bounded_with_many_connections_and_clients_that_never_read() -> anyhow::Result<()> {
    raise_own_open_files()?;
    let nodes = Nodes::start(4096 * MEBIBYTE)?;
    let address = nodes.ring.address(0);
    let before = nodes.resident()?;
    // Open 9,000 connections, each with a partial command. This process and the node are limited to 20,000 descriptors each.
    let mut idle = Vec::new();
    for number in 0..9_000u32 {
        let mut connection = TcpStream::connect(&address).await?;
        connection.write_all(format!("*3\r\n$3\r\nSET\r\n$6\r\nkey{number}").as_bytes()).await?;
        idle.push(connection);
    }
    let with_idle = peak_resident(&nodes, Duration::from_secs(2)).await?;
    println!("{} MiB at first, {} MiB with 9,000 connections", before / MEBIBYTE, with_idle / MEBIBYTE);
    ensure!(with_idle < before + 256 * MEBIBYTE, "{} MiB with idle connections is too much", with_idle / MEBIBYTE);
    let mut connection = TcpStream::connect(&address).await?;
    expect_reply(&mut connection, b"PING\r\n", b"+PONG\r\n").await?;

    let value = vec![b'x'; 1 << 20];
    let mut set = format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n${}\r\n", value.len()).into_bytes();
    set.extend_from_slice(&value);
    set.extend_from_slice(b"\r\n");
    expect_reply(&mut connection, &set, b"+OK\r\n").await?;
    let stalled_readers = connect_stalled_readers(&address).await?;
    let with_stalled_readers = peak_resident(&nodes, Duration::from_secs(10)).await?;
    println!("{} MiB with 200 clients that never read", with_stalled_readers / MEBIBYTE);
    ensure!(with_stalled_readers < with_idle + 900 * MEBIBYTE, "{} MiB", with_stalled_readers / MEBIBYTE);
    // A client that does read is still served.
    let started = Instant::now();
    let mut reply = b"$1048576\r\n".to_vec();
    reply.extend_from_slice(&value);
    reply.extend_from_slice(b"\r\n");
    for _ in 0..20 {
        expect_reply(&mut connection, b"GET large\r\n", &reply).await?;
    }
    println!("another client read 1 MiB 20 times in {:?}", started.elapsed());
    drop(stalled_readers);

    // While the other nodes are paused, hundreds of thousands of reads fail. These failures must not prevent the first node from
    // reconnecting to its peers afterwards.
    nodes.signal_others(Signal::SIGSTOP)?;
    let failing_readers = connect_stalled_readers(&address).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    nodes.signal_others(Signal::SIGCONT)?;
    let started = Instant::now();
    while let Err(error) = expect_reply(&mut connection, b"GET large\r\n", &reply).await {
        ensure!(started.elapsed() < RECOVERY_TIMEOUT, "reads did not recover: {error:#}");
        tokio::time::sleep(Duration::from_millis(200)).await;
        connection = TcpStream::connect(&address).await?;
    }
    println!("served again after {:?}", started.elapsed());
    drop((failing_readers, idle));
    Ok(())
}
