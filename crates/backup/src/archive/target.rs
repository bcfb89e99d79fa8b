//! Writes the entries of an archive into a cluster, and the checkpoints into its restore marker.

use super::base::Entries;
use super::replay::Target;
use super::settings::WRITE_LIFETIME;
use crate::Error;
use crate::marker::{ReplayState, RestoreMarker, read_incomplete, write_marker};
use crate::progress::Progress;
use crate::rate_limiter::RateLimiter;
use crate::reader::Reader;
use crate::retry::with_retries;
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, Entry};
use annulus_redis::store::KeyValue;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot};
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::sleep;

/// Maximum number of concurrent requests of one worker.
const REQUESTS_MAX: usize = 128;
/// Maximum size of those requests.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Number of leftover keys that are deleted at a time.
const DELETIONS_MAX: usize = 1024;

/// The hash slots that this process has [flagged](dataset::flag_slot).
pub(crate) type FlaggedSlots = Arc<Mutex<HashSet<u16>>>;

pub(super) struct ClusterTarget {
    pub(super) store: Arc<dyn KeyValue>,
    pub(super) marker: Mutex<RestoreMarker>,
    pub(super) flagged: FlaggedSlots,
    /// One for each worker.
    pub(super) limiters: Vec<RateLimiter>,
    pub(super) progress: Progress,
}

impl ClusterTarget {
    /// Deletes all entries. Even a cluster without keys may have unused pages, which could belong to the archive's collections.
    pub(super) async fn clear(&self, reader: &Reader) -> Result<(), Error> {
        reader.wait_for_replicas(&Progress::default()).await?;
        let mut entries = Entries::new(reader, 0..=SLOTS - 1);
        let mut deletions = Vec::new();
        while let Some(entry) = entries.next().await? {
            self.record_siblings(&entry);
            if deletions.len() == DELETIONS_MAX {
                self.write(0, std::mem::take(&mut deletions)).await?;
            }
            deletions.push((Bytes::copy_from_slice(&entry.0), Object::default()));
        }
        if !deletions.is_empty() {
            self.write(0, deletions).await?;
            // Sweeps of these pages may still be in flight.
            sleep(WRITE_LIFETIME).await;
        }
        Ok(())
    }

    fn record_siblings(&self, entry: &Entry) {
        if dataset::may_have_siblings(entry) {
            self.marker.lock().has_siblings = true;
        }
    }

    /// Whether writing this entry may replace siblings in the cluster. Until the base is completely loaded, only a
    /// deletion can replace anything.
    fn may_replace_siblings(&self, (_, object): &Entry) -> bool {
        let marker = self.marker.lock();
        let has_base = marker.archive.as_ref().is_some_and(|state| state.next_slot == SLOTS);
        marker.has_siblings && (has_base || object.is_empty())
    }

    /// Writes a group of entries, with retries. Sets `has_failed` if any attempt fails.
    async fn put(&self, group: &[Entry], has_failed: &AtomicBool) -> Result<(), Error> {
        if let Some(slot) = group.first().filter(|entry| !dataset::is_plain(entry)).map(|(key, _)| slot(key))
            && !self.flagged.lock().contains(&slot)
        {
            with_retries(|| async { Ok(dataset::flag_slot(&*self.store, slot).await?) })
                .await?
                .map_err(Error::Cluster)?;
            self.flagged.lock().insert(slot);
        }
        group.iter().for_each(|entry| self.record_siblings(entry));
        let may_replace_siblings = group.first().is_some_and(|entry| self.may_replace_siblings(entry));
        let put = |entries| {
            with_retries(move || async move {
                let written = dataset::put_entries(&*self.store, entries, may_replace_siblings).await;
                written.inspect_err(|_| has_failed.store(true, Relaxed))
            })
        };
        if put(group).await?.is_err() {
            // Together with the values that they replace, the entries may exceed the limits of a transaction.
            for entry in group.chunks(1) {
                put(entry).await?.map_err(|why| {
                    Error::Invalid(format!(
                        "key {} cannot be restored: {why}",
                        Database::decode_key(&entry[0].0).1.escape_ascii()
                    ))
                })?;
            }
        }
        self.progress.update(|report| report.keys += group.len() as u64);
        Ok(())
    }
}

#[async_trait]
impl Target for ClusterTarget {
    async fn write(&self, worker: usize, entries: Vec<Entry>) -> Result<(), Error> {
        let has_failed = &AtomicBool::new(false);
        let mut requests = FuturesUnordered::new();
        let mut in_flight_bytes = 0;
        for group in dataset::group_entries(entries) {
            while requests.len() >= REQUESTS_MAX || in_flight_bytes >= REQUEST_BYTES_MAX {
                in_flight_bytes -= requests.try_next().await?.unwrap_or(in_flight_bytes);
            }
            let bytes: usize = group.iter().map(|(key, object)| key.len() + object.encoded_len()).sum();
            in_flight_bytes += bytes;
            requests.push(async move {
                self.put(&group, has_failed).await?;
                self.limiters[worker].take(bytes as u64).await;
                Ok::<_, Error>(bytes)
            });
        }
        while requests.try_next().await?.is_some() {}
        if has_failed.load(Relaxed) {
            // An attempt that seemed to fail must not overwrite a later entry.
            sleep(WRITE_LIFETIME).await;
        }
        Ok(())
    }

    async fn flush(&self, database: Database) -> Result<(), Error> {
        dataset::flush_database(&*self.store, database).await.map_err(Error::Cluster)
    }

    async fn save(&self, state: &ReplayState) -> Result<(), Error> {
        if read_incomplete(&*self.store).await?.has_expired(self.store.now_ms()) {
            let why = "the restore has made no progress for almost a day, so its checkpoint has expired; it must start over";
            return Err(Error::Cluster(why.to_owned()));
        }
        self.marker.lock().archive = Some(state.clone());
        let marker = self.marker.lock().clone();
        write_marker(&*self.store, &marker).await
    }
}
