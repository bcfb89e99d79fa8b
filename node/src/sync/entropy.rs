//! Anti-entropy (Dynamo §4.7): a holder pulls what other holders of its partitions have besides, all the time.
//!
//! Two that were equal are still, unless one of them has changed. That one compares itself with the other, which costs one
//! number, and the other learns by that of the difference. So equal holders of which none changes leave each other alone.
//!
//! A node that was away begins as soon as it is back. Others leave it alone meanwhile: what it has is old.

use super::pull::{PullError, Pulled, Puller};
use super::span::{Span, sum_of_all};
use crate::ring_state::Installed;
use crate::storage::Purpose;
use dynamo::preference::MemberIndex;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// Longest pause between two rounds when what differs is only what is being written.
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// After this time equal holders are compared all the same.
const TRUSTED_MAX: Duration = Duration::from_secs(60);

/// A round on a full disk transfers objects only to discard them, so the next one waits this many times as long as it took.
const FULL_DISK_PAUSE_FACTOR: u32 = 20;

/// Anti-entropy of a node.
pub struct AntiEntropy {
    puller: Arc<Puller>,
    pause: Duration,
    view: Mutex<AntiEntropyView>,
}

/// When a member was last found equal, and the sum that both had then.
struct Equal {
    sum: u64,
    at: Instant,
}

/// What came of a comparison.
enum Found {
    Equal,
    /// Both differed, and nothing new came: it is only what is being written.
    Underway,
    /// Something was missing here, or the comparison has failed.
    Other,
}

/// What anti-entropy has done since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AntiEntropyView {
    /// Comparisons with a member, those that found nothing included.
    pub comparisons: u64,
    /// Of these, the ones that ended early.
    pub failed: u64,
    /// What they brought.
    pub pulled: Pulled,
}

impl AntiEntropy {
    /// Anti-entropy that has yet to be run, with so long a pause between two rounds.
    #[must_use]
    pub fn new(puller: Arc<Puller>, pause: Duration) -> Arc<Self> {
        Arc::new(Self { puller, pause, view: Mutex::default() })
    }

    /// What was done so far.
    #[must_use]
    pub fn view(&self) -> AntiEntropyView {
        *self.view.lock()
    }

    /// Pulls for as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        let (mut pause, mut equal) = (self.pause, BTreeMap::new());
        loop {
            tokio::time::sleep(pause).await;
            let started = Instant::now();
            // Under load something is always on its way; looking for it all the time would only add to the load.
            pause =
                if self.round(&mut equal).await { (pause * 2).min(PAUSE_MAX.max(self.pause)) } else { self.pause };
            let resume_at = Instant::now() + started.elapsed() * FULL_DISK_PAUSE_FACTOR;
            while !self.puller.replica.committer().has_room() && Instant::now() < resume_at {
                tokio::time::sleep(self.pause).await;
            }
        }
    }

    /// Pulls once from every neighbour that may have something else. Returns whether replicas differed that were equal when looked
    /// at closely.
    async fn round(&self, equal: &mut BTreeMap<Uuid, Equal>) -> bool {
        let Some(installed) = self.puller.ring.load() else { return false };
        let differing = self.puller.take_differing();
        equal.retain(|member, equal| !differing.contains(member) && equal.at.elapsed() < TRUSTED_MAX);
        let mut busy = false;
        for (member, partitions) in installed.neighbours() {
            let peer = self.puller.peers.by_index(member).filter(|peer| peer.is_up());
            let Some(peer) = peer.map(|peer| peer.incarnation()).filter(|&peer| !self.puller.is_fetching(peer))
            else {
                continue;
            };
            let sum = sum_of_all(&self.puller.replica, &installed.view, partitions);
            if equal.get(&peer).is_some_and(|equal| equal.sum == sum) {
                continue;
            }
            equal.remove(&peer);
            match self.pull_from(&installed, partitions, sum, member).await {
                Found::Equal => drop(equal.insert(peer, Equal { sum, at: Instant::now() })),
                Found::Underway => busy = true,
                Found::Other => {}
            }
        }
        busy
    }

    /// Pulls what a member has besides. `sum`: of what is here.
    async fn pull_from(&self, installed: &Installed, partitions: &[u32], sum: u64, member: MemberIndex) -> Found {
        let pulled = Mutex::new(Pulled::default());
        let outcome = self.pull_all(installed, partitions, sum, member, &pulled).await;
        let pulled = pulled.into_inner();
        let name = installed.name(member);
        if let Err(error) = &outcome {
            tracing::debug!(peer = name, %error, "anti-entropy failed");
        }
        if pulled.new_items > 0 {
            tracing::info!(peer = name, objects = pulled.new_items, "repaired");
        }
        let mut view = self.view.lock();
        view.comparisons += 1;
        view.failed += u64::from(outcome.is_err());
        view.pulled += pulled;
        match outcome {
            Ok(true) => Found::Equal,
            Ok(false) if pulled.new_items == 0 => Found::Underway,
            _ => Found::Other,
        }
    }

    /// Returns whether both were equal to begin with.
    async fn pull_all(
        &self,
        installed: &Installed,
        partitions: &[u32],
        sum: u64,
        member: MemberIndex,
        pulled: &Mutex<Pulled>,
    ) -> Result<bool, PullError> {
        let view = &installed.view;
        if self.puller.is_equal(view, sum, member).await? {
            return Ok(true);
        }
        let spans = partitions.iter().map(|&partition| Span::of_partition(view, partition)).collect();
        self.puller.pull(view, spans, member, Purpose::Data, |more| *pulled.lock() += more).await?;
        Ok(false)
    }
}
