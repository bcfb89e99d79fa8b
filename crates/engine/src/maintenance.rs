//! The maintenance thread flushes memtables. Once a second, it also checks the engine's health, frees obsolete files and measures
//! the disk.
//!
//! The store consists of several LSM trees in one fjall database, which share a sequence of *journals* (write-ahead log files).
//! All journals but the newest are *sealed*. fjall deletes a sealed journal once all of the journal's entries have been flushed
//! to tables (SSTables). A tree's *version* identifies its current set of tables.

use crate::accounting::{Accounting, Measurement};
use crate::compaction::Compactions;
use crate::engine::Keyspace;
use crate::headroom::{HEADROOM_BYTES, free_bytes};
use crate::inspection;
use crate::lifecycle::Recovery;
use crate::needed_journal::NeededJournal;
use crate::store::{Store, accepts_flush};
use crate::tree::Tree;
use fjall::{AbstractTree, PersistMode};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of bytes committed between two calls of [`release_obsolete`](Store::release_obsolete), which starts new journals
/// and lets flushes drop overwritten values.
const RELEASE_BYTES_MAX: u64 = 16 << 20;
/// Replaces `RELEASE_BYTES_MAX` on a full disk.
const RELEASE_BYTES_MIN: u64 = 256 << 10;
/// How long replaced tables and flushed memtables may wait for the next release. The delay applies only while
/// clients may still write at least `AMPLE_SPACE_BYTES`. It saves work: each release flushes the metadata tree,
/// and every fourth flush rewrites that tree.
const RELEASE_DELAY: Duration = Duration::from_secs(5);
const AMPLE_SPACE_BYTES: u64 = 1 << 30;
/// A memtable is flushed for lack of disk space only if it has at least this size, and at least
/// 1/`EARLY_FLUSH_DIVISOR` of the size of its tree.
const EARLY_FLUSH_BYTES_MIN: u64 = 128 << 10;
const EARLY_FLUSH_DIVISOR: u64 = 32;
/// When the same sealed journal has been the oldest for this long, all memtables are flushed. Otherwise an idle tree would keep
/// that journal from being deleted.
const JOURNAL_AGE_MAX: Duration = Duration::from_secs(30);
/// Replaces `JOURNAL_AGE_MAX` while the journals are too large or the disk is full.
const JOURNAL_AGE_MAX_UNDER_PRESSURE: Duration = Duration::from_secs(2);
/// Sealed journals may occupy the total size of tables divided by this ratio, or `journal_bytes_max` if that is less.
const TABLES_TO_JOURNALS_RATIO: u64 = 12;
/// A store that was opened read-only for lack of space is reopened once the free space exceeds `read_only_below_bytes` by this much.
const REOPEN_MARGIN_BYTES: u64 = 64 << 20;

/// The state of the maintenance thread.
pub(super) struct Maintenance {
    store: Arc<Store>,
    compactions: Arc<Compactions>,
    accounting: Arc<Accounting>,
    journal_bytes_max: u64,
    /// If the store was opened read-only for lack of disk space: the free space that it needs to be writable. A read-only store
    /// neither flushes nor compacts. `None` if the store is writable.
    read_only_below_bytes: Option<u64>,
    /// The time of the last call of `Store::release_obsolete`, and the store's `committed_bytes` at that time.
    released_at: Instant,
    released_at_bytes: u64,
    /// The number of the oldest sealed journal, and the time at which it became the oldest.
    oldest_journal: Option<(u64, Instant)>,
}

impl Maintenance {
    pub(super) fn new(
        store: Arc<Store>,
        compactions: Arc<Compactions>,
        accounting: Arc<Accounting>,
        journal_bytes_max: u64,
        read_only_below_bytes: Option<u64>,
    ) -> Self {
        let released_at = Instant::now();
        Self {
            store,
            compactions,
            accounting,
            journal_bytes_max,
            read_only_below_bytes,
            released_at,
            released_at_bytes: 0,
            oldest_journal: None,
        }
    }

