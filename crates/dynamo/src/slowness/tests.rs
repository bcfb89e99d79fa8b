use super::*;
use crate::fitness::SAMPLE_INTERVAL;

/// The number of intervals in a second.
const SECOND: u32 = 4;
const NONE: [u16; 0] = [];

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// A peer with these round trips.
fn peer(shortest_ms: u64, longest_ms: u64) -> PeerSample {
    let round_trips = Some(RoundTrips { shortest: ms(shortest_ms), longest: ms(longest_ms) });
    PeerSample { round_trips, ..silent() }
}

fn fast() -> PeerSample {
    peer(0, 1)
}

fn active() -> OwnSample {
    OwnSample { has_traffic: true, ..OwnSample::default() }
}

fn silent() -> PeerSample {
    PeerSample { is_up: true, ..PeerSample::default() }
}

struct Node {
    slowness: Slowness,
    own: OwnSample,
    now: Duration,
}

impl Default for Node {
    fn default() -> Self {
        Self { slowness: Slowness::default(), own: active(), now: Duration::ZERO }
    }
}

impl Node {
    /// Returns the marked peers after some intervals with the same samples.
    fn run(&mut self, intervals: u32, peers: &[PeerSample]) -> Vec<u16> {
        let peers = (0..).map(MemberIndex).zip(peers.iter().copied()).collect();
        for _ in 0..intervals {
            self.now += SAMPLE_INTERVAL;
            self.slowness.record(self.now, self.own, &peers);
        }
        self.slowness.marked().iter().map(|member| member.0).collect()
    }

    fn checked(&self) -> Vec<u16> {
        self.slowness.peers_to_check().map(|member| member.0).collect()
    }
}

fn marks(peers: &[PeerSample]) -> Vec<u16> {
    Node::default().run(10 * SECOND, peers)
}

#[test]
fn peer_with_pauses_or_a_constant_delay_is_marked_within_two_seconds() {
    for slow in [peer(0, 50), peer(30, 31), peer(7, 8)] {
        assert_eq!(Node::default().run(2 * SECOND, &[fast(), slow]), [1]);
        assert_eq!(Node::default().run(2 * SECOND, &[slow, fast(), fast(), slow]), [0, 3]);
    }
}

#[test]
fn one_pause_marks_no_peer_but_one_pause_each_second_does() {
    let mut node = Node::default();
    for _ in 0..10 {
        assert_eq!(node.run(2, &[fast(), peer(0, 5000)]), NONE);
        node.run(10 * SECOND, &[fast(), fast()]);
    }
    for second in 1..100 {
        node.run(1, &[fast(), peer(0, 100)]);
        assert_eq!(node.run(SECOND - 1, &[fast(), fast()]).len(), usize::from(second >= 6));
    }
}

#[test]
fn only_a_zone_that_is_farther_than_the_others_is_marked() {
    let far = peer(20, 22);
    assert_eq!(marks(&[fast(), peer(3, 6)]), NONE);
    assert_eq!(marks(&[far, far]), NONE);
    assert_eq!(marks(&[fast(), far, far]), NONE);
    assert_eq!(marks(&[fast(), fast(), far, far, far]), NONE);
    assert_eq!(marks(&[fast(), fast(), far, far, far, far, far, far]), NONE);
    assert_eq!(marks(&[fast(), fast(), fast(), fast(), fast(), far, far, far]), [5, 6, 7]);
    assert_eq!(marks(&[far, peer(50, 52)]), [1]);
    assert_eq!(marks(&[fast(), fast(), far, silent(), silent(), silent()]), NONE, "most distances are unknown");
}

#[test]
fn delay_that_all_peers_get_at_once_marks_none() {
    let mut node = Node::default();
    node.run(10 * SECOND, &[fast(), fast()]);
    for _ in 0..10 * SECOND {
        assert_eq!(node.run(1, &[peer(30, 31), peer(30, 31)]), NONE);
    }
}

#[test]
fn delay_that_the_workload_or_the_measuring_node_causes_marks_no_peer() {
    let slow = peer(10, 50);
    assert_eq!(marks(&[fast(), PeerSample { pace: Pace { busy: ms(15), ..Pace::default() }, ..slow }]), NONE);
    assert_eq!(marks(&[fast(), PeerSample { large_bytes: 4 << 20, ..slow }]), NONE);
    let own = OwnSample { lateness: ms(45), stall: ms(45), ..active() };
    assert_eq!(Node { own, ..Node::default() }.run(10 * SECOND, &[fast(), slow]), NONE);
}

#[test]
fn throttled_node_does_not_report_that_it_is_busy() {
    for (stall_ms, busy_ms) in [(0, 60), (45, 0)] {
        let own = OwnSample { lateness: ms(60), stall: ms(stall_ms), ..active() };
        let mut node = Node { own, ..Node::default() };
        node.run(2 * SECOND, &[]);
        assert_eq!(node.slowness.pace().busy, ms(busy_ms));
        assert_eq!(node.slowness.is_overloaded(), busy_ms > 0);
    }
}

