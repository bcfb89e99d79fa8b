//! Lets a node that is not a replica read from the first replica alone, while that replica has a read lease.
//!
//! The replica reports in each response whether it has read under a lease. If it has not, the read needs a second replica. Querying
//! that one only then would cost a second round trip, so both are queried at once unless recent responses predict a lease. The
//! prediction affects only speed.

use crate::coordinator::{Consistency, Coordinator};
use crate::replica::{HolderState, ReadPermit};
use crate::ring_state::InstalledRing;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::token::Token;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Number of consecutive responses under a lease after which the next one is predicted to be under a lease too. Of single reads,
/// at most one in nine can therefore take a second round trip.
const STREAK_MIN: u8 = 8;
/// No lease is predicted after this long without a read, because leases are renewed only while they are used.
const STREAK_TIMEOUT: Duration = Duration::from_millis(100);

/// For each member, the number of its consecutive responses under a lease, and when the last of those reads started.
#[derive(Default)]
pub(in crate::coordinator) struct LeasePredictor(Mutex<FxHashMap<MemberIndex, (u8, Instant)>>);

impl LeasePredictor {
    pub(super) fn predicts_lease(&self, member: MemberIndex, now: Instant) -> bool {
        self.0
            .lock()
            .get(&member)
            .is_some_and(|&(streak, last)| streak >= STREAK_MIN && now < last + STREAK_TIMEOUT)
    }

    /// Records a member's response to a read that started at `started`.
    pub(super) fn record(&self, member: MemberIndex, is_leased: bool, started: Instant) {
        let mut streaks = self.0.lock();
        let (streak, last) = streaks.entry(member).or_insert((0, started));
        *streak = if is_leased { streak.saturating_add(1) } else { 0 };
        *last = started.max(*last);
    }
}

impl Coordinator {
    /// Whether this node may read a key for a peer under a lease. If it is eligible but has none, it requests one after repeated calls.
    ///
    /// As for a client of this node, the read is valid only if the key has no unreplicated write afterwards.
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
            .cluster
            .has_lease(key_read.token.slot(), HolderState { epoch: installed.view.epoch(), mark: permit.mark() })
        {
            return true;
        }
        let grantor = self.cluster.peers.first_other_replica(&installed.placement(key_read.token).preference);
        if let Some(grantor) = grantor.and_then(|member| self.cluster.peers.by_index(member)) {
            self.cluster.record_lease_miss(&grantor);
        }
        false
    }
}
