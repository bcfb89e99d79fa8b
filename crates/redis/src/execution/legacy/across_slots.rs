//! Executes a program whose keys are in several hash slots, without atomicity across them.
//!
//! The program runs on the node that received it, against the current values of its keys. Its writes are then stored one slot at
//! a time, each in a transaction that succeeds only if that slot's keys are unchanged. On a conflict, the program runs again with
//! the new values of the conflicting slot.
//!
//! The new run may have different writes for a slot that an earlier run has already stored. Such a slot is *corrected*: it is
//! written again. If another client has written to the slot's keys in the meantime, the program fails instead. No update is lost,
//! but other clients may see the writes of only some slots, and a failure may leave the program partially applied.
//!
//! A single command that moves a value to another slot, such as `RENAME`, runs as a [transfer](super::transfer) instead: a
//! sequence of single-slot steps that another node can resume after a crash.

mod transfers;

use crate::collections::referenced_collections;
use crate::database::Database;
use crate::keyspace::{ATTEMPTS_MAX, read_majority};
use crate::protocol::error::CommandError;
use crate::store::{
    AwaitedKey, Consistency, KeyValue, ProgramOutcome, READ_SET_BYTES_MAX, RequestError, Snapshot, WaitPosition,
    placeholder_actor, read_set_too_large,
};
use crate::transaction::messages::{KeyTimestamp, ObjectWrite, ProgramResult, Transfer, WatchedKey};
use crate::transaction::program::{Commands, Program, RunOptions, Writes};
use crate::transaction::watch::{content_hash, state_hash};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Object, WriteContext};
use dynamo::ring::DATA_LEVEL_4;
use dynamo::token::slot;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Maximum number of times to read a program's read-only keys while other clients keep changing them.
const READ_PASSES_MAX: usize = 4;
/// Maximum time that a program waits for its [`SlotLocks`]. It then runs without the missing locks, because their holders may be
/// waiting for nodes that are down.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a program renews its position in the wait queue of a slot lock. Positions expire unless they are renewed, so
/// the interval must be shorter than the lifetime of a position.
const QUEUE_RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A slot counts as contended for this long after a program on this node last had a conflict in it or requested its lock.
const CONTENTION_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of concurrent reads.
const READS_MAX: usize = 64;
/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 1000;

const PARTIALLY_APPLIED: CommandError = CommandError::Fixed(
    "ERR conflict with concurrent writes to the same keys; the writes to some hash slots were applied, the rest were not",
);

/// Executes programs that access several hash slots, without atomicity across the slots.
pub struct CrossSlotExecutor {
    store: Arc<dyn KeyValue>,
    /// The contended slots, each with the start of its `CONTENTION_WINDOW`.
    conflicts: Mutex<HashMap<u16, Instant>>,
    transfers: Arc<Semaphore>,
}

/// Objects by key: either the values that were read or those to be written.
pub(super) type ObjectMap = HashMap<Bytes, Object>;

/// Whether a local run of a program stores its writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunMode {
    Store,
    DryRun,
}

/// The outcome of running a program.
enum RunOutcome {
    /// Its writes have been stored.
    Stored(ProgramResult),
    /// It has writes, which were not stored. Contains the objects that it read.
    Unstored(ObjectMap),
}

impl CrossSlotExecutor {
    /// Creates an executor for a store.
    #[must_use]
    pub fn new(store: Arc<dyn KeyValue>) -> Arc<Self> {
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        Arc::new(Self { store, conflicts: Mutex::default(), transfers })
    }

