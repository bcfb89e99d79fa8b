//! This node's local data: the objects of its partitions, and hints for other members.
//!
//! Every write of an object goes through [`Replica::merge`] (another replica's state), [`Replica::coordinate`] (a client's write) or
//! [`Replica::handle_message`] (transactions). Under the key's lock, each method checks that the sender and this node agree on the
//! partition's placement epoch. The resulting *change* to the stored object is then queued for the *committer*, which syncs it to
//! disk.

mod actors;
mod changes;
mod checkpoint;
mod counters;
mod counters_codec;
mod database_counters;
mod disk_space;
mod flushed;
mod future_timestamps;
#[cfg(test)]
mod fuzz;
mod grace_period;
mod hints;
mod hold;
mod index;
mod key_log;
mod last_reads;
mod leaves;
mod ledger;
mod objects;
mod patches;
mod pause;
mod prefetch;
mod pruning;
mod read;
mod read_leases;
mod recount;
mod removal;
mod rewind;
mod storage_key;
mod stored_replies;
mod timestamps;
mod transaction;
mod unreplicated;
mod update;
mod wait_queues;

pub use changes::{ChangeTracker, ChangedKeys};
pub use counters::{Counters, Delta, ObjectStats, PRUNE_INTERVAL_MS, SlotScan, Totals};
pub use database_counters::DatabaseCounters;
pub(crate) use future_timestamps::SKEW_TOLERANCE_MS;
pub use grace_period::{GracePeriod, OperationGuard};
pub use hints::{HintPage, Hints, StoredHint};
pub use index::{Follower, IndexEntry, IndexState, Position, Section};
pub use last_reads::LastReads;
pub use leaves::Leaves;
pub use objects::{Digest, HashedValue, Objects, Overlay, Prefetch};
pub use pause::Pauses;
pub use read::{LocalRead, ReadPermit, RollbackMark};
pub use read_leases::{HolderState, LeaseStatus, NodeId, READ_LEASE_TERM, ReadLeases};
pub(crate) use storage_key::token_and_key;
pub use storage_key::{split_storage_key, storage_key};
pub(crate) use timestamps::PROPOSAL_AGE_MAX_MS;
pub use transaction::slot_token;
pub use unreplicated::UnreplicatedWrite;
pub(crate) use update::Origin;
pub use update::{CoordinatedWrite, OnTransactionalKey};
pub use wait_queues::{QueuePosition, WaitQueueTable};

use crate::clock::{SystemClock, WallClock};
use crate::fault_injection;
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::{ActorIds, Committer, Engine, EngineError, Mutation, Pacer, Reader, StorageError};
use actors::Actors;
use annulus_store::ObjectBounds;
use annulus_store::config::Limits;
use annulus_store::database::Database;
use annulus_store::watchers::Watchers;
use bytes::Bytes;
use dynamo::anti_entropy::leaf;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{CodecError, Object};
use dynamo::ring::{DATA_LEVEL_1, DATA_LEVEL_4};
use dynamo::token::{SLOTS, Token, slot_tokens};
use flushed::FlushTimes;
use future_timestamps::FutureTimestamps;
use ledger::Ledger;
use parking_lot::Mutex;
use prefetch::MessageQueues;
use pruning::RecentlyPruned;
use rewind::Rewinds;
use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use transaction::Records;
use unreplicated::Unreplicated;

/// Added to the request timeout to give a plain write's *lifetime*. A write whose timestamp is older than that is rejected.
const WRITE_LIFETIME_MARGIN: Duration = Duration::from_secs(1);

