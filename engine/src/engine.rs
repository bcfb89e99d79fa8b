//! What the node asks of a storage engine, and no more.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeInclusive};
use std::time::Duration;

/// Longest key that an engine takes, in bytes. The journal of fjall writes the length of a key as 16 bits.
pub const KEY_BYTES_MAX: usize = 65_535;

/// Keyspaces of a node. Each is ordered by the bytes of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Space {
    /// Objects: token (8 bytes, big endian) ‖ key.
    Data,
    /// Objects held for other members.
    Hints,
    /// What the node remembers of itself: its ring, its moves, its births.
    Meta,
    /// What it remembers of the transactions on each hash slot, under its number (2 bytes, big endian).
    Slots,
}

impl Space {
    /// All keyspaces, in the order of their numbers.
    pub const ALL: [Self; 4] = [Self::Data, Self::Hints, Self::Meta, Self::Slots];

    /// Name on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Hints => "hints",
            Self::Meta => "meta",
            Self::Slots => "slots",
        }
    }
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores a value, in place of the one before if there is one.
    Put {
        /// Keyspace.
        space: Space,
        /// Key: 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// Value.
        value: Bytes,
    },
    /// Removes a key; nothing happens if it is not there.
    Remove {
        /// Keyspace.
        space: Space,
        /// Key: 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
    },
}

impl Change {
    /// Keyspace of the change.
    #[must_use]
    pub fn space(&self) -> Space {
        match self {
            Self::Put { space, .. } | Self::Remove { space, .. } => *space,
        }
    }

    /// Key that is changed.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Remove { key, .. } => key,
        }
    }

    /// Bytes of its key and value.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Remove { key, .. } => key.len(),
        }
    }
}

/// Part of a keyspace to read in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanRange {
    /// First key that belongs to it.
    pub first: Bytes,
    /// First key behind it; `None`: it goes to the end of the keyspace.
    pub until: Option<Bytes>,
    /// Cursor: the last key already seen. Reading goes on behind it.
    pub after: Option<Bytes>,
}

impl ScanRange {
    /// The whole keyspace.
    #[must_use]
    pub fn everything() -> Self {
        Self::default()
    }

    /// All keys of [`Space::Data`] whose token is in `first_token..=last_token`.
    #[must_use]
    pub fn tokens(first_token: u64, last_token: u64) -> Self {
        let first = Bytes::copy_from_slice(&first_token.to_be_bytes());
        let until = last_token.checked_add(1).map(|next| Bytes::copy_from_slice(&next.to_be_bytes()));
        Self { first, until, after: None }
    }

    /// All keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        let until = prefix.iter().rposition(|&byte| byte != u8::MAX).map(|at| {
            let mut next = prefix[..=at].to_vec();
            next[at] += 1;
            Bytes::from(next)
        });
        Self { first: Bytes::copy_from_slice(prefix), until, after: None }
    }

    /// Between which keys to look. `None`: nothing can be there, and the range may be turned around.
    pub(super) fn bounds(&self) -> Option<(Bound<&Bytes>, Bound<&Bytes>)> {
        let seen = self.after.as_ref().filter(|after| **after >= self.first);
        let from = seen.map_or(Bound::Included(&self.first), Bound::Excluded);
        let Some(until) = &self.until else { return Some((from, Bound::Unbounded)) };
        (until > seen.unwrap_or(&self.first)).then_some((from, Bound::Excluded(until)))
    }
}

/// What a scan found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and values in key order.
    pub items: Vec<(Bytes, Bytes)>,
    /// Whether the range holds more behind them.
    pub more: bool,
}

/// Sees the key and the value of an item.
pub type See<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Bounds of what an engine without a visit of its own reads at once.
const VISIT_ITEMS: usize = 64;
const VISIT_BYTES: usize = 64 << 10;

/// Space on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free bytes of the file system, less what the engine needs to flush its memtables and to compact.
    pub bytes_free: u64,
    /// Size of the file system.
    pub bytes_total: u64,
}

/// How an engine uses its disk, as of about a second ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes of tables, including those that a compaction is writing or has replaced.
    pub table_bytes: u64,
    /// Bytes of journals.
    pub journal_bytes: u64,
    /// Estimate of the bytes of tables that deleted and overwritten entries take.
    pub garbage_bytes: u64,
    /// Free bytes that new writes must leave for compaction and deletions.
    pub reserved_bytes: u64,
    /// Number of complete shards. Zero: the data is in a single tree.
    pub shards: u64,
    /// Full compactions since the engine was opened.
    pub full_compactions: u64,
}

/// The current entries of a keyspace, or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Number of keys.
    pub items: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
}

/// What a node knows and its engine needs in order to free disk space. Wrong figures cost time or space, never data.
pub struct Advice<'a> {
    /// The entries of [`Space::Data`] in a range of tokens. Ranges consist of whole hash slots.
    pub data: &'a dyn Fn(RangeInclusive<u64>) -> Live,
    /// The entries of [`Space::Hints`].
    pub hints: Live,
    /// The node refuses writes when [`Engine::disk`] reports fewer free bytes than this.
    pub reserve_bytes: u64,
    /// The store may be split into shards, which earlier releases cannot open.
    pub may_split: bool,
}

