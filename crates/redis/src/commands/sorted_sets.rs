//! Sorted sets: ZADD, ZRANGE, ZPOPMIN and the like.
//!
//! A command opens a [`SortedSet`], which reads its contents on demand. Changes stay in memory until the command calls `save`.

use super::lists::{self, MultiPop};
use super::long_reply::LongReply;
use super::sets::{self, CollectionScan};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Reply, format_double};
use crate::types::collection::Direction;
use crate::types::encoding::sorted_set::Members;
use crate::types::sorted_set::{Bounds, LexBound, SortedSet};
use bytes::Bytes;
use dynamo::object::Kind;
use std::ops::Range;

pub(super) const NOT_FLOAT: CommandError = CommandError::Fixed("ERR value is not a valid float");
const INVALID_SCORE_RANGE: CommandError = CommandError::Fixed("ERR min or max is not a float");
const INVALID_LEX_RANGE: CommandError = CommandError::Fixed("ERR min or max not valid string range item");

impl Bounds {
    fn parse_scores(min: &Bytes, max: &Bytes) -> Result<Self, CommandError> {
        // As in Redis, an empty string parses as zero.
        let number = |text: &[u8]| {
            if text.is_empty() { Ok(0.0) } else { parse_nearest_float(text).ok_or(INVALID_SCORE_RANGE) }
        };
        let bound = |text: &Bytes| match text.strip_prefix(b"(") {
            Some(text) => Ok((number(text)?, true)),
            None => Ok::<_, CommandError>((number(text)?, false)),
        };
        let ((min, min_open), (max, max_open)) = (bound(min)?, bound(max)?);
        Ok(Self::Scores { min, min_open, max, max_open })
    }

    fn parse_lex(min: &Bytes, max: &Bytes) -> Result<Self, CommandError> {
        let bound = |text: &Bytes| match &text[..] {
            b"-" => Ok(LexBound::Lowest),
            b"+" => Ok(LexBound::Highest),
            [b'[', ..] => Ok(LexBound::Closed(text.slice(1..))),
            [b'(', ..] => Ok(LexBound::Open(text.slice(1..))),
            _ => Err(INVALID_LEX_RANGE),
        };
        Ok(Self::Lex { min: bound(min)?, max: bound(max)? })
    }
}

/// Parses a floating-point number. Returns `None` if the text is invalid or NaN, or if the number overflows or underflows an `f64`.
pub(crate) fn parse_float(text: &[u8]) -> Option<f64> {
    let mantissa = text.split(|byte| b"eE".contains(byte)).next().unwrap_or_default();
    let is_written_as_zero = !mantissa.iter().any(|digit| (b'1'..=b'9').contains(digit));
    let is_in_range = |number: &f64| number.is_finite() && (*number == 0.0) == is_written_as_zero;
    // Infinity is accepted only if it is spelled as a word, such as `inf`.
    parse_nearest_float(text).filter(|number| is_in_range(number) || !mantissa.iter().any(u8::is_ascii_digit))
}

/// Parses a number to the nearest `f64`, which is infinity on overflow and zero on underflow. Rejects NaN.
pub(super) fn parse_nearest_float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse::<f64>().ok().filter(|number| !number.is_nan())
}

/// Builds the reply for a list of members.
pub(super) fn members_reply(members: Members, with_scores: bool) -> Reply {
    if !with_scores {
        return Reply::Array(members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect());
    }
    scored_members_reply(members)
}

