//! Writes the keys from RDB files into a cluster. An [`Item`] is one key from a file, with its value and expiry.
//!
//! To *synchronize* a cluster with a backup is to make its data equal to the backup: only keys that differ are written, and keys
//! that the backup lacks are deleted.

use crate::encryption::Identity;
use crate::existing_keys::{Comparison, ExistingKeys};
use crate::file::{DataFile, Download, download_whole, read_verified};
use crate::progress::Progress;
use crate::retry::{cluster_error, with_retries};
use crate::selection::{Effect, Plan, REQUESTS_MAX, Selection, WriteMode, current_object, effect};
use crate::skipped::Skipped;
use crate::undo::{Undo, WriteModes};
use crate::{Error, Location};
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, Key, PutError};
use annulus_redis::rdb::{self, File, IfExists, Item, Value};
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use dynamo::token::SLOTS;
use futures::stream::{self, StreamExt, TryStreamExt};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

/// Maximum number of concurrent writes.
const WRITES_IN_FLIGHT_MAX: usize = 256;
/// The memory budget: the maximum total size of the items that have been read but not yet written, in KiB.
const IN_FLIGHT_KIB_MAX: u32 = 32 << 10;

const CHANGED: &str = "a client is changing it, so replacing it could not be undone";

/// Writes keys into a cluster.
pub(crate) struct Loader {
    pub(crate) store: Arc<dyn KeyValue>,
    pub(crate) selection: Selection,
    /// Whether keys and function libraries that already exist in the cluster are left unchanged.
    pub(crate) only_missing: bool,
    /// Keys that have expired by this time are not written.
    pub(crate) now_ms: u64,
    /// The private key that decrypts the backup, if it is encrypted.
    pub(crate) identity: Option<Identity>,
    pub(crate) progress: Progress,
}

/// The progress of synchronizing a non-empty cluster with a backup. It is carried over from one file to the next.
pub(crate) struct SyncState {
    existing: ExistingKeys,
    /// A backup is sorted by hash slot, but only roughly: its keys can be out of order by up to this many slots.
    span_slots: u16,
    /// In all hash slots below this number, the keys that the backup lacks have been deleted from the cluster.
    deleted_below_slot: u16,
    /// Source code of the function libraries in the files that have been read so far.
    libraries: Vec<Bytes>,
}

impl SyncState {
    pub(crate) fn new(existing: ExistingKeys, span_slots: u16) -> Self {
        Self { existing, span_slots, deleted_below_slot: 0, libraries: Vec::new() }
    }
}

impl Loader {
    /// Restores the keys from the file at `location`, whose size is `file_bytes`. `manifest_entry` is set if the file belongs
    /// to a backup. `sync` is set if the cluster is being synchronized with that backup.
    pub(crate) async fn restore_file(
        &self,
        location: &Location,
        file_bytes: u64,
        manifest_entry: Option<DataFile>,
        modes: &mut WriteModes,
        mut sync: Option<&mut SyncState>,
    ) -> Result<(), Error> {
        let (mut items, libraries) = self.read_file(location, file_bytes, manifest_entry);
        let mut writes = JoinSet::new();
        while let Some((item, permit)) = items.recv().await {
            if self.has_expired(&item) {
                continue;
            }
            let mode = match &mut sync {
                None => modes.next()?,
                Some(sync) => {
                    // All of the backup's keys in the slots below `read_below_slot` have been read.
                    let read_below_slot = (key_of(&item).slot() + 1).saturating_sub(sync.span_slots);
                    // Delete in steps of at least `span_slots` slots.
                    if read_below_slot >= sync.deleted_below_slot + sync.span_slots {
                        // Wait for in-flight writes. A large collection is first written under a temporary key, and
                        // `delete_missing` would delete that key because the backup lacks it.
                        join_writes(&mut writes).await?;
                        self.delete_missing(sync, read_below_slot).await?;
                    }
                    match sync.existing.compare(&item).await? {
                        Comparison::Equal => {
                            self.progress.update(|report| report.keys += 1);
                            continue;
                        }
                        Comparison::Different => WriteMode::IfDifferent,
                        Comparison::Missing => WriteMode::Replace,
                    }
                }
            };
            while writes.len() >= WRITES_IN_FLIGHT_MAX {
                write_result(writes.join_next().await)?;
            }
            let store = self.store.clone();
            let progress = self.progress.clone();
            writes.spawn(async move { put(&*store, &item, mode, &progress).await.map(|()| drop(permit)) });
        }
        join_writes(&mut writes).await?;
        let libraries = libraries.await?;
        match sync {
            // Libraries are synchronized together, after all files have been read.
            Some(sync) => sync.libraries.extend(libraries),
            None if !self.selection.has_libraries() || libraries.is_empty() => {}
            None => self.put_libraries(&libraries).await?,
        }
        Ok(())
    }

