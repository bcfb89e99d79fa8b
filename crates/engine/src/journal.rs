//! Parses a journal (write-ahead log) of fjall, the LSM engine, and distinguishes a torn last commit from corruption.
//!
//! fjall truncates a journal at the first offset that it cannot parse. That is correct if a power failure tore the last commit.
//! After corruption, however, it loses all later commits. Each commit is synced before the next is written, so only the last can
//! be torn. A complete commit after an unreadable region therefore indicates that acknowledged data is missing.
//!
//! A journal is a sequence of commits, followed by preallocated zeros. A commit consists of a start marker (tag, number of items,
//! sequence number), its items, and an end marker (tag, XXH3 of the encoded items, magic). Numbers are little endian.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use xxhash_rust::xxh3::Xxh3;

/// Size of each read buffer. Parsing a journal uses three such buffers.
const READ_BYTES: usize = 1 << 20;
/// The first byte of a start marker.
const TAG_START: u8 = 1;
/// The first byte of an item that writes a key.
const TAG_WRITE: u8 = 2;
/// The first byte of an end marker.
const TAG_END: u8 = 3;
/// The first byte of an item that clears a keyspace.
const TAG_CLEAR: u8 = 4;
/// Length of a start marker (1 + 4 + 8 bytes), and also of an end marker (1 + 8 + 4 bytes).
const MARKER_BYTES: usize = 13;
/// Length of a start marker plus the tag of the first item.
const START_BYTES: usize = MARKER_BYTES + 1;
/// The sequence numbers of consecutive commits differ by less than this. Checking that rules out nearly all data that resembles a
/// start marker by accident.
const SEQNO_STEP_MAX: u64 = 1 << 32;
/// Maximum number of bytes to parse in failed attempts to find a complete commit. Beyond it, the journal counts as corrupt. Only
/// data that is crafted to resemble many commits comes close to this limit.
const SEARCH_BYTES_MAX: u64 = 8 << 30;

/// The result of parsing a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ParsedJournal {
    /// Length of the valid prefix, which consists of complete commits.
    pub(super) valid_bytes: u64,
    /// Sequence number of the last commit in the valid prefix. If the prefix is empty, this is the `previous_seqno` argument.
    pub(super) last_seqno: Option<u64>,
    /// The contents after the valid prefix.
    pub(super) tail: Tail,
}

/// The contents of a journal after its valid prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tail {
    /// Only zeros.
    Zeros,
    /// Data that contains no complete commit. In the newest journal, this is a torn commit.
    Torn,
    /// A complete commit at this offset, which follows an unreadable region or is out of order. Also returned, to be safe, if the
    /// search for such a commit exceeds its limit.
    Commit(u64),
}

/// Parses a journal from the beginning. `previous_seqno` is the sequence number of the last commit in the previous journal;
/// sequence numbers must increase.
///
/// # Errors
/// Fails if reading from `source` fails. Reaching its end is not an error.
pub(super) fn read_journal(source: impl Read + Seek, previous_seqno: Option<u64>) -> io::Result<ParsedJournal> {
    let mut reader = BufReader::with_capacity(READ_BYTES, source);
    let mut valid_bytes = 0;
    let mut last_seqno = previous_seqno;
    while let Some(commit) = read_commit(&mut reader)?
        && last_seqno.is_none_or(|last| (1..SEQNO_STEP_MAX).contains(&commit.seqno.wrapping_sub(last)))
    {
        valid_bytes += commit.bytes;
        last_seqno = Some(commit.seqno);
    }
    let tail = read_tail(&mut reader, valid_bytes, last_seqno)?;
    Ok(ParsedJournal { valid_bytes, last_seqno, tail })
}

struct Commit {
    seqno: u64,
    bytes: u64,
}

/// Parses the commit at the current position. Returns `None` unless it is complete and valid.
fn read_commit(reader: &mut impl BufRead) -> io::Result<Option<Commit>> {
    let Some([TAG_START, start @ ..]) = read_array::<MARKER_BYTES>(reader)? else { return Ok(None) };
    let items = read_le(&start[..4]);
    let seqno = read_le(&start[4..]);
    let mut bytes = MARKER_BYTES as u64;
    let mut hash = Xxh3::new();
    for _ in 0..items {
        let Some(item_bytes) = read_item(reader, &mut hash)? else { return Ok(None) };
        bytes += item_bytes;
    }
    let end = read_array::<MARKER_BYTES>(reader)?;
    let is_complete = end.is_some_and(|end| {
        end[0] == TAG_END && read_le(&end[1..9]) == hash.digest() && end[9..] == *b"FJL\x03" && items > 0
    });
    Ok(is_complete.then_some(Commit { seqno, bytes: bytes + MARKER_BYTES as u64 }))
}