/// Builds the reply for a list of members with their scores. Each pair is a nested array in RESP3.
fn scored_members_reply(members: Members) -> Reply {
    Reply::Pairs(members.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score))).collect())
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member …]`
pub(crate) async fn zadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut only_new = false;
    let mut only_existing = false;
    let mut only_greater = false;
    let mut only_less = false;
    let mut counts_changed = false;
    let mut increments = false;
    let mut rest = &arguments[2..];
    while let [option, tail @ ..] = rest {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" => only_new = true,
            b"xx" => only_existing = true,
            b"gt" => only_greater = true,
            b"lt" => only_less = true,
            b"ch" => counts_changed = true,
            b"incr" => increments = true,
            _ => break,
        }
        rest = tail;
    }
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    if only_new && only_existing {
        return Err(CommandError::Fixed("ERR XX and NX options at the same time are not compatible"));
    }
    if (only_greater && only_less) || (only_new && (only_greater || only_less)) {
        return Err(CommandError::Fixed("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if increments && rest.len() > 2 {
        return Err(CommandError::Fixed("ERR INCR option supports a single increment-element pair"));
    }
    let (pairs, _) = rest.as_chunks();
    let pairs = pairs.iter().map(|[score, member]| Ok((member.clone(), parse_float(score).ok_or(NOT_FLOAT)?)));
    let pairs: Members = pairs.collect::<Result<_, CommandError>>()?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    set.prefetch(&pairs).await?;
    let mut added = 0;
    let mut updated = 0;
    let mut incr_reply = Reply::Null;
    for (member, score) in pairs {
        let old_score = set.score(&member).await?;
        let score = if increments { old_score.unwrap_or(0.0) + score } else { score };
        if score.is_nan() {
            return Err(CommandError::Fixed("ERR resulting score is not a number (NaN)"));
        }
        let is_allowed = match old_score {
            None => !only_existing,
            Some(old_score) => {
                !only_new && (!only_greater || score > old_score) && (!only_less || score < old_score)
            }
        };
        if !is_allowed {
            continue;
        }
        incr_reply = Reply::Double(score);
        match old_score {
            None => added += 1,
            // Negative zero compares equal to zero, so it is not an update.
            Some(old_score) => updated += i64::from(old_score != score),
        }
        set.insert(&member, old_score, score).await?;
    }
    if added + updated > 0 {
        set.save().await?;
    }
    Ok(if increments { incr_reply } else { Reply::Integer(if counts_changed { added + updated } else { added }) })
}

/// `ZINCRBY key increment member`
pub(crate) async fn zincrby(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let increment = parse_float(&arguments[2]).ok_or(NOT_FLOAT)?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let old_score = set.score(&arguments[3]).await?;
    let score = old_score.unwrap_or(0.0) + increment;
    if score.is_nan() {
        return Err(CommandError::Fixed("ERR resulting score is not a number (NaN)"));
    }
    set.insert(&arguments[3], old_score, score).await?;
    set.save().await?;
    Ok(Reply::Double(score))
}

/// `ZREM key member [member …]`
pub(crate) async fn zrem(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let removed = set.remove(&arguments[2..]).await?;
    if removed > 0 {
        set.save().await?;
    }
    Ok(Reply::number(removed))
}

/// `ZCARD key`
pub(crate) async fn zcard(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    Ok(Reply::number(SortedSet::open(store, key).await?.len()))
}

/// `ZSCORE key member`
pub(crate) async fn zscore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let score = SortedSet::open(store, &arguments[1]).await?.score(&arguments[2]).await?;
    Ok(score.map_or(Reply::Null, Reply::Double))
}

/// `ZMSCORE key member [member …]`
pub(crate) async fn zmscore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scores = SortedSet::open(store, &arguments[1]).await?.scores(&arguments[2..]).await?;
    Ok(Reply::Array(scores.into_iter().map(|score| score.map_or(Reply::Null, Reply::Double)).collect()))
}

/// `ZRANK key member [WITHSCORE]`, `ZREVRANK`
pub(crate) async fn zrank(
    store: &Store<'_>,
    arguments: &[Bytes],
    direction: Direction,
) -> Result<Reply, CommandError> {
    let with_score = match &arguments[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(CommandError::Syntax),
    };
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let Some(score) = set.score(&arguments[2]).await? else {
        return Ok(if with_score { Reply::NullArray } else { Reply::Null });
    };
    let ascending_rank = set.rank(&arguments[2], score).await?;
    let rank = Reply::number(match direction {
        Direction::Forward => ascending_rank,
        Direction::Backward => set.len() - 1 - ascending_rank,
    });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

/// `ZCOUNT key min max`, `ZLEXCOUNT`
pub(crate) async fn zcount(store: &Store<'_>, arguments: &[Bytes], by: RangeBy) -> Result<Reply, CommandError> {
    let bounds =
        if by == RangeBy::Lex { Bounds::parse_lex } else { Bounds::parse_scores }(&arguments[2], &arguments[3])?;
    let ranks = SortedSet::open(store, &arguments[1]).await?.rank_range(&bounds).await?;
    Ok(Reply::number(ranks.end - ranks.start))
}

/// How the bounds of a range are specified: by rank, by score or lexicographically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// The parsed options of a range command.
pub(crate) struct RangeQuery {
    by: RangeBy,
    direction: Direction,
    with_scores: bool,
    /// The offset and count of LIMIT. A negative count means no limit.
    limit: Option<(i64, i64)>,
}

impl RangeQuery {
    /// Parses the options after the bounds. `by` and `direction` are what the command's name implies, as in ZREVRANGEBYSCORE. If
    /// `by` is `None`, as for ZRANGE, the options may include BYSCORE, BYLEX and REV.
    pub(crate) fn parse(
        by: Option<RangeBy>,
        direction: Direction,
        mut options: &[Bytes],
    ) -> Result<Self, CommandError> {
        let accepts_by_and_rev = by.is_none();
        let mut query = Self { by: by.unwrap_or(RangeBy::Rank), direction, with_scores: false, limit: None };
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"withscores", rest) => {
                    query.with_scores = true;
                    rest
                }
                (b"limit", [offset, count, rest @ ..]) => {
                    let number = |text| integer(text).ok_or(CommandError::NotInteger);
                    query.limit = Some((number(offset)?, number(count)?));
                    rest
                }
                (b"byscore", rest) if accepts_by_and_rev => {
                    query.by = RangeBy::Score;
                    rest
                }
                (b"bylex", rest) if accepts_by_and_rev => {
                    query.by = RangeBy::Lex;
                    rest
                }
                (b"rev", rest) if accepts_by_and_rev => {
                    query.direction = Direction::Backward;
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        if query.limit.is_some_and(|(_, count)| count != -1) && query.by == RangeBy::Rank {
            return Err(CommandError::Fixed(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if query.with_scores && query.by == RangeBy::Lex {
            return Err(CommandError::Fixed(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        Ok(query)
    }

    /// Returns the selected range of ranks. Rank 0 is the member with the lowest score, even in a reverse query.
    async fn rank_range(
        &self,
        set: &mut SortedSet<'_>,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<Range<u64>, CommandError> {
        let length = set.len();
        if self.by == RangeBy::Rank {
            let start = integer(start).ok_or(CommandError::NotInteger)?;
            let end = integer(end).ok_or(CommandError::NotInteger)?;
            let ranks = lists::resolve_range(start, end, length);
            return Ok(match self.direction {
                Direction::Forward => ranks,
                Direction::Backward => length - ranks.end..length - ranks.start,
            });
        }
        // In a reverse range, the upper bound comes first.
        let (min, max) = if self.direction == Direction::Backward { (end, start) } else { (start, end) };
        let bounds = if self.by == RangeBy::Lex { Bounds::parse_lex } else { Bounds::parse_scores }(min, max)?;
        let ranks = set.rank_range(&bounds).await?;
        let Some((offset, count)) = self.limit else { return Ok(ranks) };
        let Ok(offset) = u64::try_from(offset) else { return Ok(0..0) };
        let offset = offset.min(ranks.end - ranks.start);
        let total = ranks.end - ranks.start;
        let count = u64::try_from(count).unwrap_or(u64::MAX).min(total - offset);
        Ok(match self.direction {
            Direction::Forward => ranks.start + offset..ranks.start + offset + count,
            Direction::Backward => ranks.end - offset - count..ranks.end - offset,
        })
    }

    async fn select(&self, set: &mut SortedSet<'_>, ranks: Range<u64>) -> Result<Members, CommandError> {
        let mut members = set.slice(ranks).await?;
        if self.direction == Direction::Backward {
            members.reverse();
        }
        Ok(members)
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]` and its older variants.
pub(crate) async fn zrange(
    store: &Store<'_>,
    arguments: &[Bytes],
    by: Option<RangeBy>,
    direction: Direction,
) -> Result<Reply, CommandError> {
    let query = RangeQuery::parse(by, direction, &arguments[4..])?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let mut ranks = query.rank_range(&mut set, &arguments[2], &arguments[3]).await?;
    let mut reply = LongReply::new(store);
    while let Some(part) = reply.next_part(&mut ranks, query.direction) {
        reply.push_read(
            query.select(&mut set, part).await.map(|members| members_reply(members, query.with_scores)),
        )?;
    }
    reply.finish(members_reply(query.select(&mut set, ranks).await?, query.with_scores))
}

