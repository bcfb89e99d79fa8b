//! Checks the quorums of requests that list or count keys, so that they fail whenever a read of a single key
//! would.
//!
//! Such a request does not read hints. It only checks that enough fallbacks are up for a sloppy read, and may then miss keys.

use super::Coordinator;
use super::get::read_quorum_size;
use crate::peers::Outage;
use crate::ring_state::InstalledRing;
use annulus_store::{Consistency, RequestError};
use dynamo::preference::MemberIndex;
use std::time::Duration;

/// Delay before a scan or count is repeated, if its quorum is in doubt.
pub const QUORUM_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How the replicas of a partition have responded.
#[derive(Debug, Default)]
pub struct Responses {
    /// The replicas that count toward the quorum.
    pub succeeded: Vec<MemberIndex>,
    /// The replicas that cannot read their disks, and so count as down.
    pub storage_failed: Vec<MemberIndex>,
    /// The name of each failed member with the reason, for the error message.
    pub failures: Vec<String>,
}

impl Coordinator {
    /// Returns whether these responses complete a read of the partition. If not, another attempt may succeed.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if too many replicas are down, and fallbacks cannot substitute for them.
    pub async fn is_read_quorum(
        &self,
        installed: &InstalledRing,
        partition: u32,
        responses: &Responses,
        options: Consistency,
    ) -> Result<bool, RequestError> {
        let view = &installed.view;
        let peers = &self.quorum.peers;
        let list = view.placement(partition).map_or(&[][..], |placement| &placement.preference);
        let got = responses.succeeded.len();
        let need = read_quorum_size(installed, list, options);
        if got >= need {
            return Ok(true);
        }
        let is_silent = |member: &MemberIndex| {
            !responses.succeeded.contains(member) && !responses.storage_failed.contains(member)
        };
        let silent: Vec<MemberIndex> = list.iter().copied().filter(is_silent).collect();
        let silent_peers: Option<Vec<_>> = silent.iter().map(|&member| peers.by_index(member)).collect();
        let is_sloppy =
            view.ring().quorums.sloppy && !options.strict && view.fallbacks(partition).next().is_some();
        if let Some(silent_peers) = silent_peers.filter(|_| is_sloppy) {
            let outage = peers.check_outages(&silent_peers).await;
            let mut fallbacks = view.fallbacks(partition).filter(|&fallback| peers.is_up(installed, fallback));
            match outage {
                Outage::Confirmed if fallbacks.nth(need - got - 1).is_some() => return Ok(true),
                Outage::Unconfirmed => return Ok(false),
                Outage::Confirmed | Outage::Isolated => {}
            }
        }
        let may_respond = |member: &MemberIndex| {
            installed.me == Some(*member) || peers.by_index(*member).is_some_and(|peer| peer.is_connected())
        };
        if got + silent.into_iter().filter(may_respond).count() >= need {
            return Ok(false);
        }
        Err(RequestError::Unavailable { got, need, missing: responses.failures.join(", ") })
    }
}
