//! The storage of a Redis hash: one B-tree of fields and, if any field has an expiry time, two B-trees of expiry times.
//!
//! The nodes of a tree are *pages*, which are fetched on demand. A field's *entry key* is a hash code of its name, followed by the
//! name ([hash_prefixed]). An entry's *rank* is its position in a tree: `rank(key)` returns `(rank, exists)`.
//!
//! An expired field is immediately invisible to all commands. It is deleted later, in batches in the background.

use super::collection::{Collection, STEP_BYTES, decode, hash_prefixed_keys};
use super::encoding::field_order::FieldOrder;
use super::value;
use crate::collections::{Entry, Tree, hash_prefixed, name_of};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::{BufMut, Bytes, BytesMut};
use dynamo::object::{FieldExpiry, Kind, Visible};
use std::collections::HashMap;

/// The tree that maps each field's entry key to its value.
const FIELDS: usize = 0;
/// The tree that orders the expiring fields by time. Its keys are built by [`expiry_key`], and its values are empty.
const EXPIRY_BY_TIME: usize = 1;
/// The tree that maps each expiring field's entry key to its expiry time.
const EXPIRY_BY_NAME: usize = 2;

/// Size of an encoded expiry time.
const TIME_BYTES: usize = 8;

/// Number of fields to read in each batch when filtering out expired fields.
const BATCH_FIELDS: u64 = 1024;
/// Maximum number of expired fields to delete in one transaction. It is small because other commands wait for that transaction.
const EXPIRED_BATCH_MAX: u64 = 128;

/// A field and its expiry time, in milliseconds since 1970.
pub(crate) type EntryWithExpiry = (Entry, Option<u64>);

/// A hash opened by a command. Its methods identify fields by their entry keys.
pub(crate) struct Hash<'a> {
    collection: Collection<'a>,
    reply_bytes_max: usize,
    now_ms: u64,
    /// Number of fields that have expired but are still stored.
    expired_count: u64,
    /// The insertion order of the fields. It is known only for small hashes.
    order: FieldOrder,
}

/// Returns a field's key in [`EXPIRY_BY_TIME`]. Fields with the same expiry time are in the same order as in the other trees, so
/// deleting them touches neighbouring pages.
fn expiry_key(at_ms: u64, field: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(TIME_BYTES + field.len());
    key.put_u64(at_ms);
    key.put_slice(field);
    key.freeze()
}

/// Decodes the time in the first eight bytes.
fn decode_time(bytes: &[u8]) -> u64 {
    bytes.iter().take(TIME_BYTES).fold(0, |time, &byte| time << 8 | u64::from(byte))
}

impl<'a> Hash<'a> {
    fn new(store: &Store<'_>, collection: Collection<'a>, now_ms: u64) -> Self {
        let order = FieldOrder::decode(&collection.metadata(), collection.len());
        Self {
            collection,
            reply_bytes_max: store.limits().connection_reply_bytes_max,
            now_ms,
            expired_count: 0,
            order,
        }
    }

