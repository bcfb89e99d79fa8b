//! The binary format of `CASPaxos` state and messages. It is versioned, and decoding rejects any non-canonical input.
//!
//! A `Record` is a replica's acceptor state on disk. A `Message` is a request from a leader, and an `Answer` is a replica's response.
//! A proposal carries a *batch* of writes. A proposal with a condition is an *intent*: it takes effect only if its cross-slot
//! transaction commits in the `home` slot. `placement_epoch` is the version of the slot's preference lists.
//!
//! A leader numbers its proposals within a ballot. A batch keeps the ballot and number of its first proposal as its `id`, even if
//! another leader proposes it again. `previous_writes` lets a replica catch up if it has missed the previous batch. To skip the read
//! phase, a leader may send the hash of its copy of each object, and replicas check that their copies match.
//!
//! ```text
//! record    = version:u8 (1)  promised:ballot  decided:u8  accepted:optional proposal
//! message   = version:u8 (1)  kind:u8  fields                 see `encode`
//! answer    = version:u8 (1)  kind:u8  fields
//! ballot    = counter:varint (≤ 2^62)  actor
//! actor     = incarnation:u64  birth:varint                   a node ID, and a number that the node never reuses
//! batch_id  = ballot  number:varint
//! proposal  = ballot  number:varint  placement_epoch:varint  id:batch_id  items  [RECEIPTS_TAG receipts]
//!             [CONDITION_TAG condition]  previous_batch:optional batch_id  previous_writes:items
//! receipts  = bytes                                           not empty
//! condition = home:varint (< 16384)  ballot  counter:varint   the transaction has committed once the home slot's
//!                                                             commit record has this version-vector counter for the ballot's actor
//! items     = count:varint  (key:bytes  object:bytes)*
//! bytes     = length:varint  bytes
//! optional  = 0 | 1 value
//! ```

use super::{Answer, BallotNumber, BatchId, CommitCondition, Item, Items, Message, Proposal, Record, patch};
use crate::object::{CodecError, Context, Reader, VERSION, put_actor, put_bytes, put_varint};
use crate::token::SLOTS;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The byte before an intent's condition. It differs from the 0 or 1 that starts `previous_batch`.
const CONDITION_TAG: u8 = 2;
/// The byte before the receipts, if there are any.
const RECEIPTS_TAG: u8 = 3;
/// Minimum encoded size of an optional value: its flag.
const OPTIONAL_BYTES_MIN: usize = 1;
/// Minimum encoded size of a key with the hash of its object: the length of the key, and eight bytes of hash.
const COPY_HASH_BYTES_MIN: usize = 9;
/// Minimum encoded size of an item: the lengths of its key and its object.
const ITEM_BYTES_MIN: usize = 2;

/// The usual size of the fields of a record or a message, apart from a proposal.
const FIXED_BYTES: usize = 64;

type Input = Reader<Bytes>;

impl Record {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_after(&[])
    }

    /// Returns `prefix`, followed by the encoded record.
    #[must_use]
    pub fn encode_after(&self, prefix: &[u8]) -> Bytes {
        let mut out =
            BytesMut::with_capacity(prefix.len() + FIXED_BYTES + self.accepted.as_ref().map_or(0, size_hint));
        out.put_slice(prefix);
        out.put_u8(VERSION);
        put_ballot(&mut out, self.promised);
        out.put_u8(u8::from(self.decided));
        put_optional(&mut out, self.accepted.as_ref(), put_proposal);
        out.freeze()
    }

    /// Decodes only the start of a record: the promised ballot, and whether the accepted batch is marked as decided.
    ///
    /// # Errors
    /// Fails with [`CodecError`] if those fields are malformed.
    pub fn decode_header(encoded: &[u8]) -> Result<(BallotNumber, bool), CodecError> {
        let mut reader = Reader::new(encoded);
        reader.version()?;
        Ok((read_ballot(&mut reader)?, reader.flag()?))
    }

    /// Decodes the output of [`encode`](Record::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        decode_all(encoded, |reader| {
            let promised = read_ballot(reader)?;
            let decided = reader.flag()?;
            Ok(Self { promised, decided, accepted: read_optional(reader, read_proposal)? })
        })
    }
}

