//! Compares the peer protocol with what the previous release supports.

use super::*;
use crate::peers::frames::PREFACE;
use annulus_proto::previous;
use annulus_proto::v1::Hello;
use prost::encoding::{WireType, encode_key};

const PROTOCOL: &str = include_str!("../../../../proto/proto/annulus/v1/peer.proto");
const RELEASED: &str = include_str!("../../../../../tests/released/peer_protocol.txt");

/// Returns the words on the line of `peer_protocol.txt` that has this label.
fn released(label: &str) -> Vec<&'static str> {
    let line = RELEASED.lines().find_map(|line| line.strip_prefix(label)?.strip_prefix(':'));
    line.unwrap().split_whitespace().collect()
}

/// Returns the handshake of the previous release, without the fields that identify a node.
fn released_hello() -> Hello {
    let mut hello = Hello::default();
    for field in released("hello") {
        let (_, encoded) = fields("message Hello {").find(|(name, _)| *name == field).unwrap();
        hello.merge(&encoded[..]).unwrap();
    }
    hello
}

/// Returns the fields of a block in `peer.proto`. Each comes with the encoding of a message in which only that field is set.
fn fields(opening: &str) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let lines = PROTOCOL.split_once(opening).unwrap().1.lines().map(str::trim).take_while(|line| *line != "}");
    lines.filter(|line| !line.is_empty() && !line.starts_with("//") && !line.starts_with("reserved")).map(|line| {
        let words: Vec<&str> = line.split([' ', ';']).collect();
        let [field_type, name, "=", number, ..] = words[..] else { panic!("not a field: {line}") };
        let (wire_type, value): (_, &[u8]) = match field_type {
            "bool" | "uint32" | "uint64" => (WireType::Varint, &[1]),
            "fixed64" => (WireType::SixtyFourBit, &[1; 8]),
            _ => (WireType::LengthDelimited, &[0]),
        };
        let mut encoded = Vec::new();
        encode_key(number.parse().unwrap(), wire_type, &mut encoded);
        encoded.extend(value);
        (name, encoded)
    })
}

#[test]
fn previous_release_is_recorded() {
    assert_eq!(released("version"), [previous::VERSION], "update tests/released/peer_protocol.txt");
}

#[test]
fn previous_release_is_accepted_and_receives_all_its_flags() {
    assert!(previous::is_supported_hello(&released_hello()));
    assert_eq!(previous::hello(), released_hello());
}

#[test]
fn previous_release_is_sent_exactly_the_operations_that_it_knows() {
    let hello = released_hello();
    let known = released("operations");
    for (name, encoded) in fields("oneof operation {") {
        let operation = Request::decode(&encoded[..]).unwrap().operation.unwrap();
        let is_sent = previous::understands(&hello, &operation);
        assert_eq!(is_sent, known.contains(&name), "`previous::understands` is wrong about `{name}`");
    }
}

#[test]
fn protocol_documents_the_preface() {
    let preface = format!("\"{}\"", PREFACE.escape_ascii());
    assert!(PROTOCOL.contains(&preface), "peer.proto must name the preface {preface}");
}
