//! Snapshots of all of this node's data, from which a backup reads a consistent state.
//!
//! A backup sends three steps to each node: `Pause`, `Take` and `Confirm` (see `annulus_backup`). During the brief *pause*, the
//! node rejects new *intents*, the prepared writes of cross-slot transactions, so that no such transaction is captured halfway.
//! `Take` may also start a *hold* (`replica/acceptor/hold.rs`), which delays the acknowledgements of later writes until `Confirm`, at most briefly.
//! Later, the backup sends `Renew` to keep its snapshot, or `Release` to drop it.

use super::handlers::ring_for_request;
use crate::peers::read_error_status;
use crate::replica::{Replica, storage_key};
use crate::ring_state::{InstalledRing, RingState};
use crate::storage::{EngineError, Keyspace, RangeSnapshot, ScanRange};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{SnapshotReply, SnapshotRequest, snapshot_request::Step};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot_tokens};
use dynamo::transaction::Item;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// Maximum number of snapshots for backups. A new one evicts the least recently used.
const SNAPSHOTS_MAX: usize = 3;
/// How long an unused snapshot is retained, so that a backup can resume.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long the archiver's snapshot is retained while it is unused, or while the disk is nearly full.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of whether a snapshot must be dropped.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
// A snapshot keeps overwritten data on disk, so it is dropped if the free space is below both of the following limits. Free space
// excludes `disk_reserve_bytes`.
/// The relative limit: the disk's size divided by this number.
const FREE_SPACE_DIVISOR: u64 = 10;
/// The absolute limit.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// A point-in-time view of this node's data.
pub(super) struct Snapshot {
    pub(super) data: Box<dyn RangeSnapshot>,
    /// The timestamp of the last `FLUSHDB` of each database, as of the snapshot. Values up to that timestamp count as deleted.
    pub(super) flushed_until: Vec<u64>,
    /// The ring that was installed when the snapshot was taken, or a later ring.
    pub(super) installed: Arc<InstalledRing>,
    /// The key log lists every change in the snapshot before this position.
    pub(super) log_end: u64,
}

/// The snapshots that this node retains for backups.
pub struct Snapshots {
    pub(super) ring: Arc<RingState>,
    pub(super) replica: Arc<Replica>,
    disk_reserve_bytes: u64,
    retained: Mutex<BTreeMap<u64, Retained>>,
}

struct Retained {
    snapshot: Arc<Snapshot>,
    /// Whether the snapshot is confirmed to have been taken during an uninterrupted pause. Only then may it be read.
    is_confirmed: bool,
    is_for_archive: bool,
    taken_at: Instant,
    used_at: Instant,
}

/// A snapshot of the engine, with the writes that were captured during its hold.
struct Completed {
    stored: Box<dyn RangeSnapshot>,
    /// By storage key.
    captured: BTreeMap<Bytes, Object>,
}

impl Snapshot {
    /// Takes a snapshot of an inclusive range of hash slots. It includes every write that this node has acknowledged so far. It
    /// includes the writes of a transaction to one slot either completely or not at all.
    pub(super) async fn take(
        ring: &RingState,
        replica: &Replica,
        (first, last): (u16, u16),
        deadline: Instant,
    ) -> Result<Self, Status> {
        replica.acceptor.wait_until_stored(first..=last, deadline).await?;
        Self::of_engine(ring, replica, (first, last))
    }

    fn of_engine(ring: &RingState, replica: &Replica, (first, last): (u16, u16)) -> Result<Self, Status> {
        let range = ScanRange::tokens(slot_tokens(first).0, slot_tokens(last).1);
        let data = replica.engine().snapshot(Keyspace::Data, &range).map_err(read_error_status)?;
        let installed = ring.load().ok_or_else(|| Status::unavailable("this node has no ring"))?;
        Ok(Self {
            data,
            flushed_until: replica.flushes.times(),
            installed,
            log_end: replica.committer().key_log().positions().end,
        })
    }

    /// Adds the writes that were captured during the hold. The key log lists them before `log_end`.
    fn add(&mut self, items: Vec<Item>, log_end: u64) -> Result<(), Status> {
        let mut captured = BTreeMap::new();
        for Item { key, object } in items {
            let object = Object::decode(object).map_err(|error| Status::data_loss(error.to_string()))?;
            let entry = captured.entry(storage_key(self.installed.view.token(&key), &key));
            entry.and_modify(|earlier: &mut Object| *earlier = earlier.merge(&object)).or_insert(object);
        }
        let stored = std::mem::replace(&mut self.data, Box::new(BTreeMap::new()));
        self.data = Box::new(Completed { stored, captured });
        self.log_end = log_end;
        Ok(())
    }
}

