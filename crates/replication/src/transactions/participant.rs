//! The participant's side of two-phase commit across hash slots. The *home node*, which leads the home slot, coordinates (`home.rs`).
//!
//! An *attempt* is one try of the home node to commit a batch of transactions. For an attempt, this node locks and reads the slots
//! that it leads, and then *prepares* them: a quorum accepts each slot's writes as an *intent*, which takes effect only if the attempt
//! commits. Each intent names its attempt with a `CommitCondition`. The home node requests each *step*, such as `Lock` or `Prepare`.
//!
//! In a first attempt, this node answers `Lock` with its local copies, and *verifies* them with quorum reads while the reply travels.
//! It executes no further step unless they match, so no client sees a result that was computed from a stale copy.
//!
//! One task serves each attempt and owns its locks. The task exits when the outcome arrives, on the first failure, when the
//! stream that requested the locks closes, or when the home node is down. A timeout never decides an outcome: a leftover intent is
//! resolved by asking the home slot (`outcome.rs`).

use super::error::{BallotError, Blocked};
use super::leader::{Leader, Prepared};
use super::leaders::leader_while_disk_full;
use super::lock::{Age, SlotGuard};
use super::placement::SlotPlacement;
use super::run::ReadFrom;
use super::{Transactions, extra_timeout};
use crate::peers::Caller;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::{decode_error, decode_object, encode_object};
use crate::quorum::forward::to_failure;
use crate::replica::{FlushVersion, NodeId, Replica, ReplicaError};
use crate::timing::longest_transaction;
use annulus_proto::v1::attempt::{Lock, Outcome, Prepare, Step};
use annulus_proto::v1::attempt_reply::slot::{Found, Objects};
use annulus_proto::v1::{Attempt, AttemptReply, Failure, KeyObject, attempt_reply};
use annulus_store::{RequestError, read_set_too_large};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::token::slot;
use dynamo::transaction::{CommitCondition, Item, Items};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent attempts in which this node participates.
const ATTEMPTS_MAX: usize = 32_768;
/// Maximum number of slots of one attempt that wait for their replicas concurrently.
const CONCURRENT_SLOTS_MAX: usize = 512;
/// Interval at which an idle participant checks that the home node is up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a home node that is unfit may keep the slots locked between two steps.
const UNFIT_HOME_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the next step may have to wait for the verification of local copies, plus [`extra_timeout`]. The attempt's other slots are
/// blocked meanwhile.
const VERIFY_TIMEOUT: Duration = Duration::from_millis(200);
/// The value of `is_committed` with which the cache of outcomes records an abort.
const ABORTED: bool = false;

/// The attempts in which this node participates, by ID.
#[derive(Default)]
pub(super) struct Participants(Mutex<HashMap<u64, Inbox>>);

struct Inbox {
    /// Has capacity for two steps: the current one, and `End`. `End` carries the outcome, and may arrive at any time.
    requests: mpsc::Sender<Request>,
    /// Cancelled when the outcome arrives, or when the stream closes and may have lost the outcome. Interrupts the wait for a lock.
    ended: CancellationToken,
}

type Request = (Step, oneshot::Sender<AttemptReply>);

struct Participant<'a> {
    transactions: &'a Arc<Transactions>,
    /// The attempt's priority in wait-die deadlock prevention. An attempt retries instead of waiting for an older attempt that may
    /// still take more locks.
    age: Age,
    ended: CancellationToken,
    /// The deadline of the attempt, if it is long.
    long_until: Option<Instant>,
    slots: BTreeMap<u16, HeldSlot<'a>>,
    /// Spans the slots that the current step has read. A script may take a step for each of thousands of slots, so a step must not
    /// visit them all.
    slots_of_step: Range<u16>,
    /// Identifies this attempt in its intents. Set from the time that the intents are proposed until they are applied.
    condition: Option<CommitCondition>,
    /// Identifies the other attempts that have left intents in the slots. Their outcomes are unknown.
    in_doubt: Vec<CommitCondition>,
}

