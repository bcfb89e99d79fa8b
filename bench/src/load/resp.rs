//! Benchmark clients that send `GET` and `SET` over the Redis protocol. Each client runs on its own thread.
//!
//! Keys are identified by number, and `KeySpace::key` returns a key's name. The target's `WaitMode` says whether writes are followed
//! by a `WAIT` for replication, and whether the `WAIT` is pipelined with the write or sent after the write's reply.

use super::{Connections, Phase, RequestGenerator, Shared, Stats};
use crate::keys::KeySpace;
use crate::systems::{RespTarget, WaitMode};
use anyhow::bail;
use redis::{Cmd, Connection, ConnectionLike, Value};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinHandle;

/// Number of writes per pipeline while loading the keys.
const FILL_BATCH: usize = 128;

/// Connects all clients and starts them.
pub(super) fn start(
    shared: &Arc<Shared>,
    target: &RespTarget,
    clients: usize,
) -> anyhow::Result<Vec<JoinHandle<anyhow::Result<()>>>> {
    let connections: Vec<Connections> =
        (0..clients).map(|client| Connections::open(target, client)).collect::<anyhow::Result<_>>()?;
    let spawn_client = |(client, connection)| {
        let generator = RequestGenerator::new(shared.keys.clone(), shared.workload, client, Some(target));
        let (shared, target) = (shared.clone(), target.clone());
        tokio::task::spawn_blocking(move || run_client(&shared, &target, generator, connection))
    };
    Ok(connections.into_iter().enumerate().map(spawn_client).collect())
}

fn run_client(
    shared: &Shared,
    target: &RespTarget,
    mut generator: RequestGenerator,
    mut connections: Connections,
) -> anyhow::Result<()> {
    let mut stats = Stats::new()?;
    let mut batch = Vec::new();
    let mut request = Request::default();
    let batch_operations = shared.workload.pipeline_depth as u64;
    loop {
        generator.next_batch(&mut batch);
        request.clear();
        let is_write = generator.next_is_write();
        for &key in &batch {
            if is_write { request.append_set(key, generator.value()) } else { request.append_get(key) }
        }
        // A batch of several writes always pipelines its `WAIT`, even if the target's mode is `AfterReply`.
        let wait =
            if batch.len() > 1 && target.wait == WaitMode::AfterReply { WaitMode::Pipelined } else { target.wait };
        if is_write && wait == WaitMode::Pipelined {
            request.append_wait();
        }
        let (connection, sent_at) = (connections.for_key(batch[0]), Instant::now());
        let mut result = request.send(connection, shared.keys.value_bytes());
        if is_write && wait == WaitMode::AfterReply && result.is_ok() {
            result = wait_for_replication(connection);
        }
        match shared.window.complete_request() {
            Phase::Measuring => stats.record(batch_operations, sent_at, result),
            Phase::Stopped => break,
            Phase::WarmingUp => {}
        }
    }
    shared.client_stats.lock().push(stats);
    Ok(())
}

/// Writes every key once, node by node.
pub(super) fn fill(keys: &KeySpace, target: &RespTarget) -> anyhow::Result<()> {
    let mut connections = Connections::open(target, 0)?;
    let mut keys_by_node: Vec<Vec<u32>> = vec![Vec::new(); target.addresses.len().max(1)];
    for key in 0..keys.count() as u32 {
        let node = target.node_by_key.get(key as usize).copied().unwrap_or(0);
        keys_by_node[usize::from(node)].push(key);
    }
    let mut request = Request::default();
    for batch in keys_by_node.iter().flat_map(|keys| keys.chunks(FILL_BATCH)) {
        request.clear();
        batch.iter().for_each(|&key| request.append_set(key, keys.value(u64::from(key))));
        if target.wait != WaitMode::No {
            request.append_wait();
        }
        if let Err(error) = request.send(connections.for_key(batch[0]), keys.value_bytes()) {
            bail!("filling: {error}");
        }
    }
    Ok(())
}

/// Returns a `WAIT` for one replica, with a timeout of five seconds.
pub fn wait_command() -> Cmd {
    let mut command = redis::cmd("WAIT");
    command.arg(1).arg(5000);
    command
}

fn wait_for_replication(connection: &mut Connection) -> Result<(), String> {
    match connection.req_command(&wait_command()) {
        Ok(Value::Int(1..)) => Ok(()),
        Ok(reply) => Err(format!("unexpected reply {reply:?}")),
        Err(error) => Err(error.to_string()),
    }
}

/// A pipeline of encoded commands, and the expected replies.
#[derive(Default)]
struct Request {
    packed: Vec<u8>,
    expected: Vec<Expected>,
}

#[derive(Clone, Copy)]
enum Expected {
    /// The reply to `SET`.
    Okay,
    /// The reply to `GET`.
    Value,
    /// The reply to `WAIT`: at least one replica has the writes.
    Replicated,
}

impl Request {
    fn clear(&mut self) {
        self.packed.clear();
        self.expected.clear();
    }

    fn append_set(&mut self, key: u32, value: &[u8]) {
        Cmd::set(KeySpace::key(key), value).write_packed_command(&mut self.packed);
        self.expected.push(Expected::Okay);
    }

    fn append_get(&mut self, key: u32) {
        Cmd::get(KeySpace::key(key)).write_packed_command(&mut self.packed);
        self.expected.push(Expected::Value);
    }

    /// Appends a `WAIT` for the preceding writes.
    fn append_wait(&mut self) {
        wait_command().write_packed_command(&mut self.packed);
        self.expected.push(Expected::Replicated);
    }

    /// Sends the pipeline in one round trip. Fails on any unexpected reply.
    fn send(&self, connection: &mut Connection, value_bytes: usize) -> Result<(), String> {
        let replies_to_skip = 0;
        let replies = connection.req_packed_commands(&self.packed, replies_to_skip, self.expected.len());
        let replies = replies.map_err(|error| error.to_string())?;
        if replies.len() != self.expected.len() {
            return Err(format!("{} replies to {} commands", replies.len(), self.expected.len()));
        }
        for (reply, expected) in replies.iter().zip(&self.expected) {
            match (expected, reply) {
                (Expected::Okay, Value::Okay) => {}
                (Expected::Value, Value::BulkString(value)) if value.len() == value_bytes => {}
                (Expected::Replicated, Value::Int(1..)) => {}
                _ => return Err(format!("unexpected reply {reply:.100?}")),
            }
        }
        Ok(())
    }
}
