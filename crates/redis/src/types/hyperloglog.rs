//! The HyperLogLog data type: a string of registers that estimates the number of distinct elements.
//!
//! Based on Flajolet, Fusy, Gandouet and Meunier, "`HyperLogLog`" (2007), with the estimator of Ertl, "New cardinality estimation
//! algorithms for `HyperLogLog` sketches" (2017). The hash function and registers match Redis's, so the estimates do too.
//!
//! Annulus stores the registers in its own *native* format, which is either sparse or dense. It also reads Redis's format, in case
//! a client copies a value from Redis with `GET` and `SET`. The imported module `hyperloglog` implements Redis's format.

use super::encoding::hyperloglog::{self, REGISTERS};
use super::string;
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use bytes::{BufMut, Bytes, BytesMut};

/// The base-2 logarithm of the number of registers.
const REGISTER_BITS: u32 = REGISTERS.ilog2();
/// Number of hash bits that remain after the register index.
const HASH_BITS: usize = 64 - REGISTER_BITS as usize;
/// Maximum value of a register, reached when all hash bits except the register index are zero.
const REGISTER_MAX: u8 = HASH_BITS as u8 + 1;
/// The prefix of the sparse format. It is followed by the index and value of each non-zero register.
const SPARSE_MAGIC: &[u8] = b"HYLL\x01";
/// Size of an entry of the sparse format: a 16-bit index and an 8-bit value.
const ENTRY_BYTES: usize = 3;
/// The prefix of the dense format. It is followed by all registers, one byte each.
const DENSE_MAGIC: &[u8] = b"HYLL\x02";
/// No string in any of the formats is longer.
const ENCODED_BYTES_MAX: usize = 4 * REGISTERS;

const INVALID: CommandError = CommandError::Fixed("WRONGTYPE Key is not a valid HyperLogLog string value.");

/// The registers of a HyperLogLog.
pub(crate) struct Registers(Vec<u8>);

impl Registers {
    /// Decodes the native format or Redis's. `None` stands for a missing key, and yields all-zero registers.
    pub(crate) fn decode(value: Option<&Bytes>) -> Result<Self, CommandError> {
        let Some(value) = value else { return Ok(Self(vec![0; REGISTERS])) };
        let corrupt = CommandError::Fixed("INVALIDOBJ Corrupted HLL object detected");
        if hyperloglog::has_redis_header(value) {
            return hyperloglog::decode(value).map(Self).ok_or(corrupt);
        }
        Self::decode_native(value).ok_or(if value.starts_with(SPARSE_MAGIC) { corrupt } else { INVALID })
    }

    fn decode_native(value: &[u8]) -> Option<Self> {
        if let Some(dense) = value.strip_prefix(DENSE_MAGIC) {
            let registers = dense.iter().map(|&register| register.min(REGISTER_MAX));
            return (dense.len() == REGISTERS).then(|| Self(registers.collect()));
        }
        let entries =
            value.strip_prefix(SPARSE_MAGIC).filter(|entries| entries.len().is_multiple_of(ENTRY_BYTES))?;
        let mut registers = vec![0; REGISTERS];
        for &[index_high, index_low, value] in entries.as_chunks::<ENTRY_BYTES>().0 {
            let register = registers.get_mut(usize::from(u16::from_be_bytes([index_high, index_low])))?;
            *register = value.min(REGISTER_MAX);
        }
        Some(Self(registers))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let used = self.0.iter().filter(|&&register| register > 0).count();
        if used * ENTRY_BYTES >= REGISTERS {
            return [DENSE_MAGIC, &self.0].concat().into();
        }
        let mut value = BytesMut::with_capacity(SPARSE_MAGIC.len() + used * ENTRY_BYTES);
        value.put_slice(SPARSE_MAGIC);
        for (index, &register) in (0..).zip(&self.0).filter(|(_, register)| **register > 0) {
            value.put_u16(index);
            value.put_u8(register);
        }
        value.freeze()
    }