    /// Opens the hash at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        Self::from_read(store, key, &store.read(key).await?).await
    }

    /// Opens the hash at a key that has already been read.
    pub(crate) async fn from_read(
        store: &'a Store<'a>,
        key: &'a Bytes,
        found: &ReadResult,
    ) -> Result<Self, CommandError> {
        let mut hash = Self::new(store, Collection::from_read(store, key, Kind::Hash, found)?, found.now_ms());
        if hash.has_expiring_fields()
            && hash.collection.field_expiry.is_some_and(|expiry| expiry.first_ms <= hash.now_ms)
        {
            let first_unexpired = expiry_key(hash.now_ms.saturating_add(1), b"");
            hash.expired_count =
                hash.collection.with_tree(EXPIRY_BY_TIME, |times| times.rank(&first_unexpired)).await?.0;
        }
        Ok(hash)
    }

    /// Opens a hash in order to modify these fields. Prefetches their pages. If one of these fields has expired, deletes it.
    pub(crate) async fn open_for_update(
        store: &'a Store<'a>,
        key: &'a Bytes,
        fields: &[Bytes],
    ) -> Result<Self, CommandError> {
        let mut hash = Self::open(store, key).await?;
        hash.prefetch(fields).await?;
        if !hash.has_expiring_fields() {
            return Ok(hash);
        }
        // `save` reads the first and last expiry times, so prefetch them too.
        let mut expiry_keys = vec![expiry_key(0, b""), expiry_key(u64::MAX, b"")];
        let mut expired = Vec::new();
        for field in fields {
            let Some(at_ms) = hash.stored_expiry(field).await? else { continue };
            expiry_keys.push(expiry_key(at_ms, field));
            expired.extend((at_ms <= hash.now_ms).then_some(field));
        }
        hash.collection.prefetch_keys(EXPIRY_BY_TIME, &expiry_keys).await?;
        for field in expired {
            hash.take_entry(field).await?;
            hash.set_expiry(field, None).await?;
        }
        Ok(hash)
    }

    /// Creates a hash with these fields. Saving it replaces the key's current value. If a field is repeated, the last value wins.
    pub(crate) async fn from_entries(
        store: &'a Store<'a>,
        key: &'a Bytes,
        mut entries: Vec<EntryWithExpiry>,
    ) -> Result<Self, CommandError> {
        let order = FieldOrder::from_insertions(entries.iter().map(|(entry, _)| &entry.key));
        // The sort is stable and `dedup_by` keeps the first duplicate, so reverse the entries to keep the last value.
        entries.reverse();
        entries.sort_by(|(a, _), (b, _)| a.key.cmp(&b.key));
        entries.dedup_by(|(later, _), (earlier, _)| later.key == earlier.key);
        let expiring: Vec<(Bytes, u64)> =
            entries.iter().filter_map(|(entry, at_ms)| Some((entry.key.clone(), (*at_ms)?))).collect();
        let entries = entries.into_iter().map(|(entry, _)| entry).collect();
        let collection = Collection::from_trees(store, key, Kind::Hash, vec![entries]);
        let mut hash = Self::new(store, collection, store.now_ms());
        hash.order = order;
        for (field, at_ms) in expiring {
            hash.expire(&field, Some(at_ms)).await?;
        }
        Ok(hash)
    }

    /// Writes the hash to its key, or deletes the key if the hash is empty.
    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        if self.has_expiring_fields() {
            self.collection.field_expiry = self.field_expiry().await?;
            if self.collection.field_expiry.is_none() {
                self.collection.remove_tree(EXPIRY_BY_NAME).await?;
                self.collection.remove_tree(EXPIRY_BY_TIME).await?;
            }
        }
        self.collection.set_metadata(self.order.encode());
        self.collection.save().await
    }

    /// Returns the earliest expiry time and, if all fields expire, the latest. Returns `None` if no field expires.
    async fn field_expiry(&mut self) -> Result<Option<FieldExpiry>, CommandError> {
        let fields = self.collection.len();
        let expiring = self.collection.trees()[EXPIRY_BY_TIME].len();
        let Some(first) = self.collection.with_tree(EXPIRY_BY_TIME, |times| times.get(0)).await? else {
            return Ok(None);
        };
        let last = match expiring == fields {
            true => self.collection.with_tree(EXPIRY_BY_TIME, |times| times.get(expiring - 1)).await?,
            false => None,
        };
        Ok(Some(FieldExpiry {
            first_ms: decode_time(&first.key),
            last_ms: last.map(|last| decode_time(&last.key)),
        }))
    }

    /// Whether any field has an expiry time.
    pub(crate) fn has_expiring_fields(&self) -> bool {
        self.collection.trees().len() > EXPIRY_BY_NAME
    }

    /// Sorts fields for a reply. `fields` must be all the unexpired fields, in tree order. Uses the insertion order if it is known.
    /// Otherwise, sorts a single-page hash by name, and leaves a larger hash in tree order.
    pub(crate) async fn sort_for_reply<T>(
        &mut self,
        mut fields: Vec<T>,
        key: fn(&T) -> &Bytes,
    ) -> Result<Vec<T>, CommandError> {
        if !self.order.is_known() {
            if self.collection.trees()[FIELDS].is_leaf() {
                fields.sort_by_cached_key(|field| name_of(key(field)));
            }
            return Ok(fields);
        }
        if self.expired_count == 0 {
            return Ok(self.order.sort((0..).zip(fields)));
        }
        let keys: Vec<Bytes> = fields.iter().map(key).cloned().collect();
        let ranks = self.collection.map_keys(FIELDS, &keys, |tree, key| Ok(tree.rank(key)?.0)).await?;
        Ok(self.order.sort(ranks.into_iter().zip(fields)))
    }

    /// Returns the number of unexpired fields.
    pub(crate) fn len(&self) -> u64 {
        self.collection.len().saturating_sub(self.expired_count)
    }

    /// Prefetches the pages needed to look up these fields.
    pub(crate) async fn prefetch(&mut self, fields: &[Bytes]) -> Result<(), CommandError> {
        self.collection.prefetch_keys(FIELDS, fields).await?;
        if self.has_expiring_fields() {
            self.collection.prefetch_keys(EXPIRY_BY_NAME, fields).await?;
        }
        Ok(())
    }

    /// Returns a field's expiry time, even if it has passed.
    async fn stored_expiry(&mut self, field: &Bytes) -> Result<Option<u64>, CommandError> {
        if !self.has_expiring_fields() {
            return Ok(None);
        }
        let entry = self.collection.with_tree(EXPIRY_BY_NAME, |names| names.find(field)).await?;
        Ok(entry.map(|entry| decode_time(&entry.value)))
    }

    /// Returns a field's expiry time. The outer `None` means that the field does not exist or has expired.
    pub(crate) async fn expiry(&mut self, field: &Bytes) -> Result<Option<Option<u64>>, CommandError> {
        let at_ms = self.stored_expiry(field).await?;
        let (_, is_stored) = self.collection.with_tree(FIELDS, |fields| fields.rank(field)).await?;
        Ok((is_stored && at_ms.is_none_or(|at_ms| at_ms > self.now_ms)).then_some(at_ms))
    }

    /// Returns the value of a field.
    pub(crate) async fn value(&mut self, field: &Bytes) -> Result<Option<Bytes>, CommandError> {
        if self.expired_count > 0 && self.stored_expiry(field).await?.is_some_and(|at_ms| at_ms <= self.now_ms) {
            return Ok(None);
        }
        Ok(self.collection.with_tree(FIELDS, |fields| fields.find(field)).await?.map(|entry| entry.value))
    }

    /// Returns the values of several fields.
    pub(crate) async fn values(&mut self, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>, CommandError> {
        self.collection.prefetch_keys(FIELDS, fields).await?;
        if self.expired_count > 0 {
            self.collection.prefetch_keys(EXPIRY_BY_NAME, fields).await?;
        }
        let mut values = Vec::with_capacity(fields.len());
        for field in fields {
            values.push(self.value(field).await?);
        }
        Ok(values)
    }

    /// Sets the value of a field, and preserves its expiry time.
    pub(crate) async fn set(&mut self, entry: &Entry) -> Result<(), CommandError> {
        self.collection.store.record_changed_field(&entry.key);
        if self.order.is_known()
            && let (rank, false) = self.collection.with_tree(FIELDS, |fields| fields.rank(&entry.key)).await?
        {
            self.order.insert(rank);
        }
        self.collection.with_tree(FIELDS, |fields| fields.set(entry)).await.map(drop)
    }

    /// Sets or clears the expiry time of an existing field. A time in the past deletes the field.
    pub(crate) async fn expire(&mut self, field: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        self.collection.store.record_changed_field(field);
        match at_ms {
            Some(past_ms) if past_ms <= self.now_ms => self.take(field).await.map(drop),
            _ => self.set_expiry(field, at_ms).await,
        }
    }

    async fn set_expiry(&mut self, field: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        if !self.has_expiring_fields() {
            if at_ms.is_none() {
                return Ok(());
            }
            // Create the two expiry trees.
            (EXPIRY_BY_TIME..=EXPIRY_BY_NAME).for_each(|_| self.collection.add_tree(Vec::new()));
        }
        let time = at_ms.unwrap_or_default().to_be_bytes();
        let by_name = Entry { key: field.clone(), value: Bytes::copy_from_slice(&time) };
        let update = |names: &mut Tree| if at_ms.is_some() { names.set(&by_name) } else { names.take(field) };
        if let Some(previous) = self.collection.with_tree(EXPIRY_BY_NAME, update).await? {
            let previous_ms = decode_time(&previous.value);
            let key = expiry_key(previous_ms, field);
            self.collection.with_tree(EXPIRY_BY_TIME, |times| times.take(&key)).await?;
            self.expired_count = self.expired_count.saturating_sub(u64::from(previous_ms <= self.now_ms));
        }
        if let Some(at_ms) = at_ms {
            let entry = Entry { key: expiry_key(at_ms, field), value: Bytes::new() };
            self.collection.with_tree(EXPIRY_BY_TIME, |times| times.set(&entry)).await?;
        }
        Ok(())
    }

    /// Removes a field, and returns its value.
    pub(crate) async fn take(&mut self, field: &Bytes) -> Result<Option<Bytes>, CommandError> {
        let taken = self.take_entry(field).await?;
        self.set_expiry(field, None).await?;
        if taken.is_some() {
            self.collection.store.record_changed_field(field);
        }
        Ok(taken.map(|entry| entry.value))
    }

    /// Removes a field from [`FIELDS`] and from the insertion order, but not from the expiry trees.
    async fn take_entry(&mut self, field: &Bytes) -> Result<Option<Entry>, CommandError> {
        if self.order.is_known()
            && let (rank, true) = self.collection.with_tree(FIELDS, |fields| fields.rank(field)).await?
        {
            self.order.remove(rank);
        }
        self.collection.with_tree(FIELDS, |fields| fields.take(field)).await
    }

    /// Deletes one batch of expired fields, and returns how many remain.
    pub(crate) async fn remove_expired_batch(&mut self) -> Result<u64, CommandError> {
        let count = self.expired_count.min(EXPIRED_BATCH_MAX);
        let expired = self.collection.first_entries(EXPIRY_BY_TIME, 0..count).await?;
        let fields: Vec<Bytes> = expired.iter().map(|entry| entry.key.slice(TIME_BYTES..)).collect();
        self.collection.prefetch_some_keys(FIELDS, &fields).await?;
        self.collection.prefetch_some_keys(EXPIRY_BY_NAME, &fields).await?;
        let mut removed_bytes = 0;
        for field in &fields {
            self.collection.release_pages();
            removed_bytes += field.len() + self.take(field).await?.map_or(0, |value| value.len());
            if removed_bytes + self.collection.unsaved_bytes() > STEP_BYTES {
                break;
            }
        }
        Ok(self.expired_count)
    }

    /// Returns all unexpired fields. Fails if they exceed the maximum reply size.
    pub(crate) async fn entries(&mut self) -> Result<Vec<Entry>, CommandError> {
        if self.expired_count == 0 {
            return self.collection.entries(FIELDS, 0..u64::MAX).await;
        }
        Ok(self.entries_with_expiry().await?.into_iter().map(|(entry, _)| entry).collect())
    }

    /// Returns all unexpired fields with their expiry times. Fails if they exceed the maximum reply size.
    pub(crate) async fn entries_with_expiry(&mut self) -> Result<Vec<EntryWithExpiry>, CommandError> {
        let mut all = Vec::new();
        let mut bytes = 0;
        let mut from = 0;
        while let Some(batch) = self.next_entries(&mut from, BATCH_FIELDS).await? {
            bytes += batch.iter().map(|(entry, _)| entry.bytes()).sum::<usize>();
            all.extend(batch);
            CommandError::check_elements(bytes, all.len() * size_of::<Entry>(), self.reply_bytes_max)?;
        }
        Ok(all)
    }

    /// Reads up to `count` stored fields from the index `from` on, and advances it. Returns the unexpired ones, or `None` at the end.
    pub(crate) async fn next_entries(
        &mut self,
        from: &mut u64,
        count: u64,
    ) -> Result<Option<Vec<EntryWithExpiry>>, CommandError> {
        if *from >= self.collection.len() {
            return Ok(None);
        }
        let batch = self.collection.first_entries(FIELDS, *from..*from + count).await?;
        *from += batch.len() as u64;
        self.attach_expiry(batch).await.map(Some)
    }

    /// Adds the expiry times to a run of consecutive stored fields, and drops the expired ones.
    async fn attach_expiry(&mut self, entries: Vec<Entry>) -> Result<Vec<EntryWithExpiry>, CommandError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(Vec::new()) };
        let mut times = HashMap::new();
        if self.has_expiring_fields() {
            let ends = [first.key.clone(), last.key.clone()];
            self.collection.prefetch_keys(EXPIRY_BY_NAME, &ends).await?;
            let (start, _) = self.collection.with_tree(EXPIRY_BY_NAME, |names| names.rank(&ends[0])).await?;
            let (end, exists) = self.collection.with_tree(EXPIRY_BY_NAME, |names| names.rank(&ends[1])).await?;
            let expiring = self.collection.entries(EXPIRY_BY_NAME, start..end + u64::from(exists)).await?;
            times.extend(expiring.into_iter().map(|entry| (entry.key, decode_time(&entry.value))));
        }
        let expiring = entries.into_iter().map(|entry| {
            let at_ms = times.get(&entry.key).copied();
            (entry, at_ms)
        });
        Ok(expiring.filter(|(_, at_ms)| at_ms.is_none_or(|at_ms| at_ms > self.now_ms)).collect())
    }

    /// Returns about `count` fields starting at `cursor`, and the next cursor.
    pub(crate) async fn scan(&mut self, cursor: u64, count: u64) -> Result<(Vec<Entry>, u64), CommandError> {
        if cursor == 0 && self.order.is_known() && self.collection.trees()[FIELDS].is_leaf() {
            let entries = self.entries().await?;
            return Ok((self.sort_for_reply(entries, |entry| &entry.key).await?, 0));
        }
        let (entries, next) = self.collection.scan(FIELDS, cursor, count).await?;
        if self.expired_count == 0 {
            return Ok((entries, next));
        }
        Ok((self.attach_expiry(entries).await?.into_iter().map(|(entry, _)| entry).collect(), next))
    }

    /// Returns the fields at these indexes, counting only unexpired fields.
    pub(crate) async fn entries_at(&mut self, indexes: &[u64]) -> Result<Vec<Entry>, CommandError> {
        let expired_ranks = self.expired_ranks().await?;
        // For each expired field, the number of unexpired fields before it.
        let unexpired_before: Vec<u64> =
            (0..).zip(expired_ranks).map(|(expired_before, rank)| rank - expired_before).collect();
        let to_rank = |&index: &u64| index + unexpired_before.partition_point(|&count| count <= index) as u64;
        let ranks: Vec<u64> = indexes.iter().map(to_rank).collect();
        self.collection.entries_at(FIELDS, &ranks).await
    }

    /// Returns the ranks of the expired fields in [`FIELDS`], in ascending order.
    async fn expired_ranks(&mut self) -> Result<Vec<u64>, CommandError> {
        let mut ranks = Vec::new();
        let mut from = 0;
        while from < self.expired_count {
            let end = self.expired_count.min(from + BATCH_FIELDS);
            let batch = self.collection.first_entries(EXPIRY_BY_TIME, from..end).await?;
            let fields: Vec<Bytes> = batch.iter().map(|entry| entry.key.slice(TIME_BYTES..)).collect();
            self.collection.prefetch_some_keys(FIELDS, &fields).await?;
            for field in &fields {
                ranks.push(self.collection.with_tree(FIELDS, |fields| fields.rank(field)).await?.0);
                self.collection.release_pages();
            }
            from += batch.len() as u64;
        }
        ranks.sort_unstable();
        Ok(ranks)
    }
}

