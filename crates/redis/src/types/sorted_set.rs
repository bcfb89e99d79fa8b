//! The storage of a sorted set: its members ordered by score and, in a large set, also indexed by name.
//!
//! The order and the index are each a tree of a [`Collection`]. The tree nodes below the root, the *pages*, are stored under separate
//! keys and read on demand, which is why most methods are async. Changes stay in memory until [`SortedSet::save`].

mod name_index;

use super::collection::{Collection, Direction};
use super::encoding::sorted_set::{Members, build_trees, decode_member, encode_score, score_entry, score_key};
use crate::collections::Entry;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Kind;
use name_index::Search;
use std::ops::Range;

/// Index of the tree whose keys are a score followed by a member's name. Every sorted set has this tree.
const BY_SCORE: usize = 0;

/// The metadata that marks a sorted set as free of NaN scores. Versions up to 0.3.0 could store NaN, as the product of an
/// infinite score and a weight of 0. A stored NaN is read as 0.
const NO_NAN: &[u8] = b"1";

const ALL_RANKS: Range<u64> = 0..u64::MAX;
/// Sorts before all other names, so a key with this name is the lowest key for its score.
const LOWEST_NAME: &[u8] = b"";

/// A sorted set opened by a command.
pub(crate) struct SortedSet<'a> {
    trees: Collection<'a>,
    /// The last search for members, if the set has no complete index.
    search: Search,
    /// Number of members that the command has inserted or moved.
    inserted: u64,
}

impl<'a> SortedSet<'a> {
    fn new(trees: Collection<'a>) -> Self {
        Self { trees, search: Search::default(), inserted: 0 }
    }

