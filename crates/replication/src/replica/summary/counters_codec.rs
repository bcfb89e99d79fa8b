//! Encodes a node's [`Counters`] (the number and size of the objects in each hash slot) and [`Leaves`] (the anti-entropy checksum of
//! each token range). A checkpoint stores this encoding, so that a node can start without scanning its data.
//! Version 0.5.0 has no checkpoints, but saves its counters at a clean shutdown.

use super::counters::Counters;
use super::leaves::Leaves;
use annulus_store::database::Database;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The current format.
const FORMAT: u8 = 4;
/// The format of versions 0.5.0 and 0.6.0, which has one key count for each database, instead of one for each database and slot.
const FORMAT_WITH_TOTALS: u8 = 3;
/// The format of versions 0.2.0 to 0.4.0, which has no per-database counters.
const FORMAT_WITHOUT_DATABASES: u8 = 2;

pub(in crate::replica) fn encode(counters: &Counters, leaves: &Leaves) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(FORMAT);
    leaves.encode(&mut bytes);
    counters.encode(&mut bytes);
    let crc = crc32fast::hash(&bytes);
    bytes.put_u32_le(crc);
    bytes.freeze()
}

/// Returns `None` if the input is invalid. Also returns `None` for an earlier format if clients may have keys outside database 0,
/// because those formats count them together with the internal keys of their slots.
pub(in crate::replica) fn decode(mut bytes: Bytes) -> Option<(Counters, Leaves)> {
    let crc = bytes.split_off(bytes.len().checked_sub(4)?).get_u32_le();
    if crc != crc32fast::hash(&bytes) {
        return None;
    }
    let format = bytes.try_get_u8().ok()?;
    let leaves = Leaves::decode(&mut bytes)?;
    let counters = match format {
        FORMAT => Counters::decode(&mut bytes),
        // The total of database 0 includes only its escaped keys.
        FORMAT_WITH_TOTALS => Counters::decode_as_database_0(&mut bytes)
            .filter(|_| Database::of_clients().all(|_| bytes.try_get_i64_le() == Ok(0))),
        FORMAT_WITHOUT_DATABASES => Counters::decode_as_database_0(&mut bytes)
            .filter(|counters| counters.database(Database::default()).keys() == counters.total().live),
        _ => None,
    }?;
    bytes.is_empty().then_some((counters, leaves))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::{ObjectStats, storage_key};
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Object, Payload, Value};
    use dynamo::token::Token;

    /// The writer and the encoded size of every test object. Both are arbitrary.
    const WRITER: Actor = Actor { incarnation: 1, birth: 1 };
    const OBJECT_BYTES: usize = 100;

    fn sample_counters() -> (Counters, Leaves) {
        let (counters, leaves) = (Counters::default(), Leaves::default());
        for number in 0..1000u64 {
            let token = Token(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let expires_at_ms = (number % 3 == 0).then_some(1_000_000 + number);
            let payload =
                if number % 5 == 0 { Payload::Tombstone } else { Payload::Bytes(Bytes::from_static(b"v")) };
            let value = Value { timestamp: Hlc::from_wall(number), expires_at_ms, payload, is_overwrite: false };
            let object = Object::default().overwrite(WRITER, value);
            // Account for a new key: there is no old object to replace.
            counters.replace(token, ObjectStats::default(), ObjectStats::of(b"key", &object, OBJECT_BYTES));
            leaves.replace(&storage_key(token, b"key"), None, Some(&object.encode()));
        }
        (counters, leaves)
    }

    /// Encodes a store with five keys in slot 0, of which `outside_database_0` are in other or internal databases.
    fn earlier_format(format: u8, outside_database_0: i64, database_totals: &[i64]) -> Bytes {
        let mut bytes = BytesMut::from(&[format][..]);
        Leaves::default().encode(&mut bytes);
        let first_slot = [5, outside_database_0, 5, 500, 0, 0];
        first_slot.into_iter().for_each(|count| bytes.put_i64_le(count));
        bytes.put_bytes(0, 16383 * size_of_val(&first_slot));
        database_totals.iter().for_each(|total| bytes.put_i64_le(*total));
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes.freeze()
    }

    #[test]
    fn earlier_formats_are_accepted_only_if_all_keys_of_clients_are_in_database_0() {
        let keys =
            |encoded| decode(encoded).map(|(counters, _)| counters.database(Database::default()).keys_in(0));
        assert_eq!(keys(earlier_format(FORMAT_WITHOUT_DATABASES, 0, &[])), Some(5));
        assert_eq!(keys(earlier_format(FORMAT_WITHOUT_DATABASES, 1, &[])), None);
        assert_eq!(keys(earlier_format(FORMAT_WITH_TOTALS, 1, &[0; 16])), Some(4), "one key is internal");
        for database in [0, 9] {
            let mut totals = [0; 16];
            totals[database] = 1;
            assert_eq!(keys(earlier_format(FORMAT_WITH_TOTALS, 1, &totals)), None);
        }
    }

    #[test]
    fn counters_round_trip_and_corrupt_encodings_are_rejected() {
        let (counters, leaves) = sample_counters();
        let encoded = encode(&counters, &leaves);
        let (decoded, decoded_leaves) = decode(encoded.clone()).unwrap();
        assert_eq!(encode(&decoded, &decoded_leaves), encoded);
        assert_eq!(decoded.total(), counters.total());
        // `dead` counts the tombstones in a range of hash slots.
        assert!(decoded.total().items == 1000 && decoded.dead(0..16384) == counters.dead(0..16384));
        for length in [0, 3, 4, 5, encoded.len() / 2, encoded.len() - 1] {
            assert!(decode(encoded.slice(..length)).is_none(), "{length}");
        }
        for at in [0, 1, 77_777, encoded.len() - 1] {
            let mut corrupt = encoded.to_vec();
            corrupt[at] ^= 1;
            assert!(decode(Bytes::from(corrupt)).is_none(), "{at}");
        }
    }
}
