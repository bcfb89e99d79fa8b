//! What a cluster holds that is made equal to a backup. It is read as far as the backup has come, so that only what differs is written,
//! and what the backup lacks is deleted.

use crate::Error;
use crate::cluster::Cluster;
use crate::progress::Progress;
use crate::reader::{Batch, LOOK_PAUSE, Reader, span_slots};
use annulus_redis::rdb::{Item, Key, Piece};
use bytes::Bytes;
use dynamo::token::SLOTS;
use ring::digest::{SHA256, digest};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// How often hash slots are read of which a holder was lost meanwhile.
const ATTEMPTS_MAX: u32 = 20;

/// Tells what a key holds, and until when, from anything else that it may hold.
type Sum = [u8; 16];

/// See the module.
pub(crate) struct Present {
    reader: Arc<Reader>,
    /// Hash slots that are read at a time.
    span: u16,
    /// The first one that was not read.
    next: u16,
    /// By hash slot, the keys that the backup has not named yet.
    keys: BTreeMap<u16, HashMap<Key, Sum>>,
    /// The code of all libraries of functions that were read.
    pub(crate) libraries: Vec<Bytes>,
}

/// What is kept of keys that were read.
#[derive(Default)]
struct Sums {
    keys: Vec<(Key, Sum)>,
    libraries: Vec<Bytes>,
    bytes: usize,
}

impl Batch for Sums {
    fn add(&mut self, item: Item) {
        let sum = sum_of(&item);
        // The name was a part of all that had come with it.
        let key = Key { database: item.database, name: Bytes::copy_from_slice(&item.key) };
        self.bytes += key.name.len() + size_of::<(Key, Sum)>();
        self.keys.push((key, sum));
    }

    fn add_library(&mut self, code: &[u8]) {
        self.bytes += code.len();
        self.libraries.push(Bytes::copy_from_slice(code));
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

fn sum_of(item: &Item) -> Sum {
    let mut piece = Piece::default();
    if let Ok(value) = &item.value {
        piece.push(item.database, &item.key, value, item.expires_at_ms);
    }
    let mut sum = Sum::default();
    sum.copy_from_slice(&digest(&SHA256, &piece.into_bytes()).as_ref()[..size_of::<Sum>()]);
    sum
}

/// Whether a cluster has a key of the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    No,
    /// It holds something else, or the same in another order.
    Other,
    Same,
}

impl Present {
    /// Nothing is read yet.
    pub(crate) async fn open(
        cluster: Arc<dyn Cluster>,
        wait_max: Duration,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let reader = Arc::new(Reader::new(cluster, None, wait_max));
        let span = span_slots(reader.wait_for_holders(progress).await?);
        Ok(Self { reader, span, next: 0, keys: BTreeMap::new(), libraries: Vec::new() })
    }

    /// Looks a key of the backup up. It is named once.
    pub(crate) async fn find(&mut self, item: &Item) -> Result<Found, Error> {
        let key = Key { database: item.database, name: item.key.clone() };
        let slot = key.slot();
        self.read_before(slot + 1).await?;
        let found = self.keys.get_mut(&slot).and_then(|keys| keys.remove(&key));
        Ok(match found {
            None => Found::No,
            Some(sum) if sum == sum_of(item) => Found::Same,
            Some(_) => Found::Other,
        })
    }

    /// Hands out all keys of the hash slots before this one that were not looked up.
    pub(crate) async fn take_before(&mut self, end: u16) -> Result<Vec<Key>, Error> {
        self.read_before(end).await?;
        let left = self.keys.split_off(&end);
        let taken = std::mem::replace(&mut self.keys, left);
        Ok(taken.into_values().flat_map(HashMap::into_keys).collect())
    }

    async fn read_before(&mut self, end: u16) -> Result<(), Error> {
        let mut attempts = 0;
        while self.next < end {
            match self.read_span().await {
                Ok(Sums { keys, libraries, .. }) => {
                    for (key, sum) in keys {
                        self.keys.entry(key.slot()).or_default().insert(key, sum);
                    }
                    self.libraries.extend(libraries);
                    (self.next, attempts) = (self.next.saturating_add(self.span).min(SLOTS), 0);
                }
                Err(error) if error.is_final() || attempts == ATTEMPTS_MAX => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "reading hash slots of the cluster again");
                    attempts += 1;
                    tokio::time::sleep(LOOK_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    async fn read_span(&self) -> Result<Sums, Error> {
        let last = self.next.saturating_add(self.span).min(SLOTS) - 1;
        let (sender, mut batches) = mpsc::channel::<Sums>(1);
        let reading =
            AbortOnDropHandle::new(tokio::spawn(self.reader.clone().read(self.next..=last, None, sender)));
        let mut all = Sums::default();
        while let Some(batch) = batches.recv().await {
            all.keys.extend(batch.keys);
            all.libraries.extend(batch.libraries);
        }
        reading.await.map_err(|error| Error::Cluster(error.to_string()))??;
        Ok(all)
    }
}
