//! What job queues and caches ask for, beside Redis: many workers that wait for jobs, a group with many consumers, and a flush.

use crate::keys::KeySpace;
use crate::load;
use crate::report::median;
use crate::systems::{self, Annulus, RespTarget, Sync, System, Target};
use anyhow::{Context, bail, ensure};
use redis::{Connection, cmd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Port of the first node.
const PORT: u16 = 17401;
/// Longest that a reply is waited for.
const REPLY_MAX: Duration = Duration::from_secs(120);
/// Name of every group here.
const GROUP: &str = "workers";
/// What a job says after which a worker ends.
const LAST: &str = "last";
/// Jobs that one consumer of many takes while this is measured.
const TAKEN: usize = 500;

/// Entries of streams by stream, each with its fields.
type Entries = Vec<(String, Vec<(String, Vec<String>)>)>;

/// Arguments of `queues`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Workers that wait by `XREADGROUP … BLOCK 0`.
    #[arg(long, default_value_t = 300)]
    workers: usize,
    /// Jobs for them, added one after the other.
    #[arg(long, default_value_t = 1500)]
    jobs: usize,
    /// Consumers that a group has while one of them works.
    #[arg(long, default_value_t = 4000)]
    consumers: usize,
    /// Keys that `FLUSHDB` deletes.
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    /// Number of turns of each system. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// Runs all on both systems, and prints it.
///
/// # Errors
/// When a system cannot be started, or anything that is asked of it fails.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let place = tempfile::tempdir().context("making a place for the data")?;
    let keys = KeySpace::new(arguments.keys, 100);
    let (directory, name) = (place.path().join("annulus"), "Annulus");
    let annulus = Annulus { directory, nodes: 3, port: PORT, r: 2, n: 3, insecure: false, name };
    let systems = [annulus.start(&keys)?, systems::redis_cluster(place.path(), &keys, 1, Sync::EachWrite)?];
    println!(
        "{:<14} {:>24} {:>34} {:>20}",
        "",
        format!("{} jobs, {} wait", arguments.jobs, arguments.workers),
        format!("a job of one of {} consumers", arguments.consumers),
        format!("flush {} keys", arguments.keys)
    );
    let mut turns = [Vec::new(), Vec::new()];
    for round in 0..arguments.rounds {
        for (system, turns) in systems.iter().zip(&mut turns) {
            let Target::Resp(target) = &system.target else { bail!("{} does not speak Redis", system.name) };
            let jobs = waiting_workers(target, 2 * round, arguments)?;
            let job = one_of_many(target, 2 * round + 1, arguments.consumers)?;
            turns.push([jobs, job, flush(system, target, &keys).await?]);
        }
    }
    for (system, turns) in systems.iter().zip(turns) {
        let [jobs, job, flush] =
            [0, 1, 2].map(|at| median(turns.iter().map(|turn| turn[at].as_secs_f64()).collect()));
        println!("{:<14} {jobs:>22.2} s {:>31.2} ms {flush:>18.2} s", system.name, job * 1000.0);
    }
    Ok(())
}

/// To the node that has a key.
fn connect(target: &RespTarget, key: u32) -> anyhow::Result<Connection> {
    let node = target.nodes_of_keys.get(key as usize).copied().unwrap_or(0);
    let connection = redis::Client::open(format!("redis://{}", target.addresses[usize::from(node)]))?;
    let connection = connection.get_connection()?;
    connection.set_read_timeout(Some(REPLY_MAX))?;
    Ok(connection)
}

