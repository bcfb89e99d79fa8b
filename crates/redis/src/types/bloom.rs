//! The storage of a Bloom filter: its bits in [`Chunks`], with its [`Header`] as their metadata. An empty filter has no chunks,
//! whatever its size.

use super::chunks::Chunks;
use super::collection::{CORRUPT, Collection};
use super::encoding::bloom::Header;
use super::hyperloglog::murmur;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Kind;
use std::ops::Range;

/// The seed of an item's first hash. The first hash is in turn the seed of the second hash.
const SEED: u64 = 0xc6a4_a793_5bd1_e995;
/// A lookup first tests this many bits in each sub-filter. That rules out most sub-filters without reading their other pages.
const FIRST_PROBES: usize = 2;
/// The approximate maximum number of bits whose pages are fetched together.
const BATCH_PROBES: usize = 2048;
/// Maximum number of bits that a command tests or sets, because it occupies a runtime thread.
const PROBES_MAX: usize = 1 << 22;
/// Testing or setting a bit counts as this many [steps](crate::store::CommandStore::spend_steps) of a transaction.
const PROBE_STEPS: usize = 16;

const FULL: CommandError = CommandError::Fixed("ERR non scaling filter is full");
pub(crate) const TOO_LARGE: CommandError = CommandError::Fixed(
    "ERR filter too large (limits: 512 MiB, 128 sub-filters, 256 hash functions); use several filters, or a higher \
     error rate",
);

/// A Bloom filter opened by a command.
pub(crate) struct Filter<'a> {
    store: &'a Store<'a>,
    chunks: Chunks<'a>,
    pub(crate) header: Header,
    is_changed: bool,
    /// The number of bits that the command has tested or set.
    probes: usize,
}

fn hashes_of(item: &Bytes) -> [u64; 2] {
    let first = murmur(item, SEED);
    [first, murmur(item, first)]
}

impl<'a> Filter<'a> {
    /// Creates a filter whose bits are all zero. Saving it replaces the key's current value.
    pub(crate) fn new(store: &'a Store<'a>, key: &'a Bytes, header: Header) -> Self {
        let chunks = Chunks(Collection::from_trees(store, key, Kind::Bloom, vec![Vec::new()]));
        Self { store, chunks, header, is_changed: true, probes: 0 }
    }

