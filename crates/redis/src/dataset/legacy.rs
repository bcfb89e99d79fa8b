//! Keeps a backup from missing a value that moves between hash slots while the backup runs. The backup stores such a value under its
//! source key, without checking the destination slot, so the backup may contain the value twice. In return, the backup of each slot
//! is complete on its own, and consists of standard RDB files.
//!
//! A *transfer* executes a command such as `RENAME`, `LMOVE` or `SMOVE` across slots. It first *takes* the value: it moves the value
//! from the source key to a hidden key in the same slot, and writes an *intent*, a record of the command.
//!
//! Transfers start only at data level 4 and below, the levels that versions up to 0.5.0 support.

use crate::database::Database;
use crate::execution::legacy::transfer::{Origin, Part, rescue_key};
use crate::rdb::Item;
use crate::types::value::Value;
use annulus_store::hidden_keys::is_moved_value;
use bytes::Bytes;
use dynamo::object::{Kind, Object};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A value that cannot be returned to its source key is stored under a generated name (`rescue_key`). That name ends with up to this
/// many bytes of the source key's name.
const NAME_BYTES_MAX: usize = 200;

/// The values that transfers have taken from some hash slots. A backup uses it in four steps:
///
/// 1. [`add`](MovedValues::add) every object of those slots.
/// 2. Read the [sources](MovedValues::sources), and [mark](MovedValues::mark_occupied) those that have a value.
/// 3. Convert the taken values and the collections to RDB items, in their [conversion order](MovedValues::conversion_order), and pass
///    each item to [`restore_to_source`](MovedValues::restore_to_source).
/// 4. Add the items from [`next_unmerged`](MovedValues::next_unmerged).
pub struct MovedValues {
    backup_number: Option<u64>,
    /// The origin of each taken value, by the hidden key that holds the value.
    origins: HashMap<Bytes, Origin>,
    /// The source keys that have no value. Each source is listed until it is marked as occupied or gets a taken value back.
    vacant_sources: BTreeSet<Bytes>,
    /// The elements still to be returned, by source key and data type.
    elements: BTreeMap<(Bytes, Kind), Vec<Element>>,
}

/// An element of a list or set, with its origin.
type Element = (Origin, Bytes);

/// Determines when an object is converted to an RDB item. The greater variant, `Element`, is converted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConversionOrder {
    /// A whole key, converted after all elements.
    Key,
    /// A taken element, converted before the key to which it is returned.
    Element,
}

impl MovedValues {
    /// Starts tracking for the backup with this [number](crate::BackupRegistry). When a transfer finishes, the nodes retain its hidden
    /// key for the registered backups that are running. A backup without a number is not registered, so it recovers only the values
    /// of in-flight transfers.
    #[must_use]
    pub fn new(backup_number: Option<u64>) -> Self {
        Self { backup_number, origins: HashMap::new(), vacant_sources: BTreeSet::new(), elements: BTreeMap::new() }
    }

    /// Records the origin of a taken value, if the object is the intent of a transfer.
    pub fn add(&mut self, stored_key: &Bytes, object: &Object) {
        if let Some((hidden_key, origin)) = Origin::of(stored_key, object, self.backup_number) {
            self.vacant_sources.insert(origin.source.clone());
            self.origins.insert(hidden_key, origin);
        }
    }

    /// Whether a key holds a value that a transfer has taken from another key.
    #[must_use]
    pub fn is_moved_value(stored_key: &[u8]) -> bool {
        is_moved_value(stored_key)
    }

    /// Whether the object is a list or a set, the only types to which taken elements can be returned.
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
    pub fn conversion_order(&self, stored_key: &[u8]) -> Option<ConversionOrder> {
        match self.origins.get(stored_key) {
            Some(origin) if origin.part != Part::Key => Some(ConversionOrder::Element),
            None if is_moved_value(stored_key) => None,
            _ => Some(ConversionOrder::Key),
        }
    }

    /// Returns the item to write to the backup. A taken whole key gets its source's name, and a list or set regains its taken
    /// elements. Returns `None` for a taken element, which is merged into a later item.
    pub fn restore_to_source(&mut self, mut item: Item) -> Option<Item> {
        // Hidden keys are in the internal database `TRANSFERS`.
        if item.database == u64::from(Database::TRANSFERS.number()) {
            let origin = self.origins.remove(&Database::TRANSFERS.stored_key(&item.key))?;
            if origin.part != Part::Key {
                let (kind, elements) = elements_of(&mut item)?;
                self.elements.entry((origin.source.clone(), kind)).or_default().push((origin, elements.pop()?));
                return None;
            }
            (item.database, item.key) = self.destination(&origin);
        }
        let stored_key = Database::from_number(item.database).unwrap_or_default().stored_key(&item.key);
        if let Some((kind, existing)) = elements_of(&mut item)
            && let Some(elements) = self.elements.remove(&(stored_key, kind))
        {
            *existing = merge_elements(std::mem::take(existing), elements);
        }
        Some(item)
    }

    /// Returns a new list or set made of taken elements that could not be merged, because their source key no longer holds a
    /// collection of that type. Returns `None` when no such elements remain.
    pub fn next_unmerged(&mut self) -> Option<Item> {
        let ((_, kind), elements) = self.elements.pop_first()?;
        let (database, key) = self.destination(&elements.first()?.0);
        let elements = merge_elements(Vec::new(), elements);
        let value = if kind == Kind::Set { Value::Set(elements) } else { Value::List(elements) };
        Some(Item { database, key, value: Ok(value), expires_at_ms: None })
    }

    /// Returns the database and key for a taken value: its source key if that has no value, and otherwise a generated name.
    fn destination(&mut self, Origin { source, id, .. }: &Origin) -> (u64, Bytes) {
        let (database, name) = Database::decode_key(source);
        let generated_name =
            || [&rescue_key(source, *id)[..], b":", &name[..name.len().min(NAME_BYTES_MAX)]].concat().into();
        (
            database.number().into(),
            if self.vacant_sources.remove(source) { name.clone() } else { generated_name() },
        )
    }
}

fn elements_of(item: &mut Item) -> Option<(Kind, &mut Vec<Bytes>)> {
    match &mut item.value {
        Ok(Value::List(elements)) => Some((Kind::List, elements)),
        Ok(Value::Set(members)) => Some((Kind::Set, members)),
        _ => None,
    }
}

/// Puts taken elements back into a collection. A list element goes to the end from which it was taken. A set member is added unless
/// it is already present.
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