/// Deletes one batch of a hash's expired fields, in a transaction. Returns how many remain. `swept_from` is stored in the head.
pub(crate) async fn remove_expired(store: &Store<'_>, key: &Bytes, swept_from: u64) -> Result<u64, CommandError> {
    let mut hash = Hash::open(store, key).await?;
    if hash.expired_count == 0 {
        return Ok(0);
    }
    let remaining = hash.remove_expired_batch().await?;
    hash.collection.swept_from = Some(swept_from);
    hash.save().await?;
    Ok(remaining)
}

/// Returns copies of the names of all stored fields, or `None` if some are in pages other than the root.
pub(crate) fn names_in_root(hash: Visible<'_>) -> Option<Vec<Bytes>> {
    let (mut trees, _) = decode(hash).ok()?;
    let count = trees[FIELDS].len();
    let entries = trees[FIELDS].range(0..count).ok()?;
    Some(entries.iter().map(|entry| Bytes::copy_from_slice(&name_of(&entry.key))).collect())
}

/// A field with its value.
type Field = (Bytes, Bytes);

/// Returns the name and value of the field in a tree entry.
pub(crate) fn decode_field(entry: Entry) -> Field {
    (name_of(&entry.key), entry.value)
}

/// What a write requires of the fields that it sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldCondition {
    Always,
    AllExist,
    NoneExists,
}

