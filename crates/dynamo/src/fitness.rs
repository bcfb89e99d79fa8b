//! Decides whether a node is *unfit*: so much slower than its peers that it should stop leading. It remains a replica.
//!
//! A node judges only itself. It samples the *delay* of its disk, CPU and network, and compares it with the delays that its peers
//! report. It becomes unfit only while it has a *healthy quorum*: fit and much faster peers that form a quorum of each of its
//! preference lists. So an overload of the whole ring demotes no node.

use crate::preference::MemberIndex;
use crate::probation::Probation;
use crate::ring::Ring;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of recent samples that are kept. A delay counts only once most of them show it, so that a single pause
/// does not demote a node.
const SAMPLES: usize = 8;
/// A node whose delay is at most this is fit, however fast its peers are.
pub const DELAY_TOLERATED: Duration = Duration::from_millis(80);
/// A peer is *much faster* if its delay is smaller by more than this factor.
const SLOWDOWN_TOLERATED: u32 = 4;
/// When a node with a CPU or network delay compares itself with a saturated peer, it assumes that the peer has at
/// least this delay. In a saturated ring, requests and replies queue up at the node with the most work, even if
/// that node has only slightly more work than its peers.
const SATURATED_DELAY_MIN: Duration = Duration::from_millis(50);

/// The cause of a delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The round trip to the fastest peer.
    #[default]
    Network,
    /// Timers fire late.
    Cpu,
    /// Reading a key from the disk.
    Reads,
    /// Writing and syncing a batch.
    Commits,
    /// A read or a commit has failed.
    StorageErrors,
}

/// The longest delay in one interval, including that of unfinished operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Delay {
    /// Its length.
    pub time: Duration,
    /// Its cause.
    pub cause: Cause,
}

impl Delay {
    /// A storage error counts as an infinite delay.
    pub const STORAGE_ERROR: Self = Self { time: Duration::MAX, cause: Cause::StorageErrors };
}

/// A recent report from a peer.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// Its [`Fitness::reported_delay`].
    pub delay: Duration,
    /// Whether it is unfit.
    pub is_unfit: bool,
    /// Whether its clients wait for its CPU or its disk.
    pub is_saturated: bool,
}

/// One node's fitness. Times are relative to an origin that the caller chooses.
#[derive(Clone, Debug, Default)]
pub struct Fitness {
    /// The newest first.
    samples: [Delay; SAMPLES],
    unfit: Option<Cause>,
    probation: Probation,
}

impl Fitness {
    /// Adds a sample. A late sample is repeated in place of the samples that were missed. The repetitions are
    /// limited, so that a single sample never forms the majority that demotes the node.
    pub fn record(&mut self, sample: Delay, lateness: Duration) {
        let missed = lateness.div_duration_f32(SAMPLE_INTERVAL) as usize;
        let count = missed.saturating_add(1).min(SAMPLES / 2 - 1);
        self.samples.rotate_right(count);
        self.samples[..count].fill(sample);
    }

    /// Returns the delay that a majority of the recent samples reach. A storage error counts even if only one
    /// sample has it.
    #[must_use]
    pub fn delay(&self) -> Delay {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        if sorted.contains(&Delay::STORAGE_ERROR) { Delay::STORAGE_ERROR } else { sorted[(SAMPLES - 1) / 2] }
    }

    /// Returns the delay to report to peers. It rises sooner and falls later than [`Self::delay`]. If all nodes
    /// have the same problem, none of them therefore concludes that it is the only slow one.
    #[must_use]
    pub fn reported_delay(&self) -> Duration {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        self.samples[0].max(self.delay()).max(sorted[SAMPLES / 2 + 1]).time
    }

    /// Returns why the node is unfit, if it is.
    #[must_use]
    pub fn unfit(&self) -> Option<Cause> {
        self.unfit
    }

    /// Whether each of the node's preference lists has a quorum of fit peers. While this node is slow, only peers
    /// that are much faster count.
    #[must_use]
    pub fn has_healthy_quorum(
        &self,
        ring: &Ring,
        me: MemberIndex,
        reports: &BTreeMap<MemberIndex, Report>,
    ) -> bool {
        let delay = self.delay();
        let is_healthy =
            |report: &Report| !report.is_unfit && (delay.time <= DELAY_TOLERATED || report.beats(delay));
        let is_healthy_member = |member| reports.get(&member).is_some_and(is_healthy);
        reports.values().any(is_healthy) && has_quorums(ring, me, is_healthy_member)
    }

    /// Decides whether the node is unfit now.
    pub fn judge(&mut self, now: Duration, has_healthy_quorum: bool, reports: &BTreeMap<MemberIndex, Report>) {
        let delay @ Delay { time, cause } = self.delay();
        let faster = reports.values().filter(|report| report.beats(delay)).count();
        let is_slow = time > DELAY_TOLERATED && faster * 2 >= reports.len();
        if is_slow && self.unfit.is_none() && has_healthy_quorum {
            self.probation.start(now);
            self.unfit = Some(cause);
        }
        if is_slow && let Some(previous) = self.unfit {
            // Keep the previous cause while it still occurs, so that the node's status does not alternate between
            // two causes.
            let persists = self.samples.iter().any(|sample| sample.cause == previous && sample.time >= time);
            self.unfit = Some(if persists { previous } else { cause });
            self.probation.restart(now);
        } else if self.probation.is_over(now) {
            self.unfit = None;
        }
    }
}

