//! Measures how one misbehaving client affects the throughput and errors of well-behaved clients, and the nodes' memory. For
//! comparison, a redis-server gets the same load in the same run.
//!
//! The misbehaving client first sends a *burst* of requests. It then repeats a `Step`. Most steps just keep the connections open.

use crate::process::peak_resident_bytes;
use crate::report::median;
use crate::ring::{Launcher, Ring};
use crate::systems::Process;
use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use redis::{Connection, cmd};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// Port of the first node, which all clients connect to.
const PORT: u16 = 17501;
/// Port of the redis-server.
const REDIS_PORT: u16 = 17500;
/// Longest wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a new connection. The server may still be busy with a burst.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of well-behaved clients.
const CLIENTS: usize = 8;
/// Interval between two steps of the misbehaving client.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Number of connections that a misbehaving client opens in `NeverReading`, `ReplyQueues` and `BusyClients`.
const CONNECTIONS: usize = 200;
const MIB: usize = 1 << 20;
/// The key of the 100 KB value that well-behaved clients read.
const MEDIUM_KEY: &str = "page";

/// Arguments of `isolation`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Misbehaving clients to run. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Misbehaviour>,
    /// Duration of each measurement, in seconds. It is extended until a burst of requests has finished.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of measurements with and without the misbehaving client, which alternate.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of `BLPOP`s that time out in each round.
    #[arg(long, default_value_t = 100_000)]
    timeouts: usize,
    /// Fail after an error of a well-behaved client, or if a node exceeds its memory.
    #[arg(long)]
    strict: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Misbehaviour {
    /// Reads a small value, pipelines 1,000 reads of 1 MiB from other nodes, and reads the replies slowly.
    SlowReader,
    /// 200 connections pipeline reads of 1 MiB and never read a reply.
    NeverReading,
    /// 8 connections queue 2,100 writes of 15 KB each after `MULTI`, and then idle.
    OpenTransactions,
    /// `BLPOP`s on distinct keys time out, as with reply queues.
    ReplyQueues,
    /// A team changes its 66 users every second, each with 4,000 characters of rules.
    LongRules,
    /// For comparison: 200 connections read a small value as fast as they can, and get their share of the CPU.
    BusyClients,
}

/// The action that the misbehaving client repeats during a measurement. Dropping it closes the client's connections.
type Step = Box<dyn FnMut() -> anyhow::Result<()>>;

/// A server under test.
struct Target {
    address: String,
    /// A key with a value of 1 MiB. In a ring, the first node has no replica of this key, so it must fetch the value from other nodes.
    large_key: String,
    /// The ACL file through which the operator passes users to the nodes. `None` for Redis.
    users_file: Option<PathBuf>,
}

/// The measurements of all rounds on one server.
#[derive(Default)]
struct Measurements {
    /// Operations per second without the misbehaving client.
    baseline: Vec<f64>,
    /// Throughput relative to `baseline` while the misbehaving client sends its burst.
    during: Vec<f64>,
    /// Throughput relative to `baseline` after the burst, while the misbehaving client's connections stay open.
    after: Vec<f64>,
    errors: u64,
    /// The slowest request of a well-behaved client in any measurement.
    slowest: Duration,
}

