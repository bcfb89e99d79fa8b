//! Cache eviction: deletes each key only if it has not been written since it was selected.

use crate::broker::events::KeyEvent;
use crate::database::Database;
use crate::store::{Consistency, KeyValue};
use crate::transaction::messages::{Command, Program, ProgramResult, WatchedKey};
use crate::transaction::watch::state_hash;
use bytes::Bytes;
use dynamo::object::Object;
use prost::Message;

/// One version of a key.
#[derive(Clone, Debug)]
pub struct Version {
    /// The key as it is stored.
    pub key: Bytes,
    state: u64,
}

impl Version {
    /// Returns the version of an object.
    #[must_use]
    pub fn of(key: Bytes, object: &Object, now_ms: u64) -> Self {
        Self { key, state: state_hash(object, now_ms) }
    }
}

/// Deletes keys of one hash slot in one transaction, as `WATCH`, `MULTI`, `DEL` and `EXEC` would, and publishes `evicted` events. Returns
/// `false`, and deletes nothing, if any of them now has a different version.
///
/// # Errors
/// Fails if the transaction fails. It may still have been applied.
pub async fn evict(store: &dyn KeyValue, versions: &[&Version]) -> Result<bool, String> {
    let mut program = Program { protocol: 2, ..Program::default() };
    for Version { key, state } in versions {
        let (database, name) = Database::decode_key(key);
        program.watched.push(WatchedKey { key: key.clone(), state: *state, is_content_hash: false });
        let arguments = vec![Bytes::from_static(b"del"), name];
        program.commands.push(Command { arguments, database: database.number().into() });
    }
    let keys = versions.iter().map(|version| version.key.clone());
    let reply =
        store.transact(keys.clone().collect(), program.encode_to_vec().into(), Consistency::default()).await;
    let answer =
        ProgramResult::parse(reply.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    if !answer.watched_changed && store.broker().events.has_subscribers() {
        store.publish_keyspace_events(&keys.map(|key| KeyEvent::new(key, "evicted")).collect::<Vec<_>>());
    }
    Ok(!answer.watched_changed)
}
