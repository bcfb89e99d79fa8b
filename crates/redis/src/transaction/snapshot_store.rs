//! A transaction's in-memory view of the store: a snapshot of its keys, overlaid with its own writes.
//!
//! It implements [`KeyValue`], so commands use the same code inside and outside a transaction. No operation waits.
//!
//! A transaction may access a key that is not in the snapshot. The key then appears to be missing, and execution continues
//! speculatively, only to discover which other keys are needed. The results are discarded, and the transaction is retried once
//! those keys have been read.

use super::messages::{Listing, Program, Published};
use crate::broker::events::KeyEvent;
use crate::broker::{Broker, Message, Names, Subscription};
use crate::collections::is_page;
use crate::config::Limits;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::store::{
    Causality, Consistency, KeyValue, ObjectBounds, Objects, Overview, RequestError, ScanPage, Snapshot,
    WRITTEN_BYTES_MAX, Write, Written,
};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, By, Change, Context, Object, Outcome, Payload, Value};
use dynamo::ring::{LEVEL_NEWEST, RingView};
use dynamo::token::slot;
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of missing keys to discover in one run.
pub(crate) const GUESSES_MAX: usize = 1000;
/// Maximum size of the keyspace events of a transaction. Further events are dropped.
const EVENTS_BYTES_MAX: usize = 1 << 20;
/// The first `FIRST_EVENTS` events have a higher size limit, so that an atomic `EXEC` on long keys loses none.
const FIRST_EVENTS: usize = 10_000;
const FIRST_EVENTS_BYTES_MAX: usize = 8 << 20;

/// A transaction's view of the store; clones share it.
#[derive(Clone)]
pub(crate) struct SnapshotStore(Arc<Shared>);

struct Shared {
    limits: Arc<Limits>,
    /// The ring's data level.
    level: u32,
    state: Mutex<State>,
}

struct State {
    /// The objects as they were before the transaction.
    before: Arc<dyn Objects>,
    /// The objects accessed so far, including the transaction's own writes.
    objects: HashMap<Bytes, Object>,
    /// The written keys, as a set and in the order of their first writes.
    written: BTreeSet<Bytes>,
    order: Vec<Bytes>,
    written_bytes: usize,
    /// The undo log of the current command: the object that each write replaced.
    replaced: Vec<(Bytes, Object)>,
    /// The actor and timestamp for the next write.
    by: By,
    /// The available results for KEYS and SCAN.
    listings: Vec<Listing>,
    /// Whether the transaction has executed a SCAN.
    has_scanned: bool,
    /// The hash slot of all keys. `None` if there are no keys yet, or if they may be in several slots.
    slot: Option<u16>,
    several_slots: bool,
    /// The seed of the next random number.
    seed: u64,
    tells_events: bool,
    /// The keyspace events that the current command's handler has published itself.
    told: Vec<KeyEvent>,
    /// Total size in bytes of all events so far.
    event_bytes: usize,
    effects: ProgramEffects,
}

/// The effects of running a transaction.
#[derive(Default)]
pub(crate) struct ProgramEffects {
    /// The error, if the transaction exceeded a limit. None of its writes may then be stored.
    pub(crate) refused: Option<String>,
    /// Keys that it accessed but that are not in the snapshot. The first is certainly needed, and the others are speculative.
    pub(crate) missing: Vec<Bytes>,
    /// Missing keys in other slots, and all missing keys accessed after the first of those.
    pub(crate) elsewhere: Vec<Bytes>,
    /// Listings that it requested but that were not available.
    pub(crate) unlisted: Vec<Listing>,
    /// Messages to publish after the transaction commits.
    pub(crate) published: Vec<Published>,
    /// Its keyspace events, if some client listens to them.
    pub(crate) events: Vec<KeyEvent>,
    /// The changed keys with their objects, in the order of their first writes. Empty until the transaction ends.
    pub(crate) writes: Vec<(Bytes, Object)>,
}

impl SnapshotStore {
    pub(crate) fn new(limits: Arc<Limits>, snapshot: &Snapshot, program: &Program) -> Self {
        let given = program.transfer.iter().flat_map(|transfer| &transfer.given);
        let state = State {
            before: snapshot.objects.clone(),
            objects: given.filter_map(|given| Some((given.key.clone(), given.object().ok()?))).collect(),
            slot: snapshot.slot,
            several_slots: program.several_slots,
            seed: program.seed,
            tells_events: program.tells_events,
            told: Vec::new(),
            event_bytes: 0,
            listings: [&program.partial_listings[..], &program.listings[..]].concat(),
            has_scanned: false,
            written: BTreeSet::new(),
            order: Vec::new(),
            written_bytes: 0,
            replaced: Vec::new(),
            by: snapshot.by,
            effects: ProgramEffects::default(),
        };
        Self(Arc::new(Shared { limits, level: snapshot.by.level, state: Mutex::new(state) }))
    }