struct HeldSlot<'a> {
    guard: SlotGuard<'a>,
    placement: SlotPlacement,
    /// Whether the slot has been read. The first read starts or continues a Paxos ballot, and all later steps fail unless
    /// that ballot is still current.
    has_ballot: bool,
    unverified: Option<LocalCopies>,
    prepared: Option<Prepared>,
}

/// Objects that were sent to the home node without a quorum read.
struct LocalCopies {
    objects: BTreeMap<Bytes, Bytes>,
    /// From before they were read.
    flush_version: FlushVersion,
}

impl Transactions {
    /// Passes one step of an attempt to its participant task, which the first `Lock` step starts. Returns a channel for the reply.
    /// If there is no such task, the attempt holds no locks here, and the channel closes without a reply.
    pub(super) fn participate(
        self: &Arc<Self>,
        attempt: Attempt,
        caller: &Caller,
    ) -> oneshot::Receiver<AttemptReply> {
        let Attempt { id, now, step } = attempt;
        let (reply_tx, reply) = oneshot::channel();
        let Some(step) = step else { return reply };
        // Advance the hybrid logical clock past the home node's time.
        self.quorum.replica.clock.observe(Hlc(now));
        let mut participants = self.participants.0.lock();
        if let Step::Lock(lock) = &step
            && lock.is_first
            && participants.len() < ATTEMPTS_MAX
            && !caller.has_given_up()
        {
            let (requests, inbox) = mpsc::channel(2);
            let ended = caller.child_token();
            let age = Age { since_ms: lock.since_ms, home: u16::try_from(lock.home).unwrap_or_default() };
            tokio::spawn(self.clone().serve_attempt(id, lock.home_node, age, inbox, ended.clone()));
            participants.insert(id, Inbox { requests, ended });
        }
        if let Some(inbox) = participants.get(&id) {
            let is_end = matches!(step, Step::End(_));
            let _ = inbox.requests.try_send((step, reply_tx));
            // Cancel only now, so that the task finds the outcome when it wakes.
            if is_end {
                inbox.ended.cancel();
            }
        }
        reply
    }

    async fn serve_attempt(
        self: Arc<Self>,
        id: u64,
        home_node: NodeId,
        age: Age,
        mut requests: mpsc::Receiver<Request>,
        ended: CancellationToken,
    ) {
        // Delays the removal of tombstones while the attempt may hold older values of their keys.
        let grace_period_guard = self.quorum.replica.grace_period_guard();
        let mut participant = Participant {
            transactions: &self,
            age,
            ended,
            long_until: None,
            slots: BTreeMap::new(),
            slots_of_step: 0..0,
            condition: None,
            in_doubt: Vec::new(),
        };
        while let Some((step, reply_tx)) =
            self.next_request(&mut requests, home_node, &participant.ended, participant.long_until).await
        {
            let is_end = matches!(step, Step::End(_));
            let reply = participant.execute(step).await.unwrap_or_else(refusal_reply);
            let is_finished = is_end || reply.refusal.is_some();
            let _ = reply_tx.send(reply);
            if is_finished || !participant.verify_copies(&mut requests).await {
                break;
            }
        }
        self.participants.0.lock().remove(&id);
        let Participant { slots, condition, in_doubt, .. } = participant;
        // Consuming `slots` releases the locks, and ends the ballots of slots with intents.
        let slots_with_intents: Vec<u16> = slots.into_keys().filter(|_| condition.is_some()).collect();
        drop((grace_period_guard, requests));
        // Now that the locks are released, learn and cache the outcomes of the attempts whose intents blocked this attempt.
        for condition in in_doubt {
            let _ = Box::pin(self.learn_outcome(condition)).await;
        }
        // This attempt's leftover intents block reads of their keys. Resolve the intents now, ahead of periodic recovery.
        if !slots_with_intents.is_empty() {
            Box::pin(self.recover_slots(slots_with_intents)).await;
        }
    }