/// The replica store of a node.
pub struct Replica {
    objects: Objects,
    /// Hints for other members.
    pub hints: Hints,
    /// The state of the index of expiring and deleted keys.
    pub index: Arc<IndexState>,
    /// When each key was last read, if the eviction policy needs that.
    pub last_reads: LastReads,
    /// Wait queues of blocked clients.
    pub wait_queues: WaitQueueTable,
    /// Recently changed keys, for the invalidation of client-side caches.
    pub change_tracker: ChangeTracker,
    /// The keys that this node's clients watch.
    pub watchers: Arc<Watchers>,
    /// The read leases that this node holds or has granted. They allow reads without a quorum.
    pub read_leases: ReadLeases,
    /// The pauses of cross-slot transactions that backups request while they take snapshots.
    pub pauses: Pauses,
    /// Slows down background work while clients wait.
    pub(crate) pacer: Pacer,
    /// Writes that this node has stored as their coordinator, but that may not have reached a quorum yet.
    unreplicated: Unreplicated,
    /// The CASPaxos acceptor state of each hash slot. A slot is *undecided* while this node does not know the outcome of the
    /// transactions that it has accepted.
    records: Records,
    /// Keeps each hash slot's Paxos messages in order while they wait for the disk.
    message_queues: MessageQueues,
    ring: Arc<RingState>,
    /// Chooses the actor for each write.
    actors: Actors,
    /// The numbers of local keys and bytes.
    counters: Arc<Counters>,
    /// The time of each database's last `FLUSHDB` or `FLUSHALL`.
    flushed: Arc<FlushTimes>,
    /// The anti-entropy checksums, one for each *leaf*: a small range of tokens.
    leaves: Arc<Leaves>,
    grace_period: Arc<GracePeriod>,
    clock: Mutex<Clock>,
    /// Received timestamps that were ahead of this node's wall clock.
    future_timestamps: FutureTimestamps,
    /// The wall clock.
    pub wall: WallClock,
    rewinds: Rewinds,
    write_lifetime_ms: u64,
    siblings_max: usize,
    siblings_refused: AtomicU64,
    /// The size limits of an object.
    bounds: ObjectBounds,
    /// How long a read waits for an undecided transaction.
    undecided_timeout: Duration,
    /// Number of obsolete version vector entries above which an object is pruned.
    obsolete_entries_max: usize,
    recently_pruned: RecentlyPruned,
}

