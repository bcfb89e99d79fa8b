//! Executes a program whose keys are in several hash slots, without atomicity across the slots.
//!
//! The program runs on the node that received it, against the current values of its keys. Its writes are then stored one slot at
//! a time, each in a transaction that succeeds only if that slot's keys are unchanged. On a conflict, the program runs again with
//! that slot's new values. If the new run has different writes for a slot that is already stored, that slot is corrected,
//! provided that no other client has written to it since. Otherwise the program fails. No update is lost, but other clients may
//! see only some of the slots changed, and a failure may leave them that way. Single commands that move data to another slot use
//! a [transfer](super::transfer) instead.
//!
//! A program that must retry could be starved by faster ones, such as those that fill a queue. In slots with recent conflicts,
//! programs on all nodes therefore take turns: the one that has waited longest gets exclusive use of the slot.
//!
//! Job queues store a message first and then add its name to a list. A client that finds the name also finds the message, because
//! slots are stored in the order in which the program wrote to them, and its read-only keys are read again after the keys that it
//! writes.

mod transfers;

use crate::collections::named_by;
use crate::commands::store::{ATTEMPTS_MAX, read_strictly};
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::store::{
    Awaited, Consistency, HELD_BYTES_MAX, KeyValue, PlaceInLine, Programs, Ran, RequestError, Snapshot,
    held_too_much, placeholder_actor,
};
use crate::transaction::messages::{Answer, Dated, Placed, Program, Transfer, Watched};
use crate::transaction::program::{Runner, content_hash, state_hash};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{By, Object};
use dynamo::ring::LEVEL_NOTES;
use dynamo::token::slot;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Maximum number of times to read a program's read-only keys while other clients keep changing them.
const LOOKS_MAX: usize = 4;
/// Maximum time that a program waits for its turns. It then runs concurrently with the others, because they may be waiting for
/// nodes that are down.
const TURNS_WAIT_MAX: Duration = Duration::from_secs(30);
/// Interval at which a waiting program renews its position in the wait queue. Shorter than the time after which a position
/// expires.
const IN_LINE: Duration = Duration::from_secs(2);
/// How long programs keep taking turns in a slot after the last conflict or turn there.
const CROWDED: Duration = Duration::from_secs(10);
/// Maximum number of concurrent reads.
const READS_MAX: usize = 64;
/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 1000;

const STORED_IN_PART: CommandError = CommandError::Fixed(
    "ERR conflict with concurrent writes to the same keys; the writes to some hash slots were applied, the rest were not",
);

/// Executes programs that access several hash slots, without atomicity across the slots.
pub struct AcrossSlots {
    store: Arc<dyn KeyValue>,
    runner: Runner,
    /// The slots in which a program on this node recently had a conflict, and when.
    overtaken: Mutex<HashMap<u16, Instant>>,
    transfers: Arc<Semaphore>,
}

/// Objects by key: either the values that were read or those to be written.
pub(super) type ByKey = HashMap<Bytes, Object>;

/// The outcome of running a program.
enum Ended {
    /// Its writes have been stored.
    Stored(Answer),
    /// It has writes, which were not stored. Contains the objects that it read.
    Writes(ByKey),
}

impl AcrossSlots {
    /// Creates an executor for a store.
    #[must_use]
    pub fn new(store: Arc<dyn KeyValue>) -> Arc<Self> {
        let runner = Runner::new(Arc::new(store.limits().clone()));
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        Arc::new(Self { store, runner, overtaken: Mutex::default(), transfers })
    }

