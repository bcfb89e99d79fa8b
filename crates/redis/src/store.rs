//! The interface between the *front ends* (the RESP and gRPC servers) and the replicated store.

pub use annulus_store::*;

use crate::broker::events::KeyEvent;
use crate::broker::{Broker, Message, NameFilter, Subscription};
use crate::config::Limits;
use crate::database::{Database, ScanFilter};
use crate::hot_keys::HotKeys;
use crate::script_cache::{Digest, ScriptCache};
use crate::watchers::Watchers;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::object::{Change, Object, Outcome, Value};
use dynamo::ranking::Ranking;
use dynamo::ring::{Policy, RingView};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// The operations that command handlers use, both on the cluster and on the snapshot of a program.
#[async_trait]
pub trait CommandStore: Send + Sync + 'static {
    /// Returns all concurrent values of a key, merged from r replicas. A missing key is an empty object.
    async fn get(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError>;

    /// Reads several keys concurrently, and returns a result for each, in order. Other nodes are queried for all keys together.
    async fn get_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        futures::future::join_all(keys.into_iter().map(|key| self.get(key, options))).await
    }

    /// Writes a value, or deletes the key if the payload is a tombstone.
    async fn put(&self, key: Bytes, write: Write, options: Consistency) -> Result<Written, RequestError>;

    /// Writes distinct keys, and returns a result for each, in order. If concurrent calls write the same keys, then within
    /// each hash slot, the same call wins for all of those keys.
    async fn put_all(
        &self,
        writes: Vec<(Bytes, Write)>,
        options: Consistency,
    ) -> Vec<Result<Written, RequestError>> {
        let puts: Vec<_> = writes.into_iter().map(|(key, write)| self.put(key, write, options)).collect();
        stream::iter(puts).buffered(OPERATIONS_MAX).collect().await
    }

    /// Applies a read-modify-write operation, such as an increment, as a [transaction](KeyValue::transact) on one key.
    /// With [`Outcome::Refused`], nothing was written.
    async fn change(&self, key: Bytes, change: Change, options: Consistency) -> Result<Outcome, RequestError>;

    /// Sends a message to its subscribers on all reachable nodes. Returns the number of deliveries.
    ///
    /// Fails if this node is cut off from all other nodes, so that its writes fail too. The message may still be
    /// delivered after such a failure.
    async fn publish(&self, message: Message) -> Result<u64, RequestError>;

    /// Publishes keyspace events to the [subscribed](crate::broker::events::EventRegistry) clients of all nodes, at most once. It
    /// does not wait for delivery.
    fn publish_keyspace_events(&self, _events: &[KeyEvent]) {}

    /// Waits until the other nodes can take more keyspace events.
    async fn wait_for_subscribers(&self) {}

    /// Returns a number that is unique among everything written in the same hash slot.
    fn unique_number(&self) -> u64 {
        rand::random()
    }

    /// Returns a random number. A transaction that is re-executed gets the same sequence.
    fn random_number(&self) -> u64 {
        rand::random()
    }

    /// Records that the current command of a program changes a field of a hash, for its keyspace event.
    fn record_changed_field(&self, _entry_key: &Bytes) {}

    /// Records work on a JSON document or a Bloom filter. Inside a program, aborts the program if the total is too high.
    fn spend_steps(&self, _steps: usize) -> Result<(), RequestError> {
        Ok(())
    }

    /// Records work on a collection that takes about as long as reading this many pages. Inside a program, interrupts the run if it has
    /// to continue on another thread.
    fn spend_pages(&self, _pages: usize) -> Result<(), RequestError> {
        Ok(())
    }

    /// Declares that a program no longer needs the pages that it has read, so that it may read more.
    fn release_pages(&self) {}

    /// Returns how many bytes a program has written so far.
    fn written_bytes(&self) -> usize {
        0
    }

    /// Returns the configured limits.
    fn limits(&self) -> &Limits;

    /// Returns this node's wall clock, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Returns the whole cluster, or `None` inside a program.
    fn cluster(&self) -> Option<&dyn KeyValue>;
}

