//! Transactions: keys that are read and written atomically, at quorums of their replicas.
//!
//! Each hash slot has a leader, the first reachable replica of its preference list. Other nodes forward their transactions to it, and the next
//! replica takes over when it is down. Transactions wait in a [queue] and execute as a [batch]: one after the other in memory, with all their
//! writes decided together. The [leader] asks the other [holders] for that, and they recover what it leaves [undecided]. The protocol is
//! `CASPaxos`: see `dynamo::transaction`.
//!
//! A batch that needs keys of other slots [locks](lock) them, and commits in two phases: its own slot is the [home] slot, and the leader of
//! each other one is a [participant]. A leader that takes over meanwhile asks the home slot for the [outcome].
//!
//! Clients are answered once a quorum has accepted the batch. They do not wait until the merged objects are durable: a replica that accepts a
//! batch has synced it, in the record of the slot (`replica/transaction.rs`).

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

/// Maximum number of keys of a transaction.
const KEYS_MAX: usize = 100_000;
/// What each other slot adds to the request timeout of a transaction.
const TIME_PER_SLOT: Duration = Duration::from_millis(2);
/// The longest first pause of a leader that another one has overtaken. It doubles with each further time.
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

/// All hash slots, as this node leads them.
pub struct Slots {
    all: Vec<Slot>,
    participants: Participants,
    outcomes: Outcomes,
    pub(super) statistics: Statistics,
}

/// Counts of batches over several slots.
#[derive(Default)]
pub(super) struct Statistics {
    /// Batches that this node has committed for their home slots.
    pub(super) commits: Counter,
    /// Attempts that were blocked by another slot.
    pub(super) retries: Counter,
    /// Intents that this node has resolved while it took over.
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

    /// The first replica of a slot that is up, or else one that is about to reconnect.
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

    /// Executes a transaction at the leader of its home slot, that of the first key.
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

    /// One attempt, at the first holder that can be reached. `repeatable`: the transaction is a plain write, which may be sent
    /// again.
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
        // If it was lost before it was sent the request, another holder leads.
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

    /// The size of this node's copies of some keys. It stops counting above [`HELD_BYTES_MAX`].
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

    /// How long any node waits for the result. The leader times a transaction out sooner, unless it needs many slots.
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

/// How much longer than the request timeout a transaction may take that needs this many other slots.
fn time_for(slots: usize) -> Duration {
    TIME_PER_SLOT * u32::try_from(slots).unwrap_or(SLOTS.into())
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
