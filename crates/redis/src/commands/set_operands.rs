//! The inputs of set operations such as `SINTER` and `ZUNION`, and the size of their intersection.

use super::concurrent_reads::read_each;
use crate::collections::name_of;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::types::collection::Collection;
use crate::types::encoding::sorted_set::{Members, nan_to_zero};
use crate::types::set;
use crate::types::sorted_set::SortedSet;
use bytes::Bytes;
use dynamo::object::Kind;
use std::ops::Range;

/// The score of each member of a plain set.
const PLAIN_SCORE: f64 = 1.0;
/// In its first step, [`intersection_size`] examines its limit times this many members. Each further step is
/// larger than the previous one by the same factor.
const STEP_GROWTH: u64 = 16;

/// A set operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetOperation {
    /// SINTER, ZINTER.
    Intersection,
    /// SUNION, ZUNION.
    Union,
    /// SDIFF, ZDIFF: the first set minus the others.
    Difference,
}

impl SetOperation {
    /// Whether to continue with the next inputs after this error, and to report it at the end.
    ///
    /// A program runs again whenever it lacks pages. If it continues, it requests the pages of all inputs together, so the number of
    /// runs does not grow with the number of inputs. An intersection stops, because each input reduces the pages that it needs next.
    pub(super) fn continues_after(self, error: &CommandError, store: &Store<'_>) -> bool {
        *error == CommandError::MissingPages && store.is_program() && self != Self::Intersection
    }
}

/// A key that is an input of a set operation.
pub(super) struct Input<'a> {
    /// Its index among the command's keys.
    pub(super) index: usize,
    key: &'a Bytes,
    /// `Set` if the command accepts only plain sets, and `SortedSet` if it accepts both types.
    accepted: Kind,
    length: u64,
    /// `None` if the key must be read again.
    found: Option<ReadResult>,
}

/// An open input.
pub(super) enum Operand<'a> {
    Plain(Collection<'a>),
    Sorted(SortedSet<'a>),
}

/// Reads the input keys, and returns them in the order in which to combine them. As in Redis, a union or
/// intersection starts with the smallest set. The order matters, because floating-point addition is not
/// associative. `accepted` is the type that the keys may have. A plain set is accepted in any case.
///
/// To bound memory use, read results are kept only until their total size exceeds the maximum reply size.
pub(super) async fn read_inputs<'a>(
    store: &Store<'_>,
    keys: &'a [Bytes],
    accepted: Kind,
    operation: SetOperation,
) -> Result<Vec<Input<'a>>, CommandError> {
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut inputs = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    read_each(store, keys.iter(), |index, found| {
        let key = &keys[index];
        let length = Operand::from_read(store, key, accepted, &found)?.len();
        bytes += found.object().encoded_len();
        inputs.push(Input { index, key, accepted, length, found: (bytes <= bytes_max).then_some(found) });
        Ok(())
    })
    .await?;
    let by_length = operation != SetOperation::Difference;
    inputs.sort_unstable_by_key(|input| (by_length.then_some(input.length), input.index));
    Ok(inputs)
}

/// Counts the members that all these keys have, up to `limit`. It examines the smallest set in growing steps, and stops at the limit.
pub(super) async fn intersection_size(
    store: &Store<'_>,
    keys: &[Bytes],
    accepted: Kind,
    limit: u64,
) -> Result<u64, CommandError> {
    let inputs = read_inputs(store, keys, accepted, SetOperation::Intersection).await?;
    let Some((smallest, others)) = inputs.split_first() else { return Ok(0) };
    let mut smallest = smallest.open(store).await?;
    let mut examined = 0;
    let mut count = 0;
    let mut step = limit.saturating_mul(STEP_GROWTH);
    while examined < smallest.len() && count < limit {
        let mut common = smallest.first_names(examined..examined.saturating_add(step)).await?;
        examined += common.len() as u64;
        for other in others {
            if common.is_empty() {
                break;
            }
            let found = other.open(store).await?.look_up(&common).await?;
            common = found.into_iter().map(|(member, _)| member).collect();
        }
        count += common.len() as u64;
        // Each step makes a program run again, so its second step covers all remaining members.
        step = if store.is_program() { u64::MAX } else { step.saturating_mul(STEP_GROWTH) };
    }
    Ok(count.min(limit))
}

/// Parses `[LIMIT limit]`, where 0 means unlimited.
pub(super) fn parse_limit(options: &[Bytes]) -> Result<u64, CommandError> {
    let limit = match options {
        [] => 0,
        [option, limit] if option.eq_ignore_ascii_case(b"limit") => {
            let limit = integer(limit).and_then(|limit| u64::try_from(limit).ok());
            limit.ok_or(CommandError::Fixed("ERR LIMIT can't be negative"))?
        }
        _ => return Err(CommandError::Syntax),
    };
    Ok(if limit == 0 { u64::MAX } else { limit })
}

impl<'a> Input<'a> {
    pub(super) async fn open(&self, store: &'a Store<'a>) -> Result<Operand<'a>, CommandError> {
        match &self.found {
            Some(found) => Operand::from_read(store, self.key, self.accepted, found),
            None => Operand::from_read(store, self.key, self.accepted, &store.read(self.key).await?),
        }
    }
}

impl<'a> Operand<'a> {
    fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        accepted: Kind,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        if accepted == Kind::Set || found.visible().is_some_and(|visible| visible.kind == Kind::Set) {
            Collection::from_read(store, key, Kind::Set, found).map(Self::Plain)
        } else {
            SortedSet::from_read(store, key, found).map(Self::Sorted)
        }
    }

    pub(super) fn len(&self) -> u64 {
        match self {
            Self::Plain(set) => set.len(),
            Self::Sorted(set) => set.len(),
        }
    }

    /// Returns all members with their scores.
    pub(super) async fn members(&mut self) -> Result<Members, CommandError> {
        let members = match self {
            Self::Plain(set) => {
                let names = set::members_of(set).await;
                names.map(|names| names.into_iter().map(|name| (name, PLAIN_SCORE)).collect())
            }
            Self::Sorted(set) => set.slice(0..set.len()).await,
        };
        members.map_err(CommandError::without_reply)
    }

    /// Returns the `candidates` that are members, with their scores. It reads only the pages that may have them.
    pub(super) async fn look_up(&mut self, candidates: &[Bytes]) -> Result<Members, CommandError> {
        let scores = match self {
            Self::Plain(set) => {
                let membership = set::search_members(set, candidates).await?;
                membership.into_iter().map(|is_member| is_member.then_some(PLAIN_SCORE)).collect()
            }
            Self::Sorted(set) => set.search_scores(candidates).await?,
        };
        let found = candidates.iter().zip(scores);
        Ok(found.filter_map(|(member, score)| Some((member.clone(), nan_to_zero(score?)))).collect())
    }

    /// Returns as many of the first members in a range of indexes as fit into memory, but at least one.
    async fn first_names(&mut self, indexes: Range<u64>) -> Result<Vec<Bytes>, CommandError> {
        Ok(match self {
            Self::Plain(set) => set
                .first_entries(set::MEMBER_TREE, indexes)
                .await?
                .iter()
                .map(|entry| name_of(&entry.key))
                .collect(),
            Self::Sorted(set) => set.first_members(indexes).await?.into_iter().map(|(name, _)| name).collect(),
        })
    }
}