/// The operations on the whole cluster, which a node's `Dispatcher` implements. Any node serves any key.
#[async_trait]
pub trait KeyValue: CommandStore {
    /// Reads a key without waiting, if this node may serve it from its local copy. Otherwise returns `None`, and the caller
    /// must use [`get`](CommandStore::get).
    fn try_get(&self, key: &Bytes, options: Consistency) -> Option<Object>;

    /// Like [`get`](CommandStore::get), and also reports whether fallbacks have responded.
    async fn find(&self, key: Bytes, options: Consistency) -> Result<Found, RequestError>;

    /// If only other nodes store a key, returns a future that reads the key from them. The read also offers
    /// `command`, a program that only reads this key, to one of these replicas for execution.
    fn read_remotely(
        &self,
        key: Bytes,
        options: Consistency,
        command: &dyn Fn() -> Bytes,
    ) -> Option<BoxFuture<'_, Result<ReadOutcome, RequestError>>>;

    /// Makes all nodes hide the current contents of one database, or of all databases for `None`. Returns `false` if keys
    /// may remain. The caller then has to delete them one by one.
    async fn flush(&self, database: Option<Database>) -> Result<bool, RequestError>;

    /// Reads keys, runs a program over them and stores its writes, atomically and in isolation from other transactions. It needs a majority
    /// of the replicas of each hash slot. Returns the program's reply.
    ///
    /// The leader of the first key's slot runs the program, which may ask for more keys.
    ///
    /// After [`RequestError::Uncertain`] and [`RequestError::Storage`] the outcome is unknown. After other errors nothing was written.
    async fn transact(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
    ) -> Result<Bytes, RequestError>;

    /// Like [`transact`](KeyValue::transact), for an `EXEC`.
    async fn exec(
        &self,
        keys: Vec<Bytes>,
        program: Bytes,
        options: Consistency,
        _exec: ExecOptions,
    ) -> Result<Bytes, RequestError> {
        self.transact(keys, program, options).await
    }

    /// Tries to run a program over several slots without locking them, and returns its reply. Returns `None` if it must execute as a
    /// transaction, for example because it writes, or because its keys have changed while it read them.
    async fn run_without_locks(&self, _keys: &[Bytes], _program: &Bytes) -> Result<Option<Bytes>, RequestError> {
        Ok(None)
    }

    /// Runs a program on this node, and stores nothing.
    async fn run_on_snapshot(&self, program: &Bytes, snapshot: Snapshot) -> Result<ProgramOutcome, RequestError>;

    /// Adds a blocked client, as in `BLPOP`, to the wait queue of each awaited key. Returns a future that completes when the client
    /// is woken. Returns `None` if no node maintains a queue, so that the client has to poll.
    fn join_wait_queues(&self, awaited: &[AwaitedKey], position: WaitPosition) -> Option<BoxFuture<'static, ()>>;

    /// Removes a client from the wait queues.
    fn leave_wait_queues(&self, awaited: &[AwaitedKey], position: WaitPosition);

    /// Tells all reachable nodes which keyspace events this node's clients subscribe to, whether any client uses
    /// `CLIENT TRACKING … BCAST`, and which event classes are enabled. Returns once those nodes have received the announcement.
    async fn announce_listeners(&self);

    /// Returns the channels or patterns that have subscribers on any reachable node, each with its number of subscribers.
    ///
    /// `client` is the address of the client that asks. A cluster-aware client queries every node and adds up the results, so for
    /// such a client, only this node's subscribers are counted. Unless `tenant` is empty, those of other tenants are omitted.
    async fn subscribers(
        &self,
        subscription: Subscription,
        names: NameFilter,
        client: Option<IpAddr>,
        tenant: Bytes,
    ) -> BTreeMap<Bytes, u64>;

