//! The store as front ends see it: what RESP here and gRPC in the node ask of it, and what it has them run in transactions.

use crate::broker::events::KeyEvent;
use crate::broker::{Broker, Message, Names, Subscription};
use crate::collections::{PageKey, in_slot};
use crate::config::Limits;
use crate::database::Database;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, By, Change, Context, Object, Outcome, Payload, Refusal};
use dynamo::ring::{LEVEL_FIRST, Quorums, RingView};
use dynamo::token::slot;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use uuid::Uuid;

/// The store as a front end sees it; any node serves any key. On a node this is its `Coordinator`, and in a program what was read for it,
/// the `SnapshotStore`.
#[async_trait]
pub trait KeyValue: Send + Sync + 'static {
    /// All concurrent values of a key, from r replicas merged. An absent key is an empty object.
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError>;

    /// The same without waiting, if this node may read the key alone. `None`: it has to be [asked for](KeyValue::get).
    fn try_get(&self, _key: &Bytes, _options: Consistency) -> Option<Object> {
        None
    }

    /// Several keys at once, each with its own outcome, in their order. A store that asks others asks them at once.
    async fn get_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        futures::future::join_all(keys.into_iter().map(|key| self.get(key, options))).await
    }

    /// Writes a value or, with [`Payload::Tombstone`], deletes.
    async fn put(&self, key: Bytes, write: Write, options: Consistency) -> Result<Written, RequestError>;

    /// Writes different keys, each with its own outcome, in the same order. If commands race, the keys of one hash slot all end with the
    /// values of the same command.
    async fn put_all(
        &self,
        writes: Vec<(Bytes, Write)>,
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        let puts: Vec<_> = writes.into_iter().map(|(key, write)| self.put(key, write, options)).collect();
        stream::iter(puts).buffered(OPERATIONS_MAX).collect().await
    }

    /// Has all nodes hide what a database held, or what all of them did. `false`: keys may be left, which have to be deleted one by one.
    async fn flush(&self, _database: Option<Database>) -> Result<bool, RequestError> {
        Ok(false)
    }

    /// Carries out a change as a [transaction](KeyValue::transact) on the one key. [`Outcome::Refused`]: nothing was written.
    async fn change(&self, key: Bytes, change: Change, options: Consistency) -> Result<Outcome, RequestError>;

    /// Reads keys, runs a program over them and stores its writes, atomically and in isolation from other transactions. It needs a majority
    /// of the replicas of each hash slot. Returns the program's reply.
    ///
    /// The leader of the first key's slot executes it, and the program may ask for more keys. Below data level 5, all must be in that slot.
    /// After [`RequestError::Uncertain`] and [`RequestError::Storage`] the outcome is unknown. After other errors nothing was written.
    async fn transact(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError>;

    /// Like [`transact`](KeyValue::transact), for a program over several slots that is expected to write nothing. It may take no locks.
    async fn read_atomically(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError> {
        self.transact(keys, program, options).await
    }

    /// Has a client wait in line for something to [take](crate::available_items) from one of some keys. What is returned ends when it is called; `None`:
    /// no node keeps a line, and the client has to look again and again.
    fn join_wait_queues(&self, _awaited: &[Awaited], _place: PlaceInLine) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// The client does not wait any more.
    fn leave_wait_queues(&self, _awaited: &[Awaited], _place: PlaceInLine) {}

    /// Sends a message to its subscribers, at all nodes that can be reached. Returns how often it was delivered.
    async fn publish(&self, message: Message) -> u64;

    /// Tells the clients of all nodes that [want to hear](crate::broker::events::Listening) of it what was done to keys, once at most. It
    /// waits for nothing.
    fn tell(&self, _events: &[KeyEvent]) {}

    /// Has all nodes that can be reached know what the clients of this one want to hear of keys, and the setting that says what they may.
    /// Returns once they do.
    async fn announce_listeners(&self) {}

    /// Names with subscribers at any node that can be reached, with how many each has. If the client that asks, by its address, is one
    /// that asks all nodes and adds up: at this node.
    async fn subscribers(
        &self,
        subscription: Subscription,
        names: Names,
        client: Option<IpAddr>,
    ) -> BTreeMap<Bytes, u64>;

    /// Subscriptions of the clients of this node.
    fn broker(&self) -> Arc<Broker>;

    /// Whether [tracking clients](Broker::has_keepers) hear of all keys that change, whichever node has changed them.
    fn tells_of_changes(&self) -> bool {
        false
    }

    /// Keys of one partition with their objects in token order, from one replica: what that replica has.
    ///
    /// `after` is the `next` of the page before. Tombstones and expired values are included; the caller filters.
    async fn scan(&self, partition: u32, after: Option<Bytes>, items_max: usize)
    -> Result<ScanPage, RequestError>;

    /// The hash slots in which there may be keys, so that a walk passes over the others. `None`: that is unknown.
    async fn occupied_slots(&self) -> Option<Vec<bool>> {
        None
    }

    /// Number of keys of database 0 in the cluster: what every owner counts for its partitions, tombstones left out, expired keys
    /// counted until they are swept.
    async fn key_count(&self) -> Result<u64, RequestError>;

    /// The ring this node serves by; `None` until it has received one.
    fn ring(&self) -> Option<Arc<RingView>>;

    /// Level of that ring: what may be written, so that every member can read it.
    fn level(&self) -> u32 {
        self.ring().map_or(LEVEL_FIRST, |view| view.ring().level)
    }

    /// A number that nothing else has that is written in the same hash slot.
    fn unique_number(&self) -> u64 {
        rand::random()
    }

    /// A random number. A transaction that is run again is given the same ones.
    fn random_number(&self) -> u64 {
        rand::random()
    }

    /// Bounds in force.
    fn limits(&self) -> &Limits;

    /// Wall clock in milliseconds since 1970, as this node reads it.
    fn now_ms(&self) -> u64;

    /// What INFO and CLUSTER tell of this node.
    fn overview(&self) -> Overview;
}

/// What a client waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Awaited {
    /// The key as it is stored.
    pub key: Bytes,
    /// Empty: elements of a list or members of a sorted set. Else new entries of a stream, see [`available_items`](crate::available_items), or a
    /// [turn](Awaited::is_turn).
    pub what: Bytes,
}

