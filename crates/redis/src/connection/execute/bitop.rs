//! Executes a `BITOP` whose sources are too large for a transaction. This node reads them one after the other, a *window* of offsets at
//! a time, and then overwrites the destination in one transaction. Sources that change meanwhile may be read before or after the change.

use super::program::{are_in_same_slot, memory_deadline, run_atomically, run_part, wait_for_memory};
use super::transaction::watch_key;
use crate::catalogue::table::{COMMANDS, Id};
use crate::clients::memory::MemoryReservation;
use crate::commands::bitop::{Accumulator, Bitmap};
use crate::commands::concurrent_reads::read_each;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{READ_SET_BYTES_MAX, SLOT_WRITTEN_BYTES_MAX};
use crate::types::chunks::CHUNK_BYTES;
use crate::types::string::StoredString;
use bytes::Bytes;
use std::ops::Range;

/// The size of a window. A string that is stored whole fits into one.
const WINDOW_BYTES: usize = 8 << 20;
/// The memory to reserve for the computation. It covers the result and four windows: two in the accumulator, and
/// two copies of the next operand.
const MEMORY_BYTES_MAX: usize = SLOT_WRITTEN_BYTES_MAX + 4 * WINDOW_BYTES;

/// Executes a `BITOP` outside `MULTI`, as one transaction if its sources are small enough.
pub(super) async fn run(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let store = Store::new(&*server.store, command.scope);
    let destination = &command.arguments[2];
    let sources = &command.arguments[3..];
    let is_refused =
        server.refuses_cross_slot() && !are_in_same_slot(&command.declared_stored_keys().unwrap_or_default());
    if is_refused || !are_too_large(&store, sources).await {
        match run_part(server, command.part(command.spec, command.arguments.clone())).await {
            // The sources may be too large after all, or a slow node may not read them in time.
            Err(error) if error.is_transaction_too_large() && !is_refused => {}
            reply => return reply,
        }
    }
    // If the destination is also a source, overwriting it must not undo another client's write.
    let watch = match sources.contains(destination) {
        true => Some(watch_key(&*server.store, store.stored_key(destination)).await?),
        false => None,
    };
    let result = compute(server, command).await?;
    let length = result.length;
    let mut writes = to_writes(server, command, result);
    if !run_atomically(server, &mut writes, watch.iter().map(|watch| watch.state.clone()).collect()).await? {
        return Err(CommandError::Contended);
    }
    Ok(writes.iter_mut().map(Command::take_reply).find(Reply::is_error).unwrap_or(Reply::count(length)))
}

/// Whether the sources exceed [`READ_SET_BYTES_MAX`]. Errors are left to the transaction to report.
async fn are_too_large(store: &Store<'_>, sources: &[Bytes]) -> bool {
    let mut keys = Vec::from_iter(sources);
    let mut bytes = 0;
    keys.sort_unstable();
    keys.dedup();
    let _ = read_each(store, keys.iter().copied(), |index, found| {
        bytes += StoredString::from_read(store, keys[index], &found)?.stored_bytes();
        // An error stops the remaining reads.
        if bytes > READ_SET_BYTES_MAX { Err(CommandError::NeedsProgram) } else { Ok(()) }
    })
    .await;
    bytes > READ_SET_BYTES_MAX
}

/// Returns the result of the operation.
async fn compute(server: &Server, command: &Command) -> Result<Bitmap, CommandError> {
    let _reservation = reserve_memory(server).await?;
    let sources = &command.arguments[3..];
    let mut result = Bitmap::default();
    let mut has_ended = vec![false; sources.len()];
    while has_ended.contains(&false) {
        let mut accumulator = Accumulator::new(&command.arguments)?;
        let start = result.length;
        for (key, has_ended) in sources.iter().zip(&mut has_ended) {
            let operand = match has_ended {
                true => Bitmap::default(),
                false => read_window(server, command, key, start..start + WINDOW_BYTES).await?,
            };
            *has_ended = operand.length < WINDOW_BYTES;
            accumulator.add(operand);
            // Yield, because local reads never wait. Otherwise this loop would keep other connections from running
            // on this thread.
            tokio::task::yield_now().await;
        }
        result.append(accumulator.finish()?)?;
    }
    Ok(result)
}

async fn reserve_memory(server: &Server) -> Result<MemoryReservation, CommandError> {
    let reserve = || MemoryReservation::try_new_transient(&server.memory, MEMORY_BYTES_MAX);
    if let Some(reservation) = reserve() {
        return Ok(reservation);
    }
    wait_for_memory(server, MEMORY_BYTES_MAX, memory_deadline(server)).await;
    reserve().ok_or(CommandError::NeedsMemory { bytes: MEMORY_BYTES_MAX })
}

async fn read_window(
    server: &Server,
    command: &Command,
    key: &Bytes,
    window: Range<usize>,
) -> Result<Bitmap, CommandError> {
    match Bitmap::read(&Store::new(&*server.store, command.scope), key, window.clone()).await {
        Err(CommandError::MissingPages) => {}
        read => return read,
    }
    // The string has changed while its pages were being read, which cannot happen in a transaction.
    let getrange = part(command, Id::Getrange, [key.clone(), number(window.start), number(window.end - 1)]);
    let reply = run_part(server, getrange).await?.encoded(command.scope.protocol);
    // The content of a bulk string follows its first line.
    let content = reply.splitn(2, |&byte| byte == b'\n').nth(1).and_then(|rest| rest.strip_suffix(b"\r\n"));
    Ok(Bitmap::from_bytes(content.unwrap_or_default()))
}

/// Returns the commands that overwrite the destination with the result.
fn to_writes(server: &Server, command: &Command, result: Bitmap) -> Vec<Command> {
    let key = &command.arguments[2];
    let bytes_max = server.store.limits().value_bytes_max;
    if result.length == 0 {
        return vec![part(command, Id::Del, [key.clone()])];
    } else if result.length <= bytes_max {
        return vec![part(command, Id::Set, [key.clone(), result.to_bytes()])];
    }
    // The first range extends the string to its length.
    let mut ranges = vec![(result.length - 1, vec![0])];
    for (offset, chunk) in result.chunks {
        match ranges.last_mut() {
            // Join chunks unless they are far apart, because each command rewrites the path to its pages.
            Some((start, bytes))
                if (*start + bytes.len()..*start + bytes.len() + CHUNK_BYTES).contains(&offset)
                    && offset + chunk.len() - *start <= bytes_max =>
            {
                bytes.resize(offset - *start, 0);
                bytes.extend(chunk);
            }
            _ => ranges.push((offset, chunk)),
        }
    }
    let setrange =
        |(start, bytes): (usize, Vec<u8>)| part(command, Id::Setrange, [key.clone(), number(start), bytes.into()]);
    [part(command, Id::Set, [key.clone(), Bytes::new()])]
        .into_iter()
        .chain(ranges.into_iter().map(setrange))
        .collect()
}

fn part(command: &Command, id: Id, arguments: impl IntoIterator<Item = Bytes>) -> Command {
    let spec = &COMMANDS[id as usize];
    command.part(spec, [Bytes::from_static(spec.name.as_bytes())].into_iter().chain(arguments).collect())
}

fn number(number: usize) -> Bytes {
    number.to_string().into()
}
