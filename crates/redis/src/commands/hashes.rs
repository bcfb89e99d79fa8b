//! Hashes: HSET, HGET, HGETALL and the like.

use super::collection::keys_of;
use super::fields::{Hash, TimedEntry};
use super::sets::{PartScan, count_to_draw, draw};
use super::store::{Found, Store, positive};
use crate::collections::{Entry, hash_prefixed, name_of};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::rdb;
use bytes::Bytes;
use dynamo::object::Kind;

/// The error message for a `numfields` argument that is not a positive integer.
pub(super) const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

/// A field with its value.
type Field = (Bytes, Bytes);

fn field(entry: Entry) -> Field {
    (name_of(&entry.key), entry.value)
}

/// Parses `FIELDS numfields field [field …]` and returns the fields.
pub(super) fn named<'a>(arguments: &'a [Bytes], not_positive: &'static str) -> Result<&'a [Bytes], CommandError> {
    let [word, count, fields @ ..] = arguments else { return Err(CommandError::Syntax) };
    if !word.eq_ignore_ascii_case(b"fields") {
        return Err(CommandError::Fixed("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if positive(count).ok_or(CommandError::Fixed(not_positive))? != fields.len() {
        return Err(CommandError::Fixed("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(fields)
}

/// `HSET key field value [field value …]` and `HMSET`
pub(crate) async fn hset(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
) -> Result<u64, CommandError> {
    let pairs = &arguments[2..];
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::Arity(command.to_owned()));
    }
    Ok(set(store, &arguments[1], pairs, None, Some(None)).await?.unwrap_or(0))
}

/// `HSETNX key field value`
pub(crate) async fn hsetnx(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let added = set(store, &arguments[1], &arguments[2..], Some(false), None).await?;
    Ok(Reply::Integer(i64::from(added.is_some())))
}

/// Sets fields of a hash from alternating fields and values, and sets their expiry time unless `expiry` is `None`.
///
/// `present` requires that all of the fields exist (`true`) or that none do (`false`). Returns the number of new fields, or
/// `None` if that condition fails, in which case nothing is written.
pub(super) async fn set(
    store: &Store<'_>,
    key: &Bytes,
    pairs: &[Bytes],
    present: Option<bool>,
    expiry: Option<Option<u64>>,
) -> Result<Option<u64>, CommandError> {
    let entry = |pair: &[Bytes]| Entry { key: hash_prefixed(&pair[0]), value: pair[1].clone() };
    let entries: Vec<Entry> = pairs.chunks_exact(2).map(entry).collect();
    let names: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
    let mut hash = Hash::open_for(store, key, &names).await?;
    if let Some(present) = present {
        for name in &names {
            if hash.value(name).await?.is_some() != present {
                return Ok(None);
            }
        }
    }
    let before = hash.len();
    for entry in &entries {
        hash.set(entry).await?;
        if let Some(at_ms) = expiry {
            hash.expire(&entry.key, at_ms).await?;
        }
    }
    // An expiry time in the past deletes the fields, so the length can decrease.
    let added = hash.len().saturating_sub(before);
    hash.save().await?;
    Ok(Some(added))
}

/// `HDEL key field [field …]`
pub(crate) async fn hdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let removed = take(store, &arguments[1], &arguments[2..]).await?;
    Ok(Reply::count(removed.iter().flatten().count()))
}

/// Removes fields and returns their values. A repeated field has a value only at its first occurrence.
async fn take(store: &Store<'_>, key: &Bytes, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>, CommandError> {
    let names = keys_of(fields);
    let mut hash = Hash::open_for(store, key, &names).await?;
    let mut taken = Vec::with_capacity(names.len());
    for name in &names {
        taken.push(hash.take(name).await?);
    }
    if taken.iter().any(Option::is_some) {
        hash.save().await?;
    }
    Ok(taken)
}

/// `HGETDEL key FIELDS numfields field [field …]`, in a transaction.
pub(crate) async fn hgetdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    store.read(&arguments[1]).await?.of_kind(Kind::Hash)?;
    let fields = named(&arguments[2..], NOT_POSITIVE)?;
    let taken = take(store, &arguments[1], fields).await?;
    Ok(Reply::Array(taken.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()))
}

/// Returns the values of several fields.
pub(super) async fn values(
    store: &Store<'_>,
    key: &Bytes,
    found: &Found,
    fields: &[Bytes],
) -> Result<Vec<Option<Bytes>>, CommandError> {
    Hash::of(store, key, found).await?.values(&keys_of(fields)).await
}

/// Returns the value of the field in the third argument.
async fn value(store: &Store<'_>, arguments: &[Bytes]) -> Result<Option<Bytes>, CommandError> {
    let found = store.read(&arguments[1]).await?;
    Ok(values(store, &arguments[1], &found, &arguments[2..3]).await?.pop().flatten())
}

/// `HGET key field`
pub(crate) async fn hget(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(value(store, arguments).await?.map_or(Reply::Null, Reply::Bulk))
}

/// `HSTRLEN key field`
pub(crate) async fn hstrlen(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::count(value(store, arguments).await?.map_or(0, |value| value.len())))
}

