//! Runs the background tasks of a node or guest. Each task has a name, under which its failures are logged and counted.
//!
//! A task that panics, or ends before it is stopped, is restarted after a backoff. It must therefore keep its state in its future, or
//! repair that state when it starts. A task that cannot restart is *essential*, and its end stops the node.

use backon::{BackoffBuilder, ExponentialBuilder};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The delay before the first restart. It doubles with each further one, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// A task that has run for this long starts again with `BACKOFF_MIN`.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// One run of a task. It returns `Ok` if the task is complete, and otherwise the reason for its end.
type Run = BoxFuture<'static, Result<(), String>>;

/// The background tasks of one node. Clones share them.
#[derive(Clone, Default)]
pub struct Tasks(Arc<Shared>);

#[derive(Default)]
struct Shared {
    stop: CancellationToken,
    running: TaskTracker,
    restarts: Mutex<BTreeMap<&'static str, u64>>,
    failure: SetOnce<TaskFailure>,
}

/// The unexpected end of an essential task.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the task {name} has ended, and cannot restart: {reason}")]
pub struct TaskFailure {
    name: &'static str,
    reason: String,
}

impl Tasks {
    /// Returns the token that stops all tasks.
    #[must_use]
    pub fn stop_token(&self) -> &CancellationToken {
        &self.0.stop
    }

    /// Runs a task that never ends by itself, and can be cancelled at any await point. Each run gets a clone of `state`.
    pub fn spawn<S, F>(
        &self,
        name: &'static str,
        state: &S,
        mut start: impl FnMut(S) -> F + Send + 'static,
    ) -> JoinHandle<()>
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_job(name, state, move |state| start(state).map(|()| Err("it has returned")))
    }

    /// Like [`Self::spawn`], for a task that is complete when it returns `Ok`.
    pub fn spawn_job<S, F, E>(
        &self,
        name: &'static str,
        state: &S,
        mut start: impl FnMut(S) -> F + Send + 'static,
    ) -> JoinHandle<()>
    where
        S: Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let state = state.clone();
        let stop = self.0.stop.clone();
        let run = move || {
            let run = stop.clone().run_until_cancelled_owned(start(state.clone()));
            run.map(|result| result.unwrap_or(Ok(())).map_err(|error| error.to_string())).boxed()
        };
        self.supervise(name, self.0.stop.clone(), Box::new(run))
    }

    /// Runs a task that is never cancelled, but returns by itself once `stop` is cancelled. `stop` must be [`Self::stop_token`], or a
    /// child of it.
    pub fn spawn_graceful<F>(
        &self,
        name: &'static str,
        stop: &CancellationToken,
        mut start: impl FnMut() -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let run = move || start().map(|()| Err(String::from("it has returned"))).boxed();
        self.supervise(name, stop.clone(), Box::new(run));
    }

    /// Runs a task that cannot restart, such as a server that owns its listener. If it ends before `stop` is cancelled,
    /// [`Self::wait_for_failure`] returns. The caller must stop the task, and may wait for it.
    pub fn spawn_essential<T: Debug>(
        &self,
        name: &'static str,
        stop: &CancellationToken,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<()> {
        let shared = self.0.clone();
        let stop = stop.clone();
        let run = task.map(|output| Err(format!("it has returned {output:?}"))).boxed();
        tokio::spawn(async move {
            if let Err(reason) = catch_panic(run).await
                && !stop.is_cancelled()
            {
                let _ = shared.failure.set(TaskFailure { name, reason });
            }
        })
    }

    /// Waits until an essential task ends unexpectedly.
    pub async fn wait_for_failure(&self) -> TaskFailure {
        self.0.failure.wait().await.clone()
    }

    /// Stops all tasks except the essential ones, and waits for them.
    pub async fn stop(&self) {
        self.0.stop.cancel();
        self.0.running.close();
        self.0.running.wait().await;
    }

    /// Returns how often the tasks of each name have been restarted.
    #[must_use]
    pub fn restarts(&self) -> BTreeMap<&'static str, u64> {
        self.0.restarts.lock().clone()
    }

    fn supervise(
        &self,
        name: &'static str,
        stop: CancellationToken,
        mut start: Box<dyn FnMut() -> Run + Send>,
    ) -> JoinHandle<()> {
        // An alert can detect the first restart only if the count was reported as zero before.
        self.0.restarts.lock().entry(name).or_default();
        let shared = self.0.clone();
        let delays =
            ExponentialBuilder::new().with_min_delay(BACKOFF_MIN).with_max_delay(BACKOFF_MAX).without_max_times();
        self.0.running.spawn(async move {
            let mut backoff = delays.build();
            loop {
                let started = Instant::now();
                let Err(reason) = catch_panic(async { start().await }).await else { return };
                if stop.is_cancelled() {
                    return;
                }
                if started.elapsed() >= BACKOFF_RESET_AFTER {
                    backoff = delays.build();
                }
                let delay = backoff.next().unwrap_or(BACKOFF_MAX);
                *shared.restarts.lock().entry(name).or_default() += 1;
                tracing::error!(task = name, reason, ?delay, "a background task has ended; restarting it");
                // A task that is stopped meanwhile still runs once more, so that it can clean up.
                stop.run_until_cancelled(sleep(delay)).await;
            }
        })
    }
}