/// What is awaited if that is a turn. Entries of streams begin with other bytes.
const TURN: &[u8] = &[3];

impl Awaited {
    /// A turn in a hash slot.
    pub(crate) fn turn_in(slot: u16) -> Self {
        Self { key: PageKey { slot, tree: 0, number: 0 }.stored(), what: Bytes::from_static(TURN) }
    }

    /// Whether it is a turn: to have a hash slot to oneself for a while, as far as others wait for their turns there, too.
    #[must_use]
    pub fn is_turn(&self) -> bool {
        self.what == TURN
    }
}

/// Where a client waits in line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlaceInLine {
    /// Since when it waits, in milliseconds since 1970.
    pub since_ms: u64,
    /// Which client it is of those at this node.
    pub number: u64,
}

/// How reads and writes are to be done. The default is what the cluster says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consistency {
    /// Replicas that a read asks, capped at the list's length; `None`: the cluster's r.
    pub read: Option<u8>,
    /// Replicas that must have a write durably, capped at each list's length; `None`: the cluster's w.
    pub write: Option<u8>,
    /// Do not let fallbacks stand in for unreachable replicas. `false`: as the cluster says.
    pub strict: bool,
    /// Of a transaction for a client that was [called](KeyValue::join_wait_queues): called clients before it in the line take first.
    pub place: Option<PlaceInLine>,
}

impl Consistency {
    /// Reads that see every committed transaction: from a majority, without fallbacks or leases.
    #[must_use]
    pub fn majority(quorums: Quorums) -> Self {
        Self { read: Some(quorums.n / 2 + 1), strict: true, ..Self::default() }
    }
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// A value or a tombstone.
    pub payload: Payload,
    /// When it ceases to be readable, in milliseconds since 1970; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// What it replaces.
    pub causality: Causality,
}

/// Most operations of one command on the store at once.
pub const OPERATIONS_MAX: usize = 256;

/// What a write replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Causality {
    /// All that the coordinating replica knows: last writer wins.
    Overwrite,
    /// What this context covers; an empty one replaces nothing.
    Context(Context),
}

/// A write that w replicas have durably.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Timestamp the write was given.
    pub timestamp: Hlc,
    /// Causal context after the write, at the coordinating replica. Empty, and the timestamp zero, if a transaction had to write
    /// it: the object tells.
    pub context: Context,
    /// Whether the coordinating replica had a live value before.
    pub existed: bool,
}

