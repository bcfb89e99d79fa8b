//! The log of changed keys, from which a continuous archive learns what to copy. The ring's policy enables it.
//!
//! Each commit includes a *record* with the names of the keys that it writes. A record's *position* is its byte offset in the log. The
//! log is complete from position `first` on, so a reader whose cursor is below `first` has missed changes. A log that is too large
//! or is disabled *restarts*: `first` moves past every cursor.
//!
//! A volume that is rolled back to a snapshot reuses positions. Each process therefore writes a *run* with a random ID, and the log
//! remembers where the runs ended. A *mark* is a position in a run. If the log lacks a mark that it once had, it was rolled back.
//!
//! ```text
//! record = (length:u16  key)*                                                                 big endian
//! header = first:u64  end:u64  runs:u8  (run:u64  end:u64)*  (incarnation:u128  epoch:u64)*   the last run may have grown since
//! ```

use crate::invariant::Invariant;
use annulus_engine::{Engine, EngineError, Keyspace, Mutation, ScanRange};
use annulus_proto::v1::KeyLogMark;
use annulus_store::hidden_keys::is_archived;
use bytes::{Buf, BufMut, Bytes};
use dynamo::ring::Ring;
use dynamo::token::Token;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// The key under which the flush times are stored in [`Keyspace::Meta`].
pub const FLUSH_TIMES_KEY: &[u8] = b"flushed";
const HEADER_KEY: &[u8] = b"key-log";
const RECORD_PREFIX: &[u8] = b"key-log/";
/// The header is stored whenever the log has grown by this much, which bounds the scan at startup.
const HEADER_INTERVAL_BYTES: u64 = 16 << 20;
/// Maximum number of members that the header lists.
const WRITERS_MAX: usize = 4096;
/// Maximum number of runs that the header lists.
const RUNS_MAX: usize = 64;
/// How long a departing node waits for its log to be archived.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the key log. The records themselves are in [`Keyspace::Meta`].
#[derive(Default)]
pub struct KeyLog(Mutex<State>);

#[derive(Default)]
struct State {
    is_enabled: bool,
    first: u64,
    /// The position of the next record.
    end: u64,
    /// The end of the last successful commit. Unlike `end`, it does not fall in a crash.
    durable_end: KeyLogMark,
    /// The end of each run, oldest first.
    runs: Vec<KeyLogMark>,
    /// Whether the last run is that of this process.
    has_own_run: bool,
    /// For each member, the last epoch in which it could store writes. From this, the archiver learns of members that have joined and
    /// left while it was down.
    writers: BTreeMap<Uuid, u64>,
    /// Counts the changes to the header.
    version: u64,
    durable_version: u64,
    /// Once the ring has released this node: the epoch of that ring, and when the node stops waiting for the archiver.
    departure: Option<(u64, Instant)>,
}

/// What becomes durable with a commit.
pub(super) struct Appended {
    end: KeyLogMark,
    version: u64,
}

