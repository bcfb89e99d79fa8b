//! Storage for hinted handoff: objects stored on behalf of unreachable members (Dynamo §4.6).
//!
//! The member for which a hint is stored is its *target*. A hint's key consists of the target's incarnation (a
//! UUID), the token of the object's key, and the object's key. A new object for the same key is merged into the
//! existing hint, so there is at most one hint per target and key. Delivering a hint twice is harmless.
//!
//! A hint is *optional* if its write reaches a quorum without it. Anti-entropy repairs the target without such a hint, only later.
//! Optional hints may use half of the limit, which leaves the other half for the writes that depend on hints after a second failure.

use crate::replica::error::ReplicaError;
use crate::replica::grace_period::OperationGuard;
use crate::replica::storage_key::{split_storage_key, storage_key, token_and_key};
use crate::replica::table::{Prefetch, Table};
use crate::storage::{Engine, EngineError, Keyspace, ScanRange, Submitted};
use annulus_store::config::Limits;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::{SLOTS, Token};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};
use uuid::Uuid;

/// Maximum size of a page of hints, which is read in a single scan.
const PAGE_BYTES_MAX: usize = 256 << 10;
/// Hints may use at most the size of the volume divided by this number.
const VOLUME_DIVISOR: u64 = 20;
/// Size of the target's UUID at the start of a hint key.
const TARGET_BYTES: usize = 16;

/// The hints that this node stores.
pub struct Hints {
    /// The engine's keyspace for hints, with an in-memory overlay of the writes that are not committed yet.
    table: Table,
    counters: Arc<HintCounters>,
    /// The configured limit.
    bytes_max: u64,
    volume_bytes: AtomicU64,
    /// The write time of the oldest hint that a *delivery pass* has left undelivered, or zero if there is none. A pass is one attempt
    /// to send a target its hints.
    oldest_ms: AtomicU64,
}

/// Counters of the stored hints.
struct HintCounters {
    bytes: AtomicI64,
    /// Number of hints in each hash slot.
    slots: Vec<AtomicU32>,
    /// Number of hints for each member that has any.
    targets: Mutex<BTreeMap<Uuid, i64>>,
}

/// One page of the hints for a member.
#[derive(Debug)]
pub struct HintPage {
    /// The hints, in token order.
    pub hints: Vec<StoredHint>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// A stored hint.
#[derive(Clone, Debug)]
pub struct StoredHint {
    /// The hint's key in the engine, which is needed to remove it.
    pub hint_key: Bytes,
    /// Token of the object's key.
    pub token: Token,
    /// Key of the object.
    pub key: Bytes,
    /// The encoded object.
    pub object: Bytes,
}

impl Hints {
    /// Opens the hint store, and counts the stored hints.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn open(table: Table, limits: &Limits) -> Result<Self, EngineError> {
        let counters = Arc::new(HintCounters::new());
        table.overlay.on_rollback({
            let counters = counters.clone();
            let engine = table.reader.engine().clone();
            Box::new(move |key, rolled_back| counters.recount_key(engine.as_ref(), key, rolled_back))
        });
        table.reader.engine().visit(Keyspace::Hints, &ScanRange::everything(), &mut |key, value| {
            counters.adjust(key, 1, signed(key.len() + value.len()));
            ControlFlow::Continue(())
        })?;
        let bytes_max = limits.hint_bytes_max;
        let volume_bytes = AtomicU64::new(u64::MAX);
        Ok(Self { table, counters, bytes_max, volume_bytes, oldest_ms: AtomicU64::new(0) })
    }

    /// Sets the size of the volume, which limits the hints.
    pub(super) fn set_volume_bytes(&self, volume_bytes: u64) {
        self.volume_bytes.store(volume_bytes, Ordering::Relaxed);
    }

    /// Returns the number of stored hints and their total size.
    #[must_use]
    pub fn usage(&self) -> (u64, u64) {
        let count: i64 = self.counters.targets.lock().values().sum();
        let bytes = self.counters.bytes.load(Ordering::Relaxed);
        (u64::try_from(count).unwrap_or(0), u64::try_from(bytes).unwrap_or(0))
    }

