//! The compaction threads. A store consists of several LSM trees, each of which runs at most one compaction at a time. A compaction
//! starts only when the disk has space for its output.
//!
//! A *leveled* compaction is the usual incremental kind. A *full* compaction rewrites a whole tree to drop its garbage. The engine's
//! maintenance thread decides which tree needs one, and *proposes* it here.
//!
//! The workers of fjall, the LSM library, are unsuitable: they compact until the disk is full, and a full compaction of one tree would
//! block all workers.

use crate::headroom::{HEADROOM_BYTES, free_bytes};
use crate::reclaim::{FreeSpace, FullCompaction};
use crate::store::Store;
use crate::tree::{LeveledParams, Tree};
use fjall::AbstractTree;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// Number of compaction threads. At most one runs a full compaction, so that one thread is always left for leveled
/// compactions.
pub(super) const THREADS: usize = 2;
/// Extra free space that a compaction requires if another compaction is already running.
const CONCURRENT_MARGIN_BYTES: u64 = 128 << 20;
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A full compaction first waits for the open snapshots to close. It checks this many times, `POLL_INTERVAL` apart.
const SNAPSHOT_CHECKS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before the next full compaction, if one could not start because a snapshot stayed open or the tree could not be flushed.
const POSTPONE_DELAY: Duration = Duration::from_secs(5);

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
    reservations: HashMap<u64, Reservation>,
    /// For each tree ID, two values from the start of the tree's last leveled compaction: its *version*, which identifies its set of
    /// tables, and the number of level 0 tables that triggers a compaction. A tree is not considered for another leveled compaction
    /// until one of the two values changes.
    last_leveled: HashMap<u64, (u64, u8)>,
    /// The full compaction to run next.
    proposed: Option<FullCompaction>,
    /// The free space at the time of the proposal.
    free: FreeSpace,
    /// Whether a full compaction is running.
    is_full_running: bool,
    /// The earliest start of the next full compaction, as (if urgent, if not urgent). A compaction is urgent if the disk is
    /// filling up.
    not_before: Option<(Instant, Instant)>,
}

/// The disk space reserved for a running compaction.
#[derive(Clone, Copy)]
struct Reservation {
    bytes: u64,
    /// The compaction's output tables have this ID or a higher one.
    first_table: u64,
    /// The part of the reservation that the output occupied at the last measurement.
    used_bytes: u64,
}

enum Job<'a> {
    Leveled(&'a Tree, LeveledParams),
    Full(&'a Tree),
}

impl Compactions {
    /// Sets the full compaction to run next, replacing any earlier proposal. Ignores the proposal while a full compaction is running.
    pub(super) fn propose(&self, proposal: Option<FullCompaction>, free: FreeSpace) {
        let mut state = self.state.lock();
        state.free = free;
        state.proposed = proposal.filter(|_| !state.is_full_running);
    }

    /// Measures the running compactions. Returns their disk space in bytes, as (reserved, used).
    pub(super) fn measure(&self, store: &Store) -> (u64, u64) {
        let mut state = self.state.lock();
        for tree in store.managed_trees() {
            if let Some(reservation) = state.reservations.get_mut(&tree.id()) {
                reservation.used_bytes = tree.transient_bytes(reservation.first_table).min(reservation.bytes);
            }
        }
        state.reservations.values().fold((0, 0), |(reserved, used), reservation| {
            (reserved + reservation.bytes, used + reservation.used_bytes)
        })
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
                let delay = self.state.lock().proposal_delay().filter(|delay| !delay.is_zero());
                thread::park_timeout(delay.unwrap_or(IDLE_INTERVAL));
                continue;
            };
            let (Job::Leveled(tree, _) | Job::Full(tree)) = job;
            let version = tree.version();
            match job {
                Job::Leveled(_, params) => tree.compact_leveled(params, store.gc_watermark())?,
                Job::Full(_) => self.run_full_compaction(store, tree)?,
            }
            self.state.lock().reservations.remove(&tree.id());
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
        let reserved_bytes = state.pending_bytes() + state.reservations.len() as u64 * CONCURRENT_MARGIN_BYTES;
        let can_start = |tree: &Tree, bytes: u64| {
            !state.reservations.contains_key(&tree.id())
                && reserved_bytes + bytes <= available_bytes
                && (state.leaves_space_for_writes(bytes) || tree.is_behind())
        };
        let tree_state = |tree: &Tree| (tree.version(), tree.leveled_params(available_bytes).level_0_tables);
        let leveled = store
            .managed_trees()
            .filter(|tree| state.last_leveled.get(&tree.id()) != Some(&tree_state(tree)))
            .map(|tree| {
                (tree, tree.leveled_compaction_bytes() + HEADROOM_BYTES, tree.keyspace.tree.l0_run_count())
            })
            .filter(|(tree, bytes, _)| can_start(tree, *bytes))
            .max_by_key(|(tree, _, level_0_runs)| (tree.is_behind(), *level_0_runs));
        let full =
            state.proposed.filter(|_| state.proposal_delay() == Some(Duration::ZERO)).and_then(|proposal| {
                let tree = store.managed_trees().find(|tree| tree.id() == proposal.id)?;
                can_start(tree, proposal.needed_bytes).then_some((tree, proposal.needed_bytes))
            });
        // A full compaction has priority, unless the leveled compaction is for a tree that has fallen behind its flushes.
        let is_leveled_behind = leveled.is_some_and(|(tree, _, _)| tree.is_behind());
        if let Some((tree, bytes)) = full.filter(|_| !is_leveled_behind) {
            state.proposed = None;
            state.is_full_running = true;
            state.reserve(tree, bytes);
            return Ok(Some(Job::Full(tree)));
        }
        Ok(leveled.map(|(tree, bytes, _)| {
            state.last_leveled.insert(tree.id(), tree_state(tree));
            state.reserve(tree, bytes);
            Job::Leveled(tree, tree.leveled_params(available_bytes))
        }))
    }

    /// Runs a full compaction of a tree. Unless the disk is filling up, the next full compaction is delayed by the duration of
    /// this one.
    fn run_full_compaction(&self, store: &Store, tree: &Tree) -> Result<(), fjall::Error> {
        let started = Instant::now();
        let bytes_before = tree.keyspace.disk_space();
        let not_before = if prepare_full_compaction(store, tree)? {
            tree.needs_rewrite.store(false, Relaxed);
            tree.compact_fully(store.gc_watermark())?;
            self.full_compactions.fetch_add(1, Relaxed);
            let name = tree.keyspace.name();
            let bytes_after = tree.keyspace.disk_space();
            let took = started.elapsed();
            tracing::debug!(
                tree = &**name,
                bytes_before,
                bytes_after,
                ?took,
                "completed a full compaction of a tree"
            );
            (Instant::now(), Instant::now() + took)
        } else {
            (Instant::now() + POSTPONE_DELAY, Instant::now() + POSTPONE_DELAY)
        };
        let mut state = self.state.lock();
        state.is_full_running = false;
        state.not_before = Some(not_before);
        Ok(())
    }
}

