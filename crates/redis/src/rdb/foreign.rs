//! Identifies and skips values of types that only other servers can store.

use super::RdbError;
use super::reader::Reader;
use std::io::Read;

/// Skips a value and returns a description of its type. `version` is the file's RDB version, which is needed because servers use
/// the same type number for different types.
///
/// # Errors
/// Fails with [`RdbError::UnknownType`] if the type is unknown, because the value's end then cannot be found.
pub(super) fn pass_over<R: Read>(from: &mut Reader<R>, kind: u8, version: u32) -> Result<String, RdbError> {
    let what = match kind {
        7 => return Ok(format!("data of the module {}", module(from)?)),
        30..=37 if version <= super::DRAGONFLY_MAX => of_dragonfly(from, kind)?,
        64 => {
            // A KeyDB cron job: its script, start time, interval, keys and arguments.
            from.string()?;
            from.pass(16)?;
            from.several(|from| from.string().map(drop))?;
            from.several(|from| from.string().map(drop))?;
            "a KeyDB cron job"
        }
        _ => return Err(RdbError::UnknownType(kind)),
    };
    Ok(what.to_owned())
}

fn lengths<R: Read>(from: &mut Reader<R>, count: u64) -> Result<(), RdbError> {
    (0..count).try_for_each(|_| from.length().map(drop))
}

fn of_dragonfly<R: Read>(from: &mut Reader<R>, kind: u8) -> Result<&'static str, RdbError> {
    match kind {
        30 => from.string().map(|_| "a JSON document"),
        33 | 34 => {
            lengths(from, 1)?;
            from.pass(16)?;
            lengths(from, 3)?;
            for _ in 0..from.length()? {
                lengths(from, 1)?;
                if kind == 33 { drop(from.string()?) } else { chunks(from)? }
            }
            Ok("a Bloom filter")
        }
        35 => {
            let counters = from.length()?.saturating_mul(from.length()?);
            lengths(from, 1)?;
            from.pass(counters.saturating_mul(8)).map(|()| "a Count-Min sketch")
        }
        36 => {
            lengths(from, 4)?;
            from.pass(8)?;
            for _ in 0..from.length()? {
                from.string()?;
                from.length()?;
            }
            from.string().map(|_| "a Top-K list")
        }
        37 => {
            lengths(from, 6)?;
            let filters = from.length()?;
            (0..filters).try_for_each(|_| chunks(from)).map(|()| "a cuckoo filter")
        }
        _ => Err(RdbError::UnknownType(kind)),
    }
}

/// Skips a total length followed by that many bytes in length-prefixed chunks.
fn chunks<R: Read>(from: &mut Reader<R>) -> Result<(), RdbError> {
    let mut left = from.length()?;
    while left > 0 {
        let chunk = from.length()?;
        let after = left.checked_sub(chunk).filter(|_| chunk > 0);
        left = after.ok_or(RdbError::Damaged("a filter's chunks exceed its total length"))?;
        from.pass(chunk)?;
    }
    Ok(())
}

/// Skips a module's data, and returns the module's name.
pub(super) fn module<R: Read>(from: &mut Reader<R>) -> Result<String, RdbError> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = from.length()?;
    parts_of_module(from)?;
    // The ID consists of nine 6-bit characters followed by a version.
    let letter = |at: u32| char::from(LETTERS[usize::try_from(id >> (58 - 6 * at) & 0x3f).unwrap_or_default()]);
    Ok((0..9).map(letter).collect())
}

/// Skips the metadata that modules attach to a key.
pub(super) fn metadata<R: Read>(from: &mut Reader<R>) -> Result<(), RdbError> {
    for _ in 0..from.length()? {
        from.pass(4)?;
        parts_of_module(from)?;
    }
    Ok(())
}

fn parts_of_module<R: Read>(from: &mut Reader<R>) -> Result<(), RdbError> {
    loop {
        match from.length()? {
            0 => return Ok(()),
            1 | 2 => drop(from.length()?),
            3 => from.pass(4)?,
            4 => from.pass(8)?,
            5 => drop(from.string()?),
            _ => return Err(RdbError::Damaged("module data cannot be skipped")),
        }
    }
}
