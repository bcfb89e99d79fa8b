//! A sparse array of bytes, stored as a [`Collection`] of *chunks*, so that an update rewrites only a few pages.
//!
//! The key of a chunk is its offset. Trailing zeros are not stored, and a chunk of only zeros is absent.

use super::collection::{Collection, Direction};
use crate::clients::memory::MemoryReservation;
use crate::collections::Entry;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use bytes::{Buf, Bytes};
use std::ops::Range;

/// The size of a chunk. It is part of the stored format.
pub(crate) const CHUNK_BYTES: usize = 1 << 10;
/// The number of the collection's only tree.
const CHUNKS: usize = 0;

/// An array of [`CHUNKED_BYTES_MAX`](super::encoding::CHUNKED_BYTES_MAX) bytes, which are initially zero.
pub(super) struct Chunks<'a>(pub(super) Collection<'a>);

/// Bytes that count towards the memory limit for as long as they exist.
struct CountedBytes {
    bytes: Vec<u8>,
    _reservation: Option<MemoryReservation>,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the key of the chunk that contains an offset.
fn key_of(offset: usize) -> [u8; 4] {
    u32::try_from(offset - offset % CHUNK_BYTES).unwrap_or(u32::MAX).to_be_bytes()
}

/// Returns the offsets of the chunks that overlap a range.
fn chunk_offsets(range: Range<usize>) -> impl Iterator<Item = usize> {
    (range.start - range.start % CHUNK_BYTES..range.end).step_by(CHUNK_BYTES)
}

/// Returns the part of the chunk at `offset` that lies within `range`, and the offset of that part.
fn overlap(offset: usize, chunk: &Bytes, range: &Range<usize>) -> (usize, Bytes) {
    let position = |bound: usize| bound.saturating_sub(offset).min(chunk.len());
    (offset.max(range.start), chunk.slice(position(range.start)..position(range.end)))
}

/// Counts the bits that are set.
pub(crate) fn count_ones(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let counts = words.iter().map(|&word| u64::from_ne_bytes(word).count_ones());
    counts.chain(rest.iter().map(|byte| byte.count_ones())).map(u64::from).sum()
}

impl Chunks<'_> {
    /// Fetches the pages for these offsets together.
    pub(super) async fn prefetch(&mut self, offsets: &[usize]) -> Result<(), CommandError> {
        self.0.prefetch(CHUNKS, offsets, |tree, &offset| tree.find(&key_of(offset)).map(drop)).await
    }

    /// Returns the stored bytes of the chunk that contains an offset.
    async fn chunk(&mut self, offset: usize) -> Result<Bytes, CommandError> {
        Ok(self.0.with_tree(CHUNKS, |tree| tree.find(&key_of(offset))).await?.unwrap_or_default().value)
    }

    pub(super) async fn byte(&mut self, offset: usize) -> Result<u8, CommandError> {
        Ok(self.chunk(offset).await?.get(offset % CHUNK_BYTES).copied().unwrap_or(0))
    }

    /// Calls `visit` with the offset and content of each stored part of a range, in order, until it returns `false`.
    pub(super) async fn walk(
        &mut self,
        range: Range<usize>,
        mut visit: impl FnMut(usize, Bytes) -> bool + Send,
    ) -> Result<(), CommandError> {
        if range.len() <= CHUNK_BYTES {
            // Walking the tree would evict the pages that were prefetched.
            for offset in chunk_offsets(range.clone()) {
                let (offset, part) = overlap(offset, &self.chunk(offset).await?, &range);
                if !visit(offset, part) {
                    break;
                }
            }
            return Ok(());
        }
        let (first, _) = self.0.with_tree(CHUNKS, |tree| tree.rank(&key_of(range.start))).await?;
        let (last, has_last) = self.0.with_tree(CHUNKS, |tree| tree.rank(&key_of(range.end - 1))).await?;
        let visit_entry = |_, mut entry: Entry| {
            let (offset, part) = overlap(entry.key.try_get_u32().unwrap_or(0) as usize, &entry.value, &range);
            Ok(visit(offset, part))
        };
        self.0.walk(CHUNKS, first..last + u64::from(has_last), Direction::Forward, visit_entry).await
    }

    /// Returns the bytes in a range. Fails if it exceeds the maximum reply size.
    pub(super) async fn read(&mut self, store: &Store<'_>, range: Range<usize>) -> Result<Bytes, CommandError> {
        let bytes_max = store.limits().connection_reply_bytes_max;
        if range.len() > bytes_max {
            return Err(CommandError::ReplyTooLarge { bytes_max });
        }
        // Reserve memory outside a program, because a connection runs many reads concurrently. A program needs no
        // reservation, because all its replies share one size limit.
        let reservation = if store.is_program() { None } else { store.reserve(range.len())? };
        let start = range.start;
        let mut bytes = vec![0; range.len()];
        let copy = |offset: usize, part: Bytes| {
            bytes[offset - start..][..part.len()].copy_from_slice(&part);
            true
        };
        self.walk(range, copy).await?;
        Ok(Bytes::from_owner(CountedBytes { bytes, _reservation: reservation }))
    }

    /// Overwrites bytes, starting at an offset.
    pub(super) async fn write(&mut self, start: usize, bytes: &[u8]) -> Result<(), CommandError> {
        let end = start + bytes.len();
        if bytes.len() > CHUNK_BYTES {
            self.prefetch(&Vec::from_iter(chunk_offsets(start..end))).await?;
        }
        for offset in chunk_offsets(start..end) {
            let from = start.max(offset);
            let to = end.min(offset + CHUNK_BYTES);
            let stored = self.chunk(offset).await?;
            let mut chunk = vec![0; stored.len().max(to - offset)];
            chunk[..stored.len()].copy_from_slice(&stored);
            chunk[from - offset..to - offset].copy_from_slice(&bytes[from - start..to - start]);
            chunk.truncate(chunk.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1));
            let entry = Entry { key: Bytes::copy_from_slice(&key_of(offset)), value: chunk.into() };
            let is_zero = entry.value.is_empty();
            self.0
                .with_tree(CHUNKS, |tree| if is_zero { tree.take(&entry.key) } else { tree.set(&entry) })
                .await?;
        }
        Ok(())
    }

    /// Stores the array with its metadata. Must be called in a transaction.
    pub(super) async fn save(mut self, metadata: Bytes) -> Result<(), CommandError> {
        self.0.set_metadata(metadata);
        self.0.save().await
    }
}
