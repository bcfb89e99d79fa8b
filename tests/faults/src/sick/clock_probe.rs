//! Looks for the damage that a wrong clock can do: erased hash fields, locks that are granted twice, and reordered writes.
//!
//! The probe uses every pair of nodes, including the faulty ones.

use crate::load::connect;
use crate::shimmed_ring::address;
use anyhow::Context;
use futures::future::try_join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult, cmd};
use std::collections::BTreeMap;

/// Number of hashes, locks and strings in each round.
const KEYS: usize = 60;
/// Longer than any fault, and shorter than the clock's error.
const TTL_SECONDS: i64 = 240;

/// Each round checks the keys of the previous round, and creates new ones.
pub struct ClockProbe {
    nodes: Vec<MultiplexedConnection>,
    round: usize,
    /// The number of cases of each kind of damage.
    pub damage: BTreeMap<&'static str, usize>,
}

impl ClockProbe {
    /// Connects, and runs the first round.
    pub async fn start(nodes: u16) -> anyhow::Result<Self> {
        let nodes = try_join_all((0..nodes).map(async |node| connect(&address(node)).await)).await?;
        let mut probe = Self { nodes, round: 0, damage: BTreeMap::new() };
        probe.run_round().await?;
        Ok(probe)
    }

    /// Runs a round, and records the damage.
    pub async fn run_round(&mut self) -> anyhow::Result<()> {
        let found = try_join_all((0..KEYS).map(|key| self.probe(key))).await;
        for kind in found.with_context(|| format!("round {} of the clock probe", self.round))?.concat() {
            *self.damage.entry(kind).or_default() += 1;
        }
        self.round += 1;
        Ok(())
    }

    async fn probe(&self, key: usize) -> RedisResult<Vec<&'static str>> {
        let count = self.nodes.len();
        let [mut first, mut second] = [key % count, key / count % count].map(|node| self.nodes[node].clone());
        let name = |kind: &str, round: usize| format!("probe:{kind}:{round}:{key}");
        let mut damage = Vec::new();
        if let Some(previous) = self.round.checked_sub(1) {
            let () = second.hset(name("hash", previous), "second", 1).await?;
            let fields: usize = second.hlen(name("hash", previous)).await?;
            damage.extend((fields != 2).then_some("hashes lost a field"));
            damage.extend(lock(&mut second, &name("lock", previous)).await?.then_some("locks were granted twice"));
        }
        let () = first.hset(name("hash", self.round), "first", 1).await?;
        let () = first.expire(name("hash", self.round), TTL_SECONDS).await?;
        lock(&mut first, &name("lock", self.round)).await?;
        // All rounds write the same string, so it may have a timestamp from a wrong clock.
        let (string, later) = (name("string", 0), self.round * 2 + 1);
        let () = first.set(&string, later - 1).await?;
        let () = second.set(&string, later).await?;
        let values: [Option<usize>; 2] = [first.get(&string).await?, second.get(&string).await?];
        damage.extend((values != [Some(later); 2]).then_some("SETs lost to earlier ones"));
        Ok(damage)
    }
}

/// Returns whether the lock was granted.
async fn lock(node: &mut MultiplexedConnection, key: &str) -> RedisResult<bool> {
    cmd("SET").arg(key).arg("held").arg("NX").arg("EX").arg(TTL_SECONDS).query_async(node).await
}
