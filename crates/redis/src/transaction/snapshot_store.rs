//! A transaction's in-memory view of the store: a snapshot of its keys, overlaid with its own writes.
//!
//! It implements [`CommandStore`], so commands use the same code inside and outside a transaction. No operation waits for I/O.
//!
//! A transaction may access a key that is not in the snapshot. The key then appears to be missing, and execution continues
//! speculatively, only to discover which other keys are needed. The results are discarded, and the transaction runs again once
//! those keys have been read. The same applies to a *listing*: the result of a command such as `KEYS` or `DBSIZE`.

mod events;
mod flush;
mod listings;
mod missing_keys;

use super::messages::{Listing, Published};
use super::program::RunOptions;
use crate::broker::Message;
use crate::broker::events::KeyEvent;
use crate::clients::memory::Memory;
use crate::collections::{is_page, name_of};
use crate::config::Limits;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::store::{
    Causality, CommandStore, Consistency, KeyValue, ObjectBounds, Objects, RequestError, Snapshot,
    WRITTEN_BYTES_MAX, Write, Written, writes_too_large,
};
use crate::users::user::User;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Context, Object, Outcome, Payload, Value, WriteContext};
use dynamo::token::slot;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of [steps](crate::json::Budget) in a transaction. The number is limited because a transaction
/// occupies a runtime thread. The limit is high enough to parse 128 MiB.
const STEPS_MAX: usize = 1 << 25;
/// This many steps take about as long as the work on one page of a collection.
const STEPS_PER_PAGE: usize = 2048;
/// Maximum total size of the hash fields in the events of a transaction. Further events have no fields.
const FIELD_BYTES_MAX: usize = 1 << 20;

/// A transaction's view of the store; clones share it.
#[derive(Clone)]
pub(crate) struct SnapshotStore(Arc<Shared>);

struct Shared {
    limits: Arc<Limits>,
    memory: Option<Arc<Memory>>,
    write_quorum: u32,
    state: Mutex<State>,
}

struct State {
    /// The objects as they were before the transaction.
    snapshot: Arc<dyn Objects>,
    /// The objects accessed so far, including the transaction's own writes.
    objects: HashMap<Bytes, Object>,
    /// The keys that the snapshot lacks. Their objects are only placeholders.
    unread: HashSet<Bytes>,
    /// Whether a placeholder has been accessed since [`SnapshotStore::take_used_placeholder`].
    has_used_placeholder: bool,
    /// The written keys.
    written: BTreeSet<Bytes>,
    /// The same keys, in the order of their first writes.
    write_order: Vec<Bytes>,
    written_bytes: usize,
    /// Number of commands that have written, and have not failed.
    writing_commands: usize,
    spent_steps: usize,
    /// Number of pages that the current command has read. If it exceeds the limit, the run is interrupted.
    command_pages: usize,
    command_pages_max: usize,
    is_interrupted: bool,
    /// The undo log of the current command: the object that each write replaced.
    undo_log: Vec<(Bytes, Object)>,
    /// The timestamp and the actor for the next write.
    write_context: WriteContext,
    /// The listings that earlier runs of the transaction requested, with their keys.
    listings: Vec<Listing>,
    /// Whether a script has executed a SCAN.
    has_scanned: bool,
    /// If set, listings include only the keys that this user may read.
    user: Option<Arc<User>>,
    /// The hash slot of all keys. `None` if there are no keys yet, or if they may be in several slots.
    slot: Option<u16>,
    /// Whether the transaction may access keys of any slot.
    multi_slot: bool,
    /// The seed of the next random number.
    seed: u64,
    /// Whether to record keyspace events, because some client listens to them.
    returns_events: bool,
    /// The keyspace events that the current command's handler has published itself.
    handler_events: Vec<KeyEvent>,
    /// Total size in bytes of all events so far.
    event_bytes: usize,
    /// The hash fields that the current command has changed.
    changed_fields: Vec<Bytes>,
    /// Total size of the changed fields of all commands.
    field_bytes: usize,
    effects: ProgramEffects,
}

/// The state before a command.
struct Checkpoint {
    written_keys: usize,
    written_bytes: usize,
    seed: u64,
}

