//! The queue of transactions at a hash slot's leader, and the task that executes them.
//!
//! A transaction is queued in its home slot, and locks any other slots that it needs. Those slots store its writes as *intents*, which
//! take effect only if the home slot commits.

use super::batch::{BATCH_BYTES_MAX, Batch};
use super::error::{BallotError, Blocked};
use super::flush::finish_flush;
use super::home::Locks;
use super::lock::{LongUse, SlotLock};
use super::placement::SlotPlacement;
use super::request::{DiscoveryHistory, QueuedTransaction, is_long};
use super::withdrawal::Ticket;
use super::{Transaction, Transactions, back_off, slot_is_busy, unavailable, uncertain};
use crate::quorum::attempt::{AttemptError, RETRY_DELAY};
use annulus_store::{OTHER_SLOTS_MAX, RequestError, read_set_too_large};
use bytes::Bytes;
use dynamo::token::slot;
use dynamo::transaction::Receipts;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Maximum number of queued transactions per slot.
const QUEUE_LENGTH_MAX: usize = 10_000;
/// Maximum number of transactions in a batch.
const BATCH_LENGTH_MAX: usize = 1000;

/// This node's leader state for one hash slot.
#[derive(Default)]
pub(super) struct Slot {
    queue: Mutex<Queue>,
    /// Held while a batch of this slot executes, or while a batch of another slot uses this slot.
    pub(super) lock: SlotLock,
    /// The slot's receipts, which are valid only during a ballot. Acknowledgements remove receipts without waiting for `lock`.
    pub(super) receipts: Mutex<Receipts>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<QueuedTransaction>,
    /// Whether a task is waiting for `Slot::lock` to run the next batch. At most one such task waits. If there were many, they
    /// could starve the batches of other slots that also need the lock.
    is_scheduled: bool,
}

impl Queue {
    /// Dequeues the transactions for the next batch, and drops those whose clients no longer wait.
    fn take_batch(&mut self) -> Vec<QueuedTransaction> {
        let mut bytes = 0;
        let mut keys = HashSet::new();
        let mut slots = HashSet::new();
        let Some(first) = self.waiting.front() else { return Vec::new() };
        let length_max = if first.needs_own_batch { 1 } else { BATCH_LENGTH_MAX };
        // The first transaction always fits, so the usual queue of one needs no accounting.
        let batch = self.waiting.iter().take(length_max).take_while(|request| {
            if self.waiting.len() == 1 {
                return true;
            }
            slots.extend(request.other_slots.iter().copied());
            let is_first = keys.is_empty();
            let is_compatible = request.transaction.required_acks == first.transaction.required_acks
                && request.is_large == first.is_large
                && !request.needs_own_batch;
            let fits = is_compatible && bytes <= BATCH_BYTES_MAX && slots.len() <= OTHER_SLOTS_MAX;
            // A batch reads each key only once, so count a transaction's size only if it adds a key to the batch.
            let new_keys = request.keys.iter().filter(|&key| keys.insert(key)).count();
            bytes += if new_keys > 0 { request.home_bytes } else { 0 };
            is_first || fits
        });
        let count = batch.count();
        self.waiting.drain(..count).filter(QueuedTransaction::is_awaited).collect()
    }

    /// Adds a transaction. A large one that has timed out and was sent again goes before the large ones that are younger.
    fn push(&mut self, request: QueuedTransaction) {
        let is_younger = |other: &QueuedTransaction| other.is_large && other.since_ms > request.since_ms;
        let position = request.is_large.then(|| self.waiting.iter().position(is_younger)).flatten();
        self.waiting.insert(position.unwrap_or(self.waiting.len()), request);
    }

    /// Removes a transaction, and returns whether it was still waiting.
    fn remove(&mut self, ticket: &Ticket) -> bool {
        let index = self.waiting.iter().position(|request| request.ticket.is(ticket));
        index.and_then(|index| self.waiting.remove(index)).is_some()
    }
}

