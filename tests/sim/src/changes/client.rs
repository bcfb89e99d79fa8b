//! Clients that update counters, sets and hashes, and send conditional writes.

use super::{Change, Command, Held, Told, check, value_of};
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long clients compete for the same key with conditional writes before they switch to a new one.
const RACE: Duration = Duration::from_secs(2);
/// Transfers the amount in its argument from the second key to the first, and returns both balances.
const TRANSFER: &[u8] = b"
    local text = function(number) return string.format('%.0f', number) end
    local there = tonumber(redis.call('GET', KEYS[1]) or '0') + tonumber(ARGV[1])
    local here = tonumber(redis.call('GET', KEYS[2]) or '0') - tonumber(ARGV[1])
    redis.call('SET', KEYS[1], text(there))
    redis.call('SET', KEYS[2], text(here))
    return {text(there), text(here)}";
/// Returns the balances of both keys.
const BALANCE: &[u8] = b"return {redis.call('GET', KEYS[1]) or '0', redis.call('GET', KEYS[2]) or '0'}";
/// Exclusive bound on increments. They are random and so large that a sum identifies the increments in it.
const STEP_END: i64 = 1 << 40;

/// One client, with its connections.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
    /// The last known value of each key that is written conditionally.
    known: BTreeMap<Bytes, Bytes>,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        Self {
            rng: stream(shared.scenario.seed, 1000 + number),
            connections: Connections::new(shared),
            shared: shared.clone(),
            known: BTreeMap::new(),
        }
    }

    /// Sends requests until the chaos phase ends.
    pub async fn work(mut self) {
        while self.shared.phase() == Phase::Chaos {
            let members = self.shared.wanted_slots();
            let slot = *pick(&mut self.rng, &members);
            self.step(slot).await;
            let pause = self.shared.scenario.think_max.mul_f64(2.0 * self.rng.random::<f64>());
            tokio::time::sleep(pause).await;
        }
    }

    async fn step(&mut self, slot: usize) {
        let which = self.rng.random_range(0..2);
        let step = self.rng.random_range(-STEP_END..STEP_END);
        let name = |kind: &str, number: u32| Bytes::from(format!("{kind}{number}"));
        let member = name("m", self.rng.random_range(0..4));
        let (key, command) = match self.rng.random_range(0..100) {
            0..15 => (name("counter-", which), Command::Increment(step)),
            15..27 => (name("set-", which), Command::Add(member)),
            27..35 => (name("set-", which), Command::Remove(member)),
            35..43 => (name("hash-", which), Command::SetField(member)),
            43..47 => (name("hash-", which), Command::RemoveField(member)),
            47..53 => (name("hash-", which), Command::IncrementField(name("n", which), step)),
            53..58 => (name("ranking-", which), Command::IncrementScore(member, step)),
            58..60 => (name("ranking-", which), Command::RemoveScore(member)),
            60..65 => (name("queue-", which), Command::Push),
            65..70 => (name("queue-", which), Command::Pop),
            70..82 => self.conditional(),
            82..92 => (name("{transfer}", which), Command::Transfer(step)),
            92..95 => return self.balance(slot, &name("{transfer}", which)).await,
            _ => {
                let kind = *pick(&mut self.rng, &["counter-", "set-", "{transfer}"]);
                let key = name(kind, which);
                let began = trace::now();
                if let Some(held) = self.read(slot, &key).await {
                    check::read(&self.shared, &key, &held, began);
                }
                return;
            }
        };
        self.change(slot, key, command).await;
    }

    /// Chooses a conditional write to the key that the clients currently compete for.
    fn conditional(&mut self) -> (Bytes, Command) {
        let race = trace::now().as_millis() / RACE.as_millis();
        let key = Bytes::from(format!("owned-{race}"));
        let command = match (self.known.get(&key), self.rng.random_range(0..10)) {
            (None, _) | (_, 0) => Command::Create,
            (_, 1) => Command::Overwrite,
            (Some(value), _) => Command::Replace(value.clone()),
        };
        (key, command)
    }

    async fn change(&mut self, slot: usize, key: Bytes, command: Command) {
        let began = trace::now();
        let id = {
            let mut changes = self.shared.changes.lock();
            let change =
                Change { key: key.clone(), command: command.clone(), began, ended: None, told: Told::Unsure };
            changes.push(change);
            changes.len() - 1
        };
        if let Command::Transfer(step) = command {
            return self.transfer(slot, id, step).await;
        }
        let own = value_of(id);
        let conditional = matches!(command, Command::Create | Command::Overwrite | Command::Replace(_));
        let words = self.words(&key, &command, &own);
        let words: Vec<&[u8]> = words.iter().map(|word| &word[..]).collect();
        let told = match self.connections.call(slot, &words).await {
            Some(Reply::Bulk(None)) if conditional => Told::Done(Bytes::from_static(b"0")),
            reply => Told::of(reply),
        };
        let change = {
            let mut changes = self.shared.changes.lock();
            let change = &mut changes[id];
            (change.told, change.ended) = (told.clone(), Some(trace::now()));
            change.clone()
        };
        self.shared.trace.note(b'c', id as u64, format!("{change:?}").as_bytes());
        if !conditional {
            return;
        }
        match told {
            Told::Done(done) if done == "1" => drop(self.known.insert(key, own)),
            // Another client may have written the key, so read it again.
            _ => match self.read(slot, &key).await {
                Some(Held::Value(Some(value))) => drop(self.known.insert(key, value)),
                _ => drop(self.known.remove(&key)),
            },
        }
    }

    /// Runs a script that transfers an amount between two keys.
    async fn transfer(&mut self, slot: usize, id: usize, step: i64) {
        let Change { key, began, .. } = self.shared.changes.lock()[id].clone();
        let other = other_of(&key);
        let step = step.to_string();
        let words: [&[u8]; 6] = [b"EVAL", TRANSFER, b"2", &key, &other, step.as_bytes()];
        let reply = self.connections.call(slot, &words).await;
        let told = match &reply {
            Some(Reply::Array(both)) => both.first().cloned().map_or(Told::Unsure, Told::Done),
            Some(Reply::Error(_)) => Told::of(reply.clone()),
            _ => Told::Unsure,
        };
        let change = {
            let mut changes = self.shared.changes.lock();
            let change = &mut changes[id];
            (change.told, change.ended) = (told, Some(trace::now()));
            change.clone()
        };
        self.shared.trace.note(b't', id as u64, format!("{change:?} {reply:?}").as_bytes());
        if let Some(Reply::Array(both)) = reply {
            check::balance(&self.shared, &key, &both, began);
        }
    }

    /// Reads and checks the balances of both keys of a transfer.
    async fn balance(&mut self, slot: usize, key: &Bytes) {
        let (began, other) = (trace::now(), other_of(key));
        let words: [&[u8]; 5] = [b"EVAL", BALANCE, b"2", key, &other];
        if let Some(Reply::Array(both)) = self.connections.call(slot, &words).await {
            check::balance(&self.shared, key, &both, began);
        }
    }

    fn words(&mut self, key: &Bytes, command: &Command, own: &Bytes) -> Vec<Bytes> {
        let word = Bytes::from_static;
        let number = |number: i64| Bytes::from(number.to_string());
        let mut words = match command {
            Command::Increment(step) if *step < 0 => vec![word(b"DECRBY"), number(-step)],
            Command::Increment(step) => vec![word(b"INCRBY"), number(*step)],
            Command::Add(member) => vec![word(b"SADD"), member.clone()],
            Command::Remove(member) => vec![word(b"SREM"), member.clone()],
            Command::SetField(field) => vec![word(b"HSET"), field.clone(), own.clone()],
            Command::RemoveField(field) => vec![word(b"HDEL"), field.clone()],
            Command::IncrementField(field, step) => vec![word(b"HINCRBY"), field.clone(), number(*step)],
            Command::IncrementScore(member, step) => vec![word(b"ZINCRBY"), number(*step), member.clone()],
            Command::RemoveScore(member) => vec![word(b"ZREM"), member.clone()],
            Command::Push => vec![word(b"LPUSH"), own.clone()],
            Command::Pop => vec![word(b"RPOP")],
            Command::Create if self.rng.random_bool(0.5) => vec![word(b"SETNX"), own.clone()],
            Command::Create => vec![word(b"SET"), own.clone(), word(b"NX")],
            Command::Overwrite => vec![word(b"SET"), own.clone(), word(b"XX")],
            Command::Replace(before) => vec![word(b"SET"), own.clone(), word(b"IFEQ"), before.clone()],
            // Unused: transfers are sent as a script.
            Command::Transfer(_) => vec![word(b"GET")],
        };
        words.insert(1, key.clone());
        words
    }

    async fn read(&mut self, slot: usize, key: &Bytes) -> Option<Held> {
        let words: &[&[u8]] = match key.first() {
            Some(b's') => &[b"SMEMBERS", key],
            Some(b'h') => &[b"HGETALL", key],
            Some(b'r') => &[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"],
            Some(b'q') => &[b"LRANGE", key, b"0", b"-1"],
            _ => &[b"GET", key],
        };
        match (words[0], self.connections.call(slot, words).await?) {
            (b"GET", Reply::Bulk(value)) => Some(Held::Value(value)),
            (b"SMEMBERS", Reply::Array(members)) => Some(Held::Members(members)),
            (b"LRANGE", Reply::Array(items)) => Some(Held::Items(items)),
            (b"HGETALL" | b"ZRANGE", Reply::Array(words)) => {
                let pairs = words.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone()));
                Some(Held::Fields(pairs.collect()))
            }
            _ => None,
        }
    }
}

