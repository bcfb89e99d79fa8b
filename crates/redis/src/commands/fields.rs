//! The storage of a hash: its fields and, if any of them expire, two indexes of expiry times, ordered by time and by name.
//!
//! An expired field is immediately invisible to all commands. It is deleted later, in batches in the background.

use super::collection::Collection;
use super::field_order::FieldOrder;
use super::store::{Found, Store};
use crate::collections::{Entry, Tree, name_of};
use crate::protocol::error::CommandError;
use bytes::{BufMut, Bytes, BytesMut};
use dynamo::object::{FieldExpiry, Kind};
use dynamo::ring::LEVEL_FIELD_ORDER;
use std::collections::HashMap;

/// The trees of a hash: field values by name, expiring fields by time and name, and expiry times by name.
const FIELDS: usize = 0;
const TIMES: usize = 1;
const NAMES: usize = 2;

/// Number of fields to read in each batch when filtering out expired fields.
const FIELDS_AT_ONCE: u64 = 1024;
/// Maximum number of expired fields to delete in one transaction, during which other commands wait.
const REMOVED_MAX: u64 = 128;

/// A field and its expiry time, in milliseconds since 1970.
pub(super) type TimedEntry = (Entry, Option<u64>);

/// A hash opened by a command. Fields are identified by their [hash_prefixed](crate::collections::hash_prefixed) keys.
pub(crate) struct Hash<'a> {
    collection: Collection<'a>,
    bytes_max: usize,
    now_ms: u64,
    /// Number of fields that have expired but are still stored.
    expired: u64,
    order: FieldOrder,
}

/// Returns a field's key in the index by time. Fields with the same expiry time are in the same order as in the other trees, so
/// deleting them touches neighbouring pages.
fn place_key(at_ms: u64, field: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(8 + field.len());
    key.put_u64(at_ms);
    key.put_slice(field);
    key.freeze()
}

/// Decodes the time in the first eight bytes.
fn time_of(bytes: &[u8]) -> u64 {
    bytes.iter().take(8).fold(0, |time, &byte| time << 8 | u64::from(byte))
}

impl<'a> Hash<'a> {
    fn new(store: &Store<'_>, collection: Collection<'a>, now_ms: u64) -> Self {
        let stored = collection.rest();
        // A node that has not seen the new data level yet must still update an existing order.
        let has_order = store.inner.level() >= LEVEL_FIELD_ORDER || !stored.is_empty();
        let order = if has_order { FieldOrder::decode(&stored, collection.len()) } else { FieldOrder::default() };
        Self { collection, bytes_max: store.limits().connection_reply_bytes_max, now_ms, expired: 0, order }
    }

    /// Opens the hash at a key, or an empty one if the key does not exist.
    pub(crate) async fn open(store: &'a Store<'a>, key: &'a Bytes) -> Result<Self, CommandError> {
        Self::of(store, key, &store.read(key).await?).await
    }

    /// Opens the hash at a key that has already been read.
    pub(crate) async fn of(store: &'a Store<'a>, key: &'a Bytes, found: &Found) -> Result<Self, CommandError> {
        let mut hash = Self::new(store, Collection::of(store, key, Kind::Hash, found)?, found.now_ms());
        if hash.is_timed() && hash.collection.field_expiry.is_some_and(|fields| fields.first_ms <= hash.now_ms) {
            let behind = place_key(hash.now_ms.saturating_add(1), b"");
            hash.expired = hash.collection.with(TIMES, |times| times.rank(&behind)).await?.0;
        }
        Ok(hash)
    }

    /// Opens a hash in order to modify these fields. Prefetches their pages, and deletes those of the fields that have expired.
    pub(crate) async fn open_for(
        store: &'a Store<'a>,
        key: &'a Bytes,
        fields: &[Bytes],
    ) -> Result<Self, CommandError> {
        let mut hash = Self::open(store, key).await?;
        hash.load(fields).await?;
        if !hash.is_timed() {
            return Ok(hash);
        }
        // `save` reads the first and last expiry times, so prefetch them too.
        let mut places = vec![place_key(0, b""), place_key(u64::MAX, b"")];
        let mut expired = Vec::new();
        for field in fields {
            let Some(at_ms) = hash.time(field).await? else { continue };
            places.push(place_key(at_ms, field));
            expired.extend((at_ms <= hash.now_ms).then_some(field));
        }
        hash.collection.load_keys(TIMES, &places).await?;
        for field in expired {
            hash.take(field).await?;
        }
        Ok(hash)
    }

