//! The storage of a list. A [`Collection`] stores a value as one or more numbered B-trees, whose entries normally have sort keys.
//! A list uses a single tree, whose entries have only values and are accessed by index.

use super::collection::Collection;
use crate::collections::Entry;
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Kind;

/// The number of the list's only tree.
const ELEMENTS: usize = 0;

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The head of the list.
    Left,
    /// The tail of the list.
    Right,
}

/// Returns the tree entry for an element.
pub(crate) fn entry(element: &Bytes) -> Entry {
    Entry { value: element.clone(), ..Entry::default() }
}

/// Opens the list at a key, or an empty one if the key does not exist.
pub(crate) async fn open<'a>(store: &'a Store<'a>, key: &'a Bytes) -> Result<Collection<'a>, CommandError> {
    Collection::open(store, key, Kind::List).await
}

/// Returns all elements of a list. `key_read` is the result of reading `key`, which the caller has already done.
pub(crate) async fn elements(
    store: &Store<'_>,
    key: &Bytes,
    key_read: &ReadResult,
) -> Result<Vec<Bytes>, CommandError> {
    let entries = Collection::from_read(store, key, Kind::List, key_read)?.entries(ELEMENTS, 0..u64::MAX).await?;
    Ok(entries.into_iter().map(|entry| entry.value).collect())
}

/// Overwrites a key with a list, or deletes the key if the list is empty.
pub(crate) async fn write(store: &Store<'_>, key: &Bytes, elements: &[Bytes]) -> Result<(), CommandError> {
    Collection::from_trees(store, key, Kind::List, vec![elements.iter().map(entry).collect()]).save().await
}

/// Pushes an element to one end. The caller must save the list afterwards.
pub(crate) async fn push_element(
    list: &mut Collection<'_>,
    end: End,
    element: &Bytes,
) -> Result<(), CommandError> {
    let index = if end == End::Left { 0 } else { list.len() };
    let entry = entry(element);
    list.with_tree(ELEMENTS, |tree| tree.insert(index, &entry)).await
}

/// Pops up to `count` elements from one end, and returns them in the order of popping. The caller must save the list afterwards.
pub(crate) async fn pop_elements(
    list: &mut Collection<'_>,
    end: End,
    count: usize,
) -> Result<Vec<Bytes>, CommandError> {
    let length = list.len();
    let count = length.min(count as u64);
    let range = if end == End::Left { 0..count } else { length - count..length };
    let popped = list.with_tree(ELEMENTS, |tree| {
        let popped = tree.range(range.clone())?;
        tree.remove(range.clone()).map(|()| popped)
    });
    let mut popped: Vec<Bytes> = popped.await?.into_iter().map(|entry| entry.value).collect();
    if end == End::Right {
        popped.reverse();
    }
    Ok(popped)
}
