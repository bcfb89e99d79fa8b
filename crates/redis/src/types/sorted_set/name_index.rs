//! Finds the members of a sorted set by name.
//!
//! In a small set, a lookup searches through all members. A larger set has an *index*: a tree whose keys are a
//! hash of a name followed by that name, and whose values are the scores.
//!
//! The whole index may be too large for one transaction, so successive writes build it in steps. An *unfinished*
//! index contains exactly the members with the lowest ranks. A lookup searches through the remaining members.

use super::{ALL_RANKS, BY_SCORE, SortedSet};
use crate::collections::{Entry, MissingPages, Tree, cursor_of, hash_prefixed, name_of};
use crate::protocol::error::CommandError;
use crate::store::SLOT_WRITTEN_BYTES_MAX;
use crate::types::collection::{Direction, STEP_BYTES, hash_prefixed_keys};
use crate::types::encoding::sorted_set::{
    Members, UNINDEXED_MEMBERS_MAX, decode_member, decode_score, name_entry,
};
use bytes::{Buf, Bytes};
use std::collections::BTreeMap;

/// The number of the tree that is the index.
const BY_NAME: usize = 1;
/// A set with few members also gets an index, once a search reads more than this many bytes.
const UNINDEXED_BYTES_MAX: usize = 4 << 20;
/// Limits how far one command extends an unfinished index. The command indexes at most this many members, plus as
/// many as it has inserted into the set.
const STEP_MEMBERS_MAX: u64 = 256;
/// A command may extend an unfinished index until its transaction has written this much. The rest is left to later commands.
const STEP_WRITTEN_BYTES: usize = 4 << 20;
/// Maximum size of the pages that indexing a member modifies, without the member itself.
const MEMBER_OVERHEAD_BYTES: usize = 16 << 10;
/// A transaction that has written fewer bytes than this is *small*. A larger transaction may need the rest of its
/// write limit for its own members.
const SMALL_TRANSACTION_BYTES: usize = 1 << 20;

/// The result of searching for members.
#[derive(Default)]
pub(super) struct Search {
    /// The names that were searched for, with their current scores.
    scores: BTreeMap<Bytes, Option<f64>>,
    /// Total size of the members that are not in the index.
    bytes: usize,
}

impl Search {
    fn scores_of(&self, members: &[Bytes]) -> Vec<Option<f64>> {
        members.iter().map(|member| self.scores.get(member).copied().flatten()).collect()
    }
}

