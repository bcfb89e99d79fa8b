//! A step that touches keys of several hash slots, which no protocol here makes atomic.
//!
//! It runs over what the keys are now, at the node that was asked, and what it wrote is then stored slot by slot, each in
//! one step and only if the keys of that slot are still what they were. If they are not, it runs again over what the keys of that
//! slot are by then. A slot that is done is written once more if that run leaves something else there, as long as nobody has written
//! it since; else the program ends there. So no change of a key is lost, but others may see one slot changed and another not yet,
//! and a failure may leave it so. What single commands move to another slot goes [another way](super::transfer).
//!
//! One that has to run again would be overtaken each time by quicker ones, such as those that fill a queue. So where that has happened of
//! late, programs take turns, at whichever node they run: who has waited longest has the slot to itself.
//!
//! Queues store a message first and then its name in a list. Whoever finds the name finds the message, too: slots are stored
//! in the order in which the program wrote to them, and keys that it only reads are read once more after those that it writes.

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

/// How often keys that a program only reads are read, if others keep changing them.
const LOOKS_MAX: usize = 4;
/// How long a program waits for its turns. Then it runs beside the others all the same: they may wait for nodes that are away.
const TURNS_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long it is in line before it says that it still waits. Shorter than a place in line lasts.
const IN_LINE: Duration = Duration::from_secs(2);
/// How long programs take turns in a slot after one was overtaken there, or the last one has had its turn.
const CROWDED: Duration = Duration::from_secs(10);
/// Most reads at once.
const READS_MAX: usize = 64;
/// Most transfers at once.
const TRANSFERS_MAX: usize = 1000;

const STORED_IN_PART: CommandError = CommandError::Fixed(
    "ERR others write the same keys at the same time; what was written to some hash slots is stored, the rest is not",
);

/// Runs what touches several hash slots.
pub struct AcrossSlots {
    store: Arc<dyn KeyValue>,
    runner: Runner,
    /// Slots in which a program of this node was overtaken, and when that was.
    overtaken: Mutex<HashMap<u16, Instant>>,
    transfers: Arc<Semaphore>,
}

/// What keys hold, or are to hold.
pub(super) type ByKey = HashMap<Bytes, Object>;

/// How a run has ended.
enum Ended {
    /// What it wrote is stored.
    Stored(Answer),
    /// It would write something, over what these keys hold.
    Writes(ByKey),
}

impl AcrossSlots {
    /// Over a store.
    #[must_use]
    pub fn new(store: Arc<dyn KeyValue>) -> Arc<Self> {
        let runner = Runner::new(Arc::new(store.limits().clone()));
        let transfers = Arc::new(Semaphore::new(TRANSFERS_MAX));
        Arc::new(Self { store, runner, overtaken: Mutex::default(), transfers })
    }

    /// Runs a program over keys of several slots.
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

    /// Runs a step of a transfer here.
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

