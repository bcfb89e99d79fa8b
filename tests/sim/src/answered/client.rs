//! Clients that write sequentially through random nodes, and immediately read the result.

use super::{Command, FLUSHED, Request, check, item_of, parse, value_of};
use crate::changes::Told;
use crate::resp::{Connections, Reply};
use crate::scenario::{pick, stream};
use crate::shared::{Phase, Shared};
use crate::trace;
use bytes::Bytes;
use futures::FutureExt;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum wait for interrupted moves between hash slots to complete.
const MOVED_MAX: Duration = Duration::from_secs(30);
/// With one faulty node at a time, a client that waits longer than this is replaced by a new one. Otherwise all clients would
/// soon be waiting for the faulty node.
const REPLACED_AFTER: Duration = Duration::from_millis(250);

/// One client, with its connections.
pub struct Client {
    shared: Arc<Shared>,
    rng: StdRng,
    connections: Connections,
    /// Connections to the database that is flushed.
    elsewhere: Connections,
}

impl Client {
    /// Creates the client with this number.
    #[must_use]
    pub fn new(shared: &Arc<Shared>, number: u64) -> Self {
        Self {
            rng: stream(shared.scenario.seed, 2000 + number),
            connections: Connections::new(shared),
            elsewhere: Connections::new(shared),
            shared: shared.clone(),
        }
    }

    /// Sends requests until the chaos phase ends.
    pub async fn work(mut self) {
        let shared = self.shared.clone();
        let replaced_after = if shared.scenario.one_at_a_time { REPLACED_AFTER } else { Duration::MAX };
        let mut waiting = Vec::new();
        while shared.phase() == Phase::Chaos {
            let (slot, successor) = (self.any_slot(), self.another());
            let mut step = tokio::task::spawn_local(async move {
                self.step(slot).await;
                self
            });
            self = match tokio::time::timeout(replaced_after, &mut step).await {
                Ok(client) => client.unwrap_or(successor),
                Err(_) => {
                    waiting.push(step);
                    successor
                }
            };
            tokio::time::sleep(shared.scenario.think_max.mul_f64(self.rng.random::<f64>())).await;
        }
        futures::future::join_all(waiting).await;
    }

    fn any_slot(&mut self) -> usize {
        *pick(&mut self.rng, &self.shared.wanted_slots())
    }

    fn another(&mut self) -> Self {
        Self::new(&self.shared, self.rng.random::<u32>().into())
    }

    /// Returns a new client and the node that it should use, after a random delay of up to the duration of a write.
    fn racer(&mut self) -> impl Future<Output = (Self, usize)> + use<> {
        let scenario = &self.shared.scenario;
        let delay = ((scenario.tick + scenario.commit_time) * 3).mul_f64(self.rng.random::<f64>());
        let racer = (self.another(), self.any_slot());
        tokio::time::sleep(delay).map(|()| racer)
    }

    /// Races the first transaction of a new key with a plain write.
    async fn race_first_transaction(&mut self, slot: usize) {
        let key = Bytes::from(format!("raced-{}", self.rng.random::<u32>()));
        self.write(slot, key.clone(), Command::Set).await;
        let races = [Command::Increment, Command::Set].map(|command| {
            let key = key.clone();
            self.racer().then(async |(mut racer, slot)| racer.write(slot, key, command).await)
        });
        futures::future::join_all(races).await;
        self.read_number(slot, &key).await;
    }

    /// Races two `MSET` of two new keys in one hash slot. The same command has to win for both keys.
    async fn race_msets(&mut self, slot: usize) {
        let tag = self.rng.random::<u32>();
        let [a, b] = ["a", "b"].map(|name| format!("{{pair-{tag}}}{name}"));
        let (a, b) = (a.as_bytes(), b.as_bytes());
        let races = [b"1", b"2"].map(|value| {
            self.racer()
                .then(async |(mut racer, slot)| racer.connections.call(slot, &[b"MSET", a, value, b, value]).await)
        });
        let replies = futures::future::join_all(races).await;
        if replies.iter().all(|reply| matches!(reply, Some(Reply::Line(_))))
            && let Some(Reply::Array(values)) = self.connections.call(slot, &[b"MGET", a, b]).await
            && values.first() != values.last()
        {
            self.shared.find("one-step", format!("after two acknowledged MSET, pair-{tag} holds {values:?}"));
        }
    }

