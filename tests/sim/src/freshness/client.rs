//! Simulated clients for the *freshness* check, which verifies that reads are not stale and acknowledged writes are never undone.
//!
//! Each client sends one random command at a time to a random node. Writes are recorded in `Shared::freshness_history`, and reads
//! are checked against that history. A write's ID is its index in the history. `value_of` and `item_of` derive the written data
//! from the ID, so that each read can be traced to a write.
//!
//! Keys that start with `FLUSHED_PREFIX` are in database 1, on which clients also run `FLUSHDB`.

use super::{Command, FLUSHED_PREFIX, Request, check, item_of, parse_number, value_of};
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use crate::updates::Outcome;
use bytes::Bytes;
use futures::FutureExt;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum wait for an interrupted `RENAME` or `LMOVE` between hash slots to complete.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// In scenarios with one faulty node at a time, a client that waits longer than this for a reply is replaced by a new client.
/// Otherwise all clients would soon be waiting for the faulty node.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_millis(250);
/// Each client has its own stream of random numbers. The stream's number is this offset plus the client's number.
const RNG_STREAM_OFFSET: u64 = 2000;
/// The letter that marks the result of a write in the simulation's trace.
const WRITE_RESULT_EVENT: u8 = b'a';

/// One client, with its connections.
pub struct Client {
    /// The state of the simulation: its scenario, its phase and its history.
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
    /// Connections to database 1, on which clients run `FLUSHDB`.
    flushed_database: Connections,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        Self {
            rng: rng_stream(shared.scenario.seed, RNG_STREAM_OFFSET + number),
            connections: Connections::new(shared),
            flushed_database: Connections::new(shared),
            shared: shared.clone(),
        }
    }

    /// Sends requests until the end of the chaos phase, in which faults are injected.
    pub async fn run(mut self) {
        let shared = self.shared.clone();
        let replacement_timeout =
            if shared.scenario.one_fault_at_a_time { REPLACEMENT_TIMEOUT } else { Duration::MAX };
        let mut waiting = Vec::new();
        while shared.phase() == Phase::Chaos {
            let (node, successor) = (self.random_node(), self.new_random_client());
            let mut step = tokio::task::spawn_local(async move {
                self.step(node).await;
                self
            });
            self = match tokio::time::timeout(replacement_timeout, &mut step).await {
                Ok(client) => client.unwrap_or(successor),
                Err(_) => {
                    waiting.push(step);
                    successor
                }
            };
            tokio::time::sleep(shared.scenario.think_time_max.mul_f64(self.rng.random::<f64>())).await;
        }
        futures::future::join_all(waiting).await;
    }

    fn random_node(&mut self) -> usize {
        *pick(&mut self.rng, &self.shared.desired_nodes())
    }

    fn new_random_client(&mut self) -> Self {
        Self::new(&self.shared, self.rng.random::<u32>().into())
    }

    /// Waits for a random time, at most about as long as a write takes. Then returns a new client and the node that it should use.
    fn racer(&mut self) -> impl Future<Output = (Self, usize)> + use<> {
        let scenario = &self.shared.scenario;
        let delay = ((scenario.tick + scenario.commit_time) * 3).mul_f64(self.rng.random::<f64>());
        let racer = (self.new_random_client(), self.random_node());
        tokio::time::sleep(delay).map(|()| racer)
    }

    /// Races the first transaction of a new key with a plain write.
    async fn race_first_transaction(&mut self, node: usize) {
        let key = Bytes::from(format!("raced-{}", self.rng.random::<u32>()));
        self.write(node, key.clone(), Command::Set).await;
        let races = [Command::Increment, Command::Set].map(|command| {
            let key = key.clone();
            self.racer().then(async |(mut racer, node)| racer.write(node, key, command).await)
        });
        futures::future::join_all(races).await;
        self.read_number(node, &key).await;
    }

    /// Races two `MSET` commands that write the same two new keys in one hash slot. The same command has to win for both keys.
    async fn race_msets(&mut self, node: usize) {
        let tag = self.rng.random::<u32>();
        let [a, b] = ["a", "b"].map(|name| format!("{{pair-{tag}}}{name}"));
        let (a, b) = (a.as_bytes(), b.as_bytes());
        let races = [b"1", b"2"].map(|value| {
            self.racer()
                .then(async |(mut racer, node)| racer.connections.call(node, &[b"MSET", a, value, b, value]).await)
        });
        let replies = futures::future::join_all(races).await;
        if replies.iter().all(|reply| matches!(reply, Some(Reply::Simple(_))))
            && let Some(Reply::Array(values)) = self.connections.call(node, &[b"MGET", a, b]).await
            && values.first() != values.last()
        {
            self.shared.report_violation(
                "single-slot-atomicity",
                format!("after two acknowledged MSET, pair-{tag} holds {values:?}"),
            );
        }
    }

    async fn step(&mut self, node: usize) {
        // The races run only in scenarios with one faulty node at a time, in which keys must be linearizable.
        match self.shared.scenario.one_fault_at_a_time.then(|| self.rng.random_range(0..100)) {
            Some(0..4) => return self.race_first_transaction(node).await,
            Some(4..8) => return self.race_msets(node).await,
            _ => {}
        }
        if self.rng.random_bool(0.3) {
            return self.step_in_flushed_database(node).await;
        }
        let index = self.rng.random_range(0..4);
        // `value-*` and `number-*` keys both hold numbers. Only `number-*` keys are incremented, so `value-*` keys never see
        // a transaction.
        let number_key = Bytes::from(format!("{}-{index}", pick(&mut self.rng, &["value", "number"])));
        let list_key = Bytes::from(format!("jobs-{}", index % 2));
        let (key, command) = match self.rng.random_range(0..100) {
            0..25 => (number_key, Command::Set),
            25..32 => (number_key, Command::Delete),
            32..40 => (Bytes::from(format!("number-{index}")), Command::Increment),
            40..70 => {
                self.read_number(node, &number_key).await;
                return;
            }
            70..83 => (list_key, Command::Push),
            83..89 => (list_key, Command::Rename),
            89..94 => (list_key, Command::Move),
            _ => {
                self.read_list(node, &list_key).await;
                return;
            }
        };
        let is_number = matches!(command, Command::Set | Command::Delete | Command::Increment);
        let first_replica =
            self.shared.first_replica(&key).filter(|_| is_number && self.shared.scenario.ring_aware_clients);
        // Test read leases: before and after the write, read from the first replica, which serves reads locally under its lease.
        if let Some(first_replica) = first_replica {
            self.read_number(first_replica, &key).await;
        }
        self.write(node, key.clone(), command).await;
        if let Some(first_replica) = first_replica {
            self.read_number(first_replica, &key).await;
        }
    }

    async fn step_in_flushed_database(&mut self, node: usize) {
        let key = Bytes::from(format!("{FLUSHED_PREFIX}-{}", pick(&mut self.rng, &["0", "1", "2", "jobs"])));
        let command = match (is_list(&key), self.rng.random_range(0..100)) {
            (false, 0..25) => Command::Set,
            (false, 25..60) => Command::Increment,
            (true, 0..40) => Command::Push,
            (true, 40..60) => Command::Rename,
            (_, 60..70) => Command::Flush,
            (false, _) => {
                self.read_number(node, &key).await;
                return;
            }
            (true, _) => {
                self.read_list(node, &key).await;
                return;
            }
        };
        self.write(node, key, command).await;
    }

    /// Sends a command to the database that contains `key`.
    async fn call(&mut self, node: usize, key: &Bytes, arguments: &[&[u8]]) -> Option<Reply> {
        // The `GET`s of a pipeline are read as a group.
        let copies = if arguments[0] == b"GET" { self.rng.random_range(1..=2) } else { 1 };
        let commands = vec![arguments.to_vec(); copies];
        if !key.starts_with(FLUSHED_PREFIX.as_bytes()) {
            return self.connections.pipeline(node, &commands).await?.pop();
        }
        // Send the command only if `SELECT` succeeds. The command then uses the same connection as `SELECT`.
        let Reply::Simple(_) = self.flushed_database.call(node, &[b"SELECT", b"1"]).await? else {
            return None;
        };
        self.flushed_database.pipeline(node, &commands).await?.pop()
    }

    async fn write(&mut self, node: usize, key: Bytes, command: Command) {
        let started = trace::now();
        let id = {
            let requests = &mut self.shared.freshness_history.lock().requests;
            requests.push(Request {
                key: key.clone(),
                command: command.clone(),
                started,
                ended: None,
                outcome: Outcome::Uncertain,
                first_read_at: None,
            });
            requests.len() - 1
        };
        let (value, item, target) = (value_of(id).to_string(), item_of(id), rename_target(&key, id));
        let neighbor = [&key[..], b"-neighbor"].concat();
        let arguments: &[&[u8]] = match command {
            // The keys of an `MSET` are replicated together.
            Command::Set if id % 3 == 0 => &[b"MSET", &key, value.as_bytes(), &neighbor, b"1"],
            Command::Set => &[b"SET", &key, value.as_bytes()],
            Command::Delete => &[b"DEL", &key],
            Command::Increment => &[b"INCR", &key],
            Command::Push => &[b"RPUSH", &key, &item],
            Command::Rename => &[b"RENAME", &key, &target],
            Command::Move => &[b"LMOVE", &key, b"moved", b"LEFT", b"RIGHT"],
            Command::Flush => &[b"FLUSHDB"],
        };
        let outcome = match self.call(node, &key, arguments).await {
            Some(Reply::Error(error)) if error.starts_with("ERR no such key") => Outcome::NotExecuted,
            reply => Outcome::from_reply(reply),
        };
        let request = {
            let request = &mut self.shared.freshness_history.lock().requests[id];
            (request.outcome, request.ended) = (outcome, Some(trace::now()));
            request.clone()
        };
        check::write_latency(&self.shared, node, &request);
        self.shared.trace.record_event(WRITE_RESULT_EVENT, id as u64, format!("{request:?}").as_bytes());
        if let (Command::Increment, Outcome::Acknowledged(reply)) = (&request.command, &request.outcome) {
            // An increment also reads the previous value.
            let before = parse_number(reply).and_then(|reply| reply.checked_sub(1));
            before.into_iter().for_each(|before| check::number_read(&self.shared, &key, before, started));
        }
    }

    async fn read_number(&mut self, node: usize, key: &Bytes) -> Option<()> {
        let started = trace::now();
        let Reply::Bulk(value) = self.call(node, key, &[b"GET", key]).await? else { return None };
        let observed = value.as_ref().map_or(Some(0), parse_number)?;
        check::number_read(&self.shared, key, observed, started);
        Some(())
    }

    async fn read_list(&mut self, node: usize, key: &Bytes) -> Option<Vec<Bytes>> {
        let started = trace::now();
        let Reply::Array(items) = self.call(node, key, &[b"LRANGE", key, b"0", b"-1"]).await? else {
            return None;
        };
        check::queue_read(&self.shared, key, &items, (started, trace::now()));
        Some(items)
    }

    /// Reads a key from all its replicas. Returns `None` if the read fails.
    async fn read_from_all_replicas(&mut self, node: usize, key: &Bytes) -> Option<()> {
        let n = self.shared.desired.lock().quorums.n.to_string();
        let consistency: [&[u8]; 5] = [b"ANNULUS", b"CONSISTENCY", n.as_bytes(), n.as_bytes(), b"STRICT"];
        let Reply::Simple(_) = self.call(node, key, &consistency).await? else { return None };
        if !is_list(key) {
            return self.read_number(node, key).await;
        }
        let items = self.read_list(node, key).await?;
        self.shared.freshness_history.lock().lists.insert(key.clone(), items);
        Some(())
    }
}

