//! Builds stored data in the formats of earlier data levels, which no current code writes.

use super::memory::MemoryStore;
use annulus_redis::collections::{PageKey, key_in_slot, referenced_collections};
use annulus_redis::database::Database;
use annulus_redis::store::CommandStore;
use bytes::{BufMut, Bytes};
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value, pack_string};
use dynamo::token::slot;

const WRITER: Actor = Actor { incarnation: 9, birth: 1 };
/// The time to live of a transfer's mark.
pub const MARK_TTL_MS: u64 = 30 * 24 * 3_600_000;

/// Returns a counter of data levels 1 to 3, which one actor has incremented.
pub fn counter(actor: Actor, timestamp: Hlc, sum: u64) -> Object {
    let no_cells = [0];
    structured(&[0], &[&tally(actor, timestamp, sum)[..], &no_cells].concat())
}

/// Returns a hash of data level 1 with one field.
pub fn hash(actor: Actor, timestamp: Hlc, field: &[u8], value: &[u8]) -> Object {
    // One entry, with the counter 1 and no values.
    let entries = [&[1][..], &encode_actor(actor), &[1, 0]].concat();
    // No tallies, and one cell that is a field. Its one value has the first dot of entry 0, and it has no tallies.
    let cells = [&[0, 1, 1][..], &prefixed(field), &[1, 0, 1], &timestamp.0.to_le_bytes(), &prefixed(value), &[0]];
    structured(&entries, &cells.concat())
}

/// Returns a hash of data level 1 with one field, which `HINCRBY` has created.
pub fn incremented_hash(actor: Actor, timestamp: Hlc, field: &[u8], sum: u64) -> Object {
    // No tallies, and one cell that is a field without values.
    structured(&[0], &[&[0, 1, 1][..], &prefixed(field), &[0], &tally(actor, timestamp, sum)].concat())
}

/// Returns an object with one value, which is not marked as an overwrite.
pub fn written(bytes: Bytes, at_ms: u64, expires_at_ms: Option<u64>) -> Object {
    let payload = Payload::Bytes(bytes);
    let value = Value { timestamp: Hlc::from_wall(at_ms), expires_at_ms, payload, is_overwrite: false };
    Object::default().overwrite(WRITER, value)
}

/// Encodes a length-delimited field of a protobuf message.
pub fn protobuf_field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    [&[tag << 3 | 2][..], &prefixed(bytes)].concat()
}

/// A command that was moving a value between hash slots below data level 5.
pub struct Transfer {
    id: u64,
    arguments: Vec<Bytes>,
    database: u8,
}

impl Transfer {
    pub fn new(id: u64, database: u8, line: &str) -> Self {
        Self { id, arguments: line.split(' ').map(|word| word.to_owned().into()).collect(), database }
    }

    pub fn intent_key(&self) -> Bytes {
        self.hidden_key(&self.source(), b'n')
    }

    pub fn content_key(&self) -> Bytes {
        self.hidden_key(&self.source(), b'c')
    }

    pub fn mark_key(&self) -> Bytes {
        let destination = match &self.arguments[0][..] {
            b"MOVE" => {
                stored_key(str::from_utf8(&self.arguments[2]).unwrap().parse().unwrap(), &self.arguments[1])
            }
            _ => stored_key(self.database, &self.arguments[2]),
        };
        self.hidden_key(&destination, b'm')
    }

    /// Returns the key under which a completed transfer has retained its intent for a backup.
    pub fn retained_key(&self, backup_number: u64) -> Bytes {
        let name = [&backup_number.to_be_bytes()[..], &self.id.to_be_bytes(), b"k"].concat();
        Database::TRANSFERS.stored_key(&key_in_slot(slot(&self.source()), &name))
    }

    /// Returns the intent: a protobuf message with the ID (1), the command (2) and the start time (6).
    pub fn intent(&self, started_ms: u64) -> Object {
        let mut command = Vec::from_iter(self.arguments.iter().flat_map(|word| protobuf_field(1, word)));
        if self.database > 0 {
            command.extend([0x10, self.database]);
        }
        let message = [
            &[0x09][..],
            &self.id.to_le_bytes(),
            &protobuf_field(2, &command),
            &[0x31],
            &started_ms.to_le_bytes(),
        ];
        written(pack_string(message.concat().into()), started_ms, None)
    }

    /// Returns a mark with the encoded reply of the write to the destination.
    pub fn mark(reply: &'static str, at_ms: u64) -> Object {
        written(reply.into(), at_ms, Some(at_ms + MARK_TTL_MS))
    }

    /// Stores the result of the first step. The value of the stored key `taken` becomes the content.
    pub fn take(&self, store: &MemoryStore, taken: &[u8]) {
        let content = store.object(taken);
        // Page zero of a large collection has the name of its key.
        for collection_id in referenced_collections(&content) {
            let page = PageKey { slot: slot(taken), collection_id, number: 0 }.stored_key();
            assert_eq!(store.object(&page).visible_ignoring_expiry().unwrap().string(), taken);
            store.insert(&page, written(pack_string(self.content_key()), store.now_ms(), None));
        }
        store.remove(taken);
        store.insert(&self.content_key(), content);
        store.insert(&self.intent_key(), self.intent(store.now_ms()));
    }

    fn source(&self) -> Bytes {
        stored_key(self.database, &self.arguments[1])
    }

    fn hidden_key(&self, beside: &[u8], kind: u8) -> Bytes {
        Database::TRANSFERS.stored_key(&key_in_slot(slot(beside), &[&self.id.to_be_bytes()[..], &[kind]].concat()))
    }
}

fn stored_key(database: u8, key: &Bytes) -> Bytes {
    Database::from_number(u64::from(database)).unwrap().stored_key(key)
}

/// Decodes an object of format version 2 that was never replaced, and has no expiry.
fn structured(entries: &[u8], tallies_and_cells: &[u8]) -> Object {
    Object::decode([&[2][..], entries, &[0; 8], &[0], tallies_and_cells].concat().into()).unwrap()
}

/// Encodes a list of one tally, which was never cleared.
fn tally(actor: Actor, timestamp: Hlc, sum: u64) -> Vec<u8> {
    [&[1][..], &encode_actor(actor), &timestamp.0.to_le_bytes(), &varint(sum << 1), &[0; 9]].concat()
}

fn encode_actor(actor: Actor) -> Vec<u8> {
    [&actor.incarnation.to_le_bytes()[..], &varint(actor.birth)].concat()
}

fn prefixed(bytes: &[u8]) -> Vec<u8> {
    [&varint(bytes.len() as u64), bytes].concat()
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.put_u8(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.put_u8(number.to_le_bytes()[0]);
    bytes
}
