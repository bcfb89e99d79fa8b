//! Writes the keys from RDB files into a cluster.

use crate::encryption::Identity;
use crate::file::{Received, read_whole};
use crate::manifest::DataFile;
use crate::present::{Found, Present};
use crate::progress::Progress;
use crate::{Error, Folder};
use annulus_redis::rdb::{self, File, Item, Key, PutError, Value};
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use dynamo::token::SLOTS;
use futures::stream::{self, StreamExt, TryStreamExt};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of concurrent writes, and their maximum total size in KiB.
const AT_ONCE_MAX: usize = 256;
const AT_ONCE_KIB_MAX: u32 = 32 << 10;
/// How long a failing write is retried.
const PUT_MAX: Duration = Duration::from_secs(120);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of keys that are logged by name because they cannot be stored in full. Further keys are only counted.
const NAMED_MAX: u64 = 1000;

/// Writes keys into a cluster.
pub(crate) struct Filler {
    pub(crate) store: Arc<dyn KeyValue>,
    pub(crate) keys: Option<Bytes>,
    pub(crate) only_missing: bool,
    pub(crate) now_ms: u64,
    pub(crate) identity: Option<Identity>,
    pub(crate) progress: Progress,
}

/// How a write treats an existing value of its key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum There {
    Replaced,
    Kept,
    /// The value is replaced if it differs. For a large collection, only the differences are written.
    Compared,
}

/// Synchronizes a non-empty cluster with a backup, one file at a time.
pub(crate) struct Equalizer {
    present: Present,
    /// Maximum number of hash slots by which keys in the backup can be out of order.
    span_slots: u16,
    /// In all hash slots below this one, the keys that the backup lacks have been deleted from the cluster.
    next: u16,
    libraries: Vec<Bytes>,
}

impl Equalizer {
    pub(crate) fn new(present: Present, span_slots: u16) -> Self {
        Self { present, span_slots, next: 0, libraries: Vec::new() }
    }
}

impl Filler {
    /// Restores the keys from the file at `place`, whose size is `bytes`. `file` is its manifest entry, if it belongs to a
    /// backup. With `equal`, the keys are compared with those already in the cluster.
    pub(crate) async fn restore_file(
        &self,
        place: &Folder,
        bytes: u64,
        file: Option<DataFile>,
        mut equal: Option<&mut Equalizer>,
    ) -> Result<(), Error> {
        let received = Received::of(place.parts(bytes));
        let failure = received.failure();
        let (to, mut items) = Outlet::new();
        let (keys, now_ms, identity) = (self.keys.clone(), self.now_ms, self.identity.clone());
        let level = self.store.level();
        let wanted = move |item: &Item| {
            item.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
                && keys.as_ref().is_none_or(|pattern| rdb::matches(pattern, &item.key))
        };
        let reading = tokio::task::spawn_blocking(move || match file {
            None => read(received, now_ms, level, &wanted, &to),
            Some(file) => {
                read_whole(received, identity.as_ref(), &file, |from| read(from, now_ms, level, &wanted, &to))
            }
        });
        let mut writing = JoinSet::new();
        while let Some((item, held)) = items.recv().await {
            let there = match &mut equal {
                _ if self.only_missing => There::Kept,
                None => There::Replaced,
                Some(equal) => {
                    let complete = (key_of(&item).slot() + 1).saturating_sub(equal.span_slots);
                    if complete >= equal.next + equal.span_slots {
                        // Wait for in-flight writes. A large collection is first written under a temporary key, which must not be
                        // deleted as a key that the backup lacks.
                        all_joined(&mut writing).await?;
                        self.delete_missing(equal, complete).await?;
                    }
                    match equal.present.find(&item).await? {
                        Found::Same => {
                            self.progress.update(|report| report.keys += 1);
                            continue;
                        }
                        Found::Other => There::Compared,
                        Found::No => There::Replaced,
                    }
                }
            };
            while writing.len() >= AT_ONCE_MAX {
                joined(writing.join_next().await)?;
            }
            writing.spawn(put(self.store.clone(), item, there, self.progress.clone(), held));
        }
        all_joined(&mut writing).await?;
        let read = reading.await.map_err(cluster_error)?;
        let libraries = read.map_err(|why| failure.or_damaged(place, why))?;
        match equal {
            // Libraries are synchronized together, after all files have been read.
            Some(equal) => equal.libraries.extend(libraries),
            // A key pattern selects no libraries.
            None if self.keys.is_some() || libraries.is_empty() => {}
            None => self.put_libraries(&libraries).await?,
        }
        Ok(())
    }