/// `ZRANGESTORE destination source start stop …`
pub(crate) async fn zrangestore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let query = RangeQuery::parse(/* by */ None, Direction::Forward, &arguments[5..])?;
    if query.with_scores {
        return Err(CommandError::Syntax);
    }
    let mut set = SortedSet::open(store, &arguments[2]).await?;
    let ranks = query.rank_range(&mut set, &arguments[3], &arguments[4]).await?;
    let members = query.select(&mut set, ranks).await?;
    store_members(store, &arguments[1], members).await
}

/// Overwrites a key with a sorted set, or deletes the key if there are no members. Replies with the number of members.
pub(super) async fn store_members(
    store: &Store<'_>,
    key: &Bytes,
    members: Members,
) -> Result<Reply, CommandError> {
    let set = SortedSet::from_members(store, key, members);
    let length = set.len();
    set.save().await?;
    Ok(Reply::number(length))
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE`, `ZREMRANGEBYLEX`
pub(crate) async fn zremrange(store: &Store<'_>, arguments: &[Bytes], by: RangeBy) -> Result<Reply, CommandError> {
    let no_options = &[];
    let query = RangeQuery::parse(Some(by), Direction::Forward, no_options)?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let ranks = query.rank_range(&mut set, &arguments[2], &arguments[3]).await?;
    let removed = ranks.end - ranks.start;
    if removed > 0 && removed == set.len() {
        store.delete(arguments[1].clone()).await?;
    } else if removed > 0 {
        set.remove_range(ranks).await?;
        set.save().await?;
    }
    Ok(Reply::number(removed))
}

/// The end of a sorted set from which members are popped: the lowest or the highest scores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extreme {
    Min,
    Max,
}

impl Extreme {
    /// Parses `MIN | MAX`.
    pub(crate) fn parse(word: &Bytes) -> Result<Self, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"min" => Ok(Self::Min),
            b"max" => Ok(Self::Max),
            _ => Err(CommandError::Syntax),
        }
    }
}

/// `ZPOPMIN key [count]`, `ZPOPMAX`
pub(crate) async fn zpop(store: &Store<'_>, arguments: &[Bytes], from: Extreme) -> Result<Reply, CommandError> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => {
            let count = integer(count).and_then(|count| usize::try_from(count).ok());
            Some(count.ok_or(CommandError::Fixed("ERR value is out of range, must be positive"))?)
        }
        _ => return Err(CommandError::Syntax),
    };
    let popped = pop_members(store, &arguments[1], count.unwrap_or(1), from).await?;
    Ok(match count {
        Some(_) => scored_members_reply(popped),
        // Without a count, the reply is a flat array, even in RESP3.
        None => Reply::Array(
            popped.into_iter().flat_map(|(member, score)| [Reply::Bulk(member), Reply::Double(score)]).collect(),
        ),
    })
}

/// Pops up to `count` members with the highest or lowest scores.
async fn pop_members(
    store: &Store<'_>,
    key: &Bytes,
    count: usize,
    from: Extreme,
) -> Result<Members, CommandError> {
    let mut set = SortedSet::open(store, key).await?;
    let length = set.len();
    let count = length.min(count as u64);
    if count == 0 {
        return Ok(Members::new());
    }
    let mut popped = set.take(if from == Extreme::Max { length - count..length } else { 0..count }).await?;
    if from == Extreme::Max {
        popped.reverse();
    }
    set.save().await?;
    Ok(popped)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) async fn zrandmember(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (count, with_scores) = match &arguments[2..] {
        [] => (None, false),
        [count] => (Some(sets::parse_sample_count(count)?), false),
        [count, option] if option.eq_ignore_ascii_case(b"withscores") => {
            (Some(sets::parse_sample_count(count)?), true)
        }
        _ => return Err(CommandError::Syntax),
    };
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let ranks = sets::sample_indexes(store, set.len(), count.unwrap_or(1))?;
    let sampled = set.members_at(&ranks).await?;
    Ok(match count {
        Some(_) => members_reply(sampled, with_scores),
        None => sampled.into_iter().next().map_or(Reply::Null, |(member, _)| Reply::Bulk(member)),
    })
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) async fn zscan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scan = CollectionScan::parse(&arguments[2..], Kind::SortedSet)?;
    let (members, next_cursor) =
        SortedSet::open(store, &arguments[1]).await?.scan(scan.cursor, scan.count).await?;
    let matching = members.into_iter().filter(|(member, _)| scan.matches(member));
    let pairs = matching.flat_map(|(member, score)| [Reply::Bulk(member), Reply::Text(format_double(score))]);
    Ok(scan.reply(next_cursor, pairs.collect()))
}

/// `ZMPOP numkeys key [key …] MIN | MAX [COUNT count]`
pub(crate) async fn zmpop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let MultiPop { keys, from, count } = MultiPop::parse(&arguments[1..], Extreme::parse)?;
    for key in keys {
        let popped = pop_members(store, key, count, from).await?;
        if !popped.is_empty() {
            let pair = |(member, score)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
            let popped = Reply::Array(popped.into_iter().map(pair).collect());
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), popped]));
        }
    }
    Ok(Reply::NullArray)
}

/// `BZPOPMIN key [key …] timeout`, `BZPOPMAX`: tries each key once, without blocking. The caller does the waiting.
pub(crate) async fn bzpop(store: &Store<'_>, arguments: &[Bytes], from: Extreme) -> Result<Reply, CommandError> {
    for key in &arguments[1..arguments.len() - 1] {
        if let Some((member, score)) = pop_members(store, key, 1, from).await?.pop() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Bulk(member), Reply::Double(score)]));
        }
    }
    Ok(Reply::NullArray)
}
