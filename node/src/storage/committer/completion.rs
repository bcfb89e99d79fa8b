//! Delivers the outcome of a batch to all tasks that submitted changes to it.
//!
//! This takes one allocation per batch, whereas oneshot channels would take one per write.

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
    waiter_index: Option<usize>,
}

/// A listener that receives the outcome of a batch, so that no task has to wait for it.
pub trait CommitListener: Send + Sync {
    /// Called once, when the changes are durable or their commit has failed. Must return quickly.
    fn on_outcome(self: Arc<Self>, outcome: Result<(), StorageError>);
}

#[derive(Default)]
pub(super) struct Completion {
    outcome: OnceLock<Result<(), StorageError>>,
    waiting: Mutex<Vec<Waiter>>,
}

enum Waiter {
    Task(Waker),
    Listener(Arc<dyn CommitListener>),
}

impl Completion {
    pub(super) fn submitted(self: &Arc<Self>) -> Submitted {
        Submitted { completion: self.clone(), waiter_index: None }
    }

    /// Sets the outcome, unless it is already set, and notifies all waiters. Waking a task from outside its runtime costs a
    /// system call, so several waiters are notified by one task that is spawned on `runtime`.
    pub(super) fn complete(&self, outcome: Result<(), StorageError>, runtime: Option<&Handle>) {
        let _ = self.outcome.set(outcome.clone());
        let waiting = std::mem::take(&mut *self.waiting.lock());
        match runtime {
            Some(runtime) if waiting.len() > 1 => {
                drop(runtime.spawn(async move { notify_all(waiting, &outcome) }))
            }
            _ => notify_all(waiting, &outcome),
        }
    }
}

fn notify_all(waiting: Vec<Waiter>, outcome: &Result<(), StorageError>) {
    for waiting in waiting {
        match waiting {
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
        completion.complete(outcome, None);
        completion.submitted()
    }

    /// Registers a listener for the outcome. Calls it immediately if the outcome is already known.
    pub fn add_listener(self, listener: Arc<dyn CommitListener>) {
        let mut waiting = self.completion.waiting.lock();
        // No notification can be missed, because the committer sets the outcome before it takes this lock.
        match self.completion.outcome.get() {
            None => waiting.push(Waiter::Listener(listener)),
            Some(outcome) => {
                drop(waiting);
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
        let mut waiting = completion.waiting.lock();
        // Check again under the lock. The committer sets the outcome before it takes the lock, so no wakeup can be missed.
        if let Some(outcome) = completion.outcome.get() {
            return Poll::Ready(outcome.clone());
        }
        match waiter_index.and_then(|waiter_index| waiting.get_mut(waiter_index)) {
            Some(Waiter::Task(waker)) => waker.clone_from(context.waker()),
            _ => {
                *waiter_index = Some(waiting.len());
                waiting.push(Waiter::Task(context.waker().clone()));
            }
        }
        Poll::Pending
    }
}