/// Sets fields of a hash from `pairs`, in which names and values alternate. Returns the number of new fields.
///
/// * `condition`: if it is not met, writes nothing and returns `None`.
/// * `expiry`: `None` preserves the fields' expiry times, `Some(None)` clears them, and `Some(Some(at_ms))` sets them.
pub(crate) async fn set(
    store: &Store<'_>,
    key: &Bytes,
    pairs: &[Bytes],
    condition: FieldCondition,
    expiry: Option<Option<u64>>,
) -> Result<Option<u64>, CommandError> {
    let entry = |[field, value]: &[Bytes; 2]| Entry { key: hash_prefixed(field), value: value.clone() };
    let entries: Vec<Entry> = pairs.as_chunks().0.iter().map(entry).collect();
    let field_keys: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
    let mut hash = Hash::open_for_update(store, key, &field_keys).await?;
    if condition != FieldCondition::Always {
        let must_exist = condition == FieldCondition::AllExist;
        for field_key in &field_keys {
            if hash.value(field_key).await?.is_some() != must_exist {
                return Ok(None);
            }
        }
    }
    let len_before = hash.len();
    for entry in &entries {
        hash.set(entry).await?;
        if let Some(at_ms) = expiry {
            hash.expire(&entry.key, at_ms).await?;
        }
    }
    // An expiry time in the past deletes the fields, so the length can decrease.
    let added = hash.len().saturating_sub(len_before);
    hash.save().await?;
    Ok(Some(added))
}

