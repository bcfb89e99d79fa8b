//! This node's local data: the objects of its partitions, hints for other members, and the Paxos state of its hash slots.
//!
//! [`Replica`] only assembles the parts, and has the few operations that need several of them. Each module uses only those before it
//! in this list, which `tests/processes/architecture.rs` enforces:
//!
//! | module | contents |
//! |---|---|
//! | `time` | [`NodeClock`]: the wall clock and the hybrid logical clock |
//! | `observers` | blocked clients, client-side caches and the times of reads |
//! | `summary` | counters, anti-entropy checksums and the index of expiring keys |
//! | `leases` | read leases |
//! | `pause` | the pauses in which backups take snapshots |
//! | `flush` | [`Flushes`]: the times up to which `FLUSHDB` hides values |
//! | `timestamps` | [`Timestamper`]: the timestamp of each write |
//! | `table` | [`Table`]: atomic updates of one keyspace |
//! | `checkpoint` | restores the summaries at startup |
//! | `hints` | [`Hints`] for members that are down |
//! | `data` | [`ObjectStore`]: the objects |
//! | `acceptor` | [`Acceptor`]: the records of transactions |
//!
//! **Lock order:** slot lock, message queue, queue reservation, record shard, data shards in ascending order, and then any one of the
//! clock, the pauses, the recent prunings and the commit queue. The flush lock precedes the clock and the commit queue.
//!
//! **One commit** has a record, its objects, their index entries, and their entries in the summary log and the key log. The epoch is
//! checked, and the commit is queued, under the key's lock. Records are fenced and rolled back before objects.

mod acceptor;
mod checkpoint;
mod data;
mod error;
mod flush;
#[cfg(test)]
mod fuzz;
mod grace_period;
mod hints;
mod leases;
mod leftovers;
mod local_write;
pub mod maintenance;
mod observers;
mod pause;
mod read;
mod storage_key;
mod summary;
mod table;
mod time;
mod timestamps;

pub use acceptor::{Acceptor, check_records};
pub use data::{CoordinatedWrite, LocalRead, ObjectStore, OnTransactionalKey};
pub use error::{ReplicaError, durable};
pub(crate) use flush::Announcement;
pub use flush::{FlushVersion, Flushes};
pub use grace_period::{GracePeriod, OperationGuard};
pub use hints::{HintPage, Hints, StoredHint};
pub use leases::{HolderState, LeaseStatus, NodeId, ReadLeases, Unreplicated};
pub use local_write::LocalWrite;
pub use observers::{ChangeTracker, ChangedKeys, LastReads, Observers, QueuePosition, WaitQueueTable};
pub use pause::Pauses;
pub use read::ReadPermit;
pub(crate) use storage_key::token_and_key;
pub use storage_key::{slot_token, split_storage_key, storage_key};
pub use summary::{
    Counters, DatabaseCounters, Delta, Follower, IndexEntry, IndexState, Leaves, ObjectStats, PRUNE_INTERVAL_MS,
    Position, Section, SlotScan, Summary, Totals,
};
pub use table::{CacheLookups, Digest, HashedValue, Overlay, Prefetch, Table};
pub use time::NodeClock;
pub use timestamps::Timestamper;

use crate::clock::SystemClock;
use crate::ring_state::RingState;
use crate::storage::{ActorIds, Committer, Engine, EngineError, Mutation, Pacer, Reader};
use crate::timing::Lifetimes;
use annulus_store::config::Limits;
use annulus_store::database::Database;
use bytes::Bytes;
use checkpoint::Restored;
use data::Foundation;
use dynamo::anti_entropy::leaf;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::token::{SLOTS, Token, slot_tokens};
use flush::stored_flush_times;
use std::sync::Arc;
use storage_key::temporary_key;
use time::millis;