/// One page of a partition.
#[derive(Clone, Debug, Default)]
pub struct ScanPage {
    /// Keys and their objects in token order.
    pub items: Vec<(Bytes, Object)>,
    /// Cursor for the next page; `None`: the partition is at its end.
    pub next: Option<Bytes>,
}

/// What a node tells its clients of itself. A figure that is only a metric does not belong here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overview {
    /// Identity of the data directory.
    pub incarnation: Uuid,
    /// Name, such as the pod's.
    pub name: String,
    /// Epoch installed; zero: none.
    pub epoch: u64,
    /// Keys stored here, tombstones left out.
    pub keys: u64,
    /// Those of them that clients see, by the number of their database.
    pub databases: [u64; Database::COUNT as usize],
    /// Bytes of keys and objects stored here.
    pub bytes: u64,
    /// Hints held for others.
    pub hints: u64,
    /// Their bytes.
    pub hint_bytes: u64,
    /// Partitions being copied to this node.
    pub copying_partitions: u32,
    /// Bytes received by moves since the process started.
    pub moved_bytes: u64,
    /// Keys of this node's partitions that it has found expired since it started.
    pub expired: u64,
    /// Whether the node has a ring that names it and may be sent requests.
    pub ready: bool,
    /// Names of members that this node cannot reach now.
    pub unreachable: Vec<String>,
    /// Free bytes of the file system that holds the data.
    pub disk_bytes_free: u64,
    /// Total bytes of that file system.
    pub disk_bytes_total: u64,
}

/// Why a request was not carried out, and what became of the data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The node has received no ring yet. Nothing was read or written.
    #[error("this node has no ring yet; it serves as soon as it gets one")]
    NoRing,
    /// Too few replicas answered. A write may have been stored at some of them and may yet become visible.
    #[error("{got} of {need} needed replicas answered; missing: {missing}")]
    Unavailable {
        /// Replicas that answered.
        got: usize,
        /// Replicas needed.
        need: usize,
        /// Names of those that did not, with reasons.
        missing: String,
    },
    /// It is not known what became of a transaction, or of a write with a context. To repeat it could do twice what was asked once.
    #[error("{0}")]
    Uncertain(String),
    /// Queues are full. Nothing was written.
    #[error("overloaded: {0}; try again later")]
    Overloaded(&'static str),
    /// The key is longer than allowed. Nothing was written.
    #[error("the key has {bytes} bytes; the limit is {bytes_max}")]
    KeyTooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The value is longer than allowed. Nothing was written.
    #[error("the value has {bytes} bytes; the limit is {bytes_max}")]
    ValueTooLong {
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The key has as many concurrent values as allowed. Nothing was written; read, merge and put with the context.
    #[error(
        "the key has {siblings} concurrent values, the most allowed; get them, merge and put with the context"
    )]
    TooManySiblings {
        /// How many.
        siblings: usize,
    },
    /// The disk is full. Nothing was written here; reads go on.
    #[error("{0}")]
    DiskFull(String),
    /// The storage engine failed. A write may have been stored.
    #[error("storage failed: {0}")]
    Storage(String),
    /// The request cannot be carried out as asked. Nothing was written.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// Time ran out. A write may have been stored.
    #[error("timed out after {0:?}")]
    TimedOut(std::time::Duration),
}

/// Most bytes that a transaction writes: all of it goes into one message.
pub const WRITTEN_BYTES_MAX: usize = 16 << 20;

/// Most bytes that the keys of a transaction hold before it.
pub const HELD_BYTES_MAX: usize = 32 << 20;

const COMMIT_RECORD: &[u8] = b"commit";

/// The hidden key that a home slot writes to commit a transaction over several slots. It is never deleted or flushed.
#[must_use]
pub fn commit_record(slot: u16) -> Bytes {
    Database::OF_SCRIPTS.stored(&in_slot(slot, COMMIT_RECORD))
}

/// Whether a stored key is a [`commit_record`].
#[must_use]
pub fn is_commit_record(stored: &[u8]) -> bool {
    stored.ends_with(COMMIT_RECORD) && commit_record(slot(stored)) == stored
}

/// What keys hold, as a transaction finds them. Nothing else changes them while it runs.
pub trait Objects: Send + Sync {
    /// The object of a key, an empty one if the key was never written. `None`: it has to be read first.
    fn get(&self, key: &Bytes) -> Option<Object>;

