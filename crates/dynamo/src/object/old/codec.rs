//! The binary format of an object's *structure*: all its state except the entries, which `object/codec.rs` encodes.
//!
//! An *actor* is a writing node. Its *entry* holds its version vector counter and the siblings that it wrote. `replaced_at` is the
//! time of the newest write that replaced the whole key.
//!
//! Old data levels store numbers (`INCR`), sets and hashes as CRDTs. A *cell* is a set member or a hash field. A *mark* is the sum of
//! one actor's increments, with a timestamp. A *tally* is an actor's pair of marks: the `latest` sum, and the sum that was `cleared`
//! when the number was last overwritten.
//!
//! ```text
//! structure = replaced_at:u64 little endian  expiry  tallies  cells:varint  cell*   cells ascending by kind and name
//! expiry    = 0 | 1 timestamp:u64 little endian | 2 timestamp expires_at_ms:varint
//! tallies   = count:varint  (actor  mark  mark)*          latest, cleared; ascending by actor
//! mark      = timestamp:u64 little endian  sum:varint     the sum in zigzag
//! cell      = kind:u8 (0 member, 1 field)  length:varint  name  values:varint  cellvalue*  [tallies, if a field]
//! cellvalue = entry:varint  counter:varint  timestamp:u64 little endian  [length:varint  bytes, if a field]
//!                                                     ascending by dot; `entry` is the index of the entry of the dot's actor
//! ```

use super::cells::{Cell, CellKind, CellValue, Cells};
use super::tally::{Mark, Tallies, Tally};
use super::{CollectionExpiry, Old};
use crate::hlc::Hlc;
use crate::object::codec::{ACTOR_BYTES_MIN, CodecError, Reader, put_actor, put_bytes, put_varint, varint_len};
use crate::object::{Actor, Dot, Object};
use bytes::{Buf, BufMut, Bytes, BytesMut};

// Minimum encoded sizes, which bound the counts in untrusted input.
const MARK_BYTES_MIN: usize = 9;
const TALLY_BYTES_MIN: usize = ACTOR_BYTES_MIN + 2 * MARK_BYTES_MIN;
const CELL_BYTES_MIN: usize = 3;
const CELL_VALUE_BYTES_MIN: usize = 10;

impl Object {
    pub(in crate::object) fn structure_len(&self) -> usize {
        let old = self.old();
        let expiry = match old.expiry {
            None => 1,
            Some(CollectionExpiry { at_ms: None, .. }) => 9,
            Some(CollectionExpiry { at_ms: Some(at_ms), .. }) => 9 + varint_len(at_ms),
        };
        let cells = old.cells.0.iter().map(|cell| self.cell_len(cell)).sum::<usize>();
        8 + expiry + tallies_len(&old.tallies) + varint_len(old.cells.0.len() as u64) + cells
    }

    fn cell_len(&self, cell: &Cell) -> usize {
        let is_field = cell.kind == CellKind::Field;
        let values = cell.values.iter().map(|value| {
            let bytes = if is_field { prefixed_len(&value.bytes) } else { 0 };
            varint_len(self.entry_index(value.dot.actor)) + varint_len(value.dot.counter) + 8 + bytes
        });
        let tallies = if is_field { tallies_len(&cell.tallies) } else { 0 };
        1 + prefixed_len(&cell.name) + varint_len(cell.values.len() as u64) + values.sum::<usize>() + tallies
    }

    /// Returns the index of the actor's entry. Every actor with a cell value has an entry; decoding would fail otherwise.
    fn entry_index(&self, actor: Actor) -> u64 {
        self.entries.partition_point(|entry| entry.actor < actor) as u64
    }

    pub(in crate::object) fn encode_structure(&self, bytes: &mut BytesMut) {
        bytes.put_u64_le(self.replaced_at.0);
        let old = self.old();
        match old.expiry {
            None => bytes.put_u8(0),
            Some(CollectionExpiry { timestamp, at_ms }) => {
                bytes.put_u8(if at_ms.is_none() { 1 } else { 2 });
                bytes.put_u64_le(timestamp.0);
                if let Some(at_ms) = at_ms {
                    put_varint(bytes, at_ms);
                }
            }
        }
        put_tallies(bytes, &old.tallies);
        put_varint(bytes, old.cells.0.len() as u64);
        for cell in &old.cells.0 {
            let is_field = cell.kind == CellKind::Field;
            bytes.put_u8(u8::from(is_field));
            put_bytes(bytes, &cell.name);
            put_varint(bytes, cell.values.len() as u64);
            for value in &cell.values {
                put_varint(bytes, self.entry_index(value.dot.actor));
                put_varint(bytes, value.dot.counter);
                bytes.put_u64_le(value.timestamp.0);
                if is_field {
                    put_bytes(bytes, &value.bytes);
                }
            }
            if is_field {
                put_tallies(bytes, &cell.tallies);
            }
        }
    }

