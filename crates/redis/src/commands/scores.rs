//! The storage of a sorted set: its members ordered by score and, in a large set, also indexed by name.

use super::collection::{Collection, keys_of};
use super::store::{Found, Store};
use crate::collections::{Entry, hash_prefixed, name_of};
use crate::protocol::error::CommandError;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::object::Kind;
use std::ops::Range;

/// Maximum number of members without an index by name. Up to this size, a score is found by linear search.
const MEMBERS_UNNAMED_MAX: u64 = 64;
/// The trees of a sorted set: members by score and name, and scores by name.
const ORDER: usize = 0;
const NAMES: usize = 1;

/// Members with their scores.
pub(crate) type Members = Vec<(Bytes, f64)>;

/// The metadata that marks a sorted set as free of NaN scores. Earlier releases could store NaN, as the product of an infinite
/// score and a weight of 0. Such a score is read as 0.
const NO_NAN: &[u8] = b"1";

/// Maps NaN to 0, as Redis does.
pub(super) fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Maps a score to an integer with the same sort order. Negative zero is treated as zero.
fn ordered(score: f64) -> u64 {
    let bits = (or_zero(score) + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

fn score_of(ordered: u64) -> f64 {
    or_zero(f64::from_bits(if ordered >> 63 == 1 { ordered & !(1 << 63) } else { !ordered }))
}

fn place_key(score: u64, member: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + member.len());
    key.put_u64(score);
    key.put_slice(member);
    key.freeze()
}

fn in_order(member: &[u8], score: f64) -> Entry {
    Entry { key: place_key(ordered(score), member), value: Bytes::new() }
}

fn by_name(member: &[u8], score: f64) -> Entry {
    Entry { key: hash_prefixed(member), value: Bytes::copy_from_slice(&ordered(score).to_be_bytes()) }
}

/// Decodes the member and score from an entry of the first tree.
pub(super) fn member(entry: &Entry) -> (Bytes, f64) {
    let mut key = entry.key.clone();
    let score = key.try_get_u64().unwrap_or_default();
    (key, score_of(score))
}

/// Builds the entries of each tree. If a member is repeated, the last score wins.
pub(super) fn trees(members: Members) -> Vec<Vec<Entry>> {
    let mut names: Vec<(Entry, (Bytes, f64))> =
        members.into_iter().rev().map(|(member, score)| (by_name(&member, score), (member, score))).collect();
    names.sort_by(|(one, _), (other, _)| one.key.cmp(&other.key));
    names.dedup_by(|(later, _), (earlier, _)| later.key == earlier.key);
    let mut order: Vec<Entry> = names.iter().map(|(_, (member, score))| in_order(member, *score)).collect();
    order.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    let is_named = order.len() as u64 > MEMBERS_UNNAMED_MAX;
    let names = is_named.then(|| names.into_iter().map(|(entry, _)| entry).collect());
    std::iter::once(order).chain(names).collect()
}

/// A sorted set opened by a command.
pub(crate) struct SortedSet<'a>(Collection<'a>);