/// Removes fields and returns their values. A repeated field has a value only at its first occurrence.
pub(crate) async fn take(
    store: &Store<'_>,
    key: &Bytes,
    fields: &[Bytes],
) -> Result<Vec<Option<Bytes>>, CommandError> {
    let field_keys = hash_prefixed_keys(fields);
    let mut hash = Hash::open_for_update(store, key, &field_keys).await?;
    let mut taken = Vec::with_capacity(field_keys.len());
    for field_key in &field_keys {
        taken.push(hash.take(field_key).await?);
    }
    if taken.iter().any(Option::is_some) {
        hash.save().await?;
    }
    Ok(taken)
}

/// Returns the values of several fields.
pub(crate) async fn values(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
    fields: &[Bytes],
) -> Result<Vec<Option<Bytes>>, CommandError> {
    Hash::from_read(store, key, found).await?.values(&hash_prefixed_keys(fields)).await
}

/// Returns all fields of a hash with their expiry times.
pub(crate) async fn fields_with_expiry(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
) -> Result<Vec<value::Field>, CommandError> {
    let mut hash = Hash::from_read(store, key, found).await?;
    let field = |(entry, expires_at_ms): EntryWithExpiry| {
        let (name, value) = decode_field(entry);
        value::Field { name, value, expires_at_ms }
    };
    let entries = hash.entries_with_expiry().await?;
    Ok(hash.sort_for_reply(entries, |(entry, _)| &entry.key).await?.into_iter().map(field).collect())
}

/// Overwrites a key with a hash. If a field is repeated, the last value wins.
pub(crate) async fn write(store: &Store<'_>, key: &Bytes, fields: Vec<value::Field>) -> Result<(), CommandError> {
    let entry =
        |value::Field { name, value, expires_at_ms }| (Entry { key: hash_prefixed(&name), value }, expires_at_ms);
    Hash::from_entries(store, key, fields.into_iter().map(entry).collect()).await?.save().await
}

/// Sets a field to a value computed from its current one, and preserves its expiry time.
pub(crate) async fn update(
    store: &Store<'_>,
    key: &Bytes,
    field: &Bytes,
    compute: impl FnOnce(Option<Bytes>) -> Result<Bytes, CommandError>,
) -> Result<Bytes, CommandError> {
    let field_key = hash_prefixed(field);
    let mut hash = Hash::open_for_update(store, key, std::slice::from_ref(&field_key)).await?;
    let entry = Entry { value: compute(hash.value(&field_key).await?)?, key: field_key };
    hash.set(&entry).await?;
    hash.save().await?;
    Ok(entry.value)
}
