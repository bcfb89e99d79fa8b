//! Lists: LPUSH, RPOP, LRANGE and the like.
//!
//! A list is stored as a B-tree that is accessed by index. `open` returns an empty list if the key does not exist. `with_tree` runs
//! an operation on the tree, and loads the parts that the operation needs. Changes are written only by `save`.

use super::arguments::parse_positive;
use super::long_reply::LongReply;
use crate::collections::Entry;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::Direction;
use crate::types::list::{End, entry, open, pop_elements, push_element};
use bytes::Bytes;
use std::ops::Range;

/// The index of a list's only tree. Other collection types have several trees.
const LIST_TREE: usize = 0;
/// The range that covers every index.
const ALL_INDEXES: Range<u64> = 0..u64::MAX;
const NOT_POSITIVE: CommandError = CommandError::Fixed("ERR value is out of range, must be positive");

impl End {
    pub(crate) fn parse(word: &Bytes) -> Result<Self, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"left" => Ok(Self::Left),
            b"right" => Ok(Self::Right),
            _ => Err(CommandError::Syntax),
        }
    }
}

/// Resolves an index, which counts from the end if it is negative. Returns `None` if it is out of range.
fn resolve_index(index: i64, length: u64) -> Option<u64> {
    let position = if index < 0 { length.checked_sub(index.unsigned_abs()) } else { Some(index.unsigned_abs()) };
    position.filter(|&position| position < length)
}

/// Converts inclusive indexes to a half-open range. Negative indexes count from the end.
pub(crate) fn resolve_range(start: i64, end: i64, length: u64) -> Range<u64> {
    let length = i64::try_from(length).unwrap_or(i64::MAX);
    let from_end = |index: i64| if index < 0 { index.saturating_add(length) } else { index };
    let start = from_end(start).max(0);
    let end = from_end(end).min(length - 1) + 1;
    if start < end { start.unsigned_abs()..end.unsigned_abs() } else { 0..0 }
}

/// What a push does if the list does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Skip,
}

/// `LPUSH key element [element …]` and `RPUSH`, and `LPUSHX` and `RPUSHX`, which skip a missing list.
pub(crate) async fn push(
    store: &Store<'_>,
    arguments: &[Bytes],
    end: End,
    if_missing: IfMissing,
) -> Result<Reply, CommandError> {
    let mut list = open(store, &arguments[1]).await?;
    if if_missing == IfMissing::Skip && !list.exists {
        return Ok(Reply::Integer(0));
    }
    for element in &arguments[2..] {
        push_element(&mut list, end, element).await?;
    }
    let length = list.len();
    list.save().await?;
    Ok(Reply::number(length))
}

/// `LPOP key [count]` and `RPOP`
pub(crate) async fn pop(store: &Store<'_>, arguments: &[Bytes], end: End) -> Result<Reply, CommandError> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => Some(integer(count).and_then(|count| usize::try_from(count).ok()).ok_or(NOT_POSITIVE)?),
        _ => return Err(CommandError::Arity(String::from(if end == End::Left { "lpop" } else { "rpop" }))),
    };
    let mut list = open(store, &arguments[1]).await?;
    if !list.exists {
        return Ok(if count.is_some() { Reply::NullArray } else { Reply::Null });
    }
    let popped = pop_elements(&mut list, end, count.unwrap_or(1)).await?;
    if !popped.is_empty() {
        list.save().await?;
    }
    let mut popped = popped.into_iter().map(Reply::Bulk);
    Ok(if count.is_some() { Reply::Array(popped.collect()) } else { popped.next().unwrap_or(Reply::Null) })
}

/// `LLEN key`
pub(crate) async fn llen(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(open(store, key).await?.len()))
}

/// `LRANGE key start stop`
pub(crate) async fn lrange(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let start = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let stop = integer(&arguments[3]).ok_or(CommandError::NotInteger)?;
    let mut list = open(store, &arguments[1]).await?;
    let mut indexes = resolve_range(start, stop, list.len());
    let mut reply = LongReply::new(store);
    while let Some(part) = reply.next_part(&mut indexes, Direction::Forward) {
        reply.push_read(list.entries(LIST_TREE, part).await.map(values_reply))?;
    }
    reply.finish(values_reply(list.entries(LIST_TREE, indexes).await?))
}

pub(super) fn values_reply(entries: Vec<Entry>) -> Reply {
    Reply::Array(entries.into_iter().map(|entry| Reply::Bulk(entry.value)).collect())
}

/// `LINDEX key index`
pub(crate) async fn lindex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let index = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let mut list = open(store, &arguments[1]).await?;
    let Some(position) = resolve_index(index, list.len()) else { return Ok(Reply::Null) };
    let entry = list.with_tree(LIST_TREE, |tree| tree.get(position)).await?;
    Ok(entry.map_or(Reply::Null, |entry| Reply::Bulk(entry.value)))
}

