//! Manages disk space. Reports the amount of live data to the storage engine, so that the engine can reclaim the rest.
//!
//! Also classifies writes by [`Purpose`]. A full disk rejects `NewData`, but keeps a reserve for `Rebalancing` and `Deletion`.
//! The purpose matters only while the disk is full, so writes are not inspected until then.

use super::{Replica, ReplicaError};
use crate::storage::{LiveData, LiveDataReport, Purpose};
use annulus_store::is_commit_record;
use dynamo::object::Object;
use dynamo::ring::DATA_LEVEL_5;
use dynamo::token::Token;
use dynamo::transaction::{Item, Proposal};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Replica {
    /// Reports live data to the engine, and the size of the volume to the hint store, for as long as the node runs. The node
    /// rejects new data when fewer than `reserve_bytes` are free.
    pub async fn run_live_data_reporter(self: Arc<Self>, reserve_bytes: u64) {
        let live_data_in = |tokens: RangeInclusive<u64>| {
            let [first, last] = [tokens.start(), tokens.end()].map(|&token| usize::from(Token(token).slot()));
            let sum = self.counters.of_slots(first..last + 1);
            // The engine prefixes each key with its token, the position on the ring, so count those bytes too.
            LiveData { items: sum.items, bytes: sum.bytes + sum.items * size_of::<Token>() as u64 }
        };
        loop {
            if let Ok(disk) = self.engine().disk() {
                // The file system may be larger than the volume, whose size is known only in cache mode.
                let eviction = self.ring.with_current(|installed| installed.view.ring().policy.eviction).flatten();
                let volume_bytes = eviction.and_then(|eviction| eviction.volume_bytes).unwrap_or(u64::MAX);
                self.hints.set_volume_bytes(disk.bytes_total.min(volume_bytes));
            }
            let (items, bytes) = self.hints.usage();
            // Whether the engine may split its store into shards, which versions before 0.6.0 cannot open.
            let may_split = self.data_level() >= DATA_LEVEL_5;
            self.engine().report_live_data(&LiveDataReport {
                data: &live_data_in,
                hints: LiveData { items, bytes },
                reserve_bytes,
                may_split,
            });
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    /// Classifies the write of an object. Writing a deleted, expired or flushed object counts as a deletion, and any other write
    /// gets `default_purpose`. A full disk must accept such dead objects, because the garbage collector removes a key only when all
    /// replicas have the same object.
    pub(super) fn purpose_of_object(&self, key: &[u8], object: &Object, default_purpose: Purpose) -> Purpose {
        if !self.committer().has_disk_space() && self.is_dead_or_flushed(key, object) {
            Purpose::Deletion
        } else {
            default_purpose
        }
    }

    /// Classifies the write that accepts a Paxos proposal. A proposal contains the writes of a batch of transactions (`items`), and
    /// may repeat the writes of the slot's previous batch (`previous_writes`).
    pub(super) fn purpose_of_proposal(&self, proposal: &Proposal) -> Result<Purpose, ReplicaError> {
        if self.committer().has_disk_space() {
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
        Ok(if self.committer().has_disk_space() || self.adds_data(items)? {
            Purpose::NewData
        } else {
            Purpose::Deletion
        })
    }

    /// Returns whether the items contain live objects whose total size is at least that of all the objects that the items replace.
    /// Items that equal the local copy are ignored.
    fn adds_data(&self, items: &[Item]) -> Result<bool, ReplicaError> {
        let (mut added_bytes, mut replaced_bytes) = (0, 0);
        // Skip commit records, the internal keys that record the commit of cross-slot transactions. They are small, and cross-slot
        // deletions need them.
        for Item { key, object } in
            items.iter().filter(|item| !item.object.is_empty() && !is_commit_record(&item.key))
        {
            let current = self.local_copy(key)?.item.object;
            if current != *object {
                replaced_bytes += current.len();
                added_bytes +=
                    if self.is_dead_or_flushed(key, &Object::decode(object.clone())?) { 0 } else { object.len() };
            }
        }
        Ok(added_bytes > 0 && added_bytes >= replaced_bytes)
    }

    fn is_dead_or_flushed(&self, key: &[u8], object: &Object) -> bool {
        !object.is_live_at(self.now_ms()) || self.is_flushed(key, object)
    }
}
