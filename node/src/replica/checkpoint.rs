//! Restores the counters and the sums of anti-entropy at a start, without reading the objects.
//!
//! A *checkpoint* has them as of one record of the change log, and the [`ledger`] writes what each later commit changes. A start replays
//! those records. In the background, they are folded into a new checkpoint and deleted; a clean stop does so too.
//!
//! The checkpoint counts only with its *header*, under the key `sums`. Earlier releases keep their own counts there, and delete that key at
//! every start. So after a rollback, whose writes are not logged, the objects are counted again.
//!
//! ```text
//! header = version:u8 (4)  first_record:u64  cleared_until:u64*  crc32:u32      little endian
//! ```

use super::flushed::Flushed;
use super::{Counters, Leaves, Replica, ReplicaError, kept, ledger, recount};
use crate::storage::{Change, ChangeLog, DiskSpace, Engine, EngineError, Space, Work};
use bytes::{Buf, BufMut, Bytes};
use dynamo::hlc::Hlc;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

const HEADER_KEY: &[u8] = b"sums";
const CHECKPOINT_KEY: &[u8] = b"sums-checkpoint";
const VERSION: u8 = 4;
/// The log is folded once it reaches either of these sizes. A checkpoint takes 1.3 MB, and a start replays about this much at most.
const RECORDS_MAX: u64 = 8192;
const LOG_BYTES_MAX: u64 = 8 << 20;
const FOLD_INTERVAL: Duration = Duration::from_secs(1);
/// No checkpoint is written with less free disk space, except at a clean stop.
const FREE_BYTES_MIN: u64 = 16 << 20;

/// Counts as of a record of the log.
struct Checkpoint {
    counters: Counters,
    leaves: Leaves,
    /// The first record that the counts do not include.
    first_record: u64,
    /// For each database, a flush of which nothing is left to be removed. Empty: unknown.
    cleared_until: Vec<u64>,
    /// Keys of the records before `first_record` that are still stored.
    folded: Vec<Bytes>,
}

/// Restores or recounts what a node stores, and turns the change log on.
pub(super) fn restore(
    engine: &dyn Engine,
    log: &ChangeLog,
    flushed: &Flushed,
    now: Hlc,
) -> Result<(Counters, Leaves), EngineError> {
    let checkpoint = match Checkpoint::load(engine, u64::MAX)? {
        Some(checkpoint) => {
            log.start(checkpoint.first_record);
            checkpoint.expect_hidden_keys(flushed, now);
            checkpoint
        }
        None => first_checkpoint(engine, log, flushed, now)?,
    };
    Ok((checkpoint.counters, checkpoint.leaves))
}

/// For a store that is new, was last opened by an earlier release, or has a corrupt checkpoint.
fn first_checkpoint(
    engine: &dyn Engine,
    log: &ChangeLog,
    flushed: &Flushed,
    now: Hlc,
) -> Result<Checkpoint, EngineError> {
    let header = engine.get(Space::Meta, HEADER_KEY)?;
    let kept = header.clone().and_then(kept::decode);
    let (is_kept, folded) = (kept.is_some(), record_keys(engine, 0)?);
    let (counters, leaves) = kept.map_or_else(|| recount::count(engine, flushed.of_first()), Ok)?;
    // Earlier releases keep their counts only if no flushed key is left.
    let cleared_until = if is_kept { flushed.times() } else { Vec::new() };
    let first_record = folded.last().and_then(|key| ChangeLog::number(key)).unwrap_or(0) + 1;
    let checkpoint = Checkpoint { counters, leaves, first_record, cleared_until, folded };
    match is_kept {
        true => checkpoint.expect_hidden_keys(flushed, now),
        false => flushed.look_for_what_is_left(&checkpoint.counters, &[]),
    }
    if engine.disk().is_ok_and(|disk| disk.bytes_free >= FREE_BYTES_MIN) {
        engine.commit(&checkpoint.changes())?;
        log.start(first_record);
    } else if header.is_some() {
        engine.commit(&[remove(Bytes::from_static(HEADER_KEY))])?;
    }
    Ok(checkpoint)
}

