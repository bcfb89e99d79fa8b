//! Hashes: HSET, HGET, HGETALL and the like.

use super::arguments::parse_positive;
use super::lists::values_reply;
use super::long_reply::{LongReply, PART_ELEMENTS};
use super::sets::{CollectionScan, parse_sample_count, sample_indexes};
use crate::collections::Entry;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::hash::{self, FieldCondition, Hash, decode_field};
use bytes::Bytes;
use dynamo::object::Kind;

/// The error message for a `numfields` argument that is not a positive integer.
pub(super) const INVALID_FIELD_COUNT: &str = "ERR Number of fields must be a positive integer";

/// Parses `FIELDS numfields field [field …]` and returns the fields. `invalid_count_error` is the error message for a
/// `numfields` that is not a positive integer.
pub(super) fn parse_fields<'a>(
    arguments: &'a [Bytes],
    invalid_count_error: &'static str,
) -> Result<&'a [Bytes], CommandError> {
    let [word, count, fields @ ..] = arguments else { return Err(CommandError::Syntax) };
    if !word.eq_ignore_ascii_case(b"fields") {
        return Err(CommandError::Fixed("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if parse_positive(count).ok_or(CommandError::Fixed(invalid_count_error))? != fields.len() {
        return Err(CommandError::Fixed("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(fields)
}

/// `HSET key field value [field value …]` and `HMSET`. Returns the number of new fields.
pub(crate) async fn hset(
    store: &Store<'_>,
    command: &'static str,
    arguments: &[Bytes],
) -> Result<u64, CommandError> {
    let pairs = &arguments[2..];
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::Arity(command.to_owned()));
    }
    // The fields may or may not exist, and they lose their expiry times.
    let new_expiry = Some(None);
    Ok(hash::set(store, &arguments[1], pairs, FieldCondition::Always, new_expiry).await?.unwrap_or(0))
}

/// `HSETNX key field value`
pub(crate) async fn hsetnx(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    // The field must not exist. If it does, `set` writes nothing and returns `None`.
    let added =
        hash::set(store, &arguments[1], &arguments[2..], FieldCondition::NoneExists, /* new_expiry */ None)
            .await?;
    Ok(Reply::Integer(i64::from(added.is_some())))
}

/// `HDEL key field [field …]`
pub(crate) async fn hdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let removed = hash::take(store, &arguments[1], &arguments[2..]).await?;
    Ok(Reply::count(removed.iter().flatten().count()))
}

/// `HGETDEL key FIELDS numfields field [field …]`
pub(crate) async fn hgetdel(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    // Check the type first, so that WRONGTYPE takes precedence over syntax errors.
    store.read(&arguments[1]).await?.visible_as(Kind::Hash)?;
    let fields = parse_fields(&arguments[2..], INVALID_FIELD_COUNT)?;
    let taken = hash::take(store, &arguments[1], fields).await?;
    Ok(Reply::Array(taken.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()))
}

/// Returns the value of the field that `COMMAND key field` names.
async fn field_value(store: &Store<'_>, arguments: &[Bytes]) -> Result<Option<Bytes>, CommandError> {
    let found = store.read(&arguments[1]).await?;
    Ok(hash::values(store, &arguments[1], &found, &arguments[2..3]).await?.pop().flatten())
}

/// `HGET key field`
pub(crate) async fn hget(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(field_value(store, arguments).await?.map_or(Reply::Null, Reply::Bulk))
}

/// `HSTRLEN key field`
pub(crate) async fn hstrlen(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::count(field_value(store, arguments).await?.map_or(0, |value| value.len())))
}

/// `HEXISTS key field`
pub(crate) async fn hexists(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::Integer(i64::from(field_value(store, arguments).await?.is_some())))
}

/// `HMGET key field [field …]`
pub(crate) async fn hmget(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let found = store.read(&arguments[1]).await?;
    let values = hash::values(store, &arguments[1], &found, &arguments[2..]).await?;
    Ok(Reply::Array(values.into_iter().map(|value| value.map_or(Reply::Null, Reply::Bulk)).collect()))
}

/// The parts of each field that a reply needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldParts {
    Name,
    NameAndValue,
}

