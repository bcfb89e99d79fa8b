//! Splits a command on a Bloom filter or a HyperLogLog into several transactions, because the command can exceed
//! the size limits of one. If a transaction fails, the writes of the earlier transactions remain. The client can
//! safely repeat such a command.

use super::program::run_part;
use crate::catalogue::table::Id;
use crate::commands::bloom::{DUMP_BYTES_MAX, first_inserted_item};
use crate::commands::hyperloglog::pfcount;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, ProgramFailure};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::RequestError;
use bytes::Bytes;

/// Maximum number of items or keys in a batch. A batch that exceeds a limit is halved.
const BATCH_ITEMS_MAX: usize = 256;

/// Whether [`run`] can divide a command.
pub(super) fn is_divisible(id: Id) -> bool {
    matches!(id, Id::BfMadd | Id::BfInsert | Id::BfMexists | Id::BfLoadchunk | Id::Pfmerge)
}

/// Executes a command in as many transactions as it needs.
pub(super) async fn run(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    match (command.spec.id, first_item(command)) {
        (Id::BfLoadchunk, _) => load_chunk(server, command).await,
        (Id::Pfmerge, _) => merge(server, command).await,
        (_, Some(first)) => {
            let mut reply = format!("*{}\r\n", command.arguments.len() - first).into_bytes();
            // The elements of an array follow its first line.
            let append =
                |array: &[u8]| reply.extend(array.splitn(2, |&byte| byte == b'\n').nth(1).unwrap_or_default());
            run_batches(server, command, first, append).await?;
            Ok(Reply::Encoded(reply.into()))
        }
        (_, None) => run_with(server, command, command.arguments.clone()).await,
    }
}

/// For a Bloom filter command that takes any number of items, returns the index of the argument with the first
/// item. Returns `None` for other commands.
pub(super) fn first_item(command: &Command) -> Option<usize> {
    match command.spec.id {
        Id::BfMadd | Id::BfMexists => Some(2),
        Id::BfInsert => first_inserted_item(&command.arguments),
        _ => None,
    }
}

/// Converts the error of a later batch to `Uncertain`. The original error code could wrongly imply that the
/// command had no effect.
fn failed_midway(error: CommandError) -> CommandError {
    RequestError::Uncertain(error.into_partial().to_string()).into()
}

async fn run_with(server: &Server, command: &Command, arguments: Vec<Bytes>) -> Result<Reply, CommandError> {
    run_part(server, command.part(command.spec, arguments)).await
}

/// Splits the arguments from the index `first` on into batches, and executes the command once for each batch.
/// Passes each encoded reply to `on_reply`.
async fn run_batches(
    server: &Server,
    command: &Command,
    first: usize,
    mut on_reply: impl FnMut(&[u8]),
) -> Result<(), CommandError> {
    let (prefix, mut items) = command.arguments.split_at(first);
    let mut batch_items = BATCH_ITEMS_MAX;
    while !items.is_empty() {
        let (batch, rest) = items.split_at(batch_items.min(items.len()));
        match run_with(server, command, [prefix, batch].concat()).await {
            Err(error) if error.program_failure() == ProgramFailure::OverLimit && batch.len() > 1 => {
                batch_items = batch.len() / 2;
            }
            Err(error) if first + items.len() < command.arguments.len() && command.spec.id != Id::BfMexists => {
                return Err(failed_midway(error));
            }
            reply => {
                on_reply(&reply?.encoded(command.scope.protocol));
                items = rest;
            }
        }
    }
    Ok(())
}

/// `PFMERGE destination [source …]`: merges the sources in batches, if they are too large for one transaction.
async fn merge(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    match run_with(server, command, command.arguments.clone()).await {
        Err(error) if error.is_transaction_too_large() && command.arguments.len() > BATCH_ITEMS_MAX => {
            // A source of the wrong type must fail the command before it writes anything.
            pfcount(&Store::new(&*server.store, command.scope), &command.arguments[1..]).await?;
            run_batches(server, command, 2, |_| {}).await.map(|()| Reply::OK)
        }
        reply => reply,
    }
}

/// `BF.LOADCHUNK key iterator data`: loads the data in parts. The iterator is 1 plus the offset of the end of the data.
async fn load_chunk(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let arguments = &command.arguments;
    let mut data = command.arguments[3].clone();
    let iterator = integer(&arguments[2]).and_then(|iterator| usize::try_from(iterator).ok());
    let Some(mut iterator) = iterator.filter(|&iterator| iterator > data.len() && data.len() > DUMP_BYTES_MAX)
    else {
        return run_with(server, command, arguments.clone()).await;
    };
    // Start at the end, so that nothing is written if the data extends beyond the filter.
    while !data.is_empty() {
        let has_written = data.len() < arguments[3].len();
        let part = data.split_off(data.len().saturating_sub(DUMP_BYTES_MAX));
        let end = Bytes::from(iterator.to_string());
        iterator -= part.len();
        let loaded = run_with(server, command, [&arguments[..2], &[end, part]].concat()).await;
        loaded.map_err(|error| if has_written { failed_midway(error) } else { error })?;
    }
    Ok(Reply::OK)
}
