//! Lets a request give up on a replica that is sick, but still connected.
//!
//! A request moves only when the [ranking](dynamo::ranking) has moved. If each sender tried the next replica on its own, a healthy
//! leader would be preempted whenever a transaction failed for another reason.

use super::{QuorumClient, preference_list};
use annulus_store::RequestError;
use dynamo::preference::MemberIndex;
use dynamo::ranking::Penalty;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Minimum time that a request waits for a replica, even if the replica has been demoted. A second copy of the
/// request, sent to another replica, would preempt the first copy.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long a replica may take to report the fault that has made a request fail.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl QuorumClient {
    /// Awaits a request to a replica of a slot. Returns `None` if that replica is demoted meanwhile, and does not reply soon.
    pub(crate) async fn unless_demoted<T>(
        &self,
        replica: MemberIndex,
        slot: u16,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        // If the replica was already demoted, it was chosen as a last resort, so do not give up on it.
        let was_demoted = self.is_demoted(replica, slot);
        let demoted = async {
            sleep(PATIENCE).await;
            while !self.is_demoted(replica, slot) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            reply = request => Some(reply),
            () = demoted, if !was_demoted => None,
        }
    }

    /// Whether a request that has failed on the leader of a slot should be retried, because another replica takes over. Returns
    /// immediately if the other replicas have no majority either.
    pub(crate) async fn may_fail_over(&self, leader: MemberIndex, slot: u16, error: &RequestError) -> bool {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while matches!(error, RequestError::Unavailable { .. } | RequestError::Storage(_))
            && self.has_majority_without(leader, slot)
            && Instant::now() < deadline
        {
            if self.is_demoted(leader, slot) {
                return true;
            }
            sleep(CHECK_INTERVAL).await;
        }
        false
    }

    /// Completes once all peers have been found to be down.
    pub(crate) async fn wait_until_cut_off(&self) {
        sleep(PATIENCE).await;
        while self.peers.all().iter().any(|peer| peer.is_up()) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether a majority of a slot's replicas is up, not counting `excluded`.
    pub(crate) fn has_majority_without(&self, excluded: MemberIndex, slot: u16) -> bool {
        let Some(installed) = self.ring.load() else { return false };
        let list = preference_list(&installed, slot);
        let up = list.iter().filter(|&&member| member != excluded && self.peers.is_up(&installed, member));
        up.count() > list.len() / 2
    }

    /// Whether a replica is *demoted*: it is down or sicker than the slot's first replica, and the slot has a
    /// majority without it. A replica that is only slow is not demoted, because waiting for it is faster than
    /// sending a second copy of the request to another replica.
    fn is_demoted(&self, replica: MemberIndex, slot: u16) -> bool {
        self.ranks_below_first(replica, slot, |penalty| penalty.sickness)
    }

    /// Like [`Self::is_demoted`], but also true for a slow replica. New requests go to another one.
    pub(crate) fn has_lost_lead(&self, replica: MemberIndex, slot: u16) -> bool {
        self.ranks_below_first(replica, slot, |penalty| penalty)
    }

    fn ranks_below_first<T: Ord>(&self, replica: MemberIndex, slot: u16, compared: fn(Penalty) -> T) -> bool {
        let ranks_below = |installed: &_| {
            let list = preference_list(installed, slot);
            let first = self.peers.first_replica(installed, list).filter(|&first| first != replica)?;
            let ranking = self.peers.ranking();
            let is_worse = compared(ranking.penalty(list, replica)) > compared(ranking.penalty(list, first));
            Some((is_worse || !self.peers.is_up(installed, replica)) && self.has_majority_without(replica, slot))
        };
        self.ring.with_current(ranks_below).flatten().unwrap_or(false)
    }
}
