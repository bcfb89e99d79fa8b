//! The queue of transactions at a hash slot's leader, and the task that executes them in batches.

use super::batch::{Batch, Reply, SHARED_BYTES_MAX};
use super::home::Locks;
use super::lock::SlotLock;
use super::{Transaction, pause_after, time_for, unavailable, uncertain};
use crate::coordinator::attempt::{AttemptError, BallotError, Blocked, RETRY_PAUSE};
use crate::coordinator::{Coordinator, RequestError};
use crate::fault_injection;
use crate::replica::OperationGuard;
use annulus_redis::store::held_too_much;
use bytes::Bytes;
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum number of queued transactions per slot.
const WAITING_MAX: usize = 10_000;
/// Maximum number of transactions in a batch.
const SHARED_MAX: usize = 1000;
/// A batch takes no more transactions once it needs this many other slots.
pub(super) const OTHER_SLOTS_MAX: usize = 256;
/// Initial backoff after a lock was refused. `BACKOFF_PER_SLOT` is added for each slot that must be locked again.
const BACKOFF: Duration = Duration::from_millis(1);
const BACKOFF_PER_SLOT: Duration = Duration::from_micros(50);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// This node's leader state for one hash slot.
#[derive(Default)]
pub(super) struct Slot {
    queue: Mutex<Queue>,
    pub(super) lock: SlotLock,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<QueuedTransaction>,
    /// Whether a task is waiting for the lock to run the next batch. At most one task waits, so that other slots' lock requests
    /// do not starve.
    is_scheduled: bool,
    /// The deadline of a running transaction over many slots. No transaction on this slot times out before then.
    busy_until: Option<Instant>,
}

/// A transaction that waits for its result.
pub(super) struct QueuedTransaction {
    pub(super) keys: Vec<Bytes>,
    /// Total size of its keys' values in the home slot.
    held_bytes: usize,
    pub(super) transaction: Transaction,
    /// The other slots that it has declared or requested.
    pub(super) other_slots: BTreeSet<u16>,
    /// Slots from which a read has failed. Their keys are no longer read speculatively.
    pub(super) failed_slots: BTreeSet<u16>,
    /// When it arrived, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// When it stops waiting for other slots. This is early enough to report that nothing was written. Each slot [adds](time_for)
    /// to it.
    pub(super) deadline: Instant,
    /// Number of times that another slot has blocked it.
    pub(super) retries: u32,
    /// Whether it gets its own batch, because an earlier batch exceeded the read limit.
    is_alone: bool,
    reply_tx: oneshot::Sender<Reply>,
    /// Keeps tombstones and version vectors from being collected, because after a lost ballot they show whether the transaction
    /// committed.
    _operation: OperationGuard,
}

impl Queue {
    /// Dequeues the transactions for the next batch, and drops those whose clients no longer wait.
    fn take_batch(&mut self) -> Vec<QueuedTransaction> {
        let (mut bytes, mut keys, mut slots) = (0, HashSet::new(), HashSet::new());
        let Some(first) = self.waiting.front() else { return Vec::new() };
        let shared_max = if first.is_alone { 1 } else { SHARED_MAX };
        let shared = self.waiting.iter().take(shared_max).take_while(|request| {
            slots.extend(request.other_slots.iter().copied());
            let is_first = keys.is_empty();
            let is_alike = request.transaction.replicas == first.transaction.replicas && !request.is_alone;
            let fits = is_alike && bytes <= SHARED_BYTES_MAX && slots.len() <= OTHER_SLOTS_MAX;
            // Transactions on the same keys share their copies, so count the size only if a key is new.
            let new = request.keys.iter().filter(|&key| keys.insert(key)).count();
            bytes += if new > 0 { request.held_bytes } else { 0 };
            is_first || fits
        });
        let count = shared.count();
        self.waiting.drain(..count).filter(|request| !request.reply_tx.is_closed()).collect()
    }
}

impl QueuedTransaction {
    fn reply(self, reply: Reply) {
        // The client may have stopped waiting.
        let _ = self.reply_tx.send(reply);
    }

    /// Records that reading `keys` has failed in some slots. Only the first key is certainly needed. Returns whether the
    /// transaction may succeed without these slots.
    pub(super) fn may_avoid(&mut self, slots: &BTreeSet<u16>, keys: &[Bytes]) -> bool {
        if self.failed_slots.is_superset(slots) || keys.first().is_some_and(|key| slots.contains(&slot(key))) {
            return false;
        }
        self.other_slots.retain(|slot| !slots.contains(slot));
        self.failed_slots.extend(slots);
        true
    }

