//! Repairs the replicas that a read has found to be stale. [`dynamo::read::Objects`] decides whether the read waits for that.

use super::{KeyRead, QuorumRead};
use crate::quorum::codec::decode_error;
use crate::quorum::replicate::Replication;
use annulus_proto::v1::request::Operation;
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::read::{Objects, Repair};

impl QuorumRead {
    /// Merges the responses, starts read repair of stale replicas, and waits for any write-back.
    pub(super) async fn merge(&self, objects: &Objects) -> Result<Object, RequestError> {
        let key = &self.key_read.key;
        let (object, repair) = objects.merge().map_err(decode_error)?;
        // Tombstone collection does not wait for guests, such as backup jobs. If they repaired, they could resurrect deleted keys.
        let is_guest = self.installed.me.is_none();
        let mut write_back = None;
        match repair {
            _ if is_guest => {}
            Repair::None => {}
            Repair::Background(stale) => {
                let encoded = object.encode();
                stale.into_iter().for_each(|member| self.repair(member, encoded.clone()));
            }
            Repair::WriteBack => {
                write_back = Some(Replication::write_back(&self.quorum, &self.installed, key, object.encode()));
            }
        }
        // Hide the values that `FLUSHDB` or `FLUSHALL` has deleted, but that are still stored.
        let object = self.quorum.replica.flushes.without_flushed(key, object);
        if let Some(write_back) = write_back {
            Box::pin(write_back.wait_for_write_back()).await?;
        }
        Ok(object)
    }

    /// Sends the merged object to a stale replica in the background.
    fn repair(&self, member: MemberIndex, merged: Bytes) {
        let KeyRead { ref key, token, placement_epoch, .. } = self.key_read;
        // The guard delays tombstone collection until the repair ends, so that the repair cannot resurrect a deleted key.
        let key = key.clone();
        let guard = self.operation.clone();
        if self.installed.me == Some(member) {
            let replica = self.quorum.replica.clone();
            tokio::spawn(async move {
                let _ = replica.data.merge(&guard, token, &key, merged, placement_epoch).await;
            });
        } else if let Some(peer) = self.quorum.peers.by_index(member) {
            // Ignore errors: anti-entropy repairs a replica that is unreachable now. `placement_epoch` lets the replica reject the
            // write if the key's replicas have changed.
            let _ = peer.send(key, placement_epoch, Operation::Store(merged), |_| drop(guard));
        }
    }
}