    /// Adds an element. Returns whether a register changed.
    pub(crate) fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element, SEED);
        #[allow(clippy::cast_possible_truncation, reason = "the mask leaves 14 bits")]
        let register = &mut self.0[(hash as usize) & (REGISTERS - 1)];
        // A sentinel bit above the hash bits terminates the run of zeros.
        let run = ((hash >> REGISTER_BITS) | (1 << HASH_BITS)).trailing_zeros() + 1;
        let run = u8::try_from(run).unwrap_or(u8::MAX);
        let is_changed = run > *register;
        *register = run.max(*register);
        is_changed
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(mine, theirs)| *mine = (*mine).max(*theirs));
    }

    /// Estimates the number of distinct elements, with Ertl's improved raw estimator.
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "it is an estimate")]
    pub(crate) fn count(&self) -> i64 {
        let mut histogram = [0u32; HASH_BITS + 2];
        for &register in &self.0 {
            histogram[usize::from(register).min(HASH_BITS + 1)] += 1;
        }
        let registers = REGISTERS as f64;
        let mut sum = registers * tau((registers - f64::from(histogram[HASH_BITS + 1])) / registers);
        for &count in histogram[1..=HASH_BITS].iter().rev() {
            sum = (sum + f64::from(count)) * 0.5;
        }
        sum += registers * sigma(f64::from(histogram[0]) / registers);
        // The constant is 1 / (2 ln 2).
        (0.721_347_520_444_481_7 * registers * registers / sum).round() as i64
    }
}

/// Ertl's function τ, which corrects for registers that have reached the maximum.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if before == z {
            return z / 3.0;
        }
    }
}

/// Ertl's function σ, which corrects for registers that are zero.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if before == z {
            return z;
        }
    }
}

/// The seed with which Redis hashes elements.
const SEED: u64 = 0xadc8_3b19;

/// `MurmurHash64A`.
pub(super) fn murmur(bytes: &[u8], seed: u64) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(M);
    let (words, rest) = bytes.as_chunks();
    for &word in words {
        let word = u64::from_le_bytes(word).wrapping_mul(M);
        hash = (hash ^ (word ^ (word >> 47)).wrapping_mul(M)).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u64::from_le_bytes(last)).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 47)).wrapping_mul(M);
    hash ^ (hash >> 47)
}

/// Converts a string in Redis's `HyperLogLog` format to the native format. Returns other strings unchanged.
pub(crate) fn from_redis_format(string: Bytes) -> Bytes {
    let registers = if hyperloglog::has_redis_header(&string) { hyperloglog::decode(&string) } else { None };
    registers.map_or(string, |registers| Registers(registers).encode())
}

/// Converts a string in the native `HyperLogLog` format to Redis's format. Returns other strings unchanged.
pub(crate) fn to_redis_format(string: &Bytes) -> Bytes {
    let registers = if hyperloglog::has_redis_header(string) { None } else { Registers::decode_native(string) };
    registers.map_or_else(|| string.clone(), |registers| hyperloglog::encode(&registers.0))
}

/// Returns whether a key exists, and its registers.
pub(crate) async fn read(store: &Store<'_>, key: &Bytes) -> Result<(bool, Registers), CommandError> {
    let value = string::load_at_most(store, key, &store.read(key).await?, ENCODED_BYTES_MAX, INVALID).await?;
    Ok((value.is_some(), Registers::decode(value.as_ref())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_is_within_three_percent_and_encodings_round_trip() {
        let mut registers = Registers::decode(None).unwrap();
        assert_eq!(registers.count(), 0);
        let mut added = 0u32;
        for target in [10, 1000, 50_000] {
            while added < target {
                registers.add(&added.to_be_bytes());
                added += 1;
            }
            let error = (registers.count() as f64 / f64::from(target) - 1.0).abs();
            assert!(error < 0.03, "estimated {}, expected about {target}", registers.count());
            let native = registers.encode();
            assert!(Registers::decode(Some(&native)).unwrap().0 == registers.0);
            let redis_format = to_redis_format(&native);
            assert!(redis_format != native && to_redis_format(&redis_format) == redis_format);
            assert!(Registers::decode(Some(&redis_format)).unwrap().0 == registers.0);
            assert_eq!(from_redis_format(redis_format), native);
        }
        assert!(Registers::decode(Some(&Bytes::from_static(b"no"))).is_err());
        assert!(Registers::decode(Some(&Bytes::from_static(b"HYLL\x01\xff\xff\x01"))).is_err());
    }
}
