//! Converts an RDB file such as `dump.rdb` to commands for `redis-cli --pipe`.

use super::keys::restore_command;
use super::{File, RdbError};
use bytes::Bytes;
use std::io::{Read, Write};

/// Statistics of a conversion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Converted {
    /// Number of keys that the commands restore.
    pub keys: u64,
    /// Number of restored keys with fields or members that lost their own expiry times.
    pub lasting: u64,
    /// Number of keys that were skipped because they had expired.
    pub expired: u64,
    /// Number of keys that were skipped because Annulus cannot store their type.
    pub left_out: u64,
    /// Number of function libraries that the commands load.
    pub libraries: usize,
}

/// Writes a RESTORE command for each key of an RDB file, followed by commands that load its function libraries. Calls `lost` for
/// each key that cannot be converted completely. Unless `replace` is set, the commands do not overwrite existing keys or
/// libraries.
///
/// # Errors
/// Returns an [`RdbError`] if the conversion fails. The commands written until then are complete.
pub fn convert(
    from: impl Read,
    mut to: impl Write,
    replace: bool,
    now_ms: u64,
    mut lost: impl FnMut(&[u8], &str),
) -> Result<Converted, RdbError> {
    let mut file = File::open(from)?.at(now_ms);
    let (mut converted, mut database) = (Converted::default(), 0);
    while let Some(item) = file.next_item()? {
        let value = match item.value {
            _ if item.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                converted.expired += 1;
                continue;
            }
            Err(what) => {
                converted.left_out += 1;
                lost(&item.key, &format!("skipped: {what} cannot be stored in Annulus"));
                continue;
            }
            Ok(value) => value,
        };
        converted.lasting += u64::from(file.lasting() > 0);
        match file.lasting() {
            0 => {}
            1 => lost(&item.key, "one field or member lost its TTL and will not expire"),
            count => lost(&item.key, &format!("{count} fields or members lost their TTL and will not expire")),
        }
        if item.database != database {
            database = item.database;
            put(&mut to, &[Bytes::from("SELECT"), database.to_string().into()])?;
        }
        put(&mut to, &restore_command(&item.key, &value, item.expires_at_ms, replace))?;
        converted.keys += 1;
    }
    for code in file.libraries() {
        let words = ["FUNCTION", "LOAD"].into_iter().chain(replace.then_some("REPLACE")).map(Bytes::from);
        put(&mut to, &words.chain([code.clone()]).collect::<Vec<_>>())?;
    }
    to.flush()?;
    Ok(Converted { libraries: file.libraries().len(), ..converted })
}

fn put(to: &mut impl Write, words: &[Bytes]) -> std::io::Result<()> {
    write!(to, "*{}\r\n", words.len())?;
    for word in words {
        write!(to, "${}\r\n", word.len())?;
        to.write_all(word)?;
        to.write_all(b"\r\n")?;
    }
    Ok(())
}
