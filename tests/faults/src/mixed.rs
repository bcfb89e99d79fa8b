//! Clients with a typical application workload: strings, counters, sets, hashes, lists, transactions and locks. If a client's
//! node stops, the client continues on another, as it would behind a Service, so no request may fail.

use crate::cluster::Cluster;
use crate::load::{Outcome, connect};
use anyhow::{Context, ensure};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, Value, from_redis_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CLIENTS: u64 = 9;
/// A client's pause between two steps of its workload.
const THINK_TIME: Duration = Duration::from_millis(3);
/// Attempts before a request counts as failed, as in standard clients.
const ATTEMPTS_MAX: u32 = 4;
/// The backoff grows by this much after each attempt, as in standard clients.
const BACKOFF_STEP: Duration = Duration::from_millis(100);
/// The field name that `Expected::numbers` uses for string keys, which have no fields.
const NO_FIELD: &str = "";
/// Maximum time for replicas to converge after the last fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Releases a lock if the client still holds it.
const UNLOCK_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

/// The running clients.
pub struct MixedLoad {
    stop: Arc<AtomicBool>,
    clients: JoinSet<anyhow::Result<Client>>,
}

/// The expected final state.
#[derive(Default)]
struct Expected {
    /// The allowed range of each number, by key and hash field. The low end counts only acknowledged writes, and the high end
    /// assumes that every attempt was applied.
    numbers: BTreeMap<(String, String), (u64, u64)>,
    /// The members of each set or list, and whether each should still be present.
    members: BTreeMap<String, BTreeMap<String, bool>>,
}

/// One client.
struct Client {
    number: u64,
    addresses: Vec<String>,
    node_index: usize,
    connection: Option<MultiplexedConnection>,
    expected: Expected,
    outcome: Outcome,
    last_error: Option<String>,
}