/// The replica store of a node.
pub struct Replica {
    /// How long writes, timestamps and receipts live.
    pub(crate) lifetimes: Lifetimes,
    /// The node's time.
    pub clock: Arc<NodeClock>,
    /// What must learn of reads and changes.
    pub observers: Arc<Observers>,
    /// What is derived from the objects.
    pub summary: Summary,
    /// The read leases that this node holds or has granted. They allow reads without a quorum.
    pub read_leases: ReadLeases,
    /// Writes that this node has stored as their coordinator, but that may not have reached a quorum yet.
    pub(crate) unreplicated: Unreplicated,
    /// The pauses of cross-slot transactions that backups request while they take snapshots.
    pub pauses: Arc<Pauses>,
    /// The time of each database's last `FLUSHDB` or `FLUSHALL`.
    pub flushes: Arc<Flushes>,
    /// Decides the timestamps of writes.
    pub timestamper: Arc<Timestamper>,
    /// Hints for other members.
    pub hints: Hints,
    /// The objects.
    pub data: Arc<ObjectStore>,
    /// The records of transactions.
    pub acceptor: Acceptor,
    /// Tracks the in-flight operations for which garbage collection must wait.
    pub grace_period: Arc<GracePeriod>,
    /// Slows down background work while clients wait.
    pub(crate) pacer: Pacer,
    pub(crate) ring: Arc<RingState>,
    reader: Reader,
    committer: Committer,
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
        let ReplicaParts { engine, committer, overlays, ring, wall } = parts;
        let reader = Reader::new(engine.clone(), limits.object_cache_bytes_max)?;
        let table = |overlay| Table::new(reader.clone(), committer.clone(), overlay);
        let hints = Hints::open(table(overlays.hints), limits)?;
        let flush_times = stored_flush_times(engine.as_ref())?;
        let now = Hlc::from_wall(millis(wall()));
        let Restored { counters, leaves, cleared_until } = checkpoint::restore(
            engine.as_ref(),
            committer.summary_log(),
            &flush_times,
            limits.obsolete_entries_max,
        )?;
        overlays.index.load(engine.as_ref())?;
        let summary = Summary { counters: Arc::new(counters), leaves: Arc::new(leaves), index: overlays.index };
        let lifetimes = Lifetimes::of(limits);
        let clock = Arc::new(NodeClock::new(wall, ring.clone(), lifetimes.future_timestamp));
        let observers = Arc::new(Observers::new(limits));
        let flushes = Arc::new(Flushes::new(
            &flush_times,
            clock.clone(),
            summary.counters.clone(),
            observers.clone(),
            reader.clone(),
            committer.clone(),
        ));
        flushes.resume(cleared_until.as_deref(), now);
        let timestamper = Arc::new(Timestamper::new(limits, lifetimes.write, clock.clone(), flushes.clone()));
        let actor_ids = ActorIds::open(engine.clone(), clock.now_ms())?;
        let foundation =
            Foundation { ring, clock, observers, summary, pauses: Arc::default(), flushes, timestamper };
        let data = Arc::new(ObjectStore::new(table(overlays.data), actor_ids, limits, &foundation));
        let acceptor = Acceptor::open(table(overlays.slots), limits, &foundation, data.clone())?;
        committer.key_log().load(engine.as_ref())?;
        let Foundation { ring, clock, observers, summary, pauses, flushes, timestamper } = foundation;
        let replica = Self {
            lifetimes,
            clock,
            observers,
            summary,
            read_leases: ReadLeases::default(),
            unreplicated: Unreplicated::default(),
            pauses,
            flushes,
            timestamper,
            hints,
            data,
            acceptor,
            grace_period: Arc::default(),
            pacer: Pacer::default(),
            ring,
            reader,
            committer,
        };
        replica.configure_key_log();
        Ok(replica)
    }

    /// Returns the `Reader`, which runs disk reads on background threads.
    #[must_use]
    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Returns the storage engine. Its reads block the calling thread: see [`Replica::reader`].
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        self.reader().engine()
    }

    /// Returns the engine's commit queue.
    #[must_use]
    pub fn committer(&self) -> &Committer {
        &self.committer
    }

    /// Returns a bitmap of the hash slots that may have live keys on this node. It accounts for all writes that the node has
    /// acknowledged so far. If `database` is set, only its keys count.
    #[must_use]
    pub fn occupied_slots(&self, database: Option<Database>) -> Bytes {
        let mut bits = vec![0_u8; usize::from(SLOTS) / 8];
        for slot in (0..SLOTS)
            .filter(|&slot| self.summary.counters.has_live(slot, database) || self.acceptor.may_be_undecided(slot))
        {
            bits[usize::from(slot) / 8] |= 1 << (slot % 8);
        }
        bits.into()
    }

    /// Returns the checksum of a hash slot: the sum of the hashes of its local objects.
    #[must_use]
    pub fn slot_checksum(&self, slot: u16) -> u64 {
        let (first, last) = slot_tokens(slot);
        self.summary.leaves.checksums(leaf(Token(first))..leaf(Token(last)) + 1).fold(0, u64::wrapping_add)
    }

    /// Returns whether a hash slot's checksum equals `other_checksum`, which another node has reported. Returns `false` if the slot is
    /// undecided here, because the other node might lack the undecided transactions.
    #[must_use]
    pub(crate) fn is_slot_in_sync(&self, slot: u16, other_checksum: u64) -> bool {
        !self.acceptor.may_be_undecided(slot) && self.slot_checksum(slot) == other_checksum
    }

    /// Registers an in-flight operation that copies objects. Garbage collection of tombstones waits until the guard is dropped,
    /// because the operation may have read an older value. This wait is the *grace period*.
    #[must_use]
    pub fn grace_period_guard(&self) -> OperationGuard {
        self.grace_period.enter()
    }

    /// Whether a transaction has written or claimed a key, or may be about to.
    #[must_use]
    pub(crate) fn is_claimed(&self, token: Token, key: &[u8]) -> bool {
        let is_stored = || {
            self.data
                .object(&temporary_key(token, key))
                .ok()
                .flatten()
                .is_some_and(|object| object.is_transactional())
        };
        // A batch moves from the record to the data, so check them in that order.
        self.acceptor.is_written_by_undecided(token, key) || is_stored()
    }

    /// Returns the key's highest timestamp if it may have been ahead of the wall clock when it arrived. A write that started after that
    /// value was acknowledged may still have a lower timestamp, so its coordinator must repeat it.
    ///
    /// `placement_epoch` is the version of the key's preference lists at the sender. Returns `None` if it differs from this node's.
    #[must_use]
    pub fn future_timestamp(&self, token: Token, key: &[u8], placement_epoch: u64) -> Option<Hlc> {
        let was_ahead = self.clock.future_filter()?;
        let object =
            Object::decode(self.data.local_read().object(token, key, placement_epoch).ok()?.value).ok()?;
        object.max_timestamp().filter(|&newest| was_ahead(newest))
    }

    /// Called by [`RingState::install`] for a new ring. Blocks until every change that was
    /// admitted under the previous ring is in the commit queue.
    pub fn fence_writers(&self) {
        self.configure_key_log();
        self.acceptor.wait_for_writers();
    }

    fn configure_key_log(&self) {
        let log = self.committer().key_log();
        self.ring.with_current(|installed| log.apply_ring(installed.view.ring(), self.ring.incarnation()));
    }
}