/// Returns the source key of transfers to `key`.
fn other_of(key: &Bytes) -> Bytes {
    [key, &b"-other"[..]].concat().into()
}

/// Reads every key from all its replicas, once the cluster has settled.
pub async fn read_everything(shared: &Arc<Shared>) {
    let keys: BTreeSet<Bytes> = shared.changes.lock().iter().map(|change| change.key.clone()).collect();
    let slots = shared.wanted_slots();
    let mut client = Client::new(shared, 0);
    let n = shared.wanted.lock().quorums.n.to_string();
    for key in keys {
        if key.starts_with(b"{transfer}") {
            client.balance(slots[0], &key).await;
        }
        let mut held = None;
        for _ in 0..20 {
            let slot = *pick(&mut client.rng, &slots);
            let all: [&[u8]; 5] = [b"ANNULUS", b"CONSISTENCY", n.as_bytes(), n.as_bytes(), b"STRICT"];
            if let Some(Reply::Line(_)) = client.connections.call(slot, &all).await {
                held = client.read(slot, &key).await;
            }
            if held.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        match held {
            Some(held) => drop(shared.held.lock().insert(key, held)),
            None => {
                shared.find("serves-when-healed", format!("{key:?} cannot be read from all replicas"));
                return;
            }
        }
    }
}
