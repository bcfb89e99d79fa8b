//! Simulated clients that update counters and collections, transfer amounts between keys, and send conditional writes.
//!
//! `Shared` is the state of the whole simulation. Each write is recorded in `Shared::updates`. The `check` module verifies the
//! clients' reads against that record. A key's prefix, such as `set-`, determines its type.

use super::{Command, Contents, Outcome, Update, check, value_of};
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, rng_stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long clients compete for the same key with conditional writes before they switch to a new one.
const CONTENDED_KEY_LIFETIME: Duration = Duration::from_secs(2);
/// Transfers the amount `ARGV[1]` from the second key to the first, and returns both balances.
const TRANSFER_SCRIPT: &[u8] = b"
    local text = function(number) return string.format('%.0f', number) end
    local there = tonumber(redis.call('GET', KEYS[1]) or '0') + tonumber(ARGV[1])
    local here = tonumber(redis.call('GET', KEYS[2]) or '0') - tonumber(ARGV[1])
    redis.call('SET', KEYS[1], text(there))
    redis.call('SET', KEYS[2], text(here))
    return {text(there), text(here)}";
/// Returns the balances of both keys.
const BALANCE_SCRIPT: &[u8] = b"return {redis.call('GET', KEYS[1]) or '0', redis.call('GET', KEYS[2]) or '0'}";
/// Exclusive bound on increments. Increments are random and so large that a counter's value reveals which of them were applied.
const AMOUNT_LIMIT: i64 = 1 << 40;
/// The ID of the first client's random number stream. Each client has its own stream.
const FIRST_RNG_STREAM: u64 = 1000;
/// Types of the events in the simulation's trace.
const COMMAND_EVENT: u8 = b'c';
const TRANSFER_EVENT: u8 = b't';

