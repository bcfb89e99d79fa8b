//! Checks that a node that loses its own writes never issues the same dot twice (Riak's issue kv679). If a new write reused a dot, the
//! other replicas would treat that write as already seen, and silently drop it.
//!
//! The clients use gRPC, which exposes *siblings*: the concurrent values of a key. A write replaces the siblings that its causal
//! context covers. A *blind* write has no context, so it adds a sibling.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::load::Outcome;
use annulus_proto::v1::key_value_client::KeyValueClient;
use annulus_proto::v1::{DeleteRequest, GetRequest, PutRequest, Quorum};
use anyhow::{Context, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tonic::transport::Channel;

const KEYS: usize = 300;
const GRPC_PORT: u16 = 7379;
/// The read quorum that makes a read query every replica.
const ALL_REPLICAS: u32 = 3;
/// Maximum time until deleted keys are garbage-collected.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(60);

// Values for the parameter `loses_disk` of `lose_own_writes`.
const LOSE_DISK: bool = true;
const ROLL_BACK_DISK: bool = false;
// Values for the parameter `blind` of `Client::write`.
const BLIND: bool = true;
const WITH_CONTEXT: bool = false;

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, description, nodes, run| Scenario {
        name,
        description,
        nodes,
        in_short_suite: false,
        allows_stale_reads: false,
        run,
    };
    vec![
        scenario(
            "dots-lost-disk",
            "blind writes at a node before and after it has lost its disk are siblings",
            3,
            |cluster| Box::pin(lose_own_writes(cluster, LOSE_DISK)),
        ),
        scenario(
            "dots-rolled-back",
            "blind writes at a node before and after its disk was rolled back are siblings",
            3,
            |cluster| Box::pin(lose_own_writes(cluster, ROLL_BACK_DISK)),
        ),
        scenario(
            "dots-recreated",
            "keys are deleted while a node with hints for them is down, then recreated, collected and recreated again",
            5,
            |cluster| Box::pin(recreate_keys(cluster)),
        ),
    ]
}

/// The expected siblings of each key.
type Expected = BTreeMap<String, BTreeSet<String>>;

/// A client that tracks the causal context of each key.
struct Client {
    node: KeyValueClient<Channel>,
    contexts: BTreeMap<String, Bytes>,
    requests: u64,
}

impl Client {
    async fn connect_to(cluster: &Cluster, ordinal: usize) -> anyhow::Result<Self> {
        let url = format!("http://{}", cluster.nodes[ordinal].net.endpoint(GRPC_PORT));
        let node = KeyValueClient::connect(url).await?;
        Ok(Self { node, contexts: BTreeMap::new(), requests: 0 })
    }

    /// Writes `value` to all keys, with the context of this client's last write or read. Sends no context if `blind` is set.
    async fn write(&mut self, value: &str, blind: bool) -> anyhow::Result<()> {
        for key in keys() {
            let context = self.contexts.get(&key).filter(|_| !blind).cloned().unwrap_or_default();
            let value = Bytes::from(value.to_owned());
            let request = PutRequest { key: key.clone().into(), value, context, ..PutRequest::default() };
            let reply = self.node.put(request).await.with_context(|| format!("writing {key}"))?;
            self.contexts.insert(key, reply.into_inner().context);
            self.requests += 1;
        }
        Ok(())
    }

    /// Deletes all keys, with the contexts that this client has.
    async fn delete(&mut self) -> anyhow::Result<()> {
        for key in keys() {
            let context = self.contexts.get(&key).cloned().unwrap_or_default();
            self.node.delete(DeleteRequest { key: key.into(), context, ..DeleteRequest::default() }).await?;
            self.requests += 1;
        }
        Ok(())
    }

    /// Reads all keys with r = `replicas`. Returns the number of keys that lack an expected value (`lost`), and the number
    /// that have an unexpected value (`invented`).
    async fn verify(&mut self, replicas: u32, expected: &Expected) -> anyhow::Result<(u64, u64)> {
        let (mut lost, mut invented) = (0, 0);
        for (key, expected) in expected {
            let quorum = Some(Quorum { replicas, strict: false });
            let request = GetRequest { key: key.clone().into(), quorum, ..GetRequest::default() };
            let reply = self.node.get(request).await?.into_inner();
            let values = reply.siblings.iter().map(|sibling| String::from_utf8_lossy(&sibling.value).into_owned());
            let values: BTreeSet<String> = values.collect();
            lost += u64::from(!values.is_superset(expected));
            invented += u64::from(!values.is_subset(expected));
            self.contexts.insert(key.clone(), reply.context);
            self.requests += 1;
        }
        Ok((lost, invented))
    }
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("dotted-{number}"))
}