impl Replica {
    /// Folds the change log into the checkpoint whenever it has grown or a flush has been cleared, for as long as the node runs.
    pub async fn keep_checkpoint(self: Arc<Self>, reserve_bytes: u64) {
        let log = self.committer().change_log();
        let header = self.reader().run(Work::Scan, |engine| Header::load(engine).ok().flatten()).await;
        let (Some(mut folded), mut folded_bytes) = (header, 0) else { return };
        // On a full disk, deletions fill the log, and folding it frees more than it writes.
        let has_room = || {
            let is_enough = |disk: DiskSpace| disk.bytes_free >= reserve_bytes / 4 + FREE_BYTES_MIN;
            self.committer().has_room() || self.engine().disk_for_deletions().is_ok_and(is_enough)
        };
        loop {
            tokio::time::sleep(FOLD_INTERVAL).await;
            let (Some(end), bytes) = (log.next_number(), log.bytes()) else { return };
            let time = |times: &[u64], database: usize| times.get(database).copied().unwrap_or(0);
            let is_newer =
                |cleared: &Vec<u64>| (0..cleared.len()).any(|at| cleared[at] > time(&folded.cleared_until, at));
            let cleared_until = (self.flushes() > 0).then(|| self.flushed.cleared_until()).flatten();
            let is_due = end.saturating_sub(folded.first_record) >= RECORDS_MAX
                || bytes - folded_bytes >= LOG_BYTES_MAX
                || cleared_until.as_ref().is_some_and(is_newer);
            if is_due && has_room() {
                if let Err(error) = self.fold_log(end).await {
                    tracing::warn!(%error, "cannot save a checkpoint of the counters");
                }
                folded =
                    Header { first_record: end, cleared_until: cleared_until.unwrap_or(folded.cleared_until) };
                folded_bytes = bytes;
            }
        }
    }

    /// Replaces the records before a number by a new checkpoint. After an error, the old checkpoint and the records still apply.
    async fn fold_log(&self, end: u64) -> Result<(), ReplicaError> {
        self.committer().barrier().await?;
        let cleared_until = self.flushed.cleared_until();
        let fold = move |engine: &dyn Engine| {
            let Some(checkpoint) = Checkpoint::load(engine, end)? else { return Ok(None) };
            let cleared_until = cleared_until.unwrap_or(checkpoint.cleared_until);
            Ok::<_, EngineError>(Some(Checkpoint { cleared_until, ..checkpoint }.changes()))
        };
        let changes = self.reader().run(Work::Scan, fold).await?;
        let is_corrupt = changes.is_none();
        let changes = changes.unwrap_or_else(|| vec![remove(Bytes::from_static(HEADER_KEY))]);
        let reservation = self.committer().reserve_control().await;
        self.committer().submit(changes, reservation).await?;
        // Only now: while the header is stored, the log has to be complete.
        if is_corrupt {
            self.committer().change_log().stop();
        }
        Ok(())
    }

    /// Saves the counts in memory as a checkpoint, which spares the collector most scans after the next start. To be called once the
    /// committer is closed and nothing else writes. Returns whether they were saved; if not, the log still applies.
    ///
    /// # Errors
    /// When the engine fails; then nothing is saved.
    pub fn keep_counts(&self) -> Result<bool, EngineError> {
        let (engine, counts) = (self.engine().as_ref(), kept::encode(&self.counters, &self.leaves));
        // An object is counted and becomes pending under one lock. So if none is pending now, the counts are those of the engine.
        if self.failed_commits() > 0 || self.objects.overlay.has_pending() {
            return Ok(false);
        }
        let folded = record_keys(engine, Header::load(engine)?.map_or(0, |header| header.first_record))?;
        let after_folded = folded.last().and_then(|key| ChangeLog::number(key)).unwrap_or(0) + 1;
        let first_record = self.committer().change_log().next_number().unwrap_or(after_folded);
        let cleared_until = match self.flushed.cleared_until() {
            Some(cleared_until) => cleared_until,
            None => Checkpoint::load(engine, u64::MAX)?.map(|logged| logged.cleared_until).unwrap_or_default(),
        };
        let header = Header { first_record, cleared_until };
        engine.commit(&changes(&header, counts, &folded))?;
        Ok(true)
    }
}