    /// Returns the [`CLIENT LIST`](Broker::list_clients) of every other reachable node. Returns nothing if `client` is the address
    /// of a cluster-aware client, which queries every node itself.
    async fn clients_of_other_nodes(&self, filter: &[Bytes], client: Option<IpAddr>) -> Vec<String>;

    /// Returns the Pub/Sub broker, which holds the subscriptions of this node's clients.
    fn broker(&self) -> Arc<Broker>;

    /// Returns this node's samples of requests.
    fn hot_keys(&self) -> &Arc<HotKeys>;

    /// Explains in a few sentences what has been slow in the whole cluster. Names only the keys and clients that `viewer` may see.
    async fn diagnose_latency(&self, viewer: &dyn Viewer) -> String;

    /// Returns this node's cache of scripts.
    fn script_cache(&self) -> Arc<ScriptCache>;

    /// Copies a script into this node's cache, if another reachable node has it.
    async fn fetch_script(&self, digest: Digest);

    /// Empties this node's script cache, and those of all other nodes. Unreachable nodes empty theirs when they return.
    async fn flush_scripts(&self, cache: &ScriptCache);

    /// Returns the registry of watched keys, if the store garbage-collects tombstones.
    fn watchers(&self) -> Option<Arc<Watchers>>;

    /// Replaces the values of `replaced`, which is the result of a quorum read, with new siblings. The siblings
    /// are written in the order of `values`. Only the payloads and expiry times of `values` are used.
    async fn put_siblings(
        &self,
        key: &Bytes,
        replaced: &Object,
        values: &[Value],
        options: Consistency,
    ) -> Result<(), RequestError>;

    /// Returns a page of one partition's keys and objects in token order. It fails where a read with these options would.
    ///
    /// To continue a scan, pass the previous page's [`ScanPage::next`] as `after`. Tombstones and expired values are included, and the
    /// caller filters them.
    async fn scan(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        options: Consistency,
    ) -> Result<ScanPage, RequestError> {
        self.scan_filtered(partition, after, items_max, &ScanFilter::default(), options).await
    }

    /// Like [`scan`](KeyValue::scan), but may omit the keys that the filter does not select.
    async fn scan_filtered(
        &self,
        partition: u32,
        after: Option<Bytes>,
        items_max: usize,
        filter: &ScanFilter,
        options: Consistency,
    ) -> Result<ScanPage, RequestError>;

    /// Returns which hash slots may contain keys of a database, or of any database for `None`, so that a scan can skip the others.
    /// Returns `None` if that is unknown.
    async fn occupied_slots(&self, database: Option<Database>, options: Consistency) -> Option<Vec<bool>>;

    /// Estimates whether a database has few keys among many others, so that even a short scan should skip slots.
    fn is_sparse(&self, database: Database) -> bool;

    /// Returns the number of keys in a database across the cluster, as counted by the first responding replica of each partition.
    /// Tombstones are excluded, and expired keys count until they are garbage-collected. Fails if a read
    /// of some key with these options would.
    async fn key_count(&self, database: Database, options: Consistency) -> Result<u64, RequestError>;

    /// Returns this node's current ring, or `None` until it has received one.
    fn ring(&self) -> Option<Arc<RingView>>;

    /// Returns the ring's policy for client writes, such as read-only mode and eviction. Front ends enforce it.
    fn policy(&self) -> Policy {
        self.ring().map(|view| view.ring().policy).unwrap_or_default()
    }

    /// If key eviction is falling behind or the clock is in doubt, returns a future that a client's write must await first. The wait
    /// is bounded.
    fn write_delay(&self) -> Option<BoxFuture<'static, ()>>;