impl Transactions {
    /// Queues a transaction for the next batch of its home slot (the slot of the first key), and waits for its reply.
    pub(super) async fn transact_locally(
        self: &Arc<Self>,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, AttemptError> {
        let home = slot(&keys[0]);
        let ticket = Ticket::default();
        let cancel = transaction.delivery.cancel.clone();
        let mut timed_out = pin!(self.time_out(home, &ticket, transaction.delivery.deadline));
        let cancelled = async {
            cancel?.cancelled().await;
            self.withdraw(home, &ticket).then_some(RequestError::Overloaded("the transaction was cancelled"))
        };
        tokio::select! {
            biased;
            Some(error) = cancelled => Err(error.into()),
            reply = self.enqueue(&ticket, keys, transaction) => reply,
            error = &mut timed_out => Err(error),
        }
    }

    /// Waits until a transaction that has just arrived times out, and returns its error. It is withdrawn if possible, so that its client
    /// learns that nothing was written.
    async fn time_out(&self, home: u16, ticket: &Ticket, sender_deadline: Option<Instant>) -> AttemptError {
        let time_limit = self.quorum.limits.request_timeout;
        let arrived = Instant::now();
        let for_sender = |until: Instant| sender_deadline.map_or(until, |deadline| deadline.min(until));
        let mut deadline = arrived + time_limit;
        // A transaction that is still queued gives up a little earlier. The margin covers a late timer or a slow commit, because a
        // large batch keeps the nodes busy.
        let margin = (for_sender(deadline) - arrived) / 10;
        loop {
            let extended = || self.busy_until(home).map(for_sender).filter(|&until| until > deadline);
            sleep_until(for_sender(deadline) - margin).await;
            if extended().is_none() {
                let is_last_chance = sender_deadline.is_some_and(|sender_deadline| sender_deadline <= deadline);
                if self.slot(home).queue.lock().remove(ticket) || (is_last_chance && ticket.withdraw()) {
                    // A request that was already past its deadline on arrival does not show that the slot is busy, so it
                    // may be retried.
                    return if for_sender(deadline) <= arrived {
                        AttemptError::Retry
                    } else {
                        slot_is_busy().into()
                    };
                }
                sleep_until(deadline).await;
            }
            match extended() {
                Some(until) => deadline = until,
                None if self.withdraw(home, ticket) => return slot_is_busy().into(),
                None => return uncertain(RequestError::TimedOut(time_limit)).into(),
            }
        }
    }

    /// Withdraws a transaction, and returns `true`, unless its writes may have been proposed.
    fn withdraw(&self, home: u16, ticket: &Ticket) -> bool {
        self.slot(home).queue.lock().remove(ticket) || ticket.withdraw()
    }

    /// Returns the time before which the transactions of a slot do not time out, because they have had to wait for a long batch.
    fn busy_until(&self, slot: u16) -> Option<Instant> {
        let request_timeout = self.quorum.limits.request_timeout;
        Some(match self.slot(slot).lock.long_use()? {
            LongUse::Until(deadline) => deadline + request_timeout / 10,
            LongUse::Ended(ended) => ended + request_timeout,
        })
    }

    /// Dequeues the next batch of a slot. The time that its transactions have waited for a long batch does not count for their deadlines.
    fn take_batch(self: &Arc<Self>, slot: u16) -> Vec<QueuedTransaction> {
        let mut requests = self.update_queue(slot, |queue| {
            queue.is_scheduled = false;
            queue.take_batch()
        });
        if let Some(busy_until) = self.busy_until(slot) {
            let deadline = busy_until - self.quorum.limits.request_timeout / 10;
            // A long transaction that retries may itself have been that batch.
            let has_waited = |request: &&mut QueuedTransaction| {
                request.retries == 0 || !is_long(request.is_large, request.other_slots.len())
            };
            requests
                .iter_mut()
                .filter(has_waited)
                .for_each(|request| request.deadline = request.deadline.max(deadline));
        }
        requests
    }

    async fn enqueue(
        self: &Arc<Self>,
        ticket: &Ticket,
        mut keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, AttemptError> {
        let replica = &self.quorum.replica;
        let home = slot(&keys[0]);
        // Stop waiting for other slots shortly before the request times out, in time to report that nothing was written.
        let deadline = Instant::now() + self.quorum.limits.request_timeout * 9 / 10;
        keys.sort_unstable();
        keys.dedup();
        replica.data.prefetch(keys.iter().filter(|key| slot(key) == home)).await;
        // `queue_position` is set if the client has been woken from a blocking command such as `BLPOP`. That client must not
        // overtake other woken clients that have waited longer.
        if let Some(queue_position) = transaction.queue_position {
            replica.observers.wait_queues.wait_for_turn(&keys, queue_position, || replica.clock.now_ms()).await;
        }
        let (reply_tx, reply) = oneshot::channel();
        let request = QueuedTransaction {
            ticket: ticket.clone(),
            home_bytes: self.check_home_size(home, &keys)?,
            other_slots: keys.iter().map(|key| slot(key)).filter(|&slot| slot != home).collect(),
            failed_slots: BTreeSet::new(),
            keys,
            since_ms: transaction.large_since_ms.unwrap_or_else(|| replica.clock.now_ms()),
            is_large: transaction.large_since_ms.is_some(),
            transaction,
            deadline,
            retries: 0,
            large_read_time: Duration::ZERO,
            discovery: DiscoveryHistory::default(),
            needs_own_batch: false,
            reply_tx,
            // Delays the garbage collection of tombstones. After a lost ballot, the leader needs them to find out whether the
            // transaction committed.
            _operation: replica.grace_period_guard(),
        };
        self.update_queue(home, |queue| {
            if queue.waiting.len() >= QUEUE_LENGTH_MAX {
                return Err(RequestError::Overloaded("too many transactions are waiting for the hash slot"));
            }
            if let Some(queue_position) = request.transaction.queue_position {
                replica.observers.wait_queues.mark_arrived(&request.keys, queue_position);
            }
            queue.push(request);
            Ok(())
        })?;
        reply.await.unwrap_or_else(|_| Err(uncertain("this node is stopping").into()))
    }

    /// Modifies the queue of a slot, and schedules a batch if the queue is then not empty.
    fn update_queue<R>(self: &Arc<Self>, slot: u16, change: impl FnOnce(&mut Queue) -> R) -> R {
        let mut queue = self.slot(slot).queue.lock();
        let result = change(&mut queue);
        if !queue.is_scheduled && !queue.waiting.is_empty() {
            queue.is_scheduled = true;
            drop(queue);
            self.spawn_batch(slot);
        }
        result
    }

    /// Runs the next batch in a separate task, so that a client's disconnection does not cancel it. This function is neither generic
    /// nor `async`, so that the code of batches is generated only in this crate.
    fn spawn_batch(self: &Arc<Self>, slot: u16) {
        // Without the box, the runtime would copy the large future several times.
        tokio::spawn(Box::pin(self.clone().run_next_batch(slot)));
    }

    /// Puts transactions back at the front of their queue.
    fn requeue(self: &Arc<Self>, slot: u16, requests: Vec<QueuedTransaction>) {
        if !requests.is_empty() {
            let push = |queue: &mut Queue| {
                requests.into_iter().rev().for_each(|request| queue.waiting.push_front(request))
            };
            self.update_queue(slot, push);
        }
    }

    /// Executes one batch of a slot's queued transactions, and replies to them. After a lost ballot it retries with a higher one,
    /// until the batch times out.
    async fn run_next_batch(self: Arc<Self>, slot: u16) {
        let mut guard = self.time_lock_wait(self.slot(slot).lock.lock()).await;
        let mut batch = Batch::new(self.take_batch(slot), Instant::now() + self.quorum.limits.request_timeout);
        let error = loop {
            if batch.proposed.is_none() {
                batch.requests.retain(QueuedTransaction::is_awaited);
            }
            if batch.requests.is_empty() {
                return;
            }
            // `is_serving` is false if the slot has moved to other replicas. This node then continues only if it has already
            // proposed the batch, to learn whether that proposal was decided.
            let must_resolve_proposal = batch.proposed.is_some();
            let placement = match self.slot_placement(slot) {
                Ok(placement) if self.must_yield(&placement, &batch) => break AttemptError::Retry,
                Ok(placement) if placement.is_serving || must_resolve_proposal => placement,
                Ok(_) => break AttemptError::Retry,
                Err(error) => break error.into(),
            };
            let mut other_locks = Locks::new(&self, slot, &batch.requests);
            let result = self.run_batch(&placement, &mut guard.leadership, &mut batch, &mut other_locks).await;
            if result.is_err() && batch.proposed.is_none() {
                batch.cancel_commit();
            }
            let mut error = match result {
                Ok(mut replies) => {
                    if let Some(flush) = batch.flush.take() {
                        Box::pin(finish_flush(*flush, &mut replies)).await;
                    }
                    // If the batch was too large, only its first transactions have executed.
                    self.requeue(slot, batch.requests.split_off(replies.len()));
                    drop(guard);
                    other_locks.finish();
                    return batch
                        .requests
                        .into_iter()
                        .zip(replies)
                        .for_each(|(request, reply)| request.reply(reply));
                }
                Err(BallotError::Blocked(blocked)) => {
                    drop(other_locks);
                    return self.retry_or_fail_blocked(slot, batch.requests, blocked);
                }
                Err(error) => error,
            };
            // The time for the other slots also applies to the batch's retries.
            batch.deadline = batch.deadline.max(other_locks.deadline());
            drop(other_locks);
            if let BallotError::InDoubt(condition) = error {
                // This slot has an intent whose outcome is unknown. Release this slot's lock before asking the intent's home slot,
                // which may itself need an outcome from this slot.
                drop(guard);
                let learned = timeout_at(batch.deadline, Box::pin(self.learn_outcome(condition))).await;
                guard = self.slot(slot).lock.lock().await;
                if let Ok(Err(failure)) = learned {
                    error = failure.into();
                }
            }
            if let Err(error) = self.wait_before_retry(&mut batch, error).await {
                break error;
            }
        };
        let error = match error {
            AttemptError::Request(error) if batch.proposed.is_some() => uncertain(error).into(),
            error => error,
        };
        batch.requests.into_iter().for_each(|request| request.reply(Err(error.clone())));
    }

    /// Whether this node has lost the lead, and must leave the retry of a batch to the new leader instead of preempting it.
    fn must_yield(&self, placement: &SlotPlacement, batch: &Batch) -> bool {
        batch.proposed.is_none()
            && (batch.preemptions > 0 || batch.requests.iter().any(|request| request.retries > 0))
            && placement.installed.me.is_some_and(|me| self.quorum.has_lost_lead(me, placement.slot))
    }

    /// Waits until a batch whose ballot ended with `error` may retry. If it must not retry, returns the error for its clients.
    async fn wait_before_retry(&self, batch: &mut Batch, error: BallotError) -> Result<(), AttemptError> {
        let is_expired = Instant::now() >= batch.deadline;
        match error {
            BallotError::Failed(error @ AttemptError::Request(_)) if is_expired || !batch.may_be_decided() => {
                return Err(error);
            }
            BallotError::DiskFull { reason, .. } => return Err(RequestError::DiskFull(reason).into()),
            _ if is_expired => return Err(unavailable("the deadline has passed").into()),
            BallotError::Failed(AttemptError::Retry) | BallotError::InDoubt(_) | BallotError::Blocked(_) => {}
            BallotError::Failed(AttemptError::RingChanged(epoch)) => {
                _ = self.quorum.ring.wait_for_epoch(epoch).await
            }
            BallotError::Failed(_) => sleep(RETRY_DELAY * 10).await,
            // What the batch has read may be stale, so it runs again on keys read from a quorum.
            BallotError::CopiesDiffer
            | BallotError::Flushed
            | BallotError::ValueExpired
            | BallotError::Abandoned => batch.needs_quorum_read = true,
            BallotError::Preempted => {
                batch.preemptions += 1;
                back_off(batch.preemptions).await;
            }
        }
        Ok(())
    }

    /// Handles a batch that was blocked by other slots and has written nothing. The transactions that need those slots fail
    /// if `blocked` has an error, and otherwise retry after a backoff. The remaining transactions retry immediately.
    fn retry_or_fail_blocked(self: &Arc<Self>, home: u16, mut requests: Vec<QueuedTransaction>, blocked: Blocked) {
        self.statistics.retries.inc();
        let (slots, error) = match blocked {
            Blocked::Slots { slots, error } => (slots, error),
            // `TooLarge` means that the values exceed what one batch may read. A single transaction fails; a larger batch is split.
            Blocked::TooLarge if requests.len() == 1 => (BTreeSet::new(), Some(read_set_too_large())),
            Blocked::TooLarge => {
                requests.iter_mut().for_each(|request| request.needs_own_batch = !request.other_slots.is_empty());
                return self.requeue(home, requests);
            }
            Blocked::NeedsOwnBatch => return self.requeue(home, requests),
        };
        let needs_blocked_slot = |request: &QueuedTransaction| !request.other_slots.is_disjoint(&slots);
        // If no transaction is known to need one of the slots, treat them all as blocked.
        let is_cause_known = requests.iter().any(needs_blocked_slot);
        let (blocked, unaffected): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(|request| !is_cause_known || needs_blocked_slot(request));
        self.requeue(home, unaffected);
        if let Some(error) = error {
            return blocked.into_iter().for_each(|request| request.reply(Err(error.clone().into())));
        }
        let backoff = blocked.iter().map(QueuedTransaction::backoff).min().unwrap_or_default();
        let retry_at = Instant::now() + backoff;
        let (mut retried, expired): (Vec<_>, Vec<_>) =
            blocked.into_iter().partition(|request| retry_at < request.full_deadline());
        for request in expired {
            let error = request.timeout_error(self.quorum.limits.request_timeout);
            request.reply(Err(error.into()));
        }
        retried.iter_mut().for_each(|request| request.retries += 1);
        let transactions = self.clone();
        tokio::spawn(async move {
            sleep(backoff).await;
            transactions.requeue(home, retried);
        });
    }
}
