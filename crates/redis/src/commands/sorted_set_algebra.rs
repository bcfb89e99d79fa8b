//! Set operations on sorted sets: `ZUNION`, `ZINTER` and `ZDIFF`, their `STORE` variants, and `ZINTERCARD`.

use super::set_operands::{Operand, SetOperation, intersection_size, parse_limit, read_inputs};
use super::sorted_sets::{members_reply, parse_float, store_members};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::sorted_set::{Members, nan_to_zero};
use bytes::Bytes;
use dynamo::object::Kind;
use std::collections::HashMap;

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

/// Returns the members of `set` that are in `result`, and possibly others. If `set` is no larger than `result`,
/// all its members are returned. Otherwise only the members of `result` are looked up.
async fn members_among(set: &mut Operand<'_>, result: &HashMap<Bytes, f64>) -> Result<Members, CommandError> {
    if set.len() <= result.len() as u64 {
        return set.members().await;
    }
    set.look_up(&Vec::from_iter(result.keys().cloned())).await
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
    let mut outcome = Ok(());
    for (position, input) in read_inputs(store, keys, Kind::SortedSet, operation).await?.iter().enumerate() {
        let mut set = input.open(store).await?;
        let needs_all = position == 0 || operation == SetOperation::Union;
        let members = if needs_all { set.members().await } else { members_among(&mut set, &result).await };
        let members = match members {
            Err(error) if operation.continues_after(&error, store) => {
                outcome = Err(error);
                continue;
            }
            members => members?.into_iter(),
        };
        let weight = weights[input.index];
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
    outcome.map(|()| result)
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
    let mut weights = vec![1.0; count];
    let mut aggregate = Aggregate::Sum;
    let mut with_scores = false;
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
    let limit = parse_limit(&arguments[count + 2..])?;
    Ok(Reply::number(intersection_size(store, keys, Kind::SortedSet, limit).await?))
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
