//! Checks that an object's metadata stays bounded, however often nodes restart, slot leaders change and keys are written.

use crate::check;
use crate::host::NOTES_MAX;
use crate::resp::{Connections, Reply};
use crate::scenario::SLOTS;
use crate::shared::Shared;
use crate::trace;
use bytes::Bytes;
use dynamo::object::Object;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Number of restarts of all nodes, and how far their clocks advance at each. Metadata of that age may be garbage-collected.
const ROUNDS: i64 = 5;
const ROUND_MS: i64 = 100 * 24 * 3_600_000;
/// Number of times that each node writes each key in a round.
const WRITES: usize = 2;
/// Maximum stored size of an object with a value of a few bytes.
const BYTES_MAX: usize = 1024;
const SHRINKS_WITHIN: Duration = Duration::from_secs(60);

/// The keys, and the commands that write them.
const COMMANDS: [(&str, &[&[&str]]); 4] = [
    ("weighed-value", &[&["SET", "weighed-value", "1"] as &[&str]; 10]),
    ("weighed-number", &[&["SET", "weighed-number", "1"], &["INCR", "weighed-number"]]),
    ("weighed-hash", &[&["HSET", "weighed-hash", "field", "1"]]),
    ("weighed-list", &[&["RPUSH", "weighed-list", "1"], &["LPOP", "weighed-list"]]),
];

/// Repeatedly restarts all nodes and writes, and then checks the size of the objects. `rests` waits until the cluster has
/// settled.
pub async fn has_a_bound(shared: &Arc<Shared>, rests: impl AsyncFn() -> bool) {
    let slots = shared.wanted_slots();
    for round in 1..=ROUNDS {
        (0..SLOTS).for_each(|slot| shared.set_skew_ms(slot, round * ROUND_MS));
        for place in &*shared.slots.lock() {
            place.shutdown.iter().for_each(CancellationToken::cancel);
        }
        if !rests().await {
            return;
        }
        let mut connections = Connections::new(shared);
        for &slot in slots.iter().cycle().take(WRITES * slots.len()) {
            for command in COMMANDS.iter().flat_map(|(_, commands)| *commands) {
                let words: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).collect();
                let reply = connections.call(slot, &words).await;
                if matches!(reply, None | Some(Reply::Error(_))) {
                    return shared.find("serves-when-healed", format!("{command:?} at n-{slot}: {reply:?}"));
                }
            }
        }
    }
    // Restarts add metadata to an object, but writes must not.
    if let Some(what) = heavy(shared, |encoded, _| encoded.len() > BYTES_MAX) {
        return shared.find("weight-has-a-bound", what);
    }
    // The metadata from restarts must be collected, except for one version vector entry per replica.
    (0..SLOTS).for_each(|slot| shared.set_skew_ms(slot, (ROUNDS + 1) * ROUND_MS));
    let until = trace::now() + SHRINKS_WITHIN;
    let has_more_notes = |encoded: &Bytes, holders: usize| {
        Object::decode(encoded.clone()).is_ok_and(|object| object.notes() > holders.max(NOTES_MAX))
    };
    while let Some(what) = heavy(shared, has_more_notes) {
        if trace::now() > until {
            return shared.find("weight-has-a-bound", format!("{what} after {SHRINKS_WITHIN:?} at rest"));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Describes the first copy that is too large. `is_too_heavy` gets the encoded object and the number of replicas.
fn heavy(shared: &Shared, is_too_heavy: impl Fn(&Bytes, usize) -> bool) -> Option<String> {
    COMMANDS.iter().find_map(|(key, _)| {
        let copies = check::copies_of_holders(shared, key.as_bytes());
        copies.iter().find_map(|(slot, encoded)| {
            let encoded = encoded.as_ref().filter(|encoded| is_too_heavy(encoded, copies.len()))?;
            Some(format!("{key} takes {} bytes at n-{slot}", encoded.len()))
        })
    })
}