impl SortedSet<'_> {
    /// Returns the scores of several members.
    pub(crate) async fn scores(&mut self, members: &[Bytes]) -> Result<Vec<Option<f64>>, CommandError> {
        if self.has_full_index() {
            return self.indexed_scores(members).await;
        }
        if !members.iter().all(|member| self.search.scores.contains_key(member)) {
            let indexed = self.indexed_scores(members).await?;
            self.search_unindexed(members, indexed).await?;
        }
        Ok(self.search.scores_of(members))
    }

    /// Like [`scores`](Self::scores), but for any number of members, which the command does not change.
    pub(crate) async fn search_scores(&mut self, members: &[Bytes]) -> Result<Vec<Option<f64>>, CommandError> {
        if members.is_empty() {
            return Ok(Vec::new());
        }
        let indexed = match self.indexed_count() {
            0 => vec![None; members.len()],
            _ => self.trees.search_keys(BY_NAME, &hash_prefixed_keys(members), find_score).await?,
        };
        if self.has_full_index() {
            return Ok(indexed);
        }
        self.search_unindexed(members, indexed).await?;
        Ok(self.search.scores_of(members))
    }

    /// Searches the part of the set that is not indexed for `members`, and stores the result in `search`.
    /// `indexed` holds the result of looking up each member in the index.
    async fn search_unindexed(
        &mut self,
        members: &[Bytes],
        indexed: Vec<Option<f64>>,
    ) -> Result<(), CommandError> {
        let mut search = Search { scores: members.iter().cloned().zip(indexed).collect(), bytes: 0 };
        let visit = |_, entry: Entry| {
            let (member, score) = decode_member(&entry);
            search.bytes += member.len();
            if let Some(found) = search.scores.get_mut(&member) {
                *found = Some(score);
            }
            Ok(true)
        };
        self.trees.search(BY_SCORE, self.indexed_count()..self.len(), Direction::Forward, visit).await?;
        self.search = search;
        Ok(())
    }

    /// Returns about `count` members starting at `cursor`, and the next cursor, which is 0 at the end. A set without an index is
    /// returned in one call, unless it is large.
    pub(crate) async fn scan(&mut self, cursor: u64, count: u64) -> Result<(Members, u64), CommandError> {
        if self.has_full_index() {
            let (entries, next) = self.trees.scan(BY_NAME, cursor, count).await?;
            return Ok((entries.into_iter().map(|entry| (name_of(&entry.key), score_of(entry))).collect(), next));
        }
        let first = self.trees.first_entries(BY_SCORE, ALL_RANKS).await?;
        if first.len() as u64 == self.len() {
            return Ok((first.iter().map(decode_member).collect(), 0));
        }
        drop(first);
        // Use the order of the index, so that the cursor stays valid when the index is finished.
        let mut remaining = Vec::new();
        let visit = |rank, entry: Entry| {
            let position = cursor_of(&hash_prefixed(&decode_member(&entry).0));
            remaining.extend((position >= cursor).then_some((position, rank, entry.bytes())));
            Ok(true)
        };
        self.trees.search(BY_SCORE, ALL_RANKS, Direction::Forward, visit).await?;
        remaining.sort_unstable();
        let mut ranks = Vec::new();
        let mut bytes = 0;
        for group in remaining.chunk_by(|left, right| left.0 == right.0) {
            if bytes >= STEP_BYTES {
                return Ok((self.members_at(&ranks).await?, group[0].0));
            }
            ranks.extend(group.iter().map(|(_, rank, _)| rank));
            bytes += group.iter().map(|(.., bytes)| bytes).sum::<usize>();
        }
        Ok((self.members_at(&ranks).await?, 0))
    }

    /// Returns the number of members in the index.
    pub(super) fn indexed_count(&self) -> u64 {
        self.trees.trees().get(BY_NAME).map_or(0, Tree::len)
    }

    /// Records the score of a member that has just been inserted in the order by score.
    pub(super) async fn index(&mut self, member: &Bytes, score: f64) -> Result<(), CommandError> {
        let mut belongs_in_index = self.has_full_index();
        if let Some(found) = self.search.scores.get_mut(member) {
            *found = Some(score);
        }
        if self.trees.has_unfinished_tree {
            self.trees.with_tree(BY_NAME, |names| names.take(&hash_prefixed(member))).await?;
            belongs_in_index = self.rank(member, score).await? < self.indexed_count();
        }
        if belongs_in_index {
            let entry = name_entry(member, score);
            self.trees.with_tree(BY_NAME, |names| names.set(&entry)).await?;
        }
        self.inserted += 1;
        if self.len() > UNINDEXED_MEMBERS_MAX && self.trees.trees().len() == BY_NAME {
            Box::pin(self.extend_index()).await?;
        }
        Ok(())
    }

    /// Forgets members that are removed from the order by score.
    pub(super) async fn unindex(&mut self, members: &[Bytes]) -> Result<(), CommandError> {
        self.search.scores.clear();
        if self.indexed_count() > 0 {
            self.trees.map_keys(BY_NAME, &hash_prefixed_keys(members), |names, name| names.take(name)).await?;
        }
        Ok(())
    }

    /// Continues an unfinished index, or starts one if the command's search was expensive.
    pub(super) async fn index_after_search(&mut self) -> Result<(), CommandError> {
        let is_due = match self.trees.has_unfinished_tree {
            true => self.search.bytes > 0 || self.inserted > 0,
            false => self.search.bytes > UNINDEXED_BYTES_MAX && self.is_in_small_transaction(),
        };
        if is_due && !self.has_full_index() { Box::pin(self.extend_index()).await } else { Ok(()) }
    }

    /// Adds the next members to the index. A large command indexes a little more data than it has added to the
    /// set, so that a bulk load eventually finishes the index. A small transaction indexes at least one member,
    /// however large that member is.
    async fn extend_index(&mut self) -> Result<(), CommandError> {
        if !self.trees.has_unfinished_tree {
            self.trees.add_tree(Vec::new());
        }
        let first = self.indexed_count();
        let mut bytes = self.trees.unsaved_bytes();
        let own_bytes = bytes - self.trees.store.inner.written_bytes();
        let step_bytes = (bytes + own_bytes + own_bytes / 4).clamp(STEP_WRITTEN_BYTES, SLOT_WRITTEN_BYTES_MAX);
        for rank in first..self.len().min(first + STEP_MEMBERS_MAX + self.inserted) {
            self.trees.release_pages();
            let Some((member, score)) = self.members_at(&[rank]).await?.pop() else { break };
            let is_guaranteed = rank == first && self.is_in_small_transaction();
            let bytes_max = if is_guaranteed { SLOT_WRITTEN_BYTES_MAX } else { step_bytes };
            // `bytes` is an upper estimate. Computing the exact size is expensive, so do that only if the estimate
            // exceeds the limit.
            if bytes + member.len() > bytes_max {
                bytes = self.trees.unsaved_bytes();
            }
            if bytes + member.len() > bytes_max {
                break;
            }
            bytes += member.len() + MEMBER_OVERHEAD_BYTES;
            let entry = name_entry(&member, score);
            self.trees.with_tree(BY_NAME, |names| names.set(&entry)).await?;
        }
        self.trees.has_unfinished_tree = self.indexed_count() < self.len();
        Ok(())
    }

    fn has_full_index(&self) -> bool {
        self.trees.trees().len() > BY_NAME && !self.trees.has_unfinished_tree
    }

    fn is_in_small_transaction(&self) -> bool {
        self.trees.store.inner.written_bytes() < SMALL_TRANSACTION_BYTES
    }

    async fn indexed_scores(&mut self, members: &[Bytes]) -> Result<Vec<Option<f64>>, CommandError> {
        if self.indexed_count() == 0 {
            return Ok(vec![None; members.len()]);
        }
        self.trees.map_keys(BY_NAME, &hash_prefixed_keys(members), find_score).await
    }
}

/// Looks up a hash-prefixed name in the index.
fn find_score(names: &mut Tree, key: &Bytes) -> Result<Option<f64>, MissingPages> {
    Ok(names.find(key)?.map(score_of))
}

/// Returns the score in an entry of the index.
fn score_of(mut entry: Entry) -> f64 {
    decode_score(entry.value.try_get_u64().unwrap_or_default())
}