    /// The main loop of the maintenance thread.
    pub(super) fn run(mut self) -> Result<(), fjall::Error> {
        let mut checked_at = Instant::now();
        while self.store.lifecycle.is_running() {
            let has_flushed = self.read_only_below_bytes.is_none() && self.flush_next()?;
            if self.compactions.has_progressed.swap(false, Relaxed) || checked_at.elapsed() >= INTERVAL {
                self.check_and_clean_up()?;
                checked_at = Instant::now();
            } else if !has_flushed {
                std::thread::park_timeout(INTERVAL.saturating_sub(checked_at.elapsed()));
            }
        }
        self.record_needed_journal();
        Ok(())
    }

    /// Flushes the memtable that most needs it, if any. Returns whether one was flushed.
    fn flush_next(&mut self) -> Result<bool, fjall::Error> {
        let store = self.store.clone();
        let Some(tree) = store.next_flush() else { return Ok(false) };
        self.flush(tree)
    }

    /// Flushes a tree.
    ///
    /// A flush drops only the values that were overwritten before the last call of `release_obsolete`. In the tree
    /// of the transaction records, nearly every value is overwritten within milliseconds. This function therefore
    /// always calls `release_obsolete` before it flushes that tree.
    fn flush(&mut self, tree: &Tree) -> Result<bool, fjall::Error> {
        if tree.id() == self.store.tree(Keyspace::Slots).id() || self.is_release_due() {
            self.release_obsolete()?;
        }
        self.store.flush(tree)
    }

    fn is_release_due(&self) -> bool {
        let unreleased_bytes = self.store.committed_bytes.load(Relaxed) - self.released_at_bytes;
        // A release seals the journal if it is due. Release more often as the disk fills, so that the journal is
        // sealed before it has filled the disk.
        let bytes_max = (self.accounting.latest().writable_bytes / 4).clamp(RELEASE_BYTES_MIN, RELEASE_BYTES_MAX);
        unreleased_bytes >= self.store.write_buffer_bytes.min(bytes_max)
    }

    fn release_obsolete(&mut self) -> Result<(), fjall::Error> {
        self.released_at = Instant::now();
        self.released_at_bytes = self.store.committed_bytes.load(Relaxed);
        self.store.release_obsolete().map(drop)
    }

    fn check_and_clean_up(&mut self) -> Result<(), fjall::Error> {
        let store = self.store.clone();
        let free_bytes = free_bytes(&self.store.directory).unwrap_or(u64::MAX);
        // `persist` serves as a health check: it fails if a fjall worker has failed. It writes nothing, because every commit has
        // already emptied the journal's buffer.
        if let Err(error) = store.database.persist(PersistMode::Buffer) {
            let reason = format!("background work failed with {free_bytes} bytes free on the disk: {error}");
            // If the disk is not nearly full, the cause may be a corrupt table.
            let recovery =
                if free_bytes >= 2 * HEADROOM_BYTES { Recovery::VerifyTables } else { Recovery::Reopen };
            store.lifecycle.fail(&reason, recovery);
            return Ok(());
        }
        match self.read_only_below_bytes {
            Some(needed_bytes) if free_bytes >= needed_bytes + REOPEN_MARGIN_BYTES => {
                // Marking the store as broken makes the node reopen it, this time for writing.
                store.lifecycle.fail("disk space is available again", Recovery::Reopen)
            }
            Some(_) => {}
            None => {
                let may_wait = self.released_at.elapsed() < RELEASE_DELAY
                    && self.accounting.latest().writable_bytes >= AMPLE_SPACE_BYTES;
                if self.evict_journals()?
                    || self.is_release_due()
                    || !may_wait && store.managed_trees().any(Tree::has_old_versions)
                {
                    self.release_obsolete()?;
                }
                self.flush_if_space_is_short()?;
            }
        }
        self.record_needed_journal();
        self.accounting.measure(&store, &self.compactions)
    }

    /// Flushes memtables that take much of the remaining disk space.
    ///
    /// A memtable counts as used space, including its overwritten and removed values, and no compaction can free
    /// those values. On a full disk, no write would ever trigger the flush that frees them.
    fn flush_if_space_is_short(&self) -> Result<(), fjall::Error> {
        if self.store.memtable_bytes() <= self.accounting.latest().writable_bytes / 2 {
            return Ok(());
        }
        for tree in self.store.managed_trees().filter(|tree| !tree.is_behind()) {
            let bytes_min = EARLY_FLUSH_BYTES_MIN.max(tree.keyspace.disk_space() / EARLY_FLUSH_DIVISOR);
            if tree.memtable_bytes.load(Relaxed) >= bytes_min {
                self.store.flush(tree)?;
            }
        }
        Ok(())
    }

