//! Fuzz tests for the parsers of untrusted input: client requests, RDB files from other servers, and the ACL file.
//!
//! `fuzz` runs a closure repeatedly with new seeds. `mutate` and `mutate_text` corrupt their second argument at random, and may append
//! a suffix of their third argument. `with_memory_limit` panics if its closure allocates more than the given number of bytes.

use crate::commands::sets::CollectionScan;
use crate::config::Limits;
use crate::glob;
use crate::protocol::parse::{ProtocolError, Request, RequestParser, integer};
use crate::rdb::{File, Piece, dump};
use crate::types::encoding::bloom::Header;
use crate::types::value::{Field, Value};
use crate::users::acl_file;
use annulus_fuzz::{FuzzRng, fuzz, mutate, mutate_text, with_memory_limit};
use bytes::{Bytes, BytesMut};
use dynamo::object::Kind;

fn limits() -> Limits {
    Limits {
        key_bytes_max: 100,
        value_bytes_max: 2000,
        connection_request_bytes_max: 8000,
        command_arguments_max: 200,
        ..Limits::default()
    }
}

/// Maximum length of an unterminated line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Parses a stream that arrives in the chunks `reads`, and checks that memory use stays bounded.
fn parse(reads: &[&[u8]], authenticated: bool) -> (Vec<Request>, Option<ProtocolError>) {
    let mut parser = RequestParser::new(&limits());
    parser.authenticated = authenticated;
    let mut input = BytesMut::new();
    let mut requests = Vec::new();
    for read in reads {
        input.extend_from_slice(read);
        loop {
            // The parser needs memory for the position of each argument, and for a copy of the words of one inline command.
            let memory_limit = 64 * input.len() + 4096;
            match with_memory_limit(memory_limit, || parser.next(&mut input)) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(error) => return (requests, Some(error)),
            }
        }
        let buffered_max = limits().connection_request_bytes_max + limits().value_bytes_max + LINE_BYTES_MAX + 64;
        assert!(input.len() <= buffered_max, "{} bytes buffered for an incomplete request", input.len());
        let needed = parser.bytes_needed(&input);
        assert!(needed <= limits().value_bytes_max + 2, "{needed} bytes requested in one read");
    }
    (requests, None)
}

/// Returns a random request: usually a RESP array, and sometimes an inline command.
fn random_request(rng: &mut FuzzRng) -> Vec<u8> {
    let words = 1 + rng.below(6);
    if rng.one_in(5) {
        let mut line = Vec::new();
        for _ in 0..words {
            let word: &[u8] = rng.pick::<&[u8]>(&[b"SET", b"\"a b\"", b"'it\\'s'", b"\"\\x41\\n\"", b"k", b"  "]);
            line.extend_from_slice(word);
            line.push(b' ');
        }
        line.extend_from_slice(rng.pick::<&[u8]>(&[b"\r\n", b"\n"]));
        return line;
    }
    let mut bytes = format!("*{words}\r\n").into_bytes();
    for _ in 0..words {
        let length = *rng.pick(&[0, 1, 3, 30, 1999, 2000, 2001, 5000]);
        bytes.extend_from_slice(format!("${length}\r\n").as_bytes());
        bytes.extend(rng.bytes(length));
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Small requests that announce huge, negative or zero sizes, and blank lines.
const BOMBS: [&[u8]; 12] = [
    b"*1048576\r\n",
    b"*200\r\n$0\r\n\r\n$0\r\n",
    b"*201\r\n",
    b"*2147483647\r\n$2147483647\r\n",
    b"*-2147483648\r\n",
    b"*3\r\n$536870912\r\n",
    b"*3\r\n$536870913\r\n",
    b"*9223372036854775807\r\n",
    b"*1\r\n$9223372036854775807\r\n",
    b"*1\r\n$-1\r\n",
    b"*0\r\n*0\r\n*-1\r\n",
    b"\r\n\r\n\n\n \n",
];

#[test]
fn any_split_of_any_stream_parses_identically_in_bounded_memory() {
    fuzz("requests", |rng| {
        let valid: Vec<u8> = (0..1 + rng.below(5)).flat_map(|_| random_request(rng)).collect();
        let mut bytes = match rng.below(4) {
            0 => valid,
            _ => {
                let bomb = *rng.pick(&BOMBS);
                mutate(rng, &valid, bomb)
            }
        };
        if rng.one_in(6) {
            let at = rng.below(bytes.len());
            let bomb = rng.pick(&BOMBS).repeat(1 + rng.below(3));
            drop(bytes.splice(at..at, bomb));
        }
        if rng.one_in(200) {
            bytes.extend(std::iter::repeat_n(*rng.pick(b"*$1a\" "), LINE_BYTES_MAX + rng.below(9)));
        }
        let authenticated = !rng.one_in(4);
        let whole = parse(&[&bytes], authenticated);
        let mut reads = Vec::new();
        let mut rest = &bytes[..];
        let longest = *rng.pick(&[1, 3, 40, 3000]);
        while !rest.is_empty() {
            let (read, after) = rest.split_at((1 + rng.below(longest)).min(rest.len()));
            reads.push(read);
            rest = after;
        }
        assert_eq!(parse(&reads, authenticated), whole, "{:?}", Bytes::from(bytes));
    });
}

/// A brute-force reference for glob matching. It takes exponential time, so use it only for short patterns.
fn naive_glob(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], []) => true,
        ([b'*', rest @ ..], _) => naive_glob(rest, text) || (!text.is_empty() && naive_glob(pattern, &text[1..])),
        ([b'?', pattern @ ..], [_, text @ ..]) => naive_glob(pattern, text),
        ([literal, pattern @ ..], [byte, text @ ..]) => literal == byte && naive_glob(pattern, text),
        _ => false,
    }
}

