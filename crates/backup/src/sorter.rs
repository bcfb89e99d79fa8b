//! Sorts more records than fit in memory, in temporary files. All functions block.
//!
//! Records are buffered, and then written as a sorted *run*. A run is a series of compressed blocks, which are encrypted with a key that
//! only this process knows. A file that a killed process leaves behind therefore reveals nothing.
//!
//! ```text
//! run    = (length:u32  AES-GCM(gzip(record*)))*
//! record = key_length:u32  value_length:u32  key  value
//! ```

use crate::file::compress;
use bytes::{Buf, BufMut, Bytes};
use flate2::bufread::GzDecoder;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SystemRandom, generate};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tempfile::NamedTempFile;

/// Memory that a buffered record needs in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 128;
/// A block ends once its records have this size.
const BLOCK_BYTES: usize = 64 << 10;
/// This many runs of one level are merged into a run of the next level. That limits the open files, and the blocks in memory.
const MERGED_RUNS: usize = 16;

/// A key and a value.
pub(crate) type Record = (Bytes, Bytes);

/// Collects records. A record replaces any earlier one with the same key.
pub(crate) struct Sorter {
    buffer: BTreeMap<Bytes, Bytes>,
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    /// Oldest first.
    runs: Vec<Arc<Run>>,
}

/// Reads records in the order of their keys.
pub(crate) struct Sorted {
    cursors: Vec<Cursor>,
    /// The next record of each run, with the run's index. Of equal keys, the newest comes first.
    next: BinaryHeap<Reverse<(Bytes, Reverse<usize>, Bytes)>>,
}

struct Run {
    /// It has a name, because the kubelet would not count an unlinked file as storage that the pod uses.
    file: NamedTempFile,
    bytes: u64,
    key: LessSafeKey,
    level: u32,
}

struct Cursor {
    run: Arc<Run>,
    /// The offset of the next block.
    offset: u64,
    /// The unread rest of the current block.
    block: Bytes,
}

impl Sorter {
    pub(crate) fn new(buffer_bytes_max: usize) -> Self {
        Self { buffer: BTreeMap::new(), buffer_bytes: 0, buffer_bytes_max, runs: Vec::new() }
    }

    /// Adds a record. Its key and value must not be slices of larger buffers, which they would retain.
    pub(crate) fn insert(&mut self, key: Bytes, value: Bytes) -> io::Result<()> {
        self.buffer_bytes += key.len() + value.len() + RECORD_OVERHEAD_BYTES;
        self.buffer.insert(key, value);
        if self.buffer_bytes >= self.buffer_bytes_max { self.write_buffer() } else { Ok(()) }
    }

    /// Returns the records that have been added so far.
    pub(crate) fn sorted(&mut self) -> io::Result<Sorted> {
        self.write_buffer()?;
        Sorted::merge(self.runs.clone())
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.buffer_bytes = 0;
        self.runs.push(Run::write(std::mem::take(&mut self.buffer).into_iter().map(Ok), 0)?);
        while let Some([oldest, .., newest]) = self.runs.last_chunk::<MERGED_RUNS>()
            && oldest.level == newest.level
        {
            let level = newest.level + 1;
            let merged = Sorted::merge(self.runs.split_off(self.runs.len() - MERGED_RUNS))?;
            self.runs.push(Run::write(merged, level)?);
        }
        Ok(())
    }
}

impl Sorted {
    fn merge(runs: Vec<Arc<Run>>) -> io::Result<Self> {
        let cursors = runs.into_iter().map(|run| Cursor { run, offset: 0, block: Bytes::new() }).collect();
        let mut sorted = Self { cursors, next: BinaryHeap::new() };
        (0..sorted.cursors.len()).try_for_each(|index| sorted.advance(index))?;
        Ok(sorted)
    }

    /// Returns the key of the next record.
    pub(crate) fn peek_key(&self) -> Option<&Bytes> {
        self.next.peek().map(|Reverse((key, ..))| key)
    }

    fn advance(&mut self, index: usize) -> io::Result<()> {
        let record = self.cursors[index].read()?;
        self.next.extend(record.map(|(key, value)| Reverse((key, Reverse(index), value))));
        Ok(())
    }
}

impl Iterator for Sorted {
    type Item = io::Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse((key, Reverse(newest), value)) = self.next.pop()?;
        let mut advanced = self.advance(newest);
        while self.peek_key() == Some(&key)
            && let Some(Reverse((_, Reverse(older), _))) = self.next.pop()
        {
            advanced = advanced.and_then(|()| self.advance(older));
        }
        Some(advanced.map(|()| (key, value)))
    }
}