impl Message {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = new_buffer(match self {
            Self::Accept(proposal) => size_hint(proposal),
            Self::AcceptIfCopiesMatch(proposal, keys) => {
                size_hint(proposal) + keys.iter().map(|(key, _)| key.len() + COPY_HASH_BYTES_MIN).sum::<usize>()
            }
            _ => 0,
        });
        match self {
            Self::Prepare(ballot) => {
                out.put_u8(0);
                put_ballot(&mut out, *ballot);
            }
            Self::Read { ballot, decided, keys } => {
                out.put_u8(1);
                put_ballot(&mut out, *ballot);
                put_optional(&mut out, decided.as_ref(), put_batch_id);
                put_copy_hashes(&mut out, keys);
            }
            Self::Accept(proposal) => {
                out.put_u8(2);
                put_proposal(&mut out, proposal);
            }
            Self::Decided(id) => {
                out.put_u8(3);
                put_batch_id(&mut out, id);
            }
            Self::AcceptIfCopiesMatch(proposal, keys) => {
                out.put_u8(conditional_accept_kind(proposal));
                put_proposal(&mut out, proposal);
                put_copy_hashes(&mut out, keys);
            }
        }
        out.freeze()
    }

    /// Decodes the output of [`encode`](Message::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        decode_all(encoded, |reader| match reader.byte()? {
            0 => Ok(Self::Prepare(read_ballot(reader)?)),
            1 => Ok(Self::Read {
                ballot: read_ballot(reader)?,
                decided: read_optional(reader, read_batch_id)?,
                keys: read_copy_hashes(reader)?,
            }),
            2 => Ok(Self::Accept(read_proposal(reader)?)),
            3 => Ok(Self::Decided(read_batch_id(reader)?)),
            kind @ (4 | 5) => match (read_proposal(reader)?, read_copy_hashes(reader)?) {
                (proposal, _) if conditional_accept_kind(&proposal) != kind => Err(CodecError::NotCanonical),
                (proposal, keys) => Ok(Self::AcceptIfCopiesMatch(proposal, keys)),
            },
            _ => Err(CodecError::NotCanonical),
        })
    }
}

impl Answer {
    /// Encodes the answer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let objects_size =
            |objects: &[Option<Bytes>]| objects.iter().flatten().map(|object| object.len() + 8).sum();
        let mut out = new_buffer(match self {
            Self::Promised(Some(last_accepted)) => size_hint(last_accepted),
            Self::Objects(objects) => objects_size(objects),
            _ => 0,
        });
        match self {
            Self::Promised(last_accepted) => {
                out.put_u8(0);
                put_optional(&mut out, last_accepted.as_deref(), put_proposal);
            }
            Self::Objects(objects) => {
                out.put_u8(1);
                put_varint(&mut out, objects.len() as u64);
                for object in objects {
                    put_optional(&mut out, object.as_ref(), |out, object| put_bytes(out, object));
                }
            }
            Self::Accepted => out.put_u8(2),
            Self::Refused(promised) => {
                out.put_u8(3);
                put_ballot(&mut out, *promised);
            }
            Self::CopiesDiffer => out.put_u8(4),
        }
        out.freeze()
    }

    /// Decodes the output of [`encode`](Answer::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        decode_all(encoded, |reader| match reader.byte()? {
            0 => Ok(Self::Promised(read_optional(reader, read_proposal)?.map(Box::new))),
            1 => Ok(Self::Objects(
                reader.read_vec(OPTIONAL_BYTES_MIN, |reader| read_optional(reader, Input::bytes))?,
            )),
            2 => Ok(Self::Accepted),
            3 => Ok(Self::Refused(read_ballot(reader)?)),
            4 => Ok(Self::CopiesDiffer),
            _ => Err(CodecError::NotCanonical),
        })
    }
}

impl CommitCondition {
    /// Encodes the condition.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = new_buffer(0);
        put_condition(&mut out, self);
        out.freeze()
    }

    /// Decodes the output of [`encode`](CommitCondition::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        decode_all(encoded, read_condition)
    }
}

/// A message with patches has its own kind.
fn conditional_accept_kind(proposal: &Proposal) -> u8 {
    if proposal.items.iter().chain(&proposal.previous_writes).any(|item| patch::is_patch(&item.object)) {
        5
    } else {
        4
    }
}

fn new_buffer(size_hint: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(size_hint + FIXED_BYTES);
    out.put_u8(VERSION);
    out
}

/// Estimates the encoded size of a proposal.
fn size_hint(proposal: &Proposal) -> usize {
    let items = proposal.items.iter().chain(&proposal.previous_writes);
    items.map(|item| item.key.len() + item.object.len() + 8).sum::<usize>() + proposal.receipts.len() + 64
}

/// Checks the version, calls `read`, and rejects any trailing bytes.
fn decode_all<T>(encoded: Bytes, read: impl FnOnce(&mut Input) -> Result<T, CodecError>) -> Result<T, CodecError> {
    let mut reader = Reader::new(encoded);
    reader.version()?;
    let value = read(&mut reader)?;
    reader.end()?;
    Ok(value)
}

