//! Compares the throughput of Annulus, Redis and Kvrocks for common commands. Each of these *systems* keeps three copies. The
//! client is `redis-benchmark`, connected to the first server.

use crate::load::wait_command;
use crate::process::cpu_time;
use crate::report::{median, median_and_range, ratio_and_range};
use crate::ring::Launcher;
use crate::rounds::{Rounds, turns};
use crate::systems::{Process, connect, execute_lines, is_installed, node_binary, random_text};
use anyhow::{Context, ensure};
use std::any::Any;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Instant;

/// Port of the first server of the first system. The ports of each further system start ten higher.
const PORT: u16 = 17701;
const VALUE_BYTES: usize = 200;
/// Stands for a random number without leading zeros, which `redis-benchmark` cannot generate.
const NUMBER: &str = "__number__";
const DOCUMENTS: u32 = 10_000;
/// The *probe*, the first run of a workload, sends at most this many requests times the pipeline depth. The probe only estimates the rate,
/// which determines how many requests the next run needs to last `--seconds`.
const PROBE_REQUESTS: f64 = 3200.0;
const RATE_LIMIT_SCRIPT: &str =
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n";

/// Arguments of `commands`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of nodes in each ring of Annulus.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=10))]
    nodes: u16,
    /// Number of connections.
    #[arg(long, default_value_t = 64)]
    clients: u16,
    /// Number of keys from which random ones are drawn.
    #[arg(long, default_value_t = 100_000)]
    keys: u32,
    /// Approximate duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements of each workload on each system. The median and the range are reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Workloads to run, by name. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Path of the Kvrocks binary. Kvrocks is skipped if it cannot be run.
    #[arg(long, default_value = "kvrocks")]
    kvrocks: PathBuf,
    /// Path of the Redis binary. Redis is skipped if it cannot be run.
    #[arg(long, default_value = "redis-server")]
    redis: PathBuf,
    /// Other node binaries to measure in the same run, such as an earlier release.
    #[arg(long, value_delimiter = ',')]
    baseline: Vec<PathBuf>,
}

/// A workload, which is one row of the table.
struct Workload {
    name: &'static str,
    /// Number of requests that each connection sends at once.
    pipeline: u32,
    /// The command. `redis-benchmark` replaces `__rand_int__` by the number of a key.
    command: Vec<String>,
    /// Commands to execute first. A baseline that rejects them lacks the data type, and is not measured.
    setup: Vec<String>,
    /// Replaces `--keys` as the bound of the random numbers.
    keys: Option<u32>,
    /// Replaces `--clients`.
    clients: Option<u16>,
    /// Whether each command is pipelined with a `WAIT` for one replica. It must contain [`NUMBER`].
    waits: bool,
}

/// The servers of one store.
struct System {
    name: String,
    port: u16,
    pids: Vec<u32>,
    /// Stops the servers when it is dropped.
    _owner: Box<dyn Any>,
}

/// The result of one measurement.
#[derive(Clone, Copy)]
struct Measurement {
    /// Requests per second.
    rate: f64,
    /// CPU time per request, summed over all servers.
    cpu_micros: f64,
}