    /// Deletes the keys that the backup lacks from the cluster, and synchronizes the function libraries. Call it after all files
    /// are restored.
    pub(crate) async fn end(&self, mut equal: Equalizer) -> Result<(), Error> {
        self.delete_missing(&mut equal, SLOTS).await?;
        let (mut there, mut wanted) = (std::mem::take(&mut equal.present.libraries), equal.libraries);
        there.sort_unstable();
        wanted.sort_unstable();
        if there == wanted {
            return Ok(());
        }
        rdb::remove_libraries(&*self.store).await.map_err(Error::Cluster)?;
        if wanted.is_empty() { Ok(()) } else { self.put_libraries(&wanted).await }
    }

    /// Deletes the keys that the backup lacks from all hash slots below `end`.
    async fn delete_missing(&self, equal: &mut Equalizer, end: u16) -> Result<(), Error> {
        let missing = equal.present.take_before(end).await?;
        let deletes = missing.iter().map(|key| async {
            let remove = || async { Ok(rdb::remove(&*self.store, key).await?) };
            persistently(remove).await?.map_err(Error::Cluster)
        });
        stream::iter(deletes).buffer_unordered(AT_ONCE_MAX).try_collect::<()>().await?;
        equal.next = end;
        Ok(())
    }

    async fn put_libraries(&self, libraries: &[Bytes]) -> Result<(), Error> {
        let put = || async { Ok(rdb::put_libraries(&*self.store, libraries, !self.only_missing).await?) };
        for why in persistently(put).await?.unwrap_or_else(|why| vec![why]) {
            tracing::warn!(why, "a function library was not restored");
        }
        Ok(())
    }
}

async fn all_joined(writing: &mut JoinSet<Result<(), Error>>) -> Result<(), Error> {
    while !writing.is_empty() {
        joined(writing.join_next().await)?;
    }
    Ok(())
}

pub(crate) fn cluster_error(error: impl std::fmt::Display) -> Error {
    Error::Cluster(error.to_string())
}

fn joined(ended: Option<Result<Result<(), Error>, tokio::task::JoinError>>) -> Result<(), Error> {
    ended.map_or(Ok(()), |ended| ended.map_err(cluster_error)?)
}

/// The channel through which the reading thread passes on items. Each item holds its share of the memory budget until it is
/// written.
struct Outlet {
    items: mpsc::Sender<(Item, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
    runtime: Handle,
}

impl Outlet {
    /// Creates an outlet in the current runtime, and its receiver.
    fn new() -> (Self, mpsc::Receiver<(Item, OwnedSemaphorePermit)>) {
        let (items, received) = mpsc::channel(AT_ONCE_MAX);
        let room = Arc::new(Semaphore::new(AT_ONCE_KIB_MAX as usize));
        (Self { items, room, runtime: Handle::current() }, received)
    }

