//! The parameters and bit layout of a scalable Bloom filter (Almeida et al., "Scalable Bloom Filters", 2007). Both are those of
//! Redis, because a filter cannot be rehashed when it is migrated.
//!
//! A filter is a chain of *sub-filters*. Items are added to the last, and when that is full, a larger one with half its error rate is
//! appended. The bits of all sub-filters form one array, with the least significant bit of each byte first.

use bytes::{Buf, BufMut, Bytes};
use std::f64::consts::LN_2;

/// Maximum number of sub-filters, each of which a lookup has to read.
pub(crate) const SUB_FILTERS_MAX: usize = 128;
/// Maximum number of bits of an item in a sub-filter. It allows an error rate of 10⁻⁷⁷.
const HASHES_MAX: u32 = 256;
/// Maximum total size of the sub-filters.
const FILTER_BYTES_MAX: u64 = super::CHUNKED_BYTES_MAX as u64;
/// (ln 2)², rounded as in Redis.
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;

// The bits of `Header::options`.
const UNROUNDED_SIZES: u32 = 1;
const HASHES_OF_64_BITS: u32 = 4;
const NON_SCALING: u32 = 8;

/// Everything about a Bloom filter except its bits.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    /// The number of items that were added.
    pub(crate) items: u64,
    pub(crate) options: u32,
    /// The ratio of the capacities of consecutive sub-filters.
    pub(crate) expansion: u32,
    pub(crate) sub_filters: Vec<SubFilter>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SubFilter {
    pub(crate) bytes: u64,
    pub(crate) bits: u64,
    pub(crate) items: u64,
    pub(crate) error_rate: f64,
    pub(crate) bits_per_item: f64,
    pub(crate) hashes: u32,
    pub(crate) capacity: u64,
    /// The base-2 logarithm of `bits`, if an old version of Redis has rounded `bits` to a power of two. Otherwise
    /// 0.
    pub(crate) bits_log2: u8,
}

impl SubFilter {
    fn new(capacity: u64, error_rate: f64) -> Self {
        let bits_per_item = -error_rate.ln() / LN_2_SQUARED;
        let bytes = ((capacity as f64 * bits_per_item) as u64).max(1).div_ceil(64) * 8;
        let bits = bytes.saturating_mul(8);
        let hashes = (LN_2 * bits_per_item).ceil() as u32;
        Self { bytes, bits, items: 0, error_rate, bits_per_item, hashes, capacity, bits_log2: 0 }
    }

    fn is_valid(&self) -> bool {
        self.bytes <= FILTER_BYTES_MAX
            && (1..=self.bytes * 8).contains(&self.bits)
            && (self.bits_log2 == 0 || 1u64.checked_shl(self.bits_log2.into()) == Some(self.bits))
            && (1..=HASHES_MAX).contains(&self.hashes)
            && self.capacity > 0
            && (f64::MIN_POSITIVE..1.0).contains(&self.error_rate)
            && self.bits_per_item.is_finite()
    }
}

impl Header {
    /// Describes an empty filter, which does not scale if `expansion` is 0. Returns `None` if it exceeds a limit.
    pub(crate) fn new(capacity: u64, error_rate: f64, expansion: u32) -> Option<Self> {
        // The error rates of all sub-filters add up to at most twice that of the first.
        let (flag, error_rate) = if expansion == 0 { (NON_SCALING, error_rate) } else { (0, error_rate / 2.0) };
        let options = UNROUNDED_SIZES | HASHES_OF_64_BITS | flag;
        let sub_filters = vec![SubFilter::new(capacity, error_rate)];
        Self { items: 0, options, expansion: expansion.max(1), sub_filters }.validated()
    }

    /// Returns `None` if the header is inconsistent, exceeds a limit, or needs the 32-bit hashes of early versions of Redis.
    pub(crate) fn validated(self) -> Option<Self> {
        let is_valid = self.options & !(UNROUNDED_SIZES | NON_SCALING) == HASHES_OF_64_BITS
            && (1..=SUB_FILTERS_MAX).contains(&self.sub_filters.len())
            && self.sub_filters.iter().all(SubFilter::is_valid)
            && self.bytes() as u64 <= FILTER_BYTES_MAX;
        is_valid.then_some(self)
    }

    pub(crate) fn is_scaling(&self) -> bool {
        self.options & NON_SCALING == 0
    }

    /// Returns the header with one more sub-filter, or `None` if that exceeds a limit.
    pub(crate) fn scaled(&self) -> Option<Self> {
        let last = self.sub_filters.last()?;
        let mut scaled = self.clone();
        scaled
            .sub_filters
            .push(SubFilter::new(last.capacity.checked_mul(self.expansion.into())?, last.error_rate / 2.0));
        scaled.validated()
    }

    /// Returns the size of the bit array.
    pub(crate) fn bytes(&self) -> usize {
        self.offset_of(self.sub_filters.len())
    }

    /// Returns the offset of a sub-filter's first byte.
    pub(crate) fn offset_of(&self, sub_filter: usize) -> usize {
        self.sub_filters[..sub_filter].iter().map(|sub_filter| sub_filter.bytes as usize).sum()
    }

    /// Returns the bits of an item in a sub-filter, each as the offset of a byte and a mask. The item is given by its two hashes.
    pub(crate) fn probes(
        &self,
        sub_filter: usize,
        [first, step]: [u64; 2],
    ) -> impl Iterator<Item = (usize, u8)> + use<> {
        let start = self.offset_of(sub_filter);
        let SubFilter { bits, hashes, .. } = self.sub_filters[sub_filter];
        (0..u64::from(hashes)).map(move |index| {
            let bit = first.wrapping_add(index.wrapping_mul(step)) % bits;
            (start + (bit / 8) as usize, 1 << (bit % 8))
        })
    }

    /// Encodes the header as the first reply of `BF.SCANDUMP`, which is also the stored format.
    pub(crate) fn encode(&self) -> Bytes {
        let mut output = self.items.to_le_bytes().to_vec();
        output.extend(
            [self.sub_filters.len() as u32, self.options, self.expansion].map(u32::to_le_bytes).as_flattened(),
        );
        for &SubFilter { bytes, bits, items, error_rate, bits_per_item, hashes, capacity, bits_log2 } in
            &self.sub_filters
        {
            output.extend([bytes, bits, items].map(u64::to_le_bytes).as_flattened());
            output.extend([error_rate, bits_per_item].map(f64::to_le_bytes).as_flattened());
            output.put_u32_le(hashes);
            output.put_u64_le(capacity);
            output.put_u8(bits_log2);
        }
        output.into()
    }

    /// Decodes and validates a header.
    pub(crate) fn decode(mut input: &[u8]) -> Option<Self> {
        let items = input.try_get_u64_le().ok()?;
        let count = input.try_get_u32_le().ok()?;
        let options = input.try_get_u32_le().ok()?;
        let expansion = input.try_get_u32_le().ok()?;
        let sub_filter = |_| {
            Some(SubFilter {
                bytes: input.try_get_u64_le().ok()?,
                bits: input.try_get_u64_le().ok()?,
                items: input.try_get_u64_le().ok()?,
                error_rate: input.try_get_f64_le().ok()?,
                bits_per_item: input.try_get_f64_le().ok()?,
                hashes: input.try_get_u32_le().ok()?,
                capacity: input.try_get_u64_le().ok()?,
                bits_log2: input.try_get_u8().ok()?,
            })
        };
        let sub_filters = (0..count).map(sub_filter).collect::<Option<_>>()?;
        Self { items, options, expansion, sub_filters }.validated().filter(|_| input.is_empty())
    }
}