/// `HEXISTS key field`
pub(crate) async fn hexists(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::Integer(i64::from(value(store, arguments).await?.is_some())))
}

/// `HMGET key field [field …]`
pub(crate) async fn hmget(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let found = store.read(&arguments[1]).await?;
    let values = values(store, &arguments[1], &found, &arguments[2..]).await?;
    Ok(Reply::Array(values.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()))
}

/// Returns all fields of a hash.
async fn fields(store: &Store<'_>, key: &Bytes) -> Result<Vec<Field>, CommandError> {
    let mut hash = Hash::open(store, key).await?;
    let entries = hash.entries().await?;
    Ok(hash.arrange(entries, |entry| &entry.key).await?.into_iter().map(field).collect())
}

/// Returns all fields of a hash with their expiry times.
pub(crate) async fn with_expiries(
    store: &Store<'_>,
    key: &Bytes,
    found: &Found,
) -> Result<Vec<rdb::Field>, CommandError> {
    let mut hash = Hash::of(store, key, found).await?;
    let field = |(entry, expires_at_ms): TimedEntry| {
        let (name, value) = field(entry);
        rdb::Field { name, value, expires_at_ms }
    };
    let entries = hash.timed_entries().await?;
    Ok(hash.arrange(entries, |(entry, _)| &entry.key).await?.into_iter().map(field).collect())
}

/// Overwrites a key with a hash. If a field is repeated, the last value wins.
pub(super) async fn write(store: &Store<'_>, key: &Bytes, fields: Vec<rdb::Field>) -> Result<(), CommandError> {
    let entry =
        |rdb::Field { name, value, expires_at_ms }| (Entry { key: hash_prefixed(&name), value }, expires_at_ms);
    Hash::filled(store, key, fields.into_iter().map(entry).collect()).await?.save().await
}

/// `HGETALL key`
pub(crate) async fn hgetall(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let fields = fields(store, key).await?.into_iter();
    Ok(Reply::Map(fields.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()))
}

/// `HKEYS key`
pub(crate) async fn hkeys(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::Array(fields(store, key).await?.into_iter().map(|(field, _)| Reply::Bulk(field)).collect()))
}

/// `HVALS key`
pub(crate) async fn hvals(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::Array(fields(store, key).await?.into_iter().map(|(_, value)| Reply::Bulk(value)).collect()))
}

/// `HLEN key`
pub(crate) async fn hlen(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(Hash::open(store, key).await?.len()))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
pub(crate) async fn hscan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scan = PartScan::parse(&arguments[2..], true)?;
    let (entries, next) = Hash::open(store, &arguments[1]).await?.scan(scan.cursor, scan.count).await?;
    let mut items = Vec::new();
    for (name, value) in entries.into_iter().map(field).filter(|(name, _)| scan.wants(name)) {
        items.push(Reply::Bulk(name));
        items.extend((!scan.names_only).then_some(Reply::Bulk(value)));
    }
    Ok(scan.page(next, items))
}

/// `HRANDFIELD key [count [WITHVALUES]]`: a negative count samples with replacement.
pub(crate) async fn hrandfield(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (count, with_values) = match &arguments[2..] {
        [] => (None, false),
        [count] => (Some(count_to_draw(count)?), false),
        [count, option] if option.eq_ignore_ascii_case(b"withvalues") => (Some(count_to_draw(count)?), true),
        _ => return Err(CommandError::Syntax),
    };
    let mut hash = Hash::open(store, &arguments[1]).await?;
    let places = draw(store, hash.len(), count.unwrap_or(1))?;
    let mut drawn = hash.pick(&places).await?.into_iter().map(field);
    if with_values {
        return Ok(Reply::Pairs(drawn.map(|(name, value)| (Reply::Bulk(name), Reply::Bulk(value))).collect()));
    }
    Ok(match count {
        Some(_) => Reply::Array(drawn.map(|(name, _)| Reply::Bulk(name)).collect()),
        None => drawn.next().map_or(Reply::Null, |(name, _)| Reply::Bulk(name)),
    })
}

/// Sets a field to a value computed from its current one, and preserves its expiry time.
pub(super) async fn update(
    store: &Store<'_>,
    key: &Bytes,
    field: &Bytes,
    after: impl FnOnce(Option<Bytes>) -> Result<Bytes, CommandError>,
) -> Result<Bytes, CommandError> {
    let name = hash_prefixed(field);
    let mut hash = Hash::open_for(store, key, std::slice::from_ref(&name)).await?;
    let entry = Entry { value: after(hash.value(&name).await?)?, key: name };
    hash.set(&entry).await?;
    hash.save().await?;
    Ok(entry.value)
}