    /// Blocks until the budget allows the item, and sends it. Returns `None` if the receiver was dropped.
    fn send(&self, item: Item) -> Option<()> {
        let kib = u32::try_from(bytes_of(&item) / 1024 + 1).unwrap_or(u32::MAX).min(AT_ONCE_KIB_MAX);
        let held = self.runtime.block_on(self.room.clone().acquire_many_owned(kib)).ok()?;
        self.items.blocking_send((item, held)).ok()
    }
}

/// Sends the wanted items of a file to `to`, and returns the source code of its function libraries.
fn read(
    mut from: impl Read,
    now_ms: u64,
    level: u32,
    wanted: &dyn Fn(&Item) -> bool,
    to: &Outlet,
) -> Result<Vec<Bytes>, String> {
    let mut file = File::open(&mut from).map_err(|error| error.to_string())?.at(now_ms).for_level(level);
    let mut lasting = 0;
    while let Some(item) = file.next_item().map_err(|error| error.to_string())? {
        if !wanted(&item) {
            continue;
        }
        if file.lasting() > 0 {
            lasting += 1;
            if lasting <= NAMED_MAX {
                let (key, parts) = (String::from_utf8_lossy(&item.key), file.lasting());
                tracing::warn!(%key, parts, "fields or members of a key were restored without their expiry");
            }
        }
        if to.send(item).is_none() {
            return Err(String::from("it was not read completely"));
        }
    }
    if lasting > 0 {
        tracing::warn!(keys = lasting, "some keys were restored without the expiry of their fields or members");
    }
    let libraries = file.libraries().to_vec();
    // Read to the end, because the checksum also covers the bytes after the keys.
    std::io::copy(&mut from, &mut std::io::sink()).map(|_| libraries).map_err(|error| error.to_string())
}

/// Retries a request with backoff, for up to `PUT_MAX`. The inner error means that the cluster has rejected it permanently.
pub(crate) async fn persistently<T, F>(attempt: impl Fn() -> F) -> Result<Result<T, String>, Error>
where
    F: Future<Output = Result<T, PutError>>,
{
    let (until, mut pause) = (Instant::now() + PUT_MAX, PAUSE_MIN);
    loop {
        match attempt().await {
            Ok(done) => return Ok(Ok(done)),
            Err(PutError::Refused(why)) => return Ok(Err(why)),
            Err(PutError::Request(error)) if Instant::now() >= until => return Err(cluster_error(error)),
            Err(PutError::Request(error)) => {
                tracing::debug!(%error, "write failed; retrying");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }
}

/// Writes a key, with retries.
async fn put(
    store: Arc<dyn KeyValue>,
    item: Item,
    there: There,
    progress: Progress,
    _held: OwnedSemaphorePermit,
) -> Result<(), Error> {
    let was_tried = AtomicBool::new(false);
    let put = || async {
        match there {
            There::Replaced => rdb::put(&*store, &item).await?,
            There::Kept => {
                let was_tried = was_tried.swap(true, Relaxed);
                // An earlier attempt whose reply was lost may have written the value that exists now.
                return Ok(rdb::put_if_absent(&*store, &item).await? || was_tried && holds(&*store, &item).await);
            }
            There::Compared => match read_here(&*store, &item).await {
                Some(here) if is_same(&item, &here) => {}
                Some(here) => rdb::put_over(&*store, &item, &here).await?,
                None => rdb::put(&*store, &item).await?,
            },
        }
        Ok(true)
    };
    match persistently(put).await? {
        Ok(written) => progress.update(|report| match written {
            true => report.keys += 1,
            false => report.kept += 1,
        }),
        Err(why) => {
            if there == There::Compared {
                // The cluster's old value does not match the backup either, so delete it.
                let remove = || async { Ok(rdb::remove(&*store, &key_of(&item)).await?) };
                persistently(remove).await?.map_err(Error::Cluster)?;
            }
            progress.update(|report| report.skipped += 1);
            if progress.report().skipped <= NAMED_MAX {
                let key = String::from_utf8_lossy(&item.key);
                tracing::warn!(%key, database = item.database, why, "a key cannot be restored");
            }
        }
    }
    Ok(())
}

fn key_of(item: &Item) -> Key {
    Key { database: item.database, name: item.key.clone() }
}

/// Returns the key's value in the cluster, and its expiry.
async fn read_here(store: &dyn KeyValue, item: &Item) -> Option<(Value, Option<u64>)> {
    rdb::read_keys(store, &[key_of(item)]).await.pop().and_then(|read| read.ok().flatten())
}

fn is_same(item: &Item, (here, until): &(Value, Option<u64>)) -> bool {
    item.expires_at_ms == *until && item.value.as_ref().is_ok_and(|value| value.is_same(here))
}

/// Returns whether the key has the same value in the cluster as in the backup.
async fn holds(store: &dyn KeyValue, item: &Item) -> bool {
    let here = read_here(store, item).await;
    here.is_some_and(|(here, _)| item.value.as_ref().is_ok_and(|value| value.is_same(&here)))
}

fn bytes_of(item: &Item) -> usize {
    let strings = |strings: &[Bytes]| strings.iter().map(|string| string.len() + 32).sum::<usize>();
    let value = match &item.value {
        Err(_) => 0,
        Ok(Value::String(string)) => string.len(),
        Ok(Value::List(all) | Value::Set(all)) => strings(all),
        Ok(Value::Hash(fields)) => fields.iter().map(|field| field.name.len() + field.value.len() + 64).sum(),
        Ok(Value::SortedSet(members)) => members.iter().map(|(member, _)| member.len() + 40).sum(),
        Ok(Value::Stream(stream)) => {
            let pending: usize = stream.groups.iter().map(|group| group.pending.len() * 64).sum();
            pending + stream.entries.iter().map(|entry| strings(&entry.fields) + 40).sum::<usize>()
        }
    };
    item.key.len() + value
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_redis::rdb::{FileWriter, Piece};

    #[tokio::test]
    async fn read_ahead_is_limited_by_the_memory_budget() {
        const KEYS: usize = 48;
        let (mut writer, first) = FileWriter::begin();
        let (mut piece, value) = (Piece::default(), Value::String(Bytes::from(vec![7; 1 << 20])));
        (0..KEYS).for_each(|key| piece.push(0, key.to_string().as_bytes(), &value, None));
        let piece = piece.into_bytes();
        writer.add(&piece);
        let file: Vec<u8> = [first, piece, writer.end()].concat();
        let (to, mut items) = Outlet::new();
        let reading = tokio::task::spawn_blocking(move || read(&file[..], 0, 1, &|_: &Item| true, &to));
        let mut waiting = Vec::new();
        while let Ok(Some(item)) = tokio::time::timeout(Duration::from_secs(1), items.recv()).await {
            waiting.push(item);
        }
        let mut received = waiting.len();
        assert!((1..=32).contains(&received), "{received} MiB wait to be written");
        drop(waiting);
        while items.recv().await.is_some() {
            received += 1;
        }
        assert_eq!(received, KEYS);
        reading.await.unwrap().unwrap();
    }
}