    /// Runs a program at this node, and stores what it writes if that `is_stored`.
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
        // Of its turn, and the same for each run from then on, so that one which finds the same writes the same.
        let mut now_ms = self.store.now_ms();
        let (actor, level) = (placeholder_actor(), self.store.level());
        let mut done = Done { now_ms, consistency, slots: BTreeMap::new(), dates: HashMap::new() };
        while attempts < ATTEMPTS_MAX {
            // No program has it any more, so nothing is copied.
            let objects = Arc::make_mut(&mut shared);
            // Some are read again.
            wanted.iter().for_each(|key| drop(objects.remove(key)));
            let held: usize = objects.values().map(Object::encoded_len).sum();
            match self.read_all(wanted.clone(), HELD_BYTES_MAX.saturating_sub(held)).await {
                Ok(found) => objects.extend(found),
                // Whether others than the first are needed may be a guess. If they are, the program asks for them again.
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
                    // What is stored in part goes on at once, before others build on it.
                    if !turns.has(overtaken) && done.slots.is_empty() {
                        // In the order of the slots, so that no two wait for each other.
                        drop(turns);
                        turns = self.take_turns(self.crowded(objects.keys()), since_ms).await;
                        (until, now_ms) = (Instant::now() + limit, self.store.now_ms());
                        done.now_ms = now_ms;
                        wanted = objects.keys().cloned().collect();
                    }
                }
            }
        }
        // As if it had written nothing.
        self.store_all(&shared, Vec::new(), &mut done).await?;
        Err(CommandError::Contended)
    }

    /// The slots of keys in which programs take turns.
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

    /// Waits for a turn in each of these slots. Those go first that began before.
    async fn take_turns(&self, slots: BTreeSet<u16>, since_ms: u64) -> Turns {
        let (mut turns, until) =
            (Turns { store: self.store.clone(), lines: Vec::new() }, Instant::now() + TURNS_WAIT_MAX);
        for slot in slots {
            let awaited = [Awaited::turn_in(slot)];
            let place = PlaceInLine { since_ms, number: self.store.unique_number() };
            turns.lines.push((slot, place));
            // Earlier nodes give no turns.
            while Instant::now() < until
                && let Some(called) = self.store.join_wait_queues(&awaited, place)
                && timeout(IN_LINE, called).await.is_err()
            {}
        }
        turns
    }

    /// Reads the keys of slots once more to which nothing was written. Returns whether any has changed; if none has, there was a
    /// moment at which all were as the program has found them.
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

    /// Stores what a run has written, slot by slot: first where an earlier one has left something else. If something has changed meanwhile,
    /// it returns the keys to be read again, first those of the slot that was not stored.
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
                    // They may have been flushed.
                    keys.extend(before.keys().filter(|key| slot(key) != number).cloned());
                }
                return Ok(Some(keys));
            }
            done.slots.insert(number, written);
        }
        Ok(None)
    }

    /// What has to be written to a slot that an earlier run has written to, and as what its keys are to be found; `None`: nothing.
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
            // Another client may have written the very same, which must not be undone either.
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

    /// What a key is to hold still. When it was written is no matter, as far as all nodes know that: what is remembered of deleted keys goes
    /// at any time. The state is that of the current time, which the slot's leader uses too: a key that has expired while the program ran has not
    /// changed.
    fn watched(&self, key: Bytes, object: &Object) -> Watched {
        let by_content = self.store.level() >= LEVEL_NOTES;
        let hash = if by_content { content_hash } else { state_hash };
        Watched { key, state: hash(object, self.store.now_ms()), by_content }
    }

    /// Stores objects of one slot in one step, unless one of the watched keys is not what it was, or something that was read has been flushed.
    async fn store_if_unchanged(
        &self,
        watched: Vec<Watched>,
        read: &ByKey,
        written: &ByKey,
        done: &mut Done,
    ) -> Result<bool, CommandError> {
        let keys = watched.iter().map(|watched| &watched.key).chain(written.keys()).cloned().collect();
        // What is there already keeps its timestamp, by which a later correction tells whether others have written it.
        let placed = written.iter().filter(|(key, object)| !done.has_stored(key, object));
        let placed = placed.map(|(key, object)| Placed::new(key, object)).collect();
        let program = Program { watched, placed, sources: oldest(read, done.now_ms), ..Program::default() };
        let answer = self.store.transact(keys, program.encode_to_vec().into(), done.consistency).await;
        let Answer { changed, placed, .. } = Answer::read(answer.map_err(|error| done.failed(error))?)?;
        done.dates.extend(placed.into_iter().map(|Dated { key, written }| (key, Hlc(written))));
        Ok(!changed)
    }
}

/// Whether a run names a large collection again that an earlier one has deleted or replaced. Its pages may be gone by now.
fn brings_back_pages(before: &ByKey, earlier: &ByKey, written: &ByKey) -> bool {
    let left: BTreeSet<u64> = earlier.values().flat_map(named_by).collect();
    let replaced = earlier.keys().filter_map(|key| before.get(key)).flat_map(named_by);
    let dropped: BTreeSet<u64> = replaced.filter(|tree| !left.contains(tree)).collect();
    written.values().flat_map(named_by).any(|tree| dropped.contains(&tree))
}

/// Of each database, the key that was written first. A flush that takes any of the keys takes that one.
fn oldest(objects: &ByKey, now_ms: u64) -> Vec<Dated> {
    let there = objects.iter().filter(|(_, object)| object.visible(now_ms).is_some());
    let mut by_database = BTreeMap::new();
    for (written, key) in there.filter_map(|(key, object)| Some((object.max_timestamp()?, key))) {
        let oldest = by_database.entry(Database::of(key).number()).or_insert((written, key));
        *oldest = (written, key).min(*oldest);
    }
    by_database.into_values().map(|(Hlc(written), key)| Dated { key: key.clone(), written }).collect()
}

/// The slots that a program has to itself, as far as others take turns, too. Given up when dropped.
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

/// What the runs of a program have stored so far.
struct Done {
    /// The time at which it began.
    now_ms: u64,
    consistency: Consistency,
    /// By slot. For its next run, their keys hold what they held before the first.
    slots: BTreeMap<u16, ByKey>,
    /// The timestamps that these keys were given.
    dates: HashMap<Bytes, Hlc>,
}

impl Done {
    /// Whether an earlier run has left this under a key.
    fn has_stored(&self, key: &Bytes, object: &Object) -> bool {
        let earlier = self.slots.get(&slot(key)).and_then(|earlier| earlier.get(key));
        earlier.is_some_and(|earlier| content_hash(earlier, self.now_ms) == content_hash(object, self.now_ms))
    }

    /// Once a slot is stored, no error may say that nothing was written, or have libraries send the command again.
    fn failed(&self, error: RequestError) -> RequestError {
        match self.slots.is_empty() {
            true => error,
            false => RequestError::Uncertain(format!("{error}; what was written to other hash slots is stored")),
        }
    }
}
