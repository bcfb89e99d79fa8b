//! What this node holds: objects of the partitions that list it, and hints for other members.
//!
//! Every change of an object goes through [`Replica::merge`] (another replica's state), [`Replica::coordinate`] (a
//! client's write, which gets a dot here) or [`Replica::answer`] (transactions). All check under the lock of the key that the
//! request's epoch is the partition's, then `objects` queues the change for the committer, which syncs it.
//!
//! A change can be read before it is durable, and is taken back if its commit fails. So code that must not build on such a change notes
//! [`Replica::failed_commits`] before it reads, and begins anew if that number has grown afterwards.

mod actors;
mod ahead;
mod changes;
mod checkpoint;
mod counters;
mod dating;
mod disk_space;
mod flushed;
mod forget;
#[cfg(test)]
mod fuzz;
mod grace_period;
mod hints;
mod kept;
mod leaves;
mod ledger;
mod lines;
mod notes;
mod objects;
mod pause;
mod prefetch;
mod read_leases;
mod recount;
mod storage_key;
mod transaction;
mod unreplicated;
mod update;

pub use ahead::SKEW_TOLERATED_MS;
pub use changes::{Changes, Names};
pub use counters::{Counters, Delta, NOTES_PAUSE_MS, SlotScan, Sum, Weight};
pub use dating::PROPOSAL_AGE_MAX_MS;
pub use grace_period::{GracePeriod, OperationGuard};
pub use hints::{HeldHint, HintPage, Hints};
pub use leaves::Leaves;
pub use lines::{Lines, Standing};
pub use objects::{Hashed, Objects, Overlay, Prefetch, RecordChange};
pub use pause::Pauses;
pub use read_leases::{Alone, Here, NodeId, READ_LEASE_TERM, ReadLeases};
pub use storage_key::{split_storage_key, storage_key, token_and_key};
pub(crate) use transaction::slot_token;
pub use unreplicated::UnreplicatedWrite;
pub use update::{Coordinated, Transactions};

use crate::config::Limits;
use crate::fault_injection;
use crate::ring_state::{Installed, RingState};
use crate::storage::{ActorIds, Change, Committer, Engine, EngineError, Reader, StorageError};
use actors::Actors;
use ahead::Ahead;
use annulus_redis::store::ObjectBounds;
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{CodecError, Object};
use dynamo::reconcile::leaf;
use dynamo::ring::{LEVEL_FIRST, LEVEL_NOTES};
use dynamo::token::{SLOTS, Token, slot_tokens};
use flushed::Flushed;
use ledger::Ledger;
use notes::RemovedNotes;
use parking_lot::Mutex;
use prefetch::MessageQueues;
use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use storage_key::with_storage_key;
use transaction::Records;
use unreplicated::Unreplicated;

/// Reads the wall clock: the time since 1970.
pub type WallClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// By how much the lifetime of a plain write exceeds the timeout of a request.
const WRITE_LIFETIME_MARGIN: Duration = Duration::from_secs(1);

/// Where nothing is known of the key, the place does not matter: the dot is of a new birth.
const ANYWHERE: Token = Token(0);

/// The replica store of a node.
pub struct Replica {
    objects: Objects,
    /// Hints for other members.
    pub hints: Hints,
    /// Clients that wait for something to take.
    pub lines: Lines,
    /// Keys that change.
    pub changes: Changes,
    /// Leases by which this node, or others, read keys without a quorum.
    pub read_leases: ReadLeases,
    /// Pauses of the transactions over several slots, for backups.
    pub pauses: Pauses,
    unreplicated: Unreplicated,
    records: Records,
    message_queues: MessageQueues,
    ring: Arc<RingState>,
    actors: Actors,
    counters: Arc<Counters>,
    flushed: Arc<Flushed>,
    leaves: Arc<Leaves>,
    grace_period: Arc<GracePeriod>,
    clock: Mutex<Clock>,
    ahead: Ahead,
    wall: WallClock,
    write_lifetime_ms: u64,
    siblings_max: usize,
    siblings_refused: AtomicU64,
    bounds: ObjectBounds,
    /// How long a read waits for a batch to be decided.
    undecided_max: Duration,
    notes_max: usize,
    removed_notes: RemovedNotes,
}

