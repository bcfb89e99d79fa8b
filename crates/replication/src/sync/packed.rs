//! Packs a *page*, one chunk of the data that a node streams to a peer, into one buffer. A page consists of *items*: each is a key and
//! its encoded value, the *object*.
//!
//! A 1 MiB page then needs only one allocation and one checksum on the sender and on the receiver. Encoding each item as its own
//! message would cost more than the transfer itself.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Size of an item's header, which holds the lengths of its key and object.
const HEADER_BYTES: usize = 8;
/// Maximum page size, in bytes of keys and objects. A page may exceed this limit by part of its last item.
const PAGE_BYTES_MAX: u64 = 4 << 20;

/// Builds the buffer of a page.
pub(super) struct Packer {
    packed: BytesMut,
    items: usize,
    bytes_max: usize,
}

impl Packer {
    /// `requested_bytes` is the requested total size of keys and objects. It is capped at the maximum page size.
    pub(super) fn new(requested_bytes: u64) -> Self {
        let bytes_max = requested_bytes.clamp(1, PAGE_BYTES_MAX) as usize;
        let header_allowance = bytes_max / 64;
        Self { packed: BytesMut::with_capacity(bytes_max + header_allowance), items: 0, bytes_max }
    }

    /// Whether the page is full.
    pub(super) fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }

    /// Adds an item. The key and the object must each be smaller than 4 GiB.
    pub(super) fn push(&mut self, key: &[u8], object: &[u8]) {
        for part in [key, object] {
            self.packed.put_u32_le(u32::try_from(part.len()).unwrap_or(u32::MAX));
        }
        self.packed.put_slice(key);
        self.packed.put_slice(object);
        self.items += 1;
    }

    pub(super) fn items(&self) -> usize {
        self.items
    }

    /// Bytes of all keys and objects.
    pub(super) fn bytes(&self) -> usize {
        self.packed.len() - self.items * HEADER_BYTES
    }

    /// Returns the buffer and its CRC-32.
    pub(super) fn finish(self) -> (Bytes, u32) {
        let checksum = crc32fast::hash(&self.packed);
        (self.packed.freeze(), checksum)
    }
}

/// Splits a buffer into items, which are slices of it. Returns `None` if an item is truncated or the checksum does not match.
pub(super) fn unpack(mut packed: Bytes, checksum: u32) -> Option<Vec<(Bytes, Bytes)>> {
    if crc32fast::hash(&packed) != checksum {
        return None;
    }
    let mut items = Vec::new();
    while !packed.is_empty() {
        let key_length = packed.try_get_u32_le().ok()? as usize;
        let object_length = packed.try_get_u32_le().ok()? as usize;
        if key_length.checked_add(object_length)? > packed.len() {
            return None;
        }
        items.push((packed.split_to(key_length), packed.split_to(object_length)));
    }
    Some(items)
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_fuzz::{fuzz, mutate, with_memory_limit};
    use proptest::prelude::*;

    fn pack(items: &[(Vec<u8>, Vec<u8>)]) -> (Bytes, u32) {
        let mut packer = Packer::new(16);
        items.iter().for_each(|(key, object)| packer.push(key, object));
        assert_eq!(packer.items(), items.len());
        assert_eq!(packer.bytes(), items.iter().map(|(key, object)| key.len() + object.len()).sum::<usize>());
        packer.finish()
    }

    proptest! {
        #[test]
        fn items_round_trip(items: Vec<(Vec<u8>, Vec<u8>)>) {
            let (packed, checksum) = pack(&items);
            let unpacked = unpack(packed, checksum).unwrap().into_iter();
            let unpacked: Vec<_> = unpacked.map(|(key, object)| (key.to_vec(), object.to_vec())).collect();
            prop_assert_eq!(unpacked, items);
        }

        #[test]
        fn truncated_or_corrupt_page_is_rejected(item: (Vec<u8>, Vec<u8>), at: prop::sample::Index, bit in 0..8u32) {
            let (packed, checksum) = pack(&[item]);
            let at = at.index(packed.len());
            let mut changed = packed.to_vec();
            changed[at] ^= 1u8 << bit;
            prop_assert!(unpack(changed.into(), checksum).is_none());
            let truncated = packed.slice(..at);
            let checksum = crc32fast::hash(&truncated);
            prop_assert!(at == 0 || unpack(truncated, checksum).is_none(), "a truncated page with a valid checksum was accepted");
        }
    }

    #[test]
    fn unpack_survives_corrupt_pages() {
        fuzz("pages of a partition", |rng| {
            let item = |rng: &mut annulus_fuzz::FuzzRng| (rng.bytes(9), rng.bytes(100));
            let (good, _) = pack(&[item(rng), item(rng), item(rng)]);
            let bytes = Bytes::from(mutate(rng, &good, &good[..20]));
            let checksum = crc32fast::hash(&bytes);
            // Allow `unpack` to allocate many times the size of the page. An empty item takes only 8 bytes in the page, but unpacks to
            // two 32-byte `Bytes` handles.
            if let Some(items) = with_memory_limit(1024 + 32 * bytes.len(), || unpack(bytes.clone(), checksum)) {
                let items: Vec<_> =
                    items.into_iter().map(|(key, object)| (key.to_vec(), object.to_vec())).collect();
                assert_eq!(pack(&items).0, bytes);
            }
        });
    }
}