/// Parses the item at the current position, and returns its length. Returns `None` if there is no complete item.
fn read_item(reader: &mut impl BufRead, hash: &mut Xxh3) -> io::Result<Option<u64>> {
    let Some([tag]) = read_array::<1>(reader)? else { return Ok(None) };
    hash.update(&[tag]);
    match tag {
        // The header has the value type (1 byte), the compression type (1), the keyspace ID (8), and the lengths of the key (2),
        // the value (4) and the encoded value (4). The key and the encoded value follow.
        TAG_WRITE => {
            let Some(header) = read_array::<20>(reader)? else { return Ok(None) };
            hash.update(&header);
            let payload_bytes = read_le(&header[10..12]) + read_le(&header[16..20]);
            Ok(hash_bytes(reader, hash, payload_bytes)?.then_some(1 + 20 + payload_bytes))
        }
        // Only the keyspace ID (8 bytes) follows the tag.
        TAG_CLEAR => Ok(hash_bytes(reader, hash, 8)?.then_some(1 + 8)),
        _ => Ok(None),
    }
}

/// Reads `bytes` bytes into the hash. Returns `false` if the input ends first.
fn hash_bytes(reader: &mut impl BufRead, hash: &mut Xxh3, mut bytes: u64) -> io::Result<bool> {
    while bytes > 0 {
        let buffer = reader.fill_buf()?;
        if buffer.is_empty() {
            return Ok(false);
        }
        let length = buffer.len().min(usize::try_from(bytes).unwrap_or(usize::MAX));
        hash.update(&buffer[..length]);
        reader.consume(length);
        bytes -= length as u64;
    }
    Ok(true)
}

/// Searches for a complete commit, starting at `from`, the end of the valid prefix.
fn read_tail<R: Read + Seek>(reader: &mut BufReader<R>, from: u64, last_seqno: Option<u64>) -> io::Result<Tail> {
    let zeros = vec![0; READ_BYTES];
    let mut window = vec![0; READ_BYTES];
    let mut offset = from;
    let mut tail = Tail::Zeros;
    let mut searched_bytes = 0;
    loop {
        reader.seek(SeekFrom::Start(offset))?;
        let length = read_up_to(reader, &mut window)?;
        // Compare the whole window first, because most journals end in a long run of zeros.
        if window[..length] != zeros[..length] {
            tail = Tail::Torn;
            let starts = window[..length].windows(START_BYTES).enumerate();
            for (index, _) in starts.filter(|(_, bytes)| may_start_commit(bytes, last_seqno.unwrap_or(0))) {
                let start = offset + index as u64;
                reader.seek(SeekFrom::Start(start))?;
                let is_complete = read_commit(reader)?.is_some();
                searched_bytes += reader.stream_position()? - start;
                if is_complete || searched_bytes > SEARCH_BYTES_MAX {
                    return Ok(Tail::Commit(start));
                }
            }
        }
        if length < window.len() {
            return Ok(tail);
        }
        // Overlap the windows, so that a start marker that spans two of them is found.
        offset += (length - (START_BYTES - 1)) as u64;
    }
}

/// Returns whether these bytes could start a commit whose sequence number is close to `near`.
fn may_start_commit(bytes: &[u8], near: u64) -> bool {
    bytes[0] == TAG_START
        && matches!(bytes[MARKER_BYTES], TAG_WRITE | TAG_CLEAR)
        && read_le(&bytes[5..MARKER_BYTES]).abs_diff(near) < SEQNO_STEP_MAX
}

