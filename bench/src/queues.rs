//! Compares Annulus with Redis Cluster on job queue and cache workloads: many blocked workers, a large consumer group, and `FLUSHDB`.

use crate::keys::KeySpace;
use crate::load;
use crate::report::median;
use crate::ring::Launcher;
use crate::systems::{self, FsyncPolicy, RespTarget, System, Target};
use anyhow::{Context, bail, ensure};
use redis::{Connection, cmd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Port of the first node.
const PORT: u16 = 17401;
/// Timeout for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Name of the consumer group of each stream.
const GROUP: &str = "workers";
/// The job that tells a worker to exit.
const STOP_JOB: &str = "last";
/// Number of jobs to measure in the large consumer group.
const MEASURED_JOBS: usize = 500;

/// Size of the values that `FLUSHDB` deletes.
const VALUE_BYTES: usize = 100;
/// Number of replicas of each Redis primary.
const REDIS_REPLICAS: u16 = 1;

/// A reply of `XREADGROUP`: each stream with its entries, and each entry with its ID and fields.
type Entries = Vec<(String, Vec<(String, Vec<String>)>)>;

/// Arguments of `queues`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of workers that block in `XREADGROUP … BLOCK 0`.
    #[arg(long, default_value_t = 300)]
    workers: usize,
    /// Number of jobs for the workers. They are added sequentially.
    #[arg(long, default_value_t = 1500)]
    jobs: usize,
    /// Number of consumers in the large consumer group. Only one is active at a time.
    #[arg(long, default_value_t = 4000)]
    consumers: usize,
    /// Number of keys that `FLUSHDB` deletes.
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    /// Number of measurements of each system. The median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// Runs all workloads on both systems, and prints a table.
///
/// # Errors
/// Fails if a system cannot be started, or a request fails.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
    let keys = KeySpace::new(arguments.keys, VALUE_BYTES);
    let systems = [
        Launcher::new(data_dir.path().join("annulus"), PORT).start()?.into_system("Annulus", &keys)?,
        systems::redis_cluster(data_dir.path(), &keys, REDIS_REPLICAS, FsyncPolicy::Always)?,
    ];
    println!(
        "{:<14} {:>24} {:>34} {:>20}",
        "",
        format!("{} jobs, {} workers", arguments.jobs, arguments.workers),
        format!("one job with {} consumers", arguments.consumers),
        format!("flush {} keys", arguments.keys)
    );
    let mut measurements = [Vec::new(), Vec::new()];
    for round in 0..arguments.rounds {
        for (system, measurements) in systems.iter().zip(&mut measurements) {
            let Target::Resp(target) = &system.target else {
                bail!("{} does not use the Redis protocol", system.name)
            };
            // These are key numbers in `KeySpace`. Each round uses two new keys, one for each stream.
            let (workers_key, group_key) = (2 * round, 2 * round + 1);
            let all_jobs = time_blocked_workers(target, workers_key, arguments)?;
            let one_job = time_large_group(target, group_key, arguments.consumers)?;
            measurements.push([all_jobs, one_job, time_flush(system, target, &keys).await?]);
        }
    }
    for (system, measurements) in systems.iter().zip(measurements) {
        let [all_jobs, one_job, flush] = [0, 1, 2].map(|column| {
            median(measurements.iter().map(|measurement| measurement[column].as_secs_f64()).collect())
        });
        println!("{:<14} {all_jobs:>22.2} s {:>31.2} ms {flush:>18.2} s", system.name, one_job * 1000.0);
    }
    Ok(())
}

/// Connects to the node that owns a key.
fn connect(target: &RespTarget, key_number: u32) -> anyhow::Result<Connection> {
    let node = target.node_by_key.get(key_number as usize).copied().unwrap_or(0);
    let connection = systems::connect(&target.addresses[usize::from(node)])?;
    connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(connection)
}