    /// Creates a store that contains only these objects.
    pub(crate) fn of(objects: HashMap<Bytes, Object>, now_ms: u64) -> Self {
        // Lift the reply size limit, which a whole collection may exceed.
        let limits = Arc::new(Limits { connection_reply_bytes_max: usize::MAX, ..Limits::default() });
        let (actor, timestamp) = (Actor { incarnation: 0, birth: 0 }, Hlc::from_wall(now_ms));
        let by = By { actor, timestamp, now_ms, level: LEVEL_NEWEST };
        let program = Program { several_slots: true, ..Program::default() };
        Self::new(limits, &Snapshot { objects: Arc::new(objects), slot: None, by }, &program)
    }

    /// Returns how many accessed keys are not in the snapshot. If there are any, the transaction must be retried.
    pub(crate) fn missing_keys(&self) -> usize {
        self.0.state.lock().effects.missing_keys()
    }

    /// Executes a command, and rolls back its writes if it fails. Otherwise, writing only some pages could corrupt a collection.
    pub(crate) fn all_or_nothing<T>(
        &self,
        command: impl FnOnce() -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let (keys, bytes) = {
            let mut state = self.0.state.lock();
            state.replaced.clear();
            state.told.clear();
            (state.order.len(), state.written_bytes)
        };
        let done = command();
        if done.is_err() {
            self.0.state.lock().undo(keys, bytes);
        }
        done
    }

    /// Records the keyspace events of the command that was just executed, if some client listens to them.
    ///
    /// `make` builds the events. It receives a function that returns whether a stored key exists after the command, or `None` if
    /// the command did not write the key.
    pub(crate) fn note_events(&self, make: impl FnOnce(&dyn Fn(&Bytes) -> Option<bool>) -> Vec<KeyEvent>) {
        let mut state = self.0.state.lock();
        if !state.tells_events || state.replaced.is_empty() || state.has_too_many_events() {
            return;
        }
        let written: HashSet<&Bytes> = state.replaced.iter().map(|(key, _)| key).collect();
        // Ignore expiry here. A separate event is published when the key is found to have expired.
        let is_there = |key: &Bytes| state.objects.get(key).is_some_and(|object| object.visible(0).is_some());
        let events = make(&|key| written.contains(key).then(|| is_there(key)));
        let told = take(&mut state.told);
        for event in events.into_iter().chain(told) {
            state.event_bytes += event.encoded_len();
            if state.has_too_many_events() {
                return;
            }
            state.effects.events.push(event);
        }
    }

    /// Whether a flush of this stored key's database has removed writes with this timestamp.
    pub(crate) fn is_flushed(&self, key: &Bytes, written: Hlc) -> bool {
        self.0.state.lock().before.is_flushed(key, written)
    }

    /// Discards all writes of this run of the transaction. Used when it exceeds a limit partway through.
    pub(crate) fn refuse(&self, why: String) {
        self.0.state.lock().effects.refused.get_or_insert(why);
    }

    /// Returns the time in microseconds since 1970. The clock is frozen during a transaction, but two transactions rarely get the
    /// same value.
    pub(crate) fn now_us(&self) -> u64 {
        let by = self.0.state.lock().by;
        by.now_ms * 1000 + u64::from(by.timestamp.counter() % 1000)
    }

    /// Ends the transaction's run, and returns its effects.
    pub(crate) fn leave(&self) -> ProgramEffects {
        let mut state = self.0.state.lock();
        let written = take(&mut state.order);
        let writes = written.into_iter().filter_map(|key| state.objects.remove_entry(&key)).collect();
        ProgramEffects { writes, ..take(&mut state.effects) }
    }

    /// Returns the keys for a SCAN, and the next cursor. Each new listing restarts the program, so only the first SCAN honours
    /// its `COUNT`. A script that calls SCAN again is assumed to iterate over all keys.
    pub(crate) fn scanned(
        &self,
        scope: Database,
        pattern: &Bytes,
        cursor: u64,
        count: usize,
    ) -> (Vec<Bytes>, u64) {
        let is_first = !std::mem::replace(&mut self.0.state.lock().has_scanned, true);
        self.listed(
            scope,
            Listing {
                pattern: pattern.clone(),
                cursor,
                count: if is_first { count as u64 } else { 0 },
                ..Listing::default()
            },
        )
    }

