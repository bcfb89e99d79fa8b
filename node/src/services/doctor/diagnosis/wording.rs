//! Formats the figures and names in findings.

use annulus_proto::v1::Figures;
use annulus_redis::database::Database;
use annulus_redis::hot_keys::Sender;
use bytes::Bytes;
use std::time::Duration;

/// A longer list is abbreviated.
const NAMES_MAX: usize = 5;
/// A longer key or name is truncated.
const NAME_BYTES_MAX: usize = 200;

pub(super) fn time(duration: Duration) -> String {
    let milliseconds = duration.as_secs_f64() * 1000.0;
    match milliseconds {
        ..0.995 => format!("{} ms", (milliseconds * 100.0).round() / 100.0),
        ..9.95 => format!("{} ms", (milliseconds * 10.0).round() / 10.0),
        ..999.5 => format!("{milliseconds:.0} ms"),
        _ => format!("{} s", (milliseconds / 100.0).round() / 10.0),
    }
}

pub(super) fn percent(share: f64) -> String {
    if share < 0.095 { format!("{:.1}%", share * 100.0) } else { format!("{:.0}%", share * 100.0) }
}

pub(super) fn size(bytes: u64) -> String {
    let mebibytes = bytes as f64 / f64::from(1 << 20);
    if mebibytes < 1.0 { format!("{} KiB", bytes >> 10) } else { format!("{mebibytes:.1} MiB") }
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn list(names: &[&str]) -> String {
    match names {
        _ if names.len() > NAMES_MAX => {
            format!("{} and {} others", names[..NAMES_MAX - 1].join(", "), names.len() - NAMES_MAX + 1)
        }
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

pub(super) fn names(nodes: &[&Figures]) -> String {
    list(&Vec::from_iter(nodes.iter().map(|node| node.name.as_str())))
}

/// Returns a phrase such as `the key "cart" in database 2`.
pub(super) fn key(stored_key: &Bytes) -> String {
    let (database, key) = Database::decode_key(stored_key);
    let place = if database == Database::default() {
        String::new()
    } else {
        format!(" in database {}", database.number())
    };
    format!("the key \"{}\"{place}", printable(&key))
}

/// Returns a phrase such as `the client "importer" at 10.0.0.7 (user shop)`.
pub(super) fn client(sender: &Sender) -> String {
    if *sender == Sender::default() {
        return String::from("a client of another user");
    }
    let Sender { user, address, name } = sender;
    let name = if name.is_empty() { String::new() } else { format!(" \"{}\"", printable(name.as_bytes())) };
    let address = if address.is_empty() { String::new() } else { format!(" at {address}") };
    format!("the client{name}{address} (user {})", printable(user.as_bytes()))
}

/// Escapes what is not printable text, so that a key's name cannot control a terminal.
#[must_use]
pub fn printable(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key[..key.len().min(NAME_BYTES_MAX)].utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\'' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text + if key.len() > NAME_BYTES_MAX { "…" } else { "" }
}

#[test]
fn names_are_escaped_and_truncated() {
    assert_eq!(printable("user:\"é\"".as_bytes()), "user:\"é\"");
    assert_eq!(printable(b"\x1b[2J\n\xff"), r"\u{1b}[2J\n\xff");
    assert_eq!(printable(&[b'a'; 1000]), "a".repeat(NAME_BYTES_MAX) + "…");
}