impl<'a> SortedSet<'a> {
    /// Opens the sorted set at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        let mut set = Self(Collection::open(store, key, Kind::SortedSet).await?);
        if set.0.rest() != NO_NAN {
            set.replace_nan().await?;
        }
        Ok(set)
    }

    /// Opens the sorted set at a key that has already been read.
    pub(crate) fn of(store: &'a Store<'a>, key: &'a Bytes, found: &Found) -> Result<Self, CommandError> {
        Ok(Self(Collection::of(store, key, Kind::SortedSet, found)?))
    }

    /// Creates a sorted set with these members. Saving it replaces the key's current value.
    pub(crate) fn filled(store: &'a Store<'a>, key: &'a Bytes, members: Members) -> Self {
        let mut set = Collection::filled(store, key, Kind::SortedSet, trees(members));
        set.set_rest(Bytes::from_static(NO_NAN));
        Self(set)
    }

    /// Replaces NaN scores with 0. They sort before or after all other scores.
    async fn replace_nan(&mut self) -> Result<(), CommandError> {
        let lowest = place_key(ordered(f64::NEG_INFINITY), b"");
        let behind = place_key(ordered(f64::INFINITY) + 1, b"");
        self.0.load_keys(ORDER, &[lowest.clone(), behind.clone()]).await?;
        let (first, end) = (self.below(&lowest).await?, self.below(&behind).await?);
        for places in [end..self.len(), 0..first] {
            let members = self.slice(places.clone()).await?;
            self.0.with(ORDER, |order| order.remove(places.clone())).await?;
            for (member, score) in &members {
                self.insert(member, None, *score).await?;
            }
        }
        self.0.set_rest(Bytes::from_static(NO_NAN));
        Ok(())
    }

    pub(crate) async fn save(self) -> Result<(), CommandError> {
        self.0.save().await
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    fn is_named(&self) -> bool {
        self.0.trees().len() > NAMES
    }

    /// Returns the scores of several members.
    pub(crate) async fn scores(&mut self, members: &[Bytes]) -> Result<Vec<Option<f64>>, CommandError> {
        if !self.is_named() {
            let all: Members = self.slice(0..u64::MAX).await?;
            let score = |name: &Bytes| all.iter().find(|(member, _)| member == name).map(|(_, score)| *score);
            return Ok(members.iter().map(score).collect());
        }
        let entries = self.0.each(NAMES, &keys_of(members), |names, name| names.find(name)).await?;
        let score = |mut entry: Entry| entry.value.try_get_u64().ok().map(score_of);
        Ok(entries.into_iter().map(|entry| entry.and_then(score)).collect())
    }

    /// Returns the score of a member.
    pub(crate) async fn score(&mut self, member: &Bytes) -> Result<Option<f64>, CommandError> {
        Ok(self.scores(std::slice::from_ref(member)).await?.pop().flatten())
    }

    /// Prefetches the pages needed to set these scores.
    pub(crate) async fn load(&mut self, members: &[(Bytes, f64)]) -> Result<(), CommandError> {
        let names: Vec<Bytes> = members.iter().map(|(member, _)| member.clone()).collect();
        let before = self.scores(&names).await?;
        let after = members.iter().map(|(member, score)| in_order(member, *score).key);
        let before = names.iter().zip(before).filter_map(|(name, score)| Some(in_order(name, score?).key));
        let keys: Vec<Bytes> = before.chain(after).collect();
        self.0.load_keys(ORDER, &keys).await
    }

    /// Sets the score of a member. `before` must be its current score.
    pub(crate) async fn insert(
        &mut self,
        member: &Bytes,
        before: Option<f64>,
        score: f64,
    ) -> Result<(), CommandError> {
        if let Some(before) = before {
            if ordered(before) == ordered(score) {
                return Ok(());
            }
            let before = in_order(member, before).key;
            self.0.with(ORDER, |order| order.take(&before)).await?;
        }
        let (place, name) = (in_order(member, score), by_name(member, score));
        self.0.with(ORDER, |order| order.set(&place)).await?;
        if self.is_named() {
            self.0.with(NAMES, |names| names.set(&name)).await?;
        } else if self.len() > MEMBERS_UNNAMED_MAX {
            let all = self.slice(0..u64::MAX).await?;
            let mut names: Vec<Entry> = all.iter().map(|(member, score)| by_name(member, *score)).collect();
            names.sort_unstable_by(|one, other| one.key.cmp(&other.key));
            self.0.add_tree(names);
        }
        Ok(())
    }

    /// Removes members, and returns how many existed.
    pub(crate) async fn remove(&mut self, members: &[Bytes]) -> Result<u64, CommandError> {
        let before = self.len();
        let scores = self.scores(members).await?;
        let keys = members.iter().zip(scores).filter_map(|(member, score)| Some(in_order(member, score?).key));
        let keys: Vec<Bytes> = keys.collect();
        self.0.each(ORDER, &keys, |order, key| order.take(key)).await?;
        self.forget_names(members).await?;
        Ok(before - self.len())
    }

    /// Removes and returns the members in a range of ranks.
    pub(crate) async fn take(&mut self, places: Range<u64>) -> Result<Members, CommandError> {
        let taken = self.slice(places.clone()).await?;
        self.0.with(ORDER, |order| order.remove(places.clone())).await?;
        let names: Vec<Bytes> = taken.iter().map(|(member, _)| member.clone()).collect();
        self.forget_names(&names).await?;
        Ok(taken)
    }

    async fn forget_names(&mut self, members: &[Bytes]) -> Result<(), CommandError> {
        if self.is_named() {
            self.0.each(NAMES, &keys_of(members), |names, name| names.take(name)).await?;
        }
        Ok(())
    }

    /// Returns the members in a range of ranks with their scores, in ascending order.
    pub(crate) async fn slice(&mut self, places: Range<u64>) -> Result<Members, CommandError> {
        Ok(self.0.entries(ORDER, places).await?.iter().map(member).collect())
    }

    /// Calls `look` for each member whose score is in one of these half-open ranges, until it returns `false`.
    pub(crate) async fn look_between(
        &mut self,
        ranges: &[(u64, u64)],
        mut look: impl FnMut(Bytes, f64) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        #[allow(clippy::cast_precision_loss, reason = "they have 52 bits")]
        let end = |score: u64| place_key(ordered(score as f64), b"");
        let ends: Vec<Bytes> = ranges.iter().flat_map(|&(from, to)| [end(from), end(to)]).collect();
        self.0.load_keys(ORDER, &ends).await?;
        let mut places = Vec::with_capacity(ranges.len());
        for ends in ends.chunks_exact(2) {
            places.push(self.below(&ends[0]).await?..self.below(&ends[1]).await?);
        }
        let look = |_, entry: Entry| {
            let (member, score) = member(&entry);
            look(member, score)
        };
        self.0.walk_all(ORDER, places, false, look).await
    }

    /// Returns the members at these ranks.
    pub(crate) async fn pick(&mut self, places: &[u64]) -> Result<Members, CommandError> {
        Ok(self.0.pick(ORDER, places).await?.iter().map(member).collect())
    }

    /// Returns the rank of a member with this score.
    pub(crate) async fn rank(&mut self, member: &[u8], score: f64) -> Result<u64, CommandError> {
        self.below(&in_order(member, score).key).await
    }

    async fn below(&mut self, key: &Bytes) -> Result<u64, CommandError> {
        Ok(self.0.with(ORDER, |order| order.rank(key)).await?.0)
    }

    /// Returns the number of members that would sort before `key` if all had this score. As in Redis, the result is meaningful
    /// only if members with different scores are still in lexicographical order.
    async fn named_below(&mut self, key: &Bytes, score: f64) -> Result<u64, CommandError> {
        let (mut start, mut end) = (0, self.len());
        while start < end {
            let middle = u64::midpoint(start, end);
            match self.pick(&[middle]).await?.pop() {
                Some((member, _)) if in_order(&member, score).key < *key => start = middle + 1,
                _ => end = middle,
            }
        }
        Ok(start)
    }

    /// Returns the range of ranks between two bounds.
    pub(crate) async fn places(&mut self, between: &Between) -> Result<Range<u64>, CommandError> {
        let (first, end) = match between {
            Between::Scores { min, min_open, max, max_open } => (
                place_key(ordered(*min) + u64::from(*min_open), b""),
                place_key(ordered(*max) + u64::from(!*max_open), b""),
            ),
            Between::Names { min, max } => {
                let ends = self.pick(&[0, self.len().saturating_sub(1)]).await?;
                let [(_, score), .., (_, last)] = ends[..] else { return Ok(0..0) };
                let (first, end) = (min.key(score, false), max.key(score, true));
                if ordered(score) < ordered(last) {
                    let start = self.named_below(&first, score).await?;
                    return Ok(start..self.named_below(&end, score).await?.max(start));
                }
                (first, end)
            }
        };
        let (start, end) = (self.below(&first).await?, self.below(&end).await?);
        Ok(start..end.max(start))
    }

    /// Returns about `count` members starting at `cursor`, and the next cursor.
    pub(crate) async fn scan(&mut self, cursor: u64, count: u64) -> Result<(Members, u64), CommandError> {
        if !self.is_named() {
            return Ok((self.slice(0..u64::MAX).await?, 0));
        }
        let (entries, next) = self.0.scan(NAMES, cursor, count).await?;
        let member =
            |mut entry: Entry| (name_of(&entry.key), score_of(entry.value.try_get_u64().unwrap_or_default()));
        Ok((entries.into_iter().map(member).collect(), next))
    }
}