    /// Returns the keys of a listing, as of when the transaction first requested it, and the next cursor.
    pub(crate) fn listed(&self, scope: Database, wanted: Listing) -> (Vec<Bytes>, u64) {
        let mut state = self.0.state.lock();
        let wanted = Listing { database: scope.number().into(), ..wanted };
        // Earlier releases respond to every request with a complete listing.
        let known = state.listings.iter().find(|known| {
            (known.database, &known.pattern) == (wanted.database, &wanted.pattern)
                && (known.is_complete() || (known.cursor, known.count) == (wanted.cursor, wanted.count))
        });
        if let Some(known) = known {
            // Omit the keys that the transaction has deleted since.
            let is_there = |key: &&Bytes| {
                let key = scope.stored(key);
                !state.written.contains(&key)
                    || state.objects.get(&key).is_some_and(|object| object.visible(state.by.now_ms).is_some())
            };
            return (known.keys.iter().filter(is_there).cloned().collect(), known.next);
        }
        // Do not request a listing speculatively, because it may require a scan of all keys.
        if state.effects.missing_keys() == 0 {
            state.effects.unlisted.push(wanted);
        }
        (Vec::new(), 0)
    }
}

impl ProgramEffects {
    fn missing_keys(&self) -> usize {
        self.missing.len() + self.elsewhere.len() + self.unlisted.len()
    }
}

impl State {
    fn has_too_many_events(&self) -> bool {
        let is_first = self.effects.events.len() < FIRST_EVENTS;
        self.event_bytes > if is_first { FIRST_EVENTS_BYTES_MAX } else { EVENTS_BYTES_MAX }
    }

    fn object(&mut self, key: &Bytes) -> &Object {
        if !self.objects.contains_key(key) {
            let object = self.before.get(key).unwrap_or_else(|| {
                self.miss(key);
                Object::default()
            });
            self.objects.insert(key.clone(), object);
        }
        &self.objects[key]
    }

    /// Records a key that must be read before the transaction is retried.
    fn miss(&mut self, key: &Bytes) {
        let effects = &mut self.effects;
        if effects.missing_keys() >= GUESSES_MAX {
            return;
        }
        let here = self.several_slots || *self.slot.get_or_insert_with(|| slot(key)) == slot(key);
        // A key of another slot turns this into a multi-slot transaction, which a speculative access must not cause.
        if !effects.elsewhere.is_empty() || (!here && effects.missing_keys() == 0) {
            effects.elsewhere.push(key.clone());
        } else if here {
            effects.missing.push(key.clone());
        }
    }

    /// Returns the actor and timestamp for a write to a key. The timestamp is later than that of every earlier write and of the
    /// key's value.
    fn next(&mut self, key: &Bytes) -> By {
        let newest = self.object(key).max_timestamp().unwrap_or_default();
        self.by.timestamp = self.by.timestamp.max(newest).next();
        By { actor: self.before.actor_of(key).unwrap_or(self.by.actor), ..self.by }
    }

    fn write(&mut self, key: Bytes, object: Object) -> Result<(), RequestError> {
        let before = self.objects.get(&key).filter(|_| self.written.contains(&key));
        let bytes = self.written_bytes - before.map_or(0, Object::encoded_len) + object.encoded_len();
        if bytes > WRITTEN_BYTES_MAX {
            let why = format!("the transaction writes {bytes} bytes; the limit is {WRITTEN_BYTES_MAX}");
            let error = RequestError::Invalid(why);
            self.effects.refused.get_or_insert_with(|| CommandError::from(error.clone()).to_string());
            return Err(error);
        }
        self.written_bytes = bytes;
        let replaced = self.objects.insert(key.clone(), object).unwrap_or_default();
        self.replaced.push((key.clone(), replaced));
        if self.written.insert(key.clone()) {
            self.order.push(key);
        }
        Ok(())
    }

    /// Rolls back the current command's writes. `keys` and `bytes` are the totals that were written before it.
    fn undo(&mut self, keys: usize, bytes: usize) {
        for (key, object) in self.replaced.drain(..).rev() {
            self.objects.insert(key, object);
        }
        for key in self.order.drain(keys..) {
            self.written.remove(&key);
        }
        self.written_bytes = bytes;
    }
}

