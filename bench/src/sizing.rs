//! Measures what one command costs a ring: CPU time, bytes between the nodes, and bytes written to disk. The clients are spread over
//! the nodes, which have several runtime threads, as pods do.

use crate::process::{cpu_time, wait_until_idle, written_bytes};
use crate::report::median;
use crate::ring::{Launcher, Ring};
use crate::rounds::{Rounds, turns};
use crate::systems::{execute_lines, random_text};
use anyhow::{Context, ensure};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Port of the first node. The ports of each further ring start twenty higher.
const PORT: u16 = 17301;
/// A node's peer port is this much higher than its Redis port.
const PEER_PORT_OFFSET: u16 = 2000;
const CLIENTS: u16 = 66;
/// `redis-benchmark` replaces this by a random number of twelve digits.
const NUMBER: &str = "__rand_int__";
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `sizing`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Ring sizes to measure, in nodes.
    #[arg(long, value_delimiter = ',', default_value = "3,6", value_parser = clap::value_parser!(u16).range(3..=20))]
    nodes: Vec<u16>,
    /// Number of runtime threads of each node.
    #[arg(long, default_value_t = 4)]
    threads: u16,
    /// Number of small keys, of elements in a large collection, and of requests in each measurement. Large values get a fifth of each.
    #[arg(long, default_value_t = 20_000)]
    count: u32,
    /// Number of measurements of each row. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// One row of the table.
struct Workload {
    name: &'static str,
    /// Executed once for each number, beforehand.
    setup: String,
    command: String,
    /// The bound of the numbers, and the number of requests.
    count: u32,
}

/// The cost of a request, or the totals of a ring: microseconds of CPU time, bytes between the nodes, and bytes written.
type Cost = [f64; 3];

/// Prints a Markdown table.
///
/// # Errors
/// Fails if a ring cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (directory, mut rings) = (tempfile::tempdir()?, Vec::new());
    for (&nodes, port) in arguments.nodes.iter().zip((PORT..).step_by(20)) {
        let launcher = Launcher::new(directory.path().join(port.to_string()), port).option("--nodes", nodes);
        rings.push((launcher.variable("TOKIO_WORKER_THREADS", arguments.threads).start()?, port..port + nodes));
    }
    println!("| command | nodes | CPU, µs | bytes between nodes | bytes to disk |\n|---|---:|---:|---:|---:|");
    for workload in workloads(arguments.count) {
        rings.iter().try_for_each(|(_, ports)| workload.set_up(ports.start))?;
        let mut rounds = Rounds::start(arguments.rounds)?;
        while rounds.needs_more() {
            let mut round = vec![Cost::default(); rings.len()];
            for (index, (ring, ports)) in turns(&rings) {
                round[index] = workload.measure(ring, &Vec::from_iter(ports.clone()))?;
            }
            rounds.record(round)?;
        }
        let rounds = rounds.finish(workload.name);
        for (ring, nodes) in arguments.nodes.iter().enumerate() {
            let [cpu, sent, written] =
                [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[ring][at]).collect()));
            println!("| {} | {nodes} | {cpu:.0} | {sent:.0} | {written:.0} |", workload.name);
        }
    }
    Ok(())
}

fn workloads(count: u32) -> Vec<Workload> {
    let row = |name, setup: &str, command: &str, count| Workload {
        name,
        setup: setup.into(),
        command: command.into(),
        count,
    };
    let (small, medium) =
        (format!("SET small:{NUMBER} {}", random_text(200)), format!("SET medium:{NUMBER} {}", random_text(2000)));
    let (get_small, get_medium) = (format!("GET small:{NUMBER}"), format!("GET medium:{NUMBER}"));
    let (increment, push) = (format!("INCR counter:{NUMBER}"), format!("LPUSH list {}", random_text(100)));
    let fields: String = (0..40).map(|field| format!(" field:{field} {}", random_text(90))).collect();
    let (hash, hash_increment) = (format!("HSET hash:{NUMBER}{fields}"), format!("HINCRBY hash:{NUMBER} count 1"));
    let (large, expire) =
        (format!("SET large:{NUMBER} {}", random_text(20_000)), format!("EXPIRE large:{NUMBER} 3600"));
    let (members, score) = (format!("ZADD board {NUMBER} {NUMBER}"), format!("ZINCRBY board {NUMBER} {NUMBER}"));
    vec![
        row("GET of 200 bytes", &small, &get_small, count),
        row("SET of 200 bytes", &small, &small, count),
        row("INCR", &increment, &increment, count),
        row("GET of 2 KB", &medium, &get_medium, count),
        row("SET of 2 KB", &medium, &medium, count),
        row("HINCRBY on a hash of 4 KB", &hash, &hash_increment, count / 5),
        row("EXPIRE on a string of 20 KB", &large, &expire, count / 5),
        row("LPUSH of 100 bytes on a long list", &push, &push, count),
        row("ZINCRBY on a large sorted set", &members, &score, count),
    ]
}

impl Workload {
    fn set_up(&self, port: u16) -> anyhow::Result<()> {
        let lines = (0..self.count).map(|number| self.setup.replace(NUMBER, &format!("{number:012}")));
        execute_lines(&format!("127.0.0.1:{port}"), lines)
    }

    /// Includes the flushes and compactions that follow the requests.
    fn measure(&self, ring: &Ring, ports: &[u16]) -> anyhow::Result<Cost> {
        let (pids, nodes) = (ring.status()?.pids(), u16::try_from(ports.len())?);
        let (before, requests) = (totals_when_idle(&pids, ports)?, self.count / u32::from(nodes));
        let start = |port: &u16| {
            let flags =
                format!("-p {port} -c {} -n {requests} -r {} -q {}", CLIENTS / nodes, self.count, self.command);
            Command::new("redis-benchmark").args(flags.split(' ')).stdout(Stdio::null()).spawn()
        };
        for mut client in
            ports.iter().map(start).collect::<Result<Vec<_>, _>>().context("running redis-benchmark")?
        {
            ensure!(client.wait()?.success(), "{} has failed", self.name);
        }
        let after = totals_when_idle(&pids, ports)?;
        Ok([0, 1, 2].map(|at| (after[at] - before[at]) / f64::from(requests * u32::from(nodes))))
    }
}

fn totals_when_idle(pids: &[u32], ports: &[u16]) -> anyhow::Result<Cost> {
    ensure!(wait_until_idle(pids, IDLE_TIMEOUT)?, "the nodes stay busy");
    Ok([cpu_time(pids)?.as_secs_f64() * 1e6, peer_bytes(ports)? as f64, written_bytes(pids)? as f64])
}

/// Returns the bytes that the open connections to these nodes' peer ports have carried in both directions.
fn peer_bytes(ports: &[u16]) -> anyhow::Result<u64> {
    let filter =
        Vec::from_iter(ports.iter().map(|port| format!("sport = :{}", port + PEER_PORT_OFFSET))).join(" or ");
    let output = Command::new("ss").args(["--tcp", "--info", &filter]).output().context("running ss")?;
    ensure!(output.status.success(), "ss: {}", String::from_utf8_lossy(&output.stderr));
    let bytes = |field: &str| {
        field.strip_prefix("bytes_sent:").or(field.strip_prefix("bytes_received:"))?.parse::<u64>().ok()
    };
    Ok(String::from_utf8_lossy(&output.stdout).split_whitespace().filter_map(bytes).sum())
}
