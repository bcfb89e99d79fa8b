//! Executes `BF.MADD` and `BF.INSERT` in batches. Each item rewrites several pages of a large filter, so a thousand items can exceed the
//! size limit of a transaction. If a batch fails, the earlier batches remain.

use super::program::run_as_transaction;
use crate::catalogue::table::Id;
use crate::commands::bloom::first_inserted_item;
use crate::protocol::error::{CommandError, ProgramFailure};
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use bytes::Bytes;

/// Maximum number of items in a batch. A batch that exceeds a limit is halved.
const BATCH_ITEMS_MAX: usize = 256;

/// Executes the command, and stores the result in its `outcome`.
pub(super) async fn add_in_batches(server: &Server, command: &mut Command) {
    let first_item = if command.spec.id == Id::BfMadd { Some(2) } else { first_inserted_item(&command.arguments) };
    let Some(first_item) = first_item else { return run_as_transaction(server, command).await };
    let arguments = std::mem::take(&mut command.arguments);
    command.outcome = Some(run_batches(server, command, arguments.split_at(first_item)).await);
    command.arguments = arguments;
}

async fn run_batches(
    server: &Server,
    command: &mut Command,
    (prefix, mut items): (&[Bytes], &[Bytes]),
) -> Result<Reply, CommandError> {
    let (mut reply, mut batch_items) = (format!("*{}\r\n", items.len()).into_bytes(), BATCH_ITEMS_MAX);
    while !items.is_empty() {
        let (batch, rest) = items.split_at(batch_items.min(items.len()));
        command.arguments = [prefix, batch].concat();
        run_as_transaction(server, command).await;
        match command.outcome.take().unwrap_or(Ok(Reply::Null)) {
            Ok(Reply::Encoded(array)) => {
                // Append the elements, which follow the first line.
                reply.extend(array.splitn(2, |&byte| byte == b'\n').nth(1).unwrap_or_default());
                items = rest;
            }
            Err(error) if error.program_failure() == ProgramFailure::OverLimit && batch.len() > 1 => {
                batch_items = batch.len() / 2;
            }
            failure => return failure,
        }
    }
    Ok(Reply::Encoded(reply.into()))
}
