//! Transactions: atomic reads and writes of keys, on quorums of their replicas. The protocol is `CASPaxos` (`dynamo::transaction`).
//!
//! Each hash slot has a leader, the first reachable replica in its preference list. Other nodes forward their transactions to the
//! leader. Transactions wait in a [queue] and execute as a [batch]: sequentially in memory, with all their writes decided together.
//! The [leader] proposes the writes to the other [replicas], which recover any batch that the leader leaves [undecided]. If
//! the leader fails, a forwarded transaction is resent to the next one, and executes [exactly once](exactly_once).
//!
//! A batch that needs keys in other slots [locks](lock) those slots, and uses two-phase commit: its own slot is the [home] slot,
//! and the leader of each other slot is a [participant]. A participant prepares its writes as an *intent*, which takes effect only
//! if the home slot commits. A leader that takes over during the commit asks the home slot for the [outcome].
//!
//! A transaction can be [withdrawn](withdrawal) until its writes are proposed. One that is *large*, or locks many slots, is *long*: it
//! gets more time, and so do the transactions that wait for its slots. A transaction may also [flush] databases.
//!
//! Clients get their replies once a quorum has accepted the batch. The batch is durable by then, even if its keys are not yet
//! updated on disk, because a replica syncs the batch with its Paxos state before it accepts (`replica/acceptor/`).

mod batch;
mod copies;
mod discovery;
mod error;
mod exactly_once;
mod flush;
mod handlers;
mod home;
mod leader;
mod leaders;
mod lock;
mod outcome;
mod participant;
mod placement;
mod programs;
mod queue;
mod replicas;
mod request;
mod round;
mod run;
mod sender;
mod undecided;
mod waiting_run;
mod withdrawal;

pub(crate) use discovery::RerunBudget;
pub use leaders::leader_while_disk_full;
pub use programs::Programs;
pub use undecided::recover_pending_transactions;

use crate::quorum::QuorumClient;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::decode_error;
use crate::quorum::timestamps::Timestamps;
use crate::replica::{QueuePosition, ReplicaError};
use crate::ring_state::InstalledRing;
use crate::timing::{TIME_PER_SLOT, longest_transaction};
use annulus_store::histogram::Histogram;
use annulus_store::{
    Consistency, OTHER_SLOTS_MAX, ProgramRunner, READ_SET_BYTES_MAX, RequestError, TRANSACTION_KEYS_MAX,
    WaitPosition, flush_lock, is_commit_record, read_set_bytes, read_set_too_large, too_many_keys,
};
use bytes::Bytes;
use dynamo::object::{Change, Outcome};
use dynamo::preference::MemberIndex;
use dynamo::timestamping::TimestampMode;
use dynamo::token::{SLOTS, slot};
use exactly_once::Delivery;
use leaders::{acting_leader_of, is_me, leader_of, may_fail_over, next_hop};
use outcome::Outcomes;
use participant::Participants;
use prometheus_client::metrics::counter::Counter;
use queue::Slot;
use request::extra_time;
use sender::Sender;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use withdrawal::Cancellations;

/// A leader that another leader has preempted waits for a random time of up to `BACKOFF * 2^preemptions`.
const BACKOFF: Duration = Duration::from_millis(8);
/// Number of preemptions after which the maximum backoff stops doubling.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// The `repeatable` argument for a transaction that must not be resent if its outcome is unknown.
const NOT_REPEATABLE: Option<&Timestamps> = None;

/// A transaction, in the form in which nodes forward it.
#[derive(Clone)]
pub(crate) struct Transaction {
    body: Body,
    /// Number of replicas that must store its writes. `None` means the default quorum for transactions.
    required_acks: Option<u8>,
    /// The constraints on its timestamp, if it executes a plain write.
    timestamp_mode: TimestampMode,
    /// The client's position in the wait queue, if it was blocked (for example in `BLPOP`) and has been woken.
    queue_position: Option<QueuePosition>,
    /// Set if the transaction is large: when its client sent it, in milliseconds since 1970.
    large_since_ms: Option<u64>,
    delivery: Delivery,
}

