//! Receipts, which make a transaction execute exactly once even if it is sent to several leaders.
//!
//! The node that forwards a transaction gives it an ID. The batch that executes the transaction also stores a *receipt*: the ID and
//! the reply. If the sender gets no reply, it sends the transaction to the next leader, which returns the stored reply or, if there is
//! no receipt, executes the transaction. The receipt also stops any other copy of the request, such as one that a paused leader reads
//! when it resumes. See Lee et al., "Implementing Linearizability at Large Scale and Low Latency" (SOSP 2015).
//!
//! Each [proposal](super::Proposal::receipts) contains all receipts of its slot, so they survive whatever the slot's register survives.
//! A receipt is removed in one of two ways:
//!
//! * The sender *acknowledges* the reply. It does so only if it has sent a single copy of the request.
//! * The receipt *expires*. A request has a deadline after which no leader executes it, and a receipt is retained for longer than that.
//!   Receipts record their age instead of a time, so the leaders' clocks may have any offset.
//!
//! A reply may be dropped at any time. Only the ID is needed for safety: without the reply, the outcome is reported as unknown.
//!
//! ```text
//! receipts = receipt*                                          in ascending order of their IDs
//! receipt  = sender:u64  sequence:varint  age_ms:varint  (0 | 1 length:varint reply)
//! ```

use crate::object::{CodecError, Reader, put_bytes, put_varint};
use bytes::{BufMut, Bytes, BytesMut};

/// Maximum size of a stored reply.
pub const STORED_REPLY_BYTES_MAX: usize = 64 << 10;
/// Maximum total size of the stored replies of a slot.
pub const STORED_REPLIES_BYTES_MAX: usize = 256 << 10;
/// Maximum number of receipts of a slot.
const RECEIPTS_MAX: usize = 16_384;
/// Usual size of an encoded receipt, without its reply.
const RECEIPT_BYTES: usize = 16;

/// Identifies a transaction in all copies of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// A random number that identifies the sending process.
    pub sender: u64,
    /// A number that the process uses only once.
    pub sequence: u64,
}

/// The proof that a transaction has executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    id: TransactionId,
    /// When the transaction executed, on this leader's clock. It is negative if that was before the clock's origin.
    executed_at_ms: i64,
    /// The transaction's reply, or `None` if that is too large or too old.
    pub reply: Option<Bytes>,
}

/// How long unacknowledged receipts are retained.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The age at which the reply is dropped.
    pub reply_ms: i64,
    /// The age at which the whole receipt is removed. It must exceed the lifetime of any request.
    pub receipt_ms: i64,
}

/// A leader's copy of the receipts of a slot. Each `now_ms` is a reading of that leader's monotonic clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipts {
    /// Sorted by ID.
    receipts: Vec<Receipt>,
    reply_bytes: usize,
    /// Acknowledged receipts that the last proposal still contains. A takeover finds them again, and must not restore them.
    acknowledged: Vec<TransactionId>,
    /// Acknowledged receipts that the last proposal omits. They are remembered until that proposal is decided,
    /// because a takeover may still find them in an earlier proposal.
    omitted: Vec<TransactionId>,
}

impl Receipts {
    /// Returns the receipt of a transaction, if it has executed.
    #[must_use]
    pub fn get(&self, id: TransactionId) -> Option<&Receipt> {
        self.position(id).ok().map(|at| &self.receipts[at])
    }

    /// Returns whether this many more receipts may be added.
    #[must_use]
    pub fn has_capacity_for(&self, count: usize) -> bool {
        self.receipts.len() + count <= RECEIPTS_MAX
    }

    /// Adds a receipt for the next proposal. The reply is stored only if it is within the size limits.
    pub fn add(&mut self, id: TransactionId, reply: &[u8], now_ms: i64) {
        let fits =
            reply.len() <= STORED_REPLY_BYTES_MAX && self.reply_bytes + reply.len() <= STORED_REPLIES_BYTES_MAX;
        self.insert(Receipt { id, executed_at_ms: now_ms, reply: fits.then(|| Bytes::copy_from_slice(reply)) });
    }

    /// Adds a receipt for a transaction whose proposal does not prove that it has succeeded.
    pub fn add_without_reply(&mut self, id: TransactionId, now_ms: i64) {
        self.insert(Receipt { id, executed_at_ms: now_ms, reply: None });
    }