    /// Returns the time of the oldest hinted write, in Unix milliseconds. Returns `None` if there are no hints, or if no
    /// delivery pass has seen them yet.
    #[must_use]
    pub fn oldest_ms(&self) -> Option<u64> {
        let oldest = Some(self.oldest_ms.load(Ordering::Relaxed));
        oldest.filter(|&oldest_ms| oldest_ms > 0 && self.usage().0 > 0)
    }

    /// Records the write time of the oldest hint that a delivery pass has left undelivered.
    pub(crate) fn set_oldest_ms(&self, oldest_ms: Option<u64>) {
        self.oldest_ms.store(oldest_ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns whether there is a hint for any key in the token's hash slot.
    #[must_use]
    pub fn has_any_in_slot(&self, token: Token) -> bool {
        self.counters.slots.get(usize::from(token.slot())).is_none_or(|count| count.load(Ordering::Acquire) > 0)
    }

    /// Stores a hint for a member. Returns a future that resolves when the hint is durable, or `None` if an equal or newer hint
    /// is already durable.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub async fn store(
        &self,
        target: Uuid,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        is_optional: bool,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let (_, bytes) = self.usage();
        let bytes_max = self.bytes_max.min(self.volume_bytes.load(Ordering::Relaxed) / VOLUME_DIVISOR);
        let bytes_max = if is_optional { bytes_max / 2 } else { bytes_max };
        if bytes + incoming.len() as u64 > bytes_max {
            return Err(ReplicaError::HintsFull { bytes, bytes_max });
        }
        self.prefetch(target, token, key).await;
        let reservation = self.table.committer.reserve(TARGET_BYTES + key.len() + incoming.len()).await?;
        let hint_key = hint_key(target, token, key);
        // The closure returns a pair: the new value (`None` keeps the current value), and a result for the caller, unused here.
        let ((), submitted) = self.table.update(&hint_key, reservation, |current| {
            let Some(current) = current else {
                self.counters.adjust(&hint_key, 1, signed(hint_key.len() + incoming.len()));
                return Ok((Some(incoming), ()));
            };
            let local = Object::decode(current.clone())?;
            let merged = local.merge(&Object::decode(incoming)?).without_lost_overwrites();
            if merged == local {
                return Ok((None, ()));
            }
            let encoded = merged.encode();
            self.counters.adjust(&hint_key, 0, signed(encoded.len()) - signed(current.len()));
            Ok::<_, ReplicaError>((Some(encoded), ()))
        })?;
        Ok(submitted)
    }

    /// Prefetches the hint for a member, so that reading it does not wait for the disk.
    fn prefetch(&self, target: Uuid, token: Token, key: &[u8]) -> Prefetch {
        self.table.prefetch(std::iter::once_with(|| hint_key(target, token, key)))
    }

    /// Returns the encoded object of a key's hint for a member.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn read(&self, target: Uuid, token: Token, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.table.read(&hint_key(target, token, key))?.map(|hashed| hashed.value))
    }

    /// Returns the merged hints of a key for all members, or empty bytes if there is none. All members are
    /// included because a write may be stored under any of them. Which one depends on the order in which the
    /// write's coordinator has noticed failures.
    ///
    /// # Errors
    /// Fails if a hint cannot be read.
    pub async fn read_merged(&self, token: Token, key: &[u8]) -> Result<Bytes, ReplicaError> {
        let mut merged = Object::default();
        for target in self.targets().into_iter().filter(|_| self.has_any_in_slot(token)) {
            self.prefetch(target, token, key).await;
            if let Some(hint) = self.read(target, token, key)? {
                merged = merged.merge(&Object::decode(hint)?);
            }
        }
        Ok(if merged.is_empty() { Bytes::new() } else { merged.without_lost_overwrites().encode() })
    }