impl RangeSnapshot for Completed {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(match (self.stored.get(key)?, self.captured.get(key)) {
            (Some(stored), Some(captured)) => Some(merge(stored, captured)),
            (stored, captured) => stored.or_else(|| captured.map(Object::encode)),
        })
    }

    fn visit(
        &self,
        after: Option<&Bytes>,
        visitor: &mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + '_),
    ) -> Result<(), EngineError> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut captured = self.captured.range::<Bytes, _>(range).peekable();
        let mut flow = ControlFlow::Continue(());
        let mut visit_up_to = |key: &[u8], stored: &[u8]| {
            while let Some((earlier, object)) = captured.next_if(|(next, _)| next[..] < *key) {
                visitor(earlier, &object.encode())?;
            }
            match captured.next_if(|(next, _)| next[..] == *key) {
                Some((_, object)) => visitor(key, &merge(Bytes::copy_from_slice(stored), object)),
                None => visitor(key, stored),
            }
        };
        self.stored.visit(after, &mut |key, stored| {
            flow = visit_up_to(key, stored);
            flow
        })?;
        if flow.is_continue() {
            let _ = captured.try_for_each(|(key, object)| visitor(key, &object.encode()));
        }
        Ok(())
    }
}

/// Returns a corrupt object unchanged, so that its reader reports it.
fn merge(stored: Bytes, captured: &Object) -> Bytes {
    Object::decode(stored.clone()).map_or(stored, |stored| stored.merge(captured).encode())
}