fn read_up_to(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match reader.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(read) => length += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<Option<[u8; N]>> {
    let mut array = [0; N];
    Ok((read_up_to(reader, &mut array)? == N).then_some(array))
}

/// Decodes a little-endian number of up to 8 bytes.
fn read_le(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    /// Encodes a commit with one value, which repeats the low byte of `seqno`.
    fn commit(seqno: u64, value_bytes: u32) -> Vec<u8> {
        let mut item = vec![TAG_WRITE, 0, 0];
        item.extend(1u64.to_le_bytes());
        item.extend(3u16.to_le_bytes());
        item.extend([value_bytes.to_le_bytes(), value_bytes.to_le_bytes()].concat());
        item.extend(b"key");
        item.extend(vec![seqno as u8; value_bytes as usize]);
        let mut bytes = vec![TAG_START, 1, 0, 0, 0];
        bytes.extend(seqno.to_le_bytes());
        bytes.extend(&item);
        bytes.push(TAG_END);
        bytes.extend(xxhash_rust::xxh3::xxh3_64(&item).to_le_bytes());
        bytes.extend(b"FJL\x03");
        bytes
    }

    fn read(bytes: &[u8]) -> ParsedJournal {
        read_journal(Cursor::new(bytes), None).unwrap()
    }

    /// Returns a journal whose commits have the sequence numbers 10, 20, …, and the end offset of each commit.
    fn journal(commits: u64, value_bytes: u32) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = Vec::new();
        let ends = (1..=commits).map(|number| {
            bytes.extend(commit(number * 10, value_bytes));
            bytes.len()
        });
        let ends = ends.collect();
        (bytes, ends)
    }

    #[test]
    fn valid_journal_may_end_in_zeros() {
        let (mut bytes, ends) = journal(5, 1000);
        let valid = ParsedJournal { valid_bytes: ends[4] as u64, last_seqno: Some(50), tail: Tail::Zeros };
        assert_eq!(read(&bytes), valid);
        bytes.resize(5 << 20, 0);
        assert_eq!(read(&bytes), valid);
        assert_eq!(read(&[]), ParsedJournal { valid_bytes: 0, last_seqno: None, tail: Tail::Zeros });
    }

    #[test]
    fn last_commit_truncated_at_any_offset_is_torn_not_corrupt() {
        let (bytes, ends) = journal(3, 10_000);
        let torn = ParsedJournal { valid_bytes: ends[1] as u64, last_seqno: Some(20), tail: Tail::Torn };
        for length in [ends[1] + 1, ends[1] + 13, ends[1] + 5000, ends[2] - 13, ends[2] - 1] {
            for zeros in [0, 3 << 20] {
                let mut truncated = bytes[..length].to_vec();
                truncated.resize(length + zeros, 0);
                assert_eq!(read(&truncated), torn, "truncated at {length}, followed by {zeros} zeros");
            }
        }
        // Disk pages are written in any order, so the start or the middle of the commit may be missing.
        for hole in [ends[1]..ends[1] + 4096, ends[1] + 100..ends[1] + 200] {
            let mut holed = bytes.clone();
            holed[hole].fill(0);
            assert_eq!(read(&holed), torn);
        }
    }

    #[test]
    fn complete_commit_after_unreadable_region_is_detected() {
        // Test both commits that exceed the read buffer and many short commits per page.
        for (value_bytes, commits) in [(2_500_000, 4), (100, 400)] {
            let (bytes, ends) = journal(commits, value_bytes);
            let (first, last) = (ends[0], ends[ends.len() - 1]);
            let regions = [0..4096, first - 1..first, first..first + 1, last / 2..last / 2 + 4096];
            for region in regions {
                for fill_byte in [0, 0xff, 1, 2] {
                    let mut corrupt = bytes.clone();
                    corrupt[region.clone()].fill(fill_byte);
                    if corrupt == bytes {
                        continue;
                    }
                    corrupt.resize(corrupt.len() + 3_000_000, 0);
                    let found = read(&corrupt);
                    let Tail::Commit(offset) = found.tail else {
                        panic!("{region:?} filled with {fill_byte}: {found:?}")
                    };
                    assert!(
                        found.valid_bytes <= region.start as u64 && ends.contains(&(offset as usize)),
                        "{found:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn out_of_order_commit_is_detected() {
        let (bytes, ends) = journal(3, 100);
        let offset = ends[1] as u64;
        // `older`: a stale commit has replaced the last one. `lower`: the last commit's sequence number is corrupted to 9.
        // `higher`: the second commit's sequence number is corrupted to 276. No checksum covers sequence numbers.
        let mut older = bytes.clone();
        older[ends[1]..].copy_from_slice(&commit(15, 100));
        let (mut lower, mut higher) = (bytes.clone(), bytes.clone());
        (lower[ends[1] + 5], higher[ends[0] + 6]) = (9, 1);
        for corrupt in [older, lower, higher] {
            let found = read(&corrupt);
            assert_eq!((found.valid_bytes, found.tail), (offset, Tail::Commit(offset)));
        }
        let out_of_order = read_journal(Cursor::new(&bytes), Some(30)).unwrap();
        assert_eq!(out_of_order, ParsedJournal { valid_bytes: 0, last_seqno: Some(30), tail: Tail::Commit(0) });
    }

    /// For any input, the valid prefix is a valid journal by itself, and memory usage is bounded.
    #[test]
    fn any_journal_parses_with_bounded_memory() {
        let (bytes, ends) = journal(40, 60);
        annulus_fuzz::fuzz("journals", |rng| {
            let corrupt = annulus_fuzz::mutate(rng, &bytes, &bytes[ends[3]..ends[5]]);
            let found = annulus_fuzz::with_memory_limit(4 << 20, || read(&corrupt));
            let valid = usize::try_from(found.valid_bytes).unwrap();
            assert_eq!(read(&corrupt[..valid]), ParsedJournal { tail: Tail::Zeros, ..found });
        });
    }
}