/// An error from reading or writing a local object.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The sender's ring is stale: the key's preference lists have changed in this node's ring. Nothing was done.
    #[error("the replicas of the key's partition changed in a newer ring")]
    RingChanged,
    /// The sender's ring is newer than this node's. Nothing was done.
    #[error("the sender's ring is newer than this node's")]
    RingBehind,
    /// The write would exceed the key's sibling limit. Nothing was stored.
    #[error("the key has {siblings} concurrent values, which is the limit")]
    TooManySiblings {
        /// The current number of siblings.
        siblings: usize,
    },
    /// The write has a context, and the key holds a collection. Nothing was stored.
    #[error("the key holds a collection")]
    WrongType,
    /// A transaction that writes the key is in flight, and this node does not know its outcome.
    #[error("a transaction that writes the key is undecided until a majority of the replicas is reachable")]
    Undecided,
    /// The write's timestamp was rejected. The field is a lower bound: a timestamp just after it would be accepted. Nothing was
    /// stored.
    #[error("the write's timestamp is too old")]
    TimestampRejected(Hlc),
    /// A transaction has written the key, so this write must be executed as a transaction too. Nothing was stored.
    #[error("the key is written by transactions")]
    TransactionalKey,
    /// The node has reached its size limit for hints. Nothing was stored.
    #[error("{bytes} bytes of hints are held; the limit is {bytes_max}")]
    HintsFull {
        /// The current size of all hints.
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
    /// Local storage rejected the write, or failed to commit it.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The components of a replica store.
pub struct ReplicaParts {
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The engine's commit queue.
    pub committer: Committer,
    /// The pending writes. The committer's callback must call `Overlays::committed` to clear them.
    pub overlays: Overlays,
    /// The installed ring.
    pub ring: Arc<RingState>,
    /// The allocator for new actor IDs.
    pub actor_ids: ActorIds,
    /// The system clock.
    pub wall: SystemClock,
}

/// An overlay holds a keyspace's *pending* writes, which are readable but not committed yet. Each keyspace that is updated under
/// per-key locks has one.
#[derive(Clone)]
pub struct Overlays {
    /// Pending objects.
    pub data: Arc<Overlay>,
    /// Pending hints.
    pub hints: Arc<Overlay>,
    /// Pending transaction records.
    pub slots: Arc<Overlay>,
    /// The index has no overlay, because only its committed entries are read. Its readers learn here of new entries.
    pub index: Arc<IndexState>,
}

impl Overlays {
    /// The committer's callback. Removes `changes` from the pending writes after their commit has succeeded or failed.
    pub fn committed(&self, changes: &[Mutation], is_committed: bool) {
        // Handle `slots` first, because rolling back a transaction record marks its slot as undecided again. Reads must see that
        // mark before the transactions' writes disappear from `data`.
        for overlay in [&self.slots, &self.data, &self.hints] {
            overlay.committed(changes, is_committed);
        }
        self.index.committed(changes, is_committed);
    }
}

impl Replica {
    /// Assembles a replica store and restores its counters and anti-entropy checksums from the checkpoint on disk. Without a
    /// checkpoint, it scans all objects.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn open(parts: ReplicaParts, limits: &Limits) -> Result<Self, EngineError> {
        let ReplicaParts { engine, committer, overlays, ring, actor_ids, wall } = parts;
        let reader = Reader::new(engine.clone(), limits.object_cache_bytes_max)?;
        let objects = |overlay| Objects::new(reader.clone(), committer.clone(), overlay);
        let hints = Hints::open(objects(overlays.hints), limits)?;
        let (flushed, now) = (Arc::new(FlushTimes::open(engine.as_ref())?), Hlc::from_wall(millis(wall())));
        let (counters, leaves) = checkpoint::restore(engine.as_ref(), committer.summary_log(), &flushed, now)?;
        overlays.index.load(engine.as_ref())?;
        let mut clock = Clock::default();
        clock.advance_to(flushed.newest());
        let (counters, leaves) = (Arc::new(counters), Arc::new(leaves));
        recount::recount_on_rollback(&overlays.data, &engine, &counters, &leaves);
        // The ledger updates the counters and the checksums on every change of an object.
        let ledger = Ledger { counters: counters.clone(), leaves: leaves.clone(), flushed: flushed.clone() };
        // Actors contain the low 64 bits of the incarnation.
        let incarnation = ring.incarnation().as_u64_pair().1;
        let replica = Self {
            actors: Actors::new(incarnation, actor_ids, committer.clone()),
            objects: objects(overlays.data).with_ledger(ledger),
            hints,
            index: overlays.index,
            last_reads: LastReads::new(limits.object_cache_bytes_max / 4),
            wait_queues: WaitQueueTable::default(),
            change_tracker: ChangeTracker::default(),
            watchers: Arc::default(),
            read_leases: ReadLeases::default(),
            pauses: Pauses::default(),
            pacer: Pacer::default(),
            unreplicated: Unreplicated::default(),
            records: Records::open(objects(overlays.slots))?,
            message_queues: MessageQueues::default(),
            ring,
            counters,
            flushed,
            leaves,
            grace_period: Arc::default(),
            clock: Mutex::new(clock),
            future_timestamps: FutureTimestamps::default(),
            wall: WallClock::new(wall),
            rewinds: Rewinds::default(),
            write_lifetime_ms: millis(limits.request_timeout + WRITE_LIFETIME_MARGIN),
            siblings_max: limits.siblings_max,
            siblings_refused: AtomicU64::new(0),
            bounds: ObjectBounds::of(limits),
            undecided_timeout: limits.replica_timeout,
            obsolete_entries_max: limits.obsolete_entries_max,
            recently_pruned: RecentlyPruned::default(),
        };
        replica.apply_data_level()?;
        committer.key_log().load(engine.as_ref())?;
        replica.configure_key_log();
        Ok(replica)
    }

    /// Enables version vector pruning and monotonic actor IDs once the ring's data level allows them. Returns whether this call
    /// enabled them.
    fn apply_data_level(&self) -> Result<bool, EngineError> {
        if self.data_level() < DATA_LEVEL_4 {
            return Ok(false);
        }
        self.counters.set_obsolete_entries_max(self.obsolete_entries_max);
        self.actors.enable_monotonic(self.now_ms())
    }

    /// Returns the storage engine. Its reads block the calling thread: see [`Replica::reader`].
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        self.reader().engine()
    }

    /// Returns the engine's commit queue.
    #[must_use]
    pub fn committer(&self) -> &Committer {
        &self.objects.committer
    }

    /// Returns the counters of local keys and bytes.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns a bitmap of the hash slots that may have live keys on this node. It accounts for all writes that the node has
    /// acknowledged so far. If `database` is set, only its keys count.
    #[must_use]
    pub fn occupied_slots(&self, database: Option<Database>) -> Bytes {
        let mut bits = vec![0_u8; usize::from(SLOTS) / 8];
        for slot in (0..SLOTS)
            .filter(|&slot| self.counters.has_live(slot, database) || self.records.may_be_undecided(slot))
        {
            bits[usize::from(slot) / 8] |= 1 << (slot % 8);
        }
        bits.into()
    }

    /// Returns the anti-entropy checksums of the local objects.
    #[must_use]
    pub fn leaves(&self) -> &Leaves {
        &self.leaves
    }

    /// Returns the checksum of a hash slot: the sum of the hashes of its local objects.
    #[must_use]
    pub fn slot_checksum(&self, slot: u16) -> u64 {
        let (first, last) = slot_tokens(slot);
        self.leaves.checksums(leaf(Token(first))..leaf(Token(last)) + 1).fold(0, u64::wrapping_add)
    }

    /// Returns whether a hash slot's checksum equals `other_checksum`, which another node has reported. Returns `false` if the slot is
    /// undecided here, because the other node might lack the undecided transactions.
    #[must_use]
    pub(crate) fn is_slot_in_sync(&self, slot: u16, other_checksum: u64) -> bool {
        let is_undecided =
            self.records.may_be_undecided(slot) && !fault_injection::is_enabled("lease-ignores-undecided-batch");
        !is_undecided && self.slot_checksum(slot) == other_checksum
    }

    /// Returns the number of writes rejected for too many siblings since the node started.
    #[must_use]
    pub fn siblings_refused(&self) -> u64 {
        self.siblings_refused.load(Relaxed)
    }

    /// Registers an in-flight operation that copies objects. Garbage collection of tombstones waits until the guard is dropped,
    /// because the operation may have read an older value. This wait is the *grace period*.
    #[must_use]
    pub fn grace_period_guard(&self) -> OperationGuard {
        self.grace_period.enter()
    }

    /// Returns the tracker of in-flight operations.
    #[must_use]
    pub fn grace_period(&self) -> &GracePeriod {
        &self.grace_period
    }

    /// Returns the wall-clock time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        millis(self.wall.now())
    }

    /// Returns the newest object under a storage key (the token followed by the key), including a pending write. Does not check
    /// whether this node is a replica of the key.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn stored(&self, storage_key: &Bytes) -> Result<Option<Bytes>, EngineError> {
        Ok(self.objects.read(storage_key)?.map(|hashed| hashed.value))
    }

    /// Called by [`RingState::install`] for a new ring. Applies the ring's data level, and blocks until every change that was
    /// admitted under the previous ring is in the commit queue.
    pub fn fence_writers(&self) {
        self.configure_key_log();
        match self.apply_data_level() {
            // Pruning has just been enabled. Scan all objects, because those that are not written again may need pruning too.
            Ok(true) => self.counters.schedule_full_scan(),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot reserve monotonic actor identifiers"),
        }
        self.wait_for_writers();
    }

    /// Blocks until every change that is being admitted is in the commit queue.
    pub(crate) fn wait_for_writers(&self) {
        self.records.objects.overlay.fence();
        self.objects.overlay.fence();
    }

    /// Returns the ring's data level, which determines the formats that may be written.
    fn data_level(&self) -> u32 {
        self.ring.with_current(|installed| installed.view.ring().level).unwrap_or(DATA_LEVEL_1)
    }

    /// Admits a request if its placement epoch for the token equals this node's.
    fn admit(&self, token: Token, placement_epoch: u64) -> Result<(), ReplicaError> {
        self.ring
            .with_current(|installed| admit(installed, token, placement_epoch))
            .unwrap_or(Err(ReplicaError::RingBehind))
    }

    /// Returns a copy of the clock that does not advance with real time. A transaction takes the copy before it reads, and uses it
    /// to timestamp its writes. If a concurrent `FLUSHDB` hides the values that the transaction has read, it therefore hides the
    /// transaction's writes too.
    #[must_use]
    pub fn stopped_clock(&self) -> Clock {
        let mut clock = Clock::default();
        clock.advance_to(self.now());
        clock
    }

    /// Returns the current time of the hybrid logical clock.
    #[must_use]
    pub fn now(&self) -> Hlc {
        let now_ms = self.now_ms();
        self.clock.lock().now(now_ms)
    }

    /// Advances the hybrid logical clock past another node's timestamp, so that later local timestamps are higher.
    pub fn observe(&self, timestamp: Hlc) {
        let wall_ms =
            if fault_injection::is_enabled("clock-jump-accepted") { timestamp.millis() } else { self.now_ms() };
        self.clock.lock().observe(timestamp, wall_ms);
        self.future_timestamps.record(timestamp, wall_ms);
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

/// Checks that the sender's placement epoch for the token equals this node's. The rings themselves may have different epochs.
fn admit(installed: &InstalledRing, token: Token, placement_epoch: u64) -> Result<(), ReplicaError> {
    match placement_epoch.cmp(&installed.view.placement_epoch(token)) {
        Ordering::Greater => Err(ReplicaError::RingBehind),
        Ordering::Less if !fault_injection::is_enabled("stale-epoch-accepted") => Err(ReplicaError::RingChanged),
        Ordering::Less | Ordering::Equal => Ok(()),
    }
}
