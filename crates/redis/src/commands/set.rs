//! `SET`, its older variants (`SETNX`, `SETEX`, `PSETEX`, `GETSET`), `MSETEX` and `GETDEL`.
//!
//! `Store::overwrite` is a plain write. In `Change::Replace`, `only` is the precondition, and `read` requests the previous value. In
//! `Outcome::Replaced`, `done` means that the write was applied, and `before` is the previous value. `Expiry::At(None)` means no
//! expiry.

use super::arguments::parse_positive;
use super::digest::{WriteCondition, replace_if};
use super::numbers::overwrite_keeping_ttl;
use super::ttl::{Origin, Unit, expires_at, parse_time_option};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::store::OPERATIONS_MAX;
use crate::types::string;
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};
use futures::stream::{self, StreamExt};
use std::collections::HashMap;

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds |
/// PX milliseconds | EXAT seconds | PXAT milliseconds | KEEPTTL]`
pub(crate) async fn set(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let SetOptions { expiry, condition, get } = SetOptions::parse("set", &arguments[3..], store.now_ms())?;
    let key = &arguments[1];
    let value = arguments[2].clone();
    if let (Expiry::At(expires_at_ms), None, false) = (expiry, &condition, get) {
        store.overwrite(key.clone(), value, expires_at_ms).await?;
        return Ok(Reply::OK);
    }
    let condition = condition.unwrap_or(WriteCondition::If(Condition::Always));
    // Boxed, so that this path does not enlarge the future of a plain SET.
    let replaced = Box::pin(replace_if(store, key, Some(value), expiry, condition, get));
    Ok(match replaced.await? {
        Outcome::Replaced { before, .. } if get => before.map_or(Reply::Null, Reply::Bulk),
        Outcome::Replaced { done: true, .. } => Reply::OK,
        _ => Reply::Null,
    })
}

/// `MSETEX numkeys key value [key value …] [NX | XX] [EX seconds | PX milliseconds | EXAT seconds | PXAT milliseconds | KEEPTTL]`
///
/// With a condition, it runs in a transaction. Otherwise it writes each key independently.
pub(crate) async fn msetex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let count = parse_positive(&arguments[1]).ok_or(CommandError::Fixed("ERR invalid numkeys value"))?;
    let end = count.checked_mul(2).and_then(|words| words.checked_add(2)).filter(|&end| end <= arguments.len());
    let end = end.ok_or(CommandError::Fixed("ERR wrong number of key-value pairs"))?;
    let SetOptions { expiry, condition, get } = SetOptions::parse("msetex", &arguments[end..], store.now_ms())?;
    match condition {
        _ if get => return Err(CommandError::Syntax),
        None => {}
        Some(WriteCondition::If(condition @ (Condition::Absent | Condition::Present))) => {
            for key in arguments[2..end].iter().step_by(2) {
                if store.read(key).await?.visible().is_some() != (condition == Condition::Present) {
                    return Ok(Reply::Integer(0));
                }
            }
        }
        Some(_) => return Err(CommandError::Syntax),
    }
    write_each(store, &arguments[2..end], expiry).await?;
    Ok(Reply::Integer(1))
}

/// Writes each key-value pair independently. If one write fails, others may have succeeded.
pub(crate) async fn write_each(store: &Store<'_>, pairs: &[Bytes], expiry: Expiry) -> Result<(), CommandError> {
    // Deduplicate first, so that the last value of a repeated key wins regardless of which write would finish first.
    let pairs: HashMap<Bytes, Bytes> =
        pairs.as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone())).collect();
    if let Expiry::At(expires_at_ms) = expiry {
        let values = pairs.into_iter().map(|(key, value)| (key, Some(value)));
        let results = store.overwrite_all(values, expires_at_ms).await;
        return store.combine_results(results.into_iter().map(|result| result.map(drop)));
    }
    // The only other kind of expiry here is `KEEPTTL`.
    let write = async |(key, value): (Bytes, Bytes)| overwrite_keeping_ttl(store, &key, value).await;
    let results: Vec<Result<(), CommandError>> =
        stream::iter(pairs).map(write).buffer_unordered(OPERATIONS_MAX).collect().await;
    store.combine_results(results)
}

