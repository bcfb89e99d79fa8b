//! Finds the nodes and links that are *slow*: healthy enough to serve, but some milliseconds slower than the others.
//!
//! A node measures the round trips of its requests to each peer, and compares each peer with the median of the other peers. It *marks*
//! a peer that is slower in several recent intervals. The marks reveal CPU throttling, delay and packet loss alike.
//! [`ranking`](crate::ranking) combines the marks of all nodes.
//!
//! A peer must not be marked for a delay that its workload causes. The mark would move the leadership to another
//! node, and the workload and its delay would move with it. Each node therefore reports how long its own work has
//! kept it busy, and that time does not count against it.
//!
//! Each node judges the speed of its own commits, because its peers cannot tell a slow commit from a slow network.

mod mark;
#[cfg(test)]
mod tests;

use crate::preference::MemberIndex;
use mark::Mark;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The number of intervals from which a [`History`] is computed.
const HISTORY_INTERVALS: usize = 32;
/// How much longer than usual a peer's longest round trip may take. This finds pauses and packet loss.
const LONGEST_TOLERATED: Duration = Duration::from_millis(10);
/// How much longer than usual a peer's shortest round trip, or a commit, may take. These times vary less.
const SHORTEST_TOLERATED: Duration = Duration::from_millis(5);
/// A request waits for a busy peer several times: to be read, to be executed, and for its reply to be written.
const WAITS_PER_REQUEST: u32 = 3;
/// The slowest rate, in bytes per second, at which a healthy link transfers large messages.
const TRANSFER_RATE_MIN: u64 = 100 << 20;
/// A node is *overloaded* if its own work delays it by more than this. A slow link would then cost less than this node's queue.
const BUSY_TOLERATED: Duration = Duration::from_millis(20);
/// The number of intervals for which a node pings a peer in order to reach a verdict.
const CHECK_INTERVALS: u8 = 28;

/// The round trips to a peer in one interval. They exclude the time for which the peer has held each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundTrips {
    /// The shortest one.
    pub shortest: Duration,
    /// The longest one.
    pub longest: Duration,
}

/// What a node reports about its own speed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// How long its own work has recently delayed other work.
    pub busy: Duration,
    /// How long its commits have recently taken. `None` before its first commit.
    pub commit: Option<Duration>,
}

/// What a node has observed of a peer in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerSample {
    /// Whether the peer can be measured: it is up, and its release supports marks.
    pub is_up: bool,
    /// Whether this is the first sample of the peer. It may have the index of a former member.
    pub is_new: bool,
    /// `None` if the peer has sent no reply.
    pub round_trips: Option<RoundTrips>,
    /// The size of the large messages that may have delayed those replies.
    pub large_bytes: u64,
    /// What the peer has reported.
    pub pace: Pace,
    /// Whether another node has changed its mark on the peer, and now disagrees with this node.
    pub is_disputed: bool,
}

/// What a node has observed of itself in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnSample {
    /// The longest time by which a timer was late.
    pub lateness: Duration,
    /// The longest time for which the whole process did not run.
    pub stall: Duration,
    /// The duration of the last commit, if there was one.
    pub commit: Option<Duration>,
    /// Whether the node has sent or received a request. Pings do not count, or an idle ring would never stop sending them.
    pub has_traffic: bool,
}

/// One node's verdicts. Times are relative to an origin that the caller chooses.
#[derive(Debug, Default)]
pub struct Slowness {
    peers: BTreeMap<MemberIndex, PeerState>,
    busy: History,
    commits: History,
    slow_commits: Mark,
    overload: Mark,
}

#[derive(Debug, Default)]
struct PeerState {
    shortest: History,
    longest: History,
    mark: Mark,
    /// The number of intervals for which the peer is still to be pinged.
    check_intervals_left: u8,
}

