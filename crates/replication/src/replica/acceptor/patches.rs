//! Converts the objects of a proposal to [patches](patch) against the local copies, and back.

use super::Acceptor;
use crate::replica::error::ReplicaError;
use bytes::Bytes;
use dynamo::transaction::{Item, Items, patch};

/// Maximum total size of the objects that the patches of one proposal yield. No leader proposes as much.
const PATCHED_BYTES_MAX: usize = 64 << 20;

impl Acceptor {
    /// Returns the items with a patch in place of each object for which that pays, or `None` if it pays for none.
    pub(crate) fn create_patches(&self, items: &[Item]) -> Result<Option<Items>, ReplicaError> {
        let mut patched = None;
        for (index, Item { key, object }) in items.iter().enumerate() {
            if object.len() > patch::WHOLE_BYTES_MAX
                && let Some(patch) = patch::create(&self.data.local_copy(key)?.item.object, object)
            {
                patched.get_or_insert_with(|| Items::from(items))[index].object = patch;
            }
        }
        Ok(patched)
    }

    /// Replaces each patch with its object. Returns `false` if a patch does not fit the local copy, or is invalid.
    pub(super) fn apply_patches(&self, items: &mut [Item]) -> Result<bool, ReplicaError> {
        let mut bytes = 0;
        for item in items.iter_mut().filter(|item| patch::is_patch(&item.object)) {
            let object = patch::apply(&self.data.local_copy(&item.key)?.item.object, &item.object);
            bytes += object.as_ref().map_or(0, Bytes::len);
            let Some(object) = object.filter(|_| bytes <= PATCHED_BYTES_MAX) else { return Ok(false) };
            item.object = object;
        }
        Ok(true)
    }
}

/// Returns whether the leader has [omitted](patch::OMITTED) any object of the previous batch. If so, empties all of them, so that
/// the replica does not apply a part of that batch.
pub(super) fn clear_if_omitted(previous_writes: &mut [Item]) -> bool {
    let has_omitted = previous_writes.iter().any(|item| patch::is_patch(&item.object));
    previous_writes.iter_mut().filter(|_| has_omitted).for_each(|item| item.object.clear());
    has_omitted
}
