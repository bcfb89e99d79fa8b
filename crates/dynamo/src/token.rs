//! Tokens: the position of a key on the ring, and the partition that contains it.
//!
//! The ring is the circle of 64-bit numbers. The top 14 bits of a key's token are its Redis Cluster hash slot, so any Redis
//! Cluster client can find the key's partition. The low 50 bits are a keyed hash, which spreads and orders the keys within a
//! slot. The circle is divided into Q equal partitions, where Q is a power of two (Dynamo, `DeCandia` et al., SOSP 2007, §6.2,
//! strategy 3). A token's partition is its top log2 Q bits. Because Q ≤ 16384, a hash slot never straddles two partitions.

use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use siphasher::sip::SipHasher13;
use std::fmt;
use std::hash::Hasher;
use std::str::FromStr;

/// Position on the ring; positions are ordered clockwise and wrap around after `u64::MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// The `SipHash` key of a cluster, written as 32 lower-case hexadecimal digits. It is generated once from a secure random source
/// and never changes. Because it is secret, an attacker cannot choose Redis keys whose tokens collide.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct HashKey(pub [u8; 16]);

/// The text is not a valid hash key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a hash key must be 32 hexadecimal digits")]
pub struct HashKeyError;

/// Number of hash slots of Redis Cluster.
pub const SLOTS: u16 = 16384;

/// Number of bits of a token below the hash slot.
const SLOT_SHIFT: u32 = 50;

// A slice-by-16 table makes the checksum cheap compared to the rest of a request.
const CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// Returns the hash slot of a key: CRC16/XMODEM mod 16384 of its hash tag, or of the whole key if it has none.
///
/// The tag is the text between the first `{` and the next `}`, if that is not empty (Redis Cluster specification, "Hash tags").
/// Keys with the same tag share a slot, and therefore a partition and its replicas.
#[must_use]
pub fn slot(key: &[u8]) -> u16 {
    CRC16.checksum(hash_tag(key).unwrap_or(key)) % SLOTS
}

impl Token {
    /// Returns the token of a key. The top 14 bits are its [`slot`]. The rest are the low 50 bits of SipHash-1-3 (Aumasson and
    /// Bernstein 2012) of the whole key, even if it has a hash tag.
    #[must_use]
    pub fn of(hash_key: &HashKey, key: &[u8]) -> Self {
        let mut hasher = SipHasher13::new_with_key(&hash_key.0);
        hasher.write(key);
        let low = hasher.finish() & ((1 << SLOT_SHIFT) - 1);
        Self((u64::from(slot(key)) << SLOT_SHIFT) | low)
    }

    /// Hash slot that the token lies in.
    #[must_use]
    pub fn slot(self) -> u16 {
        // Only 14 bits remain, so the cast is lossless.
        (self.0 >> SLOT_SHIFT) as u16
    }
}

/// Number of partitions Q of a ring: a power of two, 16 ≤ Q ≤ 16384.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionCount(u32);

/// An invalid number of partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} partitions: must be a power of two between 16 and 16384")]
pub struct PartitionCountError(pub u32);

impl Default for PartitionCount {
    /// The minimum.
    fn default() -> Self {
        Self(16)
    }
}

impl PartitionCount {
    /// Validates a number of partitions.
    ///
    /// # Errors
    /// Fails with [`PartitionCountError`] unless it is a power of two between 16 and 16384.
    pub fn new(count: u32) -> Result<Self, PartitionCountError> {
        let is_valid = count.is_power_of_two() && (16..=u32::from(SLOTS)).contains(&count);
        if is_valid { Ok(Self(count)) } else { Err(PartitionCountError(count)) }
    }

    /// Returns Q.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns log2 Q: the number of top bits of a token that identify its partition.
    #[must_use]
    pub fn bits(self) -> u32 {
        self.0.trailing_zeros()
    }
}

/// Partition that a token lies in: its top log2 Q bits.
#[must_use]
pub fn partition(token: Token, count: PartitionCount) -> u32 {
    // At most 14 bits remain, so the cast is lossless.
    (token.0 >> (u64::BITS - count.bits())) as u32
}

/// Returns the first token of a partition. `partition` must be below Q; higher bits are discarded.
#[must_use]
pub fn first_token(partition: u32, count: PartitionCount) -> Token {
    Token(u64::from(partition) << (u64::BITS - count.bits()))
}

/// Last token of a partition, inclusive.
#[must_use]
pub fn last_token(partition: u32, count: PartitionCount) -> Token {
    Token(first_token(partition, count).0 | (u64::MAX >> count.bits()))
}

/// Hash slots of a partition. No slot is part of two partitions, whatever Q is.
#[must_use]
pub fn slots(partition: u32, count: PartitionCount) -> std::ops::Range<usize> {
    let width = usize::from(SLOTS) >> count.bits();
    let first = partition as usize * width;
    first..first + width
}

/// Returns the first and last token of a hash slot, inclusive.
#[must_use]
pub fn slot_tokens(slot: u16) -> (u64, u64) {
    let first = u64::from(slot) << SLOT_SHIFT;
    (first, first | ((1 << SLOT_SHIFT) - 1))
}

/// Returns the text between the key's first `{` and the next `}`, if that is not empty: see [`slot`].
#[must_use]
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|&byte| byte == b'{')?;
    let rest = &key[open + 1..];
    let close = rest.iter().position(|&byte| byte == b'}')?;
    (close > 0).then(|| &rest[..close])
}

impl fmt::Display for HashKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for HashKey {
    /// Redacts the hash key, because anyone who can read it in a log could craft Redis keys whose tokens collide.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashKey(..)")
    }
}

impl FromStr for HashKey {
    type Err = HashKeyError;

    fn from_str(text: &str) -> Result<Self, HashKeyError> {
        // `from_str_radix` would accept a leading plus sign.
        if text.len() != 32 || text.starts_with('+') {
            return Err(HashKeyError);
        }
        u128::from_str_radix(text, 16).map(|key| Self(key.to_be_bytes())).map_err(|_| HashKeyError)
    }
}

impl Serialize for HashKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HashKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}
