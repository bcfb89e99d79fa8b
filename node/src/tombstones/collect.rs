//! The owner of a partition finds what is dead in it, and what objects note in vain, and has it removed everywhere.

use super::for_peers::{OBJECTS_MAX, collect, is_dead};
use super::lead::{KEYS_BYTES_MAX, Leader, Removed, keys_bytes, pause_after};
use super::pages::{Kept, Pages, Sweep};
use crate::config::Limits;
use crate::fault_injection;
use crate::peers::Peers;
use crate::replica::{NOTES_PAUSE_MS, Replica, SlotScan, split_storage_key};
use crate::ring_state::{Installed, RingState};
use crate::storage::{EngineError, ScanRange, Space};
use annulus_engine::DiskSpace;
use annulus_proto::v1::{CollectReply, CollectRequest, DeadObject};
use annulus_redis::{kept_for_backup, transfer_is_due_from_ms};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::reconcile::item_hash;
use dynamo::ring::LEVEL_NOTES;
use dynamo::token::{SLOTS, Token, slot_tokens, slots};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

/// Objects that a round looks at, give or take a hash slot.
const LOOKED_AT_MAX: usize = 100_000;
const PAGE_ITEMS: usize = 1024;
const PAGE_BYTES: usize = 2 << 20;
/// Most actors of which notes of one object are removed at once.
const ACTORS_MAX: usize = 256;
/// Pause between two looks at a hash slot that moves, in milliseconds.
const MOVES_PAUSE_MS: u64 = 10_000;
/// The same at one that keeps something for backups.
const KEPT_PAUSE_MS: u64 = 5_000;
/// Deletions that are older than this are not announced, in milliseconds.
const NEWS_MS: u64 = 60_000;
/// Most keys whose removal has yet to be announced.
const GONE_MAX: usize = 10_000;
/// Most parts of collections that have yet to be removed.
const SWEEPS_MAX: usize = 100;

/// Collecting what is dead, as far as this node leads.
pub struct Collector {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    leader: Leader,
    pause: Duration,
    notes_max: usize,
    disk_reserve_bytes: u64,
    view: Mutex<CollectorView>,
    news: News,
    sweeps: Mutex<VecDeque<Sweep>>,
    more_sweeps: Notify,
    /// No backup with a lower number is under way, now or later.
    pub(super) backups_ended_below: AtomicU64,
}

/// A key that was deleted or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The key as it is stored.
    pub key: Bytes,
    /// Whether its time was over; else it was deleted.
    pub expired: bool,
}

/// Keys found to be gone for the first time.
struct News {
    /// Until when it is known what is gone, for each hash slot in milliseconds since 1970.
    known_until_ms: Vec<AtomicU64>,
    gone: Mutex<Vec<Gone>>,
    more: Notify,
}

/// What was collected since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectorView {
    /// Objects of this node's partitions removed everywhere.
    pub collected: u64,
    /// Keys of this node's partitions that it has found expired.
    pub expired: u64,
    /// Attempts that ended early.
    pub failed: u64,
    /// Why the last attempt ended early; `None`: it did not.
    pub blocked_by: Option<String>,
}

