//! `BITOP`. It works on the stored chunks of its operands, so a sparse bitmap is cheap whatever its length.

use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{READ_SET_BYTES_MAX, SLOT_WRITTEN_BYTES_MAX, read_set_too_large, writes_too_large};
use crate::types::chunks::CHUNK_BYTES;
use crate::types::string::{self, StoredString};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// `BITOP AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destination key [key …]`
pub(crate) async fn bitop(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let mut accumulator = Accumulator::new(arguments)?;
    let keys = &arguments[3..];
    request_pages(store, keys).await?;
    for key in keys {
        accumulator.add(Bitmap::read(store, key, 0..usize::MAX).await?);
    }
    let result = accumulator.finish()?;
    result.write(store, &arguments[2]).await?;
    Ok(Reply::count(result.length))
}

/// Requests the missing pages of all operands together. Otherwise the transaction would run again for each operand. Other errors
/// are reported when the operand is read.
async fn request_pages(store: &Store<'_>, keys: &[Bytes]) -> Result<(), CommandError> {
    let mut strings = Vec::new();
    let mut lacks_pages = false;
    for key in BTreeSet::from_iter(keys) {
        strings.extend(StoredString::open(store, key).await.ok());
    }
    // Fail early if the operands exceed the read limit. Reading them until the limit is reached would hold the
    // locks of all operands for seconds.
    if strings.iter().map(StoredString::stored_bytes).sum::<usize>() > READ_SET_BYTES_MAX {
        return Err(read_set_too_large().into());
    }
    for mut string in strings {
        let all = 0..string.len();
        lacks_pages |= matches!(string.walk(all, |_, _| true).await, Err(CommandError::MissingPages));
    }
    if lacks_pages { Err(CommandError::MissingPages) } else { Ok(()) }
}

#[derive(Clone, Copy)]
enum Operation {
    And,
    Or,
    Xor,
    Not,
    Diff,
    Diff1,
    AndOr,
    One,
}

/// Applies an operation to one operand after the other.
pub(crate) struct Accumulator {
    operation: Operation,
    /// The first operand, into which `AND`, `OR` and `XOR` combine the others. For `ONE`, the union of all operands.
    first: Option<Bitmap>,
    /// The union of the other operands. For `ONE`, the bits that are set in several operands.
    others: Bitmap,
}

impl Accumulator {
    /// Starts the operation of a `BITOP` with these arguments.
    pub(crate) fn new(arguments: &[Bytes]) -> Result<Self, CommandError> {
        let has_one_source = arguments[3..].len() == 1;
        let operation = match arguments[1].to_ascii_lowercase().as_slice() {
            b"and" => Operation::And,
            b"or" => Operation::Or,
            b"xor" => Operation::Xor,
            b"not" if has_one_source => Operation::Not,
            b"not" => return Err(CommandError::Fixed("ERR BITOP NOT must be called with a single source key.")),
            name @ (b"diff" | b"diff1" | b"andor") if has_one_source => {
                let name = String::from_utf8_lossy(name).to_ascii_uppercase();
                return Err(CommandError::Other(format!(
                    "ERR BITOP {name} must be called with at least two source keys."
                )));
            }
            b"diff" => Operation::Diff,
            b"diff1" => Operation::Diff1,
            b"andor" => Operation::AndOr,
            b"one" => Operation::One,
            _ => return Err(CommandError::Syntax),
        };
        Ok(Self { operation, first: None, others: Bitmap::default() })
    }

    /// Adds the next operand.
    pub(crate) fn add(&mut self, next: Bitmap) {
        let Some(first) = &mut self.first else { return self.first = Some(next) };
        match self.operation {
            Operation::And => first.combine(&next, |a, b| a & b),
            Operation::Or => first.combine(&next, |a, b| a | b),
            Operation::Xor => first.combine(&next, |a, b| a ^ b),
            Operation::Not | Operation::Diff | Operation::Diff1 | Operation::AndOr => {
                self.others.combine(&next, |a, b| a | b);
            }
            Operation::One => {
                let mut repeated = next.clone();
                repeated.combine(first, |a, b| a & b);
                self.others.combine(&repeated, |a, b| a | b);
                first.combine(&next, |a, b| a | b);
            }
        }
    }

