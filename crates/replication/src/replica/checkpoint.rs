//! Restores the counters (of keys and bytes) and the anti-entropy checksums at startup, without scanning the objects.
//! For each commit, the [`ledger`] appends a record of how these values change to the *summary log*. A *checkpoint* contains the
//! values as of one record, and startup replays the later records. A background task periodically *folds* the log: it applies the
//! records to the checkpoint and then deletes the records. A clean shutdown also writes a checkpoint and deletes the records.
//!
//! The checkpoint is valid only together with its *header*, under the key `sums`. This makes a downgrade safe. Earlier releases do not
//! maintain the [`index`], and version 0.5.0 and earlier do not log their writes. But they all replace or delete the header when
//! they start, which shows that the index and the checkpoint may be stale. Version 0.6.0 also does not accept the current header, and
//! recounts its objects. It must, because it finds expired keys through due times that the current log does not have.
//!
//! ```text
//! header = version:u8 (5)  first_record:u64  cleared_until:u64*  crc32:u32      little endian
//! ```

use super::flushed::FlushTimes;
use super::{Counters, Leaves, Replica, ReplicaError, counters_codec, index, ledger, recount};
use crate::storage::{DiskSpace, Engine, EngineError, Keyspace, Mutation, ScanRange, SummaryLog, Work};
use annulus_store::database::Database;
use bytes::{Buf, BufMut, Bytes};
use dynamo::hlc::Hlc;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

const HEADER_KEY: &[u8] = b"sums";
const CHECKPOINT_KEY: &[u8] = b"sums-checkpoint";
const VERSION: u8 = 5;
/// The version of the header that version 0.6.0 writes. Its log can be replayed, and [`counters_codec`] knows its checkpoint.
const VERSION_WITHOUT_INDEX: u8 = 4;
/// Number of records at which the log is folded. It bounds the replay at startup.
const RECORDS_MAX: u64 = 8192;
/// Size at which the log is folded even if it has fewer records. For comparison, a checkpoint takes 1.3 MB.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// Interval between checks of whether the log must be folded.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum free disk space for writing a checkpoint, except at a clean shutdown.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// A record number beyond every record, for replaying the whole log.
const END_OF_LOG: u64 = u64::MAX;

/// The counters and checksums as of one record of the log.
struct Checkpoint {
    counters: Counters,
    /// The checksums: one for each leaf of the anti-entropy hash tree.
    leaves: Leaves,
    /// The first record that the checkpoint does not include.
    first_record: u64,
    /// For each database, the time of the last `FLUSHDB` whose keys have all been removed from the disk. Empty if unknown.
    cleared_until: Vec<u64>,
    /// Keys of the records before `first_record` that have yet to be deleted.
    folded: Vec<Bytes>,
}

/// Restores the counters and checksums from the checkpoint, or recomputes them if there is none. Enables the summary log, unless
/// the disk is too full to store a first checkpoint. `flushed` holds the time of each database's last `FLUSHDB`.
pub(super) fn restore(
    engine: &dyn Engine,
    log: &SummaryLog,
    flushed: &FlushTimes,
    now: Hlc,
) -> Result<(Counters, Leaves), EngineError> {
    mark_index_if_stale(engine)?;
    let checkpoint = match Checkpoint::load(engine, END_OF_LOG)? {
        Some(checkpoint) => {
            log.start(checkpoint.first_record);
            checkpoint.schedule_hidden_key_scans(flushed, now);
            checkpoint
        }
        None => first_checkpoint(engine, log, flushed, now)?,
    };
    Ok((checkpoint.counters, checkpoint.leaves))
}

/// Marks the index as stale if an earlier release may have changed the objects, and upgrades the header of version 0.6.0.
fn mark_index_if_stale(engine: &dyn Engine) -> Result<(), EngineError> {
    let stored = engine.get(Keyspace::Meta, HEADER_KEY)?.unwrap_or_default();
    let header = Header::decode(&stored);
    if header.is_some() && stored.first() == Some(&VERSION) {
        return Ok(());
    }
    let (items_max, bytes_max) = (1, 1);
    let is_empty =
        |space| Ok(engine.scan(space, &ScanRange::everything(), items_max, bytes_max)?.items.is_empty());
    let is_stale = !(is_empty(Keyspace::Data)? && is_empty(Keyspace::Index)?);
    let upgrade = header.map(|header| put(HEADER_KEY, header.encode()));
    let changes: Vec<Mutation> = upgrade.into_iter().chain(is_stale.then(index::stale_marker)).collect();
    if changes.is_empty() { Ok(()) } else { engine.commit(&changes) }
}

