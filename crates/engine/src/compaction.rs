//! The compaction threads. A compaction starts only when the disk has space for its output, and each tree has at most one running
//! compaction.
//!
//! fjall's own workers cannot do this: they compact until the disk is full, and a full compaction of one tree would block all of
//! them.

use crate::reclaim::Reclaim;
use crate::room::{KEPT_FREE_BYTES, free_bytes};
use crate::store::Store;
use crate::tree::{Shape, Tree};
use fjall::AbstractTree;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// Number of compaction threads. At most one runs a full compaction, so that the other remains available for the other trees.
pub(super) const THREADS: usize = 2;
/// Extra free space that a compaction requires if another compaction is already running.
const CONCURRENT_MARGIN_BYTES: u64 = 128 << 20;
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A full compaction checks this many times, `POLL_INTERVAL` apart, whether older snapshots have closed. After that it is
/// postponed.
const SNAPSHOT_CHECKS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POSTPONED_FOR: Duration = Duration::from_secs(5);

/// Schedules the compactions of a store.
#[derive(Default)]
pub(super) struct Compactions {
    state: Mutex<State>,
    /// Set when a compaction replaces tables, and cleared by the maintenance thread.
    pub(super) has_progressed: AtomicBool,
    /// Number of full compactions completed.
    pub(super) full_compactions: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The running compactions, by tree ID.
    claims: HashMap<u64, Claim>,
    /// For each tree, its version and level 0 threshold when leveled compaction last ran.
    examined: HashMap<u64, (u64, u8)>,
    proposed: Option<Reclaim>,
    is_reclaiming: bool,
    /// Earliest start times for the next full compaction: the first applies if it is urgent, the second otherwise.
    not_before: Option<(Instant, Instant)>,
}

/// The disk space reserved for a running compaction.
#[derive(Clone, Copy)]
struct Claim {
    bytes: u64,
    /// The compaction's output tables have this ID or a higher one.
    first_table: u64,
    /// The part of the reservation that the output occupied at the last measurement.
    used_bytes: u64,
}

enum Job<'a> {
    Leveled(&'a Tree, Shape),
    Full(&'a Tree),
}

impl Compactions {
    /// Sets the full compaction to run next, replacing any earlier proposal.
    pub(super) fn propose(&self, reclaim: Option<Reclaim>) {
        let mut state = self.state.lock();
        state.proposed = reclaim.filter(|_| !state.is_reclaiming);
    }

    /// Measures the running compactions. Returns the disk space that they have reserved, and the part that they have used.
    pub(super) fn measure(&self, store: &Store) -> (u64, u64) {
        let mut state = self.state.lock();
        for tree in store.managed_trees() {
            if let Some(claim) = state.claims.get_mut(&tree.id()) {
                claim.used_bytes = tree.transient_bytes(claim.first_table).min(claim.bytes);
            }
        }
        state
            .claims
            .values()
            .fold((0, 0), |(claimed, used), claim| (claimed + claim.bytes, used + claim.used_bytes))
    }

    /// Returns the disk space that running compactions have reserved but not yet used.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.state.lock().pending_bytes()
    }

    /// The main loop of a compaction thread.
    pub(super) fn run(&self, store: &Store) -> Result<(), fjall::Error> {
        wait_for_recovery(store);
        while store.lifecycle.is_running() {
            let Some(job) = self.next_job(store)? else {
                let delay = self.state.lock().reclaim_delay().filter(|delay| !delay.is_zero());
                thread::park_timeout(delay.unwrap_or(IDLE_INTERVAL));
                continue;
            };
            let (Job::Leveled(tree, _) | Job::Full(tree)) = job;
            let version = tree.version();
            match job {
                Job::Leveled(_, shape) => tree.compact_levels(shape, store.watermark())?,
                Job::Full(_) => self.reclaim(store, tree)?,
            }
            self.state.lock().claims.remove(&tree.id());
            if tree.version() != version {
                self.has_progressed.store(true, Relaxed);
                store.lifecycle.wake_maintenance();
            }
        }
        Ok(())
    }

    /// Chooses a compaction and reserves its disk space.
    fn next_job<'a>(&self, store: &'a Store) -> Result<Option<Job<'a>>, fjall::Error> {
        let available_bytes = free_bytes(&store.directory)?.saturating_sub(store.memtable_bytes());
        let mut state = self.state.lock();
        let claimed_bytes = state.pending_bytes() + state.claims.len() as u64 * CONCURRENT_MARGIN_BYTES;
        let can_start = |tree: &Tree, bytes: u64| {
            !state.claims.contains_key(&tree.id()) && claimed_bytes + bytes <= available_bytes
        };
        let basis = |tree: &Tree| (tree.version(), tree.shape(available_bytes).level_0_tables);
        let leveled = store
            .managed_trees()
            .filter(|tree| state.examined.get(&tree.id()) != Some(&basis(tree)))
            .map(|tree| {
                (tree, tree.leveled_compaction_bytes() + KEPT_FREE_BYTES, tree.keyspace.tree.l0_run_count())
            })
            .filter(|(tree, bytes, _)| can_start(tree, *bytes))
            .max_by_key(|(tree, _, runs)| (tree.is_behind(), *runs));
        let full = state.proposed.filter(|_| state.reclaim_delay() == Some(Duration::ZERO)).and_then(|reclaim| {
            let tree = store.managed_trees().find(|tree| tree.id() == reclaim.id)?;
            can_start(tree, reclaim.needed_bytes).then_some((tree, reclaim.needed_bytes))
        });
        let is_pressing = leveled.is_some_and(|(tree, _, _)| tree.is_behind());
        if let Some((tree, bytes)) = full.filter(|_| !is_pressing) {
            (state.proposed, state.is_reclaiming) = (None, true);
            state.claim(tree, bytes);
            return Ok(Some(Job::Full(tree)));
        }
        Ok(leveled.map(|(tree, bytes, _)| {
            state.examined.insert(tree.id(), basis(tree));
            state.claim(tree, bytes);
            Job::Leveled(tree, tree.shape(available_bytes))
        }))
    }

    /// Runs a full compaction of a tree. Unless the disk is filling up, the next full compaction is delayed by the duration of
    /// this one.
    fn reclaim(&self, store: &Store, tree: &Tree) -> Result<(), fjall::Error> {
        let (started, bytes_before) = (Instant::now(), tree.keyspace.disk_space());
        let not_before = if prepare_full_compaction(store, tree)? {
            tree.needs_rewrite.store(false, Relaxed);
            tree.compact_fully(store.watermark())?;
            self.full_compactions.fetch_add(1, Relaxed);
            let (name, bytes_after, took) = (tree.keyspace.name(), tree.keyspace.disk_space(), started.elapsed());
            tracing::debug!(
                tree = &**name,
                bytes_before,
                bytes_after,
                ?took,
                "completed a full compaction of a tree"
            );
            (Instant::now(), Instant::now() + took)
        } else {
            (Instant::now() + POSTPONED_FOR, Instant::now() + POSTPONED_FOR)
        };
        let mut state = self.state.lock();
        (state.is_reclaiming, state.not_before) = (false, Some(not_before));
        Ok(())
    }
}

