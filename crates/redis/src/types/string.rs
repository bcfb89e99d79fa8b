//! The storage of a string. A string is normally stored *whole*, as one value.
//!
//! It becomes a *chunked string* when a bit command or `SETRANGE` updates a long string, or when `APPEND` makes it
//! too large for one value. A chunked string is stored in [`Chunks`] until it is overwritten. Redis commands
//! cannot tell the two forms apart.

use super::chunks::{CHUNK_BYTES, Chunks, count_ones};
use super::collection::{CORRUPT, Collection};
use super::encoding::CHUNKED_BYTES_MAX;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use crate::store::CommandStore;
use bytes::{Bytes, BytesMut};
use dynamo::object::{Change, Condition, Kind, Outcome, Refusal, pack_string};
use prost::Message;
use std::ops::Range;
use xxhash_rust::xxh3::Xxh3Default;

/// A string that is updated in place stays whole up to this length.
const WHOLE_BYTES_MAX: usize = 16 * CHUNK_BYTES;
/// A chunked string stores the number of set bits in each *region* of this size, which is part of the stored format.
const REGION_BYTES: usize = 4 << 20;
/// Hashing this many bytes counts as one [step](CommandStore::spend_steps) of a transaction.
const DIGEST_STEP_BYTES: usize = 64;

pub(crate) const TOO_LONG: CommandError =
    CommandError::Fixed("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

/// The metadata of a chunked string.
#[derive(Clone, PartialEq, Message)]
struct Totals {
    #[prost(uint64, tag = "1")]
    length: u64,
    /// The number of bits that are set in each region.
    #[prost(uint64, repeated, tag = "2")]
    ones: Vec<u64>,
}

/// Splits a range at the boundaries of regions.
fn split_by_region(Range { start, end }: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    (start - start % REGION_BYTES..end)
        .step_by(REGION_BYTES)
        .map(move |region| region.max(start)..end.min(region + REGION_BYTES))
}

enum Content<'a> {
    Whole(Bytes),
    Chunked(Box<Chunks<'a>>, Totals),
}

/// A string opened by a command.
pub(crate) struct StoredString<'a> {
    store: &'a Store<'a>,
    key: &'a Bytes,
    content: Content<'a>,
    expires_at_ms: Option<u64>,
    is_changed: bool,
    /// Whether the key exists.
    pub(crate) exists: bool,
}

/// Returns the length of the chunked string that has this metadata.
pub(super) fn chunked_length(metadata: Bytes) -> Option<usize> {
    Totals::decode(metadata).ok().map(|totals| totals.length as usize)
}

/// Whether a string is too long for one value, but can be stored in chunks.
pub(crate) fn needs_chunks(store: &dyn CommandStore, string: &Bytes) -> bool {
    string.len() <= CHUNKED_BYTES_MAX && pack_string(string.clone()).len() > store.limits().value_bytes_max
}

/// Reads a complete string. Fails if it exceeds the maximum reply size.
pub(crate) async fn read(store: &Store<'_>, key: &Bytes) -> Result<Option<Bytes>, CommandError> {
    load(store, key, &store.read(key).await?).await
}

/// Like [`read`], for a key that has already been read.
pub(crate) async fn load(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
) -> Result<Option<Bytes>, CommandError> {
    let mut string = StoredString::from_read(store, key, found)?;
    if string.exists { string.read(0..string.len()).await.map(Some) } else { Ok(None) }
}

/// Like [`load`], for a command that has no use for a long string. Fails with `too_long` instead of reading more than `bytes_max`.
pub(crate) async fn load_at_most(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
    bytes_max: usize,
    too_long: CommandError,
) -> Result<Option<Bytes>, CommandError> {
    if StoredString::from_read(store, key, found)?.len() > bytes_max {
        return Err(too_long);
    }
    load(store, key, found).await
}

