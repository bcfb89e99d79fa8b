//! Argument parsers that several command modules share.

use crate::catalogue::table::{Id, Spec};
use crate::config::Limits;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::parse::{integer, parse_timeout_seconds};
use crate::types::entry_id::EntryId;
use bytes::Bytes;
use std::time::Duration;

const INVALID_ID: CommandError = CommandError::Fixed("ERR Invalid stream ID specified as stream command argument");

/// Parses a count that must be positive, such as `numkeys`.
pub(super) fn parse_positive(text: &Bytes) -> Option<usize> {
    integer(text).and_then(|number| usize::try_from(number).ok()).filter(|&number| number > 0)
}

/// Parses a database number, as given to SELECT.
pub(crate) fn parse_database(number: &Bytes) -> Result<Database, CommandError> {
    let number = integer(number).ok_or(CommandError::NotInteger)?;
    Database::from_number(number).ok_or(CommandError::Fixed("ERR DB index is out of range"))
}

/// Parses the timeout of a blocking command on lists or sorted sets.
pub(crate) fn parse_pop_timeout(id: Id, arguments: &[Bytes]) -> Result<Duration, CommandError> {
    parse_timeout_seconds(&arguments[if matches!(id, Id::Blmpop | Id::Bzmpop) { 1 } else { arguments.len() - 1 }])
}

impl EntryId {
    /// Parses a stream entry ID of the form `MILLISECONDS-SEQUENCE`, or `MILLISECONDS` alone, which gets `default_sequence`.
    pub(crate) fn parse(text: &[u8], default_sequence: u64) -> Result<Self, CommandError> {
        let text = std::str::from_utf8(text).map_err(|_| INVALID_ID)?;
        let (ms, sequence) = match text.split_once('-') {
            Some((ms, sequence)) => (ms, sequence.parse().map_err(|_| INVALID_ID)?),
            None => (text, default_sequence),
        };
        Ok(Self { ms: ms.parse().map_err(|_| INVALID_ID)?, sequence })
    }
}

/// Checks the lengths of all keys of a command, so that it cannot fail on one of them after it has used the others.
pub(crate) fn check_keys(
    limits: &Limits,
    database: Database,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<(), CommandError> {
    let is_short = |argument: &Bytes| argument.len() + Database::ENCODING_BYTES_MAX <= limits.key_bytes_max;
    if arguments.iter().all(is_short) {
        return Ok(());
    }
    Ok(spec.keys_of(arguments).try_for_each(|key| limits.check_key(&database.stored_key(key)))?)
}
