//! `WATCH` and `EXEC`.
//!
//! An `EXEC` is one transaction, unless [`CrossSlotTransactions`] says otherwise. It fails if it exceeds a limit.
//! [`divided`](super::divided) has the exceptions.

use super::divided::{exec_options, has_written, run_or_divide, run_slot_by_slot};
use super::program::{Origin, are_in_same_slot, declared_stored_keys, run_commands};
use crate::catalogue::table::Access;
use crate::config::CrossSlotTransactions;
use crate::keyspace::read_majority;
use crate::previous;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::command::{Command, Transaction, Watch};
use crate::state::server::Server;
use crate::store::{Consistency, KeyValue, OPERATIONS_MAX, RequestError};
use crate::transaction::messages::{ProgramResult, WatchedKey};
use crate::transaction::program::Program;
use bytes::Bytes;
use futures::future::join;
use futures::stream::{self, StreamExt};
use prost::Message;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// `WATCH key [key …]`: records the state of each key that is not watched yet.
pub(super) async fn watch(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let Some(Transaction { watched, .. }) = command.transaction.as_deref() else { return Ok(Reply::OK) };
    let store = &*server.store;
    let database = command.scope.database;
    let read =
        |key: Bytes| async move { watch_key(store, database.stored_key(&key)).await.map(|watch| (key, watch)) };
    let mut keys = command.arguments[1..].to_vec();
    keys.retain(|key| watched.lock().get(&(database, key.clone())).is_none_or(Option::is_none));
    let mut reads = stream::iter(keys).map(read).buffer_unordered(OPERATIONS_MAX);
    while let Some((key, watch)) = reads.next().await.transpose()? {
        watched.lock().entry((database, key)).or_default().get_or_insert(watch);
    }
    Ok(Reply::OK)
}

/// Starts to watch a stored key.
pub(super) async fn watch_key(store: &dyn KeyValue, key: Bytes) -> Result<Watch, CommandError> {
    // Copy the key, so that it does not keep the read buffer allocated.
    let key = Bytes::copy_from_slice(&key);
    let _watcher = store.watchers().map(|watchers| watchers.watch(key.clone()));
    Ok(Watch { state: read_watched(store, key).await?, _watcher })
}

/// Reads the state of a key from a majority, as a transaction does.
///
/// Also claims the key if plain writes to it could bypass the slot's leader. Without the claim, such a write could
/// overtake an `EXEC` that has already checked the key.
async fn read_watched(store: &dyn KeyValue, key: Bytes) -> Result<WatchedKey, CommandError> {
    let object = read_majority(store, &key).await?;
    let now_ms = store.now_ms();
    let unclaimed = WatchedKey::of(key.clone(), &object, now_ms);
    if !object.needs_claim(now_ms) || store.policy().read_only {
        return Ok(unclaimed);
    }
    // Replicas remove a tombstone at different times. A replica that still has the tombstone would copy it back
    // into the claimed object. Read all replicas, so that such a leftover does not count as a change.
    let read_leftover = async {
        let all = Consistency::all_replicas();
        if object.sibling_count() > 0 || store.has_sick_replica(&key) {
            return None;
        }
        timeout(store.limits().replica_timeout / 2, store.get(key.clone(), all)).await.ok()?.ok()
    };
    let (claimed, leftover) = join(claim(store, &key), read_leftover).await;
    let mut watched = claimed?.unwrap_or(unclaimed);
    let dead_copies = leftover.iter().chain([&object]).filter(|copy| copy.visible(now_ms).is_none());
    dead_copies.for_each(|copy| watched.ignore_writes_in(copy));
    Ok(watched)
}

/// Claims a key, and returns its state. If disks are full, returns `None` instead of an error, because an `EXEC`
/// that only reads or deletes is still allowed.
async fn claim(store: &dyn KeyValue, key: &Bytes) -> Result<Option<WatchedKey>, CommandError> {
    let program = Program::Claim(key.clone()).encode();
    let reply = match store.transact(vec![key.clone()], program, Consistency::default()).await {
        Err(RequestError::DiskFull(_)) => return Ok(None),
        reply => reply?,
    };
    let state = ProgramResult::parse(reply)?.replies.pop().and_then(|state| WatchedKey::decode(state).ok());
    let state = state.ok_or(CommandError::Fixed("ERR the state of the watched key cannot be read"))?;
    Ok(Some(WatchedKey { key: key.clone(), ..state }))
}

/// `EXEC`: executes the queued commands that need the store. The connection answers the other queued commands, such as `PING`,
/// after the commit.
pub(super) async fn exec(server: &Server, command: &mut Command) -> Result<Reply, CommandError> {
    let transaction = command.transaction.as_deref_mut();
    let Transaction { commands, watched, cancel } =
        transaction.ok_or(CommandError::Fixed("ERR EXEC without MULTI"))?;
    let watched: Option<Vec<WatchedKey>> =
        watched.lock().values().map(|watch| Some(watch.as_ref()?.state.clone())).collect();
    let watched = watched
        .ok_or(CommandError::Fixed("EXECABORT Transaction discarded because a watched key could not be read."))?;
    match execute_queued(server, commands, watched, cancel).await {
        Ok(true) => Ok(Reply::Array(commands.iter_mut().map(Command::take_reply).collect())),
        Ok(false) => Ok(Reply::NullArray),
        // Even in an atomic `EXEC`, commands such as `FUNCTION LOAD` execute before the transaction.
        Err(error) if commands.iter().any(has_written) => Err(error.into_partial()),
        Err(error) => Err(error),
    }
}

/// Executes the commands of an `EXEC`. Returns `false` if a watched key has changed.
async fn execute_queued(
    server: &Server,
    commands: &mut [Command],
    watched: Vec<WatchedKey>,
    cancel: &CancellationToken,
) -> Result<bool, CommandError> {
    let mode = server.cross_slot_transactions();
    let keys = declared_stored_keys(&*commands, &watched);
    let uses_whole_database =
        commands.iter().any(|command| command.outcome.is_none() && command.spec.access == Access::All);
    let has_one_slot = !uses_whole_database && are_in_same_slot(&keys);
    let is_atomic = match mode {
        _ if has_one_slot && !keys.is_empty() => true,
        CrossSlotTransactions::Batch | CrossSlotTransactions::Refuse if has_one_slot => false,
        CrossSlotTransactions::Refuse => return Err(CommandError::CrossSlot),
        CrossSlotTransactions::Batch => !watched.is_empty(),
        CrossSlotTransactions::Atomic => true,
    };
    if !is_atomic {
        return run_slot_by_slot(server, commands, watched).await;
    }
    let exec = exec_options(server, commands, keys.len(), cancel.clone());
    if !watched.is_empty() || mode == CrossSlotTransactions::Refuse || uses_whole_database {
        let result =
            run_commands(server, &mut Vec::from_iter(&mut *commands), watched.clone(), Origin::Exec(&exec)).await;
        if result != Err(previous::SKIPPED) {
            return result;
        }
        server.metrics.non_atomic_execs.fetch_add(1, Relaxed);
        return run_slot_by_slot(server, commands, watched).await;
    }
    if run_or_divide(server, commands, &exec).await? {
        server.metrics.non_atomic_execs.fetch_add(1, Relaxed);
    }
    Ok(true)
}
