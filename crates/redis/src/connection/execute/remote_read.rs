//! Lets a replica execute a command that reads one key, so that only the reply crosses the network.

use crate::catalogue::table::{Id, Spec};
use crate::state::command::Command;
use crate::state::server::Server;
use crate::store::{ReadOutcome, RequestError};
use crate::transaction::messages;
use crate::transaction::program::{Commands, Program, RunOptions};
use bytes::Bytes;
use futures::future::BoxFuture;

/// Larger commands are not sent to a replica, because they may be larger than the object.
const COMMAND_BYTES_MAX: usize = 4 << 10;

/// Returns a future for the reply or the key's object, or `None` if this node reads the key itself.
pub(super) fn start<'a>(
    server: &'a Server,
    Command { spec, arguments, scope, .. }: &Command,
) -> Option<BoxFuture<'a, Result<ReadOutcome, RequestError>>> {
    let key = arguments.get(1).filter(|_| is_suitable(spec, arguments))?;
    let program = || {
        let command = messages::Command { arguments: arguments.clone(), database: scope.database.number().into() };
        let options =
            RunOptions { protocol: scope.protocol.number(), seed: rand::random(), ..RunOptions::default() };
        Program::Commands(Commands { commands: vec![command], options, ..Commands::default() }).encode()
    };
    server.store.read_remotely(scope.database.stored_key(key), scope.consistency, &program)
}

fn is_suitable(spec: &Spec, arguments: &[Bytes]) -> bool {
    // With a negative count, the work does not depend on the size of the collection.
    let repeats_elements = matches!(spec.id, Id::Hrandfield | Id::Srandmember | Id::Zrandmember)
        && arguments.get(2).is_some_and(|count| count.starts_with(b"-"));
    (spec.is_single_key_read() || (spec.id == Id::Exists && arguments.len() == 2))
        && !repeats_elements
        && arguments.iter().map(|argument| argument.len() + 1).sum::<usize>() <= COMMAND_BYTES_MAX
}
