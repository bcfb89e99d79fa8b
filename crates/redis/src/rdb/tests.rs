//! Tests of the RDB reader and writer, mostly on hand-written bytes. A `kind` is an RDB type byte. In a file, a key is its type byte,
//! its name and its value. A short string is its length in one byte, followed by its bytes.

use super::convert::convert;
use super::value::put_value;
use super::writer::{put_length, put_string};
use super::*;

fn id(ms: u64, sequence: u64) -> EntryId {
    EntryId { ms, sequence }
}

fn values_of_every_type() -> Vec<Value> {
    let text = |text: &str| Bytes::from(text.to_owned());
    let many = |count: i64| (0..count).map(|at| Bytes::from((at * 977).to_string())).collect::<Vec<_>>();
    let entry = |at: u64| Entry {
        id: id(1000 + at / 3, at % 3),
        fields: vec![text("name"), Bytes::from(vec![at as u8; 70])],
    };
    let pending = |at: u64, consumer| Pending {
        id: id(1000 + at, 0),
        consumer: text(consumer),
        delivered_ms: 5 + at,
        delivery_count: 2,
    };
    let consumer = |name| Consumer { name: text(name), seen_ms: 77 };
    vec![
        Value::String(Bytes::from_static(b"\0\xff binary")),
        Value::String(Bytes::from(vec![7; 20_000])),
        Value::List(many(300)),
        Value::Set(many(70)),
        value::hash(vec![(text("a"), text("")), (text(""), text("b"))]),
        Value::Hash(
            [(text("a"), None), (text("b"), Some(2_000_000_000_000)), (text("c"), Some(u64::MAX - 1))]
                .map(|(name, expires_at_ms)| Field { value: name.clone(), name, expires_at_ms })
                .to_vec(),
        ),
        Value::SortedSet(vec![(text("a"), f64::INFINITY), (text("b"), -0.1), (text("c"), 1e300)]),
        Value::Stream(Stream {
            entries: (0..250).map(entry).collect(),
            last: id(2000, 1),
            max_deleted: id(0, 0),
            added: 250,
            groups: vec![Group {
                name: text("workers"),
                last: id(1002, 0),
                read: 7,
                pending: vec![pending(0, "x"), pending(1, "y"), pending(2, "x")],
                consumers: vec![consumer("x"), consumer("y"), consumer("idle")],
            }],
        }),
    ]
}

#[test]
fn dump_and_restore_round_trip() {
    for value in values_of_every_type() {
        assert_eq!(restore(&dump(&value)).unwrap(), value);
    }
}

#[test]
fn counters_of_a_stream_are_kept_except_in_commands_for_any_redis() {
    let Some(Value::Stream(mut stream)) = values_of_every_type().pop() else { panic!("expected a stream") };
    (stream.added, stream.max_deleted, stream.groups[0].read) = (900, id(5, 1), 0);
    let (key, value, mut piece) = (Bytes::from("key"), Value::Stream(stream), Piece::default());
    assert_eq!(restore(&restore_command(&key, &value, None, IfExists::Keep)[3]).unwrap(), value);
    piece.push(0, &key, &value, None);
    let (file, mut commands) = (file_of("REDIS0009", &[&piece.into_bytes()]), Vec::new());
    assert_eq!(read_items(&file, 0).unwrap()[0].value.as_ref(), Ok(&value));
    convert(&file[..], &mut commands, false, 0, |_, _| {}).unwrap();
    assert!(commands.ends_with(&[&dump(&value)[..], b"\r\n$6\r\nABSTTL\r\n"].concat()));
}

