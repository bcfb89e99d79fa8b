//! Set operations on sorted sets: `ZUNION`, `ZINTER` and `ZDIFF`, their `STORE` variants, and `ZINTERCARD`.

use super::concurrent_reads::read_each;
use super::sets::{self, SetOperation};
use super::sorted_sets::{members_reply, parse_float, store_members};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::Collection;
use crate::types::encoding::sorted_set::{Members, nan_to_zero};
use crate::types::set;
use crate::types::sorted_set::{SortedSet, members_with_scores};
use bytes::Bytes;
use dynamo::object::Kind;
use std::collections::HashMap;

/// A lookup costs about as much as reading this many members in order.
const LOOKUP_MEMBERS: u64 = 8;
/// The number of members that are looked up at a time.
const BATCH_MEMBERS: usize = 256;

/// Returns the members and scores of `key`, which was read as `found`. Each member of a plain set has the score 1.
async fn input_members(store: &Store<'_>, key: &Bytes, found: &ReadResult) -> Result<Members, CommandError> {
    let members = match found.visible().map(|visible| visible.kind) {
        Some(Kind::Set) => {
            set::members(store, key, found).await.map(|all| all.into_iter().map(|member| (member, 1.0)).collect())
        }
        _ => members_with_scores(store, key, found).await,
    };
    members.map_err(CommandError::without_reply)
}

/// Like [`input_members`], but only for those among `candidates`.
async fn look_up(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
    candidates: Vec<Bytes>,
) -> Result<Members, CommandError> {
    let mut members = Vec::new();
    // Each batch opens the set again, which drops the pages of the previous one.
    for batch in candidates.chunks(BATCH_MEMBERS) {
        let scores = match found.visible().map(|visible| visible.kind) {
            Some(Kind::Set) => {
                let found =
                    set::are_members(&mut Collection::from_read(store, key, Kind::Set, found)?, batch).await?;
                found.into_iter().map(|is_member| is_member.then_some(1.0)).collect()
            }
            _ => SortedSet::from_read(store, key, found)?.scores(batch).await?,
        };
        members.extend(
            batch.iter().zip(scores).filter_map(|(member, score)| Some((member.clone(), nan_to_zero(score?)))),
        );
    }
    Ok(members)
}

impl SetOperation {
    fn command_name(self, has_destination: bool) -> &'static str {
        match (self, has_destination) {
            (Self::Union, false) => "zunion",
            (Self::Union, true) => "zunionstore",
            (Self::Intersection, false) => "zinter",
            (Self::Intersection, true) => "zinterstore",
            (Self::Difference, false) => "zdiff",
            (Self::Difference, true) => "zdiffstore",
        }
    }
}