    /// Verifies a file, and adds the effect of restoring it to `plan`. Writes nothing.
    pub(crate) async fn plan_file(
        &self,
        location: &Location,
        file_bytes: u64,
        manifest_entry: Option<DataFile>,
        plan: &mut Plan,
        undo: &mut Undo<'_>,
    ) -> Result<(), Error> {
        let (mut items, libraries) = self.read_file(location, file_bytes, manifest_entry);
        let effects = stream::poll_fn(|context| items.poll_recv(context)).map(|(item, permit)| async move {
            let _permit = permit;
            if self.has_expired(&item) {
                return Ok::<_, Error>((item.database, Effect::Expired, None));
            }
            let current = current_object(&*self.store, &item).await?;
            let version = dataset::version_of(&current, self.now_ms);
            Ok((item.database, effect((&item, None), &current, self.if_exists(), self.now_ms), version))
        });
        let mut effects = effects.buffered(REQUESTS_MAX);
        while let Some((database, effect, version)) = effects.try_next().await? {
            if effect != Effect::Expired {
                undo.record(version)?;
            }
            plan.add(database, effect);
        }
        libraries.await.map(drop)
    }

    /// Starts to read a file. Returns its selected items, and a future that verifies it at the end and returns its function libraries.
    fn read_file(
        &self,
        location: &Location,
        file_bytes: u64,
        manifest_entry: Option<DataFile>,
    ) -> (ItemReceiver, impl Future<Output = Result<Vec<Bytes>, Error>>) {
        let download = self.download(location, file_bytes);
        let error_handle = download.error_handle();
        let (sender, items) = ItemSender::new();
        let selection = self.selection.clone();
        let now_ms = self.now_ms;
        let identity = self.identity.clone();
        let wanted = move |item: &Item| selection.contains(item.database, &item.key);
        let reading = tokio::task::spawn_blocking(move || match manifest_entry {
            None => read_items(download, now_ms, &wanted, &sender),
            Some(entry) => read_verified(download, identity.as_ref(), &entry, |input| {
                read_items(input, now_ms, &wanted, &sender)
            }),
        });
        let libraries = async move {
            reading.await.map_err(cluster_error)?.map_err(|why| error_handle.or_corrupt(location, why))
        };
        (items, libraries)
    }

    /// Verifies a Redis RDB file, and reports its warning. Writes nothing.
    pub(crate) async fn verify_dump(&self, location: &Location, file_bytes: u64) -> Result<(), Error> {
        self.progress.update(|report| report.message = String::from("verifying the file"));
        let download = self.download(location, file_bytes);
        let error_handle = download.error_handle();
        let verified = tokio::task::spawn_blocking(move || rdb::verify(download)).await.map_err(cluster_error)?;
        let warning = verified.map_err(|error| match error_handle.or_corrupt(location, error.to_string()) {
            Error::Corrupt { file, why } => Error::Invalid(format!("nothing was restored from {file}: {why}")),
            error => error,
        })?;
        self.progress.update(|report| (report.bytes, report.message) = (0, String::new()));
        warning.into_iter().for_each(|warning| self.progress.note(warning.to_owned()));
        Ok(())
    }

