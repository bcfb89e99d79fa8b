//! Which backups are under way. Each has a number, higher than those of all before it.
//!
//! A backup reads one hash slot after the other, so a [transfer](super::transfer) may go from one that is read later to one that was read
//! before. So while a backup is under way, the slot from which something was taken keeps it.
//!
//! A backup is under way for as long as its number is written down here, whatever clocks say. Once it is gone it never comes back: so a
//! backup that finds it at its end knows that everything was kept.

use crate::commands::store::{ATTEMPTS_MAX, read_strictly};
use crate::database::Database;
use crate::store::{Consistency, KeyValue, RequestError};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};
use prost::Message;
use std::collections::BTreeMap;

/// After so long without a word, a backup is given up by nodes that keep something for it.
const COSTLY_SILENCE_MS_MAX: u64 = 30 * 60_000;
/// The same by the next backup, if nothing is kept.
const SILENCE_MS_MAX: u64 = 12 * 3_600_000;

/// What a store says of them.
#[derive(Clone, PartialEq, Message)]
pub struct Backups {
    /// The highest number so far.
    #[prost(uint64, tag = "1")]
    last: u64,
    /// By number, when each that is under way has said so last, in milliseconds since 1970.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    heard_ms: BTreeMap<u64, u64>,
}

impl Backups {
    /// Notes that one begins, and returns its number.
    ///
    /// # Errors
    /// [`RequestError`]. It may be noted all the same, until it is given up.
    pub async fn begin(store: &dyn KeyValue) -> Result<u64, RequestError> {
        let begun = Self::change(store, |backups, now_ms| {
            backups.heard_ms.retain(|_, heard_ms| *heard_ms + SILENCE_MS_MAX > now_ms);
            // By the clock, in case this key was lost with all its copies.
            backups.last = (backups.last + 1).max(now_ms);
            backups.heard_ms.insert(backups.last, now_ms);
        });
        Ok(begun.await?.last)
    }

    /// Notes that one goes on. Returns whether it is still under way.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn renew(store: &dyn KeyValue, number: u64) -> Result<bool, RequestError> {
        let renewed = Self::change(store, |backups, now_ms| {
            backups.heard_ms.entry(number).and_modify(|heard_ms| *heard_ms = now_ms);
        });
        let backups = match renewed.await {
            Ok(backups) => backups,
            // Disks that are full can still be read.
            Err(_) => Self::read(store).await?.0,
        };
        Ok(backups.heard_ms.contains_key(&number))
    }

    /// Notes that one needs nothing any more.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn end(store: &dyn KeyValue, number: u64) -> Result<(), RequestError> {
        Self::change(store, |backups, _| backups.heard_ms.retain(|other, _| *other != number)).await.map(drop)
    }

    /// Gives up those that are silent, or all if there is no room for what they need. Returns a number below which none is under way, now
    /// or later.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn ended_below(store: &dyn KeyValue, has_room: bool) -> Result<u64, RequestError> {
        let left = Self::change(store, |backups, now_ms| {
            backups.heard_ms.retain(|_, heard_ms| has_room && *heard_ms + COSTLY_SILENCE_MS_MAX > now_ms);
        });
        let left = left.await?;
        Ok(left.heard_ms.keys().next().copied().unwrap_or(left.last + 1))
    }

    /// The highest number of one that is under way.
    pub(super) async fn newest(store: &dyn KeyValue) -> Result<Option<u64>, RequestError> {
        Ok(Self::read(store).await?.0.heard_ms.into_keys().next_back())
    }

    /// Also as it is stored.
    async fn read(store: &dyn KeyValue) -> Result<(Self, Option<Bytes>), RequestError> {
        let stored = read_strictly(store, &key()).await?.visible(0).map(|visible| visible.string());
        Ok((stored.clone().and_then(|stored| Self::decode(stored).ok()).unwrap_or_default(), stored))
    }

    /// Changes it in one step, given the time, and returns it as it is then.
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
                store.change(key(), replace, Consistency::default()).await?
            {
                return Ok(after);
            }
        }
        Err(RequestError::Overloaded("many backups begin and end at once"))
    }
}

/// Where no client comes, and no `FLUSHALL`.
fn key() -> Bytes {
    Database::OF_SCRIPTS.stored(&Bytes::from_static(b"backups"))
}
