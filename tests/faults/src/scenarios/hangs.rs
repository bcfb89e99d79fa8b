//! A node hangs with writes in flight, and executes them when it resumes. Meanwhile, those writes were retried on other nodes, and
//! later writes of the same keys were acknowledged. The resumed node must not overwrite the later writes.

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
/// Number of nodes that hang, one after another.
const VICTIMS: usize = 3;
const CLIENTS: usize = 16;
/// Long enough for the other nodes to detect the hang, and to retry the victim's pending writes elsewhere.
const HANG_DURATION: Duration = Duration::from_millis(2500);
/// Time for the resumed node to execute all requests that it was sent.
const CATCH_UP_SECONDS: f64 = 1.0;
/// A `RENAME` across hash slots may complete after the client got an error. This is the time to wait for the renamed lists to appear.
const RENAME_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: "hang",
        description: "SIGSTOP of several nodes in turn while keys are overwritten: the last write must survive",
        nodes: NODES,
        in_short_suite: true,
        allows_stale_reads: false,
        run: |cluster| Box::pin(hang_nodes_in_turn(cluster)),
    }]
}

async fn hang_nodes_in_turn(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let (mut outcome, mut all_clients) = (Outcome::default(), Vec::new());
    for victim in 0..VICTIMS {
        let others: Vec<usize> = (0..NODES).filter(|&ordinal| ordinal != victim).collect();
        let others = cluster.addresses(&others);
        // `Client::new` waits for a reply on each connection, so all clients are connected before the victim is stopped.
        let clients = (0..CLIENTS).map(|number| Client::new(format!("{victim}-{number}"), &others));
        let mut clients = try_join_all(clients).await?;
        let deadline = Instant::now() + HANG_DURATION;
        let stop_victim = async {
            sleep_seconds(0.1).await;
            cluster.signal(victim, Signal::SIGSTOP)
        };
        let work = async {
            futures::future::join_all(clients.iter_mut().map(|client| client.work(deadline))).await;
            anyhow::Ok(())
        };
        tokio::try_join!(stop_victim, work)?;
        cluster.signal(victim, Signal::SIGCONT)?;
        sleep_seconds(CATCH_UP_SECONDS).await;
        for client in &mut clients {
            outcome.requests += client.replies;
            outcome.latency_max_ms = outcome.latency_max_ms.max(client.latency_max.as_secs_f64() * 1e3);
            outcome.acknowledged_keys += client.expected.len() as u64;
            outcome.lost_keys += client.count_lost_values().await?;
        }
        all_clients.append(&mut clients);
    }
    ensure!(outcome.acknowledged_keys >= (VICTIMS * CLIENTS) as u64, "too few writes were acknowledged");
    // Wait until all nodes reach each other and have delivered their hints.
    cluster.settle().await?;
    let started = Instant::now();
    for client in &mut all_clients {
        while client.count_lost_items().await? > 0 && started.elapsed() < RENAME_TIMEOUT {
            sleep_seconds(0.3).await;
        }
        outcome.lost_keys += client.count_lost_items().await?;
    }
    Ok(Report { outcome, details: String::new() })
}

/// A client that writes its own keys sequentially, and sends its requests to the nodes in rotation.
struct Client {
    name: String,
    nodes: Vec<MultiplexedConnection>,
    replies: u64,
    latency_max: Duration,
    /// The value of each key after its last write, or `None` after a `DEL`. A key has no entry if its last write was not acknowledged.
    expected: BTreeMap<String, Option<u64>>,
    /// The items whose `RPUSH` was acknowledged. Each must end up in exactly one of `lists`.
    items: BTreeSet<String>,
    /// The keys of all lists that the client has pushed to or renamed to.
    lists: BTreeSet<String>,
}

impl Client {
    async fn new(name: String, addresses: &[String]) -> anyhow::Result<Self> {
        let mut nodes = Vec::new();
        for address in addresses {
            let mut node = connect(address).await?;
            // Use strict quorums. With sloppy quorums, a read could miss a write that only fallbacks have stored.
            cmd("ANNULUS").arg("CONSISTENCY").arg(2).arg(2).arg("STRICT").exec_async(&mut node).await?;
            nodes.push(node);
        }
        let (expected, items, lists) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        Ok(Self { name, nodes, replies: 0, latency_max: Duration::ZERO, expected, items, lists })
    }

    async fn work(&mut self, deadline: Instant) {
        // After an unacknowledged write, switch to new string keys, because that write may still take effect.
        let mut generation = 0;
        for step in 1.. {
            if Instant::now() > deadline {
                return;
            }
            let key_suffix = format!("{}-{generation}", self.name);
            generation += u32::from(self.run_step(step, &key_suffix).await.is_err());
        }
    }

    /// Sends the next command in a cycle of seven.
    async fn run_step(&mut self, step: u64, key_suffix: &str) -> RedisResult<()> {
        let (value_key, counter_key) = (format!("value:{key_suffix}"), format!("number:{key_suffix}"));
        let queue = format!("queue:{}", self.name);
        match step % 7 {
            0 => {
                self.expected.remove(&value_key);
                self.query::<()>(step, cmd("DEL").arg(&value_key)).await?;
                self.expected.insert(value_key, None);
            }
            1 | 4 => {
                self.expected.remove(&value_key);
                self.query::<()>(step, cmd("SET").arg(&value_key).arg(step)).await?;
                self.expected.insert(value_key, Some(step));
            }
            2 => {
                self.expected.remove(&counter_key);
                self.query::<()>(step, cmd("SET").arg(&counter_key).arg(step * 1000)).await?;
                self.expected.insert(counter_key, Some(step * 1000));
            }
            3 => {
                self.expected.remove(&counter_key);
                let count = self.query(step, cmd("INCR").arg(&counter_key)).await?;
                self.expected.insert(counter_key, Some(count));
            }
            5 => {
                self.lists.insert(queue.clone());
                self.query::<()>(step, cmd("RPUSH").arg(&queue).arg(step)).await?;
                self.items.insert(step.to_string());
            }
            _ => {
                let new_name = format!("taken:{}:{step}", self.name);
                self.lists.insert(new_name.clone());
                // Ignore errors, because `queue` may not exist.
                let _ = self.query::<()>(step, cmd("RENAME").arg(&queue).arg(&new_name)).await;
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
