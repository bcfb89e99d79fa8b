//! Kills a node, or cuts its power, while it splits its store into shards or compacts the shards. Up to version 0.5.0, a node stored
//! all keys in a single LSM tree. A node splits that tree into 16 smaller trees, the *shards*.
//!
//! The ring has a single node, so that no other replica can repair data that a crash has lost or resurrected.

use super::{Report, Scenario, connection, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::load::Outcome;
use annulus_engine::{Engine, FjallEngine, FjallOptions, Keyspace, Mutation, ScanRange};
use annulus_tests::capacity::{Metrics, eventually, value};
use anyhow::ensure;
use bytes::Bytes;
use std::path::Path;
use std::time::Duration;

const KEYS: u64 = 3000;
/// Number of keys in each pipeline or `MGET`.
const PIPELINE: usize = 50;
const SHARDS: u64 = 16;
/// The key under which the engine records how far the split has come.
const SPLIT_BOUNDARY_KEY: &str = "shards";
const METRICS_PORT: u16 = 9090;
/// A scenario fails with fewer crashes than this, because the split or compaction ended too early to be tested.
const CRASHES_MIN: u64 = 4;
/// A scenario fails if the split or compaction is still unfinished after this many crashes.
const CRASHES_MAX: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, description, run| Scenario {
        name,
        description,
        nodes: 1,
        in_short_suite: true,
        allows_stale_reads: false,
        run,
    };
    vec![
        scenario("split", "kill -9 and power failures while a store is split into shards", |cluster| {
            Box::pin(crash_during_split(cluster))
        }),
        scenario("compaction", "kill -9 and power failures while shards are compacted", |cluster| {
            Box::pin(crash_during_compaction(cluster))
        }),
    ]
}

/// The state that the node has acknowledged.
struct Model {
    /// For each key, the seed from which `value` generates its pseudorandom value, or `None` if the key is deleted.
    seeds: Vec<Option<u64>>,
    /// The counts of requests, and of lost and resurrected (`invented`) keys.
    outcome: Outcome,
}

impl Model {
    /// Writes all keys, each with its own number as the seed.
    fn load(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut model = Self { seeds: (0..KEYS).map(|_| None).collect(), outcome: Outcome::default() };
        model.write(cluster, 0..KEYS, Some)?;
        model.outcome.acknowledged_keys = KEYS;
        Ok(model)
    }

    /// Sets each key to the value for the seed `seed_of(key)`, or deletes the key if that is `None`.
    fn write(
        &mut self,
        cluster: &Cluster,
        keys: impl Iterator<Item = u64>,
        seed_of: impl Fn(u64) -> Option<u64>,
    ) -> anyhow::Result<()> {
        let mut connection = connection(cluster, 0)?;
        for keys in keys.collect::<Vec<_>>().chunks(PIPELINE) {
            let mut pipeline = redis::pipe();
            for &key in keys {
                self.seeds[usize::try_from(key)?] = seed_of(key);
                match seed_of(key) {
                    Some(seed) => pipeline.set(key, value(seed)),
                    None => pipeline.del(key),
                };
            }
            eventually(TIMEOUT, || Ok(pipeline.exec(&mut connection)?))?;
            self.outcome.requests += keys.len() as u64;
        }
        Ok(())
    }

    fn verify(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut connection = connection(cluster, 0)?;
        for (first, expected) in (0..).step_by(PIPELINE).zip(self.seeds.chunks(PIPELINE)) {
            let keys: Vec<usize> = (first..first + expected.len()).collect();
            let found: Vec<Option<Vec<u8>>> = redis::cmd("MGET").arg(&keys).query(&mut connection)?;
            for (expected, found) in expected.iter().zip(found) {
                self.outcome.invented += u64::from(expected.is_none() && found.is_some());
                self.outcome.lost_keys += u64::from(expected.is_some() && found != expected.map(value));
            }
        }
        Ok(())
    }

    /// Crashes the node repeatedly, each time after some writes and deletions, until `is_done` holds for the node's metrics.
    async fn crash_until(
        mut self,
        cluster: &mut Cluster,
        is_done: impl Fn(&Metrics) -> anyhow::Result<bool>,
    ) -> anyhow::Result<Report> {
        let mut crashes = 0;
        loop {
            // Vary the time of the crash, and the keys that change before it. Even keys are overwritten, and odd keys are deleted.
            sleep_seconds(0.1 + (crashes % 5) as f64 * 0.17).await;
            let keys = (crashes..KEYS).step_by(211);
            self.write(cluster, keys, |key| (key % 2 == 0).then_some(key + (crashes + 1) * KEYS))?;
            if is_done(&metrics(cluster)?)? {
                break;
            }
            crashes += 1;
            ensure!(crashes < CRASHES_MAX, "the work makes no progress between crashes");
            if crashes % 2 == 0 { cluster.kill(0) } else { cluster.lose_power(&[0]) }?;
            cluster.spawn(0, &slow_disk())?;
            cluster.settle().await?;
        }
        ensure!(crashes >= CRASHES_MIN, "the work was done after {crashes} crashes");
        self.verify(cluster)?;
        cluster.lose_power(&[0])?;
        cluster.spawn(0, &Wrapper::None)?;
        cluster.settle().await?;
        self.verify(cluster)?;
        Ok(Report { outcome: self.outcome, details: format!("{crashes} crashes before it was done") })
    }
}