/// The operation that a transaction executes.
#[derive(Clone)]
enum Body {
    /// Runs a program. The result is the program's reply.
    Program(Bytes),
    /// Applies a read-modify-write, such as an increment, to a single key. The result is the encoded [`Outcome`].
    Change(Box<Change>),
}

/// Executes transactions: as their sender, as the leader of a hash slot, and as one of its replicas.
pub struct Transactions {
    quorum: Arc<QuorumClient>,
    /// Executes the programs of transactions.
    pub programs: Programs,
    /// Leader state for each hash slot.
    slots: Vec<Slot>,
    /// The forwarded transactions that their senders may cancel.
    cancellations: Cancellations,
    /// The state of this node as a participant in the two-phase commits of other slots.
    participants: Participants,
    /// A cache of whether recent cross-slot batches have committed.
    outcomes: Outcomes,
    /// The state of this node as a sender of transactions to other leaders.
    sender: Sender,
    started: Instant,
    statistics: Statistics,
}

/// Counters for transactions.
#[derive(Default)]
pub struct Statistics {
    /// Transactions that this node has resent because their outcome was unknown.
    pub resent: Counter,
    /// Cross-slot batches that this node has committed as the leader of their home slot.
    pub commits: Counter,
    /// Number of times that another slot has blocked the execution of a batch.
    pub retries: Counter,
    /// Intents that this node has resolved while taking over a slot.
    pub resolved_intents: Counter,
    /// Hash slots that this node has taken over from another leader.
    pub leader_changes: Counter,
    /// The times from forwarding a transaction to a leader until its reply.
    pub leader_waits: Arc<Histogram>,
    /// The waits of batches for a hash slot that another batch has locked.
    pub lock_waits: Histogram,
}

impl Transactions {
    pub(crate) fn new(quorum: Arc<QuorumClient>, programs: Arc<dyn ProgramRunner>) -> Self {
        let statistics = Statistics::default();
        Self {
            programs: Programs::new(programs, quorum.replica.reader().clone(), quorum.limits.request_timeout),
            slots: (0..SLOTS).map(|_| Slot::default()).collect(),
            cancellations: Cancellations::default(),
            participants: Participants::default(),
            outcomes: Outcomes::default(),
            sender: Sender::new(quorum.clone(), &statistics),
            started: Instant::now(),
            statistics,
            quorum,
        }
    }

    /// Applies a change to one key atomically.
    pub async fn change(
        self: &Arc<Self>,
        key: Bytes,
        change: Change,
        options: Consistency,
    ) -> Result<Outcome, RequestError> {
        let outcome = self.run_transaction(vec![key], Transaction::change(change, options)).await?;
        Outcome::decode(outcome).map_err(decode_error)
    }

    /// Runs a program as a transaction, and returns its reply.
    pub async fn transact(
        self: &Arc<Self>,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError> {
        // Client numbers are unique only within a node, so add this node's incarnation.
        let to_queue_position =
            |WaitPosition { since_ms, number: client }| (since_ms, (self.quorum.ring.incarnation(), client));
        let transaction = Transaction {
            queue_position: options.wait_position.map(to_queue_position),
            ..Transaction::program(program, options)
        };
        self.run_transaction(keys, transaction).await
    }

    /// Like [`Self::transact`], for an `EXEC`. `cancel` makes it fail with `Overloaded`, unless its writes have been proposed.
    ///
    /// If `large_since_ms` is set, the transaction is large. It gets more time, and the priority of one that has arrived at that time.
    pub async fn exec(
        self: &Arc<Self>,
        mut keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
        large_since_ms: Option<u64>,
        cancel: CancellationToken,
    ) -> Result<Bytes, RequestError> {
        // Above `OTHER_SLOTS_MAX`, a transaction cannot share a batch. Executing it here saves forwarding it and its reply.
        if large_since_ms.is_some()
            && keys.first() != Some(&flush_lock())
            && BTreeSet::from_iter(keys.iter().map(|key| slot(key))).len() > OTHER_SLOTS_MAX
        {
            let is_led_here =
                |key: &Bytes| leader_of(&self.quorum, slot(key)).is_ok_and(|leader| is_me(&self.quorum, leader));
            let home = keys.iter().position(is_led_here).unwrap_or(0);
            keys.swap(0, home);
        }
        let delivery = Delivery { cancel: Some(cancel), ..Delivery::default() };
        self.run_transaction(
            keys,
            Transaction { large_since_ms, delivery, ..Transaction::program(program, options) },
        )
        .await
    }

    /// Returns the counters for transactions.
    pub fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    /// Waits until this node runs no transaction on a slot, and delays further ones until the result is dropped.
    pub(crate) async fn lock_slot(&self, slot: u16) -> impl Send + '_ {
        self.time_lock_wait(self.slot(slot).lock.lock()).await
    }

