//! The registry of running backups. Each backup has a number, which is higher than those of all earlier backups.
//!
//! A backup reads the hash slots one at a time, so it could miss a value that a [transfer](super::transfer) moves from an unread
//! slot to one already read. While a backup is running, the source slot therefore retains a copy of the value.
//!
//! A backup counts as running for exactly as long as it is registered, regardless of clocks. A removed number is never registered
//! again, so a backup that is still registered when it ends knows that all such values were retained.

use crate::database::Database;
use crate::keyspace::{ATTEMPTS_MAX, read_majority};
use crate::store::{Consistency, KeyValue, RequestError};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};
use prost::Message;
use std::collections::BTreeMap;

/// Time without a renewal after which a node that retains data for a backup expires that backup.
const RETAINING_TIMEOUT_MS: u64 = 30 * 60_000;
/// Time without a renewal after which the next backup expires an earlier one. This applies if no data is retained for it.
const IDLE_TIMEOUT_MS: u64 = 12 * 3_600_000;

/// The registry of running backups, as stored in the cluster.
#[derive(Clone, PartialEq, Message)]
pub struct BackupRegistry {
    /// The highest backup number issued so far.
    #[prost(uint64, tag = "1")]
    last: u64,
    /// The time of each running backup's last renewal, in milliseconds since 1970, by backup number.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    renewed_ms: BTreeMap<u64, u64>,
}

impl BackupRegistry {
    /// Registers a new backup, and returns its number.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`]. The backup may still have been registered, and then remains so until it expires.
    pub async fn begin(store: &dyn KeyValue) -> Result<u64, RequestError> {
        let registered = Self::change(store, |backups, now_ms| {
            backups.renewed_ms.retain(|_, renewed_ms| *renewed_ms + IDLE_TIMEOUT_MS > now_ms);
            // Use the clock as a lower bound, in case all replicas of this key were lost.
            backups.last = (backups.last + 1).max(now_ms);
            backups.renewed_ms.insert(backups.last, now_ms);
        });
        Ok(registered.await?.last)
    }

    /// Renews a backup's registration. Returns whether it is still registered.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`].
    pub async fn renew(store: &dyn KeyValue, number: u64) -> Result<bool, RequestError> {
        let renewed = Self::change(store, |backups, now_ms| {
            backups.renewed_ms.entry(number).and_modify(|renewed_ms| *renewed_ms = now_ms);
        });
        let backups = match renewed.await {
            Ok(backups) => backups,
            // The write may have failed because disks are full, in which case reads still work.
            Err(_) => Self::read(store).await?.0,
        };
        Ok(backups.renewed_ms.contains_key(&number))
    }

    /// Unregisters a backup that no longer needs retained data.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`].
    pub async fn end(store: &dyn KeyValue, number: u64) -> Result<(), RequestError> {
        Self::change(store, |backups, _| backups.renewed_ms.retain(|other, _| *other != number)).await.map(drop)
    }

    /// Expires the backups that have not been renewed in time, or all backups if there is no disk space for their retained data.
    /// Returns a number below which no backup is running or ever will be.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`].
    pub async fn ended_below(store: &dyn KeyValue, has_disk_space: bool) -> Result<u64, RequestError> {
        let remaining = Self::change(store, |backups, now_ms| {
            backups
                .renewed_ms
                .retain(|_, renewed_ms| has_disk_space && *renewed_ms + RETAINING_TIMEOUT_MS > now_ms);
        });
        let remaining = remaining.await?;
        Ok(remaining.renewed_ms.keys().next().copied().unwrap_or(remaining.last + 1))
    }

    /// Returns the highest number of any running backup.
    pub(super) async fn newest(store: &dyn KeyValue) -> Result<Option<u64>, RequestError> {
        Ok(Self::read(store).await?.0.renewed_ms.into_keys().next_back())
    }

    /// Reads the registry, and also returns its stored bytes.
    async fn read(store: &dyn KeyValue) -> Result<(Self, Option<Bytes>), RequestError> {
        let stored =
            read_majority(store, &registry_key()).await?.visible_ignoring_expiry().map(|visible| visible.string());
        Ok((stored.clone().and_then(|stored| Self::decode(stored).ok()).unwrap_or_default(), stored))
    }

    /// Applies `change`, which receives the current time, with compare-and-swap. Returns the updated registry.
    async fn change(store: &dyn KeyValue, change: impl Fn(&mut Self, u64)) -> Result<Self, RequestError> {
        for _ in 0..ATTEMPTS_MAX {
            let (before, stored) = Self::read(store).await?;
            let mut after = before.clone();
            change(&mut after, store.now_ms());
            if after == before {
                return Ok(after);
            }
            let (bytes, only) =
                (Some(after.encode_to_vec().into()), stored.map_or(Condition::Absent, Condition::Equal));
            let replace = Change::Replace { bytes, expiry: Expiry::At(None), only, read: false };
            if let Outcome::Replaced { done: true, .. } =
                store.change(registry_key(), replace, Consistency::default()).await?
            {
                return Ok(after);
            }
        }
        Err(RequestError::Overloaded("too many backups are starting and finishing concurrently"))
    }
}

/// Returns the key of the registry, which neither clients nor `FLUSHALL` can access.
fn registry_key() -> Bytes {
    Database::SCRIPTS.stored_key(&Bytes::from_static(b"backups"))
}