/// Runs the node under `strace`, which delays each sync by 10 ms. A split or compaction then takes longer, and much of its output
/// is unsynced at any moment.
fn slow_disk() -> Wrapper {
    Wrapper::Strace("fsync,fdatasync:delay_enter=10000".to_owned())
}

async fn restart_with_slow_disk(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.kill(0)?;
    cluster.spawn(0, &slow_disk())?;
    cluster.settle().await
}

fn metrics(cluster: &Cluster) -> anyhow::Result<Metrics> {
    Metrics::read(&cluster.nodes[0].net.endpoint(METRICS_PORT))
}

fn wait_for_metric(cluster: &Cluster, name: &str, condition: impl Fn(u64) -> bool) -> anyhow::Result<()> {
    eventually(TIMEOUT, || {
        let value = metrics(cluster)?.get(name)?;
        ensure!(condition(value), "{name} is {value}");
        Ok(())
    })
}

/// Returns all entries of a store that is not in use.
fn read_store(directory: &Path) -> anyhow::Result<Vec<(Keyspace, Bytes, Bytes)>> {
    let engine = FjallEngine::open(directory, &FjallOptions::default())?;
    let mut entries = Vec::new();
    for space in Keyspace::ALL {
        let page = engine.scan(space, &ScanRange::everything(), usize::MAX, usize::MAX)?;
        entries.extend(page.items.into_iter().map(|(key, value)| (space, key, value)));
    }
    Ok(entries)
}

/// Replaces a store with an unsharded one that has the same entries. It also has the objects of `earlier`, hidden by LSM tombstones.
fn rewrite_unsharded(directory: &Path, earlier: Vec<(Keyspace, Bytes, Bytes)>) -> anyhow::Result<()> {
    let mut current = read_store(directory)?;
    current.retain(|(space, key, _)| *space != Keyspace::Meta || key != SPLIT_BOUNDARY_KEY);
    std::fs::remove_dir_all(directory)?;
    // An engine splits its store only after a report of the live data.
    let engine = FjallEngine::open(directory, &FjallOptions::default())?;
    let earlier = Vec::from_iter(earlier.into_iter().filter(|(space, ..)| *space == Keyspace::Data));
    let is_deleted = |key: &Bytes| !current.iter().any(|entry| entry.0 == Keyspace::Data && entry.1 == key);
    let deleted = Vec::from_iter(earlier.into_iter().filter(|(_, key, _)| is_deleted(key)));
    ensure!(!deleted.is_empty(), "no key was removed");
    let removals =
        Vec::from_iter(deleted.iter().map(|(space, key, _)| Mutation::Remove { space: *space, key: key.clone() }));
    let puts = deleted.into_iter().chain(current).map(|(space, key, value)| Mutation::Put { space, key, value });
    for mutations in Vec::from_iter(puts.chain(removals)).chunks(PIPELINE) {
        engine.commit(mutations)?;
    }
    Ok(())
}

async fn crash_during_split(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let store = cluster.nodes[0].data_directory().join("data");
    wait_for_metric(cluster, "annulus_storage_shards", |shards| shards == SHARDS)?;
    let mut model = Model::load(cluster)?;
    cluster.kill(0)?;
    let loaded = read_store(&store)?;
    cluster.spawn(0, &Wrapper::None)?;
    cluster.settle().await?;
    // Delete too few keys to trigger a full compaction. Then wait until the node has garbage-collected the Dynamo-level tombstones.
    // The deleted values will be in the single tree, hidden only by LSM tombstones, and the split must not resurrect them.
    model.write(cluster, (0..KEYS).step_by(8), |_| None)?;
    wait_for_metric(cluster, "annulus_tombstones", |tombstones| tombstones == 0)?;
    cluster.kill(0)?;
    rewrite_unsharded(&store, loaded)?;
    cluster.spawn(0, &slow_disk())?;
    cluster.settle().await?;
    model.crash_until(cluster, |metrics| Ok(metrics.get("annulus_storage_shards")? == SHARDS)).await
}

async fn crash_during_compaction(cluster: &mut Cluster) -> anyhow::Result<Report> {
    wait_for_metric(cluster, "annulus_storage_shards", |shards| shards == SHARDS)?;
    let mut model = Model::load(cluster)?;
    // Overwrite all keys to fill a journal (write-ahead log) file, which makes the node flush all shards.
    model.write(cluster, 0..KEYS, |key| Some(key + CRASHES_MAX * KEYS))?;
    let table_bytes = |metrics: &Metrics| {
        anyhow::Ok(metrics.get("annulus_disk_used_bytes")? - metrics.get("annulus_disk_journal_bytes")?)
    };
    eventually(TIMEOUT, || {
        let metrics = metrics(cluster)?;
        ensure!(
            table_bytes(&metrics)? > metrics.get("annulus_stored_bytes")? * 9 / 10,
            "the shards are not flushed"
        );
        Ok(())
    })?;
    restart_with_slow_disk(cluster).await?;
    model.write(cluster, (0..KEYS).filter(|key| key % 3 > 0), |_| None)?;
    let is_compacted =
        |metrics: &Metrics| Ok(table_bytes(metrics)? < metrics.get("annulus_stored_bytes")? * 3 / 2);
    model.crash_until(cluster, is_compacted).await
}
