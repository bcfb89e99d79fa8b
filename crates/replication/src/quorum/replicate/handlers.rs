//! The replica's side of a replication: merges objects from a coordinator into the local copies.

use crate::peers::{Handled, invalid_request};
use crate::quorum::QuorumClient;
use crate::quorum::join::join_mostly_ready;
use crate::quorum::replies::reply_when_durable;
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Replies, Reply, StoreAll, Stored, reply, store_all::Item};
use dynamo::hlc::Hlc;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio::time::Instant;

impl QuorumClient {
    /// Stores one object. The reply lists the nodes that hold a read lease from this node, so that the coordinator can wait for them.
    pub fn handle_store(
        self: Arc<Self>,
        installed: Arc<InstalledRing>,
        item: Item,
    ) -> BoxFuture<'static, Handled> {
        Box::pin(async move { self.store(&installed, item).await })
    }

    /// Stores several objects, each of which succeeds or fails on its own.
    pub fn handle_store_all(
        self: Arc<Self>,
        installed: Arc<InstalledRing>,
        StoreAll { items }: StoreAll,
    ) -> BoxFuture<'static, Handled> {
        Box::pin(async move {
            self.replica.data.prefetch(items.iter().map(|item| &item.key)).await;
            let mut results = join_mostly_ready(items.into_iter().map(|item| self.store(&installed, item))).await;
            let have_one_reply = results.windows(2).all(|pair| match pair {
                [Handled::Storing(commit, ack), Handled::Storing(next, next_ack)] => {
                    commit.shares_commit_with(next) && ack == next_ack
                }
                _ => false,
            });
            if let Some(result) = results.pop_if(|_| have_one_reply) {
                return result;
            }
            let mut replies = Vec::with_capacity(results.len());
            for result in results {
                let result = match result {
                    Handled::Done(result) => result,
                    Handled::Storing(commit, ack) => commit
                        .await
                        .map_or_else(|error| self.error_reply(error.into()), |()| reply::Result::Stored(ack)),
                };
                replies.push(Reply { result: Some(result), ..Reply::default() });
            }
            Handled::Done(reply::Result::Replies(Replies { replies }))
        })
    }

    async fn store(&self, installed: &InstalledRing, item: Item) -> Handled {
        let key = &item.key;
        let placement_epoch = item.placement_epoch;
        if let Err(error) = self.limits.check_key(key) {
            return Handled::Done(invalid_request(error));
        }
        let token = installed.view.token(key);
        let durable =
            match self.replica.data.merge_under_callers_guard(token, key, item.object, placement_epoch).await {
                Ok(durable) => durable,
                Err(error) => return Handled::Done(self.error_reply(error)),
            };
        // The key may have a value from a clock that was ahead. Report that value's timestamp, so that the coordinator can retry
        // with a later timestamp.
        let Hlc(future_timestamp) = self.replica.future_timestamp(token, key, placement_epoch).unwrap_or_default();
        // The write need not wait for a holder that is registered later, because that holder's checksum is compared against data
        // that includes the write.
        let lease_holders = self.replica.read_leases.holders(token.slot(), Instant::now());
        let is_claimed = self.replica.is_claimed(token, key);
        reply_when_durable(durable, Stored { lease_holders, future_timestamp, is_claimed })
    }
}