    async fn step(&mut self, slot: usize) {
        match self.shared.scenario.one_at_a_time.then(|| self.rng.random_range(0..100)) {
            Some(0..4) => return self.race_first_transaction(slot).await,
            Some(4..8) => return self.race_msets(slot).await,
            _ => {}
        }
        if self.rng.random_bool(0.3) {
            return self.step_elsewhere(slot).await;
        }
        let which = self.rng.random_range(0..4);
        // No transaction ever writes a `value` key.
        let number = Bytes::from(format!("{}-{which}", pick(&mut self.rng, &["value", "number"])));
        let queue = Bytes::from(format!("jobs-{}", which % 2));
        let (key, command) = match self.rng.random_range(0..100) {
            0..25 => (number, Command::Set),
            25..32 => (number, Command::Delete),
            32..40 => (Bytes::from(format!("number-{which}")), Command::Increment),
            40..70 => {
                self.read_number(slot, &number).await;
                return;
            }
            70..83 => (queue, Command::Push),
            83..89 => (queue, Command::Rename),
            89..94 => (queue, Command::Move),
            _ => {
                self.read_list(slot, &queue).await;
                return;
            }
        };
        let is_number = matches!(command, Command::Set | Command::Delete | Command::Increment);
        let first = self.shared.first_holder(&key).filter(|_| is_number && self.shared.scenario.knows_ring);
        // The first replica serves reads locally if it has a read lease, while other nodes coordinate writes.
        if let Some(first) = first {
            self.read_number(first, &key).await;
        }
        self.write(slot, key.clone(), command).await;
        if let Some(first) = first {
            self.read_number(first, &key).await;
        }
    }

    async fn step_elsewhere(&mut self, slot: usize) {
        let key = Bytes::from(format!("{FLUSHED}-{}", pick(&mut self.rng, &["0", "1", "2", "jobs"])));
        let command = match (is_list(&key), self.rng.random_range(0..100)) {
            (false, 0..25) => Command::Set,
            (false, 25..60) => Command::Increment,
            (true, 0..40) => Command::Push,
            (true, 40..60) => Command::Rename,
            (_, 60..70) => Command::Flush,
            (false, _) => {
                self.read_number(slot, &key).await;
                return;
            }
            (true, _) => {
                self.read_list(slot, &key).await;
                return;
            }
        };
        self.write(slot, key, command).await;
    }

    /// Sends a command to the database that contains `key`.
    async fn call(&mut self, slot: usize, key: &Bytes, words: &[&[u8]]) -> Option<Reply> {
        if !key.starts_with(FLUSHED.as_bytes()) {
            return self.connections.call(slot, words).await;
        }
        // If `SELECT` succeeds, the next call reuses its connection. Otherwise the command is not sent.
        let Reply::Line(_) = self.elsewhere.call(slot, &[b"SELECT", b"1"]).await? else {
            return None;
        };
        self.elsewhere.call(slot, words).await
    }

