//! Flow control for large objects.
//!
//! All replies from a peer share one stream, so a burst of large ones would delay every other request to that peer. A replica
//! therefore responds to the first request for a large object with only its size. The coordinator requests it again when the
//! stream has [capacity for it](Peer::reserve_large_reply).

use super::QuorumRead;
use crate::peers::Peer;
use dynamo::preference::MemberIndex;
use std::sync::Arc;
use tokio::time::timeout_at;

/// Objects up to this size are sent immediately. Larger ones take longer to transfer than the extra round trip.
pub(super) const SMALL_BYTES_MAX: u64 = 128 << 10;

impl QuorumRead {
    /// Requests objects of this size from a replica again, once the stream has capacity. Until then, the member's response counts
    /// as outstanding.
    pub(super) fn fetch_large(self: Arc<Self>, member: MemberIndex, peer: Arc<Peer>, bytes: u64) {
        let deadline = self.started + self.coordinator.parts.limits.request_timeout;
        // A weak reference, so that nothing is fetched for a client that already has its reply or has disconnected.
        let weak_read = Arc::downgrade(&self);
        tokio::spawn(async move {
            let Ok(permit) = timeout_at(deadline, peer.reserve_large_reply(bytes)).await else { return };
            let Some(quorum_read) = weak_read.upgrade() else { return };
            let pending_read = quorum_read.clone();
            let on_reply = move |response| {
                drop(permit);
                pending_read.on_response(member, response);
            };
            if let Err(error) = quorum_read.send(&peer, 0, on_reply) {
                quorum_read.on_response(member, Err(error));
            }
        });
    }
}
