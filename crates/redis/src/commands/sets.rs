//! Sets: SADD, SREM, SMEMBERS and the like.
//!
//! A set is a `Collection` that stores its members in a B-tree, whose nodes (*pages*) are read on demand. The key of a tree entry
//! is a hash of the member followed by the member itself. `name_of` extracts the member from such a key.

use super::long_reply::{LongReply, PART_ELEMENTS};
use crate::collections::{Entry, name_of};
use crate::glob;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::{Collection, Direction};
use crate::types::set::{add, are_members, members_of, open, remove};
use bytes::Bytes;
use dynamo::object::Kind;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};

/// Maximum number of members that one command may sample with replacement.
const SAMPLE_COUNT_MAX: i64 = 1 << 20;
/// The default COUNT of SSCAN, HSCAN and ZSCAN, as in Redis.
const SCAN_COUNT_DEFAULT: u64 = 10;
/// Index of a set's only tree. Other types of `Collection` may have several trees.
const MEMBERS_TREE: usize = 0;

/// `SADD key member [member …]`
pub(crate) async fn sadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::number(add(store, &arguments[1], &arguments[2..]).await?))
}

/// `SREM key member [member …]`
pub(crate) async fn srem(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    Ok(Reply::number(remove(store, &arguments[1], &arguments[2..]).await?))
}

/// `SMEMBERS key`
pub(crate) async fn smembers(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let found = store.read(key).await?;
    let mut reply = LongReply::new(store);
    let mut set = Collection::from_read(store, key, Kind::Set, &found)?;
    if set.len() <= PART_ELEMENTS {
        return Ok(Reply::Set(members_of(&mut set).await?.into_iter().map(Reply::Bulk).collect()));
    }
    let build =
        |entries: Vec<Entry>| Reply::Set(entries.iter().map(|entry| Reply::Bulk(name_of(&entry.key))).collect());
    let mut indexes = 0..set.len();
    while let Some(part) = reply.next_part(&mut indexes, Direction::Forward) {
        reply.push_read(set.entries(MEMBERS_TREE, part).await.map(build))?;
    }
    reply.finish(build(set.entries(MEMBERS_TREE, indexes).await?))
}

/// `SCARD key`
pub(crate) async fn scard(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(open(store, key).await?.len()))
}

/// `SISMEMBER key member`
pub(crate) async fn sismember(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let exists = are_members(&mut open(store, &arguments[1]).await?, &arguments[2..]).await?;
    Ok(Reply::Integer(i64::from(exists == [true])))
}

/// `SMISMEMBER key member [member …]`
pub(crate) async fn smismember(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let membership = are_members(&mut open(store, &arguments[1]).await?, &arguments[2..]).await?;
    Ok(Reply::Array(membership.into_iter().map(|exists| Reply::Integer(i64::from(exists))).collect()))
}

/// `SRANDMEMBER key [count]`: a negative count samples with replacement.
pub(crate) async fn srandmember(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => Some(parse_sample_count(count)?),
        _ => return Err(CommandError::Syntax),
    };
    let mut set = open(store, &arguments[1]).await?;
    let indexes = sample_indexes(store, set.len(), count.unwrap_or(1))?;
    let sampled = set.entries_at(MEMBERS_TREE, &indexes).await?;
    let mut members = sampled.iter().map(|entry| Reply::Bulk(name_of(&entry.key)));
    Ok(if count.is_some() { Reply::Array(members.collect()) } else { members.next().unwrap_or(Reply::Null) })
}

/// Parses the count of SRANDMEMBER, HRANDFIELD or ZRANDMEMBER.
pub(crate) fn parse_sample_count(count: &Bytes) -> Result<i64, CommandError> {
    let count = integer(count).ok_or(CommandError::NotInteger)?;
    if count < -SAMPLE_COUNT_MAX {
        return Err(CommandError::Fixed("ERR value is out of range"));
    }
    Ok(count)
}

