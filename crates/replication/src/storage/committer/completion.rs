//! Delivers the outcome of a group commit. The *committer* writes the changes of many tasks to disk as one *commit group*, and each of
//! those tasks waits for the group's outcome.
//!
//! The tasks share one `Completion`. It takes one allocation per group, whereas oneshot channels would take one per write.

use crate::storage::error::StorageError;
use parking_lot::Mutex;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::runtime::Handle;

/// A future that resolves when the submitted changes are durable, or their commit has failed.
///
/// Dropping it does not cancel the commit.
#[derive(Debug)]
pub struct Submitted {
    completion: Arc<Completion>,
    /// The position of this future's waker in `Completion::waiters`, once the future has registered it.
    waiter_index: Option<usize>,
}

/// A listener that receives the outcome of a group, so that no task has to wait for it.
pub trait CommitListener: Send + Sync {
    /// Called once, when the changes are durable or their commit has failed. Must return quickly.
    fn on_outcome(self: Arc<Self>, outcome: Result<(), StorageError>);
}

/// The outcome of one group, and the tasks and listeners that wait for it.
#[derive(Default)]
pub(super) struct Completion {
    outcome: OnceLock<Result<(), StorageError>>,
    waiters: Mutex<Vec<Waiter>>,
}

enum Waiter {
    Task(Waker),
    Listener(Arc<dyn CommitListener>),
}

impl Completion {
    /// Returns a future that resolves to the outcome.
    pub(super) fn wait(self: &Arc<Self>) -> Submitted {
        Submitted { completion: self.clone(), waiter_index: None }
    }

    /// Sets the outcome, unless it is already set, and notifies all waiters. Waking a task from outside its runtime costs a
    /// system call. If there are several waiters, a single task is therefore spawned on `runtime` to notify them all.
    pub(super) fn complete(&self, outcome: Result<(), StorageError>, runtime: Option<&Handle>) {
        let _ = self.outcome.set(outcome.clone());
        let waiters = std::mem::take(&mut *self.waiters.lock());
        match runtime {
            Some(runtime) if waiters.len() > 1 => {
                drop(runtime.spawn(async move { notify_all(waiters, &outcome) }))
            }
            _ => notify_all(waiters, &outcome),
        }
    }
}

fn notify_all(waiters: Vec<Waiter>, outcome: &Result<(), StorageError>) {
    for waiter in waiters {
        match waiter {
            Waiter::Task(waker) => waker.wake(),
            Waiter::Listener(listener) => listener.on_outcome(outcome.clone()),
        }
    }
}

impl std::fmt::Debug for Completion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Completion").field("outcome", &self.outcome.get()).finish_non_exhaustive()
    }
}

impl Submitted {
    /// Returns a future that has already resolved to `outcome`.
    pub(super) fn completed(outcome: Result<(), StorageError>) -> Self {
        let completion = Arc::new(Completion::default());
        completion.complete(outcome, /* runtime */ None);
        completion.wait()
    }

    /// Whether both have the same outcome, because they are part of one commit.
    pub(crate) fn shares_commit_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.completion, &other.completion)
    }

    /// Registers a listener for the outcome. Calls it immediately if the outcome is already known.
    pub(crate) fn add_listener(self, listener: Arc<dyn CommitListener>) {
        let mut waiters = self.completion.waiters.lock();
        // No notification can be missed, because `complete` sets the outcome before it takes this lock.
        match self.completion.outcome.get() {
            None => waiters.push(Waiter::Listener(listener)),
            Some(outcome) => {
                drop(waiters);
                listener.on_outcome(outcome.clone());
            }
        }
    }
}

impl Future for Submitted {
    type Output = Result<(), StorageError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { completion, waiter_index } = &mut *self;
        if let Some(outcome) = completion.outcome.get() {
            return Poll::Ready(outcome.clone());
        }
        let mut waiters = completion.waiters.lock();
        // Check again under the lock. `complete` sets the outcome before it takes the lock, so no wakeup can be missed.
        if let Some(outcome) = completion.outcome.get() {
            return Poll::Ready(outcome.clone());
        }
        match waiter_index.and_then(|waiter_index| waiters.get_mut(waiter_index)) {
            Some(Waiter::Task(waker)) => waker.clone_from(context.waker()),
            _ => {
                *waiter_index = Some(waiters.len());
                waiters.push(Waiter::Task(context.waker().clone()));
            }
        }
        Poll::Pending
    }
}
