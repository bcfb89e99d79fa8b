//! Tests that the encoding of objects and contexts is stable, and that decoding is safe on untrusted input.
//!
//! An *object* is the stored state of a key: a version vector, and the concurrent values (*siblings*). A *context* is only the
//! version vector. The vector has an *entry* for each writer (*actor*), with a counter of the actor's writes (*events*). An actor
//! is identified by a node's `incarnation`, and by a `birth` number that the node never reuses.
//!
//! A *plain* object has only the vector and siblings. Numbers other than incarnations and timestamps are LEB128 varints:
//!
//! * Plain object: version 1, the number of entries, and the entries.
//! * Entry: incarnation (8 bytes), birth, counter, the number of values, and the values.
//! * Value: flags (1 = tombstone, 2 = expires, 4 = overwrite), timestamp (8 bytes), the expiry if any, length, and bytes. A tombstone has no length
//!   or bytes.

use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, CodecError, Context, ContextError, Object, Payload, Value};
use proptest::prelude::*;

/// The start of a plain object with one entry, up to and including the entry's actor (incarnation 0, birth 5).
const ONE_ENTRY_PREFIX: [u8; 11] = [1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 5];

fn bytes_value(bytes: &'static [u8]) -> Value {
    Value {
        timestamp: Hlc(0x0102_0304_0506_0708),
        expires_at_ms: None,
        payload: Payload::Bytes(Bytes::from(bytes)),
        is_overwrite: false,
    }
}

/// A plain object with three siblings. A `put` with an empty context replaces no value; `overwrite` replaces all values.
fn sample() -> Object {
    let first = Actor { incarnation: 0x1122_3344_5566_7788, birth: 300 };
    let second = Actor { birth: 301, ..first };
    let expiring = Value { expires_at_ms: Some(128), ..bytes_value(b"") };
    let deleted = Value { payload: Payload::Tombstone, ..bytes_value(b"") };
    Object::default()
        .put(first, &Context::default(), bytes_value(b"replaced"))
        .overwrite(first, bytes_value(b"xyz"))
        .put(first, &Context::default(), expiring)
        .put(second, &Context::default(), deleted)
}

/// A structured object (version 2), which also has state other than siblings. It merges three concurrent writes: a hash with an
/// incremented field and an expiry, a set, and an integer as written by `INCR`.
fn structured() -> Object {
    Object::decode(structured_encoding().into()).unwrap_or_default()
}

fn structured_encoding() -> Vec<u8> {
    let stamp = |low: u8| [low, 0, 0, 0, 0, 0, 0, 0];
    let incarnation = [0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11];
    [
        // Version 2, and two entries without values: birth 300 with three events, and birth 301 with one.
        &[2, 2][..],
        &incarnation,
        &[0xac, 0x02, 3, 0],
        &incarnation,
        &[0xad, 0x02, 1, 0],
        // The time at which the whole key was last replaced: never.
        &stamp(0),
        // The expiry: present, written at timestamp 7, due at 128 ms.
        &[2],
        &stamp(7),
        &[0x80, 0x01],
        // The integer has one *tally*: an actor, the timestamp and sum of that actor's increments (zigzag-encoded, so 2 means +1),
        // and the timestamp and sum of the increments that were cleared.
        &[1],
        &incarnation,
        &[0xae, 0x02],
        &stamp(3),
        &[2],
        &stamp(0),
        &[0],
        // Three elements. Each has a kind (0 = set member, 1 = hash field), a name, and a list of writes. A write is an entry's
        // index, an event number and a timestamp. First the member "a".
        &[3, 0, 1, b'a', 1, 1, 1],
        &stamp(4),
        // The field "f", with the value "v" and no tallies.
        &[1, 1, b'f', 1, 0, 1],
        &stamp(5),
        &[1, b'v', 0],
        // The field "n", with no writes and one tally of -2.
        &[1, 1, b'n', 0, 1],
        &incarnation,
        &[0xac, 0x02],
        &stamp(6),
        &[3],
        &stamp(0),
        &[0],
    ]
    .concat()
}