    fn download(&self, location: &Location, file_bytes: u64) -> Download {
        // Count each part, so that the restore does not seem stalled while no key of a large file is wanted.
        let progress = self.progress.clone();
        let count = move |part: &Bytes| progress.update(|report| report.bytes += part.len() as u64);
        Download::start(download_whole(location, file_bytes).inspect_ok(count))
    }

    fn has_expired(&self, item: &Item) -> bool {
        item.expires_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms)
    }

    /// Deletes the cluster's remaining keys that are not in the backup, and synchronizes the function libraries. Call it after
    /// all files are restored.
    pub(crate) async fn finish_sync(&self, mut sync: SyncState) -> Result<(), Error> {
        self.delete_missing(&mut sync, SLOTS).await?;
        let mut current = std::mem::take(&mut sync.existing.libraries);
        let mut wanted = sync.libraries;
        current.sort_unstable();
        wanted.sort_unstable();
        if current == wanted {
            return Ok(());
        }
        dataset::remove_libraries(&*self.store).await.map_err(Error::Cluster)?;
        if wanted.is_empty() { Ok(()) } else { self.put_libraries(&wanted).await }
    }

    /// In all hash slots below `end`, deletes the cluster's keys that are not in the backup.
    async fn delete_missing(&self, sync: &mut SyncState, end: u16) -> Result<(), Error> {
        let missing = sync.existing.take_before(end).await?;
        let deletes = missing.iter().map(|key| async {
            let remove = || async { Ok(dataset::remove(&*self.store, key).await?) };
            with_retries(remove).await?.map_err(Error::Cluster)
        });
        stream::iter(deletes).buffer_unordered(WRITES_IN_FLIGHT_MAX).try_collect::<()>().await?;
        sync.deleted_below_slot = end;
        Ok(())
    }

    fn if_exists(&self) -> IfExists {
        if self.only_missing { IfExists::Keep } else { IfExists::Replace }
    }

    async fn put_libraries(&self, libraries: &[Bytes]) -> Result<(), Error> {
        let put = || async { Ok(dataset::put_libraries(&*self.store, libraries, self.if_exists()).await?) };
        for description in
            with_retries(put).await?.unwrap_or_else(|why| vec![format!("function libraries: {why}")])
        {
            self.progress.update(|report| report.skipped.add(&description));
        }
        Ok(())
    }
}

async fn join_writes(writes: &mut JoinSet<Result<(), Error>>) -> Result<(), Error> {
    while !writes.is_empty() {
        write_result(writes.join_next().await)?;
    }
    Ok(())
}

fn write_result(joined: Option<Result<Result<(), Error>, tokio::task::JoinError>>) -> Result<(), Error> {
    joined.map_or(Ok(()), |joined| joined.map_err(cluster_error)?)
}

/// The channel through which the reading thread passes on items. Each item holds its share of the memory budget until it is
/// written.
struct ItemSender {
    items: mpsc::Sender<(Item, OwnedSemaphorePermit)>,
    budget: Arc<Semaphore>,
    runtime: Handle,
}

type ItemReceiver = mpsc::Receiver<(Item, OwnedSemaphorePermit)>;

impl ItemSender {
    /// Creates a sender and its receiver. Must be called within a Tokio runtime.
    fn new() -> (Self, ItemReceiver) {
        let (items, receiver) = mpsc::channel(WRITES_IN_FLIGHT_MAX);
        let budget = Arc::new(Semaphore::new(IN_FLIGHT_KIB_MAX as usize));
        (Self { items, budget, runtime: Handle::current() }, receiver)
    }

    /// Blocks until the budget allows the item, and sends it. Returns `None` if the receiver was dropped.
    fn send(&self, item: Item) -> Option<()> {
        let kib = u32::try_from(memory_bytes(&item) / 1024 + 1).unwrap_or(u32::MAX).min(IN_FLIGHT_KIB_MAX);
        let permit = self.runtime.block_on(self.budget.clone().acquire_many_owned(kib)).ok()?;
        self.items.blocking_send((item, permit)).ok()
    }
}

