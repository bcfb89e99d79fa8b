//! The registry of running backups. Each backup has a number, which is higher than those of all earlier backups.
//!
//! A [transfer](super::transfer) is a command such as `RENAME` that moves a value between hash slots. Below data level 5, a backup
//! reads the slots one at a time, so it could miss a value that moves from an unread slot to one already read. While a backup is
//! running, the source slot therefore *retains* a copy of the value.
//!
//! Only the registry, not any clock, determines whether a backup is running. A removed number is never registered again. A backup
//! that is still registered when it ends was therefore registered throughout, and all values that it needed were retained.

use crate::database::Database;
use crate::keyspace::{ATTEMPTS_MAX, read_majority};
use crate::store::{Consistency, KeyValue, RequestError};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};
use prost::Message;
use std::collections::BTreeMap;

/// A backup expires if its registration is not renewed for this long. Only nodes that currently retain values enforce this timeout.
const RETAINING_TIMEOUT_MS: u64 = 30 * 60_000;
/// The timeout that applies if no node retains values. [`BackupRegistry::begin`] removes the backups that have not been renewed for
/// this long.
const IDLE_TIMEOUT_MS: u64 = 12 * 3_600_000;

/// The registry of running backups, as stored in the cluster.
#[derive(Clone, PartialEq, Message)]
pub struct BackupRegistry {
    /// The highest backup number issued so far.
    #[prost(uint64, tag = "1")]
    last_number: u64,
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
        let registered = Self::update(store, |backups, now_ms| {
            backups.renewed_ms.retain(|_, renewed_ms| *renewed_ms + IDLE_TIMEOUT_MS > now_ms);
            // Use the clock as a lower bound, so that numbers still increase if all replicas of the registry were lost.
            backups.last_number = (backups.last_number + 1).max(now_ms);
            backups.renewed_ms.insert(backups.last_number, now_ms);
        });
        Ok(registered.await?.last_number)
    }

    /// Renews a backup's registration. Returns whether it is still registered.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`].
    pub async fn renew(store: &dyn KeyValue, number: u64) -> Result<bool, RequestError> {
        let renewed = Self::update(store, |backups, now_ms| {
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
        Self::update(store, |backups, _| backups.renewed_ms.retain(|other, _| *other != number)).await.map(drop)
    }

    /// Removes the backups that have not been renewed within `RETAINING_TIMEOUT_MS`. If there is no disk space for retained values,
    /// removes all backups. Returns the lowest number that a running or future backup can have.
    ///
    /// # Errors
    /// Returns the store's [`RequestError`].
    pub async fn expire_and_get_lowest_number(
        store: &dyn KeyValue,
        has_disk_space: bool,
    ) -> Result<u64, RequestError> {
        let remaining = Self::update(store, |backups, now_ms| {
            backups
                .renewed_ms
                .retain(|_, renewed_ms| has_disk_space && *renewed_ms + RETAINING_TIMEOUT_MS > now_ms);
        });
        let remaining = remaining.await?;
        Ok(remaining.renewed_ms.keys().next().copied().unwrap_or(remaining.last_number + 1))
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

    /// Updates the registry with compare-and-swap, and returns the result. `change` receives the registry and the current time.
    async fn update(store: &dyn KeyValue, change: impl Fn(&mut Self, u64)) -> Result<Self, RequestError> {
        for _ in 0..ATTEMPTS_MAX {
            let (before, stored) = Self::read(store).await?;
            let mut after = before.clone();
            change(&mut after, store.now_ms());
            if after == before {
                return Ok(after);
            }
            let bytes = Some(after.encode_to_vec().into());
            let condition = stored.map_or(Condition::Absent, Condition::Equal);
            // The registry never expires, and its previous value need not be returned.
            let replace = Change::Replace { bytes, expiry: Expiry::At(None), only: condition, read: false };
            // `done` is false if the condition failed, because the registry has changed since it was read.
            if let Outcome::Replaced { done: true, .. } =
                store.change(registry_key(), replace, Consistency::default()).await?
            {
                return Ok(after);
            }
        }
        Err(RequestError::Overloaded("too many backups are starting and finishing concurrently"))
    }
}

/// Returns the key of the registry. It is in the internal database for scripts, which neither clients nor `FLUSHALL` can access.
fn registry_key() -> Bytes {
    Database::SCRIPTS.stored_key(&Bytes::from_static(b"backups"))
}