/// For each misbehaving client, starts a ring of four nodes and a redis-server, and measures them alternately. Prints a table.
///
/// # Errors
/// Fails if a server cannot be started, or a check of `--strict` fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!(
        "| misbehaving client | server | baseline, ops/s | ratio during | ratio after | errors | slowest request, ms | peak RSS, MiB | limit, MiB |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|---:|");
    let selected = if arguments.only.is_empty() { Misbehaviour::value_variants() } else { &arguments.only };
    for &misbehaviour in selected {
        let limit_mib = if matches!(misbehaviour, Misbehaviour::ReplyQueues) { 256 } else { 1024 };
        let directory = tempfile::tempdir().context("creating a directory for the data")?;
        let (ring, target) = start_ring(directory.path(), limit_mib * MIB)?;
        let (redis, redis_target) = start_redis(directory.path(), limit_mib * MIB)?;
        let (mut measurements, mut redis_measurements) = (Measurements::default(), Measurements::default());
        for round in 0..arguments.rounds {
            measurements.add_round(&target, misbehaviour, arguments, round).context("measuring Annulus")?;
            if !matches!(misbehaviour, Misbehaviour::LongRules) {
                redis_measurements
                    .add_round(&redis_target, misbehaviour, arguments, round)
                    .context("measuring Redis")?;
            }
        }
        let pids = ring.status()?.nodes.into_iter().filter_map(|node| node.pid);
        let peaks = pids.map(peak_resident_bytes).collect::<anyhow::Result<Vec<_>>>()?;
        let peak_mib = peaks.into_iter().max().unwrap_or(0) >> 20;
        let is_isolated = measurements.errors == 0 && peak_mib < limit_mib as u64;
        println!("| {misbehaviour:?} | Annulus | {} | {peak_mib} | {limit_mib} |", measurements.cells());
        if !redis_measurements.baseline.is_empty() {
            let peak_mib = peak_resident_bytes(redis.pid())? >> 20;
            println!("| {misbehaviour:?} | Redis | {} | {peak_mib} | |", redis_measurements.cells());
        }
        ensure!(!arguments.strict || is_isolated, "{misbehaviour:?} affects other clients");
    }
    Ok(())
}

impl Measurements {
    fn add_round(
        &mut self,
        target: &Target,
        misbehaviour: Misbehaviour,
        arguments: &Arguments,
        round: usize,
    ) -> anyhow::Result<()> {
        let duration = Duration::from_secs_f64(arguments.seconds);
        let (baseline, ()) = self.measure(target, || repeat(&mut idle(Vec::new()), Instant::now() + duration))?;
        let (during, mut step) = self.measure(target, || {
            let deadline = Instant::now() + duration;
            let mut step = misbehaviour.start(target, arguments, round)?;
            repeat(&mut step, deadline).map(|()| step)
        })?;
        let (after, ()) = self.measure(target, || repeat(&mut step, Instant::now() + duration))?;
        self.baseline.push(baseline);
        self.during.push(during / baseline);
        self.after.push(after / baseline);
        Ok(())
    }