impl Snapshots {
    /// Creates an empty set of snapshots.
    #[must_use]
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, disk_reserve_bytes: u64) -> Arc<Self> {
        Arc::new(Self { ring, replica, disk_reserve_bytes, retained: Mutex::default() })
    }

    /// Executes one step of the protocol.
    ///
    /// # Errors
    /// Fails with `ABORTED` if the pause has ended or the ring has changed, `UNAVAILABLE` if a transaction is not decided within
    /// the pause, `RESOURCE_EXHAUSTED` if the disk is nearly full, and `NOT_FOUND` if the snapshot is not retained.
    pub async fn handle(self: &Arc<Self>, request: &SnapshotRequest) -> Result<SnapshotReply, Status> {
        let arrived = Instant::now();
        let mut held_until = None;
        // Check that the request is addressed to this node, and wait for the ring with the request's epoch.
        let installed =
            ring_for_request(&self.ring, &request.cluster, &request.incarnation, request.epoch).await?;
        let id = request.id;
        let pauses = &self.replica.pauses;
        match request.step() {
            Step::Pause | Step::PauseForArchive | Step::Take | Step::TakeForArchive | Step::Confirm
                if installed.view.epoch() != request.epoch =>
            {
                pauses.end(id);
                return Err(Status::aborted("the ring has changed"));
            }
            Step::Pause if self.is_disk_nearly_full() => {
                return Err(Status::resource_exhausted("the disk is too full to retain a snapshot"));
            }
            Step::Pause | Step::PauseForArchive => self.pause(id).await?,
            Step::Take | Step::TakeForArchive => held_until = self.take(request).await?,
            Step::Confirm => self.confirm(id).await?,
            // `get` marks the snapshot as used, which postpones its expiry.
            Step::Renew => drop(self.get(id)?),
            Step::Release => {
                pauses.end(id);
                self.retained.lock().remove(&id);
            }
            Step::Unspecified => return Err(Status::invalid_argument("unknown snapshot step")),
        }
        let held = held_until.map_or(Duration::ZERO, |until| until - arrived);
        let flushed_until = self.retained.lock().get(&id).map(|retained| retained.snapshot.flushed_until.clone());
        Ok(SnapshotReply {
            held_us: held.as_micros().try_into().unwrap_or(0),
            hint_targets: self.replica.hints.targets().into_iter().map(uuid_bytes).collect(),
            now_ms: self.replica.clock.now_ms(),
            flushed_until: flushed_until.unwrap_or_default(),
            ..annulus_proto::previous::snapshot_reply()
        })
    }

    /// Returns a confirmed snapshot, and marks it as used.
    pub(super) fn get(&self, id: u64) -> Result<Arc<Snapshot>, Status> {
        let mut snapshots = self.retained.lock();
        let retained = snapshots.get_mut(&id).filter(|retained| retained.is_confirmed);
        let retained = retained.ok_or_else(|| Status::not_found("this node does not have the snapshot"))?;
        retained.used_at = Instant::now();
        Ok(retained.snapshot.clone())
    }

    /// Makes this node reject new intents, and waits until the intents that it has already accepted are decided.
    async fn pause(&self, id: u64) -> Result<(), Status> {
        let deadline = self.replica.pauses.start(id);
        // Wait for writes that are being admitted right now, because one of them may be an intent.
        self.replica.acceptor.wait_for_writers();
        // An intent counts as stored only once its transaction is decided.
        self.replica.acceptor.wait_until_stored(0..=SLOTS - 1, deadline).await?;
        self.replica.pauses.set_snapshot_due(id, true);
        Ok(())
    }

    /// Takes the snapshot. Returns when its hold expires, if it has one.
    async fn take(self: &Arc<Self>, request: &SnapshotRequest) -> Result<Option<Instant>, Status> {
        let id = request.id;
        let is_for_archive = request.step() == Step::TakeForArchive;
        let slots = (0, SLOTS - 1);
        let deadline = self.replica.pauses.expiry(id).ok_or_else(pause_expired_error)?;
        let (held_until, mut snapshot) = if request.holds_writes {
            (
                Some(self.replica.acceptor.hold_writes(id).await?),
                Snapshot::of_engine(&self.ring, &self.replica, slots)?,
            )
        } else {
            (None, Snapshot::take(&self.ring, &self.replica, slots, deadline).await?)
        };
        self.replica.pauses.set_snapshot_due(id, false);
        if is_for_archive {
            snapshot.data.mark_short_lived();
        }
        let mut snapshots = self.retained.lock();
        let same_kind = snapshots.iter().filter(|(_, retained)| retained.is_for_archive == is_for_archive);
        let is_full = is_for_archive || same_kind.clone().count() >= SNAPSHOTS_MAX;
        let oldest = same_kind.min_by_key(|(_, retained)| retained.used_at).map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| is_full) {
            snapshots.remove(&oldest);
        }
        let snapshot = Arc::new(snapshot);
        let now = Instant::now();
        snapshots
            .insert(id, Retained { snapshot, is_confirmed: false, is_for_archive, taken_at: now, used_at: now });
        tokio::spawn(drop_when_expired(Arc::downgrade(self), id));
        Ok(held_until)
    }

    async fn confirm(&self, id: u64) -> Result<(), Status> {
        let captured = self.replica.acceptor.end_hold(id).await;
        let mut snapshots = self.retained.lock();
        // `end` returns whether the pause was still in effect.
        let is_uninterrupted = self.replica.pauses.end(id);
        let retained = snapshots.get_mut(&id).filter(|_| is_uninterrupted).ok_or_else(pause_expired_error)?;
        let captured = captured?;
        if !captured.is_empty() {
            // Nothing can read a snapshot before it is confirmed.
            let snapshot = Arc::get_mut(&mut retained.snapshot).ok_or_else(pause_expired_error)?;
            snapshot.add(captured, self.replica.committer().key_log().positions().end)?;
        }
        retained.is_confirmed = true;
        Ok(())
    }

    fn is_disk_nearly_full(&self) -> bool {
        self.replica.engine().disk().is_ok_and(|disk| {
            disk.bytes_free.saturating_sub(self.disk_reserve_bytes)
                < FREE_BYTES_MIN.min(disk.bytes_total / FREE_SPACE_DIVISOR)
        })
    }

    /// Drops a snapshot if it has expired. Returns whether it is still retained.
    fn retain_or_drop(&self, id: u64) -> bool {
        let is_disk_nearly_full = self.is_disk_nearly_full();
        let mut snapshots = self.retained.lock();
        let Some(retained) = snapshots.get(&id) else { return false };
        let is_brief = retained.is_for_archive && retained.taken_at.elapsed() < ARCHIVE_TIMEOUT;
        let idle_timeout = if retained.is_for_archive { ARCHIVE_TIMEOUT } else { IDLE_TIMEOUT };
        let why = match retained.is_confirmed {
            _ if is_disk_nearly_full && !is_brief => "the disk is nearly full",
            true if retained.used_at.elapsed() > idle_timeout => "it is no longer used",
            false if self.replica.pauses.expiry(id).is_none() => "it was not confirmed",
            _ => return true,
        };
        tracing::info!(why, "dropping the snapshot of a backup");
        snapshots.remove(&id);
        false
    }
}

async fn drop_when_expired(snapshots: Weak<Snapshots>, id: u64) {
    while snapshots.upgrade().is_some_and(|snapshots| snapshots.retain_or_drop(id)) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn pause_expired_error() -> Status {
    Status::aborted("the write pause for the snapshot has expired")
}
