//! A connection's view of the store. It applies the connection's database and consistency settings, and interprets stored objects
//! as Redis data types.

use crate::broker::events::KeyEvent;
use crate::clients::memory::{Memory, MemoryReservation};
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Protocol;
use crate::store::{Causality, CommandStore, Consistency, KeyValue, RequestError, Write, Written};
use crate::users::user::User;
use bytes::Bytes;
use dynamo::object::{Change, ExpiryCondition, Kind, Object, Outcome, Payload, Visible, pack_string};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

/// Maximum number of attempts of an optimistic read-modify-write.
pub(crate) const ATTEMPTS_MAX: usize = 32;
/// An expanded value of more than this many bytes counts towards the memory limit for clients.
pub(crate) const UNCOUNTED_BYTES_MAX: usize = 256 << 10;

/// The store, combined with one connection's settings for reads and writes.
pub(crate) struct Store<'a> {
    /// The underlying store, which takes stored keys.
    pub(crate) inner: &'a dyn CommandStore,
    /// The connection's settings.
    pub(crate) scope: Scope,
    /// If set, listings of keys and channels include only those that this user may read.
    pub(crate) user: Option<&'a User>,
    /// The object of the command's only key, if that has already been read. The first [`read`](Store::read) takes it.
    pub(crate) prefetched: Option<&'a Mutex<Option<Object>>>,
    /// If set, values that are much larger in memory than in storage count towards this limit.
    pub(crate) memory: Option<&'a Arc<Memory>>,
    /// If set, the command fails once it has used up these [steps](CommandStore::spend_steps), so that it can restart on another thread.
    pub(crate) steps_left: Option<&'a AtomicIsize>,
}

/// The settings that a connection has chosen for its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// Set by `ANNULUS CONSISTENCY`.
    pub(crate) consistency: Consistency,
    /// Set by `SELECT`.
    pub(crate) database: Database,
    /// Set by `HELLO`.
    pub(crate) protocol: Protocol,
    /// The address by which a cluster client is recognized. It is `None` behind a sidecar.
    pub(crate) client: Option<IpAddr>,
    /// Who receives the replies.
    pub(crate) recipient: Recipient,
}

/// Who receives the reply to a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The client, also for a command in a transaction. Its reply may be encoded while it is built.
    #[default]
    Client,
    /// The script that has called the command. It needs the elements of the reply.
    Script,
}

/// The result of reading a key: its object, and the time of the read.
#[derive(Debug)]
pub(crate) struct ReadResult {
    object: Object,
    now_ms: u64,
}

/// Reads a stored key from a majority of its replicas, as a transaction does.
pub(crate) async fn read_majority(store: &dyn CommandStore, key: &Bytes) -> Result<Object, RequestError> {
    let ring = store.cluster().and_then(KeyValue::ring);
    let quorums = ring.map(|view| view.ring().quorums).unwrap_or_default();
    store.get(key.clone(), Consistency::majority(quorums)).await
}

impl Deref for Store<'_> {
    type Target = dyn CommandStore;

    fn deref(&self) -> &dyn CommandStore {
        self.inner
    }
}

impl<'a> Store<'a> {
    /// Creates a view with a connection's settings, whose listings are not filtered by user.
    pub(crate) fn new(inner: &'a dyn CommandStore, scope: Scope) -> Self {
        Self { inner, scope, user: None, prefetched: None, memory: None, steps_left: None }
    }

    /// See [`CommandStore::spend_steps`].
    pub(crate) fn spend_steps(&self, steps: usize) -> Result<(), RequestError> {
        self.spend_time_slice(steps)?;
        self.inner.spend_steps(steps)
    }

    /// Counts steps towards `steps_left`, but not towards the limit of a program.
    pub(crate) fn spend_time_slice(&self, steps: usize) -> Result<(), RequestError> {
        if self.steps_left.is_some_and(|left| left.fetch_sub(steps.cast_signed(), Relaxed) < steps.cast_signed()) {
            return Err(RequestError::Overloaded("the command needs another thread"));
        }
        Ok(())
    }

    /// Creates a view of a database with the cluster's default consistency.
    pub(crate) fn for_database(inner: &'a dyn CommandStore, database: Database) -> Self {
        Self::new(inner, Scope { database, ..Scope::default() })
    }

