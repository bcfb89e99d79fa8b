//! The existing keys of a cluster that is being synchronized with a backup. They are read in step with the backup, so that only
//! differences are written, and keys that the backup lacks are deleted.

use crate::Error;
use crate::cluster::Cluster;
use crate::progress::Progress;
use crate::reader::{Batch, POLL_INTERVAL, Reader, span_slots};
use annulus_redis::dataset::Key;
use annulus_redis::rdb::{Item, Piece};
use bytes::Bytes;
use dynamo::token::SLOTS;
use ring::digest::{SHA256, digest};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of retries for a span of hash slots, for example after a replica failed during the read.
const ATTEMPTS_MAX: u32 = 20;

/// A digest of a key's value and expiry.
type Digest = [u8; 16];

/// Digests of the cluster's keys, read on demand in hash slot order.
pub(crate) struct ExistingKeys {
    reader: Arc<Reader>,
    /// Number of hash slots that are read at a time.
    span: u16,
    /// First hash slot that has not been read.
    next: u16,
    /// The keys that have not appeared in the backup yet, by hash slot.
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

fn digest_of(item: &Item) -> Digest {
    let mut piece = Piece::default();
    if let Ok(value) = &item.value {
        piece.push(item.database, &item.key, value, item.expires_at_ms);
    }
    let mut hash = Digest::default();
    hash.copy_from_slice(&digest(&SHA256, &piece.into_bytes()).as_ref()[..size_of::<Digest>()]);
    hash
}

/// How a key in the cluster compares with the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Missing,
    /// It has a different value, or the same elements in a different order.
    Different,
    Equal,
}

impl ExistingKeys {
    /// Waits until the cluster can be read. No keys are read yet.
    pub(crate) async fn open(
        cluster: Arc<dyn Cluster>,
        wait_max: Duration,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let reader = Arc::new(Reader::new(cluster, None, wait_max));
        let span = span_slots(reader.wait_for_replicas(progress).await?);
        Ok(Self { reader, span, next: 0, keys: BTreeMap::new(), libraries: Vec::new() })
    }

    /// Compares a key from the backup with the cluster. Each key may be looked up only once.
    pub(crate) async fn compare(&mut self, item: &Item) -> Result<Comparison, Error> {
        let key = Key { database: item.database, name: item.key.clone() };
        let slot = key.slot();
        self.read_before(slot + 1).await?;
        let found = self.keys.get_mut(&slot).and_then(|keys| keys.remove(&key));
        Ok(match found {
            None => Comparison::Missing,
            Some(hash) if hash == digest_of(item) => Comparison::Equal,
            Some(_) => Comparison::Different,
        })
    }

    /// Removes and returns the keys in the hash slots below `end` that were not looked up.
    pub(crate) async fn take_before(&mut self, end: u16) -> Result<Vec<Key>, Error> {
        self.read_before(end).await?;
        let later = self.keys.split_off(&end);
        let taken = std::mem::replace(&mut self.keys, later);
        Ok(taken.into_values().flat_map(HashMap::into_keys).collect())
    }

    async fn read_before(&mut self, end: u16) -> Result<(), Error> {
        let mut attempts = 0;
        while self.next < end {
            match self.read_span().await {
                Ok(Digests { keys, libraries, .. }) => {
                    for (key, hash) in keys {
                        self.keys.entry(key.slot()).or_default().insert(key, hash);
                    }
                    self.libraries.extend(libraries);
                    (self.next, attempts) = (self.next.saturating_add(self.span).min(SLOTS), 0);
                }
                Err(error) if error.is_permanent() || attempts == ATTEMPTS_MAX => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "retrying a read of the cluster's hash slots");
                    attempts += 1;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        Ok(())
    }

    async fn read_span(&self) -> Result<Digests, Error> {
        let last = self.next.saturating_add(self.span).min(SLOTS) - 1;
        let (sender, mut batches) = mpsc::channel::<Digests>(1);
        let reading =
            AbortOnDropHandle::new(tokio::spawn(self.reader.clone().read(self.next..=last, None, sender)));
        let mut all = Digests::default();
        while let Some(batch) = batches.recv().await {
            all.keys.extend(batch.keys);
            all.libraries.extend(batch.libraries);
        }
        reading.await.map_err(|error| Error::Cluster(error.to_string()))??;
        Ok(all)
    }
}