    fn backoff(&self) -> Duration {
        let slots = u32::try_from(self.other_slots.len()).unwrap_or(u32::MAX);
        let longest = (BACKOFF + BACKOFF_PER_SLOT * slots) * (1 << self.retries.min(BACKOFF_DOUBLINGS_MAX));
        longest.min(BACKOFF_MAX).mul_f64(rand::random_range(0.5..1.0))
    }
}

impl Coordinator {
    /// Queues a transaction for the next batch of its home slot (the slot of the first key), and waits for its reply.
    pub(super) async fn transact_here(
        &self,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, AttemptError> {
        let (limit, home) = (self.parts.limits.request_timeout, slot(&keys[0]));
        let (mut reply, mut until) = (pin!(self.enqueue(keys, transaction)), Instant::now() + limit);
        loop {
            if let Ok(reply) = timeout_at(until, &mut reply).await {
                return reply;
            }
            let later = self.slot(home).queue.lock().busy_until.filter(|busy_until| *busy_until > until);
            until = later.ok_or_else(|| uncertain(RequestError::TimedOut(limit)))?;
        }
    }

    /// Extends the timeouts of a slot's transactions, so that they can wait for an attempt over many slots that ends by
    /// `deadline`.
    pub(super) fn extend_timeouts(&self, slot: u16, deadline: Instant) {
        let mut queue = self.slot(slot).queue.lock();
        queue.busy_until = queue.busy_until.max(Some(deadline + self.parts.limits.request_timeout / 10));
    }

    async fn enqueue(&self, mut keys: Vec<Bytes>, transaction: Transaction) -> Result<Bytes, AttemptError> {
        let (replica, home) = (&self.parts.replica, slot(&keys[0]));
        let deadline = Instant::now() + self.parts.limits.request_timeout * 9 / 10;
        keys.sort_unstable();
        keys.dedup();
        replica.prefetch(keys.iter().filter(|key| slot(key) == home)).await;
        if let Some(standing) = transaction.standing {
            replica.lines.let_others_go_first(&keys, standing, || replica.now_ms()).await;
        }
        let (reply_tx, reply) = oneshot::channel();
        let request = QueuedTransaction {
            held_bytes: self.check_held(home, &keys)?,
            other_slots: keys.iter().map(|key| slot(key)).filter(|&slot| slot != home).collect(),
            failed_slots: BTreeSet::new(),
            keys,
            transaction,
            since_ms: replica.now_ms(),
            deadline,
            retries: 0,
            is_alone: false,
            reply_tx,
            _operation: replica.begin_operation(),
        };
        self.change_queue(home, |queue| {
            if queue.waiting.len() >= WAITING_MAX {
                return Err(RequestError::Overloaded("too many transactions are waiting for the hash slot"));
            }
            if let Some(standing) = request.transaction.standing {
                replica.lines.come(&request.keys, standing);
            }
            queue.waiting.push_back(request);
            Ok(())
        })?;
        reply.await.unwrap_or_else(|_| Err(uncertain("this node is stopping").into()))
    }

    /// Modifies the queue of a slot, and schedules a batch if the queue is then not empty.
    fn change_queue<R>(&self, slot: u16, change: impl FnOnce(&mut Queue) -> R) -> R {
        let mut queue = self.slot(slot).queue.lock();
        let result = change(&mut queue);
        if !queue.is_scheduled && !queue.waiting.is_empty() {
            queue.is_scheduled = true;
            drop(queue);
            // Use a separate task, so that a client's disconnection does not cancel the batch.
            tokio::spawn(self.clone().lead(slot));
        }
        result
    }

    /// Puts transactions back at the front of their queue.
    fn requeue(&self, slot: u16, requests: Vec<QueuedTransaction>) {
        if !requests.is_empty() {
            let push =
                |queue: &mut Queue| requests.into_iter().rev().for_each(|one| queue.waiting.push_front(one));
            self.change_queue(slot, push);
        }
    }

    /// Executes one batch of a slot's queued transactions, and replies to them. After a lost ballot it retries with a higher one,
    /// until the batch times out.
    async fn lead(self, slot: u16) {
        let mut guard = self.slot(slot).lock.lock().await;
        let requests = self.change_queue(slot, |queue| {
            queue.is_scheduled = false;
            queue.take_batch()
        });
        if requests.is_empty() {
            return;
        }
        let mut batch = Batch::new(requests, Instant::now() + self.parts.limits.request_timeout);
        let error = loop {
            let resolves_proposal = batch.proposed.is_some() && !fault_injection::is("moved-batch-forgotten");
            let placement = match self.slot_placement(slot, resolves_proposal) {
                Ok(Some(placement)) => placement,
                Ok(None) => break AttemptError::Retry,
                Err(error) => break error.into(),
            };
            let mut locks = Locks::new(&self, slot, &batch.requests);
            let mut error = match self.run_batch(&placement, &mut guard.leadership, &mut batch, &mut locks).await {
                Ok(replies) => {
                    self.requeue(slot, batch.requests.split_off(replies.len()));
                    drop(guard);
                    locks.finish().await;
                    return batch.requests.into_iter().zip(replies).for_each(|(one, reply)| one.reply(reply));
                }
                Err(BallotError::Blocked(_)) if fault_injection::is("home-lock-kept") => BallotError::Overtaken,
                Err(BallotError::Blocked(blocked)) => {
                    drop(locks);
                    return self.defer(slot, batch.requests, blocked);
                }
                Err(error) => error,
            };
            drop(locks);
            if let BallotError::InDoubt(condition) = error {
                // Release the lock first, because the home slot of that intent may need an outcome from this slot.
                let kept = fault_injection::is("asks-under-lock").then_some(guard);
                let learned = timeout_at(batch.until, Box::pin(self.learn_outcome(condition))).await;
                drop(kept);
                guard = self.slot(slot).lock.lock().await;
                if let Ok(Err(failure)) = learned {
                    error = failure.into();
                }
            }
            if let Err(error) = self.before_next_ballot(&mut batch, error).await {
                break error;
            }
        };
        let error = match error {
            AttemptError::Request(error) if batch.proposed.is_some() => uncertain(error).into(),
            error => error,
        };
        batch.requests.into_iter().for_each(|request| request.reply(Err(error.clone())));
    }

    /// Waits until a batch may retry after its ballot has ended, or returns the error for its clients.
    async fn before_next_ballot(&self, batch: &mut Batch, error: BallotError) -> Result<(), AttemptError> {
        let is_late = Instant::now() >= batch.until;
        match error {
            BallotError::Failed(error @ AttemptError::Request(_)) if is_late || !batch.may_be_found_decided() => {
                return Err(error);
            }
            BallotError::DiskFull { why, .. } => return Err(RequestError::DiskFull(why).into()),
            _ if is_late => return Err(unavailable("the deadline has passed").into()),
            BallotError::Failed(AttemptError::Retry) | BallotError::InDoubt(_) | BallotError::Blocked(_) => {}
            BallotError::Failed(AttemptError::RingChanged(epoch)) => _ = self.parts.ring.reached(epoch).await,
            BallotError::Failed(_) => sleep(RETRY_PAUSE * 10).await,
            BallotError::Differs => batch.reads_first = true,
            BallotError::Overtaken => {
                batch.overtaken += 1;
                pause_after(batch.overtaken).await;
            }
        }
        Ok(())
    }

    /// Handles a batch that was blocked by other slots and has written nothing. Transactions that need these slots fail, or retry after a
    /// backoff. The others retry immediately.
    fn defer(&self, home: u16, mut requests: Vec<QueuedTransaction>, blocked: Blocked) {
        self.parts.slots.statistics.retries.inc();
        let (slots, error) = match blocked {
            Blocked::By { slots, error } => (slots, error),
            Blocked::TooLarge if requests.len() == 1 => (BTreeSet::new(), Some(held_too_much())),
            Blocked::TooLarge => {
                requests.iter_mut().for_each(|request| request.is_alone = !request.other_slots.is_empty());
                return self.requeue(home, requests);
            }
        };
        let needs_them = |request: &QueuedTransaction| !request.other_slots.is_disjoint(&slots);
        let is_known = requests.iter().any(needs_them);
        let (blocked, others): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(|one| !is_known || needs_them(one));
        self.requeue(home, others);
        if let Some(error) = error {
            return blocked.into_iter().for_each(|request| request.reply(Err(error.clone().into())));
        }
        let backoff = blocked.iter().map(QueuedTransaction::backoff).min().unwrap_or_default();
        let retry_at = Instant::now() + backoff;
        let (mut retried, late): (Vec<_>, Vec<_>) =
            blocked.into_iter().partition(|one| retry_at < one.deadline + time_for(one.other_slots.len()));
        let timed_out = RequestError::Overloaded("the hash slots of the transaction could not be locked in time");
        late.into_iter().for_each(|request| request.reply(Err(timed_out.clone().into())));
        retried.iter_mut().for_each(|request| request.retries += 1);
        let coordinator = self.clone();
        tokio::spawn(async move {
            sleep(backoff).await;
            coordinator.requeue(home, retried);
        });
    }
}
