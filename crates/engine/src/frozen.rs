//! Long-lived snapshots of a key range, which may be read for hours.
//!
//! While a fjall snapshot is open, every flushed memtable stays in memory. A frozen range therefore does not hold a fjall
//! snapshot. Instead, it pins only the memtables and tables that its trees had when it was created.

use crate::engine::{EngineError, Frozen, ScanRange, See, Space};
use crate::layout::Boundary;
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

/// See [`Engine::freeze`](crate::Engine::freeze).
pub(super) struct FrozenRange {
    /// Parts of the range in key order, each with the tree that stores it.
    parts: Vec<(ScanRange, PinnedTree)>,
    store: Arc<Store>,
    _pin: Arc<SeqNo>,
}

impl FrozenRange {
    pub(super) fn new(store: &Arc<Store>, space: Space, range: &ScanRange) -> Self {
        // Holding the view keeps its tree versions alive until they are pinned.
        let view = store.view();
        let (seqno, unsplit) = (view.seqno(), Boundary::START);
        let boundary = if space == Space::Data { &view.boundary } else { &unsplit };
        let pin_tree = |(shard, part): (Option<usize>, ScanRange)| {
            let tree = &store.shard_or(space, shard).keyspace.tree;
            let version = tree.get_version_history_lock().get_version_for_snapshot(seqno);
            let read = move |bounds: Bounds| -> Entries {
                Box::new(lsm_tree::Tree::create_internal_range(version.clone(), &bounds, seqno, None))
            };
            (part, Box::new(read) as PinnedTree)
        };
        Self {
            parts: boundary.divide(range).map(pin_tree).collect(),
            store: store.clone(),
            _pin: store.pin(seqno),
        }
    }
}

impl Frozen for FrozenRange {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let has_key =
            |part: &ScanRange| part.first <= *key && part.until.as_ref().is_none_or(|until| *until > *key);
        let Some((_, read)) = self.parts.iter().find(|(part, _)| has_key(part)) else { return Ok(None) };
        let only = Bound::Included(Bytes::copy_from_slice(key));
        let entry = read((only.clone(), only)).next().transpose();
        let entry = entry.map_err(|error| self.store.unreadable(&error.into()))?;
        Ok(entry.map(|entry| Bytes::copy_from_slice(&entry.value)))
    }

    fn visit(&self, after: Option<&Bytes>, see: &mut See<'_>) -> Result<(), EngineError> {
        for (part, read) in &self.parts {
            let rest = ScanRange { after: after.or(part.after.as_ref()).cloned(), ..part.clone() };
            let Some((from, until)) = rest.bounds() else { continue };
            for entry in read((from.cloned(), until.cloned())) {
                let entry = entry.map_err(|error| self.store.unreadable(&error.into()))?;
                if see(&entry.key.user_key, &entry.value).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