    /// Acquires a lock, and records the wait if there is one.
    async fn time_lock_wait<T>(&self, lock: impl Future<Output = T>) -> T {
        let mut lock = pin!(lock);
        if let Poll::Ready(guard) = futures::poll!(&mut lock) {
            return guard;
        }
        let started = Instant::now();
        let guard = lock.await;
        self.statistics.lock_waits.record(started.elapsed());
        guard
    }

    fn slot(&self, slot: u16) -> &Slot {
        &self.slots[usize::from(slot)]
    }

    /// Executes a transaction on the leader of its home slot, which is the slot of the first key.
    pub(crate) async fn run_transaction(
        self: &Arc<Self>,
        keys: Vec<Bytes>,
        mut transaction: Transaction,
    ) -> Result<Bytes, RequestError> {
        self.check_transaction(&keys)?;
        // Only the leader knows how long the transaction and those ahead of it may take, so the leader usually times out sooner.
        let time_limit = longest_transaction(&self.quorum.limits);
        let deadline = Instant::now() + time_limit;
        transaction.delivery.deadline = Some(deadline);
        let wall = &self.quorum.replica.clock.wall;
        let corrections = wall.corrections();
        let retry_time = self.quorum.limits.request_timeout + extra_time(transaction.large_since_ms.is_some(), 0);
        let attempts =
            self.quorum.retry_within(retry_time, || self.try_transaction(&keys, &transaction, NOT_REPEATABLE));
        let reply =
            timeout_at(deadline, attempts).await.map_err(|_| uncertain(RequestError::TimedOut(time_limit)))??;
        if wall.was_wrong(corrections).await { Err(uncertain("this node's time was wrong")) } else { Ok(reply) }
    }

    /// Makes one attempt on the slot's leader. `repeatable` is set if the transaction executes a plain write, which is safe to
    /// resend. The `Timestamps` in it track which timestamp each attempt of the write may use.
    pub(crate) async fn try_transaction(
        self: &Arc<Self>,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        let installed = self.quorum.installed()?;
        let leader = acting_leader_of(&self.quorum, &installed, slot(&keys[0]))?;
        let result = self.try_on_leader(&installed, leader, keys, transaction, repeatable).await;
        if let Err(AttemptError::Request(error)) = &result
            // After a storage error, the outcome is unknown.
            && (repeatable.is_some() || !matches!(error, RequestError::Storage(_)))
            && Box::pin(may_fail_over(&self.quorum, leader, keys, error)).await
        {
            return Err(AttemptError::Retry);
        }
        result
    }

    async fn try_on_leader(
        self: &Arc<Self>,
        installed: &InstalledRing,
        leader: MemberIndex,
        keys: &[Bytes],
        transaction: &Transaction,
        repeatable: Option<&Timestamps>,
    ) -> Result<Bytes, AttemptError> {
        if installed.me == Some(leader) {
            let mut transaction = transaction.clone();
            if let Some(timestamps) = repeatable {
                transaction.timestamp_mode = timestamps.start_attempt(&self.quorum.replica);
            }
            let outcome = self.transact_locally(keys.to_vec(), transaction).await;
            if !matches!(outcome, Err(AttemptError::Request(RequestError::Uncertain(_)))) {
                // This attempt has definitely succeeded or failed, so record that it cannot take effect later.
                repeatable.inspect(|timestamps| timestamps.record_attempt_ended());
            }
            return outcome;
        }
        if repeatable.is_none() {
            let execute = |copy| self.transact_locally(keys.to_vec(), copy);
            return self.sender.forward_exactly_once(installed, leader, keys, transaction, execute).await;
        }
        self.sender.forward(installed, leader, keys, transaction, repeatable).await
    }