/// Samples random indexes below `length`, with replacement if `count` is negative. A retried transaction samples the same
/// indexes. Fails if the sample would exceed the maximum reply size.
pub(crate) fn sample_indexes(store: &Store<'_>, length: u64, count: i64) -> Result<Vec<u64>, CommandError> {
    let mut random = StdRng::seed_from_u64(store.random_number());
    let sample_size = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if length == 0 {
        return Ok(Vec::new());
    }
    let population = usize::try_from(length).unwrap_or(usize::MAX);
    let sample_size = if count < 0 { sample_size } else { sample_size.min(population) };
    let bytes_max = store.limits().connection_reply_bytes_max;
    if sample_size.saturating_mul(size_of::<Bytes>()) > bytes_max {
        return Err(CommandError::TooManyElements { bytes_max });
    }
    if count < 0 {
        return Ok((0..sample_size).map(|_| random.random_range(0..length)).collect());
    }
    Ok(sample(&mut random, population, sample_size).into_iter().map(|index| index as u64).collect())
}

/// `SPOP key [count]`. Must run in a transaction.
pub(crate) async fn spop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => {
            let count = integer(count).filter(|&count| count >= 0);
            Some(count.ok_or(CommandError::Fixed("ERR value is out of range, must be positive"))?)
        }
        _ => return Err(CommandError::Syntax),
    };
    let mut set = open(store, &arguments[1]).await?;
    let indexes = sample_indexes(store, set.len(), count.unwrap_or(1))?;
    let sampled = set.entries_at(MEMBERS_TREE, &indexes).await?;
    for Entry { key, .. } in &sampled {
        set.with_tree(MEMBERS_TREE, |tree| tree.take(key)).await?;
    }
    if !sampled.is_empty() {
        set.save().await?;
    }
    let mut members = sampled.iter().map(|entry| Reply::Bulk(name_of(&entry.key)));
    Ok(match count {
        None => members.next().unwrap_or(Reply::Null),
        Some(_) => Reply::Set(members.collect()),
    })
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) async fn sscan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scan = CollectionScan::parse(&arguments[2..], Kind::Set)?;
    let mut set = open(store, &arguments[1]).await?;
    let (entries, next) = set.scan(MEMBERS_TREE, scan.cursor, scan.count).await?;
    let members = entries.iter().map(|entry| name_of(&entry.key)).filter(|member| scan.matches(member));
    Ok(scan.reply(next, members.map(Reply::Bulk).collect()))
}

/// The parsed arguments of SSCAN, HSCAN and ZSCAN.
pub(crate) struct CollectionScan<'a> {
    /// The position at which to resume, or zero to start.
    pub(crate) cursor: u64,
    /// Approximate number of entries to examine.
    pub(crate) count: u64,
    pattern: Option<&'a Bytes>,
    /// Whether to omit the values (NOVALUES).
    pub(crate) names_only: bool,
}

impl<'a> CollectionScan<'a> {
    /// Parses the cursor and the options. NOVALUES is accepted only for a hash.
    pub(crate) fn parse(arguments: &'a [Bytes], kind: Kind) -> Result<Self, CommandError> {
        let cursor = std::str::from_utf8(&arguments[0]).ok().and_then(|cursor| cursor.parse::<u64>().ok());
        let cursor = cursor.ok_or(CommandError::Cursor)?;
        let mut scan = Self { cursor, count: SCAN_COUNT_DEFAULT, pattern: None, names_only: false };
        let mut options = &arguments[1..];
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"match", [pattern, rest @ ..]) => {
                    scan.pattern = Some(pattern);
                    rest
                }
                (b"count", [count, rest @ ..]) => {
                    let count = integer(count).ok_or(CommandError::NotInteger)?;
                    scan.count =
                        u64::try_from(count).ok().filter(|&count| count > 0).ok_or(CommandError::Syntax)?;
                    rest
                }
                (b"novalues", rest) if kind == Kind::Hash => {
                    scan.names_only = true;
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(scan)
    }

    /// Whether a member or field name matches the MATCH pattern. Without a pattern, every name matches.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, name))
    }

    /// Builds the reply from the next cursor and the items.
    pub(crate) fn reply(&self, next: u64, items: Vec<Reply>) -> Reply {
        Reply::Array(vec![Reply::Text(next.to_string()), Reply::Array(items)])
    }
}
