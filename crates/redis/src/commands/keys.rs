//! DEL, UNLINK, EXISTS, TOUCH, TYPE, DBSIZE, MEMORY USAGE.
//!
//! A key's *visible* value is the one that clients see: `None` if the key is missing, deleted or expired.

use super::concurrent_reads::read_each;
use crate::catalogue::help;
use crate::keyspace::{Store, kind_name};
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::Collection;
use bytes::Bytes;
use std::collections::HashSet;

/// `DEL key [key …]`: deletes each key independently. If one deletion fails, others may have succeeded.
///
/// A tombstone is written even if the key is not found, because an unreachable replica may have it.
pub(crate) async fn delete(store: &Store<'_>, keys: &[Bytes]) -> Result<Reply, CommandError> {
    if let [key] = keys {
        return Ok(Reply::Integer(i64::from(store.delete(key.clone()).await?.existed)));
    }
    let (deleted, outcome) = delete_each(store, keys).await;
    outcome.map(|()| Reply::count(deleted.len()))
}

/// Deletes each key independently. Returns the keys that existed, and the result of the command.
pub(crate) async fn delete_each(store: &Store<'_>, keys: &[Bytes]) -> (HashSet<Bytes>, Result<(), CommandError>) {
    let keys: Vec<Bytes> = keys.iter().cloned().collect::<HashSet<_>>().into_iter().collect();
    // Writing the value `None` deletes a key.
    let deletions = keys.clone().into_iter().map(|key| (key, None));
    let results = store.overwrite_all(deletions, /* expires_at_ms */ None).await;
    let existed = results.iter().map(|result| result.as_ref().is_ok_and(|written| written.existed));
    let deleted = keys.into_iter().zip(existed).filter_map(|(key, existed)| existed.then_some(key)).collect();
    (deleted, store.combine_results(results.into_iter().map(|result| result.map(drop))))
}

/// `EXISTS key [key …]`: a key named twice counts twice.
pub(crate) async fn exists(store: &Store<'_>, keys: &[Bytes]) -> Result<Reply, CommandError> {
    let mut existing = 0;
    read_each(store, keys.iter(), |_, found| {
        existing += i64::from(found.visible().is_some());
        Ok(())
    })
    .await?;
    Ok(Reply::Integer(existing))
}

/// `TYPE key`
pub(crate) async fn key_type(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::Status(store.read(key).await?.visible().map_or("none", |visible| kind_name(visible.kind))))
}

/// `DBSIZE`
pub(crate) async fn dbsize(store: &Store<'_>) -> Result<Reply, CommandError> {
    count(store).await.map(Reply::number)
}

/// Counts the keys of the selected database.
pub(crate) async fn count(store: &Store<'_>) -> Result<u64, CommandError> {
    Ok(store.cluster()?.key_count(store.scope.database, store.scope.consistency).await?)
}

/// `MEMORY USAGE key [SAMPLES count]`: the size in bytes of the key and its stored record on one replica.
///
/// A large collection is stored as a tree of *pages*, and the key's record holds only the *head*, which contains the root page.
/// Other values have no head. The size of the remaining pages is estimated and added.
pub(crate) async fn memory(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    if arguments[1].eq_ignore_ascii_case(b"help") {
        return help::or_unknown("MEMORY", arguments);
    }
    if !arguments[1].eq_ignore_ascii_case(b"usage") {
        return Err(CommandError::Unsupported {
            command: format!("memory {}", excerpt(arguments.get(1)).to_ascii_lowercase()),
            reason: "is not available: see /metrics for a node's memory usage",
        });
    }
    let key = match &arguments[2..] {
        [] => return Err(CommandError::subcommand_arity("memory", b"usage")),
        [key] => key,
        [key, option, count] if option.eq_ignore_ascii_case(b"samples") => {
            integer(count).ok_or(CommandError::NotInteger)?;
            key
        }
        _ => return Err(CommandError::Syntax),
    };
    let found = store.read(key).await?;
    let Some(visible) = found.visible() else { return Ok(Reply::Null) };
    let page_bytes = match visible.encoded_head() {
        Some(_) => Collection::from_read(store, key, visible.kind, &found)?.estimate_page_bytes().await?,
        None => 0,
    };
    Ok(Reply::number((key.len() + found.object().encoded_len()) as u64 + page_bytes))
}
