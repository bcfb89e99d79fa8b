//! Sorted sets: ZADD, ZRANGE, ZPOPMIN and the like.

use super::lists::{self, Take};
use super::scores::{Between, Members, Name, SortedSet};
use super::sets::{self, PartScan};
use super::store::{Found, Store};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::{Reply, number_text};
use bytes::Bytes;
use std::ops::Range;

pub(super) const NOT_FLOAT: CommandError = CommandError::Fixed("ERR value is not a valid float");
const NOT_RANGE: CommandError = CommandError::Fixed("ERR min or max is not a float");
const NOT_LEXICAL: CommandError = CommandError::Fixed("ERR min or max not valid string range item");

/// Returns all members of a sorted set with their scores, in score order.
pub(super) async fn scored(store: &Store<'_>, key: &Bytes, found: &Found) -> Result<Members, CommandError> {
    SortedSet::of(store, key, found)?.slice(0..u64::MAX).await
}

impl Between {
    fn scores(min: &Bytes, max: &Bytes) -> Result<Self, CommandError> {
        // As in Redis, an empty string parses as zero.
        let number = |text: &[u8]| if text.is_empty() { Ok(0.0) } else { nearest(text).ok_or(NOT_RANGE) };
        let bound = |text: &Bytes| match text.strip_prefix(b"(") {
            Some(text) => Ok((number(text)?, true)),
            None => Ok::<_, CommandError>((number(text)?, false)),
        };
        let ((min, min_open), (max, max_open)) = (bound(min)?, bound(max)?);
        Ok(Self::Scores { min, min_open, max, max_open })
    }

    fn names(min: &Bytes, max: &Bytes) -> Result<Self, CommandError> {
        let bound = |text: &Bytes| match &text[..] {
            b"-" => Ok(Name::Lowest),
            b"+" => Ok(Name::Highest),
            [b'[', ..] => Ok(Name::Closed(text.slice(1..))),
            [b'(', ..] => Ok(Name::Open(text.slice(1..))),
            _ => Err(NOT_LEXICAL),
        };
        Ok(Self::Names { min: bound(min)?, max: bound(max)? })
    }
}

/// Parses a floating-point number. Returns `None` if it overflows or underflows an `f64`.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    let digits = text.split(|byte| b"eE".contains(byte)).next().unwrap_or_default();
    let is_zero = !digits.iter().any(|digit| (b'1'..=b'9').contains(digit));
    let is_kept = |number: &f64| number.is_finite() && (*number == 0.0) == is_zero;
    // Infinity is accepted only if it is spelled as a word, such as `inf`.
    nearest(text).filter(|number| is_kept(number) || !digits.iter().any(u8::is_ascii_digit))
}

/// Parses a number to the nearest `f64`. Rejects NaN.
pub(super) fn nearest(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse::<f64>().ok().filter(|number| !number.is_nan())
}

