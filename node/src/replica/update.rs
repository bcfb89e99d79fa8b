//! What is written here: another replica's object, which is merged, and a client's value, which replaces what it has seen. And what a
//! transaction makes of a key, which is stored once that is decided.

use super::{ANYWHERE, Replica, ReplicaError, storage_key};
use crate::fault_injection;
use crate::storage::{Purpose, Submitted};
use annulus_redis::store::{Causality, Write};
use bytes::Bytes;
use dynamo::dating::Dating;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{Actor, By, Change, CodecError, Object, Outcome, Payload, Value};
use dynamo::token::Token;
use std::sync::atomic::Ordering;

/// Most bytes of an object with concurrent values, half of a message between nodes. Two coordinators may each add one.
const SIBLINGS_BYTES_MAX: usize = 32 << 20;

/// What a write makes of a key.
pub struct Coordinated {
    /// The object after the write, encoded: what the other replicas are sent.
    pub encoded: Bytes,
    /// The object itself.
    pub object: Object,
    /// Timestamp the value was given.
    pub timestamp: Hlc,
    /// Whether there was a live value before.
    pub existed: bool,
}

/// What a plain write does if transactions have written its key.
#[derive(Clone, Copy, Debug)]
pub enum Transactions {
    /// It is stored all the same.
    Ignored,
    /// It is refused.
    Refuse {
        /// Their number when the caller saw that no undecided batch writes the key. If more have failed since, that is not known any more.
        failed_commits: u64,
    },
}

impl Replica {
    /// Merges another replica's object into what is here. `None`: there was nothing new in it.
    ///
    /// # Errors
    /// [`ReplicaError`]; nothing was stored.
    pub async fn merge(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        self.prefetch([key]).await;
        self.merge_for(Purpose::Data, token, key, incoming, placement_epoch).await
    }