impl State {
    fn claim(&mut self, tree: &Tree, bytes: u64) {
        self.claims
            .insert(tree.id(), Claim { bytes, first_table: tree.keyspace.tree.next_table_id(), used_bytes: 0 });
    }

    fn pending_bytes(&self) -> u64 {
        self.claims.values().map(|claim| claim.bytes - claim.used_bytes).sum()
    }

    /// Returns how long the proposed full compaction must wait, or `None` if none is proposed.
    fn reclaim_delay(&self) -> Option<Duration> {
        let is_urgent = self.proposed?.is_urgent;
        let start = self.not_before.map(|(urgent, other)| if is_urgent { urgent } else { other });
        Some(start.map_or(Duration::ZERO, |start| start.saturating_duration_since(Instant::now())))
    }
}

/// Raises the garbage collection watermark above a tree's deletions, and flushes them. Returns `false` if an older snapshot, such
/// as a backup's, stays open: the compaction would then retain the garbage, and its input tables could not be deleted.
fn prepare_full_compaction(store: &Store, tree: &Tree) -> Result<bool, fjall::Error> {
    let seqno = store.database.seqno();
    for _ in 0..SNAPSHOT_CHECKS {
        store.release()?;
        if store.watermark() >= seqno && !store.is_pinned_before(seqno) {
            return Ok(store.mark(&[tree])? && store.flush(tree)?);
        }
        if !store.lifecycle.is_running() {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Waits for the flushes and compactions that fjall starts when it opens a store, because they do not reserve disk space.
pub(super) fn wait_for_recovery(store: &Store) {
    let mut idle_checks = 0;
    while idle_checks < 2 && store.lifecycle.is_running() {
        thread::park_timeout(POLL_INTERVAL);
        let is_flushing = store.managed_trees().any(|tree| tree.keyspace.sealed_memtable_count() > 1);
        let is_idle =
            !is_flushing && store.database.outstanding_flushes() + store.database.active_compactions() == 0;
        idle_checks = if is_idle { idle_checks + 1 } else { 0 };
    }
}