impl Checkpoint {
    /// The stored checkpoint with the records before `end` applied. `None`: there is none, or it cannot be decoded.
    fn load(engine: &dyn Engine, end: u64) -> Result<Option<Self>, EngineError> {
        let Some(Header { first_record, cleared_until }) = Header::load(engine)? else { return Ok(None) };
        let counts = engine.get(Space::Meta, CHECKPOINT_KEY)?.and_then(kept::decode);
        let mut loaded = counts.map(|(counters, leaves)| Self {
            counters,
            leaves,
            first_record,
            cleared_until,
            folded: Vec::new(),
        });
        engine.visit(Space::Meta, &ChangeLog::range(first_record), &mut |key, record| {
            let Some(number) = ChangeLog::number(key).filter(|&number| number < end) else {
                return ControlFlow::Break(());
            };
            loaded = loaded.take().and_then(|checkpoint| checkpoint.replay(number, key, record));
            ControlFlow::Continue(())
        })?;
        if loaded.is_none() {
            tracing::warn!(
                "cannot read the checkpoint of the counters; all objects are counted at the next start"
            );
        }
        Ok(loaded)
    }

    fn replay(mut self, number: u64, key: &[u8], record: &[u8]) -> Option<Self> {
        ledger::replay(record, &self.counters, &self.leaves, &mut self.cleared_until)?;
        self.first_record = number + 1;
        self.folded.push(Bytes::copy_from_slice(key));
        Some(self)
    }

    /// Has the slots scanned in which flushed keys may be left.
    fn expect_hidden_keys(&self, flushed: &Flushed, now: Hlc) {
        flushed.look_for_what_is_left(&self.counters, &self.cleared_until);
        if !flushed.is_any_left() {
            self.counters.all_are_since(flushed.of_first(), now);
        }
    }

    fn changes(&self) -> Vec<Change> {
        let header = Header { first_record: self.first_record, cleared_until: self.cleared_until.clone() };
        changes(&header, kept::encode(&self.counters, &self.leaves), &self.folded)
    }
}

struct Header {
    first_record: u64,
    cleared_until: Vec<u64>,
}

impl Header {
    fn load(engine: &dyn Engine) -> Result<Option<Self>, EngineError> {
        Ok(engine.get(Space::Meta, HEADER_KEY)?.and_then(|bytes| Self::decode(&bytes)))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut body, checksum) = bytes.split_last_chunk::<4>()?;
        if body.first() != Some(&VERSION) || crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        body.advance(1);
        let first_record = body.try_get_u64_le().ok()?;
        Some(Self { first_record, cleared_until: std::iter::from_fn(|| body.try_get_u64_le().ok()).collect() })
    }

    fn encode(&self) -> Bytes {
        let mut bytes = vec![VERSION];
        [self.first_record].iter().chain(&self.cleared_until).for_each(|number| bytes.put_u64_le(*number));
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes.into()
    }
}

/// The commit that stores a checkpoint and deletes the records that it includes.
fn changes(header: &Header, counts: Bytes, folded: &[Bytes]) -> Vec<Change> {
    let put = |key, value| Change::Put { space: Space::Meta, key: Bytes::from_static(key), value };
    let stored = [put(HEADER_KEY, header.encode()), put(CHECKPOINT_KEY, counts)];
    stored.into_iter().chain(folded.iter().cloned().map(remove)).collect()
}

fn remove(key: Bytes) -> Change {
    Change::Remove { space: Space::Meta, key }
}

fn record_keys(engine: &dyn Engine, first: u64) -> Result<Vec<Bytes>, EngineError> {
    let mut keys = Vec::new();
    engine.visit(Space::Meta, &ChangeLog::range(first), &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;
    Ok(keys)
}