/// Whether the members that satisfy `is_healthy` form a quorum of each preference list that includes `me`.
pub fn has_quorums(ring: &Ring, me: MemberIndex, is_healthy: impl Fn(MemberIndex) -> bool) -> bool {
    let has_quorum = |list: &Vec<MemberIndex>| {
        let (r, w) = ring.quorums.for_list(list.len());
        let healthy = list.iter().filter(|&&member| is_healthy(member));
        !list.contains(&me) || healthy.count() >= r.max(w).max(list.len() / 2 + 1)
    };
    let mut lists = ring.partitions.iter().flat_map(|placement| {
        std::iter::once(&placement.preference).chain(placement.pending.iter().map(|pending| &pending.list))
    });
    lists.all(has_quorum)
}

impl Report {
    fn beats(&self, other: Delay) -> bool {
        let shares_load = self.is_saturated && matches!(other.cause, Cause::Cpu | Cause::Network);
        let delay = if shares_load { self.delay.max(SATURATED_DELAY_MIN) } else { self.delay };
        delay.saturating_mul(SLOWDOWN_TOLERATED) < other.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::{DesiredMember, DesiredRing, create_ring};
    use crate::token::HashKey;
    use uuid::Uuid;

    /// Member 0 of a ring with default quorums.
    struct Node(Ring, Fitness, Duration);

    impl Node {
        fn of(members: u128) -> Self {
            let member = |number| DesiredMember {
                incarnation: Uuid::from_u128(number),
                name: format!("node-{number}"),
                ..DesiredMember::default()
            };
            let desired = DesiredRing { members: (1..=members).map(member).collect(), ..DesiredRing::default() };
            Self(create_ring(Uuid::nil(), HashKey([0; 16]), &desired).unwrap(), Fitness::default(), Duration::ZERO)
        }

        /// Returns whether the node is unfit after some samples.
        fn run(&mut self, samples: u32, own_ms: u64, peers_ms: &[u64]) -> bool {
            let report = |&ms| Report { delay: Duration::from_millis(ms), is_unfit: false, is_saturated: false };
            let reports = (1..).map(MemberIndex).zip(peers_ms.iter().map(report)).collect();
            let Self(ring, fitness, now) = self;
            for _ in 0..samples {
                *now += SAMPLE_INTERVAL;
                fitness
                    .record(Delay { time: Duration::from_millis(own_ms), cause: Cause::Commits }, Duration::ZERO);
                fitness.judge(*now, fitness.has_healthy_quorum(ring, MemberIndex(0), &reports), &reports);
            }
            fitness.unfit().is_some()
        }
    }

    #[test]
    fn only_a_lasting_delay_or_a_storage_error_demotes_a_node() {
        let mut node = Node::of(3);
        assert!(!node.run(100, 70, &[1, 1]));
        assert!(!node.run(4, 5000, &[1, 1]));
        assert!(node.run(1, 100, &[1, 1]));
        let mut node = Node::of(3);
        node.1.record(Delay::STORAGE_ERROR, Duration::ZERO);
        assert!(node.run(1, 1, &[1, 1]));
    }

    #[test]
    fn second_long_pause_demotes_a_node() {
        let (mut node, time) = (Node::of(3), Duration::from_secs(60));
        for is_unfit in [false, true] {
            node.1.record(Delay { time, cause: Cause::Cpu }, time);
            assert_eq!(node.run(1, 1, &[1, 1]), is_unfit);
        }
    }

    #[test]
    fn node_stays_fit_unless_faster_peers_form_quorums() {
        assert!(!Node::of(3).run(100, 1000, &[400, 400]), "all are slow");
        assert!(!Node::of(3).run(100, 1000, &[1, 400]), "another is slow");
        assert!(!Node::of(3).run(100, 1000, &[1]), "another is down");
        let mut node = Node::of(3);
        node.0.quorums.w = 3;
        assert!(!node.run(100, 1000, &[1, 1]), "writes need every replica");
    }

    #[test]
    fn saturated_peer_is_not_much_faster_than_a_node_that_is_only_busier() {
        let peer = Report { delay: Duration::ZERO, is_unfit: false, is_saturated: true };
        let beats = |ms, cause| peer.beats(Delay { time: Duration::from_millis(ms), cause });
        assert!(!beats(150, Cause::Cpu) && !beats(150, Cause::Network));
        assert!(beats(500, Cause::Cpu) && beats(150, Cause::Commits));
    }

    #[test]
    fn unfit_node_does_not_lead_again_because_a_peer_fails() {
        let mut node = Node::of(3);
        assert!(node.run(8, 1000, &[1, 1]));
        assert!(node.run(100, 1000, &[1]));
    }

    #[test]
    fn each_relapse_doubles_the_probation_until_the_node_stays_fit() {
        let mut node = Node::of(3);
        for (fit_seconds, probation_seconds) in
            [(0, 10), (0, 20), (60, 40), (0, 80), (0, 160), (0, 300), (600, 10)]
        {
            assert!(!node.run(fit_seconds * 4, 1, &[1, 1]));
            assert!(node.run(8, 1000, &[1, 1]));
            assert!(node.run(probation_seconds * 4, 1, &[1, 1]));
            assert!(!node.run(4, 1, &[1, 1]));
        }
    }
}