impl Collector {
    /// Collecting that has yet to be run.
    #[must_use]
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, peers: Arc<Peers>, limits: &Limits) -> Arc<Self> {
        let known_until_ms = (0..SLOTS).map(|_| AtomicU64::new(replica.now_ms())).collect();
        let news = News { known_until_ms, gone: Mutex::default(), more: Notify::new() };
        Arc::new(Self {
            leader: Leader::new(ring.clone(), replica.clone(), peers),
            ring,
            replica,
            pause: limits.collect_pause,
            notes_max: limits.notes_max,
            disk_reserve_bytes: limits.disk_reserve_bytes,
            view: Mutex::default(),
            news,
            sweeps: Mutex::default(),
            more_sweeps: Notify::new(),
            backups_ended_below: AtomicU64::new(0),
        })
    }

    /// The disk without its reserve. `None`: it does not tell.
    fn spare_disk(&self) -> Option<DiskSpace> {
        let disk = self.replica.engine().disk().ok()?;
        Some(DiskSpace { bytes_free: disk.bytes_free.saturating_sub(self.disk_reserve_bytes), ..disk })
    }

    /// What is to be removed next of this node's partitions. Waits until there is anything.
    pub(crate) async fn next_sweep(&self) -> Sweep {
        loop {
            if let Some(sweep) = self.sweeps.lock().pop_front() {
                return sweep;
            }
            self.more_sweeps.notified().await;
        }
    }

    /// Has the next round look at a hash slot.
    pub fn look_again(&self, slot: u16) {
        self.replica.counters().due(slot.into(), 0);
    }

    /// Takes note of what is to be removed of a hash slot, or leaves it to a later round.
    pub(super) fn add_sweeps(&self, slot: u16, more: impl IntoIterator<Item = Sweep>) {
        let mut sweeps = self.sweeps.lock();
        for sweep in more {
            if sweeps.iter().any(|other| sweep.is_covered_by(other)) {
                continue;
            }
            if sweeps.len() >= SWEEPS_MAX {
                self.look_again(slot);
                return;
            }
            sweeps.push_back(sweep);
            self.more_sweeps.notify_one();
        }
    }

    /// Keys of this node's partitions that were deleted or have expired since the last call. Waits until there are any.
    pub async fn next_gone(&self) -> Vec<Gone> {
        loop {
            let gone = std::mem::take(&mut *self.news.gone.lock());
            if !gone.is_empty() {
                return gone;
            }
            self.news.more.notified().await;
        }
    }

    /// What was done so far.
    #[must_use]
    pub fn view(&self) -> CollectorView {
        self.view.lock().clone()
    }

    /// Answers a member that leads a collection.
    ///
    /// # Errors
    /// As [`collect`].
    pub async fn answer(&self, request: &CollectRequest) -> Result<CollectReply, Status> {
        collect(&self.leader, request).await
    }

    /// Collects for as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.find_and_remove(), self.leader.lead_for_others(self.pause));
    }

    /// Goes around the hash slots that this node owns, again and again.
    async fn find_and_remove(&self) {
        let (mut from_slot, mut pause) = (0, self.pause);
        loop {
            tokio::time::sleep(pause).await;
            pause = pause_after(self.round(&mut from_slot).await, self.pause);
        }
    }

    /// Goes once around the hash slots that this node owns, or as far as a round may go, and remembers where it was. Returns for
    /// how long it worked, without the time in which another member did.
    async fn round(&self, from_slot: &mut usize) -> Duration {
        let (began, mut waited) = (Instant::now(), Duration::ZERO);
        self.replica.forget_removed_notes();
        if let Err(error) = self.replica.look_for_hidden().await {
            tracing::warn!(%error, "cannot look for what was flushed");
        }
        let Some(installed) = self.ring.load() else { return waited };
        let mut slots = self.slots_to_look_at(&installed);
        let turn = slots.partition_point(|slot| slot < from_slot);
        slots.rotate_left(turn);
        let (mut dead, mut bytes, mut looked_at) = (Vec::new(), 0, 0);
        let scans: Vec<_> = slots.into_iter().map(|slot| (slot, self.replica.counters().look(slot))).collect();
        // What was due of a write that is still queued is forgotten now, so that has to be found.
        if !scans.is_empty() && self.replica.committer().barrier().await.is_err() {
            return waited;
        }
        let mut scans = scans.into_iter().peekable();
        while let Some((slot, scan)) = scans.next() {
            *from_slot = slot + 1;
            match self.find(&installed, slot, scan).await {
                Ok((found, items)) => {
                    bytes += keys_bytes(&found);
                    looked_at += items;
                    dead.extend(found);
                }
                Err(error) => tracing::warn!(%error, "tombstone scan failed"),
            }
            let over = looked_at >= LOOKED_AT_MAX || scans.peek().is_none();
            if !dead.is_empty() && (over || dead.len() >= OBJECTS_MAX || bytes >= KEYS_BYTES_MAX) {
                bytes = 0;
                for objects in std::mem::take(&mut dead).chunks(OBJECTS_MAX) {
                    let attempted = Instant::now();
                    let Some(removed) = self.attempt(&installed, objects).await else {
                        return began.elapsed().saturating_sub(waited);
                    };
                    if removed.by_first {
                        waited += attempted.elapsed();
                    }
                }
            }
            if over {
                break;
            }
        }
        began.elapsed().saturating_sub(waited)
    }

    /// Tries to collect some objects. `None`: not all members answered.
    async fn attempt(&self, installed: &Installed, objects: &[DeadObject]) -> Option<Removed> {
        let outcome = self.leader.remove(installed, objects).await;
        let mut view = self.view.lock();
        match &outcome {
            Ok(removed) => {
                view.collected += removed.objects as u64;
                view.blocked_by = None;
            }
            Err(error) => {
                tracing::debug!(%error, "tombstone collection failed");
                view.failed += 1;
                view.blocked_by = Some(error.to_string());
            }
        }
        outcome.ok()
    }

    /// Hash slots of which this node is the first holder that can be reached. While an owner is away, or a partition moves, nothing
    /// dead is removed, but what is to be moved to another slot has to arrive. So nodes of earlier releases, which leave that, do not
    /// count.
    fn slots_to_look_at(&self, installed: &Installed) -> Vec<usize> {
        let (count, now_ms) = (installed.view.count(), self.replica.now_ms());
        let is_up = |member: &MemberIndex| {
            let peer = || self.leader.peers.by_index(*member);
            installed.me == Some(*member) || peer().is_some_and(|peer| peer.is_up() && peer.hello().ends_transfers)
        };
        let members = installed.view.ring().members.iter().map(|member| member.index);
        let up: BTreeSet<MemberIndex> = members.filter(is_up).collect();
        let owned = (0u32..).zip(&installed.view.ring().partitions).filter(|(_, placement)| {
            let first = placement.preference.iter().find(|member| up.contains(member)).copied();
            first.is_some() && first == installed.me
        });
        let counters = self.replica.counters();
        let is_to_look_at =
            |slot: usize, moves: bool| counters.is_due(slot, now_ms) || !moves && counters.has_dead(slot);
        let slots = owned.flat_map(|(partition, placement)| {
            let moves = placement.pending.is_some();
            slots(partition, count).filter(move |&slot| is_to_look_at(slot, moves))
        });
        slots.collect()
    }

    /// What is dead in a hash slot, and how many objects were looked at.
    async fn find(
        &self,
        installed: &Installed,
        slot: usize,
        scan: SlotScan<'_>,
    ) -> Result<(Vec<DeadObject>, usize), EngineError> {
        let Ok(slot_number) = u16::try_from(slot) else { return Ok((Vec::new(), 0)) };
        let (first, last) = slot_tokens(slot_number);
        let mut range = ScanRange::tokens(first, last);
        let now_ms = self.replica.now_ms();
        let moves = installed.placement(Token(first)).pending.is_some();
        // What has to stay until the end of a move is not looked at all the time.
        let earliest_ms = if moves { now_ms + MOVES_PAUSE_MS } else { 0 };
        let due = |at_ms: u64| self.replica.counters().due(slot, at_ms.max(earliest_ms));
        let known_ms =
            self.news.known_until_ms[slot].swap(now_ms, Ordering::Relaxed).max(now_ms.saturating_sub(NEWS_MS));
        let (mut dead, mut items, mut pages, mut others) = (Vec::new(), 0, Pages::default(), Vec::new());
        let mut kept = Kept::default();
        loop {
            let page = self.replica.engine().scan(Space::Data, &range, PAGE_ITEMS, PAGE_BYTES)?;
            items += page.items.len();
            for (storage_key, encoded) in &page.items {
                let Ok(object) = Object::decode(encoded.clone()) else { continue };
                let Some((token, key)) = split_storage_key(storage_key) else { continue };
                let is_hidden = self.replica.hides(&key, &object);
                if is_hidden {
                    // Until it is gone: it is not counted as dead.
                    self.replica.counters().due(slot, now_ms);
                }
                let due_ms = object.dead_from_ms().filter(|&due_ms| due_ms > 0);
                due_ms.into_iter().for_each(due);
                if (is_hidden || is_dead(&object, now_ms)) && installed.view.token(&key) == token {
                    let since_ms = due_ms.or_else(|| object.max_timestamp().map(Hlc::millis));
                    // Nobody is told of each key of a database that was flushed.
                    if !is_hidden && since_ms.is_some_and(|since_ms| since_ms > known_ms) {
                        self.view.lock().expired += u64::from(due_ms.is_some());
                        self.replica.changes.note(&key);
                        self.news.add(Gone { key: key.clone(), expired: due_ms.is_some() });
                    }
                    dead.push(DeadObject { key, hash: item_hash(storage_key, encoded), notes: None });
                } else {
                    if object.notes() > self.notes_max && installed.view.ring().level >= LEVEL_NOTES {
                        let pause_ms = if object.notes() > ACTORS_MAX { 0 } else { NOTES_PAUSE_MS };
                        due(now_ms + pause_ms);
                        dead.extend(noted(installed, token, &key, &object));
                    }
                    pages.add(&key, encoded.len());
                    kept.count(&key, &object, encoded.len());
                    let (fields, transfer) =
                        (object.fields_expire_from_ms(), transfer_is_due_from_ms(&key, &object));
                    if let Some(backup) = kept_for_backup(&key) {
                        due(now_ms + KEPT_PAUSE_MS);
                        kept.add(key, backup >= self.backups_ended_below.load(Ordering::Relaxed));
                    } else if let Some(from_ms) = fields.or(transfer) {
                        due(from_ms);
                        let sweep = if fields.is_some() { Sweep::Fields(key) } else { Sweep::Transfer(key) };
                        let is_left = transfer.is_some() && fault_injection::is("transfer-left-half-way");
                        others.extend((from_ms <= now_ms && !is_left).then_some(sweep));
                    }
                }
            }
            let Some((last, _)) = page.items.last().filter(|_| page.more) else { break };
            range.after = Some(last.clone());
            tokio::task::yield_now().await;
        }
        scan.end();
        kept.count_pages(&pages);
        if moves {
            others.retain(|sweep| matches!(sweep, Sweep::Transfer(_)));
            dead.clear();
        } else {
            self.add_sweeps(slot_number, pages.unnamed(&self.replica, &installed.view)?);
        }
        self.add_sweeps(slot_number, others.into_iter().chain(kept.sweeps(|| self.spare_disk())));
        Ok((dead, items))
    }
}

/// An object whose needless notes are to be removed. `None`: it has none.
fn noted(installed: &Installed, token: Token, key: &Bytes, object: &Object) -> Option<DeadObject> {
    if fault_injection::is("notes-kept") {
        return None;
    }
    let holders = installed.holders(token);
    let is_holder = |incarnation| holders.contains(&incarnation);
    let notes = object.needless_notes(is_holder, ACTORS_MAX);
    let lighter = object.without_notes(&notes, is_holder);
    (lighter != *object).then(|| DeadObject { key: key.clone(), hash: 0, notes: Some(notes.encode()) })
}

impl News {
    fn add(&self, gone: Gone) {
        let mut all = self.gone.lock();
        if all.len() < GONE_MAX {
            all.push(gone);
            self.more.notify_one();
        }
    }
}