    /// Waits for the next request of an attempt. Returns `None` if the attempt's stream has closed, if the home node is down, if this
    /// node is shutting down, or after the request timeout. A long attempt may take until `long_until`.
    async fn next_request(
        &self,
        requests: &mut mpsc::Receiver<Request>,
        home_node: NodeId,
        ended: &CancellationToken,
        long_until: Option<Instant>,
    ) -> Option<Request> {
        let time_limit = long_until
            .map(|until| until - Instant::now())
            .unwrap_or_default()
            .max(self.quorum.limits.request_timeout);
        let peers = &self.quorum.peers;
        let home_node_down = async {
            let started = Instant::now();
            loop {
                sleep(CHECK_INTERVAL).await;
                // `peers.is_leaving()` means that this node is shutting down.
                let is_up = match peers.by_node_id(home_node) {
                    Some(peer) if peer.is_unfit() && started.elapsed() >= UNFIT_HOME_TIMEOUT => false,
                    Some(peer) => peer.check_reachable().await && !peers.is_leaving(),
                    None => home_node == self.quorum.ring.node_id(),
                };
                if !is_up {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            request = requests.recv() => request,
            () = ended.cancelled() => requests.try_recv().ok(),
            _ = timeout(time_limit, home_node_down) => None,
        }
    }
}

impl Participant<'_> {
    /// Executes one step. `Blocked::retry` names the slots for which the home node should try again, and `Blocked::failed` the slots
    /// whose transactions must fail.
    async fn execute(&mut self, step: Step) -> Result<AttemptReply, Blocked> {
        if !matches!(step, Step::Lock(_)) {
            // The attempt will take no more locks, so waiting for it can no longer cause a deadlock.
            self.slots.values().for_each(|held| held.guard.allow_younger_waiters());
        }
        match step {
            Step::Lock(lock) => return self.lock(lock).await,
            Step::Confirm(_) => self.confirm_ballots().await?,
            Step::Prepare(prepare) => self.prepare(prepare).await?,
            Step::End(outcome) => self.end(Outcome::try_from(outcome).unwrap_or_default()).await,
        }
        Ok(AttemptReply::default())
    }

    /// Locks the slots of some keys, and reads the keys.
    async fn lock(&mut self, lock: Lock) -> Result<AttemptReply, Blocked> {
        let Lock { keys, slot_bytes_max, accepts_local_copies, long_ms, .. } = lock;
        let transactions = self.transactions;
        let long_time =
            Duration::from_millis(long_ms.into()).min(longest_transaction(&transactions.quorum.limits));
        self.long_until = (long_ms > 0).then(|| Instant::now() + long_time);
        let mut reply = AttemptReply::default();
        let mut keys_by_slot: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
        keys.into_iter().for_each(|key| keys_by_slot.entry(slot(&key)).or_default().push(key));
        let to_lock: Vec<u16> =
            keys_by_slot.keys().copied().filter(|slot| !self.slots.contains_key(slot)).collect();
        // While a backup takes its snapshots, replicas refuse new intents, so this attempt could not be prepared.
        if transactions.quorum.replica.pauses.is_any_active() {
            return Err(Blocked::retry(keys_by_slot.into_keys()));
        }
        // Check all locks before taking any, so that an attempt that must retry does not delay other attempts.
        let held_by_older =
            to_lock.iter().copied().filter(|&slot| transactions.slot(slot).lock.is_held_by_older(self.age));
        if held_by_older.clone().next().is_some() {
            return Err(Blocked::retry(held_by_older));
        }
        for slot in to_lock {
            let placement = transactions.placement_if_serving(slot).ok().flatten();
            let placement = placement.ok_or_else(|| Blocked::retry([slot]))?;
            // While this node's disk is full, another replica leads the slot.
            if let Some(member) = leader_while_disk_full(&transactions.quorum, &placement.installed, slot) {
                reply.slots.push(slot_reply(slot, Found::RedirectTo(member.0.into())));
                continue;
            }
            let lock = transactions.time_lock_wait(transactions.slot(slot).lock.lock_for(self.age));
            let guard = self.ended.run_until_cancelled(lock).await;
            let guard = guard.flatten().ok_or_else(|| Blocked::retry([slot]))?;
            self.long_until.into_iter().for_each(|deadline| transactions.slot(slot).lock.hold_until(deadline));
            self.slots
                .insert(slot, HeldSlot { guard, placement, has_ballot: false, unverified: None, prepared: None });
        }
        reply.now = transactions.quorum.replica.clock.now().0;
        let bytes_max = usize::try_from(slot_bytes_max).unwrap_or(usize::MAX);
        let from = if accepts_local_copies { ReadFrom::LocalCopies } else { ReadFrom::Quorum };
        if let Some((first, last)) = keys_by_slot.keys().next().zip(keys_by_slot.keys().next_back()) {
            self.slots_of_step = *first..last + 1;
        }
        let mut reads = Vec::new();
        for (&slot, held) in self.slots.range_mut(self.slots_of_step.clone()) {
            reads.extend(
                keys_by_slot.remove(&slot).map(|keys| (slot, held.read(transactions, keys, bytes_max, from))),
            );
        }
        let read = for_all_slots(reads, &mut self.in_doubt).await?;
        reply.slots.extend(read.into_iter().map(|(slot, objects)| slot_reply(slot, objects)));
        Ok(reply)
    }

    /// Verifies the local copies that the last step has returned, if any. Returns whether the attempt may continue.
    async fn verify_copies(&mut self, requests: &mut mpsc::Receiver<Request>) -> bool {
        let transactions = self.transactions;
        let mut reads = Vec::new();
        for (&slot, held) in self.slots.range_mut(std::mem::take(&mut self.slots_of_step)) {
            reads.extend(held.unverified.take().map(|copies| (slot, held.verify(transactions, copies))));
        }
        let time_limit = VERIFY_TIMEOUT + extra_timeout(reads.len());
        let mut verified = pin!(for_all_slots(reads, &mut self.in_doubt));
        if let Ok(verified) = timeout(time_limit, &mut verified).await {
            return verified.is_ok();
        }
        // Refuse the next step now, but finish the reads, because cancelling them would end their ballots.
        requests.close();
        while requests.try_recv().is_ok() {}
        let _ = verified.await;
        false
    }

    /// Confirms with quorums that no other leader has taken over any of the locked slots.
    async fn confirm_ballots(&mut self) -> Result<(), Blocked> {
        let transactions = self.transactions;
        let confirms =
            self.slots.iter_mut().map(|(&slot, held)| (slot, held.confirm_ballot(transactions))).collect();
        for_all_slots(confirms, &mut self.in_doubt).await.map(drop)
    }

    /// Has a quorum accept an intent in each locked slot, even if the attempt only reads the slot.
    async fn prepare(&mut self, Prepare { condition, items, required_acks }: Prepare) -> Result<(), Blocked> {
        let mut by_slot: BTreeMap<u16, Items> = BTreeMap::new();
        for KeyObject { key, object } in items {
            // Copy the key: the leader retains the keys of its last proposal, and a slice would retain the whole request.
            by_slot.entry(slot(&key)).or_default().push(Item { key: Bytes::copy_from_slice(&key), object });
        }
        let are_all_locked = by_slot.keys().all(|slot| self.slots.contains_key(slot));
        let Some(condition) = CommitCondition::decode(condition).ok().filter(|_| are_all_locked) else {
            return Err(Blocked::retry(self.slots.keys().copied().chain(by_slot.into_keys())));
        };
        self.condition = Some(condition);
        let transactions = self.transactions;
        let required_acks = u8::try_from(required_acks).ok().filter(|&count| count > 0);
        let mut prepares = Vec::new();
        for (&slot, held) in &mut self.slots {
            let items = by_slot.remove(&slot).unwrap_or_default();
            prepares.push((slot, held.prepare(transactions, items, condition, required_acks)));
        }
        let Err(blocked) = for_all_slots(prepares, &mut self.in_doubt).await else { return Ok(()) };
        // Preparing has failed, and the attempt cannot commit without this participant. It is therefore safe to record an abort.
        transactions.outcomes.record(condition, ABORTED);
        Err(match blocked {
            // Nothing was written, and the next attempt may reach enough replicas.
            Blocked::Slots { slots, error: Some(RequestError::Unavailable { .. }) } => Blocked::retry(slots),
            blocked => blocked,
        })
    }

    async fn end(&mut self, outcome: Outcome) {
        let transactions = self.transactions;
        match (outcome, self.condition) {
            (Outcome::Committed, Some(_)) => {
                let commits =
                    self.slots.iter_mut().map(|(&slot, held)| (slot, held.commit(transactions))).collect();
                if for_all_slots(commits, &mut self.in_doubt).await.is_ok() {
                    self.condition = None;
                }
            }
            (Outcome::Aborted, Some(condition)) => transactions.outcomes.record(condition, ABORTED),
            (Outcome::Unknown, _) | (_, None) => {}
        }
    }
}

impl HeldSlot<'_> {
    /// Reads keys. If their stored size exceeds `bytes_max`, returns only that size.
    async fn read(
        &mut self,
        transactions: &Arc<Transactions>,
        keys: Vec<Bytes>,
        bytes_max: usize,
        from: ReadFrom,
    ) -> Result<Found, BallotError> {
        let placement = &self.placement;
        let leadership = &mut *self.guard.leadership;
        keys.iter().try_for_each(|key| transactions.quorum.limits.check_key(key))?;
        transactions.quorum.replica.data.prefetch(&keys).await;
        let mut leader = match std::mem::replace(&mut self.has_ballot, true) {
            false => Leader::begin(transactions, placement, leadership, /* ballot_to_fence */ None).await?,
            true => Leader::resume(transactions, placement, leadership)?,
        };
        // The home node needs the actor to compute this slot's writes.
        let actor = leader.actor();
        let bytes = transactions.stored_bytes(keys.iter())?;
        let found = if bytes > bytes_max {
            Found::WithheldBytes(bytes as u64)
        } else {
            let objects = if from == ReadFrom::LocalCopies && is_quorum_up(transactions, placement) {
                let copies = LocalCopies::read(&transactions.quorum.replica, keys).await?;
                self.unverified.insert(copies).objects.clone()
            } else {
                let objects = leader.read(keys.into_iter().collect()).await?;
                objects.into_iter().map(|(key, object)| (key, encode_object(&object))).collect()
            };
            let objects = objects.into_iter().map(|(key, object)| KeyObject { key, object });
            let actor_incarnation = actor.incarnation;
            let actor_birth = actor.birth;
            Found::Objects(Objects { objects: objects.collect(), actor_incarnation, actor_birth })
        };
        // Dropping a `Leader` would end its ballot.
        leader.keep_ballot();
        Ok(found)
    }