/// Builds a runtime whose blocking work continues while no thread can be started, as at a PID limit. Tokio then queues the work for the
/// threads that it has, but panics if it has none. So the first blocking thread starts now, and no thread exits when it is idle.
///
/// # Errors
/// Fails if the runtime cannot be built.
pub fn build_with_lasting_threads(builder: &mut Builder) -> std::io::Result<Runtime> {
    let runtime = builder.thread_keep_alive(Duration::MAX).build()?;
    runtime.spawn_blocking(|| ());
    Ok(runtime)
}

async fn catch_panic(run: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    // The panic hook has logged the message.
    AssertUnwindSafe(run).catch_unwind().await.unwrap_or_else(|_| Err(String::from("it has panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_that_panics_or_returns_is_restarted_with_a_backoff() {
        let tasks = Tasks::default();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let started = Instant::now();
        tasks.spawn("task", &starts, move |starts| async move {
            starts.lock().push(started.elapsed().as_millis() / 100);
            let run = starts.lock().len();
            match run {
                1 | 2 => panic!("deliberately"),
                3 => {}
                4 => sleep(BACKOFF_RESET_AFTER).await,
                _ => std::future::pending().await,
            }
        });
        sleep(2 * BACKOFF_RESET_AFTER).await;
        tasks.stop().await;
        assert_eq!(*starts.lock(), [0, 1, 3, 7, 608]);
        assert_eq!(tasks.restarts(), [("task", 4)].into());
    }

    #[tokio::test(start_paused = true)]
    async fn job_is_repeated_until_it_succeeds() {
        let tasks = Tasks::default();
        let mut results = [Err("no disk"), Ok(())].into_iter();
        tasks.spawn_job("job", &(), move |()| std::future::ready(results.next().unwrap())).await.unwrap();
        assert_eq!(tasks.restarts(), [("job", 1)].into());
    }

    #[tokio::test(start_paused = true)]
    async fn stop_waits_for_a_graceful_task() {
        let tasks = Tasks::default();
        let stop = tasks.stop_token().clone();
        tasks.spawn_graceful("task", tasks.stop_token(), move || {
            stop.clone().cancelled_owned().then(|()| sleep(BACKOFF_MAX))
        });
        let started = Instant::now();
        tasks.stop().await;
        assert_eq!((started.elapsed(), tasks.restarts()), (BACKOFF_MAX, [("task", 0)].into()));
    }

    #[tokio::test]
    async fn end_of_an_essential_task_is_a_failure_unless_it_was_stopped() {
        let tasks = Tasks::default();
        let stopped = CancellationToken::new();
        stopped.cancel();
        tasks.spawn_essential("first", &stopped, async {}).await.unwrap();
        tasks.spawn_essential("second", &CancellationToken::new(), async {});
        assert_eq!(tasks.wait_for_failure().await.name, "second");
    }
}