    /// Returns the whole cluster, for a command that accesses keys which it does not name. Fails inside a program.
    pub(crate) fn cluster(&self) -> Result<&'a dyn KeyValue, RequestError> {
        self.inner.cluster().ok_or_else(|| RequestError::Invalid("a transaction cannot scan or count keys".into()))
    }

    /// Whether the command runs in a program, in which several calls are atomic.
    pub(crate) fn is_program(&self) -> bool {
        self.inner.cluster().is_none()
    }

    /// Returns the stored form of a key, which encodes its database.
    pub(crate) fn stored_key(&self, key: &Bytes) -> Bytes {
        self.scope.database.stored_key(key)
    }

    /// Publishes a keyspace notification for an event that only the command's handler can detect. Most events need no such call,
    /// because `catalogue::events` derives them from the command.
    pub(crate) fn notify(&self, key: &Bytes, event: &str) {
        self.inner.publish_keyspace_events(&[KeyEvent::new(self.stored_key(key), event)]);
    }

    /// Reserves memory to expand a value: to parse a JSON document, or to fill in the zeros of a bitmap.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Option<MemoryReservation>, CommandError> {
        let Some(memory) = self.memory.filter(|_| bytes > UNCOUNTED_BYTES_MAX) else { return Ok(None) };
        MemoryReservation::try_new_transient(memory, bytes).map(Some).ok_or(CommandError::NeedsMemory { bytes })
    }

    /// Makes a `NeedsMemory` error permanent if a retry cannot succeed, because the command itself already holds
    /// `own_bytes` of client memory. Returns any other error unchanged.
    pub(crate) fn unless_over_memory_limit(&self, error: CommandError, own_bytes: usize) -> CommandError {
        let (CommandError::NeedsMemory { bytes }, Some(memory)) = (&error, self.memory) else { return error };
        memory.check_request_fits(own_bytes, *bytes).err().unwrap_or(error)
    }

    /// Reads a key.
    pub(crate) async fn read(&self, key: &Bytes) -> Result<ReadResult, RequestError> {
        let object = match self.prefetched.and_then(|prefetched| prefetched.lock().take()) {
            Some(object) => object,
            None => self.inner.get(self.stored_key(key), self.scope.consistency).await?,
        };
        Ok(ReadResult { object, now_ms: self.inner.now_ms() })
    }

    /// Reads several keys concurrently, and returns a result for each.
    pub(crate) async fn read_all(&self, keys: Vec<Bytes>) -> Vec<Result<ReadResult, RequestError>> {
        let keys = keys.iter().map(|key| self.stored_key(key)).collect();
        let objects = self.inner.get_all(keys, self.scope.consistency).await;
        let now_ms = self.inner.now_ms();
        objects.into_iter().map(|object| object.map(|object| ReadResult { object, now_ms })).collect()
    }

    /// Writes a string, superseding all values that the coordinating replica has.
    pub(crate) async fn overwrite(
        &self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<Written, RequestError> {
        // A string is escaped if it starts with the marker that identifies a stored collection.
        self.write_value(&key, pack_string(value), expires_at_ms).await
    }

    /// Writes an already encoded value, such as an escaped string or a packed collection. It supersedes all values that the
    /// coordinating replica has.
    pub(crate) async fn write_value(
        &self,
        key: &Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<Written, RequestError> {
        let write = Write { payload: Payload::Bytes(value), expires_at_ms, causality: Causality::Overwrite };
        self.inner.put(self.stored_key(key), write, self.scope.consistency).await
    }

    /// Writes strings to distinct keys, and deletes the keys whose value is `None`. Returns the results in the same order.
    pub(crate) async fn overwrite_all(
        &self,
        values: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
        expires_at_ms: Option<u64>,
    ) -> Vec<Result<Written, RequestError>> {
        let write = |(key, value): (Bytes, Option<Bytes>)| {
            let payload = value.map(pack_string).map_or(Payload::Tombstone, Payload::Bytes);
            (self.stored_key(&key), Write { payload, expires_at_ms, causality: Causality::Overwrite })
        };
        let writes = values.into_iter().map(write).collect();
        self.inner.put_all(writes, self.scope.consistency).await
    }

    /// Combines the results of a command's independent writes into the command's result. If some writes failed and
    /// others took effect, the error reports the partial effect.
    pub(crate) fn combine_results<E: Into<CommandError>>(
        &self,
        results: impl IntoIterator<Item = Result<(), E>>,
    ) -> Result<(), CommandError> {
        let mut has_written = false;
        let mut failure: Option<CommandError> = None;
        for result in results {
            match result.map_err(Into::into) {
                Ok(()) => has_written = true,
                // Prefer an error with an unknown outcome. It must not be hidden by an error that says that
                // nothing was written.
                Err(error) if failure.is_none() || error.is_outcome_unknown() => failure = Some(error),
                Err(_) => {}
            }
        }
        match failure {
            None => Ok(()),
            // A program undoes the writes of a failed command.
            Some(error) if has_written && !self.is_program() => Err(error.into_partial()),
            Some(error) => Err(error),
        }
    }

    /// Deletes a key, superseding all values that the coordinating replica has.
    pub(crate) async fn delete(&self, key: Bytes) -> Result<Written, RequestError> {
        self.delete_stored(self.stored_key(&key)).await
    }

    /// Deletes a key that is given in its stored form.
    pub(crate) async fn delete_stored(&self, key: Bytes) -> Result<Written, RequestError> {
        let write = Write { payload: Payload::Tombstone, expires_at_ms: None, causality: Causality::Overwrite };
        self.inner.put(key, write, self.scope.consistency).await
    }

    /// Applies a [`Change`], a read-modify-write operation such as an increment, to a key. Returns an error if the change is refused,
    /// for example because the key has the wrong type.
    pub(crate) async fn change(&self, key: &Bytes, change: Change) -> Result<Outcome, CommandError> {
        match self.inner.change(self.stored_key(key), change, self.scope.consistency).await? {
            Outcome::Refused(refusal) => Err(CommandError::Refused(refusal)),
            outcome => Ok(outcome),
        }
    }

    /// Sets the expiry time of a key that was just written. Does nothing if `at_ms` is `None`.
    pub(crate) async fn expire(&self, key: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        if at_ms.is_some() {
            // `read: false` means that the key's value is not returned.
            self.change(key, Change::Expire { at_ms, only: ExpiryCondition::Always, read: false }).await?;
        }
        Ok(())
    }

    /// Applies a change and returns its outcome as an integer. A conditional write yields 1 if it was applied, or else 0.
    pub(crate) async fn change_as_integer(&self, key: &Bytes, change: Change) -> Result<i64, CommandError> {
        match self.change(key, change).await? {
            Outcome::Number(number) => Ok(number),
            Outcome::Replaced { done, .. } => Ok(i64::from(done)),
            Outcome::Refused(refusal) => Err(CommandError::Refused(refusal)),
        }
    }
}

impl ReadResult {
    /// Wraps an object that the caller has read without a [`Store`].
    pub(crate) fn new(object: Object, now_ms: u64) -> Self {
        Self { object, now_ms }
    }

    /// Returns the value that clients see, or `None` if the key is missing, deleted or expired.
    pub(crate) fn visible(&self) -> Option<Visible<'_>> {
        self.object.visible(self.now_ms)
    }

    /// Returns the time against which expiry is evaluated, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the underlying object.
    pub(crate) fn object(&self) -> &Object {
        &self.object
    }

    /// Returns the value that clients see. Fails with WRONGTYPE if it has another data type.
    pub(crate) fn visible_as(&self, kind: Kind) -> Result<Option<Visible<'_>>, CommandError> {
        match self.visible() {
            Some(visible) if visible.kind != kind => Err(CommandError::WrongType),
            visible => Ok(visible),
        }
    }

    /// Whether the value is a string whose content is in other keys.
    pub(crate) fn is_chunked_string(&self) -> bool {
        self.visible().is_some_and(|visible| visible.kind == Kind::ChunkedString)
    }

    /// Returns the string value. Fails with WRONGTYPE for other data types, and for a chunked string.
    pub(crate) fn string(&self) -> Result<Option<Bytes>, CommandError> {
        Ok(self.visible_as(Kind::String)?.map(|visible| visible.string()))
    }
}

/// Returns the name of a data type, as reported by TYPE.
pub(crate) fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::String | Kind::ChunkedString => "string",
        Kind::Set => "set",
        Kind::Hash => "hash",
        Kind::List => "list",
        Kind::SortedSet => "zset",
        Kind::Stream => "stream",
        Kind::Json => "ReJSON-RL",
        Kind::Bloom => "MBbloom--",
    }
}