/// Creates a checkpoint for a store that is new, was last opened by version 0.5.0 or earlier, or has no usable checkpoint.
fn first_checkpoint(
    engine: &dyn Engine,
    log: &SummaryLog,
    flushed: &FlushTimes,
    now: Hlc,
) -> Result<Checkpoint, EngineError> {
    let header = engine.get(Keyspace::Meta, HEADER_KEY)?;
    let legacy_counters = header.clone().and_then(counters_codec::decode);
    let (has_legacy_counters, folded) = (legacy_counters.is_some(), record_keys_from(engine, 0)?);
    let (counters, leaves) = legacy_counters.map_or_else(|| recount::count_all(engine, &flushed.times()), Ok)?;
    // Version 0.5.0 and earlier save their counters only if all keys that `FLUSHDB` deleted have been removed from the disk.
    let cleared_until = if has_legacy_counters { flushed.times() } else { Vec::new() };
    let first_record = folded.last().and_then(|key| SummaryLog::number(key)).unwrap_or(0) + 1;
    let checkpoint = Checkpoint { counters, leaves, first_record, cleared_until, folded };
    match has_legacy_counters {
        true => checkpoint.schedule_hidden_key_scans(flushed, now),
        // Pass no `cleared_until` times, because keys that any earlier `FLUSHDB` deleted may still be on disk.
        false => flushed.mark_slots_with_hidden_keys(&checkpoint.counters, &[]),
    }
    if engine.disk().is_ok_and(|disk| disk.bytes_free >= FREE_BYTES_MIN) {
        engine.commit(&checkpoint.changes())?;
        log.start(first_record);
    } else if header.is_some() {
        // The log stays disabled, so the stored counters become stale. Invalidate them.
        engine.commit(&[remove(Bytes::from_static(HEADER_KEY))])?;
    }
    Ok(checkpoint)
}

impl Replica {
    /// Folds the summary log into the checkpoint whenever the log is large, or all keys of a `FLUSHDB` have been removed from the
    /// disk. Returns only if the log is disabled. `reserve_bytes` is the free disk space below which the node rejects writes.
    pub async fn run_checkpointer(self: Arc<Self>, reserve_bytes: u64) {
        let log = self.committer().summary_log();
        let header = self.reader().run(Work::Scan, |engine| Header::load(engine).ok().flatten()).await;
        let (Some(mut last_fold), mut bytes_at_last_fold) = (header, 0) else { return };
        // Fold even if the disk is too full for new data: deletions keep growing the log, and folding frees more space than it uses.
        let has_space = || {
            let is_enough = |disk: DiskSpace| disk.bytes_free >= reserve_bytes / 4 + FREE_BYTES_MIN;
            self.committer().has_disk_space() || self.engine().disk_for_deletions().is_ok_and(is_enough)
        };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (Some(end), bytes) = (log.next_number(), log.bytes()) else { return };
            let time = |times: &[u64], database: usize| times.get(database).copied().unwrap_or(0);
            let is_newer =
                |cleared: &Vec<u64>| (0..cleared.len()).any(|at| cleared[at] > time(&last_fold.cleared_until, at));
            let was_ever_flushed = self.flush_version() > 0;
            let cleared_until = was_ever_flushed.then(|| self.flushed.cleared_until()).flatten();
            let is_due = end.saturating_sub(last_fold.first_record) >= RECORDS_MAX
                || bytes - bytes_at_last_fold >= LOG_BYTES_MAX
                || cleared_until.as_ref().is_some_and(is_newer);
            if is_due && has_space() {
                if let Err(error) = self.fold_log(end).await {
                    tracing::warn!(%error, "cannot save a checkpoint of the counters");
                }
                last_fold =
                    Header { first_record: end, cleared_until: cleared_until.unwrap_or(last_fold.cleared_until) };
                bytes_at_last_fold = bytes;
            }
        }
    }

    /// Replaces the records before number `end` with a new checkpoint. After an error, the old checkpoint and the records remain
    /// valid.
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
        let reservation = self.committer().reserve_maintenance().await;
        self.committer().submit(changes, reservation).await?;
        // Disable the log only after the header is removed, because the log must be complete while the header exists.
        if is_corrupt {
            self.committer().summary_log().stop();
        }
        Ok(())
    }

    /// Saves the in-memory counters as a checkpoint, so that the garbage collector can skip most scans after the next start. Call
    /// this only at shutdown, when nothing writes any more. Returns whether the counters were saved; if not, the log remains valid.
    ///
    /// # Errors
    /// Fails if the engine fails. Nothing is saved in that case.
    pub fn save_counters(&self) -> Result<bool, EngineError> {
        let (engine, counts) = (self.engine().as_ref(), counters_codec::encode(&self.counters, &self.leaves));
        // The overlay holds the writes that are not committed yet. A write is counted and added to the overlay under one lock. So
        // if no write is pending there and no commit has failed, the counters match the engine's contents.
        if self.committer().failed_commits() > 0 || self.objects.overlay.has_pending() {
            return Ok(false);
        }
        let folded = record_keys_from(engine, Header::load(engine)?.map_or(0, |header| header.first_record))?;
        let after_folded = folded.last().and_then(|key| SummaryLog::number(key)).unwrap_or(0) + 1;
        let first_record = self.committer().summary_log().next_number().unwrap_or(after_folded);
        let cleared_until = match self.flushed.cleared_until() {
            Some(cleared_until) => cleared_until,
            None => Checkpoint::load(engine, END_OF_LOG)?.map(|logged| logged.cleared_until).unwrap_or_default(),
        };
        let header = Header { first_record, cleared_until };
        engine.commit(&changes(&header, counts, &folded))?;
        Ok(true)
    }
}