/// One client, with its connections.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
    /// The last known value of each key that is written conditionally.
    last_values: BTreeMap<Bytes, Bytes>,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        Self {
            rng: rng_stream(shared.scenario.seed, FIRST_RNG_STREAM + number),
            connections: Connections::new(shared),
            shared: shared.clone(),
            last_values: BTreeMap::new(),
        }
    }

    /// Sends requests until the end of the chaos phase, in which faults are injected.
    pub async fn run(mut self) {
        while self.shared.phase() == Phase::Chaos {
            let nodes = self.shared.desired_nodes();
            let node = *pick(&mut self.rng, &nodes);
            self.send_random_command(node).await;
            let think_time = self.shared.scenario.think_time_max.mul_f64(2.0 * self.rng.random::<f64>());
            tokio::time::sleep(think_time).await;
        }
    }

    async fn send_random_command(&mut self, node: usize) {
        let index = self.rng.random_range(0..2);
        let amount = self.rng.random_range(-AMOUNT_LIMIT..AMOUNT_LIMIT);
        let name = |kind: &str, number: u32| Bytes::from(format!("{kind}{number}"));
        // One member is so long that nodes exchange patches and summaries instead of the objects that contain it.
        let member = match self.rng.random_range(0..4_u32) {
            0 => name(&"m".repeat(300), 0),
            number => name("m", number),
        };
        let (key, command) = match self.rng.random_range(0..100) {
            0..15 => (name("counter-", index), Command::Increment(amount)),
            15..27 => (name("set-", index), Command::Add(member)),
            27..35 => (name("set-", index), Command::Remove(member)),
            35..43 => (name("hash-", index), Command::SetField(member)),
            43..47 => (name("hash-", index), Command::RemoveField(member)),
            47..53 => (name("hash-", index), Command::IncrementField(name("n", index), amount)),
            53..58 => (name("ranking-", index), Command::IncrementScore(member, amount)),
            58..60 => (name("ranking-", index), Command::RemoveScore(member)),
            60..65 => (name("queue-", index), Command::Push),
            65..70 => (name("queue-", index), Command::Pop),
            70..82 => self.choose_conditional_write(),
            82..92 => (name("{transfer}", index), Command::Transfer(amount)),
            92..95 => return self.check_balances(node, &name("{transfer}", index)).await,
            _ => {
                let kind = *pick(&mut self.rng, &["counter-", "set-", "{transfer}"]);
                let key = name(kind, index);
                let started = trace::now();
                if let Some(contents) = self.read(node, &key).await {
                    check::read(&self.shared, &key, &contents, started);
                }
                return;
            }
        };
        self.send_update(node, key, command).await;
    }

    /// Chooses a conditional write to the key that the clients currently compete for.
    fn choose_conditional_write(&mut self) -> (Bytes, Command) {
        let generation = trace::now().as_millis() / CONTENDED_KEY_LIFETIME.as_millis();
        let key = Bytes::from(format!("owned-{generation}"));
        let command = match (self.last_values.get(&key), self.rng.random_range(0..10)) {
            (None, _) | (_, 0) => Command::Create,
            (_, 1) => Command::Overwrite,
            (Some(value), _) => Command::Replace(value.clone()),
        };
        (key, command)
    }

    async fn send_update(&mut self, node: usize, key: Bytes, command: Command) {
        let started = trace::now();
        let id = {
            let mut updates = self.shared.updates.lock();
            let update = Update {
                key: key.clone(),
                command: command.clone(),
                started,
                ended: None,
                outcome: Outcome::Uncertain,
            };
            updates.push(update);
            updates.len() - 1
        };
        if let Command::Transfer(amount) = command {
            return self.transfer(node, id, amount).await;
        }
        let unique_value = value_of(id);
        let is_conditional = matches!(command, Command::Create | Command::Overwrite | Command::Replace(_));
        let arguments = self.encode(&key, &command, &unique_value);
        let arguments: Vec<&[u8]> = arguments.iter().map(|argument| &argument[..]).collect();
        // Record a conditional write as 1 if its condition held, and as 0 otherwise. `from_reply` already converts `OK` to 1.
        let outcome = match self.connections.call(node, &arguments).await {
            Some(Reply::Bulk(None)) if is_conditional => Outcome::Acknowledged(Bytes::from_static(b"0")),
            reply => Outcome::from_reply(reply),
        };
        let update = {
            let mut updates = self.shared.updates.lock();
            let update = &mut updates[id];
            (update.outcome, update.ended) = (outcome.clone(), Some(trace::now()));
            update.clone()
        };
        self.shared.trace.record_event(COMMAND_EVENT, id as u64, format!("{update:?}").as_bytes());
        if !is_conditional {
            return;
        }
        match outcome {
            Outcome::Acknowledged(reply) if reply == "1" => drop(self.last_values.insert(key, unique_value)),
            // Another client may have written the key, so read it again.
            _ => match self.read(node, &key).await {
                Some(Contents::Value(Some(value))) => drop(self.last_values.insert(key, value)),
                _ => drop(self.last_values.remove(&key)),
            },
        }
    }

    /// Runs a script that transfers an amount between two keys. `id` is the index of the command in `updates`.
    async fn transfer(&mut self, node: usize, id: usize, amount: i64) {
        let Update { key, started, .. } = self.shared.updates.lock()[id].clone();
        let source_key = source_key_of(&key);
        let amount = amount.to_string();
        let arguments: [&[u8]; 6] = [b"EVAL", TRANSFER_SCRIPT, b"2", &key, &source_key, amount.as_bytes()];
        let reply = self.connections.call(node, &arguments).await;
        let outcome = match &reply {
            Some(Reply::Array(balances)) => {
                balances.first().cloned().map_or(Outcome::Uncertain, Outcome::Acknowledged)
            }
            Some(Reply::Error(_)) => Outcome::from_reply(reply.clone()),
            _ => Outcome::Uncertain,
        };
        let update = {
            let mut updates = self.shared.updates.lock();
            let update = &mut updates[id];
            (update.outcome, update.ended) = (outcome, Some(trace::now()));
            update.clone()
        };
        self.shared.trace.record_event(TRANSFER_EVENT, id as u64, format!("{update:?} {reply:?}").as_bytes());
        if let Some(Reply::Array(balances)) = reply {
            check::balance(&self.shared, &key, &balances, started);
        }
    }

    /// Reads and checks the balances of `key` and of the source key of its transfers.
    async fn check_balances(&mut self, node: usize, key: &Bytes) {
        let (started, source_key) = (trace::now(), source_key_of(key));
        let arguments: [&[u8]; 5] = [b"EVAL", BALANCE_SCRIPT, b"2", key, &source_key];
        if let Some(Reply::Array(balances)) = self.connections.call(node, &arguments).await {
            check::balance(&self.shared, key, &balances, started);
        }
    }

    fn encode(&mut self, key: &Bytes, command: &Command, unique_value: &Bytes) -> Vec<Bytes> {
        let argument = Bytes::from_static;
        let number = |number: i64| Bytes::from(number.to_string());
        let mut arguments = match command {
            Command::Increment(amount) if *amount < 0 => vec![argument(b"DECRBY"), number(-amount)],
            Command::Increment(amount) => vec![argument(b"INCRBY"), number(*amount)],
            Command::Add(member) => vec![argument(b"SADD"), member.clone()],
            Command::Remove(member) => vec![argument(b"SREM"), member.clone()],
            Command::SetField(field) => vec![argument(b"HSET"), field.clone(), unique_value.clone()],
            Command::RemoveField(field) => vec![argument(b"HDEL"), field.clone()],
            Command::IncrementField(field, amount) => vec![argument(b"HINCRBY"), field.clone(), number(*amount)],
            Command::IncrementScore(member, amount) => vec![argument(b"ZINCRBY"), number(*amount), member.clone()],
            Command::RemoveScore(member) => vec![argument(b"ZREM"), member.clone()],
            Command::Push => vec![argument(b"LPUSH"), unique_value.clone()],
            Command::Pop => vec![argument(b"RPOP")],
            Command::Create if self.rng.random_bool(0.5) => vec![argument(b"SETNX"), unique_value.clone()],
            Command::Create => vec![argument(b"SET"), unique_value.clone(), argument(b"NX")],
            Command::Overwrite => vec![argument(b"SET"), unique_value.clone(), argument(b"XX")],
            Command::Replace(expected) => {
                vec![argument(b"SET"), unique_value.clone(), argument(b"IFEQ"), expected.clone()]
            }
            // Unused: transfers are sent as a script.
            Command::Transfer(_) => vec![argument(b"GET")],
        };
        arguments.insert(1, key.clone());
        arguments
    }

    async fn read(&mut self, node: usize, key: &Bytes) -> Option<Contents> {
        // The first letter of the key gives its type: `set-`, `hash-`, `ranking-` or `queue-`. All other keys are strings.
        let arguments: &[&[u8]] = match key.first() {
            Some(b's') => &[b"SMEMBERS", key],
            Some(b'h') => &[b"HGETALL", key],
            Some(b'r') => &[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"],
            Some(b'q') => &[b"LRANGE", key, b"0", b"-1"],
            _ => &[b"GET", key],
        };
        match (arguments[0], self.connections.call(node, arguments).await?) {
            (b"GET", Reply::Bulk(value)) => Some(Contents::Value(value)),
            (b"SMEMBERS", Reply::Array(members)) => Some(Contents::Members(members)),
            (b"LRANGE", Reply::Array(items)) => Some(Contents::Items(items)),
            (b"HGETALL" | b"ZRANGE", Reply::Array(items)) => {
                let pairs = items.as_chunks().0.iter().map(|[field, value]| (field.clone(), value.clone()));
                Some(Contents::Fields(pairs.collect()))
            }
            _ => None,
        }
    }
}