impl KeyLog {
    /// Loads the state from the disk. Call [`apply_ring`](Self::apply_ring) next.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn load(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        let Some(mut header) = engine.get(Keyspace::Meta, HEADER_KEY)? else { return Ok(()) };
        let (Ok(first), Ok(mut end), Ok(runs)) = (header.try_get_u64(), header.try_get_u64(), header.try_get_u8())
        else {
            return Err(EngineError::Corrupt(String::from("the header of the key log is truncated")));
        };
        let run = || Some(KeyLogMark { run: header.try_get_u64().ok()?, position: header.try_get_u64().ok()? });
        let runs = std::iter::from_fn(run).take(runs.into()).collect();
        let writer = || Some((Uuid::from_u128(header.try_get_u128().ok()?), header.try_get_u64().ok()?));
        let writers = std::iter::from_fn(writer).collect();
        engine.visit(Keyspace::Meta, &Self::records(end..u64::MAX), &mut |key, record| {
            end = Self::position_after(key, record);
            ControlFlow::Continue(())
        })?;
        let mut state = State { is_enabled: true, first, end, runs, writers, ..State::default() };
        state.durable_end = state.extend_last_run();
        *self.0.lock() = state;
        Ok(())
    }

    /// Applies a ring's policy and membership. `me` is this node's incarnation.
    pub(crate) fn apply_ring(&self, ring: &Ring, me: Uuid) {
        let mut state = self.0.lock();
        // Enabling also restarts a log that has been used before, so that no cursor spans the time in which it was disabled.
        let was_used = state.is_enabled || state.end > 0;
        if state.is_enabled != ring.policy.key_log && was_used || state.writers.len() > WRITERS_MAX {
            state.restart();
            state.writers.clear();
        }
        state.is_enabled = ring.policy.key_log;
        if !state.is_enabled {
            state.departure = None;
            return;
        }
        for member in ring.members.iter().filter(|member| !member.gone && !ring.is_released(member.index)) {
            if state.writers.insert(member.incarnation, ring.epoch) != Some(ring.epoch) {
                state.version += 1;
            }
        }
        let is_released = ring.member_by_incarnation(me).is_some_and(|me| ring.is_released(me.index));
        state.departure =
            is_released.then(|| state.departure.unwrap_or((ring.epoch, Instant::now() + DRAIN_TIMEOUT)));
    }

    /// Returns the positions in which the log is complete, including commits that are in progress.
    #[must_use]
    pub fn positions(&self) -> Range<u64> {
        let state = self.0.lock();
        state.first..state.end
    }

    /// Returns the mark before which all commits have finished.
    #[must_use]
    pub(crate) fn durable_end(&self) -> KeyLogMark {
        self.0.lock().durable_end
    }

    /// Returns whether the log has passed through a mark. If so, forgets the earlier runs.
    pub(crate) fn confirm(&self, mark: KeyLogMark) -> bool {
        let runs = &mut self.0.lock().runs;
        let index = runs.iter().position(|end| end.run == mark.run && end.position >= mark.position);
        runs.drain(..index.unwrap_or(0));
        index.is_some() || mark.position == 0
    }

    /// Returns the size of the records that are not archived yet.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let Range { start, end } = self.positions();
        end - start
    }

    /// Records that the log is archived up to `position`, in the ring with this `epoch`. `is_drained` permits a departing node to leave.
    /// Returns the members that could store writes in later rings.
    pub fn trim(&self, position: u64, epoch: u64, is_drained: bool) -> Vec<Uuid> {
        let mut state = self.0.lock();
        if position > state.first && position <= state.durable_end.position {
            state.first = position;
            state.version += 1;
        }
        if let Some((released_in, deadline)) = &mut state.departure
            && is_drained
            && *released_in <= epoch
        {
            *deadline = Instant::now();
        }
        state.writers.retain(|_, last_epoch| *last_epoch >= epoch);
        state.writers.iter().filter(|(_, last_epoch)| **last_epoch > epoch).map(|(id, _)| *id).collect()
    }

    /// Discards all records.
    pub fn restart(&self) {
        self.0.lock().restart();
    }

    /// Returns whether this node is departing, and still waits for its log to be archived.
    #[must_use]
    pub(crate) fn is_draining(&self) -> bool {
        self.0.lock().departure.is_some_and(|(_, deadline)| Instant::now() < deadline)
    }

    /// Adds a record, and the header if it has changed, to the changes of a commit. Skips the changes whose indexes are in `unlogged`,
    /// which is sorted.
    pub(super) fn append(&self, changes: &mut Vec<Mutation>, unlogged: &[usize]) -> Option<Appended> {
        let mut state = self.0.lock();
        if changes.is_empty() || !state.is_enabled && state.version == state.durable_version {
            return None;
        }
        let record = if state.is_enabled { encode_record(changes, unlogged) } else { Vec::new() };
        if !record.is_empty() {
            let position = state.end;
            state.end += record.len() as u64;
            state.version += u64::from(position / HEADER_INTERVAL_BYTES != state.end / HEADER_INTERVAL_BYTES);
            changes.push(Mutation::Put {
                space: Keyspace::Meta,
                key: Self::record_key(position),
                value: record.into(),
            });
        } else if state.is_enabled && changes.iter().any(is_flush) {
            // A flush names no keys. It still takes a position, so that its rollback is noticed.
            state.end += 1;
            state.version += 1;
        } else if state.end != state.durable_end.position {
            // A commit has failed, so the log has positions without records. Store the header, because nothing
            // else keeps these positions from being reused after a crash.
            state.version += 1;
        }
        if !state.has_own_run && state.end != state.durable_end.position {
            state.start_run();
        }
        let end = state.extend_last_run();
        if state.version != state.durable_version {
            changes.push(Mutation::Put {
                space: Keyspace::Meta,
                key: Bytes::from_static(HEADER_KEY),
                value: state.header(),
            });
        }
        Some(Appended { end, version: state.version })
    }

    pub(super) fn committed(&self, Appended { end, version }: Appended) {
        let mut state = self.0.lock();
        Invariant::KeyLogNeverGoesBack.check(end.position >= state.durable_end.position);
        state.durable_end = end;
        state.durable_version = version;
    }

    /// Returns the key range of the records that start at these positions.
    #[must_use]
    pub fn records(Range { start, end }: Range<u64>) -> ScanRange {
        ScanRange { first: Self::record_key(start), until: Some(Self::record_key(end)), after: None }
    }

    /// Returns the key of the record at a position.
    #[must_use]
    pub(crate) fn record_key(position: u64) -> Bytes {
        [RECORD_PREFIX, &position.to_be_bytes()].concat().into()
    }

    /// Returns the position that follows a stored record.
    #[must_use]
    pub(crate) fn position_after(key: &[u8], record: &[u8]) -> u64 {
        key.last_chunk().copied().map_or(0, u64::from_be_bytes) + record.len() as u64
    }

    /// Returns the keys that a record lists.
    pub fn keys(mut record: Bytes) -> impl Iterator<Item = Bytes> {
        std::iter::from_fn(move || {
            let length = usize::from(record.try_get_u16().ok()?);
            (length <= record.len()).then(|| record.split_to(length))
        })
    }
}

