//! Lets a node that is not a replica read from the first replica alone, while that replica has a read lease.
//!
//! The replica reports in each response whether it has read under a lease. If it has not, the read needs a second
//! replica. Querying the second replica only after that response would cost another round trip. Both replicas are
//! therefore queried at once, unless recent responses predict a lease.

use crate::coordinator::Coordinator;
use crate::replica::{HolderState, ReadPermit};
use crate::ring_state::InstalledRing;
use annulus_store::Consistency;
use bytes::Bytes;
use dynamo::token::Token;

impl Coordinator {
    /// Whether this node may read a key for a peer under a lease. If this node is eligible for a lease but has
    /// none, the call counts as a lease miss. After repeated misses, the node requests a lease.
    ///
    /// After the read, the caller must check that the key has no unreplicated write. Otherwise the read is not
    /// valid. The same rule applies to reads for this node's own clients.
    pub(in crate::coordinator) fn has_lease_for_peer(
        &self,
        installed: &InstalledRing,
        key: (Token, &Bytes),
        permit: ReadPermit,
    ) -> bool {
        let key_read = self.key_read(installed, key, Consistency::default(), Some(permit));
        if !key_read.is_lease_eligible {
            return false;
        }
        if self
            .quorum
            .has_lease(key_read.token.slot(), HolderState { epoch: installed.view.epoch(), mark: permit.mark() })
        {
            return true;
        }
        let grantor =
            self.quorum.peers.first_other_replica(installed, &installed.placement(key_read.token).preference);
        if let Some(grantor) = grantor.and_then(|member| self.quorum.peers.by_index(member)) {
            self.quorum.record_lease_miss(&grantor);
        }
        false
    }
}
