//! Connects a node's samples of requests to those of the other nodes.

use annulus_proto::v1::{reply, request::Operation};
use annulus_redis::hot_keys::HotKeys;
use annulus_replication::peers::{Peers, invalid_request};
use bytes::Bytes;
use std::sync::Arc;

pub(crate) fn connect_hot_keys(peers: Arc<Peers>) -> HotKeys {
    HotKeys::new(Box::new(move |request| {
        let peers = peers.clone();
        Box::pin(async move {
            let replies = peers.broadcast(&Operation::HotKeys(request)).await;
            let reports = replies.into_iter().filter_map(|reply| match reply {
                reply::Result::HotKeys(report) => Some(report),
                _ => None,
            });
            reports.collect()
        })
    }))
}

/// Responds to the request of another node.
pub(crate) fn handle_hot_keys(hot_keys: &HotKeys, request: Bytes) -> Result<reply::Result, reply::Result> {
    hot_keys
        .answer(request)
        .map(reply::Result::HotKeys)
        .ok_or_else(|| invalid_request("unknown request for hot keys"))
}
