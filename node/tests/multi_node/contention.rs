//! Clients of all nodes run concurrent scripts on the same hash slots, and no script may fail. A script locks its slots.

use super::cluster::Cluster;
use super::linearizable::start_cluster_with;
use crate::front_ends::server::open_connection;
use annulus_node::config::Limits;
use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, RedisError, cmd, pipe};
use std::collections::BTreeMap;
use std::time::Instant;

const NODES: usize = 3;
const CLIENTS: usize = 50;
/// Number of jobs that each client adds and processes.
const JOBS_PER_CLIENT: usize = 4;

// The scripts of a job queue. Its keys have no hash tag, so each script spans several hash slots.

/// Adds a job, and returns its ID.
const ADD: &str = "local id = redis.call('incr', KEYS[1])
    redis.call('hset', KEYS[2], id, ARGV[1])
    redis.call('lpush', KEYS[3], id)
    redis.call('xadd', KEYS[4], '*', 'added', id)
    redis.call('zadd', KEYS[5], 0, 'marker')
    return id";
/// Takes the oldest waiting job, locks it for the client `ARGV[1]`, and returns its ID.
const TAKE: &str = "local id = redis.call('rpop', KEYS[1])
    if not id then return id end
    redis.call('lpush', KEYS[2], id)
    redis.call('set', KEYS[3] .. id, ARGV[1])
    redis.call('xadd', KEYS[4], '*', 'active', id)
    redis.call('zrem', KEYS[5], 'marker')
    return id";
/// Completes the job `ARGV[2]`, which the client `ARGV[1]` must have locked.
const COMPLETE: &str = "if redis.call('get', KEYS[1]) ~= ARGV[1] then return redis.error_reply('no lock') end
    redis.call('del', KEYS[1])
    redis.call('lrem', KEYS[2], 0, ARGV[2])
    redis.call('hdel', KEYS[3], ARGV[2])
    redis.call('xadd', KEYS[4], '*', 'done', ARGV[2])
    return redis.call('incr', KEYS[5])";

async fn connect(cluster: &Cluster, node: usize) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.client_address(node))).unwrap();
    open_connection(&client).await
}

async fn eval<T: FromRedisValue>(
    client: &mut MultiplexedConnection,
    (script, keys): (&str, &[&str]),
    arguments: &[usize],
) -> Result<T, RedisError> {
    cmd("EVAL").arg(script).arg(keys.len()).arg(keys).arg(arguments).query_async(client).await
}

/// Repeatedly adds a job, and then takes and completes a job, which may be another client's.
async fn work(client: &mut MultiplexedConnection, client_id: usize) -> Result<(), RedisError> {
    for _ in 0..JOBS_PER_CLIENT {
        let _: usize = eval(client, (ADD, &["id", "data", "wait", "events", "marker"]), &[client_id]).await?;
        let taken = eval(client, (TAKE, &["wait", "active", "lock:", "events", "marker"]), &[client_id]).await?;
        let id: usize = Option::unwrap_or_default(taken);
        let lock = format!("lock:{id}");
        let _: usize =
            eval(client, (COMPLETE, &[&lock, "active", "data", "events", "done"]), &[client_id, id]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_scripts_on_the_same_slots_all_commit() {
    let mut cluster = start_cluster_with(Limits { disk_reserve_bytes: 0, ..Limits::default() }).await;
    let (started, mut workers) = (Instant::now(), Vec::new());
    for number in 0..CLIENTS {
        let mut client = connect(&cluster, number % NODES).await;
        workers.push(tokio::spawn(async move { work(&mut client, number).await }));
    }
    let mut failed: BTreeMap<String, usize> = BTreeMap::new();
    for worker in workers {
        if let Err(error) = worker.await.unwrap() {
            *failed.entry(error.to_string()).or_default() += 1;
        }
    }
    println!("{} scripts in {:?}", 3 * CLIENTS * JOBS_PER_CLIENT, started.elapsed());
    assert!(failed.is_empty(), "{failed:?}");
    let mut client = connect(&cluster, 0).await;
    let mut reads = pipe();
    reads.get("id").get("done").hlen("data").llen("wait").llen("active").cmd("XLEN").arg("events");
    let counts: Vec<usize> = reads.query_async(&mut client).await.unwrap();
    let jobs = CLIENTS * JOBS_PER_CLIENT;
    assert_eq!(counts, [jobs, jobs, 0, 0, 0, 3 * jobs]);
    cluster.stop().await;
}