/// Overwrites a key with a string of any length. Must be called in a transaction.
pub(crate) async fn write(
    store: &Store<'_>,
    key: &Bytes,
    bytes: Bytes,
    expires_at_ms: Option<u64>,
) -> Result<(), CommandError> {
    if !needs_chunks(store.inner, &bytes) {
        return Ok(store.overwrite(key.clone(), bytes, expires_at_ms).await.map(drop)?);
    }
    let mut string = StoredString { expires_at_ms, ..StoredString::new(store, key) };
    string.write(0, &bytes).await?;
    string.save().await
}

/// Like [`Store::change`], for a change that depends on the content of a string. The store applies such a change only to a whole
/// string, so for a chunked string this function requires a program.
pub(crate) async fn change(store: &Store<'_>, key: &Bytes, change: Change) -> Result<Outcome, CommandError> {
    if !(matches!(change, Change::SetRange { .. }) && change.bytes() > WHOLE_BYTES_MAX) {
        match store.change(key, change.clone()).await {
            Err(CommandError::Refused(Refusal::WrongKind)) => {}
            Err(CommandError::Refused(Refusal::TooLarge { .. })) if matches!(change, Change::Append(_)) => {}
            outcome => return outcome,
        }
    }
    if store.is_program() {
        Box::pin(change_chunks(store, key, change)).await
    } else {
        Err(CommandError::NeedsProgram)
    }
}

/// Like [`change()`], for a change whose outcome is a number.
pub(crate) async fn change_as_integer(
    store: &Store<'_>,
    key: &Bytes,
    update: Change,
) -> Result<i64, CommandError> {
    if let Outcome::Number(number) = change(store, key, update).await? { Ok(number) } else { Ok(0) }
}

async fn change_chunks(store: &Store<'_>, key: &Bytes, change: Change) -> Result<Outcome, CommandError> {
    let mut string = StoredString::open(store, key).await?;
    let all = 0..string.len();
    let (offset, bytes) = match change {
        Change::Append(bytes) => (all.end, bytes),
        Change::SetRange { offset, bytes } => (usize::try_from(offset).map_err(|_| TOO_LONG)?, bytes),
        Change::Expire { at_ms, only, .. } => {
            let before = Some(string.read(all).await?);
            let done = store.change_as_integer(key, Change::Expire { at_ms, only, read: false }).await? == 1;
            return Ok(Outcome::Replaced { done, existed: true, before });
        }
        Change::Replace { bytes, expiry, only, read } => {
            let before = if read { Some(string.read(all).await?) } else { None };
            let done = match only {
                Condition::Always | Condition::Present => true,
                Condition::Absent => false,
                Condition::Equal(expected) => string.equals(&expected).await?,
                Condition::Different(rejected) => !string.equals(&rejected).await?,
            };
            if done {
                store.change(key, Change::Replace { bytes, expiry, only: Condition::Always, read: false }).await?;
            }
            return Ok(Outcome::Replaced { done, existed: true, before });
        }
        Change::Increment { .. } => return Err(CommandError::NotInteger),
        _ => return Err(CommandError::WrongType),
    };
    if !bytes.is_empty() {
        string.write(offset, &bytes).await?;
    }
    let length = string.len() as i64;
    string.save().await.map(|()| Outcome::Number(length))
}

impl<'a> StoredString<'a> {
    /// Creates an empty string. Once it is extended, saving it replaces the key's current value.
    pub(crate) fn new(store: &'a Store<'a>, key: &'a Bytes) -> Self {
        Self {
            store,
            key,
            content: Content::Whole(Bytes::new()),
            expires_at_ms: None,
            is_changed: false,
            exists: false,
        }
    }

