//! `annulus-node copy` migrates a constantly changing redis-server into a ring of real processes. All data must arrive, even
//! though clients keep writing and the tests kill processes.
//!
//! *The copy* is the `annulus-node copy` process. It follows the source's changes until the *cutover*, which is requested on the
//! source with a key or a message. With `--once`, the copy exits as soon as all keys are equal on both sides. With `--anew`,
//! it accepts a ring that already has data, and deletes the keys that the source does not have.
//!
//! `fill` writes keys of all types, `Clients` change them at random, and `Probe` measures latency. `wait_for` waits for any of its
//! `|`-separated phrases in the copy's progress message. `compare` fails unless both sides are equal, and returns the number of keys.

mod access;
mod deployments;
mod histories;
mod replicas;
mod resharding;
mod skipped_keys;
mod tls;
mod world;

pub(crate) use world::CopyProcess;

use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::{Ring, signal};
use anyhow::ensure;
use deployments::Cluster;
use nix::sys::signal::Signal;
use redis::{Connection, cmd, pipe};
use std::time::{Duration, Instant};
use world::{Clients, Probe, compare, cut_over, fill};

const KEYS: u32 = 3000;
const CHANGES_PER_SECOND: u32 = 100;

/// Starts the destination. Its supervisor restarts nodes that are killed.
fn start_ring() -> anyhow::Result<Ring> {
    Ring::start(&["--nodes", "3", "--partitions", "64"])
}

fn connect(ring: &Ring) -> anyhow::Result<Connection> {
    Ok(redis::Client::open(format!("redis://{}/", ring.address(0)))?.get_connection()?)
}

/// Creates a sorted set that the clients change constantly, and that is large enough to be copied in several steps.
fn fill_ranking(source: &mut Connection) -> anyhow::Result<()> {
    let mut commands = pipe();
    for member in 0..50_000 {
        commands.cmd("ZADD").arg("ranking").arg(member % 777).arg(member).ignore();
    }
    Ok(commands.exec(source)?)
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn killed_copy_resumes_and_loses_nothing() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let mut source_client = source.connect()?;
    fill(&mut source_client, KEYS)?;
    fill_ranking(&mut source_client)?;
    let clients = Clients::start(source.url(), KEYS, CHANGES_PER_SECOND);
    let copy = CopyProcess::start(&source.url(), &ring, &[])?;
    let deadline = Instant::now() + Duration::from_secs(60);
    while copy.progress().is_none_or(|progress| progress["keys"].as_u64() < Some(1000)) {
        ensure!(Instant::now() < deadline, "nothing is copied");
        std::thread::sleep(Duration::from_millis(20));
    }
    copy.kill()?;
    // Keys deleted while the copy is down must be deleted in the cluster too.
    let mut delete = cmd("DEL");
    delete
        .arg((0..KEYS).step_by(10).map(|number| format!("value:{number}")).collect::<Vec<_>>())
        .exec(&mut source_client)?;
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    signal(ring.pid_of(2)?, Signal::SIGKILL)?;
    copy.wait_for("all keys are equal")?;
    signal(ring.pid_of(1)?, Signal::SIGKILL)?;
    std::thread::sleep(Duration::from_secs(2));
    clients.stop()?;
    let downtime = cut_over(&source, copy)?;
    let keys = compare(&mut source_client, &mut connect(&ring)?)?;
    println!("{keys} keys are equal; the cutover took {downtime:?}");
    ensure!(keys > KEYS as usize / 2);

    // When run again, the copy detects that it has finished, and does not overwrite new client writes.
    cmd("SET").arg(&["value:1", "newer"]).exec(&mut connect(&ring)?)?;
    ensure!(CopyProcess::start(&source.url(), &ring, &[])?.wait()?.success());
    ensure!(cmd("GET").arg("value:1").query::<String>(&mut connect(&ring)?)? == "newer");
    ring.stop()
}

#[test]
#[ignore = "needs redis-server: make unit-long"]
fn copy_continues_after_source_restart_and_flushall() -> anyhow::Result<()> {
    let (mut source, mut ring) = (RedisServer::start(&["--appendonly", "yes"])?, start_ring()?);
    fill(&mut source.connect()?, KEYS)?;
    let clients = Clients::start(source.url(), KEYS, CHANGES_PER_SECOND);
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("comparing|equal")?;
    source.restart()?;
    copy.wait_for("all keys are equal")?;
    cmd("FLUSHALL").exec(&mut source.connect()?)?;
    fill(&mut source.connect()?, KEYS / 2)?;
    std::thread::sleep(Duration::from_secs(1));
    clients.stop()?;
    cut_over(&source, copy)?;
    let keys = compare(&mut source.connect()?, &mut connect(&ring)?)?;
    ensure!(keys > KEYS as usize / 4 && keys < KEYS as usize, "{keys}");
    ring.stop()
}