    /// Creates a hash with these fields. Saving it replaces the key's current value. If a field is repeated, the last value wins.
    pub(crate) async fn filled(
        store: &'a Store<'a>,
        key: &'a Bytes,
        mut entries: Vec<TimedEntry>,
    ) -> Result<Self, CommandError> {
        let order = FieldOrder::of(entries.iter().map(|(entry, _)| &entry.key));
        entries.reverse();
        entries.sort_by(|(one, _), (other, _)| one.key.cmp(&other.key));
        entries.dedup_by(|(later, _), (earlier, _)| later.key == earlier.key);
        let timed: Vec<(Bytes, u64)> =
            entries.iter().filter_map(|(entry, at_ms)| Some((entry.key.clone(), (*at_ms)?))).collect();
        let entries = entries.into_iter().map(|(entry, _)| entry).collect();
        let collection = Collection::filled(store, key, Kind::Hash, vec![entries]);
        let mut hash = Self::new(store, collection, store.now_ms());
        if store.inner.level() >= LEVEL_FIELD_ORDER {
            hash.order = order;
        }
        for (field, at_ms) in timed {
            hash.expire(&field, Some(at_ms)).await?;
        }
        Ok(hash)
    }

    /// Writes the hash to its key, or deletes the key if the hash is empty.
    pub(crate) async fn save(mut self) -> Result<(), CommandError> {
        if self.is_timed() {
            self.collection.field_expiry = self.field_expiry().await?;
            if self.collection.field_expiry.is_none() {
                self.collection.remove_tree(NAMES).await?;
                self.collection.remove_tree(TIMES).await?;
            }
        }
        self.collection.set_rest(self.order.encode());
        self.collection.save().await
    }

    async fn field_expiry(&mut self) -> Result<Option<FieldExpiry>, CommandError> {
        let (fields, timed) = (self.collection.len(), self.collection.trees()[TIMES].len());
        let Some(first) = self.collection.with(TIMES, |times| times.get(0)).await? else { return Ok(None) };
        let last = match timed == fields {
            true => self.collection.with(TIMES, |times| times.get(timed - 1)).await?,
            false => None,
        };
        Ok(Some(FieldExpiry { first_ms: time_of(&first.key), last_ms: last.map(|last| time_of(&last.key)) }))
    }

    /// Whether any field has an expiry time.
    pub(crate) fn is_timed(&self) -> bool {
        self.collection.trees().len() > NAMES
    }

    /// Sorts all fields for a reply: in insertion order if it is known, and otherwise by name if they fit in a single page.
    pub(crate) async fn arrange<T>(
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
        if self.expired == 0 {
            return Ok(self.order.arrange((0..).zip(fields)));
        }
        let keys: Vec<Bytes> = fields.iter().map(key).cloned().collect();
        let ranks = self.collection.each(FIELDS, &keys, |tree, key| Ok(tree.rank(key)?.0)).await?;
        Ok(self.order.arrange(ranks.into_iter().zip(fields)))
    }

    /// Returns the number of unexpired fields.
    pub(crate) fn len(&self) -> u64 {
        self.collection.len().saturating_sub(self.expired)
    }

    /// Prefetches the pages needed to look up these fields.
    pub(crate) async fn load(&mut self, fields: &[Bytes]) -> Result<(), CommandError> {
        self.collection.load_keys(FIELDS, fields).await?;
        if self.is_timed() {
            self.collection.load_keys(NAMES, fields).await?;
        }
        Ok(())
    }

    /// Returns a field's expiry time, even if it has passed.
    async fn time(&mut self, field: &Bytes) -> Result<Option<u64>, CommandError> {
        if !self.is_timed() {
            return Ok(None);
        }
        let entry = self.collection.with(NAMES, |names| names.find(field)).await?;
        Ok(entry.map(|entry| time_of(&entry.value)))
    }

    /// Returns a field's expiry time. The outer `None` means that the field does not exist or has expired.
    pub(crate) async fn expiry(&mut self, field: &Bytes) -> Result<Option<Option<u64>>, CommandError> {
        let at_ms = self.time(field).await?;
        let (_, is_stored) = self.collection.with(FIELDS, |fields| fields.rank(field)).await?;
        Ok((is_stored && at_ms.is_none_or(|at_ms| at_ms > self.now_ms)).then_some(at_ms))
    }

