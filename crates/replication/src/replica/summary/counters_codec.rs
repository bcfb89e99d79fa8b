//! Encodes a node's [`Counters`] (the number and size of the objects in each hash slot) and [`Leaves`] (the anti-entropy checksum of
//! each token range). A checkpoint stores this encoding, so that a node can start without scanning its data.

use super::counters::Counters;
use super::leaves::Leaves;
use bytes::{Buf, BufMut, Bytes, BytesMut};

const FORMAT: u8 = 4;

pub(in crate::replica) fn encode(counters: &Counters, leaves: &Leaves) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(FORMAT);
    leaves.encode(&mut bytes);
    counters.encode(&mut bytes);
    let crc = crc32fast::hash(&bytes);
    bytes.put_u32_le(crc);
    bytes.freeze()
}

/// Returns `None` if the input is invalid, or has another format.
pub(in crate::replica) fn decode(mut bytes: Bytes) -> Option<(Counters, Leaves)> {
    let crc = bytes.split_off(bytes.len().checked_sub(4)?).get_u32_le();
    if crc != crc32fast::hash(&bytes) || bytes.try_get_u8() != Ok(FORMAT) {
        return None;
    }
    let leaves = Leaves::decode(&mut bytes)?;
    let counters = Counters::decode(&mut bytes)?;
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