    /// Like [`Replica::merge`], with the purpose that a live object has if the disk is full. The caller [prefetches](Replica::prefetch) the key.
    ///
    /// # Errors
    /// [`ReplicaError`]; nothing was stored.
    pub async fn merge_for(
        &self,
        purpose: Purpose,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let object = Object::decode(incoming.clone())?;
        let purpose = self.purpose_of_object(key, &object, purpose);
        let reservation = self.committer().reserve_for(purpose, key.len() + incoming.len()).await?;
        let ((), submitted) = self.objects.update(storage_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let Some(encoded) = self.merged(token, key, current, incoming, &object)? else {
                return Ok((None, ()));
            };
            self.note_hidden(token.slot(), key, &object);
            Ok::<_, ReplicaError>((Some(encoded), ()))
        })?;
        self.observe_object(&object);
        if submitted.is_some() {
            self.changes.note(key);
        }
        Ok(submitted)
    }

    /// The same, and waits until all of it is durable here.
    ///
    /// # Errors
    /// [`ReplicaError`]. If the disk has failed, it may have been stored.
    pub async fn store(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<(), ReplicaError> {
        match self.merge(token, key, incoming, placement_epoch).await? {
            Some(durable) => Ok(durable.await?),
            None => Ok(()),
        }
    }

    /// What to store in place of what is here when another replica's object comes; `None`: there is nothing new in it.
    /// To be called under the lock of the key.
    pub(super) fn merged(
        &self,
        token: Token,
        key: &[u8],
        current: Option<Bytes>,
        incoming: Bytes,
        object: &Object,
    ) -> Result<Option<Bytes>, CodecError> {
        let Some(current) = current else {
            self.actors.invalidate_actor(token, None, object);
            return Ok(Some(incoming));
        };
        if current == incoming {
            return Ok(None);
        }
        let mine = Object::decode(current)?;
        self.actors.invalidate_actor(token, Some(&mine), object);
        let mut merged = mine.merge(object);
        if fault_injection::is("merge-drops-sibling") && mine.max_timestamp() < object.max_timestamp() {
            merged = object.clone();
        }
        if let Some(change) = fault_injection::after_merge(&mine, object) {
            let by =
                self.by_transaction(self.transaction_actor(), &mut self.stopped_clock(), merged.max_timestamp());
            let changed = merged.change(&change, by);
            merged = changed.0.unwrap_or(merged);
        }
        merged = self.removed_notes.remove(key, merged);
        if merged == mine {
            return Ok(None);
        }
        Ok(Some(if merged == *object { incoming } else { merged.encode() }))
    }

    /// Coordinates a client's write as a replica: discards what it replaces, gives it a dot, queues the result. The [`Submitted`]
    /// resolves when this node's own copy is durable.
    ///
    /// If the write is superseded, the object is stored again unchanged: a quorum must have that before the write is acknowledged.
    ///
    /// # Errors
    /// [`ReplicaError`]; nothing was stored.
    pub async fn coordinate(
        &self,
        token: Token,
        key: &[u8],
        write: &Write,
        placement_epoch: u64,
        transactions: Transactions,
        dating: Dating,
    ) -> Result<(Coordinated, Submitted), ReplicaError> {
        let purpose = if write.payload == Payload::Tombstone { Purpose::Deletion } else { Purpose::Data };
        let reservation = self.committer().reserve_for(purpose, write_bytes(key, write)).await?;
        // What is written in spite of an undecided batch is to stay, even if that batch is decided later.
        let undecided = match transactions {
            Transactions::Ignored => self.undecided_timestamp(token, key)?,
            Transactions::Refuse { .. } => None,
        };
        let (written, durable) = self.objects.update(storage_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let before = current.map(Object::decode).transpose()?;
            if let Transactions::Refuse { failed_commits } = transactions {
                if before.as_ref().is_some_and(Object::is_of_transactions) {
                    return Err(ReplicaError::OfTransactions);
                }
                if failed_commits != self.failed_commits() {
                    return Err(ReplicaError::Undecided);
                }
            }
            let result = self.replace(token, key, before.as_ref(), undecided, write, dating)?;
            self.note_hidden(token.slot(), key, &result.object);
            Ok::<_, ReplicaError>((Some(result.encoded.clone()), result))
        })?;
        self.changes.note(key);
        // Something is stored in any case.
        Ok((written, durable.ok_or(ReplicaError::RingChanged)?))
    }

    /// The same for a key that this node is no replica of: nothing is known of it, nothing is stored, and the write
    /// stands beside whatever the replicas have.
    ///
    /// # Errors
    /// [`ReplicaError`].
    pub fn coordinate_blind(
        &self,
        key: &[u8],
        write: &Write,
        dating: Dating,
    ) -> Result<Coordinated, ReplicaError> {
        self.replace(ANYWHERE, key, None, None, write, dating)
    }

    /// An actor that has written nothing, for the transactions of one ballot. Plain writes of this node never continue it.
    #[must_use]
    pub fn transaction_actor(&self) -> Actor {
        self.actors.of_transactions()
    }

    /// When an actor writes by a [stopped clock](Replica::stopped_clock), after the newest timestamp among its keys.
    #[must_use]
    pub fn by_transaction(&self, actor: Actor, clock: &mut Clock, newest: Option<Hlc>) -> By {
        let timestamp = clock.next_after(0, newest.unwrap_or_default());
        By { actor, timestamp, now_ms: self.now_ms(), level: self.level() }
    }

    /// Executes a change as a transaction, by a [stopped clock](Replica::stopped_clock), unless the object would get too large. Nothing is
    /// stored. The result is backdated as far as `earliest`.
    ///
    /// # Errors
    /// [`ReplicaError::Overdue`].
    pub fn change_in_transaction(
        &self,
        (key, before): (&[u8], &Object),
        change: &Change,
        actor: Actor,
        clock: &mut Clock,
        dating: Dating,
        earliest: Option<Hlc>,
    ) -> Result<(Option<Object>, Outcome), ReplicaError> {
        let now_ms = self.now_ms();
        let Some(dated) = self.date_change(key, before, clock, dating)? else {
            let existed = before.visible(now_ms).is_some();
            return Ok((None, Outcome::Replaced { done: true, existed, before: None }));
        };
        // An actor counts its first event from the time of the change, which must never go back.
        let timestamp = if dating.timestamp().is_some() { clock.next_after(0, dated) } else { dated };
        let (object, outcome) = before.change(change, By { actor, timestamp, now_ms, level: self.level() });
        // A plain write keeps its own timestamp.
        let earliest = dating.timestamp().map(|_| dated).or(earliest);
        let object = object.map(|object| match earliest {
            Some(earliest) => object.backdated(actor, before, earliest),
            None => object,
        });
        Ok(match object.as_ref().map_or(Ok(()), |object| self.bounds.check(object)) {
            Ok(()) => (object, outcome),
            Err(refusal) => (None, Outcome::Refused(refusal)),
        })
    }

    fn replace(
        &self,
        token: Token,
        key: &[u8],
        stored: Option<&Object>,
        undecided: Option<Hlc>,
        write: &Write,
        dating: Dating,
    ) -> Result<Coordinated, ReplicaError> {
        let empty = Object::default();
        let before = stored.unwrap_or(&empty);
        let existed = before.visible(self.now_ms()).is_some() && !self.hides(key, before);
        let dated = self.date_write(key, before, undecided, dating)?;
        let timestamp = dated.or(dating.timestamp()).unwrap_or_default();
        // If a flush has superseded the write, there may be no object. Then the value is stored, and hidden.
        if dated.is_none() && stored.is_some() {
            return Ok(Coordinated { object: before.clone(), encoded: before.encode(), timestamp, existed });
        }
        self.observe(timestamp);
        let value = Value { timestamp, expires_at_ms: write.expires_at_ms, payload: write.payload.clone() };
        let actor = self.actors.of(token, stored);
        let object = match &write.causality {
            Causality::Overwrite => before.overwrite(actor, value),
            Causality::Context(context) => before.put(actor, context, value),
        };
        let (siblings, encoded) = (object.sibling_count(), object.encode());
        // Together they have to fit a message between nodes.
        if siblings > self.siblings_max || (siblings > 1 && encoded.len() > SIBLINGS_BYTES_MAX) {
            self.siblings_refused.fetch_add(1, Ordering::Relaxed);
            return Err(ReplicaError::TooManySiblings { siblings: siblings - 1 });
        }
        Ok(Coordinated { object, encoded, timestamp, existed })
    }
}

/// What a write takes in the commit queue, about.
fn write_bytes(key: &[u8], write: &Write) -> usize {
    let payload = match &write.payload {
        Payload::Bytes(bytes) => bytes.len(),
        Payload::Tombstone => 0,
    };
    key.len() + payload + 128
}