impl State {
    fn restart(&mut self) {
        self.end += 1;
        self.first = self.end;
        self.version += 1;
    }

    fn start_run(&mut self) {
        if self.runs.len() >= RUNS_MAX {
            // Forget a run in the middle, because the archiver's mark is in one of the first runs or in one of the
            // last.
            self.runs.remove(RUNS_MAX / 2);
        }
        self.runs.push(KeyLogMark { run: rand::random(), position: self.end });
        self.has_own_run = true;
        self.version += 1;
    }

    /// Extends the last run to the end of the log, and returns that mark.
    fn extend_last_run(&mut self) -> KeyLogMark {
        let Some(last) = self.runs.last_mut() else { return KeyLogMark::default() };
        last.position = self.end;
        *last
    }

    fn header(&self) -> Bytes {
        let mut header = [self.first, self.end].map(u64::to_be_bytes).concat();
        header.put_u8(self.runs.len() as u8);
        header.extend(self.runs.iter().flat_map(|end| [end.run, end.position]).flat_map(u64::to_be_bytes));
        for (incarnation, epoch) in &self.writers {
            header.put_u128(incarnation.as_u128());
            header.put_u64(*epoch);
        }
        header.into()
    }
}

fn is_flush(change: &Mutation) -> bool {
    matches!(change, Mutation::Put { space: Keyspace::Meta, key, .. } if key == FLUSH_TIMES_KEY)
}