    /// Executes a program whose keys are in several slots.
    pub(crate) async fn run(
        self: &Arc<Self>,
        program: Program,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<Answer, CommandError> {
        let transfer = Transfer::of(&program, self.store.unique_number());
        let protocol = program.protocol;
        match (Box::pin(self.run_here(program, keys, consistency, transfer.is_none())).await?, transfer) {
            (Ended::Writes(objects), Some(transfer)) => {
                self.transfer(transfer, protocol, consistency, objects).await
            }
            (Ended::Stored(answer), _) => Ok(answer),
            (Ended::Writes(_), None) => Err(CommandError::Contended),
        }
    }

    /// Executes one step of a transfer on this node.
    async fn run_step(
        &self,
        program: Program,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> Result<Answer, CommandError> {
        match Box::pin(self.run_here(program, keys, consistency, true)).await? {
            Ended::Stored(answer) => Ok(answer),
            Ended::Writes(_) => Err(CommandError::Contended),
        }
    }

    /// Runs a program on this node, and stores its writes if `is_stored` is set.
    async fn run_here(
        &self,
        program: Program,
        keys: Vec<Bytes>,
        consistency: Consistency,
        is_stored: bool,
    ) -> Result<Ended, CommandError> {
        let program = Bytes::from(Program { several_slots: true, ..program }.encode_to_vec());
        let (mut shared, mut wanted, mut looks) = (Arc::new(ByKey::new()), keys, 1);
        let since_ms = self.store.now_ms();
        let crowded = if is_stored { self.crowded(&wanted) } else { BTreeSet::new() };
        let mut turns = self.take_turns(crowded, since_ms).await;
        let limit = self.store.limits().request_timeout;
        let (mut attempts, mut until) = (0, Instant::now() + limit);
        // The time is fixed once the program has its turn, so that retries that read the same values produce the same writes.
        let mut now_ms = self.store.now_ms();
        let (actor, level) = (placeholder_actor(), self.store.level());
        let mut done = Done { now_ms, consistency, slots: BTreeMap::new(), dates: HashMap::new() };
        while attempts < ATTEMPTS_MAX {
            // No snapshot references the map any more, so this does not copy it.
            let objects = Arc::make_mut(&mut shared);
            // Some of the keys were read before, and are being read again.
            wanted.iter().for_each(|key| drop(objects.remove(key)));
            let held: usize = objects.values().map(Object::encoded_len).sum();
            match self.read_all(wanted.clone(), HELD_BYTES_MAX.saturating_sub(held)).await {
                Ok(found) => objects.extend(found),
                // Only the first key is certainly needed. If the program needs the others, it will request them again.
                Err(RequestError::Invalid(_) | RequestError::KeyTooLong { .. }) if wanted.len() > 1 => {
                    wanted.truncate(1);
                    continue;
                }
                Err(error) => return Err(done.failed(error).into()),
            }
            let by = By { actor, timestamp: Hlc::from_wall(now_ms), now_ms, level };
            let snapshot = Snapshot { objects: shared.clone(), slot: None, by };
            let ran = self.runner.run(&program, &snapshot);
            drop(snapshot);
            let objects = Arc::make_mut(&mut shared);
            match ran {
                Ran::NeedsKeys(more) if Instant::now() < until => wanted = more,
                Ran::NeedsKeys(_) => break,
                Ran::Done { writes, .. } if !is_stored && !writes.is_empty() => {
                    return Ok(Ended::Writes(std::mem::take(objects)));
                }
                Ran::Done { reply, writes } => {
                    let looks_again = done.slots.is_empty() && looks < LOOKS_MAX;
                    if looks_again && self.look_again(objects, &writes, now_ms).await? {
                        (wanted, looks) = (Vec::new(), looks + 1);
                        continue;
                    }
                    match self.store_all(objects, writes, &mut done).await? {
                        None => return Ok(Ended::Stored(Answer::read(reply)?)),
                        Some(changed) => (wanted, looks, attempts) = (changed, 1, attempts + 1),
                    }
                    let overtaken = wanted.first().map(|key| slot(key)).unwrap_or_default();
                    self.overtaken.lock().insert(overtaken, Instant::now());
                    // A partly stored program retries immediately, before other clients build on its writes.
                    if !turns.has(overtaken) && done.slots.is_empty() {
                        // Release all turns and reacquire them in slot order, to avoid deadlock.
                        drop(turns);
                        turns = self.take_turns(self.crowded(objects.keys()), since_ms).await;
                        (until, now_ms) = (Instant::now() + limit, self.store.now_ms());
                        done.now_ms = now_ms;
                        wanted = objects.keys().cloned().collect();
                    }
                }
            }
        }
        // Roll back the slots that were already stored.
        self.store_all(&shared, Vec::new(), &mut done).await?;
        Err(CommandError::Contended)
    }

    /// Returns those slots of these keys in which programs currently take turns.
    fn crowded<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> BTreeSet<u16> {
        let mut overtaken = self.overtaken.lock();
        overtaken.retain(|_, at| at.elapsed() < CROWDED);
        if overtaken.is_empty() {
            return BTreeSet::new();
        }
        let slots = keys.into_iter().map(|key| slot(key));
        let crowded: BTreeSet<u16> = slots.filter(|slot| overtaken.contains_key(slot)).collect();
        overtaken.extend(crowded.iter().map(|&slot| (slot, Instant::now())));
        crowded
    }

    /// Waits for a turn in each of these slots. Programs that started earlier go first.
    async fn take_turns(&self, slots: BTreeSet<u16>, since_ms: u64) -> Turns {
        let (mut turns, until) =
            (Turns { store: self.store.clone(), lines: Vec::new() }, Instant::now() + TURNS_WAIT_MAX);
        for slot in slots {
            let awaited = [Awaited::turn_in(slot)];
            let place = PlaceInLine { since_ms, number: self.store.unique_number() };
            turns.lines.push((slot, place));
            // Nodes of earlier releases do not grant turns.
            while Instant::now() < until
                && let Some(called) = self.store.join_wait_queues(&awaited, place)
                && timeout(IN_LINE, called).await.is_err()
            {}
        }
        turns
    }

    /// Reads again the keys of the slots without writes. Returns whether any has changed. If none has, there was a moment at
    /// which all keys had the values that the program read.
    async fn look_again(
        &self,
        objects: &mut ByKey,
        writes: &[(Bytes, Object)],
        now_ms: u64,
    ) -> Result<bool, CommandError> {
        let written: BTreeSet<u16> = writes.iter().map(|(key, _)| slot(key)).collect();
        let keys = objects.keys().filter(|key| !written.contains(&slot(key))).cloned().collect();
        let mut changed = false;
        for (key, object) in self.read_all(keys, HELD_BYTES_MAX).await? {
            let hash = state_hash(&object, now_ms);
            changed |= objects.insert(key, object).is_none_or(|before| state_hash(&before, now_ms) != hash);
        }
        Ok(changed)
    }

    /// Reads keys, each from a majority.
    async fn read_all(&self, keys: Vec<Bytes>, bytes_max: usize) -> Result<Vec<(Bytes, Object)>, RequestError> {
        let read = |key: Bytes| async move {
            let object = read_strictly(&*self.store, &key).await?;
            Ok::<_, RequestError>((key, object))
        };
        let mut reads = stream::iter(keys).map(read).buffer_unordered(READS_MAX);
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let Some((key, object)) = reads.try_next().await? {
            bytes += object.encoded_len();
            found.push((key, object));
            if bytes > bytes_max {
                return Err(held_too_much());
            }
        }
        Ok(found)
    }

    /// Stores a run's writes one slot at a time, after first correcting the slots in which an earlier run stored something
    /// different. On a conflict, returns the keys to read again, starting with those of the conflicting slot.
    async fn store_all(
        &self,
        before: &ByKey,
        writes: Vec<(Bytes, Object)>,
        done: &mut Done,
    ) -> Result<Option<Vec<Bytes>>, CommandError> {
        let mut slots: Vec<(u16, ByKey)> = Vec::new();
        for (key, object) in writes {
            let number = slot(&key);
            match slots.iter_mut().find(|(slot, _)| *slot == number) {
                Some((_, others)) => drop(others.insert(key, object)),
                None => slots.push((number, ByKey::from([(key, object)]))),
            }
        }
        for number in done.slots.keys().copied().collect::<Vec<_>>() {
            let at = slots.iter().position(|(slot, _)| *slot == number);
            let written = at.map(|at| slots.remove(at).1).unwrap_or_default();
            if let Some((watched, written)) = self.to_correct(before, number, written, done).await? {
                if !self.store_if_unchanged(watched, before, &written, done).await? {
                    return Err(STORED_IN_PART);
                }
                done.slots.insert(number, written);
            }
        }
        for (number, written) in slots {
            let here = before.iter().filter(|(key, _)| slot(key) == number);
            let watched: Vec<Watched> = here.map(|(key, object)| self.watched(key.clone(), object)).collect();
            let mut keys: Vec<Bytes> = watched.iter().map(|watched| watched.key.clone()).collect();
            if !self.store_if_unchanged(watched, before, &written, done).await? {
                if done.slots.is_empty() {
                    // The conflict may have been a flush, so read the keys of the other slots again too.
                    keys.extend(before.keys().filter(|key| slot(key) != number).cloned());
                }
                return Ok(Some(keys));
            }
            done.slots.insert(number, written);
        }
        Ok(None)
    }

    /// Computes the correction for a slot that an earlier run has written: the expected states of its keys, and the objects to
    /// write. Returns `None` if no correction is needed.
    async fn to_correct(
        &self,
        before: &ByKey,
        number: u16,
        mut written: ByKey,
        done: &Done,
    ) -> Result<Option<(Vec<Watched>, ByKey)>, CommandError> {
        let hash = |object: &Object| content_hash(object, done.now_ms);
        let Some(earlier) = done.slots.get(&number) else { return Ok(None) };
        for key in earlier.keys().filter(|&key| !written.contains_key(key)).cloned().collect::<Vec<_>>() {
            let object = before.get(&key).cloned().unwrap_or_default();
            written.insert(key, object);
        }
        if written.iter().all(|(key, object)| done.has_stored(key, object)) {
            return Ok(None);
        }
        if brings_back_pages(before, earlier, &written) {
            return Err(STORED_IN_PART);
        }
        let here = before.keys().filter(|key| slot(key) == number);
        let keys: BTreeSet<Bytes> = here.chain(written.keys()).cloned().collect();
        let mut watched = Vec::new();
        let found = self.read_all(keys.into_iter().collect(), HELD_BYTES_MAX).await;
        for (key, object) in found.map_err(|error| done.failed(error))? {
            let left =
                earlier.get(&key).or_else(|| before.get(&key)).map_or_else(|| hash(&Object::default()), hash);
            // Also compare timestamps: another client may have written an identical value, which must not be undone either.
            let date = done.dates.get(&key).filter(|_| written.get(&key).is_some_and(|new| hash(new) != left));
            if hash(&object) != left || date.is_some_and(|&date| object.max_timestamp() != Some(date)) {
                return Err(STORED_IN_PART);
            }
            watched.push(match date {
                Some(_) => Watched { key, state: state_hash(&object, self.store.now_ms()), by_content: false },
                None => self.watched(key, &object),
            });
        }
        Ok(Some((watched, written)))
    }

    /// Returns the expected state of a key. If all nodes support it, only the content is compared and not the timestamp, because
    /// tombstones can be garbage-collected at any time.
    ///
    /// The state is computed for the current time, which the slot's leader uses too, so a key that expired while the program ran
    /// does not count as changed.
    fn watched(&self, key: Bytes, object: &Object) -> Watched {
        let by_content = self.store.level() >= LEVEL_NOTES;
        let hash = if by_content { content_hash } else { state_hash };
        Watched { key, state: hash(object, self.store.now_ms()), by_content }
    }

    /// Atomically stores the objects of one slot, unless a watched key has changed or a key that was read has been flushed.
    async fn store_if_unchanged(
        &self,
        watched: Vec<Watched>,
        read: &ByKey,
        written: &ByKey,
        done: &mut Done,
    ) -> Result<bool, CommandError> {
        let keys = watched.iter().map(|watched| &watched.key).chain(written.keys()).cloned().collect();
        // Objects that are already stored keep their timestamps, which a later correction uses to detect writes by other clients.
        let placed = written.iter().filter(|(key, object)| !done.has_stored(key, object));
        let placed = placed.map(|(key, object)| Placed::new(key, object)).collect();
        let program = Program { watched, placed, sources: oldest(read, done.now_ms), ..Program::default() };
        let answer = self.store.transact(keys, program.encode_to_vec().into(), done.consistency).await;
        let Answer { changed, placed, .. } = Answer::read(answer.map_err(|error| done.failed(error))?)?;
        done.dates.extend(placed.into_iter().map(|Dated { key, written }| (key, Hlc(written))));
        Ok(!changed)
    }
}

/// Whether a run references a large collection that an earlier run has deleted or replaced. Its pages may have been deleted
/// since.
fn brings_back_pages(before: &ByKey, earlier: &ByKey, written: &ByKey) -> bool {
    let left: BTreeSet<u64> = earlier.values().flat_map(named_by).collect();
    let replaced = earlier.keys().filter_map(|key| before.get(key)).flat_map(named_by);
    let dropped: BTreeSet<u64> = replaced.filter(|tree| !left.contains(tree)).collect();
    written.values().flat_map(named_by).any(|tree| dropped.contains(&tree))
}

/// Returns the live key with the oldest timestamp in each database. A flush that removes any of the keys also removes that one.
fn oldest(objects: &ByKey, now_ms: u64) -> Vec<Dated> {
    let there = objects.iter().filter(|(_, object)| object.visible(now_ms).is_some());
    let mut by_database = BTreeMap::new();
    for (written, key) in there.filter_map(|(key, object)| Some((object.max_timestamp()?, key))) {
        let oldest = by_database.entry(Database::of(key).number()).or_insert((written, key));
        *oldest = (written, key).min(*oldest);
    }
    by_database.into_values().map(|(Hlc(written), key)| Dated { key: key.clone(), written }).collect()
}

/// The turns that a program holds: advisory locks on slots, which exclude only other programs that take turns. Released on drop.
struct Turns {
    store: Arc<dyn KeyValue>,
    lines: Vec<(u16, PlaceInLine)>,
}

impl Turns {
    fn has(&self, slot: u16) -> bool {
        self.lines.iter().any(|(at, _)| *at == slot)
    }
}

impl Drop for Turns {
    fn drop(&mut self) {
        for (slot, place) in &self.lines {
            self.store.leave_wait_queues(&[Awaited::turn_in(*slot)], *place);
        }
    }
}

/// The writes that the runs of a program have stored so far.
struct Done {
    /// The time at which the program started.
    now_ms: u64,
    consistency: Consistency,
    /// The stored objects, by slot. Later runs still see the values that these keys had before the first run.
    slots: BTreeMap<u16, ByKey>,
    /// The timestamps assigned to the stored keys.
    dates: HashMap<Bytes, Hlc>,
}

impl Done {
    /// Whether an earlier run has stored this content under this key.
    fn has_stored(&self, key: &Bytes, object: &Object) -> bool {
        let earlier = self.slots.get(&slot(key)).and_then(|earlier| earlier.get(key));
        earlier.is_some_and(|earlier| content_hash(earlier, self.now_ms) == content_hash(object, self.now_ms))
    }

    /// Converts an error to `Uncertain` if any slot has been stored. The error must not claim that nothing was written, or cause
    /// client libraries to retry the command.
    fn failed(&self, error: RequestError) -> RequestError {
        match self.slots.is_empty() {
            true => error,
            false => RequestError::Uncertain(format!("{error}; the writes to other hash slots were applied")),
        }
    }
}