/// The effects of running a transaction.
#[derive(Default)]
pub(crate) struct ProgramEffects {
    /// The error, if the transaction exceeded a limit. None of its writes may then be stored.
    pub(crate) abort_reason: Option<CommandError>,
    /// Keys that it accessed but that are not in the snapshot. The first is certainly needed, and the others are speculative.
    pub(crate) missing: Vec<Bytes>,
    /// Used instead of `missing`, for all missing keys, if the first missing key is outside the transaction's slot. Otherwise empty.
    pub(crate) other_slot_keys: Vec<Bytes>,
    /// Listings that it requested but that were not available.
    pub(crate) missing_listings: Vec<Listing>,
    /// Messages to publish after the transaction commits.
    pub(crate) published: Vec<Published>,
    /// Its keyspace events, if some client listens to them.
    pub(crate) events: Vec<KeyEvent>,
    /// The changed keys with their objects, in the order of their first writes. Empty until the transaction ends.
    pub(crate) writes: Vec<(Bytes, Object)>,
    /// The databases that it has flushed.
    pub(crate) flushed: BTreeSet<Database>,
}

impl SnapshotStore {
    pub(crate) fn new(
        limits: Arc<Limits>,
        memory: Option<Arc<Memory>>,
        snapshot: &Snapshot,
        options: RunOptions,
    ) -> Self {
        let RunOptions { multi_slot, seed, returns_events, listings, write_quorum, protocol: _ } = options;
        let state = State {
            snapshot: snapshot.objects.clone(),
            objects: HashMap::new(),
            unread: HashSet::new(),
            has_used_placeholder: false,
            slot: snapshot.slot,
            multi_slot,
            seed,
            returns_events,
            handler_events: Vec::new(),
            event_bytes: 0,
            changed_fields: Vec::new(),
            field_bytes: 0,
            listings,
            has_scanned: false,
            user: None,
            written: BTreeSet::new(),
            write_order: Vec::new(),
            written_bytes: 0,
            writing_commands: 0,
            spent_steps: 0,
            command_pages: 0,
            command_pages_max: usize::MAX,
            is_interrupted: false,
            undo_log: Vec::new(),
            write_context: snapshot.write_context,
            effects: ProgramEffects::default(),
        };
        Self(Arc::new(Shared { limits, memory, write_quorum, state: Mutex::new(state) }))
    }

    /// Lowers the number of steps that the program may still execute.
    pub(crate) fn limit_steps(&self, steps: usize) {
        self.0.state.lock().spent_steps = STEPS_MAX - steps;
    }

    /// Interrupts the run when one of its commands reads more pages than this.
    pub(crate) fn limit_command_pages(&self, pages: usize) {
        self.0.state.lock().command_pages_max = pages;
    }

    /// Whether the run was interrupted, so that its results are invalid.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.0.state.lock().is_interrupted
    }

    /// Creates a store that contains only these objects.
    pub(crate) fn from_objects(objects: HashMap<Bytes, Object>, now_ms: u64) -> Self {
        // Lift the reply size limit, which a whole collection may exceed.
        let limits = Arc::new(Limits { connection_reply_bytes_max: usize::MAX, ..Limits::default() });
        let placeholder_actor = Actor { incarnation: 0, birth: 0 };
        let timestamp = Hlc::from_wall(now_ms);
        let write_context = WriteContext { actor: placeholder_actor, timestamp, now_ms };
        let options = RunOptions { multi_slot: true, ..RunOptions::default() };
        Self::new(limits, None, &Snapshot { objects: Arc::new(objects), slot: None, write_context }, options)
    }

    /// Executes a command, and rolls back its writes if it fails, because writing only some pages could corrupt a collection.
    pub(crate) fn atomically<T>(
        &self,
        command: impl FnOnce() -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let checkpoint = self.0.state.lock().begin_command();
        let result = command();
        let mut state = self.0.state.lock();
        if result.is_err() {
            state.undo(&checkpoint);
        }
        state.writing_commands += usize::from(!state.undo_log.is_empty());
        result
    }

    /// Returns how many commands have written so far.
    pub(crate) fn writing_commands(&self) -> usize {
        self.0.state.lock().writing_commands
    }

    /// Whether a `FLUSHDB` or `FLUSHALL` has removed the key's value, given that the value has the timestamp `written`.
    pub(crate) fn is_flushed(&self, key: &Bytes, written: Hlc) -> bool {
        self.0.state.lock().snapshot.is_flushed(key, written)
    }

    /// Discards all writes of this run of the transaction. Used when it exceeds a limit partway through.
    pub(crate) fn abort(&self, reason: &CommandError) {
        self.0.state.lock().effects.abort_reason.get_or_insert_with(|| reason.clone());
    }

    /// Whether this run of the transaction has exceeded a limit.
    pub(crate) fn is_aborted(&self) -> bool {
        self.0.state.lock().effects.abort_reason.is_some()
    }

    /// Returns the time in microseconds since 1970. The milliseconds are frozen during a transaction. The microseconds come from
    /// the logical counter of the transaction's timestamp, so that two transactions rarely get the same time.
    pub(crate) fn now_us(&self) -> u64 {
        let write_context = self.0.state.lock().write_context;
        write_context.now_ms * 1000 + u64::from(write_context.timestamp.counter() % 1000)
    }

    /// Returns the client memory of the node that runs the transaction.
    pub(super) fn memory(&self) -> Option<&Arc<Memory>> {
        self.0.memory.as_ref()
    }

    /// Returns the cluster's w, if the program has a script.
    pub(crate) fn write_quorum(&self) -> u32 {
        self.0.write_quorum
    }

    /// Ends the transaction's run, and returns its effects.
    pub(crate) fn finish(&self) -> ProgramEffects {
        let mut state = self.0.state.lock();
        let written = take(&mut state.write_order);
        let writes = written.into_iter().filter_map(|key| state.objects.remove_entry(&key)).collect();
        ProgramEffects { writes, ..take(&mut state.effects) }
    }
}

