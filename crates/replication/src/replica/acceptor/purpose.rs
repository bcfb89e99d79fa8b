//! Classifies the writes of transactions by [`Purpose`]. A full disk rejects `NewData`, but keeps a reserve for `Rebalancing` and
//! `Deletion`. The purpose matters only while the disk is full, so writes are not inspected until then.

use super::Acceptor;
use crate::replica::error::ReplicaError;
use crate::storage::Purpose;
use annulus_store::is_commit_record;
use dynamo::object::Object;
use dynamo::transaction::{Item, Proposal};

impl Acceptor {
    /// Classifies the write that accepts a Paxos proposal. A proposal contains the writes of a batch of transactions (`items`), and
    /// may repeat the writes of the slot's previous batch (`previous_writes`).
    pub(super) fn purpose_of_proposal(&self, proposal: &Proposal) -> Result<Purpose, ReplicaError> {
        if self.committer.has_disk_space() {
            return Ok(Purpose::NewData);
        }
        // Whether the batch was first proposed in an earlier ballot.
        let is_reproposed = proposal.id.ballot != proposal.ballot;
        Ok(match (self.adds_data(&proposal.items)?, self.adds_data(&proposal.previous_writes)?) {
            (false, false) => Purpose::Deletion,
            (true, _) if !is_reproposed => Purpose::NewData,
            // The data belongs to a re-proposed batch or to the previous batch. No key of the slot can be deleted or moved until that
            // batch is stored, so the write may use the reserve for rebalancing.
            _ => Purpose::Rebalancing,
        })
    }

    /// Classifies the write that applies the items of a decided batch.
    pub(super) fn purpose_of_items(&self, items: &[Item]) -> Result<Purpose, ReplicaError> {
        Ok(if self.committer.has_disk_space() || self.adds_data(items)? {
            Purpose::NewData
        } else {
            Purpose::Deletion
        })
    }

    /// Returns whether the items contain live objects whose total size is at least that of all the objects that the items replace.
    /// Items that equal the local copy are ignored.
    fn adds_data(&self, items: &[Item]) -> Result<bool, ReplicaError> {
        let mut added_bytes = 0;
        let mut replaced_bytes = 0;
        // Skip commit records, the internal keys that record the commit of cross-slot transactions. They are small, and cross-slot
        // deletions need them.
        for Item { key, object } in
            items.iter().filter(|item| !item.object.is_empty() && !is_commit_record(&item.key))
        {
            let current = self.data.local_copy(key)?.item.object;
            if current != *object {
                replaced_bytes += current.len();
                added_bytes += if self.data.is_dead_or_flushed(key, &Object::decode(object.clone())?) {
                    0
                } else {
                    object.len()
                };
            }
        }
        Ok(added_bytes > 0 && added_bytes >= replaced_bytes)
    }
}