    /// If the sealed journals are too old or too large, flushes all trees so that fjall can delete those journals. Returns whether
    /// it flushed the trees.
    fn evict_journals(&mut self) -> Result<bool, fjall::Error> {
        let journals = inspection::list_journals(&self.store.directory).unwrap_or_default();
        // With fewer than two journals, none is sealed.
        let [oldest, _, ..] = journals[..] else { return Ok(false) };
        let since = self
            .oldest_journal
            .filter(|(known, _)| *known == oldest)
            .map_or_else(Instant::now, |(_, since)| since);
        self.oldest_journal = Some((oldest, since));
        let Measurement { usage, writable_bytes, .. } = self.accounting.latest();
        let bytes_max = self.journal_bytes_max.min(usage.table_bytes / TABLES_TO_JOURNALS_RATIO);
        let sealed_bytes = (journals.len() as u64 - 1) * inspection::SEALED_JOURNAL_BYTES_MIN;
        // `writable_bytes` is the disk space that clients may still fill.
        let is_under_pressure = sealed_bytes > bytes_max.min(writable_bytes);
        let is_old =
            since.elapsed() >= if is_under_pressure { JOURNAL_AGE_MAX_UNDER_PRESSURE } else { JOURNAL_AGE_MAX };
        // Under heavy load no journal stays the oldest for long, so the journals' total size must also trigger an eviction.
        let is_too_large = sealed_bytes > bytes_max + inspection::SEALED_JOURNAL_BYTES_MIN;
        let store = self.store.clone();
        let trees: Vec<&Tree> = store.managed_trees().collect();
        // Do not evict while compaction is behind, unless the disk is full. Each eviction adds a level 0 run to every tree.
        let is_behind = writable_bytes > 0 && trees.iter().any(|tree| tree.is_behind());
        if !(is_old || is_too_large) || is_behind || !trees.iter().all(|tree| accepts_flush(tree)) {
            return Ok(false);
        }
        self.oldest_journal = None;
        // fjall decides whether a tree still needs a journal from the highest sequence number in the tree's tables. That number falls
        // if compaction drops the newest entries. Raise it by flushing a *marker*, a dummy entry, in each tree.
        store.commit_markers(&trees)?;
        for tree in trees {
            self.flush(tree)?;
        }
        Ok(true)
    }

    /// Writes a file that names the oldest journal, and the version of each tree that has not flushed its entries from that journal.
    /// If the journal is missing at the next start while one of those trees still has that version, the journal has been lost.
    fn record_needed_journal(&self) {
        let Store { directory, last_sync, .. } = &*self.store;
        let Some(&journal) = inspection::list_journals(directory).unwrap_or_default().first() else { return };
        // `last_sync` records which memtables received the commits in each journal, but only since the store was opened. For earlier
        // commits, rely on the existing file.
        let recorded = NeededJournal::read(directory).filter(|recorded| recorded.journal == journal);
        let mut needed = NeededJournal::new(journal);
        for tree in self.store.managed_trees() {
            // Read the version first: if a flush replaces it concurrently, the recorded version is obsolete and has no effect.
            let version = tree.version();
            let is_recorded =
                recorded.as_ref().is_some_and(|recorded| recorded.version(tree.id()) == Some(version));
            // The tree needs the journal if the memtable that received a commit from that journal is still active. The tables
            // cannot show whether the commit was flushed, because compaction may have dropped all of its entries.
            if is_recorded
                || last_sync.memtable_of_last_commit(journal, tree.id())
                    == Some(tree.keyspace.tree.active_memtable().id())
            {
                needed.add(tree.id(), version);
            }
        }
        // Check that the journal still exists, because fjall may have deleted it while the versions were being read.
        if !needed.is_empty()
            && recorded.as_ref() != Some(&needed)
            && directory.join(format!("{journal}.jnl")).exists()
        {
            needed.write(directory);
        }
    }
}