    pub(crate) fn check_transaction(&self, keys: &[Bytes]) -> Result<(), RequestError> {
        let is_too_many = keys.len() > TRANSACTION_KEYS_MAX
            && keys.iter().filter(|key| !is_commit_record(key)).count() > TRANSACTION_KEYS_MAX;
        if keys.is_empty() || is_too_many {
            return Err(too_many_keys());
        }
        keys.iter().try_for_each(|key| self.quorum.limits.check_key(key))
    }

    /// Checks the keys of a transaction, and returns the stored size of the values in its home slot, in bytes. Fails if that size
    /// exceeds [`READ_SET_BYTES_MAX`].
    fn check_home_size(&self, home: u16, keys: &[Bytes]) -> Result<usize, RequestError> {
        self.check_transaction(keys)?;
        let bytes = self.stored_bytes(keys.iter().filter(|key| slot(key) == home))?;
        if bytes > READ_SET_BYTES_MAX { Err(read_set_too_large()) } else { Ok(bytes) }
    }

    /// Returns the total size of the local copies of some keys. It stops counting above [`READ_SET_BYTES_MAX`].
    fn stored_bytes<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) -> Result<usize, ReplicaError> {
        let mut bytes = 0;
        for key in keys {
            bytes += read_set_bytes(&self.quorum.replica.data.local_copy(key)?.item.object);
            if bytes > READ_SET_BYTES_MAX {
                break;
            }
        }
        Ok(bytes)
    }

    /// Executes another node's transaction as the leader of its home slot, or forwards it to the [next hop](next_hop).
    async fn transact_as_leader(
        self: &Arc<Self>,
        installed: &InstalledRing,
        keys: Vec<Bytes>,
        transaction: Transaction,
        may_relay: bool,
    ) -> Result<Bytes, AttemptError> {
        if let Some(next) = next_hop(&self.quorum, installed, slot(&keys[0]), may_relay) {
            // The next leader sees only this node as the sender.
            if transaction.delivery.caller.has_given_up() {
                return Err(AttemptError::Retry);
            }
            return self.sender.forward(installed, next, &keys, &transaction, NOT_REPEATABLE).await;
        }
        self.transact_locally(keys, transaction).await
    }
}

impl Transaction {
    fn new(body: Body, required_acks: Option<u8>) -> Self {
        let timestamp_mode = TimestampMode::default();
        let delivery = Delivery::default();
        Self { body, required_acks, timestamp_mode, queue_position: None, large_since_ms: None, delivery }
    }

    pub(crate) fn program(program: Bytes, options: Consistency) -> Self {
        Self::new(Body::Program(program), options.write)
    }

    pub(crate) fn change(change: Change, options: Consistency) -> Self {
        Self::new(Body::Change(Box::new(change)), options.write)
    }
}

/// Returns the time added to the request timeout of a transaction that needs this many other slots.
pub(crate) fn extra_timeout(slots: usize) -> Duration {
    TIME_PER_SLOT * u32::from(u16::try_from(slots).unwrap_or(SLOTS).min(SLOTS))
}

/// Backs off after another leader has preempted this one. The delay grows with the number of preemptions.
async fn back_off(preemptions: u32) {
    let delay_max = BACKOFF * 2_u32.pow(preemptions.min(BACKOFF_DOUBLINGS_MAX));
    tokio::time::sleep(delay_max.mul_f64(rand::random())).await;
}

fn slot_is_busy() -> RequestError {
    RequestError::Overloaded("the hash slot is busy with other transactions")
}

/// Returns the error for a transaction that may have committed.
fn uncertain(reason: impl Display) -> RequestError {
    RequestError::Uncertain(format!("{reason}; the transaction may have been committed"))
}

/// Returns the error for a transaction that has not committed. Its message ends with `reason`.
fn unavailable(reason: &str) -> RequestError {
    RequestError::Unavailable { got: 0, need: 1, missing: reason.to_owned() }
}
