//! Transactions on a hash slot: several keys of it, read and written in one step, at a quorum of their holders or not at all.
//!
//! One holder leads the slot: the first of the partition's list that can be reached, so that holders do not get in each other's
//! way. Others hand their transactions to it, and when it is away the next one takes over. What waits for the slot is carried out
//! together, as a [batch]: one transaction after the other in memory, and what they write is decided as one. The [leader] asks the
//! other [holders] for that, and what it leaves [undecided] is decided by them. The protocol is `CASPaxos`, see `dynamo::transaction`.
//!
//! Clients are answered once a quorum has accepted the batch. They do not wait until the merged objects are durable: a holder that accepts a
//! batch has synced it, in the record of the slot (`replica/transaction.rs`).

mod batch;
mod copies;
mod holders;
mod leader;
mod undecided;

pub use undecided::recover_pending_transactions;

use super::attempt::{AttemptError, BallotError, RETRY_PAUSE};
use super::forward::unreachable;
use super::timestamps::{DatingFields, Timestamps};
use super::{Consistency, Coordinator, RequestError};
use crate::fault_injection;
use crate::replica::{Standing, slot_token};
use crate::ring_state::Installed;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Transact, Wait, request::Operation};
use annulus_redis::store::{HELD_BYTES_MAX, held_too_much};
use batch::{Batch, Reply, SHARED_BYTES_MAX};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::object::Change;
use dynamo::preference::MemberIndex;
use dynamo::token::{SLOTS, slot};
use leader::Leadership;
use parking_lot::Mutex;
use std::collections::{HashSet, VecDeque};
use std::fmt::Display;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// Most keys that a program touches.
const KEYS_MAX: usize = 100_000;
/// Most transactions that wait for a slot, and most of them that share a batch.
const WAITING_MAX: usize = 10_000;
const SHARED_MAX: usize = 1000;
/// Longest pause before a leader tries again that was overtaken by another, for the first time; then twice as long.
const BACKOFF: Duration = Duration::from_millis(8);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// A transaction, as nodes hand it on.
#[derive(Clone)]
pub(super) struct Transaction {
    pub(super) body: Body,
    /// How many replicas must have what it writes; `None`: as many as for any transaction.
    pub(super) replicas: Option<u8>,
    /// How it is dated, if it is a plain write.
    pub(super) dating: Dating,
    /// Of a blocked client that was woken, as by BLPOP: its position in the wait queue.
    pub(super) standing: Option<Standing>,
}

/// What a transaction does.
#[derive(Clone)]
pub(super) enum Body {
    /// Runs a program; its reply is the result.
    Program(Bytes),
    /// Carries out a change of the one key; the outcome, encoded, is the result.
    Change(Box<Change>),
}

/// A transaction that waits for its result.
struct QueuedTransaction {
    keys: Vec<Bytes>,
    /// How much they hold.
    held_bytes: usize,
    transaction: Transaction,
    reply_tx: oneshot::Sender<Reply>,
}

/// All hash slots, as this node leads them.
pub struct Slots(Vec<Slot>);

#[derive(Default)]
struct Slot {
    waiting: Mutex<VecDeque<QueuedTransaction>>,
    /// Locked while a batch runs.
    leadership: tokio::sync::Mutex<Leadership>,
}

impl Default for Slots {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Slot::default()).collect())
    }
}

impl Slot {
    /// The transactions that share the next batch. Those of clients that have given up are left out.
    fn take_batch(&self) -> Vec<QueuedTransaction> {
        let mut waiting = self.waiting.lock();
        let (mut bytes, mut seen) = (0, HashSet::new());
        let shared = waiting.iter().take(SHARED_MAX).take_while(|request| {
            let has_room = bytes <= SHARED_BYTES_MAX;
            // Many that are about the same keys hold them once.
            let new = request.keys.iter().filter(|&key| seen.insert(key)).count();
            bytes += if new > 0 { request.held_bytes } else { 0 };
            has_room
        });
        let count = shared.count();
        waiting.drain(..count).filter(|request| !request.reply_tx.is_closed()).collect()
    }
}

impl Coordinator {
    fn slot(&self, slot: u16) -> &Slot {
        &self.parts.slots.0[usize::from(slot)]
    }

