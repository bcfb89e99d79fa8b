//! `FLUSHDB` and `FLUSHALL` in a transaction. Its later commands find the databases empty. The store flushes them when the transaction
//! commits, and keeps only the transaction's own writes.

use super::{SnapshotStore, State};
use crate::database::Database;
use crate::store::RequestError;
use bytes::Bytes;
use dynamo::object::{Object, Payload};
use std::mem::take;

impl SnapshotStore {
    /// Flushes a database, or all databases for `None`.
    pub(crate) fn flush(&self, database: Option<Database>) -> Result<(), RequestError> {
        let state = &mut *self.0.state.lock();
        let databases = Vec::from_iter(Database::flushed_by(database));
        let is_flushed = |key: &Bytes| databases.contains(&Database::of_key(key));
        for (key, object) in state.objects.iter_mut().filter(|(key, _)| is_flushed(key)) {
            if !state.written.contains(key) {
                *object = emptied(take(object));
            }
        }
        // The earlier writes would survive the flush, so delete them.
        for key in Vec::from_iter(state.written.iter().filter(|key| is_flushed(key)).cloned()) {
            let context = state.next_write_context(&key);
            let tombstone = state.object(&key).overwrite(context.actor, context.value(Payload::Tombstone, None));
            state.write(key, tombstone)?;
        }
        state.effects.flushed.extend(databases);
        Ok(())
    }
}

impl State {
    /// Whether the transaction has flushed the database of a stored key.
    pub(super) fn has_flushed(&self, key: &Bytes) -> bool {
        !self.effects.flushed.is_empty() && self.effects.flushed.contains(&Database::of_key(key))
    }
}

/// Returns an object without its values. It keeps its version vector, so that a write replaces those values on the replicas.
pub(super) fn emptied(object: Object) -> Object {
    let newest = object.max_timestamp().unwrap_or_default();
    object.flushed(newest)
}
