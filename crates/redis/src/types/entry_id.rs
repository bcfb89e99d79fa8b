//! Stream entry IDs.

use prost::Message;
use std::fmt;

/// The ID of a stream entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Message)]
pub struct EntryId {
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub ms: u64,
    /// The sequence number within that millisecond.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl EntryId {
    pub(crate) const MIN: Self = Self { ms: 0, sequence: 0 };
    pub(crate) const MAX: Self = Self { ms: u64::MAX, sequence: u64::MAX };

    pub(crate) fn next(self) -> Option<Self> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(Self { sequence, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, sequence: 0 }),
        }
    }

    pub(crate) fn previous(self) -> Option<Self> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(Self { sequence, ..self }),
            None => Some(Self { ms: self.ms.checked_sub(1)?, sequence: u64::MAX }),
        }
    }

    /// Encodes the ID as 16 bytes that sort in ID order.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    /// Decodes the output of `to_bytes`.
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let number = u128::from_be_bytes(bytes);
        Self { ms: (number >> 64) as u64, sequence: number as u64 }
    }
}
