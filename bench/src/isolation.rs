//! Well-behaved clients beside one that misbehaves: their throughput relative to that without it, their errors, and the node's memory.

use crate::process::peak_resident_bytes;
use crate::ring::Ring;
use crate::systems::node_program;
use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use redis::{Connection, cmd};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

/// Port of the first node, which all clients connect to.
const PORT: u16 = 17501;
/// Longest wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of well-behaved clients.
const CLIENTS: usize = 8;
/// Interval between two steps of the misbehaving client.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Connections over which the `BLPOP`s are spread.
const BLOCKING_CONNECTIONS: usize = 200;
const MIB: usize = 1 << 20;

/// Arguments of `isolation`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Misbehaving clients to run. Default: all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Misbehaviour>,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of measurements with and without the misbehaving client, in turns.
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
    /// 200 connections pipeline reads of 1 MiB and never read a reply. Measured once the buffers of their sockets are full.
    NeverReading,
    /// 8 connections queue 2,100 writes of 15 KB each after `MULTI`, and then idle.
    OpenTransactions,
    /// `BLPOP`s on distinct keys time out, as with reply queues.
    ReplyQueues,
    /// A team changes its 66 users every second, each with 4,000 characters of rules.
    LongRules,
}

/// What the misbehaving client does periodically during a measurement. Its connections close when this is dropped.
type Step = Box<dyn FnMut() -> anyhow::Result<()>>;

/// A ring under test.
struct Target {
    address: String,
    /// A key of 1 MiB of which the first node has no replica.
    large_key: String,
    /// The file in which the operator gives users to the nodes.
    users_file: PathBuf,
}

/// Runs each misbehaving client against a new ring of four nodes, and prints a table.
///
/// # Errors
/// When a ring cannot be started, or a check of `--strict` fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!("| beside | alone, ops/s | beside it, ops/s | ratio | errors | peak RSS, MiB | limit, MiB |");
    println!("|---|---:|---:|---:|---:|---:|---:|");
    let selected = if arguments.only.is_empty() { Misbehaviour::value_variants() } else { &arguments.only };
    for &misbehaviour in selected {
        let limit_mib = if matches!(misbehaviour, Misbehaviour::ReplyQueues) { 256 } else { 1024 };
        let directory = tempfile::tempdir().context("creating a directory for the data")?;
        let (ring, target) = start(directory.path(), limit_mib * MIB)?;
        let (mut alone, mut beside, mut ratios, mut errors) = (Vec::new(), Vec::new(), Vec::new(), 0);
        for round in 0..arguments.rounds {
            let (without, _) = measure(&target, arguments.seconds, Box::new(|| Ok(())))?;
            let (with, failed) =
                measure(&target, arguments.seconds, misbehaviour.start(&ring, &target, arguments, round)?)?;
            alone.push(without);
            beside.push(with);
            ratios.push(with / without);
            errors += failed;
        }
        let pids = ring.status()?.nodes.into_iter().filter_map(|node| node.pid);
        let peaks = pids.map(peak_resident_bytes).collect::<anyhow::Result<Vec<_>>>()?;
        let peak_mib = peaks.into_iter().max().unwrap_or(0) >> 20;
        let [alone, beside, ratio] = [alone, beside, ratios].map(median);
        println!(
            "| {misbehaviour:?} | {alone:.0} | {beside:.0} | {ratio:.2} | {errors} | {peak_mib} | {limit_mib} |"
        );
        ensure!(
            !arguments.strict || (errors == 0 && peak_mib < limit_mib as u64),
            "{misbehaviour:?} affects others"
        );
    }
    Ok(())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn start(directory: &Path, memory_bytes: usize) -> anyhow::Result<(Ring, Target)> {
    let acl_file = directory.join("default.acl");
    std::fs::write(&acl_file, "user default on nopass ~* &* +@all\n")?;
    let directory = directory.join("ring");
    let mut command = Command::new("env");
    command.arg(format!("ANNULUS_MEMORY_BYTES={memory_bytes}")).arg(node_program()?);
    command.arg("dev").arg("--dir").arg(&directory).arg("--acl-file").arg(acl_file);
    command.args(["--nodes", "4", "--partitions", "16", "--resp-port", &PORT.to_string()]);
    let users_file = directory.join("tls/users.acl");
    let ring = Ring::supervise(directory, &command)?;
    let address = ring.status()?.nodes.first().context("a ring without nodes")?.resp.clone();
    let mut connection = connect(&address)?;
    let large_key = key_held_elsewhere(&mut connection)?;
    cmd("SET").arg(&large_key).arg(vec![b'x'; MIB]).exec(&mut connection)?;
    cmd("SET").arg("page").arg(vec![b'x'; 100_000]).exec(&mut connection)?;
    Ok((ring, Target { address, large_key, users_file }))
}

