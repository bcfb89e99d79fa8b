//! Decides whether this node must limit the requests of its clients, and whether background work must yield to them.
//!
//! A node is *busy* while work queues up for its CPU or its disk. It is *saturated* if it is busy while its
//! clients are active. It is *under pressure* if it is saturated itself, or if several of its peers are. The peers
//! count because a new node is idle itself, but forwards its requests to the old nodes.

use super::Peers;
use dynamo::fitness::SAMPLE_INTERVAL;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// A timer that fires later than this has waited for the CPU. Rounding alone delays it by up to 2 ms.
const LATENESS_TOLERATED: Duration = Duration::from_millis(4);
/// A CPU limit or a hypervisor may pause the process once in this period.
const THROTTLING_PERIOD: Duration = Duration::from_millis(100);
/// The [probe](Load::next_probe) moves by this much from one interval to the next. Any eight consecutive probes are then spread
/// evenly over the throttling period.
const PROBE_STEP: Duration = Duration::from_micros(12_500);
/// Number of saturated peers that put this node under pressure. If one were enough, a single hot key would slow
/// down the clients of all nodes.
const SATURATED_PEERS_MIN: usize = 2;
/// Under pressure, a request may execute for as long as this many commits take, within the two bounds below. With
/// a shorter time, a slow disk would get too few writes per sync.
const COMMITS_PER_REQUEST: u32 = 3;
const EXECUTION_TIME_MIN: Duration = Duration::from_millis(100);
const EXECUTION_TIME_MAX: Duration = Duration::from_secs(1);

/// The last eight samples of a condition, one bit each.
#[derive(Default)]
struct Samples(u8);

impl Samples {
    /// Adds a sample, and returns whether the condition has held in at least three of them.
    fn record(&mut self, holds: bool) -> bool {
        self.0 = self.0 << 1 | u8::from(holds);
        self.0.count_ones() >= 3
    }
}

/// The node's clients, as the [monitor](Peers::monitor) sees them. It calls each method once for each sample.
pub trait Clients: Send {
    /// Whether they have been active since the last call.
    fn are_active(&mut self) -> bool;
    /// Sets how long a request may take to execute. It is `None` unless the node is under pressure.
    fn limit(&self, execution_time: Option<Duration>);
    /// Sets whether sidecars should prefer other nodes.
    fn turn_sidecars_away(&self, is_sick: bool);
}

#[derive(Default)]
pub(super) struct Load {
    busy: Samples,
    saturated: Samples,
    /// The time from the [probe](Self::next_probe) of the current interval to its end.
    probe_offset: Duration,
    /// How long the last commit took.
    pub(super) commit_time: Duration,
}

impl Load {
    /// Returns the *probe* of the interval that lasts until `end`: the instant at which to measure how late a timer is.
    ///
    /// Its offset varies, because a fixed offset could meet a short periodic pause in every second sample. A node with little load
    /// would then count as saturated.
    pub(super) fn next_probe(&mut self, end: Instant) -> Instant {
        self.probe_offset += PROBE_STEP;
        if self.probe_offset >= THROTTLING_PERIOD {
            self.probe_offset = Duration::ZERO;
        }
        end - self.probe_offset
    }

    /// Takes a sample. The timer at its probe was late by `lateness`.
    pub(super) fn sample(&mut self, peers: &Peers, lateness: Duration, clients: &mut dyn Clients) {
        let replica = &peers.replica;
        let has_queue = replica.reader().take_has_queued()
            || lateness > LATENESS_TOLERATED
            || replica.committer().has_backlog();
        let is_saturated = self.saturated.record(clients.are_active() && has_queue);
        peers.is_saturated.store(is_saturated, Relaxed);
        peers.saturated_samples.fetch_add(is_saturated.into(), Relaxed);
        let is_under_pressure = is_saturated || peers.saturated_peers() >= SATURATED_PEERS_MIN;
        let execution_time =
            (self.commit_time * COMMITS_PER_REQUEST).clamp(EXECUTION_TIME_MIN, EXECUTION_TIME_MAX);
        clients.limit(is_under_pressure.then_some(execution_time));
        replica.pacer.set_load(is_under_pressure && !peers.is_copying_urgent(), self.busy.record(has_queue));
    }
}

impl Peers {
    /// Returns how long this node has been saturated since it started.
    #[must_use]
    pub fn saturated_time(&self) -> Duration {
        SAMPLE_INTERVAL * self.saturated_samples.load(Relaxed)
    }

    fn saturated_peers(&self) -> usize {
        self.all()
            .iter()
            .filter(|peer| peer.is_saturated.load(Relaxed) && peer.is_up() && !peer.is_unfit())
            .count()
    }

    /// Whether lost replicas must be rebuilt, or a full disk must be freed.
    fn is_copying_urgent(&self) -> bool {
        self.ring.with_current(|installed| installed.view.ring().has_lost_replicas()) == Some(true)
            || !self.replica.committer().has_disk_space()
    }
}