/// Models a managed service, which allows no external replicas.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn copy_uses_keyspace_notifications_without_psync() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&["--rename-command", "PSYNC", ""])?, start_ring()?);
    let mut source_client = source.connect()?;
    fill(&mut source_client, KEYS)?;
    let clients = Clients::start(source.url(), KEYS, CHANGES_PER_SECOND);
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;
    cmd("SET").arg(&["early", "1"]).exec(&mut source_client)?;
    let deadline = Instant::now() + Duration::from_secs(30);
    while cmd("EXISTS").arg("early").query::<u8>(&mut connect(&ring)?)? == 0 {
        ensure!(Instant::now() < deadline, "changes are not followed");
        std::thread::sleep(Duration::from_millis(50));
    }
    clients.stop()?;
    cut_over(&source, copy)?;
    compare(&mut source_client, &mut connect(&ring)?)?;
    ring.stop()
}

/// Models the restart of a source without persistence. Only the cluster then has the data, so the copy must delete nothing. The
/// test uses database 3, to check that this protection is not limited to database 0.
#[test]
#[ignore = "needs redis-server: make unit-long"]
fn data_loss_at_the_source_deletes_nothing_in_the_cluster() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let (mut source_client, mut ring_client) = (source.connect()?, connect(&ring)?);
    for connection in [&mut source_client, &mut ring_client] {
        cmd("SELECT").arg(3).exec(connection)?;
    }
    fill(&mut source_client, KEYS)?;
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;
    copy.kill()?;
    cmd("FLUSHALL").exec(&mut source_client)?;
    cmd("SET").arg(&["written", "since"]).exec(&mut source_client)?;
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("may have lost its data")?;
    copy.kill()?;
    ensure!(cmd("DBSIZE").query::<u32>(&mut ring_client)? == KEYS);
    ensure!(CopyProcess::start(&source.url(), &ring, &["--once", "--anew"])?.wait()?.success());
    ensure!(cmd("DBSIZE").query::<u32>(&mut ring_client)? == 1);
    ring.stop()
}

/// The copy reads from a Redis replica of `source`. The replica forwards the primary's replication stream, so the cutover is as fast
/// as when the copy reads from the primary.
#[test]
#[ignore = "needs redis-server: make unit-long"]
fn copy_follows_the_replication_stream_of_a_replica() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let replica = RedisServer::start(&["--replicaof", "127.0.0.1", &source.port.to_string()])?;
    let (mut source_client, mut replica_client) = (source.connect()?, replica.connect()?);
    // Select the database before the copy connects, so that the copy has to discover which database the stream is in.
    cmd("SELECT").arg(3).exec(&mut source_client)?;
    fill(&mut source_client, KEYS)?;
    let mut copy = CopyProcess::start(&replica.url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;
    cmd("SET").arg(&["late", "1"]).exec(&mut source_client)?;
    let replication: String = cmd("INFO").arg("replication").query(&mut replica_client)?;
    ensure!(replication.contains("connected_slaves:1"), "the copy is not replicating: {replication}");
    cut_over(&source, copy)?;
    compare(&mut source_client, &mut connect(&ring)?)?;
    ring.stop()
}

/// The copy must find all databases, although each node of the source ring reports only the data that it stores itself.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn all_databases_of_another_ring_are_copied() -> anyhow::Result<()> {
    let (mut source, mut ring) = (Ring::start(&["--nodes", "5", "--partitions", "16"])?, start_ring()?);
    let (mut source_client, mut ring_client) = (connect(&source)?, connect(&ring)?);
    for database in [0, 9, 15] {
        pipe().cmd("SELECT").arg(database).cmd("SET").arg("key").arg(database).exec(&mut source_client)?;
    }
    let url = format!("redis://{}", source.address(0));
    ensure!(CopyProcess::start(&url, &ring, &["--once"])?.wait()?.success());
    for database in [0, 9, 15] {
        let (found,): (Option<u8>,) =
            pipe().cmd("SELECT").arg(database).ignore().cmd("GET").arg("key").query(&mut ring_client)?;
        ensure!(found == Some(database), "{found:?} instead of {database}");
    }
    source.stop()?;
    ring.stop()
}