/// How long it takes until workers that wait have done all jobs.
fn waiting_workers(target: &RespTarget, key: u32, arguments: &Arguments) -> anyhow::Result<Duration> {
    let (stream, done) = (KeySpace::key(key), Arc::new(AtomicUsize::new(0)));
    let mut producer = connect(target, key)?;
    cmd("XGROUP").arg("CREATE").arg(&stream).arg(GROUP).arg("$").arg("MKSTREAM").exec(&mut producer)?;
    let start = |worker: usize| {
        let (mut connection, stream, done) = (connect(target, key)?, stream.clone(), done.clone());
        Ok(thread::spawn(move || {
            while take(&mut connection, &stream, &worker.to_string())? != LAST {
                done.fetch_add(1, Ordering::Relaxed);
            }
            anyhow::Ok(())
        }))
    };
    let workers = (0..arguments.workers).map(start).collect::<anyhow::Result<Vec<_>>>()?;
    // By then all of them wait.
    thread::sleep(Duration::from_secs(1));
    let began = Instant::now();
    for job in 0..arguments.jobs {
        add(&mut producer, &stream, &job.to_string())?;
    }
    while done.load(Ordering::Relaxed) < arguments.jobs {
        let has_failed = workers.iter().any(thread::JoinHandle::is_finished);
        ensure!(!has_failed && began.elapsed() < REPLY_MAX, "{} jobs are done", done.load(Ordering::Relaxed));
        thread::sleep(Duration::from_millis(1));
    }
    let taken = began.elapsed();
    workers.iter().try_for_each(|_| add(&mut producer, &stream, LAST))?;
    for worker in workers {
        worker.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
    }
    Ok(taken)
}

/// How long one consumer takes for a job, and whoever adds it, in a group that has many consumers.
fn one_of_many(target: &RespTarget, key: u32, consumers: usize) -> anyhow::Result<Duration> {
    let (stream, mut connection) = (KeySpace::key(key), connect(target, key)?);
    cmd("XGROUP").arg("CREATE").arg(&stream).arg(GROUP).arg("$").arg("MKSTREAM").exec(&mut connection)?;
    let names: Vec<String> = (0..consumers).map(|consumer| format!("consumer-{consumer}")).collect();
    for names in names.chunks(100) {
        let mut create = redis::pipe();
        for name in names {
            create.cmd("XGROUP").arg("CREATECONSUMER").arg(&stream).arg(GROUP).arg(name);
        }
        create.exec(&mut connection)?;
    }
    let began = Instant::now();
    for job in 0..TAKEN {
        add(&mut connection, &stream, &job.to_string())?;
        take(&mut connection, &stream, &names[job % names.len()])?;
    }
    Ok(began.elapsed() / u32::try_from(TAKEN)?)
}

fn add(connection: &mut Connection, stream: &str, job: &str) -> anyhow::Result<()> {
    Ok(cmd("XADD").arg(stream).arg("*").arg("job").arg(job).exec(connection)?)
}

/// Waits for a job, acknowledges it, and returns what it says.
fn take(connection: &mut Connection, stream: &str, consumer: &str) -> anyhow::Result<String> {
    let mut read = cmd("XREADGROUP");
    read.arg("GROUP").arg(GROUP).arg(consumer).arg("COUNT").arg(1).arg("BLOCK").arg(0);
    let entries: Entries = read.arg("STREAMS").arg(stream).arg(">").query(connection)?;
    let entry = entries.into_iter().flat_map(|(_, entries)| entries).next();
    let (id, mut fields) = entry.context("a worker was woken without a job")?;
    cmd("XACK").arg(stream).arg(GROUP).arg(id).exec(connection)?;
    fields.pop().context("a job without fields")
}

/// Fills the database, and returns how long it takes to empty it as cluster clients do: they ask every node that has slots.
async fn flush(system: &System, target: &RespTarget, keys: &Arc<KeySpace>) -> anyhow::Result<Duration> {
    load::fill(system, keys).await?;
    let began = Instant::now();
    for address in &target.addresses {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        cmd("FLUSHDB").exec(&mut connection)?;
    }
    let taken = began.elapsed();
    for address in &target.addresses {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        let left: usize = cmd("DBSIZE").query(&mut connection)?;
        ensure!(left == 0, "{left} keys are left");
    }
    Ok(taken)
}
