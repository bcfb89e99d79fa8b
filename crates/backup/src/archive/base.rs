//! Copies a base. Parallel workers each copy one part at a time from the current data, under their own rate limits. They share no
//! snapshot, and each stored part is a checkpoint, so a failure or restart repeats only the parts that were in progress.

use super::bucket::Archive;
use super::bundle::{Bundle, BundleWriter};
use super::segment::Base;
use super::settings::{Options, WRITE_LIFETIME};
use crate::cluster::Cluster;
use crate::encryption::Recipient;
use crate::merge::MergedExports;
use crate::progress::Progress;
use crate::reader::Reader;
use crate::retry::cluster_error;
use crate::{Error, Location};
use annulus_redis::dataset::{Entry, is_archived};
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// How long a worker waits for replicas before it reports the failure.
const REPLICA_WAIT_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The progress of a base.
#[derive(Clone, Default)]
pub(super) struct Copied {
    pub(super) slots: u64,
    pub(super) bytes: u64,
    /// Why the last attempt to copy a part failed, if it did.
    pub(super) error: Option<String>,
}

/// Copies the parts that the base lacks, and returns the base with its size. Retries after transient errors.
pub(super) async fn copy(
    cluster: Arc<dyn Cluster>,
    archive: Archive,
    base: Base,
    options: Options,
    copied: Arc<Mutex<Copied>>,
) -> Result<Base, Error> {
    // If one replica logged a write before the segment that started this base, later segments may not contain the
    // write, so the base must. Wait until every such write has had time to reach a quorum.
    sleep(WRITE_LIFETIME).await;
    let queue = Arc::new(Mutex::new(base.parts().into_iter()));
    let mut workers = JoinSet::new();
    for _ in 0..options.workers.max(1) {
        let reader = Reader::new(cluster.clone(), options.bytes_per_second, REPLICA_WAIT_MAX);
        let archive = archive.clone();
        let queue = queue.clone();
        let copied = copied.clone();
        workers.spawn(async move {
            retry(&copied, || async { reader.wait_for_replicas(&Progress::default()).await }).await?;
            for slots in std::iter::from_fn(|| queue.lock().next()) {
                let file = archive.part_file(base, *slots.start());
                let bytes = retry(&copied, || copy_part(&reader, &file, slots.clone(), options.recipient)).await?;
                let mut copied = copied.lock();
                *copied =
                    Copied { slots: copied.slots + slots.len() as u64, bytes: copied.bytes + bytes, error: None };
            }
            Ok::<_, Error>(())
        });
    }
    while let Some(finished) = workers.join_next().await {
        finished.map_err(cluster_error)??;
    }
    Ok(Base { bytes: copied.lock().bytes, ..base })
}

async fn retry<F: Future<Output = Result<u64, Error>>>(
    copied: &Mutex<Copied>,
    attempt: impl Fn() -> F,
) -> Result<u64, Error> {
    loop {
        match attempt().await {
            // Retention may free space.
            Err(error) if !error.is_permanent() || error.is_out_of_space() => {
                tracing::warn!(%error, "cannot copy part of the base; trying again");
                copied.lock().error = Some(format!("the base is delayed: {error}"));
            }
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Copies a part unless it exists, and returns its size.
async fn copy_part(
    reader: &Reader,
    file: &Location,
    slots: RangeInclusive<u16>,
    recipient: Option<Recipient>,
) -> Result<u64, Error> {
    match Bundle::<()>::find(file).await {
        Ok(Some(stored)) => return Ok(stored.bytes),
        Ok(None) => {}
        Err(Error::Corrupt { .. }) => file.remove().await?,
        Err(error) => return Err(error),
    }
    let mut writer = BundleWriter::new(file.clone(), recipient);
    let mut entries = Entries::new(reader, slots);
    let written = async {
        while let Some((key, object)) = entries.next().await? {
            writer.add(&key, &object.encode()).await?;
        }
        Ok(())
    };
    if let Err(error) = written.await {
        writer.discard().await;
        return Err(error);
    }
    Ok(writer.commit(|_| ()).await?.1)
}

/// Reads the current entries of some hash slots, without deletions.
pub(super) struct Entries<'a> {
    reader: &'a Reader,
    /// The slots that have not been opened yet.
    slots: RangeInclusive<u16>,
    open: Option<MergedExports>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(reader: &'a Reader, slots: RangeInclusive<u16>) -> Self {
        Self { reader, slots, open: None }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Entry>, Error> {
        loop {
            match &mut self.open {
                Some(exports) => match exports.next().await.map_err(Error::Cluster)? {
                    Some((key, object)) if is_archived(&key) && object.exists_at(0) => {
                        return Ok(Some((key, object)));
                    }
                    Some(_) => {}
                    None => self.open = None,
                },
                None if self.slots.is_empty() => return Ok(None),
                None => {
                    let (exports, last) = self.reader.open(*self.slots.start(), *self.slots.end()).await?;
                    self.open = Some(exports);
                    self.slots = last + 1..=*self.slots.end();
                }
            }
        }
    }
}
