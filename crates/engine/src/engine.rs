//! The minimal interface that a node needs from a storage engine. The production engine uses fjall, an LSM-tree library.
//!
//! A key's *token* is its 64-bit position on the ring. The engine may split [`Keyspace::Data`] by token into *shards*, each of which
//! is a separate LSM tree.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeInclusive};
use std::time::Duration;

/// Maximum key length, in bytes. fjall's journal stores the length of a key in 16 bits.
pub const KEY_BYTES_MAX: usize = 65_535;

/// The first byte of every key in [`Keyspace::Index`]. The keys of [`Keyspace::Slots`] start with a lower byte.
pub const INDEX_PREFIX: u8 = 0xff;

/// The keyspaces of a node. Each is sorted bytewise by key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Keyspace {
    /// Objects, keyed by their token (8 bytes, big endian) followed by their key.
    Data,
    /// Hints: objects stored on behalf of other members.
    Hints,
    /// The node's own metadata, such as its ring, the progress of partition moves, and the writer IDs that it has reserved for
    /// version vectors.
    Meta,
    /// The Paxos acceptor state of each hash slot, keyed by slot number (2 bytes, big endian).
    Slots,
    /// The index of the objects that expire or are deleted. Every key starts with [`INDEX_PREFIX`].
    ///
    /// On disk, the index shares the tree of [`Slots`](Keyspace::Slots).
    Index,
}

impl Keyspace {
    /// All keyspaces, in discriminant order.
    pub const ALL: [Self; 5] = [Self::Data, Self::Hints, Self::Meta, Self::Slots, Self::Index];

    /// Returns the name of the keyspace's tree on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Hints => "hints",
            Self::Meta => "meta",
            Self::Slots | Self::Index => "slots",
        }
    }
}

/// A write or removal of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Stores a value, replacing any existing value.
    Put {
        /// Keyspace.
        space: Keyspace,
        /// Key: 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// Value.
        value: Bytes,
    },
    /// Removes a key. Does nothing if the key does not exist.
    Remove {
        /// Keyspace.
        space: Keyspace,
        /// Key: 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
    },
}

impl Mutation {
    /// Returns the keyspace that the change applies to.
    #[must_use]
    pub fn space(&self) -> Keyspace {
        match self {
            Self::Put { space, .. } | Self::Remove { space, .. } => *space,
        }
    }

    /// Returns the key that the change applies to.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Remove { key, .. } => key,
        }
    }

    /// Returns the combined size of the key and the value, in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Remove { key, .. } => key.len(),
        }
    }
}

/// A range of keys to read in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanRange {
    /// Inclusive lower bound.
    pub first: Bytes,
    /// Exclusive upper bound. `None` means the end of the keyspace.
    pub until: Option<Bytes>,
    /// Cursor: the last key that was already read. The scan resumes after it.
    pub after: Option<Bytes>,
}

impl ScanRange {
    /// The whole keyspace.
    #[must_use]
    pub fn everything() -> Self {
        Self::default()
    }

    /// All keys of [`Keyspace::Data`] whose token is in `first_token..=last_token`.
    #[must_use]
    pub fn tokens(first_token: u64, last_token: u64) -> Self {
        let first = Bytes::copy_from_slice(&first_token.to_be_bytes());
        let until = last_token.checked_add(1).map(|next| Bytes::copy_from_slice(&next.to_be_bytes()));
        Self { first, until, after: None }
    }

    /// All keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        let until = prefix.iter().rposition(|&byte| byte != u8::MAX).map(|index| {
            let mut next = prefix[..=index].to_vec();
            next[index] += 1;
            Bytes::from(next)
        });
        Self { first: Bytes::copy_from_slice(prefix), until, after: None }
    }

    /// Checks that no bound is longer than a key can be.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        [&self.first].into_iter().chain(&self.until).chain(&self.after).try_for_each(|bound| check_read_key(bound))
    }

    /// Returns the part of this range that a keyspace occupies in its tree.
    pub(super) fn within(&self, space: Keyspace) -> Self {
        let mut range = self.clone();
        let index_start = Bytes::from_static(&[INDEX_PREFIX]);
        match space {
            Keyspace::Slots => range.until = range.until.into_iter().chain([index_start]).min(),
            Keyspace::Index => range.first = range.first.max(index_start),
            Keyspace::Data | Keyspace::Hints | Keyspace::Meta => {}
        }
        range
    }

    /// Returns the bounds of the keys that remain to be read, or `None` if the range is empty. The bounds are never inverted.
    pub(super) fn bounds(&self) -> Option<(Bound<&Bytes>, Bound<&Bytes>)> {
        let cursor = self.after.as_ref().filter(|after| **after >= self.first);
        let from = cursor.map_or(Bound::Included(&self.first), Bound::Excluded);
        let Some(until) = &self.until else { return Some((from, Bound::Unbounded)) };
        (until > cursor.unwrap_or(&self.first)).then_some((from, Bound::Excluded(until)))
    }
}

