//! Flow control for large objects.
//!
//! All replies of a peer share one stream, so a burst of large ones would delay every other request to that peer. A replica therefore
//! answers the first request for a large object with its size only. The coordinator asks again when the stream has
//! [room for it](Peer::reserve_large_reply).

use super::QuorumRead;
use crate::peers::Peer;
use dynamo::preference::MemberIndex;
use std::sync::Arc;
use tokio::time::timeout_at;

/// Objects up to this size are sent immediately. Larger ones take longer to transfer than the extra round trip.
pub(super) const SMALL_BYTES_MAX: u64 = 128 << 10;

impl QuorumRead {
    /// Asks a replica again for objects of this size, once there is room. The member counts as awaited meanwhile.
    pub(super) fn fetch_large(self: Arc<Self>, member: MemberIndex, peer: Arc<Peer>, bytes: u64) {
        let deadline = self.began + self.coordinator.parts.limits.request_timeout;
        // Nothing is fetched for a client that has been answered or has left.
        let waiting = Arc::downgrade(&self);
        tokio::spawn(async move {
            let Ok(room) = timeout_at(deadline, peer.reserve_large_reply(bytes)).await else { return };
            let Some(quorum_read) = waiting.upgrade() else { return };
            let answered = quorum_read.clone();
            let on_reply = move |answer| {
                drop(room);
                answered.take(member, answer);
            };
            if let Err(error) = quorum_read.send(&peer, 0, on_reply) {
                quorum_read.take(member, Err(error));
            }
        });
    }
}