    /// Opens the filter at a key. Returns `None` if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Option<Self>, CommandError> {
        let found = store.read(key).await?;
        found.visible().map(|_| Self::from_read(store, key, &found)).transpose()
    }

    /// Opens the filter at a key that has already been read, and exists.
    pub(super) fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        let collection = Collection::from_read(store, key, Kind::Bloom, found)?;
        let header = Header::decode(&collection.metadata()).ok_or(CORRUPT)?;
        Ok(Self { store, chunks: Chunks(collection), header, is_changed: false, probes: 0 })
    }

    /// Returns whether each item may have been added.
    pub(crate) async fn contains(&mut self, items: &[Bytes]) -> Result<Vec<bool>, CommandError> {
        let mut found = Vec::with_capacity(items.len());
        for batch in items.chunks(self.batch_items()) {
            found.extend(self.look_up(&Vec::from_iter(batch.iter().map(hashes_of)), 0).await?);
            self.chunks.0.evict_clean_pages();
        }
        Ok(found)
    }

    /// Adds items. Returns for each whether it is new, or an error if the filter is full.
    pub(crate) async fn add(&mut self, items: &[Bytes]) -> Result<Vec<Result<bool, CommandError>>, CommandError> {
        let mut results = Vec::with_capacity(items.len());
        for batch in items.chunks(self.batch_items()) {
            let batch = Vec::from_iter(batch.iter().map(hashes_of));
            let last = self.header.sub_filters.len() - 1;
            self.prefetch(&Vec::from_iter(batch.iter().map(|&hashes| (last, hashes))), &(0..usize::MAX)).await?;
            let found = self.look_up(&batch, 0).await?;
            let items_before = self.header.items;
            for (hashes, was_found) in batch.into_iter().zip(found) {
                // An earlier item of the batch may have set the same bits.
                let exists =
                    was_found || (self.header.items > items_before && self.look_up(&[hashes], last).await?[0]);
                results.push(if exists { Ok(false) } else { self.count_item().map(|()| true) });
                if results.last() == Some(&Ok(true)) {
                    self.set_bits(hashes).await?;
                }
            }
            self.chunks.0.evict_clean_pages();
        }
        Ok(results)
    }

    /// Returns a range of the bit array. Fails if it exceeds the maximum reply size.
    pub(crate) async fn read(&mut self, range: Range<usize>) -> Result<Bytes, CommandError> {
        self.chunks.read(self.store, range).await
    }

    /// Overwrites a part of the bit array.
    pub(crate) async fn write(&mut self, offset: usize, bytes: &[u8]) -> Result<(), CommandError> {
        self.is_changed = true;
        self.chunks.write(offset, bytes).await
    }

    /// Stores the filter if it has changed, and preserves the expiry time. Must be called in a transaction.
    pub(crate) async fn save(self) -> Result<(), CommandError> {
        if self.is_changed { self.chunks.save(self.header.encode()).await } else { Ok(()) }
    }

    fn batch_items(&self) -> usize {
        BATCH_PROBES.div_ceil(self.header.sub_filters.iter().map(|sub_filter| sub_filter.hashes as usize).sum())
    }

    /// Returns for each item whether any sub-filter with an index of at least `first` contains it.
    async fn look_up(&mut self, items: &[[u64; 2]], first: usize) -> Result<Vec<bool>, CommandError> {
        let mut candidates = Vec::new();
        for sub_filter in first..self.header.sub_filters.len() {
            candidates.extend(items.iter().map(|&hashes| (sub_filter, hashes)));
        }
        for probes in [0..FIRST_PROBES, FIRST_PROBES..usize::MAX] {
            self.prefetch(&candidates, &probes).await?;
            'candidates: for (sub_filter, hashes) in std::mem::take(&mut candidates) {
                for (offset, mask) in self.header.probes(sub_filter, hashes).take(probes.end).skip(probes.start) {
                    if self.chunks.byte(offset).await? & mask == 0 {
                        continue 'candidates;
                    }
                }
                candidates.push((sub_filter, hashes));
            }
        }
        Ok(items.iter().map(|item| candidates.iter().any(|(_, hashes)| hashes == item)).collect())
    }

    /// Fetches the pages that hold the bits to test or set. `items` pairs the index of a sub-filter with an item's
    /// hashes, and `probes` selects a range of each item's bits. Fails if the command exceeds `PROBES_MAX`.
    async fn prefetch(&mut self, items: &[(usize, [u64; 2])], probes: &Range<usize>) -> Result<(), CommandError> {
        let mut offsets = Vec::new();
        for &(sub_filter, hashes) in items {
            let probes = self.header.probes(sub_filter, hashes).take(probes.end).skip(probes.start);
            offsets.extend(probes.map(|(offset, _)| offset));
        }
        self.store.spend_steps(offsets.len() * PROBE_STEPS)?;
        self.probes += offsets.len();
        if self.probes > PROBES_MAX {
            return Err(CommandError::Other(format!(
                "ERR too many items for this filter (limit {PROBES_MAX} bits to test or set); split the command"
            )));
        }
        self.chunks.prefetch(&offsets).await
    }

    /// Counts a new item in the last sub-filter, after appending one if necessary.
    fn count_item(&mut self) -> Result<(), CommandError> {
        if self.header.sub_filters.last().is_some_and(|last| last.items >= last.capacity) {
            self.header =
                if self.header.is_scaling() { self.header.scaled().ok_or(TOO_LARGE)? } else { return Err(FULL) };
        }
        self.header.sub_filters.last_mut().ok_or(CORRUPT)?.items += 1;
        self.header.items = self.header.items.saturating_add(1);
        Ok(())
    }

    async fn set_bits(&mut self, hashes: [u64; 2]) -> Result<(), CommandError> {
        for (offset, mask) in self.header.probes(self.header.sub_filters.len() - 1, hashes) {
            let byte = self.chunks.byte(offset).await?;
            if byte & mask == 0 {
                self.write(offset, &[byte | mask]).await?;
            }
        }
        Ok(())
    }
}
