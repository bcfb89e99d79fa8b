//! Measures what the order of a connection's writes costs, compared with a second ring on which only writes to one key are ordered.
//!
//! A *multiplexed* connection is shared by independent callers, as in Lettuce or StackExchange.Redis. Each reply is followed
//! immediately by a new command, so the number of commands in flight stays constant.

use crate::keys::KeySpace;
use crate::report::median;
use crate::ring::{Launcher, Ring};
use crate::systems::node_binary;
use anyhow::{Context, anyhow, bail, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// RESP ports of the first nodes of the measured ring and of the baseline.
const PORTS: [u16; 2] = [17901, 17951];
/// Number of distinct requests that a connection cycles through. They are encoded in advance, so that the driver uses little CPU.
const REQUESTS_PER_CONNECTION: usize = 4000;

/// The commands of a workload, each with its weight. `KEY` stands for the number of a random key. No reply is an array.
type Mix = &'static [(u32, &'static str)];

const SET: Mix = &[(1, "SET string:KEY 0123456789abcdef0123456789abcdef")];
const GET: Mix = &[(1, "GET string:KEY")];
const DEL: Mix = &[(1, "DEL deleted:KEY")];
const MIXED: Mix = &[
    (8, "GET string:KEY"),
    (2, "HGET hash:KEY field"),
    (3, "SET string:KEY 0123456789abcdef0123456789abcdef"),
    (1, "INCR counter:KEY"),
    (2, "HSET hash:KEY field value"),
    (1, "EXPIRE hash:KEY 3600"),
    (1, "DEL string:KEY"),
    (1, "LPUSH list:KEY value"),
    (1, "ZINCRBY ranking:KEY 1 member"),
];

/// Arguments of `pipelines`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Node binary of the baseline, such as an earlier release. Default: the current binary with `pipelineOrder: Key`.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Number of connections, spread evenly over three nodes.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Number of commands in flight on each connection.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1000))]
    depth: u16,
    /// Number of keys of each type.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Number of measurements of each workload. They alternate with those of the baseline, and the medians are compared.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Measure only the workloads whose names contain this text.
    #[arg(long, default_value = "")]
    only: String,
}

#[derive(Clone, Copy)]
struct Workload {
    name: &'static str,
    mix: Mix,
    is_zipfian: bool,
    /// Otherwise a connection sends its next pipeline when it has all replies to the previous one.
    is_multiplexed: bool,
}

/// Measures and prints all ratios, as Markdown.
///
/// # Errors
/// Fails if a ring cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let pipelined = |name, mix| Workload { name, mix, is_zipfian: false, is_multiplexed: false };
    let multiplexed = |name, is_zipfian| Workload { name, mix: MIXED, is_zipfian, is_multiplexed: true };
    let workloads = [
        pipelined("pipelined `SET`", SET),
        pipelined("pipelined `GET`", GET),
        pipelined("pipelined `DEL` of missing keys", DEL),
        multiplexed("multiplexed, uniform keys", false),
        multiplexed("multiplexed, Zipfian keys", true),
    ];
    let (directory, program) = (tempfile::tempdir().context("creating a directory for the data")?, node_binary()?);
    let baseline = arguments.baseline.as_ref().unwrap_or(&program);
    let rings = [
        start_ring(&program, "connection", directory.path(), PORTS[0])?,
        start_ring(baseline, "key", directory.path(), PORTS[1])?,
    ];
    let value_bytes = 0;
    let keys = KeySpace::new(arguments.keys as usize, value_bytes);
    println!("| load | per second | baseline | ratio |\n|---|---:|---:|---:|");
    for workload in workloads.into_iter().filter(|workload| workload.name.contains(&arguments.only)) {
        let requests: Vec<_> = (0..arguments.clients).map(|client| workload.requests(&keys, client)).collect();
        let mut rates = [Vec::new(), Vec::new()];
        // The first round is a warm-up, in which the hash slots elect their leaders.
        for round in 0..=arguments.rounds {
            for (ring, rates) in rings.iter().zip(&mut rates) {
                let rate = arguments.rate(ring, workload, &requests)?;
                rates.extend((round > 0).then_some(rate));
            }
        }
        let [rate, baseline] = rates.map(median);
        println!("| {} | {rate:.0} | {baseline:.0} | {:.2} |", workload.name, rate / baseline);
    }
    Ok(())
}