/// `LSET key index element`
pub(crate) async fn lset(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut list = open(store, &arguments[1]).await?;
    if !list.exists {
        return Err(CommandError::Fixed("ERR no such key"));
    }
    let index = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let position = resolve_index(index, list.len()).ok_or(CommandError::Fixed("ERR index out of range"))?;
    let entry = entry(&arguments[3]);
    list.with_tree(LIST_TREE, |tree| tree.replace(position, &entry)).await?;
    list.save().await?;
    Ok(Reply::OK)
}

/// `LREM key count element`: a negative count removes from the tail, and 0 removes all occurrences.
pub(crate) async fn lrem(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let count = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let matches_max =
        if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
    let mut list = open(store, &arguments[1]).await?;
    let mut positions = Vec::new();
    // `search` continues for as long as `visit` returns `true`.
    let visit = |position, entry: Entry| {
        positions.extend((entry.value == arguments[3]).then_some(position));
        Ok(positions.len() < matches_max)
    };
    let direction = if count < 0 { Direction::Backward } else { Direction::Forward };
    list.search(LIST_TREE, ALL_INDEXES, direction, visit).await?;
    if positions.is_empty() {
        return Ok(Reply::Integer(0));
    }
    // Remove from last to first, so that the remaining indexes stay valid.
    positions.sort_unstable();
    for &position in positions.iter().rev() {
        list.with_tree(LIST_TREE, |tree| tree.remove(position..position + 1)).await?;
    }
    list.save().await?;
    Ok(Reply::count(positions.len()))
}

/// `LTRIM key start stop`
pub(crate) async fn ltrim(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let start = integer(&arguments[2]).ok_or(CommandError::NotInteger)?;
    let stop = integer(&arguments[3]).ok_or(CommandError::NotInteger)?;
    let mut list = open(store, &arguments[1]).await?;
    let length = list.len();
    let kept = resolve_range(start, stop, list.len());
    if kept.is_empty() && list.exists {
        store.delete(arguments[1].clone()).await?;
    } else if kept != (0..length) {
        list.with_tree(LIST_TREE, |tree| tree.remove(kept.end..length)).await?;
        list.with_tree(LIST_TREE, |tree| tree.remove(0..kept.start)).await?;
        list.save().await?;
    }
    Ok(Reply::OK)
}