    async fn write(&mut self, slot: usize, key: Bytes, command: Command) {
        let began = trace::now();
        let id = {
            let requests = &mut self.shared.answered.lock().requests;
            requests.push(Request {
                key: key.clone(),
                command: command.clone(),
                began,
                ended: None,
                told: Told::Unsure,
                shown: None,
            });
            requests.len() - 1
        };
        let (value, item, taken) = (value_of(id).to_string(), item_of(id), taken_by(&key, id));
        let words: &[&[u8]] = match command {
            Command::Set => &[b"SET", &key, value.as_bytes()],
            Command::Delete => &[b"DEL", &key],
            Command::Increment => &[b"INCR", &key],
            Command::Push => &[b"RPUSH", &key, &item],
            Command::Rename => &[b"RENAME", &key, &taken],
            Command::Move => &[b"LMOVE", &key, b"moved", b"LEFT", b"RIGHT"],
            Command::Flush => &[b"FLUSHDB"],
        };
        let told = match self.call(slot, &key, words).await {
            Some(Reply::Error(error)) if error.starts_with("ERR no such key") => Told::NotDone,
            reply => Told::of(reply),
        };
        let request = {
            let request = &mut self.shared.answered.lock().requests[id];
            (request.told, request.ended) = (told, Some(trace::now()));
            request.clone()
        };
        check::in_time(&self.shared, slot, &request);
        self.shared.trace.note(b'a', id as u64, format!("{request:?}").as_bytes());
        if let (Command::Increment, Told::Done(answer)) = (&request.command, &request.told) {
            // An increment also reads the previous value.
            let before = parse(answer).and_then(|answer| answer.checked_sub(1));
            before.into_iter().for_each(|before| check::number(&self.shared, &key, before, began));
        }
    }

    async fn read_number(&mut self, slot: usize, key: &Bytes) -> Option<()> {
        let began = trace::now();
        let Reply::Bulk(value) = self.call(slot, key, &[b"GET", key]).await? else { return None };
        let shown = value.as_ref().map_or(Some(0), parse)?;
        check::number(&self.shared, key, shown, began);
        Some(())
    }

    async fn read_list(&mut self, slot: usize, key: &Bytes) -> Option<Vec<Bytes>> {
        let began = trace::now();
        let Reply::Array(items) = self.call(slot, key, &[b"LRANGE", key, b"0", b"-1"]).await? else {
            return None;
        };
        check::queue(&self.shared, key, &items, (began, trace::now()));
        Some(items)
    }

    /// Reads a key from all its replicas.
    async fn read_fully(&mut self, slot: usize, key: &Bytes) -> Option<()> {
        let n = self.shared.wanted.lock().quorums.n.to_string();
        let all: [&[u8]; 5] = [b"ANNULUS", b"CONSISTENCY", n.as_bytes(), n.as_bytes(), b"STRICT"];
        let Reply::Line(_) = self.call(slot, key, &all).await? else { return None };
        if !is_list(key) {
            return self.read_number(slot, key).await;
        }
        let items = self.read_list(slot, key).await?;
        self.shared.answered.lock().lists.insert(key.clone(), items);
        Some(())
    }
}

/// Returns the name to which a request renames a list. It is in the same database and, for every other request, in the same hash
/// slot.
fn taken_by(key: &Bytes, request: usize) -> Bytes {
    let database = if key.starts_with(FLUSHED.as_bytes()) { FLUSHED } else { "" };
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

/// Reads every key from all its replicas, once the cluster has settled. Retries while items are missing, because a crashed node
/// may have left them in transit to another hash slot.
pub async fn read_everything(shared: &Arc<Shared>) {
    let until = trace::now() + MOVED_MAX;
    loop {
        read_once(shared).await;
        if check::misplaced_item(&shared.answered.lock()).is_none() || trace::now() > until {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn read_once(shared: &Arc<Shared>) {
    let mut keys = BTreeSet::new();
    for (number, request) in shared.answered.lock().requests.iter().enumerate() {
        keys.insert(request.key.clone());
        match request.command {
            Command::Rename => _ = keys.insert(taken_by(&request.key, number)),
            Command::Move => _ = keys.insert(Bytes::from_static(b"moved")),
            _ => {}
        }
    }
    let slots = shared.wanted_slots();
    let mut client = Client::new(shared, 0);
    for key in keys {
        let mut read = None;
        for _ in 0..20 {
            let slot = *pick(&mut client.rng, &slots);
            read = client.read_fully(slot, &key).await;
            if read.is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        if read.is_none() {
            return shared.find("serves-when-healed", format!("{key:?} cannot be read from all replicas"));
        }
    }
}
