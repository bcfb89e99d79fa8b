//! Cache eviction: deletes keys that were selected for eviction, unless they have been written since.

use crate::broker::events::KeyEvent;
use crate::database::Database;
use crate::store::{Consistency, KeyValue};
use crate::transaction::messages::{Command, ProgramResult, WatchedKey};
use crate::transaction::program::{Commands, Program};
use crate::transaction::watch::state_hash;
use bytes::Bytes;
use dynamo::object::Object;

/// A key, and the state that it had when it was selected for eviction.
#[derive(Clone, Debug)]
pub struct Version {
    /// The key as it is stored, which also encodes its database number.
    pub key: Bytes,
    /// A hash of the key's value and latest timestamp, to detect a later write.
    state: u64,
}

impl Version {
    /// Records the current state of a key. `object` is its stored value, with metadata.
    #[must_use]
    pub fn of(key: Bytes, object: &Object, now_ms: u64) -> Self {
        Self { key, state: state_hash(object, now_ms) }
    }
}

/// Deletes keys of one hash slot in one transaction, as `WATCH`, `MULTI`, `DEL` and `EXEC` would, and publishes `evicted` events.
/// Returns `false`, and deletes nothing, if any of the keys has changed since its `Version` was recorded.
///
/// # Errors
/// Fails if the transaction fails. The keys may still have been deleted.
pub async fn evict(store: &dyn KeyValue, versions: &[&Version]) -> Result<bool, String> {
    let mut program = Commands::default();
    for Version { key, state } in versions {
        let (database, name) = Database::decode_key(key);
        program.watched.push(WatchedKey { key: key.clone(), state: *state, ..WatchedKey::default() });
        let arguments = vec![Bytes::from_static(b"del"), name];
        program.commands.push(Command { arguments, database: database.number().into() });
    }
    let keys = versions.iter().map(|version| version.key.clone());
    let reply =
        store.transact(keys.clone().collect(), Program::Commands(program).encode(), Consistency::default()).await;
    let result =
        ProgramResult::parse(reply.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    if !result.watched_changed && store.broker().events.has_subscribers() {
        store.publish_keyspace_events(&keys.map(|key| KeyEvent::new(key, "evicted")).collect::<Vec<_>>());
    }
    Ok(!result.watched_changed)
}