    /// Opens the sorted set at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        let mut set = Self::new(Collection::open(store, key, Kind::SortedSet).await?);
        if set.trees.metadata() != NO_NAN {
            set.replace_nan().await?;
        }
        Ok(set)
    }

    /// Opens the sorted set at a key that has already been read. Unlike `open`, this does not repair stored NaN scores: such members
    /// read as score 0, but stay at either end of the order.
    pub(crate) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        Ok(Self::new(Collection::from_read(store, key, Kind::SortedSet, found)?))
    }

    /// Creates a sorted set with these members. Saving it replaces the key's current value.
    pub(crate) fn from_members(store: &'a Store<'a>, key: &'a Bytes, members: Members) -> Self {
        let mut set = Collection::from_trees(store, key, Kind::SortedSet, build_trees(members));
        set.set_metadata(Bytes::from_static(NO_NAN));
        Self::new(set)
    }

    /// Moves the members that are stored with a NaN score to the score 0. A stored NaN sorts below -inf or above +inf, depending on
    /// its sign bit.
    async fn replace_nan(&mut self) -> Result<(), CommandError> {
        let lowest = score_key(encode_score(f64::NEG_INFINITY), LOWEST_NAME);
        let past_highest = score_key(encode_score(f64::INFINITY) + 1, LOWEST_NAME);
        self.trees.prefetch_keys(BY_SCORE, &[lowest.clone(), past_highest.clone()]).await?;
        let (first, end) = (self.count_below(&lowest).await?, self.count_below(&past_highest).await?);
        for ranks in [end..self.len(), 0..first] {
            let members = self.slice(ranks.clone()).await?;
            self.trees.with_tree(BY_SCORE, |by_score| by_score.remove(ranks.clone())).await?;
            // `slice` has decoded each NaN as 0. The old entries are already removed, so there is no old score.
            for (member, score) in &members {
                self.insert(member, /* old_score */ None, *score).await?;
            }
        }
        self.trees.set_metadata(Bytes::from_static(NO_NAN));
        Ok(())
    }

    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        self.index_after_search().await?;
        self.trees.save().await
    }

    pub(crate) fn len(&self) -> u64 {
        self.trees.len()
    }

    /// Returns the score of a member.
    pub(crate) async fn score(&mut self, member: &Bytes) -> Result<Option<f64>, CommandError> {
        Ok(self.scores(std::slice::from_ref(member)).await?.pop().flatten())
    }

    /// Prefetches the pages needed to set these scores.
    pub(crate) async fn prefetch(&mut self, members: &[(Bytes, f64)]) -> Result<(), CommandError> {
        let names: Vec<Bytes> = members.iter().map(|(member, _)| member.clone()).collect();
        let old_scores = self.scores(&names).await?;
        let new_keys = members.iter().map(|(member, score)| score_entry(member, *score).key);
        let old_keys =
            names.iter().zip(old_scores).filter_map(|(name, score)| Some(score_entry(name, score?).key));
        let keys: Vec<Bytes> = old_keys.chain(new_keys).collect();
        self.trees.release_pages();
        self.trees.prefetch_keys(BY_SCORE, &keys).await
    }

    /// Sets the score of a member. `old_score` must be its current score, or `None` if the member is new.
    pub(crate) async fn insert(
        &mut self,
        member: &Bytes,
        old_score: Option<f64>,
        score: f64,
    ) -> Result<(), CommandError> {
        if let Some(old_score) = old_score {
            if encode_score(old_score) == encode_score(score) {
                return Ok(());
            }
            let old_key = score_entry(member, old_score).key;
            self.trees.with_tree(BY_SCORE, |by_score| by_score.take(&old_key)).await?;
        }
        let entry = score_entry(member, score);
        self.trees.with_tree(BY_SCORE, |by_score| by_score.set(&entry)).await?;
        self.index(member, score).await
    }

    /// Removes members, and returns how many existed.
    pub(crate) async fn remove(&mut self, members: &[Bytes]) -> Result<u64, CommandError> {
        let old_len = self.len();
        let scores = self.scores(members).await?;
        let keys = members.iter().zip(scores).filter_map(|(member, score)| Some(score_entry(member, score?).key));
        let keys: Vec<Bytes> = keys.collect();
        self.trees.map_keys(BY_SCORE, &keys, |by_score, key| by_score.take(key)).await?;
        self.unindex(members).await?;
        Ok(old_len - self.len())
    }

    /// Removes and returns the members in a range of ranks.
    pub(crate) async fn take(&mut self, ranks: Range<u64>) -> Result<Members, CommandError> {
        let taken = self.slice(ranks.clone()).await?;
        self.trees.with_tree(BY_SCORE, |by_score| by_score.remove(ranks.clone())).await?;
        let names: Vec<Bytes> = taken.iter().map(|(member, _)| member.clone()).collect();
        self.unindex(&names).await?;
        Ok(taken)
    }

    /// Removes the members in a range of ranks.
    pub(crate) async fn remove_range(&mut self, ranks: Range<u64>) -> Result<(), CommandError> {
        let mut indexed = ranks.start..ranks.end.min(self.indexed_count());
        while !indexed.is_empty() {
            let entries = self.trees.first_entries(BY_SCORE, indexed.clone()).await?;
            self.unindex(&Vec::from_iter(entries.iter().map(|entry| decode_member(entry).0))).await?;
            indexed.start += entries.len() as u64;
        }
        self.trees.with_tree(BY_SCORE, |by_score| by_score.remove(ranks.clone())).await
    }

    /// Returns the members in a range of ranks with their scores, in ascending order.
    pub(crate) async fn slice(&mut self, ranks: Range<u64>) -> Result<Members, CommandError> {
        Ok(self.trees.entries(BY_SCORE, ranks).await?.iter().map(decode_member).collect())
    }

    /// Like [`slice`](Self::slice), but returns only as many of the first members as fit into memory, and at least one.
    pub(crate) async fn first_members(&mut self, ranks: Range<u64>) -> Result<Members, CommandError> {
        Ok(self.trees.first_entries(BY_SCORE, ranks).await?.iter().map(decode_member).collect())
    }

    /// Calls `visit` for each member whose score is in one of these half-open ranges of geohashes, until `visit` returns `false`.
    pub(crate) async fn visit_score_ranges(
        &mut self,
        ranges: &[(u64, u64)],
        mut visit: impl FnMut(Bytes, f64) -> Result<bool, CommandError> + Send,
    ) -> Result<(), CommandError> {
        #[allow(clippy::cast_precision_loss, reason = "geohash scores have only 52 bits")]
        let boundary_key = |score: u64| score_key(encode_score(score as f64), LOWEST_NAME);
        let boundaries: Vec<Bytes> =
            ranges.iter().flat_map(|&(from, to)| [boundary_key(from), boundary_key(to)]).collect();
        self.trees.prefetch_keys(BY_SCORE, &boundaries).await?;
        let mut ranks = Vec::with_capacity(ranges.len());
        for [start, end] in boundaries.as_chunks().0 {
            ranks.push(self.count_below(start).await?..self.count_below(end).await?);
        }
        let visit = |_, entry: Entry| {
            let (member, score) = decode_member(&entry);
            visit(member, score)
        };
        self.trees.walk_ranges(BY_SCORE, ranks, Direction::Forward, visit).await
    }

    /// Returns the members at these ranks.
    pub(crate) async fn members_at(&mut self, ranks: &[u64]) -> Result<Members, CommandError> {
        Ok(self.trees.entries_at(BY_SCORE, ranks).await?.iter().map(decode_member).collect())
    }

    /// Returns the rank of a member with this score.
    pub(crate) async fn rank(&mut self, member: &[u8], score: f64) -> Result<u64, CommandError> {
        self.count_below(&score_entry(member, score).key).await
    }

    /// Returns the number of members that sort before this key of the `BY_SCORE` tree.
    async fn count_below(&mut self, key: &Bytes) -> Result<u64, CommandError> {
        let (count, _) = self.trees.with_tree(BY_SCORE, |by_score| by_score.rank(key)).await?;
        self.trees.release_pages();
        Ok(count)
    }

    /// Returns the number of members whose names sort before the name in `key`, ignoring their scores. `key` must be built with `score`.
    /// As in Redis, the result is meaningful only if the order by score is also the order by name.
    async fn count_lex_below(&mut self, key: &Bytes, score: f64) -> Result<u64, CommandError> {
        let mut start = 0;
        let mut end = self.len();
        while start < end {
            let middle = u64::midpoint(start, end);
            self.trees.release_pages();
            match self.members_at(&[middle]).await?.pop() {
                Some((member, _)) if score_entry(&member, score).key < *key => start = middle + 1,
                _ => end = middle,
            }
        }
        Ok(start)
    }

    /// Returns the range of ranks between two bounds.
    pub(crate) async fn rank_range(&mut self, bounds: &Bounds) -> Result<Range<u64>, CommandError> {
        let (first, end) = match bounds {
            // Adding 1 to an encoded score gives the next higher score.
            Bounds::Scores { min, min_open, max, max_open } => (
                score_key(encode_score(*min) + u64::from(*min_open), LOWEST_NAME),
                score_key(encode_score(*max) + u64::from(!*max_open), LOWEST_NAME),
            ),
            Bounds::Lex { min, max } => {
                let extremes = self.members_at(&[0, self.len().saturating_sub(1)]).await?;
                let [(_, lowest_score), .., (_, highest_score)] = extremes[..] else { return Ok(0..0) };
                let first = min.start_key(lowest_score);
                let end = max.end_key(lowest_score);
                // All members normally have the same score. If they do not, the tree cannot be searched by key.
                if encode_score(lowest_score) < encode_score(highest_score) {
                    let start = self.count_lex_below(&first, lowest_score).await?;
                    return Ok(start..self.count_lex_below(&end, lowest_score).await?.max(start));
                }
                (first, end)
            }
        };
        let (start, end) = (self.count_below(&first).await?, self.count_below(&end).await?);
        Ok(start..end.max(start))
    }
}