impl State {
    fn reserve(&mut self, tree: &Tree, bytes: u64) {
        self.reservations.insert(
            tree.id(),
            Reservation { bytes, first_table: tree.keyspace.tree.next_table_id(), used_bytes: 0 },
        );
    }

    /// Whether clients can still write if another compaction reserves `bytes`. The disk's reserve is enough for only one compaction.
    fn leaves_space_for_writes(&self, bytes: u64) -> bool {
        let FreeSpace { reserved_bytes, writable_bytes, .. } = self.free;
        let running_bytes: u64 = self.reservations.values().map(|reservation| reservation.bytes).sum();
        running_bytes == 0 || running_bytes + bytes <= reserved_bytes + writable_bytes / 2
    }

    fn pending_bytes(&self) -> u64 {
        self.reservations.values().map(|reservation| reservation.bytes - reservation.used_bytes).sum()
    }

    /// Returns how long the proposed full compaction must wait, or `None` if none is proposed.
    fn proposal_delay(&self) -> Option<Duration> {
        let is_urgent = self.proposed?.is_urgent;
        let start = self.not_before.map(|(urgent, normal)| if is_urgent { urgent } else { normal });
        Some(start.map_or(Duration::ZERO, |start| start.saturating_duration_since(Instant::now())))
    }
}

/// Raises the garbage collection watermark, the sequence number below which a compaction may drop tombstones, and flushes the tree.
///
/// Returns `false` if the flush is not possible now, or if a snapshot from before this call, such as a backup's, stays open. With that
/// snapshot open, the compaction would retain the garbage, and its input tables could not be deleted.
fn prepare_full_compaction(store: &Store, tree: &Tree) -> Result<bool, fjall::Error> {
    let seqno = store.database.seqno();
    for _ in 0..SNAPSHOT_CHECKS {
        // This makes fjall raise the watermark.
        store.release_obsolete()?;
        if store.gc_watermark() >= seqno && !store.is_pinned_before(seqno) {
            // fjall deletes a journal only once the tree's tables contain a high enough sequence number, and the compaction may drop
            // the newest entries. So first write a *marker*: a dummy entry with a new sequence number.
            return Ok(store.commit_markers(&[tree])? && store.flush(tree)?);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_compaction_leaves_half_of_the_writable_space() {
        let free = FreeSpace { available_bytes: 210, reserved_bytes: 40, writable_bytes: 36 };
        let mut state = State { free, ..State::default() };
        assert!(state.leaves_space_for_writes(60), "the first compaction is limited when it is proposed");
        state.reservations.insert(1, Reservation { bytes: 38, first_table: 0, used_bytes: 10 });
        assert_eq!([20, 21, 38].map(|bytes| state.leaves_space_for_writes(bytes)), [true, false, false]);
    }
}
