//! Checks that an object's metadata stays bounded, however often nodes restart, slot leaders change and keys are written.

use crate::check;
use crate::host::VECTOR_ENTRIES_MAX;
use crate::resp::{Connections, Reply};
use crate::scenario::NODES_MAX;
use crate::shared::Shared;
use crate::trace;
use bytes::Bytes;
use dynamo::object::Object;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Number of rounds. Each round restarts all nodes, and then writes all keys.
const ROUNDS: i64 = 5;
/// How far all clocks advance in each round: 100 days, after which metadata may be garbage-collected.
const ROUND_MS: i64 = 100 * 24 * 3_600_000;
/// Number of times that each node receives all `COMMANDS` in a round.
const REPETITIONS: usize = 2;
/// Maximum stored size of an object with a value of a few bytes.
const OBJECT_BYTES_MAX: usize = 1024;
/// Maximum wait for the garbage collection of metadata, after the last round.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(60);

/// The keys, and the commands that write them.
const COMMANDS: [(&str, &[&[&str]]); 4] = [
    ("weighed-value", &[&["SET", "weighed-value", "1"] as &[&str]; 10]),
    ("weighed-number", &[&["SET", "weighed-number", "1"], &["INCR", "weighed-number"]]),
    ("weighed-hash", &[&["HSET", "weighed-hash", "field", "1"]]),
    ("weighed-list", &[&["RPUSH", "weighed-list", "1"], &["LPOP", "weighed-list"]]),
];

/// Repeatedly restarts all nodes and writes, and then checks the size of the objects. `shared` is the state of the simulation.
/// `settle` waits until the cluster is stable again, and returns `false` if it times out.
pub async fn check_bounded(shared: &Arc<Shared>, settle: impl AsyncFn() -> bool) {
    let nodes = shared.desired_nodes();
    for round in 1..=ROUNDS {
        (0..NODES_MAX).for_each(|node| shared.set_skew_ms(node, round * ROUND_MS));
        // Shut down all nodes. They are restarted automatically.
        for pod in &*shared.pods.lock() {
            pod.shutdown.iter().for_each(CancellationToken::cancel);
        }
        if !settle().await {
            return;
        }
        let mut connections = Connections::new(shared);
        for &node in nodes.iter().cycle().take(REPETITIONS * nodes.len()) {
            for command in COMMANDS.iter().flat_map(|(_, commands)| *commands) {
                let arguments: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).collect();
                let reply = connections.call(node, &arguments).await;
                if matches!(reply, None | Some(Reply::Error(_))) {
                    return shared.report_violation(
                        "available-after-healing",
                        format!("{command:?} at n-{node}: {reply:?}"),
                    );
                }
            }
        }
    }
    // Each restart may add some metadata to an object. If each write did too, the object would exceed the limit.
    if let Some(message) = find_oversized(shared, |encoded, _| encoded.len() > OBJECT_BYTES_MAX) {
        return shared.report_violation("metadata-bounded", message);
    }
    // Advance the clocks once more, so that the version vector entries from the restarts are garbage-collected. One obsolete entry per
    // replica may remain. So may up to `VECTOR_ENTRIES_MAX` entries, because the simulated nodes prune only objects that have more.
    (0..NODES_MAX).for_each(|node| shared.set_skew_ms(node, (ROUNDS + 1) * ROUND_MS));
    let deadline = trace::now() + SHRINK_TIMEOUT;
    let has_excess_entries = |encoded: &Bytes, replicas: usize| {
        Object::decode(encoded.clone())
            .is_ok_and(|object| object.obsolete_entries() > replicas.max(VECTOR_ENTRIES_MAX))
    };
    while let Some(message) = find_oversized(shared, has_excess_entries) {
        if trace::now() > deadline {
            return shared.report_violation(
                "metadata-bounded",
                format!("{message} after {SHRINK_TIMEOUT:?} without writes"),
            );
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Searches all replicas of the test keys for a copy that is too large, and describes the first such copy.
/// `is_too_large` gets the encoded object and the number of replicas.
fn find_oversized(shared: &Shared, is_too_large: impl Fn(&Bytes, usize) -> bool) -> Option<String> {
    COMMANDS.iter().find_map(|(key, _)| {
        let copies = check::replica_copies(shared, key.as_bytes());
        copies.iter().find_map(|(node, encoded)| {
            let encoded = encoded.as_ref().filter(|encoded| is_too_large(encoded, copies.len()))?;
            Some(format!("{key} takes {} bytes at n-{node}", encoded.len()))
        })
    })
}
