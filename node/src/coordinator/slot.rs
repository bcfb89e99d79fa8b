//! Transactions: atomic reads and writes of keys, on quorums of their replicas.
//!
//! Each hash slot has a leader, the first reachable replica in its preference list. Other nodes forward their transactions to it,
//! and the next replica takes over when it is down. Transactions wait in a [queue] and execute as a [batch]: sequentially in
//! memory, with all their writes decided together. The [leader] proposes the writes to the other replicas ([holders]), which
//! recover any batch that it leaves [undecided]. The protocol is `CASPaxos`: see `dynamo::transaction`.
//!
//! A batch that needs keys in other slots [locks](lock) those slots, and uses two-phase commit: its own slot is the [home] slot,
//! and the leader of each other slot is a [participant]. A leader that takes over during the commit asks the home slot for the
//! [outcome].
//!
//! Clients get their replies once a quorum has accepted the batch. They need not wait until the merged objects are durable,
//! because a replica syncs a batch to the slot's record before it accepts it (`replica/transaction.rs`).

mod batch;
mod copies;
mod holders;
mod home;
mod leader;
mod lock;
mod outcome;
mod participant;
mod queue;
mod read_only;
mod undecided;

pub(super) use undecided::CONCLUDED_AT_ONCE;
pub use undecided::recover_pending_transactions;

use super::attempt::AttemptError;
use super::forward::unreachable;
use super::timestamps::{DatingFields, Timestamps};
use super::{Consistency, Coordinator, NodeParts, RequestError};
use crate::fault_injection;
use crate::replica::{ReplicaError, Standing, slot_token};
use crate::ring_state::Installed;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Transact, Wait, request::Operation};
use annulus_redis::store::{HELD_BYTES_MAX, held_too_much};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::object::Change;
use dynamo::preference::MemberIndex;
use dynamo::ring::LEVEL_ATOMIC;
use dynamo::token::{SLOTS, slot};
use outcome::Outcomes;
use participant::Participants;
use prometheus_client::metrics::counter::Counter;
use queue::Slot;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum number of keys in a transaction.
const KEYS_MAX: usize = 100_000;
/// Time added to a transaction's request timeout for each other slot that it needs.
const TIME_PER_SLOT: Duration = Duration::from_millis(2);
/// Maximum initial backoff of a leader that another leader has preempted. It doubles with each further preemption.
const BACKOFF: Duration = Duration::from_millis(8);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// A transaction, in the form in which nodes forward it.
#[derive(Clone)]
pub(super) struct Transaction {
    pub(super) body: Body,
    /// Number of replicas that must store its writes. `None` means the default quorum for transactions.
    pub(super) replicas: Option<u8>,
    /// The constraints on its timestamp, if it executes a plain write.
    pub(super) dating: Dating,
    /// The client's position in the wait queue, if it was blocked (for example in `BLPOP`) and has been woken.
    pub(super) standing: Option<Standing>,
}

/// The operation that a transaction executes.
#[derive(Clone)]
pub(super) enum Body {
    /// Runs a program. The result is the program's reply.
    Program(Bytes),
    /// Applies a change to a single key. The result is the encoded outcome.
    Change(Box<Change>),
}

/// This node's leader state for all hash slots.
pub struct Slots {
    all: Vec<Slot>,
    participants: Participants,
    outcomes: Outcomes,
    pub(super) statistics: Statistics,
}

/// Counters for cross-slot batches.
#[derive(Default)]
pub(super) struct Statistics {
    /// Batches that this node has committed as the leader of their home slot.
    pub(super) commits: Counter,
    /// Attempts that were blocked by another slot.
    pub(super) retries: Counter,
    /// Intents that this node has resolved while taking over a slot.
    pub(super) resolved_intents: Counter,
}

impl Default for Slots {
    fn default() -> Self {
        Self {
            all: (0..SLOTS).map(|_| Slot::default()).collect(),
            participants: Participants::default(),
            outcomes: Outcomes::default(),
            statistics: Statistics::default(),
        }
    }
}

impl Coordinator {
    fn slot(&self, slot: u16) -> &Slot {
        &self.parts.slots.all[usize::from(slot)]
    }

    fn is_me(&self, member: MemberIndex) -> bool {
        self.parts.ring.look(|installed| installed.me == Some(member)).unwrap_or(false)
    }

    /// Returns the first replica of a slot that is up, or otherwise one that is about to reconnect.
    fn leader_of(&self, slot: u16) -> Result<MemberIndex, RequestError> {
        let installed = self.installed()?;
        let peer = |member: &MemberIndex| self.parts.peers.by_index(*member);
        let is_up = |member: &&MemberIndex| {
            installed.me == Some(**member) || peer(member).is_some_and(|peer| peer.is_up())
        };
        let is_expected = |member: &&MemberIndex| peer(member).is_some_and(|peer| peer.is_expected());
        let holders = preference_list(&installed, slot);
        let leader = holders.iter().find(is_up).or_else(|| holders.iter().find(is_expected));
        leader.copied().ok_or_else(|| unreachable(&installed, holders))
    }

