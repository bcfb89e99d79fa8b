//! Converts an RDB file such as `dump.rdb` to commands for `redis-cli --pipe`.

use super::{File, RdbError, dump, dump_with_counters};
use crate::database::Database;
use crate::protocol::write_request;
use crate::types::value::Value;
use bytes::Bytes;
use std::io::{Read, Write};

/// Statistics of a conversion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConversionStats {
    /// Number of keys that the commands restore.
    pub keys: u64,
    /// Number of keys that were skipped because they had expired.
    pub expired: u64,
    /// Number of keys that were skipped because Annulus cannot store their type.
    pub unsupported: u64,
    /// Number of function libraries that the commands load.
    pub libraries: usize,
    /// The file's [warning](File::warning).
    pub warning: Option<&'static str>,
}

/// Writes a RESTORE command for each key of an RDB file, followed by commands that load its function libraries. Calls `report_loss`
/// for each key that cannot be converted. Unless `replace` is set, the commands do not overwrite existing keys or
/// libraries.
///
/// # Errors
/// Returns an [`RdbError`] if the conversion fails. The output then ends with a whole command, unless writing it has failed.
pub fn convert(
    input: impl Read,
    mut output: impl Write,
    replace: bool,
    now_ms: u64,
    mut report_loss: impl FnMut(&[u8], &str),
) -> Result<ConversionStats, RdbError> {
    // `as_of` omits the fields and members that have already expired.
    let mut file = File::open(input)?.as_of(now_ms);
    let mut stats = ConversionStats::default();
    let mut selected_database = 0;
    while let Some(item) = file.next_item()? {
        let value = match item.value {
            _ if item.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) => {
                stats.expired += 1;
                continue;
            }
            Err(unsupported_type) => {
                stats.unsupported += 1;
                report_loss(&item.key, &format!("skipped: {unsupported_type} cannot be stored in Annulus"));
                continue;
            }
            // `SELECT` would fail, and the key would be written to the previous database.
            Ok(_) if Database::from_number(item.database).is_none() => {
                stats.unsupported += 1;
                report_loss(&item.key, "skipped: there are only 16 databases");
                continue;
            }
            Ok(value) => value,
        };
        if item.database != selected_database {
            selected_database = item.database;
            write_request(&mut output, &[Bytes::from("SELECT"), selected_database.to_string().into()])?;
        }
        // The output may be sent to Redis 5 or 6.
        write_request(&mut output, &restore_payload(&item.key, dump(&value), item.expires_at_ms, replace))?;
        stats.keys += 1;
    }
    for code in file.libraries() {
        let words = ["FUNCTION", "LOAD"].into_iter().chain(replace.then_some("REPLACE")).map(Bytes::from);
        write_request(&mut output, &words.chain([code.clone()]).collect::<Vec<_>>())?;
    }
    output.flush()?;
    Ok(ConversionStats { libraries: file.libraries().len(), warning: file.warning(), ..stats })
}

/// What a restore does with an existing key or library of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    /// The restored one overwrites it.
    Replace,
    /// It stays unchanged.
    Keep,
}

/// Builds the RESTORE command that writes a value to Annulus.
pub(crate) fn restore_command(
    key: &Bytes,
    value: &Value,
    expires_at_ms: Option<u64>,
    if_exists: IfExists,
) -> Vec<Bytes> {
    restore_payload(key, dump_with_counters(value), expires_at_ms, if_exists == IfExists::Replace)
}

fn restore_payload(key: &Bytes, payload: Bytes, expires_at_ms: Option<u64>, replace: bool) -> Vec<Bytes> {
    // For RESTORE, an expiry time of 0 means that the key never expires.
    let expiry = Bytes::from(expires_at_ms.unwrap_or(0).to_string());
    let mut command = vec![Bytes::from("RESTORE"), key.clone(), expiry, payload, Bytes::from("ABSTTL")];
    command.extend(replace.then(|| Bytes::from("REPLACE")));
    command
}
