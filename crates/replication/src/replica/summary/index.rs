//! The index of the objects that are or will become garbage, in order of time. With it, the cost of garbage collection depends on
//! the amount of garbage, and not on the size of the store.
//!
//! ```text
//! key = 0xff  section:u8  at_ms:u64 big endian  token  key         the value is empty
//! ```
//!
//! The ledger replaces an object's entry in the commit that changes the object. Versions before 0.7.0 did not,
//! so on their volumes, the index is *stale* until a background task has rebuilt it. Removal never relies on an
//! entry: every replica checks the object itself.

use crate::replica::storage_key::token_and_key;
use crate::storage::{Engine, EngineError, INDEX_PREFIX, Keyspace, Mutation, ScanRange};
use bytes::{BufMut, Bytes};
use dynamo::hlc::Hlc;
use dynamo::object::{Object, Payload};
use dynamo::token::Token;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The key in `Keyspace::Meta` that exists while the index is stale.
const STALE_KEY: &[u8] = b"index-stale";
/// Size of the prefix, the section and the time.
pub(in crate::replica) const HEADER_BYTES: usize = 10;

/// A part of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// Keys that have a value with an expiry, by the time at which they expire.
    Expiring,
    /// Keys without a value, by the time at which they were deleted, or expired or were evicted before they were shrunk.
    Deleted,
}

/// A background task that follows the index.
#[derive(Clone, Copy, Debug)]
pub enum Follower {
    /// Publishes keyspace events.
    Events,
    /// Removes and shrinks objects.
    Removal,
}

/// The position of an object in the index, apart from its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The part of the index.
    pub section: Section,
    /// In milliseconds since 1970.
    pub at_ms: u64,
}

/// An entry of the index.
#[derive(Clone, Debug)]
pub struct IndexEntry {
    /// The entry's section and time.
    pub position: Position,
    /// The token of the object's key.
    pub token: Token,
    /// The token followed by the key.
    pub storage_key: Bytes,
}

/// What the node knows about its index in memory.
pub struct IndexState {
    /// For each section and follower, the earliest time of an entry that was committed since the follower last asked.
    earliest_added_ms: [[AtomicU64; 2]; 2],
    is_stale: AtomicBool,
}

impl Position {
    /// Returns the position of an object that is dead from `dead_from_ms`. `has_value` ignores the expiry.
    pub(in crate::replica) fn of(object: &Object, has_value: bool, dead_from_ms: u64) -> Self {
        if has_value {
            return Self { section: Section::Expiring, at_ms: dead_from_ms };
        }
        // A shrunk key is indexed by the time at which it expired or was evicted. If it were indexed by the time
        // of its last write, every eviction would make the followers go far back in the index.
        let tombstones =
            object.siblings().map(|(_, value)| value).filter(|value| value.payload == Payload::Tombstone);
        let written_ms = object.max_timestamp().map_or(0, Hlc::millis);
        let at_ms =
            tombstones.filter_map(|value| value.expires_at_ms).fold(written_ms.max(dead_from_ms), u64::max);
        Self { section: Section::Deleted, at_ms }
    }

    pub(in crate::replica) fn key(self, storage_key: &[u8]) -> Bytes {
        let mut key = Vec::with_capacity(HEADER_BYTES + storage_key.len());
        key.put_slice(&[INDEX_PREFIX, self.section as u8]);
        key.put_u64(self.at_ms);
        key.put_slice(storage_key);
        key.into()
    }

    fn of_key(key: &[u8]) -> Option<Self> {
        let [_, section, at_ms @ ..] = *key.first_chunk::<HEADER_BYTES>()?;
        let section = *[Section::Expiring, Section::Deleted].get(usize::from(section))?;
        Some(Self { section, at_ms: u64::from_be_bytes(at_ms) })
    }
}

impl Section {
    /// Returns the range of the entries from `first_ms` up to, but not including, `until_ms`.
    #[must_use]
    pub fn range(self, first_ms: u64, until_ms: u64) -> ScanRange {
        let key = |at_ms| Position { section: self, at_ms }.key(&[]);
        ScanRange { first: key(first_ms), until: Some(key(until_ms)), after: None }
    }
}

impl IndexEntry {
    /// Decodes a key of the index, or returns `None` if it is malformed.
    #[must_use]
    pub fn decode(key: &Bytes) -> Option<Self> {
        let position = Position::of_key(key)?;
        let storage_key = key.slice(HEADER_BYTES..);
        Some(Self { position, token: token_and_key(&storage_key)?.0, storage_key })
    }

    /// The object's key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.storage_key[size_of::<Token>()..]
    }
}

/// Returns the changes that move an object's entry.
pub(in crate::replica) fn changes(
    storage_key: &[u8],
    before: Option<Position>,
    after: Option<Position>,
) -> impl Iterator<Item = Mutation> + use<> {
    let space = Keyspace::Index;
    let has_moved = before != after;
    let key =
        |position: Option<Position>| position.filter(|_| has_moved).map(|position| position.key(storage_key));
    let removal = key(before).map(|key| Mutation::Remove { space, key });
    removal.into_iter().chain(key(after).map(|key| Mutation::Put { space, key, value: Bytes::new() }))
}

/// Returns the change that marks the index as stale.
pub(in crate::replica) fn stale_marker() -> Mutation {
    Mutation::Put { space: Keyspace::Meta, key: Bytes::from_static(STALE_KEY), value: Bytes::new() }
}

impl Default for IndexState {
    fn default() -> Self {
        let none_added = || [u64::MAX; 2].map(AtomicU64::new);
        Self { earliest_added_ms: [none_added(), none_added()], is_stale: AtomicBool::new(false) }
    }
}

impl IndexState {
    pub(in crate::replica) fn load(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        self.is_stale.store(engine.get(Keyspace::Meta, STALE_KEY)?.is_some(), SeqCst);
        Ok(())
    }

    /// Records the entries that a commit has added. After a failed commit, any entry that it changes may exist.
    pub(in crate::replica) fn committed(&self, changes: &[Mutation], is_committed: bool) {
        let may_exist = |change: &&Mutation| !is_committed || matches!(change, Mutation::Put { .. });
        let added = changes.iter().filter(|change| change.space() == Keyspace::Index).filter(may_exist);
        for Position { section, at_ms } in added.filter_map(|change| Position::of_key(change.key())) {
            for earliest_ms in &self.earliest_added_ms[section as usize] {
                earliest_ms.fetch_min(at_ms, SeqCst);
            }
        }
    }

    /// Returns the earliest time of an entry that was added since the follower's last call, or `u64::MAX` if there is none. The
    /// follower may already have passed that time, for example if a repair has stored an old tombstone.
    pub fn take_earliest_added_ms(&self, section: Section, follower: Follower) -> u64 {
        self.earliest_added_ms[section as usize][follower as usize].swap(u64::MAX, SeqCst)
    }

    /// Marks the index as rebuilt. If it was stale, returns the mutation that stores this.
    pub(in crate::replica) fn mark_rebuilt(&self) -> Option<Mutation> {
        let removal = Mutation::Remove { space: Keyspace::Meta, key: Bytes::from_static(STALE_KEY) };
        self.is_stale.swap(false, SeqCst).then_some(removal)
    }

    /// Whether entries may be missing, or may not match their objects.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.is_stale.load(SeqCst)
    }
}