    /// Whether what was written at this time is gone from the database of a key, since that was flushed.
    fn is_flushed(&self, _key: &Bytes, _written: Hlc) -> bool {
        false
    }

    /// How far what a transaction writes to a key is [backdated](Object::backdated) at most. `None`: not at all.
    fn earliest_timestamp(&self, _key: &Bytes) -> Option<Hlc> {
        None
    }

    /// The actor that writes a key, if it is not that of the [`Snapshot`]. Each hash slot has its own.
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

/// Keys as a transaction found them, and the actor that writes them.
#[derive(Clone)]
pub struct Snapshot {
    /// What its keys hold.
    pub objects: Arc<dyn Objects>,
    /// Their hash slot; `None`: there are none yet.
    pub slot: Option<u16>,
    /// The actor of what the program writes, a timestamp later than any of the objects', and the time that decides what
    /// has expired.
    pub by: By,
}

impl Snapshot {
    /// What a transaction has written, [backdated](Object::backdated) where the store asks for that.
    pub(crate) fn backdated(&self, mut writes: Vec<(Bytes, Object)>) -> Vec<(Bytes, Object)> {
        for (key, object) in &mut writes {
            if let Some(earliest) = self.objects.earliest_timestamp(key) {
                let before = self.objects.get(key).unwrap_or_default();
                let actor = self.objects.actor_of(key).unwrap_or(self.by.actor);
                *object = std::mem::take(object).backdated(actor, &before, earliest);
            }
        }
        writes
    }

    /// What keys hold.
    ///
    /// # Errors
    /// Those that have to be read first.
    pub(crate) fn read<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<Vec<Object>, Vec<Bytes>> {
        let (mut objects, mut missing) = (Vec::new(), Vec::new());
        for key in keys {
            match self.objects.get(key) {
                Some(object) => objects.push(object),
                None => missing.push(key.clone()),
            }
        }
        if missing.is_empty() { Ok(objects) } else { Err(missing) }
    }
}

/// The actor of a program whose writes are not stored as they are.
#[must_use]
pub fn placeholder_actor() -> Actor {
    Actor { incarnation: 0, birth: rand::random() }
}

/// What became of a program.
#[derive(Clone, Debug, PartialEq)]
pub enum Ran {
    /// It ended.
    Done {
        /// For the client, as the front end encodes it.
        reply: Bytes,
        /// Keys that it changed with their whole objects, each once; none: it only read.
        writes: Vec<(Bytes, Object)>,
    },
    /// It asked for keys that are not in the snapshot. It has to be run again, from its beginning, with these as well, or with the
    /// first of them: whether it needs the others is a guess.
    NeedsKeys(Vec<Bytes>),
}

/// The error of a transaction whose keys hold more than [`HELD_BYTES_MAX`].
#[must_use]
pub fn held_too_much() -> RequestError {
    RequestError::Invalid(format!("the keys of the transaction hold more than {HELD_BYTES_MAX} bytes"))
}

/// Runs programs.
pub trait Programs: Send + Sync + 'static {
    /// Runs a program over a snapshot. It has no effect but what it returns, so it may be run again or given up.
    fn run(&self, program: &Bytes, snapshot: &Snapshot) -> Ran;
}

/// What the object of a string may take besides the string, in bytes.
const OBJECT_BYTES_EXTRA: usize = 64 << 10;

/// How large objects may get by a change.
#[derive(Clone, Copy, Debug)]
pub struct ObjectBounds {
    /// Of a string, in bytes: a value of the largest length and what comes with it.
    string_bytes_max: usize,
    collection_bytes_max: usize,
}

impl ObjectBounds {
    /// The bounds in force.
    #[must_use]
    pub fn of(limits: &Limits) -> Self {
        Self {
            string_bytes_max: limits.value_bytes_max + OBJECT_BYTES_EXTRA,
            collection_bytes_max: limits.collection_bytes_max,
        }
    }

    /// Says so if an object is too large.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`].
    pub fn check(&self, object: &Object) -> Result<(), Refusal> {
        let string = object.sibling_count() > 0;
        let bytes = object.encoded_len();
        let bytes_max = if string { self.string_bytes_max } else { self.collection_bytes_max };
        if bytes > bytes_max {
            return Err(Refusal::TooLarge { bytes: bytes as u64, bytes_max: bytes_max as u64 });
        }
        Ok(())
    }
}
