//! The maintenance thread flushes memtables. Once a second, it also checks the engine's health, frees obsolete files and measures
//! the disk.

use crate::accounting::{Accounting, Measurement};
use crate::compaction::Compactions;
use crate::engine::Keyspace;
use crate::headroom::{HEADROOM_BYTES, free_bytes};
use crate::inspection;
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
/// All memtables are flushed when a sealed journal has been the oldest for this long, so that idle trees do not retain journals.
const JOURNAL_AGE_MAX: Duration = Duration::from_secs(30);
/// Replaces `JOURNAL_AGE_MAX` while the journals are too large or the disk is full.
const JOURNAL_AGE_MAX_UNDER_PRESSURE: Duration = Duration::from_secs(2);
/// The total size of sealed journals is limited to the total size of tables divided by this.
const JOURNALS_DIVISOR: u64 = 12;
/// A read-only store reports itself as broken, so that it is reopened for writing, once the free space exceeds the needs of
/// compaction by this much.
const REOPEN_MARGIN_BYTES: u64 = 64 << 20;

/// The state of the maintenance thread.
pub(super) struct Maintenance {
    store: Arc<Store>,
    compactions: Arc<Compactions>,
    accounting: Arc<Accounting>,
    journal_bytes_max: u64,
    /// The free space that the store needs to be writable. Set only if it was opened read-only, without background work.
    read_only_below_bytes: Option<u64>,
    /// The store's `committed_bytes` at the last call of `Store::release_obsolete`.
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
        let (released_at_bytes, oldest_journal) = (0, None);
        Self {
            store,
            compactions,
            accounting,
            journal_bytes_max,
            read_only_below_bytes,
            released_at_bytes,
            oldest_journal,
        }
    }

    /// The main loop of the maintenance thread.
    pub(super) fn run(mut self) -> Result<(), fjall::Error> {
        let mut checked_at = Instant::now();
        while self.store.lifecycle.is_running() {
            let has_flushed = self.read_only_below_bytes.is_none() && self.flush_next()?;
            if self.compactions.has_progressed.swap(false, Relaxed) || checked_at.elapsed() >= INTERVAL {
                self.check()?;
                checked_at = Instant::now();
            } else if !has_flushed {
                std::thread::park_timeout(INTERVAL.saturating_sub(checked_at.elapsed()));
            }
        }
        self.record_needed_journal();
        Ok(())
    }

    fn flush_next(&mut self) -> Result<bool, fjall::Error> {
        let store = self.store.clone();
        let Some(tree) = store.next_flush() else { return Ok(false) };
        if self.is_release_due() {
            self.release_obsolete()?;
        }
        store.flush(tree)
    }

    fn is_release_due(&self) -> bool {
        let unreleased_bytes = self.store.committed_bytes.load(Relaxed) - self.released_at_bytes;
        unreleased_bytes >= self.store.write_buffer_bytes.min(RELEASE_BYTES_MAX)
    }

    fn release_obsolete(&mut self) -> Result<(), fjall::Error> {
        self.released_at_bytes = self.store.committed_bytes.load(Relaxed);
        self.store.release_obsolete().map(drop)
    }

    fn check(&mut self) -> Result<(), fjall::Error> {
        let (store, free_bytes) = (self.store.clone(), free_bytes(&self.store.directory).unwrap_or(u64::MAX));
        // Every commit flushes the journal's buffer, so this writes nothing. It is a health check: it fails if a fjall worker has
        // failed.
        if let Err(error) = store.database.persist(PersistMode::Buffer) {
            // If the disk is not full, the cause may be a corrupt table.
            let reason = format!("background work failed with {free_bytes} bytes free on the disk: {error}");
            store.lifecycle.fail(&reason, free_bytes >= 2 * HEADROOM_BYTES);
            return Ok(());
        }
        match self.read_only_below_bytes {
            Some(bytes) if free_bytes >= bytes + REOPEN_MARGIN_BYTES => {
                store.lifecycle.fail("disk space is available again", false)
            }
            Some(_) => {}
            None => {
                if self.evict_journals()?
                    || self.is_release_due()
                    || store.managed_trees().any(Tree::has_old_versions)
                {
                    self.release_obsolete()?;
                }
            }
        }
        self.record_needed_journal();
        self.accounting.measure(&store, &self.compactions)
    }

    /// Flushes all trees if sealed journals are too old or too large. Returns whether it did.
    fn evict_journals(&mut self) -> Result<bool, fjall::Error> {
        let journals = inspection::list_journals(&self.store.directory).unwrap_or_default();
        let [oldest, _, ..] = journals[..] else { return Ok(false) };
        let since = self
            .oldest_journal
            .filter(|(known, _)| *known == oldest)
            .map_or_else(Instant::now, |(_, since)| since);
        self.oldest_journal = Some((oldest, since));
        let Measurement { usage, writable_bytes, .. } = self.accounting.latest();
        let bytes_max = self.journal_bytes_max.min(usage.table_bytes / JOURNALS_DIVISOR);
        let sealed_bytes = (journals.len() as u64 - 1) * inspection::SEALED_JOURNAL_BYTES_MIN;
        let is_under_pressure = sealed_bytes > bytes_max.min(writable_bytes);
        let is_old =
            since.elapsed() >= if is_under_pressure { JOURNAL_AGE_MAX_UNDER_PRESSURE } else { JOURNAL_AGE_MAX };
        // Under heavy load no journal stays the oldest for long, so their size must also trigger an eviction.
        let is_too_large = sealed_bytes > bytes_max + inspection::SEALED_JOURNAL_BYTES_MIN;
        let trees: Vec<&Tree> = self.store.managed_trees().collect();
        // Each eviction adds a level 0 run to every tree, so it is skipped while compaction is behind, unless the disk is full.
        let is_behind = writable_bytes > 0 && trees.iter().any(|tree| tree.is_behind());
        if !(is_old || is_too_large) || is_behind || !trees.iter().all(|tree| accepts_flush(tree)) {
            return Ok(false);
        }
        self.oldest_journal = None;
        self.store.commit_markers(&trees)?;
        for tree in trees {
            self.store.flush(tree)?;
        }
        Ok(true)
    }

    /// Records the oldest journal while fjall still needs it, so that the next start can detect its loss.
    fn record_needed_journal(&self) {
        let Store { directory, last_sync, .. } = &*self.store;
        let Some(&journal) = inspection::list_journals(directory).unwrap_or_default().first() else { return };
        // Only the existing record covers commits from before the store was opened.
        let recorded = NeededJournal::read(directory).filter(|recorded| recorded.journal == journal);
        let mut needed = NeededJournal::new(journal, self.store.tree(Keyspace::Slots).id());
        for tree in self.store.managed_trees() {
            // Read the version first: if a flush replaces it concurrently, the recorded version is obsolete and has no effect.
            let version = tree.version();
            let is_recorded =
                recorded.as_ref().is_some_and(|recorded| recorded.version(tree.id()) == Some(version));
            // Use the memtable ID, because tables cannot show whether a commit was flushed: compaction may have dropped all its
            // entries.
            if is_recorded
                || last_sync.memtable(journal, tree.id()) == Some(tree.keyspace.tree.active_memtable().id())
            {
                needed.add(tree.id(), version);
            }
        }
        // Check last that the journal exists, which proves that fjall did not delete it while the versions were read.
        if !needed.is_empty()
            && recorded.as_ref() != Some(&needed)
            && directory.join(format!("{journal}.jnl")).exists()
        {
            needed.write(directory);
        }
    }
}
