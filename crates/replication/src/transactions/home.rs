//! The home slot's side of a cross-slot transaction: the coordinator of a two-phase commit. `participant.rs` is the other side.
//!
//! The home slot's leader executes its queued transactions together, as a *batch*. An *attempt* is one try to execute and commit a
//! batch. The attempt locks each other slot on that slot's leader (a *participant*) when it first reads the slot. It then has each
//! slot prepare an *intent*: writes that are replicated, but take effect only if the attempt commits. Finally it sends the outcome
//! to the participants. Each step sends one request to each participant, for all slots that the participant leads.

use super::error::Blocked;
use super::leaders::{is_me, leader_of};
use super::lock::Age;
use super::request::{QueuedTransaction, extra_time, is_long};
use super::{Transactions, extra_timeout};
use crate::invariant::Invariant;
use crate::peers::{Caller, PeerError};
use crate::quorum::codec::{decode_error, decode_object};
use crate::quorum::forward::error_from_failure;
use annulus_proto::v1::attempt::{Confirm, Lock, Outcome, Prepare, Step};
use annulus_proto::v1::attempt_reply::slot::Found;
use annulus_proto::v1::{Attempt, AttemptReply, KeyObject, attempt_reply::Refusal, reply, request::Operation};
use annulus_store::{OTHER_SLOTS_MAX, READ_SET_BYTES_MAX, read_set_bytes};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object};
use dynamo::preference::MemberIndex;
use dynamo::token::slot;
use dynamo::transaction::{CommitCondition, Item};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long the first attempt waits for locks. The home slot is blocked meanwhile. The timeout doubles with each retry, and grows
/// with the number of slots by [`extra_timeout`].
const LOCK_TIMEOUT: Duration = Duration::from_millis(100);
const LOCK_TIMEOUT_DOUBLINGS_MAX: u32 = 5;
/// A peer request normally names a key and its placement epoch. The requests of an attempt span several slots, so they carry an empty
/// key and this epoch.
const NO_PLACEMENT_EPOCH: u64 = 0;
/// In a `Prepare` request, selects the usual quorum for transactions.
const DEFAULT_REQUIRED_ACKS: u8 = 0;

/// The locks that one attempt holds on other slots. Dropping it releases them.
pub(super) struct Locks<'a> {
    transactions: &'a Arc<Transactions>,
    id: u64,
    /// The batch's priority in wait-die deadlock prevention.
    age: Age,
    lock_timeout: Duration,
    /// Whether participants may reply with local copies that they have yet to verify. Results that are computed from these copies
    /// count only once [`Self::prepare`] or [`Self::confirm_ballots`] has succeeded.
    accepts_local_copies: bool,
    deadline: Instant,
    /// The number of other slots that earlier attempts have found a transaction of the batch to need.
    expected_slots: usize,
    is_large: bool,
    /// The presumed leader of each other slot that the attempt has needed so far.
    leaders: BTreeMap<u16, MemberIndex>,
    /// The nodes that have been sent a request, but not yet the outcome.
    participants: BTreeSet<MemberIndex>,
    /// The size of the objects that have been read from other slots. The caller resets it each time it executes the batch.
    pub(super) read_bytes: usize,
    /// The outcome that will be sent to the participants.
    pub(super) outcome: Outcome,
}

/// Keys in other slots, read under their locks.
#[derive(Default)]
pub(super) struct LockedReads {
    pub(super) objects: Vec<(Bytes, Object)>,
    /// For each slot, the actor under which its keys must be written. Each ballot has its own actor, and this is the actor of the
    /// slot's current ballot.
    pub(super) actors: Vec<(u16, Actor)>,
    /// The latest time on any participant's clock before the reads. The batch's writes need later timestamps, because other home
    /// slots may have written under the same actors. An actor's counter for a new key starts at the write's timestamp. With an older
    /// timestamp, the actor could repeat a counter that it used before the key was deleted and garbage-collected.
    pub(super) clock: Hlc,
}