    /// Runs the well-behaved clients until `action` returns. Returns their operations per second, and the result of `action`.
    fn measure<T>(
        &mut self,
        target: &Target,
        action: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(f64, T)> {
        let mut connections =
            (0..CLIENTS).map(|_| connect(&target.address)).collect::<anyhow::Result<Vec<_>>>()?;
        // Warm up each connection, so that it behaves like one from a connection pool.
        for connection in &mut connections {
            if let Err(error) = cmd("GET").arg(MEDIUM_KEY).exec(connection) {
                eprintln!("new client: {error}");
                self.errors += 1;
            }
        }
        let (started, stop) = (Instant::now(), &AtomicBool::new(false));
        thread::scope(|threads| {
            let spawn = |(client, connection)| threads.spawn(move || run_client(client, connection, stop));
            let clients: Vec<_> = connections.into_iter().enumerate().map(spawn).collect();
            let (result, mut operations) = (action(), 0);
            stop.store(true, Relaxed);
            for client in clients {
                let (done, failed, slowest) = client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
                (operations, self.errors) = (operations + done, self.errors + failed);
                self.slowest = self.slowest.max(slowest);
            }
            Ok((operations as f64 / started.elapsed().as_secs_f64(), result?))
        })
    }

    /// Formats the medians, the number of errors and the slowest request as table cells.
    fn cells(self) -> String {
        let [baseline, during, after] = [self.baseline, self.during, self.after].map(median);
        format!("{baseline:.0} | {during:.2} | {after:.2} | {} | {}", self.errors, self.slowest.as_millis())
    }
}

fn repeat(step: &mut Step, deadline: Instant) -> anyhow::Result<()> {
    while Instant::now() < deadline {
        step()?;
        thread::sleep(STEP_INTERVAL);
    }
    Ok(())
}

/// A step that only keeps connections open.
fn idle(connections: Vec<TcpStream>) -> Step {
    Box::new(move || {
        let _open = &connections;
        Ok(())
    })
}

fn start_ring(directory: &Path, memory_bytes: usize) -> anyhow::Result<(Ring, Target)> {
    let acl_file = directory.join("default.acl");
    std::fs::write(&acl_file, "user default on nopass ~* &* +@all\n")?;
    let directory = directory.join("ring");
    let users_file = directory.join("tls/users.acl");
    let ring = Launcher::new(directory, PORT)
        .variable("ANNULUS_MEMORY_BYTES", memory_bytes)
        .option("--acl-file", acl_file.display())
        .flags(["--nodes", "4", "--partitions", "16"])
        .start()?;
    let address = ring.status()?.nodes.first().context("the ring has no nodes")?.resp.clone();
    let large_key = find_remote_key(&mut connect(&address)?)?;
    Ok((ring, Target::populate(address, large_key, Some(users_file))?))
}

/// Starts a redis-server that syncs each write, and limits its client buffers to about the share of `memory_bytes` that a node
/// gives them.
fn start_redis(directory: &Path, memory_bytes: usize) -> anyhow::Result<(Process, Target)> {
    let mut command = Command::new("redis-server");
    command.args(["--port", &REDIS_PORT.to_string(), "--bind", "127.0.0.1"]).arg("--dir").arg(directory);
    command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    command.args(["--maxmemory-clients", &(memory_bytes / 7).to_string()]);
    command.args(["--client-output-buffer-limit", "normal 32mb 0 0"]);
    let (mut redis, address) =
        (Process::start(&command, &directory.join("redis.log"))?, format!("127.0.0.1:{REDIS_PORT}"));
    redis.wait_until_ready("Redis", || Ok(cmd("PING").exec(&mut connect(&address)?)?))?;
    Ok((redis, Target::populate(address, String::from("large"), None)?))
}

impl Target {
    /// Stores the values that clients read.
    fn populate(address: String, large_key: String, users_file: Option<PathBuf>) -> anyhow::Result<Self> {
        let mut connection = connect(&address)?;
        cmd("SET").arg(&large_key).arg(vec![b'x'; MIB]).exec(&mut connection)?;
        cmd("SET").arg(MEDIUM_KEY).arg(vec![b'x'; 100_000]).exec(&mut connection)?;
        Ok(Self { address, large_key, users_file })
    }
}

fn connect(address: &str) -> anyhow::Result<Connection> {
    let connection =
        redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(CONNECT_TIMEOUT)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

fn find_remote_key(connection: &mut Connection) -> anyhow::Result<String> {
    for key in (0..1000).map(|number| format!("large{number}")) {
        let location: HashMap<String, redis::Value> = cmd("ANNULUS").arg("WHERE").arg(&key).query(connection)?;
        if !format!("{:?}", location.get("preference-list")).contains("node-0") {
            return Ok(key);
        }
    }
    bail!("the first node has a replica of every key")
}

/// Runs one well-behaved client, which repeats a cycle: a write, an increment, a read of 100 KB, and 5 pipelines of 4 small reads.
/// Returns the client's numbers of operations and errors, and its highest latency.
fn run_client(client: usize, mut connection: Connection, stop: &AtomicBool) -> (u64, u64, Duration) {
    let (mut operations, mut errors, mut slowest) = (0, 0, Duration::ZERO);
    for iteration in (0..).take_while(|_| !stop.load(Relaxed)) {
        let key = |offset: usize| format!("key:{client}:{}", (iteration / 8 + offset) % 100);
        let mut request = redis::pipe();
        match iteration % 8 {
            0 => request.set(key(0), &[b'x'; 100]),
            1 => request.incr(format!("counter:{client}"), 1),
            2 => request.get(MEDIUM_KEY),
            _ => (0..4).fold(&mut request, |request, offset| request.get(key(offset))),
        };
        let sent = Instant::now();
        match request.exec(&mut connection) {
            Ok(()) => operations += request.len() as u64,
            Err(error) => {
                if errors == 0 {
                    eprintln!("client {client}: {error}");
                }
                errors += 1;
            }
        }
        slowest = slowest.max(sent.elapsed());
    }
    (operations, errors, slowest)
}

impl Misbehaviour {
    /// Sends the burst of requests, and returns the step to repeat afterwards.
    fn start(self, target: &Target, arguments: &Arguments, round: usize) -> anyhow::Result<Step> {
        let get = format!("GET {}\r\n", target.large_key);
        Ok(match self {
            Self::SlowReader => {
                let mut connection = send(target, "GET small\r\n")?;
                connection.read_exact(&mut [0; "$-1\r\n".len()])?;
                connection.write_all(get.repeat(1000).as_bytes())?;
                Box::new(move || {
                    // Ignore errors, because the server may disconnect this client.
                    let _ = connection.read(&mut [0; 64 << 10]);
                    Ok(())
                })
            }
            Self::NeverReading => {
                idle((0..CONNECTIONS).map(|_| send(target, &get.repeat(2000))).collect::<Result<_, _>>()?)
            }
            Self::OpenTransactions => {
                let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$15000\r\n{}\r\n", "x".repeat(15_000));
                let request = format!("MULTI\r\n{}", set.repeat(2100));
                idle((0..8).map(|_| send(target, &request)).collect::<Result<_, _>>()?)
            }
            Self::ReplyQueues => {
                let waves = arguments.timeouts.div_ceil(CONNECTIONS);
                let request = |wave, number| redis::Cmd::blpop(format!("reply:{round}:{wave}:{number}"), 0.02);
                send_waves(target, |wave| wave < waves, request)?;
                idle(Vec::new())
            }
            Self::LongRules => change_users(target.users_file.clone().context("the server has no ACL file")?),
            Self::BusyClients => {
                let deadline = Instant::now() + Duration::from_secs_f64(arguments.seconds);
                send_waves(
                    target,
                    |_| Instant::now() < deadline,
                    |_, number| redis::Cmd::get(format!("none:{number}")),
                )?;
                idle(Vec::new())
            }
        })
    }
}

/// Opens a connection and sends requests, without reading the replies.
fn send(target: &Target, requests: &str) -> anyhow::Result<TcpStream> {
    let mut connection = TcpStream::connect(&target.address)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    connection.set_write_timeout(Some(REPLY_TIMEOUT))?;
    // Ignore errors, because the server may close the connection.
    let _ = connection.write_all(requests.as_bytes());
    Ok(connection)
}

/// Sends requests in waves, while `continues(wave)` is true. A wave is one `request(wave, connection_number)` on each of
/// `CONNECTIONS` connections. The next wave starts when every connection has read its reply, which must be a single line.
fn send_waves(
    target: &Target,
    continues: impl Fn(usize) -> bool,
    request: impl Fn(usize, usize) -> redis::Cmd,
) -> anyhow::Result<()> {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(BufReader::new(send(target, "")?));
    }
    for wave in (0..).take_while(|&wave| continues(wave)) {
        for (number, connection) in connections.iter_mut().enumerate() {
            connection.get_mut().write_all(&request(wave, number).get_packed_command())?;
        }
        for connection in &mut connections {
            connection.read_line(&mut String::new())?;
        }
    }
    Ok(())
}

/// Returns a step that replaces the ACL file on every tenth call, which is about once a second. It renames a new file into place, as
/// the kubelet does.
fn change_users(path: PathBuf) -> Step {
    // About 4,000 characters of rules: 340 valid rules, and 446 that name unknown commands.
    let unknown_commands: String = (0..446).map(|number| format!(" +{number}")).collect();
    let rules = format!("{}{unknown_commands}", " +@set".repeat(340));
    let mut steps = 0;
    Box::new(move || {
        if steps % 10 == 0 {
            let line = |user| format!("user team.user-{user} on ~team:{steps}:*{rules} >secret\n");
            let new = path.with_extension("new");
            std::fs::write(&new, (0..66).map(line).collect::<String>())?;
            std::fs::rename(new, &path)?;
        }
        steps += 1;
        Ok(())
    })
}
