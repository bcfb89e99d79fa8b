//! Counts the round trips between nodes and the disk syncs for which a client waits. It slows down each kind in turn, and divides the
//! added latency by the delay. The client's own round trip to its node is not counted.

mod delays;

use crate::report::median;
use crate::ring::Launcher;
use crate::systems::{connect, start_sidecar};
use anyhow::Context;
use delays::{DELAY, Delays, Slow};
use redis::Connection;
use std::time::Instant;

/// The client port and the peer port of the first node.
const PORT: u16 = 17901;
const PEER_PORT: u16 = PORT + 2000;
const SIDECAR_PORT: u16 = 17951;
/// With this many nodes, most are not replicas of a given key.
const NODES: u16 = 8;
/// Number of elements of a large collection.
const ELEMENTS: usize = 20_000;
/// Adds a job as `BullMQ` does. The job's key depends on a counter, and is in a hash slot that has had no transaction yet.
const ADD_JOB: &str =
    "local\tid=redis.call('INCR',KEYS[1]);redis.call('HSET','job#:'..id,'a',1);redis.call('LPUSH',KEYS[2],id)";

/// Arguments of `trips`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of times that each operation is sent to each node. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// Returns the name of each operation, and its commands. These are separated by ` | `, and `#` stands for the number of the round.
fn operations() -> [(&'static str, String); 9] {
    let enqueue = "MULTI | SADD queues# default | LPUSH queue# job | EXEC";
    [
        ("`GET`", "GET string#".into()),
        ("`SET`", "SET string# value".into()),
        ("`INCR`", "INCR counter#".into()),
        ("`HGET` on a large hash", "HGET large 7#".into()),
        ("`ZRANGE` on a large sorted set", "ZRANGE board 1#00 1#99".into()),
        ("pipeline of `HSET` and `EXPIRE`", "HSET hash# field value | EXPIRE hash# 900".into()),
        ("`MULTI` on two keys", enqueue.into()),
        ("script that discovers a key", format!("EVAL {ADD_JOB} 2 id# waiting#")),
        ("pipeline of 20 `MULTI`s", [enqueue; 20].join(" | ")),
    ]
}

/// Measures all operations, and prints a Markdown table.
///
/// # Errors
/// Fails if the ring cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    // The data is in memory, so that the real disk adds no noise.
    let directory = tempfile::tempdir_in("/dev/shm").context("creating a directory for the data")?;
    let library_directory = tempfile::tempdir()?;
    let delays = Delays::start(library_directory.path(), PEER_PORT, NODES)?;
    let launcher = Launcher::new(directory.path(), PORT).option("--nodes", NODES);
    let ring = launcher.variable("LD_PRELOAD", delays.library.display()).start()?;
    let addresses = ring.status()?.addresses();
    let _sidecar = start_sidecar(directory.path(), &addresses, SIDECAR_PORT, &["--route-writes"])?;
    let mut direct = addresses.iter().map(|address| connect(address)).collect::<anyhow::Result<Vec<_>>>()?;
    let proxied = (0..NODES).map(|_| connect(&format!("127.0.0.1:{SIDECAR_PORT}")));
    let mut proxied = proxied.collect::<anyhow::Result<Vec<_>>>()?;
    let pairs: Vec<_> = (0..ELEMENTS).map(|number| (number, number)).collect();
    for pairs in pairs.chunks(2000) {
        redis::pipe().hset_multiple("large", pairs).zadd_multiple("board", pairs).exec(&mut direct[0])?;
    }
    // The sidecar routes commands only once it has seen some.
    (0..1000).try_for_each(|key| redis::cmd("GET").arg(key).exec(&mut proxied[0]))?;
    println!("| operation | round trips | through the sidecar | disk syncs |\n|---|---:|---:|---:|");
    for (name, commands) in operations() {
        let count = |slow, connections: &mut [Connection]| -> anyhow::Result<f64> {
            delays.set(Slow::Nothing)?;
            let baseline = median_seconds(connections, &commands, arguments.rounds)?;
            delays.set(slow)?;
            let slowed = median_seconds(connections, &commands, arguments.rounds)?;
            Ok((slowed - baseline).max(0.0) / DELAY.as_secs_f64())
        };
        println!(
            "| {name} | {:.1} | {:.1} | {:.1} |",
            count(Slow::RoundTrips, &mut direct)?,
            count(Slow::RoundTrips, &mut proxied)?,
            count(Slow::Syncs, &mut direct)?
        );
    }
    Ok(delays.set(Slow::Nothing)?)
}

/// Sends the commands as one pipeline on each connection in turn, and returns the median latency.
fn median_seconds(connections: &mut [Connection], commands: &str, rounds: usize) -> anyhow::Result<f64> {
    let mut seconds = Vec::new();
    for round in 0..rounds {
        let mut pipeline = redis::pipe();
        for line in commands.replace('#', &round.to_string()).split(" | ") {
            pipeline.add_command(redis::Cmd::new()).arg(line.split(' ').collect::<Vec<_>>());
        }
        for connection in &mut *connections {
            // Let the work finish that follows the previous reply, such as the write to the third replica.
            std::thread::sleep(2 * DELAY);
            let started = Instant::now();
            pipeline.exec(connection).with_context(|| commands.to_owned())?;
            seconds.push(started.elapsed().as_secs_f64());
        }
    }
    Ok(median(seconds))
}