    /// Executes a program whose keys are in several slots.
    pub(crate) async fn run(
        self: &Arc<Self>,
        mut program: Commands,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<ProgramResult, CommandError> {
        let transfer = Transfer::of(&program.commands, self.store.unique_number());
        let protocol = program.options.protocol;
        program.options.multi_slot = true;
        let program = Program::Commands(program);
        // For a transfer, the local run is only a dry run. The transfer's steps do the writing.
        let mode = if transfer.is_none() { RunMode::Store } else { RunMode::DryRun };
        match (Box::pin(self.run_locally(program, keys, consistency, mode)).await?, transfer) {
            (RunOutcome::Unstored(objects), Some(transfer)) => {
                self.transfer(transfer, protocol, consistency, objects).await
            }
            (RunOutcome::Stored(answer), _) => Ok(answer),
            (RunOutcome::Unstored(_), None) => Err(CommandError::Contended),
        }
    }

    /// Executes one step of a transfer on this node.
    async fn run_step(
        &self,
        transfer: Transfer,
        options: RunOptions,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<ProgramResult, CommandError> {
        let program = Program::Transfer(transfer, RunOptions { multi_slot: true, ..options });
        match Box::pin(self.run_locally(program, keys, consistency, RunMode::Store)).await? {
            RunOutcome::Stored(answer) => Ok(answer),
            RunOutcome::Unstored(_) => Err(CommandError::Contended),
        }
    }

    /// Runs a program on this node, and stores its writes unless it is a dry run.
    async fn run_locally(
        &self,
        program: Program,
        keys: Vec<Bytes>,
        consistency: Consistency,
        mode: RunMode,
    ) -> Result<RunOutcome, CommandError> {
        let program = program.encode();
        let mut read_set = Arc::new(ObjectMap::new());
        let mut keys_to_read = keys;
        let mut read_passes = 1;
        let since_ms = self.store.now_ms();
        let contended = if mode == RunMode::Store { self.contended_slots(&keys_to_read) } else { BTreeSet::new() };
        let mut locks = self.acquire_locks(contended, since_ms).await;
        let request_timeout = self.store.limits().request_timeout;
        let mut attempts = 0;
        let mut deadline = Instant::now() + request_timeout;
        // Freeze the time once the program has its locks. A retry then produces the same writes if it reads the same values.
        let mut now_ms = self.store.now_ms();
        // `actor`, the writer's ID in version vectors, is only a placeholder: each slot's transaction writes with its own actor.
        let actor = placeholder_actor();
        let level = self.store.level();
        let mut progress = Progress { now_ms, consistency, slots: BTreeMap::new(), timestamps: HashMap::new() };
        while attempts < ATTEMPTS_MAX {
            // The previous run's `snapshot` has been dropped, so `make_mut` does not copy the map.
            let objects = Arc::make_mut(&mut read_set);
            // Discard the old values of keys that are read again, so that they do not count towards the size limit.
            keys_to_read.iter().for_each(|key| drop(objects.remove(key)));
            let read_bytes: usize = objects.values().map(Object::encoded_len).sum();
            match self.read_all(keys_to_read.clone(), READ_SET_BYTES_MAX.saturating_sub(read_bytes)).await {
                Ok(found) => objects.extend(found),
                // Retry with only the first key. The others are guesses, and the program requests them again if it needs them.
                Err(RequestError::Invalid(_) | RequestError::KeyTooLong { .. }) if keys_to_read.len() > 1 => {
                    keys_to_read.truncate(1);
                    continue;
                }
                Err(error) => return Err(progress.classify_error(error).into()),
            }
            let write_context = WriteContext { actor, timestamp: Hlc::from_wall(now_ms), now_ms, level };
            let snapshot = Snapshot { objects: read_set.clone(), slot: None, write_context };
            let outcome = self.store.run_on_snapshot(&program, snapshot).await;
            if outcome.is_err() {
                // Roll back the slots that were already stored.
                self.store_all(&read_set, Vec::new(), &mut progress).await?;
            }
            let outcome = outcome.map_err(|error| progress.classify_error(error))?;
            let objects = Arc::make_mut(&mut read_set);
            match outcome {
                ProgramOutcome::NeedsKeys(more) if Instant::now() < deadline => keys_to_read = more,
                ProgramOutcome::NeedsKeys(_) => break,
                ProgramOutcome::Done { writes, .. } if mode == RunMode::DryRun && !writes.is_empty() => {
                    return Ok(RunOutcome::Unstored(std::mem::take(objects)));
                }
                ProgramOutcome::Done { reply, writes, .. } => {
                    let may_reread = progress.slots.is_empty() && read_passes < READ_PASSES_MAX;
                    if may_reread && self.reread_unwritten_slots(objects, &writes, now_ms).await? {
                        keys_to_read = Vec::new();
                        read_passes += 1;
                        continue;
                    }
                    match self.store_all(objects, writes, &mut progress).await? {
                        None => return Ok(RunOutcome::Stored(ProgramResult::parse(reply)?)),
                        Some(changed) => (keys_to_read, read_passes, attempts) = (changed, 1, attempts + 1),
                    }
                    let conflict_slot = keys_to_read.first().map(|key| slot(key)).unwrap_or_default();
                    self.conflicts.lock().insert(conflict_slot, Instant::now());
                    // Wait for the conflicting slot's lock only if nothing is stored yet. A partly stored program retries
                    // immediately, before other clients build on its writes.
                    if !locks.has(conflict_slot) && progress.slots.is_empty() {
                        // Release all locks and reacquire them in slot order, to avoid deadlock.
                        drop(locks);
                        locks = self.acquire_locks(self.contended_slots(objects.keys()), since_ms).await;
                        deadline = Instant::now() + request_timeout;
                        now_ms = self.store.now_ms();
                        progress.now_ms = now_ms;
                        keys_to_read = objects.keys().cloned().collect();
                    }
                }
            }
        }
        // Storing an empty list of writes rolls back the slots that were already stored.
        self.store_all(&read_set, Vec::new(), &mut progress).await?;
        Err(CommandError::Contended)
    }

    /// Returns the slots of these keys that programs must currently lock, because of recent conflicts.
    fn contended_slots<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<u16> {
        let mut conflicts = self.conflicts.lock();
        conflicts.retain(|_, at| at.elapsed() < CONTENTION_WINDOW);
        if conflicts.is_empty() {
            return BTreeSet::new();
        }
        let slots = keys.into_iter().map(|key| slot(key));
        let contended: BTreeSet<u16> = slots.filter(|slot| conflicts.contains_key(slot)).collect();
        conflicts.extend(contended.iter().map(|&slot| (slot, Instant::now())));
        contended
    }

    /// Waits for the lock of each of these slots. The program with the earliest start time, `since_ms`, goes first.
    async fn acquire_locks(&self, slots: BTreeSet<u16>, since_ms: u64) -> SlotLocks {
        let mut locks = SlotLocks { store: self.store.clone(), positions: Vec::new() };
        let deadline = Instant::now() + LOCK_TIMEOUT;
        for slot in slots {
            let awaited = [AwaitedKey::slot_lock(slot)];
            let position = WaitPosition { since_ms, number: self.store.unique_number() };
            locks.positions.push((slot, position));
            // `None` means that no node maintains the queue, as in earlier releases. The program then continues without the lock.
            while Instant::now() < deadline
                && let Some(woken) = self.store.join_wait_queues(&awaited, position)
                && timeout(QUEUE_RENEW_INTERVAL, woken).await.is_err()
            {}
        }
        locks
    }

    /// Rereads the keys of the slots that have no `writes`. Returns whether any of those keys has changed. If none has, there was a
    /// moment at which all keys had the values that the program read.
    async fn reread_unwritten_slots(
        &self,
        objects: &mut ObjectMap,
        writes: &[(Bytes, Object)],
        now_ms: u64,
    ) -> Result<bool, CommandError> {
        let written: BTreeSet<u16> = writes.iter().map(|(key, _)| slot(key)).collect();
        let keys = objects.keys().filter(|key| !written.contains(&slot(key))).cloned().collect();
        let mut changed = false;
        for (key, object) in self.read_all(keys, READ_SET_BYTES_MAX).await? {
            let hash = state_hash(&object, now_ms);
            changed |= objects.insert(key, object).is_none_or(|before| state_hash(&before, now_ms) != hash);
        }
        Ok(changed)
    }

    /// Reads keys, each from a majority.
    async fn read_all(&self, keys: Vec<Bytes>, bytes_max: usize) -> Result<Vec<(Bytes, Object)>, RequestError> {
        let read = |key: Bytes| async move {
            let object = read_majority(&*self.store, &key).await?;
            Ok::<_, RequestError>((key, object))
        };
        let mut reads = stream::iter(keys).map(read).buffer_unordered(READS_MAX);
        let mut found = Vec::new();
        let mut bytes = 0;
        while let Some((key, object)) = reads.try_next().await? {
            bytes += object.encoded_len();
            found.push((key, object));
            if bytes > bytes_max {
                return Err(read_set_too_large());
            }
        }
        Ok(found)
    }

    /// Stores a run's writes one slot at a time. `read_set` holds the objects that the run read. First corrects the slots in which
    /// an earlier run stored something different. Returns `None` on success. On a conflict, returns the keys to read again,
    /// starting with those of the conflicting slot.
    ///
    /// Slots are stored in the order in which the program wrote to them. Job queues rely on this: a producer stores a message and
    /// then adds the message's name to a list, and a consumer that finds the name must find the message. A consumer that is a program
    /// reads both keys concurrently, so it may miss the message at first. `reread_unwritten_slots` then reads the message again.
    async fn store_all(
        &self,
        read_set: &ObjectMap,
        writes: Vec<(Bytes, Object)>,
        progress: &mut Progress,
    ) -> Result<Option<Vec<Bytes>>, CommandError> {
        let mut slots: Vec<(u16, ObjectMap)> = Vec::new();
        for (key, object) in writes {
            let slot_number = slot(&key);
            match slots.iter_mut().find(|(slot, _)| *slot == slot_number) {
                Some((_, objects)) => drop(objects.insert(key, object)),
                None => slots.push((slot_number, ObjectMap::from([(key, object)]))),
            }
        }
        for slot_number in progress.slots.keys().copied().collect::<Vec<_>>() {
            let index = slots.iter().position(|(slot, _)| *slot == slot_number);
            let written = index.map(|index| slots.remove(index).1).unwrap_or_default();
            if let Some((watched, written)) =
                self.plan_correction(read_set, slot_number, written, progress).await?
            {
                if !self.store_if_unchanged(watched, read_set, &written, progress).await? {
                    return Err(PARTIALLY_APPLIED);
                }
                progress.slots.insert(slot_number, written);
            }
        }
        for (slot_number, written) in slots {
            let read_in_slot = read_set.iter().filter(|(key, _)| slot(key) == slot_number);
            let watched: Vec<WatchedKey> =
                read_in_slot.map(|(key, object)| self.expected_state(key.clone(), object)).collect();
            let mut keys: Vec<Bytes> = watched.iter().map(|watched| watched.key.clone()).collect();
            if !self.store_if_unchanged(watched, read_set, &written, progress).await? {
                if progress.slots.is_empty() {
                    // `FLUSHDB` or `FLUSHALL` may have caused the conflict, so read the keys of the other slots again too.
                    keys.extend(read_set.keys().filter(|key| slot(key) != slot_number).cloned());
                }
                return Ok(Some(keys));
            }
            progress.slots.insert(slot_number, written);
        }
        Ok(None)
    }

    /// Computes the correction for a slot that an earlier run has stored. `written` holds the current run's writes to that slot.
    /// Returns the expected states of the slot's keys and the objects to write, or `None` if no correction is needed.
    async fn plan_correction(
        &self,
        read_set: &ObjectMap,
        slot_number: u16,
        mut written: ObjectMap,
        progress: &Progress,
    ) -> Result<Option<(Vec<WatchedKey>, ObjectMap)>, CommandError> {
        let hash = |object: &Object| content_hash(object, progress.now_ms);
        let Some(earlier) = progress.slots.get(&slot_number) else { return Ok(None) };
        // Restore the original value of each key that only the earlier run wrote.
        for key in earlier.keys().filter(|&key| !written.contains_key(key)).cloned().collect::<Vec<_>>() {
            let object = read_set.get(&key).cloned().unwrap_or_default();
            written.insert(key, object);
        }
        if written.iter().all(|(key, object)| progress.has_stored(key, object)) {
            return Ok(None);
        }
        if references_dropped_pages(read_set, earlier, &written) {
            return Err(PARTIALLY_APPLIED);
        }
        let read_in_slot = read_set.keys().filter(|key| slot(key) == slot_number);
        let keys: BTreeSet<Bytes> = read_in_slot.chain(written.keys()).cloned().collect();
        let mut watched = Vec::new();
        let found = self.read_all(keys.into_iter().collect(), READ_SET_BYTES_MAX).await;
        for (key, object) in found.map_err(|error| progress.classify_error(error))? {
            let expected =
                earlier.get(&key).or_else(|| read_set.get(&key)).map_or_else(|| hash(&Object::default()), hash);
            // If the correction changes a key that an earlier run stored, also compare the timestamp. Another client may have
            // written the same value again, and the correction must not undo that write.
            let timestamp = progress
                .timestamps
                .get(&key)
                .filter(|_| written.get(&key).is_some_and(|new| hash(new) != expected));
            if hash(&object) != expected
                || timestamp.is_some_and(|&timestamp| object.max_timestamp() != Some(timestamp))
            {
                return Err(PARTIALLY_APPLIED);
            }
            watched.push(match timestamp {
                Some(_) => {
                    WatchedKey { key, state: state_hash(&object, self.store.now_ms()), ..WatchedKey::default() }
                }
                None => self.expected_state(key, &object),
            });
        }
        Ok(Some((watched, written)))
    }

    /// Returns the expected state of a key, as a hash. `state_hash` covers the value and its timestamp, and `content_hash` only the
    /// value. Data level 4 and later use `content_hash`, because garbage collection can remove a tombstone and its timestamp at
    /// any time.
    ///
    /// The hash is computed at the current time, as it is on the slot's leader. A key that expired while the program ran therefore
    /// does not count as changed.
    fn expected_state(&self, key: Bytes, object: &Object) -> WatchedKey {
        let is_content_hash = self.store.level() >= DATA_LEVEL_4;
        let hash = if is_content_hash { content_hash } else { state_hash };
        WatchedKey { key, state: hash(object, self.store.now_ms()), is_content_hash, missing_since: None }
    }

    /// Atomically stores the objects of one slot. Returns `false`, and stores nothing, if a watched key has changed or if `FLUSHDB`
    /// or `FLUSHALL` has removed a key in `read_set`.
    async fn store_if_unchanged(
        &self,
        watched: Vec<WatchedKey>,
        read_set: &ObjectMap,
        written: &ObjectMap,
        progress: &mut Progress,
    ) -> Result<bool, CommandError> {
        let keys = watched.iter().map(|watched| &watched.key).chain(written.keys()).cloned().collect();
        // Skip objects that are already stored, so that they keep their timestamps. A later correction uses those timestamps to
        // detect writes by other clients.
        let writes = written.iter().filter(|(key, object)| !progress.has_stored(key, object));
        let writes = writes.map(|(key, object)| ObjectWrite::new(key, object)).collect();
        let program = Program::Writes(Writes { watched, writes, sources: oldest_keys(read_set, progress.now_ms) });
        let answer = self.store.transact(keys, program.encode(), progress.consistency).await;
        let ProgramResult { watched_changed, write_timestamps, .. } =
            ProgramResult::parse(answer.map_err(|error| progress.classify_error(error))?).map_err(|error| {
                match error {
                    CommandError::Aborted(_, reason) if !progress.slots.is_empty() => {
                        progress.classify_error(RequestError::Invalid(reason)).into()
                    }
                    error => error,
                }
            })?;
        progress
            .timestamps
            .extend(write_timestamps.into_iter().map(|KeyTimestamp { key, timestamp }| (key, Hlc(timestamp))));
        Ok(!watched_changed)
    }
}

/// Whether `written` references a large collection that the `earlier` run has deleted or replaced. The elements of such a
/// collection are stored in separate objects, its *pages*, which may have been garbage-collected since.
fn references_dropped_pages(read_set: &ObjectMap, earlier: &ObjectMap, written: &ObjectMap) -> bool {
    let referenced: BTreeSet<u64> = earlier.values().flat_map(referenced_collections).collect();
    let replaced = earlier.keys().filter_map(|key| read_set.get(key)).flat_map(referenced_collections);
    let dropped: BTreeSet<u64> = replaced.filter(|id| !referenced.contains(id)).collect();
    written.values().flat_map(referenced_collections).any(|id| dropped.contains(&id))
}

/// Returns the live key with the oldest timestamp in each database. These keys suffice to detect a `FLUSHDB` or `FLUSHALL`: a flush
/// that removes any of `objects` also removes the oldest key in the same database.
fn oldest_keys(objects: &ObjectMap, now_ms: u64) -> Vec<KeyTimestamp> {
    let live = objects.iter().filter(|(_, object)| object.visible(now_ms).is_some());
    let mut by_database = BTreeMap::new();
    for (timestamp, key) in live.filter_map(|(key, object)| Some((object.max_timestamp()?, key))) {
        let oldest = by_database.entry(Database::of_key(key).number()).or_insert((timestamp, key));
        *oldest = (timestamp, key).min(*oldest);
    }
    by_database.into_values().map(|(Hlc(timestamp), key)| KeyTimestamp { key: key.clone(), timestamp }).collect()
}

/// The advisory slot locks that a program holds. They exclude only other programs that request them. Released on drop.
///
/// Without locks, a program that must retry could be starved by faster programs, such as those that fill a job queue. Programs on
/// all nodes therefore lock the slots with recent conflicts. A lock is granted to the program that has waited longest.
struct SlotLocks {
    store: Arc<dyn KeyValue>,
    positions: Vec<(u16, WaitPosition)>,
}

impl SlotLocks {
    fn has(&self, slot: u16) -> bool {
        self.positions.iter().any(|(locked, _)| *locked == slot)
    }
}

impl Drop for SlotLocks {
    fn drop(&mut self) {
        for (slot, position) in &self.positions {
            self.store.leave_wait_queues(&[AwaitedKey::slot_lock(*slot)], *position);
        }
    }
}

/// The writes that the runs of a program have stored so far.
struct Progress {
    /// The fixed time at which the runs are evaluated.
    now_ms: u64,
    consistency: Consistency,
    /// The stored objects, by slot. Later runs still see the values that these keys had before the first run.
    slots: BTreeMap<u16, ObjectMap>,
    /// The timestamps assigned to the stored keys.
    timestamps: HashMap<Bytes, Hlc>,
}

impl Progress {
    /// Whether an earlier run has stored this content under this key.
    fn has_stored(&self, key: &Bytes, object: &Object) -> bool {
        let earlier = self.slots.get(&slot(key)).and_then(|earlier| earlier.get(key));
        earlier.is_some_and(|earlier| content_hash(earlier, self.now_ms) == content_hash(object, self.now_ms))
    }

    /// Converts an error to `Uncertain` (outcome unknown) if any slot has been stored. The original error could wrongly imply that
    /// nothing was written, or make client libraries retry the command.
    fn classify_error(&self, error: RequestError) -> RequestError {
        match self.slots.is_empty() {
            true => error,
            false => RequestError::Uncertain(format!("{error}; the writes to other hash slots were applied")),
        }
    }
}