impl MixedLoad {
    /// Starts the clients.
    #[must_use]
    pub fn start(cluster: &Cluster) -> Self {
        let ordinals: Vec<usize> = (0..cluster.nodes.len()).collect();
        let (addresses, stop) = (cluster.addresses(&ordinals), Arc::new(AtomicBool::new(false)));
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let mut client = Client::new(number, &addresses);
            let stop = stop.clone();
            clients.spawn(async move {
                for step in 1.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    client.step(step).await?;
                    tokio::time::sleep(THINK_TIME).await;
                }
                Ok(client)
            });
        }
        Self { stop, clients }
    }

    /// Stops the clients, waits until the ring has recovered, and checks that each node individually has all acknowledged writes.
    ///
    /// # Errors
    /// Fails if the ring does not recover, a lock had two holders, or a transaction was partially applied.
    pub async fn stop_and_verify(mut self, cluster: &mut Cluster) -> anyhow::Result<Outcome> {
        self.stop.store(true, Ordering::Relaxed);
        let (mut expected, mut outcome) = (Expected::default(), Outcome::default());
        while let Some(client) = self.clients.join_next().await {
            let client = client??;
            if let Some(error) = client.last_error.filter(|_| client.outcome.failed > 0) {
                eprintln!("a request failed: {error}");
            }
            outcome.requests += client.outcome.requests;
            outcome.failed += client.outcome.failed;
            outcome.stale += client.outcome.stale;
            outcome.latency_max_ms = outcome.latency_max_ms.max(client.outcome.latency_max_ms);
            expected.merge(client.expected);
        }
        cluster.settle().await?;
        outcome.acknowledged_keys =
            expected.numbers.len() as u64 + expected.members.values().map(|m| m.len() as u64).sum::<u64>();
        let started = Instant::now();
        loop {
            (outcome.lost_keys, outcome.invented) = (0, 0);
            for address in cluster.addresses(&[0, 1, 2]) {
                let (lost, invented) = expected.verify_locally(&address).await?;
                outcome.lost_keys = outcome.lost_keys.max(lost);
                outcome.invented = outcome.invented.max(invented);
            }
            if (outcome.lost_keys, outcome.invented) == (0, 0) || started.elapsed() > CONVERGENCE_TIMEOUT {
                return Ok(outcome);
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }
}

impl Expected {
    /// Records an increment that was sent `attempts` times, and whether it was acknowledged.
    fn add(&mut self, key: &str, field: &str, is_acknowledged: bool, attempts: u32) {
        let sum = self.numbers.entry((key.to_owned(), field.to_owned())).or_default();
        *sum = (sum.0 + u64::from(is_acknowledged), sum.1 + u64::from(attempts));
    }

    /// Records an overwrite, and whether it was acknowledged.
    fn set(&mut self, key: &str, field: &str, number: u64, is_acknowledged: bool) {
        let range = self.numbers.entry((key.to_owned(), field.to_owned())).or_default();
        *range = (if is_acknowledged { number } else { range.0 }, number);
    }

    fn merge(&mut self, other: Self) {
        for (key, (acknowledged, attempts)) in other.numbers {
            let sum = self.numbers.entry(key).or_default();
            *sum = (sum.0 + acknowledged, sum.1 + attempts);
        }
        for (key, members) in other.members {
            self.members.entry(key).or_default().extend(members);
        }
    }

    /// Reads all keys from one node with r = 1. Returns the number of *lost* values, which were acknowledged but are missing, and the
    /// number of *invented* values, which are present although they were never written or were removed.
    async fn verify_locally(&self, address: &str) -> anyhow::Result<(u64, u64)> {
        let mut node = connect(address).await?;
        let (r, w) = (1, 2);
        let consistency = redis::cmd("ANNULUS").arg("CONSISTENCY").arg(r).arg(w).arg("SLOPPY").clone();
        consistency.query_async::<()>(&mut node).await.context("setting r = 1")?;
        let (mut lost, mut invented) = (0, 0);
        for ((key, field), (low, high)) in &self.numbers {
            let read = if field == NO_FIELD { command("GET", key, &[]) } else { command("HGET", key, &[field]) };
            let number: u64 = read.query_async::<Option<u64>>(&mut node).await?.unwrap_or_default();
            if number < *low || number > *high {
                eprintln!("{address}: {key} {field} is {number}, expected {low} to {high}");
            }
            lost += u64::from(number < *low);
            invented += u64::from(number > *high);
        }
        for (key, members) in &self.members {
            let read = if key.starts_with("list") {
                command("LRANGE", key, &["0", "-1"])
            } else {
                command("SMEMBERS", key, &[])
            };
            let found: BTreeSet<String> = read.query_async(&mut node).await?;
            lost += members.iter().filter(|(member, is_present)| **is_present && !found.contains(*member)).count()
                as u64;
            invented += found.iter().filter(|member| members.get(*member) != Some(&true)).count() as u64;
        }
        Ok((lost, invented))
    }
}

impl Client {
    fn new(number: u64, addresses: &[String]) -> Self {
        Self {
            number,
            addresses: addresses.to_vec(),
            node_index: usize::try_from(number).unwrap_or_default() % addresses.len(),
            connection: None,
            expected: Expected::default(),
            outcome: Outcome::default(),
            last_error: None,
        }
    }

    /// Runs one step of the workload, cycling through the kinds of commands.
    async fn step(&mut self, step: u64) -> anyhow::Result<()> {
        let number = self.number;
        match step % 8 {
            0 => self.increment("count:all").await,
            1 => {
                let (key, field) = (format!("hash:{number}"), format!("field-{}", step % 10));
                let (reply, _) = self.query::<Value>(&[command("HSET", &key, &[&field, &step.to_string()])]).await;
                self.expected.set(&key, &field, step, reply.is_some());
                let (reply, attempts) =
                    self.query::<Value>(&[command("HINCRBY", "hash:all", &["sum", "1"])]).await;
                self.expected.add("hash:all", "sum", reply.is_some(), attempts);
            }
            2 => {
                let (key, member) = (format!("set:{number}"), step.to_string());
                self.update_member("SADD", &key, member, true).await;
                // Sometimes remove the member that was added two cycles earlier.
                if step.is_multiple_of(3) {
                    self.update_member("SREM", &key, step.saturating_sub(16).to_string(), false).await;
                }
            }
            3 => self.update_member("RPUSH", &format!("list:{number}"), step.to_string(), true).await,
            4 => self.transaction().await?,
            5 => self.increment_under_lock().await?,
            6 => {
                let key = format!("count:{number}");
                self.increment(&key).await;
                // `EXPIRE` writes the same key without changing its number.
                self.query::<Value>(&[command("EXPIRE", &key, &["100000"])]).await;
            }
            _ => self.write_and_read(step).await,
        }
        Ok(())
    }

    async fn increment(&mut self, key: &str) {
        let (reply, attempts) = self.query::<Value>(&[command("INCR", key, &[])]).await;
        self.expected.add(key, NO_FIELD, reply.is_some(), attempts);
    }

    /// Adds a member to a set or list, or removes one. `is_present` is whether the member should be there afterwards.
    async fn update_member(&mut self, command_name: &str, key: &str, member: String, is_present: bool) {
        let (reply, _) = self.query::<Value>(&[command(command_name, key, &[&member])]).await;
        if reply.is_some() {
            self.expected.members.entry(key.to_owned()).or_default().insert(member, is_present);
        }
    }

    /// Writes one of the client's 20 string keys, and reads the key that is 7 places further on. Runs on every eighth step.
    async fn write_and_read(&mut self, step: u64) {
        let key = |step: u64| format!("value:{}:{}", self.number, step / 8 % 20);
        let (written, read) = (key(step), key(step + 8 * 7));
        let (reply, _) = self.query::<Value>(&[command("SET", &written, &[&step.to_string()])]).await;
        self.expected.set(&written, NO_FIELD, step, reply.is_some());
        let (low, high) =
            self.expected.numbers.get(&(read.clone(), NO_FIELD.to_owned())).copied().unwrap_or_default();
        if let (Some(found), _) = self.query::<Option<u64>>(&[command("GET", &read, &[])]).await {
            self.outcome.stale += u64::from(!(low..=high).contains(&found.unwrap_or_default()));
        }
    }

    /// Increments two counters in one transaction, and checks that they are equal.
    async fn transaction(&mut self) -> anyhow::Result<()> {
        // Two clients share each pair of counters.
        let keys = ["a", "b"].map(|name| format!("{{pair:{}}}:{name}", self.number / 2));
        let [first, second] = &keys;
        let both =
            [redis::cmd("MULTI"), command("INCR", first, &[]), command("INCR", second, &[]), redis::cmd("EXEC")];
        let (reply, attempts) = self.query::<(u64, u64)>(&both).await;
        keys.iter().for_each(|key| self.expected.add(key, NO_FIELD, reply.is_some(), attempts));
        ensure!(
            reply.is_none_or(|(first, second)| first == second),
            "a transaction was partially applied: {reply:?}"
        );
        Ok(())
    }

    /// Reads a number and writes the next one while holding a lock, so that no increment is lost.
    async fn increment_under_lock(&mut self) -> anyhow::Result<()> {
        // Three clients share each lock.
        let group = self.number / 3;
        let (lock, key, owner) = (format!("lock:{group}"), format!("locked:{group}"), self.number.to_string());
        let acquired =
            self.query::<Option<Value>>(&[command("SET", &lock, &[&owner, "NX", "PX", "600000"])]).await;
        let holds_lock = match acquired {
            (Some(Some(_)), _) => true,
            // The first attempt found the lock taken.
            (Some(None), 1) => false,
            // An earlier attempt may have acquired the lock.
            _ => self.query::<Option<String>>(&[command("GET", &lock, &[])]).await.0 == Some(Some(owner.clone())),
        };
        if !holds_lock {
            return Ok(());
        }
        if let (Some(before), _) = self.query::<Option<u64>>(&[command("GET", &key, &[])]).await {
            let next = before.unwrap_or_default() + 1;
            let (reply, _) = self.query::<Value>(&[command("SET", &key, &[&next.to_string()])]).await;
            // Count one attempt, because a retried `SET` writes the same number.
            self.expected.add(&key, NO_FIELD, reply.is_some(), 1);
        }
        let unlock = redis::cmd("EVAL").arg(UNLOCK_SCRIPT).arg(1).arg(&lock).arg(&owner).clone();
        let (released, attempts) = self.query::<u64>(&[unlock]).await;
        ensure!(released != Some(0) || attempts > 1, "{lock} was released by another client");
        Ok(())
    }

    /// Sends the commands as a pipeline, and retries on the next node after an error. Returns the reply to the last command
    /// (`None` if all attempts failed), and the number of attempts.
    async fn query<T: FromRedisValue>(&mut self, commands: &[Cmd]) -> (Option<T>, u32) {
        let started = Instant::now();
        for attempts in 1..=ATTEMPTS_MAX {
            match self.attempt(commands).await {
                Ok(reply) => {
                    self.outcome.requests += 1;
                    self.outcome.latency_max_ms =
                        self.outcome.latency_max_ms.max(started.elapsed().as_secs_f64() * 1e3);
                    return (Some(reply), attempts);
                }
                Err(error) => {
                    self.last_error = Some(format!("{error:#}"));
                    self.connection = None;
                    self.node_index = (self.node_index + 1) % self.addresses.len();
                    tokio::time::sleep(BACKOFF_STEP * attempts).await;
                }
            }
        }
        self.outcome.failed += 1;
        (None, ATTEMPTS_MAX)
    }

    async fn attempt<T: FromRedisValue>(&mut self, commands: &[Cmd]) -> anyhow::Result<T> {
        if self.connection.is_none() {
            self.connection = Some(connect(&self.addresses[self.node_index]).await?);
        }
        let connection = self.connection.as_mut().context("there is no connection")?;
        let mut pipeline = redis::pipe();
        commands.iter().for_each(|command| _ = pipeline.add_command(command.clone()));
        let replies: Vec<Value> = pipeline.query_async(connection).await?;
        Ok(from_redis_value(replies.into_iter().next_back().context("no reply")?)?)
    }
}

fn command(name: &str, key: &str, rest: &[&str]) -> Cmd {
    let mut command = redis::cmd(name);
    command.arg(key).arg(rest);
    command
}