    /// Carries a transaction out here, or has the holder do it that leads its slot.
    pub(super) async fn run_transaction(
        &self,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, RequestError> {
        self.check_transaction(&keys)?;
        let limit = self.parts.limits.request_timeout;
        let attempts = self.retry_on_new_ring(|| self.try_transaction(&keys, &transaction, None));
        timeout(limit, attempts).await.unwrap_or_else(|_| Err(uncertain(RequestError::TimedOut(limit))))
    }

    /// One attempt, at the first holder that can be reached. `repeatable`: the transaction is a plain write, which may be sent
    /// again.
    pub(super) async fn try_transaction(
        &self,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        let installed = self.installed()?;
        let here = |member: &MemberIndex| installed.me == Some(*member);
        let peer = |member: &MemberIndex| self.parts.peers.by_index(*member);
        let is_up = |member: &&MemberIndex| here(member) || peer(member).is_some_and(|peer| peer.is_up());
        let is_expected = |member: &&MemberIndex| peer(member).is_some_and(|peer| peer.is_expected());
        let holders = preference_list(&installed, slot(&keys[0]));
        let Some(leader) = holders.iter().find(is_up).or_else(|| holders.iter().find(is_expected)) else {
            return Err(unreachable(&installed, holders).into());
        };
        if here(leader) {
            let mut transaction = transaction.clone();
            if let Some(timestamps) = repeatable {
                transaction.dating = timestamps.send(&self.parts.replica, &self.parts.limits);
            }
            let outcome = self.transact_as_leader(&installed, keys.to_vec(), transaction).await;
            if !matches!(outcome, Err(AttemptError::Request(RequestError::Uncertain(_)))) {
                repeatable.inspect(|timestamps| timestamps.not_applied());
            }
            return outcome;
        }
        let again = Timestamps::received(Dating::default());
        let repeatable = repeatable.or(fault_injection::is("increment-sent-again").then_some(&again));
        let (leader, request) = (std::slice::from_ref(leader), transaction.to_message(keys));
        let done = self.forward(&installed, leader, &keys[0], &request, repeatable).await?;
        // If it was lost before it was sent the request, another holder leads.
        done.map(|done| done.outcome).ok_or(AttemptError::Retry)
    }

    fn check_transaction(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        let first =
            keys.first().ok_or_else(|| RequestError::Invalid(String::from("a transaction needs a key")))?;
        let first_slot = slot(first);
        if keys.len() > KEYS_MAX || keys.iter().any(|key| slot(key) != first_slot) {
            return Err(RequestError::Invalid(String::from("the keys of a transaction are few and of one slot")));
        }
        keys.iter().try_for_each(|key| self.check_key(key))
    }

    /// Checks the keys of a transaction, and tells how many bytes they hold here.
    fn check_held(&self, keys: &[Bytes]) -> Result<usize, RequestError> {
        self.check_transaction(keys)?;
        let mut bytes = 0;
        for key in keys {
            bytes += self.parts.replica.own_copy(key)?.item.object.len();
            if bytes > HELD_BYTES_MAX {
                return Err(held_too_much());
            }
        }
        Ok(bytes)
    }

    /// The holder that leads a slot while the disk is full here: the next one, which has what this one cannot accept. `None`: this node leads.
    pub(super) fn stand_in(&self, installed: &Installed, slot: u16) -> Option<MemberIndex> {
        if self.parts.replica.committer().has_room() {
            return None;
        }
        // Of those behind this one, so that nothing comes back.
        let mut holders = preference_list(installed, slot).iter().copied();
        holders.find(|&member| installed.me == Some(member));
        holders.find(|&member| self.parts.peers.by_index(member).is_some_and(|peer| peer.is_up()))
    }

    /// Carries a transaction out as the leader of its slot, or has another holder [stand in](Coordinator::stand_in).
    pub(super) async fn transact_as_leader(
        &self,
        installed: &Installed,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, AttemptError> {
        if let Some(next) = self.stand_in(installed, slot(&keys[0])) {
            let done = self.forward(installed, &[next], &keys[0], &transaction.to_message(&keys), None).await?;
            return done.map(|done| done.outcome).ok_or(AttemptError::Retry);
        }
        self.transact_here(keys, transaction).await
    }

    /// Queues a transaction for the next batch of its slot, and waits for its reply.
    async fn transact_here(&self, mut keys: Vec<Bytes>, transaction: Transaction) -> Result<Bytes, AttemptError> {
        keys.sort_unstable();
        keys.dedup();
        self.parts.replica.prefetch(&keys).await;
        let lines = &self.parts.replica.lines;
        if let Some(standing) = transaction.standing {
            lines.let_others_go_first(&keys, standing, || self.parts.replica.now_ms()).await;
        }
        let (held_bytes, slot) = (self.check_held(&keys)?, slot(&keys[0]));
        let (reply_tx, reply) = oneshot::channel();
        // Until this ends, tombstones and notes stay here. If the ballot is lost, they tell whether the transaction took place.
        let operation = self.parts.replica.begin_operation();
        {
            let mut waiting = self.slot(slot).waiting.lock();
            if waiting.len() >= WAITING_MAX {
                return Err(RequestError::Overloaded("too many transactions wait for the hash slot").into());
            }
            if let Some(standing) = transaction.standing {
                lines.come(&keys, standing);
            }
            waiting.push_back(QueuedTransaction { keys, held_bytes, transaction, reply_tx });
        }
        // A task of its own, which a client that gives up does not stop half way. One for each transaction: those that begin after
        // theirs was carried out with others find nothing to do.
        let (coordinator, operation) = (self.clone(), operation);
        tokio::spawn(async move {
            coordinator.lead(slot).await;
            drop(operation);
        });
        reply.await.unwrap_or_else(|_| Err(uncertain("this node is ending").into()))
    }

    /// Runs one batch of the transactions that wait for a slot, and answers them. A ballot that is lost is followed by a higher one, until
    /// the time of the batch is up.
    async fn lead(&self, slot: u16) {
        let mut leadership = self.slot(slot).leadership.lock().await;
        let requests = self.slot(slot).take_batch();
        if requests.is_empty() {
            return;
        }
        let mut batch = Batch::new(requests, Instant::now() + self.parts.limits.request_timeout);
        let mut overtaken = 0;
        let error = loop {
            let resolves_proposal = batch.proposed.is_some() && !fault_injection::is("moved-batch-forgotten");
            let placement = match self.slot_placement(slot, resolves_proposal) {
                Ok(Some(placement)) => placement,
                Ok(None) => break AttemptError::Retry,
                Err(error) => break error.into(),
            };
            let error = match self.run_batch(&placement, &mut leadership, &mut batch).await {
                Ok(replies) => return self.answer(slot, batch, replies),
                Err(error) => error,
            };
            let is_late = Instant::now() >= batch.until;
            match error {
                BallotError::Failed(error @ AttemptError::Request(_))
                    if is_late || !batch.may_be_found_decided() =>
                {
                    break error;
                }
                BallotError::DiskFull { why, .. } => break RequestError::DiskFull(why).into(),
                _ if is_late => break unavailable("time ran out").into(),
                BallotError::Failed(AttemptError::Retry) => {}
                BallotError::Failed(AttemptError::RingChanged(epoch)) => _ = self.parts.ring.reached(epoch).await,
                BallotError::Failed(_) => tokio::time::sleep(RETRY_PAUSE * 10).await,
                BallotError::Differs => batch.reads_first = true,
                BallotError::Overtaken => {
                    overtaken += 1;
                    pause_after(overtaken).await;
                }
            }
        };
        let error = match error {
            AttemptError::Request(error) if batch.proposed.is_some() => uncertain(error).into(),
            error => error,
        };
        for QueuedTransaction { reply_tx, .. } in batch.requests {
            let _ = reply_tx.send(Err(error.clone()));
        }
    }

    /// Answers the transactions that have run; others, if there are any left, go first next time.
    fn answer(&self, slot: u16, batch: Batch, replies: Vec<Reply>) {
        let mut requests = batch.requests.into_iter();
        for (reply, QueuedTransaction { reply_tx, .. }) in replies.into_iter().zip(&mut requests) {
            let _ = reply_tx.send(reply);
        }
        let mut waiting = self.slot(slot).waiting.lock();
        requests.rev().for_each(|left| waiting.push_front(left));
    }
}

impl Transaction {
    pub(super) fn new(body: Body, replicas: Option<u8>) -> Self {
        Self { body, replicas, dating: Dating::default(), standing: None }
    }

    pub(super) fn program(program: Bytes, options: Consistency) -> Self {
        Self::new(Body::Program(program), options.write)
    }

    pub(super) fn change(change: Change, options: Consistency) -> Self {
        Self::new(Body::Change(Box::new(change)), options.write)
    }

    fn to_message(&self, keys: &[Bytes]) -> Operation {
        let (program, change) = match &self.body {
            Body::Program(program) => (program.clone(), None),
            Body::Change(change) => (Bytes::new(), Some(change.encode())),
        };
        let replicas = self.replicas.unwrap_or(0).into();
        let wait = self.standing.map(|(since_ms, (node, number))| Wait {
            since_ms,
            node: uuid_bytes(node),
            number,
            ..Wait::default()
        });
        let DatingFields { after, until, timestamp, is_final } = self.dating.into();
        Operation::Transact(Transact {
            keys: keys.to_vec(),
            program,
            change,
            replicas,
            place: wait,
            after,
            until,
            timestamp,
            is_final,
        })
    }
}

/// Gives way to another leader, for longer the more often it has been faster.
async fn pause_after(overtaken: u32) {
    let longest = BACKOFF * 2_u32.pow(overtaken.min(BACKOFF_DOUBLINGS_MAX));
    tokio::time::sleep(longest.mul_f64(rand::random())).await;
}

/// The error of a transaction that may have taken place.
fn uncertain(why: impl Display) -> RequestError {
    RequestError::Uncertain(format!("{why}; the transaction may have taken place"))
}

/// The error of one that has not.
fn unavailable(why: &str) -> RequestError {
    RequestError::Unavailable { got: 0, need: 1, missing: why.to_owned() }
}

/// The list that serves a slot.
pub(super) fn preference_list(installed: &Installed, slot: u16) -> &[MemberIndex] {
    &installed.placement(slot_token(slot)).preference
}