impl Run {
    fn write(records: impl Iterator<Item = io::Result<Record>>, level: u32) -> io::Result<Arc<Self>> {
        let secret: [u8; 32] = generate(&SystemRandom::new()).map_err(cipher_error)?.expose();
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &secret).map_err(cipher_error)?);
        let mut run = Self { file: NamedTempFile::with_prefix("annulus-restore-")?, bytes: 0, key, level };
        let mut block = Vec::new();
        for record in records {
            let (key, value) = record?;
            [&key, &value].iter().for_each(|part| block.put_u32(part.len() as u32));
            [&key, &value].iter().for_each(|part| block.put_slice(part));
            if block.len() >= BLOCK_BYTES {
                run.append(&std::mem::take(&mut block))?;
            }
        }
        run.append(&block)?;
        Ok(Arc::new(run))
    }

    fn append(&mut self, block: &[u8]) -> io::Result<()> {
        let mut sealed = Vec::from(compress(&[block]));
        self.key.seal_in_place_append_tag(nonce(self.bytes), Aad::empty(), &mut sealed).map_err(cipher_error)?;
        let framed = [&(sealed.len() as u32).to_be_bytes()[..], &sealed].concat();
        self.bytes += framed.len() as u64;
        self.file.write_all(&framed)
    }
}

impl Cursor {
    fn read(&mut self) -> io::Result<Option<Record>> {
        while self.block.is_empty() {
            if self.offset == self.run.bytes {
                return Ok(None);
            }
            self.read_block()?;
        }
        // The block is authenticated, so its lengths are valid.
        let key_length = self.block.get_u32() as usize;
        let value_length = self.block.get_u32() as usize;
        Ok(Some((self.block.split_to(key_length), self.block.split_to(value_length))))
    }

    fn read_block(&mut self) -> io::Result<()> {
        let file = self.run.file.as_file();
        let mut length = [0; size_of::<u32>()];
        file.read_exact_at(&mut length, self.offset)?;
        let start = self.offset + length.len() as u64;
        let mut sealed = vec![0; u32::from_be_bytes(length) as usize];
        file.read_exact_at(&mut sealed, start)?;
        let end = start + sealed.len() as u64;
        let mut block = Vec::new();
        let opened = self.run.key.open_in_place(nonce(self.offset), Aad::empty(), &mut sealed);
        GzDecoder::new(&*opened.map_err(cipher_error)?).read_to_end(&mut block)?;
        self.offset = end;
        self.block = block.into();
        Ok(())
    }
}

/// Each run has its own key, so the offset of a block is unique.
fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..size_of::<u64>()].copy_from_slice(&offset.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn cipher_error(_: ring::error::Unspecified) -> io::Error {
    io::Error::other("a block cannot be encrypted, or is corrupt")
}

/// Converts the error of a temporary file.
pub(crate) fn file_error(error: io::Error) -> crate::Error {
    let directory = std::env::temp_dir();
    crate::Error::Invalid(format!(
        "the selected keys cannot be stored in {}: {error}; select fewer keys, or set TMPDIR to a directory with more space",
        directory.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_value_of_each_key_is_returned_in_order_from_few_files() {
        let (mut sorter, mut expected) = (Sorter::new(1000), BTreeMap::new());
        for number in 0..5000_usize {
            let length = if number % 1000 == 0 { 2 * BLOCK_BYTES } else { number % 7 };
            let (key, value) =
                (Bytes::from((number * 7919 % 1201).to_string()), Bytes::from(vec![number as u8; length]));
            sorter.insert(key.clone(), value.clone()).unwrap();
            expected.insert(key, value);
        }
        assert!(sorter.runs[0].level == 2 && sorter.runs.len() < 3 * MERGED_RUNS);
        let sorted: Vec<Record> = sorter.sorted().unwrap().map(Result::unwrap).collect();
        assert!(sorted == Vec::from_iter(expected));
    }

    #[test]
    fn files_are_encrypted_and_deleted() {
        let (mut sorter, mut noise) = (Sorter::new(0), [0; 256]);
        // Random bytes do not compress, so they would appear verbatim.
        ring::rand::SecureRandom::fill(&SystemRandom::new(), &mut noise).unwrap();
        sorter.insert(Bytes::new(), Bytes::copy_from_slice(&noise)).unwrap();
        let path = sorter.runs[0].file.path().to_owned();
        let file = std::fs::read(&path).unwrap();
        assert!(!file.windows(16).any(|window| window == &noise[..16]));
        assert!(GzDecoder::new(&file[size_of::<u32>()..]).read_to_end(&mut Vec::new()).is_err());
        drop(sorter);
        assert!(!path.exists());
    }
}
