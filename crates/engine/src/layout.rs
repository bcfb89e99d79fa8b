//! Maps each key of [`Keyspace::Data`](crate::Keyspace::Data) to the LSM tree that stores it. A key starts with its *token*, its
//! 64-bit position on the ring, in big-endian order.
//!
//! A store starts with one *unsharded* tree. That tree is split into [`SHARDS`]
//! trees, the *shards*. The top bits of a key's token choose its shard. The split moves the keys in key order, so one key, the
//! [`SplitBoundary`], describes the layout at any moment.

use crate::engine::ScanRange;
use bytes::Bytes;
use std::ops::RangeInclusive;

/// Number of shards. Part of the stored format.
pub(super) const SHARDS: usize = 1 << SHARD_BITS;
const SHARD_BITS: u32 = 4;

/// The key in [`Keyspace::Meta`](crate::Keyspace::Meta) that stores the encoded boundary. A store without this key has no data in
/// shards.
pub(super) const BOUNDARY_KEY: &[u8] = b"shards";

/// How far the split has advanced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SplitBoundary {
    /// Keys below this one are in the shards, all others in the unsharded tree.
    At(Bytes),
    /// All keys are in the shards.
    End,
}

impl SplitBoundary {
    /// No key is in a shard.
    pub(super) const START: Self = Self::At(Bytes::new());

    /// Returns the shard that stores a key, or `None` if the key is still in the unsharded tree.
    pub(super) fn shard_of(&self, key: &[u8]) -> Option<usize> {
        let is_moved = match self {
            Self::At(boundary) => key < boundary.as_ref(),
            Self::End => true,
        };
        is_moved.then(|| shard(key))
    }

    /// Returns the number of shards whose whole range has been moved.
    pub(super) fn complete_shards(&self) -> usize {
        match self {
            Self::At(boundary) => shard(boundary),
            Self::End => SHARDS,
        }
    }

    /// Divides a range among the trees that store it, in key order. `None` stands for the unsharded tree.
    ///
    /// Each part covers only keys that [`shard_of`](Self::shard_of) assigns to its tree. A tree may also contain other keys,
    /// which must not be read.
    pub(super) fn divide(&self, range: &ScanRange) -> impl Iterator<Item = (Option<usize>, ScanRange)> {
        let boundary = match self {
            Self::At(boundary) => Some(boundary),
            Self::End => None,
        };
        // Intersects `range` with the keys from `first` up to the lowest of `ends`. An end of `None` is unbounded.
        let intersect = |first: &Bytes, ends: [Option<&Bytes>; 2]| ScanRange {
            first: first.max(&range.first).clone(),
            until: ends.into_iter().chain([range.until.as_ref()]).flatten().min().cloned(),
            after: range.after.clone(),
        };
        let shards = shard(&range.first)..=range.until.as_deref().map_or(SHARDS - 1, shard);
        let in_shards = shards.map(move |shard| {
            let next_shard_start = (shard + 1 < SHARDS).then(|| first_key(shard + 1));
            (Some(shard), intersect(&first_key(shard), [next_shard_start.as_ref(), boundary]))
        });
        let in_unsharded_tree = boundary.map(|boundary| (None, intersect(boundary, [None, None])));
        // Omit empty parts, for which `bounds` returns `None`.
        in_shards.chain(in_unsharded_tree).filter(|(_, part)| part.bounds().is_some())
    }

    /// Encodes the boundary for [`BOUNDARY_KEY`]: the byte 0 followed by the key, or the byte 1 for `End`.
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::At(boundary) => [&[0], boundary.as_ref()].concat().into(),
            Self::End => Bytes::from_static(&[1]),
        }
    }

    /// Reverses [`encode`](Self::encode).
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0, boundary @ ..] => Some(Self::At(Bytes::copy_from_slice(boundary))),
            [1] => Some(Self::End),
            _ => None,
        }
    }
}

/// Returns the token range of a shard.
pub(super) fn token_range(shard: usize) -> RangeInclusive<u64> {
    let first = (shard as u64) << (u64::BITS - SHARD_BITS);
    first..=first | u64::MAX >> SHARD_BITS
}

/// Returns a key outside a shard's range. The shard can store a dummy entry under this key, because reads never look for it there.
pub(super) fn out_of_range_key(shard: usize) -> &'static [u8] {
    if shard == 0 { &[u8::MAX] } else { &[0] }
}

fn shard(key: &[u8]) -> usize {
    key.first().map_or(0, |byte| usize::from(byte >> (u8::BITS - SHARD_BITS)))
}

/// Returns the lowest key of a shard.
fn first_key(shard: usize) -> Bytes {
    static FIRST_BYTES: [u8; SHARDS] =
        [0x00, 0x10, 0x20, 0x30, 0x40, 0x50, 0x60, 0x70, 0x80, 0x90, 0xa0, 0xb0, 0xc0, 0xd0, 0xe0, 0xf0];
    Bytes::from_static(&FIRST_BYTES[shard..=shard])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::RangeBounds;

    fn keys() -> Vec<Bytes> {
        let keys: [&[u8]; 9] =
            [&[0], &[0, 7], &[0x0f, 0xff], &[0x10], &[0x10, 0], &[0x7a, 1], &[0x7a, 2], &[0xf0], &[0xff, 0xff]];
        keys.map(Bytes::from_static).to_vec()
    }

    #[test]
    fn divided_range_has_each_key_once_in_the_tree_that_stores_it() {
        let keys_and_none = || keys().into_iter().map(Some).chain([None]);
        let boundaries =
            keys().into_iter().map(SplitBoundary::At).chain([SplitBoundary::START, SplitBoundary::End]);
        let contains = |range: &ScanRange, key| range.bounds().is_some_and(|bounds| bounds.contains(&key));
        let all = keys();
        for boundary in boundaries {
            assert_eq!(SplitBoundary::decode(&boundary.encode()).as_ref(), Some(&boundary));
            for first in keys_and_none() {
                for (until, after) in
                    keys_and_none().flat_map(|until| keys_and_none().map(move |after| (until.clone(), after)))
                {
                    let range = ScanRange { first: first.clone().unwrap_or_default(), until, after };
                    let found: Vec<_> = boundary
                        .divide(&range)
                        .flat_map(|(tree, part)| {
                            all.iter().filter(move |key| contains(&part, *key)).map(move |key| (tree, key))
                        })
                        .collect();
                    let inside = all.iter().filter(|key| contains(&range, *key));
                    let expected: Vec<_> = inside.map(|key| (boundary.shard_of(key), key)).collect();
                    assert_eq!(found, expected, "{boundary:?}, {range:?}");
                }
            }
        }
    }

    #[test]
    fn shards_cover_all_tokens_and_exclude_their_out_of_range_keys() {
        assert_eq!((*token_range(0).start(), *token_range(SHARDS - 1).end()), (0, u64::MAX));
        for number in 0..SHARDS {
            let (first, last) = token_range(number).into_inner();
            assert_eq!([shard(&first.to_be_bytes()), shard(&last.to_be_bytes())], [number; 2]);
            assert_eq!(first_key(number), first.to_be_bytes()[..1]);
            assert_ne!(shard(out_of_range_key(number)), number);
        }
    }
}