/// Builds the reply for a list of members. With scores, each pair is a nested array in RESP3.
pub(super) fn listed(members: Members, with_scores: bool) -> Reply {
    if !with_scores {
        return Reply::Array(members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect());
    }
    Reply::Pairs(members.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score))).collect())
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member …]`
pub(crate) async fn zadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (mut absent, mut present, mut greater, mut less, mut changes, mut increments) =
        (false, false, false, false, false, false);
    let mut rest = &arguments[2..];
    while let [option, behind @ ..] = rest {
        match option.to_ascii_lowercase().as_slice() {
            b"nx" => absent = true,
            b"xx" => present = true,
            b"gt" => greater = true,
            b"lt" => less = true,
            b"ch" => changes = true,
            b"incr" => increments = true,
            _ => break,
        }
        rest = behind;
    }
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    if absent && present {
        return Err(CommandError::Fixed("ERR XX and NX options at the same time are not compatible"));
    }
    if (greater && less) || (absent && (greater || less)) {
        return Err(CommandError::Fixed("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if increments && rest.len() > 2 {
        return Err(CommandError::Fixed("ERR INCR option supports a single increment-element pair"));
    }
    let pairs = rest.chunks_exact(2).map(|pair| Ok((pair[1].clone(), float(&pair[0]).ok_or(NOT_FLOAT)?)));
    let pairs: Members = pairs.collect::<Result<_, CommandError>>()?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    set.load(&pairs).await?;
    let (mut added, mut updated, mut result) = (0, 0, Reply::Null);
    for (member, score) in pairs {
        let before = set.score(&member).await?;
        let score = if increments { before.unwrap_or(0.0) + score } else { score };
        if score.is_nan() {
            return Err(CommandError::Fixed("ERR resulting score is not a number (NaN)"));
        }
        let wanted = match before {
            None => !present,
            Some(before) => !absent && (!greater || score > before) && (!less || score < before),
        };
        if !wanted {
            continue;
        }
        result = Reply::Double(score);
        match before {
            None => added += 1,
            // Negative zero compares equal to zero, so it is not an update.
            Some(before) => updated += i64::from(before != score),
        }
        set.insert(&member, before, score).await?;
    }
    if added + updated > 0 {
        set.save().await?;
    }
    Ok(if increments { result } else { Reply::Integer(if changes { added + updated } else { added }) })
}

/// `ZINCRBY key increment member`
pub(crate) async fn zincrby(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let by = float(&arguments[2]).ok_or(NOT_FLOAT)?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let before = set.score(&arguments[3]).await?;
    let score = before.unwrap_or(0.0) + by;
    if score.is_nan() {
        return Err(CommandError::Fixed("ERR resulting score is not a number (NaN)"));
    }
    set.insert(&arguments[3], before, score).await?;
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
pub(crate) async fn zrank(store: &Store<'_>, arguments: &[Bytes], reverse: bool) -> Result<Reply, CommandError> {
    let with_score = match &arguments[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(CommandError::Syntax),
    };
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let Some(score) = set.score(&arguments[2]).await? else {
        return Ok(if with_score { Reply::NullArray } else { Reply::Null });
    };
    let below = set.rank(&arguments[2], score).await?;
    let rank = Reply::number(if reverse { set.len() - 1 - below } else { below });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

/// `ZCOUNT key min max`, `ZLEXCOUNT`
pub(crate) async fn zcount(store: &Store<'_>, arguments: &[Bytes], by_name: bool) -> Result<Reply, CommandError> {
    let between = if by_name { Between::names } else { Between::scores }(&arguments[2], &arguments[3])?;
    let places = SortedSet::open(store, &arguments[1]).await?.places(&between).await?;
    Ok(Reply::number(places.end - places.start))
}

/// How the bounds of a range are specified: by rank, by score or lexicographically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Rank,
    Score,
    Name,
}

/// The parsed options of a range command.
pub(crate) struct Asked {
    by: By,
    reverse: bool,
    with_scores: bool,
    limit: Option<(i64, i64)>,
}

impl Asked {
    /// Parses the options after the bounds. If `by` is `None`, as for ZRANGE, they may include BYSCORE, BYLEX and REV.
    pub(crate) fn parse(by: Option<By>, reverse: bool, mut options: &[Bytes]) -> Result<Self, CommandError> {
        let free = by.is_none();
        let mut asked = Self { by: by.unwrap_or(By::Rank), reverse, with_scores: false, limit: None };
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"withscores", rest) => {
                    asked.with_scores = true;
                    rest
                }
                (b"limit", [offset, count, rest @ ..]) => {
                    let number = |text| integer(text).ok_or(CommandError::NotInteger);
                    asked.limit = Some((number(offset)?, number(count)?));
                    rest
                }
                (b"byscore", rest) if free => {
                    asked.by = By::Score;
                    rest
                }
                (b"bylex", rest) if free => {
                    asked.by = By::Name;
                    rest
                }
                (b"rev", rest) if free => {
                    asked.reverse = true;
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        if asked.limit.is_some_and(|(_, count)| count != -1) && asked.by == By::Rank {
            return Err(CommandError::Fixed(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if asked.with_scores && asked.by == By::Name {
            return Err(CommandError::Fixed(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        Ok(asked)
    }

    /// Returns the selected range of ranks, in ascending order.
    async fn places(
        &self,
        set: &mut SortedSet<'_>,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<Range<u64>, CommandError> {
        let length = set.len();
        if self.by == By::Rank {
            let start = integer(start).ok_or(CommandError::NotInteger)?;
            let end = integer(end).ok_or(CommandError::NotInteger)?;
            let places = lists::range(start, end, length);
            return Ok(if self.reverse { length - places.end..length - places.start } else { places });
        }
        // In a reverse range, the upper bound comes first.
        let (min, max) = if self.reverse { (end, start) } else { (start, end) };
        let between = if self.by == By::Name { Between::names } else { Between::scores }(min, max)?;
        let places = set.places(&between).await?;
        let Some((offset, count)) = self.limit else { return Ok(places) };
        let Ok(offset) = u64::try_from(offset) else { return Ok(0..0) };
        let (offset, all) = (offset.min(places.end - places.start), places.end - places.start);
        let count = u64::try_from(count).unwrap_or(u64::MAX).min(all - offset);
        Ok(match self.reverse {
            false => places.start + offset..places.start + offset + count,
            true => places.end - offset - count..places.end - offset,
        })
    }

    async fn select(&self, set: &mut SortedSet<'_>, start: &Bytes, end: &Bytes) -> Result<Members, CommandError> {
        let places = self.places(set, start, end).await?;
        let mut members = set.slice(places).await?;
        if self.reverse {
            members.reverse();
        }
        Ok(members)
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]` and its older variants.
pub(crate) async fn zrange(
    store: &Store<'_>,
    arguments: &[Bytes],
    by: Option<By>,
    reverse: bool,
) -> Result<Reply, CommandError> {
    let asked = Asked::parse(by, reverse, &arguments[4..])?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let members = asked.select(&mut set, &arguments[2], &arguments[3]).await?;
    Ok(listed(members, asked.with_scores))
}

