//! A node hangs with requests in flight, and executes them when it resumes. Other nodes have meanwhile executed them and
//! acknowledged later writes, which must not be overwritten.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::Cluster;
use crate::load::{Outcome, connect};
use anyhow::{Context, ensure};
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, RedisResult, cmd};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const NODES: usize = 5;
const CLIENTS: usize = 16;
/// Longer than it takes to detect that a node hangs, and to retry its writes elsewhere.
const HANG_DURATION: Duration = Duration::from_millis(2500);
/// Time for the resumed node to execute all requests that it was sent.
const CATCH_UP_SECONDS: f64 = 1.0;
/// Maximum time for a list to arrive in another hash slot after a move that was not acknowledged.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: "hang",
        description: "SIGSTOP of several nodes in turn while keys are overwritten: the last write must survive",
        nodes: NODES,
        short: true,
        allows_stale_reads: false,
        run: |cluster| Box::pin(hang_nodes_in_turn(cluster)),
    }]
}

async fn hang_nodes_in_turn(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let (mut outcome, mut all) = (Outcome::default(), Vec::new());
    for victim in 0..3 {
        let others: Vec<usize> = (0..NODES).filter(|&ordinal| ordinal != victim).collect();
        let others = cluster.addresses(&others);
        // Each client has received a reply before the node is stopped.
        let clients = (0..CLIENTS).map(|number| Client::new(format!("{victim}-{number}"), &others));
        let mut clients = try_join_all(clients).await?;
        let deadline = Instant::now() + HANG_DURATION;
        let stopped = async {
            sleep_seconds(0.1).await;
            cluster.signal(victim, Signal::SIGSTOP)
        };
        let work = async {
            futures::future::join_all(clients.iter_mut().map(|client| client.work(deadline))).await;
            anyhow::Ok(())
        };
        tokio::try_join!(stopped, work)?;
        cluster.signal(victim, Signal::SIGCONT)?;
        sleep_seconds(CATCH_UP_SECONDS).await;
        for client in &mut clients {
            outcome.requests += client.replies;
            outcome.latency_max_ms = outcome.latency_max_ms.max(client.latency_max.as_secs_f64() * 1e3);
            outcome.acknowledged += client.expected.len() as u64;
            outcome.lost += client.count_lost_values().await?;
        }
        all.append(&mut clients);
    }
    ensure!(outcome.acknowledged >= 3 * CLIENTS as u64, "too few writes were acknowledged");
    cluster.settle().await?;
    let started = Instant::now();
    for client in &mut all {
        while client.count_lost_items().await? > 0 && started.elapsed() < MOVE_TIMEOUT {
            sleep_seconds(0.3).await;
        }
        outcome.lost += client.count_lost_items().await?;
    }
    Ok(Report { outcome, details: String::new() })
}

/// A client that writes its own keys sequentially, each request through a different node.
struct Client {
    name: String,
    nodes: Vec<MultiplexedConnection>,
    replies: u64,
    latency_max: Duration,
    /// The value of each key after its last acknowledged write.
    expected: BTreeMap<String, Option<u64>>,
    /// The acknowledged items of its lists.
    items: BTreeSet<String>,
    lists: BTreeSet<String>,
}

impl Client {
    async fn new(name: String, addresses: &[String]) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        for address in addresses {
            let mut node = connect(address).await?;
            // Use strict quorums, because reads could miss writes that fallbacks store.
            cmd("ANNULUS").arg("CONSISTENCY").arg(2).arg(2).arg("STRICT").exec_async(&mut node).await?;
            nodes.push(node);
        }
        let (expected, items, lists) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        Ok(Self { name, nodes, replies: 0, latency_max: Duration::ZERO, expected, items, lists })
    }

    async fn work(&mut self, deadline: Instant) {
        // After an unacknowledged write, switch to new keys.
        let mut generation = 0;
        for step in 1.. {
            if Instant::now() > deadline {
                return;
            }
            let name = format!("{}-{generation}", self.name);
            generation += u32::from(self.step(step, &name).await.is_err());
        }
    }

    async fn step(&mut self, step: u64, name: &str) -> RedisResult<()> {
        let (value, number) = (format!("value:{name}"), format!("number:{name}"));
        let queue = format!("queue:{}", self.name);
        match step % 7 {
            0 => {
                self.expected.remove(&value);
                self.query::<()>(step, cmd("DEL").arg(&value)).await?;
                self.expected.insert(value, None);
            }
            1 | 4 => {
                self.expected.remove(&value);
                self.query::<()>(step, cmd("SET").arg(&value).arg(step)).await?;
                self.expected.insert(value, Some(step));
            }
            2 => {
                self.expected.remove(&number);
                self.query::<()>(step, cmd("SET").arg(&number).arg(step * 1000)).await?;
                self.expected.insert(number, Some(step * 1000));
            }
            3 => {
                self.expected.remove(&number);
                let count = self.query(step, cmd("INCR").arg(&number)).await?;
                self.expected.insert(number, Some(count));
            }
            5 => {
                self.lists.insert(queue.clone());
                self.query::<()>(step, cmd("RPUSH").arg(&queue).arg(step)).await?;
                self.items.insert(step.to_string());
            }
            _ => {
                let taken = format!("taken:{}:{step}", self.name);
                self.lists.insert(taken.clone());
                // The list may not exist.
                let _ = self.query::<()>(step, cmd("RENAME").arg(&queue).arg(&taken)).await;
            }
        }
        Ok(())
    }

    async fn query<T: FromRedisValue>(&mut self, step: u64, command: &Cmd) -> RedisResult<T> {
        let index = usize::try_from(step).unwrap_or_default() % self.nodes.len();
        let started = Instant::now();
        let reply = command.query_async(&mut self.nodes[index]).await;
        self.latency_max = self.latency_max.max(started.elapsed());
        self.replies += u64::from(reply.is_ok());
        reply
    }

    /// Counts the keys whose value differs from their last acknowledged write.
    async fn count_lost_values(&mut self) -> anyhow::Result<u64> {
        let (mut lost, node) = (0, self.nodes.first_mut().context("no node")?);
        for (key, expected) in &self.expected {
            let found: Option<u64> = cmd("GET").arg(key).query_async(node).await?;
            if found != *expected {
                eprintln!("{key} shows {found:?} instead of {expected:?}");
                lost += 1;
            }
        }
        Ok(lost)
    }

    /// Counts the items that are in no list, or in several.
    async fn count_lost_items(&mut self) -> anyhow::Result<u64> {
        let node = self.nodes.first_mut().context("no node")?;
        let mut found: BTreeMap<String, u32> = BTreeMap::new();
        for list in &self.lists {
            let items: Vec<String> = cmd("LRANGE").arg(list).arg(0).arg(-1).query_async(node).await?;
            items.into_iter().for_each(|item| *found.entry(item).or_default() += 1);
        }
        Ok(self.items.iter().filter(|item| found.get(*item) != Some(&1)).count() as u64)
    }
}
