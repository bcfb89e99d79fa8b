//! Anti-entropy (Dynamo §4.7): each replica continuously pulls the data that it lacks from the other replicas of its partitions.
//!
//! Two replicas that were equal stay equal until one of them changes. The changed one then compares itself with the other, which
//! costs one checksum, and the comparison also tells the other about the difference. Equal replicas that do not change therefore
//! skip their comparisons.
//!
//! A node that was down starts to pull as soon as it returns. Other nodes do not pull from it while it catches up, because its
//! data is old.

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

/// Maximum interval between rounds while replicas differ only by in-flight writes.
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// After this time, replicas that were equal are compared again even if neither has changed.
const TRUSTED_MAX: Duration = Duration::from_secs(60);

/// On a full disk, a round transfers objects only to discard them. The delay before the next round is then this multiple of the
/// round's duration.
const FULL_DISK_PAUSE_FACTOR: u32 = 20;

/// The anti-entropy task of a node.
pub struct AntiEntropy {
    puller: Arc<Puller>,
    pause: Duration,
    view: Mutex<AntiEntropyView>,
}

/// When a member was last found to be equal to this node, and the checksum that both had then.
struct Equal {
    sum: u64,
    at: Instant,
}

/// The result of a comparison.
enum Found {
    Equal,
    /// The checksums differed, but the pull found nothing new. The difference was only in-flight writes.
    Underway,
    /// This node lacked data, or the comparison failed.
    Other,
}

/// Anti-entropy statistics since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AntiEntropyView {
    /// Number of comparisons with other members, including those that found no difference.
    pub comparisons: u64,
    /// Number of comparisons that failed.
    pub failed: u64,
    /// The data that the comparisons have pulled.
    pub pulled: Pulled,
}

impl AntiEntropy {
    /// Creates the task without starting it. `pause` is the interval between rounds.
    #[must_use]
    pub fn new(puller: Arc<Puller>, pause: Duration) -> Arc<Self> {
        Arc::new(Self { puller, pause, view: Mutex::default() })
    }

    /// Returns the statistics.
    #[must_use]
    pub fn view(&self) -> AntiEntropyView {
        *self.view.lock()
    }

    /// Runs anti-entropy until the node stops.
    pub async fn run(self: Arc<Self>) {
        let (mut pause, mut equal) = (self.pause, BTreeMap::new());
        loop {
            tokio::time::sleep(pause).await;
            let started = Instant::now();
            // Under load, some writes are always in flight. Back off, because searching for them would only add to the load.
            pause =
                if self.round(&mut equal).await { (pause * 2).min(PAUSE_MAX.max(self.pause)) } else { self.pause };
            let resume_at = Instant::now() + started.elapsed() * FULL_DISK_PAUSE_FACTOR;
            while !self.puller.replica.committer().has_room() && Instant::now() < resume_at {
                tokio::time::sleep(self.pause).await;
            }
        }
    }

    /// Pulls once from every neighbour whose data may differ. Returns whether any of them differed only by in-flight writes.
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

    /// Pulls the data that a member has and this node lacks. `sum` is the checksum of the local data.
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

    /// Compares checksums with a member, and pulls if they differ. Returns whether they were equal.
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
