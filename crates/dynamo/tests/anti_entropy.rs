//! Tests the anti-entropy checksums against an item-by-item comparison of sets.

#![allow(clippy::unwrap_used, reason = "tests may panic, in functions that tests share too")]

use dynamo::anti_entropy::{self, LEAVES, item_hash, leaf, leaf_tokens};
use dynamo::preference::MemberIndex;
use dynamo::ring::{PendingReplicas, Phase, Placement};
use dynamo::token::Token;
use proptest::prelude::*;
use std::collections::BTreeMap;

proptest! {
    /// After any inserts and removals, the sums of a leaf are equal exactly if both sets have the same items in it.
    #[test]
    fn sums_differ_exactly_where_sets_do(
        changes in prop::collection::vec((0u64..40, prop::option::of(0u8..3), any::<bool>()), 0..80)
    ) {
        let mut sets = [BTreeMap::new(), BTreeMap::new()];
        let mut sums = [vec![0u64; 8], vec![0u64; 8]];
        for (key, object, second) in changes {
            let at = usize::from(second);
            let token = (key % 8) << 48 | key;
            let storage_key = token.to_be_bytes();
            let hash = |object: Option<u8>| object.map_or(0, |object| item_hash(&storage_key, &[object]));
            let before = match object {
                Some(object) => sets[at].insert(token, object),
                None => sets[at].remove(&token),
            };
            let sum = &mut sums[at][leaf(Token(token))];
            *sum = sum.wrapping_add(hash(object)).wrapping_sub(hash(before));
        }
        for (leaf, sum) in sums[0].iter().enumerate() {
            let (first, last) = leaf_tokens(leaf);
            let of = |set: &BTreeMap<u64, u8>| set.range(first..=last).map(|(k, v)| (*k, *v)).collect::<Vec<_>>();
            prop_assert_eq!(of(&sets[0]) == of(&sets[1]), *sum == sums[1][leaf]);
        }
        let roots = sums.map(anti_entropy::root);
        prop_assert_eq!(roots[0] == roots[1], sets[0] == sets[1]);
    }

}

#[test]
fn leaves_cover_all_tokens_once() {
    let mut next = Some(0u64);
    for at in 0..LEAVES {
        let (first, last) = leaf_tokens(at);
        assert_eq!(Some(first), next);
        assert_eq!((leaf(Token(first)), leaf(Token(last))), (at, at));
        next = last.checked_add(1);
    }
    assert_eq!(next, None);
}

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
