//! The checksums that anti-entropy compares. The token space is divided into `LEAVES` ranges, the *leaves*. The checksum of a leaf
//! is the sum of the hashes of its objects. Each write updates that sum incrementally.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use dynamo::anti_entropy::{LEAVES, item_hash, leaf};
use dynamo::token::Token;
use std::sync::atomic::{AtomicU64, Ordering};

/// The checksums of all leaves (512 KiB). They include pending writes that are not durable yet.
#[derive(Debug)]
pub struct Leaves {
    sums: Vec<AtomicU64>,
}

impl Default for Leaves {
    /// Returns the checksums of an empty store.
    fn default() -> Self {
        Self { sums: (0..LEAVES).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl Leaves {
    /// Updates the checksum for an object that changes from `before` to `after`, where `None` means absent. Call it under the key's
    /// lock, so that no version is skipped or counted twice.
    pub fn replace(&self, storage_key: &[u8], before: Option<&Bytes>, after: Option<&Bytes>) {
        // A storage key starts with the key's token.
        let Some(token) = storage_key.first_chunk::<8>() else { return };
        let hash = |object: Option<&Bytes>| object.map_or(0, |object| item_hash(storage_key, object));
        self.add(leaf(Token(u64::from_be_bytes(*token))), hash(after).wrapping_sub(hash(before)));
    }

    /// Adds `difference`, the change in the sum of the leaf's [`item_hash`] values, to the leaf's checksum. The addition wraps.
    pub(in crate::replica) fn add(&self, leaf: usize, difference: u64) {
        // Relaxed ordering suffices, because no other memory access depends on a checksum.
        self.sums[leaf].fetch_add(difference, Ordering::Relaxed);
    }

    /// Encodes all checksums.
    pub(in crate::replica) fn encode(&self, bytes: &mut BytesMut) {
        self.checksums(0..LEAVES).for_each(|sum| bytes.put_u64_le(sum));
    }

    /// Decodes the output of [`encode`](Leaves::encode). Returns `None` if the input is truncated.
    pub(in crate::replica) fn decode(bytes: &mut Bytes) -> Option<Self> {
        let sums = (0..LEAVES).map(|_| bytes.try_get_u64_le().ok().map(AtomicU64::new));
        Some(Self { sums: sums.collect::<Option<_>>()? })
    }

    /// Returns the checksums of a range of leaves.
    pub fn checksums(&self, leaves: std::ops::Range<usize>) -> impl Iterator<Item = u64> {
        self.sums[leaves].iter().map(|sum| sum.load(Ordering::Relaxed))
    }
}
