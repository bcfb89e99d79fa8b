//! The interface through which the store runs a program: the snapshot that the program reads, and its outcome.

use crate::database::Database;
use crate::page_key::key_in_slot;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, WriteContext};
use dynamo::token::slot;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

const COMMIT_RECORD: &[u8] = b"commit";

/// The hidden key that a home slot writes to commit a transaction over several slots. It is kept in the internal database
/// for scripts, and is never deleted or flushed.
#[must_use]
pub fn commit_record(slot: u16) -> Bytes {
    Database::SCRIPTS.stored_key(&key_in_slot(slot, COMMIT_RECORD))
}

/// The hidden key that each transaction with a flush declares first. They all have its hash slot as their home, and so execute
/// one at a time.
#[must_use]
pub fn flush_lock() -> Bytes {
    commit_record(0)
}

/// Whether a stored key is a [`commit_record`].
#[must_use]
pub fn is_commit_record(stored: &[u8]) -> bool {
    stored.ends_with(COMMIT_RECORD) && commit_record(slot(stored)) == stored
}

/// The objects of keys as a transaction reads them. Nothing else changes them while it runs.
pub trait Objects: Send + Sync {
    /// Returns the object of a key, which is empty if the key was never written. Returns `None` if the key has to be read first.
    fn get(&self, key: &Bytes) -> Option<Object>;

    /// Blocks until at least the first of these keys has been read. Returns `false` if the program cannot wait, and has to be rerun
    /// with the keys instead.
    fn wait_for(&self, _keys: &[Bytes]) -> bool {
        false
    }

    /// Stops counting the pages that were read so far towards the transaction's memory limit. If this returns `true`, the caller
    /// must drop them.
    fn release_pages(&self) -> bool {
        false
    }

    /// Whether a flush of the key's database has removed data that was written at this timestamp.
    fn is_flushed(&self, _key: &Bytes, _written: Hlc) -> bool {
        false
    }

    /// Returns an object as a transaction would read it if it were stored under this key: after the flushes of the key's database.
    fn without_flushed(&self, _key: &Bytes, object: Object) -> Object {
        object
    }

    /// Returns the earliest timestamp to which a transaction's write to this key may be *backdated*. `None` disables backdating.
    ///
    /// A [backdated](Object::backdated) write gets a timestamp just after that of the value that the transaction read. If the
    /// transaction missed a concurrent plain write, that plain write then has the later timestamp and wins.
    fn earliest_timestamp(&self, _key: &Bytes) -> Option<Hlc> {
        None
    }

    /// Returns the actor that writes a key, if it differs from the actor in [`Snapshot::write_context`].
    /// Each hash slot has its own actor.
    fn actor_of(&self, _key: &Bytes) -> Option<Actor> {
        None
    }
}

impl Objects for BTreeMap<Bytes, Object> {
    fn get(&self, key: &Bytes) -> Option<Object> {
        Self::get(self, key).cloned()
    }
}

impl Objects for HashMap<Bytes, Object> {
    fn get(&self, key: &Bytes) -> Option<Object> {
        Self::get(self, key).cloned()
    }
}

/// The objects that a transaction has read, and the actor that writes them.
#[derive(Clone)]
pub struct Snapshot {
    /// The objects of the transaction's keys.
    pub objects: Arc<dyn Objects>,
    /// The hash slot of the keys, or `None` if there are no keys yet.
    pub slot: Option<u16>,
    /// The write context: the actor for the program's writes, a timestamp later than that of any object, and the time that
    /// decides which values have expired.
    pub write_context: WriteContext,
}

impl Snapshot {
    /// Returns a transaction's writes, [backdated](Object::backdated) for each key that has an `earliest_timestamp`.
    pub fn backdated(&self, mut writes: Vec<(Bytes, Object)>) -> Vec<(Bytes, Object)> {
        for (key, object) in &mut writes {
            if let Some(earliest) = self.objects.earliest_timestamp(key) {
                let before = self.objects.get(key).unwrap_or_default();
                let actor = self.objects.actor_of(key).unwrap_or(self.write_context.actor);
                *object = std::mem::take(object).backdated(actor, &before, earliest);
            }
        }
        writes
    }

    /// Returns the objects of these keys.
    ///
    /// # Errors
    /// Fails with the keys that have to be read first, if any are missing from the snapshot.
    pub fn read<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<Vec<Object>, Vec<Bytes>> {
        let mut objects = Vec::new();
        let mut missing = Vec::new();
        for key in keys {
            match self.objects.get(key) {
                Some(object) => objects.push(object),
                None => missing.push(key.clone()),
            }
        }
        if missing.is_empty() { Ok(objects) } else { Err(missing) }
    }
}

/// Returns a throwaway actor, for running a program whose resulting objects are not stored as they are.
#[must_use]
pub fn placeholder_actor() -> Actor {
    Actor { incarnation: 0, birth: rand::random() }
}

/// The outcome of running a program.
#[derive(Clone, Debug, PartialEq)]
pub enum ProgramOutcome {
    /// The program finished.
    Done {
        /// The reply for the client, as encoded by the front end.
        reply: Bytes,
        /// Each changed key once, with its complete new object. Empty if the program only read.
        writes: Vec<(Bytes, Object)>,
        /// The databases that the program has flushed. Only `writes` remain in them. The transaction must include [`flush_lock`].
        flushed: BTreeSet<Database>,
    },
    /// The program needs keys that are not in the snapshot. It has to be rerun from the start with at least the first listed key.
    /// The remaining keys are guesses at what it will need next.
    NeedsKeys(Vec<Bytes>),
}

impl ProgramOutcome {
    /// Returns the outcome of a program that has finished, and has flushed no database.
    #[must_use]
    pub fn done(reply: Bytes, writes: Vec<(Bytes, Object)>) -> Self {
        Self::Done { reply, writes, flushed: BTreeSet::new() }
    }
}

/// Runs programs.
pub trait ProgramRunner: Send + Sync + 'static {
    /// Runs a program on a snapshot. A run has no side effects, so it can be repeated or abandoned.
    fn run(&self, program: &Bytes, snapshot: &Snapshot) -> ProgramOutcome;

    /// Like [`run`](ProgramRunner::run), but returns `None` if the program takes too long for a runtime thread.
    fn run_if_short(&self, program: &Bytes, snapshot: &Snapshot) -> Option<ProgramOutcome> {
        Some(self.run(program, snapshot))
    }

    /// Returns whether a program includes a script, which may compute for long whatever its data.
    fn has_script(&self, _program: &Bytes) -> bool {
        false
    }

    /// Runs a program that consists of one read-only command, and returns the encoded reply for the client. Returns `None` if the
    /// command fails, needs a key that the snapshot lacks, or has a reply of more than 128 KiB.
    fn run_read(&self, _program: &Bytes, _snapshot: &Snapshot) -> Option<Bytes> {
        None
    }
}
