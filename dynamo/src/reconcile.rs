//! Finding where two replicas differ, for a few bytes.
//!
//! A Merkle tree (Dynamo §4.7) of which only the lowest level is kept: the tokens are cut into [`LEAVES`] equal leaves, each
//! with the *sum* of the hashes of its items, which every write keeps up to date in constant time. Sums of more leaves are
//! made when they are asked for, so they fit any number of partitions. Below a leaf that differs, the items' hashes
//! themselves are compared.
//!
//! Set reconciliation by rateless sketches (Yang, Gilad, Alizadeh, "Practical Rateless Set Reconciliation", SIGCOMM
//! 2024) would send fewer bytes when hardly anything differs, but each sketch takes a hash of every item of the partition,
//! read from disk at both ends; the leaves are at hand and confine reading to the leaves that differ.

use crate::preference::MemberIndex;
use crate::ring::Placement;
use crate::token::Token;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Number of leaves that all tokens are cut into. Four to each hash slot, so at least four to each partition.
pub const LEAVES: usize = 1 << LEAF_BITS;
const LEAF_BITS: u32 = 16;

/// Leaf of a token, below [`LEAVES`].
#[must_use]
pub fn leaf(token: Token) -> usize {
    // 16 bits are left.
    (token.0 >> (u64::BITS - LEAF_BITS)) as usize
}

/// First and last token of a leaf, both included.
#[must_use]
pub fn leaf_tokens(leaf: usize) -> (u64, u64) {
    let first = (leaf as u64) << (u64::BITS - LEAF_BITS);
    (first, first | (u64::MAX >> LEAF_BITS))
}

/// Hash of an item: a key as it is stored (the token before it) and its encoded object. Equal if and, but for one in
/// 2⁶⁴, only if both are. It finds accidents, not attacks.
#[must_use]
pub fn item_hash(storage_key: &[u8], object: &[u8]) -> u64 {
    xxh3_64_with_seed(object, xxh3_64(storage_key))
}

/// Root of a run of leaves: of a partition, or of all that two members share. No items at all have some root too.
#[must_use]
pub fn root(leaf_sums: impl IntoIterator<Item = u64>) -> u64 {
    // A hash in order, not another sum: the same items in different leaves are a difference.
    let sums: Vec<[u8; 8]> = leaf_sums.into_iter().map(u64::to_le_bytes).collect();
    xxh3_64(sums.as_flattened())
}

/// Who has to have all items of a partition: the effective list, and the old one while it retires. A newcomer whose
/// copy is being filled is left to the move, which counts what it costs.
#[must_use]
pub fn holders(placement: &Placement) -> Vec<MemberIndex> {
    let mut holders = placement.holders();
    holders.retain(|&member| placement.serves(member));
    holders
}
