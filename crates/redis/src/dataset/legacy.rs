//! Returns values to their source keys in a backup, if a transfer moved them to another hash slot while the backup was running.
//!
//! The backup may also contain them in the destination slot, which is not checked. Each slot is therefore complete on its own,
//! and its files are standard RDB files.
//!
//! Transfers start only at data level 4 and below, which versions up to 0.5.0 need.

use crate::database::Database;
use crate::execution::legacy::transfer::{Origin, Part, fallback_key, is_moved_value};
use crate::rdb::Item;
use crate::types::value::Value;
use bytes::Bytes;
use dynamo::object::{Kind, Object};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Maximum number of bytes of a source key's name to include in the fallback key, which is used if a value cannot be returned to
/// its source.
const NAME_BYTES_MAX: usize = 200;

/// The values that transfers have taken from some hash slots. The caller passes it all objects of those slots, then the objects
/// of its [sources](MovedValues::sources), and then the deferred [items](MovedValues::restore_to_source) in their
/// [conversion order](MovedValues::conversion_order).
pub struct MovedValues {
    backup: Option<u64>,
    /// The origin of each taken value, by the hidden key that holds the value.
    origins: HashMap<Bytes, Origin>,
    /// The source keys that have no value.
    vacant_sources: BTreeSet<Bytes>,
    /// The elements still to be returned, by source key and data type.
    elements: BTreeMap<(Bytes, Kind), Vec<Element>>,
}

/// An element of a list or set, with its origin.
type Element = (Origin, Bytes);

/// The order in which deferred objects are converted to items. The highest value comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConversionOrder {
    /// A whole key, converted after all elements.
    Key,
    /// A taken element, converted before the key to which it is returned.
    Element,
}

impl MovedValues {
    /// Creates an empty set for the backup with this [number](crate::BackupRegistry). Without a number, only the values of in-flight
    /// transfers are returned to their sources.
    #[must_use]
    pub fn new(backup: Option<u64>) -> Self {
        Self { backup, origins: HashMap::new(), vacant_sources: BTreeSet::new(), elements: BTreeMap::new() }
    }

    /// Records the origin of a taken value, if the object is the intent of a transfer.
    pub fn add(&mut self, stored: &Bytes, object: &Object) {
        if let Some((content, origin)) = Origin::of(stored, object, self.backup) {
            self.vacant_sources.insert(origin.source.clone());
            self.origins.insert(content, origin);
        }
    }

    /// Whether a key holds a value that a transfer has taken from another key.
    #[must_use]
    pub fn is_moved_value(stored: &[u8]) -> bool {
        is_moved_value(stored)
    }

    /// Whether taken elements could be returned to a key with this object, which must be a list or a set.
    #[must_use]
    pub fn may_be_source(object: &Object) -> bool {
        object.visible_ignoring_expiry().is_some_and(|visible| matches!(visible.kind, Kind::List | Kind::Set))
    }

    /// Returns the stored keys from which values were taken.
    #[must_use]
    pub fn sources(&self) -> Vec<Bytes> {
        self.vacant_sources.iter().cloned().collect()
    }

    /// Records that a source key has a value.
    pub fn mark_occupied(&mut self, source: &Bytes) {
        self.vacant_sources.remove(source);
    }

    /// Returns when to convert a key, or `None` if its value is retained only for other backups.
    #[must_use]
    pub fn conversion_order(&self, stored: &[u8]) -> Option<ConversionOrder> {
        match self.origins.get(stored) {
            Some(origin) if origin.part != Part::Key => Some(ConversionOrder::Element),
            None if is_moved_value(stored) => None,
            _ => Some(ConversionOrder::Key),
        }
    }

    /// Returns an item as it belongs in the backup, or `None` if it will be merged into another item.
    pub fn restore_to_source(&mut self, mut item: Item) -> Option<Item> {
        if item.database == u64::from(Database::TRANSFERS.number()) {
            let origin = self.origins.remove(&Database::TRANSFERS.stored_key(&item.key))?;
            if origin.part != Part::Key {
                let (kind, elements) = elements_of(&mut item)?;
                self.elements.entry((origin.source.clone(), kind)).or_default().push((origin, elements.pop()?));
                return None;
            }
            (item.database, item.key) = self.destination(&origin);
        }
        let stored = Database::from_number(item.database).unwrap_or_default().stored_key(&item.key);
        if let Some((kind, existing)) = elements_of(&mut item)
            && let Some(elements) = self.elements.remove(&(stored, kind))
        {
            *existing = merge_elements(std::mem::take(existing), elements);
        }
        Some(item)
    }

    /// Returns the next collection of elements that were not merged into any item.
    pub fn next_unmerged(&mut self) -> Option<Item> {
        let ((_, kind), elements) = self.elements.pop_first()?;
        let (database, key) = self.destination(&elements.first()?.0);
        let elements = merge_elements(Vec::new(), elements);
        let value = if kind == Kind::Set { Value::Set(elements) } else { Value::List(elements) };
        Some(Item { database, key, value: Ok(value), expires_at_ms: None })
    }

    /// Returns the database and key for a taken value: its source key if that is free, and otherwise a fallback key.
    fn destination(&mut self, Origin { source, id, .. }: &Origin) -> (u64, Bytes) {
        let (database, name) = Database::decode_key(source);
        let fallback =
            || [&fallback_key(source, *id)[..], b":", &name[..name.len().min(NAME_BYTES_MAX)]].concat().into();
        (database.number().into(), if self.vacant_sources.remove(source) { name.clone() } else { fallback() })
    }
}

fn elements_of(item: &mut Item) -> Option<(Kind, &mut Vec<Bytes>)> {
    match &mut item.value {
        Ok(Value::List(elements)) => Some((Kind::List, elements)),
        Ok(Value::Set(members)) => Some((Kind::Set, members)),
        _ => None,
    }
}

/// Returns taken elements to a collection: list elements to the end from which they were taken, and set members unless they are
/// present.
fn merge_elements(existing: Vec<Bytes>, mut taken: Vec<Element>) -> Vec<Bytes> {
    taken.sort_by_key(|(origin, _)| origin.started_ms);
    let elements_from =
        |part| taken.iter().filter(move |(origin, _)| origin.part == part).map(|(_, element)| element);
    let mut members: BTreeSet<&Bytes> = elements_from(Part::Member).collect();
    existing.iter().for_each(|member| _ = members.remove(member));
    elements_from(Part::First)
        .cloned()
        .chain(existing)
        .chain(elements_from(Part::Last).rev().chain(members).cloned())
        .collect()
}
