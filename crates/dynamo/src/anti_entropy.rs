//! Anti-entropy checksums: find where two replicas differ while exchanging few bytes.
//!
//! This is a Merkle tree (Dynamo §4.7) of which only the leaves are stored. The token range is divided into [`LEAVES`] equal
//! leaves. Each leaf stores the *sum* of the hashes of its *items* (keys with their objects), so a write updates it in constant
//! time. The checksum of several leaves is computed on demand, so the tree does not depend on the number of partitions. Within a
//! leaf that differs, the items' hashes are compared individually.
//!
//! Set reconciliation with rateless sketches (Yang, Gilad, Alizadeh, "Practical Rateless Set Reconciliation", SIGCOMM 2024) would
//! send fewer bytes when few items differ. But each sketch needs the hash of every item in the partition, which both sides would
//! have to read from disk. The leaf sums are already available, and limit disk reads to the leaves that differ.

use crate::preference::MemberIndex;
use crate::ring::Placement;
use crate::token::Token;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Number of leaves in the token range: four for each hash slot, and therefore at least four for each partition.
pub const LEAVES: usize = 1 << LEAF_BITS;
const LEAF_BITS: u32 = 16;

/// Returns the index of a token's leaf, which is below [`LEAVES`].
#[must_use]
pub fn leaf(token: Token) -> usize {
    // Only `LEAF_BITS` bits remain after the shift, so the cast cannot truncate.
    (token.0 >> (u64::BITS - LEAF_BITS)) as usize
}

/// Returns the first and last token of a leaf, inclusive.
#[must_use]
pub fn leaf_tokens(leaf: usize) -> (u64, u64) {
    let first = (leaf as u64) << (u64::BITS - LEAF_BITS);
    (first, first | (u64::MAX >> LEAF_BITS))
}

/// Hashes an item: its storage key (the token followed by the key) and its encoded object. Different items collide with a
/// probability of one in 2⁶⁴. The hash is not cryptographic: it detects accidents, not attacks.
#[must_use]
pub fn item_hash(storage_key: &[u8], object: &[u8]) -> u64 {
    xxh3_64_with_seed(object, xxh3_64(storage_key))
}

/// Returns the root hash of a sequence of leaves, such as the leaves of one partition, or of all partitions that two members
/// share. The sequence may be empty.
#[must_use]
pub fn root(leaf_sums: impl IntoIterator<Item = u64>) -> u64 {
    // Hash the sums in order instead of adding them. Otherwise differences in two leaves could cancel out.
    let sums: Vec<[u8; 8]> = leaf_sums.into_iter().map(u64::to_le_bytes).collect();
    xxh3_64(sums.as_flattened())
}

/// Returns the replicas that take part in anti-entropy for a partition: those that are expected to have its data.
///
/// While the partition moves to other nodes, its old replicas take part until the move ends. A new replica does not take part while
/// it is still copying the partition: anti-entropy would only transfer the same data again.
#[must_use]
pub fn participants(placement: &Placement) -> Vec<MemberIndex> {
    let mut replicas = placement.replicas();
    replicas.retain(|&member| placement.serves(member));
    replicas
}
