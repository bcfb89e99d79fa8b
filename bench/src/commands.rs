//! Common commands from a plain client, beside Redis and Kvrocks. The client is `redis-benchmark`, connected to one address.

use crate::process::processor_time;
use crate::report::median;
use crate::ring::Ring;
use crate::systems::{Process, connect, is_installed, node_program};
use anyhow::{Context, ensure};
use std::any::Any;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Port of the first server of the first system. Those of each further system are ten higher.
const PORT: u16 = 17701;
const VALUE_BYTES: usize = 200;
/// Requests of the run that estimates how many fit into a turn.
const PROBE_REQUESTS: f64 = 3200.0;
const RATE_LIMIT: &str =
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n";

/// Arguments of `commands`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of connections.
    #[arg(long, default_value_t = 64)]
    clients: u16,
    /// Number of keys from which random ones are drawn.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Approximate duration of one turn, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of turns of each system with each load. The median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Loads to run, by name. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// The Kvrocks program. It is left out if it cannot be run.
    #[arg(long, default_value = "kvrocks")]
    kvrocks: PathBuf,
    /// The Redis program. It is left out if it cannot be run.
    #[arg(long, default_value = "redis-server")]
    redis: PathBuf,
    /// Other node programs to measure in the same run, such as an earlier release.
    #[arg(long, value_delimiter = ',')]
    baseline: Vec<PathBuf>,
}

/// A row of the table.
struct Load {
    name: &'static str,
    pipeline: u32,
    /// The command. `redis-benchmark` replaces `__rand_int__` by the number of a key.
    command: Vec<String>,
}

/// Three servers, each with a copy of all data.
struct Servers {
    name: String,
    port: u16,
    pids: Vec<u32>,
    /// Stops the servers when it is dropped.
    _owner: Box<dyn Any>,
}

/// The result of one turn.
#[derive(Clone, Copy)]
struct Turn {
    rate: f64,
    /// CPU time of all servers for each request.
    cpu_micros: f64,
}

/// Measures all loads and prints them, as Markdown.
///
/// # Errors
/// When a system cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let names: Vec<&str> = loads().iter().map(|load| load.name).collect();
    ensure!(
        arguments.only.iter().all(|name| names.contains(&name.as_str())),
        "the loads are: {}",
        names.join(", ")
    );
    let directory = tempfile::tempdir().context("creating a directory for the data")?;
    let systems = arguments.start_all(directory.path())?;
    for system in &systems {
        arguments.fill(system)?;
    }
    let names: String = systems.iter().map(|system| format!(" {} | CPU, µs |", system.name)).collect();
    println!("| requests a second |{names}\n|---|{}", "---:|---:|".repeat(systems.len()));
    let is_wanted = |load: &Load| arguments.only.is_empty() || arguments.only.iter().any(|name| name == load.name);
    for load in loads().into_iter().filter(is_wanted) {
        let turns = arguments.in_turns(&systems, &load)?;
        let cells = turns.iter().map(|turn| format!(" {:.0} | {:.0} |", turn.rate, turn.cpu_micros));
        println!("| {} |{}", load.name, cells.collect::<String>());
    }
    Ok(())
}

fn loads() -> Vec<Load> {
    let value = value();
    let pairs: String = (0..10).map(|at| format!(" m{at}:__rand_int__ v")).collect();
    let script = ["EVAL", RATE_LIMIT, "1", "limit:__rand_int__"].map(String::from).to_vec();
    vec![
        Load::new("GET", 1, "GET key:__rand_int__"),
        Load::new("GET ×16", 16, "GET key:__rand_int__"),
        Load::new("SET", 1, &format!("SET key:__rand_int__ {value}")),
        Load::new("SET ×16", 16, &format!("SET key:__rand_int__ {value}")),
        Load::new("MSET of 10 keys", 1, &format!("MSET{pairs}")),
        Load::new("INCR", 1, "INCR counter:__rand_int__"),
        Load::new("HSET", 1, &format!("HSET hash:__rand_int__ field {value}")),
        Load::new("LPUSH to one key", 1, &format!("LPUSH queue {value}")),
        Load::new("ZADD to one key", 1, "ZADD board __rand_int__ member:__rand_int__"),
        Load { name: "rate-limit script", pipeline: 1, command: script },
    ]
}

/// Random characters, which do not compress well.
fn value() -> String {
    (0..VALUE_BYTES).map(|_| rand::random_range('a'..='z')).collect()
}

impl Load {
    fn new(name: &'static str, pipeline: u32, command: &str) -> Self {
        Self { name, pipeline, command: command.split(' ').map(String::from).collect() }
    }
}