    /// If a transaction may be flushing a database, returns a future that each request must await first. The wait is bounded.
    fn flush_delay(&self, _database: Database) -> Option<BoxFuture<'_, ()>> {
        None
    }

    /// Whether a replica of a stored key is sick, so that a read from all replicas may be slow.
    fn has_sick_replica(&self, key: &[u8]) -> bool;

    /// Returns whether clients would be better served by another node.
    fn health(&self) -> Health;

    /// Returns this node's availability zone, if it is known.
    fn zone(&self) -> Option<String>;

    /// Returns the node status that `INFO` and `CLUSTER` report.
    fn overview(&self) -> Overview;
}

/// How the store treats the transaction of an `EXEC`.
#[derive(Clone, Debug)]
pub struct ExecOptions {
    /// Set if the transaction is large: when its client sent it, in milliseconds since 1970. A large transaction gets more time, and
    /// keeps this age if it is sent again. Older transactions get their locks first.
    pub large_since_ms: Option<u64>,
    /// Makes the transaction fail with [`RequestError::Overloaded`], unless it has started to commit.
    pub cancel: CancellationToken,
}

/// The error for a client's write while the [policy](KeyValue::policy) is read-only.
pub const READ_ONLY: &str = "READONLY You can't write against a read only replica. This cluster is a standby, or a standby has replaced it";

/// Returns the cluster's w, or 0 if the node has no ring.
pub(crate) fn write_quorum(store: &dyn KeyValue) -> u32 {
    store.ring().map_or(0, |view| view.ring().quorums.w.into())
}

/// The value of `maxmemory-policy`.
pub(crate) fn eviction_policy(store: &dyn KeyValue) -> &'static str {
    store.policy().eviction.map_or("noeviction", |eviction| eviction.order.name())
}

/// How well a node can serve clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// No worse than the other nodes.
    #[default]
    Healthy,
    /// Clients should move to another node if they can do so without an error.
    Sick,
    /// All clients should move.
    Unready,
}

/// The status that a node reports to its clients. Values that are only exported as metrics do not belong here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Overview {
    /// Identity of the data directory.
    pub incarnation: Uuid,
    /// The node's name, such as the name of its pod.
    pub name: String,
    /// The epoch (version) of its ring, or zero if it has none.
    pub epoch: u64,
    /// Number of keys stored on this node, excluding tombstones.
    pub keys: u64,
    /// Number of those keys that are visible to clients, by database number.
    pub databases: [u64; Database::COUNT as usize],
    /// Bytes of keys and objects stored here.
    pub bytes: u64,
    /// Number of hints stored for other nodes.
    pub hints: u64,
    /// Size of those hints, in bytes.
    pub hint_bytes: u64,
    /// Partitions being copied to this node.
    pub copying_partitions: u32,
    /// Bytes received through partition moves since the process started.
    pub moved_bytes: u64,
    /// Number of keys in this node's partitions that it has found expired since it started.
    pub expired: u64,
    /// Keys that this node has evicted since it started.
    pub evicted: u64,
    /// Whether the node is a member of its ring and is ready for requests.
    pub ready: bool,
    /// Names of members that this node cannot reach now.
    pub unreachable: Vec<String>,
    /// The order in which the replicas of a key should be used.
    pub ranking: Ranking,
    /// Free bytes of the file system that holds the data.
    pub disk_bytes_free: u64,
    /// Total bytes of that file system.
    pub disk_bytes_total: u64,
}

/// Publishes any number of keyspace events, no faster than the other nodes take them.
pub(crate) async fn publish_paced(store: &dyn CommandStore, events: &[KeyEvent]) {
    const UNPACED_EVENTS_MAX: usize = 128;
    for (index, events) in events.chunks(UNPACED_EVENTS_MAX).enumerate() {
        if index > 0 {
            store.wait_for_subscribers().await;
        }
        store.publish_keyspace_events(events);
    }
}

/// The user who reads a report about the requests of all users.
pub trait Viewer: Sync {
    /// Whether the report may name a stored key.
    fn may_see_key(&self, stored_key: &Bytes) -> bool;
    /// Whether the report may show the names and addresses of the clients that are logged in as `user`.
    fn may_see_clients_of(&self, user: &str) -> bool;
}