/// Builds a reply from all fields of a hash. Values that `parts` does not include may be empty.
async fn all_fields(
    store: &Store<'_>,
    key: &Bytes,
    parts: FieldParts,
    build: fn(Vec<Entry>) -> Reply,
) -> Result<Reply, CommandError> {
    let mut hash = Hash::open(store, key).await?;
    let mut reply = LongReply::new(store);
    let mut entries = Vec::new();
    let mut from = 0;
    let mut bytes = 0;
    let has_values = parts == FieldParts::NameAndValue;
    if has_values && hash.len() <= PART_ELEMENTS {
        entries = hash.entries().await?;
    } else {
        // Copy the name, because a slice would keep the whole page in memory, including the values.
        let only_name = |entry: Entry| Entry { key: Bytes::copy_from_slice(&entry.key), value: Bytes::new() };
        while let Some(batch) = hash.next_entries(&mut from, PART_ELEMENTS).await? {
            let batch = batch.into_iter().map(|(entry, _)| if has_values { entry } else { only_name(entry) });
            entries.extend(batch.inspect(|entry| bytes += entry.bytes()));
            CommandError::check_elements(
                bytes,
                size_of_val(&entries[..]),
                store.limits().connection_reply_bytes_max,
            )?;
            // A hash of this size is not sorted for the reply, so its fields can be added in parts.
            if reply.may_divide && entries.len() as u64 >= PART_ELEMENTS {
                reply.push(build(std::mem::take(&mut entries)))?;
                bytes = 0;
            }
        }
    }
    reply.finish(build(hash.sort_for_reply(entries, |entry| &entry.key).await?))
}

/// `HGETALL key`
pub(crate) async fn hgetall(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    all_fields(store, key, FieldParts::NameAndValue, |entries| {
        let fields = entries.into_iter().map(decode_field);
        Reply::Map(fields.map(|(name, value)| (Reply::Bulk(name), Reply::Bulk(value))).collect())
    })
    .await
}

/// `HKEYS key`
pub(crate) async fn hkeys(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let names = |entries: Vec<Entry>| {
        Reply::Array(entries.into_iter().map(|entry| Reply::Bulk(decode_field(entry).0)).collect())
    };
    all_fields(store, key, FieldParts::Name, names).await
}

/// `HVALS key`
pub(crate) async fn hvals(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    all_fields(store, key, FieldParts::NameAndValue, values_reply).await
}

/// `HLEN key`
pub(crate) async fn hlen(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(Hash::open(store, key).await?.len()))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
pub(crate) async fn hscan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scan = CollectionScan::parse(&arguments[2..], Kind::Hash)?;
    let (entries, next_cursor) = Hash::open(store, &arguments[1]).await?.scan(scan.cursor, scan.count).await?;
    let mut items = Vec::new();
    for (name, value) in entries.into_iter().map(decode_field).filter(|(name, _)| scan.matches(name)) {
        items.push(Reply::Bulk(name));
        items.extend((!scan.names_only).then_some(Reply::Bulk(value)));
    }
    Ok(scan.reply(next_cursor, items))
}

/// `HRANDFIELD key [count [WITHVALUES]]`: a negative count samples with replacement.
pub(crate) async fn hrandfield(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (count, with_values) = match &arguments[2..] {
        [] => (None, false),
        [count] => (Some(parse_sample_count(count)?), false),
        [count, option] if option.eq_ignore_ascii_case(b"withvalues") => (Some(parse_sample_count(count)?), true),
        _ => return Err(CommandError::Syntax),
    };
    let mut hash = Hash::open(store, &arguments[1]).await?;
    let indexes = sample_indexes(store, hash.len(), count.unwrap_or(1))?;
    let mut sampled = hash.entries_at(&indexes).await?.into_iter().map(decode_field);
    if with_values {
        return Ok(Reply::Pairs(sampled.map(|(name, value)| (Reply::Bulk(name), Reply::Bulk(value))).collect()));
    }
    Ok(match count {
        Some(_) => Reply::Array(sampled.map(|(name, _)| Reply::Bulk(name)).collect()),
        None => sampled.next().map_or(Reply::Null, |(name, _)| Reply::Bulk(name)),
    })
}