    /// Fails unless a quorum read returns the same objects as `copies`.
    async fn verify(&mut self, transactions: &Arc<Transactions>, copies: LocalCopies) -> Result<(), BallotError> {
        let mut leader = Leader::resume(transactions, &self.placement, &mut self.guard.leadership)?;
        let found = leader.read(copies.objects.keys().cloned().collect()).await?;
        leader.keep_ballot();
        // A flush hides objects without changing them, so the comparison below cannot detect it. The home node
        // checks for flushes too, but this node may have learned of one only from the quorum read, after that
        // check.
        let replica = &transactions.quorum.replica;
        let is_flushed = replica.flushes.has_flushed_since(copies.flush_version, None);
        let mut result = if is_flushed { Err(BallotError::Flushed) } else { Ok(()) };
        for (key, object) in found {
            let copy = copies.objects.get(&key).cloned().unwrap_or_default();
            if decode_object(copy).map_err(decode_error)? != object {
                result = Err(BallotError::CopiesDiffer);
                // Without read repair, a stale key that transactions only read would fail every first attempt.
                let token = self.placement.installed.view.token(&key);
                let epoch = self.placement.placement_epoch;
                let _ = replica.data.merge_under_callers_guard(token, &key, object.encode(), epoch).await;
            }
        }
        result
    }

