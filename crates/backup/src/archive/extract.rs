//! Extracts the selected keys of a recovery point into temporary files, and converts them to the items that clients see.
//!
//! A page does not name the key to which it belongs; only the head of its collection links the two. The archive is
//! therefore replayed twice: for the selected keys, and then for their pages. The pages are sorted together with
//! their heads, so that only one large collection is in memory at a time.

use super::bucket::Archive;
use super::replay::{Replay, Target};
use super::segment::Segment;
use crate::Error;
use crate::loader::memory_bytes;
use crate::marker::ReplayState;
use crate::progress::Progress;
use crate::retry::cluster_error;
use crate::selection::Selection;
use crate::sorter::{Sorted, Sorter, file_error};
use crate::source::RestoreOptions;
use annulus_redis::collections::{Head, PageKey, is_page};
use annulus_redis::database::Database;
use annulus_redis::dataset::{Entry, ItemConverter};
use annulus_redis::rdb::{self, Item};
use annulus_redis::siblings::{is_chunked, object_of};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::object::{Object, Payload, Value, pack_string, unpack_tree};
use dynamo::token::slot;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// Size of the memory buffer of each sorter.
const BUFFER_BYTES: usize = 16 << 20;
/// Maximum number of keys in a batch.
const BATCH_KEYS_MAX: usize = 256;
/// A batch gets no more keys once it has this size.
const BATCH_BYTES: usize = 16 << 20;
/// Size of the filter of wanted collections. A false positive only costs disk space.
const FILTER_BITS: usize = 1 << 24;

/// Identifies the pages of a collection: its hash slot and its ID.
type Group = [u8; size_of::<u16>() + size_of::<u64>()];

/// The selected keys of a recovery point.
pub(super) struct Extract(Arc<Files>);

/// A key of the recovery point.
pub(super) struct ExtractedKey {
    /// Increases from each key to the next, and is the same in every extract.
    pub(super) position: Vec<u8>,
    pub(super) database: u64,
    /// `None` if the key has expired since the recovery point.
    pub(super) item: Option<Item>,
    /// The [values](Object::siblings_to_copy) of a key with hidden siblings. `item` then has one of them.
    pub(super) siblings: Option<Vec<Value>>,
    pub(super) object: Object,
}

/// Reads the keys of an extract: first those without pages, and then the others.
pub(super) struct Batches(Arc<Mutex<[Sorted; 2]>>);

struct Files {
    /// The selected objects, by stored key. An empty value is a deletion.
    keys: Mutex<Sorter>,
    /// Heads and pages, by their group and their stored key.
    collections: Mutex<Sorter>,
    /// A bit for each group whose pages are wanted.
    filter: Mutex<Vec<u8>>,
    selection: Selection,
    /// See [`Extract::databases`].
    databases: Mutex<BTreeSet<u64>>,
    /// The time of the recovery point.
    time_ms: u64,
}

/// Receives one replay.
#[derive(Clone)]
struct Pass {
    files: Arc<Files>,
    entries: Entries,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Entries {
    /// All keys are selected, so one replay is enough.
    All,
    SelectedKeys,
    WantedPages,
}

impl Extract {
    /// Reads, and thereby verifies, all files of a recovery point.
    pub(super) async fn read(
        (archive, point): (&Archive, &Segment),
        options: &RestoreOptions,
        progress: &Progress,
    ) -> Result<Self, Error> {
        let files = Arc::new(Files {
            keys: Mutex::new(Sorter::new(BUFFER_BYTES)),
            collections: Mutex::new(Sorter::new(BUFFER_BYTES)),
            filter: Mutex::new(vec![0; FILTER_BITS / 8]),
            selection: Selection::of(options),
            databases: Mutex::default(),
            time_ms: point.cut_ms,
        });
        let replay = async |entries, message: &str| {
            progress.update(|report| (report.percent, report.message) = (Some(0), message.to_owned()));
            let replay = Replay {
                archive: archive.clone(),
                target: Arc::new(Pass { files: files.clone(), entries }),
                identity: options.identity.clone(),
                workers: options.workers.max(1),
                progress: progress.clone(),
            };
            replay.advance(&mut Replay::initial_state(archive, point), point).await
        };
        let first = if files.selection.has_all_keys() { Entries::All } else { Entries::SelectedKeys };
        replay(first, "reading and verifying the archive").await?;
        let shared = files.clone();
        if blocking(move || shared.add_heads()).await? && first != Entries::All {
            replay(Entries::WantedPages, "reading the large collections from the archive").await?;
        }
        Ok(Self(files))
    }

