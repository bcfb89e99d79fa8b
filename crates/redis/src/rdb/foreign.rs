//! Identifies and skips values of types that only other servers can store.

use super::RdbError;
use super::reader::Reader;
use std::io::Read;

/// Skips a value and returns a description of its type. `version` is the file's RDB version, which is needed because servers use
/// the same type number for different types.
///
/// # Errors
/// Fails with [`RdbError::UnknownType`] if the type is unknown, because the value's end then cannot be found.
pub(super) fn skip_value<R: Read>(input: &mut Reader<R>, kind: u8, version: u32) -> Result<String, RdbError> {
    let description = match kind {
        7 => return Ok(format!("data of the module {}", skip_module(input)?)),
        30..=37 if version <= super::DRAGONFLY_VERSION_MAX => skip_dragonfly_value(input, kind)?,
        64 => {
            // A KeyDB cron job: its script, start time, interval, keys and arguments.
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

fn skip_dragonfly_value<R: Read>(input: &mut Reader<R>, kind: u8) -> Result<&'static str, RdbError> {
    match kind {
        30 => input.string().map(|_| "a JSON document"),
        33 | 34 => {
            skip_lengths(input, 1)?;
            input.skip(16)?;
            skip_lengths(input, 3)?;
            for _ in 0..input.length()? {
                skip_lengths(input, 1)?;
                if kind == 33 { drop(input.string()?) } else { skip_chunks(input)? }
            }
            Ok("a Bloom filter")
        }
        35 => {
            let counters = input.length()?.saturating_mul(input.length()?);
            skip_lengths(input, 1)?;
            input.skip(counters.saturating_mul(8)).map(|()| "a Count-Min sketch")
        }
        36 => {
            skip_lengths(input, 4)?;
            input.skip(8)?;
            for _ in 0..input.length()? {
                input.string()?;
                input.length()?;
            }
            input.string().map(|_| "a Top-K list")
        }
        37 => {
            skip_lengths(input, 6)?;
            let filters = input.length()?;
            (0..filters).try_for_each(|_| skip_chunks(input)).map(|()| "a cuckoo filter")
        }
        _ => Err(RdbError::UnknownType(kind)),
    }
}

/// Skips a total length followed by that many bytes in length-prefixed chunks.
fn skip_chunks<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    let mut left = input.length()?;
    while left > 0 {
        let chunk = input.length()?;
        let after = left.checked_sub(chunk).filter(|_| chunk > 0);
        left = after.ok_or(RdbError::Corrupt("a filter's chunks exceed its total length"))?;
        input.skip(chunk)?;
    }
    Ok(())
}

/// Skips a module's data, and returns the module's name.
pub(super) fn skip_module<R: Read>(input: &mut Reader<R>) -> Result<String, RdbError> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = input.length()?;
    skip_module_fields(input)?;
    // The ID consists of nine 6-bit characters followed by a version.
    let letter =
        |index: u32| char::from(LETTERS[usize::try_from(id >> (58 - 6 * index) & 0x3f).unwrap_or_default()]);
    Ok((0..9).map(letter).collect())
}

/// Skips the metadata that modules attach to a key.
pub(super) fn skip_metadata<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    for _ in 0..input.length()? {
        input.skip(4)?;
        skip_module_fields(input)?;
    }
    Ok(())
}

fn skip_module_fields<R: Read>(input: &mut Reader<R>) -> Result<(), RdbError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => drop(input.length()?),
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.string()?),
            _ => return Err(RdbError::Corrupt("module data cannot be skipped")),
        }
    }
}