/// One page of scan results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and values in key order.
    pub items: Vec<(Bytes, Bytes)>,
    /// Whether the range has more items after these.
    pub more: bool,
}

/// A visitor that receives the key and the value of each item.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Number of items that the default implementation of `Engine::visit` scans at a time.
const VISIT_ITEMS: usize = 64;
/// Number of bytes that the default implementation of `Engine::visit` scans at a time.
const VISIT_BYTES: usize = 64 << 10;

/// Free and total disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free bytes on the file system, minus the space that the engine needs to flush its memtables and to compact.
    pub bytes_free: u64,
    /// Size of the file system.
    pub bytes_total: u64,
}

/// An engine's disk usage, as measured about a second ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The size that tables and memtables can reach before [`Engine::disk`] reports no free space, if the engine knows it. It leaves
    /// room for a whole journal, so it does not fall as the current journal fills.
    pub capacity_bytes: Option<u64>,
    /// Size of all SST files, including those that a compaction is writing or has replaced.
    pub table_bytes: u64,
    /// The part of `table_bytes` that holds [`Keyspace::Index`] and [`Keyspace::Slots`].
    pub index_bytes: u64,
    /// Size of all journals (write-ahead logs).
    pub journal_bytes: u64,
    /// Estimated space that deleted and overwritten entries occupy in SST files.
    pub garbage_bytes: u64,
    /// Disk space that is kept free for compaction and deletions. New writes may not use it.
    pub reserved_bytes: u64,
    /// Number of shards that the split of the data has completed so far. Zero means that the data is still in one unsharded tree.
    pub shards: u64,
    /// Number of full compactions since the engine was opened.
    pub full_compactions: u64,
    /// How long commits have waited for flushes and compactions since the engine was opened, in microseconds.
    pub stalled_micros: u64,
}

/// The amount of live data in a keyspace or a range of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveData {
    /// Number of keys.
    pub items: u64,
    /// Total size of the keys and values.
    pub bytes: u64,
}

/// Statistics and settings that the node passes to its engine for reclaiming disk space. Inaccurate values cost time or space, but
/// never lose data.
pub struct LiveDataReport<'a> {
    /// Returns the live data of [`Keyspace::Data`] in a range of tokens. The range always consists of whole hash slots.
    pub data: &'a dyn Fn(RangeInclusive<u64>) -> LiveData,
    /// The live data of [`Keyspace::Hints`].
    pub hints: LiveData,
    /// How many of the free bytes that [`Engine::disk`] reports the node keeps in reserve. Only a cache stores new data in part of them.
    pub reserve_bytes: u64,
}

/// An error from a storage engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The engine could not be opened. Nothing was changed, except that an incomplete last commit may have been discarded.
    #[error("opening the storage engine in {directory}: {reason}")]
    Open {
        /// The engine's directory.
        directory: String,
        /// The underlying error message.
        reason: String,
    },
    /// Acknowledged data is missing or corrupt. The engine did not open, and changed nothing. The remaining data must not be served
    /// as if it were complete. The node can stay up, report the corruption, and discard its data once other replicas have all of it.
    #[error("the stored data is corrupt: {0}")]
    Corrupt(String),
    /// A key is empty or longer than [`KEY_BYTES_MAX`]. Nothing was written.
    #[error("a key has {bytes} bytes; the storage engine accepts 1 to {KEY_BYTES_MAX}")]
    KeyLength {
        /// The length of the key.
        bytes: usize,
    },
    /// A read failed.
    #[error("reading from the storage engine: {0}")]
    Read(String),
    /// A commit failed, but the engine still accepts commits. Either all of its changes were written or none.
    #[error("writing to the storage engine: {0}")]
    Commit(String),
    /// A disk write failed, in this commit or in the background, and the engine accepts no more commits. Either all of the
    /// changes were written or none; only reopening the engine shows which.
    #[error("the storage engine refuses writes until it is reopened: {0}")]
    Broken(String),
    /// The free space of the file system could not be determined.
    #[error("cannot read the free disk space: {0}")]
    Disk(String),
}

