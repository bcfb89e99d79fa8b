//! `BITOP`. It works on the stored chunks of its operands, so a sparse bitmap is cheap whatever its length.

use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{SLOT_WRITTEN_BYTES_MAX, writes_too_large};
use crate::types::chunks::CHUNK_BYTES;
use crate::types::string::{self, StoredString};
use bytes::Bytes;
use std::collections::BTreeMap;

/// `BITOP AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destination key [key …]`
pub(crate) async fn bitop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let keys = &arguments[3..];
    request_pages(store, keys).await?;
    let result = match arguments[1].to_ascii_lowercase().as_slice() {
        b"and" => reduce(store, keys, |a, b| a & b).await?,
        b"or" => reduce(store, keys, |a, b| a | b).await?,
        b"xor" => reduce(store, keys, |a, b| a ^ b).await?,
        b"not" if keys.len() == 1 => Bitmap::read(store, &keys[0]).await?.inverted()?,
        b"not" => return Err(CommandError::Fixed("ERR BITOP NOT must be called with a single source key.")),
        name @ (b"diff" | b"diff1" | b"andor") if keys.len() == 1 => {
            let name = String::from_utf8_lossy(name).to_ascii_uppercase();
            return Err(CommandError::Other(format!(
                "ERR BITOP {name} must be called with at least two source keys."
            )));
        }
        b"diff" => with_union(store, keys, |first, others| first & !others).await?,
        b"diff1" => with_union(store, keys, |first, others| !first & others).await?,
        b"andor" => with_union(store, keys, |first, others| first & others).await?,
        b"one" => in_exactly_one(store, keys).await?,
        _ => return Err(CommandError::Syntax),
    };
    result.write(store, &arguments[2]).await?;
    Ok(Reply::count(result.length))
}

/// Requests the missing pages of all operands together. Otherwise the transaction would run again for each operand. Other errors
/// are reported when the operand is read.
async fn request_pages(store: &Store<'_>, keys: &[Bytes]) -> Result<(), CommandError> {
    let mut lacks_pages = false;
    for key in keys {
        let Ok(mut string) = StoredString::open(store, key).await else { break };
        let all = 0..string.len();
        lacks_pages |= matches!(string.walk(all, |_, _| true).await, Err(CommandError::MissingPages));
    }
    if lacks_pages { Err(CommandError::MissingPages) } else { Ok(()) }
}

async fn reduce(
    store: &Store<'_>,
    keys: &[Bytes],
    operation: impl Fn(u8, u8) -> u8,
) -> Result<Bitmap, CommandError> {
    let mut result = Bitmap::read(store, &keys[0]).await?;
    for key in &keys[1..] {
        result = result.combine(&Bitmap::read(store, key).await?, &operation);
    }
    Ok(result)
}

/// Combines the first string with the union of the others.
async fn with_union(
    store: &Store<'_>,
    keys: &[Bytes],
    operation: impl Fn(u8, u8) -> u8,
) -> Result<Bitmap, CommandError> {
    Ok(Bitmap::read(store, &keys[0]).await?.combine(&reduce(store, &keys[1..], |a, b| a | b).await?, operation))
}

async fn in_exactly_one(store: &Store<'_>, keys: &[Bytes]) -> Result<Bitmap, CommandError> {
    let (mut in_any, mut in_several) = (Bitmap::default(), Bitmap::default());
    for key in keys {
        let next = Bitmap::read(store, key).await?;
        in_several = in_several.combine(&next.clone().combine(&in_any, |a, b| a & b), |a, b| a | b);
        in_any = in_any.combine(&next, |a, b| a | b);
    }
    Ok(in_any.combine(&in_several, |a, b| a & !b))
}

/// A string in memory.
#[derive(Clone, Default)]
struct Bitmap {
    length: usize,
    /// The start of each chunk, by offset. All other bytes are zero.
    chunks: BTreeMap<usize, Vec<u8>>,
}

impl Bitmap {
    async fn read(store: &Store<'_>, key: &Bytes) -> Result<Self, CommandError> {
        let mut string = StoredString::open(store, key).await?;
        let mut bitmap = Self { length: string.len(), ..Self::default() };
        let add = |offset: usize, part: Bytes| {
            bitmap
                .chunks
                .extend((offset..).step_by(CHUNK_BYTES).zip(part.chunks(CHUNK_BYTES).map(<[u8]>::to_vec)));
            true
        };
        string.walk(0..bitmap.length, add).await?;
        Ok(bitmap)
    }

    /// Applies an operation that maps two zeros to zero.
    fn combine(mut self, other: &Self, operation: impl Fn(u8, u8) -> u8) -> Self {
        self.length = self.length.max(other.length);
        for &offset in other.chunks.keys() {
            self.chunks.entry(offset).or_default();
        }
        for (offset, left) in &mut self.chunks {
            let right = other.chunks.get(offset).map_or(&[][..], Vec::as_slice);
            left.resize(left.len().max(right.len()), 0);
            left.iter_mut().zip(right).for_each(|(left, &right)| *left = operation(*left, right));
            left[right.len()..].iter_mut().for_each(|left| *left = operation(*left, 0));
        }
        self
    }

    fn inverted(self) -> Result<Self, CommandError> {
        let length = self.length;
        if length > SLOT_WRITTEN_BYTES_MAX {
            return Err(writes_too_large(length, SLOT_WRITTEN_BYTES_MAX).into());
        }
        let ones =
            (0..length).step_by(CHUNK_BYTES).map(|offset| (offset, vec![0xff; CHUNK_BYTES.min(length - offset)]));
        Ok(Self { length, chunks: ones.collect() }.combine(&self, |a, b| a ^ b))
    }

    /// Overwrites a key, with one value if the string fits. An empty string deletes the key.
    async fn write(&self, store: &Store<'_>, key: &Bytes) -> Result<(), CommandError> {
        if self.length == 0 {
            return Ok(store.delete(key.clone()).await.map(drop)?);
        }
        if self.length <= store.limits().value_bytes_max {
            let (mut bytes, no_expiry) = (vec![0; self.length], None);
            self.chunks.iter().for_each(|(&offset, chunk)| bytes[offset..][..chunk.len()].copy_from_slice(chunk));
            return string::write(store, key, bytes.into(), no_expiry).await;
        }
        let mut string = StoredString::new(store, key);
        string.extend_to(self.length).await?;
        for (&offset, chunk) in &self.chunks {
            string.write(offset, chunk).await?;
        }
        string.save().await
    }
}
