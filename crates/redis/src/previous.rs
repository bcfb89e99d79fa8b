//! Detects the programs that a leader of the previous release cannot execute. See `annulus_proto::previous`.

use crate::protocol::error::{AbortCause, CommandError};

/// The error for a program that lists or flushes a database, if its leader has found no commands in it. No client sees this error,
/// because the `EXEC` then executes slot by slot.
pub(crate) const SKIPPED: CommandError =
    CommandError::Fixed("ERR the leader of the hash slot cannot execute the transaction");

/// Returns the error for a script that lists keys in a program with other commands of a pipeline. The leader would omit the keys
/// that those commands create. The pipeline is then split.
pub(crate) fn listing_in_pipeline() -> CommandError {
    CommandError::Aborted(AbortCause::Other, String::from("ERR a script that lists keys must execute alone"))
}
