//! The arguments and errors that the JSON commands share.

use crate::json::{JsonError, Path};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use bytes::Bytes;

pub(super) const NO_SUCH_KEY: CommandError =
    CommandError::Fixed("ERR could not perform this operation on a key that doesn't exist");

/// Parses an optional path. The default is the legacy path of the root.
pub(super) fn path_or_root(argument: Option<&Bytes>) -> Result<Path<'_>, CommandError> {
    Ok(Path::parse(argument.map_or(b".", |path| path))?)
}

/// Parses the path of a command of the form `NAME key [path]`.
pub(super) fn only_path(arguments: &[Bytes]) -> Result<Path<'_>, CommandError> {
    check_count(arguments, 3)?;
    path_or_root(arguments.get(2))
}

/// Fails if there are more than `count_max` arguments, including the command's name.
pub(super) fn check_count(arguments: &[Bytes], count_max: usize) -> Result<(), CommandError> {
    match arguments.len() > count_max {
        true => Err(CommandError::Arity(String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase())),
        false => Ok(()),
    }
}

/// Parses an optional array index.
pub(super) fn index_or(argument: Option<&Bytes>, default: i64) -> Result<i64, CommandError> {
    argument.map_or(Some(default), |index| integer(index)).ok_or(CommandError::NotInteger)
}

/// Converts an index, which counts from the end if it is negative, to the nearest position in `0..=length`.
pub(super) fn clamp_index(index: i64, length: usize) -> usize {
    let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX).min(length);
    if index < 0 { length - distance } else { distance }
}

/// Fails if a command would copy more into a document than it can hold. Call it before copying, to bound the memory.
pub(super) fn check_added_bytes(store: &Store<'_>, bytes: usize) -> Result<(), CommandError> {
    let bytes_max = store.limits().value_bytes_max;
    if bytes > bytes_max { Err(JsonError::TooLarge { bytes_max }.into()) } else { Ok(()) }
}

/// Returns the error for a legacy path without a suitable match. `detail` is appended to it.
pub(super) fn no_such_path(path: &Path<'_>, detail: &str) -> CommandError {
    CommandError::Other(format!("ERR Path '{}' does not exist{detail}", path.text))
}

/// Returns the error for the option `FORMAT`.
pub(super) fn unsupported_format(command: &str) -> CommandError {
    CommandError::Unsupported {
        command: format!("{command} format"),
        reason: "is not available: documents are stored and returned as JSON text",
    }
}
