//! Anti-entropy (Dynamo §4.7): each replica continuously pulls the data that it lacks from the other replicas of its partitions.
//!
//! In each *pass*, a node compares one checksum with each *neighbour* (a member that shares partitions with it), and pulls if the
//! checksums differ. The node skips a neighbour if their checksums matched last time and the local checksum has not changed since.
//! If the neighbour's data has changed, the neighbour starts a comparison itself, which tells this node about the difference.
//!
//! A node that was down starts to pull as soon as it returns. Other nodes do not pull from it while it catches up, because its
//! data is old.

use super::pull::{PullError, Pulled, Puller};
use super::span::{Span, combined_checksum};
use crate::ring_state::InstalledRing;
use crate::storage::Purpose;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use uuid::Uuid;

/// Maximum interval between passes while replicas differ only by in-flight writes.
const INTERVAL_MAX: Duration = Duration::from_secs(16);
/// How long a leaf must differ before it is pulled.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(500);
/// After this time, replicas that were equal are compared again even if neither has changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// On a full disk, a pass transfers objects only to discard them. While the disk stays full, the next pass is therefore delayed by
/// this multiple of the last pass's duration.
const FULL_DISK_BACKOFF_FACTOR: u32 = 20;

/// The anti-entropy task of a node.
pub struct AntiEntropy {
    puller: Arc<Puller>,
    interval: Duration,
    stats: Mutex<AntiEntropyStats>,
}

/// The last comparison in which a neighbour's checksum matched this node's.
struct LastMatch {
    checksum: u64,
    at: Instant,
}

/// Anti-entropy statistics since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AntiEntropyStats {
    /// Number of passes. After the first, a node has the writes that it has missed while it was down.
    pub passes: u64,
    /// Number of comparisons with other members, including those that found no difference.
    pub comparisons: u64,
    /// Number of comparisons that failed.
    pub failed: u64,
    /// The data that the comparisons have pulled.
    pub pulled: Pulled,
}

impl AntiEntropy {
    /// Creates the task without starting it. `interval` is the delay between passes.
    #[must_use]
    pub fn new(puller: Arc<Puller>, interval: Duration) -> Arc<Self> {
        Arc::new(Self { puller, interval, stats: Mutex::default() })
    }

    /// Returns the statistics.
    #[must_use]
    pub fn stats(&self) -> AntiEntropyStats {
        *self.stats.lock()
    }

    /// Runs anti-entropy until the node stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut interval = self.interval;
            let mut last_matches = BTreeMap::new();
            loop {
                tokio::time::sleep(interval).await;
                let started = Instant::now();
                let has_in_flight_writes = self.run_pass(&mut last_matches).await;
                self.stats.lock().passes += 1;
                // Under load, some writes are always in flight. Back off, because searching for these writes only adds to the load.
                interval = if has_in_flight_writes {
                    (interval * 2).min(INTERVAL_MAX.max(self.interval))
                } else {
                    self.interval
                };
                let resume_at = Instant::now() + started.elapsed() * FULL_DISK_BACKOFF_FACTOR;
                while !self.puller.replica.committer().has_disk_space() && Instant::now() < resume_at {
                    tokio::time::sleep(self.interval).await;
                }
            }
        })
    }

    /// Pulls once from every neighbour whose data may differ. Returns whether any of them differed, but had nothing new. That is
    /// attributed to in-flight writes, although the neighbour may also lack data that this node has.
    ///
    /// `last_matches` is keyed by the neighbour's incarnation.
    async fn run_pass(&self, last_matches: &mut BTreeMap<Uuid, LastMatch>) -> bool {
        let Some(ring) = self.puller.ring.load() else { return false };
        // The neighbours whose own comparisons with this node have found a difference since the last pass.
        let differing = self.puller.take_differing();
        last_matches.retain(|id, last| !differing.contains(id) && last.at.elapsed() < RECHECK_INTERVAL);
        let mut has_in_flight_writes = false;
        let mut to_pull = Vec::new();
        for (member, partitions) in ring.neighbours() {
            let peer = self.puller.peers.by_index(member).filter(|peer| peer.is_up());
            let Some(incarnation) =
                peer.map(|peer| peer.incarnation()).filter(|&id| !self.puller.is_catching_up(id))
            else {
                continue;
            };
            let checksum = combined_checksum(&self.puller.replica, &ring.view, partitions);
            if last_matches.get(&incarnation).is_some_and(|last| last.checksum == checksum) {
                continue;
            }
            last_matches.remove(&incarnation);
            self.stats.lock().comparisons += 1;
            match self.compare(&ring.view, partitions, checksum, member).await {
                Ok(None) => drop(last_matches.insert(incarnation, LastMatch { checksum, at: Instant::now() })),
                Ok(Some(leaves)) if leaves.is_empty() => has_in_flight_writes = true,
                Ok(Some(leaves)) => to_pull.push((member, incarnation, leaves)),
                Err(error) => self.record_failure(&ring, member, &error),
            }
        }
        // Under load, most leaves differ only until a write or a removal has reached both nodes. Pulling them would read all their
        // keys on both, and copy back garbage that was just removed. So wait: the pull compares the leaves again. A node with a full
        // disk does not wait, because it may need the tombstones to free space.
        if !to_pull.is_empty() && self.puller.replica.committer().has_disk_space() {
            tokio::time::sleep(self.interval.min(IN_FLIGHT_DELAY)).await;
        }
        for (member, incarnation, leaves) in to_pull {
            if !self.puller.is_catching_up(incarnation) {
                has_in_flight_writes |= self.pull(&ring, leaves, member).await == Some(0);
            }
        }
        has_in_flight_writes
    }

    /// Returns the leaves in which a member may have data that this node lacks, or `None` if their data is equal. `checksum` covers
    /// this node's data in `partitions`.
    async fn compare(
        &self,
        view: &RingView,
        partitions: &[u32],
        checksum: u64,
        member: MemberIndex,
    ) -> Result<Option<Vec<Span>>, PullError> {
        if self.puller.is_equal(view, checksum, member).await? {
            return Ok(None);
        }
        // A span is a range of Merkle tree leaves.
        let spans = partitions.iter().map(|&partition| Span::of_partition(view, partition)).collect();
        self.puller.differing_leaves(view, spans, member).await.map(Some)
    }

    /// Pulls leaves from a member. Returns how many objects this node lacked, or `None` if the pull failed.
    async fn pull(&self, ring: &InstalledRing, leaves: Vec<Span>, member: MemberIndex) -> Option<u64> {
        let pulled = Mutex::new(Pulled::default());
        // `Purpose::NewData` marks the writes as new data, which a full disk rejects.
        let outcome =
            self.puller.pull(&ring.view, leaves, member, Purpose::NewData, |more| *pulled.lock() += more).await;
        let pulled = pulled.into_inner();
        if pulled.new_items > 0 {
            tracing::info!(peer = ring.name(member), objects = pulled.new_items, "repaired");
        }
        self.stats.lock().pulled += pulled;
        outcome.inspect_err(|error| self.record_failure(ring, member, error)).ok().map(|()| pulled.new_items)
    }

    fn record_failure(&self, ring: &InstalledRing, member: MemberIndex, error: &PullError) {
        tracing::debug!(peer = ring.name(member), %error, "anti-entropy failed");
        self.stats.lock().failed += 1;
    }
}