    /// Returns the databases that have had selected keys since the base, even if those were deleted before the recovery point.
    pub(super) fn databases(&self) -> Vec<u64> {
        self.0.databases.lock().iter().copied().collect()
    }

    pub(super) async fn batches(&self) -> Result<Batches, Error> {
        let files = self.0.clone();
        let open = move || {
            let [keys, collections] = [&files.keys, &files.collections].map(|sorter| sorter.lock().sorted());
            Ok([keys.map_err(file_error)?, collections.map_err(file_error)?])
        };
        Ok(Batches(Arc::new(Mutex::new(blocking(open).await?))))
    }
}

impl Batches {
    /// Returns the next keys, without the values and fields that have expired by `now_ms`. Returns `None` at the end.
    pub(super) async fn next(&self, now_ms: u64) -> Result<Option<Vec<ExtractedKey>>, Error> {
        let sorted = self.0.clone();
        blocking(move || {
            let [keys, collections] = &mut *sorted.lock();
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_KEYS_MAX && bytes < BATCH_BYTES {
                let next = match keys.next().transpose().map_err(file_error)? {
                    Some((stored_key, object)) => convert_key(stored_key, object, now_ms)?,
                    None if collections.peek_key().is_some() => convert_collection(collections, now_ms)?,
                    None => break,
                };
                let size =
                    |key: &ExtractedKey| key.object.encoded_len() + key.item.as_ref().map_or(0, memory_bytes);
                bytes += next.as_ref().map_or(0, size);
                batch.extend(next);
            }
            Ok((!batch.is_empty()).then_some(batch))
        })
        .await
    }
}

impl Files {
    fn add(&self, (stored_key, object): &Entry, entries: Entries) -> io::Result<()> {
        if let Some(page) = PageKey::from_stored(stored_key) {
            let group = group(page.slot, page.collection_id);
            let (byte, bit) = filter_bit(group);
            if entries == Entries::All || entries == Entries::WantedPages && self.filter.lock()[byte] & bit != 0 {
                let value = object.visible_ignoring_expiry().map(|_| object.encode()).unwrap_or_default();
                self.collections.lock().insert([&group, &stored_key[..]].concat().into(), value)?;
            }
            return Ok(());
        }
        let (database, key) = Database::decode_key(stored_key);
        let is_selected = database.is_client_database() && self.selection.contains(database.number().into(), &key);
        if is_selected && entries != Entries::WantedPages {
            self.databases.lock().insert(database.number().into());
            let value = if object.exists_at(self.time_ms) { object.encode() } else { Bytes::new() };
            self.keys.lock().insert(Bytes::copy_from_slice(stored_key), value)?;
        }
        Ok(())
    }

    /// Adds the head of each large collection to the group of its pages. Returns whether there is any.
    fn add_heads(&self) -> Result<bool, Error> {
        let keys = self.keys.lock().sorted().map_err(file_error)?;
        let mut has_heads = false;
        for record in keys {
            let (stored_key, value) = record.map_err(file_error)?;
            let Some(id) = decode(&stored_key, value.clone())?.as_ref().and_then(collection_id) else { continue };
            let group = group(slot(&stored_key), id);
            let (byte, bit) = filter_bit(group);
            self.filter.lock()[byte] |= bit;
            let key = [&group, &stored_key[..]].concat().into();
            self.collections.lock().insert(key, Bytes::copy_from_slice(&value)).map_err(file_error)?;
            has_heads = true;
        }
        Ok(has_heads)
    }
}

#[async_trait]
impl Target for Pass {
    async fn write(&self, _: usize, entries: Vec<Entry>) -> Result<(), Error> {
        let pass = self.clone();
        blocking(move || {
            entries.iter().try_for_each(|entry| pass.files.add(entry, pass.entries)).map_err(file_error)
        })
        .await
    }

    /// Always fails. An extract is replayed from the initial state, and such a replay omits the flushed values
    /// instead of calling this method.
    async fn flush(&self, _: Database) -> Result<(), Error> {
        Err(Error::Invalid(String::from("an extract cannot be advanced to a later recovery point")))
    }