/// Measures all workloads, and prints a Markdown table.
///
/// # Errors
/// Fails if a system cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let names: Vec<&str> = workloads().iter().map(|workload| workload.name).collect();
    ensure!(
        arguments.only.iter().all(|name| names.contains(&name.as_str())),
        "unknown workload; choose from: {}",
        names.join(", ")
    );
    let directory = tempfile::tempdir().context("creating a directory for the data")?;
    let systems = arguments.start_all(directory.path())?;
    for system in &systems {
        arguments.fill(system)?;
    }
    let names: String = systems.iter().map(|system| format!(" {} | CPU, µs |", system.name)).collect();
    let ratios: String = systems[1..].iter().map(|system| format!(" Annulus ÷ {} |", system.name)).collect();
    println!("| requests per second |{names}{ratios}\n|---|{}", "---:|".repeat(3 * systems.len() - 1));
    let is_selected =
        |workload: &Workload| arguments.only.is_empty() || arguments.only.iter().any(|name| name == workload.name);
    for workload in workloads().into_iter().filter(is_selected) {
        workload.set_up(&systems[0])?;
        let is_supported = |system: &&System| {
            // The error of a pipeline lists each of its commands.
            let report = |error: &_| {
                eprintln!("{} is not measured on {}: {:.200}", workload.name, system.name, format!("{error}"))
            };
            workload.set_up(system).inspect_err(report).is_ok()
        };
        let measured: Vec<_> = systems[..1].iter().chain(systems[1..].iter().filter(is_supported)).collect();
        let column = |system: &System| measured.iter().position(|other| other.port == system.port);
        let rounds = arguments.measure_alternately(&measured, &workload)?;
        let cells = systems.iter().map(|system| {
            let Some(system) = column(system) else { return String::from(" | |") };
            let rate = median_and_range(rounds.iter().map(|round| round[system].rate), 0);
            format!(" {rate} | {:.0} |", median(rounds.iter().map(|round| round[system].cpu_micros).collect()))
        });
        let ratios = systems[1..].iter().map(|system| {
            let Some(system) = column(system) else { return String::from(" |") };
            format!(" {} |", ratio_and_range(rounds.iter().map(|round| (round[0].rate, round[system].rate))))
        });
        println!("| {} |{}", workload.name, cells.chain(ratios).collect::<String>());
    }
    Ok(())
}