/// An ordered key-value store whose commits survive power loss.
///
/// All calls are blocking. A commit blocks until the disk has synced it. A read, also of a snapshot, fails with
/// [`EngineError::KeyLength`] if its key or a bound of its range is longer than [`KEY_BYTES_MAX`].
pub trait Engine: Send + Sync + 'static {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Applies the changes atomically and in order. They are durable once this returns `Ok`.
    ///
    /// # Errors
    /// After [`EngineError::KeyLength`], nothing was written. After [`EngineError::Commit`] or [`EngineError::Broken`], either
    /// all changes were written or none.
    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError>;

    /// Returns the items of a range in key order. Stops after `items_max` items, or once their keys and values reach `bytes_max`
    /// bytes, but returns at least one item unless the range is empty. Sees every commit that returned before the call, and never
    /// a partial commit.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn scan(
        &self,
        space: Keyspace,
        range: &ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError>;

    /// Passes the items of a range to `visitor` in key order, without copying them, until `visitor` returns `Break`. Has the same
    /// consistency as [`scan`](Engine::scan).
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn visit(&self, space: Keyspace, range: &ScanRange, visitor: &mut Visitor<'_>) -> Result<(), EngineError> {
        let mut range = range.clone();
        loop {
            let page = self.scan(space, &range, VISIT_ITEMS, VISIT_BYTES)?;
            for (key, value) in &page.items {
                if visitor(key, value).is_break() {
                    return Ok(());
                }
            }
            match page.items.last() {
                Some((last, _)) if page.more => range.after = Some(last.clone()),
                _ => return Ok(()),
            }
        }
    }

    /// Takes a snapshot of a range. It contains every commit that returned before the call, no later commit, and never a partial
    /// commit.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn snapshot(&self, space: Keyspace, range: &ScanRange) -> Result<Box<dyn RangeSnapshot>, EngineError> {
        let items = self.scan(space, range, usize::MAX, usize::MAX)?.items;
        Ok(Box::new(items.into_iter().collect::<BTreeMap<_, _>>()))
    }

    /// Returns `None` if reads may block on a real disk. An engine whose reads never block returns the latency to simulate for its
    /// next read.
    fn simulated_read_time(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// Returns how much longer than usual a simulated commit takes. The result may change while that commit waits.
    fn simulated_commit_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the number of threads with which a full scan is fastest.
    fn scan_concurrency(&self) -> usize {
        1
    }

    /// Returns the disk space available for new writes. Cheap enough to call before every commit.
    ///
    /// # Errors
    /// [`EngineError::Disk`].
    fn disk(&self) -> Result<DiskSpace, EngineError>;

    /// Returns the disk space available for deletions, which is never less than the space for new writes.
    ///
    /// # Errors
    /// [`EngineError::Disk`].
    fn disk_for_deletions(&self) -> Result<DiskSpace, EngineError> {
        self.disk()
    }

    /// Returns the disk usage. Never blocks.
    fn usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// Reports the amount of live data to the engine. Call it about once a second. Never blocks.
    fn report_live_data(&self, _report: &LiveDataReport<'_>) {}

    /// Checks that the engine is not known to be broken, without attempting a commit. Never blocks.
    ///
    /// # Errors
    /// [`EngineError::Broken`].
    fn health(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A point-in-time snapshot of a key range. Until it is dropped, the engine retains overwritten data on disk.
pub trait RangeSnapshot: Send + Sync {
    /// Returns the value of a key in the snapshot.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Passes the items to `visitor` in key order until it returns `Break`. `after` is the last key that was already read, or
    /// `None` to start at the first key.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn visit(&self, after: Option<&Bytes>, visitor: &mut Visitor<'_>) -> Result<(), EngineError>;

    /// Declares that the snapshot is dropped soon, so that full compactions need not wait for it. A series of overlapping snapshots
    /// would otherwise postpone them indefinitely.
    fn mark_short_lived(&mut self) {}
}

/// In-memory engines use a full copy as their snapshot.
impl RangeSnapshot for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check_read_key(key)?;
        Ok(Self::get(self, key).cloned())
    }

    fn visit(&self, after: Option<&Bytes>, visitor: &mut Visitor<'_>) -> Result<(), EngineError> {
        after.map_or(Ok(()), |after| check_read_key(after))?;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let _ = self.range::<Bytes, _>((from, Bound::Unbounded)).try_for_each(|(key, value)| visitor(key, value));
        Ok(())
    }
}

/// Checks that every key has a length that an engine can store.
///
/// # Errors
/// [`EngineError::KeyLength`].
pub fn check_keys(changes: &[Mutation]) -> Result<(), EngineError> {
    let invalid =
        changes.iter().map(|change| change.key().len()).find(|bytes| !(1..=KEY_BYTES_MAX).contains(bytes));
    invalid.map_or(Ok(()), |bytes| Err(EngineError::KeyLength { bytes }))
}

/// Checks the length of a key that is read. fjall would panic on a longer one.
pub(super) fn check_read_key(key: &[u8]) -> Result<(), EngineError> {
    if key.len() > KEY_BYTES_MAX { Err(EngineError::KeyLength { bytes: key.len() }) } else { Ok(()) }
}