    /// Decodes the structure into `self`. The entries must already be decoded, and `self.replaced_at` must be the timestamp of the
    /// newest sibling.
    pub(in crate::object) fn decode_structure<B: Buf>(
        &mut self,
        reader: &mut Reader<B>,
    ) -> Result<(), CodecError> {
        let newest_sibling_at = std::mem::replace(&mut self.replaced_at, Hlc(reader.fixed_u64()?));
        let expiry = match reader.byte()? {
            0 => None,
            1 => Some(CollectionExpiry { timestamp: Hlc(reader.fixed_u64()?), at_ms: None }),
            2 => Some(CollectionExpiry { timestamp: Hlc(reader.fixed_u64()?), at_ms: Some(reader.varint()?) }),
            _ => return Err(CodecError::NotCanonical),
        };
        let tallies = read_tallies(reader)?;
        let cells = reader.read_vec(CELL_BYTES_MIN, |reader| self.decode_cell(reader))?;
        if !cells.is_sorted_by(|one, next| (one.kind, &one.name) < (next.kind, &next.name)) {
            return Err(CodecError::NotCanonical);
        }
        self.old = Old { tallies, cells: Cells(cells), expiry }.boxed();
        let replaced_at = self.replaced_at;
        // The last condition rejects a redundant structure. An object is *plain* if its structure has no expiry, tallies or cells.
        // Such an object needs a structure only if `replaced_at` differs from the timestamp of the newest sibling.
        let canonical = newest_sibling_at <= replaced_at
            && expiry.is_none_or(|expiry| expiry.timestamp >= replaced_at)
            && (!self.is_plain() || newest_sibling_at != replaced_at);
        if canonical { Ok(()) } else { Err(CodecError::NotCanonical) }
    }

    fn decode_cell<B: Buf>(&self, reader: &mut Reader<B>) -> Result<Cell, CodecError> {
        let kind = match reader.byte()? {
            0 => CellKind::Member,
            1 => CellKind::Field,
            _ => return Err(CodecError::NotCanonical),
        };
        let name = reader.bytes()?;
        let count = reader.count(CELL_VALUE_BYTES_MIN)?;
        let mut values: Vec<CellValue> = Vec::with_capacity(count);
        for _ in 0..count {
            let entry = usize::try_from(reader.varint()?).ok().and_then(|at| self.entries.get(at));
            let entry = entry.ok_or(CodecError::NotCanonical)?;
            let dot = Dot { actor: entry.actor, counter: reader.counter()? };
            let timestamp = Hlc(reader.fixed_u64()?);
            // The version vector must cover the dot, and the value must not predate the last replacement of the key.
            let is_valid = dot.counter <= entry.counter && timestamp >= self.replaced_at;
            if !is_valid || values.last().is_some_and(|previous| previous.dot >= dot) {
                return Err(CodecError::NotCanonical);
            }
            let bytes = if kind == CellKind::Field { reader.bytes()? } else { Bytes::new() };
            values.push(CellValue { dot, timestamp, bytes });
        }
        let tallies = if kind == CellKind::Field { read_tallies(reader)? } else { Tallies::default() };
        if values.is_empty() && tallies.is_empty() {
            return Err(CodecError::NotCanonical);
        }
        Ok(Cell { kind, name, values, tallies })
    }
}

fn read_tallies<B: Buf>(reader: &mut Reader<B>) -> Result<Tallies, CodecError> {
    let count = reader.count(TALLY_BYTES_MIN)?;
    let mut tallies: Vec<Tally> = Vec::with_capacity(count);
    for _ in 0..count {
        let actor = reader.actor(tallies.last().map(|tally| tally.actor))?;
        tallies.push(Tally { actor, latest: read_mark(reader)?, cleared: read_mark(reader)? });
    }
    Ok(Tallies(tallies))
}

fn read_mark<B: Buf>(reader: &mut Reader<B>) -> Result<Mark, CodecError> {
    Ok(Mark { timestamp: Hlc(reader.fixed_u64()?), sum: unzigzag(reader.varint()?) })
}

fn tallies_len(tallies: &Tallies) -> usize {
    let mark_len = |mark: &Mark| 8 + varint_len(zigzag(mark.sum));
    // The only variable-length field of an actor is the varint `birth`. `ACTOR_BYTES_MIN` counts one byte for it, hence the `- 1`.
    let tally_len = |tally: &Tally| {
        ACTOR_BYTES_MIN - 1 + varint_len(tally.actor.birth) + mark_len(&tally.latest) + mark_len(&tally.cleared)
    };
    varint_len(tallies.0.len() as u64) + tallies.0.iter().map(tally_len).sum::<usize>()
}

fn put_tallies(bytes: &mut BytesMut, tallies: &Tallies) {
    put_varint(bytes, tallies.0.len() as u64);
    for tally in &tallies.0 {
        put_actor(bytes, tally.actor);
        for mark in [tally.latest, tally.cleared] {
            bytes.put_u64_le(mark.timestamp.0);
            put_varint(bytes, zigzag(mark.sum));
        }
    }
}

fn prefixed_len(bytes: &Bytes) -> usize {
    varint_len(bytes.len() as u64) + bytes.len()
}

/// Zigzag encoding: maps signed numbers of small magnitude to small unsigned numbers.
pub(in crate::object) fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

pub(in crate::object) fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}
