//! Disk space: reporting live data to the engine so that it can free the rest, and deciding which changes a full disk still accepts.

use super::{Replica, ReplicaError};
use crate::storage::{Advice, Live, Purpose};
use annulus_redis::store::is_commit_record;
use dynamo::object::Object;
use dynamo::ring::LEVEL_SHARDS;
use dynamo::token::Token;
use dynamo::transaction::{Item, Proposal};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const ADVICE_INTERVAL: Duration = Duration::from_secs(1);

impl Replica {
    /// Reports live data and the data level to the engine for as long as the node runs.
    pub async fn advise_engine(self: Arc<Self>, reserve_bytes: u64) {
        let data = |tokens: RangeInclusive<u64>| {
            let [first, last] = [tokens.start(), tokens.end()].map(|&token| usize::from(Token(token).slot()));
            let sum = self.counters.of_slots(first..last + 1);
            Live { items: sum.items, bytes: sum.bytes + sum.items * size_of::<Token>() as u64 }
        };
        loop {
            let (items, bytes) = self.hints.held();
            let may_split = self.level() >= LEVEL_SHARDS;
            self.engine().advise(&Advice { data: &data, hints: Live { items, bytes }, reserve_bytes, may_split });
            tokio::time::sleep(ADVICE_INTERVAL).await;
        }
    }

    /// The purpose of storing an object. One that is deleted, expired or flushed counts as a deletion: the collector removes a key only
    /// once all replicas have the same object.
    pub(super) fn purpose_of_object(&self, key: &[u8], object: &Object, otherwise: Purpose) -> Purpose {
        if !self.committer().has_room() && self.is_gone(key, object) { Purpose::Deletion } else { otherwise }
    }

    /// The purpose of accepting a proposal.
    pub(super) fn purpose_of_proposal(&self, proposal: &Proposal) -> Result<Purpose, ReplicaError> {
        if self.committer().has_room() {
            return Ok(Purpose::Data);
        }
        let is_recovery = proposal.id.ballot != proposal.ballot;
        Ok(match (self.adds_data(&proposal.items)?, self.adds_data(&proposal.before)?) {
            (false, false) => Purpose::Deletion,
            (true, _) if !is_recovery => Purpose::Data,
            // Until the earlier batch is stored, nothing on the slot can be deleted or moved.
            _ => Purpose::Rebalancing,
        })
    }

    /// The purpose of applying the items of a decided batch.
    pub(super) fn purpose_of_items(&self, items: &[Item]) -> Result<Purpose, ReplicaError> {
        Ok(if self.committer().has_room() || self.adds_data(items)? { Purpose::Data } else { Purpose::Deletion })
    }

    /// Whether items contain new live objects that together are no smaller than the objects which the items replace.
    fn adds_data(&self, items: &[Item]) -> Result<bool, ReplicaError> {
        let (mut added_bytes, mut replaced_bytes) = (0, 0);
        // A commit record is small, and deletions over several slots need it.
        for Item { key, object } in
            items.iter().filter(|item| !item.object.is_empty() && !is_commit_record(&item.key))
        {
            let current = self.own_copy(key)?.item.object;
            if current != *object {
                replaced_bytes += current.len();
                added_bytes += if self.is_gone(key, &Object::decode(object.clone())?) { 0 } else { object.len() };
            }
        }
        Ok(added_bytes > 0 && added_bytes >= replaced_bytes)
    }

    fn is_gone(&self, key: &[u8], object: &Object) -> bool {
        !object.live_at(self.now_ms()) || self.hides(key, object)
    }
}