#[test]
fn structured_object_format_is_stable() {
    let object = structured();
    assert_eq!(object.encode(), structured_encoding());
    let hash = object.visible(0).unwrap();
    assert_eq!(hash.expires_at_ms, Some(128));
    assert_eq!(format!("{:?}", Vec::from_iter(hash.fields())), r#"[(b"f", b"v"), (b"n", b"-2")]"#);
}

/// Pins the on-disk format. If this test fails, the format has changed and needs a new version byte.
#[test]
fn plain_object_and_context_formats_are_stable() {
    let stamp = [8, 7, 6, 5, 4, 3, 2, 1];
    let incarnation = [0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11];
    let expected: Vec<u8> = [
        &[1, 2][..],
        // The actor with birth 300: three events, and two values. The value of event 3 precedes that of event 2.
        &incarnation,
        &[0xac, 0x02, 3, 2],
        &[2],
        &stamp,
        &[0x80, 0x01, 0],
        &[0],
        &stamp,
        &[3],
        b"xyz",
        // The actor with birth 301: one event, a tombstone.
        &incarnation,
        &[0xad, 0x02, 1, 1],
        &[1],
        &stamp,
    ]
    .concat();
    assert_eq!(sample().encode(), expected);
    assert_eq!(Object::decode(Bytes::from(expected)), Ok(sample()));
    assert_eq!(Object::default().encode(), [1, 0][..]);

    let context: Vec<u8> = [&[1, 2][..], &incarnation, &[0xac, 0x02, 3], &incarnation, &[0xad, 0x02, 1]].concat();
    assert_eq!(sample().context().encode(), context);
    assert_eq!(Context::decode(&context), Ok(sample().context()));
    assert!(Context::default().encode().is_empty());
}

#[test]
fn single_value_overhead_is_under_forty_bytes() {
    // The birth is as large as on a node that has been writing for years. The value has 1 kB and an expiry.
    let actor = Actor { incarnation: u64::MAX, birth: 1 << 50 };
    let value = Value { expires_at_ms: Some(1 << 41), ..bytes_value(&[7; 1000]) };
    let object = Object::default().put(actor, &Context::default(), value);
    assert_eq!(object.encode().len() - 1000, 37);
}

#[test]
fn values_share_the_memory_of_the_input() {
    let encoded = sample().encode();
    let object = Object::decode(encoded.clone()).unwrap();
    let memory = encoded.as_ptr_range();
    let shared = |value: &Value| match &value.payload {
        Payload::Bytes(bytes) if !bytes.is_empty() => memory.contains(&bytes.as_ptr()),
        _ => true,
    };
    assert!(object.siblings().all(|(_, value)| shared(value)));
}

#[test]
fn corrupt_input_yields_specific_errors() {
    let decode = |bytes: &[u8]| Object::decode(Bytes::copy_from_slice(bytes));
    let encoded = sample().encode();
    assert_eq!(decode(&[]), Err(CodecError::Truncated));
    assert_eq!(decode(&[3, 0]), Err(CodecError::Version(3)));
    assert_eq!(decode(&[2, 0]), Err(CodecError::Truncated));
    assert_eq!(decode(&[1, 0, 9, 9]), Err(CodecError::Trailing(2)));
    assert_eq!(decode(&[&encoded[..], &[0]].concat()), Err(CodecError::Trailing(1)));
    // An entry count in two bytes where one is enough.
    assert_eq!(decode(&[1, 0x80, 0x00]), Err(CodecError::NotCanonical));
    // `top` is the tenth byte of the birth's varint. 1 is valid, but 2 needs 65 bits, and 0x81 announces an eleventh byte.
    let birth = |top: u8| [&[1, 1, 0, 0, 0, 0, 0, 0, 0, 0][..], &[0xff; 9], &[top, 1, 0]].concat();
    let (incarnation, trust_all) = (0, |_: Actor| true);
    assert_eq!(decode(&birth(1)).unwrap().own_actor(incarnation, trust_all).unwrap().birth, u64::MAX);
    assert_eq!(decode(&birth(2)), Err(CodecError::NotCanonical));
    assert_eq!(decode(&birth(0x81)), Err(CodecError::NotCanonical));
    let actor = [0, 0, 0, 0, 0, 0, 0, 0, 5];
    let entry = |counter: u8, values: &[u8]| [&actor[..], &[counter], values].concat();
    let object = |entries: &[Vec<u8>]| [&[1, entries.len() as u8][..], &entries.concat()].concat();
    let tombstone = [1, 0, 0, 0, 0, 0, 0, 0, 0];
    assert!(decode(&object(&[entry(1, &[0])])).is_ok());
    assert_eq!(decode(&object(&[entry(0, &[0])])), Err(CodecError::NotCanonical), "an actor without events");
    assert_eq!(
        decode(&object(&[entry(1, &[0]), entry(2, &[0])])),
        Err(CodecError::NotCanonical),
        "an actor twice"
    );
    let two_values = [&[2][..], &tombstone, &tombstone].concat();
    assert!(decode(&object(&[entry(2, &two_values)])).is_ok());
    assert_eq!(
        decode(&object(&[entry(1, &two_values)])),
        Err(CodecError::NotCanonical),
        "more values than events"
    );
    let unknown_flag = [&[1, 8][..], &tombstone[1..]].concat();
    assert_eq!(decode(&object(&[entry(1, &unknown_flag)])), Err(CodecError::NotCanonical));
}

/// Counts and lengths that exceed the input must be rejected before allocation. The ones in this test would require exabytes.
#[test]
fn large_counts_allocate_nothing() {
    let varint_max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let many_entries = [&[1][..], &varint_max].concat();
    assert_eq!(Object::decode(Bytes::from(many_entries.clone())), Err(CodecError::Truncated));
    assert_eq!(Context::decode(&many_entries), Err(ContextError::Malformed(CodecError::Truncated)));
    let many_values = [&ONE_ENTRY_PREFIX[..], &varint_max, &varint_max].concat();
    assert_eq!(Object::decode(Bytes::from(many_values)), Err(CodecError::Truncated));
    // One event and one value, whose flags and timestamp are zero.
    let long_value = [&ONE_ENTRY_PREFIX[..], &[1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0], &varint_max].concat();
    assert_eq!(Object::decode(Bytes::from(long_value)), Err(CodecError::Truncated));
}

#[test]
fn contexts_are_bounded() {
    let actors = |count| (0..count).map(|birth| (Actor { incarnation: 1, birth }, 1));
    let long: Context = actors(7000).collect();
    let encoded = long.encode();
    let too_long = ContextError::TooLong { bytes: encoded.len(), bytes_max: Context::BYTES_MAX };
    assert_eq!(Context::decode(&encoded), Err(too_long));
    let fits: Context = actors(5000).collect();
    assert_eq!(Context::decode(&fits.encode()), Ok(fits));

    let actor = Actor { incarnation: 1, birth: 1 };
    let at_limit = Context::from_iter([(actor, Context::COUNTER_MAX)]);
    assert_eq!(Context::decode(&at_limit.encode()), Ok(at_limit.clone()));
    let beyond = Context::from_iter([(actor, Context::COUNTER_MAX + 1)]);
    assert_eq!(Context::decode(&beyond.encode()), Err(ContextError::Counter(Context::COUNTER_MAX + 1)));
    // Even after a forged maximum counter, the key can still be written.
    let object = Object::default().put(actor, &at_limit, bytes_value(b"x"));
    assert_eq!(Object::decode(object.encode()), Ok(object));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    /// Any input that decodes as an object or a context is its canonical encoding, and no input causes a panic.
    #[test]
    fn untrusted_bytes_are_rejected_or_canonical(bytes in hostile()) {
        let bytes = Bytes::from(bytes);
        if let Ok(object) = Object::decode(bytes.clone()) {
            prop_assert_eq!(&object.encode(), &bytes);
            let now_ms = 7;
            let _ = (object.context(), object.merge(&sample()), object.visible(now_ms));
        }
        if let Ok(context) = Context::decode(&bytes) {
            prop_assert_eq!(context.encode(), bytes);
        }
    }

    #[test]
    fn truncated_object_is_rejected(keep in 0.0..1.0f64) {
        for encoded in [sample().encode(), structured().encode()] {
            let kept = (encoded.len() as f64 * keep) as usize;
            prop_assert_eq!(Object::decode(encoded.slice(..kept)), Err(CodecError::Truncated));
        }
    }
}

/// Generates random bytes, random bytes after a valid prefix, and valid encodings with a few bytes changed. Changed encodings get
/// furthest into the decoder.
fn hostile() -> impl Strategy<Value = Vec<u8>> {
    let good = prop_oneof![
        Just(sample().encode().to_vec()),
        Just(sample().context().encode().to_vec()),
        Just(structured().encode().to_vec()),
    ];
    let changes = prop::collection::vec((any::<prop::sample::Index>(), small_or_any()), 0..4);
    let changed = (good, changes).prop_map(|(mut bytes, changes)| {
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        bytes
    });
    let noise = prop::collection::vec(small_or_any(), 0..60);
    let prefixed = noise.clone().prop_map(|noise| [&ONE_ENTRY_PREFIX[..], &noise].concat());
    prop_oneof![3 => changed, 1 => noise, 2 => prefixed]
}

fn small_or_any() -> impl Strategy<Value = u8> + Clone {
    prop_oneof![0u8..4, any::<u8>()]
}
