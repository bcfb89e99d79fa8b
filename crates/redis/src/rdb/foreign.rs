//! Identifies and skips values of types that only other servers can store.
//!
//! A *length* is RDB's variable-length integer, which encodes all kinds of numbers, not only lengths.

use super::RdbError;
use super::module_fields::skip_fields;
use super::reader::Reader;
use std::io::Read;

// RDB type bytes.
const DRAGONFLY_BLOOM: u8 = 33;
const DRAGONFLY_BLOOM_CHUNKED: u8 = 34;
const DRAGONFLY_COUNT_MIN: u8 = 35;
const DRAGONFLY_TOP_K: u8 = 36;
const DRAGONFLY_CUCKOO: u8 = 37;
const KEYDB_CRON_JOB: u8 = 64;

/// Skips a value whose type byte is `kind`, and returns a description of its type. `version` is the file's RDB version, which is
/// needed because servers use the same type byte for different types.
///
/// # Errors
/// Fails with [`RdbError::UnknownType`] if the type is unknown, because the value's end then cannot be found.
pub(super) fn skip_value<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<String, RdbError> {
    let description = match kind {
        DRAGONFLY_BLOOM..=DRAGONFLY_CUCKOO if version <= super::DRAGONFLY_VERSION_MAX => {
            skip_dragonfly_value(input, kind)?
        }
        KEYDB_CRON_JOB => {
            // The script, the start time and interval (8 bytes each), the list of keys, and the list of arguments.
            input.string()?;
            input.skip(16)?;
            input.repeated(|input| input.string().map(drop))?;
            input.repeated(|input| input.string().map(drop))?;
            "a KeyDB cron job"
        }
        _ => return Err(RdbError::UnknownType(kind)),
    };
    Ok(description.to_owned())
}

fn skip_lengths<R: Read>(input: &mut Reader<R>, count: u64) -> Result<(), RdbError> {
    (0..count).try_for_each(|_| input.length().map(drop))
}

/// Skips a value in Dragonfly's layout for `kind`, and returns a description of its type. Only counts and sizes are interpreted.
fn skip_dragonfly_value<R: Read>(input: &mut Reader<R>, kind: u8) -> Result<&'static str, RdbError> {
    match kind {
        DRAGONFLY_BLOOM | DRAGONFLY_BLOOM_CHUNKED => {
            skip_lengths(input, 1)?;
            input.skip(16)?;
            skip_lengths(input, 3)?;
            for _ in 0..input.length()? {
                skip_lengths(input, 1)?;
                if kind == DRAGONFLY_BLOOM { drop(input.string()?) } else { skip_chunks(input)? }
            }
            Ok("a Bloom filter of Dragonfly")
        }
        DRAGONFLY_COUNT_MIN => {
            let counters = input.length()?.saturating_mul(input.length()?);
            skip_lengths(input, 1)?;
            input.skip(counters.saturating_mul(8)).map(|()| "a Count-Min sketch")
        }
        DRAGONFLY_TOP_K => {
            skip_lengths(input, 4)?;
            input.skip(8)?;
            for _ in 0..input.length()? {
                input.string()?;
                input.length()?;
            }
            input.string().map(|_| "a Top-K list")
        }
        DRAGONFLY_CUCKOO => {
            skip_lengths(input, 6)?;
            let filters = input.length()?;
            (0..filters).try_for_each(|_| skip_chunks(input)).map(|()| "a cuckoo filter")
        }
        _ => Err(RdbError::UnknownType(kind)),
    }
}

/// Skips a total length followed by that many bytes in length-prefixed chunks.
fn skip_chunks<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    let mut bytes_left = input.length()?;
    while bytes_left > 0 {
        let chunk_bytes = input.length()?;
        let remainder = bytes_left.checked_sub(chunk_bytes).filter(|_| chunk_bytes > 0);
        bytes_left = remainder.ok_or(RdbError::Corrupt("a filter's chunks exceed its total length"))?;
        input.skip(chunk_bytes)?;
    }
    Ok(())
}

/// Skips the metadata that modules attach to a key.
pub(super) fn skip_metadata<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    for _ in 0..input.length()? {
        input.skip(4)?;
        skip_fields(input)?;
    }
    Ok(())
}