    /// Opens the string at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        Self::from_read(store, key, &store.read(key).await?)
    }

    /// Opens the string at a key that has already been read.
    pub(crate) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        let Some(visible) = found.visible() else { return Ok(Self::new(store, key)) };
        let content = if visible.kind == Kind::String {
            Content::Whole(visible.string())
        } else {
            let collection = Collection::from_read(store, key, Kind::ChunkedString, found)?;
            let totals = Totals::decode(collection.metadata()).map_err(|_| CORRUPT)?;
            Content::Chunked(Box::new(Chunks(collection)), totals)
        };
        Ok(Self { content, expires_at_ms: visible.expires_at_ms, exists: true, ..Self::new(store, key) })
    }

    pub(crate) fn len(&self) -> usize {
        match &self.content {
            Content::Whole(bytes) => bytes.len(),
            Content::Chunked(_, totals) => totals.length as usize,
        }
    }

    /// Estimates the length without the zeros that are not stored.
    pub(crate) fn stored_bytes(&self) -> usize {
        match &self.content {
            Content::Whole(bytes) => bytes.len(),
            Content::Chunked(chunks, totals) => {
                // A stored chunk ends at its last set bit. If a chunk has n set bits at random offsets, its
                // expected length is n / (n + 1) of the full chunk size.
                let count = chunks.0.len();
                let ones = totals.ones.iter().sum::<u64>();
                (count * CHUNK_BYTES as u64 * ones / (ones + count).max(1)) as usize
            }
        }
    }

    pub(crate) fn is_chunked(&self) -> bool {
        matches!(self.content, Content::Chunked(..))
    }

    async fn equals(&mut self, other: &Bytes) -> Result<bool, CommandError> {
        Ok(self.len() == other.len() && self.read(0..other.len()).await? == other)
    }

    /// Returns the 64-bit XXH3 hash of the string.
    pub(crate) async fn digest(&mut self) -> Result<u64, CommandError> {
        if self.is_chunked() {
            self.store.spend_steps(self.len() / DIGEST_STEP_BYTES)?;
        }
        let mut hasher = Box::new(Xxh3Default::new());
        let part_bytes = self.store.limits().connection_reply_bytes_max.min(REGION_BYTES);
        for start in (0..self.len()).step_by(part_bytes) {
            // Yield, because reading zeros never waits. Otherwise this loop would keep other connections from
            // running on this thread.
            if start > 0 && !self.store.is_program() {
                tokio::task::yield_now().await;
            }
            hasher.update(&self.read(start..start + part_bytes).await?);
        }
        Ok(hasher.digest())
    }

    /// For a chunked string, returns the region that contains an offset, and the number of its set bits.
    fn region_at(&self, offset: usize) -> Option<(Range<usize>, u64)> {
        let Content::Chunked(_, totals) = &self.content else { return None };
        let start = offset - offset % REGION_BYTES;
        Some((start..self.len().min(start + REGION_BYTES), *totals.ones.get(offset / REGION_BYTES)?))
    }

    /// Advances an offset past the regions in which all bits are set.
    pub(crate) fn skip_full_regions(&self, mut offset: usize) -> usize {
        while let Some((region, ones)) = self.region_at(offset)
            && ones == REGION_BYTES as u64 * 8
        {
            offset = region.end;
        }
        offset
    }

    /// Fetches the pages for these offsets together.
    pub(crate) async fn prefetch(&mut self, offsets: &[usize]) -> Result<(), CommandError> {
        if let Content::Chunked(chunks, _) = &mut self.content { chunks.prefetch(offsets).await } else { Ok(()) }
    }

    /// Returns the bytes in a range, as far as it lies within the string.
    pub(crate) async fn read(&mut self, range: Range<usize>) -> Result<Bytes, CommandError> {
        let range = range.start.min(self.len())..range.end.min(self.len());
        match &mut self.content {
            Content::Whole(bytes) => Ok(bytes.slice(range)),
            Content::Chunked(chunks, _) => Box::pin(chunks.read(self.store, range)).await,
        }
    }

    /// Calls `visit` with the offset and content of parts of a range, in order, until it returns `false`. All other bytes are zero.
    /// The range must lie within the string.
    pub(crate) async fn walk(
        &mut self,
        range: Range<usize>,
        mut visit: impl FnMut(usize, Bytes) -> bool + Send,
    ) -> Result<(), CommandError> {
        match &mut self.content {
            _ if range.is_empty() => {}
            Content::Whole(bytes) => _ = visit(range.start, bytes.slice(range)),
            Content::Chunked(chunks, _) => chunks.walk(range, visit).await?,
        }
        Ok(())
    }

    /// Counts the set bits in a range of bytes, which must lie within the string.
    pub(crate) async fn count_ones(&mut self, range: Range<usize>) -> Result<u64, CommandError> {
        let mut sum = 0;
        for part in split_by_region(range) {
            sum += match self.region_at(part.start) {
                // The part covers most of the region. Read only the rest of the region, and subtract its set bits
                // from the region's total.
                Some((region, ones)) if part.len() > region.len() / 2 => {
                    ones - self.read_and_count_ones(region.start..part.start).await?
                        - self.read_and_count_ones(part.end..region.end).await?
                }
                _ => self.read_and_count_ones(part).await?,
            };
        }
        Ok(sum)
    }

    async fn read_and_count_ones(&mut self, range: Range<usize>) -> Result<u64, CommandError> {
        let mut ones = 0;
        let add = |_, part: Bytes| {
            ones += count_ones(&part);
            true
        };
        self.walk(range, add).await?;
        Ok(ones)
    }

    /// Pads the string with zeros to at least this length. A long string becomes chunked.
    pub(crate) async fn extend_to(&mut self, length: usize) -> Result<(), CommandError> {
        self.is_changed |= length > self.len();
        let length = length.max(self.len());
        match &mut self.content {
            _ if length > CHUNKED_BYTES_MAX => return Err(TOO_LONG),
            Content::Chunked(_, totals) => {
                totals.length = length as u64;
                totals.ones.resize(length.div_ceil(REGION_BYTES), 0);
            }
            Content::Whole(bytes) if length > WHOLE_BYTES_MAX => {
                let mut chunks =
                    Chunks(Collection::from_trees(self.store, self.key, Kind::ChunkedString, vec![Vec::new()]));
                chunks.0.expires_at_ms = self.expires_at_ms;
                chunks.write(0, bytes).await?;
                let mut ones = Vec::from_iter(bytes.chunks(REGION_BYTES).map(count_ones));
                ones.resize(length.div_ceil(REGION_BYTES), 0);
                self.content = Content::Chunked(Box::new(chunks), Totals { length: length as u64, ones });
            }
            Content::Whole(bytes) => modify(bytes, |bytes| bytes.resize(length, 0)),
        }
        Ok(())
    }

    /// Overwrites bytes, and extends the string if necessary.
    pub(crate) async fn write(&mut self, offset: usize, new: &[u8]) -> Result<(), CommandError> {
        let range = offset..offset.saturating_add(new.len());
        let old = self.read(range.clone()).await?;
        if old == new {
            return Ok(());
        }
        self.extend_to(range.end).await?;
        self.is_changed = true;
        match &mut self.content {
            Content::Whole(bytes) => modify(bytes, |bytes| bytes[range].copy_from_slice(new)),
            Content::Chunked(chunks, totals) => {
                for part in split_by_region(range) {
                    // `old` is shorter than `new` if the write extends the string, so clamp the range.
                    let count = |bytes: &[u8]| {
                        count_ones(
                            &bytes[bytes.len().min(part.start - offset)..bytes.len().min(part.end - offset)],
                        )
                    };
                    let ones = totals.ones.get_mut(part.start / REGION_BYTES).ok_or(CORRUPT)?;
                    *ones = *ones + count(new) - count(&old);
                }
                chunks.write(offset, new).await?;
            }
        }
        Ok(())
    }

    /// Stores the string if it has changed, and preserves the expiry time. Must be called in a transaction.
    pub(crate) async fn save(self) -> Result<(), CommandError> {
        match self.content {
            _ if !self.is_changed => Ok(()),
            Content::Whole(bytes) => {
                Ok(self.store.overwrite(self.key.clone(), bytes, self.expires_at_ms).await.map(drop)?)
            }
            Content::Chunked(chunks, totals) => chunks.save(totals.encode_to_vec().into()).await,
        }
    }
}

/// Modifies bytes. They are copied only if they are shared.
fn modify(bytes: &mut Bytes, change: impl FnOnce(&mut BytesMut)) {
    let mut owned = BytesMut::from(std::mem::take(bytes));
    change(&mut owned);
    *bytes = owned.freeze();
}