#[test]
fn each_relapse_doubles_the_probation() {
    let mut node = Node::default();
    for probation_seconds in [10, 20, 40] {
        assert_eq!(node.run(6, &[fast(), peer(30, 31)]), [1]);
        assert_eq!(node.run(probation_seconds * SECOND - 1, &[fast(), fast()]), [1]);
        assert_eq!(node.run(1, &[fast(), fast()]), NONE);
    }
}

#[test]
fn idle_node_keeps_its_marks_and_checks_only_after_a_dispute() {
    let mut node = Node::default();
    node.run(6, &[fast(), peer(30, 31)]);
    node.own.has_traffic = false;
    assert_eq!(node.run(600 * SECOND, &[silent(), silent()]), [1]);
    assert_eq!(node.checked(), NONE);
    node.run(1, &[silent(), PeerSample { is_disputed: true, ..silent() }]);
    assert_eq!(node.checked(), [1]);
    assert_eq!(node.run(6 * SECOND, &[fast(), fast()]), NONE);
    assert_eq!(node.checked(), NONE);
}

#[test]
fn marked_peer_that_gets_no_requests_is_checked_after_its_probation() {
    let mut node = Node::default();
    node.run(6, &[fast(), peer(30, 31)]);
    node.run(9 * SECOND, &[fast(), silent()]);
    assert_eq!(node.checked(), NONE);
    node.run(SECOND, &[fast(), silent()]);
    assert_eq!(node.checked(), [1]);
    assert_eq!(node.run(SECOND, &[fast(), peer(30, 31)]), [1]);
    assert_eq!(node.checked(), NONE);
}

#[test]
fn check_keeps_the_mark_on_a_peer_that_pauses_once_each_second() {
    let mut node = Node::default();
    node.run(6, &[fast(), peer(0, 100)]);
    node.run(10 * SECOND, &[fast(), silent()]);
    for _ in 0..20 {
        assert_eq!(node.run(SECOND - 1, &[fast(), fast()]), [1]);
        node.run(1, &[fast(), peer(0, 100)]);
    }
}

#[test]
fn checks_end_without_traffic_and_when_they_cannot_reach_a_verdict() {
    let mut node = Node::default();
    node.run(1, &[silent(), peer(30, 31)]);
    assert_eq!(node.checked(), [1], "the other peer has not been measured");
    node.own.has_traffic = false;
    node.run(CHECK_INTERVALS.into(), &[silent(), peer(30, 31)]);
    assert_eq!(node.checked(), NONE);

    let down = PeerSample::default();
    let mut node = Node::default();
    node.run(1, &[down, peer(30, 31)]);
    assert_eq!(node.checked(), NONE, "there is no peer to compare with");
    node.run(10 * SECOND, &[fast(), peer(30, 31)]);
    assert_eq!(node.run(60 * SECOND, &[fast(), down]), [1]);
    assert_eq!(node.checked(), NONE);
}

#[test]
fn restart_of_another_peer_changes_no_mark() {
    let down = PeerSample::default();
    let far = peer(20, 22);
    let mut node = Node::default();
    node.run(10 * SECOND, &[fast(), fast(), far, far, far]);
    assert_eq!(node.run(60 * SECOND, &[fast(), fast(), far, far, down]), NONE);
    let mut node = Node::default();
    node.run(10 * SECOND, &[fast(), far]);
    assert_eq!(node.run(60 * SECOND, &[down, far]), [1]);
}

#[test]
fn new_member_does_not_inherit_the_mark_of_its_index() {
    let mut node = Node::default();
    assert_eq!(node.run(6, &[fast(), peer(30, 31)]), [1]);
    assert_eq!(node.run(1, &[fast(), PeerSample { is_new: true, ..fast() }]), NONE);
}

#[test]
fn commits_are_slow_only_if_those_of_the_median_peer_are_much_faster() {
    let has_slow_commits = |own_ms, peers_ms: &[u64]| {
        let peer = |&commit_ms| PeerSample {
            pace: Pace { commit: (commit_ms > 0).then(|| ms(commit_ms)), ..Pace::default() },
            ..fast()
        };
        let own = OwnSample { commit: Some(ms(own_ms)), ..OwnSample::default() };
        let mut node = Node { own, ..Node::default() };
        node.run(2 * SECOND, &Vec::from_iter(peers_ms.iter().map(peer)));
        node.slowness.has_slow_commits()
    };
    assert!(has_slow_commits(30, &[1, 1]) && has_slow_commits(8, &[1, 1]) && has_slow_commits(30, &[1, 1, 1, 30]));
    assert!(!has_slow_commits(5, &[1, 1]) && !has_slow_commits(30, &[20, 20]) && !has_slow_commits(30, &[]));
    assert!(!has_slow_commits(30, &[0, 30]) && !has_slow_commits(30, &[0, 0]), "some times are unknown");
}