impl<'a> Locks<'a> {
    /// Creates an attempt that has locked no other slot yet. The caller must hold the lock of the home slot.
    pub(super) fn new(transactions: &'a Arc<Transactions>, home: u16, requests: &[QueuedTransaction]) -> Self {
        let since_ms = requests.iter().map(|request| request.since_ms).min().unwrap_or_default();
        let retries = requests.iter().map(|request| request.retries).max().unwrap_or_default();
        let expected_slots = requests.iter().map(|request| request.other_slots.len()).max().unwrap_or_default();
        let locks = Self {
            transactions,
            id: rand::random(),
            age: Age { since_ms, home },
            lock_timeout: LOCK_TIMEOUT * (1 << retries.min(LOCK_TIMEOUT_DOUBLINGS_MAX)),
            // Among the keys of many slots, some copy is probably stale, and a retry would cost more than the round trip.
            accepts_local_copies: retries == 0 && expected_slots <= OTHER_SLOTS_MAX,
            deadline: requests.iter().map(|request| request.deadline).min().unwrap_or_else(Instant::now),
            expected_slots,
            is_large: requests.iter().any(|request| request.is_large),
            leaders: BTreeMap::new(),
            participants: BTreeSet::new(),
            read_bytes: 0,
            outcome: Outcome::Aborted,
        };
        locks.extend_timeouts();
        locks
    }

    /// Gives the attempt the time of a large transaction.
    pub(super) fn make_large(&mut self) {
        self.is_large = true;
        self.extend_timeouts();
    }

    /// If the attempt is long, extends the timeouts of the home slot's transactions.
    fn extend_timeouts(&self) {
        if let Some(deadline) = self.deadline_if_long() {
            self.transactions.slot(self.age.home).lock.hold_until(deadline);
        }
    }

    fn deadline_if_long(&self) -> Option<Instant> {
        is_long(self.is_large, self.len().max(self.expected_slots)).then(|| self.deadline())
    }

    pub(super) fn home(&self) -> u16 {
        self.age.home
    }