/// `ZRANGESTORE destination source start stop …`
pub(crate) async fn zrangestore(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let asked = Asked::parse(None, false, &arguments[5..])?;
    if asked.with_scores {
        return Err(CommandError::Syntax);
    }
    let mut set = SortedSet::open(store, &arguments[2]).await?;
    let members = asked.select(&mut set, &arguments[3], &arguments[4]).await?;
    write(store, &arguments[1], members).await
}

/// Overwrites a key with a sorted set, or deletes the key if there are no members. Replies with the number of members.
pub(super) async fn write(store: &Store<'_>, key: &Bytes, members: Members) -> Result<Reply, CommandError> {
    let set = SortedSet::filled(store, key, members);
    let length = set.len();
    set.save().await?;
    Ok(Reply::number(length))
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE`, `ZREMRANGEBYLEX`
pub(crate) async fn zremrange(store: &Store<'_>, arguments: &[Bytes], by: By) -> Result<Reply, CommandError> {
    let asked = Asked::parse(Some(by), false, &[])?;
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let places = asked.places(&mut set, &arguments[2], &arguments[3]).await?;
    let removed = places.end - places.start;
    if removed > 0 && removed == set.len() {
        store.delete(arguments[1].clone()).await?;
    } else if removed > 0 {
        set.take(places).await?;
        set.save().await?;
    }
    Ok(Reply::number(removed))
}

/// `ZPOPMIN key [count]`, `ZPOPMAX`
pub(crate) async fn zpop(store: &Store<'_>, arguments: &[Bytes], highest: bool) -> Result<Reply, CommandError> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => {
            let count = integer(count).and_then(|count| usize::try_from(count).ok());
            Some(count.ok_or(CommandError::Fixed("ERR value is out of range, must be positive"))?)
        }
        _ => return Err(CommandError::Syntax),
    };
    let taken = pop(store, &arguments[1], count.unwrap_or(1), highest).await?;
    Ok(match count {
        Some(_) => listed(taken, true),
        // Without a count, the reply is a flat array, even in RESP3.
        None => Reply::Array(
            taken.into_iter().flat_map(|(member, score)| [Reply::Bulk(member), Reply::Double(score)]).collect(),
        ),
    })
}

/// Pops up to `count` members with the highest or lowest scores.
async fn pop(store: &Store<'_>, key: &Bytes, count: usize, highest: bool) -> Result<Members, CommandError> {
    let mut set = SortedSet::open(store, key).await?;
    let length = set.len();
    let count = length.min(count as u64);
    if count == 0 {
        return Ok(Members::new());
    }
    let mut taken = set.take(if highest { length - count..length } else { 0..count }).await?;
    if highest {
        taken.reverse();
    }
    set.save().await?;
    Ok(taken)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) async fn zrandmember(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (count, with_scores) = match &arguments[2..] {
        [] => (None, false),
        [count] => (Some(sets::count_to_draw(count)?), false),
        [count, option] if option.eq_ignore_ascii_case(b"withscores") => (Some(sets::count_to_draw(count)?), true),
        _ => return Err(CommandError::Syntax),
    };
    let mut set = SortedSet::open(store, &arguments[1]).await?;
    let places = sets::draw(store, set.len(), count.unwrap_or(1))?;
    let drawn = set.pick(&places).await?;
    Ok(match count {
        Some(_) => listed(drawn, with_scores),
        None => drawn.into_iter().next().map_or(Reply::Null, |(member, _)| Reply::Bulk(member)),
    })
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) async fn zscan(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let scan = PartScan::parse(&arguments[2..], false)?;
    let (members, next) = SortedSet::open(store, &arguments[1]).await?.scan(scan.cursor, scan.count).await?;
    let wanted = members.into_iter().filter(|(member, _)| scan.wants(member));
    let pairs = wanted.flat_map(|(member, score)| [Reply::Bulk(member), Reply::Text(number_text(score))]);
    Ok(scan.page(next, pairs.collect()))
}

/// `ZMPOP numkeys key [key …] MIN | MAX [COUNT count]`
pub(crate) async fn zmpop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let Take { keys, from: highest, count } = Take::parse(&arguments[1..], highest)?;
    for key in keys {
        let taken = pop(store, key, count, highest).await?;
        if !taken.is_empty() {
            let pair = |(member, score)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
            let taken = Reply::Array(taken.into_iter().map(pair).collect());
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), taken]));
        }
    }
    Ok(Reply::NullArray)
}

/// Parses `MIN | MAX`. Returns `true` for MAX.
pub(crate) fn highest(word: &Bytes) -> Result<bool, CommandError> {
    match word.to_ascii_lowercase().as_slice() {
        b"min" => Ok(false),
        b"max" => Ok(true),
        _ => Err(CommandError::Syntax),
    }
}

/// `BZPOPMIN key [key …] timeout`, `BZPOPMAX`: one attempt, without blocking.
pub(crate) async fn bzpop(store: &Store<'_>, arguments: &[Bytes], highest: bool) -> Result<Reply, CommandError> {
    for key in &arguments[1..arguments.len() - 1] {
        if let Some((member, score)) = pop(store, key, 1, highest).await?.pop() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Bulk(member), Reply::Double(score)]));
        }
    }
    Ok(Reply::NullArray)
}