/// Lists the written keys. A removal changes nothing that clients can see.
fn encode_record(changes: &[Mutation], unlogged: &[usize]) -> Vec<u8> {
    let mut record = Vec::new();
    for (index, change) in changes.iter().enumerate() {
        let Mutation::Put { space: Keyspace::Data, key, .. } = change else { continue };
        let key = key.get(size_of::<Token>()..).unwrap_or_default();
        if is_archived(key) && unlogged.binary_search(&index).is_err() {
            // The engine's limit for keys fits in 16 bits.
            record.put_u16(key.len() as u16);
            record.put_slice(key);
        }
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::MemoryEngine;
    use dynamo::ring::{Member, Policy};

    fn open(engine: &MemoryEngine, key_log: bool) -> KeyLog {
        let (log, policy) = (KeyLog::default(), Policy { key_log, ..Policy::default() });
        log.load(engine).unwrap();
        log.apply_ring(&Ring { policy, members: vec![Member::default()], ..Ring::default() }, Uuid::nil());
        log
    }

    fn puts(keys: &[&str]) -> Vec<Mutation> {
        let put = |key| Mutation::Put {
            space: Keyspace::Data,
            key: format!("12345678{key}").into(),
            value: Bytes::new(),
        };
        keys.iter().map(put).collect()
    }

    fn commit(engine: &MemoryEngine, log: &KeyLog, keys: &[&str], unlogged: &[usize]) {
        let mut changes = puts(keys);
        let appended = log.append(&mut changes, unlogged);
        engine.commit(&changes).unwrap();
        appended.into_iter().for_each(|appended| log.committed(appended));
    }

    fn keys_from(engine: &MemoryEngine, cursor: u64) -> Vec<Bytes> {
        let page = engine.scan(Keyspace::Meta, &KeyLog::records(cursor..u64::MAX), 100, 1000).unwrap();
        page.items.into_iter().flat_map(|(_, record)| KeyLog::keys(record)).collect()
    }

    #[test]
    fn log_that_was_never_enabled_writes_nothing() {
        let mut changes = puts(&["a"]);
        assert!(open(&MemoryEngine::new(), false).append(&mut changes, &[]).is_none());
        assert_eq!(changes, puts(&["a"]));
    }

    #[test]
    fn cursor_stays_valid_after_a_failed_commit_and_a_crash() {
        let engine = MemoryEngine::new();
        let log = open(&engine, true);
        commit(&engine, &log, &["a", "copied", ""], &[1]);
        assert_eq!(keys_from(&engine, 0), ["a", ""]);
        log.append(&mut puts(&["failed"]), &[]);
        commit(&engine, &log, &["copied"], &[0]);
        let cursor = log.durable_end().position;
        for key in ["b", "c"] {
            commit(&engine, &open(&engine, true), &[key], &[]);
        }
        assert_eq!(keys_from(&engine, cursor), ["b", "c"]);
    }

    #[test]
    fn write_while_the_log_is_disabled_invalidates_cursors() {
        let engine = MemoryEngine::new();
        let log = open(&engine, true);
        commit(&engine, &log, &["a"], &[]);
        commit(&engine, &open(&engine, false), &["b"], &[]);
        assert!(open(&engine, true).positions().start > log.durable_end().position);
    }

    #[test]
    fn mark_survives_any_number_of_restarts_but_no_rollback() {
        let (engine, snapshot) = (MemoryEngine::new(), MemoryEngine::new());
        let log = open(&engine, true);
        commit(&engine, &log, &["a"], &[]);
        let before = log.durable_end();
        for (key, value) in engine.scan(Keyspace::Meta, &ScanRange::everything(), 100, 1000).unwrap().items {
            snapshot.commit(&[Mutation::Put { space: Keyspace::Meta, key, value }]).unwrap();
        }
        commit(&engine, &log, &["b"], &[]);
        let after = log.durable_end();
        for _ in 0..RUNS_MAX * 5 {
            assert!(open(&engine, true).confirm(after));
            assert_eq!([before, after].map(|mark| open(&snapshot, true).confirm(mark)), [true, false]);
            [&engine, &snapshot].into_iter().for_each(|volume| commit(volume, &open(volume, true), &["c"], &[]));
        }
    }
}