    async fn confirm_ballot(&mut self, transactions: &Arc<Transactions>) -> Result<(), BallotError> {
        let mut leader = Leader::resume(transactions, &self.placement, &mut self.guard.leadership)?;
        leader.confirm_ballot().await?;
        leader.keep_ballot();
        Ok(())
    }

    async fn prepare(
        &mut self,
        transactions: &Arc<Transactions>,
        items: Items,
        condition: CommitCondition,
        required_acks: Option<u8>,
    ) -> Result<(), BallotError> {
        let leader = Leader::resume(transactions, &self.placement, &mut self.guard.leadership)?;
        // Zero means that the usual quorum is enough.
        let required_acks = leader.acks_above_quorum(required_acks).unwrap_or(0);
        self.prepared = Some(leader.prepare(items, condition, required_acks).await?);
        Ok(())
    }

    async fn commit(&mut self, transactions: &Arc<Transactions>) -> Result<(), BallotError> {
        let prepared = self.prepared.take().ok_or(BallotError::Preempted)?;
        Leader::commit(transactions, &self.placement, &mut self.guard.leadership, prepared).await
    }
}

impl LocalCopies {
    async fn read(replica: &Replica, keys: Vec<Bytes>) -> Result<Self, ReplicaError> {
        // A flush that is in progress would fail the verification.
        let flush_version = replica.flushes.wait_for_announced(keys.iter()).await;
        let objects =
            keys.into_iter().map(|key| replica.data.local_copy(&key).map(|copy| (key, copy.item.object)));
        Ok(Self { objects: objects.collect::<Result<_, _>>()?, flush_version })
    }
}