/// `LINSERT key BEFORE | AFTER pivot element`
pub(crate) async fn linsert(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let offset = match arguments[2].to_ascii_lowercase().as_slice() {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(CommandError::Syntax),
    };
    let mut list = open(store, &arguments[1]).await?;
    if !list.exists {
        return Ok(Reply::Integer(0));
    }
    let mut pivot = None;
    let visit = |position, entry: Entry| {
        pivot = (entry.value == arguments[3]).then_some(position);
        Ok(pivot.is_none())
    };
    list.search(LIST_TREE, ALL_INDEXES, Direction::Forward, visit).await?;
    let Some(pivot) = pivot else { return Ok(Reply::Integer(-1)) };
    let entry = entry(&arguments[4]);
    list.with_tree(LIST_TREE, |tree| tree.insert(pivot + offset, &entry)).await?;
    let length = list.len();
    list.save().await?;
    Ok(Reply::number(length))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
pub(crate) async fn lpos(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut rank = 1;
    let mut count = None;
    let mut length_max = 0;
    for option in arguments[3..].chunks(2) {
        let [name, value] = option else { return Err(CommandError::Syntax) };
        let value = integer(value).ok_or(CommandError::NotInteger)?;
        match name.to_ascii_lowercase().as_slice() {
            b"rank" if value == 0 => {
                return Err(CommandError::Fixed(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative \
                     to start from the end of the list",
                ));
            }
            b"rank" => rank = value,
            b"count" => {
                let matches_max =
                    usize::try_from(value).map_err(|_| CommandError::Fixed("ERR COUNT can't be negative"))?;
                count = Some(if matches_max == 0 { usize::MAX } else { matches_max });
            }
            b"maxlen" => {
                length_max =
                    u64::try_from(value).map_err(|_| CommandError::Fixed("ERR MAXLEN can't be negative"))?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let mut list = open(store, &arguments[1]).await?;
    let length = list.len();
    let scan_length = if length_max == 0 { length } else { length_max.min(length) };
    let range = if rank < 0 { length - scan_length..length } else { 0..scan_length };
    let mut to_skip = rank.unsigned_abs() - 1;
    let mut found = Vec::new();
    let matches_max = count.unwrap_or(1);
    let visit = |position, entry: Entry| {
        if entry.value == arguments[2] {
            match to_skip {
                0 => found.push(Reply::number(position)),
                _ => to_skip -= 1,
            }
        }
        Ok(found.len() < matches_max)
    };
    let direction = if rank < 0 { Direction::Backward } else { Direction::Forward };
    list.search(LIST_TREE, range, direction, visit).await?;
    Ok(match count {
        Some(_) => Reply::Array(found),
        None => found.into_iter().next().unwrap_or(Reply::Null),
    })
}

/// `LMOVE source destination LEFT | RIGHT LEFT | RIGHT`, and one non-blocking attempt of `BLMOVE`. `ends` is `None` for
/// `RPOPLPUSH`. `source` and `destination` are each a store and a key.
pub(crate) async fn lmove(
    source: (&Store<'_>, &Bytes),
    destination: (&Store<'_>, &Bytes),
    ends: Option<(&Bytes, &Bytes)>,
) -> Result<Reply, CommandError> {
    let (from, to) = match ends {
        Some((from, to)) => (End::parse(from)?, End::parse(to)?),
        None => (End::Right, End::Left),
    };
    let mut list = open(source.0, source.1).await?;
    if !list.exists {
        return Ok(Reply::Null);
    }
    if source.0.stored_key(source.1) == destination.0.stored_key(destination.1) {
        let Some(element) = pop_elements(&mut list, from, 1).await?.pop() else { return Ok(Reply::Null) };
        push_element(&mut list, to, &element).await?;
        list.save().await?;
        return Ok(Reply::Bulk(element));
    }
    let mut target = open(destination.0, destination.1).await?;
    let Some(element) = pop_elements(&mut list, from, 1).await?.pop() else { return Ok(Reply::Null) };
    push_element(&mut target, to, &element).await?;
    list.save().await?;
    target.save().await?;
    Ok(Reply::Bulk(element))
}

/// The parsed arguments of LMPOP and ZMPOP: `numkeys key [key …] END [COUNT count]`, where `END` is `LEFT` or `RIGHT` for
/// LMPOP, and `MIN` or `MAX` for ZMPOP.
pub(crate) struct MultiPop<'a, T> {
    pub(crate) keys: &'a [Bytes],
    pub(crate) from: T,
    pub(crate) count: usize,
}

impl<'a, T> MultiPop<'a, T> {
    pub(crate) fn parse(
        arguments: &'a [Bytes],
        parse_end: fn(&Bytes) -> Result<T, CommandError>,
    ) -> Result<Self, CommandError> {
        let no_keys = CommandError::Fixed("ERR numkeys should be greater than 0");
        let key_count = parse_positive(&arguments[0]).ok_or(no_keys)?;
        let keys_end =
            key_count.checked_add(1).filter(|&index| index < arguments.len()).ok_or(CommandError::Syntax)?;
        let from = parse_end(&arguments[keys_end])?;
        let count = match &arguments[keys_end + 1..] {
            [] => 1,
            [option, count] if option.eq_ignore_ascii_case(b"count") => {
                parse_positive(count).ok_or(CommandError::Fixed("ERR count should be greater than 0"))?
            }
            _ => return Err(CommandError::Syntax),
        };
        Ok(Self { keys: &arguments[1..keys_end], from, count })
    }
}

/// `LMPOP numkeys key [key …] LEFT | RIGHT [COUNT count]`.
pub(crate) async fn lmpop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let MultiPop { keys, from, count } = MultiPop::parse(&arguments[1..], End::parse)?;
    Ok(match pop_first(store, keys, from, count).await? {
        Some((key, popped)) => {
            let popped = popped.into_iter().map(Reply::Bulk).collect();
            Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(popped)])
        }
        None => Reply::NullArray,
    })
}

/// `BLPOP key [key …] timeout`, `BRPOP`: one attempt, without blocking.
pub(crate) async fn bpop(store: &Store<'_>, arguments: &[Bytes], end: End) -> Result<Reply, CommandError> {
    Ok(match pop_first(store, &arguments[1..arguments.len() - 1], end, 1).await? {
        Some((key, popped)) => Reply::Array(std::iter::once(key.clone()).chain(popped).map(Reply::Bulk).collect()),
        None => Reply::NullArray,
    })
}

/// Pops elements from the first key that exists. Returns that key and the elements.
async fn pop_first<'a>(
    store: &Store<'_>,
    keys: &'a [Bytes],
    end: End,
    count: usize,
) -> Result<Option<(&'a Bytes, Vec<Bytes>)>, CommandError> {
    for key in keys {
        let mut list = open(store, key).await?;
        if list.exists {
            let popped = pop_elements(&mut list, end, count).await?;
            list.save().await?;
            return Ok(Some((key, popped)));
        }
    }
    Ok(None)
}