fn connect(address: &str) -> anyhow::Result<Connection> {
    let connection =
        redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(REPLY_TIMEOUT)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

fn key_held_elsewhere(connection: &mut Connection) -> anyhow::Result<String> {
    for key in (0..1000).map(|number| format!("large{number}")) {
        let location: HashMap<String, redis::Value> = cmd("ANNULUS").arg("WHERE").arg(&key).query(connection)?;
        if !format!("{:?}", location.get("preference-list")).contains("node-0") {
            return Ok(key);
        }
    }
    bail!("the first node has a replica of every key")
}

/// Runs the well-behaved clients while `step` is called. Returns their operations per second, and their errors.
fn measure(target: &Target, seconds: f64, mut step: Step) -> anyhow::Result<(f64, u64)> {
    let connections = (0..CLIENTS).map(|_| connect(&target.address)).collect::<anyhow::Result<Vec<_>>>()?;
    let until = Instant::now() + Duration::from_secs_f64(seconds);
    let spawn = |(client, connection)| thread::spawn(move || work(client, connection, until));
    let clients: Vec<_> = connections.into_iter().enumerate().map(spawn).collect();
    while Instant::now() < until {
        step()?;
        thread::sleep(STEP_INTERVAL);
    }
    let (mut operations, mut errors) = (0, 0);
    for client in clients {
        let (done, failed) = client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
        (operations, errors) = (operations + done, errors + failed);
    }
    Ok((operations as f64 / seconds, errors))
}

/// One well-behaved client: a write, an increment, a read of 100 KB, and pipelines of 4 small reads. Returns its operations and errors.
fn work(client: usize, mut connection: Connection, until: Instant) -> (u64, u64) {
    let (mut operations, mut errors) = (0, 0);
    for turn in (0..).take_while(|_| Instant::now() < until) {
        let key = |offset: usize| format!("key:{client}:{}", (turn / 8 + offset) % 100);
        let mut request = redis::pipe();
        match turn % 8 {
            0 => request.set(key(0), &[b'x'; 100]),
            1 => request.incr(format!("counter:{client}"), 1),
            2 => request.get("page"),
            _ => (0..4).fold(&mut request, |request, offset| request.get(key(offset))),
        };
        match request.exec(&mut connection) {
            Ok(()) => operations += request.len() as u64,
            Err(error) => {
                if errors == 0 {
                    eprintln!("client {client}: {error}");
                }
                errors += 1;
            }
        }
    }
    (operations, errors)
}

impl Misbehaviour {
    fn start(self, ring: &Ring, target: &Target, arguments: &Arguments, round: usize) -> anyhow::Result<Step> {
        let get = format!("GET {}\r\n", target.large_key);
        let idle = |connections: Vec<TcpStream>| -> Step {
            Box::new(move || {
                let _open = &connections;
                Ok(())
            })
        };
        Ok(match self {
            Self::SlowReader => {
                let mut connection = send(target, "GET small\r\n")?;
                connection.read_exact(&mut [0; 5])?;
                connection.write_all(get.repeat(1000).as_bytes())?;
                Box::new(move || {
                    // It may be disconnected.
                    let _ = connection.read(&mut [0; 64 << 10]);
                    Ok(())
                })
            }
            Self::NeverReading => {
                let connections = (0..200).map(|_| send(target, &get.repeat(2000))).collect::<Result<_, _>>()?;
                ring.until_idle()?;
                idle(connections)
            }
            Self::OpenTransactions => {
                let set = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$15000\r\n{}\r\n", "x".repeat(15_000));
                let request = format!("MULTI\r\n{}", set.repeat(2100));
                idle((0..8).map(|_| send(target, &request)).collect::<Result<_, _>>()?)
            }
            Self::ReplyQueues => {
                time_out(target, arguments.timeouts, round)?;
                idle(Vec::new())
            }
            Self::LongRules => change_users(target.users_file.clone()),
        })
    }
}

/// Opens a connection and sends requests, without reading the replies.
fn send(target: &Target, requests: &str) -> anyhow::Result<TcpStream> {
    let mut connection = TcpStream::connect(&target.address)?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    connection.set_write_timeout(Some(REPLY_TIMEOUT))?;
    // The node may close it meanwhile.
    let _ = connection.write_all(requests.as_bytes());
    Ok(connection)
}

/// Has `count` `BLPOP`s on distinct keys time out.
fn time_out(target: &Target, count: usize, round: usize) -> anyhow::Result<()> {
    let mut connections = Vec::new();
    for _ in 0..BLOCKING_CONNECTIONS {
        connections.push(BufReader::new(send(target, "")?));
    }
    for wave in 0..count.div_ceil(BLOCKING_CONNECTIONS) {
        for (number, connection) in connections.iter_mut().enumerate() {
            let request = redis::Cmd::blpop(format!("reply:{round}:{wave}:{number}"), 0.02);
            connection.get_mut().write_all(&request.get_packed_command())?;
        }
        for connection in &mut connections {
            connection.read_line(&mut String::new())?;
        }
    }
    Ok(())
}

/// Replaces the file of users every tenth step, as the kubelet does.
fn change_users(path: PathBuf) -> Step {
    let unknown: String = (0..446).map(|number| format!(" +{number}")).collect();
    let rules = format!("{}{unknown}", " +@set".repeat(340));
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