    /// Returns the result.
    pub(crate) fn finish(self) -> Result<Bitmap, CommandError> {
        let mut result = self.first.unwrap_or_default();
        match self.operation {
            Operation::And | Operation::Or | Operation::Xor => {}
            Operation::Not => result.combine(&Bitmap::ones(result.length)?, |a, b| a ^ b),
            Operation::Diff | Operation::One => result.combine(&self.others, |first, others| first & !others),
            Operation::Diff1 => result.combine(&self.others, |first, others| !first & others),
            Operation::AndOr => result.combine(&self.others, |first, others| first & others),
        }
        Ok(result)
    }
}

/// A string in memory.
#[derive(Clone, Default)]
pub(crate) struct Bitmap {
    pub(crate) length: usize,
    /// The leading bytes of each chunk, by the chunk's offset in the string. All other bytes of the string are
    /// zero.
    pub(crate) chunks: BTreeMap<usize, Vec<u8>>,
}

impl Bitmap {
    /// Reads the part of a range that lies within a string. The range must start at a chunk boundary.
    pub(crate) async fn read(store: &Store<'_>, key: &Bytes, range: Range<usize>) -> Result<Self, CommandError> {
        let mut string = StoredString::open(store, key).await?;
        let range = range.start..range.end.min(string.len());
        let start = range.start;
        let mut bitmap = Self { length: range.len(), ..Self::default() };
        let add = |offset: usize, part: Bytes| {
            bitmap.insert(offset - start, &part);
            true
        };
        string.walk(range, add).await?;
        Ok(bitmap)
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let mut bitmap = Self { length: bytes.len(), ..Self::default() };
        bitmap.insert(0, bytes);
        bitmap
    }

    /// Returns the string, including its zeros.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = vec![0; self.length];
        self.chunks.iter().for_each(|(&offset, chunk)| bytes[offset..][..chunk.len()].copy_from_slice(chunk));
        bytes.into()
    }

    /// Appends `other`. Fails if the result is too large to be written. `self` must end at a chunk boundary.
    pub(crate) fn append(&mut self, other: Self) -> Result<(), CommandError> {
        for (offset, mut chunk) in other.chunks {
            let Some(last) = chunk.iter().rposition(|&byte| byte != 0) else { continue };
            chunk.truncate(last + 1);
            chunk.shrink_to_fit();
            self.chunks.insert(self.length + offset, chunk);
        }
        self.length += other.length;
        check_writable(self.chunks.values().map(Vec::len).sum())
    }

    fn ones(length: usize) -> Result<Self, CommandError> {
        check_writable(length)?;
        let ones =
            (0..length).step_by(CHUNK_BYTES).map(|offset| (offset, vec![0xff; CHUNK_BYTES.min(length - offset)]));
        Ok(Self { length, chunks: ones.collect() })
    }

    fn insert(&mut self, offset: usize, bytes: &[u8]) {
        self.chunks.extend((offset..).step_by(CHUNK_BYTES).zip(bytes.chunks(CHUNK_BYTES).map(<[u8]>::to_vec)));
    }

    /// Applies an operation that maps two zeros to zero.
    fn combine(&mut self, other: &Self, operation: impl Fn(u8, u8) -> u8) {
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
    }

    /// Overwrites a key, with one value if the string fits. An empty string deletes the key.
    async fn write(&self, store: &Store<'_>, key: &Bytes) -> Result<(), CommandError> {
        if self.length == 0 {
            return Ok(store.delete(key.clone()).await.map(drop)?);
        }
        if self.length <= store.limits().value_bytes_max {
            return string::write(store, key, self.to_bytes(), /* no_expiry */ None).await;
        }
        let mut string = StoredString::new(store, key);
        string.extend_to(self.length).await?;
        for (&offset, chunk) in &self.chunks {
            string.write(offset, chunk).await?;
        }
        string.save().await
    }
}

fn check_writable(bytes: usize) -> Result<(), CommandError> {
    if bytes > SLOT_WRITTEN_BYTES_MAX {
        Err(writes_too_large(bytes, SLOT_WRITTEN_BYTES_MAX).into())
    } else {
        Ok(())
    }
}
