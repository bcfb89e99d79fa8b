//! The outcome of a batch, awaited by all whose changes are in it.
//!
//! One allocation serves a whole batch, where a oneshot channel would cost one for every write.

use crate::storage::error::StorageError;
use parking_lot::Mutex;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::runtime::Handle;

/// Resolves when the changes submitted are durable, or are known not to be.
///
/// Dropping it changes nothing about the changes: they are committed all the same.
#[derive(Debug)]
pub struct Submitted {
    completion: Arc<Completion>,
    place: Option<usize>,
}

/// Hears of the outcome of a batch without a task that waits for it.
pub trait OnDurable: Send + Sync {
    /// The changes are durable, or are known not to be. Called once; must be quick.
    fn durable(self: Arc<Self>, outcome: Result<(), StorageError>);
}

#[derive(Default)]
pub(super) struct Completion {
    outcome: OnceLock<Result<(), StorageError>>,
    waiting: Mutex<Vec<Waiting>>,
}

enum Waiting {
    Task(Waker),
    Listener(Arc<dyn OnDurable>),
}

impl Completion {
    pub(super) fn submitted(self: &Arc<Self>) -> Submitted {
        Submitted { completion: self.clone(), place: None }
    }

    /// Notifies all waiting tasks, on a thread of this runtime: to wake one of its tasks from another thread takes a system
    /// call, and one is enough. Only the first outcome counts.
    pub(super) fn complete(&self, outcome: Result<(), StorageError>, runtime: Option<&Handle>) {
        let _ = self.outcome.set(outcome.clone());
        let waiting = std::mem::take(&mut *self.waiting.lock());
        match runtime {
            Some(runtime) if waiting.len() > 1 => drop(runtime.spawn(async move { tell(waiting, &outcome) })),
            _ => tell(waiting, &outcome),
        }
    }
}

fn tell(waiting: Vec<Waiting>, outcome: &Result<(), StorageError>) {
    for waiting in waiting {
        match waiting {
            Waiting::Task(waker) => waker.wake(),
            Waiting::Listener(listener) => listener.durable(outcome.clone()),
        }
    }
}

impl std::fmt::Debug for Completion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Completion").field("outcome", &self.outcome.get()).finish_non_exhaustive()
    }
}

impl Submitted {
    /// One whose outcome is known already.
    pub(super) fn completed(outcome: Result<(), StorageError>) -> Self {
        let completion = Arc::new(Completion::default());
        completion.complete(outcome, None);
        completion.submitted()
    }

    /// Calls a listener with the outcome, at once if it is known.
    pub fn tell(self, listener: Arc<dyn OnDurable>) {
        let mut waiting = self.completion.waiting.lock();
        // The committer takes the lock after it has set the outcome.
        match self.completion.outcome.get() {
            None => waiting.push(Waiting::Listener(listener)),
            Some(outcome) => {
                drop(waiting);
                listener.durable(outcome.clone());
            }
        }
    }
}

impl Future for Submitted {
    type Output = Result<(), StorageError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { completion, place } = &mut *self;
        if let Some(outcome) = completion.outcome.get() {
            return Poll::Ready(outcome.clone());
        }
        let mut waiting = completion.waiting.lock();
        // The outcome may have come between the look and the lock; the committer takes the lock afterwards.
        if let Some(outcome) = completion.outcome.get() {
            return Poll::Ready(outcome.clone());
        }
        match place.and_then(|place| waiting.get_mut(place)) {
            Some(Waiting::Task(waker)) => waker.clone_from(context.waker()),
            _ => {
                *place = Some(waiting.len());
                waiting.push(Waiting::Task(context.waker().clone()));
            }
        }
        Poll::Pending
    }
}