    /// Executes a transaction on the leader of its home slot, which is the slot of the first key.
    pub(super) async fn run_transaction(
        &self,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, RequestError> {
        self.check_transaction(&keys)?;
        let limit = transaction.timeout_max(&self.parts);
        let attempts = self.retry_on_new_ring(|| self.try_transaction(&keys, &transaction, None));
        timeout(limit, attempts).await.unwrap_or_else(|_| Err(uncertain(RequestError::TimedOut(limit))))
    }

    /// Makes one attempt on the first reachable replica. `repeatable` is set if the transaction is a plain write, which is safe
    /// to resend.
    pub(super) async fn try_transaction(
        &self,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        let installed = self.installed()?;
        let leader = self.leader_of(slot(&keys[0]))?;
        if installed.me == Some(leader) {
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
        self.forward_transaction(&installed, leader, keys, transaction, repeatable).await
    }

    async fn forward_transaction(
        &self,
        installed: &Installed,
        leader: MemberIndex,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        let (request, limit) = (transaction.to_message(keys), transaction.timeout_max(&self.parts));
        let done = self.forward(installed, &[leader], &keys[0], &request, repeatable, limit).await?;
        // If the leader disconnected before the request was sent, retry with the next leader.
        done.map(|done| done.outcome).ok_or(AttemptError::Retry)
    }

    fn check_transaction(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        if keys.is_empty() || keys.len() > KEYS_MAX {
            return Err(RequestError::Invalid(format!("a transaction must have 1 to {KEYS_MAX} keys")));
        }
        keys.iter().try_for_each(|key| self.check_key(key))
    }

    /// Checks the keys of a transaction, and returns the size of those in its home slot.
    fn check_held(&self, home: u16, keys: &[Bytes]) -> Result<usize, RequestError> {
        self.check_transaction(keys)?;
        let bytes = self.stored_bytes(keys.iter().filter(|key| slot(key) == home))?;
        if bytes > HELD_BYTES_MAX { Err(held_too_much()) } else { Ok(bytes) }
    }

    /// Returns the total size of the local copies of some keys. It stops counting above [`HELD_BYTES_MAX`].
    fn stored_bytes<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) -> Result<usize, ReplicaError> {
        let mut bytes = 0;
        for key in keys {
            bytes += self.parts.replica.own_copy(key)?.item.object.len();
            if bytes > HELD_BYTES_MAX {
                break;
            }
        }
        Ok(bytes)
    }

    /// Returns the replica that leads a slot while the local disk is full, or `None` if this node leads. It is the next reachable
    /// replica, which has the batches that this node cannot accept.
    pub(super) fn stand_in(&self, installed: &Installed, slot: u16) -> Option<MemberIndex> {
        if self.parts.replica.committer().has_room() {
            return None;
        }
        // Consider only replicas after this one, so that forwarding cannot loop.
        let mut holders = preference_list(installed, slot).iter().copied();
        holders.find(|&member| installed.me == Some(member));
        holders.find(|&member| self.parts.peers.by_index(member).is_some_and(|peer| peer.is_up()))
    }

    /// Executes a transaction as the leader of its home slot, or has another replica [stand in](Coordinator::stand_in).
    pub(super) async fn transact_as_leader(
        &self,
        installed: &Installed,
        keys: Vec<Bytes>,
        transaction: Transaction,
    ) -> Result<Bytes, AttemptError> {
        if let Some(next) = self.stand_in(installed, slot(&keys[0])) {
            return self.forward_transaction(installed, next, &keys, &transaction, None).await;
        }
        self.transact_here(keys, transaction).await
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

    /// Returns the maximum time that any node waits for the result. The leader times out sooner, unless the transaction needs
    /// many slots.
    pub(super) fn timeout_max(&self, parts: &NodeParts) -> Duration {
        let is_atomic = parts.ring.look(|installed| installed.view.ring().level >= LEVEL_ATOMIC) == Some(true);
        let slots = if is_atomic && matches!(self.body, Body::Program(_)) { SLOTS.into() } else { 0 };
        parts.limits.request_timeout + time_for(slots)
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

/// Returns the time added to the request timeout of a transaction that needs this many other slots.
fn time_for(slots: usize) -> Duration {
    TIME_PER_SLOT * u32::try_from(slots).unwrap_or(SLOTS.into())
}

/// Backs off after another leader has preempted this one. The delay grows with the number of preemptions.
async fn pause_after(overtaken: u32) {
    let longest = BACKOFF * 2_u32.pow(overtaken.min(BACKOFF_DOUBLINGS_MAX));
    tokio::time::sleep(longest.mul_f64(rand::random())).await;
}

/// Returns the error for a transaction that may have committed.
fn uncertain(why: impl Display) -> RequestError {
    RequestError::Uncertain(format!("{why}; the transaction may have been committed"))
}

/// Returns the error for a transaction that has not committed.
fn unavailable(why: &str) -> RequestError {
    RequestError::Unavailable { got: 0, need: 1, missing: why.to_owned() }
}

/// Returns the preference list that currently serves a slot.
pub(super) fn preference_list(installed: &Installed, slot: u16) -> &[MemberIndex] {
    &installed.placement(slot_token(slot)).preference
}
