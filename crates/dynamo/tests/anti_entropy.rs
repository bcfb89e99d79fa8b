//! Tests the anti-entropy checksums, which form a Merkle tree. Each *leaf* is a range of tokens, and its checksum is the *sum* of
//! the hashes of its items.

#![allow(clippy::unwrap_used, reason = "tests and their helper functions may panic")]

use dynamo::anti_entropy::{self, LEAVES, item_hash, leaf, leaf_tokens};
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, Placement};
use dynamo::token::Token;
use proptest::prelude::*;
use std::collections::BTreeMap;

proptest! {
    /// After any inserts and removals in two sets, the sums of a leaf are equal if and only if both sets have the same items in
    /// that leaf.
    #[test]
    fn sums_differ_exactly_where_sets_do(
        changes in prop::collection::vec((0u64..40, prop::option::of(0u8..3), any::<bool>()), 0..80)
    ) {
        let mut sets = [BTreeMap::new(), BTreeMap::new()];
        let mut sums = [vec![0u64; 8], vec![0u64; 8]];
        for (key, object, is_second_set) in changes {
            let side = usize::from(is_second_set);
            // The top 16 bits of a token are its leaf, so this spreads the keys over 8 leaves.
            let token = (key % 8) << 48 | key;
            let storage_key = token.to_be_bytes();
            let hash = |object: Option<u8>| object.map_or(0, |object| item_hash(&storage_key, &[object]));
            let before = match object {
                Some(object) => sets[side].insert(token, object),
                None => sets[side].remove(&token),
            };
            let sum = &mut sums[side][leaf(Token(token))];
            *sum = sum.wrapping_add(hash(object)).wrapping_sub(hash(before));
        }
        for (leaf, sum) in sums[0].iter().enumerate() {
            let (first, last) = leaf_tokens(leaf);
            let items_in_leaf = |set: &BTreeMap<u64, u8>| set.range(first..=last).map(|(k, v)| (*k, *v)).collect::<Vec<_>>();
            prop_assert_eq!(items_in_leaf(&sets[0]) == items_in_leaf(&sets[1]), *sum == sums[1][leaf]);
        }
        let roots = sums.map(anti_entropy::root);
        prop_assert_eq!(roots[0] == roots[1], sets[0] == sets[1]);
    }
}

#[test]
fn leaves_cover_all_tokens_once() {
    let mut next = Some(0u64);
    for index in 0..LEAVES {
        let (first, last) = leaf_tokens(index);
        assert_eq!(Some(first), next);
        assert_eq!((leaf(Token(first)), leaf(Token(last))), (index, index));
        next = last.checked_add(1);
    }
    assert_eq!(next, None);
}

/// While a range of tokens moves to other nodes, it has a second, *pending* list of replicas. Here, member 3 is only in that list.
/// A *filling* list has the new replicas, which are still copying the data, so member 3 takes no part in anti-entropy. A *retiring*
/// list has the old replicas, which still have the data, so the members of both lists take part.
#[test]
fn filling_replica_is_excluded_from_anti_entropy() {
    let list = |members: [u16; 3]| members.map(MemberIndex).to_vec();
    let placement = |phase| Placement {
        preference: list([0, 1, 2]),
        pending: Some(PendingReplicas { list: list([3, 1, 2]), phase }),
        epoch: 4,
    };
    assert_eq!(anti_entropy::participants(&placement(Phase::Filling)), list([0, 1, 2]));
    assert_eq!(anti_entropy::participants(&placement(Phase::Retiring)).len(), 4);
}
