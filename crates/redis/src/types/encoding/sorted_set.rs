//! Encodes a sorted set as the entries of one or two ordered trees.
//!
//! Every set has a tree that is ordered by score. A large set also has an index by name, which maps each member to its score. Scores
//! are encoded so that their bytes sort in numeric order.

use crate::collections::{Entry, hash_prefixed};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A set with more members than this gets an index by name. Without one, a member's score is found by linear search.
pub(crate) const UNINDEXED_MEMBERS_MAX: u64 = 64;

/// Members with their scores.
pub(crate) type Members = Vec<(Bytes, f64)>;

/// Maps NaN to 0, as Redis does.
pub(crate) fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Maps a score to an integer with the same sort order. Negative zero is treated as zero.
pub(crate) fn encode_score(score: f64) -> u64 {
    // Adding 0.0 turns -0.0 into 0.0.
    let bits = (nan_to_zero(score) + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The inverse of `encode_score`.
pub(crate) fn decode_score(encoded: u64) -> f64 {
    nan_to_zero(f64::from_bits(if encoded >> 63 == 1 { encoded & !(1 << 63) } else { !encoded }))
}

/// Returns a member's key in the tree that is ordered by score.
pub(crate) fn score_key(encoded_score: u64, member: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + member.len());
    key.put_u64(encoded_score);
    key.put_slice(member);
    key.freeze()
}

/// Returns a member's entry in the tree that is ordered by score.
pub(crate) fn score_entry(member: &[u8], score: f64) -> Entry {
    Entry { key: score_key(encode_score(score), member), value: Bytes::new() }
}

/// Returns a member's entry in the index by name. Its key is a hash of the member, followed by the member.
pub(crate) fn name_entry(member: &[u8], score: f64) -> Entry {
    Entry { key: hash_prefixed(member), value: Bytes::copy_from_slice(&encode_score(score).to_be_bytes()) }
}

/// Decodes the member and score from an entry of the tree that is ordered by score.
pub(crate) fn decode_member(entry: &Entry) -> (Bytes, f64) {
    let mut key = entry.key.clone();
    let score = key.try_get_u64().unwrap_or_default();
    (key, decode_score(score))
}

/// Builds the entries of the tree that is ordered by score and, for a large set, of the index by name. If a member is repeated, the
/// last score wins.
pub(crate) fn build_trees(members: Members) -> Vec<Vec<Entry>> {
    // Reverse the members, because the stable sort and `dedup_by` keep the first of several duplicates.
    let mut by_name: Vec<(Entry, (Bytes, f64))> =
        members.into_iter().rev().map(|(member, score)| (name_entry(&member, score), (member, score))).collect();
    by_name.sort_by(|(a, _), (b, _)| a.key.cmp(&b.key));
    by_name.dedup_by(|(later, _), (earlier, _)| later.key == earlier.key);
    let mut by_score: Vec<Entry> =
        by_name.iter().map(|(_, (member, score))| score_entry(member, *score)).collect();
    by_score.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let has_name_index = by_score.len() as u64 > UNINDEXED_MEMBERS_MAX;
    let name_index = has_name_index.then(|| by_name.into_iter().map(|(entry, _)| entry).collect());
    std::iter::once(by_score).chain(name_index).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scores_preserve_numeric_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.5, -1.0, -1e-300, 0.0, 1e-300, 1.0, 1.5, 1e300, f64::INFINITY];
        assert!(scores.is_sorted_by(|a, b| encode_score(*a) < encode_score(*b)));
        scores.iter().for_each(|&score| assert_eq!(decode_score(encode_score(score)), score));
        assert_eq!(encode_score(-0.0), encode_score(0.0));
        assert_eq!([f64::NAN, -f64::NAN].map(encode_score), [encode_score(0.0); 2]);
    }
}
