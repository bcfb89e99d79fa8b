//! Executes the commands that need the store, by calling their handlers from the [table](crate::catalogue::table).

use super::lists::End;
use super::sets::Combination::{Difference, Intersection, Union};
use super::sorted_sets::By;
use super::store::Store;
use super::ttl::{From, Unit};
use super::{
    annulus, bitfield, bits, digest, dump, field_expiry, geo, hashes, hyperloglog, keys, lcs, lists, numbers,
    object, pubsub, scan, set, sets, several_keys, slot_keys, sort, sorted_set_algebra, sorted_sets,
    stream_groups, stream_info, stream_removal, streams, strings, ttl,
};
use crate::catalogue::table::{Access, Id, Spec, for_commands};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::protocol::unsupported;
use crate::store::KeyValue;
use bytes::Bytes;
use dynamo::ring::LEVEL_EXPIRING_FIELDS;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};

/// Executes a command whose arity has already been checked.
pub(crate) async fn carry_out(
    store: &Store<'_>,
    spec: &'static Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    check_level(store.inner, spec)?;
    let reply = function_of(spec.id, store, arguments).await?;
    // A field that is requested a million times is in memory only once, but would be sent a million times.
    let bytes_max = store.limits().connection_reply_bytes_max;
    match spec.access == Access::Read && reply.bytes() > bytes_max {
        true => Err(CommandError::ReplyTooLarge { bytes_max }),
        false => Ok(reply),
    }
}

/// Rejects a command if the data level is too low for it: some members might not know the command or be able to read its data.
pub(crate) fn check_level(store: &dyn KeyValue, spec: &'static Spec) -> Result<(), CommandError> {
    if !spec.expires_fields() || store.level() >= LEVEL_EXPIRING_FIELDS {
        return Ok(());
    }
    Err(CommandError::Unsupported { what: spec.name.to_owned(), reason: unsupported::EXPIRING_FIELDS })
}

/// Generates the function that dispatches to the handlers in the table.
macro_rules! dispatcher {
    (($store:ident, $arguments:ident) $($id:ident $facts:tt $(=> $run:expr)?,)*) => {
        /// Calls a command's handler. The future is boxed, because otherwise it would be as large as that of the largest handler.
        fn function_of<'a>(
            id: Id,
            $store: &'a Store<'a>,
            $arguments: &'a [Bytes],
        ) -> BoxFuture<'a, Result<Reply, CommandError>> {
            match id {
                $($(Id::$id => Box::pin($run),)?)*
                _ => Box::pin(std::future::ready(Err(CommandError::not_served($arguments)))),
            }
        }
    };
}
for_commands!(dispatcher);