/// Why an engine did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The engine could not be opened. Nothing was changed but, at most, an incomplete last write dropped.
    #[error("opening the storage engine in {directory}: {reason}")]
    Open {
        /// Where.
        directory: String,
        /// What the engine says.
        reason: String,
    },
    /// Something that was acknowledged is missing or unreadable. What is left was not opened and not changed: it must not be
    /// served as if it were all. The process can stay up, report it, and give the data up once others hold all of it
    /// (`DataDirectory::renew`).
    #[error("the stored data is damaged: {0}")]
    Damaged(String),
    /// A key of no bytes or more than [`KEY_BYTES_MAX`]. Nothing was written.
    #[error("a key has {bytes} bytes; the storage engine takes 1 to {KEY_BYTES_MAX}")]
    KeyLength {
        /// Its length.
        bytes: usize,
    },
    /// A read failed.
    #[error("reading from the storage engine: {0}")]
    Read(String),
    /// A commit failed; the engine takes further ones. Its changes may have been written, all or none.
    #[error("writing to the storage engine: {0}")]
    Commit(String),
    /// A write to disk failed, at this commit or in the background, and the engine takes no more. The changes may
    /// have been written, all or none: only opening it anew tells.
    #[error("the storage engine refuses writes until it is reopened: {0}")]
    Broken(String),
    /// The file system does not tell its free space.
    #[error("cannot read the free disk space: {0}")]
    Disk(String),
}

/// An ordered key-value store whose commits survive power loss.
///
/// All calls block; commits for as long as the disk takes.
pub trait Engine: Send + Sync + 'static {
    /// The value of a key.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Applies all changes, in their order, or none. Once it has returned `Ok` they survive power loss.
    ///
    /// # Errors
    /// [`EngineError::KeyLength`]: nothing was written. [`EngineError::Commit`] and [`EngineError::Broken`]: the
    /// changes may have been written, all or none.
    fn commit(&self, changes: &[Change]) -> Result<(), EngineError>;

    /// Items of a range in key order, at least one if there is one, until there are `items_max` of them or their keys
    /// and values have `bytes_max` bytes. Sees every commit that returned before the call, and of no commit a part.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn scan(
        &self,
        space: Space,
        range: &ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError>;

    /// Shows `see` the items of a range in key order until it breaks off, without a copy of each. Sees what
    /// [`scan`](Engine::scan) sees.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn visit(&self, space: Space, range: &ScanRange, see: &mut See<'_>) -> Result<(), EngineError> {
        let mut range = range.clone();
        loop {
            let page = self.scan(space, &range, VISIT_ITEMS, VISIT_BYTES)?;
            for (key, value) in &page.items {
                if see(key, value).is_break() {
                    return Ok(());
                }
            }
            match page.items.last() {
                Some((last, _)) if page.more => range.after = Some(last.clone()),
                _ => return Ok(()),
            }
        }
    }

    /// A range as it is now, with every commit that returned before the call, and of no commit a part. What is committed
    /// later does not show.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn freeze(&self, space: Space, range: &ScanRange) -> Result<Box<dyn Frozen>, EngineError> {
        let items = self.scan(space, range, usize::MAX, usize::MAX)?.items;
        Ok(Box::new(items.into_iter().collect::<BTreeMap<_, _>>()))
    }

    /// For an engine whose reads never block, how long the next one is to take on the runtime's clock. `None`: reads may wait for a disk.
    fn simulated_read_time(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// With how many threads a pass over everything is fastest.
    fn scans_at_once(&self) -> usize {
        1
    }

    /// Space for new writes. Cheap enough to call before every commit.
    ///
    /// # Errors
    /// [`EngineError::Disk`].
    fn disk(&self) -> Result<DiskSpace, EngineError>;

    /// Space for deletions, which is at least that for new writes.
    ///
    /// # Errors
    /// [`EngineError::Disk`].
    fn disk_for_deletions(&self) -> Result<DiskSpace, EngineError> {
        self.disk()
    }

    /// How the disk is used. Never blocks.
    fn usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    /// Informs the engine about its live data. To be called about once a second. Never blocks.
    fn advise(&self, _advice: &Advice<'_>) {}

    /// Whether the engine takes commits, as far as it knows without trying. Never blocks.
    ///
    /// # Errors
    /// [`EngineError::Broken`].
    fn health(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// A range of a keyspace as it was at one moment. Until it is dropped, the engine retains on disk the data that is replaced.
pub trait Frozen: Send + Sync {
    /// The value that a key of the range had.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Shows `see` the items in key order, from the beginning or behind a key, until it breaks off.
    ///
    /// # Errors
    /// [`EngineError::Read`].
    fn visit(&self, after: Option<&Bytes>, see: &mut See<'_>) -> Result<(), EngineError>;
}

/// A copy, for engines in memory.
impl Frozen for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(Self::get(self, key).cloned())
    }

    fn visit(&self, after: Option<&Bytes>, see: &mut See<'_>) -> Result<(), EngineError> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let _ = self.range::<Bytes, _>((from, Bound::Unbounded)).try_for_each(|(key, value)| see(key, value));
        Ok(())
    }
}

/// Refuses changes with keys that an engine cannot hold.
///
/// # Errors
/// [`EngineError::KeyLength`].
pub fn check_keys(changes: &[Change]) -> Result<(), EngineError> {
    let bad = changes.iter().map(|change| change.key().len()).find(|bytes| !(1..=KEY_BYTES_MAX).contains(bytes));
    bad.map_or(Ok(()), |bytes| Err(EngineError::KeyLength { bytes }))
}
