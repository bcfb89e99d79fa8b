//! The binary format of records, messages and answers, on disk and between nodes. It is versioned, and decoding rejects any
//! non-canonical input.
//!
//! ```text
//! record    = version:u8 (1)  promised:ballot  decided:u8  optional proposal
//! message   = version:u8 (1)  kind:u8  fields                 see `encode`
//! answer    = version:u8 (1)  kind:u8  fields
//! ballot    = counter:varint (≤ 2^62)  actor                  as in an object
//! batch     = ballot  number:varint
//! proposal  = ballot  number:varint  since:varint  batch  items  [2 condition]  optional batch  items
//! condition = home:varint (< 16384)  ballot  counter:varint   from data level 5
//! items     = count:varint  (key:bytes  object:bytes)*
//! bytes     = length:varint  bytes
//! optional  = 0 | 1 …
//! ```

use super::{Answer, BallotNumber, BatchId, Condition, Item, Message, Proposal, Record};
use crate::object::{CodecError, Context, Reader, put_actor, put_bytes, put_varint};
use crate::token::SLOTS;
use bytes::{BufMut, Bytes, BytesMut};

const VERSION: u8 = 1;
/// The tag before an intent's condition. Earlier releases reject it, because they expect the 0 or 1 of an optional field.
const CONDITION: u8 = 2;

type Input = Reader<Bytes>;

impl Record {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut to = begin(self.accepted.as_ref().map_or(0, room));
        put_ballot(&mut to, self.promised);
        to.put_u8(u8::from(self.decided));
        put_optional(&mut to, self.accepted.as_ref(), put_proposal);
        to.freeze()
    }

    /// Decodes the output of [`encode`](Record::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        whole(encoded, |from| {
            let (promised, decided) = (ballot(from)?, from.flag()?);
            Ok(Self { promised, decided, accepted: optional(from, proposal)? })
        })
    }
}

impl Message {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut to = begin(match self {
            Self::Accept(proposal) | Self::AcceptIf(proposal, _) => room(proposal),
            _ => 0,
        });
        match self {
            Self::Prepare(ballot) => {
                to.put_u8(0);
                put_ballot(&mut to, *ballot);
            }
            Self::Read { ballot, decided, keys } => {
                to.put_u8(1);
                put_ballot(&mut to, *ballot);
                put_optional(&mut to, decided.as_ref(), put_id);
                put_hashes(&mut to, keys);
            }
            Self::Accept(proposal) => {
                to.put_u8(2);
                put_proposal(&mut to, proposal);
            }
            Self::Decided(id) => {
                to.put_u8(3);
                put_id(&mut to, id);
            }
            Self::AcceptIf(proposal, keys) => {
                to.put_u8(4);
                put_proposal(&mut to, proposal);
                put_hashes(&mut to, keys);
            }
        }
        to.freeze()
    }

    /// Decodes the output of [`encode`](Message::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        whole(encoded, |from| match from.byte()? {
            0 => Ok(Self::Prepare(ballot(from)?)),
            1 => Ok(Self::Read { ballot: ballot(from)?, decided: optional(from, batch_id)?, keys: hashes(from)? }),
            2 => Ok(Self::Accept(proposal(from)?)),
            3 => Ok(Self::Decided(batch_id(from)?)),
            4 => Ok(Self::AcceptIf(proposal(from)?, hashes(from)?)),
            _ => Err(CodecError::NotCanonical),
        })
    }
}

impl Answer {
    /// Encodes the answer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let objects = |objects: &[Option<Bytes>]| objects.iter().flatten().map(|object| object.len() + 8).sum();
        let mut to = begin(match self {
            Self::Promised(Some(found)) => room(found),
            Self::Objects(all) => objects(all),
            _ => 0,
        });
        match self {
            Self::Promised(found) => {
                to.put_u8(0);
                put_optional(&mut to, found.as_ref(), put_proposal);
            }
            Self::Objects(objects) => {
                to.put_u8(1);
                put_varint(&mut to, objects.len() as u64);
                for object in objects {
                    put_optional(&mut to, object.as_ref(), |to, object| put_bytes(to, object));
                }
            }
            Self::Accepted => to.put_u8(2),
            Self::Refused(promised) => {
                to.put_u8(3);
                put_ballot(&mut to, *promised);
            }
            Self::Differs => to.put_u8(4),
        }
        to.freeze()
    }

    /// Decodes the output of [`encode`](Answer::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        whole(encoded, |from| match from.byte()? {
            0 => Ok(Self::Promised(optional(from, proposal)?)),
            1 => Ok(Self::Objects(from.several(1, |from| optional(from, Input::bytes))?)),
            2 => Ok(Self::Accepted),
            3 => Ok(Self::Refused(ballot(from)?)),
            4 => Ok(Self::Differs),
            _ => Err(CodecError::NotCanonical),
        })
    }
}