#[async_trait]
impl KeyValue for SnapshotStore {
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        let mut state = self.0.state.lock();
        // A strict read of a loaded page means that its hash did not match, so request the page again.
        let is_asked_again = options.strict && is_page(&key) && state.objects.contains_key(&key);
        if is_asked_again && !state.effects.missing.contains(&key) && !state.effects.elsewhere.contains(&key) {
            state.miss(&key);
        }
        Ok(state.object(&key).clone())
    }

    async fn put(&self, key: Bytes, write: Write, _: Consistency) -> Result<Written, RequestError> {
        if let Payload::Bytes(value) = &write.payload {
            let (bytes, bytes_max) = (value.len(), self.0.limits.value_bytes_max);
            if bytes > bytes_max {
                return Err(RequestError::ValueTooLong { bytes, bytes_max });
            }
        }
        let mut state = self.0.state.lock();
        // A new page's key has never been used, so it need not be read first.
        if is_page(&key) && write.causality == Causality::Context(Context::default()) {
            state.objects.entry(key.clone()).or_default();
        }
        let By { actor, timestamp, now_ms, .. } = state.next(&key);
        let before = state.object(&key);
        let existed = before.visible(now_ms).is_some();
        if !existed && write.payload == Payload::Tombstone {
            // Skip the tombstone: across several slots, each written key costs a separate step.
            return Ok(Written { timestamp, context: before.context(), existed });
        }
        let value = Value { timestamp, expires_at_ms: write.expires_at_ms, payload: write.payload };
        let object = match &write.causality {
            Causality::Overwrite => before.overwrite(actor, value),
            Causality::Context(context) => before.put(actor, context, value),
        };
        let context = object.context();
        state.write(key, object)?;
        Ok(Written { timestamp, context, existed })
    }

    async fn change(&self, key: Bytes, change: Change, _: Consistency) -> Result<Outcome, RequestError> {
        let (bytes, bytes_max) = (change.bytes(), self.0.limits.value_bytes_max);
        if bytes > bytes_max {
            return Err(RequestError::ValueTooLong { bytes, bytes_max });
        }
        let mut state = self.0.state.lock();
        let by = state.next(&key);
        let (object, outcome) = state.object(&key).change(&change, by);
        let Some(object) = object else { return Ok(outcome) };
        if let Err(refusal) = ObjectBounds::of(&self.0.limits).check(&object) {
            return Ok(Outcome::Refused(refusal));
        }
        state.write(key, object)?;
        Ok(outcome)
    }

    async fn transact(&self, _: Vec<Bytes>, _: Bytes, _: Consistency) -> Result<Bytes, RequestError> {
        Err(RequestError::Invalid(String::from("transactions cannot be nested")))
    }

    /// Buffers the message until the transaction commits. The number of subscribers is not known yet, so this returns 1, because
    /// some scripts stop if there are none.
    async fn publish(&self, message: Message) -> u64 {
        let Message { channel, payload, sharded } = message;
        self.0.state.lock().effects.published.push(Published { channel, payload, sharded });
        1
    }

    /// Buffers the events, which are published after the current command's other events.
    fn tell(&self, events: &[KeyEvent]) {
        let mut state = self.0.state.lock();
        if state.tells_events {
            state.told.extend_from_slice(events);
        }
    }

    async fn subscribers(&self, _: Subscription, _: Names, _: Option<std::net::IpAddr>) -> BTreeMap<Bytes, u64> {
        BTreeMap::new()
    }

    fn broker(&self) -> Arc<Broker> {
        Arc::default()
    }

    async fn scan(&self, _: u32, _: Option<Bytes>, _: usize) -> Result<ScanPage, RequestError> {
        Err(RequestError::Invalid(String::from("a transaction can only access the keys that it declares")))
    }

    async fn key_count(&self) -> Result<u64, RequestError> {
        Err(RequestError::Invalid(String::from("a transaction can only access the keys that it declares")))
    }

    fn ring(&self) -> Option<Arc<RingView>> {
        None
    }

    fn level(&self) -> u32 {
        self.0.level
    }

    fn random_number(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.seed = state.seed.wrapping_add(1);
        xxh3_64(&state.seed.to_le_bytes())
    }

    /// Derives the number from the actor and timestamp, because a retry of the transaction must behave identically.
    fn unique_number(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.by.timestamp = state.by.timestamp.next();
        let By { actor, timestamp, .. } = state.by;
        let parts = [actor.incarnation, actor.birth, timestamp.0].map(u64::to_le_bytes);
        xxh3_64(parts.as_flattened())
    }

    fn limits(&self) -> &Limits {
        &self.0.limits
    }

    fn now_ms(&self) -> u64 {
        self.0.state.lock().by.now_ms
    }

    fn overview(&self) -> Overview {
        Overview::default()
    }
}
