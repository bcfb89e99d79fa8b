//! Encodes the counters and anti-entropy checksums. This is the body of a [checkpoint](super::checkpoint), and the format that
//! version 0.5.0 saves at a clean shutdown.

use super::{Counters, Leaves};
use bytes::{Buf, BufMut, Bytes, BytesMut};

const VERSION: u8 = 3;
/// The format that versions 0.2.0 to 0.4.0 save, which has no per-database counters.
const PREVIOUS_VERSION: u8 = 2;

pub(super) fn encode(counters: &Counters, leaves: &Leaves) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(VERSION);
    leaves.encode(&mut bytes);
    counters.encode(&mut bytes);
    let checksum = crc32fast::hash(&bytes);
    bytes.put_u32_le(checksum);
    bytes.freeze()
}

pub(super) fn decode(mut bytes: Bytes) -> Option<(Counters, Leaves)> {
    let checksum = bytes.split_off(bytes.len().checked_sub(4)?).get_u32_le();
    if checksum != crc32fast::hash(&bytes) {
        return None;
    }
    let version = bytes.try_get_u8().ok().filter(|version| [VERSION, PREVIOUS_VERSION].contains(version))?;
    let leaves = Leaves::decode(&mut bytes)?;
    let counters = Counters::decode(&mut bytes, version == VERSION)?;
    bytes.is_empty().then_some((counters, leaves))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::{ObjectStats, storage_key};
    use annulus_redis::database::Database;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Object, Payload, Value};
    use dynamo::token::Token;

    fn sample_counters() -> (Counters, Leaves) {
        let (counters, leaves) = (Counters::default(), Leaves::default());
        for number in 0..1000u64 {
            let token = Token(number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let expires_at_ms = (number % 3 == 0).then_some(1_000_000 + number);
            let payload =
                if number % 5 == 0 { Payload::Tombstone } else { Payload::Bytes(Bytes::from_static(b"v")) };
            let value = Value { timestamp: Hlc::from_wall(number), expires_at_ms, payload };
            let object = Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value);
            counters.replace(token, ObjectStats::default(), ObjectStats::of(b"key", &object, 100));
            leaves.replace(&storage_key(token, b"key"), None, Some(&object.encode()));
        }
        (counters, leaves)
    }

    /// The previous format has no per-database counters.
    #[test]
    fn previous_format_is_accepted_only_if_all_keys_are_in_database_0() {
        let (counters, leaves) = sample_counters();
        let earlier = |counters: &Counters| {
            let encoded = encode(counters, &leaves);
            let mut bytes =
                BytesMut::from(&encoded[..encoded.len() - 4 - 8 * counters.by_database(&counters.total()).len()]);
            bytes[0] = PREVIOUS_VERSION;
            let checksum = crc32fast::hash(&bytes);
            bytes.put_u32_le(checksum);
            decode(bytes.freeze()).map(|(counters, _)| counters.by_database(&counters.total()))
        };
        assert_eq!(earlier(&counters), Some(counters.by_database(&counters.total())));
        let value =
            Value { timestamp: Hlc::from_wall(1), expires_at_ms: None, payload: Payload::Bytes(Bytes::new()) };
        let object = Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value);
        let stored = Database::from_number(9).unwrap().stored_key(&Bytes::from_static(b"key"));
        counters.replace(Token(7), ObjectStats::default(), ObjectStats::of(&stored, &object, 100));
        assert_eq!(
            (counters.by_database(&counters.total())[9], earlier(&counters)),
            (1, None),
            "the objects must be recounted"
        );
    }

    #[test]
    fn counters_round_trip_and_corrupt_encodings_are_rejected() {
        let (counters, leaves) = sample_counters();
        let encoded = encode(&counters, &leaves);
        let (again, sums) = decode(encoded.clone()).unwrap();
        assert_eq!(encode(&again, &sums), encoded);
        assert_eq!(again.total(), counters.total());
        assert!(again.total().items == 1000 && again.dead(0..16384) == counters.dead(0..16384));
        for cut in [0, 3, 4, 5, encoded.len() / 2, encoded.len() - 1] {
            assert!(decode(encoded.slice(..cut)).is_none(), "{cut}");
        }
        for at in [0, 1, 77_777, encoded.len() - 1] {
            let mut corrupt = encoded.to_vec();
            corrupt[at] ^= 1;
            assert!(decode(Bytes::from(corrupt)).is_none(), "{at}");
        }
    }
}
