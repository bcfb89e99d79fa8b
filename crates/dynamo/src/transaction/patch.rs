//! A *patch* describes an encoded object by its difference from a *base*, which is an earlier version that the recipient has too. Patches
//! exist only in [`Message::AcceptIfCopiesMatch`](super::Message), and are never stored.
//!
//! ```text
//! patch = MARKER  length:varint  hash:u64  suffix:varint  block*
//! block = length:varint  bytes
//! ```
//!
//! `length` and `hash` describe the resulting object, so a patch never yields a wrong object, even if it is
//! applied to the wrong base. The last `suffix` bytes of the object and of the base are equal. The rest of the
//! object is divided into blocks of 32 KiB. Each block is compressed with LZ4, using the same range of the base as
//! its dictionary. A block that equals its range of the base is encoded as empty.

use crate::object::{Reader, put_bytes, put_varint};
use bytes::{BufMut, Bytes};
use lz4_flex::block::{compress_with_dict, decompress_into_with_dict};
use xxhash_rust::xxh3::xxh3_64;

/// Objects up to this size are always sent whole.
pub const WHOLE_BYTES_MAX: usize = 256;
/// A placeholder for an object of [`previous_writes`](super::Proposal::previous_writes) that the recipient should
/// already have from the previous proposal. A recipient that has not accepted the previous proposal must refuse a
/// proposal with this placeholder.
pub const OMITTED: &[u8] = &[MARKER];
/// The first byte of a patch. No encoded object starts with this byte.
const MARKER: u8 = 0xff;
/// LZ4 looks back at most 64 KiB, which must cover a block and its dictionary.
const BLOCK_BYTES: usize = 32 << 10;
/// An object with more changed blocks is sent whole. This bounds the time that its compression takes.
const CHANGED_BLOCKS_MAX: usize = 32;
/// An object may be at most this many times as large as its base. This bounds the memory that a patch can claim.
const GROWTH_MAX: usize = 2;

/// Returns a patch that turns `base` into `object`, or `None` if they differ too much. A patch has at most half the object's size.
#[must_use]
pub fn create(base: &[u8], object: &[u8]) -> Option<Bytes> {
    if object.len() > base.len() * GROWTH_MAX {
        return None;
    }
    let suffix = common_suffix(base, object);
    let mut patch = vec![MARKER];
    put_varint(&mut patch, object.len() as u64);
    patch.put_u64_le(xxh3_64(object));
    put_varint(&mut patch, suffix as u64);
    let mut dictionaries = base[..base.len() - suffix].chunks(BLOCK_BYTES);
    let mut changed_blocks = 0;
    for block in object[..object.len() - suffix].chunks(BLOCK_BYTES) {
        match dictionaries.next().unwrap_or_default() {
            dictionary if dictionary == block => put_bytes(&mut patch, &[]),
            _ if changed_blocks == CHANGED_BLOCKS_MAX => return None,
            dictionary => {
                changed_blocks += 1;
                put_bytes(&mut patch, &compress_with_dict(block, dictionary));
            }
        }
        if patch.len() > object.len() / 2 {
            break;
        }
    }
    (patch.len() <= object.len() / 2).then(|| patch.into())
}

/// Returns whether these bytes are a patch instead of an object.
#[must_use]
pub fn is_patch(bytes: &[u8]) -> bool {
    bytes.first() == Some(&MARKER)
}

/// Returns the object that a patch describes. Returns `None` if the patch is malformed, or needs another base.
#[must_use]
pub fn apply(base: &[u8], patch: &Bytes) -> Option<Bytes> {
    let mut reader = Reader::new(patch.clone());
    reader.byte().ok().filter(|&marker| marker == MARKER)?;
    let length =
        usize::try_from(reader.varint().ok()?).ok().filter(|&length| length <= base.len() * GROWTH_MAX)?;
    let hash = reader.fixed_u64().ok()?;
    let suffix = usize::try_from(reader.varint().ok()?).ok()?;
    let (base, base_suffix) = base.split_at(base.len().checked_sub(suffix)?);
    let mut object = Vec::with_capacity(length);
    object.resize(length.checked_sub(suffix)?, 0);
    let mut dictionaries = base.chunks(BLOCK_BYTES);
    for block in object.chunks_mut(BLOCK_BYTES) {
        let compressed = reader.bytes().ok()?;
        let dictionary = dictionaries.next().unwrap_or_default();
        if compressed.is_empty() && dictionary.len() == block.len() {
            block.copy_from_slice(dictionary);
        } else if decompress_into_with_dict(&compressed, block, dictionary).ok()? != block.len() {
            return None;
        }
    }
    object.extend_from_slice(base_suffix);
    (reader.is_at_end() && xxh3_64(&object) == hash).then(|| object.into())
}

/// Returns the number of bytes at the end of two slices that are equal.
fn common_suffix(left: &[u8], right: &[u8]) -> usize {
    const STEP_BYTES: usize = 256;
    let steps = left.rchunks_exact(STEP_BYTES).zip(right.rchunks_exact(STEP_BYTES));
    let in_steps = STEP_BYTES * steps.take_while(|(left, right)| left == right).count();
    let rest = left.iter().rev().skip(in_steps).zip(right.iter().rev().skip(in_steps));
    in_steps + rest.take_while(|(left, right)| left == right).count()
}