    /// Returns the time at which the attempt is aborted, unless it has prepared all slots. Each other slot adds
    /// time. A script discovers its slots again in each attempt, so the slots that earlier attempts have found add
    /// their time from the start of this attempt.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline + extra_time(self.is_large, self.len().max(self.expected_slots))
    }

    /// The number of slots that the attempt involves, not counting the home slot.
    pub(super) fn len(&self) -> usize {
        self.leaders.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leaders.is_empty()
    }

    /// Locks the slots of the keys, unless the attempt already holds those locks, and reads the keys.
    pub(super) async fn read(&mut self, keys: BTreeSet<Bytes>) -> Result<LockedReads, Blocked> {
        // A stale copy may have led a script to these keys, so only a retry can tell whether it really needs them.
        let may_be_misled = self.accepts_local_copies && !self.is_empty();
        self.lock_and_read(keys).await.map_err(|blocked| match blocked {
            Blocked::Slots { slots, .. } if may_be_misled => Blocked::retry(slots),
            Blocked::TooLarge if may_be_misled => Blocked::retry(self.leaders.keys().copied()),
            blocked => blocked,
        })
    }

    async fn lock_and_read(&mut self, keys: BTreeSet<Bytes>) -> Result<LockedReads, Blocked> {
        let mut keys_by_slot: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
        keys.into_iter().for_each(|key| keys_by_slot.entry(slot(&key)).or_default().push(key));
        for &slot in keys_by_slot.keys() {
            if !self.leaders.contains_key(&slot) {
                let leader =
                    leader_of(&self.transactions.quorum, slot).map_err(|error| Blocked::failed([slot], error))?;
                self.leaders.insert(slot, leader);
            }
        }
        // This attempt may now wait for other locks, so younger batches that hold locks must not wait for the home slot's lock.
        self.transactions.slot(self.age.home).lock.set_age(Some(self.age));
        self.extend_timeouts();
        let mut locked = LockedReads::default();
        let mut bytes_left = READ_SET_BYTES_MAX.saturating_sub(self.read_bytes);
        // To bound the memory for replies, each slot gets an equal share of `bytes_left`. If a slot's objects exceed the share,
        // its leader withholds them and reports only their size. The slot is then queried again with a larger share.
        let mut slot_bytes_max = bytes_left / keys_by_slot.len().max(1);
        while !keys_by_slot.is_empty() {
            let mut withheld_bytes = 0_usize;
            for reply in self.lock_all(&keys_by_slot, slot_bytes_max).await? {
                locked.clock = locked.clock.max(Hlc(reply.now));
                for found in reply.slots {
                    let slot = u16::try_from(found.slot).unwrap_or_default();
                    match found.found {
                        Some(Found::Objects(read)) => {
                            let bytes = read.objects.iter().map(|item| read_set_bytes(&item.object)).sum();
                            bytes_left = bytes_left.checked_sub(bytes).ok_or(Blocked::TooLarge)?;
                            let actor = Actor { incarnation: read.actor_incarnation, birth: read.actor_birth };
                            locked.add(slot, actor, read.objects)?;
                            keys_by_slot.remove(&slot);
                        }
                        Some(Found::WithheldBytes(bytes)) => {
                            withheld_bytes = withheld_bytes.saturating_add(bytes.try_into().unwrap_or(usize::MAX));
                        }
                        Some(Found::RedirectTo(member)) => {
                            self.leaders.insert(slot, MemberIndex(u16::try_from(member).unwrap_or_default()));
                        }
                        None => return Err(Blocked::retry([slot])),
                    }
                }
            }
            if withheld_bytes > bytes_left {
                return Err(Blocked::TooLarge);
            }
            slot_bytes_max = slot_bytes_max.max(withheld_bytes);
        }
        self.read_bytes = READ_SET_BYTES_MAX - bytes_left;
        Ok(locked)
    }

    async fn lock_all(
        &mut self,
        keys_by_slot: &BTreeMap<u16, Vec<Bytes>>,
        slot_bytes_max: usize,
    ) -> Result<Vec<AttemptReply>, Blocked> {
        let long_time = self.deadline_if_long().map_or(Duration::ZERO, |deadline| deadline - Instant::now());
        let mut requests: BTreeMap<MemberIndex, Lock> = BTreeMap::new();
        for (slot, keys) in keys_by_slot {
            let leader = self.leaders[slot];
            let request = requests.entry(leader).or_insert_with(|| Lock {
                is_first: self.participants.insert(leader),
                home_node: self.transactions.quorum.ring.node_id(),
                home: self.age.home.into(),
                since_ms: self.age.since_ms,
                keys: Vec::new(),
                slot_bytes_max: slot_bytes_max as u64,
                accepts_local_copies: self.accepts_local_copies,
                long_ms: long_time.as_millis().try_into().unwrap_or(u32::MAX),
            });
            request.keys.extend_from_slice(keys);
        }
        let timeout = self.lock_timeout + extra_timeout(self.len());
        let steps = requests.into_iter().map(|(leader, lock)| (leader, Step::Lock(lock))).collect();
        self.call_all(steps, self.deadline().min(Instant::now() + timeout)).await
    }

    /// Has the leader of each other slot confirm with a quorum that its ballot is still current. No other leader can then have written
    /// the slot since it was locked, so all reads reflect the same point in time.
    pub(super) async fn confirm_ballots(&mut self) -> Result<(), Blocked> {
        // This attempt requests no more locks, so any batch may wait for the home slot's lock.
        self.transactions.slot(self.age.home).lock.set_age(None);
        let steps = self.participants.iter().map(|&member| (member, Step::Confirm(Confirm {}))).collect();
        self.call_all(steps, self.deadline()).await.map(drop)
    }

    /// Has each other slot prepare an intent with its part of the writes in `items`. A slot that was only read prepares an empty
    /// intent. `condition` names the only ballot of the home slot in which the attempt can commit. If the attempt does not commit,
    /// the caller must abandon that ballot. Otherwise a later commit in the same ballot would make these intents take effect.
    pub(super) async fn prepare(
        &mut self,
        items: Vec<Item>,
        condition: CommitCondition,
        required_acks: Option<u8>,
    ) -> Result<(), Blocked> {
        // This attempt requests no more locks, so any batch may wait for the home slot's lock.
        self.transactions.slot(self.age.home).lock.set_age(None);
        let empty = Prepare {
            condition: condition.encode(),
            items: Vec::new(),
            required_acks: required_acks.unwrap_or(DEFAULT_REQUIRED_ACKS).into(),
        };
        let mut requests: BTreeMap<_, _> =
            self.participants.iter().map(|&member| (member, empty.clone())).collect();
        for Item { key, object } in items {
            let request = self.leaders.get(&slot(&key)).and_then(|leader| requests.get_mut(leader));
            Invariant::WrittenSlotsAreLocked.check(request.is_some());
            request.ok_or_else(|| Blocked::retry([slot(&key)]))?.items.push(KeyObject { key, object });
        }
        let steps = requests.into_iter().map(|(member, prepare)| (member, Step::Prepare(prepare))).collect();
        self.call_all(steps, self.deadline()).await.map(drop)
    }

    /// Ends the attempt, without waiting for the participants to apply their writes. Clients cannot miss those writes, because a read
    /// waits until the intent on its key is resolved.
    pub(super) fn finish(self) {
        if self.outcome == Outcome::Committed && !self.is_empty() {
            self.transactions.statistics.commits.inc();
        }
    }

    /// Sends each participant its request, and returns the replies, or the first refusal.
    async fn call_all(
        &self,
        steps: Vec<(MemberIndex, Step)>,
        deadline: Instant,
    ) -> Result<Vec<AttemptReply>, Blocked> {
        let mut unanswered: BTreeSet<MemberIndex> = steps.iter().map(|(member, _)| *member).collect();
        let call = |(member, step)| async move { (member, self.call(member, step).await) };
        let mut pending = steps.into_iter().map(call).collect::<FuturesUnordered<_>>();
        let mut replies = Vec::new();
        loop {
            match timeout_at(deadline, pending.next()).await {
                Ok(None) => return Ok(replies),
                Ok(Some((member, Some(AttemptReply { refusal: Some(refusal), .. })))) => {
                    return Err(Box::pin(self.refused_by(member, refusal)).await);
                }
                Ok(Some((member, Some(reply)))) => {
                    unanswered.remove(&member);
                    replies.push(reply);
                }
                Ok(Some((member, None))) => return Err(self.blocked_by(&BTreeSet::from([member]))),
                Err(_) => return Err(self.blocked_by(&unanswered)),
            }
        }
    }

    /// Converts a participant's refusal to the reason why the batch is blocked. The reason normally includes the
    /// participant's error. If another replica takes over the participant's slots, the batch retries instead.
    async fn refused_by(&self, member: MemberIndex, Refusal { slots, failure }: Refusal) -> Blocked {
        let slots: BTreeSet<u16> = slots.into_iter().filter_map(|slot| u16::try_from(slot).ok()).collect();
        let error = failure.map(error_from_failure);
        if let Some((error, &slot)) = error.as_ref().zip(slots.iter().find(|slot| self.leaders.contains_key(slot)))
            && self.transactions.quorum.may_fail_over(member, slot, error).await
        {
            return Blocked::retry(slots);
        }
        Blocked::Slots { slots, error }
    }

    fn blocked_by(&self, members: &BTreeSet<MemberIndex>) -> Blocked {
        Blocked::retry(self.leaders.iter().filter(|(_, leader)| members.contains(leader)).map(|(slot, _)| *slot))
    }

    /// Sends a request to a participant. Returns `None` if the node is down, is demoted, or has released the locks.
    /// This method never retries, because a repeated request could reacquire locks that were lost in between.
    async fn call(&self, member: MemberIndex, step: Step) -> Option<AttemptReply> {
        if is_me(&self.transactions.quorum, member) {
            return self.transactions.participate(self.build_request(step), &Caller::default()).await.ok();
        }
        let peer = self.transactions.quorum.peers.by_index(member)?;
        let request = peer.request_until_suspected(Operation::Attempt(self.build_request(step)));
        let reply = match self.leaders.iter().find(|(_, leader)| **leader == member) {
            Some((&slot, _)) => self.transactions.quorum.unless_demoted(member, slot, request).await?,
            None => request.await,
        };
        match reply {
            Ok(reply::Result::Attempt(reply)) => Some(reply),
            _ => None,
        }
    }

    /// Sends a request without waiting for the reply, and resends it once if the connection breaks.
    fn send(&self, member: MemberIndex, step: Step) {
        if is_me(&self.transactions.quorum, member) {
            return drop(self.transactions.participate(self.build_request(step), &Caller::default()));
        }
        let Some(peer) = self.transactions.quorum.peers.by_index(member) else { return };
        // This guard makes a shutdown of this node wait for the reply.
        let in_flight_guard = self.transactions.quorum.replica.grace_period_guard();
        let request = Operation::Attempt(self.build_request(step));
        let retry = request.clone();
        let same_peer = peer.clone();
        let _ = peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, request, move |response| {
            if matches!(response, Err(PeerError::Lost)) {
                let _ = same_peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, retry, move |_| drop(in_flight_guard));
            }
        });
    }

    fn build_request(&self, step: Step) -> Attempt {
        Attempt { id: self.id, now: self.transactions.quorum.replica.clock.now().0, step: Some(step) }
    }
}

impl Drop for Locks<'_> {
    fn drop(&mut self) {
        self.participants.iter().for_each(|&member| self.send(member, Step::End(self.outcome.into())));
    }
}

impl LockedReads {
    fn add(&mut self, slot: u16, actor: Actor, objects: Vec<KeyObject>) -> Result<(), Blocked> {
        self.actors.push((slot, actor));
        for KeyObject { key, object } in objects {
            let object = decode_object(object).map_err(|error| Blocked::failed([slot], decode_error(error)))?;
            self.objects.push((key, object));
        }
        Ok(())
    }
}