fn workloads() -> Vec<Workload> {
    let value = random_text(VALUE_BYTES);
    // A store may skip a write that changes nothing.
    let changing_value = format!("{:.VALUE_BYTES$}", format!("__rand_int__{value}"));
    let pairs: String = (0..10).map(|at| format!(" m{at}:__rand_int__ v")).collect();
    let script = ["EVAL", RATE_LIMIT_SCRIPT, "1", "limit:__rand_int__"].map(String::from).to_vec();
    let item = |id| format!(r#"{{"id":{id},"price":9.95,"tags":["a","b"],"name":"{}"}}"#, random_text(50));
    let document = format!(r#"{{"items":[{}]}}"#, Vec::from_iter((0..20).map(item)).join(","));
    let on_documents = |name, command: &str| Workload {
        setup: (0..DOCUMENTS).map(|number| format!("JSON.SET document:{number:012} $ {document}")).collect(),
        keys: Some(DOCUMENTS),
        ..Workload::new(name, 1, command)
    };
    let waiting = |name, command: &str| Workload {
        // Let the replicas catch up with the earlier rows.
        setup: ["INCR counter", "WAIT 2 60000"].map(String::from).into(),
        waits: true,
        ..Workload::new(name, 1, command)
    };
    vec![
        Workload::new("GET", 1, "GET key:__rand_int__"),
        Workload::new("GET ×16", 16, "GET key:__rand_int__"),
        Workload::new("SET", 1, &format!("SET key:__rand_int__ {value}")),
        Workload::new("SET ×16", 16, &format!("SET key:__rand_int__ {value}")),
        Workload::new("MSET of 10 keys", 1, &format!("MSET{pairs}")),
        Workload::new("INCR", 1, "INCR counter:__rand_int__"),
        waiting("INCR and WAIT 1", &format!("INCR counter:{NUMBER}")),
        waiting("SET and WAIT 1", &format!("SET key:{NUMBER} {value}")),
        Workload::new("HSET", 1, &format!("HSET hash:__rand_int__ field {changing_value}")),
        Workload {
            keys: Some(1 << 30),
            ..Workload::new("HSET of new keys", 1, &format!("HSET new:__rand_int__ field {value}"))
        },
        Workload::new("HGETALL", 1, "HGETALL hash:__rand_int__"),
        Workload::new("LPUSH to one key", 1, &format!("LPUSH queue {value}")),
        Workload::new("ZADD to one key", 1, "ZADD board __rand_int__ member:__rand_int__"),
        Workload { command: script, ..Workload::new("rate-limit script", 1, "") },
        on_documents("JSON.SET of 2 KB", &format!("JSON.SET document:__rand_int__ $ {document}")),
        on_documents("JSON.GET of 2 KB", "JSON.GET document:__rand_int__ $"),
        Workload {
            setup: vec![format!("SETBIT bitmap {} 1", 1 << 30)],
            keys: Some(1 << 30),
            ..Workload::new("SETBIT below 2³⁰", 1, &format!("SETBIT bitmap {NUMBER} 1"))
        },
        // Kvrocks rewrites the whole filter for each item. Many requests would fill the disk, and its compactions would disturb later rows.
        Workload {
            setup: vec![String::from("BF.RESERVE filter 0.01 10000000")],
            clients: Some(8),
            keys: Some(1 << 30),
            ..Workload::new("BF.ADD to a filter for 10⁷ items by 8 clients", 1, "BF.ADD filter __rand_int__")
        },
    ]
}

impl Workload {
    fn new(name: &'static str, pipeline: u32, command: &str) -> Self {
        Self {
            name,
            pipeline,
            command: command.split(' ').map(String::from).collect(),
            setup: Vec::new(),
            keys: None,
            clients: None,
            waits: false,
        }
    }

    fn set_up(&self, system: &System) -> anyhow::Result<()> {
        execute_lines(&address(system.port), self.setup.iter())
    }
}

impl Arguments {
    fn start_all(&self, directory: &Path) -> anyhow::Result<Vec<System>> {
        let mut systems = vec![System::annulus("Annulus", &node_binary()?, self.nodes, directory, PORT)?];
        let next_port = |systems: &[System]| systems.last().map_or(PORT, |last| last.port + 10);
        for program in &self.baseline {
            let name = program.file_name().unwrap_or_default().to_string_lossy();
            systems.push(System::annulus(&name, program, self.nodes, directory, next_port(&systems))?);
        }
        if is_installed(&self.kvrocks) {
            let options = ["--rocksdb.write_options.sync", "yes", "--replication-group-sync", "yes"];
            systems.push(System::replicated("Kvrocks", &self.kvrocks, &options, directory, next_port(&systems))?);
        }
        if is_installed(&self.redis) {
            let options = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""];
            systems.push(System::replicated("Redis", &self.redis, &options, directory, next_port(&systems))?);
        }
        Ok(systems)
    }

    /// Creates the keys that `GET` reads, and about two thirds of those that `HGETALL` reads. The latter also make the hash slots of
    /// Annulus elect their leaders before the measurements start.
    fn fill(&self, system: &System) -> anyhow::Result<()> {
        let mut connection = connect(&address(system.port))?;
        let (numbers, value): (Vec<u32>, _) = ((0..self.keys).collect(), random_text(VALUE_BYTES));
        for numbers in numbers.chunks(500) {
            let pairs: Vec<_> = numbers.iter().map(|number| (format!("key:{number:012}"), &value)).collect();
            redis::cmd("MSET").arg(&pairs).exec(&mut connection)?;
        }
        let hashes = Workload::new("", 16, &format!("HSET hash:__rand_int__ field {value}"));
        self.measure(system, &hashes, f64::from(self.keys)).map(drop)
    }

    /// Measures a workload on each system in turn, `rounds` times. Returns the measurements of each round, excluding the probe.
    fn measure_alternately(
        &self,
        systems: &[&System],
        workload: &Workload,
    ) -> anyhow::Result<Vec<Vec<Measurement>>> {
        let probe = |system| {
            let requests_max = self.measure(system, workload, 1.0)?.rate * self.seconds;
            self.measure(system, workload, requests_max.min(PROBE_REQUESTS * f64::from(workload.pipeline)))
        };
        let mut latest = systems.iter().copied().map(probe).collect::<anyhow::Result<Vec<_>>>()?;
        let mut rounds = Rounds::start(self.rounds as usize)?;
        while rounds.needs_more() {
            for (index, system) in turns(systems) {
                latest[index] = self.measure(system, workload, latest[index].rate * self.seconds)?;
            }
            rounds.record(latest.clone())?;
        }
        Ok(rounds.finish(workload.name))
    }

    fn clients_for(&self, workload: &Workload) -> u16 {
        workload.clients.unwrap_or(self.clients)
    }

    fn measure(&self, system: &System, workload: &Workload, requests: f64) -> anyhow::Result<Measurement> {
        let requests = requests.max(f64::from(u32::from(self.clients_for(workload)) * workload.pipeline)).round();
        let before = cpu_time(&system.pids)?;
        let rate = match workload.command.iter().any(|word| word.contains(NUMBER)) {
            true => self.run_threads(system, workload, requests)?,
            false => self.run_redis_benchmark(system, workload, requests)?,
        };
        let cpu = cpu_time(&system.pids)?.saturating_sub(before);
        Ok(Measurement { rate, cpu_micros: cpu.as_secs_f64() * 1e6 / requests })
    }

    /// Sends requests from one thread for each connection, without pipelining. Returns the rate.
    fn run_threads(&self, system: &System, workload: &Workload, requests: f64) -> anyhow::Result<f64> {
        let (sent, started, address) = (AtomicU32::new(0), Instant::now(), address(system.port));
        // Stop the clock with the first client, because the last `WAIT` of Kvrocks may take until its next ping.
        let (elapsed, in_flight_at_end) = (OnceLock::new(), f64::from(self.clients_for(workload)) - 1.0);
        let client = || -> anyhow::Result<()> {
            let mut connection = connect(&address)?;
            while f64::from(sent.fetch_add(1, Relaxed)) < requests + in_flight_at_end {
                let number = rand::random_range(0..workload.keys.unwrap_or(self.keys)).to_string();
                let words = workload.command.iter().map(|word| word.replace(NUMBER, &number));
                let mut pipeline = redis::pipe();
                pipeline.add_command(redis::Cmd::new()).arg(Vec::from_iter(words)).ignore();
                if workload.waits {
                    pipeline.add_command(wait_command());
                }
                ensure!(pipeline.query::<Vec<u32>>(&mut connection)? != [0], "{address}: WAIT timed out");
            }
            elapsed.get_or_init(|| started.elapsed());
            Ok(())
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.clients_for(workload)).map(|_| scope.spawn(client)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a client panicked")?)
        })?;
        Ok(requests / elapsed.get().context("there are no clients")?.as_secs_f64())
    }

    /// Returns the rate that `redis-benchmark` reports.
    fn run_redis_benchmark(&self, system: &System, workload: &Workload, requests: f64) -> anyhow::Result<f64> {
        let mut command = Command::new("redis-benchmark");
        command.args(["--csv", "-h", "127.0.0.1", "-p", &system.port.to_string(), "-n", &requests.to_string()]);
        command.args(["-c", &self.clients_for(workload).to_string(), "-P", &workload.pipeline.to_string()]);
        command.args(["-r", &workload.keys.unwrap_or(self.keys).to_string()]).args(&workload.command);
        let output = command.output().context("running redis-benchmark")?;
        ensure!(output.status.success(), "{}: {}", system.name, String::from_utf8_lossy(&output.stderr));
        let report = String::from_utf8_lossy(&output.stdout);
        // The rate is followed by six latencies. The command, which precedes it, may contain the separator.
        let rate = report.lines().last().and_then(|line| line.rsplit("\",\"").nth(6)?.parse().ok());
        rate.with_context(|| format!("no rate in the output of redis-benchmark: {report}"))
    }
}