#[test]
fn corruption_is_detected_and_never_causes_a_panic() {
    for value in values_of_every_type() {
        let payload = dump(&value);
        for at in (0..payload.len()).step_by(payload.len() / 300 + 1) {
            let mut corrupted = payload.to_vec();
            corrupted[at] ^= 0x55;
            assert!(restore(&corrupted).is_err(), "the checksum detects the corruption");
            assert!(restore(&payload[..at]).is_err());
            // A client could send corrupt data with a valid checksum. That must not cause a panic either.
            let checksum = CHECKSUM.checksum(&corrupted[..payload.len() - 8]);
            corrupted.truncate(payload.len() - 8);
            corrupted.extend(checksum.to_le_bytes());
            let _ = restore(&corrupted);
        }
    }
}

/// Covers the encodings that only older or newer Redis versions write. The bytes are written by hand from Redis's source code.
#[test]
fn every_encoding_is_read() {
    let text = |text: &str| Bytes::from(text.to_owned());
    let texts = |all: &[&str]| all.iter().map(|one| text(one)).collect::<Vec<_>>();
    let pairs =
        |all: &[(&str, &str)]| all.iter().map(|(name, value)| (text(name), text(value))).collect::<Vec<_>>();
    // The elements "a", 5, 300 and "b", each preceded by the length of the previous one.
    let ziplist = b"\x17\0\0\0\x13\0\0\0\x04\0\0\x01a\x03\xf6\x02\xc0\x2c\x01\x04\x01b\xff";
    // The same elements, each followed by its own length.
    let listpack = b"\x12\0\0\0\x04\0\x81a\x02\x05\x01\xc1\x2c\x02\x81b\x02\xff";
    // A listpack of integers of different widths.
    let numbers = b"\x1b\0\0\0\x05\0\xdf\xff\x02\xf1\0\x80\x03\xf2\0\0\x80\x04\xf3\0\0\0\x80\x05\0\x01\xff";
    // A hash with expiring fields: 8 bytes for the earliest expiry time, then a listpack of (field, value, expiry time). 0 means no expiry.
    let hash_with_expiry = |expiry: u8| {
        let fields = [15_u8, 0, 0, 0, 3, 0, 0x81, b'f', 2, 0x81, b'v', 2, expiry, 1, 0xff];
        [&[0; 8][..], &[fields.len() as u8], &fields].concat()
    };
    let string = |bytes: &[u8]| [&[bytes.len() as u8], bytes].concat();
    let compressed = b"\xc3\x05\x0a\x00a\xe0\x00\x00";
    let error = |description: &str| Err(description.to_owned());
    let cases: Vec<(u8, Vec<u8>, Result<Value, String>)> = vec![
        // Strings: integers of 8, 16 and 32 bits, compressed, and with a 32-bit length.
        (0, b"\xc0\xfb".to_vec(), Ok(Value::String(text("-5")))),
        (0, b"\xc1\x2c\x01".to_vec(), Ok(Value::String(text("300")))),
        (0, b"\xc2\0\0\0\x80".to_vec(), Ok(Value::String(text("-2147483648")))),
        (0, compressed.to_vec(), Ok(Value::String(text("aaaaaaaaaa")))),
        (0, b"\x80\0\0\0\x01x".to_vec(), Ok(Value::String(text("x")))),
        // A sorted set with scores as text.
        (
            3,
            b"\x02\x01a\x031.5\x01b\xff".to_vec(),
            Ok(Value::SortedSet(vec![(text("a"), 1.5), (text("b"), f64::NEG_INFINITY)])),
        ),
        // A hash as a zipmap, a list as a ziplist, and a set as an intset.
        (9, string(b"\x01\x01f\x02\x01vw.\xff"), Ok(value::hash(pairs(&[("f", "vw")])))),
        (10, string(ziplist), Ok(Value::List(texts(&["a", "5", "300", "b"])))),
        (11, string(b"\x02\0\0\0\x02\0\0\0\xff\xff\x07\0"), Ok(Value::Set(texts(&["-1", "7"])))),
        // A sorted set and a hash as ziplists.
        (12, string(ziplist), error("a score is not a number")),
        (13, string(ziplist), Ok(value::hash(pairs(&[("a", "5"), ("300", "b")])))),
        // A list as a quicklist of ziplists.
        (
            14,
            [b"\x02", &string(ziplist)[..], &string(ziplist)].concat(),
            Ok(Value::List(texts(&["a", "5", "300", "b", "a", "5", "300", "b"]))),
        ),
        // A hash as a listpack.
        (16, string(listpack), Ok(value::hash(pairs(&[("a", "5"), ("300", "b")])))),
        // A list as a quicklist of one plain element and one listpack.
        (
            18,
            [b"\x02\x01\x01x\x02", &string(listpack)[..]].concat(),
            Ok(Value::List(texts(&["x", "a", "5", "300", "b"]))),
        ),
        // A set as a listpack.
        (20, string(numbers), Ok(Value::Set(texts(&["-1", "-32768", "-8388608", "-2147483648", "0"])))),
        // Hashes whose fields may expire: plain, and as a listpack.
        (24, [&[0; 8][..], b"\x01\0\x01f\x01v"].concat(), Ok(value::hash(pairs(&[("f", "v")])))),
        (25, hash_with_expiry(0), Ok(value::hash(pairs(&[("f", "v")])))),
        // JSON documents: Dragonfly's, and versions 2 to 4 of Redis's.
        (30, string(b"[ 1 ]"), Ok(Value::Json(text("[1]")))),
        (7, b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x02\x05\x02{}\x02\0\0".to_vec(), Ok(Value::Json(text("{}")))),
        (7, b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\xc0\x07\0".to_vec(), Ok(Value::Json(text("7")))),
        (7, b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05\x02\x81\x01\0".to_vec(), Ok(Value::Json(text("[1]")))),
        // A module's value with unexpected fields.
        (
            7,
            b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x02\x07\x05\x01x\x04\0\0\0\0\0\0\0\0\0".to_vec(),
            error("data of the module ReJSON-RL"),
        ),
    ];
    for (kind, bytes, expected) in cases {
        let (mut reader, rdb_version) = (Reader::new(&bytes[..]), 12);
        let found = match value::read(&mut reader, kind, rdb_version) {
            Ok(Decoded { value, member_expiries }) if member_expiries.is_empty() => Ok(value),
            Err(RdbError::Unsupported(description)) => Err(description),
            Err(RdbError::Corrupt(reason)) => Err(reason.to_owned()),
            other => panic!("kind {kind}: {other:?}"),
        };
        assert_eq!(found, expected, "kind {kind}");
        assert_eq!(reader.byte_or_end().unwrap(), None);
    }
}

/// Each payload is a list of two compressed strings that repeat the letter a.
#[test]
fn decompressed_size_of_client_payloads_is_limited() {
    let list = |repeated: usize| {
        // Every three compressed bytes expand to 264 bytes.
        let compressed = [&b"\0a"[..], &b"\xe0\xff\0".repeat(repeated)].concat();
        let mut list = BytesMut::from(&b"\x01\x02"[..]);
        for _ in 0..2 {
            list.put_u8(0xc3);
            put_length(&mut list, compressed.len());
            put_length(&mut list, 1 + 264 * repeated);
            list.put_slice(&compressed);
        }
        append_footer(list, VERSION_WRITTEN)
    };
    let (small, large) = (list(1000), list((17 << 20) / 264));
    assert_eq!(restore(&small).unwrap(), Value::List(vec![Bytes::from(vec![b'a'; 264_001]); 2]));
    assert!(matches!(restore(&large), Err(RdbError::Unsupported(_))));
    // `restore_at` is for payloads from a Redis server, and has no limit.
    let now_ms = 0;
    assert!(restore_at(&large, now_ms).is_ok());
}

#[test]
fn file_is_converted_to_commands_and_skipped_keys_are_reported() {
    let mut file = BytesMut::from(&b"REDIS0011"[..]);
    let put = |file: &mut BytesMut, bytes: &[u8], strings: &[&str]| {
        file.put_slice(bytes);
        strings.iter().for_each(|string| put_string(file, string.as_bytes()));
    };
    let value = Value::String(Bytes::from("v"));
    let without_type_byte = |value: &Value| {
        let mut to = BytesMut::new();
        put_value(&mut to, value);
        to[1..].to_vec()
    };
    // An auxiliary field and a function library.
    put(&mut file, b"\xfa", &["redis-ver", "7.2.0"]);
    put(&mut file, b"\xf5", &["#!lua name=mylib"]);
    // Database 0, its key counts, and a string.
    put(&mut file, b"\xfe\0\xfb\x02\x01\0", &["a"]);
    file.put_slice(&without_type_byte(&value));
    // A string that expires at 1,000 ms.
    put(&mut file, b"\xfc\xe8\x03\0\0\0\0\0\0\0", &["gone"]);
    file.put_slice(&without_type_byte(&value));
    // A module's value: the module ID, and no fields.
    put(&mut file, b"\x07", &["foreign"]);
    put_length(&mut file, 5u64);
    file.put_u8(0);
    // Database 3, and a string with an idle time that expires at 2,000 ms.
    put(&mut file, b"\xfe\x03\xfc\xd0\x07\0\0\0\0\0\0\xf8\x09\0", &["b"]);
    file.put_slice(&without_type_byte(&value));
    // The end of the file.
    file.put_u8(0xff);
    let checksum = CHECKSUM.checksum(&file);
    file.put_u64_le(checksum);

    let (replace, now_ms) = (true, 1000);
    let (mut commands, mut unsupported) = (Vec::new(), Vec::new());
    let converted = convert(&file[..], &mut commands, replace, now_ms, |key, loss| {
        unsupported.push((key.to_vec(), loss.to_owned()))
    });
    assert_eq!(
        converted.unwrap(),
        ConversionStats { keys: 2, expired: 1, unsupported: 1, libraries: 1, warning: None }
    );
    let reason = String::from("skipped: data of the module AAAAAAAAA cannot be stored in Annulus");
    assert_eq!(unsupported, [(b"foreign".to_vec(), reason)]);
    let payload = dump(&value).escape_ascii().to_string();
    let restore_request = |key: &str, expiry: &str| {
        let length = expiry.len();
        format!(
            "*6\\r\\n$7\\r\\nRESTORE\\r\\n$1\\r\\n{key}\\r\\n${length}\\r\\n{expiry}\\r\\n$13\\r\\n{payload}\\r\\n$6\\r\\nABSTTL\\r\\n$7\\r\\nREPLACE\\r\\n"
        )
    };
    let select = "*2\\r\\n$6\\r\\nSELECT\\r\\n$1\\r\\n3\\r\\n";
    let load =
        "*4\\r\\n$8\\r\\nFUNCTION\\r\\n$4\\r\\nLOAD\\r\\n$7\\r\\nREPLACE\\r\\n$16\\r\\n#!lua name=mylib\\r\\n";
    assert_eq!(
        commands.escape_ascii().to_string(),
        format!("{}{select}{}{load}", restore_request("a", "0"), restore_request("b", "2000"))
    );

    file[12] ^= 1;
    let corrupted = convert(&file[..], Vec::new(), replace, now_ms, |_, _| {});
    assert!(matches!(corrupted, Err(RdbError::Checksum)), "{corrupted:?}");
}

#[test]
fn conversion_skips_the_keys_of_missing_databases() {
    let (file, mut commands) = (file_of("REDIS0009", &[b"\xfe\x10", b"\0\x01k\x01v"]), Vec::new());
    let (replace, now_ms) = (true, 0);
    let converted = convert(&file[..], &mut commands, replace, now_ms, |_, _| {}).unwrap();
    assert_eq!((converted.keys, converted.unsupported, commands), (0, 1, Vec::new()));
}

/// Builds an RDB file from a header such as `REDIS0009` and raw records, without a checksum.
fn file_of(magic: &str, parts: &[&[u8]]) -> Vec<u8> {
    [magic.as_bytes(), &parts.concat(), b"\xff", &[0; 8]].concat()
}

/// Reads all keys of a file, omitting members that have expired by `now_ms`.
fn read_items(file: &[u8], now_ms: u64) -> Result<Vec<Item>, RdbError> {
    let (mut file, mut items) = (File::open(file)?.as_of(now_ms), Vec::new());
    while let Some(item) = file.next_item()? {
        items.push(item);
    }
    Ok(items)
}

#[test]
fn only_padding_and_a_transfer_mark_may_follow_the_end_of_a_file() {
    let file = file_of("REDIS0009", &[b"\xfa\x0caof-preamble\xc0\0", b"\0\x01k\x01v"]);
    let preamble = file_of("REDIS0009", &[b"\xfa\x0caof-preamble\xc0\x01", b"\0\x01k\x01v"]);
    let mut with_checksum = file[..file.len() - 8].to_vec();
    with_checksum.put_u64_le(CHECKSUM.checksum(&with_checksum));
    let filled = |start: &[u8], bytes: usize| [start, &vec![b'*'; bytes - start.len()]].concat();
    for (case, bytes, is_valid) in [
        ("a transfer mark", [&with_checksum[..], &[b'f'; 40]].concat(), true),
        ("more than a mark", [&with_checksum[..], &[b'f'; 41]].concat(), false),
        ("Dragonfly's padding", filled(&file, 4096), true),
        ("an incomplete block", filled(&file, 4095), false),
        ("another block", filled(&file, 8192), false),
        ("commands that fill a block", filled(&preamble, 4096), false),
        ("a file that fills a block", filled(&file.repeat(2), 4096), false),
        ("a block after a checksum", filled(&with_checksum, 4096), false),
    ] {
        assert_eq!(read_items(&bytes, 0).is_ok(), is_valid, "{case}");
    }
}

/// Two concatenated payloads end with a valid checksum, that of the second payload. The checksum alone therefore
/// does not detect the extra data.
#[test]
fn data_after_the_end_of_a_payload_is_an_error() {
    let payload = dump(&Value::String("value".into()));
    assert!(matches!(restore(&payload.repeat(2)), Err(RdbError::Corrupt(_))));
    assert!(matches!(restore(&[&payload[..], b"\n"].concat()), Err(RdbError::Checksum)));
    let libraries = dump_libraries([Bytes::from("code")].iter());
    assert!(restore_libraries(&libraries).is_ok() && restore_libraries(&libraries.repeat(2)).is_err());
}

/// Each payload is a hash with two fields: a, which expires at about 1,900,000,000 s, and b, which never expires. The exception is
/// type 32, a set with those two members.
#[test]
fn expiring_fields_are_read_in_every_servers_format() {
    let valkey_dump = b"\x16\x02\x01a\xc0\x01{8\xd3`\xba\x01\0\0\x01b\xc0\x02\xff\xff\xff\xff\xff\xff\xff\xffP\0\xd42\xad\xd5\x96\x9d0>";
    let redis_dump = b"\x19{8\xd3`\xba\x01\0\0\x1d\x1d\0\0\0\x06\0\x81a\x02\x01\x01\xf4{8\xd3`\xba\x01\0\0\t\x81b\x02\x02\x01\0\x01\xff\x0c\0\x07\xd3<\xf6\xb3\xbaN\xe7";
    let field =
        |name, value, expires_at_ms| Field { name: Bytes::from(name), value: Bytes::from(value), expires_at_ms };
    let expected = Value::Hash(vec![field("a", "1", Some(1_900_000_000_123)), field("b", "2", None)]);
    for dumped in [&valkey_dump[..], redis_dump] {
        assert_eq!(restore(dumped).unwrap(), expected);
    }
    let at = |ms: u64| ms.to_le_bytes();
    let listpack = |fields: &[&[u8]]| {
        let elements: Vec<_> = fields.iter().map(|field| compact::Element::String(field)).collect();
        let listpack = compact::put_listpack(&elements);
        [&[listpack.len() as u8], &listpack[..]].concat()
    };
    let (a, b) = (&b"\x01a\x011"[..], &b"\x01b\x012"[..]);
    let triples = listpack(&[b"a", b"1", b"1900000000123", b"b", b"2", b"0"]);
    let absolute = [&b"\x81"[..], &1_900_000_000_123_u64.to_be_bytes()].concat();
    let cases: [(&str, u8, Vec<u8>); 7] = [
        // The dumps above, without their type byte and their 10-byte footer.
        ("VALKEY080", 22, valkey_dump[1..valkey_dump.len() - 10].to_vec()),
        ("REDIS0012", 25, redis_dump[1..redis_dump.len() - 10].to_vec()),
        // Redis, with expiry times relative to the earliest one.
        ("REDIS0012", 24, [&at(1_900_000_000_120)[..], b"\x02\x04", a, b"\0", b].concat()),
        // Release candidates of Redis 7.4: a listpack, and plain fields.
        ("REDIS0012", 23, triples),
        ("REDIS0012", 22, [&b"\x02"[..], &absolute, a, b"\0", b].concat()),
        // Dragonfly's hash and set. It counts seconds since its own epoch.
        ("REDIS0009", 31, [&b"\x02"[..], a, b"\x09224790400", b, b"\xc0\xff"].concat()),
        ("REDIS0009", 32, b"\x02\x01a\x09224790400\x01b\xc0\xff".to_vec()),
    ];
    for (magic, kind, bytes) in cases {
        let file = file_of(magic, &[&[kind], b"\x01h", &bytes]);
        let found = |now_ms| {
            let items = read_items(&file, now_ms).unwrap_or_else(|error| panic!("type {kind}: {error}"));
            let [item] = &items[..] else { panic!("type {kind}: {items:?}") };
            item.value.clone()
        };
        let (before_expiry, after_expiry) = (found(1_899_999_999_999), found(1_900_000_000_123));
        if kind == 32 {
            assert_eq!(before_expiry, Err(String::from("a set with expiring members")));
            assert_eq!(after_expiry, Ok(Value::Set(vec![Bytes::from("b")])));
            continue;
        }
        // Dragonfly's resolution is one second.
        let at_ms = if kind == 31 { 1_900_000_000_000 } else { 1_900_000_000_123 };
        let both = Value::Hash(vec![field("a", "1", Some(at_ms)), field("b", "2", None)]);
        assert_eq!(before_expiry, Ok(both), "type {kind}");
        assert_eq!(after_expiry, Ok(Value::Hash(vec![field("b", "2", None)])), "type {kind}");
    }
}

#[test]
fn huge_expiry_time_does_not_panic() {
    // A Dragonfly hash whose field expires after `i64::MAX` seconds.
    let file = file_of("REDIS0009", &[b"\x1f\x01h", b"\x01\x01a\x011\x139223372036854775807"]);
    assert!(read_items(&file, 0).unwrap()[0].value.as_ref().unwrap().has_expiring_fields());
}

#[test]
fn keydb_auxiliary_fields_after_values_are_read() {
    // A string followed by the auxiliary field with its write time.
    let mut dumped = b"\0\x01v\xfa\x0bmvcc-tstamp\x03123\x09\0".to_vec();
    let checksum = CHECKSUM.checksum(&dumped);
    dumped.extend(checksum.to_le_bytes());
    assert_eq!(restore(&dumped).unwrap(), Value::String(Bytes::from("v")));

    let expires = |member: &[u8], at_ms: &[u8]| {
        let string = |string: &[u8]| [&[string.len() as u8], string].concat();
        [
            b"\xfa",
            &string(b"keydb-subexpire-key")[..],
            &string(member),
            b"\xfa",
            &string(b"keydb-subexpire-when"),
            &string(at_ms),
        ]
        .concat()
    };
    // The sets s = {a, b, c} and t = {a}, and a cron job. The file is read at 2,000 ms, when only b has an expiry in the future.
    let set = b"\x02\x01s\x03\x01a\x01b\x01c";
    let expired_set = b"\x02\x01t\x01\x01a";
    let task = [&b"\x40\x04task\x03lua"[..], &[0; 16], b"\x01\x01k\0"].concat();
    let parts = [
        &set[..],
        &expires(b"a", b"1000"),
        &expires(b"b", b"3000"),
        expired_set,
        &expires(b"a", b"1"),
        &task,
        b"\0\x01x\x01y",
    ];
    let items = read_items(&file_of("REDIS0009", &parts), 2000).unwrap();
    let found: Vec<_> = items.iter().map(|item| (&item.key[..], &item.value, item.expires_at_ms)).collect();
    let members =
        |members: &[&'static str]| Ok(Value::Set(members.iter().map(|&member| Bytes::from(member)).collect()));
    let expected = [
        (&b"s"[..], &Err(String::from("a set with expiring members")), None),
        (b"t", &members(&[]), Some(0)),
        (b"task", &Err(String::from("a KeyDB cron job")), None),
        (b"x", &Ok(Value::String(Bytes::from("y"))), None),
    ];
    assert_eq!(found, expected);
    assert_eq!(read_items(&file_of("REDIS0009", &parts), 3000).unwrap()[0].value, members(&["c"]));
}

/// Dragonfly's types are skipped, and unknown types are reported by number.
#[test]
fn unsupported_types_are_reported() {
    let (double, string) = ([0; 8], b"\x03abc");
    let bloom = [&b"\0"[..], &double, &double, b"\x01\x02\x03\x02\x05"].concat();
    let cases: [(u8, &str, Vec<u8>); 6] = [
        (30, "a JSON document that is too large, too deep or invalid", string.to_vec()),
        (33, "a Bloom filter of Dragonfly", [&bloom[..], string, b"\x05", string].concat()),
        (34, "a Bloom filter of Dragonfly", [&bloom[..], b"\x05\x02ab", string, b"\x05\x01\x01a"].concat()),
        (35, "a Count-Min sketch", [&b"\x02\x01\x09"[..], &[0; 16]].concat()),
        (36, "a Top-K list", [&b"\0\x01\x02\x03"[..], &double, b"\x01", string, b"\x07", string].concat()),
        (37, "a cuckoo filter", b"\x01\x02\x03\x04\x05\x06\x01\x03\x03abc".to_vec()),
    ];
    for (kind, description, bytes) in cases {
        // The unsupported key is followed by Dragonfly's memcached metadata and the string x, which must still be read.
        let file = file_of("REDIS0009", &[&[kind], b"\x01k", &bytes, b"\xdc\x02\0\0\0\0\0\0\0\0\x01x\x01y"]);
        let items = read_items(&file, 0).unwrap_or_else(|error| panic!("type {kind}: {error}"));
        assert_eq!(items[0].value, Err(description.to_owned()));
        assert_eq!((items.len(), &items[1].key[..]), (2, &b"x"[..]));
    }
    let unknown = read_items(&file_of("REDIS0016", &[b"\0\x01x\x01y", b"\x24\x03key\x01"]), 0).unwrap_err();
    let expected = "key \"key\" has unknown type 36. Its length is unknown, so the keys after it \
                    cannot be read; delete it on the source server and save again";
    assert_eq!(unknown.to_string(), expected);
    let unknown = read_items(&file_of("REDIS0012", &[b"\xc9\x01"]), 0).unwrap_err();
    assert!(unknown.to_string().starts_with("unknown RDB opcode 201;"));
}

/// Covers streams written by Redis 8.6 and later, and a stream whose recorded length differs from its number of entries.
#[test]
fn streams_are_read_in_every_encoding() {
    let entry = Entry { id: id(1, 1), fields: vec![Bytes::from("f"), Bytes::from("v")] };
    // A stream as dumped by Redis 7.2, without its groups.
    let stream = b"\x01\x10\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\x1d\x1d\0\0\0\x0a\0\x01\x01\0\x01\x01\x01\x81f\x02\0\x01\x02\x01\0\x01\0\x01\x81v\x02\x04\x01\xff\x01\x01\x01\x01\x01\0\0\x01";
    // The state of idempotent producers, which types 26 and 27 append.
    let producers = b"\x0a\x0a\x01\x01p\x01\x03iid\x01\x01\x01\0";
    let pending = [&1_u64.to_be_bytes()[..], &1_u64.to_be_bytes()].concat();
    // The entry was delivered once, and its consumer then released it. Type 27 lists such entries after the consumers.
    let group =
        [&b"\x01\x01g\x01\x01\x01\x01"[..], &pending, &5_u64.to_le_bytes(), b"\x01\0\x01", &pending].concat();
    let with_groups =
        |groups| Stream { entries: vec![entry.clone()], last: id(1, 1), max_deleted: id(0, 0), added: 1, groups };
    let unowned = Pending { id: id(1, 1), consumer: Bytes::new(), delivered_ms: 5, delivery_count: 1 };
    let expected_group = Group {
        name: Bytes::from("g"),
        last: id(1, 1),
        read: 1,
        pending: vec![unowned],
        consumers: vec![Consumer::default()],
    };
    // The original encoding (type 15), with a recorded length of 7.
    let with_wrong_length = [&stream[..stream.len() - 8], b"\x07\x01\x01\0"].concat();
    for (kind, bytes, expected) in [
        (21, [&stream[..], b"\0"].concat(), with_groups(Vec::new())),
        (26, [&stream[..], b"\0", producers].concat(), with_groups(Vec::new())),
        (27, [&stream[..], &group, producers].concat(), with_groups(vec![expected_group])),
        (15, with_wrong_length, Stream { added: 7, ..with_groups(Vec::new()) }),
    ] {
        let items = read_items(&file_of("REDIS0014", &[&[kind], b"\x01s", &bytes]), 0);
        let items = items.unwrap_or_else(|error| panic!("type {kind}: {error}"));
        assert_eq!(items[0].value, Ok(Value::Stream(expected)), "type {kind}");
    }
}

/// Earlier releases could write a NaN score to a backup.
#[test]
fn nan_score_is_zero_in_a_backup_and_rejected_by_restore() {
    let members = |score| Value::SortedSet(vec![(Bytes::from("a"), score)]);
    assert!(matches!(restore(&dump(&members(f64::NAN))), Err(RdbError::Corrupt(_))));
    // A `Piece` is a section of a backup's RDB file.
    let (mut piece, database, expires_at_ms) = (Piece::default(), 0, None);
    piece.push(database, b"z", &members(f64::NAN), expires_at_ms);
    let items = read_items(&file_of("REDIS0009", &[&piece.into_bytes()]), 0).unwrap();
    assert_eq!(items[0].value, Ok(members(0.0)));
}

#[test]
fn value_comparison_ignores_order_except_in_lists() {
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    for value in values_of_every_type() {
        assert!(value.is_same(&value));
    }
    let set = |members: [&'static str; 2]| Value::Set(members.map(text).to_vec());
    assert!(set(["a", "b"]).is_same(&set(["b", "a"])) && !set(["a", "b"]).is_same(&set(["a", "c"])));
    let sorted = |members: [(&'static str, f64); 2]| Value::SortedSet(members.map(|(a, b)| (text(a), b)).to_vec());
    assert!(sorted([("a", 1.0), ("b", 2.0)]).is_same(&sorted([("b", 2.0), ("a", 1.0)])));
    assert!(!sorted([("a", 1.0), ("b", 2.0)]).is_same(&sorted([("b", 1.0), ("a", 2.0)])));
    let list = |elements: [&'static str; 2]| Value::List(elements.map(text).to_vec());
    assert!(!list(["a", "b"]).is_same(&list(["b", "a"])));
}
