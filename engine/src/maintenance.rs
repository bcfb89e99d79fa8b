//! The maintenance thread. It flushes memtables, and once a second checks the engine's health, frees obsolete files and measures the disk.

use crate::accounting::{Accounting, Measurement};
use crate::compaction::Compactions;
use crate::engine::Space;
use crate::inspection;
use crate::needed_journal::NeededJournal;
use crate::room::{KEPT_FREE_BYTES, free_bytes};
use crate::store::{Store, accepts_flush};
use crate::tree::Tree;
use fjall::{AbstractTree, PersistMode};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// Most bytes committed between two [releases](Store::release), which start new journals and let flushes drop overwritten values.
const RELEASE_BYTES_MAX: u64 = 16 << 20;
/// All memtables are flushed when a sealed journal has been the oldest for this long, so that idle trees do not retain journals.
const JOURNAL_AGE_MAX: Duration = Duration::from_secs(30);
/// The limit on that time while the journals are too large or the disk is full.
const JOURNAL_AGE_MAX_WHEN_SHORT: Duration = Duration::from_secs(2);
/// Sealed journals may take one part in this many of what the tables take.
const JOURNALS_DIVISOR: u64 = 12;
/// Space beyond the need of compactions at which a read-only store asks to be reopened.
const REOPEN_BYTES: u64 = 64 << 20;

/// The state of the thread.
pub(super) struct Maintenance {
    store: Arc<Store>,
    compactions: Arc<Compactions>,
    accounting: Arc<Accounting>,
    journal_bytes_max: u64,
    /// Set if the store was opened without background work, because the disk lacked this much free space.
    read_only_below_bytes: Option<u64>,
    /// The store's committed bytes at the last release.
    released_at_bytes: u64,
    /// The oldest sealed journal, and since when it has been the oldest.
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

    /// The body of the thread.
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
            self.release()?;
        }
        store.flush(tree)
    }

    fn is_release_due(&self) -> bool {
        let unreleased_bytes = self.store.committed_bytes.load(Relaxed) - self.released_at_bytes;
        unreleased_bytes >= self.store.write_buffer_bytes.min(RELEASE_BYTES_MAX)
    }

    fn release(&mut self) -> Result<(), fjall::Error> {
        self.released_at_bytes = self.store.committed_bytes.load(Relaxed);
        self.store.release().map(drop)
    }

    fn check(&mut self) -> Result<(), fjall::Error> {
        let (store, free_bytes) = (self.store.clone(), free_bytes(&self.store.directory).unwrap_or(u64::MAX));
        // Every commit has flushed the journal's buffer, so this writes nothing. It fails if a worker of fjall has failed.
        if let Err(error) = store.database.persist(PersistMode::Buffer) {
            // With space on the disk, the cause may be an unreadable table.
            let reason = format!("background work failed with {free_bytes} bytes free on the disk: {error}");
            store.lifecycle.fail(&reason, free_bytes >= 2 * KEPT_FREE_BYTES);
            return Ok(());
        }
        match self.read_only_below_bytes {
            Some(bytes) if free_bytes >= bytes + REOPEN_BYTES => {
                store.lifecycle.fail("the disk has space again", false)
            }
            Some(_) => {}
            None => {
                if self.evict_journals()?
                    || self.is_release_due()
                    || store.managed_trees().any(Tree::has_old_versions)
                {
                    self.release()?;
                }
            }
        }
        self.record_needed_journal();
        self.accounting.measure(&store, &self.compactions)
    }

    /// Flushes all trees if sealed journals are too old or too large. Returns whether it did.
    fn evict_journals(&mut self) -> Result<bool, fjall::Error> {
        let journals = inspection::journals(&self.store.directory).unwrap_or_default();
        let [oldest, _, ..] = journals[..] else { return Ok(false) };
        let since = self
            .oldest_journal
            .filter(|(known, _)| *known == oldest)
            .map_or_else(Instant::now, |(_, since)| since);
        self.oldest_journal = Some((oldest, since));
        let Measurement { usage, writable_bytes, .. } = self.accounting.latest();
        let bytes_max = self.journal_bytes_max.min(usage.table_bytes / JOURNALS_DIVISOR);
        let sealed_bytes = (journals.len() as u64 - 1) * inspection::SEALED_JOURNAL_BYTES_MIN;
        let is_short = sealed_bytes > bytes_max.min(writable_bytes);
        let is_old = since.elapsed() >= if is_short { JOURNAL_AGE_MAX_WHEN_SHORT } else { JOURNAL_AGE_MAX };
        // Under heavy load no journal stays the oldest for long, so their size must also trigger an eviction.
        let is_far_over = sealed_bytes > bytes_max + inspection::SEALED_JOURNAL_BYTES_MIN;
        let trees: Vec<&Tree> = self.store.managed_trees().collect();
        // Each eviction adds a run to every tree.
        let is_behind = writable_bytes > 0 && trees.iter().any(|tree| tree.is_behind());
        if !(is_old || is_far_over) || is_behind || !trees.iter().all(|tree| accepts_flush(tree)) {
            return Ok(false);
        }
        self.oldest_journal = None;
        self.store.mark(&trees)?;
        for tree in trees {
            self.store.flush(tree)?;
        }
        Ok(true)
    }

    /// Records the oldest journal while the engine needs it, so that the next start detects its loss.
    fn record_needed_journal(&self) {
        let Store { directory, last_sync, .. } = &*self.store;
        let Some(&journal) = inspection::journals(directory).unwrap_or_default().first() else { return };
        // Commits from before this start are known only from the existing record.
        let recorded = NeededJournal::read(directory).filter(|recorded| recorded.journal == journal);
        let mut needed = NeededJournal::new(journal, self.store.space(Space::Slots).id());
        for tree in self.store.managed_trees() {
            // The version first: if a flush replaces it meanwhile, the record has no effect.
            let version = tree.version();
            let is_recorded =
                recorded.as_ref().is_some_and(|recorded| recorded.version(tree.id()) == Some(version));
            // The tables cannot show whether a commit was flushed: compaction may have dropped all its entries.
            if is_recorded
                || last_sync.memtable(journal, tree.id()) == Some(tree.keyspace.tree.active_memtable().id())
            {
                needed.add(tree.id(), version);
            }
        }
        // Checked last: fjall cannot have deleted the journal while the versions were read.
        if !needed.is_empty()
            && recorded.as_ref() != Some(&needed)
            && directory.join(format!("{journal}.jnl")).exists()
        {
            needed.write(directory);
        }
    }
}
