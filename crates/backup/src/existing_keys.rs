//! The keys that already exist in a cluster that is being synchronized with a backup. Synchronization writes only the keys that
//! differ, and deletes the keys that the backup lacks. The cluster and the backup are both read in hash slot order, so they can be
//! compared one *span* (a range of hash slots) at a time.

use crate::Error;
use crate::cluster::Cluster;
use crate::progress::Progress;
use crate::reader::{Batch, POLL_INTERVAL, Reader, span_slots};
use annulus_redis::dataset::Key;
use annulus_redis::rdb::{Item, encode_key};
use bytes::Bytes;
use dynamo::token::SLOTS;
use ring::digest::{Context, SHA256};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of retries for reading a span. A read fails, for example, if a replica fails during the read.
const RETRIES_MAX: u32 = 20;

/// A digest of a key's value and expiry.
type Digest = [u8; 16];

/// Digests of the cluster's keys, read on demand in hash slot order.
pub(crate) struct ExistingKeys {
    reader: Arc<Reader>,
    /// Number of hash slots in a span.
    span_length: u16,
    /// First hash slot that has not been read.
    next_slot: u16,
    /// The cluster's keys that have not appeared in the backup yet, by hash slot.
    keys: BTreeMap<u16, HashMap<Key, Digest>>,
    /// Source code of all function libraries that were read.
    pub(crate) libraries: Vec<Bytes>,
}

/// The digests and libraries from a batch of keys.
#[derive(Default)]
struct Digests {
    keys: Vec<(Key, Digest)>,
    libraries: Vec<Bytes>,
    bytes: usize,
}

impl Batch for Digests {
    fn add(&mut self, item: Item) {
        let hash = digest_of(&item);
        // Copy the name, so that it does not retain the whole response buffer.
        let key = Key { database: item.database, name: Bytes::copy_from_slice(&item.key) };
        self.bytes += key.name.len() + size_of::<(Key, Digest)>();
        self.keys.push((key, hash));
    }

    fn add_library(&mut self, code: &[u8]) {
        self.bytes += code.len();
        self.libraries.push(Bytes::copy_from_slice(code));
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Hashes the RDB encoding of a key.
fn digest_of(item: &Item) -> Digest {
    let mut sha = Context::new(&SHA256);
    if let Ok(value) = &item.value {
        encode_key(Some(item.database), &item.key, value, item.expires_at_ms, |chunk| sha.update(chunk));
    }
    let mut hash = Digest::default();
    hash.copy_from_slice(&sha.finish().as_ref()[..size_of::<Digest>()]);
    hash
}

/// How a key in the cluster compares with the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The cluster does not have the key.
    Missing,
    /// The key has a different value or expiry, or the same elements in a different order.
    Different,
    Equal,
}

impl ExistingKeys {
    /// Waits up to `wait_max` until the cluster can be read. No keys are read yet.
    pub(crate) async fn open(
        cluster: Arc<dyn Cluster>,
        wait_max: Duration,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let reader = Arc::new(Reader::new(cluster, /* default_rate_limit */ None, wait_max));
        let cluster_bytes = reader.wait_for_replicas(progress).await?;
        let span_length = span_slots(cluster_bytes);
        Ok(Self { reader, span_length, next_slot: 0, keys: BTreeMap::new(), libraries: Vec::new() })
    }

    /// Compares a key from the backup with the cluster. Each key may be compared only once, because its digest is then discarded.
    pub(crate) async fn compare(&mut self, item: &Item) -> Result<Comparison, Error> {
        let key = Key { database: item.database, name: item.key.clone() };
        let slot = key.slot();
        self.read_slots_below(slot + 1).await?;
        let found = self.keys.get_mut(&slot).and_then(|keys| keys.remove(&key));
        Ok(match found {
            None => Comparison::Missing,
            Some(hash) if hash == digest_of(item) => Comparison::Equal,
            Some(_) => Comparison::Different,
        })
    }

    /// Removes and returns the keys in the hash slots below `end` that were not passed to `compare`.
    pub(crate) async fn take_before(&mut self, end: u16) -> Result<Vec<Key>, Error> {
        self.read_slots_below(end).await?;
        let later = self.keys.split_off(&end);
        let taken = std::mem::replace(&mut self.keys, later);
        Ok(taken.into_values().flat_map(HashMap::into_keys).collect())
    }

    async fn read_slots_below(&mut self, end: u16) -> Result<(), Error> {
        let mut retries = 0;
        while self.next_slot < end {
            match self.read_span().await {
                Ok(Digests { keys, libraries, .. }) => {
                    for (key, hash) in keys {
                        self.keys.entry(key.slot()).or_default().insert(key, hash);
                    }
                    self.libraries.extend(libraries);
                    self.next_slot = self.next_slot.saturating_add(self.span_length).min(SLOTS);
                    retries = 0;
                }
                Err(error) if error.is_permanent() || retries == RETRIES_MAX => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "retrying a read of the cluster's hash slots");
                    retries += 1;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        Ok(())
    }

    async fn read_span(&self) -> Result<Digests, Error> {
        let last = self.next_slot.saturating_add(self.span_length).min(SLOTS) - 1;
        let (sender, mut batches) = mpsc::channel::<Digests>(1);
        let reading =
            AbortOnDropHandle::new(tokio::spawn(self.reader.clone().read(self.next_slot..=last, sender)));
        let mut all = Digests::default();
        while let Some(batch) = batches.recv().await {
            all.keys.extend(batch.keys);
            all.libraries.extend(batch.libraries);
        }
        reading.await.map_err(|error| Error::Cluster(error.to_string()))??;
        Ok(all)
    }
}