fn put_ballot(out: &mut BytesMut, ballot: BallotNumber) {
    put_varint(out, ballot.counter);
    put_actor(out, ballot.actor);
}

fn read_ballot(reader: &mut Reader<impl Buf>) -> Result<BallotNumber, CodecError> {
    let counter = reader.varint()?;
    // Valid counters never get this high. Reject such a counter, because it could overflow when later leaders increment it.
    if counter > Context::COUNTER_MAX {
        return Err(CodecError::NotCanonical);
    }
    // `None`: this actor is not part of a sorted list, so there is no predecessor to compare it with.
    Ok(BallotNumber { counter, actor: reader.actor(None)? })
}

fn put_batch_id(out: &mut BytesMut, id: &BatchId) {
    put_ballot(out, id.ballot);
    put_varint(out, id.number);
}

fn read_batch_id(reader: &mut Input) -> Result<BatchId, CodecError> {
    Ok(BatchId { ballot: read_ballot(reader)?, number: reader.varint()? })
}

fn put_proposal(out: &mut BytesMut, proposal: &Proposal) {
    put_ballot(out, proposal.ballot);
    put_varint(out, proposal.number);
    put_varint(out, proposal.placement_epoch);
    put_batch_id(out, &proposal.id);
    put_items(out, &proposal.items);
    if !proposal.receipts.is_empty() {
        out.put_u8(RECEIPTS_TAG);
        put_bytes(out, &proposal.receipts);
    }
    if let Some(condition) = &proposal.condition {
        out.put_u8(CONDITION_TAG);
        put_condition(out, condition);
    }
    put_optional(out, proposal.previous_batch.as_ref(), put_batch_id);
    put_items(out, &proposal.previous_writes);
}

fn read_proposal(reader: &mut Input) -> Result<Proposal, CodecError> {
    let ballot = read_ballot(reader)?;
    let number = reader.varint()?;
    let placement_epoch = reader.varint()?;
    let id = read_batch_id(reader)?;
    let items = read_items(reader)?;
    let (receipts, tag) = match reader.byte()? {
        RECEIPTS_TAG => {
            let receipts = Some(reader.bytes()?).filter(|receipts| !receipts.is_empty());
            (receipts.ok_or(CodecError::NotCanonical)?, reader.byte()?)
        }
        tag => (Bytes::new(), tag),
    };
    let (condition, previous_batch) = match tag {
        0 => (None, None),
        1 => (None, Some(read_batch_id(reader)?)),
        CONDITION_TAG => (Some(read_condition(reader)?), read_optional(reader, read_batch_id)?),
        _ => return Err(CodecError::NotCanonical),
    };
    Ok(Proposal {
        ballot,
        number,
        placement_epoch,
        id,
        items,
        previous_batch,
        previous_writes: read_items(reader)?,
        condition,
        receipts,
    })
}

fn put_condition(out: &mut BytesMut, condition: &CommitCondition) {
    put_varint(out, condition.home.into());
    put_ballot(out, condition.ballot);
    put_varint(out, condition.counter);
}

fn read_condition(reader: &mut Input) -> Result<CommitCondition, CodecError> {
    let home =
        u16::try_from(reader.varint()?).ok().filter(|&home| home < SLOTS).ok_or(CodecError::NotCanonical)?;
    Ok(CommitCondition { home, ballot: read_ballot(reader)?, counter: reader.varint()? })
}

fn put_copy_hashes(out: &mut BytesMut, keys: &[(Bytes, u64)]) {
    put_varint(out, keys.len() as u64);
    for (key, hash) in keys {
        put_bytes(out, key);
        out.put_u64_le(*hash);
    }
}

fn read_copy_hashes(reader: &mut Input) -> Result<Vec<(Bytes, u64)>, CodecError> {
    reader.read_vec(COPY_HASH_BYTES_MIN, |reader| Ok((reader.bytes()?, reader.fixed_u64()?)))
}

fn put_items(out: &mut BytesMut, items: &[Item]) {
    put_varint(out, items.len() as u64);
    for Item { key, object } in items {
        put_bytes(out, key);
        put_bytes(out, object);
    }
}

fn read_items(reader: &mut Input) -> Result<Items, CodecError> {
    let count = reader.count(ITEM_BYTES_MIN)?;
    let mut items = Items::with_capacity(count);
    for _ in 0..count {
        items.push(Item { key: reader.bytes()?, object: reader.bytes()? });
    }
    Ok(items)
}

fn put_optional<T>(out: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

fn read_optional<T>(
    reader: &mut Input,
    read: impl FnOnce(&mut Input) -> Result<T, CodecError>,
) -> Result<Option<T>, CodecError> {
    if reader.flag()? { read(reader).map(Some) } else { Ok(None) }
}