/// The values of one quantity in the last intervals that had a value.
#[derive(Debug, Default)]
struct History {
    /// The newest first.
    values: VecDeque<Duration>,
    /// The third highest value, or a higher one while there are few values. It rises after fewer slow intervals
    /// than a [`Mark`] needs. If all nodes share a delay, the baseline therefore rises first, and no node is
    /// marked.
    high: Option<Duration>,
}

impl Slowness {
    /// Processes the samples of one interval. `peers` has an entry for each other member.
    pub fn record(&mut self, now: Duration, own: OwnSample, peers: &BTreeMap<MemberIndex, PeerSample>) {
        self.peers.retain(|member, _| peers.get(member).is_some_and(|peer| !peer.is_new));
        for (&member, sample) in peers {
            self.peers.entry(member).or_default().record(sample);
        }
        let shortest = self.usual_times(peers, |state| &state.shortest);
        let longest = self.usual_times(peers, |state| &state.longest);
        let are_commits_suspected = self.judge_self(now, own, peers);
        let can_compare = peers.values().filter(|peer| peer.is_up).count() > 1;
        for (member, state) in &mut self.peers {
            let sample = &peers[member];
            let usual = median_without(&shortest, *member).zip(median_without(&longest, *member));
            let usual = usual.map(|(shortest, longest)| RoundTrips { shortest, longest });
            let round_trips = sample.unexplained(own);
            if let Some(round_trips) = round_trips {
                state.judge(now, usual.is_some_and(|usual| round_trips.exceed(usual)));
            }
            let may_be_slow = round_trips.is_some_and(|round_trips| round_trips.exceed(RoundTrips::ZERO));
            let lacks_comparison = may_be_slow && usual.is_none() && can_compare;
            let is_suspected = lacks_comparison || are_commits_suspected || state.mark.is_in_doubt(now);
            if !sample.is_up {
                state.check_intervals_left = 0;
            } else if sample.is_disputed || (is_suspected && own.has_traffic) {
                state.check_intervals_left = CHECK_INTERVALS;
            }
        }
    }

    /// Returns the peers that this node marks as slow.
    #[must_use]
    pub fn marked(&self) -> BTreeSet<MemberIndex> {
        self.peers.iter().filter(|(_, state)| state.mark.is_set()).map(|(&member, _)| member).collect()
    }

    /// Returns the peers about which a verdict is due. The caller must ping them often, and the other peers once in each interval.
    pub fn peers_to_check(&self) -> impl Iterator<Item = MemberIndex> {
        self.peers.iter().filter(|(_, state)| state.check_intervals_left > 0).map(|(&member, _)| member)
    }

    /// Returns one of the longest recent round trips to a peer, or zero if it has not been measured.
    #[must_use]
    pub fn long_round_trip(&self, peer: MemberIndex) -> Duration {
        self.peers.get(&peer).and_then(|state| state.longest.high).unwrap_or_default()
    }

    /// Whether this node's commits are slower than those of its peers.
    #[must_use]
    pub fn has_slow_commits(&self) -> bool {
        self.slow_commits.is_set()
    }

