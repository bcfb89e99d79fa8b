//! What was taken from keys for another hash slot, while a backup was under way: the backup has it where it was.
//!
//! Whether it has it in the other slot as well is not asked. So each slot is complete by itself, and its files are those of any Redis.

use super::{Item, Value};
use crate::database::Database;
use crate::transaction::legacy::transfer::{Origin, Part, is_content, name_beside};
use bytes::Bytes;
use dynamo::object::{Kind, Object};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// So much of the name of a key is in that of what cannot go back to it.
const NAME_BYTES_MAX: usize = 200;

/// That of some hash slots. It is shown all of their objects, then those of its [sources](Taken::sources), and then the
/// [items](Taken::give_back) that had to wait, by their [turn](Taken::turn).
pub struct Taken {
    backup: Option<u64>,
    /// By the key under which it is hidden.
    origins: HashMap<Bytes, Origin>,
    /// Sources that hold nothing.
    free: BTreeSet<Bytes>,
    /// Elements that have yet to go back, by their source and its kind.
    elements: BTreeMap<(Bytes, Kind), Vec<Element>>,
}

/// Of a list or a set.
type Element = (Origin, Bytes);

/// When the item of an object is made, of those that wait: the highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    /// After all elements.
    Key,
    /// Before the key that it goes back to.
    Element,
}

impl Taken {
    /// `backup`: its [number](crate::Backups). Without one, only what is on its way goes back.
    #[must_use]
    pub fn new(backup: Option<u64>) -> Self {
        Self { backup, origins: HashMap::new(), free: BTreeSet::new(), elements: BTreeMap::new() }
    }

    /// Takes note of an object that may say where something is from.
    pub fn add(&mut self, stored: &Bytes, object: &Object) {
        if let Some((content, origin)) = Origin::of(stored, object, self.backup) {
            self.free.insert(origin.source.clone());
            self.origins.insert(content, origin);
        }
    }

    /// Whether a key holds what was taken from another.
    #[must_use]
    pub fn is_content(stored: &[u8]) -> bool {
        is_content(stored)
    }

    /// Whether elements may go back to a key that holds this.
    #[must_use]
    pub fn may_be_source(object: &Object) -> bool {
        object.visible(0).is_some_and(|visible| matches!(visible.kind, Kind::List | Kind::Set))
    }

    /// The keys from which something was taken, as they are stored.
    #[must_use]
    pub fn sources(&self) -> Vec<Bytes> {
        self.free.iter().cloned().collect()
    }

    /// One of them holds something.
    pub fn occupy(&mut self, source: &Bytes) {
        self.free.remove(source);
    }

    /// The turn of a key; `None`: it holds what was kept for other backups.
    #[must_use]
    pub fn turn(&self, stored: &[u8]) -> Option<Turn> {
        match self.origins.get(stored) {
            Some(origin) if origin.part != Part::Key => Some(Turn::Element),
            None if is_content(stored) => None,
            _ => Some(Turn::Key),
        }
    }

    /// An item as the backup has it; `None`: it becomes a part of another one.
    pub fn give_back(&mut self, mut item: Item) -> Option<Item> {
        if item.database == u64::from(Database::OF_TRANSFERS.number()) {
            let origin = self.origins.remove(&Database::OF_TRANSFERS.stored(&item.key))?;
            if origin.part != Part::Key {
                let (kind, elements) = elements_of(&mut item)?;
                self.elements.entry((origin.source.clone(), kind)).or_default().push((origin, elements.pop()?));
                return None;
            }
            (item.database, item.key) = self.place(&origin);
        }
        let stored = Database::numbered(item.database).unwrap_or_default().stored(&item.key);
        if let Some((kind, there)) = elements_of(&mut item)
            && let Some(elements) = self.elements.remove(&(stored, kind))
        {
            *there = joined(std::mem::take(there), elements);
        }
        Some(item)
    }

    /// The next collection of elements that were left over after all items.
    pub fn left_over(&mut self) -> Option<Item> {
        let ((_, kind), elements) = self.elements.pop_first()?;
        let (database, key) = self.place(&elements.first()?.0);
        let elements = joined(Vec::new(), elements);
        let value = if kind == Kind::Set { Value::Set(elements) } else { Value::List(elements) };
        Some(Item { database, key, value: Ok(value), expires_at_ms: None })
    }

    /// The database and name for something: those of its source, if that holds nothing else.
    fn place(&mut self, Origin { source, id, .. }: &Origin) -> (u64, Bytes) {
        let (database, name) = Database::of_stored(source);
        let beside =
            || [&name_beside(source, *id)[..], b":", &name[..name.len().min(NAME_BYTES_MAX)]].concat().into();
        (database.number().into(), if self.free.remove(source) { name.clone() } else { beside() })
    }
}

fn elements_of(item: &mut Item) -> Option<(Kind, &mut Vec<Bytes>)> {
    match &mut item.value {
        Ok(Value::List(elements)) => Some((Kind::List, elements)),
        Ok(Value::Set(members)) => Some((Kind::Set, members)),
        _ => None,
    }
}

/// A list with elements at the ends that they were taken from, or a set with its members.
fn joined(there: Vec<Bytes>, mut taken: Vec<Element>) -> Vec<Bytes> {
    taken.sort_by_key(|(origin, _)| origin.begun_ms);
    let of = |part| taken.iter().filter(move |(origin, _)| origin.part == part).map(|(_, element)| element);
    let mut members: BTreeSet<&Bytes> = of(Part::Member).collect();
    there.iter().for_each(|member| _ = members.remove(member));
    of(Part::First).cloned().chain(there).chain(of(Part::Last).rev().chain(members).cloned()).collect()
}
