//! The store as a connection uses it: in the database and with the consistency it has chosen, and with the kinds that
//! Redis knows.

use crate::broker::events::KeyEvent;
use crate::database::Database;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Protocol;
use crate::store::{Causality, Consistency, KeyValue, RequestError, Write, Written};
use crate::users::user::User;
use bytes::Bytes;
use dynamo::object::{
    Change, ExpiryCondition, Kind, Object, Outcome, Payload, Refusal, Visible, packed, stored_string,
};
use dynamo::ring::LEVEL_FIRST;
use std::net::IpAddr;
use std::ops::Deref;

pub(crate) use crate::store::OPERATIONS_MAX;

/// How often a change is tried that is read, computed and written if nothing else was written meanwhile.
pub(crate) const ATTEMPTS_MAX: usize = 32;

/// A store, and how one connection wants its reads and writes done.
pub(crate) struct Store<'a> {
    /// The store, with the keys as they are stored.
    pub(crate) inner: &'a dyn KeyValue,
    /// What the connection has chosen.
    pub(crate) scope: Scope,
    /// Listings of keys and channels are limited to those that this user may read. `None`: they are complete.
    pub(crate) user: Option<&'a User>,
}

/// What a connection has chosen for its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    /// With `ANNULUS CONSISTENCY`.
    pub(crate) consistency: Consistency,
    /// With `SELECT`.
    pub(crate) database: Database,
    /// With `HELLO`.
    pub(crate) protocol: Protocol,
    /// Address of the client, where it is known.
    pub(crate) client: Option<IpAddr>,
}

/// A key's object as it was read.
#[derive(Debug)]
pub(crate) struct Found {
    object: Object,
    now_ms: u64,
}

/// Reads a key, named as it is stored, from a majority, as a transaction does.
pub(crate) async fn read_strictly(store: &dyn KeyValue, key: &Bytes) -> Result<Object, RequestError> {
    let quorums = store.ring().map(|view| view.ring().quorums).unwrap_or_default();
    store.get(key.clone(), Consistency::majority(quorums)).await
}

impl Deref for Store<'_> {
    type Target = dyn KeyValue;

    fn deref(&self) -> &dyn KeyValue {
        self.inner
    }
}

impl<'a> Store<'a> {
    /// The store with a connection's choices, and with complete listings.
    pub(crate) fn new(inner: &'a dyn KeyValue, scope: Scope) -> Self {
        Self { inner, scope, user: None }
    }

    /// A database, read and written as the cluster says.
    pub(crate) fn of(inner: &'a dyn KeyValue, database: Database) -> Self {
        Self::new(inner, Scope { database, ..Scope::default() })
    }

    /// What a key is stored as.
    pub(crate) fn stored(&self, key: &Bytes) -> Bytes {
        self.scope.database.stored(key)
    }

    /// Tells what the command that runs has done to a key, if that cannot be seen from outside.
    pub(crate) fn tell_of(&self, key: &Bytes, event: &str) {
        self.inner.tell(&[KeyEvent::new(self.stored(key), event)]);
    }

    /// Whether collections may be written as [trees](crate::collections): nodes of level 1 cannot read them.
    pub(crate) fn has_trees(&self) -> bool {
        self.inner.level() > LEVEL_FIRST
    }

    /// Reads a key.
    pub(crate) async fn read(&self, key: &Bytes) -> Result<Found, RequestError> {
        let object = self.inner.get(self.stored(key), self.scope.consistency).await?;
        Ok(Found { object, now_ms: self.inner.now_ms() })
    }

    /// The same without waiting; `None`: the store has to ask others.
    pub(crate) fn try_read(&self, key: &Bytes) -> Option<Found> {
        let object = self.inner.try_get(&self.stored(key), self.scope.consistency)?;
        Some(Found { object, now_ms: self.inner.now_ms() })
    }

    /// Reads keys at once, each with its own outcome.
    pub(crate) async fn read_all(&self, keys: Vec<Bytes>) -> Vec<Result<Found, RequestError>> {
        let keys = keys.iter().map(|key| self.stored(key)).collect();
        let objects = self.inner.get_all(keys, self.scope.consistency).await;
        let now_ms = self.inner.now_ms();
        objects.into_iter().map(|object| object.map(|object| Found { object, now_ms })).collect()
    }

    /// Reads a string.
    pub(crate) async fn string(&self, key: &Bytes) -> Result<Option<Bytes>, CommandError> {
        self.read(key).await?.string()
    }