impl Condition {
    /// Encodes the condition.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut to = begin(0);
        put_condition(&mut to, self);
        to.freeze()
    }

    /// Decodes the output of [`encode`](Condition::encode).
    ///
    /// # Errors
    /// Fails with [`CodecError`] for any other input.
    pub fn decode(encoded: Bytes) -> Result<Self, CodecError> {
        whole(encoded, condition)
    }
}

fn begin(room: usize) -> BytesMut {
    let mut to = BytesMut::with_capacity(room + 64);
    to.put_u8(VERSION);
    to
}

/// Estimates the encoded size of a proposal.
fn room(proposal: &Proposal) -> usize {
    let items = proposal.items.iter().chain(&proposal.before);
    items.map(|item| item.key.len() + item.object.len() + 8).sum::<usize>() + 64
}

fn whole<T>(encoded: Bytes, read: impl FnOnce(&mut Input) -> Result<T, CodecError>) -> Result<T, CodecError> {
    let mut from = Reader::new(encoded);
    from.version()?;
    let all = read(&mut from)?;
    from.end()?;
    Ok(all)
}

fn put_ballot(to: &mut BytesMut, ballot: BallotNumber) {
    put_varint(to, ballot.counter);
    put_actor(to, ballot.actor);
}

fn ballot(from: &mut Input) -> Result<BallotNumber, CodecError> {
    let counter = from.varint()?;
    // No ballot reaches this limit by counting. Reject larger counters, which could make the next leader's counter overflow.
    if counter > Context::COUNTER_MAX {
        return Err(CodecError::NotCanonical);
    }
    Ok(BallotNumber { counter, actor: from.actor(None)? })
}

fn put_id(to: &mut BytesMut, id: &BatchId) {
    put_ballot(to, id.ballot);
    put_varint(to, id.number);
}

fn batch_id(from: &mut Input) -> Result<BatchId, CodecError> {
    Ok(BatchId { ballot: ballot(from)?, number: from.varint()? })
}

fn put_proposal(to: &mut BytesMut, proposal: &Proposal) {
    put_ballot(to, proposal.ballot);
    put_varint(to, proposal.number);
    put_varint(to, proposal.placement_epoch);
    put_id(to, &proposal.id);
    put_items(to, &proposal.items);
    if let Some(condition) = &proposal.condition {
        to.put_u8(CONDITION);
        put_condition(to, condition);
    }
    put_optional(to, proposal.previous.as_ref(), put_id);
    put_items(to, &proposal.before);
}

fn proposal(from: &mut Input) -> Result<Proposal, CodecError> {
    let (ballot, number, placement_epoch) = (ballot(from)?, from.varint()?, from.varint()?);
    let (id, written) = (batch_id(from)?, items(from)?);
    let (condition, previous) = match from.byte()? {
        0 => (None, None),
        1 => (None, Some(batch_id(from)?)),
        CONDITION => (Some(condition(from)?), optional(from, batch_id)?),
        _ => return Err(CodecError::NotCanonical),
    };
    Ok(Proposal { ballot, number, placement_epoch, id, items: written, previous, before: items(from)?, condition })
}

fn put_condition(to: &mut BytesMut, condition: &Condition) {
    put_varint(to, condition.home.into());
    put_ballot(to, condition.ballot);
    put_varint(to, condition.counter);
}

fn condition(from: &mut Input) -> Result<Condition, CodecError> {
    let home = u16::try_from(from.varint()?).ok().filter(|&home| home < SLOTS).ok_or(CodecError::NotCanonical)?;
    Ok(Condition { home, ballot: ballot(from)?, counter: from.varint()? })
}

fn put_hashes(to: &mut BytesMut, keys: &[(Bytes, u64)]) {
    put_varint(to, keys.len() as u64);
    for (key, hash) in keys {
        put_bytes(to, key);
        to.put_u64_le(*hash);
    }
}

fn hashes(from: &mut Input) -> Result<Vec<(Bytes, u64)>, CodecError> {
    from.several(9, |from| Ok((from.bytes()?, from.fixed()?)))
}

fn put_items(to: &mut BytesMut, items: &[Item]) {
    put_varint(to, items.len() as u64);
    for Item { key, object } in items {
        put_bytes(to, key);
        put_bytes(to, object);
    }
}

fn items(from: &mut Input) -> Result<Vec<Item>, CodecError> {
    from.several(2, |from| Ok(Item { key: from.bytes()?, object: from.bytes()? }))
}

fn put_optional<T>(to: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    to.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(to, value);
    }
}

fn optional<T>(
    from: &mut Input,
    read: impl FnOnce(&mut Input) -> Result<T, CodecError>,
) -> Result<Option<T>, CodecError> {
    if from.flag()? { read(from).map(Some) } else { Ok(None) }
}