impl System {
    fn annulus(name: &str, program: &Path, nodes: u16, directory: &Path, port: u16) -> anyhow::Result<Self> {
        let ring = Launcher::new(directory.join(port.to_string()), port)
            .program(program)
            .option("--nodes", nodes)
            .start()?;
        Ok(Self { name: name.to_owned(), port, pids: ring.status()?.pids(), _owner: Box::new(ring) })
    }

    /// Starts a primary and two replicas of Redis or Kvrocks.
    fn replicated(
        name: &str,
        program: &Path,
        options: &[&str],
        directory: &Path,
        port: u16,
    ) -> anyhow::Result<Self> {
        let mut processes = Vec::new();
        for server_port in port..port + 3 {
            let (mut command, directory) = (Command::new(program), directory.join(server_port.to_string()));
            std::fs::create_dir(&directory)?;
            command.args(["--bind", "127.0.0.1", "--port", &server_port.to_string(), "--dir"]).arg(&directory);
            if server_port != port {
                command.args(["--slaveof", &format!("127.0.0.1 {port}")]);
            }
            processes.push(Process::start(command.args(options), &directory.join("server.log"))?);
        }
        for (process, server_port) in processes.iter_mut().zip(port..) {
            process.wait_until_ready(name, || {
                let info: String =
                    redis::cmd("INFO").arg("replication").query(&mut connect(&address(server_port))?)?;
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