    /// Whether this node has too much work to take over slots from the ends of a slow link.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.overload.is_set()
    }

    /// Returns what to report to the peers.
    #[must_use]
    pub fn pace(&self) -> Pace {
        Pace { busy: self.busy.high.unwrap_or_default(), commit: self.commits.high }
    }

    /// Returns whether this node's commits may be slow. The reports of its peers must then be up to date.
    fn judge_self(&mut self, now: Duration, own: OwnSample, peers: &BTreeMap<MemberIndex, PeerSample>) -> bool {
        // If a stall of the whole process explains most of the lateness, report no busy time. The work that has
        // queued up during a stall must not excuse this node's delay.
        let busy = if own.stall * 2 > own.lateness { Duration::ZERO } else { own.lateness };
        self.busy.record(busy);
        self.overload.record(now, busy > BUSY_TOLERATED);
        let Some(commit) = own.commit else { return false };
        self.commits.record(commit);
        let mut of_peers =
            Vec::from_iter(peers.values().filter_map(|peer| peer.pace.commit.filter(|_| peer.is_up)));
        of_peers.sort_unstable();
        let usual = of_peers.get(of_peers.len() / 2);
        let commit = commit.saturating_sub(own.lateness);
        self.slow_commits.record(now, usual.is_some_and(|&usual| exceeds(commit, usual, SHORTEST_TOLERATED)));
        !self.slow_commits.is_set() && self.slow_commits.is_in_doubt(now)
    }

    /// Returns each peer's usual round trip, in ascending order. The result is empty while many peers have not
    /// been measured, because the measured ones may all be in one zone. For the same reason, a peer that is down
    /// is still included.
    fn usual_times(
        &self,
        peers: &BTreeMap<MemberIndex, PeerSample>,
        history: fn(&PeerState) -> &History,
    ) -> Vec<(Duration, MemberIndex)> {
        let known = self.peers.iter().filter_map(|(&member, state)| Some((history(state).high?, member)));
        let mut times = Vec::from_iter(known);
        times.sort_unstable();
        let unknown =
            self.peers.iter().filter(|(member, state)| history(state).high.is_none() && peers[member].is_up);
        if unknown.count() * 3 > times.len() { Vec::new() } else { times }
    }
}

impl PeerState {
    fn record(&mut self, sample: &PeerSample) {
        self.check_intervals_left = self.check_intervals_left.saturating_sub(1);
        if let Some(round_trips) = sample.round_trips {
            self.shortest.record(round_trips.shortest);
            self.longest.record(round_trips.longest);
        }
    }

    /// Records the verdict of one interval. If that sets, confirms or clears the mark, the peer needs no more
    /// extra pings.
    fn judge(&mut self, now: Duration, is_slow: bool) {
        if self.mark.record(now, is_slow) {
            self.check_intervals_left = 0;
        }
    }
}

impl PeerSample {
    /// Returns the part of the round trips that neither the workload nor a delay of the measuring node explains.
    fn unexplained(&self, own: OwnSample) -> Option<RoundTrips> {
        let transfer = Duration::from_millis(self.large_bytes.saturating_mul(1000) / TRANSFER_RATE_MIN);
        let explained = own.lateness + self.pace.busy * WAITS_PER_REQUEST + transfer;
        self.round_trips.map(|RoundTrips { shortest, longest }| RoundTrips {
            shortest: shortest.saturating_sub(explained),
            longest: longest.saturating_sub(explained),
        })
    }
}

impl RoundTrips {
    const ZERO: Self = Self { shortest: Duration::ZERO, longest: Duration::ZERO };

    fn exceed(self, usual: Self) -> bool {
        exceeds(self.shortest, usual.shortest, SHORTEST_TOLERATED)
            || exceeds(self.longest, usual.longest, LONGEST_TOLERATED)
    }
}

impl History {
    fn record(&mut self, value: Duration) {
        self.values.truncate(HISTORY_INTERVALS - 1);
        self.values.push_front(value);
        let rank = (self.values.len() / 3).min(2);
        let mut values = Vec::from_iter(self.values.iter().copied().map(Reverse));
        self.high = Some(values.select_nth_unstable(rank).1.0);
    }
}

/// Whether a time is more than twice the usual one, and also longer by more than `tolerated`.
fn exceeds(time: Duration, usual: Duration, tolerated: Duration) -> bool {
    time > usual + usual.max(tolerated)
}

/// Returns the median of the sorted `times`, ignoring the time of `excluded`. Of two middle values, it returns the
/// higher, so that the nodes of the larger of two zones do not mark those of the smaller zone.
fn median_without(times: &[(Duration, MemberIndex)], excluded: MemberIndex) -> Option<Duration> {
    let mut others = times.iter().filter(|(_, member)| *member != excluded).map(|&(time, _)| time);
    others.nth(others.clone().count() / 2)
}
