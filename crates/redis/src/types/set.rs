//! The storage of a set: a `Collection` with a single B-tree, which has one entry for each member. An entry's key is the member,
//! prefixed with its hash. `hash_prefixed_keys` and `hash_prefixed` add the prefix, and `name_of` removes it.
//! `Collection::map_keys` runs a closure on the tree for each of the given entry keys, and returns the results.

use super::collection::{Collection, hash_prefixed_keys};
use crate::collections::{Entry, cursor_of, hash_prefixed, name_of};
use crate::keyspace::{ReadResult, Store};
use crate::protocol::error::CommandError;
use bytes::Bytes;
use dynamo::object::Kind;

/// The index of a set's only tree among the trees of its collection.
pub(crate) const MEMBER_TREE: usize = 0;

/// Opens the set at a key, or an empty one if the key does not exist.
pub(crate) async fn open<'a>(store: &'a Store<'a>, key: &'a Bytes) -> Result<Collection<'a>, CommandError> {
    Collection::open(store, key, Kind::Set).await
}

/// Adds members to a set, and returns how many were new.
pub(crate) async fn add(store: &Store<'_>, key: &Bytes, members: &[Bytes]) -> Result<u64, CommandError> {
    let mut set = open(store, key).await?;
    let len_before = set.len();
    let mut keys = hash_prefixed_keys(members);
    // Visit the pages in order, so that each enters the CPU cache only once.
    keys.sort_by_cached_key(|key| cursor_of(key));
    set.map_keys(MEMBER_TREE, &keys, |tree, key| tree.set(&Entry { key: key.clone(), ..Entry::default() }))
        .await?;
    let added = set.len() - len_before;
    if added > 0 {
        set.save().await?;
    }
    Ok(added)
}

/// Removes members from a set, and returns how many existed.
pub(crate) async fn remove(store: &Store<'_>, key: &Bytes, members: &[Bytes]) -> Result<u64, CommandError> {
    let mut set = open(store, key).await?;
    let len_before = set.len();
    set.map_keys(MEMBER_TREE, &hash_prefixed_keys(members), |tree, key| tree.take(key)).await?;
    let removed = len_before - set.len();
    if removed > 0 {
        set.save().await?;
    }
    Ok(removed)
}

/// Returns whether each of these members is in the set.
pub(crate) async fn are_members(set: &mut Collection<'_>, members: &[Bytes]) -> Result<Vec<bool>, CommandError> {
    set.map_keys(MEMBER_TREE, &hash_prefixed_keys(members), |tree, key| tree.rank(key).map(|(_, exists)| exists))
        .await
}

/// Like [`are_members`], but for any number of members: see [`Collection::search_keys`].
pub(crate) async fn search_members(
    set: &mut Collection<'_>,
    members: &[Bytes],
) -> Result<Vec<bool>, CommandError> {
    let keys = hash_prefixed_keys(members);
    set.search_keys(MEMBER_TREE, &keys, |tree, key| tree.rank(key).map(|(_, exists)| exists)).await
}

/// Returns all members of a set. `found` is the result of reading its key.
pub(crate) async fn members(
    store: &Store<'_>,
    key: &Bytes,
    found: &ReadResult,
) -> Result<Vec<Bytes>, CommandError> {
    members_of(&mut Collection::from_read(store, key, Kind::Set, found)?).await
}

/// Returns all members of an open set.
pub(crate) async fn members_of(set: &mut Collection<'_>) -> Result<Vec<Bytes>, CommandError> {
    let entries = set.entries(MEMBER_TREE, 0..u64::MAX).await?;
    let mut members: Vec<Bytes> = entries.iter().map(|entry| name_of(&entry.key)).collect();
    // The entries are in hash order. For readability, sort a set that is small enough to fit into one tree node.
    if set.trees()[MEMBER_TREE].is_leaf() {
        members.sort_unstable();
    }
    Ok(members)
}

/// Overwrites a key with a set, or deletes the key if the set is empty.
pub(crate) async fn write<'m>(
    store: &Store<'_>,
    key: &Bytes,
    members: impl IntoIterator<Item = &'m Bytes>,
) -> Result<(), CommandError> {
    let entry = |member: &Bytes| Entry { key: hash_prefixed(member), ..Entry::default() };
    let mut entries: Vec<Entry> = members.into_iter().map(entry).collect();
    entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    entries.dedup();
    Collection::from_trees(store, key, Kind::Set, vec![entries]).save().await
}