/// Reads the input sets. Returns each with its length and the index of its key, in the order in which to combine them. As in Redis, a union or
/// intersection starts with the smallest set. The order matters, because floating-point addition is not associative.
///
/// To bound memory use, read results are kept only until their total size exceeds the maximum reply size. Later results are `None`,
/// and the caller must read those keys again.
async fn read_inputs(
    store: &Store<'_>,
    keys: &[Bytes],
    operation: SetOperation,
) -> Result<Vec<(u64, usize, Option<ReadResult>)>, CommandError> {
    let bytes_max = store.limits().connection_reply_bytes_max;
    let (mut sets, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    read_each(store, keys.iter(), |key_index, found| {
        let kind = found.visible().map(|visible| visible.kind).filter(|kind| *kind == Kind::Set);
        let length =
            Collection::from_read(store, &keys[key_index], kind.unwrap_or(Kind::SortedSet), &found)?.len();
        bytes += found.object().encoded_len();
        sets.push((length, key_index, (bytes <= bytes_max).then_some(found)));
        Ok(())
    })
    .await?;
    let by_length = operation != SetOperation::Difference;
    sets.sort_unstable_by_key(|(length, key_index, _)| (by_length.then_some(*length), *key_index));
    Ok(sets)
}

/// Returns the members in a fixed order, because a transaction that is executed again must read the same pages.
fn sorted_names(members: &HashMap<Bytes, f64>) -> Vec<Bytes> {
    let mut names = Vec::from_iter(members.keys().cloned());
    names.sort_unstable();
    names
}

/// Returns the intersection, union or difference of several sets, with aggregated scores.
async fn combine(
    store: &Store<'_>,
    keys: &[Bytes],
    weights: &[f64],
    aggregate: Aggregate,
    operation: SetOperation,
) -> Result<HashMap<Bytes, f64>, CommandError> {
    let mut result: HashMap<Bytes, f64> = HashMap::new();
    for (position, (length, key_index, found)) in
        read_inputs(store, keys, operation).await?.into_iter().enumerate()
    {
        let (key, weight) = (&keys[key_index], weights[key_index]);
        let found = match found {
            Some(found) => found,
            None => store.read(key).await?,
        };
        let needs_all =
            position == 0 || operation == SetOperation::Union || length < result.len() as u64 * LOOKUP_MEMBERS;
        let members = match needs_all {
            true => input_members(store, key, &found).await?.into_iter(),
            false => look_up(store, key, &found, sorted_names(&result)).await?.into_iter(),
        };
        let weighted = |score: f64| match operation {
            _ if matches!(aggregate, Aggregate::Count) => weight,
            // As in Redis, an intersection keeps a NaN product (0 × infinity) of any set but the first. Adding the NaN then
            // resets the member's sum to 0.
            SetOperation::Intersection if position > 0 => score * weight,
            _ => nan_to_zero(score * weight),
        };
        let members: HashMap<Bytes, f64> = members.map(|(member, score)| (member, weighted(score))).collect();
        match operation {
            _ if position == 0 => result = members,
            SetOperation::Difference => result.retain(|member, _| !members.contains_key(member)),
            SetOperation::Intersection => result.retain(|member, score| {
                members.get(member).map(|other| *score = aggregate.apply(*score, *other)).is_some()
            }),
            SetOperation::Union => {
                for (member, score) in members {
                    result
                        .entry(member)
                        .and_modify(|total| *total = aggregate.apply(*total, score))
                        .or_insert(score);
                }
            }
        }
    }
    Ok(result)
}

/// `ZUNION numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]` and the like, and their STORE
/// variants if `destination` is given. `arguments` starts at `numkeys`. The inputs may also be plain sets.
pub(crate) async fn execute(
    store: &Store<'_>,
    arguments: &[Bytes],
    operation: SetOperation,
    destination: Option<&Bytes>,
) -> Result<Reply, CommandError> {
    let count = integer(&arguments[0]).ok_or(CommandError::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|&count| count > 0).ok_or_else(|| {
        let command = operation.command_name(destination.is_some());
        CommandError::Other(format!("ERR at least 1 input key is needed for '{command}' command"))
    })?;
    let keys = arguments.get(1..count.saturating_add(1)).ok_or(CommandError::Syntax)?;
    let (mut weights, mut aggregate, mut with_scores) = (vec![1.0; count], Aggregate::Sum, false);
    let accepts_weights = operation != SetOperation::Difference;
    let mut options = &arguments[count + 1..];
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"weights", rest) if accepts_weights && rest.len() >= count => {
                let (values, rest) = rest.split_at(count);
                let not_float = CommandError::Fixed("ERR weight value is not a float");
                let values = values.iter().map(|weight| parse_float(weight).ok_or(not_float.clone()));
                weights = values.collect::<Result<_, _>>()?;
                rest
            }
            (b"aggregate", [function, rest @ ..]) if accepts_weights => {
                aggregate = Aggregate::parse(function)?;
                rest
            }
            (b"withscores", rest) if destination.is_none() => {
                with_scores = true;
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    let result = combine(store, keys, &weights, aggregate, operation).await?;
    let mut members: Members = result.into_iter().collect();
    match destination {
        Some(destination) => store_members(store, destination, members).await,
        None => {
            // Adding 0.0 normalizes negative zero.
            let score = |(_, score): &(Bytes, f64)| score + 0.0;
            members.sort_by(|a, b| score(a).total_cmp(&score(b)).then_with(|| a.0.cmp(&b.0)));
            Ok(members_reply(members, with_scores))
        }
    }
}

/// `ZINTERCARD numkeys key [key …] [LIMIT limit]`
pub(crate) async fn zintercard(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let no_keys = CommandError::Fixed("ERR at least 1 input key is needed for 'zintercard' command");
    let count = integer(&arguments[1]).ok_or(CommandError::NotInteger)?;
    let count = usize::try_from(count).ok().filter(|&count| count > 0).ok_or(no_keys)?;
    let keys = arguments.get(2..count.saturating_add(2)).ok_or(CommandError::Syntax)?;
    let limit = sets::parse_limit(&arguments[count + 2..])?;
    let common = combine(store, keys, &vec![1.0; count], Aggregate::Sum, SetOperation::Intersection).await?;
    Ok(Reply::count(common.len().min(limit)))
}

#[derive(Clone, Copy, Debug)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that have the member.
    Count,
}

impl Aggregate {
    fn parse(word: &Bytes) -> Result<Self, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"sum" => Ok(Self::Sum),
            b"min" => Ok(Self::Min),
            b"max" => Ok(Self::Max),
            b"count" => Ok(Self::Count),
            _ => Err(CommandError::Syntax),
        }
    }

    fn apply(self, first: f64, second: f64) -> f64 {
        match self {
            // The sum of opposite infinities is zero, as in Redis.
            Self::Sum | Self::Count => nan_to_zero(first + second),
            Self::Min => first.min(second),
            Self::Max => first.max(second),
        }
    }
}