fn expect_siblings(values: &[&str]) -> Expected {
    keys().map(|key| (key, values.iter().map(|&value| value.to_owned()).collect())).collect()
}

/// Node 2 coordinates four overwrites, loses some of them, and then coordinates a blind write. If `loses_disk` is set, the node
/// loses all four. Otherwise its disk is rolled back to a snapshot that has only the first two.
async fn lose_own_writes(cluster: &mut Cluster, loses_disk: bool) -> anyhow::Result<Report> {
    let mut client = Client::connect_to(cluster, 2).await?;
    for value in ["first", "second"] {
        client.write(value, WITH_CONTEXT).await?;
    }
    cluster.kill(2)?;
    if !loses_disk {
        cluster.nodes[2].disk.snapshot()?;
    }
    // Restart the node without a wrapper such as `strace`, and wait until the cluster is stable.
    cluster.spawn(2, &Wrapper::None)?;
    cluster.settle().await?;
    let mut second_client = Client { contexts: client.contexts, ..Client::connect_to(cluster, 2).await? };
    for value in ["third", "fourth"] {
        second_client.write(value, WITH_CONTEXT).await?;
    }
    cluster.kill(2)?;
    if loses_disk {
        cluster.nodes[2].disk.replace()?
    } else {
        cluster.nodes[2].disk.roll_back()?
    }
    cluster.spawn(2, &Wrapper::None)?;
    cluster.settle().await?;
    let mut third_client = Client::connect_to(cluster, 2).await?;
    third_client.write("blind", BLIND).await?;
    cluster.settle().await?;
    let (lost, invented) = third_client.verify(ALL_REPLICAS, &expect_siblings(&["fourth", "blind"])).await?;
    let requests = client.requests + second_client.requests + third_client.requests;
    report(requests, lost, invented, format!("{KEYS} keys, each with exactly two siblings"))
}

/// Checks that old hints do not resurrect deleted values. Node 3 stores hints while node 4 is down, and then goes down itself. It
/// returns with those hints after the keys have been deleted and recreated.
async fn recreate_keys(cluster: &mut Cluster) -> anyhow::Result<Report> {
    cluster.kill(4)?;
    sleep_seconds(2.0).await;
    let mut client = Client::connect_to(cluster, 0).await?;
    client.write("old", WITH_CONTEXT).await?;
    let hints = cluster.status(3).await?.hints;
    ensure!(hints > 0, "the fallback that is about to be killed has no hints");
    cluster.kill(3)?;
    cluster.spawn(4, &Wrapper::None)?;
    sleep_seconds(2.0).await;
    client.delete().await?;
    // Wait longer than the garbage collection interval. The tombstones must survive this wait, because node 3 is down.
    sleep_seconds(8.0).await;
    client.write("new", BLIND).await?;
    cluster.spawn(3, &Wrapper::None)?;
    cluster.settle().await?;
    let mut errors = client.verify(ALL_REPLICAS, &expect_siblings(&["new"])).await?;
    client.delete().await?;
    let collection_time = wait_until_collected(cluster).await?;
    client.write("newer", BLIND).await?;
    let (lost, invented) = client.verify(ALL_REPLICAS, &expect_siblings(&["newer"])).await?;
    errors = (errors.0 + lost, errors.1 + invented);
    let details = format!(
        "{hints} hints were on the stopped node; all keys were collected {:.1} s after their deletion",
        collection_time.as_secs_f64()
    );
    report(client.requests, errors.0, errors.1, details)
}

/// Waits until all nodes have garbage-collected the deleted keys.
async fn wait_until_collected(cluster: &Cluster) -> anyhow::Result<Duration> {
    let started = Instant::now();
    loop {
        let mut bytes = 0;
        for ordinal in 0..cluster.nodes.len() {
            bytes += cluster.status(ordinal).await?.bytes;
        }
        if bytes == 0 {
            return Ok(started.elapsed());
        }
        ensure!(started.elapsed() < COLLECTION_TIMEOUT, "the deleted keys still take {bytes} bytes");
        sleep_seconds(0.2).await;
    }
}

fn report(requests: u64, lost: u64, invented: u64, details: String) -> anyhow::Result<Report> {
    let acknowledged_keys = KEYS as u64;
    Ok(Report {
        outcome: Outcome { requests, acknowledged_keys, lost_keys: lost, invented, ..Outcome::default() },
        details,
    })
}
