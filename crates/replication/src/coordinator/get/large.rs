//! Flow control for quorum reads of large objects.
//!
//! All replies from a peer share one stream, so a burst of large ones would delay every other request to that peer. A replica
//! therefore responds to the first request for a large object with only its size. The coordinator requests the object again
//! when the stream has [enough capacity](Peer::reserve_large_reply).

use super::QuorumRead;
use crate::peers::Peer;
use annulus_proto::v1::Read;
use dynamo::preference::MemberIndex;
use std::sync::Arc;
use tokio::time::timeout_at;

/// A replica sends objects up to this size immediately. For larger objects, the extra round trip is short compared with the transfer.
pub(in crate::coordinator) const SMALL_BYTES_MAX: usize = 128 << 10;
/// In a request, this size limit means that the replica must send objects of any size.
const NO_SIZE_LIMIT: u64 = 0;

impl QuorumRead {
    /// Repeats the request to a replica that has replied with only a size, `bytes`, instead of the requested objects. `member` is that
    /// replica's index in the ring, and `peer` is the connection to it. A background task sends the request once the stream has
    /// capacity. Meanwhile, the replica counts as not having responded.
    pub(super) fn fetch_large(self: Arc<Self>, member: MemberIndex, peer: Arc<Peer>, bytes: u64) {
        let deadline = self.started + self.quorum.limits.request_timeout;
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
            let read = Read { bytes_max: NO_SIZE_LIMIT, ..quorum_read.request() };
            if let Err(error) = quorum_read.send(&peer, read, on_reply) {
                quorum_read.on_response(member, Err(error));
            }
        });
    }
}
