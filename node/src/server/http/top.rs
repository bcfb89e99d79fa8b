//! The cluster's busiest keys, for the ring page and `kubectl annulus top`.

use annulus_redis::User;
use annulus_redis::database::Database;
use annulus_redis::hot_keys::{Busiest, KeyUsage, Usage};
use annulus_redis::store::Overview;
use bytes::Bytes;
use dynamo::ring::RingView;
use serde::Serialize;

const KEYS_MAX: usize = 20;
/// Longer names are truncated.
const NAME_BYTES_MAX: usize = 200;

/// All rates are estimates for one second.
#[derive(Debug, Serialize)]
pub(super) struct Top {
    /// Number of nodes whose clients' requests are included.
    reporting: usize,
    members: usize,
    requests: u64,
    keys: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    key: String,
    database: u8,
    reads: u64,
    writes: u64,
    bytes: u64,
    /// The key's first reachable replica, which does most of the work.
    node: Option<String>,
}

impl Top {
    /// Lists the busiest keys that the user may list and read.
    pub(super) fn new(busiest: &Busiest, user: &User, view: Option<&RingView>, overview: &Overview) -> Self {
        let row = |KeyUsage { key: stored_key, usage: Usage { reads, writes, bytes, .. } }: KeyUsage| {
            let (database, key) = Database::decode_key(&stored_key);
            let node = view.and_then(|view| first_replica(view, overview, &stored_key));
            Row { key: printable(&key), database: database.number(), reads, writes, bytes, node }
        };
        let readable = busiest.keys.iter().filter(|found| user.may_list_stored(&found.key));
        Self {
            reporting: busiest.nodes,
            members: view.map_or(0, |view| view.ring().members.len()),
            requests: busiest.total.requests(),
            keys: readable.take(KEYS_MAX).cloned().map(row).collect(),
        }
    }
}

fn first_replica(view: &RingView, overview: &Overview, stored_key: &Bytes) -> Option<String> {
    let placement = view.placement(view.partition(view.token(stored_key)))?;
    let is_up = |index| view.member(index).is_some_and(|member| !overview.unreachable.contains(&member.name));
    Some(view.member(overview.ranking.first(&placement.preference, is_up)?)?.name.clone())
}

/// Escapes what is not printable text, so that a key's name cannot control a terminal.
fn printable(key: &[u8]) -> String {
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
