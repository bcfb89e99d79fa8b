//! Commands that read some keys and write others: RENAME, RENAMENX, COPY, SMOVE, SINTERSTORE and the like, MSETNX.
//!
//! They execute in a transaction, so no other transaction changes the values that they read before they write.
//!
//! A [`Store`] accesses one database, so a command that may involve two databases takes each key together with its store. A key's
//! *visible* value is the one that clients see: `None` if the key is missing, deleted or expired.

use super::arguments::parse_database;
use super::set_algebra::combine;
use super::set_operands::SetOperation;
use super::sets;
use crate::keyspace::{ReadResult, Scope, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::collection::{self, CopyMode};
use crate::types::{self, set};
use bytes::Bytes;
use dynamo::object::Kind;

const NO_SUCH_KEY: CommandError = CommandError::Fixed("ERR no such key");
const NO_EXPIRY: Option<u64> = None;

/// `RENAME key newkey`
pub(crate) async fn rename(
    (from, source): (&Store<'_>, &Bytes),
    (to, destination): (&Store<'_>, &Bytes),
) -> Result<Reply, CommandError> {
    let found = from.read(source).await?;
    if found.visible().is_none() {
        return Err(NO_SUCH_KEY);
    }
    // A stored key includes the database number.
    if from.stored_key(source) != to.stored_key(destination) {
        copy_value_to((from, source), &found, (to, destination), CopyMode::Move).await?;
        from.delete(source.clone()).await?;
    }
    Ok(Reply::OK)
}

/// `RENAMENX key newkey`
pub(crate) async fn renamenx(
    (from, source): (&Store<'_>, &Bytes),
    (to, destination): (&Store<'_>, &Bytes),
) -> Result<Reply, CommandError> {
    if from.read(source).await?.visible().is_none() {
        return Err(NO_SUCH_KEY);
    }
    rename_if_absent((from, source), (to, destination)).await
}

/// Renames a key if it exists and the destination does not. Replies with 1 if the key was renamed, and otherwise with 0.
pub(crate) async fn rename_if_absent(
    (from, source): (&Store<'_>, &Bytes),
    (to, destination): (&Store<'_>, &Bytes),
) -> Result<Reply, CommandError> {
    if from.read(source).await?.visible().is_none() || to.read(destination).await?.visible().is_some() {
        return Ok(Reply::Integer(0));
    }
    rename((from, source), (to, destination)).await.map(|_| Reply::Integer(1))
}

/// `COPY source destination [DB database] [REPLACE]`
pub(crate) async fn copy(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (database, replace) = copy_options(store.scope, &arguments[3..])?;
    let target = Store { scope: Scope { database, ..store.scope }, ..*store };
    let (source, destination) = (&arguments[1], &arguments[2]);
    if source == destination && database == store.scope.database {
        return Err(CommandError::Fixed("ERR source and destination objects are the same"));
    }
    let found = store.read(source).await?;
    if found.visible().is_none() || (!replace && target.read(destination).await?.visible().is_some()) {
        return Ok(Reply::Integer(0));
    }
    copy_value_to((store, source), &found, (&target, destination), CopyMode::Copy).await?;
    Ok(Reply::Integer(1))
}

/// `MOVE key database`
pub(crate) async fn move_key(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let database = parse_database(&arguments[2])?;
    let target = Store { scope: Scope { database, ..store.scope }, ..*store };
    if database == store.scope.database {
        return Err(CommandError::Fixed("ERR source and destination objects are the same"));
    }
    rename_if_absent((store, &arguments[1]), (&target, &arguments[1])).await
}

/// Parses the options of COPY: the destination database, and whether REPLACE was given.
pub(crate) fn copy_options(
    scope: Scope,
    mut options: &[Bytes],
) -> Result<(crate::database::Database, bool), CommandError> {
    let mut database = scope.database;
    let mut replace = false;
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"replace", rest) => {
                replace = true;
                rest
            }
            (b"db", [number, rest @ ..]) => {
                database = parse_database(number)?;
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    Ok((database, replace))
}

/// Overwrites `destination` with `found`, the value that was read from `source`, including its expiry time.
async fn copy_value_to(
    (from, source): (&Store<'_>, &Bytes),
    found: &ReadResult,
    (to, destination): (&Store<'_>, &Bytes),
    mode: CopyMode,
) -> Result<(), CommandError> {
    match found.visible() {
        Some(visible) if matches!(visible.kind, Kind::String | Kind::Json) => {
            write_object(to, destination, found).await
        }
        _ => collection::copy_to((from, source), found, (to, destination), mode).await,
    }
}

/// Overwrites `key` with the visible value of `found`, or deletes the key if there is no visible value. Unlike `copy_value_to`, this
/// copies no pages. The key itself may be the hidden key of a page.
pub(crate) async fn write_object(store: &Store<'_>, key: &Bytes, found: &ReadResult) -> Result<(), CommandError> {
    let Some(visible) = found.visible() else { return Ok(store.delete(key.clone()).await.map(drop)?) };
    // A collection that is encoded as a single value is copied verbatim.
    if let Some(value) = visible.encoded_collection() {
        store.write_value(key, value.clone(), visible.expires_at_ms).await?;
        return Ok(());
    }
    if visible.kind == Kind::String {
        store.overwrite(key.clone(), visible.string(), visible.expires_at_ms).await?;
        return Ok(());
    }
    // What remains is a set or hash of data level 1, from an archive.
    let Some(value) = types::load_value(store, key, found).await? else { return Ok(()) };
    store.delete(key.clone()).await?;
    types::write(store, key, value, visible.expires_at_ms).await
}

/// `SMOVE source destination member`
pub(crate) async fn smove(
    (from, source): (&Store<'_>, &Bytes),
    (to, destination): (&Store<'_>, &Bytes),
    member: &Bytes,
) -> Result<Reply, CommandError> {
    if from.read(source).await?.visible_as(Kind::Set)?.is_none() {
        return Ok(Reply::Integer(0));
    }
    // Fail with WRONGTYPE if the destination exists and is not a set.
    to.read(destination).await?.visible_as(Kind::Set)?;
    if from.stored_key(source) == to.stored_key(destination) {
        let unused_command_name = Bytes::new();
        return sets::sismember(from, &[unused_command_name, source.clone(), member.clone()]).await;
    }
    let member = std::slice::from_ref(member);
    let moved = set::remove(from, source, member).await?;
    if moved > 0 {
        set::add(to, destination, member).await?;
    }
    Ok(Reply::number(moved))
}

/// `SINTERSTORE destination key [key …]` and the like.
pub(crate) async fn store_combined(
    store: &Store<'_>,
    arguments: &[Bytes],
    operation: SetOperation,
) -> Result<Reply, CommandError> {
    let members = combine(store, &arguments[2..], operation).await?;
    set::write(store, &arguments[1], &members).await?;
    Ok(Reply::count(members.len()))
}

/// `MSETNX key value [key value …]`
pub(crate) async fn msetnx(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    if arguments.len().is_multiple_of(2) {
        return Err(CommandError::Arity(String::from("msetnx")));
    }
    let (pairs, _) = arguments[1..].as_chunks();
    for [key, _] in pairs {
        if store.read(key).await?.visible().is_some() {
            return Ok(Reply::Integer(0));
        }
    }
    for [key, value] in pairs {
        store.overwrite(key.clone(), value.clone(), NO_EXPIRY).await?;
    }
    Ok(Reply::Integer(1))
}
