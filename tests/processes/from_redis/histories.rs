//! Migrates sources that lag, fail over and reshard at random while a client writes. Every copy must finish, and the ring must then
//! return what the source returns. `ANNULUS_RUNS` sets the number of seeds, and `ANNULUS_SEED` the first.

use super::connect;
use super::deployments::{
    Cluster, Move, Router, command, execute, info, lag, start_balancer, start_replicated, wait_for_replica,
};
use super::world::{CopyProcess, wait_until};
use crate::backup::ONE_NODE;
use annulus_tests::redis_server::RedisServer;
use annulus_tests::ring::{Ring, seeds};
use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::Value;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Number of hash tags, and thus of hash slots. The keys of the last four are first written during the copy.
const TAGS: u32 = 12;
const KEYS_PER_TAG: u32 = 30;
/// Number of faults while the client writes.
const FAULTS: usize = 8;

/// A source of several servers.
trait Deployment {
    fn servers(&self) -> &[RedisServer];
    /// Returns the servers that an application would use, without any replica that would answer it.
    fn primaries(&self) -> &[RedisServer];
    /// Injects a random fault.
    fn disturb(&mut self, random: &mut StdRng, writes: Writes) -> Result<()>;
}

/// Whether a failover may lose the last writes. Once the client has stopped, no write may be lost, because the
/// data is then final.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writes {
    MayBeLost,
    MustStay,
}

struct Replicated {
    servers: Vec<RedisServer>,
    primary: usize,
}

struct Sharded {
    cluster: Cluster,
    primaries: [usize; 3],
    /// The replicas of the first two primaries.
    replicas: [usize; 2],
    moving: Option<Move>,
}

impl Deployment for Replicated {
    fn servers(&self) -> &[RedisServer] {
        &self.servers
    }

    fn primaries(&self) -> &[RedisServer] {
        &self.servers[self.primary..=self.primary]
    }

    fn disturb(&mut self, random: &mut StdRng, writes: Writes) -> Result<()> {
        let chosen = (self.primary + random.random_range(1..self.servers.len())) % self.servers.len();
        let replica = &self.servers[chosen];
        match random.random_range(0..7) {
            0 => execute(replica, "CLIENT KILL TYPE replica"),
            1 => {
                // Sentinel would not promote a replica that is still loading its first data.
                if writes == Writes::MustStay || info(replica, "master_link_status")? != "up" {
                    wait_for_replica(replica, &self.servers[self.primary])?;
                }
                execute(replica, "REPLICAOF NO ONE")?;
                self.primary = chosen;
                let mut others = self.servers.iter().filter(|server| server.port != replica.port);
                others.try_for_each(|server| execute(server, &format!("REPLICAOF 127.0.0.1 {}", replica.port)))
            }
            _ => lag(replica, Duration::from_millis(random.random_range(1000..4000))),
        }
    }
}

impl Sharded {
    fn start() -> Result<Self> {
        let cluster = Cluster::start(&[0..=8191, 8192..=16_383], 3)?;
        let replicas = [3, 4];
        for (primary, replica) in replicas.into_iter().enumerate() {
            cluster.add_replica(replica, primary)?;
        }
        Ok(Self { cluster, primaries: [0, 1, 2], replicas, moving: None })
    }

    fn finish_move(&mut self) -> Result<()> {
        self.moving.take().map_or(Ok(()), |moving| self.cluster.finish_move(moving))
    }

    fn fail_over(&mut self, shard: usize) -> Result<()> {
        // A replica does not know that a slot is moving, so the source would need a repair.
        self.finish_move()?;
        self.cluster.fail_over(self.replicas[shard], self.primaries[shard])?;
        std::mem::swap(&mut self.primaries[shard], &mut self.replicas[shard]);
        self.cluster.wait_for_agreement()
    }
}

impl Deployment for Sharded {
    fn servers(&self) -> &[RedisServer] {
        &self.cluster.servers
    }

    fn primaries(&self) -> &[RedisServer] {
        &self.cluster.servers
    }

    fn disturb(&mut self, random: &mut StdRng, _: Writes) -> Result<()> {
        let shard = random.random_range(0..self.replicas.len());
        match (random.random_range(0..8), &self.moving) {
            (0, _) => self.fail_over(shard),
            (1, _) => lag(&self.cluster.servers[self.replicas[shard]], Duration::from_secs(1)),
            (2..=4, Some(moving)) => self.cluster.move_keys(moving, random.random_range(1..20)).map(drop),
            (_, Some(_)) => self.finish_move(),
            (_, None) => {
                let tag = format!("{{{}}}", random.random_range(0..TAGS));
                self.moving = self.cluster.start_move(&tag, self.primaries[random.random_range(0..3)])?;
                Ok(())
            }
        }
    }
}

