//! Executes several commands of a pipeline as one program, which takes about as long as one command.
//!
//! The client has not asked for atomicity, so one command must not make the others fail. If the program fails without having
//! written anything, it is divided, and its parts execute one after the other. An `EXEC` is never divided.

use super::program::{Origin, fail_all, run_commands};
use super::run_without_blocking;
use super::transaction::exec;
use crate::catalogue::table::Id;
use crate::protocol::error::ProgramFailure;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use tokio::time::Instant;

/// Executes commands in order, and stores each result in the command's `outcome`.
pub(super) async fn run(server: &Server, commands: &mut [Command]) {
    // While nodes are down, each attempt may last a request timeout. The deadline keeps these waits from adding up.
    let deadline = Instant::now() + server.store.limits().request_timeout;
    let mut remaining = vec![commands];
    while let Some(commands) = remaining.pop() {
        if let [command] = commands {
            match command.spec.id {
                Id::Exec => command.outcome = Some(exec(server, command).await),
                _ => run_without_blocking(server, command).await,
            }
            continue;
        }
        let watched = Vec::new();
        let Err(error) = run_commands(server, &mut flatten(commands), watched, Origin::Pipeline).await else {
            commands.iter_mut().for_each(collect_replies);
            continue;
        };
        let part_size = match error.program_failure() {
            ProgramFailure::OverLimit => commands.len().div_ceil(2),
            ProgramFailure::Refused if Instant::now() < deadline => commands.len().div_ceil(2),
            // These failures take seconds, and halving would repeat them for each half that contains their cause.
            ProgramFailure::TooSlow | ProgramFailure::Overloaded => 1,
            ProgramFailure::Refused | ProgramFailure::Final => {
                fail_all(commands, &error);
                continue;
            }
        };
        flatten(commands).into_iter().for_each(|command| command.outcome = None);
        remaining.extend(commands.chunks_mut(part_size).rev());
    }
}

/// Replaces each `EXEC` with its queued commands.
fn flatten(commands: &mut [Command]) -> Vec<&mut Command> {
    let mut flattened = Vec::with_capacity(commands.len());
    for command in commands {
        match command.spec.id {
            Id::Exec => flattened.extend(command.transaction.iter_mut().flat_map(|queued| &mut queued.commands)),
            _ => flattened.push(command),
        }
    }
    flattened
}

/// Builds the reply of an `EXEC` from the replies of its queued commands. Does nothing for other commands.
fn collect_replies(command: &mut Command) {
    if let Some(transaction) = &mut command.transaction {
        let replies = transaction.commands.iter_mut().map(Command::take_reply).collect();
        command.outcome = Some(Ok(Reply::Array(replies)));
    }
}