    /// Returns the value of a field.
    pub(crate) async fn value(&mut self, field: &Bytes) -> Result<Option<Bytes>, CommandError> {
        if self.expired > 0 && self.time(field).await?.is_some_and(|at_ms| at_ms <= self.now_ms) {
            return Ok(None);
        }
        Ok(self.collection.with(FIELDS, |fields| fields.find(field)).await?.map(|entry| entry.value))
    }

    /// Returns the values of several fields.
    pub(crate) async fn values(&mut self, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>, CommandError> {
        self.collection.load_keys(FIELDS, fields).await?;
        if self.expired > 0 {
            self.collection.load_keys(NAMES, fields).await?;
        }
        let mut values = Vec::with_capacity(fields.len());
        for field in fields {
            values.push(self.value(field).await?);
        }
        Ok(values)
    }

    /// Sets the value of a field, and preserves its expiry time.
    pub(crate) async fn set(&mut self, entry: &Entry) -> Result<(), CommandError> {
        if self.order.is_known()
            && let (rank, false) = self.collection.with(FIELDS, |fields| fields.rank(&entry.key)).await?
        {
            self.order.insert(rank);
        }
        self.collection.with(FIELDS, |fields| fields.set(entry)).await.map(drop)
    }

    /// Sets or clears the expiry time of an existing field. A time in the past deletes the field.
    pub(crate) async fn expire(&mut self, field: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        match at_ms {
            Some(past_ms) if past_ms <= self.now_ms => self.take(field).await.map(drop),
            _ => self.set_time(field, at_ms).await,
        }
    }

    async fn set_time(&mut self, field: &Bytes, at_ms: Option<u64>) -> Result<(), CommandError> {
        if !self.is_timed() {
            if at_ms.is_none() {
                return Ok(());
            }
            (TIMES..=NAMES).for_each(|_| self.collection.add_tree(Vec::new()));
        }
        let time = at_ms.unwrap_or_default().to_be_bytes();
        let name = Entry { key: field.clone(), value: Bytes::copy_from_slice(&time) };
        let set = |names: &mut Tree| if at_ms.is_some() { names.set(&name) } else { names.take(field) };
        if let Some(before) = self.collection.with(NAMES, set).await? {
            let before_ms = time_of(&before.value);
            let place = place_key(before_ms, field);
            self.collection.with(TIMES, |times| times.take(&place)).await?;
            self.expired = self.expired.saturating_sub(u64::from(before_ms <= self.now_ms));
        }
        if let Some(at_ms) = at_ms {
            let place = Entry { key: place_key(at_ms, field), value: Bytes::new() };
            self.collection.with(TIMES, |times| times.set(&place)).await?;
        }
        Ok(())
    }

    /// Removes a field, and returns its value.
    pub(crate) async fn take(&mut self, field: &Bytes) -> Result<Option<Bytes>, CommandError> {
        let taken = self.take_entry(field).await?;
        self.set_time(field, None).await?;
        Ok(taken.map(|entry| entry.value))
    }

    /// Removes a field, but not its expiry.
    async fn take_entry(&mut self, field: &Bytes) -> Result<Option<Entry>, CommandError> {
        if self.order.is_known()
            && let (rank, true) = self.collection.with(FIELDS, |fields| fields.rank(field)).await?
        {
            self.order.remove(rank);
        }
        self.collection.with(FIELDS, |fields| fields.take(field)).await
    }

    /// Deletes one batch of expired fields, and returns how many remain.
    pub(crate) async fn take_expired(&mut self) -> Result<u64, CommandError> {
        let count = self.expired.min(REMOVED_MAX);
        let expired = self.collection.entries(TIMES, 0..count).await?;
        let fields: Vec<Bytes> = expired.iter().map(|entry| entry.key.slice(8..)).collect();
        self.collection.with(TIMES, |times| times.remove(0..count)).await?;
        self.collection.load_keys(FIELDS, &fields).await?;
        for field in &fields {
            self.take_entry(field).await?;
        }
        self.collection.each(NAMES, &fields, |names, field| names.take(field)).await?;
        self.expired -= count;
        Ok(self.expired)
    }

    /// Returns all unexpired fields. Fails if they exceed the maximum reply size.
    pub(crate) async fn entries(&mut self) -> Result<Vec<Entry>, CommandError> {
        if self.expired == 0 {
            return self.collection.entries(FIELDS, 0..u64::MAX).await;
        }
        Ok(self.timed_entries().await?.into_iter().map(|(entry, _)| entry).collect())
    }

    /// Returns all unexpired fields with their expiry times. Fails if they exceed the maximum reply size.
    pub(crate) async fn timed_entries(&mut self) -> Result<Vec<TimedEntry>, CommandError> {
        let (mut all, mut bytes, mut from) = (Vec::new(), 0, 0);
        while from < self.collection.len() {
            let part = self.collection.entries(FIELDS, from..from + FIELDS_AT_ONCE).await?;
            let part = self.with_times(part).await?;
            bytes += part
                .iter()
                .map(|(entry, _)| entry.key.len() + entry.value.len() + size_of::<Entry>())
                .sum::<usize>();
            if bytes > self.bytes_max {
                return Err(CommandError::ReplyTooLarge { bytes_max: self.bytes_max });
            }
            all.extend(part);
            from += FIELDS_AT_ONCE;
        }
        Ok(all)
    }

    /// Adds the expiry times to a run of consecutive stored fields, and drops the expired ones.
    async fn with_times(&mut self, entries: Vec<Entry>) -> Result<Vec<TimedEntry>, CommandError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(Vec::new()) };
        let mut times = HashMap::new();
        if self.is_timed() {
            let ends = [first.key.clone(), last.key.clone()];
            self.collection.load_keys(NAMES, &ends).await?;
            let (start, _) = self.collection.with(NAMES, |names| names.rank(&ends[0])).await?;
            let (end, is_there) = self.collection.with(NAMES, |names| names.rank(&ends[1])).await?;
            let timed = self.collection.entries(NAMES, start..end + u64::from(is_there)).await?;
            times.extend(timed.into_iter().map(|entry| (entry.key, time_of(&entry.value))));
        }
        let timed = entries.into_iter().map(|entry| {
            let at_ms = times.get(&entry.key).copied();
            (entry, at_ms)
        });
        Ok(timed.filter(|(_, at_ms)| at_ms.is_none_or(|at_ms| at_ms > self.now_ms)).collect())
    }

    /// Returns about `count` fields starting at `cursor`, and the next cursor.
    pub(crate) async fn scan(&mut self, cursor: u64, count: u64) -> Result<(Vec<Entry>, u64), CommandError> {
        if cursor == 0 && self.order.is_known() && self.collection.trees()[FIELDS].is_leaf() {
            let entries = self.entries().await?;
            return Ok((self.arrange(entries, |entry| &entry.key).await?, 0));
        }
        let (entries, next) = self.collection.scan(FIELDS, cursor, count).await?;
        if self.expired == 0 {
            return Ok((entries, next));
        }
        Ok((self.with_times(entries).await?.into_iter().map(|(entry, _)| entry).collect(), next))
    }

    /// Returns the fields at these indexes, counting only unexpired fields.
    pub(crate) async fn pick(&mut self, places: &[u64]) -> Result<Vec<Entry>, CommandError> {
        let expired = self.expired_places().await?;
        // For each expired field, the number of unexpired fields before it.
        let before: Vec<u64> = (0..).zip(expired).map(|(number, place)| place - number).collect();
        let stored = |&place: &u64| place + before.partition_point(|&before| before <= place) as u64;
        let places: Vec<u64> = places.iter().map(stored).collect();
        self.collection.pick(FIELDS, &places).await
    }

    /// Returns the indexes of the expired fields, in ascending order.
    async fn expired_places(&mut self) -> Result<Vec<u64>, CommandError> {
        let (mut places, mut from) = (Vec::new(), 0);
        while from < self.expired {
            let part = self.collection.entries(TIMES, from..self.expired.min(from + FIELDS_AT_ONCE)).await?;
            let fields: Vec<Bytes> = part.iter().map(|entry| entry.key.slice(8..)).collect();
            places.extend(self.collection.each(FIELDS, &fields, |fields, field| Ok(fields.rank(field)?.0)).await?);
            self.collection.forget();
            from += FIELDS_AT_ONCE;
        }
        places.sort_unstable();
        Ok(places)
    }
}

/// Deletes one batch of a hash's expired fields, in a transaction. Returns how many remain.
pub(crate) async fn remove_expired(store: &Store<'_>, key: &Bytes) -> Result<u64, CommandError> {
    let mut hash = Hash::open(store, key).await?;
    if hash.expired == 0 {
        return Ok(0);
    }
    let left = hash.take_expired().await?;
    hash.save().await?;
    Ok(left)
}
