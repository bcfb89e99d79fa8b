//! Executes one command of a transaction, such as a command in `MULTI` or a `redis.call` in a script. The command runs against
//! the transaction's in-memory snapshot of its keys.

use super::messages::Listing;
use super::snapshot_store::SnapshotStore;
use crate::catalogue::events::events;
use crate::catalogue::table::{Access, Id, Spec};
use crate::commands::arguments::{check_keys, parse_database};
use crate::commands::stateless::{ping, script_info, time, wait, waitaof};
use crate::commands::{annulus, dispatch, scan};
use crate::keyspace::{Recipient, Scope, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::store::{CommandStore, read_set_too_large};
use bytes::Bytes;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub(crate) const NOT_ALLOWED: CommandError =
    CommandError::Fixed("ERR This Redis command is not allowed from script");

/// Looks up a command in the command table. Fails if it is unsupported or has the wrong number of arguments.
pub(crate) fn lookup_command(arguments: &[Bytes]) -> Result<&'static Spec, CommandError> {
    let spec = arguments.first().and_then(|name| Spec::find(name));
    let spec = spec.ok_or_else(|| CommandError::unknown_command(arguments))?;
    if spec.accepts_arity(arguments.len()) { Ok(spec) } else { Err(CommandError::Arity(spec.name.to_owned())) }
}

/// Executes one command, whose arity has already been checked. `scope` holds the connection's settings, such as its database.
pub(crate) fn execute_command(
    store: &SnapshotStore,
    scope: &mut Scope,
    spec: &'static Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    check_keys(store.limits(), scope.database, spec, arguments).inspect_err(|error| store.abort(error))?;
    match spec.id {
        Id::Ping => ping(arguments),
        Id::Echo => Ok(Reply::Bulk(arguments[1].clone())),
        Id::Time => Ok(time(store.now_us())),
        Id::Info => Ok(script_info(&arguments[1..], store.limits().redis.report_standalone)),
        Id::Wait => wait(store.write_quorum(), arguments),
        Id::Waitaof => waitaof(store.write_quorum(), arguments),
        Id::Select => {
            scope.database = parse_database(&arguments[1])?;
            Ok(Reply::OK)
        }
        // The sender prepares these: it adds `flush_lock` to the keys, or chooses the random keys.
        Id::Flushdb | Id::Flushall | Id::Randomkey if scope.recipient == Recipient::Script => Err(NOT_ALLOWED),
        Id::Flushdb | Id::Flushall => {
            scan::check_flush_options(&arguments[1..])?;
            store.flush((spec.id == Id::Flushdb).then_some(scope.database))?;
            Ok(Reply::OK)
        }
        id if spec.access == Access::All => {
            let request = Listing::of(id, arguments, scope.database)?.ok_or(NOT_ALLOWED)?;
            Ok(store.list(id, request, scope.recipient))
        }
        // Only `ANNULUS GET` can run in a transaction. The node to which the client is connected handles the other subcommands.
        Id::Annulus if !annulus::is_get(arguments) => Err(NOT_ALLOWED),
        _ if spec.access == Access::None => Err(NOT_ALLOWED),
        _ => {
            let keyspace = Store { memory: store.memory(), ..Store::new(store, *scope) };
            // `execute` rolls back the command's writes if the command fails.
            match store.execute(|| block_on(dispatch::execute(&keyspace, spec, arguments))) {
                // A large collection is stored as pages, and the snapshot lacks some of them. The transaction will run again once
                // they have been read. Continue with a placeholder reply, to discover which pages later commands need.
                Err(CommandError::MissingPages) => Ok(Reply::Null),
                // The other commands must not commit without this one.
                Err(error @ (CommandError::NeedsMemory { .. } | CommandError::MemoryLimit { .. })) => {
                    store.abort(&error);
                    Err(error)
                }
                // The command has predicted that the transaction would exceed its limit for reads.
                Err(error @ CommandError::Request(_)) if error == read_set_too_large().into() => {
                    store.abort(&error);
                    Err(error)
                }
                Ok(reply) => {
                    // Record the command's keyspace notifications.
                    store.record_events(|exists| events(scope.database, spec, arguments, exists));
                    Ok(reply)
                }
                error => error,
            }
        }
    }
}

/// Polls a future in a busy loop until it completes. The future must therefore never wait for I/O.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}
