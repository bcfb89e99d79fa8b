//! Writes, compares and deletes keys during a migration from Redis (the *source*) to Annulus (the *cluster*).

use super::values::SourceValue;
use annulus_redis::dataset::{self, Key, PutError};
use annulus_redis::rdb::{Item, Value};
use annulus_redis::store::KeyValue;
use futures::stream::{self, StreamExt};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of concurrent writes.
const WRITES_IN_FLIGHT_MAX: usize = 256;
/// Tolerance for comparing expiry times, in milliseconds. They are inexact if the source reports only the remaining TTL.
pub const EXPIRY_TOLERANCE_MS: u64 = 1000;

/// A collection with at least this many elements is read before it is written, because much of it may already be in the cluster.
const LARGE_ELEMENTS_MIN: usize = 1000;

/// A key's value in the cluster, and its expiry time in milliseconds since 1970. `None` if the key does not exist.
type CurrentValue = Option<(Value, Option<u64>)>;

/// The result of synchronizing a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncOutcome {
    /// It already matched the source.
    Equal,
    /// It was written or deleted.
    Changed {
        /// For a large collection, the time from the start of the `write` call until the collection was stored. Otherwise zero.
        duration: Duration,
    },
    /// It cannot be stored in the cluster, for this reason.
    Refused(String),
    /// The write failed, and may succeed later.
    Failed(String),
}

/// Whether keys are compared before they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Only large collections and keys to delete are read first.
    Overwrite,
    /// Every key is read first, and is not written if it already matches.
    Compare,
}

/// Writes the source's values to the cluster.
pub async fn write(
    store: &Arc<dyn KeyValue>,
    incoming: Vec<(Key, SourceValue)>,
    mode: WriteMode,
) -> Vec<(Key, SyncOutcome)> {
    let started = Instant::now();
    // Read a large collection before writing it, so that only the differences are written.
    let needs_read = |incoming: &SourceValue| match incoming {
        SourceValue::Value { value, .. } => {
            mode == WriteMode::Compare || value.element_count() >= LARGE_ELEMENTS_MIN
        }
        // The source's value is missing or unsupported, so the key will be deleted. Reading avoids a tombstone for an absent key.
        _ => true,
    };
    let (to_read, unread): (Vec<_>, Vec<_>) = incoming.into_iter().partition(|(_, incoming)| needs_read(incoming));
    let keys: Vec<Key> = to_read.iter().map(|(key, _)| key.clone()).collect();
    let current = if keys.is_empty() { Vec::new() } else { dataset::read_keys(&**store, &keys).await };
    let is_equal = |incoming: &SourceValue, current: &Result<CurrentValue, String>| match (incoming, current) {
        (SourceValue::Missing, Ok(None)) => true,
        (SourceValue::Value { value, expires_at_ms }, Ok(Some((current, current_expiry)))) => {
            let difference_ms = match (expires_at_ms, current_expiry) {
                (None, None) => 0,
                (Some(a), Some(b)) => a.abs_diff(*b),
                _ => u64::MAX,
            };
            difference_ms <= EXPIRY_TOLERANCE_MS && value.is_same(current)
        }
        _ => false,
    };
    // Each entry of `to_write` has the key, the source's value, and the cluster's value if that is known.
    let unread = unread.into_iter().map(|(key, incoming)| (key, incoming, None));
    let mut outcomes = Vec::new();
    let mut to_write = unread.collect::<Vec<_>>();
    for ((key, incoming), current) in to_read.into_iter().zip(current) {
        match incoming {
            SourceValue::Unsupported(why) if current == Ok(None) => {
                outcomes.push((key, SyncOutcome::Refused(why)))
            }
            incoming if is_equal(&incoming, &current) => outcomes.push((key, SyncOutcome::Equal)),
            incoming => to_write.push((key, incoming, current.ok().flatten())),
        }
    }
    let writes = stream::iter(to_write).map(|(key, incoming, current)| async {
        let outcome = replace(&**store, &key, incoming, current, started).await;
        (key, outcome)
    });
    outcomes.extend(writes.buffer_unordered(WRITES_IN_FLIGHT_MAX).collect::<Vec<_>>().await);
    outcomes
}

/// Replaces a key's value in the cluster with `incoming`. If `current` is known, only the difference is written. The duration in
/// the outcome is measured from `started`.
async fn replace(
    store: &dyn KeyValue,
    key: &Key,
    incoming: SourceValue,
    current: CurrentValue,
    started: Instant,
) -> SyncOutcome {
    let (value, expires_at_ms) = match incoming {
        SourceValue::Value { value, expires_at_ms } => (value, expires_at_ms),
        incoming => {
            // The source has no storable value, so any value in the cluster is stale.
            return match (dataset::remove(store, key).await, incoming) {
                (Err(error), _) => SyncOutcome::Failed(error.to_string()),
                (Ok(()), SourceValue::Unsupported(why)) => SyncOutcome::Refused(why),
                _ => SyncOutcome::Changed { duration: Duration::ZERO },
            };
        }
    };
    let is_large = value.element_count() >= LARGE_ELEMENTS_MIN || value.is_large_blob();
    let item = Item { database: key.database, key: key.name.clone(), value: Ok(value), expires_at_ms };
    let put = match &current {
        Some(current) => dataset::put_difference(store, &item, current).await,
        None => dataset::put(store, &item).await,
    };
    match put {
        Ok(()) => SyncOutcome::Changed { duration: if is_large { started.elapsed() } else { Duration::ZERO } },
        // The new value cannot be stored, and the cluster's old value is stale, so delete the key.
        Err(PutError::Refused(why)) => match dataset::remove(store, key).await {
            Ok(()) => SyncOutcome::Refused(why),
            Err(error) => SyncOutcome::Failed(error.to_string()),
        },
        Err(PutError::Request(error)) => SyncOutcome::Failed(error.to_string()),
    }
}