/// Returns the name to which the request with this ID renames a list. The new name is in the same database. For even IDs, a hash tag
/// also keeps the list in the same hash slot.
fn rename_target(key: &Bytes, request: usize) -> Bytes {
    let database = if key.starts_with(FLUSHED_PREFIX.as_bytes()) { FLUSHED_PREFIX } else { "" };
    let key = String::from_utf8_lossy(key);
    Bytes::from(if request.is_multiple_of(2) {
        format!("{database}{{{key}}}-{request}")
    } else {
        format!("{database}taken-{request}")
    })
}

fn is_list(key: &Bytes) -> bool {
    let key = String::from_utf8_lossy(key);
    ["jobs", "taken", "moved"].iter().any(|name| key.contains(name))
}

/// Reads every key from all its replicas, once the cluster has settled. Retries while list items are missing, because a crashed node
/// may have interrupted a `RENAME` or `LMOVE` between hash slots.
pub async fn read_all_keys(shared: &Arc<Shared>) {
    let deadline = trace::now() + MOVE_TIMEOUT;
    loop {
        read_once(shared).await;
        if check::find_misplaced_item(&shared.freshness_history.lock()).is_none() || trace::now() > deadline {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn read_once(shared: &Arc<Shared>) {
    let mut keys = BTreeSet::new();
    for (id, request) in shared.freshness_history.lock().requests.iter().enumerate() {
        keys.insert(request.key.clone());
        match request.command {
            Command::Rename => _ = keys.insert(rename_target(&request.key, id)),
            Command::Move => _ = keys.insert(Bytes::from_static(b"moved")),
            _ => {}
        }
    }
    let nodes = shared.desired_nodes();
    let mut client = Client::new(shared, 0);
    for key in keys {
        let mut read = None;
        for _ in 0..20 {
            let node = *pick(&mut client.rng, &nodes);
            read = client.read_from_all_replicas(node, &key).await;
            if read.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        if read.is_none() {
            return shared
                .report_violation("available-after-healing", format!("{key:?} cannot be read from all replicas"));
        }
    }
}