/// Why an object was not changed or read here.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The lists of the key are others in the ring that is here than the sender means. Nothing was done.
    #[error("the lists of the key's partition changed in a newer ring")]
    RingChanged,
    /// The sender means a ring that is not installed here yet. Nothing was done.
    #[error("the sender's ring is newer than this node's")]
    Behind,
    /// The key would have more siblings than allowed. Nothing was stored.
    #[error("the key has {siblings} concurrent values, the most allowed")]
    TooManySiblings {
        /// How many it has.
        siblings: usize,
    },
    /// A transaction that writes the key is under way, and it is not known here what became of it.
    #[error(
        "a transaction that writes the key is not decided; it will be when a majority of the holders can be reached"
    )]
    Undecided,
    /// The timestamp of the write is refused; one just after this would be accepted. Nothing was stored.
    #[error("the write is overdue")]
    Overdue(Hlc),
    /// Transactions have written the key, so another one has to write it. Nothing was stored.
    #[error("the key is written by transactions")]
    OfTransactions,
    /// The node holds as many bytes of hints as it may. Nothing was stored.
    #[error("{bytes} bytes of hints are held; the limit is {bytes_max}")]
    HintsFull {
        /// Held now.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// An object cannot be decoded. Nothing was stored.
    #[error("an object cannot be decoded: {0}")]
    Codec(#[from] CodecError),
    /// The engine cannot be read. Nothing was stored.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The write was refused or has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Parts that a replica store is put together from.
pub struct ReplicaParts {
    /// Where objects are kept.
    pub engine: Arc<dyn Engine>,
    /// The queue in front of it.
    pub committer: Committer,
    /// Pending objects; the committer's callback must clear them.
    pub overlays: Overlays,
    /// The installed ring.
    pub ring: Arc<RingState>,
    /// Where actors get their births.
    pub actor_ids: ActorIds,
    /// Wall clock.
    pub wall: WallClock,
}

/// Overlays of the keyspaces that change under locks.
#[derive(Clone)]
pub struct Overlays {
    /// Pending objects.
    pub data: Arc<Overlay>,
    /// Pending hints.
    pub hints: Arc<Overlay>,
    /// Pending records of transactions.
    pub slots: Arc<Overlay>,
}

impl Overlays {
    /// The committer's callback: a batch has been applied, or has failed.
    pub fn committed(&self, changes: &[Change], stored: bool) {
        // First the records of transactions: a slot is known to be undecided before what was decided there is gone from the data.
        for overlay in [&self.slots, &self.data, &self.hints] {
            overlay.committed(changes, stored);
        }
    }
}

impl Replica {
    /// Puts a replica store together and restores its counts from their checkpoint. Without one, it reads all objects.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn open(parts: ReplicaParts, limits: &Limits) -> Result<Self, EngineError> {
        let ReplicaParts { engine, committer, overlays, ring, actor_ids, wall } = parts;
        let reader = Reader::new(engine.clone(), limits.object_cache_bytes_max)?;
        let objects = |overlay| Objects::new(reader.clone(), committer.clone(), overlay);
        let hints = Hints::open(objects(overlays.hints), limits)?;
        let (flushed, now) = (Arc::new(Flushed::open(engine.as_ref())?), Hlc::from_wall(millis(wall())));
        let (counters, leaves) = checkpoint::restore(engine.as_ref(), committer.change_log(), &flushed, now)?;
        let mut clock = Clock::default();
        clock.pass(flushed.newest());
        let (counters, leaves) = (Arc::new(counters), Arc::new(leaves));
        recount::correct_after_failures(&overlays.data, &engine, &counters, &leaves);
        let ledger = Ledger { counters: counters.clone(), leaves: leaves.clone(), flushed: flushed.clone() };
        let incarnation = ring.incarnation().as_u64_pair().1;
        let replica = Self {
            actors: Actors::new(incarnation, actor_ids, committer.clone()),
            objects: objects(overlays.data).with_ledger(ledger),
            hints,
            lines: Lines::default(),
            changes: Changes::default(),
            read_leases: ReadLeases::default(),
            pauses: Pauses::default(),
            unreplicated: Unreplicated::default(),
            records: Records::open(objects(overlays.slots))?,
            message_queues: MessageQueues::default(),
            ring,
            counters,
            flushed,
            leaves,
            grace_period: Arc::default(),
            clock: Mutex::new(clock),
            ahead: Ahead::default(),
            wall,
            write_lifetime_ms: millis(limits.request_timeout + WRITE_LIFETIME_MARGIN),
            siblings_max: limits.siblings_max,
            siblings_refused: AtomicU64::new(0),
            bounds: ObjectBounds::of(limits),
            undecided_max: limits.replica_timeout,
            notes_max: limits.notes_max,
            removed_notes: RemovedNotes::default(),
        };
        replica.follow_level()?;
        Ok(replica)
    }

    /// Begins what all members know how to read. Returns whether that is new.
    fn follow_level(&self) -> Result<bool, EngineError> {
        if self.level() < LEVEL_NOTES {
            return Ok(false);
        }
        self.counters.limit_notes(self.notes_max);
        self.actors.grow(self.now_ms())
    }

    /// The engine. Its reads block: see [`Replica::reader`].
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        self.reader().engine()
    }

    /// The queue in front of the engine.
    #[must_use]
    pub fn committer(&self) -> &Committer {
        &self.objects.committer
    }

    /// Counts of what is here.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// A bit for each hash slot: whether there may be keys here that clients can read, as far as they were acknowledged by now.
    #[must_use]
    pub fn occupied_slots(&self) -> Bytes {
        let mut bits = vec![0_u8; usize::from(SLOTS) / 8];
        for slot in (0..SLOTS).filter(|&slot| self.counters.has_live(slot) || self.records.may_be_undecided(slot))
        {
            bits[usize::from(slot) / 8] |= 1 << (slot % 8);
        }
        bits.into()
    }

    /// Sums of what is here, for anti-entropy.
    #[must_use]
    pub fn leaves(&self) -> &Leaves {
        &self.leaves
    }

    /// Sum of the hashes of all that is here of a hash slot.
    #[must_use]
    pub fn slot_sum(&self, slot: u16) -> u64 {
        let (first, last) = slot_tokens(slot);
        self.leaves.sums(leaf(Token(first))..leaf(Token(last)) + 1).fold(0, u64::wrapping_add)
    }

    /// Whether that is the same at another node, and no batch is undecided here that it may not have.
    #[must_use]
    pub fn is_same(&self, slot: u16, sum: u64) -> bool {
        let is_undecided = self.records.may_be_undecided(slot) && !fault_injection::is("undecided-ignored");
        !is_undecided && self.slot_sum(slot) == sum
    }

    /// Writes refused because their keys had too many siblings, since the node started.
    #[must_use]
    pub fn siblings_refused(&self) -> u64 {
        self.siblings_refused.load(Relaxed)
    }

    /// Commits that have failed.
    #[must_use]
    pub fn failed_commits(&self) -> u64 {
        self.committer().failed_batches()
    }

    /// The same, once all that has failed is taken back. If more have failed after something was read, an answered transaction may be
    /// missing in it.
    pub async fn after_failures(&self) -> u64 {
        self.committer().after_failures().await
    }

    /// Marks an operation that copies objects as running, until the guard is dropped.
    #[must_use]
    pub fn begin_operation(&self) -> OperationGuard {
        self.grace_period.enter()
    }

    /// What is under way here.
    #[must_use]
    pub fn grace_period(&self) -> &GracePeriod {
        &self.grace_period
    }

    /// The wall clock.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        millis((self.wall)())
    }

    /// The object of a key, encoded, if the sender means the same lists: those in force
    /// [since](dynamo::ring::RingView::placement_epoch) that epoch. To be called once
    /// [no transaction writes it](Replica::wait_until_readable).
    ///
    /// # Errors
    /// [`ReplicaError::RingChanged`], [`ReplicaError::Behind`], or the engine's.
    pub fn read(&self, token: Token, key: &[u8], placement_epoch: u64) -> Result<Option<Bytes>, ReplicaError> {
        Ok(self.read_hashed(token, key, placement_epoch)?.map(|known| known.value))
    }

    /// The same with its hash.
    ///
    /// # Errors
    /// Those of [`Replica::read`].
    pub fn read_hashed(
        &self,
        token: Token,
        key: &[u8],
        placement_epoch: u64,
    ) -> Result<Option<Hashed>, ReplicaError> {
        self.admit(token, placement_epoch)?;
        Ok(with_storage_key(token, key, |key| self.objects.read(key))?)
    }

    /// The hash alone.
    ///
    /// # Errors
    /// Those of [`Replica::read`].
    pub fn read_hash(&self, token: Token, key: &[u8], placement_epoch: u64) -> Result<Option<u64>, ReplicaError> {
        self.admit(token, placement_epoch)?;
        Ok(with_storage_key(token, key, |key| self.objects.hash(key))?)
    }

    /// What is under a key in the engine or about to be, whether the ring lists this node for it or not.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn stored(&self, storage_key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        Ok(self.objects.read(storage_key)?.map(|known| known.value))
    }

    /// Returns when every change let in by the ring before is in the commit queue; see [`RingState::install`].
    pub fn fence_writers(&self) {
        match self.follow_level() {
            // Objects that have not been written of late may note much, too.
            Ok(true) => self.counters.look_everywhere(),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot reserve actor identifiers that grow"),
        }
        self.records.objects.overlay.pass_through();
        self.objects.overlay.pass_through();
    }

    /// What may be written.
    fn level(&self) -> u32 {
        self.ring.look(|installed| installed.view.ring().level).unwrap_or(LEVEL_FIRST)
    }

    fn admit(&self, token: Token, placement_epoch: u64) -> Result<(), ReplicaError> {
        self.ring.look(|installed| admit(installed, token, placement_epoch)).unwrap_or(Err(ReplicaError::Behind))
    }

    /// The clock as it is now, for what a transaction writes. It stands still while that reads, so that what it has read and what it makes of
    /// that are gone together should their database be flushed meanwhile.
    #[must_use]
    pub fn stopped_clock(&self) -> Clock {
        let mut clock = Clock::default();
        clock.pass(self.now());
        clock
    }

    /// The time by the clock that gives timestamps.
    #[must_use]
    pub fn now(&self) -> Hlc {
        let now_ms = self.now_ms();
        self.clock.lock().now(now_ms)
    }

    /// Takes note of another node's timestamp, so that those given here are later.
    pub fn observe(&self, timestamp: Hlc) {
        let wall = if fault_injection::is("clock-jump-accepted") { timestamp.millis() } else { self.now_ms() };
        self.clock.lock().observe(timestamp, wall);
        self.ahead.note(timestamp, wall);
    }

    fn observe_object(&self, object: &Object) {
        if let Some(newest) = object.max_timestamp() {
            self.observe(newest);
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether the sender means the lists of the ring in force, whichever ring is the newer.
fn admit(installed: &Installed, token: Token, placement_epoch: u64) -> Result<(), ReplicaError> {
    match placement_epoch.cmp(&installed.view.placement_epoch(token)) {
        Ordering::Greater => Err(ReplicaError::Behind),
        Ordering::Less if !fault_injection::is("stale-epoch-accepted") => Err(ReplicaError::RingChanged),
        Ordering::Less | Ordering::Equal => Ok(()),
    }
}
