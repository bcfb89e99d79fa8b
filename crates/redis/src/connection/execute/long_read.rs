//! Keeps a read of many elements, such as a large `SUNION`, from blocking a runtime thread.
//!
//! Such a command yields between batches of pages, but then sorts or combines all elements without yielding. It therefore
//! restarts on another thread before it reads many pages, or once it has used up its time slice. Time alone would not suffice,
//! because sorting can take much longer than reading. A read that is about to parse a large JSON document also restarts.

use crate::catalogue::table::{Access, Spec};
use crate::commands::dispatch;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::state::command::Command;
use crate::state::server::Server;
use bytes::Bytes;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a read may occupy runtime threads in total. It is on Tokio's clock, which stands still during a simulated run.
const SHORT_TIME_MAX: Duration = Duration::from_millis(50);
/// The number of [steps](crate::store::CommandStore::spend_steps) that take about as long as `SHORT_TIME_MAX`.
const SHORT_STEPS_MAX: isize = 1 << 19;

/// Executes a command. Returns `None` if it is a long read, which should [run on a thread](run) instead.
pub(super) async fn execute_if_short(
    store: Store<'_>,
    spec: &'static Spec,
    arguments: &[Bytes],
) -> Option<Result<Reply, CommandError>> {
    // Reads of strings do little work on the data that they have fetched.
    let may_restart = spec.access == Access::Read && !matches!(spec.group, "string" | "bitmap");
    let mut spent = Duration::ZERO;
    let steps_left = AtomicIsize::new(SHORT_STEPS_MAX);
    let store = Store { steps_left: may_restart.then_some(&steps_left), ..store };
    let mut execution = pin!(dispatch::execute(&store, spec, arguments));
    poll_fn(|cx| {
        let started = may_restart.then(Instant::now);
        let polled = execution.as_mut().poll(cx).map(Some);
        spent += started.filter(|_| polled.is_pending()).map_or(Duration::ZERO, |started| started.elapsed());
        if spent > SHORT_TIME_MAX || steps_left.load(Relaxed) < 0 { Poll::Ready(None) } else { polled }
    })
    .await
}

/// Executes a read on another thread. Dropping the future stops the read when it next waits.
pub(super) async fn run(server: &Server, command: &Command) -> Result<Reply, CommandError> {
    let permit = server.long_read_permits.clone().acquire_owned().await;
    let store = server.store.clone();
    let memory = server.memory.clone();
    let runtime = Handle::current();
    let spec = command.spec;
    let arguments = command.arguments.clone();
    let scope = command.scope;
    let user = command.user.clone();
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