    async fn save(&self, _: &ReplayState) -> Result<(), Error> {
        Ok(())
    }
}

/// Converts a key, unless it is deleted or has pages.
fn convert_key(stored_key: Bytes, value: Bytes, now_ms: u64) -> Result<Option<ExtractedKey>, Error> {
    let object = decode(&stored_key, value)?.filter(|object| collection_id(object).is_none());
    let position = [&[0], &stored_key[..]].concat();
    object.map(|object| convert(ItemConverter::new(now_ms), position, (stored_key, object), now_ms)).transpose()
}

/// Reads the next group, and converts its collection. The pages of a deleted collection have no head.
fn convert_collection(records: &mut Sorted, now_ms: u64) -> Result<Option<ExtractedKey>, Error> {
    let Some(group) = records.peek_key().map(|key| key[..size_of::<Group>()].to_vec()) else { return Ok(None) };
    let mut converter = ItemConverter::new(now_ms);
    let mut head = None;
    while records.peek_key().is_some_and(|key| key.starts_with(&group))
        && let Some((key, value)) = records.next().transpose().map_err(file_error)?
    {
        let stored_key = key.slice(group.len()..);
        match decode(&stored_key, value)? {
            Some(object) if is_page(&stored_key) => converter.add_deferred(stored_key, object),
            Some(object) => head = Some((stored_key, object)),
            None => {}
        }
    }
    head.map(|head| convert(converter, [&[1], &group[..]].concat(), head, now_ms)).transpose()
}

fn convert(
    mut converter: ItemConverter,
    position: Vec<u8>,
    (stored_key, object): Entry,
    now_ms: u64,
) -> Result<ExtractedKey, Error> {
    let mut siblings = object.siblings_to_copy(now_ms);
    // Only transactions write large bitmaps, so at most one sibling is a large bitmap. That sibling is converted
    // to a plain string, because its pages are not copied.
    let converted = siblings.iter_mut().flatten().min_by_key(|value| !is_chunked(value));
    converter.add_deferred(stored_key.clone(), converted.as_deref().map_or_else(|| object.clone(), object_of));
    let item = converter.finish().next().transpose().map_err(|why| unreadable(&stored_key, why))?;
    if let (Some(converted), Some(Item { value: Ok(rdb::Value::String(string)), .. })) = (converted, &item) {
        converted.payload = Payload::Bytes(pack_string(string.clone()));
    }
    Ok(ExtractedKey { position, database: Database::of_key(&stored_key).number().into(), item, siblings, object })
}

fn decode(stored_key: &Bytes, value: Bytes) -> Result<Option<Object>, Error> {
    (!value.is_empty()).then(|| Object::decode(value)).transpose().map_err(|error| unreadable(stored_key, error))
}

/// Returns the ID of the collection or bitmap that clients can read, if it has pages.
fn collection_id(object: &Object) -> Option<u64> {
    let head_of =
        |value: &Value| if let Payload::Bytes(bytes) = &value.payload { unpack_tree(bytes) } else { None };
    let visible = object.visible_ignoring_expiry().and_then(|visible| visible.encoded_head());
    let head = Head::decode(visible.or_else(|| object.hidden_siblings(0).find_map(head_of))?).ok()?;
    (head.id > 0).then_some(head.id)
}

fn group(slot: u16, collection_id: u64) -> Group {
    let mut group = Group::default();
    group[..size_of::<u16>()].copy_from_slice(&slot.to_be_bytes());
    group[size_of::<u16>()..].copy_from_slice(&collection_id.to_be_bytes());
    group
}

/// Returns the index of a byte of the filter, and a bit of it.
fn filter_bit(group: Group) -> (usize, u8) {
    let mut crc = flate2::Crc::new();
    crc.update(&group);
    let index = crc.sum() as usize % FILTER_BITS;
    (index / 8, 1 << (index % 8))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(cluster_error)?
}

fn unreadable(stored_key: &Bytes, why: impl std::fmt::Display) -> Error {
    let (database, key) = Database::decode_key(stored_key);
    let database = database.number();
    let key = key.escape_ascii();
    Error::Invalid(format!("key {key} of database {database} cannot be read from the archive: {why}"))
}