    fn insert(&mut self, receipt: Receipt) {
        let Err(at) = self.position(receipt.id) else { return };
        self.reply_bytes += receipt.reply_bytes();
        self.receipts.insert(at, receipt);
    }

    /// Removes the receipt of a transaction whose sender has sent one copy of the request, and has received the reply.
    pub fn acknowledge(&mut self, id: TransactionId) {
        if let Ok(at) = self.position(id) {
            self.reply_bytes -= self.receipts.remove(at).reply_bytes();
            self.acknowledged.push(id);
        }
    }

    /// Removes the receipts and replies that are older than `retention` allows.
    pub fn expire(&mut self, now_ms: i64, retention: Retention) {
        self.receipts.retain(|receipt| receipt.age_ms(now_ms) < retention.receipt_ms);
        for receipt in self.receipts.iter_mut().filter(|receipt| receipt.age_ms(now_ms) >= retention.reply_ms) {
            receipt.reply = None;
        }
        self.reply_bytes = self.receipts.iter().map(Receipt::reply_bytes).sum();
    }

    /// Returns the encoded receipts for the next proposal.
    pub fn propose(&mut self, now_ms: i64) -> Bytes {
        self.omitted.append(&mut self.acknowledged);
        encode(&self.receipts, now_ms)
    }

    /// Records that the last proposal is decided.
    pub fn mark_decided(&mut self) {
        self.omitted = Vec::new();
        // Release the memory that a burst of transactions has allocated. A node has 16,384 slots, so it cannot
        // afford to keep that memory for each of them.
        self.receipts.shrink_to(2 * self.receipts.len());
        self.acknowledged.shrink_to(2 * self.acknowledged.len());
    }

    /// Replaces the receipts with those of the proposal that a takeover has found, except for the acknowledged ones.
    ///
    /// # Errors
    /// Fails, and changes nothing, if `encoded` is malformed.
    pub fn take_over(&mut self, encoded: Bytes, now_ms: i64) -> Result<(), CodecError> {
        let receipts = decode(encoded, now_ms)?;
        let reply_bytes = receipts.iter().map(Receipt::reply_bytes).sum();
        let earlier = std::mem::replace(self, Self { receipts, reply_bytes, ..Self::default() });
        earlier.acknowledged.into_iter().chain(earlier.omitted).for_each(|id| self.acknowledge(id));
        Ok(())
    }

    fn position(&self, id: TransactionId) -> Result<usize, usize> {
        self.receipts.binary_search_by_key(&id, |receipt| receipt.id)
    }
}

impl Receipt {
    fn age_ms(&self, now_ms: i64) -> i64 {
        now_ms.saturating_sub(self.executed_at_ms)
    }

    fn reply_bytes(&self) -> usize {
        self.reply.as_ref().map_or(0, Bytes::len)
    }
}

/// Returns encoded receipts without their replies.
pub(super) fn without_replies(encoded: Bytes) -> Result<Bytes, CodecError> {
    let any_time_ms = 0;
    let mut receipts = decode(encoded, any_time_ms)?;
    receipts.iter_mut().for_each(|receipt| receipt.reply = None);
    Ok(encode(&receipts, any_time_ms))
}

fn encode(receipts: &[Receipt], now_ms: i64) -> Bytes {
    let mut out =
        BytesMut::with_capacity(receipts.iter().map(|receipt| RECEIPT_BYTES + receipt.reply_bytes()).sum());
    for receipt in receipts {
        out.put_u64_le(receipt.id.sender);
        put_varint(&mut out, receipt.id.sequence);
        put_varint(&mut out, receipt.age_ms(now_ms).try_into().unwrap_or(0));
        out.put_u8(u8::from(receipt.reply.is_some()));
        if let Some(reply) = &receipt.reply {
            put_bytes(&mut out, reply);
        }
    }
    out.freeze()
}