    /// Writes a string over whatever the coordinating replica has.
    pub(crate) async fn overwrite(
        &self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<Written, RequestError> {
        self.write_value(&key, stored_string(value), expires_at_ms).await
    }

    /// Makes a key hold a collection that is kept whole, until the same time as before. Only for transactions: of two such writes at
    /// the same time one would be lost.
    pub(crate) async fn write_packed(&self, key: &Bytes, kind: Kind, data: &[u8]) -> Result<(), CommandError> {
        let (bytes, bytes_max) = (data.len() as u64, self.inner.limits().collection_bytes_max as u64);
        if bytes > bytes_max {
            return Err(CommandError::Refused(Refusal::TooLarge { bytes, bytes_max }));
        }
        let expires_at_ms = self.read(key).await?.visible().and_then(|visible| visible.expires_at_ms);
        Ok(self.write_value(key, packed(kind, data), expires_at_ms).await.map(drop)?)
    }

    /// Writes a value as it is stored over whatever the coordinating replica has.
    pub(crate) async fn write_value(
        &self,
        key: &Bytes,
        value: Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<Written, RequestError> {
        let write = Write { payload: Payload::Bytes(value), expires_at_ms, causality: Causality::Overwrite };
        self.inner.put(self.stored(key), write, self.scope.consistency).await
    }

    /// Writes strings to different keys, or deletes those without one. The outcomes are in the same order.
    pub(crate) async fn overwrite_all(
        &self,
        values: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
        expires_at_ms: Option<u64>,
    ) -> Vec<Result<Written, RequestError>> {
        let write = |(key, value): (Bytes, Option<Bytes>)| {
            let payload = value.map(stored_string).map_or(Payload::Tombstone, Payload::Bytes);
            (self.stored(&key), Write { payload, expires_at_ms, causality: Causality::Overwrite })
        };
        let writes = values.into_iter().map(write).collect();
        self.inner.put_all(writes, self.scope.consistency).await
    }

    /// Deletes whatever the coordinating replica has.
    pub(crate) async fn delete(&self, key: Bytes) -> Result<Written, RequestError> {
        self.delete_stored(self.stored(&key)).await
    }

    /// Deletes a key that is named as it is stored.
    pub(crate) async fn delete_stored(&self, key: Bytes) -> Result<Written, RequestError> {
        let write = Write { payload: Payload::Tombstone, expires_at_ms: None, causality: Causality::Overwrite };
        self.inner.put(key, write, self.scope.consistency).await
    }

    /// Carries out a change. A refusal is an error.
    pub(crate) async fn change(&self, key: &Bytes, change: Change) -> Result<Outcome, CommandError> {
        match self.inner.change(self.stored(key), change, self.scope.consistency).await? {
            Outcome::Refused(refusal) => Err(CommandError::Refused(refusal)),
            outcome => Ok(outcome),
        }
    }

    /// Has a key that was just written expire, if there is a time for that.
    pub(super) async fn expire(&self, key: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        if at_ms.is_some() {
            self.change(key, Change::Expire { at_ms, only: ExpiryCondition::Always, read: false }).await?;
        }
        Ok(())
    }

    /// Carries out a change that answers a number.
    pub(crate) async fn number(&self, key: &Bytes, change: Change) -> Result<i64, CommandError> {
        match self.change(key, change).await? {
            Outcome::Number(number) => Ok(number),
            Outcome::Replaced { done, .. } => Ok(i64::from(done)),
            Outcome::Refused(refusal) => Err(CommandError::Refused(refusal)),
        }
    }
}

impl Found {
    /// An object that was found elsewhere.
    pub(crate) fn new(object: Object, now_ms: u64) -> Self {
        Self { object, now_ms }
    }

    /// What a client sees; `None`: nothing.
    pub(crate) fn visible(&self) -> Option<Visible<'_>> {
        self.object.visible(self.now_ms)
    }

    /// The time that decides what has expired of it, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The object itself.
    pub(crate) fn object(&self) -> &Object {
        &self.object
    }

    /// What a client sees if it is of this kind.
    pub(crate) fn of_kind(&self, kind: Kind) -> Result<Option<Visible<'_>>, CommandError> {
        match self.visible() {
            Some(visible) if visible.kind != kind => Err(CommandError::WrongType),
            visible => Ok(visible),
        }
    }

    /// The string.
    pub(crate) fn string(&self) -> Result<Option<Bytes>, CommandError> {
        Ok(self.of_kind(Kind::String)?.map(|visible| visible.string()))
    }
}

/// A kind as TYPE names it.
pub(crate) fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::String => "string",
        Kind::Set => "set",
        Kind::Hash => "hash",
        Kind::List => "list",
        Kind::SortedSet => "zset",
        Kind::Stream => "stream",
    }
}

/// A number of things that cannot be none, such as keys.
pub(super) fn positive(text: &Bytes) -> Option<usize> {
    integer(text).and_then(|number| usize::try_from(number).ok()).filter(|&number| number > 0)
}

/// The database that SELECT names.
pub(crate) fn parse_database(number: &Bytes) -> Result<Database, CommandError> {
    let number = integer(number).ok_or(CommandError::NotInteger)?;
    Database::numbered(number).ok_or(CommandError::Fixed("ERR DB index is out of range"))
}
