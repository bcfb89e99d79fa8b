//! Long-lived snapshots of a key range, which may be read for hours.
//!
//! The store consists of several LSM trees, which the fjall library manages. While one of fjall's own snapshots is open, every
//! flushed memtable stays in memory. A [`PinnedRange`] therefore does not hold a fjall snapshot. Instead, it pins the current
//! *version* of each tree in its range: the memtables and tables that the tree has when the `PinnedRange` is created.

use crate::engine::{EngineError, Keyspace, RangeSnapshot, ScanRange, Visitor, check_read_key};
use crate::layout::SplitBoundary;
use crate::store::Store;
use bytes::Bytes;
use fjall::{AbstractTree, SeqNo};
use lsm_tree::InternalValue;
use std::ops::Bound;
use std::sync::Arc;

type Bounds = (Bound<Bytes>, Bound<Bytes>);
type Entries = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;

/// Reads a pinned version of a tree. It is a closure because lsm-tree does not export the type of a version.
type PinnedTree = Box<dyn Fn(Bounds) -> Entries + Send + Sync>;

/// A snapshot of a key range: see [`Engine::snapshot`](crate::Engine::snapshot).
pub(super) struct PinnedRange {
    /// Parts of the range in key order, each with the tree that stores it.
    parts: Vec<(ScanRange, PinnedTree)>,
    store: Arc<Store>,
    /// Registers the snapshot's sequence number with the store, which postpones full compactions until the snapshot is dropped.
    _pin: Arc<SeqNo>,
}

impl PinnedRange {
    pub(super) fn new(store: &Arc<Store>, space: Keyspace, range: &ScanRange) -> Self {
        // The view is a short-lived snapshot as of the latest commit. It keeps the tree versions alive until they are pinned below.
        let view = store.view();
        let seqno = view.seqno();
        let unsplit = SplitBoundary::START;
        // The `Data` keyspace starts as one tree, and is gradually split into several trees (*shards*), in key order. The boundary is
        // how far that split has advanced. Other keyspaces are never split. Below, a `shard` of `None` means the original tree.
        let boundary = if space == Keyspace::Data { &view.boundary } else { &unsplit };
        let pin_tree = |(shard, part): (Option<usize>, ScanRange)| {
            let tree = &store.tree_for_shard(space, shard).keyspace.tree;
            let version = tree.get_version_history_lock().get_version_for_snapshot(seqno);
            // Only a shard may be read in its current version. The original tree may not, because the split drops
            // its tables, which can expose overwritten entries.
            let current = shard.map(|_| tree.clone());
            let read = move |bounds: Bounds| -> Entries {
                // A range read is slow, because it seeks in every run of tables and uses no filters. So try a
                // point lookup for a single key. The range read is needed only if the key is missing, or has
                // changed since the snapshot was taken.
                if let (Bound::Included(key), Bound::Included(last)) = &bounds
                    && key == last
                    && let Some(entry) = version.active_memtable.get(key, seqno).or_else(|| {
                        let newest = current.as_ref()?.get_internal_entry(key, SeqNo::MAX).ok()?;
                        newest.filter(|newest| newest.key.seqno < seqno)
                    })
                {
                    return Box::new((!entry.is_tombstone()).then_some(Ok(entry)).into_iter());
                }
                Box::new(lsm_tree::Tree::create_internal_range(version.clone(), &bounds, seqno, None))
            };
            (part, Box::new(read) as PinnedTree)
        };
        Self {
            parts: boundary.divide(&range.within(space)).map(pin_tree).collect(),
            store: store.clone(),
            _pin: store.pin(seqno),
        }
    }
}

impl RangeSnapshot for PinnedRange {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check_read_key(key)?;
        let has_key =
            |part: &ScanRange| part.first <= *key && part.until.as_ref().is_none_or(|until| *until > *key);
        let Some((_, read)) = self.parts.iter().find(|(part, _)| has_key(part)) else { return Ok(None) };
        let bound = Bound::Included(Bytes::copy_from_slice(key));
        let entry = read((bound.clone(), bound)).next().transpose();
        let entry = entry.map_err(|error| self.store.handle_read_error(&error.into()))?;
        Ok(entry.map(|entry| Bytes::copy_from_slice(&entry.value)))
    }

    fn mark_short_lived(&mut self) {
        // Keep a pin, so that the disk accounting knows that replaced tables may still occupy space. Its sequence
        // number is so high that no full compaction waits for it.
        self._pin = self.store.pin(SeqNo::MAX - 1);
    }

    /// Visits the entries in key order, starting after the key `after` if it is given.
    fn visit(&self, after: Option<&Bytes>, visitor: &mut Visitor<'_>) -> Result<(), EngineError> {
        for (part, read) in &self.parts {
            let rest = ScanRange { after: after.or(part.after.as_ref()).cloned(), ..part.clone() };
            rest.check()?;
            let Some((from, until)) = rest.bounds() else { continue };
            for entry in read((from.cloned(), until.cloned())) {
                let entry = entry.map_err(|error| self.store.handle_read_error(&error.into()))?;
                if visitor(&entry.key.user_key, &entry.value).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