#[test]
fn argument_parsers_survive_any_input() {
    fuzz("patterns, numbers, cursors", |rng| {
        let random_bytes =
            |rng: &mut FuzzRng, from: &[u8]| -> Vec<u8> { (0..rng.below(12)).map(|_| *rng.pick(from)).collect() };
        let (pattern, text) = (random_bytes(rng, b"ab*?"), random_bytes(rng, b"ab"));
        assert_eq!(glob::matches(&pattern, &text), naive_glob(&pattern, &text), "{pattern:?} {text:?}");
        let pattern = random_bytes(rng, b"a*?[]^-\\b\xff");
        let _ = with_memory_limit(0, || glob::matches(&pattern, &text));

        let number = rng.number().cast_signed().to_string();
        let number = mutate(rng, number.as_bytes(), b"-0");
        if let Some(value) = with_memory_limit(0, || integer(&number)) {
            assert_eq!(value.to_string().as_bytes(), number);
        }
        let words: [&[u8]; 7] = [b"MATCH", b"count", b"NOVALUES", b"*", b"10", b"0", b""];
        let mut words: Vec<Bytes> =
            (0..1 + rng.below(5)).map(|_| Bytes::from_static(rng.pick::<&[u8]>(&words))).collect();
        // The first argument of `HSCAN` or `SSCAN` after the key is the cursor.
        words[0] = Bytes::from(number);
        let kind = if rng.one_in(2) { Kind::Hash } else { Kind::Set };
        if let Ok(scan) = CollectionScan::parse(&words, kind) {
            let _ = scan.matches(&text);
        }
    });
}

#[test]
fn acl_file_parser_survives_any_input() {
    let valid = "user default off\nuser app on >secret ~app:* +@all -@dangerous\n# about\n\
                user reader on #9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08 allkeys +@read +get\n";
    // The first call builds the table of ACL categories. Make that call here, so that the table does not count towards `memory_limit`.
    acl_file::parse(valid).unwrap();
    fuzz("files of users", |rng| {
        let text = mutate_text(rng, valid, "user x on nopass ~* &* -@ é +é");
        let memory_limit = 256 * text.len() + 16_384;
        let Ok(users) = with_memory_limit(memory_limit, || acl_file::parse(&text)) else { return };
        let lines: Vec<String> = users.values().map(|user| user.to_acl_line()).collect();
        assert_eq!(acl_file::parse(&lines.join("\n")).unwrap(), users, "listed users can be parsed again");
    });
}

#[test]
fn rdb_parser_survives_any_input() {
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    let names = ["a", "b", "12", "-70000", "a member"].map(text);
    let pairs = names.iter().cloned().zip(names.iter().rev().cloned());
    let fields: Vec<Field> = pairs.map(Field::from).collect();
    let expiring =
        fields.iter().zip(5..).map(|(field, at_ms)| Field { expires_at_ms: Some(at_ms), ..field.clone() });
    let expiring = expiring.collect();
    let scored: Vec<(Bytes, f64)> = names.iter().cloned().zip([1.0, -0.5, f64::INFINITY]).collect();
    let hyperloglog = "HYLL\x01\0\0\0\0\0\0\0\0\0\0\0\x7f\x7f";
    let values = [
        Value::String(text(hyperloglog)),
        Value::List(names.to_vec()),
        Value::Set(names.to_vec()),
        Value::Hash(fields),
        Value::Hash(expiring),
        Value::SortedSet(scored),
        Value::Bloom(Header::new(10, 0.1, 2).unwrap(), text("64 bits.")),
        Value::Json(text(r#"{"a":[1,2.5,"b"]}"#)),
    ];
    fuzz("files of other servers", |rng| {
        let mut bytes = rng.pick(&["REDIS0009", "REDIS0014", "VALKEY080"]).as_bytes().to_vec();
        for _ in 0..1 + rng.below(4) {
            let value = rng.pick(&values);
            // A piece is a section of an RDB file.
            let mut piece = Piece::default();
            let (database, expires_at_ms) = (0, rng.one_in(3).then_some(5));
            piece.push(database, b"key", value, expires_at_ms);
            let at = bytes.len();
            bytes.extend(piece.into_bytes());
            // Half of the time, replace the piece with a record that has the same value but a random type byte.
            if rng.one_in(2) {
                bytes.truncate(at);
                let dumped = dump(value);
                bytes.push(u8::try_from(rng.below(256)).unwrap_or_default());
                bytes.extend_from_slice(b"\x03key");
                // Omit the type byte of the `DUMP` payload, and its 10-byte footer.
                bytes.extend_from_slice(&dumped[1..dumped.len() - 10]);
            }
        }
        // The end-of-file marker, and a checksum of zero, which means "no checksum".
        bytes.extend([0xff, 0, 0, 0, 0, 0, 0, 0, 0]);
        let bytes = mutate(rng, &bytes, b"\x81\xff\xff\xff\xff\xff\xff\xff\xff\xc3\x02\xfa\x16\x13\x1b");
        // The registers of a `HyperLogLog` use more memory than their run-length encoding.
        let memory_limit = 1024 * bytes.len() + (256 << 10);
        with_memory_limit(memory_limit, || {
            let Ok(mut file) = File::open(&bytes[..]) else { return };
            while let Ok(Some(item)) = file.next_item() {
                drop(item);
            }
        });
    });
}
