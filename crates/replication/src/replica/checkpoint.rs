//! Restores the counters (of keys and bytes) and the anti-entropy checksums at startup, without scanning the objects.
//! For each commit, the [`ledger`] appends a record of how these values change to the *summary log*. A *checkpoint* contains the
//! values as of one record, and startup replays the later records. A background task periodically *folds* the log: it applies the
//! records to the checkpoint and then deletes the records. A clean shutdown also writes a checkpoint and deletes the records.
//!
//! The checkpoint is valid only together with its *header*, under the key `sums`. If the header is missing or has another version,
//! the objects are counted again, and the [`index`] is rebuilt.
//!
//! ```text
//! header = version:u8 (5)  first_record:u64  cleared_until:u64*  crc32:u32      little endian
//! ```

use crate::replica::summary::{Counters, Leaves, counters_codec, index};
use crate::replica::table::{ledger, recount};
use crate::storage::{Engine, EngineError, Keyspace, Mutation, ScanRange, SummaryLog};
use bytes::{Buf, BufMut, Bytes};
use std::ops::ControlFlow;

const HEADER_KEY: &[u8] = b"sums";
const CHECKPOINT_KEY: &[u8] = b"sums-checkpoint";
const VERSION: u8 = 5;
/// Minimum free disk space for writing a checkpoint, except at a clean shutdown.
pub(super) const FREE_BYTES_MIN: u64 = 16 << 20;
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

/// The summaries at startup.
pub(super) struct Restored {
    pub(super) counters: Counters,
    pub(super) leaves: Leaves,
    /// See [`Checkpoint::cleared_until`]. `None` if the objects have just been counted.
    pub(super) cleared_until: Option<Vec<u64>>,
}

/// Restores the counters and checksums from the checkpoint, or recomputes them if there is none. Enables the summary log, unless
/// the disk is too full to store a first checkpoint. `flush_times` has the time of each database's last `FLUSHDB`.
pub(super) fn restore(
    engine: &dyn Engine,
    log: &SummaryLog,
    flush_times: &[u64],
    obsolete_entries_max: usize,
) -> Result<Restored, EngineError> {
    mark_index_if_stale(engine)?;
    let Some(checkpoint) = Checkpoint::load(engine, END_OF_LOG)? else {
        return first_checkpoint(engine, log, flush_times, obsolete_entries_max);
    };
    log.start(checkpoint.first_record);
    let Checkpoint { counters, leaves, cleared_until, .. } = checkpoint;
    let counters = counters.with_obsolete_entries_max(obsolete_entries_max);
    Ok(Restored { counters, leaves, cleared_until: Some(cleared_until) })
}

/// Marks the index as stale unless there is a valid header. Releases that write no such header do not maintain the index.
fn mark_index_if_stale(engine: &dyn Engine) -> Result<(), EngineError> {
    if Header::load(engine)?.is_some() {
        return Ok(());
    }
    let items_max = 1;
    let bytes_max = 1;
    let is_empty =
        |space| Ok(engine.scan(space, &ScanRange::everything(), items_max, bytes_max)?.items.is_empty());
    let is_stale = !(is_empty(Keyspace::Data)? && is_empty(Keyspace::Index)?);
    if is_stale { engine.commit(&[index::stale_marker()]) } else { Ok(()) }
}

/// Creates a checkpoint for a store that is new, or has no usable checkpoint.
fn first_checkpoint(
    engine: &dyn Engine,
    log: &SummaryLog,
    flush_times: &[u64],
    obsolete_entries_max: usize,
) -> Result<Restored, EngineError> {
    let folded = record_keys_from(engine, 0)?;
    let (counters, leaves) = recount::count_all(engine, flush_times, obsolete_entries_max)?;
    let first_record = folded.last().and_then(|key| SummaryLog::number(key)).unwrap_or(0) + 1;
    let checkpoint = Checkpoint { counters, leaves, first_record, cleared_until: Vec::new(), folded };
    if engine.disk().is_ok_and(|disk| disk.bytes_free >= FREE_BYTES_MIN) {
        engine.commit(&checkpoint.changes())?;
        log.start(first_record);
    } else if engine.get(Keyspace::Meta, HEADER_KEY)?.is_some() {
        // The log stays disabled, so the stored counters become stale. Invalidate them.
        engine.commit(&[invalidation()])?;
    }
    let Checkpoint { counters, leaves, .. } = checkpoint;
    Ok(Restored { counters, leaves, cleared_until: None })
}

/// Returns the mutations that replace the records before number `end` with a new checkpoint, or `None` if the log is corrupt.
pub(super) fn fold(
    engine: &dyn Engine,
    end: u64,
    cleared_until: Option<Vec<u64>>,
) -> Result<Option<Vec<Mutation>>, EngineError> {
    let Some(checkpoint) = Checkpoint::load(engine, end)? else { return Ok(None) };
    let cleared_until = cleared_until.unwrap_or(checkpoint.cleared_until);
    Ok(Some(Checkpoint { cleared_until, ..checkpoint }.changes()))
}

/// Replaces the checkpoint and the whole log with the encoded `counts`.
pub(super) fn save(
    engine: &dyn Engine,
    log: &SummaryLog,
    counts: Bytes,
    cleared_until: Option<Vec<u64>>,
) -> Result<(), EngineError> {
    let folded = record_keys_from(engine, Header::load(engine)?.map_or(0, |header| header.first_record))?;
    let after_folded = folded.last().and_then(|key| SummaryLog::number(key)).unwrap_or(0) + 1;
    let first_record = log.next_number().unwrap_or(after_folded);
    let cleared_until = match cleared_until {
        Some(cleared_until) => cleared_until,
        None => Checkpoint::load(engine, END_OF_LOG)?.map(|logged| logged.cleared_until).unwrap_or_default(),
    };
    engine.commit(&changes(&Header { first_record, cleared_until }, counts, &folded))
}

/// Returns the mutation that invalidates the checkpoint.
pub(super) fn invalidation() -> Mutation {
    remove(Bytes::from_static(HEADER_KEY))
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

    fn changes(&self) -> Vec<Mutation> {
        let header = Header { first_record: self.first_record, cleared_until: self.cleared_until.clone() };
        changes(&header, counters_codec::encode(&self.counters, &self.leaves), &self.folded)
    }
}

pub(super) struct Header {
    pub(super) first_record: u64,
    pub(super) cleared_until: Vec<u64>,
}

impl Header {
    pub(super) fn load(engine: &dyn Engine) -> Result<Option<Self>, EngineError> {
        Ok(engine.get(Keyspace::Meta, HEADER_KEY)?.and_then(|bytes| Self::decode(&bytes)))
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