/// Whether a quorum read can be expected to succeed. If not, it is better to fail in `Lock`, before other slots have prepared.
fn is_quorum_up(transactions: &Transactions, placement: &SlotPlacement) -> bool {
    let (replicas, needed) = placement.lists().reading;
    let peers = &transactions.quorum.peers;
    replicas.iter().filter(|&&member| peers.is_up(&placement.installed, member)).count() >= needed
}

/// Runs one operation for each slot. All run to completion, because cancelling one would end its ballot. If an operation finds
/// another attempt's intent whose outcome is unknown, the intent's condition is added to `in_doubt`.
async fn for_all_slots<T, F: Future<Output = Result<T, BallotError>>>(
    operations: Vec<(u16, F)>,
    in_doubt: &mut Vec<CommitCondition>,
) -> Result<Vec<(u16, T)>, Blocked> {
    async fn with_slot<F: Future>((slot, operation): (u16, F)) -> (u16, F::Output) {
        // Many operations need not wait for anything. Thousands of them must not keep the node from sending heartbeats.
        consume_budget().await;
        (slot, operation.await)
    }
    let operations: Vec<_> = operations.into_iter().map(with_slot).collect();
    let results: Vec<_> = stream::iter(operations).buffer_unordered(CONCURRENT_SLOTS_MAX).collect().await;
    let mut done = Vec::new();
    let mut to_retry = Vec::new();
    let mut failed = Vec::new();
    let mut error = None;
    for (slot, result) in results {
        let failure = match result {
            Ok(result) => {
                done.push((slot, result));
                continue;
            }
            Err(BallotError::Failed(AttemptError::Request(error))) => Some(error),
            Err(BallotError::DiskFull { reason, .. }) => Some(RequestError::DiskFull(reason)),
            Err(BallotError::InDoubt(condition)) => {
                in_doubt.extend(Some(condition).filter(|condition| !in_doubt.contains(condition)));
                None
            }
            Err(_) => None,
        };
        if failure.is_some() { &mut failed } else { &mut to_retry }.push(slot);
        error = error.or(failure);
    }
    match error {
        Some(error) => Err(Blocked::failed(failed, error)),
        None if to_retry.is_empty() => Ok(done),
        None => Err(Blocked::retry(to_retry)),
    }
}

fn refusal_reply(blocked: Blocked) -> AttemptReply {
    let (slots, error) = match blocked {
        Blocked::Slots { slots, error } => (slots.into_iter().map(u32::from).collect(), error),
        Blocked::TooLarge => (Vec::new(), Some(read_set_too_large())),
        Blocked::NeedsOwnBatch => (Vec::new(), None),
    };
    let failure = error.map(|error| Failure { not_applied: true, ..to_failure(&error) });
    AttemptReply { refusal: Some(attempt_reply::Refusal { slots, failure }), ..AttemptReply::default() }
}

fn slot_reply(slot: u16, found: Found) -> attempt_reply::Slot {
    attempt_reply::Slot { slot: slot.into(), found: Some(found) }
}