/// The bounds of a range by score, or of a lexicographical range. An *open* bound is exclusive.
pub(crate) enum Bounds {
    Scores { min: f64, min_open: bool, max: f64, max_open: bool },
    Lex { min: LexBound, max: LexBound },
}

/// A bound of a lexicographical range.
pub(crate) enum LexBound {
    Lowest,
    Highest,
    Closed(Bytes),
    Open(Bytes),
}

impl LexBound {
    /// Returns the tree key at which a range with this lower bound starts, inclusively.
    fn start_key(&self, score: f64) -> Bytes {
        self.key(score, matches!(self, Self::Open(_)))
    }

    /// Returns the tree key at which a range with this upper bound ends, exclusively.
    fn end_key(&self, score: f64) -> Bytes {
        self.key(score, matches!(self, Self::Closed(_)))
    }

    /// Returns the tree key of the bound's name or, if `is_after` is set, the key that follows it.
    fn key(&self, score: f64, is_after: bool) -> Bytes {
        match self {
            Self::Lowest => Bytes::new(),
            Self::Highest => score_key(u64::MAX, LOWEST_NAME),
            Self::Closed(name) | Self::Open(name) => {
                let key = score_key(encode_score(score), name);
                // The immediate successor of a name is that name followed by a zero byte.
                if is_after { Bytes::from([&key[..], &[0]].concat()) } else { key }
            }
        }
    }
}

/// Returns all members of a sorted set with their scores, in score order.
pub(crate) async fn members_with_scores(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
) -> Result<Members, CommandError> {
    SortedSet::from_read(store, key, found)?.slice(ALL_RANKS).await
}
