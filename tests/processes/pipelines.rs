//! Tests that pipelines have the same effect on a healthy ring as on a single Redis server. `ANNULUS_RUNS` sets how often each test
//! repeats its race.

use crate::backup::connect;
use annulus_tests::ring::{Ring, runs};
use anyhow::{anyhow, ensure};
use redis::{Commands, Connection, cmd, pipe};
use std::io::Write;
use std::net::TcpStream;
use std::sync::Barrier;
use std::time::{Duration, Instant};

/// Starts a ring in which each key has a node that is not its replica.
pub(crate) fn start() -> anyhow::Result<Ring> {
    Ring::start(&["--nodes", "4", "--partitions", "64"])
}

/// Opens a connection to each node.
pub(crate) fn connect_all(ring: &Ring) -> anyhow::Result<[Connection; 4]> {
    Ok([connect(ring, 0)?, connect(ring, 1)?, connect(ring, 2)?, connect(ring, 3)?])
}

/// Starts two clients at the same moment, and returns their results.
pub(crate) fn race<A: Send, B>(
    first: impl FnOnce() -> anyhow::Result<A> + Send,
    second: impl FnOnce() -> anyhow::Result<B>,
) -> anyhow::Result<(A, B)> {
    let start = Barrier::new(2);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            start.wait();
            first()
        });
        start.wait();
        let second = second();
        Ok((first.join().map_err(|_| anyhow!("a client panicked"))??, second?))
    })
}

/// Repeats `poll` until it returns a value.
fn wait_for<T>(what: &str, mut poll: impl FnMut() -> redis::RedisResult<Option<T>>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(started.elapsed() < Duration::from_secs(20), "timed out waiting for {what}");
    }
}

#[test]
fn worker_finds_a_job_complete_once_it_is_queued() -> anyhow::Result<()> {
    const FIELDS: usize = 5;
    let ring = start()?;
    let [mut producer, mut worker, ..] = connect_all(&ring)?;
    for run in 0..runs(40) {
        let (job, queue, mut pipeline) = (format!("job:{run}"), format!("queue:{run}"), pipe());
        for field in 0..FIELDS {
            pipeline.hset(&job, field, run).expire(&job, 600);
        }
        match run % 5 {
            0 => pipeline.lpush(&queue, &job),
            1 => pipeline.sadd(&queue, &job),
            2 => pipeline.zadd(&queue, &job, 1),
            3 => pipeline.cmd("XADD").arg(&[&queue, "*", "job", &job]),
            _ => pipeline.cmd("MULTI").rpush(&queue, &job).cmd("EXEC"),
        };
        let ((), found) = race(
            || Ok(pipeline.exec(&mut producer)?),
            || {
                wait_for("the job", || Ok(worker.exists::<_, bool>(&queue)?.then_some(())))?;
                Ok(pipe().hlen(&job).ttl(&job).query::<(usize, i64)>(&mut worker)?)
            },
        )?;
        ensure!(found.0 == FIELDS && found.1 > 0, "run {run}: the fields and the TTL are {found:?}");
    }
    Ok(())
}

#[test]
fn next_lock_holder_sees_the_writes_before_the_release() -> anyhow::Result<()> {
    let ring = start()?;
    let [mut holder, mut next, ..] = connect_all(&ring)?;
    for run in 0..runs(40) {
        let [lock, account, cached] = ["lock", "account", "cached"].map(|name| format!("{name}:{run}"));
        pipe().set_nx(&lock, "holder").set(&cached, 1).exec(&mut holder)?;
        let mut release = pipe();
        release.hset(&account, "balance", 1).hincr(&account, "balance", 1).del(&cached).del(&lock);
        let ((), found) = race(
            || Ok(release.exec(&mut holder)?),
            || {
                wait_for("the lock", || Ok(next.set_nx::<_, _, bool>(&lock, "next")?.then_some(())))?;
                Ok(pipe().hget(&account, "balance").get(&cached).query::<(Option<u8>, Option<u8>)>(&mut next)?)
            },
        )?;
        ensure!(found == (Some(2), None), "run {run}: the balance and its cached copy are {found:?}");
    }
    Ok(())
}

#[test]
fn pipeline_is_executed_although_its_client_has_disconnected() -> anyhow::Result<()> {
    const SCRIPTS: usize = 100;
    let ring = start()?;
    let mut reader = connect(&ring, 1)?;
    for run in 0..runs(5) {
        let (counter, mut pipeline) = (format!("counter:{run}"), pipe());
        for script in 0..SCRIPTS {
            pipeline.cmd("EVAL").arg("return redis.call('INCR', KEYS[1])").arg(1).arg(&counter);
            // A script waits for other commands, so these keep the pipeline from executing all at once.
            if script % 10 == 0 {
                pipeline.get(&counter);
            }
        }
        TcpStream::connect(ring.address(0))?.write_all(&pipeline.get_packed_pipeline())?;
        let mut count = None;
        let executed = wait_for("the scripts", || {
            std::thread::sleep(Duration::from_millis(5));
            count = reader.get(&counter)?;
            Ok(count.filter(|&count: &usize| count == SCRIPTS))
        });
        ensure!(executed.is_ok(), "run {run}: {count:?} of {SCRIPTS} scripts were executed");
    }
    Ok(())
}

#[test]
fn script_takes_many_keys_and_arguments() -> anyhow::Result<()> {
    let ring = start()?;
    let mut client = connect(&ring, 0)?;
    let (keys, arguments) = (vec!["key"; 8000], Vec::from_iter(0..20_000));
    for _ in 0..runs(1) {
        let mut script = cmd("EVAL");
        script.arg("return {#KEYS, #ARGV, ARGV[#ARGV]}").arg(keys.len()).arg(&keys).arg(&arguments);
        ensure!(script.query::<(u32, u32, u32)>(&mut client)? == (8000, 20_000, 19_999));
    }
    Ok(())
}
