//! Writes, compares and deletes keys in the target cluster of a migration.

use super::source::Found;
use annulus_redis::rdb::{self, Item, Key, PutError, Value};
use annulus_redis::store::KeyValue;
use dynamo::ring::LEVEL_EXPIRING_FIELDS;
use futures::stream::{self, StreamExt};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of concurrent writes.
const AT_ONCE_MAX: usize = 256;
/// Tolerance for comparing expiry times, in milliseconds. They are inexact because the source reports only the remaining TTL.
const EXPIRY_APART_MAX_MS: u64 = 1000;

/// A collection with at least this many elements is read before it is written, because much of it may already be in the cluster.
const LARGE: usize = 1000;

/// A key's value in the cluster, and its expiry.
type Here = Option<(Value, Option<u64>)>;

/// The result of synchronizing a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// It already matched the source.
    Equal,
    /// It was updated. `lasting` is the number of fields whose expiry was lost, and `took` is the duration of the write for a
    /// large collection.
    Changed { lasting: u64, took: Duration },
    /// It cannot be stored in the cluster, for this reason.
    Refused(String),
    /// The write failed, and may succeed later.
    Failed(String),
}

/// Writes the source's values to the cluster. With `compares`, keys that already match are not written.
pub async fn write(store: &Arc<dyn KeyValue>, found: Vec<(Key, Found)>, compares: bool) -> Vec<(Key, Written)> {
    let found = found.into_iter().map(|(key, found)| (key, storable(found, store.level()))).collect::<Vec<_>>();
    let since = Instant::now();
    // Read before deleting, so that no tombstone is written for a key that does not exist. Read large collections too, so that
    // only the differences are written.
    let is_read = |found: &Found| match found {
        Found::Value { value, .. } => compares || value.elements() >= LARGE,
        _ => true,
    };
    let (compared, others): (Vec<_>, Vec<_>) = found.into_iter().partition(|(_, found)| is_read(found));
    let keys: Vec<Key> = compared.iter().map(|(key, _)| key.clone()).collect();
    let here = if keys.is_empty() { Vec::new() } else { rdb::read_keys(&**store, &keys).await };
    let is_equal = |found: &Found, here: &Result<Here, String>| match (found, here) {
        (Found::Nothing, Ok(None)) => true,
        (Found::Value { value, expires_at_ms, .. }, Ok(Some((here, until)))) => {
            let apart = match (expires_at_ms, until) {
                (None, None) => 0,
                (Some(one), Some(other)) => one.abs_diff(*other),
                _ => u64::MAX,
            };
            apart <= EXPIRY_APART_MAX_MS && value.is_same(here)
        }
        _ => false,
    };
    let others = others.into_iter().map(|(key, found)| (key, found, None));
    let (mut done, mut different) = (Vec::new(), others.collect::<Vec<_>>());
    for ((key, found), here) in compared.into_iter().zip(here) {
        match found {
            Found::Foreign(why) if here == Ok(None) => done.push((key, Written::Refused(why))),
            found if is_equal(&found, &here) => done.push((key, Written::Equal)),
            found => different.push((key, found, here.ok().flatten())),
        }
    }
    let writes = stream::iter(different).map(|(key, found, here)| async {
        let written = replace(&**store, &key, found, here, since).await;
        (key, written)
    });
    done.extend(writes.buffer_unordered(AT_ONCE_MAX).collect::<Vec<_>>().await);
    done
}

/// Drops the field expiries that a ring at this data level cannot store.
fn storable(found: Found, level: u32) -> Found {
    match found {
        Found::Value { mut value, expires_at_ms, lasting } if level < LEVEL_EXPIRING_FIELDS => {
            let lasting = lasting + value.keep_fields();
            Found::Value { value, expires_at_ms, lasting }
        }
        found => found,
    }
}

async fn replace(store: &dyn KeyValue, key: &Key, found: Found, here: Here, since: Instant) -> Written {
    let (value, expires_at_ms, lasting) = match found {
        Found::Value { value, expires_at_ms, lasting } => (value, expires_at_ms, lasting),
        found => {
            // The source has no storable value, so any value in the cluster is stale.
            return match (rdb::remove(store, key).await, found) {
                (Err(error), _) => Written::Failed(error.to_string()),
                (Ok(()), Found::Foreign(why)) => Written::Refused(why),
                _ => Written::Changed { lasting: 0, took: Duration::ZERO },
            };
        }
    };
    let is_large = value.elements() >= LARGE;
    let item = Item { database: key.database, key: key.name.clone(), value: Ok(value), expires_at_ms };
    let put = match &here {
        Some(here) => rdb::put_over(store, &item, here).await,
        None => rdb::put(store, &item).await,
    };
    match put {
        Ok(()) => Written::Changed { lasting, took: if is_large { since.elapsed() } else { Duration::ZERO } },
        // The cluster's old value does not match the source either, so delete it.
        Err(PutError::Refused(why)) => match rdb::remove(store, key).await {
            Ok(()) => Written::Refused(why),
            Err(error) => Written::Failed(error.to_string()),
        },
        Err(PutError::Request(error)) => Written::Failed(error.to_string()),
    }
}