impl Checkpoint {
    /// Loads the stored checkpoint and replays the records before `end`. Returns `None` if the checkpoint is missing, or
    /// if it or a record cannot be decoded.
    fn load(engine: &dyn Engine, end: u64) -> Result<Option<Self>, EngineError> {
        let Some(Header { first_record, cleared_until }) = Header::load(engine)? else { return Ok(None) };
        let counts = engine.get(Keyspace::Meta, CHECKPOINT_KEY)?.and_then(counters_codec::decode);
        let mut loaded = counts.map(|(counters, leaves)| Self {
            counters,
            leaves,
            first_record,
            cleared_until,
            folded: Vec::new(),
        });
        engine.visit(Keyspace::Meta, &SummaryLog::range(first_record), &mut |key, record| {
            let Some(number) = SummaryLog::number(key).filter(|&number| number < end) else {
                return ControlFlow::Break(());
            };
            loaded = loaded.take().and_then(|checkpoint| checkpoint.replay(number, key, record));
            ControlFlow::Continue(())
        })?;
        if loaded.is_none() {
            tracing::warn!(
                "the checkpoint of the counters is corrupt or outdated; all objects are counted at startup"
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

    /// Schedules a scan of the hash slots that may still contain *hidden* keys: keys that `FLUSHDB` deleted, but that are still on
    /// disk. For each database without such keys, records that all its keys were written after its last `FLUSHDB`.
    fn schedule_hidden_key_scans(&self, flushed: &FlushTimes, now: Hlc) {
        flushed.mark_slots_with_hidden_keys(&self.counters, &self.cleared_until);
        for (database, time) in Database::of_clients().zip(flushed.times()) {
            let cleared_until = self.cleared_until.get(usize::from(database.number())).copied().unwrap_or(0);
            self.counters.database(database).resume(Hlc(time), time <= cleared_until, now);
        }
    }

    fn changes(&self) -> Vec<Mutation> {
        let header = Header { first_record: self.first_record, cleared_until: self.cleared_until.clone() };
        changes(&header, counters_codec::encode(&self.counters, &self.leaves), &self.folded)
    }
}

struct Header {
    first_record: u64,
    cleared_until: Vec<u64>,
}

impl Header {
    fn load(engine: &dyn Engine) -> Result<Option<Self>, EngineError> {
        Ok(engine.get(Keyspace::Meta, HEADER_KEY)?.and_then(|bytes| Self::decode(&bytes)))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut body, checksum) = bytes.split_last_chunk::<4>()?;
        if !matches!(body.first(), Some(&(VERSION | VERSION_WITHOUT_INDEX)))
            || crc32fast::hash(body) != u32::from_le_bytes(*checksum)
        {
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

/// Returns the changes that store a checkpoint and delete the records that it includes.
fn changes(header: &Header, counts: Bytes, folded: &[Bytes]) -> Vec<Mutation> {
    let stored = [put(HEADER_KEY, header.encode()), put(CHECKPOINT_KEY, counts)];
    stored.into_iter().chain(folded.iter().cloned().map(remove)).collect()
}

fn put(key: &'static [u8], value: Bytes) -> Mutation {
    Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(key), value }
}

fn remove(key: Bytes) -> Mutation {
    Mutation::Remove { space: Keyspace::Meta, key }
}

/// Returns the keys of the stored log records whose numbers are at least `first`.
fn record_keys_from(engine: &dyn Engine, first: u64) -> Result<Vec<Bytes>, EngineError> {
    let mut keys = Vec::new();
    engine.visit(Keyspace::Meta, &SummaryLog::range(first), &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;
    Ok(keys)
}