fn start_ring(program: &Path, order: &str, directory: &Path, port: u16) -> anyhow::Result<Ring> {
    Launcher::new(directory.join(order), port).program(program).variable("ANNULUS_PIPELINE_ORDER", order).start()
}

impl Workload {
    /// Returns the encoded requests of one connection.
    fn requests(self, keys: &KeySpace, client: u16) -> Vec<Vec<u8>> {
        let mut random = SmallRng::seed_from_u64(client.into());
        let commands: Vec<_> = self.mix.iter().flat_map(|&(weight, line)| vec![line; weight as usize]).collect();
        let request = |_| {
            let key = match self.is_zipfian {
                true => keys.zipfian_key(random.random()) as usize,
                false => random.random_range(0..keys.count()),
            };
            let line = commands[random.random_range(0..commands.len())].replace("KEY", &key.to_string());
            redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).get_packed_command()
        };
        (0..REQUESTS_PER_CONNECTION).map(request).collect()
    }
}

impl Arguments {
    /// Returns the commands per second of all connections together.
    fn rate(&self, ring: &Ring, workload: Workload, requests: &[Vec<Vec<u8>>]) -> anyhow::Result<f64> {
        let nodes = ring.status()?.nodes;
        let connections = nodes.iter().cycle().take(requests.len()).map(|node| TcpStream::connect(&node.resp));
        let connections = connections.collect::<Result<Vec<_>, _>>()?;
        let start = Instant::now();
        let end = start + Duration::try_from_secs_f64(self.seconds)?;
        let replies = std::thread::scope(|scope| {
            let spawn =
                |(connection, requests)| scope.spawn(move || self.drive(connection, workload, requests, end));
            let clients: Vec<_> =
                connections.into_iter().zip(requests.iter().map(Vec::as_slice)).map(spawn).collect();
            let counts =
                clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?);
            counts.sum::<anyhow::Result<usize>>()
        })?;
        Ok(replies as f64 / start.elapsed().as_secs_f64())
    }

    /// Sends requests until `end`, and returns their number once all are answered.
    fn drive(
        &self,
        mut connection: TcpStream,
        workload: Workload,
        requests: &[Vec<u8>],
        end: Instant,
    ) -> anyhow::Result<usize> {
        connection.set_nodelay(true)?;
        connection.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut requests = requests.iter().cycle().skip(rand::random_range(0..requests.len()));
        let (mut sent, mut answered, mut output, mut input) = (0, 0, Vec::new(), Vec::new());
        let mut buffer = vec![0; 16 << 10];
        loop {
            if Instant::now() < end && (workload.is_multiplexed || sent == answered) {
                output.clear();
                while sent < answered + usize::from(self.depth) {
                    output.extend_from_slice(requests.next().context("there are no requests")?);
                    sent += 1;
                }
                connection.write_all(&output)?;
            }
            if sent == answered {
                return Ok(answered);
            }
            let bytes = connection.read(&mut buffer)?;
            ensure!(bytes > 0, "a node closed the connection");
            input.extend_from_slice(&buffer[..bytes]);
            answered += take_replies(&mut input)?;
        }
    }
}

/// Removes the complete replies from the start of `input`, and returns their number. No value may contain a line break.
fn take_replies(input: &mut Vec<u8>) -> anyhow::Result<usize> {
    let (mut replies, mut complete_bytes, mut line_start) = (0, 0, 0);
    while let Some(length) = input[line_start..].iter().position(|&byte| byte == b'\n') {
        let (line, is_header) = (&input[line_start..line_start + length], line_start == complete_bytes);
        line_start += length + 1;
        if is_header && line.starts_with(b"-") {
            bail!("a request failed: {}", String::from_utf8_lossy(line));
        }
        let has_value = is_header && line.starts_with(b"$") && !line.starts_with(b"$-1");
        if !has_value {
            (replies, complete_bytes) = (replies + 1, line_start);
        }
    }
    input.drain(..complete_bytes);
    Ok(replies)
}