/// Returns the source key of transfers to `key`.
fn source_key_of(key: &Bytes) -> Bytes {
    [key, &b"-other"[..]].concat().into()
}

/// Reads every key from all its replicas into `final_contents`. Call it after all faults have ended and the cluster has settled.
pub async fn read_all_keys(shared: &Arc<Shared>) {
    let keys: BTreeSet<Bytes> = shared.updates.lock().iter().map(|update| update.key.clone()).collect();
    let nodes = shared.desired_nodes();
    let client_number = 0;
    let mut client = Client::new(shared, client_number);
    let n = shared.desired.lock().quorums.n.to_string();
    for key in keys {
        if key.starts_with(b"{transfer}") {
            client.check_balances(nodes[0], &key).await;
        }
        let mut contents = None;
        for _ in 0..20 {
            let node = *pick(&mut client.rng, &nodes);
            let consistency: [&[u8]; 5] = [b"ANNULUS", b"CONSISTENCY", n.as_bytes(), n.as_bytes(), b"STRICT"];
            if let Some(Reply::Simple(_)) = client.connections.call(node, &consistency).await {
                contents = client.read(node, &key).await;
            }
            if contents.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        match contents {
            Some(contents) => drop(shared.final_contents.lock().insert(key, contents)),
            None => {
                shared.report_violation(
                    "available-after-healing",
                    format!("{key:?} cannot be read from all replicas"),
                );
                return;
            }
        }
    }
}
