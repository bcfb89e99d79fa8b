//! Executes the commands that access stored data, by calling the handlers that the [command table](crate::catalogue::table) lists.

use super::json::update::Arithmetic;
use super::lists::{self, IfMissing};
use super::set_operands::SetOperation::{Difference, Intersection, Union};
use super::sorted_sets::{self, Extreme, RangeBy};
use super::ttl::{self, Origin, Unit};
use super::{
    annulus, bitfield, bitop, bits, bloom, digest, dump, field_expiry, geo, hashes, hyperloglog, increx, json,
    keys, lcs, multi_key, numbers, object, pubsub, scan, set, set_algebra, sets, slot_keys, sort,
    sorted_set_algebra, stream_appends, stream_claims, stream_groups, stream_info, stream_removal, streams,
    strings,
};
use crate::catalogue::categories::returns_data;
use crate::catalogue::table::{Access, Id, Spec, for_commands};
use crate::clients::memory::MemoryReservation;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::collection::Direction;
use crate::types::json::reserve_for_parsing;
use crate::types::list::End;
use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::BoxFuture;

/// Executes a command whose arity has already been checked.
pub(crate) async fn execute(
    store: &Store<'_>,
    spec: &'static Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let reservation = if spec.group == "json" { reserve_for_parsing(store, arguments) } else { Ok(None) };
    let reservation = reservation.map_err(|error| clarify(error, store, spec, arguments, None))?;
    let reply = call_handler(spec.id, store, arguments).await;
    let reply = reply.map_err(|error| clarify(error, store, spec, arguments, reservation.as_ref()))?;
    // Limit the size of the reply. If an `HMGET` names one field a million times, the field's value is in memory only once, but
    // would be sent a million times.
    let bytes_max = store.limits().connection_reply_bytes_max;
    match spec.access == Access::Read && reply.bytes() > bytes_max {
        true => Err(CommandError::ReplyTooLarge { bytes_max }),
        false => Ok(reply),
    }
}

/// Adapts an error to the command, because the code that raised the error may not know which command it serves.
/// `reservation` is the memory for the parsed arguments.
fn clarify(
    error: CommandError,
    store: &Store<'_>,
    spec: &Spec,
    arguments: &[Bytes],
    reservation: Option<&MemoryReservation>,
) -> CommandError {
    match error {
        CommandError::NeedsMemory { .. } => {
            // A program is a second copy of the request.
            let copies = if store.is_program() { 2 } else { 1 };
            let request_bytes = copies * arguments.iter().map(Bytes::len).sum::<usize>();
            store.unless_over_memory_limit(error, request_bytes + reservation.map_or(0, MemoryReservation::bytes))
        }
        error if !returns_data(spec, arguments) && !spec.is_blocking() => error.without_reply(),
        error => error,
    }
}

/// Generates `call_handler`. `for_commands!` invokes this macro with all rows of the command table. The `$run` expressions in those
/// rows are the handler calls, and use the modules that this file imports.
macro_rules! dispatcher {
    (($store:ident, $arguments:ident) $($id:ident $metadata:tt $(=> $run:expr)?,)*) => {
        /// Calls a command's handler. The future is boxed, because otherwise every command's future would be as large as the
        /// largest handler's.
        fn call_handler<'a>(
            id: Id,
            $store: &'a Store<'a>,
            $arguments: &'a [Bytes],
        ) -> BoxFuture<'a, Result<Reply, CommandError>> {
            match id {
                $($(Id::$id => Box::pin($run),)?)*
                _ => Box::pin(std::future::ready(Err(CommandError::unknown_command($arguments)))),
            }
        }
    };
}
for_commands!(dispatcher);
