//! Compares what each operation needs with what the earlier releases support.

use super::*;
use crate::peers::frames::PREFACE;
use prost::encoding::{WireType, encode_key};

const PROTOCOL: &str = include_str!("../../../../proto/proto/annulus/v1/peer.proto");
const RELEASES: &str = include_str!("../../../../../tests/released/peer_protocol.txt");
const UPGRADE_GUIDE: &str = include_str!("../../../../../docs/upgrade.md");

/// What the nodes of a release support.
#[derive(Clone, Default)]
struct Release {
    version: &'static str,
    level_max: u32,
    operations: Vec<&'static str>,
    hello: Hello,
}

fn releases() -> Vec<Release> {
    let mut release = Release::default();
    let mut releases = Vec::new();
    for line in RELEASES.lines().filter(|line| !line.starts_with('#')) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [version, level_max, operations, flags] = columns[..] else { panic!("invalid line: {line}") };
        release.version = version;
        release.level_max = level_max.parse().unwrap();
        release.operations.extend(operations.split_whitespace());
        for flag in flags.split_whitespace() {
            let (_, encoded) = fields("message Hello {").find(|(name, _)| *name == flag).unwrap();
            release.hello.merge(&encoded[..]).unwrap();
        }
        releases.push(release.clone());
    }
    releases
}

/// Returns the fields of a block in `peer.proto`. Each comes with the encoding of a message in which only that field is set.
fn fields(opening: &str) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let lines = PROTOCOL.split_once(opening).unwrap().1.lines().map(str::trim).take_while(|line| *line != "}");
    lines.filter(|line| !line.is_empty() && !line.starts_with("//")).map(|line| {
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
fn operation_is_sent_to_exactly_the_releases_that_support_it() {
    let releases = releases();
    for (name, encoded) in fields("oneof operation {") {
        let request = Request::decode(&encoded[..]).unwrap();
        for Release { version, level_max, operations, hello } in &releases {
            let is_sent = match describe(request.operation.as_ref().unwrap()).needs {
                Needs::DataLevel(level) => level <= *level_max,
                Needs::Nothing | Needs::Flag(_) => is_supported(&request, hello),
            };
            if operations.contains(&name) {
                assert!(is_sent, "version {version} supports `{name}`, but would no longer receive it");
            } else {
                assert!(
                    !is_sent,
                    "`{name}` would be sent to version {version}: make it need a new flag of `Hello`"
                );
            }
        }
    }
}

#[test]
fn every_release_that_can_share_a_ring_is_recorded() {
    let releases = releases();
    for row in UPGRADE_GUIDE.lines().filter(|line| line.ends_with("| yes |")) {
        let is_recorded = releases.iter().any(|release| row.starts_with(&format!("| {} |", release.version)));
        assert!(is_recorded, "add this release to tests/released/peer_protocol.txt: {row}");
    }
}

#[test]
fn protocol_documents_the_preface() {
    let preface = format!("\"{}\"", PREFACE.escape_ascii());
    assert!(PROTOCOL.contains(&preface), "peer.proto must name the preface {preface}");
}