/// Sends the wanted items of a file to `sender`, and returns the source code of its function libraries.
fn read_items(
    input: impl Read,
    now_ms: u64,
    wanted: &dyn Fn(&Item) -> bool,
    sender: &ItemSender,
) -> Result<Vec<Bytes>, String> {
    let mut file = File::open(input).map_err(|error| error.to_string())?.as_of(now_ms);
    while let Some(item) = file.next_item().map_err(|error| error.to_string())? {
        if wanted(&item) && sender.send(item).is_none() {
            return Err(String::from("it was not read completely"));
        }
    }
    Ok(file.libraries().to_vec())
}

/// Writes a key, with retries.
pub(crate) async fn put(
    store: &dyn KeyValue,
    item: &Item,
    mode: WriteMode,
    progress: &Progress,
) -> Result<(), Error> {
    let was_tried = AtomicBool::new(false);
    // Returns `false` if `IfAbsent` has kept an existing value.
    let put = || async {
        match mode {
            WriteMode::Replace => dataset::put(store, item).await?,
            WriteMode::IfAbsent => {
                let is_retry = was_tried.swap(true, Relaxed);
                // On a retry, an equal value counts as written: an earlier attempt whose reply was lost may have stored it.
                return Ok(
                    dataset::put_if_absent(store, item).await? || is_retry && has_same_value(store, item).await
                );
            }
            WriteMode::IfUnchanged(version) => {
                put_unless_changed(store, item, version, was_tried.swap(true, Relaxed)).await?
            }
            WriteMode::IfDifferent => match read_current(store, item).await {
                Some(current) if is_same(item, &current) => {}
                Some(current) => dataset::put_difference(store, item, &current).await?,
                None => dataset::put(store, item).await?,
            },
        }
        Ok(true)
    };
    let outcome = with_retries(put).await?;
    if outcome.is_err() && mode == WriteMode::IfDifferent {
        // The backup's value cannot be stored. Delete the cluster's old value, because it differs from the backup.
        let remove = || async { Ok(dataset::remove(store, &key_of(item)).await?) };
        with_retries(remove).await?.map_err(Error::Cluster)?;
    }
    report_outcome(item, outcome, progress);
    Ok(())
}

/// Like [`put`], but writes siblings under the item's key. A client's concurrent write becomes another sibling.
pub(crate) async fn put_siblings(
    store: &dyn KeyValue,
    item: &Item,
    values: &[dynamo::object::Value],
    mode: WriteMode,
    progress: &Progress,
) -> Result<(), Error> {
    let key = Database::from_number(item.database).unwrap_or_default().stored_key(&item.key);
    let was_tried = AtomicBool::new(false);
    let put = || async {
        let current = dataset::read_object(store, &key).await?;
        let now_ms = store.now_ms();
        let is_own = |value: &dynamo::object::Value| values.iter().any(|own| own.payload == value.payload);
        // An attempt that seemed to fail may have stored some of the values.
        let is_partial = was_tried.load(Relaxed) && current.current_siblings().all(is_own);
        match (mode, dataset::version_of(&current, now_ms).filter(|_| !is_partial)) {
            (WriteMode::IfAbsent, Some(_)) => return Ok(false),
            (_, Some(_)) if dataset::has_siblings(&current, values, now_ms) => return Ok(true),
            (WriteMode::IfUnchanged(planned), version @ Some(_)) if planned != version => {
                return Err(PutError::Refused(CHANGED.to_owned()));
            }
            _ => was_tried.store(true, Relaxed),
        }
        Ok(dataset::put_siblings(store, &key, &current, values).await.map(|()| true)?)
    };
    report_outcome(item, with_retries(put).await?, progress);
    Ok(())
}

/// Counts a key as written, kept or skipped.
fn report_outcome(item: &Item, is_written: Result<bool, String>, progress: &Progress) {
    progress.update(|report| match is_written {
        Ok(true) => report.keys += 1,
        Ok(false) => report.kept += 1,
        Err(why) => report.skipped.add(&Skipped::describe(&key_of(item), &why)),
    });
}