/// Returns the name of a key. Keys with an even number are strings, and the others are lists.
fn key_name(key: u32) -> String {
    format!("{{{}}}{key}", key / KEYS_PER_TAG)
}

fn random_write(random: &mut StdRng, key: u32) -> String {
    let name = key_name(key);
    let value: u32 = random.random_range(0..1000);
    match (key % 2, random.random_range(0..5)) {
        (_, 0) => format!("DEL {name}"),
        (0, 1) => format!("INCR {name}"),
        (0, _) => format!("SET {name} {value}"),
        (_, 1) => format!("LPOP {name}"),
        _ => format!("RPUSH {name} {value}"),
    }
}

/// Writes random keys until `stop` is set. Writes fail during a failover.
fn keep_writing(mut router: Router, mut random: StdRng, stop: &AtomicBool) {
    while !stop.load(Relaxed) {
        let key = random.random_range(0..TAGS * KEYS_PER_TAG);
        let _ = router.query(&random_write(&mut random, key));
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn migrate(deployment: &mut impl Deployment, url: &str, random: &mut StdRng) -> Result<()> {
    let ring = Ring::start(&ONE_NODE)?;
    let mut router = Router::connect(deployment.servers())?;
    for key in 0..(TAGS - 4) * KEYS_PER_TAG {
        router.query(&random_write(random, key))?;
    }
    let mut copy = CopyProcess::start(url, &ring, &[])?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client_random = StdRng::from_rng(random);
        scope.spawn(|| keep_writing(router, client_random, &stop));
        let disturbed = (0..FAULTS).try_for_each(|_| {
            // Usually wait until the copy's comparison has finished, because a running comparison would repair
            // most of what the fault causes.
            if random.random_ratio(2, 3) {
                copy.wait_for("all keys are equal")?;
            }
            deployment.disturb(random, Writes::MayBeLost)?;
            std::thread::sleep(Duration::from_millis(random.random_range(0..700)));
            anyhow::Ok(())
        });
        stop.store(true, Relaxed);
        disturbed
    })?;

    let request = if random.random() { "SET annulus:switch 1" } else { "PUBLISH annulus:copy switch" };
    Router::connect(deployment.primaries())?.query(request)?;
    for _ in 0..random.random_range(0..3) {
        std::thread::sleep(Duration::from_millis(random.random_range(0..300)));
        deployment.disturb(random, Writes::MustStay)?;
    }
    // The source is now stable. A message is lost if it arrives while the copy reconnects, so the administrator repeats it.
    let mut source = Router::connect(deployment.primaries())?;
    wait_until("the copy exits", || source.query(request).and_then(|_| copy.has_exited()))
        .with_context(|| format!("{:?}", copy.progress()))?;
    copy.succeed()?;
    compare(&mut source, &ring)
}

fn compare(source: &mut Router, ring: &Ring) -> Result<()> {
    let mut ring = connect(ring)?;
    let mut existing = 0;
    for key in 0..TAGS * KEYS_PER_TAG {
        let name = key_name(key);
        let read = if key % 2 == 0 { format!("GET {name}") } else { format!("LRANGE {name} 0 -1") };
        let expected = source.query(&read)?;
        let found: Value = command(&read).query(&mut ring)?;
        ensure!(found == expected, "{name} is {found:?} instead of {expected:?}");
        existing += u32::from(expected != Value::Nil && expected != Value::Array(Vec::new()));
    }
    ensure!(existing > KEYS_PER_TAG, "the source has only {existing} keys");
    ensure!(command("DBSIZE").query::<u32>(&mut ring)? == existing, "the ring has further keys");
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn balanced_replicas_that_lag_and_fail_over_are_copied_completely() -> Result<()> {
    for seed in seeds(2) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut deployment = Replicated { servers: start_replicated(2)?, primary: 0 };
        let ports: Vec<u16> = deployment.servers.iter().map(|server| server.port).collect();
        let mut choice = StdRng::from_rng(&mut random);
        let url = start_balancer(std::iter::repeat_with(move || ports[choice.random_range(0..ports.len())]))?;
        migrate(&mut deployment, &url, &mut random).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn cluster_that_reshards_and_fails_over_is_copied_completely() -> Result<()> {
    for seed in seeds(2) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut deployment = Sharded::start()?;
        let url = deployment.servers()[random.random_range(0..deployment.servers().len())].url();
        migrate(&mut deployment, &url, &mut random).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}