fn decode(encoded: Bytes, now_ms: i64) -> Result<Vec<Receipt>, CodecError> {
    let mut reader = Reader::new(encoded);
    let mut receipts = Vec::<Receipt>::new();
    while !reader.is_at_end() {
        let id = TransactionId { sender: reader.fixed_u64()?, sequence: reader.varint()? };
        let age_ms = i64::try_from(reader.varint()?).map_err(|_| CodecError::NotCanonical)?;
        // Copy the reply, because a slice would retain the whole batch.
        let reply = if reader.flag()? { Some(Bytes::copy_from_slice(&reader.bytes()?)) } else { None };
        if receipts.last().is_some_and(|previous| previous.id >= id) {
            return Err(CodecError::NotCanonical);
        }
        receipts.push(Receipt { id, executed_at_ms: now_ms.saturating_sub(age_ms), reply });
    }
    Ok(receipts)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { reply_ms: 100, receipt_ms: 1000 };

    fn id(sequence: u64) -> TransactionId {
        TransactionId { sender: 7, sequence }
    }

    /// Returns whether there is a receipt, and its reply.
    fn reply_of(receipts: &Receipts, sequence: u64) -> Option<Option<&[u8]>> {
        receipts.get(id(sequence)).map(|receipt| receipt.reply.as_deref())
    }

    #[test]
    fn next_leader_continues_to_count_the_age_whatever_its_clock_shows() {
        for takeover_ms in [0, 1_000_000] {
            let (mut first, mut next) = (Receipts::default(), Receipts::default());
            first.add(id(1), b"reply", 5000);
            next.take_over(first.propose(5060), takeover_ms).unwrap();
            let mut reply_after = |elapsed_ms| {
                next.expire(takeover_ms + elapsed_ms, RETENTION);
                next.get(id(1)).map(|receipt| receipt.reply.is_some())
            };
            assert_eq!([39, 40, 939, 940].map(&mut reply_after), [Some(true), Some(false), Some(false), None]);
        }
    }

    #[test]
    fn takeover_does_not_restore_acknowledged_receipts() {
        let mut receipts = Receipts::default();
        (1..=3).for_each(|sequence| receipts.add(id(sequence), b"reply", 0));
        let decided = receipts.propose(0);
        receipts.acknowledge(id(1));
        receipts.mark_decided();
        // This proposal is never decided.
        receipts.add(id(4), b"reply", 0);
        receipts.propose(0);
        receipts.acknowledge(id(2));
        for _ in 0..2 {
            receipts.take_over(decided.clone(), 0).unwrap();
            assert_eq!(
                [1, 2, 3, 4].map(|sequence| receipts.get(id(sequence)).is_some()),
                [false, false, true, false]
            );
        }
        receipts.acknowledge(id(3));
        assert!(receipts.propose(0).is_empty());
        receipts.mark_decided();
        assert_eq!(receipts, Receipts::default());
    }

    #[test]
    fn receipt_is_stored_without_a_reply_that_exceeds_a_limit() {
        let (mut receipts, largest) = (Receipts::default(), vec![0; STORED_REPLY_BYTES_MAX]);
        receipts.add(id(0), &vec![0; STORED_REPLY_BYTES_MAX + 1], 0);
        (1..=5).for_each(|sequence| receipts.add(id(sequence), &largest, 0));
        assert_eq!(
            [0, 4, 5].map(|at| reply_of(&receipts, at)),
            [Some(None), Some(Some(&largest[..])), Some(None)]
        );
        receipts.acknowledge(id(1));
        receipts.add(id(6), &largest, 0);
        assert_eq!(reply_of(&receipts, 6), Some(Some(&largest[..])));
    }

    #[test]
    fn dropping_the_replies_keeps_ids_and_ages() {
        let (mut receipts, mut next) = (Receipts::default(), Receipts::default());
        receipts.add(id(1), b"reply", 0);
        next.take_over(without_replies(receipts.propose(999)).unwrap(), 0).unwrap();
        assert_eq!(reply_of(&next, 1), Some(None));
        next.expire(1, RETENTION);
        assert_eq!(reply_of(&next, 1), None);
    }

    #[test]
    fn truncated_or_unsorted_receipts_are_rejected() {
        let mut receipts = Receipts::default();
        receipts.add(id(1), b"reply", 0);
        let (encoded, before) = (receipts.propose(0), receipts.clone());
        let truncated = (1..encoded.len()).map(|length| encoded.slice(..length));
        for malformed in truncated.chain([encoded.repeat(2).into()]) {
            assert!(receipts.take_over(malformed, 0).is_err());
            assert_eq!(receipts, before);
        }
    }
}