impl State {
    /// Aborts the transaction with this error, and returns it.
    fn abort(&mut self, error: RequestError) -> RequestError {
        self.effects.abort_reason.get_or_insert_with(|| error.clone().into());
        error
    }

    /// Returns the actor and timestamp for a write to a key. The timestamp is later than that of every earlier write and of the
    /// key's value.
    fn next_write_context(&mut self, key: &Bytes) -> WriteContext {
        let newest = self.object(key).max_timestamp().unwrap_or_default();
        self.write_context.timestamp = self.write_context.timestamp.max(newest).next();
        WriteContext {
            actor: self.snapshot.actor_of(key).unwrap_or(self.write_context.actor),
            ..self.write_context
        }
    }

    fn write(&mut self, key: Bytes, object: Object) -> Result<(), RequestError> {
        let earlier_write = self.objects.get(&key).filter(|_| self.written.contains(&key));
        let bytes = self.written_bytes - earlier_write.map_or(0, Object::encoded_len) + object.encoded_len();
        if bytes > WRITTEN_BYTES_MAX {
            return Err(self.abort(writes_too_large(bytes, WRITTEN_BYTES_MAX)));
        }
        self.written_bytes = bytes;
        let replaced = self.objects.insert(key.clone(), object).unwrap_or_default();
        self.undo_log.push((key.clone(), replaced));
        if self.written.insert(key.clone()) {
            self.write_order.push(key);
        }
        Ok(())
    }

    fn begin_command(&mut self) -> Checkpoint {
        self.command_pages = 0;
        self.undo_log.clear();
        self.handler_events.clear();
        self.changed_fields.clear();
        self.checkpoint()
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint { written_keys: self.write_order.len(), written_bytes: self.written_bytes, seed: self.seed }
    }

    /// Rolls back the current command.
    fn undo(&mut self, checkpoint: &Checkpoint) {
        for (key, object) in self.undo_log.drain(..).rev() {
            self.objects.insert(key, object);
        }
        for key in self.write_order.drain(checkpoint.written_keys..) {
            self.written.remove(&key);
        }
        self.written_bytes = checkpoint.written_bytes;
        self.seed = checkpoint.seed;
    }
}