    /// Removes delivered hints, except those that have been updated since. All removals are queued before any is awaited, so that
    /// they take only one or two commits: every extra commit delays clients.
    ///
    /// # Errors
    /// Fails if storage fails. Some hints may then remain, and are delivered again.
    pub async fn remove_delivered(&self, hints: &[StoredHint]) -> Result<(), ReplicaError> {
        let mut removals = Vec::with_capacity(hints.len());
        for hint in hints {
            let reservation = self.table.committer.reserve_maintenance().await;
            let removed = self.table.remove_if(&hint.hint_key, reservation, |newest| {
                let is_unchanged = *newest == hint.object;
                if is_unchanged {
                    self.counters.adjust(&hint.hint_key, -1, -signed(hint.hint_key.len() + hint.object.len()));
                }
                is_unchanged
            })?;
            removals.extend(removed);
        }
        for removed in removals {
            removed.await?;
        }
        Ok(())
    }

    /// Returns the members for which hints are stored.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<Uuid> {
        self.counters.targets.lock().keys().copied().collect()
    }

    /// Returns one page of the hints for a member, starting after a [cursor](HintPage::next). Hold the guard until they are
    /// delivered.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub async fn page(
        &self,
        _: &OperationGuard,
        target: Uuid,
        after: Option<Bytes>,
        items_max: usize,
    ) -> Result<HintPage, EngineError> {
        let range = ScanRange { after, ..ScanRange::prefix(target.as_bytes()) };
        let page = self.table.reader.scan(Keyspace::Hints, range, items_max, PAGE_BYTES_MAX).await?;
        let next = page.items.last().filter(|_| page.more).map(|(key, _)| key.clone());
        let hints = page.items.into_iter().filter_map(|(key, object)| split_hint_key(key, object)).collect();
        Ok(HintPage { hints, next })
    }
}

impl HintCounters {
    fn new() -> Self {
        Self {
            bytes: AtomicI64::new(0),
            slots: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            targets: Mutex::default(),
        }
    }

    /// Adds `count` hints and `bytes` bytes to the counters for a hint key. Ignores corrupt keys.
    fn adjust(&self, hint_key: &[u8], count: i32, bytes: i64) {
        let Some((target, token)) = target_and_token(hint_key) else { return };
        if let Some(slot_count) = self.slots.get(usize::from(token.slot())) {
            // A negative `count` wraps around, which subtracts it.
            slot_count.fetch_add(count.cast_unsigned(), Ordering::AcqRel);
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if count != 0 {
            let mut targets = self.targets.lock();
            let target_count = targets.entry(target).or_default();
            *target_count += i64::from(count);
            if *target_count == 0 {
                targets.remove(&target);
            }
        }
    }

    /// Corrects the counters after a failed commit. They still count the key's `rolled_back` value instead of the value in the engine.
    /// If they stayed wrong, a node that is leaving the ring might never report that it has delivered all its hints.
    fn recount_key(&self, engine: &dyn Engine, key: &Bytes, rolled_back: Option<&Bytes>) {
        // If the engine cannot be read, it will be reopened, and all hints are recounted then.
        let Ok(actual) = engine.get(Keyspace::Hints, key) else { return };
        let count = |value: Option<&Bytes>| i32::from(value.is_some());
        let size = |value: Option<&Bytes>| value.map_or(0, |value| signed(key.len() + value.len()));
        let actual = actual.as_ref();
        self.adjust(key, count(actual) - count(rolled_back), size(actual) - size(rolled_back));
    }
}

fn hint_key(target: Uuid, token: Token, key: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(TARGET_BYTES + size_of::<Token>() + key.len());
    bytes.extend_from_slice(target.as_bytes());
    bytes.extend_from_slice(&storage_key(token, key));
    Bytes::from(bytes)
}

pub(super) fn target_and_token(hint_key: &[u8]) -> Option<(Uuid, Token)> {
    let (target, storage_key) = hint_key.split_first_chunk()?;
    Some((Uuid::from_bytes(*target), token_and_key(storage_key)?.0))
}

pub(super) fn split_hint_key(hint_key: Bytes, object: Bytes) -> Option<StoredHint> {
    let (token, key) = split_storage_key(&hint_key.slice(TARGET_BYTES.min(hint_key.len())..))?;
    Some(StoredHint { hint_key, token, key, object })
}

fn signed(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