/// The bounds of a range by score, or of a lexicographical range.
pub(crate) enum Between {
    Scores { min: f64, min_open: bool, max: f64, max_open: bool },
    Names { min: Name, max: Name },
}

/// A bound of a lexicographical range.
pub(crate) enum Name {
    Lowest,
    Highest,
    Closed(Bytes),
    Open(Bytes),
}

impl Name {
    /// Converts the bound to a tree key: the inclusive start of the range or, if `is_end` is set, its exclusive end.
    fn key(&self, score: f64, is_end: bool) -> Bytes {
        match self {
            Self::Lowest => Bytes::new(),
            Self::Highest => place_key(u64::MAX, b""),
            Self::Closed(name) | Self::Open(name) => {
                let is_behind = matches!(self, Self::Open(_)) != is_end;
                let key = place_key(ordered(score), name);
                // The immediate successor of a name is that name followed by a zero byte.
                if is_behind { Bytes::from([&key[..], &[0]].concat()) } else { key }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scores_preserve_numeric_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.5, -1.0, -1e-300, 0.0, 1e-300, 1.0, 1.5, 1e300, f64::INFINITY];
        assert!(scores.is_sorted_by(|one, other| ordered(*one) < ordered(*other)));
        scores.iter().for_each(|&score| assert_eq!(score_of(ordered(score)), score));
        assert_eq!(ordered(-0.0), ordered(0.0));
        assert_eq!([f64::NAN, -f64::NAN].map(ordered), [ordered(0.0); 2]);
    }
}