#[async_trait]
impl CommandStore for SnapshotStore {
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        if is_page(&key) {
            self.spend_pages(1)?;
        }
        let mut state = self.0.state.lock();
        // `SORT` reads keys that are not among its arguments, and so have not been checked.
        self.0.limits.check_key(&key).map_err(|error| state.abort(error))?;
        // If a page does not have the expected hash, the collection code reads the page again with `strict` set. Record such a page
        // as missing, so that it is fetched from the replicas again.
        let is_reread = options.strict && is_page(&key) && state.objects.contains_key(&key);
        if is_reread && !state.unread.contains(&key) {
            state.record_missing(&key);
        }
        Ok(state.object(&key).clone())
    }

    async fn put(&self, key: Bytes, write: Write, _: Consistency) -> Result<Written, RequestError> {
        self.0.limits.check_write(&key, &write.payload)?;
        let mut state = self.0.state.lock();
        // A page that is written with an empty causal context is new. Its key has never been used, so it need not be read first.
        if is_page(&key) && write.causality == Causality::Context(Context::default()) {
            state.objects.entry(key.clone()).or_default();
        }
        let write_context @ WriteContext { actor, timestamp, now_ms, .. } = state.next_write_context(&key);
        let before = state.object(&key);
        let existed = before.visible(now_ms).is_some();
        if write.payload == Payload::Tombstone && !before.is_live_at(now_ms) {
            // Write no tombstone unless it replaces a live sibling: across several slots, each written key costs a separate step.
            return Ok(Written { timestamp, context: before.context(), existed });
        }
        let value = write_context.value(write.payload, write.expires_at_ms);
        let object = match &write.causality {
            Causality::Overwrite => before.overwrite(actor, value),
            Causality::Context(context) => before.put(actor, context, Value { is_overwrite: false, ..value }),
        };
        let context = object.context();
        state.write(key, object)?;
        Ok(Written { timestamp, context, existed })
    }

    async fn change(&self, key: Bytes, change: Change, _: Consistency) -> Result<Outcome, RequestError> {
        self.0.limits.check_value(change.bytes())?;
        let mut state = self.0.state.lock();
        let write_context = state.next_write_context(&key);
        let (object, outcome) = state.object(&key).change(&change, write_context);
        let Some(object) = object else { return Ok(outcome) };
        if let Err(refusal) = ObjectBounds::of(&self.0.limits).check(&object) {
            return Ok(Outcome::Refused(refusal));
        }
        state.write(key, object)?;
        Ok(outcome)
    }

    /// Buffers the message until the transaction commits. Returns 1 as the number of subscribers: the real number is not known
    /// yet, and some scripts stop if they get 0.
    async fn publish(&self, message: Message) -> Result<u64, RequestError> {
        let Message { channel, payload, sharded, .. } = message;
        self.0.state.lock().effects.published.push(Published { channel, payload, sharded });
        Ok(1)
    }

    /// Buffers the events, which are published after the current command's other events.
    fn publish_keyspace_events(&self, events: &[KeyEvent]) {
        let mut state = self.0.state.lock();
        if state.returns_events {
            state.handler_events.extend_from_slice(events);
        }
    }

    fn random_number(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.seed = state.seed.wrapping_add(1);
        xxh3_64(&state.seed.to_le_bytes())
    }

    /// Derives the number from the actor and timestamp, because a retry of the transaction must behave identically.
    fn unique_number(&self) -> u64 {
        let mut state = self.0.state.lock();
        state.write_context.timestamp = state.write_context.timestamp.next();
        let WriteContext { actor, timestamp, .. } = state.write_context;
        let parts = [actor.incarnation, actor.birth, timestamp.0].map(u64::to_le_bytes);
        xxh3_64(parts.as_flattened())
    }

    fn cluster(&self) -> Option<&dyn KeyValue> {
        None
    }

    fn record_changed_field(&self, entry_key: &Bytes) {
        let mut state = self.0.state.lock();
        if state.returns_events && state.field_bytes <= FIELD_BYTES_MAX {
            state.field_bytes += entry_key.len();
            state.changed_fields.push(name_of(entry_key));
        }
    }

    fn spend_steps(&self, steps: usize) -> Result<(), RequestError> {
        let mut state = self.0.state.lock();
        state.spent_steps += steps;
        if state.spent_steps > STEPS_MAX {
            let reason = "the transaction does too much work on JSON documents or Bloom filters; nothing was written. Split it";
            return Err(state.abort(RequestError::Invalid(reason.to_owned())));
        }
        drop(state);
        self.spend_pages(steps / STEPS_PER_PAGE)
    }

    fn spend_pages(&self, pages: usize) -> Result<(), RequestError> {
        let mut state = self.0.state.lock();
        state.command_pages += pages;
        state.is_interrupted |= state.command_pages > state.command_pages_max;
        if state.is_interrupted {
            Err(RequestError::Overloaded("the command needs another thread"))
        } else {
            Ok(())
        }
    }

    fn release_pages(&self) {
        let State { snapshot, objects, written, slot: home, .. } = &mut *self.0.state.lock();
        if snapshot.release_pages() {
            let is_local_page = |key: &Bytes| is_page(key) && Some(slot(key)) == *home;
            objects.retain(|key, object| !is_local_page(key) || object.is_empty() || written.contains(key));
        }
    }

    fn written_bytes(&self) -> usize {
        self.0.state.lock().written_bytes
    }

    fn limits(&self) -> &Limits {
        &self.0.limits
    }

    fn now_ms(&self) -> u64 {
        self.0.state.lock().write_context.now_ms
    }
}
