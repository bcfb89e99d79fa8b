//! Keeps a read of many elements, such as a large `SUNION`, from blocking a runtime thread.
//!
//! Such a command yields between batches of pages, but then sorts or combines their elements in one step. So if reading them has used
//! up its time slice, it starts again on another thread.

use crate::catalogue::table::{Access, Spec};
use crate::commands::dispatch;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a read may occupy runtime threads in total. It is on Tokio's clock, which stands still during a simulated run.
const SHORT_TIME_MAX: Duration = Duration::from_millis(50);

/// Awaits the execution of a command. Returns `None` if it is a long read, which should be dropped and [run on a thread](run).
pub(super) fn unless_long<F: Future>(
    spec: &Spec,
    mut execution: Pin<&mut F>,
) -> impl Future<Output = Option<F::Output>> {
    // Reads of strings do little work on the data that they have fetched.
    let may_restart = spec.access == Access::Read && !matches!(spec.group, "string" | "bitmap");
    let mut spent = Duration::ZERO;
    poll_fn(move |cx| {
        let started = may_restart.then(Instant::now);
        let polled = execution.as_mut().poll(cx).map(Some);
        spent += started.filter(|_| polled.is_pending()).map_or(Duration::ZERO, |started| started.elapsed());
        if spent > SHORT_TIME_MAX { Poll::Ready(None) } else { polled }
    })
}

/// Executes a read on another thread. Dropping the future stops the read when it next waits.
pub(super) async fn run(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let permit = server.long_read_permits.clone().acquire_owned().await;
    let (store, memory, runtime) = (server.store.clone(), server.memory.clone(), Handle::current());
    let (spec, arguments, scope, user) =
        (command.spec, command.arguments.clone(), command.scope, command.user.clone());
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let store = Store { user: user.as_deref(), memory: Some(&memory), ..Store::new(&*store, scope) };
        let result = runtime.block_on(dropped.run_until_cancelled(dispatch::execute(&store, spec, &arguments)))?;
        Some(result.map(|reply| Reply::from_encoded(reply.encoded(scope.protocol))))
    });
    match thread.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(Some(result)) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Ok(None) | Err(Err(_)) => Err(CommandError::Unanswered),
    }
}