async fn put_unless_changed(
    store: &dyn KeyValue,
    item: &Item,
    version: Option<u64>,
    is_retry: bool,
) -> Result<(), PutError> {
    if let Some(version) = version
        && dataset::put_if_unchanged(store, item, version).await?
    {
        return Ok(());
    }
    // An attempt whose reply was lost may have written the key.
    if dataset::put_if_absent(store, item).await? || (is_retry && has_same_value(store, item).await) {
        return Ok(());
    }
    let current = current_object(store, item).await.map_err(|error| PutError::Refused(error.to_string()))?;
    if effect((item, None), &current, IfExists::Replace, store.now_ms()) == Effect::Equal {
        return Ok(());
    }
    Err(PutError::Refused(CHANGED.to_owned()))
}

pub(crate) fn key_of(item: &Item) -> Key {
    Key { database: item.database, name: item.key.clone() }
}

/// Returns the key's value in the cluster, and its expiry.
async fn read_current(store: &dyn KeyValue, item: &Item) -> Option<(Value, Option<u64>)> {
    dataset::read_keys(store, &[key_of(item)]).await.pop().and_then(|read| read.ok().flatten())
}

fn is_same(item: &Item, (current, expires_at_ms): &(Value, Option<u64>)) -> bool {
    item.expires_at_ms == *expires_at_ms && item.value.as_ref().is_ok_and(|value| value.is_same(current))
}

/// Returns whether the key has the same value in the cluster as in the backup. Unlike `is_same`, it ignores the expiry.
async fn has_same_value(store: &dyn KeyValue, item: &Item) -> bool {
    let current = read_current(store, item).await;
    current.is_some_and(|(current, _)| item.value.as_ref().is_ok_and(|value| value.is_same(&current)))
}

/// Estimates the memory that an item uses. The added numbers approximate the overhead of each element.
pub(crate) fn memory_bytes(item: &Item) -> usize {
    let strings_bytes = |strings: &[Bytes]| strings.iter().map(|string| string.len() + 32).sum::<usize>();
    let value = match &item.value {
        Err(_) => 0,
        Ok(Value::String(bytes) | Value::Json(bytes) | Value::Bloom(_, bytes)) => bytes.len(),
        Ok(Value::List(elements) | Value::Set(elements)) => strings_bytes(elements),
        Ok(Value::Hash(fields)) => fields.iter().map(|field| field.name.len() + field.value.len() + 64).sum(),
        Ok(Value::SortedSet(members)) => members.iter().map(|(member, _)| member.len() + 40).sum(),
        Ok(Value::Stream(stream)) => {
            let pending: usize = stream.groups.iter().map(|group| group.pending.len() * 64).sum();
            pending + stream.entries.iter().map(|entry| strings_bytes(&entry.fields) + 40).sum::<usize>()
        }
    };
    item.key.len() + value
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_redis::rdb::{FileWriter, Piece};
    use std::time::Duration;

    #[tokio::test]
    async fn read_ahead_is_limited_by_the_memory_budget() {
        const KEYS: usize = 48;
        let (mut writer, header) = FileWriter::begin();
        let (mut piece, value) = (Piece::default(), Value::String(Bytes::from(vec![7; 1 << 20])));
        let (database, expires_at_ms) = (0, None);
        (0..KEYS).for_each(|key| piece.push(database, key.to_string().as_bytes(), &value, expires_at_ms));
        let piece = piece.into_bytes();
        writer.add(&piece);
        let file: Vec<u8> = [header, piece, writer.end()].concat();
        let (sender, mut items) = ItemSender::new();
        let now_ms = 0;
        let reading =
            tokio::task::spawn_blocking(move || read_items(&file[..], now_ms, &|_: &Item| true, &sender));
        let mut waiting = Vec::new();
        while let Ok(Some(item)) = tokio::time::timeout(Duration::from_secs(1), items.recv()).await {
            waiting.push(item);
        }
        let mut received = waiting.len();
        assert!((1..=32).contains(&received), "{received} items of 1 MiB were read ahead, expected 1 to 32");
        drop(waiting);
        while items.recv().await.is_some() {
            received += 1;
        }
        assert_eq!(received, KEYS);
        reading.await.unwrap().unwrap();
    }
}