/// By default, a Redis 7 user has no access to Pub/Sub channels. The copy then cannot subscribe to keyspace notifications. Nor can it
/// follow the replication stream, because it needs `PUBLISH` to discover which database the stream is in.
#[test]
#[ignore = "needs redis-server: make unit-system"]
fn a_user_without_channels_copies_all_databases() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let (mut source_client, mut ring_client) = (source.connect()?, connect(&ring)?);
    fill(&mut source_client, KEYS)?;
    cmd("SELECT").arg(3).exec(&mut source_client)?;
    fill(&mut source_client, 100)?;
    cmd("ACL").arg(&["SETUSER", "default", "resetchannels"]).exec(&mut source_client)?;
    ensure!(CopyProcess::start(&source.url(), &ring, &["--once"])?.wait()?.success());
    ensure!(compare(&mut source_client, &mut ring_client)? == KEYS as usize + 100);
    ring.stop()
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn all_primaries_of_a_cluster_are_copied() -> anyhow::Result<()> {
    let cluster = Cluster::start(&[0..=5000, 5001..=10_000, 10_001..=16_383], 0)?;
    let servers = &cluster.servers;
    let mut ring = start_ring()?;
    let client = redis::cluster::ClusterClient::new(servers.iter().map(RedisServer::url))?;
    let mut source_client = client.get_connection()?;
    for number in 0..KEYS / 2 {
        cmd("SET").arg(number).arg(number).exec(&mut source_client)?;
    }
    let mut copy = CopyProcess::start(&servers[1].url(), &ring, &[])?;
    copy.wait_for("all keys are equal")?;
    for number in 0..KEYS / 20 {
        cmd("SET").arg(number).arg("newer").exec(&mut source_client)?;
    }
    cmd("SET").arg(&["annulus:switch", "1"]).exec(&mut source_client)?;
    ensure!(copy.wait()?.success());
    let mut ring_client = connect(&ring)?;
    for number in 0..KEYS / 2 {
        let expected = if number < KEYS / 20 { String::from("newer") } else { number.to_string() };
        ensure!(cmd("GET").arg(number).query::<Option<String>>(&mut ring_client)? == Some(expected), "{number}");
    }
    ring.stop()
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn copy_into_a_nonempty_cluster_requires_the_anew_flag() -> anyhow::Result<()> {
    let (source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let (mut source_client, mut ring_client) = (source.connect()?, connect(&ring)?);
    fill(&mut source_client, 100)?;
    cmd("SET").arg(&["mine", "1"]).exec(&mut ring_client)?;
    // Exit code 2 means an error that a retry cannot fix.
    ensure!(CopyProcess::start(&source.url(), &ring, &["--once"])?.wait()?.code() == Some(2));
    ensure!(cmd("DBSIZE").query::<u64>(&mut ring_client)? == 1);
    ensure!(CopyProcess::start(&source.url(), &ring, &["--once", "--anew"])?.wait()?.success());
    ensure!(compare(&mut source_client, &mut ring_client)? == 100);
    ring.stop()
}

/// To measure, run `KEYS=1000000 cargo test --workspace --test processes from_redis::many -- --ignored --nocapture`.
#[test]
#[ignore = "takes many minutes, and prints measurements"]
fn many_keys_come_over_while_the_source_is_busy() -> anyhow::Result<()> {
    let keys = std::env::var("KEYS").map_or(Ok(1_000_000), |keys| keys.parse())?;
    let (mut source, mut ring) = (RedisServer::start(&[])?, start_ring()?);
    let mut source_client = source.connect()?;
    fill(&mut source_client, keys)?;
    fill_ranking(&mut source_client)?;
    let changes_per_second = 1000;
    let clients = Clients::start(source.url(), keys, changes_per_second);
    // `stop_after` takes the number of seconds for which to keep measuring.
    println!("without a copy, the source's latency is {}", Probe::start(source.url()).stop_after(10)?);

    let (probe, started) = (Probe::start(source.url()), Instant::now());
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    copy.wait_for("comparing|equal")?;
    println!(
        "{keys} keys were copied within {:?}; the source's latency was {}",
        started.elapsed(),
        probe.stop_after(0)?
    );
    let (probe, started) = (Probe::start(source.url()), Instant::now());
    copy.wait_for("all keys are equal")?;
    println!(
        "the keys were compared within {:?}; the source's latency was {}",
        started.elapsed(),
        probe.stop_after(0)?
    );

    let started = Instant::now();
    copy.kill()?;
    let mut copy = CopyProcess::start(&source.url(), &ring, &[])?;
    signal(ring.pid_of(2)?, Signal::SIGKILL)?;
    copy.wait_for("all keys are equal")?;
    println!("after the copy and a node were killed, the copy caught up in {:?}", started.elapsed());
    let started = Instant::now();
    source.restart()?;
    copy.wait_for("lost the connection to the source")?;
    copy.wait_for("all keys are equal")?;
    println!("after a restart of the source, the copy caught up in {:?}", started.elapsed());

    std::thread::sleep(Duration::from_secs(5));
    clients.stop()?;
    println!("the cutover took {:?}", cut_over(&source, copy)?);
    let mut source_client = source.connect()?;
    println!("{} keys are equal", compare(&mut source_client, &mut connect(&ring)?)?);
    ring.stop()
}