/// Measures how long blocked workers take to complete all jobs.
fn time_blocked_workers(target: &RespTarget, key_number: u32, arguments: &Arguments) -> anyhow::Result<Duration> {
    let (stream, done) = (KeySpace::key(key_number), Arc::new(AtomicUsize::new(0)));
    let mut producer = connect(target, key_number)?;
    cmd("XGROUP").arg("CREATE").arg(&stream).arg(GROUP).arg("$").arg("MKSTREAM").exec(&mut producer)?;
    let start = |worker: usize| {
        let (mut connection, stream, done) = (connect(target, key_number)?, stream.clone(), done.clone());
        Ok(thread::spawn(move || {
            while take_job(&mut connection, &stream, &worker.to_string())? != STOP_JOB {
                done.fetch_add(1, Ordering::Relaxed);
            }
            anyhow::Ok(())
        }))
    };
    let workers = (0..arguments.workers).map(start).collect::<anyhow::Result<Vec<_>>>()?;
    // Give all workers time to block.
    thread::sleep(Duration::from_secs(1));
    let started = Instant::now();
    for job in 0..arguments.jobs {
        add_job(&mut producer, &stream, &job.to_string())?;
    }
    while done.load(Ordering::Relaxed) < arguments.jobs {
        let has_failed = workers.iter().any(thread::JoinHandle::is_finished);
        ensure!(
            !has_failed && started.elapsed() < REPLY_TIMEOUT,
            "only {} jobs were completed",
            done.load(Ordering::Relaxed)
        );
        thread::sleep(Duration::from_millis(1));
    }
    let elapsed = started.elapsed();
    workers.iter().try_for_each(|_| add_job(&mut producer, &stream, STOP_JOB))?;
    for worker in workers {
        worker.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
    }
    Ok(elapsed)
}

/// Measures the mean time to add, read and acknowledge one job in a group with many consumers.
fn time_large_group(target: &RespTarget, key_number: u32, consumers: usize) -> anyhow::Result<Duration> {
    let (stream, mut connection) = (KeySpace::key(key_number), connect(target, key_number)?);
    cmd("XGROUP").arg("CREATE").arg(&stream).arg(GROUP).arg("$").arg("MKSTREAM").exec(&mut connection)?;
    let names: Vec<String> = (0..consumers).map(|consumer| format!("consumer-{consumer}")).collect();
    for names in names.chunks(100) {
        let mut create = redis::pipe();
        for name in names {
            create.cmd("XGROUP").arg("CREATECONSUMER").arg(&stream).arg(GROUP).arg(name);
        }
        create.exec(&mut connection)?;
    }
    let started = Instant::now();
    for job in 0..MEASURED_JOBS {
        add_job(&mut connection, &stream, &job.to_string())?;
        take_job(&mut connection, &stream, &names[job % names.len()])?;
    }
    Ok(started.elapsed() / u32::try_from(MEASURED_JOBS)?)
}

fn add_job(connection: &mut Connection, stream: &str, job: &str) -> anyhow::Result<()> {
    Ok(cmd("XADD").arg(stream).arg("*").arg("job").arg(job).exec(connection)?)
}

/// Waits for a job, acknowledges it, and returns its payload.
fn take_job(connection: &mut Connection, stream: &str, consumer: &str) -> anyhow::Result<String> {
    let mut read = cmd("XREADGROUP");
    read.arg("GROUP").arg(GROUP).arg(consumer).arg("COUNT").arg(1).arg("BLOCK").arg(0);
    let entries: Entries = read.arg("STREAMS").arg(stream).arg(">").query(connection)?;
    let entry = entries.into_iter().flat_map(|(_, entries)| entries).next();
    let (id, mut fields) = entry.context("a worker was woken without a job")?;
    cmd("XACK").arg(stream).arg(GROUP).arg(id).exec(connection)?;
    fields.pop().context("a job without fields")
}

/// Loads the keys, and measures how long `FLUSHDB` takes. Like a cluster client, sends the command to every node that owns slots.
async fn time_flush(system: &System, target: &RespTarget, keys: &Arc<KeySpace>) -> anyhow::Result<Duration> {
    load::fill(system, keys).await?;
    let started = Instant::now();
    for address in &target.addresses {
        let mut connection = systems::connect(address)?;
        cmd("FLUSHDB").exec(&mut connection)?;
    }
    let elapsed = started.elapsed();
    for address in &target.addresses {
        let mut connection = systems::connect(address)?;
        let left: usize = cmd("DBSIZE").query(&mut connection)?;
        ensure!(left == 0, "{left} keys are left");
    }
    Ok(elapsed)
}
