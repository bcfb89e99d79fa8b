//! Benchmark clients for atomic operations: locks, transactions and read-modify-write commands. `Mix` selects the operation.

use super::resp::wait_command;
use super::{Connections, Mix, Phase, RequestGenerator, Shared, Stats, WriteCommand};
use crate::keys::KeySpace;
use crate::systems::{RespTarget, WaitMode};
use redis::{Connection, Pipeline, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use tokio::task::JoinHandle;

/// The usual script for releasing a lock: it deletes the key only if the client still holds the lock.
const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
/// Expiry of locks and other temporary keys.
const LOCK_TTL_MS: usize = 2000;

/// Numbers the clients of all measurements, so that a client never finds an unexpired lock from an earlier measurement.
static NEXT_CLIENT_ID: AtomicUsize = AtomicUsize::new(0);

/// Connects all clients and starts them.
pub(super) fn start(
    shared: &Arc<Shared>,
    target: &RespTarget,
    clients: usize,
) -> anyhow::Result<Vec<JoinHandle<anyhow::Result<()>>>> {
    let connections =
        (0..clients).map(|client| Connections::open(target, client)).collect::<anyhow::Result<Vec<_>>>()?;
    let start = |(client, connections)| {
        let generator = RequestGenerator::new(shared.keys.clone(), shared.workload, client, Some(target));
        let (shared, target) = (shared.clone(), target.clone());
        let client_id = NEXT_CLIENT_ID.fetch_add(1, Ordering::Relaxed);
        tokio::task::spawn_blocking(move || run_client(&shared, &target, client_id, generator, connections))
    };
    Ok(connections.into_iter().enumerate().map(start).collect())
}

/// Sends one operation at a time until the measurement stops. Operations that complete during the warm-up are not recorded.
fn run_client(
    shared: &Shared,
    target: &RespTarget,
    client_id: usize,
    mut generator: RequestGenerator,
    mut connections: Connections,
) -> anyhow::Result<()> {
    let (mut stats, mut key_numbers) = (Stats::new()?, Vec::new());
    for number in 0_u64.. {
        // The generator chooses the keys for a whole pipeline. Only the first key is used.
        generator.next_batch(&mut key_numbers);
        let connection = connections.for_key(key_numbers[0]);
        // A unique key in the same hash slot as the chosen key.
        let unique_key = format!("{{{}}}:{client_id}:{number}", KeySpace::key(key_numbers[0]));
        let sent_at = Instant::now();
        let result = match shared.workload.mix {
            Mix::WriteCommand(command) => {
                let shared_key = KeySpace::key(key_numbers[0]);
                send_and_wait(
                    connection,
                    build_command(command, &shared_key, &unique_key, number),
                    target.wait,
                    |_| true,
                )
            }
            mix => run_lock_or_multi(connection, mix, &unique_key, target.wait),
        };
        match shared.window.complete_request() {
            Phase::Measuring => stats.record(/* operations */ 1, sent_at, result),
            Phase::Stopped => break,
            Phase::WarmingUp => {}
        }
    }
    shared.client_stats.lock().push(stats);
    Ok(())
}

/// Builds a write command. `SET` and `SET NX` use `unique_key`, so that `NX` succeeds. The other commands use `shared_key` or a key
/// derived from it, so several clients write the same keys. `number` is the sequence number of the operation.
fn build_command(command: WriteCommand, shared_key: &str, unique_key: &str, number: u64) -> Pipeline {
    let mut pipe = redis::pipe();
    // Keep the hashes, sets and sorted sets small.
    let element = number % 100;
    match command {
        WriteCommand::Set => pipe.cmd("SET").arg(unique_key).arg("1").arg("PX").arg(LOCK_TTL_MS),
        WriteCommand::SetNx => pipe.cmd("SET").arg(unique_key).arg("1").arg("NX").arg("PX").arg(LOCK_TTL_MS),
        WriteCommand::Incr => pipe.cmd("INCR").arg(counter_beside(shared_key)),
        WriteCommand::Expire => pipe.cmd("EXPIRE").arg(shared_key).arg(1_000_000 + number),
        WriteCommand::Hset => pipe.cmd("HSET").arg(format!("{{{shared_key}}}:hash")).arg(element).arg(number),
        WriteCommand::Sadd => pipe.cmd("SADD").arg(format!("{{{shared_key}}}:set")).arg(element),
        WriteCommand::Zadd => pipe.cmd("ZADD").arg(format!("{{{shared_key}}}:ranking")).arg(number).arg(element),
        WriteCommand::Lpush => pipe.cmd("LPUSH").arg(format!("{{{shared_key}}}:list")).arg(number),
    };
    pipe
}

/// Returns the key that `INCR` uses in the hash slot of `key`.
pub fn counter_beside(key: &str) -> String {
    format!("{{{key}}}:number")
}

/// Runs a transaction for `Mix::Multi`. Otherwise acquires a lock, and also releases it for `Mix::LockAndRelease`.
fn run_lock_or_multi(connection: &mut Connection, mix: Mix, key: &str, wait: WaitMode) -> Result<(), String> {
    let mut pipe = redis::pipe();
    if mix == Mix::Multi {
        pipe.cmd("MULTI").cmd("SET").arg(key).arg("1").arg("PX").arg(LOCK_TTL_MS);
        pipe.cmd("INCR").arg(key).cmd("EXEC");
        return send_and_wait(connection, pipe, wait, is_success);
    }
    pipe.cmd("SET").arg(key).arg("token").arg("NX").arg("PX").arg(LOCK_TTL_MS);
    send_and_wait(connection, pipe, wait, is_success)?;
    if mix == Mix::LockAndRelease {
        let mut pipe = redis::pipe();
        pipe.cmd("EVAL").arg(RELEASE_SCRIPT).arg(1).arg(key).arg("token");
        send_and_wait(connection, pipe, wait, is_success)?;
    }
    Ok(())
}

/// Whether a reply reports success, that is, it is neither nil nor 0.
fn is_success(reply: &Value) -> bool {
    !matches!(reply, Value::Nil | Value::Int(0))
}

/// Sends a pipeline, and a Redis `WAIT` if `wait` requires one. Fails if `is_expected` rejects a reply.
fn send_and_wait(
    connection: &mut Connection,
    mut commands: Pipeline,
    wait: WaitMode,
    is_expected: fn(&Value) -> bool,
) -> Result<(), String> {
    if wait == WaitMode::Pipelined {
        commands.add_command(wait_command());
    }
    query(connection, &commands, is_expected)?;
    if wait == WaitMode::AfterReply {
        query(connection, redis::pipe().add_command(wait_command()), is_success)?;
    }
    Ok(())
}

fn query(connection: &mut Connection, commands: &Pipeline, is_expected: fn(&Value) -> bool) -> Result<(), String> {
    let replies: Vec<Value> = commands.query(connection).map_err(|error| error.to_string())?;
    match replies.iter().find(|reply| !is_expected(reply)) {
        Some(reply) => Err(format!("unexpected reply {reply:?}")),
        None => Ok(()),
    }
}