/// `GETSET key value`
pub(crate) async fn getset(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    get_and_replace(store, &arguments[1], Some(arguments[2].clone())).await
}

/// `GETDEL key`
pub(crate) async fn getdel(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    get_and_replace(store, key, None).await
}

/// Writes a string, or deletes the key if `bytes` is `None`. Replies with the previous value.
async fn get_and_replace(store: &Store<'_>, key: &Bytes, bytes: Option<Bytes>) -> Result<Reply, CommandError> {
    let change = Change::Replace { bytes, expiry: Expiry::At(None), only: Condition::Always, read: true };
    match string::change(store, key, change).await? {
        Outcome::Replaced { before: Some(before), .. } => Ok(Reply::Bulk(before)),
        _ => Ok(Reply::Null),
    }
}

/// `SETNX key value`
pub(crate) async fn setnx(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let change = Change::Replace {
        bytes: Some(arguments[2].clone()),
        expiry: Expiry::At(None),
        only: Condition::Absent,
        read: false,
    };
    Ok(Reply::Integer(store.change_as_integer(&arguments[1], change).await?))
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`
pub(crate) async fn setex(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
    unit: Unit,
) -> Result<Reply, CommandError> {
    let number = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let expires_at_ms = expires_at(command, number, (unit, Origin::Now), store.now_ms())?;
    store.overwrite(arguments[1].clone(), arguments[3].clone(), Some(expires_at_ms)).await?;
    Ok(Reply::OK)
}

#[derive(Debug)]
struct SetOptions {
    expiry: Expiry,
    /// `NX`, `XX` or one of the `IF…` options.
    condition: Option<WriteCondition>,
    /// Whether to reply with the previous value.
    get: bool,
}

impl SetOptions {
    fn parse(command: &'static str, arguments: &[Bytes], now_ms: u64) -> Result<Self, CommandError> {
        let mut options = Self { expiry: Expiry::At(None), condition: None, get: false };
        let mut time = None;
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let name = argument.to_ascii_lowercase();
            let unit_and_origin = match name.as_slice() {
                b"get" => {
                    options.get = true;
                    continue;
                }
                b"keepttl" if time.is_none() => {
                    options.expiry = Expiry::Keep;
                    continue;
                }
                b"nx" => {
                    options.set_condition(WriteCondition::If(Condition::Absent))?;
                    continue;
                }
                b"xx" => {
                    options.set_condition(WriteCondition::If(Condition::Present))?;
                    continue;
                }
                b"ifeq" | b"ifne" | b"ifdeq" | b"ifdne" => {
                    let value =
                        arguments.next().filter(|_| options.condition.is_none()).ok_or(CommandError::Syntax)?;
                    options.condition = WriteCondition::parse(&name, value).transpose()?;
                    continue;
                }
                option => parse_time_option(option).ok_or(CommandError::Syntax)?,
            };
            let accepts_time = options.expiry != Expiry::Keep && time.is_none();
            time = Some((arguments.next().filter(|_| accepts_time).ok_or(CommandError::Syntax)?, unit_and_origin));
        }
        if let Some((number, unit_and_origin)) = time {
            let number = integer(number).ok_or(CommandError::NotInteger)?;
            options.expiry = Expiry::At(Some(expires_at(command, number, unit_and_origin, now_ms)?));
        }
        Ok(options)
    }

    /// Fails if a different condition is already set.
    fn set_condition(&mut self, condition: WriteCondition) -> Result<(), CommandError> {
        match self.condition.replace(condition.clone()) {
            Some(previous) if previous != condition => Err(CommandError::Syntax),
            _ => Ok(()),
        }
    }
}