impl Arguments {
    fn start_all(&self, directory: &Path) -> anyhow::Result<Vec<Servers>> {
        let mut systems = vec![Servers::annulus("Annulus", &node_program()?, directory, PORT)?];
        let next_port = |systems: &[Servers]| systems.last().map_or(PORT, |last| last.port + 10);
        for program in &self.baseline {
            let name = program.file_name().unwrap_or_default().to_string_lossy();
            systems.push(Servers::annulus(&name, program, directory, next_port(&systems))?);
        }
        if is_installed(&self.kvrocks) {
            let options = ["--rocksdb.write_options.sync", "yes"];
            systems.push(Servers::replicated("Kvrocks", &self.kvrocks, &options, directory, next_port(&systems))?);
        }
        if is_installed(&self.redis) {
            let options = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""];
            systems.push(Servers::replicated("Redis", &self.redis, &options, directory, next_port(&systems))?);
        }
        Ok(systems)
    }

    /// Creates the keys that are read, and increments counters, so that the hash slots of Annulus have elected their leaders.
    fn fill(&self, system: &Servers) -> anyhow::Result<()> {
        let mut connection = connect(&address(system.port))?;
        let (numbers, value): (Vec<u32>, _) = ((0..self.keys).collect(), value());
        for numbers in numbers.chunks(500) {
            let pairs: Vec<_> = numbers.iter().map(|number| (format!("key:{number:012}"), &value)).collect();
            redis::cmd("MSET").arg(&pairs).exec(&mut connection)?;
        }
        self.turn(system, &Load::new("", 16, "INCR counter:__rand_int__"), f64::from(self.keys) / 2.0).map(drop)
    }

    /// The medians of each system.
    fn in_turns(&self, systems: &[Servers], load: &Load) -> anyhow::Result<Vec<Turn>> {
        let probe = |system| Ok(vec![self.turn(system, load, PROBE_REQUESTS * f64::from(load.pipeline))?]);
        let mut turns = systems.iter().map(probe).collect::<anyhow::Result<Vec<_>>>()?;
        for _ in 0..self.rounds {
            for (system, turns) in systems.iter().zip(&mut turns) {
                let requests = turns.last().map_or(0.0, |last| last.rate * self.seconds);
                turns.push(self.turn(system, load, requests)?);
            }
        }
        let medians = |turns: &Vec<Turn>| {
            let of = |figure: fn(&Turn) -> f64| median(turns[1..].iter().map(figure).collect());
            Turn { rate: of(|turn| turn.rate), cpu_micros: of(|turn| turn.cpu_micros) }
        };
        Ok(turns.iter().map(medians).collect())
    }

    fn turn(&self, system: &Servers, load: &Load, requests: f64) -> anyhow::Result<Turn> {
        let requests = requests.max(f64::from(u32::from(self.clients) * load.pipeline)).round();
        let mut command = Command::new("redis-benchmark");
        command.args(["--csv", "-h", "127.0.0.1", "-p", &system.port.to_string(), "-n", &requests.to_string()]);
        command.args(["-c", &self.clients.to_string(), "-P", &load.pipeline.to_string()]);
        command.args(["-r", &self.keys.to_string()]).args(&load.command);
        let before = processor_time(&system.pids)?;
        let output = command.output().context("running redis-benchmark")?;
        let cpu = processor_time(&system.pids)?.saturating_sub(before);
        ensure!(output.status.success(), "{}: {}", system.name, String::from_utf8_lossy(&output.stderr));
        let report = String::from_utf8_lossy(&output.stdout);
        let rate = report.lines().last().and_then(|line| line.split("\",\"").nth(1)?.parse().ok());
        let rate = rate.with_context(|| format!("no rate in the output of redis-benchmark: {report}"))?;
        Ok(Turn { rate, cpu_micros: cpu.as_secs_f64() * 1e6 / requests })
    }
}

impl Servers {
    fn annulus(name: &str, program: &Path, directory: &Path, port: u16) -> anyhow::Result<Self> {
        let (mut command, directory) = (Command::new(program), directory.join(port.to_string()));
        command.args(["dev", "--nodes", "3", "--resp-port", &port.to_string(), "--dir"]).arg(&directory);
        let ring = Ring::supervise(directory, &command)?;
        let pids = ring.status()?.nodes.iter().filter_map(|node| node.pid).collect();
        Ok(Self { name: name.to_owned(), port, pids, _owner: Box::new(ring) })
    }

    /// A primary and two replicas of Redis or Kvrocks.
    fn replicated(
        name: &str,
        program: &Path,
        options: &[&str],
        directory: &Path,
        port: u16,
    ) -> anyhow::Result<Self> {
        let mut processes = Vec::new();
        for own_port in port..port + 3 {
            let (mut command, directory) = (Command::new(program), directory.join(own_port.to_string()));
            std::fs::create_dir(&directory)?;
            command.args(["--bind", "127.0.0.1", "--port", &own_port.to_string(), "--dir"]).arg(&directory);
            if own_port != port {
                command.args(["--slaveof", &format!("127.0.0.1 {port}")]);
            }
            processes.push(Process::start(command.args(options), &directory.join("server.log"))?);
        }
        for (process, own_port) in processes.iter_mut().zip(port..) {
            process.until_ready(name, || {
                let info: String =
                    redis::cmd("INFO").arg("replication").query(&mut connect(&address(own_port))?)?;
                let is_linked = info.contains("master_link_status:up") || info.contains("connected_slaves:2");
                ensure!(is_linked, "the replicas are not connected");
                Ok(())
            })?;
        }
        let pids = processes.iter().map(Process::pid).collect();
        Ok(Self { name: name.to_owned(), port, pids, _owner: Box::new(processes) })
    }
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
